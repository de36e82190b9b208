"""The index from which a server reads one page of a large table, without sorting the table."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

__all__ = ["SortedNames"]

BLOCK: Final = 512
_LAST: Final = itemgetter(-1)


class SortedNames:
    """Distinct names in order. They are kept in blocks, so that a change moves only a few."""

    def __init__(self) -> None:
        self._blocks: list[list[str]] = []

    def add(self, name: str) -> None:
        """Add a name that is not present."""
        if not self._blocks:
            self._blocks.append([name])
            return
        at = min(bisect_left(self._blocks, name, key=_LAST), len(self._blocks) - 1)
        block = self._blocks[at]
        insort(block, name)
        if len(block) == 2 * BLOCK:
            self._blocks[at : at + 1] = block[:BLOCK], block[BLOCK:]

    def remove(self, name: str) -> None:
        """Remove a name that is present."""
        at = bisect_left(self._blocks, name, key=_LAST)
        block = self._blocks[at]
        del block[bisect_left(block, name)]
        if not block:
            del self._blocks[at]

    def clear(self) -> None:
        self._blocks.clear()

    def after(self, name: str) -> Iterator[str]:
        """Yield the names after `name`. One that is added or removed in the meantime may or may not appear."""
        while (at := bisect_right(self._blocks, name, key=_LAST)) < len(self._blocks):
            block = self._blocks[at]
            rest = block[bisect_right(block, name) :]
            yield from rest
            name = rest[-1]
