"""The floor for a synced, replicated message in Python: three Trio processes that only forward, write and sync.

It serves one send at a time, and is no broker: it has no index, no recovery and no election.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import trio

from bench.peers.base import Address, Peer, Processes, Unavailable, free_ports, until
from bench.thin import Dialect

__all__ = ["floor"]

RECORD_BYTES = 1024
LOG_RECORDS = 65_536
"""The log is allocated in advance, and reused in a circle."""
_ROOT = Path(__file__).resolve().parents[2]


class _Records:
    """A request is a record, and its response a byte."""

    def hello(self, link: socket.socket) -> None:
        """There is no handshake."""

    def requests(self, count: int) -> bytes:
        return bytes(RECORD_BYTES * count)

    def settled(self, data: bytes) -> tuple[int, int]:
        return len(data), len(data)


class _Floor(Peer):
    about = "the floor: three Trio processes that only forward, write and sync"

    def __init__(self, running: Processes, port: int) -> None:
        self._running = running
        self._port = port

    def processes(self) -> Mapping[str, int]:
        return self._running.pids()

    def sends(self, body_bytes: int, *, batch: int = 1) -> tuple[Address, Dialect]:
        if (body_bytes, batch) != (RECORD_BYTES, 1):
            raise Unavailable(f"it stores only single records of {RECORD_BYTES} bytes")
        return ("127.0.0.1", self._port), _Records()


@contextmanager
def floor(directory: Path) -> Iterator[Peer]:
    running, ports = Processes(directory), free_ports(3)
    try:
        for name, words in {"n2": ports[2:], "n1": ports[1:2], "n0": ports}.items():
            running.start(name, [sys.executable, "-m", __name__, name, *words], env={"PYTHONPATH": str(_ROOT)})
            until(f"{name} to listen", (directory / f"{name}.ready").exists, running)
        yield _Floor(running, ports[0])
    finally:
        running.stop()


async def _receive(link: socket.socket, size: int) -> bytes:
    """Return `size` bytes, or none at the end of the connection."""
    data = b""
    while len(data) < size:
        await trio.lowlevel.wait_readable(link)
        if not (more := link.recv(size - len(data))):
            return b""
        data += more
    return data


def _prompt(link: socket.socket) -> socket.socket:
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return link


class _Node:
    """A follower responds after its sync. The leader does so when the first follower has, too."""

    def __init__(self, log: int, listener: socket.socket, followers: list[socket.socket]) -> None:
        self._log = log
        self._listener = listener
        self._followers = followers
        self._client = listener
        self._committed = 0

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for follower in self._followers:
                nursery.start_soon(self._count_responses, follower)
            places = (number % LOG_RECORDS * RECORD_BYTES for number in count())
            while True:
                await trio.lowlevel.wait_readable(self._listener)
                self._client = _prompt(self._listener.accept()[0])
                while record := await _receive(self._client, RECORD_BYTES):
                    for follower in self._followers:
                        follower.sendall(record)
                    os.pwrite(self._log, record, next(places))
                    os.fdatasync(self._log)
                    if not self._followers:
                        self._client.sendall(b"+")

    async def _count_responses(self, follower: socket.socket) -> None:
        stored = 0
        while await _receive(follower, 1):
            stored += 1
            if stored > self._committed:
                self._committed = stored
                self._client.sendall(b"+")


def _main(name: str, port: str, *followers: str) -> None:
    with (
        Path(f"{name}.data").open("wb", buffering=0) as log,
        socket.create_server(("127.0.0.1", int(port))) as listener,
    ):
        log.write(bytes(LOG_RECORDS * RECORD_BYTES))
        os.fsync(log)
        links = [_prompt(socket.create_connection(("127.0.0.1", int(each)))) for each in followers]
        Path(f"{name}.ready").touch()
        trio.run(_Node(log.fileno(), listener, links).run)


if __name__ == "__main__":
    _main(*sys.argv[1:])
