"""The buffer between a consumer's queue readers and its handlers.

It limits how far readers prefetch (`Limits`), and decides which message is delivered next: with `ordered`, one per
queue at a time. A failed message is sent back to the brokers, or redelivered locally.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import chain
from math import inf

import anyio
import anyio.abc

from trimq.client.admin_requests import ConsumerStats
from trimq.client.connection import Instance
from trimq.client.crash_guard import CrashGuard
from trimq.client.encoding import DELAY_LEVELS_S
from trimq.client.handlers import CLOSE_GRACE_S, InProcess, ReadyQueue
from trimq.client.holds import Holds
from trimq.client.model import Queue, Rebalance, Received
from trimq.client.options import DEFAULT_PROCESS_S, PushOptions
from trimq.client.pauses import Pauses
from trimq.client.queue_reader import QueueLease, Reader
from trimq.client.request_reply import send_reply
from trimq.client.retries import Retries, after_last_attempt, own_limit
from trimq.client.time_limit import grace_s
from trimq.client.timing import EventLoop
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.names import retry_topic
from trimq.message.pop import FIRST_POP_TIME
from trimq.message.properties import RETRIED_DLQ
from trimq.message.retry import DELAY_MAX_S, UNACKNOWLEDGED_LAST, Failure, RetryPolicy
from trimq.wire.body.holds import Delay
from trimq.wire.headers.send import SendBackResponse

__all__ = ["HandlerQueue"]

log = library_log(__name__)

QUEUE_CAPACITY_MIN = 8
"""The minimum prefetch per queue, however many queues share the limit."""

REDELIVER_S = 1.0
"""The delay before a local redelivery, when a failed message could not be sent back to the broker."""
UNACKNOWLEDGED_S = 30.0
"""A warning is logged if the application has not acted on its first message after this long."""
RETRY_MAX = timedelta(seconds=DELAY_LEVELS_S[-1])
"""The longest retry delay. A message that is sent back waits in one of the broker's delay levels."""


class HandlerQueue:
    """The `Sink` of a push consumer's readers. `readers` holds the readers of the currently assigned queues."""

    def __init__(
        self,
        instance: Instance,
        options: PushOptions,
        readers: Mapping[Queue, Reader],
        running: ConsumerStats,
        tasks: anyio.abc.TaskGroup,
        holds: Holds,
    ) -> None:
        self.offered = ReadyQueue()
        self.in_process: InProcess[tuple[QueueLease, int], tuple[Received, float]] = InProcess()
        """Maps (queue lease, offset) to each message in a handler and its start time."""
        self.pauses = Pauses()
        self._instance = instance
        self._options = options
        self._limits = options.limits
        self._attempts_max = own_limit(options)
        self._readers = readers
        self._running = running
        self.retries = Retries(instance, options)
        self._tasks = tasks
        self._guard = CrashGuard(self, holds.flush, self.retries, tasks)
        self._commit_soon = holds.flush_soon
        self._loose: set[tuple[QueueLease, int]] = set()  # membership only
        """The messages that the application has received, but neither settled nor begun a block for."""
        self._less_busy: anyio.Event | None = None
        """Set when a message stops being processed. None while nothing waits for that."""
        self._now = EventLoop().now
        self._bytes_held = 0
        self._first: Received | None = None
        """The first message received, until it is clear whether the application acknowledges messages."""
        self._received_any = False

    # Called by the consumer

    def admit(self, lease: QueueLease, message: Received) -> bool:
        """Return whether a message from `offered` may go to the application now, and if so record that it does."""
        if lease.leaving or lease.process.dropped or self.offered.closed:
            return False
        if message._returned or lease.process.is_finished(message.offset):
            self._guard.skip(message)  # its block was cancelled, and the application has settled it since
            return False
        if self.must_wait(lease, message):
            lease.parked.append(message)
            return False
        history, guard = lease.history, self._guard
        if (history.probation or history.suspects or guard.is_isolating) and not guard.admits(lease, message):
            return False
        if message.attempt > self._attempts_max and _has_failed_before(self._options.group, lease, message):
            lease.unstored += 1
            self._tasks.start_soon(self._dead_letter_unseen, lease, message)
            return False
        self._loose.add((lease, message.offset))
        return True

    async def _dead_letter_unseen(self, lease: QueueLease, message: Received) -> None:
        """Dead-letter a message that is past this consumer's limit, as after a timeout of its last pop."""
        try:
            await self._dead_letter(lease, replace(message, attempt=message.attempt - 1), UNACKNOWLEDGED_LAST)
        finally:
            self._stored(lease)

    def must_wait(self, lease: QueueLease, message: Received) -> bool:
        """Return whether the broker may have stopped delivering. A suspect whose start is stored runs regardless."""
        return lease.reader.is_probing and not self._guard.has_turn(message)

    def take_back(self, lease: QueueLease, message: Received) -> None:
        """Undo `admit`."""
        self._let_go(lease, message)
        self.offer_again([message])

    def offer_again(self, messages: list[Received]) -> None:
        """Put messages at the front of `offered`, in this order."""
        for message in reversed(messages):
            if not _lease_of(message).is_over:
                self.offered.offer_first(message)

    def pause(self, queues: Sequence[Queue]) -> None:
        """Stop reading these queues, or if none is given, all that are or will be assigned."""
        self.pauses.pause(queues)
        for queue, reader in self._readers.items():
            if queue in self.pauses:
                reader.interrupt()

    def resume(self, queues: Sequence[Queue]) -> None:
        """Resume these queues, or all paused queues if none is given."""
        self.pauses.resume(queues, assigned=self._readers)
        self._nudge_all()

    def rebalanced(self, change: Rebalance) -> None:
        """Wake the readers after a rebalance, which changes each queue's share of the capacity."""
        self.pauses.rebalanced(change)
        self._nudge_all()

    def stop(self) -> None:
        """Stop fetching and delivering, which ends all iteration."""
        self.offered.ready.clear()
        for reader in self._readers.values():
            self.retire(reader)
        self.offered.close()

    def warn_unacknowledged(self) -> None:
        """Warn, at most once, if the application took its first message and never acknowledged it."""
        first, self._first = self._first, None
        if first is None or self.in_process.was_used or self.offered.closed or first in self.offered.ready:
            return
        process = _lease_of(first).process
        if not process.dropped and not process.is_finished(first.offset):
            log.warning(
                "messages are received but not acknowledged, so they will be redelivered and the consumer will "
                "stall: handle each in `async with message:` (blocking: `with message:`), or call its ack()",
                extra={"topic": first.topic, "group": self._options.group},
            )

    async def _watch_first(self) -> None:
        await anyio.sleep(UNACKNOWLEDGED_S)
        self.warn_unacknowledged()

    def _nudge_all(self) -> None:
        for reader in self._readers.values():
            reader.nudge()

    # Called by the readers

    def _share(self) -> int:
        return max(self._limits.messages // max(len(self._readers), 1), QUEUE_CAPACITY_MIN)

    def capacity(self, reader: Reader) -> int:
        return self._share() - len(reader.process)

    def has_capacity(self, reader: Reader) -> bool:
        # Wait until half of the share is free, because many small reads are inefficient.
        return (
            self.capacity(reader) * 2 >= self._share()
            and self._bytes_held < self._limits.bytes
            and (self._options.ordered or reader.process.span < self._limits.span)
            and reader.queue not in self.pauses
        )

    def arrived(self, lease: QueueLease, messages: list[Received]) -> None:
        if not self._received_any and messages:
            self._received_any, self._first = True, messages[0]
            self._tasks.start_soon(self._watch_first)
        self.retries.prefetch(lease.reader.queue, self._tasks)
        self._running.pulled(lease.reader, len(messages))
        self._bytes_held += sum(len(message.body) for message in messages)
        if not self._options.ordered and lease.history.delayed is None:
            self.offered.offer(messages)
        elif not self._options.ordered:
            for message in messages:
                self._offer_when_due(lease, message)
        elif lease.successors is not None:
            lease.successors.extend(messages)
        elif self._in_flight(lease.reader.queue):
            lease.successors, lease.waits = deque(messages), True
        else:
            lease.successors = deque(messages[1:])
            if messages:
                self._offer_when_due(lease, messages[0])

    def _offer_when_due(self, lease: QueueLease, message: Received) -> None:
        """Offer a message, after any retry delay that an earlier, ordered owner of its queue has begun."""
        delay = lease.history.delayed
        if delay is not None and delay.offset == message.offset:
            self._tasks.start_soon(self._offer_after, delay.left_s(self._instance.clock.wall_ms()), lease, message)
        else:
            self.offered.offer([message])

    def drop_prefetched(self, readers: Collection[Reader]) -> None:
        unstarted: dict[QueueLease, dict[int, int]] = {reader.lease: {} for reader in readers}
        for message in chain(
            self.offered.ready, self._guard.waiting(), *(lease.successors or () for lease in unstarted)
        ):
            lease = message._home
            if isinstance(lease, QueueLease) and lease in unstarted and not lease.has_started(message.offset):
                unstarted[lease][message.offset] = len(message.body)
        for lease, sizes in unstarted.items():
            if sizes:
                self._rewind(lease, sizes)
        self.offered.keep(_is_fetched)
        self._guard.keep(_is_fetched)
        self._first = None
        self._nudge_all()

    def _rewind(self, lease: QueueLease, unstarted: Mapping[int, int]) -> None:
        process, before = lease.process, lease.process.bytes_held
        process.rewind(unstarted)
        self._bytes_held -= before - process.bytes_held
        if not process:
            lease.successors, lease.waits = None, False
        elif lease.successors:
            lease.successors = deque(filter(_is_fetched, lease.successors))
        lease.reader.interrupt()

    def forgot(self, lease: QueueLease) -> None:
        self._bytes_held -= lease.process.bytes_held
        self._guard.forget(lease)
        if self._loose:
            self._loose = {key for key in self._loose if key[0] is not lease}

    # Called by the messages

    def entered(self, message: Received) -> None:
        now, key = self._now(), (_lease_of(message), message.offset)
        self._loose.discard(key)
        self.in_process.enter(key, (message, now))
        self._running.entered(message, now)

    def left(self, message: Received) -> None:
        lease = _lease_of(message)
        running = self.in_process.held.get((lease, message.offset))
        if running is None or running[0] is not message:
            return  # its handler was given up, and the next attempt may be running
        self.in_process.leave((lease, message.offset))
        self._running.left(message)
        if self._less_busy is not None:
            self._wake_waiters()
        if self._options.ordered:
            self._let_next(lease.reader.queue)
        has_outcome = lease.process.is_finished(message.offset) or message._returned
        if not has_outcome and not lease.is_over and not self.offered.closed:
            self._tasks.start_soon(self._after_cancellation, lease, message)

    async def _after_cancellation(self, lease: QueueLease, message: Received) -> None:
        """Redeliver a message whose block was cancelled, unless the consumer is closing. The second time has failed."""
        await anyio.sleep(REDELIVER_S)
        is_taken_care_of = message._returned or (lease, message.offset) in self.in_process.held
        if is_taken_care_of or lease.is_over or lease.process.is_finished(message.offset):
            return
        log.warning(
            "handler was cancelled, the message will be redelivered", extra={"topic": message.topic, "id": message.id}
        )
        if message.offset in lease.cancelled:
            await message._fail(Failure("its handler was cancelled"))
        else:
            lease.cancelled.add(message.offset)
            self.offered.offer([message])

    def _let_next(self, queue: Queue) -> None:
        """Continue an ordered queue that waits for a message from before a seek, once that has left its handler."""
        if self._in_flight(queue):
            return
        reader = self._readers.get(queue)
        if reader is not None and reader.lease.waits and reader.lease.successors:
            reader.lease.waits = False
            self._offer_when_due(reader.lease, reader.lease.successors.popleft())

    def _in_flight(self, queue: Queue) -> bool:
        """Return whether a message of this queue is in a handler, including one from before a seek."""
        return any(busy.reader.queue == queue for busy, _ in self.in_process.held)

    def finished(self, lease: QueueLease, message: Received) -> None:
        process = lease.process
        before = len(process)
        process.finish(message.offset, len(message.body))
        if len(process) == before:
            return
        if self._loose:
            self._let_go(lease, message)
        if lease.cancelled:
            lease.cancelled.discard(message.offset)
        if lease.history.attempts:
            lease.history.attempts.pop(message.offset, None)
        self._running.handled(message, ok=True)
        was_full = self._bytes_held >= self._limits.bytes
        self._bytes_held -= len(message.body)
        if was_full and self._bytes_held < self._limits.bytes:
            self._nudge_all()
        elif lease.reader.waiting and self.has_capacity(lease.reader):
            lease.reader.nudge()
        if lease.successors:
            self.offered.offer([lease.successors.popleft()])
        else:
            lease.successors = None

    async def suspend(self, lease: QueueLease, message: Received, after: timedelta) -> None:
        if not lease.process.is_finished(message.offset):
            await self._offer_later(lease, message, after.total_seconds(), attempt=message.attempt)

    # Waiting for the application

    def retire(self, reader: Reader) -> None:
        """Stop reading a queue, and start no more of its messages."""
        reader.scope.cancel()
        lease = reader.lease
        lease.leaving = True
        lease.successors = None
        self._guard.forget(lease)

    async def settle(self, lease: QueueLease) -> None:
        self.retire(lease.reader)
        await self._wait_until(lambda: self.is_settled(lease))

    def is_settled(self, lease: QueueLease) -> bool:
        return not self._in_flight(lease.reader.queue)

    def is_busy(self, queue: Queue) -> bool:
        """Return whether the application may be processing a message of this queue."""
        return self._in_flight(queue) or any(lease.reader.queue == queue for lease, _ in self._loose)

    async def drain(self, lease: QueueLease) -> None:
        """Wait until the application has finished with a queue that delivers no more, and its outcomes are stored.

        A message outside a block is waited for only briefly, because the application may never settle it.
        """
        queue = lease.reader.queue
        with anyio.move_on_after(self._patience_s):
            with anyio.move_on_after(CLOSE_GRACE_S):
                await self._wait_until(lambda: not self.is_busy(queue))
            await self._wait_until(lambda: not self._in_flight(queue))
        await self._wait_until(lambda: not lease.unstored)

    async def wait_finished(self) -> None:
        """Give the running handlers and their outcomes `CLOSE_GRACE_S`, even if cancelled."""
        leases = [reader.lease for reader in self._readers.values()]
        with anyio.move_on_after(CLOSE_GRACE_S, shield=True):
            await self._wait_until(lambda: not self.in_process.held and not any(lease.unstored for lease in leases))

    async def wait_idle(self) -> None:
        """Like `drain`, for all queues. Messages outside blocks count until the application asks for more."""
        with anyio.move_on_after(self._patience_s):
            while self._loose or self.in_process.held:
                with anyio.move_on_after(CLOSE_GRACE_S):
                    await self._wait_until(lambda: not self._loose and not self.in_process.held)
                if self.offered.waiting:
                    self._loose.clear()

    @property
    def _patience_s(self) -> float:
        """How long other work waits for a handler: until its timeout is settled, or as if it had the default one."""
        limit_s = self._options.handler_timeout_s
        if limit_s == inf:
            expected_s = self._limits.process_s  # even if it does not apply, it tells how long a handler may take
            limit_s = expected_s if DEFAULT_PROCESS_S < expected_s < inf else DEFAULT_PROCESS_S
        return limit_s + grace_s(limit_s) + CLOSE_GRACE_S

    async def _wait_until(self, is_true: Callable[[], bool]) -> None:
        while not is_true():
            self._less_busy = self._less_busy or anyio.Event()
            await self._less_busy.wait()

    def _wake_waiters(self) -> None:
        if self._less_busy is not None:
            self._less_busy.set()
            self._less_busy = None

    def _let_go(self, lease: QueueLease, message: Received) -> None:
        self._loose.discard((lease, message.offset))
        self._wake_waiters()

    # Outcomes other than success

    async def send_back(self, lease: QueueLease, message: Received, after: timedelta | None, cause: Failure) -> None:
        if not lease.process.is_finished(message.offset):  # otherwise it was acknowledged first
            await self._store_outcome(lease, partial(self._send_back, lease, message, after, cause))

    async def dead_letter(self, lease: QueueLease, message: Received, cause: Failure) -> None:
        if lease.process.dropped:  # it was acknowledged, so no other owner gets it. The consumer may have closed
            await self.retries.dead_letter(message, cause, request_id=self.retries.new_request_id())
        else:
            await self._store_outcome(lease, partial(self._dead_letter, lease, message, cause))

    async def _store_outcome(self, lease: QueueLease, store: Callable[[], Awaitable[None]]) -> None:
        """Store an outcome in a task that survives the caller's cancellation. The queue is kept for it."""
        ended, errors = anyio.Event(), list[Exception]()

        async def run() -> None:
            try:
                await store()
            except Exception as error:
                errors.append(error)
            finally:
                self._stored(lease)
                ended.set()

        self._tasks.start_soon(run)
        lease.unstored += 1
        await ended.wait()
        if errors:
            raise errors[0]

    def _stored(self, lease: QueueLease) -> None:
        lease.unstored -= 1
        self._wake_waiters()

    async def _send_back(self, lease: QueueLease, message: Received, after: timedelta | None, cause: Failure) -> None:
        self._running.handled(message, ok=False)
        policy = await self.retries.policy(message)

        async def fail_by_current_policy() -> bool:
            try:
                current = await self.retries.policy(message, must_be_current=True)
            except TrimqError:
                return False
            await self._fail(lease, message, after, cause, current)
            return True

        if policy.is_last(message.attempt) and self.retries.is_outdated(message.queue):
            self._keep_trying(lease, message, fail_by_current_policy)  # its limit may have been raised
        else:
            await self._fail(lease, message, after, cause, policy)

    async def _fail(
        self, lease: QueueLease, message: Received, after: timedelta | None, cause: Failure, policy: RetryPolicy
    ) -> None:
        if policy.is_last(message.attempt):
            await self._dead_letter(lease, message, after_last_attempt(message, cause))
            return
        lease.history.failed(message.offset)  # now, because the queue may be handed over during an outage
        delay_s = policy.delay_after(message.attempt) or 0 if after is None else after.total_seconds()
        if self._options.ordered or self._options.broadcast:  # no other member may get it, so retry locally
            await self._offer_later(lease, message, delay_s)
        else:
            delay = None if after is None else min(after, RETRY_MAX)
            send = partial(self.retries.send_back, message, policy, delay, cause, self.retries.new_request_id())
            await self._send_patiently(lease, message, send, due=self._now() + delay_s)

    async def _dead_letter(self, lease: QueueLease, message: Received, cause: Failure) -> None:
        send = partial(self.retries.dead_letter, message, cause, request_id=self.retries.new_request_id())
        await self._send_patiently(lease, message, send, due=None)

    async def _send_patiently(
        self,
        lease: QueueLease,
        message: Received,
        send: Callable[[], Awaitable[SendBackResponse]],
        *,
        due: float | None,
    ) -> None:
        """Send a retry that is `due` at a time, or a dead letter. If that fails, repeat it in the background.

        A retry runs locally instead if the broker refuses it, or certainly does not have it when it is due. A dead
        letter that the broker refuses is left to the queue's next owner.
        """
        is_unconfirmed = warned = False

        async def try_once() -> bool:
            """Return False if it must be repeated."""
            nonlocal is_unconfirmed, warned
            try:
                response = await send()
            except TrimqError as error:
                facts = {"id": message.id, "error": error}
                is_unconfirmed |= error._is_unconfirmed
                if due is None or (error.retriable and (is_unconfirmed or self._now() < due)):
                    if not warned:
                        warned = True
                        log.warning("cannot store a retry or a dead letter, will try again", extra=facts)
                    return lease.leaving and not error.retriable
                log.warning("cannot send message back to the broker, it will be redelivered locally", extra=facts)
                await self._offer_later(lease, message, max(due - self._now(), REDELIVER_S))
            else:
                if response.stamp:
                    lease.stamps[response.stamp] = max(response.position, lease.stamps.get(response.stamp, 0))
                lease.finished(message)
                self._commit_soon()  # after a crash, both the original and its copy would run
            return True

        if not await try_once():
            self._keep_trying(lease, message, try_once)

    def _keep_trying(self, lease: QueueLease, message: Received, try_once: Callable[[], Awaitable[bool]]) -> None:
        """Repeat `try_once` in the background until it returns True. The queue is kept for it."""

        async def repeat() -> None:
            try:
                await anyio.sleep(REDELIVER_S)
                while not lease.process.dropped and not await try_once():  # noqa: ASYNC110
                    await anyio.sleep(REDELIVER_S)
                self._commit_soon()  # it has missed the commit that follows an outage
            finally:
                self._stored(lease)

        lease.unstored += 1
        self._let_go(lease, message)
        self._tasks.start_soon(repeat)

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await send_reply(self._instance, message, body, tag=tag, own=properties)

    async def _offer_later(
        self, lease: QueueLease, message: Received, delay_s: float, *, attempt: int | None = None
    ) -> None:
        """Redeliver a message locally after a delay. Until it is finished, the commit offset cannot pass it."""
        again = replace(message, attempt=message.attempt + 1 if attempt is None else attempt)
        if attempt is None:
            lease.cancelled.discard(message.offset)  # cancellations are counted for each attempt
        if self._options.ordered:
            length_ms = round(min(max(delay_s, 0), DELAY_MAX_S) * 1000)
            due_ms = self._instance.clock.wall_ms() + length_ms
            lease.history.delayed = Delay(offset=message.offset, due_ms=due_ms, length_ms=length_ms)
        self._let_go(lease, message)
        self._first = None
        self._tasks.start_soon(self._offer_after, delay_s, lease, again)
        await anyio.lowlevel.checkpoint()

    async def _offer_after(self, delay_s: float, lease: QueueLease, message: Received) -> None:
        await anyio.sleep(delay_s)
        if not lease.is_over:
            lease.history.delayed = None
            self.offered.offer([message])

    def blocks(self) -> list[tuple[Received, float]]:
        """Return the messages whose blocks are running and have no outcome yet, with their start times."""
        return [
            running
            for (lease, offset), running in self.in_process.held.items()
            if not lease.process.dropped and not lease.process.is_finished(offset)
        ]


def _lease_of(message: Received) -> QueueLease:
    owner = message._home
    assert isinstance(owner, QueueLease), "every message of a push consumer belongs to a queue lease"
    return owner


def _has_failed_before(group: str, lease: QueueLease, message: Received) -> bool:
    """Return whether the group has failed a message in place or under pop. A dead letter has another's attempts."""
    found = message.all_properties
    was_popped = message.queue.topic == retry_topic(group) and FIRST_POP_TIME in found and RETRIED_DLQ not in found
    return was_popped or lease.history.attempts.get(message.offset, 1) > 1


def _is_fetched(message: Received) -> bool:
    lease = message._home
    return not isinstance(lease, QueueLease) or message.offset < lease.process.next_offset
