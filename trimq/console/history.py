"""Rates and lag over the last 24 hours, in bounded memory.

Each tier keeps `POINTS` points at its own resolution. A tier drops a series once all its values are zero, so idle
topics cost nothing.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

__all__ = ["SERIES_MAX", "History", "Key", "Point", "Sample"]

POINTS = 102
STEPS_S = (10.0, 40.0, 240.0, 960.0)
"""The resolution of each tier. The tiers cover 15 minutes, 1 hour, 6 hours and 24 hours."""
SLACK_S = 1.0
"""Samples are unevenly spaced, so one that is up to this early still ends an interval."""
SERIES_MAX = 10_000
GAP_S = 100.0
"""A longer period without samples is drawn as a gap."""

Key = tuple[str, str]
"""The kind of a series (`cluster`, `topic` or `group`) and its name."""


class Sample(NamedTuple):
    """The messages produced and consumed since the previous sample, and the lag now."""

    produced: int
    consumed: int
    lag: int


class Point(NamedTuple):
    """The mean rates of the interval that ends at time `at`, and the lag at its end."""

    at: float
    produced: float
    consumed: float
    lag: float


_IDLE = Sample(0, 0, 0)


class _Tier:
    def __init__(self, step_s: float, start: float) -> None:
        self.step_s = step_s
        self.intervals: deque[tuple[float, float]] = deque(maxlen=POINTS)
        self.series: dict[Key, array[float]] = {}
        """Produced rate, consumed rate and lag for each recent interval. Leading zeros are omitted."""
        self.counts: dict[Key, tuple[int, int]] = {}
        """Messages produced and consumed since `_start`."""
        self._start = start

    def record(self, now: float, samples: Mapping[Key, Sample]) -> None:
        for key, sample in samples.items():
            produced, consumed = self.counts.get(key, (0, 0))
            self.counts[key] = produced + sample.produced, consumed + sample.consumed
        if (elapsed := now - self._start) < self.step_s - SLACK_S:
            return
        self.intervals.append((self._start, now))
        for key in self.series.keys() | self.counts.keys():
            produced, consumed = self.counts.get(key, (0, 0))
            values = self.series.setdefault(key, array("f"))
            values.extend((produced / elapsed, consumed / elapsed, samples.get(key, _IDLE).lag))
            del values[: -3 * POINTS]
            if not any(values):
                del self.series[key]
        self.counts, self._start = {}, now

    def points(self, key: Key, since: float) -> list[Point | None]:
        values = list(self.series.get(key, ()))
        values[:0] = [0.0] * (3 * len(self.intervals) - len(values))
        found: list[Point | None] = []
        for index, (start, end) in enumerate(self.intervals):
            if end >= since:
                if end - start > self.step_s + GAP_S:
                    found.append(None)
                found.append(Point(end, *values[3 * index : 3 * index + 3]))
        return found


class History:
    """All series, at every resolution. Times are seconds on any one clock, and the first interval begins at `start`."""

    def __init__(self, start: float) -> None:
        self.start = start
        self._tiers = [_Tier(step, start) for step in STEPS_S]
        self._dropped: set[Key] = set()

    def record(self, now: float, samples: Mapping[Key, Sample]) -> None:
        """Record samples. A missing series counts as zero, and new series beyond `SERIES_MAX` are dropped."""
        coarsest = self._tiers[-1]
        known = coarsest.series.keys() | coarsest.counts.keys()
        new = [key for key, sample in samples.items() if key not in known and any(sample)]
        self._dropped = set(new[max(0, SERIES_MAX - len(known)) :])
        kept = {key: sample for key, sample in samples.items() if any(sample) and key not in self._dropped}
        for tier in self._tiers:
            tier.record(now, kept)

    def points(self, key: Key, now: float, seconds: float) -> list[Point | None] | None:
        """Return the points of the last `seconds`, oldest first, with None for a gap.

        Returns None if the series was dropped for lack of capacity.
        """
        if key in self._dropped:
            return None
        needed = min(seconds, now - self.start)
        tier = next((each for each in self._tiers if (each.step_s - SLACK_S) * (POINTS - 2) >= needed), self._tiers[-1])
        return tier.points(key, now - seconds)
