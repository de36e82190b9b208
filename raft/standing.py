"""Decides which stores of a replica group a forced recovery has left behind. Peers and name servers both use it.

A recovery begins a new *era* of terms, and every store with a term of an earlier era is left behind. Two stores that
are both recovered by mistake begin the same era, at different terms. Of those, the one that has appended less since is
left behind, so a store that returns unused cannot displace one that has served.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

__all__ = ["BRANCH_TERMS", "Standing", "recovery_term"]

ERA_TERMS: Final = 1 << 24
"""The old members would need this many elections to reach the next era."""
BRANCH_TERMS: Final = 1 << 20
"""Separates the terms of two members that are recovered into the same era."""


def recovery_term(after: int, place: int) -> int:
    """Return the term for the recovery of a store that has seen term `after`. `place` distinguishes the members."""
    return (after // ERA_TERMS + 2) * ERA_TERMS + place * BRANCH_TERMS % ERA_TERMS


@dataclass(frozen=True, slots=True)
class Standing:
    """The position of a store relative to the forced recoveries of its group."""

    lineage: int
    """The random id of the group's log, or 0 if the store is empty."""
    term: int
    recovered: int = 0
    """The term of the last recovery in its log, or 0."""
    progress: int = 0
    """The number of entries in its log after that recovery."""

    def rivals(self, other: Standing) -> bool:
        """Return whether the two follow different recoveries of the same era."""
        return (
            self._is_related(other)
            and self.term // ERA_TERMS == other.recovered // ERA_TERMS
            and self.term // BRANCH_TERMS != other.recovered // BRANCH_TERMS
        )

    def loses_to(self, other: Standing) -> bool:
        """Return whether this store must be fenced.

        `other` may be outdated. Progress only grows, so two rivals never both lose.
        """
        if self.rivals(other):
            is_caught_up = self.recovered // BRANCH_TERMS == self.term // BRANCH_TERMS  # a new member may not be yet
            return is_caught_up and (self.progress, self.recovered) < (other.progress, other.recovered)
        return self._is_related(other) and self.term < other.recovered

    def _is_related(self, other: Standing) -> bool:
        return bool(self.lineage and other.recovered) and self.lineage == other.lineage
