"""The retention policy: pure functions that choose the segments to remove, by age, hour and disk pressure.

Only whole sealed segments are removed, oldest first, and never the newest two. Their entries must be committed,
dispatched, and at or below the *older* of the two snapshots, so that nothing can need them. The settings are RocketMQ's
`fileReservedTime`, `deleteWhen` and `diskMaxUsedSpaceRatio`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

__all__ = ["KEEP_SEGMENTS", "RetentionConfig", "SealedSegment", "expired"]

KEEP_SEGMENTS: Final = 2
"""Always keep this many segments, so that a follower that was briefly offline can catch up from the log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionConfig:
    """The settings that decide when segments are removed."""

    reserved_ms: int = 72 * 3600 * 1000
    """The minimum time to keep messages (`fileReservedTime`)."""
    delete_hours: frozenset[int] = frozenset({4})
    """Hours of the day, local time, in which expired segments are removed (`deleteWhen`)."""
    disk_share_max: float = 0.75
    """Above this disk usage, expired segments are removed at any hour (`diskMaxUsedSpaceRatio`)."""
    disk_share_force: float = 0.85
    """Above this disk usage, the oldest segments are removed even if not expired, until usage is below it."""
    reserve_bytes: int = 256 << 20
    """Free space that producers may not use (`diskReserveBytes`)."""

    def reserve(self, disk_bytes: int) -> int:
        """Return the reserve for a disk of this size, which is at most 5% of it."""
        return min(self.reserve_bytes, disk_bytes // 20)


@dataclass(frozen=True, slots=True)
class SealedSegment:
    """The properties of a sealed segment that retention needs."""

    last_index: int
    newest_ms: int
    """Store time of its newest message."""
    share: float = 0.0
    """Its share of the disk's total size."""
    deleted: bool = False
    """Whether all its messages were deleted with their topics, or trimmed from them."""


def expired(
    segments: Sequence[SealedSegment], config: RetentionConfig, *, now_ms: int, used_share: float, removable: int
) -> int:
    """Return the number of sealed segments to remove now, oldest first.

    `segments` holds all sealed segments, which the active one follows. `removable` is the newest index that is no
    longer needed.
    """
    candidates = max(0, len(segments) - (KEEP_SEGMENTS - 1))
    in_hours = datetime.fromtimestamp(now_ms / 1000).hour in config.delete_hours
    count, left = 0, used_share
    for segment in segments[:candidates]:
        if segment.last_index > removable:
            break
        old = segment.deleted or now_ms - segment.newest_ms >= config.reserved_ms
        if not (old and (in_hours or used_share > config.disk_share_max)) and left <= config.disk_share_force:
            break
        count += 1
        left -= segment.share
    return count
