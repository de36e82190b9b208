"""Encodes a snapshot in a worker thread without keeping the event loop from running.

A thread gives up the interpreter's lock only while it runs Python code. One call of `cbor2.dumps` on a large table runs
none, and neither does the garbage collection or the release of a million rows.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import Any, Final, Generic, TypeVar

import cbor2

__all__ = ["Rows", "encode_snapshot"]

T = TypeVar("T")

_ARRAY: Final = 4
"""CBOR's major type."""
_CHUNK: Final = 256


class Rows(Generic[T]):
    """An array whose elements are made from `items` while it is written. They must not contain `Rows` themselves."""

    def __init__(self, items: Collection[T], row: Callable[[T], object]) -> None:
        self._items = items
        self._row = row

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:  # Any: plain data
        return map(self._row, self._items)


class _Output(io.BytesIO):
    def write(self, data: Any, /) -> int:  # Any: a buffer
        """The encoder calls this every few kilobytes. Being Python code, it lets other threads run."""
        return super().write(data)


def _encode_rows(encoder: cbor2.CBOREncoder, rows: object) -> None:
    if not isinstance(rows, Rows):
        raise cbor2.CBOREncodeError(f"a snapshot cannot hold {type(rows).__name__}")
    encoder.encode_length(_ARRAY, len(rows))
    remaining = iter(rows)
    while chunk := list(islice(remaining, _CHUNK)):
        head = 1 if len(chunk) < 24 else 2 if len(chunk) < 256 else 3
        encoder.write(cbor2.dumps(chunk, canonical=True)[head:])


def encode_snapshot(data: object) -> bytes:
    """Canonical CBOR."""
    output = _Output()
    cbor2.dump(data, output, canonical=True, default=_encode_rows)
    return output.getvalue()
