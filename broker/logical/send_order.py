"""Keeps sends in order of arrival although each runs in its own task."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable

import trio

from broker.server.request import Refused
from broker.topics.owners import WAIT_S
from trimq.wire.codes import ResponseCode

__all__ = ["SendOrder"]


class SendOrder:
    """A FIFO queue of sends for each key, such as a client and a message queue."""

    def __init__(self) -> None:
        self._newest: dict[Hashable, trio.Event] = {}

    def join(self, key: Hashable, send: Callable[[trio.Event], Awaitable[bytes | None]]) -> Awaitable[bytes | None]:
        """Join a key's queue immediately. The result must be awaited, and runs `send` after its predecessor.

        `send` may set the event that it receives to let its successor start before it returns.
        """
        before, done, arrived = self._newest.get(key), trio.Event(), trio.current_time()
        self._newest[key] = done

        async def run() -> bytes | None:
            try:
                if before is not None:
                    await before.wait()
                if trio.current_time() - arrived > WAIT_S:
                    raise Refused(
                        ResponseCode.SYSTEM_BUSY, "[OVERLOAD]earlier sends to this queue are still waiting: try again"
                    )
                return await send(done)
            finally:
                done.set()
                if self._newest.get(key) is done:
                    del self._newest[key]

        return run()
