"""A real broker process with fault injection for its disk, network, clock and event loop.

    python -m trimq.testing.faulty_broker FAULTS_FILE -c broker-a.conf ...

The broker uses real sockets and files, through thin wrappers that apply the faults listed in a JSON file: partitioned
peer links, a full, slow, hanging or failing disk, a wrong wall clock, or a blocked event loop. A drill writes one file
per node, and the node reloads it when it changes. This needs no privileges, even to block one direction of a link or to
make fdatasync fail.

A partitioned link behaves like TCP with dropped packets: sent data is delayed, nothing is reset, and new connections
hang. Each pair of nodes shares one connection, so both directions are blocked on the node that opened it.
"""

from __future__ import annotations

import errno
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar

import trio

from broker.__main__ import main as broker_main
from broker.env import Env
from broker.store.fs import File, FileSystem, offload
from trimq.env import Clock, Network, Stream, StreamHandler, TaskStatus

__all__ = [
    "FaultState",
    "FaultyClock",
    "FaultyFiles",
    "FaultyNetwork",
    "InjectedFaults",
    "main",
    "read_faults",
    "surround",
    "write_faults",
]

T = TypeVar("T")

POLL_INTERVAL_S = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class InjectedFaults:
    """The faults currently injected into one node. The default is none."""

    blocked_to: tuple[int, ...] = ()
    """Peer ports to which sending is blocked."""
    blocked_from: tuple[int, ...] = ()
    """Peer ports from which receiving is blocked."""
    disk_full: bool = False
    """Creating or extending a file fails with ENOSPC. Allocated space can still be written."""
    sync_fails: bool = False
    """Every sync fails with EIO, after the write."""
    sync_delay_ms: int = 0
    """Extra latency of every sync."""
    disk_hangs: bool = False
    """Writes and syncs block until this is cleared."""
    wall_offset_ms: int = 0
    """Offset added to the wall clock."""
    stall_ms: int = 0
    """Time for which the event loop is blocked, once for each new `stall_number`."""
    stall_number: int = 0

    def as_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Parse the output of `as_json`. Raise ValueError if `text` is invalid."""
        raw: Any = json.loads(text)
        known = {each.name for each in fields(cls)}
        if not isinstance(raw, dict) or not known.issuperset(raw):
            raise ValueError(f"invalid fault description: {text!r:.80}")
        values: dict[str, Any] = {name: tuple(each) if isinstance(each, list) else each for name, each in raw.items()}
        return cls(**values)


def write_faults(path: Path, faults: InjectedFaults) -> None:
    """Replace the faults file atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    temporary.write_text(faults.as_json())
    temporary.replace(path)


def read_faults(path: Path) -> InjectedFaults:
    """Read a faults file. A missing file means no faults."""
    try:
        return InjectedFaults.from_json(path.read_text())
    except FileNotFoundError:
        return InjectedFaults()


class FaultState:
    """The current faults, reloaded from a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.now = read_faults(path)
        self._seen = self._stamp()
        self._changed = trio.Event()

    async def until_it_is(self, faults: InjectedFaults) -> None:
        """Wait until exactly these faults have been loaded."""
        while self.now != faults:
            await self._changed.wait()

    async def until(self, healed: str) -> None:
        """Wait until the `InjectedFaults` field named `healed` is false."""
        while getattr(self.now, healed):
            await self._changed.wait()

    async def until_reachable(self, port: int, *, sending: bool, receiving: bool) -> None:
        """Wait until the link to the peer port is open in the given directions."""
        while (sending and port in self.now.blocked_to) or (receiving and port in self.now.blocked_from):
            await self._changed.wait()

    async def watch(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reload the file whenever it changes, until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            stamp = self._stamp()
            if stamp == self._seen:
                continue
            self._seen = stamp
            before, self.now = self.now, read_faults(self._path)
            self._changed.set()
            self._changed = trio.Event()
            self._stall(before)

    def _stall(self, before: InjectedFaults) -> None:
        if self.now.stall_number != before.stall_number:
            time.sleep(self.now.stall_ms / 1000)  # noqa: TID251 - stopping the whole loop is the fault

    def _stamp(self) -> tuple[int, int]:
        try:
            found = os.stat(self._path)
        except FileNotFoundError:
            return 0, 0
        return found.st_mtime_ns, found.st_ino


class FaultyClock:
    """A wall clock with an injected offset."""

    def __init__(self, clock: Clock, state: FaultState) -> None:
        self._clock = clock
        self._state = state

    def wall_ms(self) -> int:
        return self._clock.wall_ms() + self._state.now.wall_offset_ms


class _GatedStream:
    """A connection to a peer that holds back data in each partitioned direction."""

    def __init__(self, inner: Stream, port: int, state: FaultState) -> None:
        self._inner = inner
        self._port = port
        self._state = state
        self.peer: str = getattr(inner, "peer", "")
        self.local: str = getattr(inner, "local", "")

    async def receive_some(self, max_bytes: int) -> bytes:
        data = await self._inner.receive_some(max_bytes)
        await self._state.until_reachable(self._port, sending=False, receiving=True)
        return data

    async def send_all(self, data: bytes) -> None:
        await self._state.until_reachable(self._port, sending=True, receiving=False)
        await self._inner.send_all(data)

    async def aclose(self) -> None:
        await self._inner.aclose()


class FaultyNetwork:
    """A network whose outgoing connections can be partitioned."""

    def __init__(self, network: Network, state: FaultState) -> None:
        self._network = network
        self._state = state

    async def connect(self, host: str, port: int) -> Stream:
        await self._state.until_reachable(port, sending=True, receiving=True)
        return _GatedStream(await self._network.connect(host, port), port, self._state)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        await self._network.serve(handler, host, port, task_status=task_status)


class _FaultyFile:
    def __init__(self, inner: File, path: Path, state: FaultState) -> None:
        self._inner = inner
        self._path = path
        self._state = state
        self._size = path.stat().st_size

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        end = at + sum(map(len, parts))
        await self._before(grows_to=end)
        if not sync:
            await self._inner.write(at, parts, sync=False)
        else:
            await self._before_sync()
            await self._inner.write(at, parts, sync=not self._state.now.sync_fails)
            self._check_sync()
        self._size = max(self._size, end)

    async def pread(self, at: int, size: int) -> bytes:
        return await self._inner.pread(at, size)

    async def sync(self) -> None:
        await self._before()
        await self._before_sync()
        self._check_sync()
        await self._inner.sync()

    async def truncate(self, size: int) -> None:
        await self._before(grows_to=size)
        await self._inner.truncate(size)
        self._size = size

    async def aclose(self) -> None:
        await self._inner.aclose()

    async def _before(self, grows_to: int = 0) -> None:
        with trio.CancelScope(shield=True):  # a disk operation in progress cannot be cancelled
            await self._state.until("disk_hangs")
        if self._state.now.disk_full and grows_to > self._size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))

    async def _before_sync(self) -> None:
        if self._state.now.sync_delay_ms:
            with trio.CancelScope(shield=True):
                await trio.sleep(self._state.now.sync_delay_ms / 1000)

    def _check_sync(self) -> None:
        if self._state.now.sync_fails:
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(self._path))


class FaultyFiles:
    """A file system with injected disk faults."""

    def __init__(self, inner: FileSystem, root: Path, state: FaultState) -> None:
        self._inner = inner
        self._root = root
        self._state = state

    async def open(self, path: str, *, create: bool = False) -> File:
        full = self._root / path
        if self._state.now.disk_full and create and not full.exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(full))
        return _FaultyFile(await self._inner.open(path, create=create), full, self._state)

    async def listdir(self, path: str) -> list[str]:
        return await self._inner.listdir(path)

    async def mkdir(self, path: str) -> None:
        await self._inner.mkdir(path)

    async def rename(self, old: str, new: str) -> None:
        await self._inner.rename(old, new)

    async def unlink(self, path: str) -> None:
        await self._inner.unlink(path)

    async def sync_dir(self, path: str) -> None:
        await self._inner.sync_dir(path)

    async def space(self) -> tuple[int, int]:
        free, total = await self._inner.space()
        return (0 if self._state.now.disk_full else free), total

    async def offload(self, work: Callable[[], T]) -> T:
        return await offload(self._inner, work)


@asynccontextmanager
async def surround(path: Path, env: Env) -> AsyncIterator[Env]:
    """Yield a copy of `env` that injects the faults in the file at `path`."""
    state = FaultState(path)

    @asynccontextmanager
    async def open_fs(root: str) -> AsyncIterator[FileSystem]:
        async with env.open_fs(root) as files:
            yield FaultyFiles(files, Path(root), state)

    async with trio.open_nursery() as nursery:
        await nursery.start(state.watch)
        yield replace(
            env,
            clock=FaultyClock(env.clock, state),
            network=FaultyNetwork(env.network, state),
            open_fs=open_fs,
        )
        nursery.cancel_scope.cancel()


def main() -> None:
    path = Path(sys.argv[1])
    broker_main(sys.argv[2:], surround=partial(surround, path))


if __name__ == "__main__":
    main()
