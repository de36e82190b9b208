"""Whether a dead letter is open. It is closed once it has been redriven or cancelled."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["ClosedLetters"]


@dataclass(frozen=True, slots=True)
class ClosedLetters:
    """The closed offsets of one queue: all below the offset of its redrive group, and those that are marked."""

    done: int = 0
    marked: frozenset[int] = frozenset()

    def __contains__(self, offset: int) -> bool:
        return offset < self.done or offset in self.marked

    def marks_from(self, first: int) -> list[int]:
        """Return the marks that still matter in a queue with this first offset, ascending."""
        floor = max(first, self.done)
        return sorted(offset for offset in self.marked if offset >= floor)

    def count_open(self, first: int, end: int) -> int:
        first = min(max(first, self.done), end)
        return end - first - sum(first <= offset < end for offset in self.marked)

    def first_open(self, first: int, end: int) -> int:
        """Return the first open offset in a range, or `end`."""
        return next((offset for offset in range(max(first, self.done), end) if offset not in self.marked), end)
