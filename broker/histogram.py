"""Histograms for the metrics page. On the hot path they are updated once per batch, write or tick."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

__all__ = ["COMMIT_S", "COUNTS", "DISK_S", "LATE_S", "Histogram", "Latencies", "PutTimes", "Timings"]

DISK_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
COMMIT_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
LATE_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
COUNTS = (1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 5000.0)

# RocketMQ's bounds.
MESSAGE_BYTES = (1 << 10, 4 << 10, 512 << 10, 1 << 20, 2 << 20, 4 << 20)
REQUEST_MS = (1, 3, 5, 7, 10, 100, 1_000, 2_000, 3_000, 5_000)
TRANSACTION_MS = (5_000, 60_000, 600_000, 3_600_000, 43_200_000, 86_400_000)
DELAY_S = (60, 600, 3_600, 43_200, 86_400)

MARKS = 6
MEDIAN_OF = 10
"""The minimum number of values for which a median is reported."""


class Histogram:
    """A histogram whose buckets have inclusive upper bounds."""

    __slots__ = ("_marks", "bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """The last bucket counts the values above all bounds."""
        self.sum = 0.0
        self._marks: deque[list[int]] = deque(maxlen=MARKS)

    def add(self, value: float, times: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += times
        self.sum += value * times

    def add_all(self, values: Sequence[float]) -> None:
        """Add many values, with one loop iteration per bucket instead of per value."""
        ordered, below = sorted(values), 0
        self.sum += sum(ordered)
        while below < len(ordered):
            at = bisect_left(self.bounds, ordered[below])
            end = bisect_right(ordered, self.bounds[at]) if at < len(self.bounds) else len(ordered)
            self.counts[at] += end - below
            below = end

    def mark(self) -> None:
        """Snapshot the counts for `median`. Called every 10 s."""
        self._marks.append(self.counts.copy())

    def median(self) -> float | None:
        """Return the upper bound of the last minute's median bucket, or None if there were too few values."""
        before = self._marks[0] if self._marks else [0] * len(self.counts)
        counts = [now - then for now, then in zip(self.counts, before, strict=True)]
        if sum(counts) < MEDIAN_OF:
            return None
        places = accumulate(counts)
        at = next(at for at, reached in enumerate(places) if 2 * reached >= sum(counts))
        return self.bounds[min(at, len(self.bounds) - 1)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Timings:
    """The histograms of one replica."""

    disk: Histogram
    """Seconds per log write, including the fsync."""
    commit: Histogram
    """Seconds from a batch's first message to its acknowledgement. Recorded only on leaders."""
    batch: Histogram
    """Messages per batch."""
    late: Histogram
    """Seconds by which the process's periodic tick was late."""
    sizes: Histogram
    """Bytes per stored message. Recorded only on leaders."""
    sends: Histogram
    """The same as `commit`, but in milliseconds and recorded once per message."""


@dataclass(frozen=True, slots=True)
class Latencies:
    """The latency histograms of one replica's features."""

    transactions: Histogram = field(default_factory=lambda: Histogram(TRANSACTION_MS))
    """Milliseconds from a half message to its commit or rollback."""
    delays: Histogram = field(default_factory=lambda: Histogram(DELAY_S))
    """Seconds from the send of a delivered timer message to its due time."""
    requests: defaultdict[int, Histogram] = field(default_factory=lambda: defaultdict(lambda: Histogram(REQUEST_MS)))
    """Milliseconds per request, by request code. Covers the requests that run in a worker or a task."""


TIME_CLASSES: Final = {
    "<=0ms": 1, "0~10ms": 10, "10~50ms": 50, "50~100ms": 100, "100~200ms": 200, "200~500ms": 500, "500ms~1s": 1_000,
    "1~2s": 2_000, "2~3s": 3_000, "3~4s": 4_000, "4~5s": 5_000, "5~10s": 10_000, "10s~": 1 << 63,
}  # fmt: skip
"""Maps RocketMQ's labels for store latency buckets to their exclusive upper bounds in milliseconds."""
_BOUNDS: Final = tuple(TIME_CLASSES.values())


class PutTimes:
    """Statistics on the time until a message's entry is acknowledged."""

    def __init__(self) -> None:
        self.longest_ms = 0
        self.commits, self.batches = Histogram(COMMIT_S), Histogram(COUNTS)
        """Seconds from a batch's first message to its acknowledgement, and messages per batch."""
        self.sizes, self.sends = Histogram(MESSAGE_BYTES), Histogram(REQUEST_MS)
        """See `Timings`."""
        self._minute = 0
        self._counts = self._before = [0] * len(_BOUNDS)

    def add(self, count: int, took_ms: int, now_ms: int) -> None:
        """Record a batch of `count` messages that was acknowledged `took_ms` after it was opened."""
        self.commits.add(took_ms / 1000)
        self.batches.add(count)
        self.sends.add(took_ms, count)
        self._turn(now_ms)
        self._counts[bisect_right(_BOUNDS, took_ms)] += count
        self.longest_ms = max(self.longest_ms, took_ms)

    def last_minute(self, now_ms: int) -> dict[str, int]:
        """Return the message counts per latency bucket for the last complete minute."""
        self._turn(now_ms)
        return dict(zip(TIME_CLASSES, self._before, strict=True))

    def _turn(self, now_ms: int) -> None:
        minute = now_ms // 60_000
        if minute != self._minute:
            nothing = [0] * len(_BOUNDS)
            self._before = self._counts if minute == self._minute + 1 else nothing
            self._counts, self._minute = nothing.copy(), minute
