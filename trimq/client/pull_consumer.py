"""The pull consumer: single reads, replays of a topic, and assigned queues with prefetch.

`Replay` and `Following` are plain iterator objects, not async generators, so a loop over them can be abandoned at any
point without cleanup, also under Trio.

A search by key uses the SQL92 filter `KEYS CONTAINS` on brokers that support it, and the client then compares the keys
exactly. Other brokers send every message, and the client does all the filtering.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from typing import Protocol

import anyio
import anyio.abc

from trimq.client.connection import Instance
from trimq.client.encoding import decode_records
from trimq.client.model import EVERYTHING, Batch, Filter, Position, Queue, Received, Sql, Start, Tag, to_ms
from trimq.client.options import PullOptions
from trimq.client.queue_reader import QueueLease, Reader
from trimq.client.read_only import ReadOnly
from trimq.client.requests import ANONYMOUS, BrokerApi, Pulled
from trimq.client.timing import deadline_for, open_background
from trimq.errors import BadRequest, Busy, Disconnected, NoRoute, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.pull import NO_EPOCH
from trimq.wire.reasons import Reason

__all__ = ["Following", "PullConsumer", "Replay", "keyed", "known_queue", "open_pull_consumer"]


log = library_log(__name__)

READ_AHEAD = 256
"""The number of messages that `assign` prefetches per queue."""

PUT_OFF_S = 0.2
"""The delay before repeating a read that a replica has put off."""

FOLLOW_RETRY_S = 1.0
"""The delay before retrying a new queue that could not be assigned."""


class PullConsumer:
    """A consumer that reads the queues and offsets that the application chooses. Use `Client.pull` to open one.

        async with mq.pull() as reader:
            async for message in reader.iterate("orders"):
                print(message.json())

    There are three ways to read:

    - `read(queue, offset)` makes a single request.
    - `iterate(topic)` yields all messages between two points, or continues indefinitely with `follow=True`.
    - `assign` and `poll` prefetch from several queues in the background, like RocketMQ's lite pull consumer.

    Messages are not acknowledged or retried. If the consumer has a consumer group, `commit` and `committed` store and
    read its offsets on the brokers. Nothing is committed automatically.
    """

    def __init__(self, instance: Instance, options: PullOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._options = options
        self._instance = instance
        self._throttled = 0
        """How often a read has waited for the account's read rate."""
        self._api = BrokerApi(instance)
        self._tasks = tasks
        self._readers: dict[Queue, Reader] = {}
        self._positions: dict[Queue, int] = {}
        self._cursors: dict[Queue, dict[int, int]] = {}
        """The offsets at which single reads have ended and not continued yet, each with its epoch."""
        self._ahead = _ReadAhead()
        self._owner = ReadOnly(instance)

    # Single reads

    async def queues(self, topic: str) -> Sequence[Queue]:
        """Return a topic's queues, sorted, from a fresh name server query.

        It omits those of a replica group that is down, with a warning unless the name server is Apache's. To get them
        when it returns, use `follow` instead of `assign`.

        Raises:
            NoRoute: if the topic does not exist, or if this client's sends have just created it in a replica group
                that its route still lacks.
        """
        route = await self._instance.routes.whole(topic)
        if route.down:
            facts = {"topic": topic, "down": ",".join(route.down)}
            log.warning("a replica group is down, so its queues of this topic are omitted", extra=facts)
        return route.read_queues

    async def bounds(self, queue: Queue) -> tuple[int, int]:
        """Return a queue's oldest retained offset, and the offset after its newest message."""
        await self._instance.routes.route(queue.topic)
        return await self._api.first_offset(queue), await self._api.end_offset(queue)

    async def offset_at(self, queue: Queue, when: datetime) -> int:
        """Return the offset of the first message that was stored at or after `when`."""
        await self._instance.routes.route(queue.topic)
        return await self._api.offset_at(queue, to_ms(when))

    async def read(
        self,
        queue: Queue,
        offset: Position,
        *,
        max: int = 32,
        wait: float = 15.0,
        filter: Filter = EVERYTHING,
        replica: str | None = None,
    ) -> Batch:
        """Read a batch of messages from one queue.

            queues = await reader.queues("orders")
            batch = await reader.read(queues[0], trimq.Start.FIRST, max=10, wait=0)
            print(len(batch.messages), "messages; continue at", batch.next_offset)

        An offset outside the queue returns an empty batch, whose `next_offset` is the nearest valid offset. If a trimq
        broker has lost messages that this consumer read, continuing at a `next_offset` leads back to the first of them.

        Args:
            queue: The queue to read.
            offset: An offset, `Start.FIRST`, `Start.LAST` or a time.
            max: The maximum number of messages. A broker may return fewer; RocketMQ returns at most 32.
            wait: The number of seconds to wait if there are no messages (long polling).
            filter: A `Tag` or `Sql` filter.
            replica: The `ip:port` of the replica to read from. Defaults to the leader, or else any replica that
                responds.
        """
        pulled = await self.read_stored(queue, offset, max=max, wait=wait, filter=filter, replica=replica)
        return self._batch_of(pulled, queue, filter)

    async def _read_before(
        self, end: int, queue: Queue, offset: int, *, max: int, filter: Filter = EVERYTHING
    ) -> Batch:
        """Read the next batch of a range that is known to reach to `end`."""
        pulled = await self.read_stored(queue, offset, max=max, wait=0, filter=filter, known_end=end)
        return self._batch_of(pulled, queue, filter)

    def _batch_of(self, pulled: Pulled, queue: Queue, filter: Filter) -> Batch:
        messages: list[Received] = []
        if pulled.code == ResponseCode.SUCCESS:
            messages = decode_records(pulled.body, queue, filter, self._owner)
        return Batch(messages, pulled.next_offset, pulled.first_offset, pulled.end_offset)

    async def read_stored(
        self,
        queue: Queue,
        offset: Position,
        *,
        max: int = 32,
        wait: float = 15.0,
        filter: Filter = EVERYTHING,
        replica: str | None = None,
        uid: int | None = None,
        inspect: bool = False,
        known_end: int = 0,
    ) -> Pulled:
        """Like `read`, but return the records as the broker stores them, for copying.

        `uid` is the `Pulled.uid` of the queue that the offset refers to. Pass 0 to find it out. With `inspect`, a
        trimq broker also serves a queue that is closed to consumers. Below `known_end`, a read is repeated until the
        client's timeout if its broker restarts, or a lagging replica answers it with nothing.
        """
        deadline = deadline_for(self._instance.default_timeout)
        while True:
            try:
                at, pulled = await self._pull(queue, offset, max, wait, filter, replica, uid, inspect)
            except Disconnected:
                if not known_end or anyio.current_time() >= deadline:
                    raise
            else:
                is_put_off = pulled.code == ResponseCode.PULL_RETRY_IMMEDIATELY and pulled.next_offset == at
                if not is_put_off or at >= known_end:
                    return pulled
                if anyio.current_time() >= deadline:
                    raise NoRoute(f"no replica of {queue.group} serves the messages of {queue} now")
            await anyio.sleep(PUT_OFF_S)
            await self._instance.routes.refresh(queue.topic)

    async def _pull(
        self,
        queue: Queue,
        offset: Position,
        count: int,
        wait: float,
        filter: Filter,
        replica: str | None,
        uid: int | None,
        inspect: bool,
    ) -> tuple[int, Pulled]:
        """Return the offset that `offset` stands for, and the response of the first replica that gives one."""
        await self._instance.routes.route(queue.topic)
        at = await self._api.offset_of(queue, offset)
        routes = self._instance.routes
        addresses = [replica] if replica else routes.group(await routes.find_owner(queue)).targets(replicas=True)
        failure: Disconnected | None = None
        cursors = self._cursors.setdefault(queue, {})
        epoch = cursors.get(at, NO_EPOCH) if at == offset else NO_EPOCH
        while addresses:
            try:
                pulled = await self._api.pull(
                    addresses[0],
                    self.group or ANONYMOUS,
                    queue,
                    at,
                    filter,
                    count=count,
                    hold_s=wait,
                    uid=uid,
                    inspect=inspect,
                    epoch=epoch,
                )
            except Disconnected as error:
                failure, addresses = error, addresses[1:]
            except Busy as error:
                if error.reason != Reason.OVER_QUOTA:
                    raise
                self._throttled += 1
                await anyio.sleep(error.retry_after)
            else:
                if at == offset:
                    cursors.pop(at, None)
                cursors[pulled.next_offset] = pulled.epoch
                if len(cursors) > CURSORS_MAX:
                    del cursors[next(iter(cursors))]
                return at, pulled
        raise failure or Disconnected(f"no address is known for replica group {queue.group}")

    # Replay

    def iterate(
        self,
        topic: str,
        *,
        start: Position = Start.FIRST,
        until: datetime | None = None,
        follow: bool = False,
        filter: Filter = EVERYTHING,
        key: str | None = None,
    ) -> AsyncIterator[Received]:
        """Iterate over the messages of a topic.

            async for message in reader.iterate("orders", start=datetime.now(UTC) - timedelta(hours=1)):
                print(message.stored_at, message.json())

        Messages of one replica group come in the order in which it stored them, and replica groups are merged by store
        time.

        Args:
            topic: The topic to read.
            start: Where to start in each queue: an offset, `Start.FIRST`, `Start.LAST` or a time.
            until: Stop at this time. By default, stop at the end that each queue had when the iteration started.
            follow: Keep yielding new messages, also from queues that are added later. There is then no order across
                queues. Fetching stops when this consumer is closed. Cannot be combined with `until`.
            filter: A `Tag` or `Sql` filter.
            key: Yield only messages that have this key. Brokers that support SQL92 filter by it.
        """
        if follow:
            if until is not None:
                raise BadRequest("follow and until cannot be combined")
            consumer = PullConsumer(self._instance, self._options, self._tasks)
            return Following(consumer, self._api, topic, start, filter, key)
        return Replay(self, self._api, topic, start, until, filter, key)

    # Assigned queues

    async def assign(self, queues: Mapping[Queue, Position] | Iterable[Queue], *, filter: Filter = EVERYTHING) -> None:
        """Set the queues that `poll` reads, replacing the previous assignment.

            queues = await reader.queues("orders")
            await reader.assign({queues[0]: trimq.Start.FIRST})

        `queues` can map each queue to its start position. Without a position, a queue that is already assigned
        continues where it is, and a new one starts at the group's committed offset, or else at its first message.
        """
        wanted: dict[Queue, Position | None]
        wanted = dict(queues) if isinstance(queues, Mapping) else dict.fromkeys(queues)
        for queue in [queue for queue in self._readers if queue not in wanted]:
            self._readers.pop(queue).drop()
            self._positions.pop(queue, None)
        for queue, position in wanted.items():
            if queue in self._readers and position is None:
                continue
            await self._instance.routes.route(queue.topic)
            offset = await self._begin(queue, position)
            self._positions[queue] = offset
            if queue in self._readers:
                self._readers[queue].seek(offset)
                continue
            reader = self._readers[queue] = Reader(
                self._instance,
                self._api,
                self.group or ANONYMOUS,
                queue,
                filter,
                offset,
                self._ahead,
                partial(self._moved, queue),
            )
            self._tasks.start_soon(reader.run)

    def _moved(self, queue: Queue) -> None:
        """Update the position after the broker has redirected a reader to another offset."""
        self._positions[queue] = self._readers[queue].position

    async def _begin(self, queue: Queue, position: Position | None) -> int:
        if position is not None:
            return await self._api.offset_of(queue, position)
        committed = (await self._api.group_position(self.group, queue)).offset if self.group else None
        return committed if committed is not None else await self._api.first_offset(queue)

    async def seek(self, queue: Queue, position: Position) -> None:
        """Move the read position of an assigned queue, and discard its prefetched messages."""
        reader = self._reader(queue)
        offset = await self._api.offset_of(queue, position)
        self._positions[queue] = offset
        reader.seek(offset)

    def position(self, queue: Queue) -> int:
        """Return the offset after the last message that `poll` returned from an assigned queue."""
        self._reader(queue)
        return self._positions[queue]

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that `poll` reads."""
        return frozenset(self._readers)

    async def poll(self, *, max: int = 32, wait: float = 15.0) -> list[Received]:
        """Return up to `max` messages from the assigned queues, or an empty list if none arrives in `wait` seconds.

        For example:

            async with mq.pull("audit") as reader:
                await reader.assign(await reader.queues("orders"))
                for message in await reader.poll():
                    print(message.json())
                await reader.commit()
        """
        if not self._readers:
            raise BadRequest("no queue is assigned", advice="call assign() first")
        await anyio.lowlevel.checkpoint()
        if not self._ahead.ready:
            with anyio.move_on_after(wait):
                while not self._ahead.ready:
                    self._ahead.news = anyio.Event()
                    await self._ahead.news.wait()
        batch = [self._ahead.take() for _ in range(min(max, len(self._ahead.ready)))]
        for message in batch:
            self._positions[message.queue] = message.offset + 1
        return batch

    async def follow(self, topic: str, position: Position, *, filter: Filter = EVERYTHING) -> None:
        """Assign all queues of a topic at `position`. Queues that are added later are assigned from their start."""
        routes = self._instance.routes
        routes.want(topic)
        try:
            await self.assign(dict.fromkeys(await self._api.read_queues(topic), position), filter=filter)
        except BaseException:
            routes.unwant(topic)
            raise
        self._tasks.start_soon(self._keep_following, topic, filter)

    async def _keep_following(self, topic: str, filter: Filter) -> None:
        routes = self._instance.routes
        news = anyio.Event()
        stop_watching = routes.watch(lambda changed: news.set() if changed == topic else None)
        try:
            while True:
                route = routes.known(topic)
                new = [queue for queue in (route.read_queues if route else ()) if queue not in self._readers]
                if new:
                    try:
                        await self.assign({**dict.fromkeys(self._readers), **dict.fromkeys(new, 0)}, filter=filter)
                    except TrimqError as error:
                        log.info("cannot assign new queues, retrying", extra={"topic": topic, "error": error})
                        await anyio.sleep(FOLLOW_RETRY_S)
                        continue
                await news.wait()
                news = anyio.Event()
        finally:
            stop_watching()
            routes.unwant(topic)

    def _reader(self, queue: Queue) -> Reader:
        reader = self._readers.get(queue)
        if reader is None:
            raise BadRequest(f"{queue} is not assigned", advice="call assign() first")
        return reader

    # Committed offsets

    async def committed(self, queue: Queue) -> int | None:
        """Return the consumer group's committed offset, or None if it has none.

        The result is never older than that of an earlier call.
        """
        await self._instance.routes.route(queue.topic)
        return await self._api.committed(self._need_group(), queue)

    async def commit(self, offsets: Mapping[Queue, int] | None = None) -> None:
        """Commit offsets for the consumer group, and wait until they are durable.

        `offsets` defaults to the positions that `poll` has reached. An offset lower than the committed one is accepted,
        and rewinds the group. A reset takes precedence over commits until the group has read from its offset.
        """
        group = self._need_group()
        uids = {queue: reader.uid for queue, reader in self._readers.items()} if offsets is None else {}
        for queue, offset in dict(self._positions if offsets is None else offsets).items():
            await self._instance.routes.route(queue.topic)
            await self._api.commit(group, queue, offset, set_back=True, uid=uids.get(queue))

    def _need_group(self) -> str:
        if self.group is None:
            raise BadRequest("this pull consumer has no consumer group", advice='open it with pull(group="...")')
        return self.group


async def known_queue(reader: PullConsumer, queue: Queue) -> Queue:
    """Return `queue`, or raise `NoRoute` if its topic has no such queue or its replica group is down."""
    route = await reader._instance.routes.whole(queue.topic)
    if queue.group in route.down:
        raise group_is_down(queue.group)
    if queue not in route.read_queues:
        raise NoRoute(f"queue {queue} does not exist", advice=f"see trimq topic show {queue.topic}")
    return queue


class _ReadAhead:
    """The `Sink` of a pull consumer's readers, which buffers their messages for `poll`."""

    def __init__(self) -> None:
        self.ready: deque[tuple[QueueLease, Received]] = deque()
        self.news = anyio.Event()

    def capacity(self, reader: Reader) -> int:
        return READ_AHEAD - len(reader.process)

    def has_capacity(self, reader: Reader) -> bool:
        return len(reader.process) * 2 <= READ_AHEAD

    def arrived(self, lease: QueueLease, messages: list[Received]) -> None:
        self.ready.extend((lease, message) for message in messages)
        self.news.set()

    def probed(self) -> None:
        """Do nothing: it holds nothing back."""

    def drop_prefetched(self, readers: Collection[Reader]) -> None:
        for reader in readers:
            unread = {message.offset: len(message.body) for lease, message in self.ready if lease is reader.lease}
            reader.process.rewind(unread)
            self.forgot(reader.lease)

    def forgot(self, lease: QueueLease) -> None:
        self.ready = deque(pair for pair in self.ready if pair[0] is not lease)

    def take(self) -> Received:
        lease, message = self.ready.popleft()
        lease.process.finish(message.offset, len(message.body))
        if self.has_capacity(lease.reader):
            lease.reader.nudge()
        return message


UNACKNOWLEDGED = ReadOnly()


@asynccontextmanager
async def open_pull_consumer(instance: Instance, options: PullOptions) -> AsyncIterator[PullConsumer]:
    """Open a pull consumer for the duration of the block. Nothing is committed on exit."""
    async with open_background() as tasks:
        yield PullConsumer(instance, options, tasks)


CURSORS_MAX = 16
"""For how many interleaved series of single reads in one queue a consumer notices lost messages."""
READ_COUNT = 256
"""The number of messages that a replay requests at a time."""


class _Reading(Protocol):
    """The part of a pull consumer that `Replay` uses."""

    async def queues(self, topic: str) -> Sequence[Queue]: ...

    async def _read_before(self, end: int, queue: Queue, offset: int, *, max: int, filter: Filter = ...) -> Batch: ...


class _Polling(Protocol):
    """The part of a pull consumer that `Following` uses."""

    async def follow(self, topic: str, position: Position, *, filter: Filter = ...) -> None: ...

    async def poll(self, *, max: int = 32, wait: float = 15.0) -> list[Received]: ...


def keyed(wanted: Filter, key: str) -> Sql:
    """Return a SQL92 filter for the messages that match `wanted` and have `key` as a substring of KEYS."""
    condition = f"KEYS CONTAINS {_quoted(key)}"
    if isinstance(wanted, Sql):
        return Sql(f"({wanted.expression}) AND {condition}")
    if wanted.names:
        return Sql(f"TAGS IN ({', '.join(map(_quoted, sorted(wanted.names)))}) AND {condition}")
    return Sql(condition)


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


async def _narrowed(api: BrokerApi, queues: Sequence[Queue], wanted: Filter, key: str | None) -> Filter:
    """Return the filter to read with, which includes the key if all brokers can evaluate that."""
    if key is None:
        return wanted
    narrow = keyed(wanted, key)
    for group, (queue, *_) in api.by_owner(queues).items():
        try:
            await api.check_filter(ANONYMOUS, group, queue.topic, narrow)
        except BadRequest:
            if isinstance(wanted, Tag):
                return wanted
            raise
    return narrow


class Replay(AsyncIterator[Received]):
    """An iterator over the messages between a start and an end, oldest first."""

    def __init__(
        self,
        consumer: _Reading,
        api: BrokerApi,
        topic: str,
        start: Position,
        until: datetime | None,
        wanted: Filter,
        key: str | None = None,
    ) -> None:
        self._consumer = consumer
        self._api = api
        self._topic = topic
        self._start = start
        self._until = until
        self._wanted = wanted
        self._key = key
        self._runs: list[_Run] | None = None
        self._heads: list[tuple[int, int, int, Received]] = []
        """A heap of (store time, position, run, message), with the next message of each queue."""

    async def __anext__(self) -> Received:
        if self._runs is None:
            self._heads.clear()
            runs = await self._open()
            for index, run in enumerate(runs):
                head = await run.next()
                if head is not None:
                    heapq.heappush(self._heads, (head.stored_ms, head.position, index, head))
            self._runs = runs
        if not self._heads:
            raise StopAsyncIteration
        *_, index, message = self._heads[0]
        following = await self._runs[index].next()  # read first, so that cancellation loses no message
        if following is None:
            heapq.heappop(self._heads)
        else:
            heapq.heapreplace(self._heads, (following.stored_ms, following.position, index, following))
        return message

    async def _open(self) -> list[_Run]:
        runs = []
        await self._api.require_all(self._topic)
        queues = await self._consumer.queues(self._topic)
        wanted = await _narrowed(self._api, queues, self._wanted, self._key)
        for queue in queues:
            first = await self._api.offset_of(queue, self._start)
            end = await self._api.end_offset(queue)
            if self._until is not None:
                end = min(end, await self._api.offset_at(queue, to_ms(self._until)))
            runs.append(_Run(self._consumer, queue, first, end, wanted, self._key))
        return runs


class _Run:
    """One queue's range of offsets in a replay."""

    def __init__(
        self, consumer: _Reading, queue: Queue, offset: int, end: int, wanted: Filter, key: str | None
    ) -> None:
        self._consumer = consumer
        self._queue = queue
        self._start = self._offset = offset
        self._end = end
        self._wanted = wanted
        self._key = key
        self._messages: deque[Received] = deque()

    async def next(self) -> Received | None:
        while not self._messages and self._offset < self._end:
            count = min(READ_COUNT, self._end - self._offset)
            batch = await self._consumer._read_before(
                self._end, self._queue, self._offset, max=count, filter=self._wanted
            )
            if batch.next_offset < self._offset and max(batch.next_offset, self._start) < batch.end_offset:
                self._offset = max(batch.next_offset, self._start)  # other messages have replaced lost ones
                continue
            if not batch.messages and batch.next_offset <= self._offset:
                return None  # the remaining messages have expired meanwhile
            self._messages.extend(
                message
                for message in batch.messages
                if message.offset < self._end and (self._key is None or self._key in message.keys)
            )
            self._offset = batch.next_offset
        return self._messages.popleft() if self._messages else None


class Following(AsyncIterator[Received]):
    """An endless iterator over the messages from a start position."""

    def __init__(
        self, consumer: _Polling, api: BrokerApi, topic: str, start: Position, wanted: Filter, key: str | None = None
    ) -> None:
        self._consumer = consumer
        self._api = api
        self._topic = topic
        self._start = start
        self._wanted = wanted
        self._key = key
        self._begun = False
        self._messages: deque[Received] = deque()

    async def __anext__(self) -> Received:
        if not self._begun:
            wanted = await _narrowed(self._api, await self._api.read_queues(self._topic), self._wanted, self._key)
            await self._consumer.follow(self._topic, self._start, filter=wanted)
            self._begun = True
        while not self._messages:
            found = await self._consumer.poll()
            self._messages.extend(message for message in found if self._key is None or self._key in message.keys)
        return self._messages.popleft()
