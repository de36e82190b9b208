"""Every kind of row (`rows.py`).

Replicas must agree on who owns a row, so the list is fixed here and does not depend on what else was imported. Names,
keys, values and owners are a stored format: a new kind with an owner may be written only at a feature level whose every
release lists it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import cbor2

from broker.metadata.catalog_versions import FORGOTTEN_UNTIL, VERSIONS
from broker.metadata.charges import CHARGES
from broker.metadata.directory import HEADER, OWNER, RECORDS, UNRECORDED, Share
from broker.metadata.holds import HOLDS
from broker.metadata.idempotency import KEY_TIME, KEYS, KEYS_ADOPTED, PLACEMENTS
from broker.metadata.member_filters import MEMBER_FILTERS
from broker.metadata.ops import Scalar
from broker.metadata.progress import Key, Owner
from broker.metadata.rows import FLAG, NUMBER, Codec, Part, RowKind, SingleRow, as_bytes, packed
from broker.metadata.skips import SKIPS
from broker.metadata.subscriptions import SUBSCRIPTIONS
from trimq.message.names import RETRY_PREFIX
from trimq.wire.body.history import SavepointRow

__all__ = [
    "ADOPTED_KEY_RULE",
    "CATALOG_STATE",
    "CLOCK_SHIFT",
    "DELAY_OFFSETS",
    "DELETED_TASKS",
    "DELETED_TOPICS",
    "DOUBTED_FOR",
    "EPOCHS",
    "EXPIRING_RETRIES",
    "EXPIRING_TOPICS",
    "FAILOVERS",
    "HIGHEST_OLD_TOPIC",
    "ITEMS_RELEASED",
    "KINDS",
    "KINDS_ELSEWHERE",
    "LAST_RESET",
    "LITE_DELETED",
    "LITE_FAILURES",
    "LITE_SILENCE",
    "LITE_SUBSCRIPTIONS",
    "LOCK_SILENCE",
    "LOST_TAIL",
    "MEMBER_SILENCE",
    "OTHER_GROUPS",
    "PAUSED_UNTIL",
    "RECOVERED_TO",
    "REDRIVEN",
    "RESOLVED_FOR",
    "REWOUND",
    "REWOUND_FOR",
    "SAVEPOINTS",
    "SAVEPOINT_ENDS",
    "SCHEDULES",
    "SCHEDULES_DUE",
    "SCHEDULE_CLAIMS",
    "SENT_BACK",
    "SINGLE_ROWS",
    "SURVIVED_TO",
    "TRIMMED",
    "WRITABLE_UNTIL",
    "CatalogState",
    "Claim",
    "ClockShift",
    "CronSchedule",
    "owners_of",
]

# --- topics

WRITABLE_UNTIL: Final = RowKind[int, int]("writable until", (Part.TOPIC,), NUMBER)
"""The log time until which a topic that has lost its write permission still accepts sends."""
PAUSED_UNTIL: Final = RowKind[int, int]("paused until", (Part.TOPIC,), NUMBER)
"""The log time until which a strict topic's keyed sends must wait, because its queues change."""
ITEMS_RELEASED: Final = RowKind[int, int]("items released", (Part.TOPIC,), NUMBER)
"""The sum of a logical topic's generations here, when a drain found that no owner referred to this replica group."""

HIGHEST_OLD_TOPIC: Final = SingleRow("key rule", "highest", NUMBER)
"""The highest topic id assigned by a version that placed message groups by CRC-32."""
ADOPTED_KEY_RULE: Final = RowKind[int, bool]("key rule", (Part.TOPIC,), FLAG)
"""The topics of those versions that have adopted the current rule."""

EXPIRING_TOPICS: Final = RowKind[str, bool]("expiring", (Part.TOPIC_NAME,), FLAG)
"""The topics that have had a message with a time to live. Only their reads check for expiry."""
EXPIRING_RETRIES: Final = SingleRow("expiring", RETRY_PREFIX, FLAG)
"""Set with the first of those, because any retry topic may then hold such a message."""

TRIMMED: Final = RowKind[int, int]("trimmed", (Part.QUEUE,), NUMBER)
"""The offset below which a purge or a topic's limit has deleted a physical queue's messages, on every replica."""

DELETED_TOPICS: Final = SingleRow("deleted topics", "ids", packed(tuple[tuple[str, int], ...]))
"""The names and ids of the topics that were deleted last, by which the key index finds their jobs. From level 8 on."""

DELETED_TASKS: Final = SingleRow("deleted topics", "tasks", packed(tuple[tuple[str, Share], ...]))
"""The same for the topics of tasks, with their settings, with which a send creates them again."""

# --- consumer groups


def _join_offsets(offsets: Sequence[int]) -> str:
    return " ".join(map(str, offsets))


def _split_offsets(stored: Scalar) -> Sequence[int]:
    return [int(offset) for offset in str(stored).split()]


REDRIVEN: Final = RowKind[tuple[int, int], Sequence[int]](
    "redriven", (Part.GROUP_OFFSETS, Part.QUEUE), Codec(_join_offsets, _split_offsets), separator=":"
)
"""The ascending offsets of the dead letters that were redriven individually. Some may be below the committed offset."""

SENT_BACK: Final = RowKind[tuple[int, int], int]("sent back", (Part.GROUP, Part.NUMBER), NUMBER)
"""The log times of a consumer group's recent send-backs, by request id (`consuming/retries/send_back.py`)."""

LAST_RESET: Final = RowKind[tuple[int, int], tuple[int, dict[int, int]]](
    "last reset", (Part.GROUP, Part.TOPIC), packed(tuple[int, dict[int, int]])
)
"""The request id of a consumer group's last reset in a topic, and its offsets by queue key. From level 8 on."""

LITE_SUBSCRIPTIONS: Final = RowKind[tuple[int, str, str], int](
    "lite subscription", (Part.GROUP, Part.TEXT, Part.TEXT), NUMBER
)
"""By consumer group, lite topic and client id, the log time of a takeover, or 1 for any other subscription."""
LITE_DELETED: Final = RowKind[int, bool]("lite deleted", (Part.NUMBER,), FLAG)
"""The ids of the deleted consumer groups whose `lite.MANY_ROWS` the leader has yet to delete."""
LITE_FAILURES: Final = RowKind[tuple[int, int, int], int](
    "lite failures", (Part.GROUP, Part.QUEUE, Part.NUMBER), NUMBER
)
"""Below level 7, the failed attempts of a lite topic's unfinished message, by consumer group, queue and offset."""

MEMBER_SILENCE: Final = RowKind[tuple[int, str], int]("member silence", (Part.GROUP, Part.TEXT), NUMBER)
"""By client id, the milliseconds for which leaders have waited for a member's heartbeat (`members/silence.py`)."""
LOCK_SILENCE: Final = RowKind[tuple[int, str], int]("lock silence", (Part.GROUP, Part.TEXT), NUMBER)
"""The same for a lock request from an owner of queue locks."""
LITE_SILENCE: Final = RowKind[tuple[int, str], int]("lite silence", (Part.GROUP, Part.TEXT), NUMBER)
"""The same for a request from a subscriber of lite topics."""

# --- deferred messages

DELAY_OFFSETS: Final = RowKind[int, int]("delay", (Part.NUMBER,), NUMBER)
"""Delay level → the offset of its next message. It is written in the same entry as the messages that were delivered."""


class CronSchedule(NamedTuple):
    """The definition of a cron schedule, stored as a CBOR array."""

    tid: int
    name: str
    cron: str
    zone: str
    body: bytes
    properties: bytes
    flag: int


SCHEDULES: Final = RowKind[tuple[int, str], CronSchedule](
    "schedule",
    (Part.TOPIC, Part.TEXT),
    as_bytes(lambda schedule: cbor2.dumps(list(schedule)), lambda stored: CronSchedule(*cbor2.loads(stored))),
    separator=":",
)
"""The cron schedules, by topic and name."""
SCHEDULES_DUE: Final = RowKind[tuple[int, str], int]("schedule due", (Part.TOPIC, Part.TEXT), NUMBER, separator=":")
"""The time of each schedule's next occurrence."""


class Claim(NamedTuple):
    worker: int
    started_ms: int
    """In steady time."""


SCHEDULE_CLAIMS: Final = RowKind[int, Claim]("schedule claim", (Part.TOPIC,), packed(Claim))
"""For a task's topic, the last to start of the workers that have decided on its schedule. From level 8 on."""

# --- savepoints

SAVEPOINTS: Final = RowKind[str, SavepointRow](
    "cut", (Part.TEXT,), as_bytes(SavepointRow.to_json, SavepointRow.from_json)
)
"""The savepoints, by name."""
SAVEPOINT_ENDS: Final = RowKind[str, dict[int, int]]("cut ends", (Part.TEXT,), as_bytes(cbor2.dumps, cbor2.loads))
"""For each savepoint, queue key → end offset."""

# --- the cluster

CatalogState: TypeAlias = Literal["new", "complete"] | int
"""A number means that copying is incomplete, and is the log time since which the replica group has been serving."""


def _read_catalog_state(stored: Scalar) -> CatalogState:
    if isinstance(stored, int):
        return stored
    return "new" if stored == "new" else "complete"


CATALOG_STATE: Final = SingleRow("catalog", "state", Codec[CatalogState](lambda state: state, _read_catalog_state))
"""How far the replica group has copied its cluster's catalog."""
OTHER_GROUPS: Final = SingleRow[Mapping[str, str]]("catalog", "groups", packed(dict[str, str]))
"""The cluster's other replica groups, each with an address. Release 0.4 has this in place of a directory."""
KINDS_ELSEWHERE: Final = RowKind[str, bytes]("topic kind", (Part.TEXT,), as_bytes(bytes, bytes))
"""Written and read by releases up to 0.4. It stays for a rollback."""

REWOUND_FOR: Final = SingleRow("recovery", "rewound", NUMBER)
"""The term of the last accepted loss after which the consumers were sent back to their committed offsets."""
REWOUND: Final = RowKind[tuple[int, int], bool]("rewound", (Part.GROUP_OFFSETS, Part.QUEUE), FLAG)
"""The consumer groups and queues for which that was done. Their fences do not expire, because an old position would
skip messages. The row outlasts further resets until the group has followed one."""
DOUBTED_FOR: Final = SingleRow("recovery", "doubted", NUMBER)
"""The term of the last accepted loss. Its leader writes this first, after it has put the logical queues in doubt."""
RECOVERED_TO: Final = SingleRow("recovery", "recovered to", NUMBER)
"""Where the log ended at the first loss of any kind after which consumers are still expected back. Otherwise 0."""
RESOLVED_FOR: Final = SingleRow("recovery", "resolved", NUMBER)
"""The term of that loss, once the logical queues' owners are known."""
LOST_TAIL: Final = SingleRow("recovery", "lost tail", NUMBER)
SURVIVED_TO: Final = SingleRow("recovery", "survived to", NUMBER)
"""Only 0.4 uses these two rows. `EPOCHS` has the same facts."""
EPOCHS: Final = SingleRow("recovery", "epochs", packed(tuple[tuple[int, int, int], ...]))
"""Each recent term that began with a loss of either kind, with the log's end and time then."""
FAILOVERS: Final = SingleRow("leaders", "failovers", packed(tuple[tuple[int, int], ...]))
"""The term and the wall time of each recent failover."""


class ClockShift(NamedTuple):
    shift_ms: int
    """How far steady time is ahead of the wall clock."""
    log_ms: int
    steady_ms: int
    """The steady time, unless the log time has passed `log_ms` since."""


CLOCK_SHIFT: Final = SingleRow("clock", "shift", packed(ClockShift))
"""See `broker.log.steady_time`. Written from level 7 on."""

# --- all of them

KINDS: Final[Sequence[RowKind[Any, Any]]] = (  # Any: the key and value types differ
    *CHARGES.values(),
    ADOPTED_KEY_RULE,
    DELAY_OFFSETS,
    EXPIRING_TOPICS,
    HOLDS,
    KEYS,
    KINDS_ELSEWHERE,
    LAST_RESET,
    LITE_DELETED,
    LITE_FAILURES,
    LITE_SUBSCRIPTIONS,
    LITE_SILENCE,
    LOCK_SILENCE,
    MEMBER_FILTERS,
    MEMBER_SILENCE,
    PAUSED_UNTIL,
    PLACEMENTS,
    KEYS_ADOPTED,
    ITEMS_RELEASED,
    RECORDS,
    REDRIVEN,
    REWOUND,
    SAVEPOINTS,
    SAVEPOINT_ENDS,
    SCHEDULES,
    SCHEDULES_DUE,
    SCHEDULE_CLAIMS,
    SENT_BACK,
    SKIPS,
    SUBSCRIPTIONS,
    TRIMMED,
    UNRECORDED,
    VERSIONS,
    WRITABLE_UNTIL,
)
SINGLE_ROWS: Final = (
    CATALOG_STATE,
    CLOCK_SHIFT,
    DELETED_TASKS,
    FORGOTTEN_UNTIL,
    DELETED_TOPICS,
    DOUBTED_FOR,
    EPOCHS,
    EXPIRING_RETRIES,
    FAILOVERS,
    HEADER,
    OWNER,
    HIGHEST_OLD_TOPIC,
    LOST_TAIL,
    OTHER_GROUPS,
    KEY_TIME,
    RECOVERED_TO,
    RESOLVED_FOR,
    REWOUND_FOR,
    SURVIVED_TO,
)

_BY_NAME: Final = {kind.name: kind for kind in KINDS}
_SINGLE_KEYS: Final = {(row.name, row.key) for row in SINGLE_ROWS}


def owners_of(name: str, key: Key) -> list[Owner]:
    """Return the owners under which a stored row is indexed. Never raises, because the log is authoritative."""
    if (name, key) in _SINGLE_KEYS or name not in _BY_NAME:
        return []
    try:
        return [None, *_BY_NAME[name].owners(key)]
    except ValueError:
        return []
