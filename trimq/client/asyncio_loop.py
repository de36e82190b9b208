"""`EventLoop` for asyncio. Using AnyIO's event, clock and deadline would be a third of the cost of a send."""

from __future__ import annotations

import asyncio  # noqa: TID251  (only what AnyIO would call)
from collections.abc import Awaitable
from functools import partial

import anyio

from trimq.client.timing import EventLoop

__all__ = ["AsyncioLoop"]


class _FutureSleeper:
    """A `Waitable` for one task that waits once."""

    __slots__ = ("_future",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._future = loop.create_future()

    def set(self) -> None:
        if not self._future.done():  # the future may be cancelled while its task has not run yet
            self._future.set_result(None)

    def wait(self) -> Awaitable[object]:
        return self._future


class AsyncioLoop(EventLoop):
    def __init__(self) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self.sleeper = partial(_FutureSleeper, loop)
        self.now = loop.time
        backend = getattr(anyio.lowlevel.current_token(), "backend_class", anyio)  # since AnyIO 4.11
        self._effective = backend.current_effective_deadline
