"""Counting the fields of a protobuf message without decoding it.

An empty field takes two bytes on the wire and up to a hundred in memory, so a size limit alone does not bound the cost
of decoding a request.
"""

from __future__ import annotations

from typing import Any, Final

__all__ = ["FIELDS_MAX", "has_too_many_fields"]

FIELDS_MAX: Final = 50_000
"""The maximum number of fields in a request, at all levels. A sent message has about 15, plus 3 per property."""

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}


def has_too_many_fields(data: bytes, descriptor: Any) -> bool:  # Any: each protobuf runtime has its own class
    """Return whether the encoded message has more than `FIELDS_MAX` fields. Malformed input is left to the decoder."""
    if len(data) <= FIELDS_MAX:
        return False
    count = 0
    pending = [(0, len(data), descriptor)]
    while pending:
        at, end, descriptor = pending.pop()
        while at < end:
            count += 1
            if count > FIELDS_MAX:
                return True
            tag, at = _varint(data, at, end)
            if tag & 7 == _VARINT:
                _, at = _varint(data, at, end)
            elif tag & 7 == _LENGTH_DELIMITED:
                size, at = _varint(data, at, end)
                field = descriptor.fields_by_number.get(tag >> 3 & 0x1FFF_FFFF) if size else None
                if field is not None and field.message_type is not None:
                    pending.append((at, min(at + size, end), field.message_type))
                at += size
            else:
                at += _FIXED_BYTES.get(tag & 7, 0)
    return False


def _varint(data: bytes, at: int, end: int) -> tuple[int, int]:
    """Return the varint at `at` and the position after it, or (0, `end`) if it is truncated or too long."""
    value = shift = 0
    while at < end and shift < 70:
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7
    return 0, end
