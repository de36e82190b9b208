"""Feeds: temporary queues for broadcasts, remote control, events and replies.

A feed reads a shared topic from the moment it is bound. It has no topic, consumer group or offset of its own on the
broker, so there is nothing to clean up when its process dies.
"""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from time import monotonic  # noqa: TID251  # also read in a thread without an event loop

import anyio

from trimq.celery.envelope import Envelope, unpack
from trimq.celery.topics import Topics
from trimq.client.client import Client
from trimq.client.model import Queue, Tag
from trimq.client.pull_consumer import PullConsumer
from trimq.client.refusals import FailureStreak
from trimq.client.requests import BrokerApi
from trimq.client.timing import Backoff, map_concurrently
from trimq.errors import BadInput, Denied, TrimqError
from trimq.logs import library_log
from trimq.runtime import Runtime

__all__ = ["Binding", "Feed"]

log = library_log(__name__)

HOLD_S = 15.0
BUFFER_MAX = 1_000
"""Maximum number of prefetched messages. The rest stay on the broker."""
CHECK_S = 0.5
"""Interval for checking the cached routes for new queues."""
LINGER_S = 5.0
"""A feed keeps reading this long without a consumer, because `rpc://` cancels its consumer after every result."""
_PLACEHOLDER = b"{}"


@dataclass(frozen=True, slots=True)
class Binding:
    topic: str
    tag: str = "*"
    """Filter applied by the broker."""
    pattern: str = ""
    """Filter applied by the client: a regular expression for "." + routing key."""


@dataclass(slots=True)
class _Source:
    """A feed's bindings and offsets for one topic."""

    since_ms: int
    bindings: set[Binding] = field(default_factory=set)
    offsets: dict[Queue, int] = field(default_factory=dict)

    @property
    def filter(self) -> Tag:
        tags = sorted({binding.tag for binding in self.bindings})
        return Tag("*" if "*" in tags else "||".join(tags))

    def matches(self, envelope: Envelope) -> bool:
        key = "." + str(envelope["properties"]["delivery_info"].get("routing_key") or "")
        return any(re.match(binding.pattern, key) for binding in self.bindings)


class Feed:
    """A temporary queue. Its coroutines run in the runtime's thread, and its other methods in any thread."""

    def __init__(
        self, runtime: Runtime, mq: Client, reader: PullConsumer, topics: Topics, *, ttl_s: float, expires_s: float
    ) -> None:
        self._runtime = runtime
        self._mq = mq
        self._reader = reader
        self._topics = topics
        self._ttl_s = ttl_s
        self._expires_s = expires_s
        self._sources: dict[str, _Source] = {}
        self._buffer: deque[tuple[float, Envelope]] = deque()
        self._recent_ids: OrderedDict[str, None] = OrderedDict()
        self._listeners: list[Callable[[], None]] = []
        self._used_at = monotonic()
        self._wanted: set[str] = set()
        """The topics whose routes must stay cached while the feed is idle."""
        self._following: anyio.CancelScope | None = None

    def __len__(self) -> int:
        return len(self._buffer)

    @property
    def has_consumers(self) -> bool:
        return bool(self._listeners)

    @property
    def expired(self) -> bool:
        return not self._listeners and monotonic() - self._used_at > self._expires_s

    def has(self, binding: Binding) -> bool:
        self._used_at = monotonic()
        return binding.topic in self._sources and binding in self._sources[binding.topic].bindings

    def reads(self, topic: str) -> bool:
        return topic in self._sources

    def take(self) -> Envelope | None:
        self._used_at = now = monotonic()
        with suppress(IndexError):
            while True:
                arrived, envelope = self._buffer.popleft()
                if now - arrived <= self._ttl_s:
                    return envelope
        return None

    def put_back(self, envelope: Envelope) -> None:
        envelope["properties"]["delivery_info"]["redelivered"] = True
        self._buffer.appendleft((monotonic(), envelope))
        self._notify()

    def listen(self, on_message: Callable[[], None]) -> None:
        self._listeners.append(on_message)
        self._runtime.soon(self._runtime.spawn, self._follow)

    def unlisten(self, on_message: Callable[[], None]) -> None:
        self._used_at = monotonic()
        self._listeners.remove(on_message)

    def close(self) -> None:
        self._used_at = -inf
        self._runtime.soon(self._runtime.spawn, self._stop)

    async def _stop(self) -> None:
        if self._following is not None:
            self._following.cancel()
        while self._wanted:
            self._mq.instance.routes.unwant(self._wanted.pop())

    def _notify(self) -> None:
        for listener in tuple(self._listeners):
            listener()

    async def bind(self, binding: Binding) -> None:
        """Add a binding, which receives the messages sent from now on."""
        topic = binding.topic
        if topic not in self._sources:
            source = _Source(self._mq.instance.clock.wall_ms())
            await self._topics.ensure(topic)
            if await self._topics.find(topic) is None:  # this account can create it only by sending
                await self._mq.send(topic, _PLACEHOLDER)
            route = await self._mq.instance.routes.route(topic)
            try:
                await self._on_each_queue(route.read_queues, partial(self._start_at_end, source))
            except Denied:
                raise
            except TrimqError as error:
                log.info(
                    "cannot get the end offsets, so the topic will be read from a timestamp",
                    extra={"topic": topic, "error": error},
                )
            self._sources.setdefault(topic, source)
        if topic not in self._wanted:
            self._wanted.add(topic)
            self._mq.instance.routes.want(topic)
        self._sources[topic].bindings = self._sources[topic].bindings | {binding}

    async def _start_at_end(self, source: _Source, queue: Queue) -> None:
        source.offsets[queue] = await BrokerApi(self._mq.instance).end_offset(queue)

    async def _on_each_queue(self, queues: Sequence[Queue], work: Callable[[Queue], Awaitable[None]]) -> None:
        """Call `work` with the queues of the replica groups that are up."""

        async def in_group(group: str) -> None:
            await map_concurrently(work, [queue for queue in queues if queue.group == group], most=32)

        await self._topics.outages.on_each((queue.group for queue in queues), in_group)

    async def unbind(self, binding: Binding) -> None:
        if (source := self._sources.get(binding.topic)) is not None:
            source.bindings = source.bindings - {binding}

    async def fetch(self) -> None:
        """Read the messages stored so far, until the buffer is full."""
        sources = {queue: source for source, queue in self._queues()}

        async def read(queue: Queue) -> None:
            while len(self._buffer) < BUFFER_MAX and await self._pull(sources[queue], queue, 0):
                pass

        await self._on_each_queue(list(sources), read)

    def _queues(self) -> list[tuple[_Source, Queue]]:
        routes = self._mq.instance.routes
        return [
            (source, queue)
            for topic, source in self._sources.items()
            if (route := routes.known(topic)) is not None
            for queue in route.read_queues
        ]

    async def _follow(self) -> None:
        """Read every queue while the feed has a consumer."""
        if self._following is not None and not self._following.cancel_called:
            return
        reading: set[Queue] = set()
        async with anyio.create_task_group() as tasks:
            self._following = tasks.cancel_scope
            while self._listeners or monotonic() - self._used_at < LINGER_S:
                for source, queue in self._queues():
                    if queue not in reading:
                        reading.add(queue)
                        tasks.start_soon(self._follow_queue, source, queue)
                await anyio.sleep(CHECK_S)
            tasks.cancel_scope.cancel()

    async def _follow_queue(self, source: _Source, queue: Queue) -> None:
        instance = self._mq.instance
        backoff, refusals = Backoff(instance.rng, first_s=0.05, most_s=1.0), FailureStreak(instance)
        while True:
            if len(self._buffer) >= BUFFER_MAX or not source.bindings:
                await anyio.sleep(0.02)
                continue
            try:
                await self._pull(source, queue, HOLD_S)
            except TrimqError as error:
                log.log(refusals.level(error), "pull failed", extra={"queue": str(queue), "error": error})
                await anyio.sleep(backoff.next_s())
                await instance.routes.find_leader(queue.group, queue.topic)
            else:
                backoff.reset()
                refusals.reset()

    async def _pull(self, source: _Source, queue: Queue, hold_s: float) -> bool:
        """Pull one batch, and return whether the queue has more."""
        if queue not in source.offsets:  # new or previously unreachable: don't replay its old commands
            start = await BrokerApi(self._mq.instance).offset_at(queue, source.since_ms)
            source.offsets.setdefault(queue, start)
        start = source.offsets[queue]
        batch = await self._reader.read(queue, start, max=256, wait=hold_s, filter=source.filter)
        now, unread = monotonic(), source.offsets[queue]  # a concurrent read may have advanced it
        for message in batch.messages:
            with suppress(BadInput):
                if message.offset >= unread and source.matches(envelope := unpack(message.body)):
                    self._accept(message.id, envelope, now)
        source.offsets[queue] = batch.next_offset if unread == start else max(unread, batch.next_offset)
        if self._buffer:
            self._notify()
        return start != batch.next_offset < batch.end_offset

    def _accept(self, message_id: str, envelope: Envelope, now: float) -> None:
        """Buffer a message, unless it is a copy: a sender that gave up on a slow replica group has tried another."""
        if message_id in self._recent_ids:
            return
        self._recent_ids[message_id] = None
        if len(self._recent_ids) > BUFFER_MAX:
            self._recent_ids.popitem(last=False)
        self._buffer.append((now, envelope))
