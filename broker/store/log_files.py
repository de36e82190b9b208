"""The log's file handles, and the background work that keeps file management off the hot path.

One background task (`keep`) does the following, one step at a time:

1. Grow the active file ahead of the writer, in synced strips of zeros (written, or only allocated).
2. Prepare the next segment's file once the active one has its full size, so that rolling over costs nothing.
3. Grow sealed segments to their full size and write their side files.

The task writes through its own handles. Linux reports a failed writeback once per open file, and a strip's fsync must
never consume the error that the writer's fsync should see. A full disk is not fatal: growing is retried every second,
and only appends that need more space than is allocated are rejected (`NoSpace`).
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from broker.store.errors import NoSpace
from broker.store.fs import Allocating, CallbackFile, File, FileSystem, open_to_read, write_whole
from broker.store.segment import HEADER_BLOCK_BYTES, LOG_DIR, SIDE_DIR, Segment, segment_path, side_path

__all__ = ["STRIP_BYTES", "LogFiles", "grow_file"]

STRIP_BYTES: Final = 16 * 1024 * 1024
CHUNK_BYTES: Final = 1024 * 1024
"""Zeros written per sync. This bounds what the writer's fdatasync of the same file may have to wait for."""

LARGE_ENTRY_BYTES: Final = 32 * 1024
"""While entries are at least this large on average, strips are only allocated, not written.

Writing the zeros saves each later sync a commit of the file system's journal, which pays off for small entries. But it
also doubles the amount that the disk must write.
"""
SCANNED_MAX: Final = 32
"""The number of recent entries over which that average is taken."""

HANDLES_MAX: Final = 64
"""The maximum number of open read handles."""

RETRY_S: Final = 1.0
"""The interval between attempts to grow on a full disk."""

_ZEROS: Final = bytes(CHUNK_BYTES)
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


async def grow_file(file: File, start: int, end: int, progress: Callable[[int], None] | None = None) -> None:
    """Fill a segment file with synced zeros over relative `[start, end)`."""
    at = start
    while at < end:
        size = min(CHUNK_BYTES, end - at)
        await file.write(HEADER_BLOCK_BYTES + at, [_ZEROS[:size]], sync=False)
        await file.sync()
        at += size
        if progress is not None:
            progress(at)


class LogFiles:
    """The file handles of one log. `segments` is the log's own list, oldest first."""

    def __init__(
        self,
        fs: FileSystem,
        segments: list[Segment],
        pack: Callable[[Segment], bytes],
        usable: Callable[[], bool],
        strip_bytes: int,
    ) -> None:
        self.fs = fs
        self.segments = segments
        self.segment_bytes = 0
        self.layout = trio.Lock()
        """Held while files are created, deleted or resized."""
        self.strip_bytes = strip_bytes
        self.prepared: Segment | None = None
        """The next segment's file, all zeros including the header block. Its `header` is still that of the active
        segment.
        """
        self.prepared_base = -1
        self.no_space = False
        self._pack = pack
        self._usable = usable
        self._readers: dict[int, File] = {}
        self._writer: File | None = None
        self.prompt_writers: dict[int, CallbackFile] = {}
        """Segment base → the writer, if it is open and supports `begin_write`."""
        self._writer_base = -1
        self._opening = trio.Lock()
        self._wake = trio.Event()
        self._grown = trio.Event()
        self._quiet = trio.Event()
        self._failed: OSError | None = None

    def configure(self, segment_bytes: int) -> None:
        """Set the segment size, when the log is formed or a formed log is opened."""
        self.segment_bytes = segment_bytes

    async def reader(self, base: int) -> File:
        """Return a read handle. If there are too many, the least recently used is closed."""
        file = self._readers.pop(base, None)
        if file is None:
            file = await open_to_read(self.fs, segment_path(base))
            if base in self._readers:  # another task opened it first
                await file.aclose()
                file = self._readers.pop(base)
        self._readers[base] = file
        while len(self._readers) > HANDLES_MAX:
            await self._readers.pop(next(iter(self._readers))).aclose()
        return file

    async def writer(self, base: int) -> File:
        """Return the log's write handle. There is only ever one, even if a flush runs concurrently with a write."""
        if self._writer is None or self._writer_base != base:
            async with self._opening:
                if self._writer is None or self._writer_base != base:
                    await self.close_writer()
                    self._writer = file = await self.fs.open(segment_path(base))
                    self.prompt_writers = {base: file} if isinstance(file, CallbackFile) else {}
                    self._writer_base = base
        return self._writer

    async def close_writer(self) -> None:
        if self._writer is not None:
            file, self._writer, self.prompt_writers = self._writer, None, {}
            await file.aclose()

    async def forget(self, base: int) -> None:
        """Close the handles of a segment that is about to be removed or truncated."""
        if base in self._readers:
            await self._readers.pop(base).aclose()
        if base == self._writer_base:
            await self.close_writer()

    async def aclose(self) -> None:
        with trio.CancelScope(shield=True):  # waits only for the disk
            await self.close_writer()
            while self._readers:
                await self._readers.popitem()[1].aclose()

    # -- preallocation -------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Wake `keep`, because there may be new work."""
        if self._quiet.is_set():
            self._quiet = trio.Event()
        self._wake.set()

    async def quiet(self) -> None:
        """Wait until `keep` is idle. If it has failed, raise its `OSError`."""
        if self._failed is None:
            await self._quiet.wait()
        if self._failed is not None:
            raise self._failed

    def short(self, segment: Segment) -> bool:
        """Return whether the writer is close enough to the end of the zeros that the file should grow."""
        return (
            segment.grown < self.segment_bytes
            and segment.grown - segment.end < min(self.strip_bytes, self.segment_bytes) // 2
        )

    async def wait_for_space(self, segment: Segment, end: int) -> None:
        """Wait until the file is zero-filled up to relative `end`. Raises `NoSpace`."""
        while segment.grown < end:
            await self._more("the log")

    async def next_segment(self, base: int) -> Segment:
        """Wait until the file of the segment at `base` is prepared, and take it. Raises `NoSpace`."""
        while self.prepared is None or self.prepared_base != base:
            await self._more("the log's next segment")
        segment, self.prepared = self.prepared, None
        return segment

    async def _more(self, what: str) -> None:
        if self._failed is not None:
            raise self._failed
        if self.no_space:
            await trio.lowlevel.checkpoint()
            raise NoSpace(what)
        self.wake()
        await self._grown.wait()

    def _notify(self) -> None:
        self._grown.set()
        self._grown = trio.Event()

    async def keep(self, failed: Callable[[OSError], None]) -> None:
        """Run the background work. A disk error other than a full disk is passed to `failed` and ends the task."""
        while True:
            try:
                async with self.layout:
                    work = self._next_work()
                    if work is not None:
                        await work()
                        self.no_space = False
                        continue
                    self._wake = trio.Event()
                    self._quiet.set()
            except OSError as error:
                if error.errno not in _FULL:
                    self._failed = error
                    self._notify()
                    self._quiet.set()
                    failed(error)
                    return
                self.no_space = True
                self._notify()
                await trio.sleep(RETRY_S)
                continue
            await self._wake.wait()

    def _next_work(self) -> Callable[[], Awaitable[None]] | None:
        if not self.segments or not self._usable():
            return None  # touch nothing: a damaged log's newest good segment is not its last
        active = self.segments[-1]
        if self.short(active):
            return lambda: self._grow(active, min(active.grown + self.strip_bytes, self.segment_bytes))
        base = active.base_position + self.segment_bytes
        if active.grown == self.segment_bytes and (self.prepared is None or self.prepared_base != base):
            return lambda: self._prepare(base)
        for segment in reversed(self.segments[:-1]):
            if segment.grown < self.segment_bytes:
                return lambda: self._grow(segment, self.segment_bytes)
            if not segment.has_side_file:
                return lambda: self._write_side(segment)
        return None

    async def _grow(self, segment: Segment, end: int) -> None:
        def progress(at: int) -> None:
            segment.grown = at
            self._notify()

        file = await self.fs.open(segment.path)
        try:
            await self._fill(file, segment.grown, end, progress)
        finally:
            with trio.CancelScope(shield=True):
                await file.aclose()

    async def _fill(self, file: File, start: int, end: int, progress: Callable[[int], None] = lambda _: None) -> None:
        active = self.segments[-1]
        newest = active.offsets[-SCANNED_MAX:]
        large = bool(newest) and active.end - newest[0] >= LARGE_ENTRY_BYTES * len(newest)
        if large and isinstance(file, Allocating) and await file.allocate(HEADER_BLOCK_BYTES + start, end - start):
            await file.sync()
            progress(end)
        else:
            await grow_file(file, start, end, progress)

    async def _prepare(self, base: int) -> None:
        path = segment_path(base)
        if path.rpartition("/")[2] in await self.fs.listdir(LOG_DIR):
            raise OSError(errno.EEXIST, f"{path} already exists, but is not a segment of this log")
        file = await self.fs.open(path + ".new", create=True)
        try:
            await file.truncate(0)
            await file.write(0, [bytes(HEADER_BLOCK_BYTES)], sync=False)
            first = min(self.strip_bytes, self.segment_bytes)
            await self._fill(file, 0, first)
        finally:
            with trio.CancelScope(shield=True):
                await file.aclose()
        with trio.CancelScope(shield=True):  # waits only for the disk; an untracked file would block the next attempt
            await self.fs.rename(path + ".new", path)
            await self.fs.sync_dir(LOG_DIR)
            self.prepared = Segment(self.segments[-1].header, grown=first)
            self.prepared_base = base
        self._notify()

    async def drop_prepared(self) -> None:
        """Remove the prepared file, because the log was truncated before it."""
        if self.prepared is not None:
            self.prepared = None
            await self.fs.unlink(segment_path(self.prepared_base))
            await self.fs.sync_dir(LOG_DIR)

    async def _write_side(self, segment: Segment) -> None:
        await self.fs.mkdir(SIDE_DIR)
        await write_whole(self.fs, side_path(segment.base_position), [self._pack(segment)])
        segment.has_side_file = True

    async def drop_side(self, segment: Segment) -> None:
        """Durably remove a side file, because its segment is about to change."""
        try:
            await self.fs.unlink(side_path(segment.base_position))
        except FileNotFoundError:
            return
        finally:
            segment.has_side_file = False
        await self.fs.sync_dir(SIDE_DIR)
