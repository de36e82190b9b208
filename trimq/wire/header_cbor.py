"""The CBOR header (serialize type 2), a trimq extension used between peers that announced it in HELLO.

It is a canonical CBOR array, `[code, opaque, flag, version, language, remark, ext]`, where ext maps strings to strings.
Only the canonical form is accepted, which is checked by re-encoding. Trailing bytes, duplicate keys, tags and
indefinite lengths are therefore rejected, and equal headers have equal bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import cbor2

from trimq.errors import ProtocolError
from trimq.wire.cbor import CborReader
from trimq.wire.header_json import HeaderParts

__all__ = ["decode_header", "encode_header"]

_FIELDS: Final = 7
_I32_MIN: Final = -(2**31)
_I32_MAX: Final = 2**31 - 1


def decode_header(header: bytes) -> HeaderParts:
    """Decode a CBOR header. Raises `ProtocolError` unless it is valid and canonical."""
    reader = CborReader(header)
    try:
        if reader.array() != _FIELDS:
            raise ProtocolError(f"expected an array of {_FIELDS} items")
        code, opaque, flag, version, language = numbers = [reader.integer() for _ in range(5)]
        remark = reader.text()
        ext = {reader.text(): reader.text() for _ in range(reader.map())}
    except ProtocolError as error:
        raise ProtocolError(f"CBOR header: {error.message}") from None
    if not all(_I32_MIN <= n <= _I32_MAX for n in numbers):
        raise ProtocolError(f"CBOR header: expected five 32-bit integers, got {numbers}")
    if encode_header(code, opaque, flag, version, language, remark, ext) != header:
        raise ProtocolError("CBOR header: not in canonical form")
    return code, opaque, flag, version, language, remark, ext


def encode_header(
    code: int, opaque: int, flag: int, version: int, language: int, remark: str, ext: Mapping[str, str]
) -> bytes:
    """Write a CBOR header in canonical form."""
    return cbor2.dumps([code, opaque, flag, version, language, remark, dict(ext)], canonical=True)
