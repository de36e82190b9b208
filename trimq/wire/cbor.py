"""A reader for untrusted CBOR. The caller specifies each expected type, and checks each count before reading on.

A general decoder builds whatever the input describes before the caller can validate it, such as millions of empty
arrays, or the big numbers and regular expressions of semantic tags.
"""

from __future__ import annotations

from typing import Final

from trimq.errors import ProtocolError

__all__ = ["CborReader"]

_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _ARRAY, _MAP = range(6)
_NAMES: Final = ("a number", "a number", "a byte string", "a text string", "an array", "a map")


class CborReader:
    """Reads integers, strings, arrays and maps of definite length. Every method raises `ProtocolError`."""

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes, at: int = 0) -> None:
        self._data = data
        self._at = at

    def integer(self) -> int:
        if self._at < len(self._data) and self._data[self._at] >> 5 == _NEGATIVE:
            return -1 - self._head(_NEGATIVE)
        return self._head(_UNSIGNED)

    def binary(self) -> bytes:
        return self._take(self._head(_BYTES))

    def text(self) -> str:
        try:
            return self._take(self._head(_TEXT)).decode()
        except UnicodeDecodeError as error:
            raise ProtocolError(f"CBOR text is not UTF-8: {error}") from None

    def array(self) -> int:
        """Read an array header and return the number of items."""
        return self._head(_ARRAY)

    def map(self) -> int:
        """Read a map header and return the number of pairs."""
        return self._head(_MAP)

    def _head(self, major: int) -> int:
        at = self._at
        value = self._data[at] - (major << 5) if at < len(self._data) else -1
        if not 0 <= value < 28:
            raise ProtocolError(f"expected {_NAMES[major]} at byte {at}")
        self._at = at + 1
        return value if value < 24 else int.from_bytes(self._take(1 << value - 24))

    def _take(self, size: int) -> bytes:
        start = self._at
        self._at = end = start + size
        if end > len(self._data):
            raise ProtocolError(f"truncated input: expected {size} bytes at byte {start}")
        return self._data[start:end]
