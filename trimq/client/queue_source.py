"""The source of a push consumer: the queues that it holds.

It limits how far their readers prefetch (`Limits`). With `ordered`, each queue is a lane. A failed message is sent back
to the brokers, or redelivered locally.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final, TypeAlias

import anyio

from trimq.client.admin_requests import ConsumerStats
from trimq.client.attempt import Attempt
from trimq.client.encoding import DELAY_LEVELS_S
from trimq.client.engine import CLOSE_GRACE_S, Engine
from trimq.client.holds import Holds
from trimq.client.model import Queue, Rebalance, Received
from trimq.client.options import DEFAULT_PROCESS_S, PushOptions
from trimq.client.outcomes import DONE, Ending, Outcome
from trimq.client.pauses import Pauses
from trimq.client.probation import Probation
from trimq.client.queue_reader import QueueLease, Reader
from trimq.client.runner import RUNNING, SETTLING, WAITING
from trimq.client.time_limit import grace_s
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.names import retry_topic
from trimq.message.pop import FIRST_POP_TIME
from trimq.message.properties import RETRIED_DLQ
from trimq.message.retry import DELAY_MAX_S, Failure, RetryPolicy
from trimq.wire.body.holds import Delay, QueueProgress, includes

__all__ = ["Pushed", "QueueDelivery", "QueueSource"]

log = library_log(__name__)

QUEUE_CAPACITY_MIN: Final = 8
"""The minimum prefetch per queue, however many queues share the limit."""
REDELIVER_S: Final = 1.0
"""The delay before a local redelivery, when a failed message could not be sent back to the broker."""
UNACKNOWLEDGED_S: Final = 30.0
"""A warning is logged if the application has not acted on its first message after this long."""

_set_owner: Final = vars(Received)["_home"].__set__  # the class is frozen


class QueueSource:
    """The `Sink` of a push consumer's readers. `readers` holds the readers of the currently assigned queues."""

    def __init__(
        self,
        engine: Engine[Pushed],
        options: PushOptions,
        readers: Mapping[Queue, Reader],
        stats: ConsumerStats,
        holds: Holds,
    ) -> None:
        self.engine = engine
        self.options = options
        self.stats = stats
        self.holds = holds
        holds.loans_changed, holds.running_in = self._loans_changed, self.running
        self.pauses = Pauses()
        self.probation = Probation(engine, holds)
        self.parked: list[QueueDelivery] = []
        """The messages whose turn has come while their readers were probing."""
        self.has_been_used = False
        """Whether the application has entered a block, or given an outcome."""
        self._runner = engine.runner
        self._limits = options.limits
        self._readers = readers
        self._bytes_held = 0
        self._received_any = False

    # Called by the consumer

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
        self.engine.stop()
        self._runner.withdraw(lambda _: True)
        for reader in self._readers.values():
            self.retire(reader)

    def deliver_directly(self, message: Received, respond: Callable[[Outcome, float], None]) -> None:
        delivery = DirectDelivery(self.engine, message, respond)
        self._runner.add_unoffered(delivery, message)
        self._runner.offer([delivery])

    def warn_unacknowledged(self) -> None:
        """Warn, at most once, if the application has taken messages and never acted on any."""
        if self.has_been_used or self._runner.blocks or self.engine.is_stopped or not self._runner.active:
            return
        self.has_been_used = True
        log.warning(
            "messages are received but not acknowledged, so they will be redelivered and the consumer will "
            "stall: handle each in `async with message:` (blocking: `with message:`), or call its ack()",
            extra={"topic": next(iter(self._runner.active.values())).topic, "group": self.options.group},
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
        return self._share() - len(reader.process) + len(reader.lease.borrowed)

    def has_capacity(self, reader: Reader) -> bool:
        # Wait until half of the share is free, because many small reads are inefficient.
        return (
            self.capacity(reader) * 2 >= self._share()
            and self._bytes_held < self._limits.bytes
            and (self.options.ordered or reader.process.span < self._limits.span)
            and reader.queue not in self.pauses
        )

    def arrived(self, lease: QueueLease, messages: list[Received]) -> None:
        if not self._received_any:
            self._received_any = True
            self.engine.spawn(self._watch_first)
        self.engine.retries.prefetch(lease.reader.queue, self.engine.spawn)
        self.stats.pulled(lease.reader, len(messages))
        self._bytes_held += sum(len(message.body) for message in messages)
        if lent := lease.history.lent:
            lease.borrowed |= {message.offset: message for message in messages if message.offset in lent}
            messages = [message for message in messages if message.offset not in lent]
        lane = lease.reader.queue if self.options.ordered else None
        self._runner.add({QueueDelivery(self, lease, message, lane): message for message in messages})

    def _loans_changed(self, lease: QueueLease, news: QueueProgress) -> None:
        failed = lease.history.learn(news)
        for offset in sorted(lease.borrowed.keys() - lease.history.lent):
            message = lease.borrowed.pop(offset)
            if includes(lease.history.inherited, offset):
                self.finished(lease, message)
            elif not lease.is_over:
                message = replace(message, attempt=message.attempt + (offset in failed))
                self._runner.add({QueueDelivery(self, lease, message, None): message})

    def probed(self) -> None:
        parked, self.parked = self.parked, []
        self._runner.offer(parked)

    def drop_prefetched(self, readers: Collection[Reader]) -> None:
        unstarted: dict[QueueLease, dict[int, int]] = {reader.lease: {} for reader in readers}
        fetched = [each for each in self._runner.waiting if isinstance(each, QueueDelivery) and each.lease in unstarted]
        for delivery in fetched:
            if not delivery.has_started:
                unstarted[delivery.lease][delivery.offset] = len(self._runner.waiting[delivery].body)
        for lease, sizes in unstarted.items():
            if sizes:
                before = lease.process.bytes_held
                lease.process.rewind(sizes)
                self._bytes_held -= before - lease.process.bytes_held
                lease.reader.interrupt()
        rewound = {each for each in fetched if each.offset >= each.lease.process.next_offset}  # membership only
        self._runner.withdraw(lambda delivery: delivery in rewound)
        self._nudge_all()

    def forgot(self, lease: QueueLease) -> None:
        self._bytes_held -= lease.process.bytes_held
        self._withdraw(lease)
        self.engine.end_running(lambda delivery: delivery.lease is lease)

    def _withdraw(self, lease: QueueLease) -> None:
        self.probation.forget(lease)
        if lease.process:
            self._runner.withdraw(lambda delivery: delivery.lease is lease)

    # Called by the deliveries

    def finished(self, lease: QueueLease, message: Received) -> None:
        """Let the commit offset pass a message."""
        process = lease.process
        before, was_full = process.bytes_held, self._bytes_held >= self._limits.bytes
        process.finish(message.offset, len(message.body))
        self._bytes_held -= before - process.bytes_held
        if lease.history.attempts:
            lease.history.attempts.pop(message.offset, None)
        if was_full and self._bytes_held < self._limits.bytes:
            self._nudge_all()
        elif lease.reader.waiting and self.has_capacity(lease.reader):
            lease.reader.nudge()

    def redeliver(self, earlier: QueueDelivery, message: Received, attempt: int, delay_s: float) -> None:
        """Deliver a message again after a delay. Until it is finished, the commit offset cannot pass it."""
        lease = earlier.lease
        if self.options.ordered:
            length_ms = round(min(delay_s, DELAY_MAX_S) * 1000)
            due_ms = self.engine.instance.clock.wall_ms() + length_ms
            lease.history.delayed = Delay(offset=message.offset, due_ms=due_ms, length_ms=length_ms)
        if lease.is_over:
            return
        again = replace(message, attempt=attempt)
        repeat = QueueDelivery(self, lease, again, None)
        repeat.is_repeat = True
        repeat.was_cancelled = earlier.was_cancelled and attempt == message.attempt
        self._runner.add_unoffered(repeat, again, replacing=earlier)
        self.engine.spawn(self.offer_after, delay_s, repeat)

    async def offer_after(self, delay_s: float, delivery: QueueDelivery) -> None:
        await anyio.sleep(delay_s)
        if delivery.state is WAITING:
            delivery.lease.history.delayed = None
            self._runner.offer([delivery], first=False)

    # Waiting for the application

    def retire(self, reader: Reader) -> None:
        """Stop reading a queue, and start no more of its messages."""
        reader.scope.cancel()
        reader.lease.leaving = True
        self._withdraw(reader.lease)

    async def settle(self, lease: QueueLease) -> None:
        """Stop delivering a lease's messages, and wait until none of them is in a handler."""
        self.retire(lease.reader)
        await self.engine.until(lambda: not self.has_blocks(lease.reader.queue))

    def has_blocks(self, queue: Queue) -> bool:
        """Return whether a message of this queue is in a handler, including one from before a seek."""
        return any(delivery.queue == queue for delivery in self._runner.blocks)

    def is_busy(self, queue: Queue) -> bool:
        """Return whether the application may be processing a message of this queue."""
        has_running = any(each.state is RUNNING and each.queue == queue for each in self._runner.active)
        return has_running or self.has_blocks(queue)

    def is_storing(self, lease: QueueLease) -> bool:
        """Return whether a retry or a dead letter of this lease is not stored yet."""
        return any(each.state is SETTLING and each.lease is lease for each in self._runner.active)

    def running(self, lease: QueueLease) -> set[int]:
        """Return the offsets of a lease's messages that are in a handler, or whose outcome is being stored."""
        blocks = self._runner.blocks
        return {
            each.offset
            for each in self._runner.active
            if isinstance(each, QueueDelivery) and each.lease is lease and (each in blocks or each.state is SETTLING)
        }

    def has_unblocked(self, lease: QueueLease) -> bool:
        """Return whether the application has a message of this lease outside a block."""
        active, blocks = self._runner.active, self._runner.blocks
        return any(each.state is RUNNING and each.lease is lease and each not in blocks for each in active)

    async def drain_unblocked(self, lease: QueueLease) -> None:
        """Wait for those messages, but only briefly, because the application may never settle them."""
        with anyio.move_on_after(CLOSE_GRACE_S):
            await self.engine.until(lambda: not self.has_unblocked(lease))

    async def drain(self, lease: QueueLease) -> None:
        """Wait until the application has finished with a queue that delivers no more, and its outcomes are stored.

        A message outside a block is waited for only briefly, because the application may never settle it.
        """
        queue, until = lease.reader.queue, self.engine.until
        with anyio.move_on_after(self.patience_s):
            with anyio.move_on_after(CLOSE_GRACE_S):
                await until(lambda: not self.is_busy(queue))
            await until(lambda: not self.has_blocks(queue))
        await until(lambda: not self.is_storing(lease))

    @property
    def patience_s(self) -> float:
        """How long other work waits for a handler: until its timeout is settled, or as if it had the default one."""
        limit_s = self.options.handler_timeout_s
        if limit_s == inf:
            expected_s = self._limits.process_s  # even if it does not apply, it tells how long a handler may take
            limit_s = expected_s if DEFAULT_PROCESS_S < expected_s < inf else DEFAULT_PROCESS_S
        return limit_s + grace_s(limit_s) + CLOSE_GRACE_S


class QueueDelivery(Attempt):
    """One delivery of a pushed message. Once its queue was released or seeked, its outcome has no effect."""

    __slots__ = ("_due", "_may_be_stored", "_request_id", "_source", "is_repeat", "lease", "offset", "was_cancelled")

    def __init__(self, source: QueueSource, lease: QueueLease, message: Received, lane: Queue | None) -> None:
        Attempt.__init__(self, source.engine, lane, message.offset < lease.history.suspects)
        _set_owner(message, self)
        self.lease = lease
        self.offset = message.offset
        self.is_repeat = self.was_cancelled = False
        self._source = source
        self._request_id = 0
        self._may_be_stored = False
        self._due = inf
        """When its retry is due."""

    @property
    def queue(self) -> Queue:
        return self.lease.reader.queue

    @property
    def replica_group(self) -> str:
        return self.engine.instance.routes.owner(self.queue)

    @property
    def raises_errors(self) -> bool:
        return self.lease.process.dropped  # until then, the queue is kept for the outcome

    @property
    def has_started(self) -> bool:
        """Whether an earlier delivery has reached a handler."""
        return self.is_repeat or self.offset in self.lease.history.attempts

    # Starting

    def admits(self, message: Received) -> bool:
        lease, source = self.lease, self._source
        history = lease.history
        if lease.leaving or lease.process.dropped:
            self.engine.runner.withdraw_one(self)
        elif lease.reader.is_probing:  # the broker may have stopped delivering
            source.parked.append(self)
        elif history.delayed is not None and history.delayed.offset == self.offset:  # by an earlier, ordered owner
            self.engine.spawn(source.offer_after, history.delayed.left_s(self.engine.instance.clock.wall_ms()), self)
        else:
            return not (history.probation or self.is_suspect) or source.probation.admits(self, lease, self.offset)
        return False

    def has_failed_here(self, message: Received) -> bool:
        if self.is_suspect:
            return False  # `count_crash` knows the reason
        found = message.all_properties
        is_retry = message.queue.topic == retry_topic(self.engine.group)
        was_popped = is_retry and FIRST_POP_TIME in found and RETRIED_DLQ not in found
        return was_popped or self.lease.history.attempts.get(self.offset, 1) > 1

    def count_crash(self, message: Received, policy: RetryPolicy) -> None:
        self._source.probation.count_crash(self, self.lease, message, policy)

    async def begin(self, *, is_last: bool) -> bool:
        if self.lease.reader.is_probing:
            self._source.parked.append(self)
            return False
        return await self._source.probation.name(self, self.lease, self.offset)

    async def end_turn(self, *, is_last: bool) -> None:
        await self._source.probation.clear(self.lease, self.offset, patiently=is_last)

    def interrupted(self) -> None:
        self._source.has_been_used = True
        if self.lease.is_over:
            self.engine.end(self)
        else:
            self.engine.spawn(self._after_cancellation)

    async def _after_cancellation(self) -> None:
        """Redeliver a message whose block was cancelled, unless the consumer is closing. The second time has failed."""
        await anyio.sleep(REDELIVER_S)
        runner = self.engine.runner
        if self.state is not RUNNING or self in runner.blocks:
            return
        if self.lease.is_over:
            self.engine.end(self)
            return
        message = runner.active[self]
        log.warning(
            "handler was cancelled, the message will be redelivered", extra={"topic": message.topic, "id": message.id}
        )
        if self.was_cancelled:
            self.settle_soon(message, Outcome(Ending.RETRY, Failure("its handler was cancelled")))
        else:
            self.was_cancelled = self.is_repeat = True
            self.is_interrupted = False
            runner.put_back(self, first=False)

    # Outcomes

    def _retries_locally(self) -> bool:
        """No other member may get the message."""
        return bool(self._source.options.ordered) or self._source.options.broadcast

    def delay_max_s(self, ending: Ending) -> float:
        """A message that is sent back waits in one of the broker's delay levels."""
        return inf if ending is Ending.RELEASE or self._retries_locally() else DELAY_LEVELS_S[-1]

    def settling(self, message: Received, outcome: Outcome) -> None:
        source = self._source
        source.has_been_used = True
        began = self.engine.runner.blocks.get(self)
        if began is not None and self.outcome is None and outcome.ending is not Ending.RELEASE:
            source.stats.handled(message, began, ok=outcome is DONE)

    async def decided(self, message: Received, failed: Outcome) -> Outcome:
        if self.lease.process.dropped:
            return failed
        outcome = await super().decided(message, failed)
        if outcome.ending is Ending.RETRY:
            self.lease.history.failed(self.offset)  # now, because the queue may be handed over during an outage
            self._due = self.engine.now() + outcome.delay_s
        return outcome

    async def acknowledge(self, message: Received) -> None:
        if not self.lease.process.dropped:
            self._source.finished(self.lease, message)
        self.engine.end(self)

    async def store(self, message: Received, outcome: Outcome) -> bool:
        process, ending = self.lease.process, outcome.ending
        if outcome is DONE:
            await self.acknowledge(message)
        elif process.dropped:
            if ending is Ending.DEAD and process.is_finished(self.offset):  # no other owner gets it
                await self._send(message, outcome)
        elif ending is Ending.RELEASE:
            self._source.redeliver(self, message, message.attempt, outcome.delay_s)
        elif ending is Ending.DEAD:
            await self._send(message, outcome)
        elif self._retries_locally():
            self._source.redeliver(self, message, message.attempt + 1, outcome.delay_s)
        else:
            await self._send_retry(message, outcome)
        return not process.dropped

    async def _send_retry(self, message: Received, retry: Outcome) -> None:
        """It runs locally instead if the broker refuses it, or certainly does not have it when it is due."""
        try:
            await self._send(message, retry)
        except TrimqError as error:
            self._may_be_stored |= error._is_unconfirmed
            left_s = self._due - self.engine.now()
            if error.retriable and (self._may_be_stored or left_s > 0):
                raise
            facts = {"id": message.id, "error": error}
            log.warning("cannot send message back to the broker, it will be redelivered locally", extra=facts)
            self._source.redeliver(self, message, message.attempt + 1, max(left_s, REDELIVER_S))
            self._source.holds.flush_soon()

    async def _send(self, message: Received, outcome: Outcome) -> None:
        lease, retries = self.lease, self.engine.retries
        self._request_id = self._request_id or retries.new_request_id()
        if outcome.ending is Ending.DEAD:
            response = await retries.dead_letter(message, outcome.cause, request_id=self._request_id)
        else:
            response = await retries.send_back(message, outcome, self._request_id)
        if response.stamp:
            lease.stamps[response.stamp] = max(response.position, lease.stamps.get(response.stamp, 0))
        if not lease.process.dropped:
            self._source.finished(lease, message)
            self._source.holds.flush_soon()  # after a crash, both the original and its copy would run

    async def keeps_trying(self, message: Received, error: TrimqError) -> bool:
        """A dead letter that the broker refuses is left to the queue's next owner."""
        goes_on = not self.lease.process.dropped and (error.retriable or not self.lease.leaving)
        if not self.is_repeating:
            text = "cannot store a retry or a dead letter" + (", will try again" if goes_on else "")
            log.warning(text, extra={"id": message.id, "error": error})
        return goes_on


class DirectDelivery(Attempt):
    """A message that an operator has sent to this member. Its outcome is only the response."""

    lease = queue = None

    def __init__(self, engine: Engine[Pushed], message: Received, respond: Callable[[Outcome, float], None]) -> None:
        super().__init__(engine, None, is_suspect=False)
        _set_owner(message, self)
        self._respond: Callable[[Outcome, float], None] | None = respond
        self._group = message.queue.group

    @property
    def replica_group(self) -> str:
        return self._group

    def interrupted(self) -> None:
        self.engine.end(self)  # the broker's request times out

    async def decided(self, message: Received, failed: Outcome) -> Outcome:
        return failed

    async def store(self, message: Received, outcome: Outcome) -> bool:
        respond, self._respond, now = self._respond, None, self.engine.now()
        if respond is not None:
            respond(outcome, now - self.engine.runner.blocks.get(self, now))
        return True


Pushed: TypeAlias = QueueDelivery | DirectDelivery
