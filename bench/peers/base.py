"""What the harness asks of a broker under test, ours and the others alike, and the processes behind it."""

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

__all__ = ["QUEUES", "Address", "NotToBeHad", "Open", "Peer", "Processes", "fill_backlog", "free_ports", "until"]

Address = tuple[str, int]
QUEUES = 8
"""Of the topics to which applications send."""


class NotToBeHad(Exception):
    """This broker, or this of its features, is not to be had on this machine; one line says why."""


class Peer(ABC):
    """A running broker: three nodes on loopback, every message replicated to all of them."""

    about = ""
    """Version and settings, for the page."""
    warm_up_s = 1.0
    """For how long it takes a load before it is measured."""
    tls: ssl.SSLContext | None = None
    """How a thin client speaks to it; None: in plain text."""
    java: JavaRun | None = None
    """Its Java client, from the first load that needs one."""
    unconsumed = 0
    """Messages that the last `receive` run left in the backlog."""
    celery: Sequence[object] | None = None
    """How to send to its Celery worker, from the first load that needs one."""

    @cached_property
    def clients(self) -> ExitStack:
        """Ends the clients that are kept between runs."""
        return ExitStack()

    @abstractmethod
    def processes(self) -> Mapping[str, int]:
        """Name → pid of each node."""

    def sends(self, body_bytes: int, *, batch: int = 1) -> tuple[Address, Dialect]:
        """Where and how a thin client sends."""
        raise NotToBeHad("not measured with a thin client")

    def pulls(self, body_bytes: int, *, batch: int, messages: int) -> tuple[Address, Dialect]:
        """Where and how a thin client reads; that many messages are there by then."""
        raise NotToBeHad("not measured with a thin client")

    def library(self) -> Sequence[str]:
        """The arguments of `bench.library`: client and address."""
        raise NotToBeHad("not measured with its library")

    def celery_url(self) -> str:
        """Celery's `broker_url`."""
        raise NotToBeHad("not measured with Celery")

    def namesrv(self, topic: str) -> str:
        """The name server's address, for Apache's clients. The topic exists by then, with `QUEUES` queues."""
        raise NotToBeHad("it does not speak RocketMQ's protocol")

    def backlog(self) -> Sequence[str]:
        """The arguments of `bench.consume`: client, address and a new consumer group. The backlog is there by then."""
        raise NotToBeHad("not measured with its library")


Open = Callable[[Path], AbstractContextManager[Peer]]
"""Starts a broker with its state below a folder; ready when the block begins. Raises NotToBeHad."""


class Processes:
    """Child processes, each with a log file, all ended by their pids."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, command: Sequence[object], *, env: Mapping[str, str] | None = None) -> None:
        self.home.mkdir(parents=True, exist_ok=True)
        with (self.home / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.home,
                env={**os.environ, **(env or {})},
                start_new_session=True,
            )

    def pids(self) -> dict[str, int]:
        return {name: process.pid for name, process in self._running.items()}

    def check(self) -> None:
        """Raises NotToBeHad with the last words of one that ended."""
        for name, process in self._running.items():
            if process.poll() is not None:
                declared = (self.home / f"{name}.log").read_text(errors="replace").split()
                raise NotToBeHad(f"{name} ended: {' '.join(declared)[-400:]}")

    def stop(self) -> None:
        for process in self._running.values():
            if process.poll() is None:
                process.kill()
        for process in self._running.values():
            process.wait()
        self._running.clear()


def fill_backlog(client: str, address: str, messages: int = BACKLOG) -> None:
    """Add messages to the backlog that consumers read."""
    line = [sys.executable, "-m", "bench.consume", "fill", client, address, "--messages", str(messages)]
    subprocess.run(line, cwd=Path(__file__).parents[2], check=True, capture_output=True, timeout=180)


def free_ports(count: int) -> list[int]:
    """Ports that nobody listens on, their two neighbours on both sides free too (RocketMQ takes some of those)."""
    found: list[int] = []
    for port in range(20_000 + time.monotonic_ns() // 1000 % 900 * 10, 32_000, 10):
        if all(_free(port + near) for near in (-2, -1, 0, 1, 2)):
            found.append(port)
            if len(found) == count:
                return found
    raise NotToBeHad("no free ports")


def _free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


def until(what: str, ready: Callable[[], bool], processes: Processes, *, within_s: float = 60.0) -> None:
    """Wait for it. Raises NotToBeHad when it does not come, or a process ends."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        processes.check()
        if ready():
            return
        time.sleep(0.1)
    raise NotToBeHad(f"{what}: not within {within_s:g} s")
