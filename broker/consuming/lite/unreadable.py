"""The lite topics that wait because one of their messages cannot be read, typically from an unavailable tier.

A new leader learns the lite topic of an inherited message by reading it. If it cannot, the hash in the message's lease
tells it which lite topic must wait, so that all others continue in order.
"""

from __future__ import annotations

from collections import deque
from typing import Final
from zlib import crc32

__all__ = ["Unreadable", "name_hash"]

PLACES_MAX: Final = 64


def name_hash(name: str) -> int:
    """Return the hash by which a lease names its lite topic. It is stored, and never 0."""
    return crc32(name.encode()) or 1


class Unreadable:
    """The waiting lite topics of one consumer group, and some of the reads that failed."""

    def __init__(self) -> None:
        self._hashes: set[int] = set()  # membership only
        self._places: deque[tuple[int, int]] = deque(maxlen=PLACES_MAX)

    def __bool__(self) -> bool:
        return bool(self._hashes)

    def __contains__(self, name: str) -> bool:
        return bool(self._hashes) and name_hash(name) in self._hashes

    def add(self, hashes: list[int], key: int, offset: int) -> None:
        self._hashes.update(hashes)
        self._places.append((key, offset))

    def next_place(self) -> tuple[int, int]:
        """Return the queue key and offset to try next. They take turns, because one may never become readable."""
        self._places.rotate()
        return self._places[0]

    def clear(self) -> None:
        self._hashes.clear()
        self._places.clear()
