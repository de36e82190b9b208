"""What a pop consumer adds to leases: order, prefetch, and messages that the application takes outside `run`.

A message first waits for a handler. If none takes it soon, or the consumer closes, it is released without using an
attempt. Once the application has it, a timeout has to use an attempt, unless the consumer is extending its lease, in
which case only a crash can cause one (`lease.py`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import islice, takewhile
from math import inf
from typing import Final

import anyio

from trimq.client.attempt import OUTCOME_GRACE_S
from trimq.client.engine import Engine
from trimq.client.lease import REQUESTS_AT_ONCE, Lease, Leases
from trimq.client.model import Received
from trimq.client.options import INVISIBLE_MAX_S, PopOptions
from trimq.client.outcomes import DONE, Ending, Outcome
from trimq.client.pop_api import PopApi
from trimq.client.prefetch import Prefetch
from trimq.client.runner import RUNNING, SETTLING, WAITING
from trimq.client.timing import map_concurrently
from trimq.client.unreached import HandBack, Unreached
from trimq.errors import BadRequest, TrimqError
from trimq.logs import library_log
from trimq.message.names import DLQ_PREFIX
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.running import ProcessQueueInfo
from trimq.wire.headers.pop import ABANDONED
from trimq.wire.pop import Popped

__all__ = ["PopLease", "PopLeases", "owner_of"]

log = library_log(__name__)

FOREGROUND_S: Final = 10.0
"""How long the end of a block waits for its outcome. Then the application goes on with other replica groups."""
REPORT_LEAD_S: Final = 1.0
"""How long before a timeout the start of its message is reported."""
SHORT_LEASE_S: Final = 5.0
"""Below this invisible time, a start is reported before the application gets the message. Later may be too late."""


class ReceivedBatch:
    """The messages of one `receive` call. An application either works on all of them at once, or takes them in turn."""

    __slots__ = ("_attempts", "has_blocks", "waiting")

    def __init__(self, messages: Sequence[Received]) -> None:
        self._attempts = {owner_of(message): message.attempt for message in messages}
        self.has_blocks = False
        self.waiting = dict.fromkeys(self._attempts)
        """Those that have had neither a block nor an outcome."""
        for lease in self.waiting:
            lease.received = self

    def unstarted(self) -> tuple[list[PopLease], list[PopLease]]:
        """Return the messages that the application has not reached, and those for which that cannot be told.

        If no message has had its turn, all may have started. Without blocks, one that was passed over has failed.
        """
        leases = list(self._attempts)
        rest = list(takewhile(lambda lease: lease in self.waiting, reversed(leases)))
        if len(rest) == len(leases):
            return [], []
        before = leases[: len(leases) - len(rest)] if self.has_blocks else []
        unclear = [lease for lease in before if lease in self.waiting]
        if rest and self._attempts[rest[-1]] > 1:  # retries come last, so one that always fails would use no attempt
            unclear.append(rest.pop())
        return rest[::-1], unclear


class PopLeases(Leases["PopLease"]):
    """The leases of one pop consumer."""

    def __init__(self, engine: Engine[PopLease], api: PopApi, options: PopOptions) -> None:
        super().__init__(engine, api, options.invisible)
        self.passed_over: dict[tuple[str, str], None] = {}
        """The (topic, replica group) pairs whose last message found no free handler, longest waiting first."""
        self.prefetch = Prefetch(options.invisible, options.prefetch)
        self.finished_at = -inf
        """The time at which a handler last finished, with any outcome."""
        self.is_short = options.invisible < SHORT_LEASE_S

    def queues(self) -> dict[MQ, ProcessQueueInfo]:
        """Return the status of each queue that has messages in handlers. Idle time counts as progress."""
        held = self.runner.blocks.keys() | {lease for lease in self.runner.active if lease.state is SETTLING}
        if not held:
            return {}
        quiet_s = self.now() - max(self.finished_at, min(lease.arrived for lease in held))
        progress_ms = self.engine.instance.clock.wall_ms() - round(quiet_s * 1000)
        counts = Counter((lease.group, lease.handle.queue, lease.stored_in) for lease in held)
        return {
            MQ(brokerName=group, queueId=queue, topic=topic): ProcessQueueInfo(
                cachedMsgCount=count, lastConsumeTimestamp=progress_ms
            )
            for (group, queue, topic), count in sorted(counts.items())
        }

    # Waiting for a handler

    def add_ordered(self, arrivals: Mapping[PopLease, Received]) -> None:
        """Add messages that have lanes. A broker delivers in a lane only when all earlier deliveries have ended."""
        for lease in arrivals:
            if self.runner.lane(lease.lane):
                self._vacate(lease.lane)
            if lease.is_successor or self.runner.lane(lease.lane):
                lease.stale_at = inf
        self.runner.add(arrivals)

    def _vacate(self, name: Hashable) -> None:
        """Empty a lane, as after a reset, except for a message that is still in its handler."""
        runner = self.runner
        if waiting := [lease for lease in runner.lane(name) if lease.state is WAITING]:
            self.release(runner.withdraw_one(waiting[0]))
        for lease in list(runner.lane(name)):
            has_timed_out = lease.expires <= self.now() and not self.extenders
            if lease.state is not RUNNING or lease not in runner.blocks or has_timed_out:
                runner.leave_lane(lease)

    def release(self, unfinished: Mapping[PopLease, Received]) -> None:
        self.passed_over.update(((lease.topic, lease.group), None) for lease in unfinished)
        super().release(unfinished)

    def withdraw(self) -> None:
        """Release all waiting messages."""
        self.release(self.runner.withdraw(lambda _: True))

    def release_stale(self) -> bool:
        """Release the waiting messages that are stale or have used half of their lease. Return whether any is stale."""
        now, turn = self.now(), self.engine.isolation.turn

        def has_waited_enough(lease: PopLease) -> bool:
            return not lease.is_successor and lease is not turn and (lease.stale_at <= now or self.is_half_gone(lease))

        unseen = self.runner.withdraw(has_waited_enough)
        self.release(unseen)
        return any(lease.stale_at <= now for lease in unseen)

    # In the application's hands

    async def report_starts(self, leases: Iterable[PopLease]) -> None:
        """Report that these messages have started, even if cancelled. Those that fail keep `awaits_start`."""

        async def report(lease: PopLease) -> None:
            with suppress(TrimqError):
                if not await lease.report_start():
                    lease.is_open = False

        if due := [lease for lease in leases if lease.is_open and lease.awaits_start]:
            with anyio.move_on_after(OUTCOME_GRACE_S, shield=True):
                await map_concurrently(report, due, most=REQUESTS_AT_ONCE)

    async def keep_invisible(self) -> None:
        """Extend the leases of messages in handlers before they expire. Runs until cancelled."""
        await self.keep_extending(self._in_handlers, when_left=1 / 2)

    def _in_handlers(self) -> Iterator[PopLease]:
        for lease in self.runner.blocks:
            yield lease
            yield from lease.successors()
        for batch in self._batches_in_handlers():
            yield from batch.waiting

    def _batches_in_handlers(self) -> dict[ReceivedBatch, None]:
        return {lease.received: None for lease in self.runner.blocks if lease.received is not None}

    def is_extended(self, lease: PopLease) -> bool:
        if not self.extenders:
            return False
        batch = lease.received
        return lease in self.runner.blocks or (
            batch is not None and lease in batch.waiting and batch in self._batches_in_handlers()
        )

    async def watch(self) -> None:
        """Release the messages that wait too long, and report the starts of slow ones. Runs until cancelled."""
        engine = self.engine
        while True:
            await anyio.sleep(self.tick_s)
            now = self.now()
            engine.end_running(lambda lease: lease.expires <= self.now())
            for lease in self._unreported():
                if now < lease.expires < now + 2 * self.tick_s and not self.is_extended(lease):
                    engine.spawn(self._report_before_timeout, lease, lease.expires)
            self.release_stale()
            suspect = engine.isolation.turn
            if isinstance(suspect, PopLease) and suspect in self.runner.waiting and self.is_half_gone(suspect):
                engine.spawn(suspect.prolong)

    def _unreported(self) -> list[PopLease]:
        """Return the messages that the application has, and whose start the broker does not know of."""
        return [lease for lease in self.runner.active if lease.awaits_start and lease.is_open]

    async def _report_before_timeout(self, lease: PopLease, expires: float) -> None:
        """Report a start as late as possible, because from then on a crash uses an attempt too."""
        await anyio.sleep(max(expires - min(self.tick_s, REPORT_LEAD_S) - self.now(), 0))
        is_due = lease.state is RUNNING and lease.expires == expires
        if is_due and not self.is_extended(lease) and not lease.is_changing:
            await self.report_starts([lease])

    def warn_of_unfinished(self) -> None:
        blocks = self.runner.blocks
        if count := sum(lease in blocks or lease.state is SETTLING for lease in self.runner.active):
            log.warning(
                "the shutdown timeout has passed: messages that are running or unconfirmed may be redelivered",
                extra={"group": self.engine.group, "count": count},
            )

    async def close(self) -> None:
        """Release what `run` has cancelled, and wait for the outcomes. Other started messages time out as attempts."""
        engine, runner = self.engine, self.runner
        cancelled = [lease for lease in runner.active if lease.is_interrupted and lease.is_in_run and lease.is_open]
        self.release({lease: runner.active[lease] for lease in cancelled})
        unreached = self._keep_unreached()
        with anyio.move_on_after(OUTCOME_GRACE_S, shield=True):
            await self.report_starts(lease for lease in self._unreported() if lease not in unreached)
            await engine.until(lambda: not runner.is_settling())
        engine.leave()

    def _keep_unreached(self) -> set[PopLease]:
        hand_backs: dict[PopLease, HandBack] = {}
        for batch in {lease.received: None for lease in self.runner.active if lease.received is not None}:
            not_reached, unclear = batch.unstarted()
            hand_backs |= {lease: lease.release_unreached for lease in not_reached}
            hand_backs |= {lease: lease.leave_as_suspect for lease in unclear if lease.can_become_suspect}
        for lease, hand_back in hand_backs.items():
            self.engine.instance.feature(Unreached).keep(self.engine.group, lease, self.invisible_s, hand_back)
        return set(hand_backs)


class PopLease(Lease):
    """The lease on one message of a pop consumer."""

    __slots__ = (
        "_all", "arrived", "can_become_suspect", "has_failed", "is_successor", "received", "stale_at",
    )  # fmt: skip

    def __init__(self, leases: PopLeases, group: str, topic: str, popped: Popped, now: float, stale_at: float) -> None:
        Lease.__init__(self, leases, group, topic, popped, now)
        self.arrived = now
        self.stale_at = inf if popped.is_suspect else stale_at
        """The time at which the message is released if no handler has taken it."""
        self.is_successor = False
        """Whether it waits for the message before it in an ordered pop's batch."""
        self.received: ReceivedBatch | None = None
        self.has_failed = popped.count > 0
        """Whether an earlier attempt from its present queue has failed."""
        self.can_become_suspect = popped.awaits_start and not popped.is_suspect
        self._all = leases

    def admits(self, message: Received) -> bool:
        if self.is_open and self.expires > self._all.now():
            return True
        self.engine.end(self)
        return False

    def has_failed_here(self, message: Received) -> bool:
        return self.has_failed or not self.stored_in.startswith(DLQ_PREFIX)

    def entered(self) -> None:
        self.engine.runner.blocks[self] = self._all.now()
        if self.received is not None:
            self.received.has_blocks = True
            self.received.waiting.pop(self, None)

    async def extend(self, message: Received, by: timedelta) -> None:
        seconds = by.total_seconds()
        if not 0 < seconds <= INVISIBLE_MAX_S:
            raise BadRequest(f"the extension must be positive and at most {INVISIBLE_MAX_S:.0f} s, got {seconds} s")
        if self._all.is_extended(self):
            seconds = max(seconds, self._all.invisible_s)  # it has to last until the next automatic extension
        elif seconds < self._all.invisible_s / 2:  # too soon for `watch`
            await self.report_start()
        if not await self.renew(seconds):
            raise BadRequest(
                "cannot extend the message: its invisible time has expired",
                advice="it will be redelivered; extend earlier",
            )

    # Outcomes

    def settling(self, message: Received, outcome: Outcome) -> None:
        leases = self._all
        if not self.is_unseen:
            leases.finished_at = now = leases.now()
            if outcome is DONE:
                leases.prefetch.finished(self.arrived, now)
            if self.is_open and self.expires < now:
                leases.check_stall(self)
        if self.received is not None:
            self.received.waiting.pop(self, None)
        Lease.settling(self, message, outcome)

    async def acknowledge(self, message: Received) -> None:
        """In `run`, the next handler starts meanwhile, unless it may be the next of an ordered queue."""
        if not self.is_in_run or self.done or self.engine.has_left or self.handle.ordered:
            await super().acknowledge(message)
            return
        pipeline = self._all.pipeline(self.group)
        if pipeline.add(self):
            await pipeline.wait_for_room()

    async def repeat(self, message: Received, error: TrimqError) -> None:
        """Without `run`, the block first waits for as long as a failover may take."""
        await super().repeat(message, error)
        if not self.is_in_run:
            with anyio.move_on_after(FOREGROUND_S):
                await self.engine.until(lambda: self.state is not SETTLING)

    async def drop(self) -> None:
        """Acknowledge a message that does not match the filter, without delivering it."""
        try:
            await self._all.api.ack(self.group, self.stored_in, self.handle)
        except TrimqError as error:
            log.info("cannot acknowledge a message that does not match the filter", extra={"error": error})

    # The rest of an ordered batch

    def successors(self) -> list[PopLease]:
        if self.lane is None:
            return []
        return list(takewhile(lambda lease: lease.is_successor, islice(self._all.runner.lane(self.lane), 1, None)))

    async def give_back(self, after_s: float, *, failed: bool, failure: str = "") -> None:
        """The messages that must not overtake this one go first, so that a repeat finds the rest."""
        for successor in reversed(self.successors()):
            await Lease.give_back(successor, after_s, failed=failed)
            self._all.runner.withdraw_one(successor)
        await super().give_back(after_s, failed=failed, failure=failure)

    def leaving_lane(self) -> None:
        """Go on with the batch only if this message is finished, and the next has time for a handler."""
        leases, lane = self._all, self._all.runner.lane(self.lane)
        if len(lane) < 2 or lane[0] is not self or not (following := lane[1]).is_successor:
            return
        is_finished = self.done and self.outcome is not None and self.outcome.ending in (Ending.DONE, Ending.DEAD)
        if is_finished and (leases.extenders or not leases.is_half_gone(following)):
            following.is_successor = False
        else:
            leases.release(leases.runner.withdraw_one(following))

    # After the consumer has closed

    @property
    def _is_unreached(self) -> bool:
        return self.is_open and self.received is not None and self in self.received.waiting

    async def release_unreached(self, after_s: float) -> None:
        if self._is_unreached:
            with suppress(TrimqError):  # then it times out
                await self.close()
                await self._hide(after_s, release=True)

    async def leave_as_suspect(self, after_s: float) -> None:
        """Time out without using an attempt. The next delivery reports its start, and so does use one."""
        if self._is_unreached:
            with suppress(TrimqError):
                await self._change(after_s, event=ABANDONED)


def owner_of(message: Received) -> PopLease:
    """Return the lease of a pop consumer's message."""
    owner = message._home
    assert isinstance(owner, PopLease), "every message of a pop consumer has a lease"
    return owner
