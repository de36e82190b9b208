"""When a replica saw its log grow, while store times say nothing about age.

After a clock that was far ahead is corrected, store times stay in the future until it has caught up. The age that is
derived from these samples is never too high, and needs nobody's wall clock.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter
from typing import Final

__all__ = ["Arrivals"]

SAMPLES_MAX: Final = 2_048


class Arrivals:
    def __init__(self) -> None:
        self._samples: list[tuple[int, float]] = []
        """The end of the log, and when it was first seen there, on a monotonic clock."""

    def note(self, end: int, now_s: float) -> None:
        samples = self._samples
        if not samples or end > samples[-1][0]:
            samples.append((end, now_s))
        if len(samples) > SAMPLES_MAX:
            del samples[1 : SAMPLES_MAX // 2 : 2]  # older samples become coarser

    def age_ms(self, position: int, now_s: float) -> int:
        """Return for how long, at least, the log has had the record at this position."""
        at = bisect_right(self._samples, position, key=itemgetter(0))
        return round((now_s - self._samples[at][1]) * 1000) if at < len(self._samples) else 0
