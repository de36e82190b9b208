"""Bodies of an atomic send (code 9021, a trimq extension): messages that are stored together, and their positions.

The request body is a canonical CBOR array with `[topic, queue, sysFlag, flag, properties, body]` for each message. The
response body is a JSON array with `[queue, queue offset, offset id]` for each message, in the same order.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

import cbor2

from trimq.errors import ProtocolError
from trimq.message.names import MAX_DERIVED_BYTES
from trimq.wire.body.base import decode_body
from trimq.wire.cbor import CborReader

__all__ = ["MESSAGES_MAX", "AtomicMessage", "decode_atomic", "decode_places", "encode_atomic", "encode_places"]

MESSAGES_MAX = 1_024


class AtomicMessage(NamedTuple):
    """One message of an atomic send."""

    topic: str
    queue: int
    sys_flag: int
    flag: int
    properties: bytes
    body: bytes


def encode_atomic(messages: Sequence[AtomicMessage]) -> bytes:
    return cbor2.dumps([list(message) for message in messages], canonical=True)


def decode_atomic(raw: bytes) -> list[AtomicMessage]:
    """Decode the request body. Raises `ProtocolError`."""
    reader = CborReader(bytes(raw))
    try:
        count = reader.array()
    except ProtocolError as error:
        raise ProtocolError(f"the messages are not a CBOR array: {error.message}") from None
    if not 1 <= count <= MESSAGES_MAX:
        raise ProtocolError(f"an atomic send must have 1 to {MESSAGES_MAX} messages")
    return [_message(reader, number) for number in range(1, count + 1)]


def _message(reader: CborReader, number: int) -> AtomicMessage:
    try:
        if reader.array() != 6:
            raise ProtocolError("expected six items")
        topic, queue, sys_flag, flag = reader.text(), reader.integer(), reader.integer(), reader.integer()
        if len(topic) > MAX_DERIVED_BYTES:
            raise ProtocolError(f"the topic is over the limit of {MAX_DERIVED_BYTES} characters")
        if not (0 <= queue <= 0xFFFF and 0 <= sys_flag < 1 << 31 and -(1 << 31) <= flag < 1 << 31):
            raise ProtocolError("a number is out of range")
        return AtomicMessage(topic, queue, sys_flag, flag, reader.binary(), reader.binary())
    except ProtocolError as error:
        raise ProtocolError(
            f"message {number} is not a valid [topic, queue, sysFlag, flag, properties, body]: {error.message}"
        ) from None


def encode_places(places: Sequence[tuple[int, int, str]]) -> bytes:
    return json.dumps(places, separators=(",", ":")).encode()


def decode_places(raw: bytes) -> list[tuple[int, int, str]]:
    """Decode the response body. Raises `ProtocolError`."""
    return decode_body(raw, list[tuple[int, int, str]])
