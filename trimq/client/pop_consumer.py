"""The consumer that takes messages one by one, each for a while: pop.

    async with mq.pop("jobs", group="workers", invisible=60) as jobs:
        async for job in jobs:
            async with job:               # leaving the block acknowledges, durably
                ...

Where a push consumer owns queues, pop consumers share messages: any number of them may work on one queue, and a slow
one holds up nobody. A message that was handed out is invisible to the others for `invisible` seconds; not acknowledged
by then, it comes again to whoever asks, with its next attempt. `Received.extend` asks for more time; `run` does so by
itself for handlers that take long.

Promises: at least once; what was acknowledged never comes again. With `ordered=True` the messages of one queue come in
order, and nobody gets any of that queue while some of it is in hand.

A message that is out (popped, and not acknowledged yet) has a handle, with which the broker knows it; asking for more
time or less gives it a new one. A message that no handler has seen is released, which uses no attempt:
at the end, or when it has waited here for half of its invisible time.

A consumer group may have 10,000 messages of one queue out. Whoever takes more without acknowledging any gets nothing
further of that queue, and a warning in the log.

Tasks: one per replica group and topic, which pops while somebody waits for a message, and ahead of that while there is
a backlog and handlers are fast (`prefetch.py`); one that releases, and one that extends.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from math import inf
from typing import TypeVar

import anyio
import anyio.abc

from trimq.client.acks import ACK_GRACE_S, AckBatcher, AckPipeline
from trimq.client.callbacks import as_async
from trimq.client.connection import Instance
from trimq.client.delivery import InProcess, Offered, check_concurrency, run_handlers
from trimq.client.encoding import decode_record, tags_of
from trimq.client.filter_conflicts import require_no_conflict
from trimq.client.model import Filter, Queue, Received, Start
from trimq.client.operator_questions import Questions
from trimq.client.options import DEFAULT_ATTEMPTS, INVISIBLE_MAX_S, PopOptions
from trimq.client.prefetch import Prefetch
from trimq.client.push_consumer import describe
from trimq.client.refusals import Refusals
from trimq.client.request_reply import send_reply
from trimq.client.requests import BrokerApi, PopApi
from trimq.client.retries import Retries, after_last_attempt
from trimq.client.routes import PERM_READ
from trimq.client.timing import Backoff, EventLoop, open_background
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

__all__ = ["Out", "Outstanding", "PopConsumer", "open_pop_consumer", "owner_of"]


log = library_log(__name__)

C = TypeVar("C", bound="PopConsumer")

EARLY = 0.95
"""Of the invisible time: the broker begins to count before its answer arrives here."""


class Outstanding:
    """Everything of one pop consumer that is out."""

    def __init__(self, instance: Instance, api: PopApi, options: PopOptions, offered: Offered) -> None:
        self.instance = instance
        self.api = api
        self.group = options.group
        self.retries = Retries(instance, options)
        self.offered = offered
        self.ordered = options.ordered
        self.invisible_s = options.invisible
        self.in_process: InProcess[Out, None] = InProcess()
        self.passed_over: set[tuple[str, str]] = set()  # membership only
        """(Topic, replica group) whose last message found no free handler."""
        self.loop = EventLoop()
        self.prefetch = Prefetch(options.invisible)
        self.finished_at = -inf
        """When a handler last ended, with any outcome."""
        self._withdrawn: list[Received] = []
        """Never handed out, because the consumer has stopped."""
        self._batchers: dict[str, AckBatcher] = {}

    def acks(self, group: str) -> AckBatcher:
        """The batcher of a replica group."""
        if group not in self._batchers:
            self._batchers[group] = AckBatcher(self.instance, group, self.group)
        return self._batchers[group]

    def queues(self) -> dict[MQ, ProcessQueueInfo]:
        """The queues with messages in process. Time without any counts as progress: the consumer was only idle."""
        held = self.in_process.held
        if not held:
            return {}
        quiet_s = self.loop.now() - max(self.finished_at, min(out._arrived for out in held))
        progress_ms = self.instance.clock.wall_ms() - round(quiet_s * 1000)
        counts = Counter(MQ(brokerName=out.group, queueId=out.handle.queue, topic=out._stored_in) for out in held)
        return {
            mq: ProcessQueueInfo(cachedMsgCount=count, lastConsumeTimestamp=progress_ms) for mq, count in counts.items()
        }

    async def keep_invisible(self) -> None:
        """Extend what is in process and soon visible again, until cancelled."""
        while True:
            await anyio.sleep(self.invisible_s / 6)
            soon = anyio.current_time() + self.invisible_s / 2
            async with anyio.create_task_group() as tasks:
                for out in list(self.in_process.held):
                    for each in (out, *map(owner_of, out.batch or ())):
                        if not each.done and each.expires < soon:
                            tasks.start_soon(each.prolong)

    async def release_waiting(self) -> None:
        """Release messages that wait for a handler before their time is up, until cancelled.

        Every topic and replica group is asked for each free handler, so more messages may arrive than can be handled.
        """
        while True:
            await anyio.sleep(self.invisible_s / 6)
            await self.release_unseen(anyio.current_time())

    def withdraw(self) -> None:
        """Hand out none of the waiting messages; they are released."""
        self._withdrawn += self.offered.ready
        self.offered.ready.clear()

    async def give_back(self) -> None:
        """Release all messages that no handler has seen."""
        self.withdraw()
        await self.release_unseen(anyio.current_time())

    async def release_unseen(self, now: float) -> None:
        """Release the messages that are withdrawn, were prefetched in vain, or have used half of their lease."""

        def is_fresh(message: Received) -> bool:
            out = owner_of(message)
            return out.stale_at > now and out.expires >= now + self.invisible_s / 2

        self._withdrawn += [message for message in self.offered.ready if not is_fresh(message)]
        if self._withdrawn:
            unseen, self._withdrawn = self._withdrawn, []
            self.offered.keep(is_fresh)
            # Shielded: the consumer may close now, and nothing else would release these.
            with anyio.move_on_after(ACK_GRACE_S, shield=True):
                async with anyio.create_task_group() as tasks:
                    for message in unseen:
                        tasks.start_soon(owner_of(message).give_back, message)


class Out:
    """One message that is out, at its consumer: the home of a `Received`."""

    __slots__ = (
        "_all", "_arrived", "_attempt", "_id", "_queued", "_stored_in", "batch", "done", "expires", "group", "handle",
        "pipeline", "stale_at", "topic",
    )  # fmt: skip

    def __init__(
        self, outstanding: Outstanding, group: str, topic: str, popped: Popped, now: float, stale_at: float
    ) -> None:
        self.group = group
        """The replica group."""
        self.topic = topic
        self.handle = popped.handle
        self.expires = now + outstanding.invisible_s * EARLY
        """On the loop's clock; a little early, since the broker began to count before the answer came."""
        self.stale_at = stale_at
        """When it is released unless a handler has taken it; infinite if it was not prefetched."""
        self.done = False
        self.batch: deque[Received] | None = None
        """Ordered: what waits behind this message in its queue."""
        self.pipeline: AckPipeline | None = None
        """Set between the return of a handler and the end of the message's block, whose result nobody reads."""
        self._all = outstanding
        self._arrived = now
        self._queued = False
        self._stored_in = popped.topic

    @property
    def consumer_group(self) -> str:
        return self._all.group

    def entered(self, message: Received) -> None:
        self._all.in_process.enter(self, None)

    def left(self, message: Received) -> None:
        self.pipeline = None
        if not self._queued:
            self._all.in_process.leave(self)

    def dequeued(self) -> None:
        self._queued = False
        self._all.in_process.leave(self)

    async def acknowledge(self, message: Received) -> bool:
        if self.done:
            return True
        self._all.finished_at = now = self._all.loop.now()
        self._all.prefetch.finished(self._arrived, now)
        if (pipeline := self.pipeline) is not None:
            self.pipeline, self._queued = None, True
            self._id, self._attempt = message.id, message.attempt
            await pipeline.add(self)
            return self.done
        if await self._ack():
            self.done = True
        else:
            self._warn_late(message.id, message.attempt)
        if self.batch:
            self._all.offered.offer([self.batch.popleft()])
        return self.done

    async def ack_alone(self, deadline: float) -> None:
        if await self._all.api.ack(self.group, self._stored_in, self.handle, deadline):
            self.done = True
        else:
            self._warn_late(self._id, self._attempt)

    def _warn_late(self, message_id: str, attempt: int) -> None:
        if self._all.api.was_deleted(self.group, self._stored_in):
            return
        log.warning(
            "message acknowledged too late, it comes again: raise invisible, or extend",
            extra={"topic": self.topic, "id": message_id, "group": self._all.group, "attempt": attempt},
        )

    async def _ack(self) -> bool:
        """The work is done, so the request gets `ACK_GRACE_S` even if the caller is cancelled or about to be."""
        send = partial(self._all.api.ack, self.group, self._stored_in, self.handle)
        deadline, is_callers = self._all.loop.bounded_deadline(self._all.instance.default_timeout)
        if is_callers and anyio.current_effective_deadline() < (grace_ends := anyio.current_time() + ACK_GRACE_S):
            try:
                with anyio.CancelScope(deadline=grace_ends, shield=True):
                    return await send()
                raise Disconnected(f"no response to an acknowledgement from {self.group}")
            except TrimqError:
                await anyio.lowlevel.checkpoint_if_cancelled()
                raise
        try:
            if await self._all.acks(self.group).confirm(self.topic, self.handle, deadline):
                return True
            return await self._all.api.ack(self.group, self._stored_in, self.handle, deadline)
        except anyio.get_cancelled_exc_class():
            with anyio.move_on_after(ACK_GRACE_S, shield=True), suppress(TrimqError):
                self.done = await send()
            raise

    async def extend(self, message: Received, by: timedelta) -> None:
        await self._extend(by.total_seconds())

    async def send_back(self, message: Received, after: timedelta | None, cause: Failure) -> None:
        if self.done:
            return
        self._all.finished_at = self._all.loop.now()
        policy = await self._all.retries.policy(message)
        if policy.is_last(message.attempt):
            await self.put_aside(message, after_last_attempt(message, cause))
        else:
            await self._give_up(policy.delay_after(message.attempt) or 0 if after is None else after.total_seconds())

    async def put_aside(self, message: Received, cause: Failure) -> None:
        # At the replica group that delivered it: the route's owner of a logical queue may be out of date.
        popped_from = Queue(message.queue.topic, self.group, message.queue.id)
        try:
            await self._all.retries.dead_letter(replace(message, queue=popped_from), cause)
        except BrokerError as error:
            if error.code != ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                raise
            log.warning(
                "message not dead-lettered, its consumer group was deleted",
                extra={"topic": self.topic, "id": message.id, "group": self._all.group},
            )
        else:
            await self.acknowledge(message)

    async def dead_letter_unseen(self, message: Received) -> None:
        """Its last attempt has timed out. Leaves `in_process`, which the caller has entered."""
        try:
            await self.put_aside(message, Failure("the last attempt was not acknowledged"))
        except TrimqError as error:
            log.info("message not dead-lettered, it comes again", extra={"group": self._all.group, "error": error})
        finally:
            self.left(message)

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await send_reply(self._all.instance, message, body, tag=tag, own=properties)

    async def suspend(self, message: Received, after: timedelta) -> None:
        if not self.done:
            self._all.finished_at = self._all.loop.now()
            await self._give_up(after.total_seconds(), release=True)

    async def prolong(self) -> None:
        """Keep it invisible for another while; said in the log when that is too late."""
        try:
            await self._extend(self._all.invisible_s)
        except TrimqError as error:
            log.info("message not kept invisible", extra={"group": self._all.group, "error": error})

    async def drop(self) -> None:
        """It is not one that was asked for."""
        try:
            await self._all.api.ack(self.group, self._stored_in, self.handle)
        except TrimqError as error:
            log.info("message that is not wanted not acknowledged", extra={"error": error})

    async def give_back(self, message: Received) -> None:
        """Release a message that no handler has seen."""
        self._all.passed_over.add((message.topic, self.group))
        try:
            await self._give_up(0, release=True)
        except TrimqError as error:
            log.debug("message not given back, it comes again by itself", extra={"error": error})

    async def _extend(self, by_s: float) -> None:
        if not 0 < by_s <= INVISIBLE_MAX_S:
            raise BadRequest(f"extend by {by_s} s: above 0, at most {INVISIBLE_MAX_S:.0f}")
        now = anyio.current_time()
        if await self._hide(by_s) is None:
            raise BadRequest(
                "the message is not ours any more: its invisible time was over", advice="it comes again; extend earlier"
            )
        self.expires = now + by_s * EARLY

    async def _give_up(self, wait_s: float, *, release: bool = False) -> None:
        together = [self]
        if self.batch:  # they may only come behind this one, so they are given back with it
            together += [owner_of(each) for each in self.batch]
            self.batch.clear()
        for each in together:
            each.done = await each._hide(min(max(wait_s, 0.0), INVISIBLE_MAX_S), release=release) is not None

    async def _hide(self, seconds: float, *, release: bool = False) -> Handle | None:
        handle = await self._all.api.hide(
            self.group, self._stored_in, self.handle, round(seconds * 1000), release=release
        )
        if handle is not None:
            self.handle = handle
        return handle


def owner_of(message: Received) -> Out:
    """The home of a pop consumer's message."""
    owner = message._home
    assert isinstance(owner, Out), "every message of a pop consumer is one that is out"
    return owner


HOLD_S = 15.0
"""How long a broker may hold a pop while nothing is there; RocketMQ's clients ask for the same."""
HEAD_START_S = 0.05
"""For topics whose last message had to be released: with slow handlers, the same topic must not always win."""


class PopConsumer:
    """See the module docstring. Made by `Client.pop`."""

    def __init__(self, instance: Instance, options: PopOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._instance = instance
        self._options = options
        self._broker = BrokerApi(instance)
        self._api = PopApi(instance, options.group)
        self._tasks = tasks
        self._offered = Offered()
        self._outstanding = Outstanding(instance, self._api, options, self._offered)
        self._pollers: dict[tuple[str, str], anyio.CancelScope] = {}
        self._topics = dict(options.topics)
        self._matched: dict[str, int] = {}
        """Those of them that match a pattern → since when the group has subscribed to it."""
        self._extra = 0
        """Messages that the waiting calls of `receive` take beyond their first."""
        self._backlogs: set[tuple[str, str]] = set()  # membership only
        """(Topic, replica group) whose last response left messages for a large pop."""
        self._prefetching: InProcess[tuple[str, str], None] = InProcess()
        """Those with a prefetch in flight."""
        self._releasing_stale = False
        self._attempts_max = inf if options.max_attempts is DEFAULT_ATTEMPTS else options.max_attempts
        self._loop = self._outstanding.loop
        self._stopped = False
        self._since_ms = instance.clock.wall_ms()
        self._described = describe(options, options.topics, self._since_ms)

    # For applications

    def __aiter__(self) -> AsyncIterator[Received]:
        return self

    async def __anext__(self) -> Received:
        """The next message. Ends when the consumer's block is left."""
        await self._loop.checkpoint()
        while True:
            message = await self._offered.take()
            if self._admit(message):
                return message

    def _admit(self, message: Received) -> bool:
        """Whether a handler gets the message. Dead-letters one past `max_attempts`, which brokers do not know."""
        out = owner_of(message)
        if out.expires <= self._loop.now():
            return False
        if message.attempt > self._attempts_max:
            out.entered(message)
            self._tasks.start_soon(out.dead_letter_unseen, message)
            return False
        return True

    async def receive(self, *, max: int = COUNT_MAX, wait: float = HOLD_S) -> list[Received]:
        """Up to `max` messages, waiting up to `wait` seconds for the first one.

        One request fetches at most 1,024, from Apache's broker 32. An ordered consumer gets one message of a queue at a
        time.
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
        """Call `handler` for every message, up to `concurrency` at a time, until the consumer's block is left.

        Returning acknowledges; raising is as in a message's block. `extend`: messages whose handlers take longer than
        the invisible time stay invisible until they are done. A plain function runs in a worker thread.

        Unless the consumer is ordered, the next handler starts while the acknowledgement is being committed; `run`
        returns when all of them are.
        """
        check_concurrency(concurrency)
        call, pipelines = as_async(handler, concurrency), dict[str, AckPipeline]()

        async def handle(message: Received) -> None:
            await call(message)
            if not self._options.ordered:
                out = owner_of(message)
                if out.group not in pipelines:
                    batcher = self._outstanding.acks(out.group)
                    pipelines[out.group] = AckPipeline(batcher, acks, self._instance.default_timeout)
                out.pipeline = pipelines[out.group]

        async with anyio.create_task_group() as work:
            if extend:
                work.start_soon(self._outstanding.keep_invisible)
            async with anyio.create_task_group() as acks:
                await run_handlers(self, handle, concurrency=concurrency, task_status=task_status)
            work.cancel_scope.cancel()

    async def keep_invisible(self) -> None:
        """Extend the messages that are in their blocks until cancelled: `run` does it for you, a loop of yours may."""
        await self._outstanding.keep_invisible()

    # For the instance

    def _heartbeat_data(self) -> ConsumerData:
        return self._described

    def _running_info(self) -> ConsumerRunningInfo:
        """What `trimq doctor` and `trimq group members` ask for."""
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
        """Who else is there does not matter: messages are shared, not queues."""

    # Asking

    async def _discover(self) -> None:
        """Find the topics, have a missing one created where that is allowed. Raises `NoRoute`, `BadRequest`."""
        missing = []
        for topic, wanted in self._topics.items():
            self._instance.routes.want(topic)
            if await self._broker.find_topic(self.group, topic, wanted) is None:
                missing.append(topic)
        await self._broker.warn_of_misspelt(self.group, missing)

    async def _join(self) -> None:
        """Make the group known and ask from now on."""
        await self._instance.beat()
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
                self._outstanding.passed_over.discard(place)
                self._backlogs.discard(place)
        for topic, (wanted, since_ms) in matches.items():
            if topic not in self._topics:
                await self._broker.find_topic(self.group, topic, wanted, create=False)
                if not self._stopped:
                    self._topics[topic], self._matched[topic] = wanted, since_ms
                    routes.want(topic)
        await self._join()

    async def _begin_at(self, topic: str, group: str, since_ms: int) -> None:
        """Have queues that the consumer group has never read begin at a time, which a pop cannot say."""
        for queue in (await self._instance.routes.route(topic)).read_queues:
            if queue.group in (group, LOGICAL_GROUP) and (await self._broker.stands(self.group, queue))[0] is None:
                await self._broker.commit(self.group, queue, await self._broker.offset_at(queue, since_ms))

    def _route_changed(self, topic: str) -> None:
        """A topic may live in more replica groups than before."""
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
        """Ask one replica group for one topic, whenever somebody waits."""
        backoff = Backoff(self._instance.rng, first_s=0.05, most_s=1.0)
        start, refusals = self._options.start, Refusals()
        attempt, tries, yielded = self._new_attempt(), 0, False
        while True:
            await self._offered.demand.wait()
            passed_over = self._outstanding.passed_over
            if passed_over and (topic, group) not in passed_over and not yielded:
                yielded = True
                await anyio.sleep(HEAD_START_S)
                continue
            yielded = False
            passed_over.discard((topic, group))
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
                text = "pop failed, tried elsewhere" if isinstance(error, Disconnected) else "pop refused"
                log.log(refusals.level(error), text, extra={"topic": topic, "group": group, "error": error})
                tries += 1
                await anyio.sleep(backoff.next_s())
                await self._instance.routes.find_leader(group)
                continue
            backoff.reset()
            refusals.reset()
            attempt, tries = self._new_attempt(), 0

    async def _pop(self, addr: str, group: str, topic: str, wanted: Filter, start: Start, attempt: str) -> None:
        """Pop for those who wait, and ahead of them from a backlog. Raises `TrimqError`.

        The broker does not hold a prefetch, since handlers may be slow by the time it finds something. So it ends soon,
        and is not cancelled: a closing consumer has to release its messages.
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
        """Release prefetched messages if the handlers have slowed down. Ends when none is waiting."""
        while any(owner_of(message).stale_at < inf for message in self._offered.ready) or self._prefetching.held:
            await anyio.sleep(self._outstanding.prefetch.stale_s / 2)
            await self._outstanding.release_unseen(anyio.current_time())
        self._releasing_stale = False

    def _new_attempt(self) -> str:
        """Repeated after a lost answer, an ordered pop gets the same messages again instead of waiting for them."""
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
            out = Out(outstanding, group, topic, popped, now, stale_at)
            message = decode_record(popped.record, queue, tags, out)
            if message is None:
                self._tasks.start_soon(out.drop)  # the tag's hash was right and the tag is not
                continue
            if popped.count or message.topic != topic:
                message = replace(message, attempt=message.attempt + popped.count, topic=topic)
            if not ordered:
                ready.append(message)
            elif place not in successors:
                out.batch = successors[place] = deque()
                ready.append(message)
            else:
                out.batch = successors[place]
                out.batch.append(message)
        if ready:
            self._offered.offer(ready)
        if self._stopped:
            outstanding.withdraw()
        elif prefetched and not self._releasing_stale:
            self._releasing_stale = True
            self._tasks.start_soon(self._release_stale)

    # The end

    def stop(self) -> None:
        """No new messages from here on; iterations end."""
        self._stopped = True
        self._offered.close()
        if not self._options.ordered:
            self._outstanding.withdraw()
        for scope in self._pollers.values():
            scope.cancel()

    async def _leave(self) -> None:
        """Let handlers end, give back what nobody has looked at."""
        await self._outstanding.in_process.let_end()
        await self._prefetching.let_end()
        await self._outstanding.give_back()


@asynccontextmanager
async def open_pop_consumer(
    instance: Instance, options: PopOptions, make: Callable[[Instance, PopOptions, anyio.abc.TaskGroup], C]
) -> AsyncIterator[C]:
    """A pop consumer for the length of the block.

    On the way out: no new messages, handlers get five seconds to end, what nobody has looked at is visible again.
    """
    async with open_background() as tasks:
        consumer = make(instance, options, tasks)
        try:
            await consumer._discover()
            instance.add_consumer(consumer)
            stop_watching = instance.routes.watch(consumer._route_changed)
            stop_responding = instance.feature(Questions).add_report(options.group, consumer._running_info)
            try:
                if options.strict_filter:
                    require_no_conflict(options.group, await instance.beat())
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
