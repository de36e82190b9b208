"""Reports to systemd, for units with `Type=notify` and `WatchdogSec`. Without systemd, nothing is sent."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from math import inf

import trio

__all__ = ["Systemd"]


class Systemd:
    """Takes the socket's address out of the environment, so that child processes do not report for this one."""

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        watchdog_us = os.environ.pop("WATCHDOG_USEC", "")
        self._watchdog_s = int(watchdog_us) / 1e6 if watchdog_us.isdecimal() else 0.0

    @property
    def has_watchdog(self) -> bool:
        return bool(self._address and self._watchdog_s)

    @property
    def hang_s(self) -> float:
        """How long the service may hang before systemd restarts it."""
        return self._watchdog_s if self.has_watchdog else inf

    def ready(self) -> None:
        self._send(b"READY=1")

    def alive(self) -> None:
        if self.has_watchdog:
            self._send(b"WATCHDOG=1")

    async def keep_alive(self) -> None:
        """Report readiness, and then feed the watchdog for as long as this event loop runs."""
        self.ready()
        while self.has_watchdog:
            self.alive()
            await trio.sleep(self._watchdog_s / 4)

    def _send(self, state: bytes) -> None:
        if sys.platform != "linux" or not self._address:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:  # systemd notices silence
            sock.sendto(state, socket.MSG_DONTWAIT, address)
