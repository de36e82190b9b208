"""Sizing of a pop consumer's prefetch by the speed of its handlers.

A prefetched message is invisible to the other members while its lease runs down, so a consumer prefetches only what it
will finish within about 50 ms. A consumer with slow handlers or little traffic prefetches nothing. This module does no
I/O and reads no clock.
"""

from __future__ import annotations

from typing import Final

__all__ = ["Prefetch"]

INTERVAL_S: Final = 0.1
"""Finished messages are counted over intervals of this length."""
FINISHED_MIN: Final = 32
"""The messages per interval needed for prefetching. Below it, one pop for each free handler keeps up."""
LIMIT_MAX: Final = 512


class Prefetch:
    """A counter of the messages that were finished soon after their arrival."""

    __slots__ = ("_current", "_interval_ends", "_interval_s", "_most", "_previous", "_prompt_s", "stale_s")

    def __init__(self, invisible_s: float, most: int | None = None) -> None:
        self._most = LIMIT_MAX if most is None else min(most // 2, LIMIT_MAX)  # a prefetch adds to as many waiting
        self._interval_s = min(INTERVAL_S, invisible_s / 20)
        self._prompt_s = 3 * self._interval_s
        self.stale_s = 10 * self._interval_s
        """A prefetched message that has waited this long for a handler is released."""
        self._interval_ends = float("-inf")
        self._current = self._previous = 0

    def finished(self, arrived: float, now: float) -> None:
        """Count a finished message, unless it was slow: a burst of slow handlers does not justify a prefetch."""
        if now - arrived < self._prompt_s:
            if now >= self._interval_ends:
                self._next_interval(now)
            self._current += 1

    def limit(self, now: float) -> int:
        """Return the prefetch size, which is also the number of waiting messages below which to fetch again."""
        if now >= self._interval_ends:
            self._next_interval(now)
        count = max(self._current, self._previous)
        return min(count // 2, self._most) if count >= FINISHED_MIN else 0

    def _next_interval(self, now: float) -> None:
        self._previous = self._current if now < self._interval_ends + self._interval_s else 0
        self._current = 0
        self._interval_ends = now + self._interval_s
