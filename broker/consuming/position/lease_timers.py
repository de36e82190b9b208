"""The leader's timers for leases, one for each pop or change.

Leases expire in log time, which never goes backwards, but the timers run on the monotonic clock. If a leader's wall
clock was fast or is set back, log time stands still until the wall clock catches up, and timers in log time would keep
messages invisible for longer than requested.

A timer is never cancelled. One whose lease has ended is dropped when it is due, or when all timers are rebuilt.
"""

from __future__ import annotations

import heapq
from typing import Final

import trio
from msgspec import Struct

from broker.metadata.leases import Lease

__all__ = ["LeaseTimer", "LeaseTimers"]

STALE_MAX: Final = 65_536
"""The timers are rebuilt when those started since the last time exceed both this and their number at that time."""
FREE_SLICE: Final = 65_536
"""The number of timers to free before yielding to other tasks."""


class LeaseTimer(Struct, frozen=True, order=True, gc=False):
    """The timer of one lease. Not tracked by the garbage collector, so that a million of them do not slow it down."""

    due_s: float
    gid: int
    key: int
    first: int
    last: int
    """The lease applies to some of the offsets from `first` to `last`, inclusive."""
    lease: Lease


class LeaseTimers:
    """A heap of timers, which one task waits for."""

    def __init__(self) -> None:
        self._heap: list[LeaseTimer] = []
        self._started = 0
        self._built_from = 0
        self._wake = trio.Event()

    def __len__(self) -> int:
        return len(self._heap)

    def start(self, timer: LeaseTimer) -> None:
        heapq.heappush(self._heap, timer)
        self._started += 1
        if self._heap[0] is timer:
            self._wake.set()

    def take_due(self, now_s: float) -> LeaseTimer | None:
        """Remove and return the earliest timer, if it is due."""
        if self._heap and self._heap[0].due_s <= now_s:
            return heapq.heappop(self._heap)
        return None

    async def wait(self, most_s: float) -> bool:
        """Return True at once if a timer is due. Otherwise wait until one may be, and return False."""
        wait_s = self._heap[0].due_s - trio.current_time() if self._heap else most_s
        if wait_s <= 0:
            return True
        self._wake = trio.Event()
        with trio.move_on_after(min(wait_s, most_s)):
            await self._wake.wait()
        return False

    @property
    def mostly_stale(self) -> bool:
        return self._started > max(STALE_MAX, self._built_from)

    async def discard(self) -> None:
        """Drop all timers in slices, before they are rebuilt."""
        stale, self._heap = self._heap, []
        while len(stale) > FREE_SLICE:
            del stale[-FREE_SLICE:]
            await trio.lowlevel.checkpoint()

    def rebuilt(self) -> None:
        self._started, self._built_from = 0, len(self._heap)

    def clear(self) -> None:
        self._heap.clear()
