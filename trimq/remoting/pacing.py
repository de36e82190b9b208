"""The controls with which a service measures and slows down one connection, whatever its protocol."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

__all__ = ["METERED_FRAMES", "Pacing"]

METERED_FRAMES: Final = 16
"""The number of a metered connection's requests that are served before other connections get their turn."""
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
