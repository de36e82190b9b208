"""The property string of a message: `name` 0x01 `value`, pairs separated by 0x02.

Some writers put a separator after the last pair and some do not; readers accept both. A pair without a 0x01, or with an
empty name or value, is no pair. The last of two equal names wins. A value may contain 0x01, a name may not.

Hot paths work on the bytes as they are stored: `get` finds one property without taking the string apart (0.2 µs).
A broker that stores a message again edits the bytes too (`updated`, `without`): `parse` is lossy for invalid UTF-8.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from trimq.errors import BadRequest
from trimq.message.names import is_derived

__all__ = [
    "BROKER_OWNED",
    "CLUSTER",
    "CONSUME_START_TIME",
    "CORRELATION_ID",
    "DELAY",
    "DELAYS",
    "DLQ_ERROR_TYPE",
    "DLQ_REASON",
    "EXPIRES",
    "FAILURE",
    "FIRST_FAILURE",
    "FIRST_STORED",
    "INSTANCE_ID",
    "KEYS",
    "LITE_TOPIC",
    "MARKS",
    "MAX_BYTES",
    "MAX_OFFSET",
    "MAX_RECONSUME_TIMES",
    "MIN_OFFSET",
    "MSG_REGION",
    "MSG_TYPE",
    "ORIGIN",
    "ORIGIN_MESSAGE_ID",
    "PGROUP",
    "PLACE",
    "PRIORITY",
    "PUSH_REPLY_TIME",
    "REAL_QID",
    "REAL_TOPIC",
    "RECONSUME_TIME",
    "REPLY_TO_CLIENT",
    "RESERVED",
    "RETRY_TOPIC",
    "SHARDING_KEY",
    "SPECIAL",
    "STAMPS",
    "TAGS",
    "TIMER_KEYS",
    "TRACE_ON",
    "TRAN_MSG",
    "TTL",
    "UNIQ_KEY",
    "WAIT",
    "annotated",
    "append",
    "format",
    "get",
    "keys_of",
    "marks_for",
    "parse",
    "priority_of",
    "updated",
    "without",
]

KEYS: Final = "KEYS"
TAGS: Final = "TAGS"
WAIT: Final = "WAIT"
DELAY: Final = "DELAY"
RETRY_TOPIC: Final = "RETRY_TOPIC"
REAL_TOPIC: Final = "REAL_TOPIC"
REAL_QID: Final = "REAL_QID"
TRAN_MSG: Final = "TRAN_MSG"
PGROUP: Final = "PGROUP"
MIN_OFFSET: Final = "MIN_OFFSET"
MAX_OFFSET: Final = "MAX_OFFSET"
ORIGIN_MESSAGE_ID: Final = "ORIGIN_MESSAGE_ID"
RECONSUME_TIME: Final = "RECONSUME_TIME"
MAX_RECONSUME_TIMES: Final = "MAX_RECONSUME_TIMES"
CONSUME_START_TIME: Final = "CONSUME_START_TIME"
MSG_REGION: Final = "MSG_REGION"
TRACE_ON: Final = "TRACE_ON"
UNIQ_KEY: Final = "UNIQ_KEY"
CLUSTER: Final = "CLUSTER"
INSTANCE_ID: Final = "INSTANCE_ID"
LITE_TOPIC: Final = "__LITE_TOPIC"
SHARDING_KEY: Final = "__SHARDINGKEY"
CORRELATION_ID: Final = "CORRELATION_ID"
REPLY_TO_CLIENT: Final = "REPLY_TO_CLIENT"
TTL: Final = "TTL"
EXPIRES: Final = "TIMER_EXPIRE_MS"
"""Ours: from when on a message is not delivered, in milliseconds since 1970. Not reserved, so that every client can set
it. Brokers look for `TIMER_` in each send anyway, so with this name other messages pay nothing."""
DLQ_REASON: Final = "__DLQ_REASON"
"""A trimq extension, like the next two: why a message became a dead letter."""
DLQ_ERROR_TYPE: Final = "__DLQ_ERROR_TYPE"
"""The class of the exception that its handler raised last."""
FIRST_FAILURE: Final = "__FIRST_FAILURE_MS"
"""When the first attempt failed, in a retry or a dead letter."""
FIRST_STORED: Final = "__FIRST_STORED_MS"
"""A trimq extension: the store time of the original, in an imported message of a compacted topic."""
MSG_TYPE: Final = "MSG_TYPE"
PUSH_REPLY_TIME: Final = "PUSH_REPLY_TIME"
PRIORITY: Final = "_SYS_MSG_PRIORITY_"

# fmt: off
RESERVED: Final[frozenset[str]] = frozenset(
    {
        "KEYS", "TAGS", "WAIT", "DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "TIMER_DEL_UNIQKEY",
        "TIMER_OUT_MS", "TIMER_ENQUEUE_MS", "TIMER_DEQUEUE_MS", "TIMER_ROLL_TIMES", "TIMER_DELAY_LEVEL", "UNIQ_KEY",
        "EXTEND_UNIQ_INFO", "MSG_REGION", "TRACE_ON", "CLUSTER", "REAL_TOPIC", "REAL_QID", "RETRY_TOPIC",
        "ORIGIN_MESSAGE_ID", "RECONSUME_TIME", "MAX_RECONSUME_TIMES", "CONSUME_START_TIME", "MIN_OFFSET",
        "MAX_OFFSET", "TRAN_MSG", "PGROUP", "CHECK_IMMUNITY_TIME_IN_SECONDS", "TRANSACTION_CHECK_TIMES",
        "TRAN_PREPARED_QUEUE_OFFSET", "__transactionId__", "INSTANCE_ID", "CORRELATION_ID", "REPLY_TO_CLIENT", "TTL",
        "MSG_TYPE", "ARRIVE_TIME", "PUSH_REPLY_TIME", "POP_CK", "1ST_POP_TIME", "POP_CK_OFFSET", "__SHARDINGKEY",
        "INNER_NUM", "INNER_BASE", "INNER_MULTI_DISPATCH", "INNER_MULTI_QUEUE_OFFSET", "DUP_INFO", "BUYER_ID",
        "TRANSFER_FLAG", "CORRECTION_FLAG", "MQ2_FLAG", "REDIRECT", "PROPERTY_FORWARD_QUEUE_ID", "TRACE_CONTEXT",
        "BORN_TIMESTAMP", "__BORNHOST", "DLQ_ORIGIN_TOPIC", "DLQ_ORIGIN_MESSAGE_ID", "__CRC32#", FIRST_STORED,
        FIRST_FAILURE,
    }
)
# fmt: on
"""Names with a meaning of their own: an application's property must not use them."""

PLACE: Final = (b"REAL_TOPIC", b"REAL_QID")
"""Where a message goes that waits in a topic of the broker's. What was delivered has them no more."""
STAMPS: Final = (b"MSG_REGION", b"TRACE_ON", b"CLUSTER")
"""What the broker that takes a message puts into it."""
FAILURE: Final = (DLQ_REASON.encode(), DLQ_ERROR_TYPE.encode(), FIRST_FAILURE.encode())
"""The failure record of a retry or a dead letter."""
ORIGIN: Final = (b"RETRY_TOPIC", b"DLQ_ORIGIN_TOPIC", b"DLQ_ORIGIN_MESSAGE_ID", *FAILURE)
"""Where a retry or a dead letter came from. Valid only in retry and dead-letter topics."""
MARKS: Final = (
    *PLACE, *STAMPS, *ORIGIN, b"POP_CK", b"POP_CK_OFFSET", b"1ST_POP_TIME",
    b"TIMER_OUT_MS", b"TIMER_ENQUEUE_MS", b"TIMER_DEQUEUE_MS", b"TIMER_ROLL_TIMES",
)  # fmt: skip
"""What a broker says of a message that it keeps or hands out. A client that sends such a message on sends them too;
they are dropped, since they are not true of the new one."""
_MARKS_BUT_ORIGIN: Final = tuple(mark for mark in MARKS if mark not in ORIGIN)
DELAYS: Final = (b"DELAY", b"TIMER_DELAY_SEC", b"TIMER_DELAY_MS", b"TIMER_DELIVER_MS", b"__STARTDELIVERTIME")
"""By which a message asks to be delivered later. What was delivered asks no more."""
BROKER_OWNED: Final = (*MARKS, *DELAYS, b"TRAN_MSG", b"TIMER_DEL_UNIQKEY", b"__CRC32#", FIRST_STORED.encode())
"""All properties that describe or direct one way through a broker. A message that is stored again has none of them:
it would wait, be a half message or cancel a timer once more."""
TIMER_KEYS: Final = tuple(name.decode() for name in DELAYS if name != b"DELAY")
"""The first that is there counts. The last is the spelling of Alibaba's cloud clients for TIMER_DELIVER_MS."""
SPECIAL: Final = (b"DELAY", b"TRAN_MSG", b"TIMER_", b"__STARTDELIVERTIME")
"""One of these stands in the properties of every message that is delayed, transactional or has a time to live."""

MAX_BYTES: Final = 32767
"""The longest property string a record can hold."""


def parse_plainly(raw: str | bytes | memoryview) -> dict[str, str]:
    """All pairs. Bytes that are not UTF-8 become replacement characters: a reader must get on."""
    text = raw if isinstance(raw, str) else bytes(raw).decode("utf-8", "replace")
    pairs: dict[str, str] = {}
    for item in text.split("\x02"):
        name, sep, value = item.partition("\x01")
        if sep and name and value:
            pairs[name] = value
    return pairs


def format(pairs: Mapping[str, str]) -> str:
    """The property string, with a separator after the last pair too. Pairs with an empty name or value are left out.

    Accepts everything that `parse` returns. Raises `BadRequest` for 0x01 or 0x02 in a name, and for 0x02 in a value.
    """
    parts: list[str] = []
    for name, value in pairs.items():
        if not name or not value:
            continue
        if "\x01" in name or "\x02" in name or "\x02" in value:
            raise BadRequest(f"property {name!r}: a name must not contain 0x01 or 0x02, and a value not 0x02")
        parts.append(f"{name}\x01{value}\x02")
    return "".join(parts)


def get_plainly(raw: bytes, name: bytes) -> bytes | None:
    """The value of one property as it is stored, or None; agrees with `parse`."""
    key = name + b"\x01"
    if key not in raw:
        return None
    end, size = len(raw), len(key)
    while (at := raw.rfind(b"\x02" + key, 0, end)) >= 0:
        start = at + 1 + size
        stop = raw.find(b"\x02", start)
        value = raw[start:] if stop < 0 else raw[start:stop]
        if value:
            return value
        end = at + 1
    if raw.startswith(key):
        stop = raw.find(b"\x02", size)
        return (raw[size:] if stop < 0 else raw[size:stop]) or None
    return None


def append(raw: bytes, name: bytes, value: bytes) -> bytes:
    """The string with one more pair at its end; adds the separator that its writer may have left out."""
    if raw and not raw.endswith(b"\x02"):
        return b"".join((raw, b"\x02", name, b"\x01", value, b"\x02"))
    return b"".join((raw, name, b"\x01", value, b"\x02"))


def updated_plainly(raw: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """The string with these properties set; all others keep their bytes. The result may exceed `MAX_BYTES`."""
    raw = without(raw, *values)
    for name, value in values.items():
        raw = append(raw, name, value)
    return raw


def annotated(raw: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """Like `updated`, for optional properties: one that would exceed `MAX_BYTES` is left out. Earlier ones go first."""
    if len(whole := updated(raw, values)) <= MAX_BYTES:
        return whole
    raw = without(raw, *values)
    for name, value in values.items():
        longer = append(raw, name, value)
        if len(longer) <= MAX_BYTES:
            raw = longer
    return raw


def without_plainly(raw: bytes, *names: bytes) -> bytes:
    """The string without these properties; everything else stays as it is."""
    heads = _heads(names)
    items = raw.split(b"\x02")
    kept = [item for item in items if not item.startswith(heads)]
    if len(kept) == len(items):
        return raw
    return b"".join([item + b"\x02" for item in kept if item])


@lru_cache(maxsize=256)
def _heads(names: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return tuple(name + b"\x01" for name in names)


def marks_for(topic: str) -> tuple[bytes, ...]:
    """The marks to drop from a client's message. RocketMQ's consumers send their own retries, which keep `ORIGIN`."""
    return _MARKS_BUT_ORIGIN if is_derived(topic) else MARKS


def keys_of(raw: bytes) -> list[bytes]:
    """The words of KEYS; each is indexed on its own."""
    keys = get(raw, b"KEYS")
    return [word for word in keys.split(b" ") if word] if keys else []


def priority_of(found: Mapping[str, str]) -> int | None:
    """The priority that these properties name; None also for what is no number from 0 on."""
    text = found.get(PRIORITY, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 10 else None


try:
    from trimq.message._fast import get_property as get
    from trimq.message._fast import parse_properties as parse
    from trimq.message._fast import updated_properties as updated
    from trimq.message._fast import without_properties as without
except ImportError:  # installed without a compiler
    get, parse, updated, without = get_plainly, parse_plainly, updated_plainly, without_plainly
