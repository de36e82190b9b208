"""The source of pop, lite and Celery consumers: leases on single messages.

A lease sends its extensions and its outcome one after the other, and extends no more once the outcome is known. It is
therefore right against brokers that replace the handle with each extension, as RocketMQ's do.

A trimq broker counts a timeout as an attempt only after the consumer has reported that a handler may start. Other
timeouts are crashes, and make the message a suspect (`runner.py`). A suspect's start is reported before it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, Generic, TypeVar

import anyio

from trimq.client.acks import AckBatcher, AckPipeline
from trimq.client.attempt import OUTCOME_GRACE_S, Attempt
from trimq.client.engine import LATE_OUTCOME_S, Engine
from trimq.client.model import Queue, Received
from trimq.client.options import INVISIBLE_MAX_S
from trimq.client.outcomes import DONE, RELEASED, Ending, Outcome
from trimq.client.pop_api import PopApi
from trimq.client.runner import SETTLING, WAITING
from trimq.client.timing import map_concurrently
from trimq.errors import BrokerError, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.message.retry import Failure
from trimq.wire.body.jobs import FailureReport
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.pop import FAILED, STARTED
from trimq.wire.pop import Popped

__all__ = ["EARLY", "REQUESTS_AT_ONCE", "Lease", "Leases"]

log = library_log(__name__)

L = TypeVar("L", bound="Lease")

EARLY: Final = 0.95
"""The fraction of the invisible time that the client relies on, since the broker starts counting before it responds."""
REQUESTS_AT_ONCE: Final = 256


class Leases(Generic[L]):
    """What the leases of one consumer share.

    Args:
        ack_delay_s: How long the first acknowledgement of a batch waits for others.
    """

    def __init__(self, engine: Engine[L], api: PopApi, invisible_s: float, ack_delay_s: float = 0.0) -> None:
        self.engine = engine
        self.runner = engine.runner
        self.now = engine.now
        self.api = api
        self.invisible_s = invisible_s
        self.tick_s = invisible_s / 6
        """The interval at which leases are checked."""
        self.extenders = 0
        """The number of tasks that extend the leases of messages in handlers."""
        self.is_supervised = False
        """Whether its owner closes it some time after `stop`, so that outcomes can be repeated until then."""
        self._ticked_at = 0.0
        self._ack_delay_s = ack_delay_s
        self._pipelines: dict[str, AckPipeline] = {}

    def pipeline(self, replica_group: str) -> AckPipeline:
        """Return the sender of acknowledgements to a replica group."""
        if replica_group not in self._pipelines:
            engine = self.engine
            batcher = AckBatcher(engine.instance, replica_group, engine.group)
            timeout_s = engine.instance.default_timeout
            self._pipelines[replica_group] = AckPipeline(batcher, engine.spawn, timeout_s, self._ack_delay_s)
        return self._pipelines[replica_group]

    def release(self, unfinished: Mapping[L, Received]) -> None:
        """Give back messages that no handler has seen or finished."""
        for lease, message in unfinished.items():
            lease.is_unseen = True
            lease.settle_soon(message, RELEASED)

    def is_half_gone(self, lease: L) -> bool:
        return lease.expires < self.now() + self.invisible_s / 2

    async def keep_extending(self, held: Callable[[], Iterable[L]], *, when_left: float) -> None:
        """Extend the `held` leases when only this fraction of their invisible time is left. Runs until cancelled."""

        async def prolong(leases: list[L]) -> None:
            try:
                await map_concurrently(lambda lease: lease.prolong(), leases, most=REQUESTS_AT_ONCE)
            finally:
                busy.difference_update(leases)

        busy: set[L] = set()  # membership only
        self.extenders += 1
        try:
            async with anyio.create_task_group() as tasks:
                while True:
                    self._ticked_at = self.now()
                    await anyio.sleep(self.tick_s)
                    soon, due = self.now() + self.invisible_s * when_left, dict[str, list[L]]()
                    for lease in held():
                        if lease.expires < soon and lease.is_open and lease not in busy:
                            self.check_stall(lease)
                            busy.add(lease)
                            due.setdefault(lease.group, []).append(lease)
                    for leases in due.values():  # a replica group that is down must not delay the others
                        tasks.start_soon(prolong, leases)
        finally:
            self.extenders -= 1

    def check_stall(self, lease: L) -> None:
        """Report it if a lease has expired because this process could not extend it."""
        now = self.now()
        stalled_s = now - self._ticked_at - self.tick_s
        if self.extenders and lease.expires < now and stalled_s > self.tick_s:
            self._ticked_at = now
            log.error(
                "leases expired while the process was blocked, as by a call that keeps the GIL or the event loop, so "
                "their messages may run again and again: raise `invisible`, or move that call to another process",
                extra={"group": self.engine.group, "blocked_s": round(stalled_s, 1), "invisible": self.invisible_s},
            )


class Lease(Attempt):
    """One delivery of a popped message. Methods that send a request raise `TrimqError`, and may be called again."""

    __slots__ = (
        "_has_dead_letter", "_is_acknowledged", "_leases", "_letter_id", "_request", "awaits_start", "done", "expires",
        "group", "handle", "is_open", "is_unseen", "stored_in", "topic",
    )  # fmt: skip

    def __init__(
        self, leases: Leases[Any], group: str, topic: str, popped: Popped, now: float, lane: Hashable | None = None
    ) -> None:
        Attempt.__init__(self, leases.engine, lane, popped.is_suspect)
        self.group = group
        """The replica group."""
        self.topic = topic
        self.stored_in = popped.topic
        self.handle = popped.handle
        self.expires = now + leases.invisible_s * EARLY
        """The lease's expiry on the event loop's clock. It is slightly early; see `EARLY`."""
        self.awaits_start = popped.awaits_start
        """Whether a timeout would use no attempt, because the broker has not been told of a start."""
        self.is_open = True
        """False once the outcome is known or the lease is lost. An extension would then override a retry's delay."""
        self.done = False
        """True once the broker has confirmed the outcome."""
        self.is_unseen = False
        """Whether the consumer has released it, and not the application."""
        self._leases = leases
        self._request: anyio.Event | None = None
        """Set when the request in flight, which may replace the handle, has ended."""
        self._is_acknowledged = self._has_dead_letter = False
        self._letter_id = 0

    @property
    def replica_group(self) -> str:
        return self.group

    def described(self, message: Received) -> dict[str, object]:
        """Return what identifies it in the log."""
        return {"topic": self.topic, "id": message.id, "group": self.engine.group}

    # Starting

    async def begin(self, *, is_last: bool) -> bool:
        if not self._leases.extenders:  # its wait for the turn must not shorten the handler's time
            await self.prolong()
        with anyio.move_on_after(OUTCOME_GRACE_S), suppress(TrimqError):
            return await self.report_start()
        return False

    async def end_turn(self, *, is_last: bool) -> None:
        if self.state is WAITING:
            self.awaits_start &= not is_last  # its start may be stored, so a timeout would bury it
            self._leases.release(self._leases.runner.withdraw_one(self))
            if is_last:
                await self.engine.until(lambda: self.state is not SETTLING)

    async def report_start(self) -> bool:
        """Tell the broker that a timeout is to use an attempt. Return False if the delivery has ended."""
        if not self.awaits_start:
            return True
        is_held = await self._change(max(self.expires - self._leases.now(), 0), event=STARTED)
        self.awaits_start = False
        return is_held

    # Extending

    @property
    def is_changing(self) -> bool:
        """Whether an outcome has to wait for `close`."""
        return self._request is not None

    async def close(self) -> None:
        """Stop extending, and wait for an extension that is in flight."""
        self.is_open = False
        while self._request is not None:
            await self._request.wait()

    async def renew(self, seconds: float) -> bool:
        """Keep the message invisible for `seconds` from now. Return False if the delivery has ended."""
        now = self._leases.now()
        if not await self._change(seconds):
            return False
        self.expires = now + seconds * EARLY
        return True

    async def prolong(self) -> None:
        """Extend the lease by the invisible time, and log any failure."""
        described = {"topic": self.topic, "group": self.engine.group}
        try:
            if self.is_open and not await self.renew(self._leases.invisible_s) and self.is_open:
                self.is_open = False
                log.info("a message's lease has ended before its handler", extra=described)
        except TrimqError as error:
            log.info("cannot extend the invisible time of a message", extra={**described, "error": error})

    async def _change(self, seconds: float, *, event: str = "") -> bool:
        while self._request is not None:
            await self._request.wait()
        if not self.is_open:
            return False
        self._request = ended = anyio.Event()
        try:
            return await self._hide(seconds, event=event)
        finally:
            self._request = None
            ended.set()

    async def _hide(self, seconds: float, *, release: bool = False, event: str = "", failure: str = "") -> bool:
        handle = await self._leases.api.hide(
            self.group,
            self.stored_in,
            self.handle,
            round(seconds * 1000),
            release=release,
            event=event,
            failure=failure,
        )
        self.handle = handle or self.handle
        return handle is not None

    # Storing the outcome

    def delay_max_s(self, ending: Ending) -> float:
        return INVISIBLE_MAX_S

    def settling(self, message: Received, outcome: Outcome) -> None:
        self.is_open = False
        self._is_acknowledged |= outcome is DONE

    async def store(self, message: Received, outcome: Outcome) -> bool:
        if outcome is DONE:
            return self.done or await self._store_ack(message)
        if outcome.ending is Ending.DEAD:
            await self._store_dead_letter(message, outcome.cause)
        elif self.is_unseen:
            await self._store_unseen()
        elif not self.done:
            failed = outcome.ending is Ending.RETRY
            await self.give_back(
                outcome.delay_s, failed=failed, failure=_report(message, outcome.cause) if failed else ""
            )
        return self.done

    async def keeps_trying(self, message: Received, error: TrimqError) -> bool:
        """Outlast an outage, until `LATE_OUTCOME_S` after the lease. After any other error, let the lease time out."""
        leases, engine = self._leases, self.engine
        if self.is_unseen and (self.awaits_start or not self.is_suspect):
            log.debug("cannot release message, it will be redelivered after its invisible time", extra={"error": error})
            return False
        has_ended = engine.has_left or (engine.is_stopped and not leases.is_supervised)
        if error.retriable and leases.now() < self.expires + LATE_OUTCOME_S and not has_ended:
            return True
        facts = {**self.described(message), "error": error}
        log.warning("cannot report the outcome of a message, so it may be redelivered", extra=facts)
        if self.awaits_start and not error.retriable:  # or one whose outcome is always refused would use no attempt
            with suppress(TrimqError):
                await self._hide(0, event=STARTED)
        return False

    async def give_back(self, after_s: float, *, failed: bool, failure: str = "") -> None:
        """Have the message redelivered after a delay. Only a failure uses an attempt."""
        await self.close()
        self.done = await self._hide(after_s, release=not failed, event=FAILED if failed else "", failure=failure)

    async def _store_unseen(self) -> None:
        with anyio.move_on_after(OUTCOME_GRACE_S):
            await self.give_back(0, failed=False)
            return
        raise Disconnected(f"no response to a release from {self.group}")

    async def _store_ack(self, message: Received) -> bool:
        """The work is done, so this gets `OUTCOME_GRACE_S` even if the caller's deadline is nearer."""
        instance = self.engine.instance
        deadline, is_callers = instance.loop.bounded_deadline(instance.default_timeout)
        if is_callers and anyio.current_effective_deadline() < (grace_ends := anyio.current_time() + OUTCOME_GRACE_S):
            try:
                with anyio.CancelScope(deadline=grace_ends, shield=True):
                    return await self.send_ack(message)
                raise Disconnected(f"no response to an acknowledgement from {self.group}")
            except TrimqError:
                await anyio.lowlevel.checkpoint_if_cancelled()
                raise
        await self.close()
        self.done = await self._leases.pipeline(self.group).batcher.confirm(self.topic, self.handle, deadline)
        return self.done or await self.send_ack(message, deadline)

    async def send_ack(self, message: Received, deadline: float | None = None, *, may_wait: bool = False) -> bool:
        """Acknowledge the message in a request of its own. Return False if that was too late."""
        await self.close()
        self.done = await self._leases.api.ack(self.group, self.stored_in, self.handle, deadline, may_wait=may_wait)
        if not self.done:
            self._is_acknowledged = False
            self._warn_late(message)
        return self.done

    async def ack_alone(self, deadline: float, *, may_wait: bool) -> None:
        """Called by the pipeline if its batch was not confirmed."""
        if (message := self._leases.runner.active.get(self)) is None:
            return
        try:
            await self.send_ack(message, deadline, may_wait=may_wait)
        except TrimqError as error:
            self.report_soon(message, error)
        else:
            self.engine.end(self)

    def confirmed(self) -> None:
        self.done = True
        self.engine.end(self)

    async def _store_dead_letter(self, message: Received, cause: Failure) -> None:
        if self.done and not self._is_acknowledged:
            return
        try:
            await self._send_dead_letter(message, cause)
        except BrokerError as error:
            if error.code == ResponseCode.NO_MESSAGE:
                self._warn_late(message)
            elif error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                log.warning("cannot dead-letter message, its consumer group was deleted", extra=self.described(message))
            else:
                raise
        else:
            if not self.done:
                await self._store_ack(message)

    async def _send_dead_letter(self, message: Received, cause: Failure) -> None:
        await self.close()
        if self._has_dead_letter:
            return
        retries = self.engine.retries
        # Use the replica group that delivered it, because the route's owner of a logical queue may be stale.
        popped = replace(message, queue=Queue(message.queue.topic, self.group, message.queue.id))
        if self._is_acknowledged:  # the lease may have ended, so only an id tells the broker of a repeat
            self._letter_id = self._letter_id or retries.new_request_id()
            await retries.dead_letter(popped, cause, request_id=self._letter_id)
        else:
            self.done = (await retries.dead_letter(popped, cause, (self.stored_in, self.handle))).acknowledged
        self._has_dead_letter = True

    def _warn_late(self, message: Received) -> None:
        if self._leases.api.was_deleted(self.group, self.stored_in):
            return
        log.warning(
            "message was acknowledged too late and will be redelivered: increase `invisible`, or call extend()"
            if self._leases.now() >= self.expires
            else "the broker no longer has the message's lease, for example after a deletion or a reset",
            extra={**self.described(message), "attempt": message.attempt},
        )


def _report(message: Received, cause: Failure) -> str:
    id = message.id[:255].encode(errors="replace").decode()
    report = FailureReport(
        id=id, attempt=message.attempt, type=cause.error_type, reason=cause.reason, traceback=cause.traceback
    )
    return report.to_json().decode()
