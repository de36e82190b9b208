"""The consumer that is handed its messages: prefetch, delivery, acknowledgement, retry.

    async with client.subscribe("orders", group="billing") as orders:
        async for message in orders:
            async with message:
                ...

Promises: each message is delivered until it was acknowledged or dead-lettered (at least once); the committed offset
of a queue is its smallest unfinished one; with `ordered=True` a queue has one reader in the whole group (a lock at
the broker) and its messages come one at a time, in order, a failed one again before the next. What is read ahead is
bounded by `Limits`.

Tasks: one per assigned queue (`Reader`), a few per consumer (`Assignment`), none per message. What was read and is not
finished is the business of `HandlerQueue`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from math import inf

import anyio
import anyio.abc

from trimq.client.assignment import Assignment
from trimq.client.connection import Instance
from trimq.client.delivery import HandlerQueue, check_concurrency, run_handlers
from trimq.client.filter_conflicts import require_no_conflict
from trimq.client.model import EVERYTHING, Filter, Queue, Rebalance, Received, Start
from trimq.client.operator_questions import Questions, Running
from trimq.client.options import ConsumerOptions, PushOptions
from trimq.client.queue_reader import QueueLease, Reader
from trimq.client.requests import filter_kind
from trimq.client.timing import EventLoop, open_background
from trimq.client.wildcards import Match, Wildcards
from trimq.errors import BadRequest
from trimq.logs import library_log
from trimq.message.names import check_topic
from trimq.wire.body.heartbeat import ConsumerData, SubscriptionData
from trimq.wire.body.running import ConsumerRunningInfo

__all__ = ["PushConsumer", "RebalanceListeners", "describe", "open_push_consumer"]

log = library_log(__name__)


def describe(
    options: ConsumerOptions, topics: Mapping[str, Filter], version: int, *, model: str = "CLUSTERING"
) -> ConsumerData:
    """The heartbeat's part of one consumer. `version`: when it subscribed (ms); brokers keep the newest filters."""
    start = options.start
    return ConsumerData(
        groupName=options.group,
        messageModel=model,
        consumeFromWhere="CONSUME_FROM_" + (f"{start.name}_OFFSET" if isinstance(start, Start) else "TIMESTAMP"),
        subscriptionDataSet=[
            SubscriptionData.of(topic, wanted.expression, version, filter_kind(wanted))
            for topic, wanted in topics.items()
        ],
    )


LISTENER_MAX = 256
"""Changes kept for a listener that does not look; the oldest go."""


class RebalanceListeners:
    """All listeners of one consumer."""

    def __init__(self) -> None:
        self._listeners: list[_Listener] = []

    def listen(self) -> AsyncIterator[Rebalance]:
        """Each change from now on; ends with the consumer."""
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
    """One iteration over `changes`."""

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


class Pace:
    """Says when the next message may be handed out. Pure: `now` is passed in."""

    __slots__ = ("_gap_s", "_next")

    def __init__(self, per_second: float) -> None:
        self._gap_s = 1 / per_second
        self._next = 0.0

    def wait_s(self, now: float) -> float:
        """Reserve the next turn; seconds until it comes. What was not used is not saved up."""
        turn = max(now, self._next)
        self._next = turn + self._gap_s
        return turn - now


class PushConsumer:
    """See the module docstring. Made by `Client.subscribe`."""

    def __init__(self, instance: Instance, options: PushOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._ordered = options.ordered
        per_second = options.limits.per_second
        self._pace = Pace(per_second) if per_second != inf else None
        self._checkpoint = EventLoop().checkpoint
        self._changes = RebalanceListeners()
        readers: dict[Queue, Reader] = {}
        self._running = Running(instance, options, readers)
        self._delivery = HandlerQueue(instance, options, readers, self._running, tasks)
        self._assignment = Assignment(instance, options, readers, self._delivery, tasks, self._changed)
        self._instance = instance
        self._options = options
        self._since_ms = instance.clock.wall_ms()
        self._version = self._since_ms
        self._matched: set[str] = set()
        """Topics that are read because they match a pattern."""
        self._described = self._describe(self._since_ms)

    # For applications

    def __aiter__(self) -> AsyncIterator[Received]:
        return self

    async def __anext__(self) -> Received:
        """The next message of any assigned queue. Ends when the consumer's block is left."""
        await self._checkpoint()
        while True:
            message = await self._delivery.offered.take()
            owner = message._home
            if isinstance(owner, QueueLease):
                if owner.process.dropped:
                    continue
                if self._pace is not None and not await self._my_turn(self._pace, message, owner):
                    continue
            return message

    async def _my_turn(self, pace: Pace, message: Received, owner: QueueLease) -> bool:
        """Wait for the rate limit; False when the queue was lost meanwhile. Cancelled: the message is still to come."""
        try:
            await anyio.sleep(pace.wait_s(anyio.current_time()))
        except BaseException:
            self._delivery.offered.ready.appendleft(message)
            raise
        return not owner.process.dropped

    async def run(
        self,
        handler: Callable[[Received], object],
        *,
        concurrency: int = 20,
        task_status: anyio.abc.TaskStatus[None] = anyio.TASK_STATUS_IGNORED,
    ) -> None:
        """Call `handler` for every message, up to `concurrency` at a time, until the consumer's block is left.

        Returning acknowledges; raising is as in a message's block (`Retry`, `DeadLetter`, any other exception: later
        again). Start it with `await nursery.start(consumer.run, handler)`. A plain function runs in a worker thread.
        """
        check_concurrency(concurrency)
        await run_handlers(self, handler, concurrency=concurrency, task_status=task_status)

    async def subscribe(self, topic: str, filter: Filter = EVERYTHING) -> None:
        """Read another topic too; what is sent to it after this returns will be delivered.

        Of what is there already, the consumer's `start` decides. All members of the group have to do the same. Raises
        `BadRequest` when the topic is read with another filter: unsubscribe first.
        """
        check_topic(topic)
        known = self._assignment.topics.get(topic)
        if known == filter:
            return
        if known is not None:
            raise BadRequest(f"{topic} is read with another filter: {known}", advice="unsubscribe first")
        await self._assignment.add(topic, filter)
        await self._resubscribed()

    async def unsubscribe(self, topic: str) -> None:
        """Read a topic no more: its queues are committed and left. Its messages that wait for a retry still come."""
        if topic not in self._assignment.topics or topic == self._assignment.retry_topic:
            raise BadRequest(f"{topic} is not subscribed to")
        if topic in self._matched:
            raise BadRequest(f"{topic} is read because it matches a pattern", advice="pause its queues instead")
        self._assignment.remove(topic)
        await self._resubscribed()

    async def _resubscribed(self) -> None:
        """Brokers keep the newest subscription: the version has to grow."""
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
        """Stop reading these queues, or all that are held now; what was read ahead is still delivered."""
        self._delivery.pause(queues or self._assignment.readers)

    def resume(self, *queues: Queue) -> None:
        """Undo `pause`, for these queues or for all."""
        self._delivery.resume(queues)

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that this consumer reads now, the group's retry queues included."""
        return frozenset(self._assignment.readers)

    def positions(self) -> Mapping[Queue, int]:
        """Per assigned queue: everything below this offset is finished."""
        return self._assignment.consumed()

    async def commit(self) -> None:
        """Commit now what is finished, instead of within five seconds."""
        await self._assignment.commit()

    def changes(self) -> AsyncIterator[Rebalance]:
        """Each change of the assignment from now on; ends when the consumer's block is left."""
        return self._changes.listen()

    # For the instance

    def _heartbeat_data(self) -> ConsumerData:
        return self._described

    def _ids_changed(self) -> None:
        self._assignment.rebalance_soon()

    def _route_changed(self, topic: str) -> None:
        if topic in self._assignment.topics:
            self._assignment.rebalance_soon()

    # For operators, through a broker

    def _reset(self, offsets: Mapping[Queue, int]) -> None:
        """Go on from these offsets in the queues that are held; what was read before is forgotten."""
        self._assignment.reset(offsets)

    def _consume(self, message: Received) -> bool:
        """Hand a message to whoever iterates, ahead of all others."""
        return self._delivery.offered.offer_first(message)

    def _running_info(self) -> ConsumerRunningInfo:
        """What `mqadmin consumerStatus` shows."""
        return self._running.info(self._described.subscriptionDataSet, self._since_ms)

    def _changed(self, change: Rebalance) -> None:
        self._delivery.rebalanced(change.lost)
        self._changes.notify(change)

    # The end

    def stop(self) -> None:
        """No new messages from here on; iterations end."""
        self._delivery.stop()
        self._changes.end()


@asynccontextmanager
async def open_push_consumer(instance: Instance, options: PushOptions) -> AsyncIterator[PushConsumer]:
    """A member of a consumer group for the length of the block.

    On entry: queues assigned, so that what is sent from now on is delivered. On the way out: no new messages, handlers
    get five seconds to end, what is finished is committed, the group is left.
    """
    if not options.broadcast and instance.feature(Questions).of(options.group):
        log.warning(
            "this client subscribes twice in one group, and counts as one member, so each consumer may get the other's"
            " messages: subscribe once with all topics and use run(concurrency=...), or give each a group of its own",
            extra={"group": options.group},
        )
    async with open_background() as tasks:
        consumer = PushConsumer(instance, options, tasks)
        assignment = consumer._assignment
        try:
            await assignment.discover()
            instance.add_consumer(consumer)
            stop_watching = instance.routes.watch(consumer._route_changed)
            stop_responding = instance.feature(Questions).add(consumer)
            try:
                if options.strict_filter:
                    require_no_conflict(options.group, await instance.beat())
                await assignment.join()
                if options.patterns:
                    wildcards = Wildcards(instance, options, consumer._take_matches, broadcast=options.broadcast)
                    await wildcards.begin()
                    await tasks.start(assignment.run, wildcards.run)
                else:
                    await tasks.start(assignment.run)
                if not options.ordered and not options.broadcast and options.limits.process_s != inf:
                    tasks.start_soon(consumer._delivery.watch_handlers)
                yield consumer
                consumer._delivery.warn_unacknowledged()
                consumer.stop()
                await consumer._delivery.in_process.let_end()
            except anyio.get_cancelled_exc_class():
                consumer.stop()
                await consumer._delivery.in_process.let_end()
                raise
            finally:
                consumer.stop()
                await assignment.leave()
                instance.remove_consumer(consumer)
                stop_watching()
                stop_responding()
        finally:
            assignment.forget_topics()
