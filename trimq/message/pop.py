"""The text formats of pop consumption, handles and offset lists, exactly as RocketMQ writes them.

A consumer acknowledges with a *handle* (`extraInfo`, property POP_CK) of eight space-separated fields. Brokers do not
send handles. Instead, each response has the data from which consumers build them: per queue, the first offset
(`startOffsetInfo`), the offsets of the messages (`msgOffsetInfo`) and, for ordered consumers, the number of earlier
deliveries of each (`orderCountInfo`). Only messages from retry topics carry a ready-made handle, because their topic is
replaced by the original one.

Source: RocketMQ 5's ExtraInfoUtil and KeyBuilder.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from trimq.errors import ProtocolError
from trimq.message.names import is_retry, legacy_retry_topic, popped_topic, retry_topic

__all__ = [
    "ANY_QUEUE",
    "FIRST_POP_TIME",
    "GROUP_RETRY",
    "NORMAL",
    "ORDER_REVIVE_QUEUE",
    "POP_CK",
    "RETRY",
    "RETRY_V2",
    "Handle",
    "format_counts",
    "format_offsets",
    "format_starts",
    "parse_counts",
    "parse_offsets",
    "parse_starts",
    "real_topic",
    "retry_flag",
]

POP_CK: Final = "POP_CK"
FIRST_POP_TIME: Final = "1ST_POP_TIME"
ORDER_REVIVE_QUEUE: Final = 999
"""The revive queue number that marks a message of an ordered consumer."""
ANY_QUEUE: Final = -1

NORMAL: Final = 0
RETRY: Final = 1
"""The message is a retry, and is acknowledged under the name `%RETRY%group_topic`."""
RETRY_V2: Final = 2
"""Like `RETRY`, but for `%RETRY%group+topic`. RocketMQ's clients support it only since 5.2, so trimq does not send it.
"""
GROUP_RETRY: Final = 3
"""The message is in `%RETRY%group`, the retry topic of push consumers. Used only in the receipts of gRPC clients."""

QueueKey = tuple[int, int]
"""A retry flag and a queue id."""


def retry_flag(topic: str) -> int:
    """Return the retry flag that represents the topic in a handle."""
    if not is_retry(topic):
        return NORMAL
    return RETRY_V2 if popped_topic(topic) else RETRY


def real_topic(topic: str, group: str, flag: int) -> str:
    """Return the topic that stores a message delivered as part of `topic`. Raises `ProtocolError`."""
    if flag == NORMAL:
        return topic
    if flag == RETRY:
        return legacy_retry_topic(group, topic)
    if flag == RETRY_V2:
        return retry_topic(group, topic)
    if flag == GROUP_RETRY:
        return retry_topic(group)
    raise ProtocolError(f"the retry flag must be 0 to 3, got {flag!r}")


class Handle(msgspec.Struct, frozen=True, gc=False):
    """A pop handle, which entitles a consumer to acknowledge one message once."""

    start: int
    """The first offset of this queue in the response that delivered the message, or `offset` once it is extended."""
    pop_ms: int
    invisible_ms: int
    revive_queue: int
    retry: int
    broker: str
    queue: int
    offset: int

    def __str__(self) -> str:
        return (
            f"{self.start} {self.pop_ms} {self.invisible_ms} {self.revive_queue} {self.retry}"
            f" {self.broker} {self.queue} {self.offset}"
        )

    @property
    def ordered(self) -> bool:
        return self.revive_queue == ORDER_REVIVE_QUEUE

    @classmethod
    def parse(cls, text: str) -> Handle:
        """Parse a handle. Old clients omit the last field, which defaults to -1. Raises `ProtocolError`."""
        fields = text.split(" ")
        try:
            start, pop_ms, invisible_ms, revive, retry = map(int, fields[:5])
            broker, queue = fields[5], int(fields[6])
            offset = int(fields[7]) if len(fields) > 7 else -1
        except (ValueError, IndexError):
            raise ProtocolError(f"invalid pop handle in extraInfo: {text[:120]!r}") from None
        return cls(start, pop_ms, invisible_ms, revive, retry, broker, queue, offset)


def format_starts(starts: Iterable[tuple[int, int, int]]) -> str:
    """Format `startOffsetInfo` from (retry flag, queue, first offset) rows."""
    return ";".join(f"{flag} {queue} {start}" for flag, queue, start in starts)


def format_offsets(offsets: Iterable[tuple[int, int, Sequence[int]]]) -> str:
    """Format `msgOffsetInfo` from (retry flag, queue, offsets) rows."""
    return ";".join(f"{flag} {queue} {','.join(map(str, some))}" for flag, queue, some in offsets)


def format_counts(rows: Iterable[tuple[int, int, Mapping[int, int], int]]) -> str:
    """Format `orderCountInfo` from (retry flag, queue, earlier deliveries by offset, minimum count) rows."""
    parts: list[str] = []
    for flag, queue, counts, least in rows:
        parts += [f"{flag} qo{queue}%{offset} {count}" for offset, count in counts.items()]
        parts.append(f"{flag} {queue} {least}")  # old clients read only the per-queue count
    return ";".join(parts)


def parse_starts(text: str) -> dict[QueueKey, int]:
    """Parse `startOffsetInfo`. Like the other parsers, raises `ProtocolError`."""
    return {(flag, _int(key)): _int(value) for flag, key, value in _rows(text)}


def parse_offsets(text: str) -> dict[QueueKey, list[int]]:
    return {(flag, _int(key)): [_int(each) for each in value.split(",")] for flag, key, value in _rows(text)}


def parse_counts(text: str) -> dict[tuple[int, int, int], int]:
    """Parse `orderCountInfo` into counts by (retry flag, queue, offset). Offset -1 means the whole queue."""
    found: dict[tuple[int, int, int], int] = {}
    for flag, key, value in _rows(text):
        if key.startswith("qo"):
            queue, _, offset = key[2:].partition("%")
            found[flag, _int(queue), _int(offset)] = _int(value)
        else:
            found[flag, _int(key), -1] = _int(value)
    return found


def _rows(text: str) -> Iterable[tuple[int, str, str]]:
    for row in text.split(";") if text else ():
        fields = row.split(" ")
        if len(fields) != 3:
            raise ProtocolError(f"invalid pop response: expected three fields in {row[:80]!r}")
        yield _int(fields[0]), fields[1], fields[2]


def _int(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ProtocolError(f"invalid pop response: {text[:40]!r} is not a number") from None
