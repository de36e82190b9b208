"""The property string of a message: `name` 0x01 `value` pairs, separated by 0x02.

The separator after the last pair is optional. A pair without a 0x01, or with an empty name or value, is ignored. If a
name occurs twice, the last value wins. A value may contain 0x01, but a name may not.

Hot paths work directly on the stored bytes: `get` finds one property without parsing the string (0.2 µs). A broker that
stores a message again also edits the bytes (`updated`, `without`), because `parse` is lossy for invalid UTF-8.
"""

from __future__ import annotations

import re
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
    "DLQ_TRACEBACK",
    "DLQ_WORKER",
    "EXPIRES",
    "FAILURE",
    "FIRST_FAILURE",
    "FIRST_STORED",
    "INSTANCE_ID",
    "KEYS",
    "LATEST_FOR",
    "LITE_TOPIC",
    "MARKS",
    "MAX_BYTES",
    "MAX_OFFSET",
    "MAX_RECONSUME_TIMES",
    "MIN_OFFSET",
    "MSG_REGION",
    "MSG_TYPE",
    "NEEDS_PRIORITIES",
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
    "RETRIED_DLQ",
    "RETRY_TOPIC",
    "SHARDING_KEY",
    "SPECIAL",
    "STAMPS",
    "TAGS",
    "TIMER_KEYS",
    "TIMER_SHIFT",
    "TRACE_ON",
    "TRAN_MSG",
    "TTL",
    "UNIQ_KEY",
    "WAIT",
    "after_delay",
    "annotated",
    "append",
    "format",
    "get",
    "has_spent_level",
    "keys_of",
    "marks_for",
    "parse",
    "priority_of",
    "read_from",
    "updated",
    "without",
    "without_spent_delay",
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
"""A trimq extension: the time from which a message is no longer delivered, in milliseconds since the epoch.

The name is not reserved, so any client can set it. Brokers already scan each send for `TIMER_`, so with this prefix
other messages pay nothing.
"""
DLQ_REASON: Final = "__DLQ_REASON"
"""A trimq extension, like the next four: the reason why a message was dead-lettered."""
DLQ_ERROR_TYPE: Final = "__DLQ_ERROR_TYPE"
"""The class of the last exception that the handler raised."""
DLQ_TRACEBACK: Final = "__DLQ_TRACEBACK"
DLQ_WORKER: Final = "__DLQ_WORKER"
"""The client id of the consumer in which it was raised."""
FIRST_FAILURE: Final = "__FIRST_FAILURE_MS"
"""The time of the first failed attempt, in a retry or a dead letter."""
RETRIED_DLQ: Final = "__RETRIED_DLQ"
"""A trimq extension, in the copies of a dead letter that another group has failed: the topic that it was read from."""
FIRST_STORED: Final = "__FIRST_STORED_MS"
"""A trimq extension: the store time of the original, in an imported message of a compacted topic."""
NEEDS_PRIORITIES: Final = "needsPriorities"
"""Marks a job whose task has priorities, so that an outbox's relay does not create its topic as a plain one."""
LATEST_FOR: Final = "__LATEST_FOR"
"""A trimq extension, in a cron schedule: the consumer group that runs only its latest occurrence."""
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
        FIRST_FAILURE, RETRIED_DLQ, "acceptsErrorReply",
    }
)
# fmt: on
"""The system property names, which applications must not use."""

TIMER_SHIFT: Final = b"TIMER_SHIFT_MS"
"""How far a waiting message's `TIMER_OUT_MS` is ahead of the wall clock, after a broker's clock was set back."""
PLACE: Final = (b"REAL_TOPIC", b"REAL_QID")
"""The destination of a message that waits in a system topic. Removed on delivery."""
STAMPS: Final = (b"MSG_REGION", b"TRACE_ON", b"CLUSTER")
"""The properties added by the broker that accepts a message."""
FAILURE: Final = tuple(name.encode() for name in (DLQ_REASON, DLQ_ERROR_TYPE, DLQ_TRACEBACK, DLQ_WORKER, FIRST_FAILURE))
"""The failure record of a retry or a dead letter."""
ORIGIN: Final = (b"RETRY_TOPIC", b"DLQ_ORIGIN_TOPIC", b"DLQ_ORIGIN_MESSAGE_ID", RETRIED_DLQ.encode(), *FAILURE)
"""The origin of a retry or a dead letter. Valid only in retry and dead-letter topics."""
MARKS: Final = (
    *PLACE, *STAMPS, *ORIGIN, b"POP_CK", b"POP_CK_OFFSET", b"1ST_POP_TIME",
    b"TIMER_OUT_MS", b"TIMER_ENQUEUE_MS", b"TIMER_DEQUEUE_MS", b"TIMER_ROLL_TIMES", TIMER_SHIFT,
)  # fmt: skip
"""The properties that a broker adds to a message that it stores or delivers.

A client that forwards such a message sends them along. They are dropped, because they do not apply to the new message.
"""
_MARKS_BUT_ORIGIN: Final = tuple(mark for mark in MARKS if mark not in ORIGIN)
DELAYS: Final = (b"DELAY", b"TIMER_DELAY_SEC", b"TIMER_DELAY_MS", b"TIMER_DELIVER_MS", b"__STARTDELIVERTIME")
"""The properties that request delayed delivery."""
_SPENT_LEVEL: Final = re.compile(rb"(?:^|\x02)DELAY\x010000[1-9]")
_SPENT_PREFIX: Final = {b"DELAY": b"0000", b"TIMER_DELAY_SEC": b"0", b"TIMER_DELAY_MS": b"0"}
"""A duration is spent only beside `TIMER_OUT_MS`. A level has no such mark, so it gets more zeros than padding has."""
BROKER_OWNED: Final = (*MARKS, *DELAYS, b"TRAN_MSG", b"TIMER_DEL_UNIQKEY", b"__CRC32#", FIRST_STORED.encode())
"""All properties that record or control one pass through a broker.

A message that is stored again must have none of them, or it would again be delayed, become a half message or cancel a
timer.
"""
TIMER_KEYS: Final = tuple(name.decode() for name in DELAYS if name != b"DELAY")
"""The timer properties, in order of precedence. The last is Alibaba Cloud's name for TIMER_DELIVER_MS."""
SPECIAL: Final = (b"DELAY", b"TRAN_MSG", b"TIMER_", b"__STARTDELIVERTIME")
"""The properties of every delayed, transactional or expiring message contain one of these substrings."""

MAX_BYTES: Final = 32767
"""The longest property string a record can hold."""


def parse_in_python(raw: str | bytes | memoryview) -> dict[str, str]:
    """Parse all properties into a dict. Invalid UTF-8 becomes replacement characters, so a reader never fails."""
    text = raw if isinstance(raw, str) else bytes(raw).decode("utf-8", "replace")
    pairs: dict[str, str] = {}
    for item in text.split("\x02"):
        name, sep, value = item.partition("\x01")
        if sep and name and value:
            pairs[name] = value
    return pairs


def format(pairs: Mapping[str, str]) -> str:
    """Return the property string, with a trailing separator. Pairs with an empty name or value are omitted.

    Accepts everything that `parse` returns. Raises `BadRequest` for 0x01 or 0x02 in a name, and for 0x02 in a value.
    """
    parts: list[str] = []
    for name, value in pairs.items():
        if not name or not value:
            continue
        if "\x01" in name or "\x02" in name or "\x02" in value:
            raise BadRequest(
                f"property {name!r}: the name must not contain 0x01 or 0x02, and the value must not contain 0x02"
            )
        parts.append(f"{name}\x01{value}\x02")
    return "".join(parts)


def get_in_python(raw: bytes, name: bytes) -> bytes | None:
    """Return the raw value of one property, or None. Consistent with `parse`."""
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
    """Return the property string with one pair appended, adding a missing separator first."""
    if raw and not raw.endswith(b"\x02"):
        return b"".join((raw, b"\x02", name, b"\x01", value, b"\x02"))
    return b"".join((raw, name, b"\x01", value, b"\x02"))


def updated_in_python(raw: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """Return the property string with these properties set, and the others unchanged. May exceed `MAX_BYTES`."""
    raw = without(raw, *values)
    for name, value in values.items():
        raw = append(raw, name, value)
    return raw


def annotated(raw: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """Like `updated`, but skip any property that would exceed `MAX_BYTES`. Earlier ones have priority."""
    if len(whole := updated(raw, values)) <= MAX_BYTES:
        return whole
    raw = without(raw, *values)
    for name, value in values.items():
        longer = append(raw, name, value)
        if len(longer) <= MAX_BYTES:
            raw = longer
    return raw


def without_in_python(raw: bytes, *names: bytes) -> bytes:
    """Return the property string without the named properties. The others are unchanged."""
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
    """Return the marks to drop from a client's message.

    RocketMQ's consumers send their own retries, so `ORIGIN` is kept for retry and dead-letter topics.
    """
    return _MARKS_BUT_ORIGIN if is_derived(topic) else MARKS


def after_delay(raw: bytes) -> bytes:
    """Return a delayed message's properties for its delivery. As in RocketMQ, they still tell the requested delay.

    A level or a duration gets leading zeros. It reads as the same number, but marks the delay as spent.
    """
    spent = {name: zeros + value for name, zeros in _SPENT_PREFIX.items() if (value := _unpadded(raw, name))}
    delivered = without(raw, *PLACE, b"__STARTDELIVERTIME")
    return updated(delivered, spent) if spent else delivered


def _unpadded(raw: bytes, name: bytes) -> bytes:
    return (get(raw, name) or b"").lstrip(b"0")


def has_spent_level(raw: bytes) -> bool:
    """Return whether these are the properties of a message that has waited for its delay level."""
    return b"DELAY\x010" in raw and _SPENT_LEVEL.search(raw) is not None


def without_spent_delay(raw: bytes) -> bytes:
    """Drop the delay from a received message that is sent on, unless the application has set it again."""
    if b"TIMER_OUT_MS" not in raw and not has_spent_level(raw):
        return raw
    return without(raw, *(name for name, zeros in _SPENT_PREFIX.items() if (get(raw, name) or b"").startswith(zeros)))


def keys_of(raw: bytes) -> list[bytes]:
    """Return the space-separated words of KEYS. Each is indexed separately."""
    keys = get(raw, b"KEYS")
    return [word for word in keys.split(b" ") if word] if keys else []


def priority_of(found: Mapping[str, str]) -> int | None:
    """Return the message's priority, or None if it is missing or not a non-negative integer."""
    text = found.get(PRIORITY, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 10 else None


try:
    from trimq.message._fast import get_property as get
    from trimq.message._fast import parse_properties as parse
    from trimq.message._fast import updated_properties as updated
    from trimq.message._fast import without_properties as without
except ImportError:  # installed without a compiler
    get, parse, updated, without = get_in_python, parse_in_python, updated_in_python, without_in_python


def read_from(raw: bytes) -> bytes:
    """Return the topic from which a group first read a message that is now in its retry topic, or b""."""
    dlq = get(raw, RETRIED_DLQ.encode()) or b""
    return dlq if dlq.startswith(b"%DLQ%") else get(raw, b"RETRY_TOPIC") or b""
