"""The interface of a broker under test, whether trimq or another, and helpers to manage its processes."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from bench.consume import BACKLOG
from bench.thin import Dialect

if TYPE_CHECKING:
    from bench.java_client import JavaRun

__all__ = ["QUEUES", "Address", "Open", "Peer", "Processes", "Unavailable", "fill_backlog", "free_ports", "until"]

Address = tuple[str, int]
QUEUES = 8
"""Number of queues in the topics of the application loads."""


class Unavailable(Exception):
    """A broker or one of its features is unavailable on this machine."""


class Peer(ABC):
    """A running broker: three nodes on loopback, with every message replicated to all of them."""

    about = ""
    """Version and settings, for docs/reference/performance.md."""
    warm_up_s = 1.0
    """Time under load before measurement starts."""
    tls: ssl.SSLContext | None = None
    """The thin client's TLS context, or None for plain text."""
    java: JavaRun | None = None
    """The Java client, started by the first load that needs it."""
    unconsumed = 0
    """Messages that the last `receive` run left in the backlog."""
    worker: Sequence[object] | None = None
    """The command that sends to the worker of a task library, which is started by the first load that needs it."""

    @cached_property
    def clients(self) -> ExitStack:
        """Closes the clients that are kept between runs."""
        return ExitStack()

    @abstractmethod
    def processes(self) -> Mapping[str, int]:
        """Return the pid of each node, by name."""

    def sends(self, body_bytes: int, *, batch: int = 1) -> tuple[Address, Dialect]:
        """Return the address and dialect for sending with the thin client."""
        raise Unavailable("not measured with a thin client")

    def group_sends(self, body_bytes: int) -> Sequence[tuple[Address, Dialect]]:
        """Like `sends`, for each of several replica groups."""
        raise Unavailable("it has one replica group")

    def pulls(self, body_bytes: int, *, batch: int, messages: int) -> tuple[Address, Dialect]:
        """Store at least `messages` messages, and return the address and dialect for reading with the thin client."""
        raise Unavailable("not measured with a thin client")

    def library(self) -> Sequence[str]:
        """Return the arguments for `bench.library`: client and address."""
        raise Unavailable("not measured with its library")

    def celery_url(self) -> str:
        """Return Celery's `broker_url`."""
        raise Unavailable("not measured with Celery")

    def tasks(self) -> tuple[str, str]:
        """Return its own task library, from `bench.task_libraries`, and the address for that."""
        raise Unavailable("it has no task library")

    def live(self, topic: str) -> Sequence[str]:
        """Ensure that `topic` exists, and return the arguments for `bench.delivery`: client and address."""
        raise Unavailable("not measured with its library")

    def namesrv(self, topic: str) -> str:
        """Ensure that `topic` exists with `QUEUES` queues, and return the name server's address."""
        raise Unavailable("it does not support RocketMQ's protocol")

    def backlog(self, mode: str = "pop") -> Sequence[str]:
        """Fill the backlog, and return the arguments for `bench.consume`: client, address and a new consumer group."""
        raise Unavailable("not measured with its library")


Open = Callable[[Path], AbstractContextManager[Peer]]
"""Starts a broker with its data in a directory, and yields it once it is ready. Raises Unavailable."""


class Processes:
    """A set of child processes, each with a log file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, command: Sequence[object], *, env: Mapping[str, str] | None = None) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={**os.environ, **(env or {})},
                start_new_session=True,
            )

    def pids(self) -> dict[str, int]:
        return {name: process.pid for name, process in self._running.items()}

    def check(self) -> None:
        """Raise Unavailable, with the end of its log, if a process has exited."""
        for name, process in self._running.items():
            if process.poll() is not None:
                declared = (self.directory / f"{name}.log").read_text(errors="replace").split()
                raise Unavailable(f"{name} exited: {' '.join(declared)[-400:]}")

    def stop(self) -> None:
        for process in self._running.values():
            if process.poll() is None:
                process.kill()
        for process in self._running.values():
            process.wait()
        self._running.clear()


def fill_backlog(client: str, address: str, messages: int = BACKLOG, mode: str = "pop") -> None:
    """Add messages to the backlog that consumers read."""
    line = [sys.executable, "-m", "bench.consume", "fill", client, address, "--messages", str(messages)]
    line += ["--mode", mode]
    subprocess.run(line, cwd=Path(__file__).parents[2], check=True, capture_output=True, timeout=180)


def free_ports(count: int) -> list[int]:
    """Return unused ports with two free ports on each side, because RocketMQ also uses adjacent ports."""
    found: list[int] = []
    for port in range(20_000 + time.monotonic_ns() // 1000 % 900 * 10, 32_000, 10):
        if all(_free(port + near) for near in (-2, -1, 0, 1, 2)):
            found.append(port)
            if len(found) == count:
                return found
    raise Unavailable("no free ports")


def _free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


def until(what: str, ready: Callable[[], bool], processes: Processes, *, within_s: float = 60.0) -> None:
    """Poll until `ready()` is true. Raise Unavailable on timeout, or if a process exits."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        processes.check()
        if ready():
            return
        time.sleep(0.1)
    raise Unavailable(f"timed out after {within_s:g} s waiting for {what}")
