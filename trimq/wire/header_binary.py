"""The ROCKETMQ header (serialize type 1): fixed fields, a remark, then length-prefixed pairs.

| size | field | | size | field |
|---|---|---|---|---|
| 2 | code, signed | | 4 + n | remark |
| 1 | language | | 4 | length of all pairs together |
| 2 | version | | | per pair: 2 + n key, 4 + n value |
| 4 + 4 | opaque, flag | | | |

There is no pair count. A pair with an empty value is equivalent to a missing pair (Java reads it as null). If a key
occurs twice, the last value wins. The code has only 16 bits, so use `fits` to check whether this format can be used.
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct, pack
from typing import Final

from trimq.errors import BadRequest, ProtocolError
from trimq.wire.codes import language_of
from trimq.wire.header_json import HeaderParts

__all__ = [
    "FIXED",
    "FIXED_BYTES",
    "decode_header",
    "decode_pairs",
    "encode_header",
    "encode_pairs",
    "fits",
    "locate_pairs",
]

FIXED: Final = Struct(">hBhiii")
"""code, language, version, opaque, flag, remark length."""
FIXED_BYTES: Final = FIXED.size
_MIN_BYTES: Final = FIXED_BYTES + 4
_LENGTH: Final = Struct(">i")


def decode_header(header: bytes) -> HeaderParts:
    """Decode a binary header. Raises `ProtocolError` for inconsistent lengths or invalid UTF-8."""
    start = locate_pairs(header)
    code, language, version, opaque, flag, _ = FIXED.unpack_from(header)
    try:
        remark = header[FIXED_BYTES : start - 4].decode()
    except UnicodeDecodeError as error:
        raise ProtocolError(f"binary header: remark is not UTF-8: {error}") from None
    return code, opaque, flag, version, language_of(language), remark, decode_pairs(header, start)


def locate_pairs(header: bytes) -> int:
    """Validate the lengths and return the offset of the pairs, which run to the end of the header."""
    size = len(header)
    if size < _MIN_BYTES:
        raise ProtocolError(f"binary header of {size} bytes is shorter than {_MIN_BYTES}")
    remark_bytes: int = _LENGTH.unpack_from(header, FIXED_BYTES - 4)[0]
    start = FIXED_BYTES + remark_bytes + 4
    if remark_bytes < 0 or start > size:
        raise ProtocolError(f"binary header: invalid remark length {remark_bytes} in a header of {size} bytes")
    ext_bytes: int = _LENGTH.unpack_from(header, start - 4)[0]
    if ext_bytes != size - start:
        raise ProtocolError(f"binary header: {ext_bytes} bytes of pairs announced, {size - start} present")
    return start


def decode_pairs(data: bytes, at: int = 0, end: int | None = None) -> dict[str, str]:
    """Decode the pairs, which must fill `data[at:end]` exactly. Empty values are omitted."""
    ext: dict[str, str] = {}
    if end is None:
        end = len(data)
    from_bytes = int.from_bytes
    try:
        while at < end:
            key_end = at + 2 + ((data[at] << 8) | data[at + 1])
            value_at = key_end + 4
            value_end = value_at + from_bytes(data[key_end:value_at], "big")
            if value_end > end:
                raise ProtocolError(f"binary header: pair at byte {at} extends past the end")
            if value_end > value_at:
                ext[data[at + 2 : key_end].decode()] = data[value_at:value_end].decode()
            at = value_end
    except UnicodeDecodeError as error:
        raise ProtocolError(f"binary header: pair at byte {at} is not UTF-8: {error}") from None
    except IndexError:
        raise ProtocolError(f"binary header: pair at byte {at} is truncated") from None
    return ext


def fits(code: int) -> bool:
    """Return whether a code fits in this format. Pop's request codes do not, and are sent as JSON."""
    return -0x8000 <= code <= 0x7FFF


def encode_header(
    code: int, opaque: int, flag: int, version: int, language: int, remark: str, ext: Mapping[str, str]
) -> bytes:
    """Write a binary header. Raises `BadRequest` for a key longer than 32,767 bytes."""
    encoded_remark = remark.encode("utf-8", "replace")
    pairs = encode_pairs(ext)
    return b"".join(
        (
            FIXED.pack(code, language, version, opaque, flag, len(encoded_remark)),
            encoded_remark,
            _LENGTH.pack(len(pairs)),
            pairs,
        )
    )


def encode_pairs(ext: Mapping[str, str]) -> bytes:
    """Encode the pairs of a header. Empty values are omitted, since they would be read as missing anyway."""
    parts: list[bytes] = []
    for key, value in ext.items():
        if not value:
            continue
        k = key.encode("utf-8", "replace")
        v = value.encode("utf-8", "replace")
        if len(k) > 0x7FFF:
            raise BadRequest(f"an ext key of {len(k)} bytes is over the binary header's limit of 32767")
        parts += (pack(">H", len(k)), k, pack(">i", len(v)), v)
    return b"".join(parts)
