"""The CBOR header (serialize type 2): a trimq extension, between peers that announced it in HELLO.

A canonical CBOR array of seven: `[code, opaque, flag, version, language, remark, ext]`, ext a map of text to text.
Only the canonical form is accepted (a decoded header is encoded again and compared), so trailing bytes, duplicate keys,
tags and indefinite lengths are refused, and equal headers are equal bytes.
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
    """Take a CBOR header apart. Raises `ProtocolError` for anything but the one canonical form."""
    reader = CborReader(header)
    try:
        if reader.array() != _FIELDS:
            raise ProtocolError(f"not an array of {_FIELDS}")
        code, opaque, flag, version, language = numbers = [reader.integer() for _ in range(5)]
        remark = reader.text()
        ext = {reader.text(): reader.text() for _ in range(reader.map())}
    except ProtocolError as error:
        raise ProtocolError(f"CBOR header: {error.message}") from None
    if not all(_I32_MIN <= n <= _I32_MAX for n in numbers):
        raise ProtocolError(f"CBOR header: not five 32-bit numbers: {numbers}")
    if encode_header(code, opaque, flag, version, language, remark, ext) != header:
        raise ProtocolError("CBOR header: not in canonical form")
    return code, opaque, flag, version, language, remark, ext


def encode_header(
    code: int, opaque: int, flag: int, version: int, language: int, remark: str, ext: Mapping[str, str]
) -> bytes:
    """Write a CBOR header in canonical form."""
    return cbor2.dumps([code, opaque, flag, version, language, remark, dict(ext)], canonical=True)
