"""A small file system protocol, so that tests and the simulator can replace the disk, and its real implementation.

Every implementation guarantees the following (`tests/store/test_fs.py` runs one suite on all of them):

- Paths are relative to the store's root, with `/` as separator. Absolute paths, `..` and empty parts are rejected.
- `write(sync=True)` returns only when all parts are durable. A short write is continued until it completes or fails.
- **A failed sync is final** for that open file: the kernel may have marked the dirty pages clean, so a later success
  would prove nothing. Every later write or sync on it fails too.
- A call that has started is not interrupted by cancellation. The caller gets `Cancelled` only after the disk is done.
- A created, renamed or removed name is durable only after `sync_dir` of its directory.

The real implementation has one thread for each file that is written. The thread reports completed jobs to the event
loop through an eventfd or a pipe. If it is compiled (`disk_thread.pyx`), it never waits for the GIL or holds it. Reads
that hit the page cache run on the event loop. All other calls use Trio's threads, with their own limiter. No file is
memory-mapped, because a page fault would block the event loop unnoticed.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import sys
import threading
from array import array
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Final, Protocol, TypeVar, runtime_checkable

import outcome
import trio

from trimq import platform

__all__ = [
    "Allocating",
    "CallbackFile",
    "File",
    "FileSystem",
    "MovableFiles",
    "Offloading",
    "RealFileSystem",
    "check_path",
    "file_size",
    "offload",
    "open_file_system",
    "open_to_read",
    "pack_column",
    "read_whole",
    "unpack_column",
    "write_whole",
]

T = TypeVar("T")

IOV_MAX: Final = 1024
"""Buffers per pwritev (Linux's UIO_MAXIOV)."""

RWF_NOWAIT: Final[int | None] = getattr(os, "RWF_NOWAIT", None)
"""`None` if the C library has no preadv2: macOS, older musl, glibc before 2.26."""

PROMPT_READ_BYTES: Final = 256 * 1024
"""The largest read that the event loop does itself on a page cache hit. It takes about 50 µs."""

DISK_THREADS: Final = 8
"""The maximum number of one store's disk calls that run in Trio's threads at once."""


class File(Protocol):
    """An open file."""

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        """Write the parts consecutively at offset `at`. With `sync`, wait until they are durable. Raises `OSError`."""
        ...

    async def pread(self, at: int, size: int) -> bytes:
        """Read `size` bytes at offset `at`. The result is shorter only at the end of the file."""
        ...

    async def sync(self) -> None:
        """Make everything written so far durable (fdatasync)."""
        ...

    async def truncate(self, size: int) -> None:
        """Truncate or zero-extend the file to `size`. The change is durable after the next sync."""
        ...

    async def aclose(self) -> None:
        """Close the file, without syncing it. Closing twice is harmless."""
        ...


@runtime_checkable
class CallbackFile(Protocol):
    """An open file that can also start a write from synchronous code."""

    @property
    def idle(self) -> bool:
        """Whether a write would start at once."""
        ...

    def begin_write(self, at: int, parts: Sequence[bytes], done: Done, *, sync: bool = True) -> None:
        """Start a `write`. `done` is called once, always in a later pass of the event loop, and must not raise."""
        ...


@runtime_checkable
class Allocating(Protocol):
    """An open file that can be extended with zeros without writing them."""

    async def allocate(self, at: int, size: int) -> bool:
        """Allocate `size` bytes at `at`, the end of the file. The change is durable after the next sync.

        Returns False if the caller must write the zeros instead.
        """
        ...


@runtime_checkable
class ImmediateFile(Protocol):
    """A file that accepts small writes without a thread."""

    def write_now(self, at: int, data: bytes) -> None:
        """Write into the page cache, from the event loop. Raises `OSError`."""
        ...


class FileSystem(Protocol):
    """The directory tree of one store."""

    async def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. An existing file is never truncated.

        Raises `FileNotFoundError` if it does not exist, unless `create` is set.
        """
        ...

    async def listdir(self, path: str) -> list[str]:
        """Return the sorted names in a directory. The root is `""`. Raises `FileNotFoundError`."""
        ...

    async def mkdir(self, path: str) -> None:
        """Create a directory, unless it exists. Its parent must exist."""
        ...

    async def rename(self, old: str, new: str) -> None:
        """Atomically rename `old` to `new`, replacing any existing file."""
        ...

    async def unlink(self, path: str) -> None:
        """Remove a file. Raises `FileNotFoundError`."""
        ...

    async def sync_dir(self, path: str) -> None:
        """Make the directory's names durable."""
        ...

    async def space(self) -> tuple[int, int]:
        """Return the free and total bytes. Both exclude reserved blocks, so the used share matches `df`."""
        ...


@runtime_checkable
class Offloading(Protocol):
    """A file system that also has threads for long computations. The in-memory one deliberately has none."""

    async def offload(self, work: Callable[[], T]) -> T: ...


async def offload(fs: FileSystem, work: Callable[[], T]) -> T:
    """Run a long computation in a thread if the file system has threads, and otherwise inline."""
    if isinstance(fs, Offloading):
        return await fs.offload(work)
    await trio.lowlevel.checkpoint()
    return work()


@runtime_checkable
class MovableFiles(Protocol):
    """A file system whose sealed files may be moved off the local disk."""

    def reader(self, path: str) -> File:
        """Return a handle that follows the file when it moves, and does not pin its disk space."""
        ...


async def open_to_read(fs: FileSystem, path: str) -> File:
    """Open a segment for a reader that keeps its handle."""
    return fs.reader(path) if isinstance(fs, MovableFiles) else await fs.open(path)


def check_path(path: str) -> str:
    """Return `path` if it stays inside the root, and otherwise raise `ValueError`."""
    if path and any(part in ("", ".", "..") for part in path.split("/")):
        raise ValueError(f"not a path inside the store: {path!r}")
    return path


async def file_size(file: File) -> int:
    """Return the size of an open file, by doubling and bisection with `pread` (the protocol has no stat)."""
    if not await file.pread(0, 1):
        return 0
    low, high = 0, 1  # a byte at `low` exists
    while await file.pread(high, 1):
        low, high = high, high * 2
    while high - low > 1:
        middle = (low + high) // 2
        if await file.pread(middle, 1):
            low = middle
        else:
            high = middle
    return high


READ_CHUNK_BYTES: Final = 1024 * 1024


async def read_whole(fs: FileSystem, path: str, *, limit: int = 1 << 40) -> bytes:
    """Return the content of a file. Raises `FileNotFoundError`, or `OSError` (EFBIG) above `limit` bytes."""
    file = await fs.open(path)
    try:
        parts, at = [], 0
        while True:
            part = await file.pread(at, READ_CHUNK_BYTES)
            parts.append(part)
            at += len(part)
            if at > limit:
                raise OSError(errno.EFBIG, f"{path} is longer than {limit} bytes")
            if len(part) < READ_CHUNK_BYTES:
                return b"".join(parts)
    finally:
        await _close(file)


async def write_whole(fs: FileSystem, path: str, parts: Sequence[bytes]) -> None:
    """Write a new file atomically: after a crash, it exists either in full or not at all.

    The steps are: write under a temporary name, sync, rename, sync the directory. A partial `*.tmp` from an earlier
    crash is overwritten.
    """
    temporary = path + ".tmp"
    file = await fs.open(temporary, create=True)
    try:
        await file.truncate(0)
        await file.write(0, parts, sync=False)
        await file.sync()
    finally:
        await _close(file)
    await fs.rename(temporary, path)
    await fs.sync_dir(path.rpartition("/")[0])


async def _close(file: File) -> None:
    with trio.CancelScope(shield=True):  # waits only for the disk
        await file.aclose()


def _pwrite_all(fd: int, at: int, parts: Sequence[bytes]) -> None:
    """Write everything or raise. Short writes, as on a nearly full disk, are continued."""
    for first in range(0, len(parts), IOV_MAX):
        chunk: list[bytes | memoryview] = list(parts[first : first + IOV_MAX])
        left = sum(map(len, chunk))
        while left:
            done = os.pwritev(fd, chunk, at)
            if done <= 0:
                raise OSError(errno.EIO, "the write made no progress")
            at += done
            left -= done
            if left:
                while done >= len(chunk[0]):
                    done -= len(chunk.pop(0))
                chunk[0] = memoryview(chunk[0])[done:]


Done = Callable[[OSError | None], None]

_ONE: Final = (1).to_bytes(8, sys.byteorder)
_COUNTER_READ_BYTES: Final = 256


class PythonDiskThread:
    """A thread that writes and syncs one open file, one job at a time. The Python fallback for `DiskThread`.

    It counts completed jobs in `counter`, from `platform.open_counter`. After a job with a sync fails, all later jobs
    fail without being written.
    """

    def __init__(self, fd: int, *counter: int) -> None:
        self._fd = fd
        self._counter = counter
        self._jobs: SimpleQueue[tuple[int, Sequence[bytes], bool] | None] = SimpleQueue()
        self._ended: SimpleQueue[int] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=f"disk {fd}", daemon=True)
        self._thread.start()

    def put(self, at: int, parts: Sequence[bytes], sync: bool) -> None:
        """Queue a write, followed by an fdatasync if `sync` is set."""
        self._jobs.put((at, parts, sync))

    def ended(self) -> list[int]:
        """Return the error number (0 on success) of each job completed since the last call, in order."""
        count, data = 0, None
        with suppress(BlockingIOError):
            while data is None or len(data) == _COUNTER_READ_BYTES:
                data = os.read(self._counter[0], _COUNTER_READ_BYTES)
                count += sum(memoryview(data).cast("Q"))
        return [self._ended.get_nowait() for _ in range(count)]

    def stop(self) -> None:
        """Finish the queued jobs and stop the thread. Blocks until it has exited."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        fault = 0
        while (job := self._jobs.get()) is not None:
            at, parts, sync = job
            failed = fault
            if not failed:
                try:
                    _pwrite_all(self._fd, at, parts)
                    if sync:
                        platform.sync_data(self._fd)
                except OSError as error:
                    failed = error.errno or errno.EIO
            if sync:
                fault = failed
            self._ended.put(failed)
            os.write(self._counter[-1], _ONE)


try:
    from broker.store.disk_thread import DiskThread
except ImportError:
    DiskThread = PythonDiskThread  # type: ignore[assignment, misc]


class _Writer:
    """The event loop's side of a file's thread. It reports the result of each write to its caller."""

    def __init__(self, fd: int) -> None:
        self.fault: OSError | None = None
        """The error of a failed write with a sync. Once set, nothing more can be written."""
        self._counter = platform.open_counter()
        self._event = self._counter[0]
        try:
            self._thread = DiskThread(fd, *self._counter)
        except BaseException:
            self._close_counter()
            raise
        self._in_progress: deque[tuple[bool, Done]] = deque()
        self._closed = False
        trio.lowlevel.spawn_system_task(self._listen)

    @property
    def idle(self) -> bool:
        return not self._in_progress

    def begin(self, at: int, parts: Sequence[bytes], done: Done, *, sync: bool) -> None:
        """Queue a write. `done` is called in a later pass of the event loop."""
        self._thread.put(at, parts, sync)
        self._in_progress.append((sync, done))

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        task = trio.lowlevel.current_task()

        def done(error: OSError | None) -> None:
            trio.lowlevel.reschedule(task, outcome.Value(None) if error is None else outcome.Error(error))

        self.begin(at, parts, done, sync=sync)
        # A started write cannot be cancelled: the caller must not continue as if nothing had been written.
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)

    def stop(self) -> None:
        """Wait until all started writes are complete. This blocks, so call it in a thread."""
        self._thread.stop()

    def close(self) -> None:
        """Report the remaining results and close the counter. Call this on the event loop, after `stop`."""
        self._notify()
        self._closed = True
        trio.lowlevel.notify_closing(self._event)
        self._close_counter()

    def _close_counter(self) -> None:
        for descriptor in self._counter:
            os.close(descriptor)

    async def _listen(self) -> None:
        with suppress(trio.ClosedResourceError):
            while not self._closed:
                await trio.lowlevel.wait_readable(self._event)
                if self._in_progress:  # otherwise the event may already be closed
                    self._notify()

    def _notify(self) -> None:
        for code in self._thread.ended():
            sync, done = self._in_progress.popleft()
            error = OSError(code, os.strerror(code)) if code else None
            if sync and error is not None:
                self.fault = error
            done(error)


class _RealFile:
    def __init__(self, fd: int, path: str, limiter: trio.CapacityLimiter) -> None:
        self._fd = fd
        self._path = path
        self._limiter = limiter
        self._writer: _Writer | None = None
        self._calls = 0
        """The number of Trio threads that may be using the descriptor. After `aclose`, the last one closes it."""
        self._closed = False

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        writer = self._writable()
        if sync or writer.idle:
            await writer.write(at, parts, sync=sync)
        else:  # an unsynced write need not wait for the sync in progress
            await self._in_thread(lambda: _pwrite_all(self._fd, at, parts))

    @property
    def idle(self) -> bool:
        return self._writer is None or self._writer.idle

    def begin_write(self, at: int, parts: Sequence[bytes], done: Done, *, sync: bool = True) -> None:
        """See `CallbackFile`."""
        self._writable().begin(at, parts, done, sync=sync)

    def write_now(self, at: int, data: bytes) -> None:
        """See `ImmediateFile`."""
        if self._closed:
            raise _closed(self._path)
        os.pwrite(self._fd, data, at)

    async def pread(self, at: int, size: int) -> bytes:
        if self._closed:
            raise _closed(self._path)
        data = _cached(self._fd, at, size)
        if data is not None:
            await trio.lowlevel.checkpoint()
            return data
        return await self._in_thread(lambda: _pread_all(self._fd, at, size))

    async def sync(self) -> None:
        # Every sync runs on the file's own thread. Linux reports a failed writeback to only *one* fdatasync of an open
        # file, so a concurrent or later sync would report success.
        await self._writable().write(0, (), sync=True)

    async def truncate(self, size: int) -> None:
        self._writable()
        await self._in_thread(lambda: os.ftruncate(self._fd, size))

    async def allocate(self, at: int, size: int) -> bool:
        """See `Allocating`."""
        self._writable()

        def allocate() -> bool:
            with suppress(OSError):  # unsupported, or not enough space, which a write will report
                if os.fstat(self._fd).st_size == at:
                    return platform.allocate(self._fd, at, size)
            return False

        return await self._in_thread(allocate)

    async def aclose(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self._writer is not None:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await self._in_thread(self._writer.stop)
            self._writer.close()
        elif not self._calls:
            os.close(self._fd)

    def _writable(self) -> _Writer:
        """Return the file's writer, starting it on first use. Raises `OSError` if the file is closed or has failed."""
        if self._closed:
            raise _closed(self._path)
        if self._writer is None:
            self._writer = _Writer(self._fd)
        fault = self._writer.fault
        if fault is not None:
            raise OSError(fault.errno, f"{self._path} cannot be written because an earlier sync failed: {fault}")
        return self._writer

    async def _in_thread(self, call: Callable[[], T]) -> T:
        self._calls += 1
        try:
            return await trio.to_thread.run_sync(call, limiter=self._limiter)
        finally:
            self._calls -= 1
            if self._closed and not self._calls:
                os.close(self._fd)  # the last user closes it, so no thread ever uses a reused descriptor


def _closed(path: str) -> OSError:
    return OSError(errno.EBADF, f"{path} is closed")


def _cached(fd: int, at: int, size: int) -> bytes | None:
    """Read without blocking if the page cache has all of the range, else return None. Costs a tenth of a thread."""
    if size > PROMPT_READ_BYTES or RWF_NOWAIT is None:
        return None
    data = bytearray(size)
    try:
        return bytes(data) if os.preadv(fd, [data], at, RWF_NOWAIT) == size else None
    except OSError:  # not cached, or the file system does not support the flag
        return None


def _pread_all(fd: int, at: int, size: int) -> bytes:
    data = os.pread(fd, size, at)
    if len(data) == size or not data:
        return data
    parts = [data]
    got = len(data)
    while got < size:
        data = os.pread(fd, size - got, at + got)
        if not data:
            break
        parts.append(data)
        got += len(data)
    return b"".join(parts)


def _open_private(path: Path, flags: int) -> int:
    fd = os.open(path, flags, 0o600)
    _restrict(fd, 0o600)
    return fd


def _make_private_dir(path: Path) -> None:
    path.mkdir(0o700, exist_ok=True)
    _restrict(path, 0o700)


def _restrict(target: int | Path, mode: int) -> None:
    """Tighten the mode of a file or directory that an older version created. Skip devices reached by a link."""
    with suppress(OSError):  # another user owns it, or the file system has no modes
        found = os.stat(target).st_mode
        if found & 0o077 and (stat.S_ISREG(found) or stat.S_ISDIR(found)):
            os.chmod(target, mode)


class RealFileSystem:
    """The real file system under `root`, which must exist. Files are private, because they hold secrets."""

    def __init__(self, root: str | os.PathLike[str], *, limiter: trio.CapacityLimiter | None = None) -> None:
        self.root = Path(root)
        self._limiter = trio.CapacityLimiter(DISK_THREADS) if limiter is None else limiter

    async def open(self, path: str, *, create: bool = False) -> File:
        full = self._full(path)
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        fd = await self._in_thread(lambda: _open_private(full, flags))
        return _RealFile(fd, path, self._limiter)

    async def listdir(self, path: str) -> list[str]:
        full = self._full(path)
        return sorted(await self._in_thread(lambda: os.listdir(full)))

    async def mkdir(self, path: str) -> None:
        full = self._full(path)
        await self._in_thread(lambda: _make_private_dir(full))

    async def rename(self, old: str, new: str) -> None:
        source, target = self._full(old), self._full(new)
        await self._in_thread(lambda: os.replace(source, target))

    async def unlink(self, path: str) -> None:
        full = self._full(path)
        await self._in_thread(lambda: os.unlink(full))

    async def sync_dir(self, path: str) -> None:
        full = self._full(path)

        def sync() -> None:
            fd = os.open(full, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                platform.sync_file(fd)
            finally:
                os.close(fd)

        await self._in_thread(sync)

    async def space(self) -> tuple[int, int]:
        stat = await self._in_thread(lambda: os.statvfs(self.root))
        return stat.f_bavail * stat.f_frsize, (stat.f_blocks - stat.f_bfree + stat.f_bavail) * stat.f_frsize

    async def offload(self, work: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(work, limiter=self._limiter)

    def _full(self, path: str) -> Path:
        return self.root / check_path(path)

    async def _in_thread(self, call: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(call, limiter=self._limiter)


@asynccontextmanager
async def open_file_system(root: str | os.PathLike[str]) -> AsyncIterator[RealFileSystem]:
    """Create `root` if needed and hold its lock file, so that no other process can open the same store.

    Raises `BlockingIOError` if another process holds the lock.
    """
    path = Path(root)
    await trio.to_thread.run_sync(lambda: path.mkdir(0o700, parents=True, exist_ok=True))
    fd = _open_private(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise BlockingIOError(error.errno, f"{path} is in use by another process") from None
        yield RealFileSystem(path)
    finally:
        os.close(fd)


def pack_column(column: array[int]) -> bytes:
    """Pack numbers in the format of all store files: big-endian, without padding."""
    if sys.byteorder == "little":
        column = column[:]
        column.byteswap()
    return column.tobytes()


def unpack_column(code: str, data: bytes) -> array[int]:
    """Unpack the output of `pack_column`. `code` is the array's type code."""
    column: array[int] = array(code)
    column.frombytes(data)
    if sys.byteorder == "little":
        column.byteswap()
    return column
