"""The messages of a pop consumer, from their arrival until their outcome is confirmed.

A message first waits for a handler. If none takes it soon, or the consumer closes, it is released without using an
attempt. Once the application has it, a timeout has to use an attempt, unless the consumer is extending its lease, in
which case only a crash can cause one (`lease.py`).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import takewhile
from math import inf
from typing import Final

import anyio
import anyio.abc

from trimq.client.acks import ACK_GRACE_S, AckPipeline
from trimq.client.connection import Instance
from trimq.client.handlers import InProcess, ReadyQueue
from trimq.client.lease import ALONE_WAIT_S, LATE_OUTCOME_S, REQUESTS_AT_ONCE, Lease, Leases, Suspects
from trimq.client.model import Received
from trimq.client.options import INVISIBLE_MAX_S, PopOptions
from trimq.client.pop_api import PopApi
from trimq.client.prefetch import Prefetch
from trimq.client.request_reply import send_reply
from trimq.client.retries import Retries, after_last_attempt
from trimq.client.time_limit import stop_timer
from trimq.client.timing import map_concurrently
from trimq.client.unreached import Unreached
from trimq.errors import BadRequest, BrokerError, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.message.names import DLQ_PREFIX
from trimq.message.retry import UNACKNOWLEDGED_LAST, Failure
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.running import ProcessQueueInfo
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.pop import ABANDONED, STARTED
from trimq.wire.pop import Popped

__all__ = ["Outstanding", "PopLease", "owner_of"]

log = library_log(__name__)

SETTLE_PAUSE_S: Final = 0.5
"""The pause before a failed acknowledgement, retry or dead letter is sent again."""
FOREGROUND_S: Final = 10.0
"""How long the end of a block waits for its outcome. Then the application goes on with other replica groups."""
REPORT_LEAD_S: Final = 1.0
"""How long before a timeout the start of its message is reported."""
SHORT_LEASE_S: Final = 5.0
"""Below this invisible time, a start is reported before the application gets the message. Later may be too late."""


class ReceivedBatch:
    """The messages of one `receive` call. An application either works on all of them at once, or takes them in turn."""

    __slots__ = ("_messages", "has_blocks", "waiting")

    def __init__(self, messages: Sequence[Received]) -> None:
        self._messages = list(messages)
        self.has_blocks = False
        self.waiting = dict.fromkeys(map(owner_of, messages))
        """Those that have had neither a block nor an outcome."""
        for lease in self.waiting:
            lease.received = self

    def unstarted(self) -> tuple[list[Received], list[Received]]:
        """Return the messages that the application has not reached, and those for which that cannot be told.

        If no message has had its turn, all may have started. Without blocks, one that was passed over has failed.
        """
        rest = list(takewhile(lambda message: owner_of(message) in self.waiting, reversed(self._messages)))
        if len(rest) == len(self._messages):
            return [], []
        before = self._messages[: len(self._messages) - len(rest)] if self.has_blocks else []
        unclear = [message for message in before if owner_of(message) in self.waiting]
        if rest and rest[-1].attempt > 1:  # retries come last, so one that always fails here would never use an attempt
            unclear.append(rest.pop())
        return rest[::-1], unclear


class Outstanding(Leases):
    """The unfinished messages of one pop consumer."""

    def __init__(
        self, instance: Instance, api: PopApi, options: PopOptions, offered: ReadyQueue, tasks: anyio.abc.TaskGroup
    ) -> None:
        super().__init__(instance, api, options.group, options.invisible)
        self.retries = Retries(instance, options)
        self.offered = offered
        self.tasks = tasks
        self.has_time_limit = options.process_s is not None
        self.in_process: InProcess[PopLease, Received] = InProcess()
        self.passed_over: dict[tuple[str, str], None] = {}
        """The (topic, replica group) pairs whose last message found no free handler, longest waiting first."""
        self.prefetch = Prefetch(options.invisible, options.prefetch)
        self.finished_at = -inf
        """The time at which a handler last finished, with any outcome."""
        self.withdrawn_at = -inf
        """An ordered batch that has arrived by this time is not continued."""
        self.unreported: dict[PopLease, None] = {}
        """The messages that the application has, and whose start the broker does not know of."""
        self.suspects: Suspects[Received] = Suspects(self._offer_first)
        self.alone: PopLease | None = None
        """The suspect beside which no handler may start, if it is still the running one."""
        self.runs: list[anyio.abc.TaskGroup] = []
        """For each call of `run`, the tasks that report outcomes."""
        self.is_supervised = False
        """Whether its owner cancels `run` some time after `stop`, so that outcomes can be repeated until then."""
        self._extending = 0
        """The number of tasks that extend the leases of messages in handlers."""
        self._batches: dict[tuple[str, str, int], deque[Received]] = {}
        """For an ordered consumer, the successors in the latest batch of each queue."""
        self._key_handlers: dict[Hashable, PopLease] = {}
        """For each lite topic or order key, its message that is in a handler."""
        self._held_back: dict[Hashable, Received] = {}
        """For each `PopLease.order`, the next message, while one from before a reset is in a handler."""
        self._withdrawn: list[Received] = []
        """Undelivered messages that are about to be released."""
        self._interrupted: dict[PopLease, Received] = {}
        """The messages whose handlers were cancelled in `run`."""
        self._received: list[ReceivedBatch] = []

    def queues(self) -> dict[MQ, ProcessQueueInfo]:
        """Return the status of each queue that has messages in handlers. Idle time counts as progress."""
        held = self.in_process.held
        if not held:
            return {}
        quiet_s = self.loop.now() - max(self.finished_at, min(lease.arrived for lease in held))
        progress_ms = self.instance.clock.wall_ms() - round(quiet_s * 1000)
        counts = Counter(
            MQ(brokerName=lease.group, queueId=lease.handle.queue, topic=lease.stored_in) for lease in held
        )
        return {
            mq: ProcessQueueInfo(cachedMsgCount=count, lastConsumeTimestamp=progress_ms) for mq, count in counts.items()
        }

    # --- waiting for a handler

    def offer(self, message: Received) -> None:
        """Offer a message to the handlers. A suspect waits for its turn."""
        lease = owner_of(message)
        if lease.is_suspect:
            lease.stale_at = inf
            self.suspects.add(lease, message)
        else:
            self.offered.offer([message])

    def _offer_first(self, message: Received) -> None:
        if not self.offered.offer_first(message):
            self._withdrawn.append(message)

    def offer_batch(self, messages: Sequence[Received]) -> None:
        """Offer an ordered consumer's messages of one queue, one at a time.

        A queue delivers a new batch only when the one before has ended, for example in a reset. Its messages are then
        dropped, but one of them may still be in a handler.
        """
        first, successors = messages[0], deque(messages[1:])
        queue = owner_of(first).queue
        self._batches[queue] = successors
        for lease in map(owner_of, messages):
            lease.batch, lease.order = successors, queue
        if any(lease.queue == queue for lease in self.in_process.held):
            self._held_back[queue] = first
        else:
            self._held_back.pop(queue, None)
            self.offer(first)

    def hold_back(self, message: Received, key: Hashable) -> bool:
        """Hold a message back and return True if its lite topic or order key is still in a handler, as after a seek."""
        lease = owner_of(message)
        lease.order = lease.group, key
        earlier = self._key_handlers.get(lease.order)
        if earlier is None or earlier.done or earlier.is_reporting:
            return False
        if earlier.expires <= self.loop.now() and not self.is_extended(earlier):
            return False  # it has timed out
        self._held_back[lease.order] = message
        self.suspects.ended(lease)
        return True

    def is_current(self, lease: PopLease) -> bool:
        """Return whether a message that has waited for a handler may still be delivered."""
        if not lease.is_open or lease.expires <= self.loop.now():
            return False
        return lease.batch is None or self._batches[lease.queue] is lease.batch

    def entered(self, lease: PopLease, message: Received) -> None:
        self.in_process.enter(lease, message)
        if lease.received is not None:
            lease.received.has_blocks = True
            lease.received.waiting.pop(lease, None)
        if lease.order is not None and lease.batch is None:
            self._key_handlers[lease.order] = lease

    def received(self, messages: Sequence[Received]) -> None:
        """Note that the application gets these messages in one call."""
        if self._received and not self._received[-1].waiting:
            self._received.pop()  # so that a fast consumer's messages are freed before the next tick
        self._received.append(ReceivedBatch(messages))

    def left(self, lease: PopLease) -> None:
        """Note that a message is no longer in a handler, and that its outcome is not on its way."""
        self.in_process.leave(lease)
        if lease.is_suspect:
            self.suspects.ended(lease)
        if lease.order is None:
            return
        if self._key_handlers.get(lease.order) is lease:
            del self._key_handlers[lease.order]
        if (following := self._held_back.pop(lease.order, None)) is not None:
            self.offer(following)

    def withdraw(self) -> None:
        """Withdraw all waiting messages from delivery, to be released."""
        self._withdrawn += [*self.offered.ready, *self.suspects.withdraw(inf), *self._held_back.values()]
        self.offered.ready.clear()
        self.withdrawn_at = self.loop.now()
        self._held_back.clear()

    def put_back(self, messages: Sequence[Received]) -> None:
        """Offer messages again whose caller was cancelled before it got them."""
        for message in reversed(messages):
            lease = owner_of(message)
            self.unreported.pop(lease, None)
            if lease.is_last and lease.awaits_start and not self.offered.closed:  # its start may be stored
                lease.take_back_start(message)
            else:
                self._offer_first(message)

    async def release_unseen(self) -> None:
        """Release the messages that are withdrawn, are stale, or have used half of their lease."""
        now = self.loop.now()
        half_gone = now + self.invisible_s / 2

        def is_fresh(message: Received) -> bool:
            lease = owner_of(message)
            return lease.stale_at > now and lease.expires >= half_gone

        self._withdrawn += [message for message in self.offered.ready if not is_fresh(message)]
        self._withdrawn += self.suspects.withdraw(half_gone)
        for order in [order for order, message in self._held_back.items() if owner_of(message).expires < half_gone]:
            self._withdrawn.append(self._held_back.pop(order))
        if self._withdrawn:
            unseen, self._withdrawn = self._withdrawn, []
            self.offered.keep(is_fresh)
            # Shielded: the consumer may close now, and nothing else would release these.
            with anyio.move_on_after(ACK_GRACE_S, shield=True):
                async with anyio.create_task_group() as tasks:
                    for message in unseen:
                        tasks.start_soon(owner_of(message).release, message)

    # --- in the application's hands

    async def wait_for_turn(self, message: Received) -> bool:
        """Keep other handlers away from a suspect's last attempt. Return False if this message must not start."""
        lease = owner_of(message)
        if self.alone is not None and self.alone is self.suspects.running and self.alone is not lease:
            ended = self.suspects.turn_ended
            await self._return_unseen(message)
            await ended.wait()
            return False
        if not lease.is_suspect:
            self.alone = None
            return True
        lease.entered_at = inf
        self.unreported.pop(lease, None)  # its start is reported after the wait
        self.in_process.enter(lease, message)  # so that it is extended
        try:
            if await self.note_last_attempt(message):
                self.alone = lease
                with anyio.move_on_after(ALONE_WAIT_S):
                    await self._wait_for_other_handlers(lease)
        except anyio.get_cancelled_exc_class():
            self.put_back([message])
            raise
        finally:
            self.in_process.leave(lease)
        if not self._may_start(lease):
            await self._return_unseen(message)
        return self._may_start(lease)

    async def note_last_attempt(self, suspect: Received) -> bool:
        """Find out whether a crash would make a dead letter of this suspect."""
        lease = owner_of(suspect)
        with anyio.CancelScope(shield=True):  # it has a timeout, and a caller with short waits must make progress
            lease.is_last = (await self.retries.policy(suspect, replica_group=lease.group)).is_last(suspect.attempt)
        return lease.is_last

    async def _wait_for_other_handlers(self, suspect: PopLease) -> None:
        held = self.in_process.held
        while self._may_start(suspect) and any(lease is not suspect and not lease.is_reporting for lease in held):
            if not self.has_time(suspect):
                await suspect.prolong()
            await anyio.sleep(0.05)

    def awaits_confirmation(self, lease: PopLease) -> None:
        """Go on while an outcome is repeated. After a last attempt the suspects wait: their crash would bury it."""
        if not lease.is_last:
            self.suspects.ended(lease)
        elif self.alone is lease:
            self.alone = None
            self.suspects.wake()

    def _may_start(self, suspect: PopLease) -> bool:
        return suspect is self.suspects.running and not self.offered.closed

    async def _return_unseen(self, message: Received) -> None:
        self.unreported.pop(owner_of(message), None)
        with anyio.move_on_after(ACK_GRACE_S, shield=True):
            await owner_of(message).release(message)

    def must_report_first(self, lease: PopLease) -> bool:
        """Return whether the broker has to know of a message's start before the application gets it."""
        if not lease.awaits_start:
            return False
        return lease.is_suspect or (self.invisible_s < SHORT_LEASE_S and not self._extending)

    async def report_starts(self, leases: Iterable[PopLease]) -> None:
        """Report that these messages have started, even if cancelled. Those that fail keep `awaits_start`."""

        async def report(lease: PopLease) -> None:
            if lease.is_suspect and not self._extending:  # its wait for a turn must not shorten the handler's time
                await lease.prolong()
            with suppress(TrimqError):
                if not await lease.report_start():
                    lease.is_open = False
                self.unreported.pop(lease, None)

        if due := [lease for lease in leases if lease.is_open]:
            with anyio.move_on_after(ACK_GRACE_S, shield=True):
                await map_concurrently(report, due, most=REQUESTS_AT_ONCE)

    async def keep_invisible(self) -> None:
        """Extend the leases of messages in handlers before they expire. Runs until cancelled."""
        self._extending += 1
        try:
            await self.keep_extending(self._in_handlers, when_left=1 / 2)
        finally:
            self._extending -= 1

    def _in_handlers(self) -> Iterator[PopLease]:
        for lease in self.in_process.held:
            yield lease
            yield from map(owner_of, lease.batch or ())
        for batch in self._batches_in_handlers():
            yield from batch.waiting

    def _batches_in_handlers(self) -> dict[ReceivedBatch, None]:
        return {lease.received: None for lease in self.in_process.held if lease.received is not None}

    def has_time(self, lease: PopLease) -> bool:
        """Return whether enough of a lease is left to start its handler."""
        return self._extending > 0 or lease.expires >= self.loop.now() + self.invisible_s / 2

    def is_extended(self, lease: PopLease) -> bool:
        if not self._extending:
            return False
        batch = lease.received
        return lease in self.in_process.held or (
            batch is not None and lease in batch.waiting and batch in self._batches_in_handlers()
        )

    async def watch(self) -> None:
        """Release the messages that wait too long, and report the starts of slow ones. Runs until cancelled."""
        async with anyio.create_task_group() as tasks:
            while True:
                await anyio.sleep(self.tick_s)
                now = self.loop.now()
                running = self.suspects.running
                if running is not None and running.expires <= now and not self._is_settling(running):
                    self.suspects.ended(running)
                self._forget_ended(now)
                for lease in self.unreported:
                    if lease.expires < now + 2 * self.tick_s and not self.is_extended(lease):
                        tasks.start_soon(self._report_before_timeout, lease, lease.expires)
                await self.release_unseen()

    def _is_settling(self, lease: Lease) -> bool:
        return isinstance(lease, PopLease) and lease.has_outcome and lease in self.in_process.held

    async def _report_before_timeout(self, lease: PopLease, expires: float) -> None:
        """Report a start as late as possible, because from then on a crash uses an attempt too."""
        await anyio.sleep(max(expires - min(self.tick_s, REPORT_LEAD_S) - self.loop.now(), 0))
        is_due = lease in self.unreported and lease.expires == expires
        if is_due and not self.is_extended(lease) and not lease.is_changing:
            await self.report_starts([lease])

    def blocks(self) -> list[tuple[Received, float]]:
        """Return the messages whose blocks are running and have no outcome yet, with their start times."""
        return [(message, lease.entered_at) for lease, message in self.in_process.held.items() if lease.is_open]

    def interrupted(self, message: Received) -> None:
        """Note a cancelled handler. If the consumer is closing, that is no failure of the message."""
        self._interrupted[owner_of(message)] = message

    def _forget_ended(self, now: float) -> None:
        self._received = [batch for batch in self._received if any(lease.expires > now for lease in batch.waiting)]
        self.unreported = {lease: None for lease in self.unreported if lease.is_open and lease.expires > now}
        self._interrupted = {
            lease: message for lease, message in self._interrupted.items() if lease.is_open and lease.expires > now
        }

    def warn_of_unfinished(self) -> None:
        if count := sum(not lease.done for lease in self.in_process.held):
            log.warning(
                "the shutdown timeout has passed: messages that are running or unconfirmed may be redelivered",
                extra={"group": self.group, "count": count},
            )

    async def close(self) -> None:
        """Release the unseen messages and those that `run` has cancelled. Started ones time out as attempts."""
        self.withdraw()
        unreached = self.instance.feature(Unreached)
        for batch in self._received:
            not_reached, unclear = batch.unstarted()
            hand_backs = {lease: lease.release_unreached for lease in map(owner_of, not_reached)}
            hand_backs |= {
                lease: lease.leave_as_suspect for lease in map(owner_of, unclear) if lease.can_become_suspect
            }
            for lease, hand_back in hand_backs.items():
                self.unreported.pop(lease, None)
                unreached.keep(self.group, lease, self.invisible_s, hand_back)
        for lease, message in self._interrupted.items():
            if lease.is_open:
                self.unreported.pop(lease, None)
                self._withdrawn.append(message)
        with anyio.CancelScope(shield=True):  # each has its own time limit
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.release_unseen)
                tasks.start_soon(self.report_starts, [*self.unreported])


class PopLease(Lease):
    """The lease on one message of a pop consumer. It is the `MessageOwner` of that message."""

    __slots__ = (
        "_all", "_is_acknowledged", "_letter_id", "_queued", "arrived", "batch", "can_become_suspect", "entered_at",
        "has_failed", "has_outcome", "is_last", "order", "pipeline", "received", "stale_at",
    )  # fmt: skip

    def __init__(
        self, outstanding: Outstanding, group: str, topic: str, popped: Popped, now: float, stale_at: float
    ) -> None:
        super().__init__(outstanding, group, topic, popped, now)
        self.arrived = self.entered_at = now
        self.stale_at = stale_at
        """The time at which the message is released if no handler has taken it."""
        self.batch: deque[Received] | None = None
        """For an ordered consumer, the messages that follow this one in its queue."""
        self.received: ReceivedBatch | None = None
        self.has_failed = popped.count > 0
        """Whether an earlier attempt from its present queue has failed."""
        self.can_become_suspect = popped.awaits_start and not popped.is_suspect
        self.has_outcome = self._is_acknowledged = False
        self._letter_id = 0
        self.is_last = False
        """Whether it is a suspect whose last attempt is about to start, or has started."""
        self.order: Hashable | None = None
        """The ordered queue, order key or lite topic whose messages run one at a time."""
        self.pipeline: AckPipeline | None = None
        """Set by `run` when the handler returns, so that leaving the block acknowledges in the background."""
        self._all = outstanding
        self._queued: Received | None = None
        """The message, while its outcome is reported in the background."""

    @property
    def consumer_group(self) -> str:
        return self._all.group

    @property
    def queue(self) -> tuple[str, str, int]:
        return self.group, self.stored_in, self.handle.queue

    @property
    def is_first_from_dead_letters(self) -> bool:
        return self.stored_in.startswith(DLQ_PREFIX) and not self.has_failed

    @property
    def is_reporting(self) -> bool:
        """Whether its handler has ended, and its outcome is being reported in the background."""
        return self._queued is not None

    def entered(self, message: Received) -> None:
        if self._all.has_time_limit:
            self.entered_at = self._all.loop.now()
        self._all.entered(self, message)

    def lift_time_limit(self) -> None:
        """Called in the message's handler, once its work is done."""
        self.entered_at = inf
        stop_timer()

    def left(self, message: Received) -> None:
        self.pipeline = None
        if self._queued is None:
            self._all.left(self)

    def dequeued(self) -> None:
        self._queued = None
        self._all.left(self)

    def _settling(self) -> float:
        """Note that the handler has an outcome, and return the time."""
        self.is_open, self.has_outcome = False, True
        self._all.unreported.pop(self, None)
        if self.received is not None:
            self.received.waiting.pop(self, None)
        self._all.finished_at = now = self._all.loop.now()
        return now

    # --- acknowledging

    async def acknowledge(self, message: Received) -> bool:
        if self.done and self._is_acknowledged:  # after a release, the broker knows whether it is too late
            return True
        self._is_acknowledged = True
        self._all.prefetch.finished(self.arrived, self._settling())
        if (pipeline := self.pipeline) is not None:  # if an extension replaces the handle, `ack_alone` waits for it
            self.pipeline, self._queued = None, message
            await pipeline.add(self)
            return self.done
        try:
            if not await self._ack():
                self._is_acknowledged = False
                self._warn_late(message)
        except anyio.get_cancelled_exc_class():
            if self.done:  # otherwise an ordered queue would stand still until the rest of its batch times out
                with anyio.move_on_after(ACK_GRACE_S, shield=True):
                    await self._after_outcome()
            raise
        await self._after_outcome()
        return self.done

    async def _after_outcome(self) -> None:
        """Let the next suspect run, and the next message of an ordered queue unless the broker has ended the batch."""
        self._all.suspects.ended(self)
        is_withdrawn = self.arrived <= self._all.withdrawn_at
        if self.batch and self.done and not is_withdrawn and self._all.has_time(owner_of(self.batch[0])):
            self._all.offer(self.batch.popleft())
        elif self.batch:
            with suppress(TrimqError):
                await self._return_successors(0, failed=False)

    async def ack_alone(self, deadline: float) -> bool:
        message = self._queued
        assert message is not None, "only the pipeline calls this"
        try:
            if not await self.send_ack(deadline):
                self._warn_late(message)
        except TrimqError as error:
            return not await self._wait_to_retry(message, error)
        return True

    async def keep_reporting(
        self, message: Received, error: TrimqError, report: Callable[[], Awaitable[object]]
    ) -> None:
        """Repeat an outcome. `run` does so in the background, so that an outage keeps no worker busy.

        Without `run`, the block first waits for as long as a failover may take.
        """

        async def repeat() -> None:
            failure = error
            while await self._wait_to_retry(message, failure):
                try:
                    await report()
                    return
                except TrimqError as again:
                    failure = again

        async def in_background() -> None:
            try:
                await repeat()
            finally:
                self.dequeued()
                ended.set()

        if self._all.offered.closed:  # its background tasks may have ended
            await repeat()
            return
        self._all.awaits_confirmation(self)
        self._queued, ended, runs = message, anyio.Event(), self._all.runs
        (runs[-1] if runs else self._all.tasks).start_soon(in_background)
        if not runs:
            with anyio.move_on_after(FOREGROUND_S):
                await ended.wait()

    async def _wait_to_retry(self, message: Received, error: TrimqError) -> bool:
        """Outlast an outage, until `LATE_OUTCOME_S` after the lease. After any other error, let the lease time out."""
        self.is_open = False
        has_ended = self._all.offered.closed and not self._all.is_supervised
        if error.retriable and self._all.loop.now() < self.expires + LATE_OUTCOME_S and not has_ended:
            await anyio.sleep(SETTLE_PAUSE_S)
            return True
        log.warning(
            "cannot report the outcome of a message, so it may be redelivered",
            extra={"topic": self.topic, "id": message.id, "group": self._all.group, "error": error},
        )
        if (
            self.awaits_start and not error.retriable
        ):  # otherwise a message whose outcome is always refused would never use an attempt
            with suppress(TrimqError):
                await self._hide(0, event=STARTED)
        return False

    def _warn_late(self, message: Received) -> None:
        if self._all.api.was_deleted(self.group, self.stored_in):
            return
        log.warning(
            "message was acknowledged too late and will be redelivered: increase `invisible`, or call extend()"
            if self._all.loop.now() >= self.expires
            else "the broker no longer has the message's lease, for example after a deletion or a reset",
            extra={"topic": self.topic, "id": message.id, "group": self._all.group, "attempt": message.attempt},
        )

    async def _ack(self) -> bool:
        """Send the acknowledgement. The work is done, so it gets `ACK_GRACE_S` even if the caller is cancelled."""
        deadline, is_callers = self._all.loop.bounded_deadline(self._all.instance.default_timeout)
        if is_callers and anyio.current_effective_deadline() < (grace_ends := anyio.current_time() + ACK_GRACE_S):
            try:
                with anyio.CancelScope(deadline=grace_ends, shield=True):
                    return await self.send_ack()
                raise Disconnected(f"no response to an acknowledgement from {self.group}")
            except TrimqError:
                await anyio.lowlevel.checkpoint_if_cancelled()
                raise
        try:
            await self.close()
            self.done = await self._all.acks(self.group).confirm(self.topic, self.handle, deadline)
            return self.done or await self.send_ack(deadline)
        except anyio.get_cancelled_exc_class():
            with anyio.move_on_after(ACK_GRACE_S, shield=True), suppress(TrimqError):
                await self.send_ack()
            raise

    async def drop(self) -> None:
        """Acknowledge a message that does not match the filter, without delivering it."""
        try:
            await self.send_ack()
        except TrimqError as error:
            log.info("cannot acknowledge a message that does not match the filter", extra={"error": error})

    # --- the other outcomes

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

    async def send_back(self, message: Received, after: timedelta | None, cause: Failure) -> None:
        await _despite_cancellation(partial(self._fail, message, after, cause))

    async def suspend(self, message: Received, after: timedelta) -> None:
        if not self.done:
            await _despite_cancellation(partial(self._return, after.total_seconds(), failed=False))

    async def dead_letter(self, message: Received, cause: Failure) -> None:
        store = self._dead_letter_acknowledged if self._is_acknowledged else self._dead_letter
        await _despite_cancellation(partial(store, message, cause))

    async def _dead_letter_acknowledged(self, message: Received, cause: Failure) -> None:
        """The lease may have ended, so it cannot tell the broker that a request is a repeat. An id does."""
        self._letter_id = self._letter_id or self._all.retries.new_request_id()
        await self.store_dead_letter(self._all.retries, message, cause, request_id=self._letter_id)
        await self.acknowledge(message)

    async def _fail(self, message: Received, after: timedelta | None, cause: Failure) -> None:
        if self.done:
            return
        self._settling()
        # The outcome needs the broker anyway.
        policy = await self._all.retries.policy(message, replica_group=self.group, must_be_current=True)
        if policy.is_last(message.attempt):
            await self._dead_letter(message, after_last_attempt(message, cause))
        elif after is None:
            await self._return(policy.delay_after(message.attempt) or 0, failed=True)
        else:
            await self._return(after.total_seconds(), failed=True)

    async def _dead_letter(self, message: Received, cause: Failure) -> None:
        if self.done:
            return
        self._settling()
        try:
            await self.store_dead_letter(self._all.retries, message, cause)
        except BrokerError as error:
            if error.code == ResponseCode.NO_MESSAGE:
                self._warn_late(message)
            elif error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                log.warning(
                    "cannot dead-letter message, its consumer group was deleted",
                    extra={"topic": self.topic, "id": message.id, "group": self._all.group},
                )
            else:
                raise
        else:
            if not self.done:
                await self.acknowledge(message)
                return
        await self._after_outcome()

    async def dead_letter_unseen(self, message: Received) -> None:
        """Dead-letter a message that has had its last attempt before. The caller must have called `entered`."""
        try:
            last = replace(message, attempt=message.attempt - 1)
            await self.dead_letter(last, UNACKNOWLEDGED_LAST)
        except TrimqError as error:
            log.info(
                "cannot dead-letter message, it will be redelivered", extra={"group": self._all.group, "error": error}
            )
        finally:
            self.left(message)

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await send_reply(self._all.instance, message, body, tag=tag, own=properties)

    async def release(self, message: Received) -> None:
        """Release a message that no handler has seen or finished."""
        self._all.passed_over[message.topic, self.group] = None
        if self.is_last and not self._all.offered.closed:
            self.take_back_start(message)
            return
        try:
            await self._give_back_unseen()
        except TrimqError as error:
            log.debug("cannot release message, it will be redelivered after its invisible time", extra={"error": error})
        finally:
            self._all.suspects.ended(self)

    @property
    def _is_unreached(self) -> bool:
        return self.is_open and self.received is not None and self in self.received.waiting

    async def release_unreached(self, after_s: float) -> None:
        if self._is_unreached:
            with suppress(TrimqError):  # then it times out
                await self._return_successors(after_s, failed=False)
                await self.give_back(after_s, failed=False)

    async def leave_as_suspect(self, after_s: float) -> None:
        """Time out without using an attempt. The next delivery reports its start, and so does use one."""
        if self._is_unreached:
            with suppress(TrimqError):
                await self._return_successors(after_s, failed=False)
                await self._change(after_s, event=ABANDONED)

    def take_back_start(self, message: Received) -> None:
        """Release a suspect as patiently as an outcome is reported. If its start is stored, a timeout would bury it."""

        async def release() -> None:
            try:
                await self._give_back_unseen()
            except TrimqError as error:
                await self.keep_reporting(message, error, self._give_back_unseen)
            finally:
                self.left(message)

        self.awaits_start = False
        self._settling()
        self._all.in_process.enter(self, message)  # so that a closing consumer waits for it
        self._all.awaits_confirmation(self)
        self._all.tasks.start_soon(release)

    async def _give_back_unseen(self) -> None:
        await self._return_successors(0, failed=False)
        await self.give_back(0, failed=False)

    async def _return(self, wait_s: float, *, failed: bool) -> None:
        self._settling()
        wait_s = min(max(wait_s, 0.0), INVISIBLE_MAX_S)
        await self._return_successors(wait_s, failed=failed)
        await self.give_back(wait_s, failed=failed)
        self._all.suspects.ended(self)

    async def _return_successors(self, wait_s: float, *, failed: bool) -> None:
        """Return the messages that must not overtake this one. They go first, so that a repeat finds the rest."""
        while self.batch:
            last = self.batch[-1]
            await owner_of(last).give_back(wait_s, failed=failed)
            if self.batch and self.batch[-1] is last:
                self.batch.pop()


async def _despite_cancellation(report: Callable[[], Awaitable[None]]) -> None:
    """Report a handler's outcome. If the caller is cancelled meanwhile, repeat that for up to `ACK_GRACE_S`."""
    try:
        await report()
    except anyio.get_cancelled_exc_class():
        with anyio.move_on_after(ACK_GRACE_S, shield=True), suppress(TrimqError):
            await report()
        raise


def owner_of(message: Received) -> PopLease:
    """Return the lease of a pop consumer's message."""
    owner = message._home
    assert isinstance(owner, PopLease), "every message of a pop consumer has a lease"
    return owner
