"""The pop consumer, which leases individual messages instead of owning queues.

A consumer polls each topic and replica group (`polling.py`). It pops while a caller is waiting for a message, and
prefetches while there is a backlog and handlers are fast (`prefetch.py`). When no caller has waited for a moment, it
cancels its long polls, so that other members get the messages. `pop_lease.py` takes over from their arrival.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Hashable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import TypeVar

import anyio
import anyio.abc
import anyio.lowlevel
from msgspec import structs

from trimq.client.admin_requests import AdminRequests
from trimq.client.connection import Instance
from trimq.client.encoding import decode_record, tags_of
from trimq.client.engine import CLOSE_GRACE_S, Engine
from trimq.client.filter_conflicts import require_no_conflict
from trimq.client.handlers import check_concurrency, run_handlers
from trimq.client.model import Filter, Queue, Received, Start
from trimq.client.options import PopOptions
from trimq.client.polling import BRISK_S, Flow, Pollers
from trimq.client.pop_api import PopApi
from trimq.client.pop_lease import PopLease, PopLeases, ReceivedBatch, owner_of
from trimq.client.push_consumer import describe
from trimq.client.requests import BrokerApi
from trimq.client.runner import RUNNING
from trimq.client.time_limit import watch_blocks
from trimq.client.timing import open_background
from trimq.client.unreached import Unreached
from trimq.client.wildcards import Match, Wildcards
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.names import LOGICAL_GROUP
from trimq.message.pop import NORMAL
from trimq.wire.body.heartbeat import ConsumerData
from trimq.wire.body.running import ConsumerRunningInfo
from trimq.wire.headers.pop import COUNT_MAX
from trimq.wire.pop import Popped

__all__ = ["PopConsumer", "open_pop_consumer"]


log = library_log(__name__)

C = TypeVar("C", bound="PopConsumer")

HOLD_S = 15.0
"""The long polling timeout of a pop, the same as in RocketMQ's clients."""
HEAD_START_S = 0.05
"""The head start for the topic that was passed over first, so that slow handlers do not starve a topic."""
ROUND_TRIP_S = 0.5
REST_S = 0.1
"""The time without a waiting caller after which long polls are cancelled."""
CANCEL_S = 1.0
"""The longest wait for the brokers to end them."""
MOVE_WAIT_S = 5.0
"""How long a pattern's first pop waits for logical queues that may be moving."""


class PopConsumer:
    """A consumer group member that leases individual messages from any queue. Use `Client.pop` to open one.

        async with mq.pop("orders", group="shipping", invisible=60) as orders:
            async for message in orders:
                async with message:  # leaving the block acknowledges the message durably
                    print(message.json())

    Any number of pop consumers can share a queue, and a slow one does not block the others. A popped message is
    invisible to other consumers for `invisible` seconds. If it is not acknowledged by then, it is redelivered to any
    member as its next attempt. `Received.extend` extends that time, and `run` does so automatically.

    Delivery is at-least-once, and an acknowledged message is never redelivered. With `ordered=True`, the messages of a
    queue are delivered in order, and no other member gets any of them while some are in flight. With
    `ordered="key"`, that applies to each `order_key` instead, so different keys run concurrently.

    A consumer group can have 10,000 unacknowledged messages per queue. At that limit it gets no more from that queue,
    and a warning is logged.

    When the block exits, running handlers get five seconds to finish, and undelivered messages are released.
    """

    def __init__(self, instance: Instance, options: PopOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._instance = instance
        self._options = options
        self._broker = BrokerApi(instance)
        self._api = PopApi(instance, options.group)
        self._tasks = tasks
        self._engine: Engine[PopLease] = Engine(instance, options, tasks.start_soon, self._on_rest)
        self._leases = PopLeases(self._engine, self._api, options)
        sources = (_Source,) if options.ordered else (_Source, _SecondSource)
        self._pollers = Pollers(instance, tasks, *(partial(each, self) for each in sources))
        self._flows = defaultdict[tuple[str, str], Flow](Flow)
        """By topic and replica group."""
        self._topics = dict(options.topics)
        self._matched: dict[str, int] = {}
        """For each topic that matches a pattern, the time at which the group subscribed to the pattern."""
        self._extra = 0
        """The number of messages that pending `receive` calls want in addition to their first."""
        self._backlogs: set[tuple[str, str]] = set()  # membership only
        """The (topic, replica group) pairs whose last response reported enough backlog for a large pop."""
        self._prefetching: set[tuple[str, str]] = set()  # membership only
        """The (topic, replica group) pairs with a prefetch in flight."""
        self._by_key = self._has_keys = options.ordered == "key"
        self._in_queue_order: set[str] = set()  # membership only
        """The replica groups that cannot order by key."""
        self._releasing_stale = self._resting = False
        self._has_missed = False
        """Whether a message has been released unseen since the last blocking poll."""
        self._loop = instance.loop
        self._refetches = 0
        self._is_leaving = False
        self._since_ms = instance.clock.wall_ms()
        self._described = describe(options, options.topics, self._since_ms)

    # Public API

    def __aiter__(self) -> AsyncIterator[Received]:
        return self

    async def __anext__(self) -> Received:
        """Return the next message. Iteration ends when the consumer stops."""
        await self._loop.checkpoint()
        while True:
            message = await self._engine.take()
            if not self._leases.is_short or await self._reported([message]):
                return message

    async def _reported(self, messages: list[Received]) -> list[Received]:
        """Report the starts that cannot wait, and return the messages that may be delivered."""
        if not self._leases.is_short or self._leases.extenders:
            return messages
        leases = [owner_of(message) for message in messages]
        if not any(lease.awaits_start for lease in leases):
            return messages
        try:
            await self._leases.report_starts(leases)
            await anyio.lowlevel.checkpoint_if_cancelled()
        except anyio.get_cancelled_exc_class():
            for lease in reversed(leases):
                if lease.state is RUNNING:
                    self._engine.runner.put_back(lease)
            if self._engine.is_stopped:
                self._leases.withdraw()
            raise
        for lease in leases:
            if not lease.is_open:
                self._engine.end(lease)
        return [message for message in messages if owner_of(message).is_open]

    async def receive(self, *, max: int = COUNT_MAX, wait: float = HOLD_S) -> list[Received]:
        """Return up to `max` messages, or an empty list if none arrives in `wait` seconds or the consumer stops.

            for message in await consumer.receive(max=10):
                async with message:
                    print(message.text)

        One request fetches at most 1,024 messages, or 32 from a RocketMQ broker. An ordered consumer gets one message
        per queue at a time.

        Once one of the messages has had its block or an outcome, those after it count as not started, and use no
        attempt if the consumer closes. `keep_invisible` extends them while one of the blocks runs.
        """
        found: list[Received] = []
        extra = 0 if self._options.in_queue_order or max < 1 else max - 1
        self._extra += extra
        try:
            with anyio.move_on_after(wait), suppress(StopAsyncIteration):
                found.append(await anext(self))
        finally:
            self._extra -= extra
        if more := self._engine.take_ready(max - len(found)):
            found = await self._reported(found + more)
            ReceivedBatch(found)
        return found

    async def run(
        self,
        handler: Callable[[Received], object],
        *,
        concurrency: int = 20,
        extend: bool = True,
        task_status: anyio.abc.TaskStatus[None] = anyio.TASK_STATUS_IGNORED,
    ) -> None:
        """Call `handler` for each message, up to `concurrency` at a time, until the consumer stops.

            async def handle(message):
                print(message.text)

            await consumer.run(handle, concurrency=50)

        A message is acknowledged when its handler returns. Exceptions have the same effect as in the message's block
        (see `Received`). A plain function runs in a worker thread. If `extend` is true, a message stays invisible for
        as long as its handler runs.

        Except in queue order, the next handler starts while the previous acknowledgement is being committed.
        `run` returns only when all acknowledgements are committed or have failed. A failure is logged, never raised.
        """

        async def keep_invisible() -> None:
            with extending:
                await self._leases.keep_invisible()

        check_concurrency(concurrency)
        engine, limit_s = self._engine, self._options.process_s or inf
        extending = anyio.CancelScope(shield=True)  # it outlasts any thread
        async with anyio.create_task_group() as work:
            if extend:
                work.start_soon(keep_invisible)
            try:
                await run_handlers(self, handler, concurrency=concurrency, timeout=limit_s, task_status=task_status)
                await engine.until(lambda: engine.has_left or not engine.runner.is_settling())
            finally:
                extending.cancel()

    async def keep_invisible(self) -> None:
        """Keep extending the invisible time of messages whose blocks are running, until cancelled.

        `run` does this automatically. If you iterate over the consumer yourself, run this as a background task.

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(consumer.keep_invisible)
                async for message in consumer:
                    async with message:
                        print(message.text)
                tasks.cancel_scope.cancel()
        """
        await self._leases.keep_invisible()

    # Called by the instance

    def _heartbeat_data(self) -> ConsumerData:
        return self._described

    def _running_info(self) -> ConsumerRunningInfo:
        """Return the report that `trimq doctor` and `trimq group members` request."""
        return ConsumerRunningInfo(
            properties={
                "PROP_CONSUME_TYPE": "CONSUME_POP",
                "PROP_CONSUMEORDERLY": str(bool(self._options.ordered)).lower(),
                "PROP_CONSUMER_START_TIMESTAMP": str(self._since_ms),
                "clockMs": str(self._instance.clock.wall_ms()),
            },
            subscriptions=list(self._described.subscriptionDataSet),
            queues=self._leases.queues(),
        )

    def _ids_changed(self) -> None:
        """Do nothing: pop consumers have no queue assignment to rebalance."""

    def _refetch(self, topic: str) -> None:
        self._refetches += 1
        self._leases.withdraw()

    # Polling

    async def _discover(self) -> None:
        """Look up the topics, and create missing ones where that is allowed. Raises `NoRoute` or `BadRequest`."""
        missing = []
        for topic, wanted in self._topics.items():
            self._instance.routes.want(topic)
            if await self._broker.find_topic(self.group, topic, wanted) is None:
                missing.append(topic)
        await self._broker.warn_of_misspelt(self.group, missing)

    async def _join(self) -> None:
        """Register with the brokers and start polling."""
        await self._instance.heartbeat_all(self.group)
        for topic in self._topics:
            self._pollers.follow(topic)

    async def _take_matches(self, matches: Mapping[str, Match]) -> None:
        if self._engine.is_stopped:
            return
        routes = self._instance.routes
        for topic in sorted(self._matched.keys() - matches.keys()):
            del self._matched[topic], self._topics[topic]
            routes.unwant(topic)
            for group in self._pollers.unfollow(topic):
                self._leases.passed_over.pop((topic, group), None)
                self._backlogs.discard((topic, group))
                self._flows.pop((topic, group), None)
        for topic, (wanted, since_ms) in matches.items():
            if topic not in self._topics:
                await self._broker.find_topic(self.group, topic, wanted, create=False)
                if not self._engine.is_stopped:
                    self._topics[topic], self._matched[topic] = wanted, since_ms
                    routes.want(topic)
        await self._join()

    async def _begin_at(self, topic: str, group: str, since_ms: int) -> None:
        """Commit the offsets at `since_ms` for queues that the group has never read. A pop cannot start at a time."""
        routes = self._instance.routes
        route = await routes.route(topic)

        async def begin(queue: Queue) -> None:
            position = await self._broker.group_position(self.group, queue)
            if position.offset is None:
                start = position.start_for(await self._broker.offset_at(queue, since_ms))
                await self._broker.commit(self.group, queue, start)

        for queue in route.read_queues:
            if routes.owner(queue) == group and queue.id not in route.unowned:
                await begin(queue)
        with anyio.move_on_after(MOVE_WAIT_S), suppress(TrimqError):  # their owner may be down instead
            for number in sorted(route.unowned):
                await begin(Queue(topic, LOGICAL_GROUP, number))

    def _forget_topics(self) -> None:
        """Undo `_discover`."""
        for topic in self._topics:
            self._instance.routes.unwant(topic)

    async def _wait_for_turn(self, place: tuple[str, str]) -> None:
        """Wait for demand that the topic which was passed over first has not met within its head start."""
        passed_over = self._leases.passed_over
        while True:
            await self._engine.demand.wait()
            if not passed_over:
                return
            first = next(iter(passed_over))
            await anyio.sleep(0 if place == first else HEAD_START_S)  # the other pollers must still see who is first
            passed_over.pop(first, None)  # it has had its turn, even if its poller is busy or gone
            if self._engine.demand.is_set():
                passed_over.pop(place, None)
                return

    async def _pop(self, addr: str, group: str, topic: str, wanted: Filter, start: Start, attempt: str) -> None:
        """Pop messages for the waiting callers, and prefetch if there is a backlog. Raises `TrimqError`.

        A prefetch does not use long polling, since handlers may be slow by the time that messages arrive. It therefore
        returns quickly, and is shielded from cancellation so that a closing consumer can release its messages.
        """
        place, options, engine, prefetch = (topic, group), self._options, self._engine, self._leases.prefetch
        count, ahead, flow, began = engine.takers + self._extra, 0, self._flows[place], self._loop.now()
        if options.in_queue_order:
            count = min(count, COUNT_MAX)
        elif place in self._backlogs:
            ahead = prefetch.limit(self._loop.now()) // len(self._backlogs)
        count, refetches = flow.claim(count), self._refetches
        if flow.claimed and not (count or ahead):  # the other pop asks for all of them
            await flow.next_release()
            return
        if ahead:
            self._prefetching.add(place)
        try:
            with anyio.CancelScope(shield=ahead > 0):
                found, more = await self._api.pop(
                    addr,
                    group,
                    topic,
                    wanted,
                    count=max(count + ahead, 1),
                    invisible_ms=round(options.invisible * 1000),
                    hold_s=0 if ahead else HOLD_S,
                    start=start,
                    ordered=options.ordered,
                    attempt=attempt,
                    max_attempts=options.max_attempts,
                    reports_starts=True,
                )
            if (
                more
                and not (options.in_queue_order or any(popped.handle.ordered for popped in found[:1]))
                and self._pollers.is_following(topic)
            ):
                self._backlogs.add(place)
            else:
                self._backlogs.discard(place)
            is_quick = bool(found) and self._loop.now() - began < BRISK_S
            has_handlers_for_two = engine.takers - len(found) >= 2
            flow.set_brisk(is_quick and has_handlers_for_two and not (options.ordered or more))
            engine.set_low_water(prefetch.limit(self._loop.now()) if self._backlogs else 0)
            self._arrived(group, topic, wanted, found, prefetched=ahead > 0)
            if ahead and self._refetches != refetches:
                self._leases.withdraw()  # the notice has overtaken this response
        finally:
            flow.release(count)
            if ahead:
                self._prefetching.discard(place)
                engine.notify()

    async def _release_stale(self) -> None:
        """Release the messages that no handler takes in time. Return when none is left waiting."""
        while any(lease.stale_at < inf for lease in self._engine.runner.waiting) or self._prefetching:
            await anyio.sleep(self._leases.prefetch.stale_s / 2)
            self._has_missed |= self._leases.release_stale()
        self._releasing_stale = False

    def _poll_wait(self, timeout: float) -> float:
        """Return the wait of the poll after a miss. Rare polls that end before their responses would get nothing."""
        self._has_missed = False
        return max(timeout, ROUND_TRIP_S)

    def _on_rest(self) -> None:
        if self._api.held and not self._resting and not self._engine.is_stopped:
            self._resting = True
            self._tasks.start_soon(self._cancel_at_rest)

    async def _cancel_at_rest(self) -> None:
        await anyio.sleep(REST_S)
        self._resting = False
        if not self._engine.demand.is_set():
            with anyio.move_on_after(CANCEL_S):
                await self._api.cancel_held()

    def _new_attempt(self) -> str:
        """Return a new attempt id. An ordered pop that is retried with the same id gets the same messages again."""
        return f"{self._instance.rng.getrandbits(64):016x}" if self._options.ordered else ""

    def _arrived(self, group: str, topic: str, wanted: Filter, found: list[Popped], *, prefetched: bool) -> None:
        arrivals: dict[PopLease, Received] = {}
        queues: dict[tuple[int, int], Queue] = {}
        route, leases = self._instance.routes.known(topic), self._leases
        tags, ordered, now = tags_of(wanted), self._options.in_queue_order, self._loop.now()
        if self._by_key and (ordered := any(popped.handle.ordered for popped in found[:1])):
            self._warn_of_queue_order(group)
        # Other brokers copy a released message, so only a prefetch is worth releasing early there.
        goes_stale = prefetched or any(popped.awaits_start for popped in found[:1])
        stale_at = now + leases.prefetch.stale_s if goes_stale else inf
        batches: set[Hashable] = set()  # membership only
        for popped in found:
            place = (popped.handle.retry, popped.handle.queue)
            if (queue := queues.get(place)) is None:
                logical = route is not None and bool(route.owners) and popped.handle.retry == NORMAL
                queue = queues[place] = Queue(topic, LOGICAL_GROUP if logical else group, popped.handle.queue)
            lease = PopLease(leases, group, topic, popped, now, stale_at)
            checked = tags if popped.handle.retry == NORMAL else frozenset()  # a retry has matched a member's filter
            message = decode_record(popped.record, queue, checked, lease)
            if message is None:
                self._tasks.start_soon(lease.drop)  # the tag's hash matched, but the tag does not
                continue
            if popped.count or message.topic != topic:
                message = replace(message, attempt=message.attempt + popped.count, topic=topic)
            if ordered:
                lease.lane = group, lease.stored_in, popped.handle.queue
                lease.is_successor = lease.lane in batches
                batches.add(lease.lane)
            elif self._has_keys:
                lease.lane = self._key_lane(lease, message)
            arrivals[lease] = message
        if ordered or self._has_keys:
            leases.add_ordered(arrivals)
        else:
            leases.runner.add(arrivals)
        if self._engine.is_stopped:
            leases.withdraw()
        elif goes_stale and not self._releasing_stale:
            self._releasing_stale = True
            self._tasks.start_soon(self._release_stale)

    def _key_lane(self, lease: PopLease, message: Received) -> Hashable:
        return lease.group, lease.stored_in, lease.handle.queue, message.order_key or message.lite_topic

    def _warn_of_queue_order(self, group: str) -> None:
        if group not in self._in_queue_order:
            self._in_queue_order.add(group)
            log.warning(
                "this replica group keeps whole queues in order: order per key needs trimq brokers at feature level 7",
                extra={"consumer_group": self.group, "group": group},
            )

    # Shutdown

    def stop(self) -> None:
        """Stop fetching messages, which ends `run` and all iteration."""
        self._engine.stop()
        self._leases.withdraw()
        self._pollers.stop()
        if not self._described.stopped:
            self._described = structs.replace(self._described, stopped=True)
            self._instance.heartbeat_soon()

    async def _leave(self) -> None:
        """Wait for handlers and prefetches to finish, then release the undelivered messages. Only once."""
        if self._is_leaving:
            return
        self._is_leaving = True
        with anyio.move_on_after(CLOSE_GRACE_S, shield=True):
            await self._engine.until(lambda: not self._prefetching and not self._engine.runner.blocks)
        await self._leases.close()
        with anyio.move_on_after(CANCEL_S, shield=True):
            await self._api.cancel_held()


class _Source:
    """One topic in one replica group, as a pop consumer polls it."""

    def __init__(self, consumer: PopConsumer, topic: str, group: str) -> None:
        self._consumer = consumer
        self._topic = topic
        self._group = group
        self._filter = consumer._topics[topic]
        self._start = consumer._options.start
        self._attempt = consumer._new_attempt()

    async def wait_for_demand(self) -> None:
        await self._consumer._wait_for_turn((self._topic, self._group))

    async def poll(self, address: str) -> None:
        consumer, topic = self._consumer, self._topic
        if self._start is Start.LAST and topic in consumer._matched:
            await consumer._begin_at(topic, self._group, consumer._matched[topic])
            self._start = Start.FIRST
        try:
            await consumer._pop(address, self._group, topic, self._filter, self._start, self._attempt)
        except TrimqError:
            self._start = consumer._options.start  # the outage may end with a recovery, which loses those offsets
            raise
        self._attempt = consumer._new_attempt()


class _SecondSource(_Source):
    """The second pop of a brisk flow."""

    async def wait_for_demand(self) -> None:
        flow = self._consumer._flows[self._topic, self._group]
        while True:
            await flow.brisk.wait()
            await super().wait_for_demand()
            if flow.brisk.is_set():
                return

    async def poll(self, address: str) -> None:
        try:
            await super().poll(address)
        except TrimqError:
            self._consumer._flows[self._topic, self._group].set_brisk(False)  # the first source reports and retries


@asynccontextmanager
async def open_pop_consumer(
    instance: Instance, options: PopOptions, make: Callable[[Instance, PopOptions, anyio.abc.TaskGroup], C]
) -> AsyncIterator[C]:
    """Open a pop consumer for the duration of the block.

    Exiting stops delivery, gives handlers five seconds to finish, and releases the undelivered messages.
    """
    async with open_background() as tasks:
        consumer = make(instance, options, tasks)
        try:
            await instance.feature(Unreached).hand_back(options.group)
            await consumer._discover()
            instance.add_consumer(consumer)
            stop_responding = instance.feature(AdminRequests).add_report(options.group, consumer._running_info)
            try:
                if options.strict_filter:
                    require_no_conflict(options.group, await instance.heartbeat_all(options.group))
                await consumer._join()
                tasks.start_soon(consumer._leases.watch)
                if options.process_s is not None and not options.ordered:
                    tasks.start_soon(watch_blocks, consumer._engine, options.process_s)
                if options.patterns:
                    wildcards = Wildcards(instance, options, consumer._take_matches)
                    await wildcards.begin()
                    tasks.start_soon(wildcards.run)
                yield consumer
            finally:
                consumer.stop()
                await consumer._leave()
                instance.remove_consumer(consumer)
                stop_responding()
        finally:
            consumer._forget_topics()
