"""One Redis server from the system's packages, which fsyncs every write, under a task library."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from bench.peers.base import Open, Peer, Processes, Unavailable, free_ports, until

__all__ = ["opener"]


class _Redis(Peer):
    def __init__(self, running: Processes, library: str, port: int, about: str) -> None:
        self.about = about
        self._running = running
        self._tasks = library, f"redis://127.0.0.1:{port}"

    def processes(self) -> Mapping[str, int]:
        return self._running.pids()

    def tasks(self) -> tuple[str, str]:
        return self._tasks


def opener(library: str) -> Open:
    @contextmanager
    def opened(directory: Path) -> Iterator[Peer]:
        if (server := shutil.which("redis-server")) is None:
            raise Unavailable("redis-server is not installed")
        try:
            release = version(library)
        except PackageNotFoundError:
            raise Unavailable(f"{library} is not installed") from None
        words = subprocess.run([server, "--version"], capture_output=True, text=True, check=True).stdout.split()
        about = f"{library} {release} on one Redis {words[2].removeprefix('v=')} with `appendfsync always`"
        running, (port,) = Processes(directory), free_ports(1)
        try:
            durable = ["--appendonly", "yes", "--appendfsync", "always"]
            running.start("redis", [server, "--bind", "127.0.0.1", "--port", port, *durable])
            until("Redis", lambda: "Ready to accept" in (directory / "redis.log").read_text(), running)
            yield _Redis(running, library, port, about)
        finally:
            running.stop()

    return opened
