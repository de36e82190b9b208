"""The trimq client for one virtual host, shared by all kombu connections of a process.

The session sends messages, and other modules use its client to consume.
"""

from __future__ import annotations

import re
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache, partial
from math import inf

import anyio
import anyio.abc

from trimq.celery.confirms import send_confirmed
from trimq.celery.envelope import FLAG, OLD_TOPIC_FLAG, Envelope, eta_of, pack, priority_of, task_id
from trimq.celery.feeds import Feed
from trimq.celery.names import task_key
from trimq.celery.places import Place, find_place, is_unusable, old_place, warn_old_names
from trimq.celery.revocations import Revocations
from trimq.celery.settings import Settings
from trimq.celery.topics import RECHECK_S, Topics
from trimq.client.client import Client, connect
from trimq.client.model import EVERYTHING, Message, Queue, Receipt, Start, from_ms
from trimq.client.options import PopOptions
from trimq.client.producer import Producer
from trimq.client.pull_consumer import PullConsumer
from trimq.client.push_consumer import describe
from trimq.client.requests import BrokerApi
from trimq.errors import BrokerError, Denied, TrimqError
from trimq.message.keys import pick_by_key
from trimq.message.names import DEFAULT_TOPIC
from trimq.runtime import Runtime
from trimq.wire.body.heartbeat import ConsumerData

__all__ = ["PRIORITY_LEVELS", "Session", "session_for"]

PRIORITY_LEVELS = 10
"""Number of priority levels of a queue without `x-max-priority`."""
NEAR = timedelta(hours=1)
"""A timer up to this long fires before a revocation can expire, so the revocation need not be extended."""
_TIMER_LIMIT = re.compile(r"timerMaxDelaySec of (\d+) s")


class _Membership:
    """Registers the process as a member of the consumer group while it consumes, so that operators can see it."""

    def __init__(self, mq: Client, group: str) -> None:
        self.group = group
        self._instance = mq.instance
        self._topics: Counter[str] = Counter()

    def add(self, topic: str) -> None:
        if not self._topics:
            self._instance.add_consumer(self)
        self._topics[topic] += 1
        self._instance.heartbeat_soon()

    def remove(self, topic: str) -> None:
        self._topics -= Counter([topic])
        if self._topics:
            self._instance.heartbeat_soon()
        else:
            self._instance.remove_consumer(self)

    def _heartbeat_data(self) -> ConsumerData:
        options = PopOptions(list(self._topics), group=self.group, start=Start.FIRST)
        return describe(options, dict.fromkeys(self._topics, EVERYTHING), self._instance.clock.wall_ms())

    def _ids_changed(self) -> None:
        """Do nothing: pop consumers have no queues to rebalance."""

    def _refetch(self, topic: str) -> None:
        """Do nothing: prefetched tasks belong to Celery."""


class Session:
    """A shared client and its state. All methods must run in the runtime's thread."""

    def __init__(
        self, runtime: Runtime, settings: Settings, mq: Client, producer: Producer, reader: PullConsumer
    ) -> None:
        self.runtime = runtime
        self.names = settings.names
        self.mq = mq
        self.reader = reader
        self.topics = Topics(mq)
        self._send_confirmed = partial(send_confirmed, mq.instance, producer)
        self.revocations = Revocations(mq, producer, reader, self.topics, self.names)
        self._memberships: dict[str, _Membership] = {}
        self._old_topic_until: dict[str, float] = {}
        """For each queue whose own topic is unusable, the time of the next attempt to use it."""
        self.inboxes: dict[str, Feed] = {}
        """Reply queues. They are per process, because `rpc://` declares one on one connection and reads it on others.
        """
        self._producer = producer
        self._longest_timer = timedelta.max

    def now(self) -> datetime:
        return from_ms(self.mq.instance.clock.wall_ms())

    def new_feed(self, *, ttl_s: float = inf, expires_s: float = inf) -> Feed:
        return Feed(self.runtime, self.mq, self.reader, self.topics, ttl_s=ttl_s, expires_s=expires_s)

    async def check(self) -> None:
        """Raise an exception unless a name server responds."""
        await self.mq.instance.namesrv.route(DEFAULT_TOPIC)

    def membership(self, group: str) -> _Membership:
        if group not in self._memberships:
            self._memberships[group] = _Membership(self.mq, group)
        return self._memberships[group]

    async def place(self, queue: str) -> Place:
        return await find_place(self.mq.instance, self.topics, self.names, queue)

    async def send_to_queue(self, queue: str, envelope: Envelope, *, levels: int, ttl: timedelta | None) -> None:
        """Send a message to a task queue's topic or, if that is unusable, to its topic of the first release."""
        send, old = partial(self.enqueue, envelope=envelope, levels=levels, ttl=ttl), old_place(queue)
        if old is not None and anyio.current_time() < self._old_topic_until.get(queue, -inf):
            with suppress(Denied):
                return await send(old.topic, flag=OLD_TOPIC_FLAG)
        topic = None
        try:
            topic = self.names.queue(queue)
            return await send(topic)
        except TrimqError as error:
            if old is None or old.topic == topic or not is_unusable(error):
                raise
            try:
                await send(old.topic, flag=OLD_TOPIC_FLAG)
            except Denied:
                raise error from None
            warn_old_names(queue, f"topic {old.topic}", error)
        self._old_topic_until[queue] = anyio.current_time() + RECHECK_S
        return None

    async def enqueue(
        self,
        topic: str,
        envelope: Envelope,
        *,
        levels: int = PRIORITY_LEVELS,
        ttl: timedelta | None = None,
        first_sent_ms: int | None = None,
        flag: int = FLAG,
    ) -> None:
        """Send a message to a task queue, as a delayed message if it has an eta.

        Pass `first_sent_ms`, the original send time, when storing a received message again.
        """
        priority = priority_of(envelope)
        ranked = priority > 0 and await self.topics.prioritise(topic, levels)
        ranked = ranked or await self.topics.may_have_priorities(topic)
        id, eta, now = task_id(envelope), eta_of(envelope), self.now()
        wait = timedelta(0) if eta is None else max(eta - now, timedelta(0))
        message = Message(
            topic=topic,
            body=pack(envelope),
            keys=() if id is None else [task_key(id)],
            priority=min(priority, 255) if ranked else None,
            ttl=None if ttl is None else ttl + wait,
            flag=flag,
            tag=self.names.tag if flag == OLD_TOPIC_FLAG else None,
        )
        if id is None or not wait:
            await self._send_confirmed(message)
            return
        receipt, wait = await self._set_timer(message, wait)
        headers = envelope["headers"]
        if first_sent_ms is not None or (wait > NEAR and (headers.get("parent_id") or headers.get("retries"))):
            # The task id existed before this timer, so the task may already have been revoked.
            sent_ms = first_sent_ms or self.mq.instance.clock.wall_ms()
            with suppress(Denied):
                await self.revocations.carry_over(envelope, sent_ms, receipt.queue.group, now + wait)

    async def _set_timer(self, message: Message, wait: timedelta) -> tuple[Receipt, timedelta]:
        """Send with a delay, capped at the broker's limit. A worker that gets the task early sets another timer."""
        while True:
            wait = min(wait, self._longest_timer)
            try:
                return await self._send_confirmed(replace(message, delay=wait + timedelta(milliseconds=1))), wait
            except TrimqError as error:
                limit = _TIMER_LIMIT.search(str(error))
                if limit is None or (longest := timedelta(seconds=int(limit[1]), milliseconds=-1)) >= wait:
                    raise
                self._longest_timer = longest

    async def broadcast(self, topic: str, envelope: Envelope, tag: str | None) -> None:
        """Send a message to the feeds that read `topic`.

        Messages with the same tag stay in order while their replica group is up. Otherwise another one takes them.
        """
        key = tag or topic
        message = Message(topic=topic, body=pack(envelope), tag=tag, order_key=key, flag=FLAG)
        route = await self.topics.ensure(topic)
        queues = await self._producer.queues(topic)
        preferred = pick_by_key(route.key_queues or queues, key)

        async def send(group: str) -> None:
            in_group = [queue for queue in queues if queue.group == group]
            queue = preferred if group == preferred.group else pick_by_key(in_group, key)
            await self._producer.send(replace(message), queue=queue)  # a message that was sent keeps its queue

        groups = sorted((queue.group for queue in queues), key=lambda group: group != preferred.group)
        await self.topics.outages.on_first(groups, send)

    async def positions(self, topic: str, group: str) -> dict[Queue, tuple[int, int]]:
        """Return the consumer group's oldest unacknowledged offset and its lag, by queue, including retry queues."""
        route = await self.mq.instance.routes.refresh(topic)
        if route is None:
            return {}
        found = {
            each.queue: (each.consumer_offset, each.messages)
            for each in (await self.mq.admin.lag(group)).queues
            if topic in (each.queue.topic, each.origin)
        }
        api = BrokerApi(self.mq.instance)
        for queue in route.read_queues:
            if queue not in found:  # no worker has read it yet
                first = await api.first_offset(queue)
                found[queue] = first, await api.end_offset(queue) - first
        return found

    async def size(self, queue: str) -> int:
        place = await self._visible_place(queue)
        return sum(lag for _, lag in (await self.positions(place.topic, place.group)).values())

    async def has_queue(self, queue: str) -> bool:
        return await self.mq.instance.namesrv.route((await self._visible_place(queue)).topic) is not None

    async def _visible_place(self, queue: str) -> Place:
        """Like `place`, but also for an account that only looks at the queue, and may not consume it."""
        try:
            return await self.place(queue)
        except (BrokerError, Denied):
            return Place(self.names.queue(queue), self.names.group)


@cache
def _sessions(runtime: Runtime) -> tuple[dict[Settings, Session], anyio.Lock]:
    return {}, anyio.Lock()


async def session_for(runtime: Runtime, settings: Settings) -> Session:
    """Return the process's session for these settings, opening it if necessary. It is never closed."""
    sessions, lock = _sessions(runtime)
    failures: list[Exception] = []
    opened = anyio.Event()

    async def host() -> None:
        async with AsyncExitStack() as stack:
            try:
                tls = settings.tls_context() or False
                mq = await stack.enter_async_context(
                    connect(settings.namesrv, user=settings.user, secret=settings.secret, tls=tls)
                )
                producer = await stack.enter_async_context(mq.producer())
                reader = await stack.enter_async_context(mq.pull())
                sessions[settings] = Session(runtime, settings, mq, producer, reader)
            except Exception as error:
                failures.append(error)
                return
            finally:
                opened.set()
            await anyio.sleep_forever()

    async with lock:
        if settings not in sessions:
            runtime.spawn(host)
            await opened.wait()
    if failures:
        raise failures[0]
    return sessions[settings]
