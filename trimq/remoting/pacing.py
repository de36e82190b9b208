"""The controls with which a service measures and slows down one connection, whatever its protocol."""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Final

import trio

__all__ = ["FIRST_FRAMES", "METERED_FRAMES", "Pacing", "Turns", "frames_for_turn"]

METERED_FRAMES: Final = 16
"""The number of a metered connection's requests that are served before other connections get their turn."""
FIRST_FRAMES: Final = 64
"""The same for any connection, until the cost of its requests is known. It never gets fewer than `METERED_FRAMES`."""
TURN_S: Final = 0.005
"""How long one connection's requests should take at a time."""
PASS_S: Final = 0.010
"""After serving requests for this long, a server lets the event loop finish its pass."""
WOKEN_MIN: Final = 16
WOKEN_MAX: Final = 256
"""The bounds on the number of waiting connections that get a chance in each pass.

It doubles after a pass that used less than half of `PASS_S`, and halves after one that used all of it.
"""
DISMISS_S: Final = 1.0


class Pacing:
    """The controls of one connection. Cancelling `reading` closes it."""

    __slots__ = ("_reading", "_resume_at", "is_closed", "meter", "on_close")

    def __init__(self, reading: trio.CancelScope) -> None:
        self.meter: Callable[[int], None] | None = None
        """Called with the size of the bodies that are sent to the client."""
        self.on_close: list[Callable[[], None]] = []
        self.is_closed = False
        self._reading = reading
        self._resume_at: float | None = None

    def pause(self, seconds: float) -> None:
        """Read no further request for this long."""
        self._resume_at = max(self._resume_at or -math.inf, trio.current_time() + seconds)

    @property
    def is_paused(self) -> bool:
        return self._resume_at is not None

    async def resumed(self) -> None:
        """Wait until the pause is over. This is always a checkpoint."""
        resume_at, self._resume_at = self._resume_at, None
        if resume_at is None:
            await trio.lowlevel.checkpoint()
        else:
            await trio.sleep_until(resume_at)

    def dismiss(self) -> None:
        """Close the connection once its client has had time to read a refusal, unless `keep` is called."""
        self._reading.deadline = min(self._reading.deadline, trio.current_time() + DISMISS_S)

    def keep(self) -> None:
        self._reading.deadline = math.inf

    def count(self, frames: bytes) -> None:
        """Report the bodies of one or more whole frames to the meter."""
        at = size = 0
        while at < len(frames):
            length = int.from_bytes(frames[at : at + 4])
            size += length - 4 - int.from_bytes(frames[at + 5 : at + 8])
            at += 4 + length
        if size > 0 and self.meter is not None:
            self.meter(size)

    def closed(self) -> None:
        self.is_closed = True
        while self.on_close:
            self.on_close.pop()()


def frames_for_turn(served: int, took_s: float, most: int) -> int:
    """Return how many of a connection's requests to serve at a time, given how long the last ones took."""
    if took_s * most <= TURN_S * served:
        return most
    affordable = int(TURN_S * served / took_s)
    return min(most, max(METERED_FRAMES, affordable))


class Turns:
    """Limits the time that all connections of a server take in one pass of the event loop.

    Every task that is ready runs in each pass, so a burst on many connections would delay heartbeats and timers.
    """

    __slots__ = ("_is_waking", "_tickets", "_waiting", "_woken_count", "spent_s")

    def __init__(self) -> None:
        self.spent_s = 0.0
        self._tickets = count()
        self._waiting: list[tuple[int, trio.Event]] = []
        """A heap, oldest first. A connection that wakes too late in a pass keeps its place."""
        self._is_waking = False
        self._woken_count = WOKEN_MIN

    async def wait(self) -> None:
        """Return when there is time left, and the connections that have waited longer have had their chance."""
        if self.spent_s < PASS_S and not self._waiting:
            return
        ticket = next(self._tickets)
        while True:
            heappush(self._waiting, (ticket, woken := trio.Event()))
            self._wake_soon()
            await woken.wait()
            if self.spent_s < PASS_S:
                return

    def _wake_soon(self) -> None:
        if self._waiting and not self._is_waking:
            self._is_waking = True
            trio.lowlevel.current_trio_token().run_sync_soon(self._wake)

    def _wake(self) -> None:
        if self.spent_s < PASS_S / 2:
            self._woken_count = min(2 * self._woken_count, WOKEN_MAX)
        elif self.spent_s >= PASS_S:
            self._woken_count = max(self._woken_count // 2, WOKEN_MIN)
        self.spent_s = 0.0
        for _ in range(min(len(self._waiting), self._woken_count)):
            heappop(self._waiting)[1].set()
        trio.lowlevel.current_trio_token().run_sync_soon(self._woken)

    def _woken(self) -> None:
        """Runs in the same pass as the woken connections. Resetting the time there would give them twice as much."""
        self._is_waking = False
        self._wake_soon()
