"""A channel's prefetch limit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import ceil
from typing import Protocol

import anyio

__all__ = ["POP_MAX", "Window"]

READ_AHEAD = 32
"""The prefetch limit of a channel that sets none."""
POP_MAX = 1_000


class Occupant(Protocol):
    """A delivered message, which takes one slot until it is settled."""

    settled: bool
    on_settled: Callable[[], None] | None


class Window:
    """A channel's prefetch limit, shared fairly among the queues that have messages."""

    def __init__(self) -> None:
        self._limit = READ_AHEAD
        self.used = 0
        self._contenders = 0
        self._paused_for: set[Occupant] = set()  # membership only
        self._turn = anyio.Lock(fast_acquire=True)
        self._freed: anyio.Event | None = None

    @property
    def has_spare(self) -> bool:
        """Whether half of the free slots can be reserved without keeping another queue waiting."""
        return self._limit - self.used >= 2 and not self._paused_for

    def resize(self, prefetch_count: int) -> None:
        self._limit = prefetch_count or READ_AHEAD
        self.free(0)

    def free(self, count: int = 1) -> None:
        self.used -= count
        if self._freed is not None:
            self._freed.set()

    def occupy(self, lease: Occupant) -> None:
        self.used += 1
        lease.on_settled = self.free

    def vacate(self, lease: Occupant) -> None:
        """Stop counting an unsettled message against the limit."""
        if lease.on_settled is not None and not lease.settled:
            lease.on_settled = None
            self.free()

    def pause(self, suspect: Occupant) -> None:
        """Reserve nothing more until `resume`."""
        self._paused_for.add(suspect)

    def resume(self, suspect: Occupant) -> None:
        self._paused_for.discard(suspect)
        self.free(0)

    @asynccontextmanager
    async def reserve(self, *, only_half: bool = False) -> AsyncIterator[int]:
        """Wait for free slots, and reserve a fair share of them for the duration of the block. Yields the count."""
        self._contenders += 1
        count = 0
        try:
            async with self._turn:
                while self.used >= self._limit or self._paused_for:
                    self._freed = anyio.Event()
                    await self._freed.wait()
                shares = self._contenders + 1 if only_half else self._contenders
                count = min(ceil((self._limit - self.used) / shares), POP_MAX)
                self.used += count
            yield count
        finally:
            self._contenders -= 1
            self.free(count)
