"""The control payload of an entry: the ops that change the tables, and their encoding.

A payload is canonical CBOR, `[1, t, [op, ...]]`, and an op is `[code, field, ...]`. `t` is the entry's log time: the
leader's wall clock, but never less than the previous log time. The payload is applied *before* the records of its
entry, so a message and its metadata (its topic, its producer sequence) are stored atomically.

An unknown op is never skipped. The tables are derived from the log, so skipping one op would make two replicas diverge
permanently. `NewerVersion` therefore stops the replica group, and a leader writes only codes at or below the feature
level that all members have announced (`LEVEL_OF`, op 15).

A *membership* entry has a map in place of the list of ops. The consensus layer reads it when it is appended
(`broker.replication.membership`). Only its log time is used here.

**Ops 33, 61 and 62** record which messages pop consumers have leased. Pop assigns messages instead of queues: a
consumer gets the next messages, which are invisible to other consumers until they are acknowledged or their lease
expires. Every such change is in the log before a consumer gets its response (decision 0004), so receipt handles
and acknowledgements are valid under every leader. Times are log times in milliseconds. Queues are identified by topic
id and number, and messages by queue offset. Below level 7, ops 32, 34 and 35 take the place of op 61 (`legacy.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, TypeAlias, get_args

import cbor2

from broker.metadata.accounts import AccountDel, AccountPut, Audited
from broker.metadata.leases import Lease
from broker.metadata.op_fields import (
    I64_MAX,
    ID_MAX,
    QUEUE_MAX,
    Encodable,
    Id,
    Natural,
    QueueNumber,
    Raw,
    Scalar,
    boolean,
    integer,
    scalar,
    text,
    texts,
)
from broker.metadata.queue_mapping import QueueMapping
from broker.metadata.timers import TimerCancel, TimerDone
from broker.metadata.transactions import Half, HalfChecked, HalfEnd

__all__ = [
    "ACCOUNTS_LEVEL",
    "FORMAT",
    "LEVEL_4",
    "LEVEL_5",
    "LEVEL_6",
    "LEVEL_7",
    "LEVEL_8",
    "LEVEL_OF",
    "TRIM_LEVEL",
    "Compacted",
    "CompactedTopicPut",
    "ConfigPut",
    "ControlError",
    "FeatureLevel",
    "GroupDel",
    "GroupPut",
    "InSyncPut",
    "Kept",
    "LeasePut",
    "LocksPut",
    "LogicalTopicPut",
    "MembersPut",
    "NewerVersion",
    "OffsetsPut",
    "Op",
    "OrderTake",
    "OwnRecords",
    "PopCopied",
    "PopDone",
    "PopHide",
    "PopOp",
    "PopTake",
    "ProducerRun",
    "ProducersPut",
    "ProgressDel",
    "ProgressPut",
    "RequestMode",
    "Reset",
    "Scalar",
    "TopicDel",
    "TopicPut",
    "Trim",
    "assemble",
    "decode_payload",
    "encode_op",
    "encode_payload",
    "key_of",
    "log_time_of",
    "queue_of",
    "tid_of",
]


class LeasePut(Encodable, frozen=True):
    """Put messages under a lease, whether or not they had one.

    Without messages, the op only records where the consumer group starts in this queue, or what it skipped.
    """

    code: ClassVar[int] = 61
    gid: Natural
    tid: Natural
    queue: QueueNumber
    next: Natural
    """Everything below this was leased or did not match the filter. 0 if all messages had a lease before."""
    lease: Lease
    offsets: Sequence[Natural]
    """Ascending."""

    def fields(self) -> Sequence[Raw]:
        return [self.gid, self.tid, self.queue, self.next, self.lease.fields(), self.offsets]

    @classmethod
    def grouped(cls, gid: int, key: int, following: int, leases: Mapping[int, Lease]) -> list[LeasePut]:
        """Return one op for each distinct lease, given the leases by offset.

        The op with the lowest offset comes first, so that the committed offset never passes an unfinished message.
        """
        by_lease: dict[Lease, list[int]] = {}
        for offset in sorted(leases):
            by_lease.setdefault(leases[offset], []).append(offset)
        return [cls(gid, tid_of(key), queue_of(key), following, lease, offsets) for lease, offsets in by_lease.items()]


class PopCopied(Encodable, frozen=True):
    """End the leases of messages whose retries or dead letters are in this entry, and remember those deliveries.

    Rows are `(gid, tid, queue, offsets)`.
    """

    code: ClassVar[int] = 62
    rows: Sequence[tuple[Natural, Natural, QueueNumber, Sequence[Natural]]]


class PopTake(Encodable, frozen=True):
    """Make messages invisible until `until_ms`. Everything below `next` was leased or did not match the filter.

    Without messages, the op only records where the consumer group starts in this queue, or what it skipped.
    """

    code: ClassVar[int] = 32
    gid: Natural
    tid: Natural
    queue: QueueNumber
    next: Natural
    pop_ms: Natural
    """With the offset, this is each message's receipt handle."""
    until_ms: Natural
    offsets: Sequence[Natural]
    """Ascending."""


class PopDone(Encodable, frozen=True):
    """End the leases of messages that are finished.

    Rows are `(gid, tid, queue, offsets)`.
    """

    code: ClassVar[int] = 33
    rows: Sequence[tuple[Natural, Natural, QueueNumber, Sequence[Natural]]]


class PopHide(Encodable, frozen=True):
    """Change the pop time and the deadline of a leased message."""

    code: ClassVar[int] = 34
    gid: Natural
    tid: Natural
    queue: QueueNumber
    offset: Natural
    pop_ms: Natural
    until_ms: Natural


class OrderTake(Encodable, frozen=True):
    """Lease the next messages of a queue to an ordered consumer.

    The queue delivers nothing else until they are finished or visible again. Without messages, nothing below `next`
    matched the filter, and the group's offset advances to `next`.
    """

    code: ClassVar[int] = 35
    gid: Natural
    tid: Natural
    queue: QueueNumber
    next: Natural
    pop_ms: Natural
    until_ms: Natural
    attempt: str
    """A consumer that repeats its request with this id gets the same messages again, unless the id is empty."""
    offsets: Sequence[Natural]


class RequestMode(Encodable, frozen=True):
    """Set how a consumer group reads a topic (PULL or POP), for members that let the broker choose."""

    code: ClassVar[int] = 36
    topic: str
    group: str
    mode: str
    share: Natural
    """RocketMQ's popShareQueueNum: the number of neighbours with which a member shares its queues. 0 means all."""


PopOp = LeasePut | PopCopied | PopTake | PopDone | PopHide | OrderTake | RequestMode


FORMAT = 1
_U64_MAX = (1 << 64) - 1


class ControlError(Exception):
    """The payload cannot be applied. The replica group stops, because it cannot interpret its log."""


class NewerVersion(ControlError):
    """The payload was written by a newer version of this program."""


def key_of(tid: int, queue: int) -> int:
    """Return the queue key that indexes and tables use: `tid << 16 | queue`."""
    return tid << 16 | queue


def tid_of(key: int) -> int:
    """Return the topic id of a queue key."""
    return key >> 16


def queue_of(key: int) -> int:
    """Return the queue number of a queue key."""
    return key & QUEUE_MAX


@dataclass(frozen=True, slots=True)
class TopicPut:
    """Create a topic or change its settings. A new topic's `tid` is the highest ever assigned, plus 1."""

    code: ClassVar[int] = 1
    tid: int
    name: str
    read_queues: int
    write_queues: int
    perm: int = 6
    filter_type: int = 0
    """0 for a single tag, 1 for multiple tags."""
    sys_flag: int = 0
    order: bool = False
    attributes: Mapping[str, str] = field(default_factory=dict)

    def fields(self) -> list[Raw]:
        return [
            self.tid,
            self.name,
            self.read_queues,
            self.write_queues,
            self.perm,
            self.filter_type,
            self.sys_flag,
            self.order,
            dict(self.attributes),
        ]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> TopicPut:
        tid, name, read, write, perm, filter_type, sys_flag, order, attributes = raw
        return cls(
            integer(tid, 1, ID_MAX),
            text(name),
            integer(read, 0, QUEUE_MAX + 1),
            integer(write, 0, QUEUE_MAX + 1),
            integer(perm),
            integer(filter_type),
            integer(sys_flag),
            boolean(order),
            texts(attributes),
        )


@dataclass(frozen=True, slots=True)
class LogicalTopicPut(TopicPut):
    """A `TopicPut` with logical queues. The read and write queues are this replica group's physical queues."""

    code: ClassVar[int] = 45
    mapping: QueueMapping = field(kw_only=True)

    def fields(self) -> list[Raw]:
        return [TopicPut.fields(self), self.mapping.fields()]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> LogicalTopicPut:
        topic, mapping = raw
        return cls(*TopicPut.read(topic).fields(), mapping=QueueMapping.read(mapping))


@dataclass(frozen=True, slots=True)
class CompactedTopicPut(TopicPut):
    """A `TopicPut` for a compacted topic. The attribute alone is not enough: early versions stored and ignored it."""

    code: ClassVar[int] = 50

    def fields(self) -> list[Raw]:
        return [TopicPut.fields(self)]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> CompactedTopicPut:
        (topic,) = raw
        return cls(*TopicPut.read(topic).fields())


@dataclass(frozen=True, slots=True)
class Compacted:
    """Replace a queue's records in the offset range [`first`, `end`) with `records`."""

    code: ClassVar[int] = 51
    tid: int
    queue: int
    first: int
    end: int
    records: bytes = field(repr=False)

    def fields(self) -> list[Raw]:
        return [self.tid, self.queue, self.first, self.end, self.records]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> Compacted:
        tid, queue, first, end, records = raw
        if type(records) is not bytes:
            raise ValueError(f"expected the records as bytes, got {records!r:.40}")
        return cls(integer(tid, 1, ID_MAX), integer(queue, 0, QUEUE_MAX), integer(first), integer(end), records)


@dataclass(frozen=True, slots=True)
class Kept(Compacted):
    """The same for a topic that is kept until done. If the queue has no blocks yet, it now starts at `first`."""

    code: ClassVar[int] = 52


class TopicDel(Encodable, frozen=True):
    """Delete a topic with its queues, offsets and locks. A recreated topic gets a new tid."""

    code: ClassVar[int] = 2
    tid: Id


@dataclass(frozen=True, slots=True)
class GroupPut:
    """Create a consumer group or change its settings. Its retry topic is created in the same payload."""

    code: ClassVar[int] = 3
    gid: int
    name: str
    settings: Mapping[str, Scalar] = field(default_factory=dict)

    def fields(self) -> list[Raw]:
        return [self.gid, self.name, dict(self.settings)]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> GroupPut:
        gid, name, settings = raw
        if not isinstance(settings, Mapping):
            raise ValueError(f"expected a map of settings, got {settings!r}")
        return cls(integer(gid, 1, ID_MAX), text(name), {text(k): scalar(v) for k, v in settings.items()})


class GroupDel(Encodable, frozen=True):
    """Delete a consumer group. Without `drop_offsets`, a recreated group gets its offsets back."""

    code: ClassVar[int] = 4
    gid: Id
    drop_offsets: bool = True


class OffsetsPut(Encodable, frozen=True):
    """Commit consumer offsets. Rows are `(gid, tid, queue, offset)`."""

    code: ClassVar[int] = 5
    offsets: Sequence[tuple[Natural, Natural, QueueNumber, Natural]]


class Reset(Encodable, frozen=True):
    """Reset a consumer group's offsets to any value. Rows are `(tid, queue, offset)`."""

    code: ClassVar[int] = 6
    gid: Natural
    offsets: Sequence[tuple[Natural, QueueNumber, Natural]]
    who: str = ""


class ProducerRun(NamedTuple):
    """`size` consecutive sequence numbers of one producer, stored in this entry starting at record `ordinal`."""

    pid: int
    epoch: int
    first: int
    size: int
    floor: int
    ordinal: int


class ProducersPut(Encodable, frozen=True):
    """Producer sequences of the records of this entry."""

    code: ClassVar[int] = 7
    runs: Sequence[ProducerRun]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> ProducersPut:
        (rows,) = raw
        return cls([_run(row) for row in rows])


class OwnRecords(Encodable, frozen=True):
    """The records that the broker wrote itself, as `(first ordinal, count)`. The id window excludes them."""

    code: ClassVar[int] = 8
    ranges: Sequence[tuple[Natural, Natural]]


class MembersPut(Encodable, frozen=True):
    """The members of a consumer group (client ids, sorted)."""

    code: ClassVar[int] = 9
    gid: Natural
    clients: tuple[str, ...]


class LocksPut(Encodable, frozen=True):
    """Set the owner of a consumer group's queues `(tid, queue)`, or free them with "". Renewals are not logged."""

    code: ClassVar[int] = 10
    gid: Natural
    client: str
    queues: Sequence[tuple[Natural, QueueNumber]]


class ProgressPut(Encodable, frozen=True):
    """Store a broker service's progress, such as a delay level's next offset, in one entry with what it delivered."""

    code: ClassVar[int] = 11
    kind: str
    key: int | str
    value: Scalar

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> ProgressPut:
        kind, key, value = raw
        checked = scalar(key)
        if isinstance(checked, bytes):
            raise ValueError("the key must be an integer or a string, got bytes")
        return cls(text(kind), checked, scalar(value))


class ProgressDel(Encodable, frozen=True):
    """Delete a row that op 11 wrote."""

    code: ClassVar[int] = 60
    kind: str
    key: int | str


class ConfigPut(Encodable, frozen=True):
    """Change a setting of the whole replica group. An empty value removes it."""

    code: ClassVar[int] = 12
    key: str
    value: str
    who: str = ""


class InSyncPut(Encodable, frozen=True):
    """In master-slave replication, the replicas that hold every acknowledged entry of `epoch`."""

    code: ClassVar[int] = 14
    epoch: Natural
    replicas: tuple[str, ...]
    required: Natural


class FeatureLevel(Encodable, frozen=True):
    """All members understand ops up to this level."""

    code: ClassVar[int] = 15
    level: Natural


class Trim(Encodable, frozen=True):
    """Delete the messages of a topic's queues before the given offsets. Rows are `(queue, first offset)`."""

    code: ClassVar[int] = 40
    tid: Id
    firsts: Sequence[tuple[QueueNumber, Natural]]


Op: TypeAlias = (
    TopicPut
    | TopicDel
    | GroupPut
    | GroupDel
    | OffsetsPut
    | Reset
    | ProducersPut
    | OwnRecords
    | MembersPut
    | LocksPut
    | ProgressPut
    | ProgressDel
    | ConfigPut
    | InSyncPut
    | FeatureLevel
    | Half
    | HalfEnd
    | HalfChecked
    | TimerDone
    | TimerCancel
    | LeasePut
    | PopCopied
    | PopTake
    | PopDone
    | PopHide
    | OrderTake
    | RequestMode
    | AccountPut
    | AccountDel
    | Audited
    | Trim
    | Compacted
)

_READERS: dict[int, Callable[[Sequence[Raw]], Op]] = {
    op.code: op.read for op in (*get_args(Op), CompactedTopicPut, Kept, LogicalTopicPut)
}

ACCOUNTS_LEVEL = 2
"""The feature level of replica groups with accounts. Set when the first account is created."""
TRIM_LEVEL = 3
"""Set when a topic first gets its own retention limits or logical queues, or is purged."""
LEVEL_4 = 4
"""Set when a feature that needs it is first used. docs/reference/upgrade.md lists them."""
LEVEL_5 = 5
"""Set by the first pop of a logical queue, whose leases an older leader would look up in a physical queue."""
LEVEL_6 = 6
"""Set by the first parent of lite topics, whose waiting messages an older leader would move to a retry topic."""
LEVEL_7 = 7
"""Set as soon as every replica supports it, unless `maxFeatureLevel` holds one of them back."""
LEVEL_8 = 8
"""Likewise."""
LEVEL_OF: Mapping[int, int] = {
    **dict.fromkeys(_READERS, 1),
    **dict.fromkeys((AccountPut.code, AccountDel.code, Audited.code), ACCOUNTS_LEVEL),
    ProgressDel.code: LEVEL_4,
    Trim.code: TRIM_LEVEL,
    **dict.fromkeys((CompactedTopicPut.code, Compacted.code), LEVEL_4),
    LogicalTopicPut.code: TRIM_LEVEL,
    **dict.fromkeys((LeasePut.code, PopCopied.code, Kept.code), LEVEL_7),
}
"""Op code → the lowest feature level at which it may be written."""


def encode_op(op: Op) -> bytes:
    """Encode one op as canonical CBOR, for `assemble`."""
    return cbor2.dumps([op.code, *op.fields()], canonical=True)


def assemble(log_time_ms: int, ops: Sequence[bytes]) -> bytes:
    """Build a payload from encoded ops. Without ops, the payload is empty."""
    if not ops:
        return b""
    return b"".join((b"\x83\x01", cbor2.dumps(log_time_ms), _array_head(len(ops)), *ops))


def encode_payload(log_time_ms: int, ops: Sequence[Op]) -> bytes:
    """Encode `ops` as a payload, in order."""
    return assemble(log_time_ms, [encode_op(op) for op in ops])


def decode_payload(payload: bytes | memoryview) -> tuple[int, list[Op]]:
    """Return the log time and the ops. Raises `NewerVersion` if any is unknown, `ControlError` if malformed."""
    log_time, rows = _open_payload(payload)
    if not isinstance(rows, list):
        raise ControlError("control payload is not [version, time, ops]")
    return log_time, [_decode_op(row) for row in rows]


def log_time_of(payload: bytes | memoryview) -> int:
    """Return the log time of any control payload, including a membership's. Raises like `decode_payload`."""
    return _open_payload(payload)[0]


def _open_payload(payload: bytes | memoryview) -> tuple[int, Raw]:
    try:
        raw = cbor2.loads(payload)
    except Exception as problem:  # any decoder error means that the bytes are not CBOR
        raise ControlError(f"control payload of {len(payload)} bytes is not CBOR: {problem}") from problem
    if not isinstance(raw, list) or len(raw) != 3:
        raise ControlError("control payload is not [version, time, ops]")
    version, log_time, content = raw
    if version != FORMAT:
        raise NewerVersion(
            f"control payload version {version!r} was written by a newer version of trimq; expected {FORMAT}"
        )
    if type(log_time) is not int or log_time < 0:
        raise ControlError("control payload is not [version, time, ops]")
    return log_time, content


def _decode_op(row: Raw) -> Op:
    if not isinstance(row, list) or not row:
        raise ControlError(f"op is not an array: {row!r:.80}")
    reader = _READERS.get(row[0]) if type(row[0]) is int else None
    if reader is None:
        raise NewerVersion(f"op code {row[0]!r:.20} was written by a newer version of trimq")
    try:
        return reader(row[1:])
    except (TypeError, ValueError) as problem:
        raise ControlError(f"op code {row[0]} is malformed: {problem}") from problem


def _array_head(count: int) -> bytes:
    if count < 24:
        return bytes((0x80 | count,))
    if count < 0x100:
        return bytes((0x98, count))
    return b"\x99" + count.to_bytes(2, "big") if count < 0x10000 else b"\x9a" + count.to_bytes(4, "big")


def _run(row: Sequence[Raw]) -> ProducerRun:
    # Hot path: nearly every message from trimq's client has a run, so all fields are checked in one expression.
    run = ProducerRun(*row)
    pid, epoch, first, size, floor, ordinal = run
    if (
        type(pid) is type(epoch) is type(first) is type(size) is type(floor) is type(ordinal) is int
        and 0 <= pid <= _U64_MAX
        and 0 <= epoch <= I64_MAX
        and 0 <= first <= I64_MAX
        and 0 < size <= QUEUE_MAX
        and 0 <= floor <= I64_MAX
        and 0 <= ordinal <= QUEUE_MAX
    ):
        return run
    raise ValueError(f"invalid producer run {list(row)!r:.120}")
