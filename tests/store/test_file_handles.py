"""File descriptors are closed once, after their last user, and no disk error is missed."""

from __future__ import annotations

import errno
import os
import resource
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest
import trio
import trio.testing

from broker.store.fs import CallbackFile, RealFileSystem
from tests.store.support import DISK_THREADS, use_disk_thread


class _Gate:
    """Blocks system calls until the test releases them."""

    def __init__(self) -> None:
        self.entered = threading.Event()
        self.open = threading.Event()

    def wait(self) -> None:
        self.entered.set()
        assert self.open.wait(10)


@pytest.mark.trio
async def test_a_file_is_closed_once_and_after_its_writer_finishes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log rolls over during a flush. The flush finishes first, then the writer."""
    sync, read = _Gate(), _Gate()
    closed: list[int] = []
    real_close, real_pread = os.close, os.pread

    def close(fd: int) -> None:
        if fd == own:
            closed.append(fd)
        real_close(fd)

    def pread(fd: int, size: int, at: int) -> bytes:
        read.wait()
        return real_pread(fd, size, at)

    use_disk_thread("python", monkeypatch)
    file = await RealFileSystem(tmp_path).open("a", create=True)
    own = file._fd  # type: ignore[attr-defined]
    monkeypatch.setattr(os, "fdatasync", lambda _: sync.wait())
    monkeypatch.setattr(os, "preadv", _not_cached)
    monkeypatch.setattr(os, "pread", pread)
    monkeypatch.setattr(os, "close", close)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: file.write(0, [b"abc"], sync=True))
        await trio.to_thread.run_sync(sync.entered.wait)
        async with trio.open_nursery() as reading:
            reading.start_soon(file.pread, 0, 3)
            await trio.to_thread.run_sync(read.entered.wait)
            nursery.start_soon(file.aclose)
            await trio.testing.wait_all_tasks_blocked()
            read.open.set()
        assert closed == []  # the writer's thread is still using it
        sync.open.set()
    assert len(closed) == 1


@pytest.mark.trio
async def test_of_two_syncs_at_once_none_misses_the_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux reports a failed writeback to only one fdatasync per descriptor, and the next one succeeds."""
    gate = _Gate()
    reported: list[int] = []

    def fdatasync(fd: int) -> None:
        first = not reported
        reported.append(fd)
        if first:
            gate.wait()
            raise OSError(errno.EIO, "write-back failed")

    use_disk_thread("python", monkeypatch)
    monkeypatch.setattr(os, "fdatasync", fdatasync)
    file = await RealFileSystem(tmp_path).open("a", create=True)
    failed: list[str] = []

    async def write() -> None:
        with pytest.raises(OSError, match="Input/output error"):
            await file.write(0, [b"abc"], sync=True)
        failed.append("write")

    async def sync() -> None:
        with pytest.raises(OSError, match="Input/output error"):
            await file.sync()
        failed.append("sync")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await trio.to_thread.run_sync(gate.entered.wait)
        nursery.start_soon(sync)
        nursery.start_soon(sync)
        await trio.testing.wait_all_tasks_blocked()
        gate.open.set()
    assert sorted(failed) == ["sync", "sync", "write"]
    await file.aclose()


@pytest.mark.trio
@pytest.mark.parametrize("thread", DISK_THREADS)
async def test_a_closed_file_has_written_all_that_was_begun_and_leaves_nothing(
    thread: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_disk_thread(thread, monkeypatch)
    fs = RealFileSystem(tmp_path)
    await fs.listdir("")  # start a thread, which Trio caches
    before = _held()
    ended: list[OSError | None] = []
    for _ in range(3):
        file = await fs.open("a", create=True)
        assert isinstance(file, CallbackFile)
        for at in range(4):
            file.begin_write(at << 20, [b"%d" % at * (1 << 20)], ended.append)
        with trio.CancelScope() as scope:
            scope.cancel()
            await file.aclose()
    assert ended == [None] * 12
    assert (tmp_path / "a").read_bytes() == b"".join(b"%d" % at * (1 << 20) for at in range(4))
    with trio.fail_after(30):
        while _held() - before:  # noqa: ASYNC110  (the kernel lists a thread for a moment after it was joined)
            await trio.sleep(0.01)


def _not_cached(*_: object) -> int:
    raise BlockingIOError


def _held() -> set[str | int]:
    """Return the descriptors and threads that a file can hold. Sockets and Trio's worker threads come and go."""
    tasks = {int(task) for task in os.listdir("/proc/self/task")}
    others = {each.native_id for each in threading.enumerate() if not each.name.startswith("disk ")}
    files = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{descriptor}").startswith(("/", "anon_inode:[eventfd]")):
                files.add(descriptor)
    return {*files, *(tasks - others)}


@pytest.mark.trio
@pytest.mark.parametrize("thread", DISK_THREADS)
async def test_on_a_full_disk_nothing_is_reported_written(
    thread: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_disk_thread(thread, monkeypatch)
    (tmp_path / "a").symlink_to("/dev/full")
    file = await RealFileSystem(tmp_path).open("a")
    assert isinstance(file, CallbackFile)
    for _ in range(2):  # a write may be retried after ENOSPC if no sync depended on it
        with pytest.raises(OSError, match="No space left"):
            await file.write(0, [b"abc"], sync=False)
    ended: list[OSError | None] = []
    for _ in range(3):
        file.begin_write(0, [b"abc"], ended.append)
    await file.aclose()
    assert [error.errno for error in ended if error is not None] == [errno.ENOSPC] * 3


@pytest.mark.trio
@pytest.mark.parametrize("thread", DISK_THREADS)
async def test_a_write_that_only_partly_fits_fails(
    thread: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_disk_thread(thread, monkeypatch)
    file = await RealFileSystem(tmp_path).open("a", create=True)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            await file.write(0, [bytes(700_000), bytes(700_000)], sync=True)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (tmp_path / "a").stat().st_size == 1 << 20
    with pytest.raises(OSError, match="an earlier sync failed"):
        await file.write(0, [b"abc"], sync=True)
    await file.aclose()


def test_a_forked_child_releases_a_file_without_its_disk_thread(tmp_path: Path) -> None:
    pytest.importorskip("broker.store.disk_thread", reason="no C compiler where trimq was installed")
    program = (
        "import os, sys\n"
        "from broker.store.disk_thread import DiskThread\n"
        "thread = DiskThread(os.open(sys.argv[1], os.O_CREAT | os.O_RDWR), os.eventfd(0))\n"
        "child = os.fork()\n"
        "del thread\n"
        "sys.exit(os.waitpid(child, 0)[1] if child else 0)\n"
    )
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "a")], check=True, timeout=60)
