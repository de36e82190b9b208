"""The messages that a consumer group has moved past without running them. Written from level 8 on.

A finished message leaves no trace, so only this row tells one that was skipped from one that is done. It is history:
no delivery depends on it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from operator import itemgetter
from typing import Final, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from broker.metadata.rows import Part, RowKind, packed

__all__ = ["NO_SKIPS", "SKIPS", "Cause", "Skip", "Skips", "gaps", "runs"]

RANGES_MAX: Final = 256
RESETS_MAX: Final = 8


class Cause(IntEnum):
    """Why messages were skipped. The numbers are stored."""

    DELETED = 0
    """A purge or a limit of their topic deleted them first."""
    UNDELIVERED = 1
    """They were before the group's start, had expired, or were withheld."""
    RESET = 2
    UNCLEAR = 3
    """Some may have been skipped: a tool has committed past them, or the row has no room left to tell which."""
    RUNNING = 4
    """A reset skipped them while workers had them, so they may have run."""

    @property
    def is_certain(self) -> bool:
        """Whether such a message has certainly not finished."""
        return self not in (Cause.UNCLEAR, Cause.RUNNING)


Skip: TypeAlias = tuple[int, int, Cause]
"""The offsets from the first up to the second, and why."""


class Skips(Struct, frozen=True, omit_defaults=True):
    ranges: tuple[Skip, ...] = ()
    """Ascending and disjoint."""
    resets: tuple[tuple[int, int, int], ...] = ()
    """The ranges that the latest resets went back over, and their log times. Cancellations there are undone."""

    def cause(self, offset: int) -> Cause | None:
        after = bisect_right(self.ranges, offset, key=itemgetter(0))
        if after and offset < self.ranges[after - 1][1]:
            return self.ranges[after - 1][2]
        return None

    def reset_ms(self, offset: int) -> int:
        """Return the log time of the latest reset that went back over an offset, or 0."""
        return max((at_ms for target, end, at_ms in self.resets if target <= offset < end), default=0)

    def including(self, added: Iterable[Skip]) -> Skips:
        merged: list[Skip] = []
        for first, end, cause in sorted([*self.ranges, *added]):
            if merged and (first < merged[-1][1] or (first == merged[-1][1] and cause is merged[-1][2])):
                merged[-1] = merged[-1][0], max(end, merged[-1][1]), merged[-1][2]
            else:
                merged.append((first, end, cause))
        if len(merged) > RANGES_MAX:
            oldest, merged = merged[: 1 - RANGES_MAX], merged[1 - RANGES_MAX :]
            merged.insert(0, (oldest[0][0], oldest[-1][1], Cause.UNCLEAR))
        return replace(self, ranges=tuple(merged))

    def excluding(self, start: int, stop: int) -> Skips:
        """Return this without the offsets of a range, which are delivered after all."""
        before = [(first, min(end, start), cause) for first, end, cause in self.ranges if first < start]
        after = [(max(first, stop), end, cause) for first, end, cause in self.ranges if end > stop]
        return replace(self, ranges=(*before, *after))

    def after_reset(self, target: int, reached: int, at_ms: int) -> Skips:
        resets = self.resets
        if target < reached:
            resets = *(each for each in resets if each[0] < target or each[1] > reached), (target, reached, at_ms)
        return replace(self.excluding(target, 1 << 62), resets=resets[-RESETS_MAX:])


NO_SKIPS: Final = Skips()
SKIPS: Final = RowKind[tuple[int, int], Skips]("skips", (Part.GROUP_OFFSETS, Part.QUEUE), packed(Skips))


def runs(offsets: Iterable[int]) -> list[tuple[int, int]]:
    """Return ascending offsets as ranges."""
    found: list[tuple[int, int]] = []
    for offset in offsets:
        if found and found[-1][1] == offset:
            found[-1] = found[-1][0], offset + 1
        else:
            found.append((offset, offset + 1))
    return found


def gaps(first: int, end: int, taken: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the ranges between two offsets that are outside these ascending ones."""
    for low, high in (*taken, (end, end)):
        if first < min(low, end):
            yield first, min(low, end)
        first = max(first, high)
