"""The pop consumer, which leases individual messages instead of owning queues.

A message is *outstanding* from its pop until its acknowledgement. The broker identifies it by a receipt handle, which
is replaced whenever the invisible time changes. A message that no handler has seen is released, without using an
attempt, when the consumer closes or when it has waited for half of its invisible time.

A consumer runs one polling task for each topic and replica group. It pops while a caller is waiting for a message, and
prefetches while there is a backlog and handlers are fast (`prefetch.py`). One more task releases waiting messages, and
another extends the invisible time of those in handlers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from math import inf
from typing import TypeVar

import anyio
import anyio.abc

from trimq.client.acks import ACK_GRACE_S, AckBatcher, AckPipeline
from trimq.client.admin_requests import AdminRequests
from trimq.client.connection import Instance
from trimq.client.delivery import InProcess, ReadyQueue, check_concurrency, run_handlers
from trimq.client.encoding import decode_record, tags_of
from trimq.client.filter_conflicts import require_no_conflict
from trimq.client.model import Filter, Queue, Received, Start
from trimq.client.options import DEFAULT_ATTEMPTS, INVISIBLE_MAX_S, PopOptions
from trimq.client.prefetch import Prefetch
from trimq.client.push_consumer import describe
from trimq.client.refusals import FailureStreak
from trimq.client.request_reply import send_reply
from trimq.client.requests import BrokerApi, PopApi
from trimq.client.retries import Retries, after_last_attempt
from trimq.client.routes import PERM_READ
from trimq.client.timing import Backoff, EventLoop, open_background
from trimq.client.unawaited import as_handler
from trimq.client.wildcards import Match, Wildcards
from trimq.errors import BadRequest, BrokerError, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.message.names import LOGICAL_GROUP
from trimq.message.pop import NORMAL, Handle
from trimq.message.retry import Failure
from trimq.wire.body.heartbeat import MQ, ConsumerData
from trimq.wire.body.running import ConsumerRunningInfo, ProcessQueueInfo
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.pop import COUNT_MAX
from trimq.wire.pop import Popped

__all__ = ["Outstanding", "PopConsumer", "PopLease", "open_pop_consumer", "owner_of"]


log = library_log(__name__)

C = TypeVar("C", bound="PopConsumer")

EARLY = 0.95
"""The fraction of the invisible time that the client relies on, since the broker starts counting before it responds."""
SETTLE_PAUSE_S = 0.5
"""The pause before a failed acknowledgement, retry or dead letter is sent again."""


class Outstanding:
    """The state shared by all outstanding messages of one pop consumer."""

    def __init__(self, instance: Instance, api: PopApi, options: PopOptions, offered: ReadyQueue) -> None:
        self.instance = instance
        self.api = api
        self.group = options.group
        self.retries = Retries(instance, options)
        self.offered = offered
        self.ordered = options.ordered
        self.invisible_s = options.invisible
        self.in_process: InProcess[PopLease, None] = InProcess()
        self.passed_over: dict[tuple[str, str], None] = {}
        """The (topic, replica group) pairs whose last message found no free handler, longest waiting first."""
        self.loop = EventLoop()
        self.prefetch = Prefetch(options.invisible)
        self.finished_at = -inf
        """The time at which a handler last finished, with any outcome."""
        self._withdrawn: list[Received] = []
        """Undelivered messages that are about to be released."""
        self._batchers: dict[str, AckBatcher] = {}

    def acks(self, group: str) -> AckBatcher:
        """Return the acknowledgement batcher for a replica group."""
        if group not in self._batchers:
            self._batchers[group] = AckBatcher(self.instance, group, self.group)
        return self._batchers[group]

    def queues(self) -> dict[MQ, ProcessQueueInfo]:
        """Return the status of each queue that has messages in handlers. Idle time counts as progress."""
        held = self.in_process.held
        if not held:
            return {}
        quiet_s = self.loop.now() - max(self.finished_at, min(lease._arrived for lease in held))
        progress_ms = self.instance.clock.wall_ms() - round(quiet_s * 1000)
        counts = Counter(
            MQ(brokerName=lease.group, queueId=lease.handle.queue, topic=lease._stored_in) for lease in held
        )
        return {
            mq: ProcessQueueInfo(cachedMsgCount=count, lastConsumeTimestamp=progress_ms) for mq, count in counts.items()
        }

    async def keep_invisible(self) -> None:
        """Extend the leases of messages in handlers before they expire. Runs until cancelled."""
        while True:
            await anyio.sleep(self.invisible_s / 6)
            soon = anyio.current_time() + self.invisible_s / 2
            async with anyio.create_task_group() as tasks:
                for lease in list(self.in_process.held):
                    for each in (lease, *map(owner_of, lease.batch or ())):
                        if not each.done and each.expires < soon:
                            tasks.start_soon(each.prolong)

    async def release_waiting(self) -> None:
        """Release messages that wait too long for a handler, before their leases expire. Runs until cancelled.

        Each free handler causes a pop from every topic and replica group, so more messages may arrive than can be
        handled.
        """
        while True:
            await anyio.sleep(self.invisible_s / 6)
            await self.release_unseen(anyio.current_time())

    def withdraw(self) -> None:
        """Withdraw all waiting messages from delivery, to be released."""
        self._withdrawn += self.offered.ready
        self.offered.ready.clear()

    async def release_all(self) -> None:
        """Release all messages that no handler has seen."""
        self.withdraw()
        await self.release_unseen(anyio.current_time())

    async def release_unseen(self, now: float) -> None:
        """Release the messages that are withdrawn, are stale prefetches, or have used half of their lease."""

        def is_fresh(message: Received) -> bool:
            lease = owner_of(message)
            return lease.stale_at > now and lease.expires >= now + self.invisible_s / 2

        self._withdrawn += [message for message in self.offered.ready if not is_fresh(message)]
        if self._withdrawn:
            unseen, self._withdrawn = self._withdrawn, []
            self.offered.keep(is_fresh)
            # Shielded: the consumer may close now, and nothing else would release these.
            with anyio.move_on_after(ACK_GRACE_S, shield=True):
                async with anyio.create_task_group() as tasks:
                    for message in unseen:
                        tasks.start_soon(owner_of(message).release, message)


class PopLease:
    """The lease on one outstanding message. It is the `MessageOwner` of that message."""

    __slots__ = (
        "_all", "_arrived", "_extension", "_is_dead", "_queued", "_stored_in", "batch", "done", "expires", "group",
        "handle", "pipeline", "settling", "stale_at", "topic",
    )  # fmt: skip

    def __init__(
        self, outstanding: Outstanding, group: str, topic: str, popped: Popped, now: float, stale_at: float
    ) -> None:
        self.group = group
        """The replica group."""
        self.topic = topic
        self.handle = popped.handle
        self.expires = now + outstanding.invisible_s * EARLY
        """The lease's expiry on the event loop's clock. It is slightly early; see `EARLY`."""
        self.stale_at = stale_at
        """The time at which a prefetched message is released if no handler has taken it. Otherwise infinite."""
        self.done = False
        self.settling = False
        """True once extensions must stop: one would override a retry's delay, or outdate a request being repeated."""
        self.batch: deque[Received] | None = None
        """For an ordered consumer, the messages that follow this one in its queue."""
        self.pipeline: AckPipeline | None = None
        """Set by `run` when the handler returns, so that leaving the block acknowledges in the background."""
        self._all = outstanding
        self._arrived = now
        self._extension: anyio.Event | None = None
        """Set when the latest extension has ended."""
        self._is_dead = False
        """True once its dead letter is stored, so that only the acknowledgement is left to repeat."""
        self._queued: Received | None = None
        """The message, while its acknowledgement is in the pipeline."""
        self._stored_in = popped.topic

    @property
    def consumer_group(self) -> str:
        return self._all.group

    def entered(self, message: Received) -> None:
        self._all.in_process.enter(self, None)

    def left(self, message: Received) -> None:
        self.pipeline = None
        if self._queued is None:
            self._all.in_process.leave(self)

    def dequeued(self) -> None:
        self._queued = None
        self._all.in_process.leave(self)

    async def acknowledge(self, message: Received) -> bool:
        if self.done:
            return True
        self._all.finished_at = now = self._all.loop.now()
        self._all.prefetch.finished(self._arrived, now)
        if (pipeline := self.pipeline) is not None:
            self.pipeline, self._queued = None, message
            await pipeline.add(self)
            return self.done
        if await self._ack():
            self.done = True
        else:
            self._warn_late(message)
        if self.batch:
            self._all.offered.offer([self.batch.popleft()])
        return self.done

    async def ack_alone(self, deadline: float) -> bool:
        message = self._queued
        assert message is not None, "only the pipeline calls this"
        try:
            self.done = await self._send_ack(deadline)
        except TrimqError as error:
            return not await self.wait_to_retry(message, error)
        if not self.done:
            self._warn_late(message)
        return True

    async def wait_to_retry(self, message: Received, error: TrimqError) -> bool:
        """Outlast an outage for as long as the lease does. After any other error, let the lease time out."""
        self.settling = True
        if error.retriable and self._all.loop.now() < self.expires and not self._all.offered.closed:
            await anyio.sleep(SETTLE_PAUSE_S)
            return True
        log.warning(
            "cannot report the outcome of a message, so it may be redelivered",
            extra={"topic": self.topic, "id": message.id, "group": self._all.group, "error": error},
        )
        return False

    def _warn_late(self, message: Received) -> None:
        if self._all.api.was_deleted(self.group, self._stored_in):
            return
        log.warning(
            "message was acknowledged too late and will be redelivered: increase `invisible`, or call extend()"
            if self._all.loop.now() >= self.expires
            else "the broker no longer has the message's lease, for example after a deletion, a reset or a failover",
            extra={"topic": self.topic, "id": message.id, "group": self._all.group, "attempt": message.attempt},
        )

    async def _ack(self) -> bool:
        """Send the acknowledgement. The work is done, so it gets `ACK_GRACE_S` even if the caller is cancelled."""
        deadline, is_callers = self._all.loop.bounded_deadline(self._all.instance.default_timeout)
        if is_callers and anyio.current_effective_deadline() < (grace_ends := anyio.current_time() + ACK_GRACE_S):
            try:
                with anyio.CancelScope(deadline=grace_ends, shield=True):
                    return await self._send_ack()
                raise Disconnected(f"no response to an acknowledgement from {self.group}")
            except TrimqError:
                await anyio.lowlevel.checkpoint_if_cancelled()
                raise
        try:
            if await self._all.acks(self.group).confirm(self.topic, self.handle, deadline):
                return True
            return await self._send_ack(deadline)
        except anyio.get_cancelled_exc_class():
            with anyio.move_on_after(ACK_GRACE_S, shield=True), suppress(TrimqError):
                self.done = await self._send_ack()
            raise

    async def _send_ack(self, deadline: float | None = None) -> bool:
        while True:
            handle = self.handle
            if await self._all.api.ack(self.group, self._stored_in, handle, deadline):
                return True
            if not await self._was_replaced(handle):
                return False

    async def _was_replaced(self, rejected: Handle) -> bool:
        """Return whether the broker rejected a handle only because an extension overtook the request."""
        if self._extension is not None:
            await self._extension.wait()
        return self.handle != rejected

    async def extend(self, message: Received, by: timedelta) -> None:
        await self._extend(by.total_seconds())

    async def send_back(self, message: Received, after: timedelta | None, cause: Failure) -> None:
        if self.done:
            return
        self._all.finished_at = self._all.loop.now()
        policy = await self._all.retries.policy(message)
        if policy.is_last(message.attempt):
            await self.dead_letter(message, after_last_attempt(message, cause))
        else:
            await self._give_up(policy.delay_after(message.attempt) or 0 if after is None else after.total_seconds())

    async def dead_letter(self, message: Received, cause: Failure) -> None:
        # Use the replica group that delivered it, because the route's owner of a logical queue may be stale.
        popped_from = Queue(message.queue.topic, self.group, message.queue.id)
        try:
            if not self._is_dead:
                await self._all.retries.dead_letter(replace(message, queue=popped_from), cause)
            self._is_dead = True
        except BrokerError as error:
            if error.code != ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                raise
            log.warning(
                "cannot dead-letter message, its consumer group was deleted",
                extra={"topic": self.topic, "id": message.id, "group": self._all.group},
            )
        else:
            await self.acknowledge(message)

    async def dead_letter_unseen(self, message: Received) -> None:
        """Dead-letter a message whose last attempt timed out. The caller must have called `entered`."""
        try:
            await self.dead_letter(message, Failure("the last attempt was not acknowledged"))
        except TrimqError as error:
            log.info(
                "cannot dead-letter message, it will be redelivered", extra={"group": self._all.group, "error": error}
            )
        finally:
            self.left(message)

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await send_reply(self._all.instance, message, body, tag=tag, own=properties)

    async def suspend(self, message: Received, after: timedelta) -> None:
        if not self.done:
            self._all.finished_at = self._all.loop.now()
            await self._give_up(after.total_seconds(), release=True)

    async def prolong(self) -> None:
        """Extend the lease by the invisible time, and log any failure."""
        if self.settling:
            return
        try:
            await self._extend(self._all.invisible_s)
        except TrimqError as error:
            log.info("cannot extend the invisible time of a message", extra={"group": self._all.group, "error": error})

    async def drop(self) -> None:
        """Acknowledge a message that does not match the filter, without delivering it."""
        try:
            await self._all.api.ack(self.group, self._stored_in, self.handle)
        except TrimqError as error:
            log.info("cannot acknowledge a message that does not match the filter", extra={"error": error})

    async def release(self, message: Received) -> None:
        """Release a message that no handler has seen."""
        self._all.passed_over[message.topic, self.group] = None
        try:
            await self._give_up(0, release=True)
        except TrimqError as error:
            log.debug("cannot release message, it will be redelivered after its invisible time", extra={"error": error})

    async def _extend(self, by_s: float) -> None:
        if not 0 < by_s <= INVISIBLE_MAX_S:
            raise BadRequest(f"the extension must be positive and at most {INVISIBLE_MAX_S:.0f} s, got {by_s} s")
        now = anyio.current_time()
        self._extension = ended = anyio.Event()
        try:
            handle = await self._hide(by_s)
        finally:
            ended.set()
        if handle is None:
            raise BadRequest(
                "cannot extend the message: its invisible time has expired",
                advice="it will be redelivered; extend earlier",
            )
        self.expires = now + by_s * EARLY

    async def _give_up(self, wait_s: float, *, release: bool = False) -> None:
        wait_s = min(max(wait_s, 0.0), INVISIBLE_MAX_S)
        # Its successors must not overtake it, so they are returned too. They go first, so that a repeat finds the rest.
        while self.batch:
            last = self.batch[-1]
            await owner_of(last)._return(wait_s, release=release)
            if self.batch and self.batch[-1] is last:
                self.batch.pop()
        await self._return(wait_s, release=release)

    async def _return(self, wait_s: float, *, release: bool) -> None:
        self.settling = True
        while True:
            handle = self.handle
            self.done = await self._hide(wait_s, release=release) is not None
            if self.done or not await self._was_replaced(handle):
                return

    async def _hide(self, seconds: float, *, release: bool = False) -> Handle | None:
        handle = await self._all.api.hide(
            self.group, self._stored_in, self.handle, round(seconds * 1000), release=release
        )
        if handle is not None:
            self.handle = handle
        return handle


def owner_of(message: Received) -> PopLease:
    """Return the lease of a pop consumer's message."""
    owner = message._home
    assert isinstance(owner, PopLease), "every message of a pop consumer has a lease"
    return owner


HOLD_S = 15.0
"""The long polling timeout of a pop, the same as in RocketMQ's clients."""
HEAD_START_S = 0.05
"""The head start for the topic that was passed over first, so that slow handlers do not starve a topic."""


class PopConsumer:
    """A consumer group member that leases individual messages from any queue. Use `Client.pop` to open one.

        async with mq.pop("jobs", group="workers", invisible=60) as jobs:
            async for job in jobs:
                async with job:  # leaving the block acknowledges the message durably
                    ...

    Any number of pop consumers can share a queue, and a slow one does not block the others. A popped message is
    invisible to other consumers for `invisible` seconds. If it is not acknowledged by then, it is redelivered to any
    member as its next attempt. `Received.extend` extends that time, and `run` does so automatically.

    Delivery is at-least-once, and an acknowledged message is never redelivered. With `ordered=True`, the messages of a
    queue are delivered in order, and no other member gets any of them while some are in flight.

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
        self._offered = ReadyQueue()
        self._outstanding = Outstanding(instance, self._api, options, self._offered)
        self._pollers: dict[tuple[str, str], anyio.CancelScope] = {}
        self._topics = dict(options.topics)
        self._matched: dict[str, int] = {}
        """For each topic that matches a pattern, the time at which the group subscribed to the pattern."""
        self._extra = 0
        """The number of messages that pending `receive` calls want in addition to their first."""
        self._backlogs: set[tuple[str, str]] = set()  # membership only
        """The (topic, replica group) pairs whose last response reported enough backlog for a large pop."""
        self._prefetching: InProcess[tuple[str, str], None] = InProcess()
        """The (topic, replica group) pairs with a prefetch in flight."""
        self._releasing_stale = False
        self._attempts_max = inf if options.max_attempts is DEFAULT_ATTEMPTS else options.max_attempts
        self._loop = self._outstanding.loop
        self._stopped = False
        self._since_ms = instance.clock.wall_ms()
        self._described = describe(options, options.topics, self._since_ms)

    # Public API

    def __aiter__(self) -> AsyncIterator[Received]:
        return self

    async def __anext__(self) -> Received:
        """Return the next message. Iteration ends when the consumer stops."""
        await self._loop.checkpoint()
        while True:
            message = await self._offered.take()
            if self._admit(message):
                return message

    def _admit(self, message: Received) -> bool:
        """Return whether to deliver the message. Dead-letter it if it is past the client-side `max_attempts`."""
        lease = owner_of(message)
        if lease.expires <= self._loop.now():
            return False
        if message.attempt > self._attempts_max:
            lease.entered(message)
            self._tasks.start_soon(lease.dead_letter_unseen, message)
            return False
        return True

    async def receive(self, *, max: int = COUNT_MAX, wait: float = HOLD_S) -> list[Received]:
        """Return up to `max` messages, or an empty list if none arrives in `wait` seconds.

        One request fetches at most 1,024 messages, or 32 from a RocketMQ broker. An ordered consumer gets one message
        per queue at a time.
        """
        found: list[Received] = []
        extra = 0 if self._options.ordered or max < 1 else max - 1
        self._extra += extra
        try:
            with anyio.move_on_after(wait):
                found.append(await anext(self))
        finally:
            self._extra -= extra
        ready = self._offered.ready
        while ready and len(found) < max:
            message = ready.popleft()
            if self._admit(message):
                found.append(message)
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

        A message is acknowledged when its handler returns. Exceptions have the same effect as in the message's block
        (see `Received`). A plain function runs in a worker thread. If `extend` is true, a message stays invisible for
        as long as its handler runs.

        Unless the consumer is ordered, the next handler starts while the previous acknowledgement is being committed.
        `run` returns only when all acknowledgements are committed or have failed. A failure is logged, never raised.
        """
        check_concurrency(concurrency)
        call, pipelines = as_handler(handler, concurrency), dict[str, AckPipeline]()

        async def handle(message: Received) -> None:
            await call(message)
            if not self._options.ordered:
                lease = owner_of(message)
                if lease.group not in pipelines:
                    batcher = self._outstanding.acks(lease.group)
                    pipelines[lease.group] = AckPipeline(batcher, acks, self._instance.default_timeout)
                lease.pipeline = pipelines[lease.group]

        async with anyio.create_task_group() as work:
            if extend:
                work.start_soon(self._outstanding.keep_invisible)
            async with anyio.create_task_group() as acks:
                await run_handlers(self, handle, concurrency=concurrency, task_status=task_status)
            work.cancel_scope.cancel()

    async def keep_invisible(self) -> None:
        """Keep extending the invisible time of messages whose blocks are running, until cancelled.

        `run` does this automatically. If you iterate over the consumer yourself, run this as a background task.
        """
        await self._outstanding.keep_invisible()

    # Called by the instance

    def _heartbeat_data(self) -> ConsumerData:
        return self._described

    def _running_info(self) -> ConsumerRunningInfo:
        """Return the report that `trimq doctor` and `trimq group members` request."""
        return ConsumerRunningInfo(
            properties={
                "PROP_CONSUME_TYPE": "CONSUME_POP",
                "PROP_CONSUMEORDERLY": str(self._options.ordered).lower(),
                "PROP_CONSUMER_START_TIMESTAMP": str(self._since_ms),
            },
            subscriptions=list(self._described.subscriptionDataSet),
            queues=self._outstanding.queues(),
        )

    def _ids_changed(self) -> None:
        """Do nothing: pop consumers have no queue assignment to rebalance."""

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
        await self._instance.heartbeat_all()
        for topic in self._topics:
            self._route_changed(topic)

    async def _take_matches(self, matches: Mapping[str, Match]) -> None:
        if self._stopped:
            return
        routes = self._instance.routes
        for topic in sorted(self._matched.keys() - matches.keys()):
            del self._matched[topic], self._topics[topic]
            routes.unwant(topic)
            for place in [place for place in self._pollers if place[0] == topic]:
                self._pollers.pop(place).cancel()
                self._outstanding.passed_over.pop(place, None)
                self._backlogs.discard(place)
        for topic, (wanted, since_ms) in matches.items():
            if topic not in self._topics:
                await self._broker.find_topic(self.group, topic, wanted, create=False)
                if not self._stopped:
                    self._topics[topic], self._matched[topic] = wanted, since_ms
                    routes.want(topic)
        await self._join()

    async def _begin_at(self, topic: str, group: str, since_ms: int) -> None:
        """Commit the offsets at `since_ms` for queues that the group has never read. A pop cannot start at a time."""
        for queue in (await self._instance.routes.route(topic)).read_queues:
            if (
                queue.group in (group, LOGICAL_GROUP)
                and (await self._broker.group_position(self.group, queue))[0] is None
            ):
                await self._broker.commit(self.group, queue, await self._broker.offset_at(queue, since_ms))

    def _route_changed(self, topic: str) -> None:
        """Start a poller for each of the topic's replica groups that has none yet."""
        route = self._instance.routes.known(topic) if topic in self._topics and not self._stopped else None
        for group in route.groups if route is not None else ():
            if group.perm & PERM_READ and (topic, group.name) not in self._pollers:
                scope = self._pollers[topic, group.name] = anyio.CancelScope()
                self._tasks.start_soon(self._poll_within, scope, topic, group.name, self._topics[topic])

    def _forget_topics(self) -> None:
        """Undo `_discover`."""
        for topic in self._topics:
            self._instance.routes.unwant(topic)

    async def _poll_within(self, scope: anyio.CancelScope, topic: str, group: str, wanted: Filter) -> None:
        with scope:
            await self._poll(topic, group, wanted)

    async def _poll(self, topic: str, group: str, wanted: Filter) -> None:
        """Pop one topic from one replica group whenever there is demand."""
        backoff = Backoff(self._instance.rng, first_s=0.05, most_s=1.0)
        start, refusals = self._options.start, FailureStreak()
        attempt, tries = self._new_attempt(), 0
        while True:
            await self._wait_for_turn((topic, group))
            targets = self._instance.targets(group)
            if not targets:
                await anyio.sleep(backoff.next_s())
                await self._instance.routes.find_leader(group)
                continue
            try:
                if start is Start.LAST and topic in self._matched:
                    await self._begin_at(topic, group, self._matched[topic])
                    start = Start.FIRST
                await self._pop(targets[tries % len(targets)], group, topic, wanted, start, attempt)
            except TrimqError as error:
                text = "pop failed, trying another replica" if isinstance(error, Disconnected) else "pop rejected"
                log.log(refusals.level(error), text, extra={"topic": topic, "group": group, "error": error})
                tries += 1
                await anyio.sleep(backoff.next_s())
                await self._instance.routes.find_leader(group)
                continue
            backoff.reset()
            refusals.reset()
            attempt, tries = self._new_attempt(), 0

    async def _wait_for_turn(self, place: tuple[str, str]) -> None:
        """Wait for demand that the topic which was passed over first has not met within its head start."""
        passed_over = self._outstanding.passed_over
        while True:
            await self._offered.demand.wait()
            if not passed_over:
                return
            first = next(iter(passed_over))
            await anyio.sleep(0 if place == first else HEAD_START_S)  # the other pollers must still see who is first
            passed_over.pop(first, None)  # it has had its turn, even if its poller is busy or gone
            if self._offered.demand.is_set():
                passed_over.pop(place, None)
                return

    async def _pop(self, addr: str, group: str, topic: str, wanted: Filter, start: Start, attempt: str) -> None:
        """Pop messages for the waiting callers, and prefetch if there is a backlog. Raises `TrimqError`.

        A prefetch does not use long polling, since handlers may be slow by the time that messages arrive. It therefore
        returns quickly, and is shielded from cancellation so that a closing consumer can release its messages.
        """
        place, options, offered, prefetch = (topic, group), self._options, self._offered, self._outstanding.prefetch
        count, ahead = offered.waiting + self._extra, 0
        if options.ordered:
            count = min(count, COUNT_MAX)
        elif place in self._backlogs:
            ahead = prefetch.limit(self._loop.now()) // len(self._backlogs)
        if ahead:
            self._prefetching.enter(place, None)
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
                )
            if more and not options.ordered and place in self._pollers:
                self._backlogs.add(place)
            else:
                self._backlogs.discard(place)
            offered.set_low_water(prefetch.limit(self._loop.now()) if self._backlogs else 0)
            self._arrived(group, topic, wanted, found, prefetched=ahead > 0)
        finally:
            self._prefetching.leave(place)

    async def _release_stale(self) -> None:
        """Release prefetched messages if the handlers have slowed down. Return when none is left waiting."""
        while any(owner_of(message).stale_at < inf for message in self._offered.ready) or self._prefetching.held:
            await anyio.sleep(self._outstanding.prefetch.stale_s / 2)
            await self._outstanding.release_unseen(anyio.current_time())
        self._releasing_stale = False

    def _new_attempt(self) -> str:
        """Return a new attempt id. An ordered pop that is retried with the same id gets the same messages again."""
        return f"{self._instance.rng.getrandbits(64):016x}" if self._options.ordered else ""

    def _arrived(self, group: str, topic: str, wanted: Filter, found: list[Popped], *, prefetched: bool) -> None:
        successors: dict[tuple[int, int], deque[Received]] = {}
        queues: dict[tuple[int, int], Queue] = {}
        ready: list[Received] = []
        route, outstanding = self._instance.routes.known(topic), self._outstanding
        tags, ordered, now = tags_of(wanted), self._options.ordered, self._loop.now()
        stale_at = now + outstanding.prefetch.stale_s if prefetched else inf
        for popped in found:
            place = (popped.handle.retry, popped.handle.queue)
            if (queue := queues.get(place)) is None:
                logical = route is not None and bool(route.owners) and popped.handle.retry == NORMAL
                queue = queues[place] = Queue(topic, LOGICAL_GROUP if logical else group, popped.handle.queue)
            lease = PopLease(outstanding, group, topic, popped, now, stale_at)
            message = decode_record(popped.record, queue, tags, lease)
            if message is None:
                self._tasks.start_soon(lease.drop)  # the tag's hash matched, but the tag does not
                continue
            if popped.count or message.topic != topic:
                message = replace(message, attempt=message.attempt + popped.count, topic=topic)
            if not ordered:
                ready.append(message)
            elif place not in successors:
                lease.batch = successors[place] = deque()
                ready.append(message)
            else:
                lease.batch = successors[place]
                lease.batch.append(message)
        if ready:
            self._offered.offer(ready)
        if self._stopped:
            outstanding.withdraw()
        elif prefetched and not self._releasing_stale:
            self._releasing_stale = True
            self._tasks.start_soon(self._release_stale)

    # Shutdown

    def stop(self) -> None:
        """Stop fetching messages, which ends `run` and all iteration."""
        self._stopped = True
        self._offered.close()
        if not self._options.ordered:
            self._outstanding.withdraw()
        for scope in self._pollers.values():
            scope.cancel()

    async def _leave(self) -> None:
        """Wait for handlers and prefetches to finish, then release the undelivered messages."""
        await self._outstanding.in_process.wait_finished()
        await self._prefetching.wait_finished()
        await self._outstanding.release_all()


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
            await consumer._discover()
            instance.add_consumer(consumer)
            stop_watching = instance.routes.watch(consumer._route_changed)
            stop_responding = instance.feature(AdminRequests).add_report(options.group, consumer._running_info)
            try:
                if options.strict_filter:
                    require_no_conflict(options.group, await instance.heartbeat_all())
                await consumer._join()
                tasks.start_soon(consumer._outstanding.release_waiting)
                if options.patterns:
                    wildcards = Wildcards(instance, options, consumer._take_matches)
                    await wildcards.begin()
                    tasks.start_soon(wildcards.run)
                yield consumer
            finally:
                consumer.stop()
                await consumer._leave()
                instance.remove_consumer(consumer)
                stop_watching()
                stop_responding()
        finally:
            consumer._forget_topics()
