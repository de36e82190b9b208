"""Logical queues: chains of physical queues, the older of which may be in other replica groups.

The owner reads those with ordinary client requests that carry `lo=false` and physical queue numbers.
`broker.logical.chain_items` serves them.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.filter.selection import ALL, Selection, SqlFilter
from broker.log.requests import Refused
from broker.metadata.queue_mapping import OPEN, UNDECIDED, ChainItem
from broker.store.message_store import Found
from broker.topics.owners import Owners, succeeded
from broker.topics.queue import LocalQueue, Queue, QueueContext, QueueReader
from trimq.message.names import LOGICAL_GROUP
from trimq.message.record import iter_records, renumbered
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import PullFlag, PullHeader, PullResponse

if TYPE_CHECKING:
    from broker.metadata.topics import LogicalTopic

__all__ = ["ChainedQueue"]

YOUNG_S: Final = 5.0
"""How long another replica group's response to `is_young` is cached."""

REMOTE_RECORD_BYTES = 512
"""The size that a quota assumes for a message which a filter has skipped in another replica group."""


class _Redelivery(NamedTuple):
    group: str
    topic: str


class _RemoteQueue:
    """A sealed physical queue in another replica group."""

    def __init__(self, owners: Owners, topic: str, item: ChainItem) -> None:
        self._owners = owners
        self._topic = topic
        self._item = item
        self._first = 0
        self._young = False
        self._young_until = -1.0

    async def _query(self, code: int, **ext: str) -> Command:
        item = self._item
        ext |= {"topic": self._topic, "queueId": str(item.queue), "generation": str(item.generation), "lo": "false"}
        return succeeded(await self._owners.request(self._topic, item.group, Command(code=code, ext=ext)))

    def bounds(self) -> tuple[int, int]:
        return self._first, self._item.size

    async def fetch(
        self, reader: QueueReader, wanted: Selection, offset: int, count: int, max_bytes: int, *, counted: bool
    ) -> Found:
        return await self._pull(reader, wanted, offset, count, max_bytes)

    async def _pull(
        self, reader: QueueReader, wanted: Selection, offset: int, count: int, max_bytes: int, **ext: str
    ) -> Found:
        item = self._item
        header = PullHeader(
            consumer_group=reader.group,
            topic=self._topic,
            queue_id=item.queue,
            queue_offset=offset,
            max_msg_nums=count,
            max_msg_bytes=max_bytes,
            sys_flag=int(PullFlag.SUBSCRIPTION),
            subscription=wanted.expression,
            expression_type="SQL92" if isinstance(wanted, SqlFilter) else "TAG",
            inspect=True,  # the owner has applied the topic's permissions
        )
        response = await self._query(Code.PULL_MESSAGE, **header.to_ext(), **ext)
        found = PullResponse.from_ext(response.ext)
        if found.max_offset < item.size:
            raise Refused(
                ResponseCode.SERVICE_NOT_AVAILABLE,
                f"{item.group} reports only {found.max_offset} of its {item.size} messages in this queue: try again",
            )
        self._first = found.min_offset
        count = sum(1 for _ in iter_records(response.body))
        skipped = max(0, found.next_begin_offset - max(offset, found.min_offset) - count)
        return Found(found.next_begin_offset, count, [response.body], skipped * REMOTE_RECORD_BYTES)

    async def fetch_stored(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        return await self._pull(_Redelivery(group, self._topic), ALL, offset, count, max_bytes)

    async def fetch_delivered(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        return await self._pull(_Redelivery(group, self._topic), ALL, offset, count, max_bytes, delivered="true")

    async def first_offset(self) -> int:
        self._first = int((await self._query(Code.GET_MIN_OFFSET)).ext["offset"])
        return self._first

    async def offset_at(self, time_ms: int) -> int:
        return int((await self._query(Code.SEARCH_OFFSET_BY_TIMESTAMP, timestamp=str(time_ms))).ext["offset"])

    async def earliest_time(self) -> int:
        return int((await self._query(Code.GET_EARLIEST_MSG_STORETIME)).ext["timestamp"])

    async def latest_time(self) -> int:
        return int((await self._query(Code.GET_MAX_OFFSET)).ext["timestamp"])

    def young(self) -> bool | None:
        return self._young if trio.current_time() < self._young_until else None

    async def is_young(self, group: str) -> bool:
        self._young = (await self._query(Code.QUERY_CONSUMER_OFFSET, consumerGroup=group)).ext["offset"] == "0"
        self._young_until = trio.current_time() + YOUNG_S
        return self._young


class ChainedQueue(Queue):
    """A logical queue that this replica group owns. Each read returns messages from a single physical queue."""

    __slots__ = ("_items", "_mapping", "_owners", "_parts", "_tail", "chain")

    def __init__(self, context: QueueContext, owners: Owners, topic: LogicalTopic, number: int) -> None:
        super().__init__(context, topic, number, LOGICAL_GROUP)
        self.chain = topic.mapping.owned[number]
        self._owners = owners
        self._mapping = topic.mapping
        self._items = self.chain[:-1] if self.chain[-1].start == UNDECIDED else self.chain
        """The mapping items whose logical offsets are decided."""
        self._tail = LocalQueue(context, topic, self.chain[-1].queue)
        self._parts: dict[ChainItem, LocalQueue | _RemoteQueue] = {self.chain[-1]: self._tail}

    def _part(self, item: ChainItem) -> LocalQueue | _RemoteQueue:
        part = self._parts.get(item)
        if part is None:
            if item.group == self._context.broker_name:
                part = LocalQueue(self._context, self.topic, item.queue)
            else:
                part = _RemoteQueue(self._owners, self.topic.name, item)
            self._parts[item] = part
        return part

    def _locate(self, offset: int) -> tuple[ChainItem, int]:
        """Return the item that holds the first message at or after a logical offset, and the physical offset in it."""
        item = self._items[-1]
        if offset < item.start:
            item = next((each for each in self._items if each.size > 0 and offset < each.end), item)
        return item, max(0, offset - item.start)

    def _locate_kept(self, offset: int) -> tuple[ChainItem, int]:
        """Like `_locate`, but skip deleted messages. `bounds` excludes those only in the oldest item."""
        item, physical = self._locate(offset)
        return item, max(physical, self._part(item).bounds()[0])

    def _logical(self, item: ChainItem, found: Found) -> Found:
        parts = [renumbered(b"".join(found.parts), self.number, item.start)] if found.count else []
        return Found(item.start + found.next_offset, found.count, parts, found.skipped_bytes)

    @property
    def has_moved(self) -> bool:
        return self.chain[-1].generation > 0

    @property
    def is_empty_since_move(self) -> bool:
        return len(self.chain) > 1 and not self._tail.bounds()[1]

    def bounds(self) -> tuple[int, int]:
        oldest = self.chain[0]
        first = oldest.start + self._part(oldest).bounds()[0]
        return first, self._mapping.end(self.number, self._tail.bounds()[1])

    def pending_end(self) -> int:
        return self._mapping.end(self.number, self._tail.pending_end())

    def count_from(self, offset: int) -> int:
        start = self.chain[-1].start
        sealed = self._mapping.sealed_after(self.number, max(offset, self.bounds()[0]))
        return sealed + self._tail.count_from(0 if start == UNDECIDED else offset - start)

    def position_of(self, offset: int) -> int:
        item, physical = self._locate(offset)
        return self._tail.position_of(physical) if item.size == OPEN else 0

    @property
    def tail(self) -> LocalQueue:
        return self._tail

    def stored_at(self, offset: int) -> tuple[int, int] | None:
        item, physical = self._locate(offset)
        part = self._part(item)
        return (part.key, physical) if isinstance(part, LocalQueue) else None

    def is_remote(self, offset: int) -> bool:
        return self._locate(offset)[0].group != self._context.broker_name

    def _read(self, reader: QueueReader, wanted: Selection, offset: int, count: int, size: int) -> Found | None:
        item, physical = self._locate_kept(offset)
        part = self._part(item)
        if physical >= part.bounds()[1]:  # only a gap lies between the offset and the end
            return Found(item.start + physical, 0, [])
        if not isinstance(part, LocalQueue):
            return None
        found = part.read(reader, wanted, physical, count, size, counted=False)
        return None if found is None else self._logical(item, found)

    async def _fetch(self, reader: QueueReader, wanted: Selection, offset: int, count: int, size: int) -> Found:
        item, physical = self._locate_kept(offset)
        return self._logical(item, await self._part(item).fetch(reader, wanted, physical, count, size, counted=False))

    async def fetch_stored(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        item, physical = self._locate(offset)
        return self._logical(item, await self._part(item).fetch_stored(group, physical, count, max_bytes))

    async def fetch_delivered(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        item, physical = self._locate(offset)
        return self._logical(item, await self._part(item).fetch_delivered(group, physical, count, max_bytes))

    async def first_item(self, since_ms: int | None = None) -> tuple[ChainItem, int]:
        """Return the item and logical offset of the first retained message, or of the first stored since `since_ms`.

        If there is no such message, return those of the queue's end.
        """
        offset = 0
        for item in self._items:
            offset = item.size
            if item.size == OPEN or item.sealed_ms >= (since_ms or 0):
                part = self._part(item)
                offset = await (part.first_offset() if since_ms is None else part.offset_at(since_ms))
            if offset < item.size:
                break
        return item, item.start + offset

    async def first_offset(self) -> int:
        return (await self.first_item())[1]

    async def offset_at(self, time_ms: int, *, upper: bool = False) -> int:
        if not upper:
            return (await self.first_item(time_ms))[1]
        item, after = await self.first_item(time_ms + 1)
        if after == item.start:
            after = max((each.end for each in self.chain[: self.chain.index(item)] if each.size), default=after)
        return max(after - 1, await self.first_offset())

    async def earliest_time(self) -> int:
        return await self._part((await self.first_item())[0]).earliest_time()

    async def latest_time(self) -> int:
        """Return the newest message's store time, or 0 if there is none or its replica group does not respond."""
        item = next((each for each in reversed(self.chain) if self._part(each).bounds()[1]), self.chain[-1])
        with suppress(Refused):
            return await self._part(item).latest_time()
        return 0

    def young(self) -> bool | None:
        return self._may_be_young() and self._part(self.chain[0]).young()

    async def is_young(self, group: str) -> bool:
        return self._may_be_young() and await self._part(self.chain[0]).is_young(group)

    def _may_be_young(self) -> bool:
        return self.chain[0].start == 0 or self._is_in_new_topic()
