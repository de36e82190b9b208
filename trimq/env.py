"""Interfaces to the outside world: clock, network and streams.

No part of trimq reads the wall clock, opens a socket or draws a random number directly. Servers and clients are passed
these protocols, so the simulator can control time and the network, and tests need neither sockets nor sleeps. The real
implementations are in `trimq.remoting.system`. `raft` declares structurally identical protocols of its own.

There is no interface for waiting. Code uses Trio's (or AnyIO's) clock and cancel scopes, which a test clock can drive.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol, runtime_checkable

import anyio
import trio

__all__ = [
    "BROKEN",
    "Addressed",
    "Clock",
    "Network",
    "NonBlockingStream",
    "Resolver",
    "Stream",
    "StreamHandler",
    "TaskStatus",
]


class Clock(Protocol):
    """The wall clock. It provides timestamps but no ordering, because it can jump in either direction."""

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970-01-01 UTC."""
        ...


class Stream(Protocol):
    """A bidirectional byte stream: a TCP socket, TLS, WebSocket, or a simulated link.

    One task may receive while another sends, but two tasks must not send at the same time. A broken connection raises
    one of `BROKEN`.
    """

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return between 1 and `max_bytes` bytes, or `b""` at the end of the stream."""
        ...

    async def send_all(self, data: bytes) -> None:
        """Send all of `data`. If the call fails or is cancelled, an unknown part was sent, so close the stream."""
        ...

    async def aclose(self) -> None:
        """Close the stream immediately, even if cancelled. This is idempotent."""
        ...


@runtime_checkable
class NonBlockingStream(Protocol):
    """A stream that can also send from synchronous code, without blocking."""

    def send_now(self, data: bytes) -> int:
        """Send as much as possible without blocking, and return the number of bytes, which may be 0.

        This never raises. It must not be called while a `send_all` is in progress.
        """
        ...


@runtime_checkable
class Addressed(Protocol):
    """A stream with the addresses of its two ends. The server makes up a label for a `Stream` without them."""

    peer: str
    """The remote `ip:port`."""

    local: str
    """The local `ip:port`, at which the peer reached this process."""


class TaskStatus(Protocol):
    """The task status that Trio's and AnyIO's `start()` pass in. `started(value)` reports that the service is ready."""

    def started(self, value: Any, /) -> None: ...  # Any: the type depends on the service


StreamHandler = Callable[[Stream], Awaitable[None]]
"""A function that serves one connection until it ends. The network then closes the stream."""


class Network(Protocol):
    """A source of outgoing and incoming streams."""

    async def connect(self, host: str, port: int) -> Stream:
        """Open a stream. Raises `OSError` if the connection fails."""
        ...

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        """Accept connections until cancelled, running `handler` in a task for each.

        Calls `task_status.started` with the bound port once it is listening; port 0 picks a free one. Raises `OSError`
        before that if the address cannot be bound.
        """
        ...


@runtime_checkable
class Resolver(Protocol):
    """A network that has host names."""

    async def resolve(self, host: str) -> list[str]:
        """Return a name's IPv4 addresses, or else its IPv6 addresses. Raises `OSError`."""
        ...


BROKEN: Final = (
    OSError,
    anyio.BrokenResourceError,
    anyio.ClosedResourceError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)
"""The exceptions that a stream raises when its connection is lost, or when another task has closed it."""
