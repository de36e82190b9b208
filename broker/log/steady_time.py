"""Steady time: the clock on which leases and timers wait (decision 0032).

The log time never goes back, so it stands still after a clock that was far ahead is corrected. Steady time is the wall
clock plus a shift, which grows by each such correction. It never goes back either, and it keeps running. Until the
first correction, the two are equal.
"""

from __future__ import annotations

import logging
from typing import Final

from broker.metadata.row_kinds import CLOCK_SHIFT, ClockShift
from broker.metadata.tables import Tables

__all__ = ["STEP_MS", "SteadyTime", "stored_shift_ms"]

log = logging.getLogger(__name__)

STEP_MS: Final = 60_000
"""If the wall clock goes back by less, for example at a failover, time stands still until it has caught up."""
SAVE_MS: Final = 1_000
"""The most by which the steady time that a new leader derives from the log may be behind."""


def stored_shift_ms(tables: Tables) -> int:
    """Return how far steady time is ahead of the wall clock, according to the log."""
    row = tables.rows.single(CLOCK_SHIFT)
    return 0 if row is None else row.shift_ms


class SteadyTime:
    """One leader's steady time."""

    def __init__(self, tables: Tables) -> None:
        self._saved = tables.rows.single(CLOCK_SHIFT) or ClockShift(0, 0, 0)
        self.shift_ms, self._log_ms, last_ms = self._saved
        self.last_ms = max([last_ms, *(done.due_ms for done in tables.timers.queues.values())])

    def read(self, wall_ms: int, log_ms: int) -> int:
        """Return the steady time at these readings of the wall clock and the log time."""
        if log_ms > self._log_ms:
            self._log_ms, self.last_ms = log_ms, max(self.last_ms, log_ms + self.shift_ms)
        if (back_ms := self.last_ms - self.shift_ms - wall_ms) > STEP_MS:
            log.warning("the clock went back, and waits continue from where they were", extra={"ms": back_ms})
            self.shift_ms += back_ms
        self.last_ms = max(self.last_ms, wall_ms + self.shift_ms)
        return self.last_ms

    def to_save(self) -> ClockShift | None:
        """Return the row that the next entry must carry, if the next leader could not derive the time without it."""
        saved = self._saved
        derived_ms = max(saved.steady_ms, self._log_ms + saved.shift_ms if self._log_ms > saved.log_ms else 0)
        if self.shift_ms == saved.shift_ms and self.last_ms - derived_ms < SAVE_MS:
            return None
        self._saved = ClockShift(self.shift_ms, self._log_ms, self.last_ms)
        return self._saved
