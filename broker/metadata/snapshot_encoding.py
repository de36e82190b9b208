"""Snapshot encoding and decoding for a worker thread, without stalling the event loop.

A thread releases the GIL only while it runs Python code. A single call of `cbor2.dumps` on a large table runs none, and
neither does garbage-collecting or freeing a million rows.
"""

from __future__ import annotations

import io
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

import cbor2

__all__ = ["Rows", "decode_snapshot", "encode_snapshot"]

_ARRAY: Final = 4
"""CBOR's major type."""
_CHUNK: Final = 255
"""The longest array with a two-byte header."""


class Rows:
    """An array that is encoded in chunks as its elements are produced, so that they never all exist at once."""

    def __init__(self, rows: Iterable[object]) -> None:
        self.count = 0
        self.chunks: list[bytes] = []
        remaining = iter(rows)
        while chunk := list(islice(remaining, _CHUNK)):
            head = 1 if len(chunk) < 24 else 2
            self.chunks.append(cbor2.dumps(chunk, canonical=True)[head:])
            self.count += len(chunk)


class _Output(io.BytesIO):
    def write(self, data: Any, /) -> int:  # Any: a buffer
        """Write a chunk. The encoder calls this every few kilobytes, and as Python code it lets other threads run."""
        return super().write(data)


class _Input(io.BytesIO):
    def read(self, size: int | None = -1, /) -> bytes:
        """Read a chunk. Like `_Output.write`, this lets other threads run."""
        return super().read(size)


def _encode_rows(encoder: cbor2.CBOREncoder, rows: object) -> None:
    if not isinstance(rows, Rows):
        raise cbor2.CBOREncodeError(f"cannot encode {type(rows).__name__} in a snapshot")
    encoder.encode_length(_ARRAY, rows.count)
    for chunk in rows.chunks:
        encoder.write(chunk)


def encode_snapshot(data: object) -> bytes:
    """Encode `data` as canonical CBOR."""
    output = _Output()
    cbor2.dump(data, output, canonical=True, default=_encode_rows)
    return output.getvalue()


def decode_snapshot(data: bytes) -> Any:  # Any: the decoded value
    """Decode CBOR. Raises the same errors as `cbor2.loads`."""
    return cbor2.load(_Input(data))
