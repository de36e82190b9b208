"""Retention: decides which segments may be removed, by age, at a certain hour or under disk pressure. Pure.

Whole sealed segments, oldest first, never the newest two, and only what nobody can need: entries that are committed,
dispatched, and at or below the *older* of the two snapshots. Settings are RocketMQ's `fileReservedTime`, `deleteWhen`
and `diskMaxUsedSpaceRatio`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

__all__ = ["RetentionConfig", "SealedSegment", "expired"]

KEEP_SEGMENTS: Final = 2
"""Always keep this many segments, so that a follower that was away briefly can catch up by entries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionConfig:
    """When segments go."""

    reserved_ms: int = 72 * 3600 * 1000
    """Keep messages at least so long (`fileReservedTime`)."""
    delete_hours: frozenset[int] = frozenset({4})
    """Hours of the day, local time, in which expired segments are removed (`deleteWhen`)."""
    disk_share_max: float = 0.75
    """Above this share of the disk expired segments go at any hour (`diskMaxUsedSpaceRatio`)."""
    disk_share_force: float = 0.85
    """Above this share the oldest segments go although they have not expired, as many as bring the disk below it."""
    reserve_bytes: int = 256 << 20
    """Room that producers may not fill (`diskReserveBytes`)."""

    def reserve(self, disk_bytes: int) -> int:
        """The reserve on a disk of this size: a twentieth of it at most."""
        return min(self.reserve_bytes, disk_bytes // 20)


@dataclass(frozen=True, slots=True)
class SealedSegment:
    """What the decision needs of a sealed segment."""

    last_index: int
    newest_ms: int
    """Store time of its newest message."""
    share: float = 0.0
    """Of the disk."""
    deleted: bool = False
    """All its messages were deleted with their topics, or trimmed from them."""


def expired(
    segments: Sequence[SealedSegment], config: RetentionConfig, *, now_ms: int, used_share: float, removable: int
) -> int:
    """How many of the sealed segments to remove now, oldest first.

    `segments` are all sealed ones (the active one follows them); `removable`: newest index that nobody needs.
    """
    may_go = max(0, len(segments) - (KEEP_SEGMENTS - 1))
    in_hours = datetime.fromtimestamp(now_ms / 1000).hour in config.delete_hours
    count, left = 0, used_share
    for segment in segments[:may_go]:
        if segment.last_index > removable:
            break
        old = segment.deleted or now_ms - segment.newest_ms >= config.reserved_ms
        if not (old and (in_hours or used_share > config.disk_share_max)) and left <= config.disk_share_force:
            break
        count += 1
        left -= segment.share
    return count
