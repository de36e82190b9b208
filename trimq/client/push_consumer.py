"""The push consumer: prefetch, delivery, acknowledgement and retries.

A consumer runs one task for each assigned queue (`Reader`), a few for itself (`Assignment`), and none per message.
`QueueSource` tracks the messages that were fetched but are not finished.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from math import inf

import anyio
import anyio.abc

from trimq.client.admin_requests import AdminRequests, ConsumerStats
from trimq.client.assignment import Assignment
from trimq.client.connection import Instance
from trimq.client.engine import CLOSE_GRACE_S, Engine
from trimq.client.filter_conflicts import require_no_conflict
from trimq.client.handlers import run_handlers
from trimq.client.holds import Holds
from trimq.client.model import EVERYTHING, Filter, Queue, Rebalance, Received, Start
from trimq.client.options import ConsumerOptions, PopOptions, PushOptions
from trimq.client.outcomes import Outcome
from trimq.client.queue_reader import Reader
from trimq.client.queue_source import Pushed, QueueDelivery, QueueSource
from trimq.client.requests import filter_kind
from trimq.client.time_limit import watch_blocks
from trimq.client.timing import EventLoop, open_background
from trimq.client.unreached import Unreached
from trimq.client.wildcards import Match, Wildcards
from trimq.errors import BadRequest
from trimq.logs import library_log
from trimq.message.names import check_topic
from trimq.wire.body.heartbeat import ConsumerData, SubscriptionData
from trimq.wire.body.running import ConsumerRunningInfo
from trimq.wire.headers.client import ALL_TOPICS

__all__ = ["PushConsumer", "RebalanceListeners", "describe", "open_push_consumer"]

log = library_log(__name__)


def describe(
    options: ConsumerOptions, topics: Mapping[str, Filter], version: int, *, model: str = "CLUSTERING"
) -> ConsumerData:
    """Return a consumer's part of the heartbeat.

    `version` is the subscription time in milliseconds. Brokers keep the filters with the highest version.
    """
    start = options.start
    return ConsumerData(
        groupName=options.group,
        consumeType="CONSUME_POP" if isinstance(options, PopOptions) else "CONSUME_PASSIVELY",
        messageModel=model,
        consumeFromWhere="CONSUME_FROM_" + (f"{start.name}_OFFSET" if isinstance(start, Start) else "TIMESTAMP"),
        subscriptionDataSet=[
            SubscriptionData.of(topic, wanted.expression, version, filter_kind(wanted))
            for topic, wanted in topics.items()
        ],
    )


RESIGN_AFTER_S = 1.0
"""How long a stopped consumer keeps its queues for its handlers. Most end by then, and it leaves in one step."""

LISTENER_MAX = 256
"""The number of changes buffered for a slow listener. Older ones are dropped."""


class RebalanceListeners:
    """The listeners for one consumer's assignment changes."""

    def __init__(self) -> None:
        self._listeners: list[_Listener] = []

    def listen(self) -> AsyncIterator[Rebalance]:
        """Return an iterator over future changes, which ends when the consumer stops."""
        listener = _Listener()
        self._listeners.append(listener)
        return listener

    def notify(self, change: Rebalance) -> None:
        for listener in self._listeners:
            listener.notify(change)

    def end(self) -> None:
        for listener in self._listeners:
            listener.end()


class _Listener(AsyncIterator[Rebalance]):
    """The iterator that `PushConsumer.changes` returns."""

    def __init__(self) -> None:
        self._changes: deque[Rebalance] = deque(maxlen=LISTENER_MAX)
        self._news = anyio.Event()
        self._ended = False

    def notify(self, change: Rebalance) -> None:
        self._changes.append(change)
        self._news.set()

    def end(self) -> None:
        self._ended = True
        self._news.set()

    async def __anext__(self) -> Rebalance:
        await anyio.lowlevel.checkpoint()
        while not self._changes:
            if self._ended:
                raise StopAsyncIteration
            self._news = anyio.Event()
            await self._news.wait()
        return self._changes.popleft()


class RateLimiter:
    """Spaces messages evenly. Callers wait in line, and one that gives up uses no slot."""

    __slots__ = ("_gap_s", "_line", "_next")

    def __init__(self, per_second: float) -> None:
        self._gap_s = 1 / per_second
        self._next = -inf
        self._line = anyio.Lock(fast_acquire=True)

    async def acquire(self, stopped: anyio.Event, is_wanted: Callable[[], bool]) -> bool:
        """Wait for the next slot, and use it if it is still wanted. Unused slots do not accumulate."""
        arrived = anyio.current_time()
        async with self._line:
            slot = max(arrived, self._next)  # not the present time, or the timer's resolution would lower the rate
            if slot > anyio.current_time():
                with anyio.CancelScope(deadline=slot):
                    await stopped.wait()
            if stopped.is_set() or not is_wanted():
                return False
            self._next = slot + self._gap_s
            return True


class PushConsumer:
    """A consumer group member that receives the messages of its assigned queues. Use `Client.subscribe` to open one.

        async with mq.subscribe("orders", group="billing") as orders:
            async for message in orders:
                async with message:
                    print(message.json())

    Iterate over it as above, or pass a handler to `run`. Messages are prefetched up to the consumer's `Limits`.

    Delivery is at-least-once: a message is redelivered until it is acknowledged or dead-lettered. The committed offset
    of a queue is that of its oldest unfinished message. trimq's brokers also store which later ones are finished, so a
    graceful stop or a rebalance repeats none of them. With `ordered=True`, a lock on the broker gives each queue a
    single reader in the group. Its messages are delivered one at a time, and a failed one is retried before the next.

    When the block exits, running handlers get five seconds to finish. The consumer then commits its offsets and leaves
    the group.
    """

    def __init__(self, instance: Instance, options: PushOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._ordered: bool = options.in_queue_order
        per_second = options.limits.per_second
        self._pace = RateLimiter(per_second) if per_second != inf else None
        self._stopped = anyio.Event()
        self._checkpoint = EventLoop().checkpoint
        self._changes = RebalanceListeners()
        readers: dict[Queue, Reader] = {}
        self._running = ConsumerStats(instance, options, readers)
        holds = Holds(instance, options.group, readers, self._hold_lost, borrows=not options.ordered)
        self._engine: Engine[Pushed] = Engine(instance, options, tasks.start_soon)
        self._source = QueueSource(self._engine, options, readers, self._running, holds)
        self._assignment = Assignment(instance, options, readers, self._source, holds, tasks, self._changed)
        self._instance = instance
        self._options = options
        self._since_ms = instance.clock.wall_ms()
        self._version = self._since_ms
        self._matched: set[str] = set()
        """The topics that are consumed because they match a pattern."""
        self._described = self._describe(self._since_ms)

    # Public API

    def __aiter__(self) -> AsyncIterator[Received]:
        return self

    async def __anext__(self) -> Received:
        """Return the next message from any assigned queue. Iteration ends when the consumer stops."""
        await self._checkpoint()
        while True:
            message = await self._engine.take()
            if self._pace is None or await self._wait_for_rate_limit(self._pace, message):
                return message

    async def _wait_for_rate_limit(self, pace: RateLimiter, message: Received) -> bool:
        """Wait for the rate limiter. If the message may not start after all, or if cancelled, put it back."""
        delivery, isolation = message._home, self._engine.isolation
        if not isinstance(delivery, QueueDelivery):
            return True

        def is_wanted() -> bool:
            is_free = not (delivery.lease.reader.is_probing or isolation.is_exclusive)
            return not delivery.lease.is_over and (is_free or delivery is isolation.turn)

        may_start = False
        try:
            may_start = await pace.acquire(self._stopped, is_wanted)
        finally:
            if delivery.lease.is_over:
                self._engine.end(delivery)
            elif not may_start:
                self._engine.runner.put_back(delivery)
        return may_start

    async def run(
        self,
        handler: Callable[[Received], object],
        *,
        concurrency: int = 20,
        task_status: anyio.abc.TaskStatus[None] = anyio.TASK_STATUS_IGNORED,
    ) -> None:
        """Call `handler` for each message, up to `concurrency` at a time, until the consumer stops.

            async def handle(message):
                print(message.json())

            await consumer.run(handle, concurrency=50)

        A message is acknowledged when its handler returns. Exceptions have the same effect as in the message's block
        (see `Received`). A plain function runs in a worker thread.

        To run it in the background, use `await nursery.start(consumer.run, handler)`.
        """
        timeout = self._options.cancel_after_s
        await run_handlers(self, handler, concurrency=concurrency, timeout=timeout, task_status=task_status)

    async def subscribe(self, topic: str, filter: Filter = EVERYTHING) -> None:
        """Subscribe to another topic. Messages that are sent to it after this returns will be delivered.

            await consumer.subscribe("refunds", trimq.Tag("approved"))

        The consumer's `start` option determines whether existing messages are delivered too. All members of the group
        must subscribe to the same topics.

        Raises:
            BadRequest: if the topic is already subscribed with a different filter. Unsubscribe first.
        """
        check_topic(topic)
        known = self._assignment.topics.get(topic)
        if known == filter:
            return
        if known is not None:
            raise BadRequest(
                f"topic {topic} is already subscribed with a different filter: {known}", advice="unsubscribe first"
            )
        await self._assignment.add(topic, filter)
        await self._resubscribed()

    async def unsubscribe(self, topic: str) -> None:
        """Unsubscribe from a topic, and commit and release its queues. Its pending retries are still delivered.

        Raises:
            BadRequest: if the topic is not subscribed, or is subscribed through a pattern.
        """
        if topic not in self._assignment.topics or topic == self._assignment.retry_topic:
            raise BadRequest(f"not subscribed to topic {topic}")
        if topic in self._matched:
            raise BadRequest(
                f"cannot unsubscribe from topic {topic}, which is subscribed through a pattern",
                advice="pause its queues instead",
            )
        self._assignment.remove(topic)
        await self._resubscribed()

    async def _resubscribed(self) -> None:
        """Announce a changed subscription, with a higher version because brokers keep only the newest."""
        self._version = max(self._instance.clock.wall_ms(), self._version + 1)
        self._described = self._describe(self._version)
        await self._assignment.rejoin()

    async def _take_matches(self, matches: Mapping[str, Match]) -> None:
        for topic in sorted(self._matched - matches.keys()):
            self._matched.remove(topic)
            self._assignment.remove(topic)
        for topic, match in matches.items():
            if topic not in self._assignment.topics:
                await self._assignment.add(topic, *match)
                self._matched.add(topic)
        await self._assignment.rejoin()

    def _describe(self, version: int) -> ConsumerData:
        model = "BROADCASTING" if self._options.broadcast else "CLUSTERING"
        named = {topic: each for topic, each in self._assignment.topics.items() if topic not in self._matched}
        return describe(self._options, named, version, model=model)

    def pause(self, *queues: Queue) -> None:
        """Stop fetching from the given queues, or by default from all, including those that are assigned later.

            consumer.pause()  # while the database is down
            consumer.resume()

        Messages that were already prefetched are still delivered.
        """
        self._source.pause(queues)

    def resume(self, *queues: Queue) -> None:
        """Resume fetching from the given queues, or by default from all paused queues."""
        self._source.resume(queues)

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that are currently assigned to this consumer, including the group's retry queues."""
        return frozenset(self._assignment.readers)

    def positions(self) -> Mapping[Queue, int]:
        """Return, for each assigned queue, the offset below which all messages are finished."""
        return self._assignment.consumed()

    async def commit(self) -> bool:
        """Commit the offsets now, instead of at the next automatic commit within five seconds.

        Returns:
            False if some could not be stored. They are then retried in the background.
        """
        return await self._assignment.commit()

    def changes(self) -> AsyncIterator[Rebalance]:
        """Iterate over future changes of the assignment. Iteration ends when the consumer stops."""
        return self._changes.listen()

    # Called by the instance

    def _heartbeat_data(self) -> ConsumerData:
        return self._described

    def _ids_changed(self) -> None:
        self._assignment.rebalance_soon()
        self._source.holds.check_loans()

    def _refetch(self, topic: str) -> None:
        topics = topic, self._assignment.retry_topic
        assigned = self._assignment.readers.values()
        readers = [reader for reader in assigned if topic == ALL_TOPICS or reader.queue.topic in topics]
        self._source.drop_prefetched(readers)
        for reader in readers:
            reader.start_probing()

    def _reconnected(self, replica_group: str) -> None:
        """A reader that is waiting for capacity would not learn that its topic was deleted, or its group paused."""
        for queue, reader in self._assignment.readers.items():
            if reader.process and self._instance.routes.owner(queue) == replica_group:
                reader.start_probing()

    def _route_changed(self, topic: str) -> None:
        if topic in self._assignment.topics:
            self._assignment.rebalance_soon()

    # Admin requests, relayed by a broker

    def _reset(self, offsets: Mapping[Queue, int]) -> None:
        """Seek the assigned queues to these offsets, and discard their prefetched messages."""
        self._assignment.reset(offsets)

    def _consume(self, message: Received, respond: Callable[[Outcome, float], None]) -> bool:
        if not self._engine.is_stopped:
            self._source.deliver_directly(message, respond)
        return not self._engine.is_stopped

    def _running_info(self) -> ConsumerRunningInfo:
        """Return the report that `mqadmin consumerStatus` shows."""
        return self._running.info(self._described.subscriptionDataSet, self._since_ms)

    def _hold_lost(self, queue: Queue) -> None:
        self._assignment.hold_lost(queue)

    def _changed(self, change: Rebalance) -> None:
        self._source.rebalanced(change)
        self._changes.notify(change)

    # Shutdown

    def stop(self) -> None:
        """Stop delivering messages, which ends `run` and all iteration."""
        self._stopped.set()
        self._source.stop()
        self._changes.end()

    async def _resign_when_stopped(self) -> None:
        """Let the other members have the queues if the consumer is still open a while after `stop`."""
        await self._stopped.wait()
        await anyio.sleep(RESIGN_AFTER_S)
        if await self._assignment.resign():
            self._instance.remove_consumer(self)

    async def _leave(self) -> None:
        """Stop, commit the offsets and leave the group, so that others take over the queues. It can be repeated."""
        self.stop()
        with anyio.move_on_after(CLOSE_GRACE_S, shield=True):
            await self._engine.until(lambda: not self._engine.is_busy)
        await self._assignment.leave()
        self._engine.leave()
        self._instance.remove_consumer(self)


def _warn_if_subscribed(instance: Instance, options: PushOptions) -> None:
    if not options.broadcast and instance.feature(AdminRequests).of(options.group):
        log.warning(
            "this client subscribes twice in the same consumer group but counts as one member, so each consumer "
            "may receive the other's messages: subscribe once with all topics and use run(concurrency=...), or "
            "use a separate group for each",
            extra={"group": options.group},
        )


@asynccontextmanager
async def open_push_consumer(instance: Instance, options: PushOptions) -> AsyncIterator[PushConsumer]:
    """Open a push consumer for the duration of the block.

    Entering waits for the first assignment, so that messages sent afterwards are delivered. Exiting stops delivery,
    gives handlers five seconds to finish, commits the offsets and leaves the group.
    """
    if options.has_unused_timeout:
        log.warning(
            "Limits.process_s does not apply to an ordered or broadcast consumer: pass process_s itself",
            extra={"group": options.group},
        )
    await instance.feature(Unreached).hand_back(options.group)
    async with open_background() as tasks:
        consumer = PushConsumer(instance, options, tasks)
        assignment = consumer._assignment
        try:
            await assignment.discover()
            _warn_if_subscribed(instance, options)
            instance.add_consumer(consumer)
            stop_watching = instance.routes.watch(consumer._route_changed)
            stop_responding = instance.feature(AdminRequests).add(consumer)
            instance.on_new_link.append(consumer._reconnected)
            try:
                if options.strict_filter:
                    require_no_conflict(options.group, await instance.heartbeat_all(options.group))
                await assignment.join()
                if options.patterns:
                    wildcards = Wildcards(instance, options, consumer._take_matches, broadcast=options.broadcast)
                    await wildcards.begin()
                    await tasks.start(assignment.run, wildcards.run)
                else:
                    await tasks.start(assignment.run)
                tasks.start_soon(consumer._resign_when_stopped)
                if not options.ordered and not options.broadcast and options.limits.process_s != inf:
                    tasks.start_soon(watch_blocks, consumer._engine, options.handler_timeout_s)
                yield consumer
                consumer._source.warn_unacknowledged()
            finally:
                if not consumer._engine.has_left:  # an app's consumers leave together
                    await consumer._leave()
                instance.on_new_link.remove(consumer._reconnected)
                stop_watching()
                stop_responding()
        finally:
            assignment.forget_topics()
