"""The time against which a store measures the age of its messages, before it deletes them.

It is the wall clock, except that a leap forward is not believed for a day, because a deletion cannot be undone. A leap
shows against the monotonic clock, or at a start against the time that the store last saved. A long outage looks the
same as a leap, unless another replica has kept running. The day passes only while the other replicas' clocks agree.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from statistics import median_low
from typing import Final, NamedTuple

from broker.store.fs import FileSystem, read_whole, write_whole

__all__ = ["AgeClock", "Reading"]

log = logging.getLogger(__name__)

PATH: Final = "clock"
LEAP_MS: Final = 60_000
SAVE_MS: Final = 30 * 60_000
OUTAGE_MS: Final = 2 * SAVE_MS
"""At a start, the wall clock is believed if it is no further past the saved time."""
DOUBT_MS: Final = 24 * 3_600_000
STEP_MS: Final = 1_000
REPORT_MS: Final = 15 * 60_000
"""How long `moved_ms` reports a step of the clock."""


class Reading(NamedTuple):
    """What a replica tells the others about its clock."""

    wall_ms: int
    believed_ms: int
    is_new: bool = False
    """Whether its store has no past yet, so that its belief is no evidence."""
    leapt_ms: int = 0
    """The part of its doubt that it saw while running. The rest may be an outage."""

    @property
    def after_outage_ms(self) -> int:
        """The time, if the leap that it found at its start was an outage."""
        return self.wall_ms - self.leapt_ms

    @property
    def is_sure(self) -> bool:
        return self.believed_ms == self.wall_ms and not self.is_new

    def to_ext(self) -> dict[str, str]:
        ext = {"clockMs": str(self.wall_ms), "believedMs": str(self.believed_ms), "leaptMs": str(self.leapt_ms)}
        return ext | ({"isNew": "true"} if self.is_new else {})

    @classmethod
    def from_ext(cls, ext: Mapping[str, str]) -> Reading | None:
        """Return the reading in a response, or None for an earlier version's."""
        try:
            return cls(int(ext["clockMs"]), int(ext["believedMs"]), "isNew" in ext, int(ext["leaptMs"]))
        except (KeyError, ValueError):
            return None


class AgeClock:
    def __init__(self, wall_ms: Callable[[], int], monotonic_s: Callable[[], float]) -> None:
        self._wall_ms = wall_ms
        self._monotonic_s = monotonic_s
        self._read_ms, self._wall_was_ms = self._monotonic_ms(), wall_ms()
        self._believed_ms = self._wall_was_ms
        self._leaps: list[tuple[int, int]] = []
        """The size of each leap that is not believed yet, and for how long it has been in doubt. Oldest first."""
        self._saved: int | None = None
        self._is_anchored = False
        self._moved_ms = self._moved_at_ms = self._leapt_ms = 0
        self.awaits_comparison = False

    def _monotonic_ms(self) -> int:
        return round(self._monotonic_s() * 1000)

    async def load(self, fs: FileSystem) -> None:
        """Continue from the saved time. Without a readable one, `anchor` takes its place."""
        with suppress(OSError, ValueError):
            self._saved, *leaps = map(int, (await read_whole(fs, PATH)).split())
            if (gap_ms := self._believed_ms - self._saved) > OUTAGE_MS:
                self._leaps = list(zip(leaps[::2], leaps[1::2], strict=False))
                stopped_ms = gap_ms - sum(size_ms for size_ms, _ in self._leaps)
                self._believed_ms = self._saved + (stopped_ms if 0 <= stopped_ms <= OUTAGE_MS else 0)

    def anchor(self, log_ms: int) -> None:
        """Let a store without a saved time start from its log's time, before it adds its own clock's to the log."""
        if self._saved is None and not self._is_anchored and log_ms and self.read().believed_ms - log_ms > OUTAGE_MS:
            self._believed_ms = log_ms
        self._is_anchored |= bool(log_ms)

    def await_comparison(self) -> None:
        """Let a store without a saved time count nothing as old until `compare`: its log may have a leap in it."""
        self.awaits_comparison = self._saved is None

    def compare(self, members: Sequence[Reading | None]) -> None:
        """Take account of the other members' clocks. None stands for one that is silent.

        A new store takes on their doubt. A leap's day begins again unless a majority agrees with this clock. If one of
        those has seen no leap, it was only an outage.
        """
        own, others = self.read(), [each for each in members if each is not None]
        established = [each for each in others if not each.is_new]
        if self.awaits_comparison and (established or 2 * (1 + len(others)) > 1 + len(members)):
            witnesses = (own, *(established or others))  # all are new when a group is formed
            self._believed_ms = min(own.believed_ms, median_low(each.believed_ms for each in witnesses))
            self.awaits_comparison = False
        agreeing = [each for each in others if own.wall_ms - each.wall_ms <= LEAP_MS]
        if 2 * (1 + len(agreeing)) <= 1 + len(members):
            self._leaps = [(size_ms, 0) for size_ms, _ in self._leaps]
        elif any(each.is_sure and each.wall_ms - own.wall_ms <= LEAP_MS for each in agreeing):
            self._believed_ms, self._leaps = own.wall_ms, []

    async def save(self, fs: FileSystem) -> None:
        """Store the time, if the stored one is old. Raises `OSError`."""
        now_ms = self.now_ms()
        if not self.awaits_comparison and (self._saved is None or abs(now_ms - self._saved) >= SAVE_MS):
            await write_whole(fs, PATH, [b"%d\n" % now_ms, *(b"%d %d\n" % leap for leap in self._leaps)])
            self._saved = now_ms

    def now_ms(self) -> int:
        return 0 if self.awaits_comparison else self.read().believed_ms

    def read(self) -> Reading:
        wall_ms, read_ms = self._wall_ms(), self._monotonic_ms()
        passed_ms = read_ms - self._read_ms
        if abs(step_ms := wall_ms - self._wall_was_ms - passed_ms) >= STEP_MS:
            self._moved_ms, self._moved_at_ms = self._moved_ms + step_ms, read_ms
            self._leapt_ms += step_ms
        elif read_ms - self._moved_at_ms > REPORT_MS:
            self._moved_ms = 0
        self._read_ms, self._wall_was_ms = read_ms, wall_ms
        self._believed_ms += passed_ms
        self._update_leaps(wall_ms - self._believed_ms, passed_ms)
        if wall_ms - self._believed_ms <= LEAP_MS:
            self._believed_ms, self._leaps = wall_ms, []
        self._leapt_ms = max(0, min(self._leapt_ms, wall_ms - self._believed_ms))
        return Reading(wall_ms, self._believed_ms, self.awaits_comparison, self._leapt_ms)

    def _update_leaps(self, gap_ms: int, passed_ms: int) -> None:
        """Believe the leaps that have had their day, and make the others add up to the gap to the wall clock."""
        kept = []
        for size_ms, doubted_ms in self._leaps:
            size_ms = max(0, min(size_ms, gap_ms))  # the clock may have been set back
            gap_ms -= size_ms
            if doubted_ms + passed_ms >= DOUBT_MS:
                self._believed_ms += size_ms
            elif size_ms:
                kept.append((size_ms, doubted_ms + passed_ms))
        if gap_ms > LEAP_MS:
            log.warning(
                "the clock has leapt ahead: for a day, retention does not count that time",
                extra={"seconds": gap_ms // 1000},
            )
            kept.append((gap_ms, 0))
        self._leaps = kept

    def doubt_ms(self) -> int:
        """Return how far the wall clock is ahead of `now_ms`."""
        wall_ms, believed_ms, is_new, _ = self.read()
        return wall_ms if is_new else wall_ms - believed_ms

    def moved_ms(self) -> int:
        """Return by how much the wall clock was set recently, which is 0 again once it has been set back."""
        self.read()
        return self._moved_ms
