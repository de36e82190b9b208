"""The in-memory harness: a network, disks and machines inside the test's own Trio loop, on an autojump clock.

A `Machine` can be started, killed and wiped. Its subclass decides what runs on it: a whole broker
(`tests/broker/machines.py`), or only the replication layer over a small store (`raft_cluster.py`).
"""

from __future__ import annotations

import itertools
import random
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from broker.env import Env
from broker.store.fs import FileSystem
from broker.store.fs_memory import MemoryDisk, MemoryFileSystem
from tests.support.network import HostNet, MemoryNetwork

START_MS = 1_700_000_000_000


class LoopClock:
    """A wall clock that follows Trio's clock, so that both jump together."""

    def wall_ms(self) -> int:
        return START_MS + int(trio.current_time() * 1000)


@dataclass
class World:
    """The network and disks of one test. A broker that is reopened in the same world finds its files."""

    network: MemoryNetwork = field(default_factory=MemoryNetwork)
    disks: dict[str, MemoryFileSystem] = field(default_factory=dict)
    seed: str = "test"
    memory_bytes: int = 4 << 30
    disk_latency_s: float = 0.0
    _lives: Iterator[int] = field(default_factory=itertools.count)

    def env(self, host: str = "10.0.0.1", boot_id: str = "") -> Env:
        seed = f"{self.seed}/{host}/{next(self._lives)}"
        return Env(
            clock=LoopClock(),
            network=self.at(host),
            open_fs=self._open_fs,
            seed=seed,
            memory_bytes=self.memory_bytes,
            boot_id=boot_id,
        )

    def at(self, host: str) -> HostNet:
        return HostNet(self.network, host)

    def disk(self, root: str) -> MemoryFileSystem:
        if root not in self.disks:
            self.disks[root] = MemoryDisk(random.Random(f"{self.seed}/{root}"), latency_s=self.disk_latency_s)
        return self.disks[root]

    @asynccontextmanager
    async def _open_fs(self, root: str) -> AsyncIterator[FileSystem]:
        yield self.disk(root)


class Machine(ABC):
    """A host with one disk per replica group, and a process that can be started and killed."""

    def __init__(self, world: World, nursery: trio.Nursery, name: str, ip: str, groups: Sequence[str]) -> None:
        self.name, self.ip = name, ip
        self.lives = 0
        """The number of times its process was started."""
        self.boots = 1
        """The number of times the machine was powered on."""
        self._world, self._nursery = world, nursery
        self._roots = {group: f"{name}/{group}" for group in groups}
        self._down = trio.Event()
        self._down.set()

    @abstractmethod
    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the machine's process."""

    @abstractmethod
    def _abort(self) -> None:
        """Make `_run` return without cleaning up."""

    @property
    def up(self) -> bool:
        return not self._down.is_set()

    @property
    def disks(self) -> dict[str, MemoryFileSystem]:
        """The disk of each replica group."""
        return {group: self._world.disk(root) for group, root in self._roots.items()}

    async def start(self) -> None:
        assert not self.up
        self._down = trio.Event()
        self.lives += 1
        await self._nursery.start(self._live)

    async def _live(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            await self._run(task_status)
        finally:
            self._down.set()

    async def kill(self, *, keep: float | None = 1.0) -> None:
        """Simulate kill -9 or a power loss.

        `keep` is the share of unsynced data that survives: 1.0 for kill -9, 0.0 for a power loss, or None for a random
        share.
        """
        self.boots += keep != 1.0
        for disk in self.disks.values():
            disk.crash(keep=keep)
        self._world.network.reset(self.ip)
        self._abort()
        with trio.CancelScope(shield=True):
            await self._down.wait()

    def wipe(self) -> None:
        """Replace the disks with empty ones."""
        assert not self.up
        for root in self._roots.values():
            self._world.disks.pop(root, None)


async def until(what: Callable[[], object], seconds: float = 10.0) -> None:
    """Poll `what` every 10 ms of test time until it is true. Raise `TooSlowError` after `seconds`."""
    with trio.fail_after(seconds):
        while not what():  # noqa: ASYNC110  (there is no event for "anything changed")
            await trio.sleep(0.01)
