"""The envelope: a kombu message encoded as JSON, which is the body of every message that the transport sends."""

from __future__ import annotations

from base64 import b64decode
from contextlib import suppress
from datetime import UTC, datetime
from numbers import Number
from typing import Any, TypeAlias

import msgspec
from kombu.utils.json import dumps, loads

from trimq.celery.names import OWN_TOPIC, is_reply_queue, legacy_topic
from trimq.client.encoding import BODY_BYTES_MAX
from trimq.client.model import Received
from trimq.errors import BadInput, BadRequest

__all__ = [
    "FLAG",
    "OLD_TOPIC_FLAG",
    "Envelope",
    "eta_of",
    "legacy_queue",
    "pack",
    "parse_eta",
    "priority_of",
    "task_id",
    "unpack",
    "unpack_task",
]

Envelope: TypeAlias = dict[str, Any]
FLAG = 1
"""The application flag of the transport's messages. The first release used 0."""
OLD_TOPIC_FLAG = 2
"""The flag of a task that is sent to its queue's topic of the first release. Its tag names the virtual host."""


def pack(envelope: Envelope) -> bytes:
    """Encode an envelope. Raise `BadRequest` if it is too large for a message."""
    body: bytes = dumps(envelope).encode()
    if len(body) > BODY_BYTES_MAX:
        raise BadRequest(
            f"the task or result is {len(body):,} bytes in Base64, which exceeds the limit of {BODY_BYTES_MAX:,}",
            advice="keep its data below 3 MB: pass a reference to it, or set task_compression",
        )
    return body


def _loads(body: bytes) -> Any:
    """Decode JSON, using kombu's slow decoder only for its tagged types and for non-standard JSON."""
    if b'"__type__"' not in body:
        with suppress(ValueError):
            return msgspec.json.decode(body)
    return loads(body)


def unpack(body: bytes) -> Envelope:
    """Decode an envelope. Raise `BadInput` if it is not a valid kombu message."""
    try:
        envelope: Envelope = _loads(body)
        properties = envelope["properties"]
        envelope["headers"] = envelope.get("headers") or {}
        if not isinstance(envelope["headers"], dict) or not isinstance(properties["delivery_info"], dict):
            raise TypeError("headers and delivery_info must be objects")
        if "task" in envelope["headers"]:  # a worker reads these only after it has given the task a slot of its pool
            limits = envelope["headers"].get("timelimit", (None, None))
            if len(limits) != 2 or not all(isinstance(each, Number | None) for each in limits):
                raise TypeError("timelimit must be two numbers")
            _check_stamps(envelope["headers"])
        encoding = properties.get("body_encoding")
        if encoding == "base64":
            b64decode(envelope["body"])
        elif encoding and encoding.lower() != "utf-8":
            raise ValueError(f"unknown body encoding {encoding!r}")
    except Exception as error:  # kombu's decoder calls a function that the message chooses, such as Decimal
        raise BadInput(f"not a Celery message: {type(error).__name__}: {str(error)[:200]}") from None
    return envelope


def _check_stamps(headers: dict[str, Any]) -> None:
    names, stamps = headers.get("stamped_headers") or [], headers.get("stamps") or {}
    if not isinstance(stamps, dict) or not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise TypeError("stamped_headers must be a list of names, and stamps an object")


def task_id(envelope: Envelope) -> str | None:
    """Return the task id, or None if the message is not a task in Celery's protocol 2."""
    headers = envelope["headers"]
    return headers["id"] if "task" in headers and isinstance(headers.get("id"), str) else None


def eta_of(envelope: Envelope) -> datetime | None:
    """Return the eta of a task in protocol 2, or None."""
    return None if task_id(envelope) is None else parse_eta(envelope["headers"].get("eta"))


def parse_eta(text: object) -> datetime | None:
    """Parse an eta as a worker does. Return None if it is missing or invalid; a worker rejects the latter."""
    if not isinstance(text, str):
        return None
    try:
        eta = datetime.fromisoformat(text)
    except ValueError:
        return None
    return eta if eta.tzinfo else eta.replace(tzinfo=UTC)


def priority_of(envelope: Envelope) -> int:
    try:
        return max(0, int(envelope["properties"].get("priority") or 0))
    except (TypeError, ValueError, OverflowError):
        return 0


def unpack_task(message: Received) -> Envelope:
    """Like `unpack`, but direct the result to where the task's sender waits for it, if that is the first release."""
    envelope = unpack(message.body)
    reply_to = envelope["properties"].get("reply_to")
    if not message.flag and task_id(envelope) and isinstance(reply_to, str) and is_reply_queue(reply_to):
        envelope["properties"]["reply_to"] = OWN_TOPIC + reply_to
    return envelope


def legacy_queue(message: Received, envelope: Envelope, topic: str) -> str | None:
    """Return the queue that the first release sent this message to, or None if the message does not identify one."""
    info = envelope["properties"]["delivery_info"]
    name = info.get("routing_key")
    if message.flag == FLAG or info.get("exchange") or not isinstance(name, str):
        return None
    return name if legacy_topic(name) == topic else None
