"""The base of all JSON bodies: typed structs with Java's field names, decoded leniently and encoded strictly.

Decoding accepts what the various clients write: numbers as strings, unknown fields, a trailing newline and, as a
fallback, Java's `fastjson` dialect. Encoding produces compact, strictly valid JSON with quoted keys, the only form that
every known client accepts. (The Go client extracts `brokerAddrs` from the raw text and allows no whitespace.)

Field names are the camel-case wire names, because a body mirrors its JSON. An `Optional` field is omitted from the
output while it is `UNSET`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Self, TypeAlias, TypeVar, cast

import msgspec
from msgspec import UNSET, UnsetType

from trimq.errors import ProtocolError
from trimq.wire.body import fastjson
from trimq.wire.header_json import DECODE_ERRORS, I32, I64

__all__ = ["I32", "I64", "UNSET", "Body", "Optional", "convert_body", "decode_body", "encode_body"]

T = TypeVar("T")

Optional: TypeAlias = T | UnsetType | None
"""A field that Java omits when it is null."""

_encode = msgspec.json.Encoder().encode


@lru_cache(maxsize=256)
def _decoder(kind: Any) -> Callable[[bytes], Any]:  # Any: types are values here
    return msgspec.json.Decoder(kind, strict=False).decode


def decode_body(data: bytes | memoryview, kind: type[T]) -> T:
    """Decode a JSON body as `kind`. Raises `ProtocolError` with the problem and its location."""
    raw = bytes(data)
    try:
        return cast(T, _decoder(cast(Any, kind))(raw))
    except DECODE_ERRORS as error:
        if fastjson.is_standard(raw):
            raise ProtocolError(f"{getattr(kind, '__name__', kind)} body: {error}") from None
    return convert_body(fastjson.parse(raw), kind)


def convert_body(value: fastjson.Value, kind: type[T]) -> T:
    """Like `decode_body`, for a body that is already parsed."""
    try:
        return msgspec.convert(value, kind, strict=False, str_keys=True)
    except DECODE_ERRORS as error:
        raise ProtocolError(f"{getattr(kind, '__name__', kind)} body: {error}") from None


def encode_body(value: object) -> bytes:
    """Encode as compact JSON. Raises `UnicodeEncodeError` for lone surrogates, which the decoders never produce."""
    return _encode(value)


class Body(msgspec.Struct, frozen=True, kw_only=True):
    """The base of all JSON bodies."""

    @classmethod
    def from_json(cls, data: bytes | memoryview) -> Self:
        """Decode a body. Raises `ProtocolError`."""
        return decode_body(data, cls)

    def to_json(self) -> bytes:
        return _encode(self)
