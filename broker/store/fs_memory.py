"""An in-memory file system with deterministic fault injection.

Tests and the deterministic simulator use it. It has no threads and no clock of its own, and every random choice comes
from the `random.Random` that is passed in. It passes the same test suite as the real file system. Besides what a reader
sees, it tracks what would survive a power loss:

- File content: the synced bytes, and the writes and truncations since the last sync, in order. `crash()` applies a
  random subset of them, with each write torn at 512-byte sectors. If two overlapping writes survive, the later one
  wins.
- **A failed sync loses data, as on Linux**: whatever was written since the last sync is marked clean. Readers still see
  it, `evict()` or `crash()` reveals the earlier content, and the next sync has nothing to write and reports success.
  (Changes of length belong to the file system's journal and stay pending.)
- Names: creations, renames and removals since the directory's last sync. `crash()` keeps a prefix of them per
  directory, as journalling file systems do. A rename between two directories stays atomic.

Faults are injected by rules (`DiskFault`): the n-th call of a kind on a matching path fails or stalls. `power_loss_at`
cuts the power during a given call, `capacity` causes ENOSPC after a short write, `lying` makes syncs succeed without
effect, and `flip` corrupts bits.

`MemoryDisk` is a variant in which trailing zeros take no memory, for tests that start whole brokers. A store
zero-fills its files 16 MiB or more ahead of its writes, and copying those zeros would dominate a broker's startup time.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

import trio

from broker.store.fs import File, check_path
from broker.store.log_files import CHUNK_BYTES

__all__ = ["SECTOR_BYTES", "DiskFault", "MemoryDisk", "MemoryFileSystem", "PowerLost"]

SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically."""

_ZEROS: Final = bytes(CHUNK_BYTES)

DURABLE_CALLS: Final = frozenset({"write", "sync", "truncate", "create", "rename", "unlink", "mkdir", "sync_dir"})
"""The calls that change the disk, and so the points at which a power loss makes a difference."""


class PowerLost(OSError):
    """The machine has lost power. Every call fails until `crash()` has decided what survives."""

    def __init__(self) -> None:
        super().__init__(errno.EIO, "power lost")


@dataclass(slots=True)
class DiskFault:
    """A fault rule. `kind` is a call name (`write`, `pread`, `sync`, ...) or `*`, and `path` is a shell pattern."""

    kind: str = "*"
    path: str = "*"
    after: int = 0
    """The number of matching calls that succeed first."""
    times: int = 1 << 60
    """The number of matching calls that are affected after that."""
    errno: int = 0
    """The error to raise. With 0, the call continues after the stall."""
    stall_s: float = 0.0
    """Seconds to sleep first."""
    seen: int = 0

    def hit(self, kind: str, path: str) -> bool:
        if (self.kind not in ("*", kind)) or not fnmatchcase(path, self.path):
            return False
        self.seen += 1
        return self.after < self.seen <= self.after + self.times


@dataclass(slots=True)
class _Truncate:
    size: int


@dataclass(slots=True)
class _Write:
    at: int
    data: bytes


@dataclass(slots=True, eq=False)
class _Inode:
    serial: int
    now: bytearray = field(default_factory=bytearray)
    synced: bytearray = field(default_factory=bytearray)
    pending: list[_Write | _Truncate] = field(default_factory=list)
    failures: int = 0
    """The number of failed syncs. Each is reported once to every file open at the time, and not to later opens."""

    def settle(self) -> None:
        for change in self.pending:
            _apply(self.synced, change)
        self.pending.clear()

    def forget(self) -> None:
        """Simulate a failed sync: the bytes written since the last sync count as clean and never reach the disk."""
        self.pending = [change for change in self.pending if isinstance(change, _Truncate)]
        self.failures += 1

    def evict(self) -> None:
        """Drop clean pages from the cache. Readers then see the disk's content plus the pending writes."""
        size = len(self.now)
        self.now[:] = self.synced
        for change in self.pending:
            _apply(self.now, change)
        _apply(self.now, _Truncate(size))


def _apply(content: bytearray, change: _Write | _Truncate) -> None:
    if isinstance(change, _Truncate):
        if change.size < len(content):
            del content[change.size :]
        else:
            content.extend(bytes(change.size - len(content)))
        return
    end = change.at + len(change.data)
    if change.at > len(content):
        content.extend(bytes(change.at - len(content)))
    content[change.at : end] = change.data


@dataclass(slots=True)
class _NameChange:
    """A change that binds `path` to `inode`, or removes it if None. `old` is the source of a rename."""

    path: str
    inode: _Inode | None
    old: str = ""

    @property
    def dirs(self) -> tuple[str, ...]:
        mine = _parent(self.path)
        return (mine, _parent(self.old)) if self.old and _parent(self.old) != mine else (mine,)

    def apply(self, names: dict[str, _Inode]) -> None:
        if self.old:
            names.pop(self.old, None)
        if self.inode is None:
            names.pop(self.path, None)
        else:
            names[self.path] = self.inode


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


class MemoryFileSystem:
    """An in-memory file system with fault injection. Every call sleeps for `latency_s`, or only checkpoints if 0."""

    def __init__(
        self,
        rng: random.Random | None = None,
        *,
        capacity: int = 1 << 40,
        latency_s: float = 0.0,
        jitter_s: float = 0.0,
    ) -> None:
        self.rng = random.Random(0) if rng is None else rng
        self.capacity = capacity
        self.latency_s = latency_s
        self.jitter_s = jitter_s
        self.faults: list[DiskFault] = []
        self.lying = False
        """If set, syncs succeed without effect."""
        self.durable_calls = 0
        """The number of calls so far that change the disk."""
        self.power_loss_at = 0
        """The durable call (counted from 1) during which power is lost. 0 means never."""
        self.off = False
        self.write_nursery: trio.Nursery | None = None
        """Runs the writes of `begin_write` (`CallbackFile`) in place of threads. If None, files do not support it."""
        self._serial = 0
        self._names: dict[str, _Inode] = {}
        self._dirs: set[str] = {""}
        self._durable_names: dict[str, _Inode] = {}
        self._durable_dirs: set[str] = {""}
        self._pending_names: list[_NameChange | str] = []  # a plain string is a mkdir
        self._incarnation = 0

    # -- the protocol ------------------------------------------------------------------------------------------------

    async def open(self, path: str, *, create: bool = False) -> File:
        check_path(path)
        inode = self._names.get(path)
        if inode is None and create:
            await self._call("create", path)
            inode = self._names.get(path)  # two tasks may create at once
            if inode is None:
                if _parent(path) not in self._dirs:
                    raise FileNotFoundError(errno.ENOENT, path)
                inode = self._inode()
                self._change(_NameChange(path, inode))
            self._alive()
        else:
            await self._call("open", path)
            inode = self._names.get(path)
        if inode is None or path in self._dirs:
            raise FileNotFoundError(errno.ENOENT, path)
        kind = _MemoryFile if self.write_nursery is None else _PromptMemoryFile
        return kind(self, path, inode, self._incarnation)

    async def listdir(self, path: str) -> list[str]:
        check_path(path)
        await self._call("listdir", path)
        if path not in self._dirs:
            raise FileNotFoundError(errno.ENOENT, path)
        here = [name for name in (*self._names, *self._dirs) if name and _parent(name) == path]
        return sorted(name.rpartition("/")[2] for name in here)

    async def mkdir(self, path: str) -> None:
        check_path(path)
        await self._call("mkdir", path)
        if path in self._dirs:
            return
        if _parent(path) not in self._dirs:
            raise FileNotFoundError(errno.ENOENT, path)
        self._dirs.add(path)
        self._pending_names.append(path)
        self._alive()

    async def rename(self, old: str, new: str) -> None:
        check_path(old)
        check_path(new)
        await self._call("rename", old)
        inode = self._names.get(old)
        if inode is None or _parent(new) not in self._dirs:
            raise FileNotFoundError(errno.ENOENT, old)
        if old != new:
            self._change(_NameChange(new, inode, old))
        self._alive()

    async def unlink(self, path: str) -> None:
        check_path(path)
        await self._call("unlink", path)
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, path)
        self._change(_NameChange(path, None))
        self._alive()

    async def sync_dir(self, path: str) -> None:
        check_path(path)
        await self._call("sync_dir", path)
        if path not in self._dirs:
            raise FileNotFoundError(errno.ENOENT, path)
        self._alive()
        if not self.lying:
            self._settle_names(path)

    async def space(self) -> tuple[int, int]:
        await self._call("space", "")
        return max(0, self.capacity - self._used()), self.capacity

    # -- fault injection and inspection --------------------------------------------------------------------------------

    def fail(
        self, kind: str = "*", path: str = "*", *, after: int = 0, times: int = 1 << 60, error: int = errno.EIO
    ) -> DiskFault:
        """Make matching calls fail with `error`, except for the first `after` of them."""
        fault = DiskFault(kind, path, after, times, error)
        self.faults.append(fault)
        return fault

    def stall(self, kind: str, seconds: float, path: str = "*", *, after: int = 0, times: int = 1 << 60) -> DiskFault:
        """Make matching calls sleep first."""
        fault = DiskFault(kind, path, after, times, 0, seconds)
        self.faults.append(fault)
        return fault

    def heal(self) -> None:
        """Remove all fault rules. An open file that has failed stays failed."""
        self.faults.clear()

    def flip(self, path: str, at: int, mask: int = 1) -> None:
        """Corrupt one byte by flipping the bits in `mask`, both in the cache and on the disk."""
        inode = self._names[path]
        for content in (inode.now, inode.synced) if at < len(inode.synced) else (inode.now,):
            content[at : at + 1] = bytes([content[at : at + 1][0] ^ mask])

    def content(self, path: str) -> bytes:
        """Return a file's content as a reader sees it."""
        return bytes(self._names[path].now[:])

    def replace(self, path: str, content: bytes) -> None:
        """Durably replace a file's content, for example with a stale copy or another node's file."""
        inode = self._names.get(path)
        if inode is None:
            inode = self._names[path] = self._durable_names[path] = self._inode()
        inode.pending.clear()
        for change in (_Truncate(0), _Write(0, content)):
            _apply(inode.now, change)
            _apply(inode.synced, change)

    def remove(self, path: str) -> None:
        """Durably remove a file."""
        self._names.pop(path, None)
        self._durable_names.pop(path, None)
        self._pending_names = [c for c in self._pending_names if isinstance(c, str) or c.path != path]

    def paths(self) -> list[str]:
        """Return the paths of all files, sorted."""
        return sorted(self._names)

    def unsynced(self, path: str) -> bool:
        """Return whether a power loss could change this file."""
        return bool(self._names[path].pending)

    def evict(self) -> None:
        """Drop all clean pages from the cache, as a system under memory pressure may at any time."""
        for inode in self._names.values():
            inode.evict()

    def process_died(self) -> None:
        """Simulate a process crash. Open files become invalid, and unsynced writes stay in the cache."""
        self._incarnation += 1
        self.off = False
        self.power_loss_at = 0

    def crash(self, *, keep: float | None = None) -> None:
        """Simulate a power loss. Open files become invalid, and unsynced changes survive at random.

        `keep` is the share of sectors and names that survive, from 0 to 1. With None, it is chosen randomly for each
        file.
        """
        rng = self.rng
        self._incarnation += 1
        lost: set[str] = set()
        name_share = rng.choice((0.0, 0.5, 1.0)) if keep is None else keep
        for change in self._pending_names:
            dirs = (_parent(change),) if isinstance(change, str) else change.dirs
            if any(d in lost for d in dirs) or rng.random() >= name_share:
                lost.update(dirs)
                if isinstance(change, str):
                    lost.add(change)
            elif isinstance(change, str):
                self._durable_dirs.add(change)
            else:
                change.apply(self._durable_names)
        self._pending_names.clear()
        self._dirs = set(self._durable_dirs)
        self._names = {path: inode for path, inode in self._durable_names.items() if _parent(path) in self._dirs}
        self._durable_names = dict(self._names)
        for inode in sorted(set(self._names.values()), key=lambda i: i.serial):
            share = rng.choice((0.0, 0.0, 0.3, 0.7, 1.0)) if keep is None else keep
            for content_change in inode.pending:
                self._survive(inode.synced, content_change, share)
            inode.pending.clear()
            inode.now[:] = inode.synced
        self.off = False
        self.power_loss_at = 0

    # -- internals ---------------------------------------------------------------------------------------------------

    def _survive(self, content: bytearray, change: _Write | _Truncate, share: float) -> None:
        rng = self.rng
        if isinstance(change, _Truncate):
            if rng.random() < share:
                _apply(content, change)
            return
        at, data = change.at, change.data
        first = at
        while first < at + len(data):
            end = min((first // SECTOR_BYTES + 1) * SECTOR_BYTES, at + len(data))
            if rng.random() < share:
                _apply(content, _Write(first, data[first - at : end - at]))
            first = end

    def _inode(self) -> _Inode:
        self._serial += 1
        return _Inode(self._serial)

    def _change(self, change: _NameChange) -> None:
        change.apply(self._names)
        self._pending_names.append(change)

    def _settle_names(self, directory: str) -> None:
        """Make a directory's changes durable, and to keep their order, all earlier ones in the directories involved."""
        wanted = {directory}
        chosen: list[bool] = []
        for change in reversed(self._pending_names):
            dirs = (_parent(change),) if isinstance(change, str) else change.dirs
            take = any(d in wanted for d in dirs)
            if take:
                wanted.update(dirs)
            chosen.append(take)
        rest: list[_NameChange | str] = []
        for change, take in zip(self._pending_names, reversed(chosen), strict=True):
            if not take:
                rest.append(change)
            elif isinstance(change, str):
                self._durable_dirs.add(change)
            else:
                change.apply(self._durable_names)
        self._pending_names = rest

    def _used(self) -> int:
        return sum(len(inode.now) for inode in self._names.values())

    async def _call(self, kind: str, path: str) -> None:
        """Apply latency, fault rules and power loss at the start of a call."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._alive()
        durable = kind in DURABLE_CALLS
        delay = self.latency_s + (self.rng.random() * self.jitter_s if self.jitter_s else 0.0)
        error = 0
        for fault in self.faults:
            if fault.hit(kind, path):
                delay += fault.stall_s
                error = error or fault.errno
        await self._take(delay, shielded=durable)
        self._alive()
        if error:
            raise OSError(error, f"injected: {kind} {path}")
        if durable:
            self.durable_calls += 1
            if self.durable_calls == self.power_loss_at:
                self.off = True  # the call's change stays pending, and `crash` decides its fate

    async def _take(self, seconds: float, *, shielded: bool) -> None:
        """Sleep for the duration of a call. As in a thread, a call that changes the disk cannot be cancelled."""
        if not seconds:
            await trio.lowlevel.cancel_shielded_checkpoint()
            return
        with trio.CancelScope(shield=shielded):
            await trio.sleep(seconds)

    def _alive(self) -> None:
        if self.off:
            raise PowerLost


class _MemoryFile:
    def __init__(self, fs: MemoryFileSystem, path: str, inode: _Inode, incarnation: int) -> None:
        self._fs = fs
        self._path = path
        self._inode = inode
        self._incarnation = incarnation
        self._failures = inode.failures
        self._fault = 0
        self._closed = False

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        fs = self._fs
        self._check()
        data = b"".join(parts)
        try:
            await fs._call("write", self._path)
            self._check(begun=True)
            growth = at + len(data) - len(self._inode.now)
            if growth > 0 and (free := fs.capacity - fs._used() - growth) < 0:
                self._put(at, data[: max(0, len(data) + free)])  # a short write comes first
                raise OSError(errno.ENOSPC, f"no space: {self._path}")
            self._put(at, data)
            fs._alive()
            if sync:
                with trio.CancelScope(shield=True):
                    await self._write_back()
        except OSError as error:
            if sync:
                self._fault = error.errno or errno.EIO
            raise

    def write_now(self, at: int, data: bytes) -> None:
        """See `ImmediateFile`."""
        self._check()
        self._fs._alive()
        pending = self._inode.pending
        if pending and isinstance(pending[-1], _Write) and (pending[-1].at, len(pending[-1].data)) == (at, len(data)):
            pending.pop()  # a file that is never synced must not accumulate old versions
        self._put(at, data)

    async def pread(self, at: int, size: int) -> bytes:
        if self._closed:
            raise OSError(errno.EBADF, f"{self._path} is closed")
        await self._fs._call("pread", self._path)
        return bytes(self._inode.now[at : at + size])

    async def sync(self) -> None:
        self._check()
        try:
            await self._write_back()
        except OSError as error:
            self._fault = error.errno or errno.EIO
            raise

    async def truncate(self, size: int) -> None:
        self._check()
        await self._fs._call("truncate", self._path)
        self._check(begun=True)
        change = _Truncate(size)
        _apply(self._inode.now, change)
        self._inode.pending.append(change)
        self._fs._alive()

    async def aclose(self) -> None:
        self._closed = True
        await trio.lowlevel.cancel_shielded_checkpoint()

    def _put(self, at: int, data: bytes) -> None:
        if data:
            change = _Write(at, data)
            _apply(self._inode.now, change)
            self._inode.pending.append(change)

    async def _write_back(self) -> None:
        try:
            await self._fs._call("sync", self._path)
        except PowerLost:
            raise  # `crash` decides what survives
        except OSError:
            self._inode.forget()
            self._failures = self._inode.failures
            raise
        self._check(begun=True)
        self._fs._alive()
        if self._failures != self._inode.failures:
            self._failures = self._inode.failures
            raise OSError(errno.EIO, f"{self._path}: a sync through another open file failed")
        if not self._fs.lying:
            self._inode.settle()

    def _check(self, *, begun: bool = False) -> None:
        """Raise if the file is closed or has failed. As in a thread, `aclose` does not affect a call in progress."""
        if (self._closed and not begun) or self._incarnation != self._fs._incarnation:
            raise OSError(errno.EBADF, f"{self._path} is closed")
        if self._fault:
            raise OSError(self._fault, f"{self._path} cannot be written because an earlier sync failed")


class _PromptMemoryFile(_MemoryFile):
    """See `CallbackFile`."""

    idle = True

    def begin_write(
        self, at: int, parts: Sequence[bytes], done: Callable[[OSError | None], None], *, sync: bool = True
    ) -> None:
        self._check()
        assert self._fs.write_nursery is not None, "begin_write needs a nursery"
        self._fs.write_nursery.start_soon(self._carry_out, at, parts, done, sync)

    async def _carry_out(
        self, at: int, parts: Sequence[bytes], done: Callable[[OSError | None], None], sync: bool
    ) -> None:
        error: OSError | None = OSError(errno.EIO, "the write was cancelled")
        try:
            await self.write(at, parts, sync=sync)
            error = None
        except OSError as failed:
            error = failed
        finally:
            done(error)


class _Content:
    """The part of `bytearray` that `_Inode` uses. Trailing zeros are counted but not stored."""

    __slots__ = ("_data", "_size")

    def __init__(self) -> None:
        self._data = bytearray()
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, where: slice) -> bytes:
        start, stop, _ = where.indices(self._size)
        return bytes(self._data[start:stop]).ljust(max(0, stop - start), b"\0")

    def __setitem__(self, where: slice, new: bytes | _Content) -> None:
        if isinstance(new, _Content):  # `content[:] = other`
            self._data[:], self._size = new._data, new._size
            return
        start = where.start
        if start < len(self._data) or not _ZEROS.startswith(new):
            self._data.extend(bytes(max(0, start - len(self._data))))
            self._data[start : start + len(new)] = new
        self._size = max(self._size, start + len(new))

    def __delitem__(self, where: slice) -> None:
        del self._data[where]
        self._size = min(self._size, where.start)

    def extend(self, zeros: bytes) -> None:
        self._size += len(zeros)


class MemoryDisk(MemoryFileSystem):
    """A `MemoryFileSystem` in which trailing zeros take no memory."""

    def _inode(self) -> _Inode:
        inode = super()._inode()
        inode.now, inode.synced = _Content(), _Content()  # type: ignore[assignment]  # implements what `_Inode` uses
        return inode
