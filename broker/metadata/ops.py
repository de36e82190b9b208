"""The control payload of an entry: the ops that change the tables, and their encoding.

A payload is canonical CBOR, `[1, t, [op, ...]]`, and an op is `[code, field, ...]`. `t` is the log time of the entry:
wall clock of the leader, never less than the log time before it. The payload is applied *before* the records of its
entry, so a message and what belongs to it (its topic, its producer sequence) are one: both or neither.

Promise: an op that this version does not know is never skipped. Tables are functions of the log; skipping one op would
make two replicas differ for ever. `NewerVersion` therefore stops the replica group, and a leader writes a code only at
or below the feature level that all members announced (`LEVEL_OF`, op 15).

A *membership* entry carries a map instead of the list of ops. Consensus reads it when it is appended
(`broker.replication.membership`); here only its log time counts.

**Ops 32 to 36** say which messages pop consumers hold.
Pop hands out messages one by one instead of queues: a consumer that asks gets the next ones, and they are invisible to
others until they are acknowledged or their time is up. All of that is in the log before any consumer is told of it
(docs/decisions/0004), so the handles that consumers hold, and what they acknowledged, are the same under every leader.
Times are milliseconds of the leader's log time. Queues are named by topic id and number, messages by queue offset.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, TypeAlias, get_args

import cbor2

from broker.metadata.accounts import AccountDel, AccountPut, Audited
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
    "LocksPut",
    "LogicalTopicPut",
    "MembersPut",
    "NewerVersion",
    "OffsetsPut",
    "Op",
    "OrderTake",
    "OwnRecords",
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


class PopTake(Encodable, frozen=True):
    """Messages become invisible until `until_ms`; everything below `next` was taken or did not match.

    Without any message it only says where this consumer group begins in this queue, or what it skipped.
    """

    code: ClassVar[int] = 32
    gid: Natural
    tid: Natural
    queue: QueueNumber
    next: Natural
    pop_ms: Natural
    """With the offset this is the handle of each of these messages."""
    until_ms: Natural
    offsets: Sequence[Natural]
    """Ascending."""


class PopDone(Encodable, frozen=True):
    """Messages are acknowledged, or their copies for another attempt are in this entry.

    Rows are `(gid, tid, queue, offsets)`.
    """

    code: ClassVar[int] = 33
    rows: Sequence[tuple[Natural, Natural, QueueNumber, Sequence[Natural]]]


class PopHide(Encodable, frozen=True):
    """A message that was taken stays invisible until another time, under a new handle."""

    code: ClassVar[int] = 34
    gid: Natural
    tid: Natural
    queue: QueueNumber
    offset: Natural
    pop_ms: Natural
    until_ms: Natural


class OrderTake(Encodable, frozen=True):
    """An ordered consumer took the next messages of a queue: it gives no others until these are done or visible again.

    Without any message: everything below `next` did not match, the group's offset moves there.
    """

    code: ClassVar[int] = 35
    gid: Natural
    tid: Natural
    queue: QueueNumber
    next: Natural
    pop_ms: Natural
    until_ms: Natural
    attempt: str
    """A consumer that asks again under this id gets the same messages again; not under ""."""
    offsets: Sequence[Natural]


class RequestMode(Encodable, frozen=True):
    """How the members of a consumer group read a topic, when they leave that to the broker: PULL or POP."""

    code: ClassVar[int] = 36
    topic: str
    group: str
    mode: str
    share: Natural
    """RocketMQ's popShareQueueNum: with how many neighbours a member shares its queues; 0: all with all."""


PopOp = PopTake | PopDone | PopHide | OrderTake | RequestMode


FORMAT = 1
_U64_MAX = (1 << 64) - 1


class ControlError(Exception):
    """The payload cannot be applied. The replica group stops: its log is not understood."""


class NewerVersion(ControlError):
    """The payload was written by a newer version of this program."""


def key_of(tid: int, queue: int) -> int:
    """The queue key that indexes and tables use: `tid << 16 | queue`."""
    return tid << 16 | queue


def tid_of(key: int) -> int:
    """The topic id of a queue key."""
    return key >> 16


def queue_of(key: int) -> int:
    """The queue number of a queue key."""
    return key & QUEUE_MAX


@dataclass(frozen=True, slots=True)
class TopicPut:
    """Create a topic or change its settings. `tid` = highest ever + 1 for a new one."""

    code: ClassVar[int] = 1
    tid: int
    name: str
    read_queues: int
    write_queues: int
    perm: int = 6
    filter_type: int = 0
    """0 single tag, 1 multi tag."""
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
    """The same for a topic with logical queues. Its read and write queues are this group's physical ones."""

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
    """The same for a compacted topic. The attribute alone makes none: early versions stored it without any effect."""

    code: ClassVar[int] = 50

    def fields(self) -> list[Raw]:
        return [TopicPut.fields(self)]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> CompactedTopicPut:
        (topic,) = raw
        return cls(*TopicPut.read(topic).fields())


@dataclass(frozen=True, slots=True)
class Compacted:
    """Of the offsets from `first` to before `end`, a queue has these records and no others."""

    code: ClassVar[int] = 51
    tid: int
    queue: int
    first: int
    """0, or the end of a block."""
    end: int
    records: bytes = field(repr=False)

    def fields(self) -> list[Raw]:
        return [self.tid, self.queue, self.first, self.end, self.records]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> Compacted:
        tid, queue, first, end, records = raw
        if type(records) is not bytes:
            raise ValueError(f"{records!r:.40} are no records")
        return cls(integer(tid, 1, ID_MAX), integer(queue, 0, QUEUE_MAX), integer(first), integer(end), records)


class TopicDel(Encodable, frozen=True):
    """Delete a topic with its queues, offsets and locks. The same name later gets a new tid."""

    code: ClassVar[int] = 2
    tid: Id


@dataclass(frozen=True, slots=True)
class GroupPut:
    """Create a consumer group or change its settings; its retry topic comes in the same payload."""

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
            raise ValueError(f"settings are {settings!r}")
        return cls(integer(gid, 1, ID_MAX), text(name), {text(k): scalar(v) for k, v in settings.items()})


class GroupDel(Encodable, frozen=True):
    """Delete a consumer group; without `drop_offsets` a group of the same name finds its offsets again."""

    code: ClassVar[int] = 4
    gid: Id
    drop_offsets: bool = True


class OffsetsPut(Encodable, frozen=True):
    """Consumer offsets: `(gid, tid, queue, offset)` each."""

    code: ClassVar[int] = 5
    offsets: Sequence[tuple[Natural, Natural, QueueNumber, Natural]]


class Reset(Encodable, frozen=True):
    """An operator sets offsets `(tid, queue, offset)` of a consumer group, to any value."""

    code: ClassVar[int] = 6
    gid: Natural
    offsets: Sequence[tuple[Natural, QueueNumber, Natural]]
    who: str = ""


class ProducerRun(NamedTuple):
    """`size` consecutive sequences of one producer, stored in this entry from record `ordinal` on."""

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
    """Records that the broker appended itself: `(first ordinal, count)`. They are outside the id window."""

    code: ClassVar[int] = 8
    ranges: Sequence[tuple[Natural, Natural]]


class MembersPut(Encodable, frozen=True):
    """The members of a consumer group (client ids, sorted)."""

    code: ClassVar[int] = 9
    gid: Natural
    clients: tuple[str, ...]


class LocksPut(Encodable, frozen=True):
    """Queues `(tid, queue)` of a consumer group change owner; "" frees them. Renewals are not logged."""

    code: ClassVar[int] = 10
    gid: Natural
    client: str
    queues: Sequence[tuple[Natural, QueueNumber]]


class ProgressPut(Encodable, frozen=True):
    """How far a service of the broker is (delay level → next queue offset ...), with what it delivered."""

    code: ClassVar[int] = 11
    kind: str
    key: int | str
    value: Scalar

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> ProgressPut:
        kind, key, value = raw
        checked = scalar(key)
        if isinstance(checked, bytes):
            raise ValueError("the key is bytes")
        return cls(text(kind), checked, scalar(value))


class ProgressDel(Encodable, frozen=True):
    """Forget a row that op 11 wrote."""

    code: ClassVar[int] = 60
    kind: str
    key: int | str


class ConfigPut(Encodable, frozen=True):
    """A setting of the whole replica group; "" as value takes it back."""

    code: ClassVar[int] = 12
    key: str
    value: str
    who: str = ""


class InSyncPut(Encodable, frozen=True):
    """Master-slave: the replicas that hold every acknowledged entry of `epoch`."""

    code: ClassVar[int] = 14
    epoch: Natural
    replicas: tuple[str, ...]
    required: Natural


class FeatureLevel(Encodable, frozen=True):
    """All members understand ops up to this level."""

    code: ClassVar[int] = 15
    level: Natural


class Trim(Encodable, frozen=True):
    """Queues of a topic begin later: `(queue, first offset)` each. The messages before are deleted."""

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
    op.code: op.read for op in (*get_args(Op), CompactedTopicPut, LogicalTopicPut)
}

ACCOUNTS_LEVEL = 2
"""The feature level of groups that have accounts: raised when the first one is made."""
TRIM_LEVEL = 3
"""Raised when a topic first gets a retention of its own or logical queues, or is purged."""
LEVEL_4 = 4
"""Raised when a feature that needs it is first used; docs/upgrade.md lists them."""
LEVEL_5 = 5
"""Raised by the first pop of a logical queue: an older leader would look its leases up in a physical queue."""
LEVEL_6 = 6
"""Raised by the first parent of lite topics: an older leader would move waiting messages to a retry topic."""
LEVEL_OF: Mapping[int, int] = {
    **dict.fromkeys(_READERS, 1),
    **dict.fromkeys((AccountPut.code, AccountDel.code, Audited.code), ACCOUNTS_LEVEL),
    ProgressDel.code: LEVEL_4,
    Trim.code: TRIM_LEVEL,
    **dict.fromkeys((CompactedTopicPut.code, Compacted.code), LEVEL_4),
    LogicalTopicPut.code: TRIM_LEVEL,
}
"""The feature level from which a code may be written."""


def encode_op(op: Op) -> bytes:
    """One op as canonical CBOR, to be put together by `assemble`."""
    return cbor2.dumps([op.code, *op.fields()], canonical=True)


def assemble(log_time_ms: int, ops: Sequence[bytes]) -> bytes:
    """The payload around ops that are encoded already. No ops: no payload."""
    if not ops:
        return b""
    return b"".join((b"\x83\x01", cbor2.dumps(log_time_ms), _array_head(len(ops)), *ops))


def encode_payload(log_time_ms: int, ops: Sequence[Op]) -> bytes:
    """The payload of `ops`, in their order."""
    return assemble(log_time_ms, [encode_op(op) for op in ops])


def decode_payload(payload: bytes | memoryview) -> tuple[int, list[Op]]:
    """Return log time and ops. Raises `NewerVersion` for what is unknown, `ControlError` for what is malformed."""
    log_time, rows = _open_payload(payload)
    if not isinstance(rows, list):
        raise ControlError("control payload is not [version, time, ops]")
    return log_time, [_decode_op(row) for row in rows]


def log_time_of(payload: bytes | memoryview) -> int:
    """The log time of any control payload, a membership's too. Raises as `decode_payload` does."""
    return _open_payload(payload)[0]


def _open_payload(payload: bytes | memoryview) -> tuple[int, Raw]:
    try:
        raw = cbor2.loads(payload)
    except Exception as problem:  # whatever the decoder raises: the bytes are no CBOR
        raise ControlError(f"control payload of {len(payload)} bytes is not CBOR: {problem}") from problem
    if not isinstance(raw, list) or len(raw) != 3:
        raise ControlError("control payload is not [version, time, ops]")
    version, log_time, content = raw
    if version != FORMAT:
        raise NewerVersion(f"control payload version {version!r}: written by a newer version; this one knows {FORMAT}")
    if type(log_time) is not int or log_time < 0:
        raise ControlError("control payload is not [version, time, ops]")
    return log_time, content


def _decode_op(row: Raw) -> Op:
    if not isinstance(row, list) or not row:
        raise ControlError(f"op is not an array: {row!r:.80}")
    reader = _READERS.get(row[0]) if type(row[0]) is int else None
    if reader is None:
        raise NewerVersion(f"op code {row[0]!r:.20}: written by a newer version of this program")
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
    # One for nearly every message of our own clients: checked in one go, and slowly only to name what is wrong.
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
    raise ValueError(f"{list(row)!r:.120} is no producer run")
