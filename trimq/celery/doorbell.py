"""Wakes the thread that waits for Celery's messages."""

from __future__ import annotations

import socket
from contextlib import suppress

__all__ = ["Doorbell"]


class Doorbell:
    """A wakeup socket. The background thread makes it readable, and a thread, greenlet or event loop waits on it."""

    def __init__(self) -> None:
        self.socket, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._rung = False

    def ring(self) -> None:
        if not self._rung:
            self._rung = True
            with suppress(OSError):
                self._writer.send(b"\0")

    def wait(self, timeout: float | None) -> None:
        """Wait for a wakeup, then reset. Check for work afterwards, because a concurrent `ring` may be absorbed."""
        self.socket.settimeout(timeout)
        with suppress(TimeoutError, BlockingIOError):
            self.socket.recv(64)
        self._rung = False

    def close(self) -> None:
        self._writer.close()
        self.socket.close()
