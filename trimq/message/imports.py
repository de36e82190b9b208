"""Imports: storing a message again after a broker has already stored it once.

Redrive, restore, mirror and transit between replica groups are all imports. On the wire an import is an ordinary send,
so it works against any RocketMQ broker and passes the same checks as a client's message. It differs in two ways: it
carries none of the properties that a broker added to the original or acted on, and its queue is final. Only a redrive
to a priority topic is placed by the broker.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from trimq.message import properties
from trimq.message.names import MAX_GROUP_BYTES, TRANSIT_TOPIC, is_derived, is_retry, popped_topic

__all__ = [
    "COPY_GROUP",
    "REDRIVE_MARKS_MAX",
    "REDRIVE_MARKS_SPARE",
    "REDRIVE_PREFIX",
    "first_stored_ms",
    "is_import",
    "properties_for",
    "real_topic",
    "redrive_group",
]

COPY_GROUP: Final = "TRIMQ_COPY"
"""The producer group of restore and mirror."""
REDRIVE_PREFIX: Final = "TRIMQ_REDRIVE_"
"""The producer group that redrives a consumer group's dead letters is this prefix plus the group's name."""
REDRIVE_MARKS_MAX: Final = 10_000
"""The number of dead letters in one queue that a redrive may mark individually."""
REDRIVE_MARKS_SPARE: Final = 1024
"""Further marks, for a batch in which a letter fails, and for then redriving that letter alone."""

_EXPIRES: Final = properties.EXPIRES.encode()
_EXCEPT_ORIGIN: Final = tuple(name for name in properties.BROKER_OWNED if name not in properties.ORIGIN)


def redrive_group(group: str) -> str:
    """Return the internal consumer group whose offsets record which dead letters of `group` were redriven."""
    return f"{REDRIVE_PREFIX}{group}"[:MAX_GROUP_BYTES]


def is_import(producer_group: str) -> bool:
    """Return whether a send is an import. Any client can claim this, so it must not grant any right."""
    return producer_group in (COPY_GROUP, TRANSIT_TOPIC) or producer_group.startswith(REDRIVE_PREFIX)


def properties_for(raw: bytes, topic: str, *, keep: Collection[bytes] = ()) -> bytes:
    """Return a stored message's properties for an import into `topic`. `keep` names those that the importer has set."""
    dropped = _EXCEPT_ORIGIN if is_derived(topic) else properties.BROKER_OWNED
    if keep:
        dropped = tuple(name for name in dropped if name not in keep)
    expiry = properties.get(raw, _EXPIRES)
    if expiry is not None and not (expiry.isdigit() and 13 <= len(expiry) <= 15):
        dropped += (_EXPIRES,)  # brokers ignore an invalid expiry in a stored message, but reject it in a send
    return properties.without(raw, *dropped)


def real_topic(topic: str, raw: bytes) -> str:
    """Return the topic that consumers see for a message stored in `topic` with these properties."""
    if not is_retry(topic):
        return topic
    popped = popped_topic(topic)  # pop reports this as the topic of a retry, regardless of its properties
    return popped or (properties.get(raw, b"RETRY_TOPIC") or b"").decode(errors="replace") or topic


def first_stored_ms(found: Mapping[str, str], stored_ms: int) -> int:
    """Return the store time of a message's original, capped at `stored_ms` so that a producer cannot postdate it."""
    claimed = found.get(properties.FIRST_STORED, "")
    valid = claimed.isascii() and claimed.isdigit() and len(claimed) <= 15
    return min(int(claimed), stored_ms) if valid else stored_ms
