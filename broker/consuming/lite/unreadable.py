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
    """The unreadable messages of one consumer group."""

    def __init__(self) -> None:
        self.heads: set[tuple[int, int]] = set()  # membership only
        """The queue keys and offsets of those that are first in their subqueues."""
        self.hashes: set[int] = set()  # membership only
        """The lite topics of those that a scan has passed over. Their subqueues are incomplete."""
        self._places: deque[tuple[int, int]] = deque(maxlen=PLACES_MAX)
        """Where some of the failed reads began."""

    def __bool__(self) -> bool:
        return bool(self._places)

    def is_incomplete(self, name: str) -> bool:
        return bool(self.hashes) and name_hash(name) in self.hashes

    def add_head(self, key: int, offset: int) -> None:
        self.heads.add((key, offset))
        self._places.append((key, offset))

    def add_passed_over(self, key: int, offset: int, hashes: list[int]) -> None:
        self.hashes.update(hashes)
        self._places.append((key, offset))

    def next_place(self) -> tuple[int, int]:
        """Return the queue key and offset to try next. They take turns, because one may never become readable."""
        self._places.rotate()
        return self._places[0]

    def clear(self) -> None:
        self.heads.clear()
        self.hashes.clear()
        self._places.clear()
