"""The interfaces that the host provides (streams, network, files), and `Signal`, which wakes one waiting task.

The interfaces are repeated here as protocols, so that this package imports nothing from its host. Time comes from
`trio.current_time()` and cancel scopes, which a test clock can drive. Randomness is passed in as a `random.Random`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol, runtime_checkable

import trio

__all__ = [
    "BROKEN",
    "PeerNetwork",
    "PeerStream",
    "PromptPeerStream",
    "RaftFile",
    "RaftFileSystem",
    "Signal",
    "StreamHandler",
]


BROKEN = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)
"""The exceptions that a broken connection may raise."""


class PeerStream(Protocol):
    """A bidirectional byte stream."""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return at least one byte, or `b""` at the end of the stream."""
        ...

    async def send_all(self, data: bytes) -> None: ...

    async def aclose(self) -> None: ...


@runtime_checkable
class PromptPeerStream(Protocol):
    """A stream that can also send from synchronous code."""

    def send_now(self, data: bytes) -> int:
        """Send as much as possible without blocking, and return the number of bytes sent, which may be 0.

        Never raises. Must not be called while a `send_all` is in progress.
        """
        ...


StreamHandler = Callable[[PeerStream], Awaitable[None]]


class PeerNetwork(Protocol):
    """A factory of outgoing and incoming streams."""

    async def connect(self, host: str, port: int) -> PeerStream:
        """Open a connection. Raises `OSError`, which is `ConnectionRefusedError` if nothing listens on the port."""
        ...

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: Any) -> None:  # Any: TaskStatus
        """Accept connections until cancelled. Calls `started(bound port)`, or raises `OSError` if binding fails."""
        ...


class RaftFile(Protocol):
    """An open file. Offsets and sizes are in bytes."""

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        """Write all parts, and fsync them if `sync` is set. Raises `OSError`."""
        ...

    async def pread(self, at: int, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the file."""
        ...

    async def aclose(self) -> None: ...


class RaftFileSystem(Protocol):
    """A directory. Paths are relative to it."""

    async def open(self, path: str, *, create: bool = False) -> RaftFile: ...

    async def sync_dir(self, path: str) -> None: ...


class Signal:
    """An auto-resetting event with a single waiter. Several `set` calls before the waiter runs cause one wake-up.

    A group's tasks wait several times for each unbatched message, so a wait allocates no object.
    """

    __slots__ = ("_set", "_waiter")

    def __init__(self) -> None:
        self._set = False
        self._waiter: trio.lowlevel.Task | None = None

    def set(self) -> None:
        """Wake the waiter, now or at its next `wait`."""
        self._set = True
        if self._waiter is not None:
            waiter, self._waiter = self._waiter, None
            trio.lowlevel.reschedule(waiter)

    @property
    def is_set(self) -> bool:
        """Whether `wait` would return immediately."""
        return self._set

    async def wait(self) -> None:
        """Wait until `set` has been called since the last return. Cancellation does not consume the wake-up."""
        if self._set:
            await trio.lowlevel.checkpoint()
        else:
            assert self._waiter is None, "a signal has only one waiter"
            self._waiter = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        self._set = False

    def _abort(self, raise_cancel: Callable[[], object]) -> trio.lowlevel.Abort:
        self._waiter = None
        return trio.lowlevel.Abort.SUCCEEDED
