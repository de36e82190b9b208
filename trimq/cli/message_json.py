"""The JSON lines format that `trimq consume --json` prints and `trimq send --from-json` reads."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec

from trimq.cli.output import body_fields
from trimq.client.model import Message, Received
from trimq.errors import BadInput
from trimq.escape import safe_json

__all__ = ["format_line", "is_message", "parse_line"]


def format_line(message: Received) -> str:
    return safe_json(
        {
            "id": message.id,
            "topic": message.topic,
            "group": message.queue.group,
            "queue": message.queue.id,
            "offset": message.offset,
            "tag": message.tag,
            "keys": list(message.keys),
            "order_key": message.order_key,
            **({"lite_topic": message.lite_topic} if message.lite_topic else {}),
            "priority": message.priority,
            "flag": message.flag,
            "properties": dict(message.properties),
            "attempt": message.attempt,
            "stored_at": datetime.fromtimestamp(message.stored_ms / 1000, tz=UTC).isoformat(),
            **body_fields(message.body),
        }
    )


class _Line(msgspec.Struct, forbid_unknown_fields=True):
    body: str | None = None
    body_base64: bytes | None = None
    tag: str | None = None
    keys: tuple[str, ...] = ()
    order_key: str | None = None
    lite_topic: str | None = None
    priority: int | None = None
    flag: Annotated[int, msgspec.Meta(ge=-(1 << 31), lt=1 << 31)] = 0
    properties: dict[str, str] = msgspec.field(default_factory=dict)
    # These describe where the original was stored, and are ignored.
    id: Any = None
    topic: Any = None
    group: Any = None
    queue: Any = None
    offset: Any = None
    attempt: Any = None
    stored_at: Any = None


_decode = msgspec.json.Decoder(_Line).decode


def parse_line(line: bytes, topic: str) -> Message:
    """Build a new message for `topic` from a JSON line. Raises `BadInput`."""
    try:
        found = _decode(line)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise BadInput(f"not in the format of trimq consume --json: {error}") from None
    if found.body_base64 is not None:
        body = found.body_base64
    elif found.body is not None:
        body = found.body.encode()
    else:
        raise BadInput("missing body or body_base64")
    return Message(
        topic=topic,
        body=body,
        tag=found.tag,
        keys=tuple(filter(None, found.keys)),  # RocketMQ's clients may leave a space after the last key
        order_key=found.order_key,
        lite_topic=found.lite_topic,
        priority=found.priority,
        flag=found.flag,
        properties=found.properties,
    )


def is_message(line: bytes) -> bool:
    """Return whether a line appears to have been written by `format_line`."""
    try:
        return _decode(line).stored_at is not None
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False
