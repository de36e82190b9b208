"""The topics of one replica group, derived from ops 1, 2, 45 and 50.

A `Topic` is a frozen value, built once per change, with everything that requests need to know about a topic. Names are
looked up as the bytes that records and requests contain, so the hot path decodes nothing. A topic id is never reused: a
recreated topic gets a new id, and new queues that start at offset 0.

Records contain only their topic's name, so a record alone does not show whether it belongs to the current topic of that
name. The table stores the log position at which each name was last deleted, and any record before that belongs to a
deleted topic. Only a leader's decisions depend on these positions, never the other tables. So a replica whose snapshot
comes from a version without them still agrees with the others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, fields, replace
from enum import IntEnum
from itertools import islice
from typing import Any, ClassVar

from broker.index import Index
from broker.metadata.groups import PRIORITY_FACTOR, GroupInfo
from broker.metadata.ops import CompactedTopicPut, LogicalTopicPut, TopicPut, key_of
from broker.metadata.queue_mapping import QueueMapping, uid_of
from broker.metadata.retention_limits import RetentionLimits
from broker.metadata.snapshot_encoding import Rows
from trimq.message import names, properties
from trimq.message.lite import EXPIRATION
from trimq.message.permissions import PERM_WRITE
from trimq.message.record import Record, RecordHead
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, KEEP_FOR_GROUP, KEEP_UNTIL_DONE, STRICT_ORDER
from trimq.wire.sorted_names import SortedNames

__all__ = [
    "MESSAGE_TYPE",
    "MULTI_TAG",
    "LogicalTopic",
    "Origin",
    "Topic",
    "Topics",
    "op_for",
    "retried_topic",
    "topic_of",
]

MULTI_TAG = 1
"""Filter type of a topic whose messages carry several tags."""
MESSAGE_TYPE = "message.type"
"""The attribute that declares which kind of message a topic is for."""

RECENT_MAX = 16_384
"""The number of recent changes for which the topic's name is kept."""
RECENT_MIN = 1_024
"""Few topics need no more than this, because rereading them all is as cheap."""
DELETED_MAX = 16_384
"""The limit on remembered names that were deleted and not recreated. The oldest are dropped first."""

_RETRY = names.RETRY_PREFIX.encode()
_BY_FIELD_COUNT: Mapping[int, type[TopicPut]] = {1: CompactedTopicPut, 2: LogicalTopicPut}


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic whose queues all belong to this replica group. Built by `topic_of`."""

    op: TopicPut
    """The op that stores this topic. To change the topic, write a modified copy."""
    tid: int
    name: str
    read_queues: int
    write_queues: int
    perm: int
    filter_type: int
    sys_flag: int
    order: bool
    attributes: Mapping[str, str]
    """The attributes in effect. Early versions stored the compaction policy without applying it."""
    message_type: str
    """The value of `MESSAGE_TYPE`, or ""."""
    compacted: bool
    prioritised: bool
    """Each queue holds one priority, the last queue the highest."""
    lite: bool
    """Whether it is the parent of lite topics (`broker.consuming.lite.backlog`)."""
    lite_expiration_ms: int
    """The idle time after which a lite topic expires. 0 means never."""
    limits: RetentionLimits
    is_kept: bool
    """Whether its messages are kept until done (`broker.consuming.backlog.unfinished`)."""
    is_strict: bool
    """Whether it keeps strict order. Only then can its keys be paused (`broker.topics.key_moves`)."""
    read_count: int
    """The number of readable queues, as clients number them."""
    write_count: int
    """The number of writable queues, as clients number them."""
    writable_queues: Sequence[int]
    """The numbers of the queues that accept new messages in this replica group."""
    holds_copies: bool
    """Whether it holds retries or pending messages of other topics, which are deleted with those (`Topics.is_orphan`).
    """
    plain_sends: bool
    """Whether no step of the produce pipeline depends on this topic, so that the compiled path may handle its sends."""
    renumbers: ClassVar[bool] = False
    """Whether clients' queue numbers and offsets differ from the stored ones. If not, sends skip `physical`, `located`.
    """

    @property
    def queue_count(self) -> int:
        """The number of queues that clients see."""
        return max(self.read_count, self.write_count)

    @property
    def in_time_order(self) -> bool:
        """Whether store times increase with log position. Compaction rewrites older messages at later positions."""
        return not self.compacted

    @property
    def deletes_oldest_first(self) -> bool:
        """Whether every message from a queue's first offset on is still stored. Compaction leaves gaps."""
        return not self.compacted

    def any_queue(self, number: int) -> int:
        """Map an arbitrary number to a queue, for a message without a key or a priority."""
        return 0 if self.prioritised else number % max(1, self.write_count)

    def priority_percent(self, group: GroupInfo) -> int:
        """Return the percentage of a consumer group's pops that take the highest priority first."""
        return int(group.settings.get(PRIORITY_FACTOR, 100)) if self.prioritised else 0

    def queue_uid(self, lineage: int, number: int) -> int:
        """Return a queue's identity for clients. It differs in a recreated topic, and in a log of another lineage."""
        return lineage << 31 | self.tid

    def physical(self, number: int) -> int | None:
        """Return the physical queue that stores a queue's new messages, or None if another replica group owns it."""
        return number

    def locate(self, physical: int, offset: int) -> tuple[int, int]:
        """Return the queue number and offset that clients see for a stored message. The offset is -1 if unknown."""
        return physical, offset

    def located(self, places: Sequence[tuple[int, int, int]]) -> Sequence[tuple[int, int, int]]:
        """Apply `locate` to rows of (physical queue, offset, log position)."""
        return places

    def end(self, number: int, next_offset: Callable[[int], int]) -> int | None:
        """Return a queue's end offset, or None if another replica group owns it.

        `next_offset` returns the end of a physical queue by key.
        """
        return next_offset(key_of(self.tid, number))

    def ends(self, next_offset: Callable[[int], int]) -> Iterator[tuple[int, int]]:
        """Yield the key and end of each queue. For a queue that has moved away, this is its end at the time."""
        return ((key, next_offset(key)) for key in self.keys())

    def stored_offsets(self, offsets: dict[int, int], next_offset: Callable[[int], int]) -> dict[int, int]:
        """Translate a consumer group's offsets, by key, to offsets in this replica group's physical queues."""
        return offsets

    def keys(self) -> range:
        """Return the keys of all physical queues in this replica group."""
        first = key_of(self.tid, 0)
        return range(first, first + max(self.read_queues, self.write_queues))


@dataclass(frozen=True, slots=True)
class LogicalTopic(Topic):
    """A topic with logical queues. `read_queues` and `write_queues` count this replica group's physical ones."""

    op: LogicalTopicPut
    mapping: QueueMapping
    renumbers: ClassVar[bool] = True

    def queue_uid(self, lineage: int, number: int) -> int:
        return uid_of(self.mapping.chains[number]) or Topic.queue_uid(self, lineage, number)

    def physical(self, number: int) -> int | None:
        chain = self.mapping.owned.get(number)
        return None if chain is None else chain[-1].queue

    def locate(self, physical: int, offset: int) -> tuple[int, int]:
        found = self.mapping.items.get(physical)
        if found is None:
            return -1, -1
        number, item = found
        return number, item.start + offset if min(item.start, offset) >= 0 else -1

    def located(self, places: Sequence[tuple[int, int, int]]) -> Sequence[tuple[int, int, int]]:
        return [(*self.locate(physical, offset), position) for physical, offset, position in places]

    def end(self, number: int, next_offset: Callable[[int], int]) -> int | None:
        return self.mapping.end(number, next_offset(self.open_key(number))) if number in self.mapping.owned else None

    def ends(self, next_offset: Callable[[int], int]) -> Iterator[tuple[int, int]]:
        for number, chain in self.mapping.chains.items():
            end = self.end(number, next_offset)
            if end is None:
                end = chain[-2].end if len(chain) > 1 else chain[-1].start
            yield key_of(self.tid, number), end

    def stored_offsets(self, offsets: dict[int, int], next_offset: Callable[[int], int]) -> dict[int, int]:
        found: dict[int, int] = {}
        for physical, (number, item) in self.mapping.items.items():
            key = key_of(self.tid, physical)
            within = offsets.get(key_of(self.tid, number), 0) - item.start if item.start >= 0 else 0
            found[key] = min(max(0, within), next_offset(key))
        return found

    def changed(self, mapping: QueueMapping, physical: int = 0) -> LogicalTopicPut:
        """Return the op that replaces the queue mapping, and raises the physical queue count to at least `physical`."""
        physical = max(physical, self.write_queues)
        return replace(self.op, read_queues=physical, write_queues=physical, mapping=mapping)

    def open_key(self, queue: int) -> int:
        """Return the key of the open physical queue of a logical queue that this replica group owns."""
        return key_of(self.tid, self.mapping.owned[queue][-1].queue)


def topic_of(op: TopicPut) -> Topic:
    """Return the topic that an op describes. Never raises, because any earlier version may have written the op."""
    message_type = op.attributes.get(MESSAGE_TYPE, "")
    compacted = isinstance(op, CompactedTopicPut)
    attributes, minutes = op.attributes, op.attributes.get(EXPIRATION, "")
    if attributes.get(CLEANUP_POLICY) == COMPACTION and not compacted:
        attributes = {**attributes, CLEANUP_POLICY: "DELETE"}
    common: dict[str, Any] = {  # Any: the fields of `Topic`
        "tid": op.tid,
        "name": op.name,
        "read_queues": op.read_queues,
        "write_queues": op.write_queues,
        "perm": op.perm,
        "filter_type": op.filter_type,
        "sys_flag": op.sys_flag,
        "order": op.order,
        "attributes": attributes,
        "message_type": message_type,
        "compacted": compacted,
        "lite": message_type == "LITE" and type(op) is TopicPut,
        "lite_expiration_ms": int(minutes) * 60_000 if minutes.isdecimal() and len(minutes) < 9 else 0,
        "holds_copies": names.is_reserved(op.name) or names.is_retry(op.name),
        "limits": RetentionLimits.stored(op.attributes),
        "is_kept": attributes.get(KEEP_UNTIL_DONE) == "true",
        "is_strict": attributes.get(STRICT_ORDER) == "true",
    }
    if isinstance(op, LogicalTopicPut):
        return LogicalTopic(
            op=op,
            mapping=op.mapping,
            prioritised=False,
            read_count=op.mapping.total,
            write_count=op.mapping.total,
            writable_queues=tuple(op.mapping.owned),
            plain_sends=False,
            **common,
        )
    prioritised = message_type == "PRIORITY"
    special = compacted or prioritised or common["lite"] or names.is_reserved(op.name) or names.is_derived(op.name)
    return Topic(
        op=op,
        prioritised=prioritised,
        read_count=op.read_queues,
        write_count=op.write_queues,
        writable_queues=range(op.write_queues),
        plain_sends=bool(op.perm & PERM_WRITE) and not special,
        **common,
    )


def op_for(known: Topic | None, settings: TopicPut) -> TopicPut:
    """Return the op that stores these settings for a new or existing topic. Its code depends on the topic's kind."""
    values = [getattr(settings, each.name) for each in fields(TopicPut)]
    if isinstance(known, LogicalTopic):
        return LogicalTopicPut(*values, mapping=known.mapping)
    return CompactedTopicPut(*values) if settings.attributes.get(CLEANUP_POLICY) == COMPACTION else settings


def retried_topic(record: Record | RecordHead) -> bytes:
    """Return the topic with which a retry is deleted, or b"" for a dead letter or its retry, which outlive theirs."""
    raw = record.properties
    if properties.get(raw, properties.DLQ_REASON.encode()) or properties.get(raw, properties.RETRIED_DLQ.encode()):
        return b""
    return properties.get(raw, b"RETRY_TOPIC") or b""


def _outer_parts(name: str) -> Sequence[str]:
    """Return a retry topic's group and topic. If its name is ambiguous, return the first and the last word instead."""
    if not names.is_retry(name):
        return ()
    group, topic = names.split_retry(name)
    parts = [group, topic] if topic else group.split("_")
    return parts[0], parts[-1]


class Origin(IntEnum):
    """What has created a topic without the directory's home."""

    SEND = 1
    TOOL = 2


class Topics:
    """Every topic, by name and by id."""

    __slots__ = (
        "_base",
        "_floors",
        "_forgotten",
        "_kept_for",
        "_recent",
        "_retries",
        "by_id",
        "by_name",
        "changes",
        "deleted",
        "highest",
        "kept",
        "last_deleted",
        "logical",
        "sorted_names",
        "spreading",
    )

    def __init__(
        self,
        by_name: MutableMapping[bytes, Topic] | None = None,
        by_id: MutableMapping[int, Topic] | None = None,
        highest: int = 0,
        deleted: MutableMapping[bytes, int] | None = None,
        base: Topics | None = None,
    ) -> None:
        """In the leader's view, the mappings are overlays of those of `base`."""
        self._base = base
        self._retries: Index[str, str] = Index()
        """The names of the retry topics, by `_outer_parts`."""
        self.by_name: MutableMapping[bytes, Topic] = {} if by_name is None else by_name
        self.by_id: MutableMapping[int, Topic] = {} if by_id is None else by_id
        self.highest = highest
        """The highest topic id ever assigned."""
        self.deleted: MutableMapping[bytes, int] = {} if deleted is None else deleted
        """Name → position of the entry that last deleted a topic of that name, oldest first."""
        self.last_deleted = 0
        """The newest of those positions. Only for the applied state."""
        self._forgotten = 0
        """The position of the newest deletion that `deleted` has dropped. Only for the applied state."""
        self._floors: dict[bytes, int] = {}
        """For each topic, the value of `_forgotten` at its creation, if any. Older records are a predecessor's."""
        self.logical: dict[str, LogicalTopic] = {}
        """The topics with logical queues. Complete only in the applied state."""
        self.kept: dict[str, Topic] = {}
        """The same for the topics that are kept until done."""
        self._kept_for: Index[str, str] = Index()
        """Their names, by the consumer group that they expect."""
        self.sorted_names = SortedNames()
        """Only for the applied state."""
        self.spreading: dict[str, Origin] = {} if base is None else base.spreading
        """The new topics that the other replica groups are to get, until the directory has recorded them."""
        self.changes = 0
        """The number of topic changes in this process."""
        self._recent: deque[str] = deque(maxlen=RECENT_MAX)

    def get(self, name: bytes) -> Topic | None:
        return self.by_name.get(name)

    def names(self) -> Iterable[bytes]:
        """Return the names as bytes, in order of creation."""
        return self.by_name.keys()

    def all(self) -> Iterable[Topic]:
        return self.by_id.values()

    def retries_naming(self, owner: str) -> list[Topic]:
        """Return the retry topics whose names may refer to a consumer group or topic, sorted by id."""
        words, prefix = owner.split("_"), names.retry_topic(owner)
        indexes = [self._retries] if self._base is None else [self._base._retries, self._retries]
        near = {name for index in indexes for part in {owner, words[0], words[-1]} for name in index.get(part)}
        found = [self.get(name.encode()) for name in near if name.startswith(prefix) or name.endswith(owner)]
        return sorted(filter(None, found), key=lambda topic: topic.tid)

    def after(self, name: str | None) -> Iterator[Topic]:
        """Yield the applied topics after a name, or all, in order of their names. The table may change meanwhile."""
        return filter(None, (self.get(later.encode()) for later in self.sorted_names.after(name or "")))

    def deleted_after(self, name: bytes, position: int) -> bool:
        """Return whether a topic of this name was deleted after the record at `position` was stored."""
        return position < self.deleted.get(name, 0)

    def is_orphan(self, record: Record | RecordHead) -> bool:
        """Return whether a record is a message, a pending message or a retry of a deleted topic."""
        name = record.topic
        if names.is_reserved(name.decode()):
            name = properties.get(record.properties, b"REAL_TOPIC") or name
        if self.deleted_after(name, record.position) or record.position < self._created_after(name):
            return True
        origin = retried_topic(record) if name.startswith(_RETRY) else None
        return bool(origin and self.deleted_after(origin, record.position))

    def _created_after(self, name: bytes) -> int:
        applied = self._base or self
        if name in applied.by_name:
            return applied._floors.get(name, 0)
        return applied._forgotten if name in self.by_name else 0

    def changed_since(self, changes: int) -> set[str] | None:
        """Return the topics that changed since the counter had the value `changes`, or None if that is unknown."""
        missed = self.changes - changes
        return set(islice(reversed(self._recent), missed)) if missed <= len(self._recent) else None

    def touch(self, name: str) -> None:
        """Count a topic as changed."""
        self.changes += 1
        self._recent.append(name)
        if len(self._recent) > RECENT_MIN + 2 * len(self.by_id):
            self._recent.popleft()

    def put(self, op: TopicPut) -> None:
        info = topic_of(op)
        known = self.by_id.get(info.tid)
        if known is not None and known.name != info.name:
            # A topic id never changes its name. The records in the log depend on that.
            raise ValueError(f"topic id {info.tid} belongs to {known.name!r} and cannot be assigned to {info.name!r}")
        if self._base is None and info.name.encode() not in self.by_name:
            self.sorted_names.add(info.name)
            if self._forgotten:
                self._floors[info.name.encode()] = self._forgotten
        self.by_name[info.name.encode()] = info
        self.by_id[info.tid] = info
        for part in _outer_parts(info.name):
            self._retries.add(part, info.name)
        if isinstance(info, LogicalTopic):
            self.logical[info.name] = info
        self._stop_keeping(info.name)
        if info.is_kept:
            self.kept[info.name] = info
            self._kept_for.add(info.attributes.get(KEEP_FOR_GROUP, ""), info.name)
        self.highest = max(self.highest, info.tid)
        self.touch(info.name)

    def _stop_keeping(self, name: str) -> None:
        if (kept := self.kept.pop(name, None)) is not None:
            self._kept_for.discard(kept.attributes.get(KEEP_FOR_GROUP, ""), name)

    def kept_for(self, group: str) -> list[Topic]:
        """Return the topics that are kept for a consumer group, even if it has not subscribed to them yet."""
        return [self.kept[name] for name in self._kept_for.get(group)]

    def delete(self, tid: int, position: int = 0) -> Topic | None:
        """Delete a topic by the entry at `position`. Return it, or None if it does not exist, which is harmless."""
        info = self.by_id.get(tid)
        if info is None:
            return None
        del self.by_id[tid]
        self.logical.pop(info.name, None)
        self._stop_keeping(info.name)
        name = info.name.encode()
        del self.by_name[name]
        if self._base is None:
            self.sorted_names.remove(info.name)
            self._floors.pop(name, None)
        self.deleted.pop(name, None)
        self.deleted[name] = self.last_deleted = position
        for part in _outer_parts(info.name):
            self._retries.discard(part, info.name)
        self.touch(info.name)
        return info

    def forget_old_deletions(self) -> None:
        """Keep `deleted` bounded. Only for the applied state."""
        while len(self.deleted) > DELETED_MAX + len(self.by_name):
            oldest = next(name for name in self.deleted if name not in self.by_name)
            self._forgotten = max(self._forgotten, self.deleted.pop(oldest))

    def flat(self) -> dict[str, Any]:
        """Return an independent copy for a snapshot."""
        flat = {"highest": self.highest, "topics": list(self.by_id.values()), "deleted": dict(self.deleted)}
        return {**flat, "forgotten": self._forgotten, "floors": dict(self._floors)} if self._forgotten else flat

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        topics = Rows(topic.op.fields() for topic in flat["topics"])
        return {**flat, "topics": topics, "deleted": Rows(flat["deleted"].items())}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.by_name.clear()
        self.by_id.clear()
        self.logical.clear()
        self.kept.clear()
        self._kept_for.clear()
        self.sorted_names.clear()
        self._retries.clear()
        self.highest = self._forgotten = 0
        for row in data["topics"]:
            self.put(_BY_FIELD_COUNT.get(len(row), TopicPut).read(row))
        self.highest = data["highest"]
        self.deleted.clear()
        self.deleted.update(data.get("deleted", ()))
        self._forgotten, self._floors = data.get("forgotten", 0), dict(data.get("floors", ()))
        self.last_deleted = max(self.deleted.values(), default=0)
        self.changes += 1
        self._recent.clear()
