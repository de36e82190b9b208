"""How often a figure was within which bounds: what is measured once per batch, write or tick, for the metrics page."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

__all__ = ["COMMIT_S", "COUNTS", "DISK_S", "LATE_S", "Histogram", "PutTimes", "Timings"]

DISK_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
COMMIT_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
LATE_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
COUNTS = (1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 5000.0)

MARKS = 6
MEDIAN_OF = 10
"""Of fewer values no median is told."""


class Histogram:
    """Counts by upper bounds, each of which belongs to its class."""

    __slots__ = ("_marks", "bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """The last: above all bounds."""
        self.sum = 0.0
        self._marks: deque[list[int]] = deque(maxlen=MARKS)

    def add(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def mark(self) -> None:
        """Called every 10 s, for `median`."""
        self._marks.append(self.counts.copy())

    def median(self) -> float | None:
        """The bound that half of the values of the last minute do not pass; None: there were too few."""
        before = self._marks[0] if self._marks else [0] * len(self.counts)
        counts = [now - then for now, then in zip(self.counts, before, strict=True)]
        if sum(counts) < MEDIAN_OF:
            return None
        places = accumulate(counts)
        at = next(at for at, reached in enumerate(places) if 2 * reached >= sum(counts))
        return self.bounds[min(at, len(self.bounds) - 1)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Timings:
    """What one replica measures."""

    disk: Histogram
    """Seconds of a write to the log with its sync."""
    commit: Histogram
    """Seconds from a batch's first message until it was acknowledged; leaders only."""
    batch: Histogram
    """Messages of such a batch."""
    late: Histogram
    """Seconds by which the process came late to its regular tick."""


TIME_CLASSES: Final = {
    "<=0ms": 1, "0~10ms": 10, "10~50ms": 50, "50~100ms": 100, "100~200ms": 200, "200~500ms": 500, "500ms~1s": 1_000,
    "1~2s": 2_000, "2~3s": 3_000, "3~4s": 4_000, "4~5s": 5_000, "5~10s": 10_000, "10s~": 1 << 63,
}  # fmt: skip
"""RocketMQ's names of how long a message took to be stored → below so many milliseconds."""
_BOUNDS: Final = tuple(TIME_CLASSES.values())


class PutTimes:
    """How long messages took until their entry was acknowledged."""

    def __init__(self) -> None:
        self.longest_ms = 0
        self.commits, self.batches = Histogram(COMMIT_S), Histogram(COUNTS)
        """Seconds from a batch's first message until it was acknowledged, and its messages."""
        self._minute = 0
        self._counts = self._before = [0] * len(_BOUNDS)

    def add(self, count: int, took_ms: int, now_ms: int) -> None:
        """One batch: its messages, and milliseconds since it was opened."""
        self.commits.add(took_ms / 1000)
        self.batches.add(count)
        self._turn(now_ms)
        self._counts[bisect_right(_BOUNDS, took_ms)] += count
        self.longest_ms = max(self.longest_ms, took_ms)

    def last_minute(self, now_ms: int) -> dict[str, int]:
        """Messages by class, of the last minute that is over."""
        self._turn(now_ms)
        return dict(zip(TIME_CLASSES, self._before, strict=True))

    def _turn(self, now_ms: int) -> None:
        minute = now_ms // 60_000
        if minute != self._minute:
            nothing = [0] * len(_BOUNDS)
            self._before = self._counts if minute == self._minute + 1 else nothing
            self._counts, self._minute = nothing.copy(), minute
