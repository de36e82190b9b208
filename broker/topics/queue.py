"""A queue as consumers see it: consecutive offsets, wherever the messages are stored.

Every delivery reads through `Queue.read` or `Queue.fetch`, so filters, expiry, extensions and counters apply once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from broker.filter.selection import Selection, Unexpired, accepts
from broker.metadata.ops import key_of
from broker.metadata.row_kinds import EXPIRING_RETRIES, EXPIRING_TOPICS
from broker.store.message_store import Found, NeedDisk
from trimq.message.names import is_retry
from trimq.message.record import age_basis, iter_records, properties_of

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.metadata.state import GroupState
    from broker.metadata.tables import Tables
    from broker.metadata.topics import Topic
    from broker.replication.base import Replicator
    from broker.store.message_store import MessageStore
    from trimq.env import Clock

__all__ = ["YOUNG_BYTES", "LocalQueue", "Queue", "QueueContext", "QueueReader"]

YOUNG_BYTES: Final = 256 << 20
"""The maximum distance from a young queue's first message to the end of the log (see `Queue.young`)."""


class QueueReader(Protocol):
    """A consumer group reading a topic. Retries are read under the name of their original topic."""

    @property
    def group(self) -> str: ...

    @property
    def topic(self) -> str: ...


class ReadCounters(Protocol):
    def add(self, name: str, count: int, topic: str, group: str = "") -> None: ...

    def gave(self, count: int, size: int, topic: str, group: str) -> None: ...


@dataclass(frozen=True, slots=True)
class QueueContext:
    """The parts of a replica that its queues use."""

    broker_name: str
    state: GroupState
    store: MessageStore
    admission: Admission
    replicator: Replicator
    clock: Clock
    counters: ReadCounters
    screen: Callable[[Found, str, str], Found] | None = None
    """Runs the `before_deliver` extensions for a topic and consumer group. Raises `Refused`."""


class Queue(ABC):
    """One queue of one version of a topic.

    Look it up again after an `await`, because a logical queue may have moved. Coroutines raise `OSError` or
    `StoreError` if the disk fails, and `Refused` if a request to another replica group fails.
    """

    __slots__ = ("_context", "broker_name", "key", "number", "topic")

    def __init__(self, context: QueueContext, topic: Topic, number: int, broker_name: str) -> None:
        self._context = context
        self.topic = topic
        self.number = number
        self.key = key_of(topic.tid, number)
        """The key for the queue's consumer offsets, locks and in-flight messages."""
        self.broker_name = broker_name
        """The broker name under which clients address the queue."""

    def believed_ms(self) -> int:
        """Return the time against which to measure a message's age, before giving it up."""
        return self._context.store.ages.now_ms()

    @abstractmethod
    def bounds(self) -> tuple[int, int]:
        """Return the first offset not known to have expired, and the offset after the last committed message."""

    @abstractmethod
    def pending_end(self) -> int:
        """Return the end offset, including uncommitted messages. Raises `NotLeading`."""

    @abstractmethod
    def count_from(self, offset: int) -> int:
        """Return the number of messages from `offset` to the end."""

    @abstractmethod
    def position_of(self, offset: int) -> int:
        """Return the log position of a recent message, or 0 for an older one."""

    @property
    @abstractmethod
    def tail(self) -> LocalQueue:
        """The physical queue that receives new messages."""

    @abstractmethod
    def stored_at(self, offset: int) -> tuple[int, int] | None:
        """Return a message's key and offset in the local index, or None if another replica group stores it."""

    @property
    def has_moved(self) -> bool:
        """Whether the queue came from another replica group, so that the local log has only part of its history."""
        return False

    def is_remote(self, offset: int) -> bool:
        """Return whether a fetch at this offset queries another replica group."""
        return False

    def read(
        self, reader: QueueReader, wanted: Selection, offset: int, count: int, max_bytes: int, *, counted: bool = True
    ) -> Found | None:
        """Read messages for a consumer from memory, or return None if they must be fetched.

        Pass `counted=False` if the caller may not deliver all of them and updates the counters itself. Raises `Refused`
        if an extension rejects the read.
        """
        found = self._read(reader, wanted, offset, count, max_bytes)
        return self._count(reader, found) if counted and found is not None else found

    async def fetch(
        self, reader: QueueReader, wanted: Selection, offset: int, count: int, max_bytes: int, *, counted: bool = True
    ) -> Found:
        """Like `read`, but read from disk or from another replica group if necessary."""
        found = await self._fetch(reader, wanted, offset, count, max_bytes)
        return self._count(reader, found) if counted else found

    def read_unwritten(
        self, reader: QueueReader, wanted: Selection, records: Mapping[int, bytes], offset: int, count: int, size: int
    ) -> Found:
        """Like `read`, from these records of the leader's open batch, up to the first that needs an ordinary read."""
        return Found(offset, 0, [])

    def _count(self, reader: QueueReader, found: Found) -> Found:
        if found.count:
            self._context.counters.gave(found.count, sum(map(len, found.parts)), reader.topic, reader.group)
        return found

    @abstractmethod
    def _read(self, reader: QueueReader, wanted: Selection, offset: int, count: int, size: int) -> Found | None: ...

    @abstractmethod
    async def _fetch(self, reader: QueueReader, wanted: Selection, offset: int, count: int, size: int) -> Found: ...

    @abstractmethod
    async def fetch_stored(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        """Fetch messages without filtering, to copy already delivered ones as retries and dead letters."""

    @abstractmethod
    async def fetch_delivered(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        """Like `fetch_stored`, but also find a deleted message at `offset`, for as long as the log has it."""

    async def time_at(self, group: str, offset: int, now_ms: int | None = None) -> int:
        """Return a message's store time for a consumer group report, or 0 if the message no longer exists."""
        if (stored := self.stored_at(offset)) is not None:
            return await self._context.store.store_time(*stored, now_ms=now_ms)
        found = await self.fetch_stored(group, offset, 1, 1)
        return age_basis(found.parts[0], now_ms) if found.count else 0

    @abstractmethod
    async def first_offset(self) -> int:
        """Return the offset of the oldest retained message, or the end if there is none."""

    @abstractmethod
    async def offset_at(self, time_ms: int, *, upper: bool = False) -> int:
        """Return the first offset stored at or after a time, or the end.

        With `upper`, return the last offset stored at or before that time.
        """

    @abstractmethod
    async def earliest_time(self) -> int:
        """Return the store time of the oldest message, or -1."""

    @abstractmethod
    def young(self) -> bool | None:
        """Return whether a new consumer group starts at the first message by default, or None if `is_young` is needed.

        This is RocketMQ's rule, which ensures that a subscriber to a new topic misses nothing. A queue is young if it
        still starts at offset 0 and that message is near the end of the log. In a topic's first minutes, it stays young
        even if that message is deleted. The result is the same under every leader.

        A retry topic holds the group's own work and is always read in full.
        """

    @abstractmethod
    async def is_young(self, group: str) -> bool:
        """Like `young`, but do I/O if necessary. `group` is a consumer group without an offset in this queue."""

    def _is_in_new_topic(self) -> bool:
        context = self._context
        now_ms = max(context.state.log_time, context.clock.wall_ms())
        position = context.state.new_topics.position(self.topic.tid, now_ms)
        return position is not None and context.replicator.visible() - position <= YOUNG_BYTES


class LocalQueue(Queue):
    """A queue in this replica group's log."""

    __slots__ = ("_first_position", "_index", "_store")

    def __init__(self, context: QueueContext, topic: Topic, number: int) -> None:
        super().__init__(context, topic, number, context.broker_name)
        self._store = context.store
        self._index = context.store.queues
        self._first_position: int | None = None
        """The log position of offset 0, cached after it is read from disk."""

    def bounds(self) -> tuple[int, int]:
        return self._index.first_offset(self.key), self._index.next_offset(self.key)

    def pending_end(self) -> int:
        return self._context.admission.view.next_offset(self.key)

    def count_from(self, offset: int) -> int:
        first, end = self.bounds()
        return max(0, end - max(first, offset))

    def position_of(self, offset: int) -> int:
        return self._store.position_of(self.key, offset)

    @property
    def tail(self) -> LocalQueue:
        return self

    def stored_at(self, offset: int) -> tuple[int, int] | None:
        return self.key, offset

    def _read(self, reader: QueueReader, wanted: Selection, offset: int, count: int, size: int) -> Found | None:
        alive = self._unexpired(reader, wanted)
        found = self._store.get(self.key, offset, count, size, alive.codes, alive.test)
        return None if isinstance(found, NeedDisk) else self.screened(reader, found)

    async def _fetch(self, reader: QueueReader, wanted: Selection, offset: int, count: int, size: int) -> Found:
        alive = self._unexpired(reader, wanted)
        found = await self._store.get_from_disk(self.key, offset, count, size, alive.codes, alive.test)
        return self.screened(reader, found)

    def read_unwritten(
        self, reader: QueueReader, wanted: Selection, records: Mapping[int, bytes], offset: int, count: int, size: int
    ) -> Found:
        if self._context.screen is not None or self._may_expire(self._context.admission.view.tables):
            return Found(offset, 0, [])
        taken: list[bytes] = []
        for record in map(records.get, range(offset, offset + count)):
            if record is None or (taken and len(record) > size) or not accepts(wanted, properties_of(record)):
                break
            taken.append(record)
            size -= len(record)
        return self.screened(reader, Found(offset + len(taken), len(taken), taken))

    def _may_expire(self, tables: Tables) -> bool:
        rows, stored_in = tables.rows, self.topic.name  # a pop reads retries under the name of their original topic
        return bool(rows.single(EXPIRING_RETRIES) and (is_retry(stored_in) or rows.get(EXPIRING_TOPICS, stored_in)))

    def _unexpired(self, reader: QueueReader, wanted: Selection) -> Selection | Unexpired:
        context = self._context
        if self._may_expire(context.state.tables):
            count = partial(context.counters.add, "expired_messages", 1, reader.topic, reader.group)
            return Unexpired(wanted, context.clock.wall_ms, count)
        return wanted

    def screened(self, reader: QueueReader, found: Found) -> Found:
        """Leave out the copies of deleted topics' messages, and what extensions withhold from this reader."""
        if self.topic.holds_copies and self._context.state.topics.deleted:
            found = self._without_orphans(found)
        screen = self._context.screen
        return found if screen is None else screen(found, reader.topic, reader.group)

    def _without_orphans(self, found: Found) -> Found:
        data, is_orphan = b"".join(found.parts), self._context.state.topics.is_orphan
        kept = [data[head.at : head.at + head.size] for head in iter_records(data) if not is_orphan(head)]
        return found if len(kept) == found.count else Found(found.next_offset, len(kept), kept, found.skipped_bytes)

    async def fetch_stored(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        return await self._store.get_from_disk(self.key, offset, count, max_bytes, None)

    async def fetch_delivered(self, group: str, offset: int, count: int, max_bytes: int) -> Found:
        is_deleted = offset < self.bounds()[0]
        may_be_gone = is_deleted or self._index.in_block(self.key, offset)
        if may_be_gone and (record := await self._store.read_trimmed(self.key, offset)) is not None:
            return Found(offset + 1, 1, [record])
        if is_deleted:
            return Found(offset + 1, 0, [])
        return await self.fetch_stored(group, offset, count, max_bytes)

    async def first_offset(self) -> int:
        return self._index.first_offset(self.key)

    async def offset_at(self, time_ms: int, *, upper: bool = False) -> int:
        return await self._store.offset_by_time(self.key, time_ms, upper=upper)

    async def earliest_time(self) -> int:
        return await self._store.earliest_store_time(self.key)

    async def latest_time(self) -> int:
        """Return the store time of the newest message, or 0."""
        first, end = self.bounds()
        return await self._store.store_time(self.key, end - 1) if end > first else 0

    def young(self) -> bool | None:
        if is_retry(self.topic.name):
            return True
        first, end = self.bounds()
        if first > 0 or self._index.first_unit(self.key) > 0:  # expired, purged or compacted
            return self._is_in_new_topic()
        if end == 0:
            return True
        position = self._first_position
        if position is None:
            words = self._index.hot(self.key, 0, 1)
            if words is None:
                return None
            position = words[0]
        return self._context.replicator.visible() - position <= YOUNG_BYTES

    async def is_young(self, group: str) -> bool:
        while (young := self.young()) is None:
            try:
                words = await self._index.units(self.key, 0, 1)
            except LookupError:
                continue  # retention has deleted it, and the next pass sees the new bounds
            if words:
                self._first_position = words[0]
        return young
