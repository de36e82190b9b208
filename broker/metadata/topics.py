"""The topics of one replica group: a function of ops 1, 2, 45 and 50.

A `Topic` is a frozen value, built once per change, that answers what requests need to know about a topic. Names are
looked up as the bytes that records and requests carry, so the hot path decodes nothing. A topic id is never reused: a
recreated topic gets a new id, and with it new queues that start at offset 0.

Records name their topic, so a record alone does not say whether it belongs to the topic that has this name today. The
table remembers the log position at which each name was last deleted: whatever was stored before belongs to a deleted
topic. Only a leader's decisions depend on these positions, never the other tables, so a replica whose snapshot comes
from a version without them still agrees with the others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, ClassVar

from broker.metadata.groups import PRIORITY_FACTOR, GroupInfo
from broker.metadata.ops import CompactedTopicPut, LogicalTopicPut, TopicPut, key_of
from broker.metadata.queue_mapping import QueueMapping, uid_of
from broker.metadata.retention_limits import RetentionLimits
from trimq.message import names, properties
from trimq.message.lite import EXPIRATION
from trimq.message.record import Record, RecordHead
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION

__all__ = ["MESSAGE_TYPE", "MULTI_TAG", "LogicalTopic", "Topic", "Topics", "op_for", "topic_of"]

MULTI_TAG = 1
"""Filter type of a topic whose messages carry several tags."""
MESSAGE_TYPE = "message.type"
"""The attribute that declares which kind of message a topic is for."""

RECENT_MAX = 1_024
"""Changes whose topics are remembered by name."""
DELETED_MAX = 16_384
"""Deleted names without a successor that are remembered; the oldest are forgotten first."""

_WRITE = 2
_RETRY = names.RETRY_PREFIX.encode()
_BY_FIELD_COUNT: Mapping[int, type[TopicPut]] = {1: CompactedTopicPut, 2: LogicalTopicPut}


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic whose queues all belong to this replica group. Built by `topic_of`."""

    op: TopicPut
    """The op that stores it. To change the topic, write a modified copy."""
    tid: int
    name: str
    read_queues: int
    write_queues: int
    perm: int
    filter_type: int
    sys_flag: int
    order: bool
    attributes: Mapping[str, str]
    """Those in effect: early versions stored the policy of compaction without applying it."""
    message_type: str
    """The value of `MESSAGE_TYPE`, or ""."""
    compacted: bool
    prioritised: bool
    """Each queue holds one priority, the last queue the highest."""
    lite: bool
    """It is the parent of lite topics (`broker.queues.lite`)."""
    lite_expiration_ms: int
    """The time without a message after which one of those expires; 0: never."""
    limits: RetentionLimits
    read_count: int
    """The number of readable queues, as clients number them."""
    write_count: int
    """The same for writing."""
    writable_queues: Sequence[int]
    """The numbers of the queues that take new messages in this replica group."""
    holds_copies: bool
    """Its messages are retries of other topics, or wait for them, and end with those (`Topics.is_orphan`)."""
    plain_sends: bool
    """No step of the produce pipeline depends on this topic, so the compiled path may take its sends."""
    renumbers: ClassVar[bool] = False
    """Clients' queue numbers and offsets differ from the stored ones. If not, a send skips `physical` and `located`."""

    @property
    def queue_count(self) -> int:
        """Clients number the queues from 0 to this, exclusive."""
        return max(self.read_count, self.write_count)

    @property
    def in_time_order(self) -> bool:
        """Whether store times rise with the position in the log. Compaction moves older messages forward."""
        return not self.compacted

    def any_queue(self, number: int) -> int:
        """The queue that any number stands for, for a message without a key or a priority."""
        return 0 if self.prioritised else number % max(1, self.write_count)

    def priority_percent(self, group: GroupInfo) -> int:
        """How many of a consumer group's 100 pops take the highest priority first."""
        return int(group.settings.get(PRIORITY_FACTOR, 100)) if self.prioritised else 0

    def queue_uid(self, lineage: int, number: int) -> int:
        """The identity of a queue for clients: it differs in a recreated topic, and in a log of another lineage."""
        return lineage << 31 | self.tid

    def physical(self, number: int) -> int | None:
        """The physical queue that takes the messages of a queue. None: another replica group owns the queue."""
        return number

    def locate(self, physical: int, offset: int) -> tuple[int, int]:
        """The queue number and offset by which clients know a stored message. Offset -1: unknown."""
        return physical, offset

    def located(self, places: Sequence[tuple[int, int, int]]) -> Sequence[tuple[int, int, int]]:
        """`locate` for rows of physical queue, offset and log position."""
        return places

    def end(self, number: int, next_offset: Callable[[int], int]) -> int | None:
        """The end of a queue, given that of each physical queue by key. None: another replica group owns the queue."""
        return next_offset(key_of(self.tid, number))

    def ends(self, next_offset: Callable[[int], int]) -> Iterator[tuple[int, int]]:
        """Key and end of each queue that is here, and of each that has left, as it was then."""
        return ((key, next_offset(key)) for key in self.keys())

    def stored_offsets(self, offsets: dict[int, int], next_offset: Callable[[int], int]) -> dict[int, int]:
        """A consumer group's offsets, by key, as offsets in this replica group's physical queues."""
        return offsets

    def keys(self) -> range:
        """The keys of all physical queues in this replica group."""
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
        """The op that gives it another mapping, and at least so many physical queues."""
        physical = max(physical, self.write_queues)
        return replace(self.op, read_queues=physical, write_queues=physical, mapping=mapping)

    def open_key(self, queue: int) -> int:
        """The key of the physical queue that takes the messages of a logical queue that this group owns."""
        return key_of(self.tid, self.mapping.owned[queue][-1].queue)


def topic_of(op: TopicPut) -> Topic:
    """The topic that an op describes. Never raises: the op may come from the log of any earlier version."""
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
        "holds_copies": names.is_reserved(op.name) or op.name.startswith(names.RETRY_PREFIX),
        "limits": RetentionLimits.stored(op.attributes),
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
    special = compacted or prioritised or names.is_reserved(op.name) or names.is_derived(op.name)
    return Topic(
        op=op,
        prioritised=prioritised,
        read_count=op.read_queues,
        write_count=op.write_queues,
        writable_queues=range(op.write_queues),
        plain_sends=bool(op.perm & _WRITE) and not special,
        **common,
    )


def op_for(known: Topic | None, settings: TopicPut) -> TopicPut:
    """The op that stores these settings for a new or a known topic: its code depends on the topic's kind."""
    values = [getattr(settings, each.name) for each in fields(TopicPut)]
    if isinstance(known, LogicalTopic):
        return LogicalTopicPut(*values, mapping=known.mapping)
    return CompactedTopicPut(*values) if settings.attributes.get(CLEANUP_POLICY) == COMPACTION else settings


class Topics:
    """Every topic, by name and by id."""

    __slots__ = ("_recent", "by_id", "by_name", "changes", "deleted", "highest", "logical")

    def __init__(
        self,
        by_name: MutableMapping[bytes, Topic] | None = None,
        by_id: MutableMapping[int, Topic] | None = None,
        highest: int = 0,
        deleted: MutableMapping[bytes, int] | None = None,
    ) -> None:
        self.by_name: MutableMapping[bytes, Topic] = {} if by_name is None else by_name
        self.by_id: MutableMapping[int, Topic] = {} if by_id is None else by_id
        self.highest = highest
        """The highest topic id ever given; the next one is one more."""
        self.deleted: MutableMapping[bytes, int] = {} if deleted is None else deleted
        """Name → position of the entry that last deleted a topic of that name, oldest first."""
        self.logical: dict[str, LogicalTopic] = {}
        """Those with logical queues; complete in the applied state only."""
        self.changes = 0
        """Counts what was done to topics in this process."""
        self._recent: deque[str] = deque(maxlen=RECENT_MAX)

    def get(self, name: bytes) -> Topic | None:
        return self.by_name.get(name)

    def names(self) -> Iterable[bytes]:
        """Names as the wire carries them, in the order of creation."""
        return self.by_name.keys()

    def all(self) -> Iterable[Topic]:
        return self.by_id.values()

    def deleted_after(self, name: bytes, position: int) -> bool:
        """Whether a topic of this name was deleted after the record at `position` was stored."""
        return position < self.deleted.get(name, 0)

    def is_orphan(self, record: Record | RecordHead) -> bool:
        """Whether a record belongs to a deleted topic: as its message, as one that waits for it, or as a retry."""
        name = record.topic
        if names.is_reserved(name.decode()):
            name = properties.get(record.properties, b"REAL_TOPIC") or name
        origin = properties.get(record.properties, b"RETRY_TOPIC") if name.startswith(_RETRY) else None
        return self.deleted_after(name, record.position) or bool(origin and self.deleted_after(origin, record.position))

    def changed_since(self, changes: int) -> set[str] | None:
        """The topics that changed since `changes` had that value; None when that is not known (any more)."""
        missed = self.changes - changes
        return {self._recent[-1 - each] for each in range(missed)} if missed <= len(self._recent) else None

    def _changed(self, name: str) -> None:
        self.changes += 1
        self._recent.append(name)

    def put(self, op: TopicPut) -> None:
        info = topic_of(op)
        known = self.by_id.get(info.tid)
        if known is not None and known.name != info.name:
            # A topic id means one name for ever: the records of the log rely on it.
            raise ValueError(f"topic id {info.tid} is {known.name!r}, cannot become {info.name!r}")
        self.by_name[info.name.encode()] = info
        self.by_id[info.tid] = info
        if isinstance(info, LogicalTopic):
            self.logical[info.name] = info
        self.highest = max(self.highest, info.tid)
        self._changed(info.name)

    def delete(self, tid: int, position: int = 0) -> Topic | None:
        """Forget a topic, by the entry at `position`. None when there is none: deleting twice is harmless."""
        info = self.by_id.get(tid)
        if info is None:
            return None
        del self.by_id[tid]
        self.logical.pop(info.name, None)
        name = info.name.encode()
        del self.by_name[name]
        self.deleted.pop(name, None)
        self.deleted[name] = position
        self._changed(info.name)
        return info

    def forget_old_deletions(self) -> None:
        """Keep `deleted` bounded. For the applied state."""
        while len(self.deleted) > DELETED_MAX + len(self.by_name):
            del self.deleted[next(name for name in self.deleted if name not in self.by_name)]

    def flat(self) -> dict[str, Any]:
        """A copy that does not change any more, for the snapshot."""
        ops = [topic.op for topic in self.by_id.values()]
        return {"highest": self.highest, "topics": ops, "deleted": list(self.deleted.items())}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {**flat, "topics": [info.fields() for info in flat["topics"]]}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.by_name.clear()
        self.by_id.clear()
        self.logical.clear()
        self.highest = 0
        for row in data["topics"]:
            self.put(_BY_FIELD_COUNT.get(len(row), TopicPut).read(row))
        self.highest = data["highest"]
        self.deleted.clear()
        self.deleted.update(data.get("deleted", ()))
        self.changes += 1
        self._recent.clear()
