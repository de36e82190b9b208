"""The store's part of an installation: exporting the files of a healthy replica, and installing them on another.

This is for a replica that can no longer be repaired or caught up with log entries.

The source *exports* its newest snapshot and all segments up to the durable end at that moment. Retention spares them
while they are being read. The target *stages* them under `install/`, each file in order, and can resume. It then
verifies everything that arrived: each segment's header, the chain and every body through all segments, that the log
ends with the announced last entry, and the snapshot's checksum and its place in the chain. Only then does it write the
**manifest**.

The manifest is the commit point. Before it, the old log is authoritative and continues to vote. After it, the new log
is authoritative, and the next opening of the store (`finish_install`) moves the files into place:

1. The old segments, side files, snapshots and index files are deleted, except for files that an earlier attempt has
   already moved in.
2. The staged files are renamed to their destinations, and the directories are synced.
3. The marks are set to the snapshot's entry, which is committed. The suspect mark is kept.
4. The manifest is deleted, and then the rest of the staging directory.

After a crash at any point before step 4, the next opening repeats all steps with the same result. The indexes are not
transferred, but rebuilt by dispatch or by scanning.

The log may be larger than the disk of a replica that has a tier. There, staged segments move to the tier as they
arrive.
"""

from __future__ import annotations

import re
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final, Protocol
from zlib import crc32

import cbor2
import trio

from broker.store.commit_log import CommitLog
from broker.store.entry import StoredEntryId
from broker.store.errors import LogUnusable, StoreError, StoreRefused
from broker.store.fs import File, FileSystem, file_size, open_to_read, read_whole, write_whole
from broker.store.marks import open_marks
from broker.store.recovery import walk
from broker.store.segment import (
    HEADER_BLOCK_BYTES,
    LOG_DIR,
    SIDE_DIR,
    SegmentHeader,
    TermTable,
    segment_base,
    segment_path,
)
from broker.store.snapshot import META_DIR, Snapshot
from broker.store.tier import STAGING_DIR, TieredFiles

__all__ = ["Export", "ExportFile", "ExportSource", "Staging", "finish_install", "open_export"]

PLAN_PATH: Final = "install/plan"
MANIFEST_PATH: Final = "install/manifest"
OWN_DIRS: Final = (LOG_DIR, SIDE_DIR, META_DIR, "queues", "keys")
"""The directories whose entire content an installation replaces."""

_NAME = re.compile(rf"(?:{LOG_DIR}|{META_DIR})/[0-9]{{20}}|members")
_FORMAT: Final = 1
_U32 = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class ExportFile:
    """An exported file. `name` is its path under the store's root, and `size` is the number of bytes to copy."""

    name: str
    size: int


class ExportSource(Protocol):
    """The part of `MessageStore` that an export uses."""

    pins: list[int]
    """The oldest index that each reader still needs. Retention spares it."""

    @property
    def fs(self) -> FileSystem: ...

    @property
    def log(self) -> CommitLog: ...

    async def snapshot(self) -> None:
        """Write a snapshot of the current state, if it has changed."""
        ...


class Export:
    """A set of files that do not change while the export is open. Create it with `open_export`."""

    def __init__(self, fs: FileSystem, files: Sequence[ExportFile], lineage: int, last: StoredEntryId) -> None:
        self.files = tuple(files)
        self.lineage = lineage
        self.last = last
        """The last entry of the exported log."""
        self._fs = fs
        self._open: dict[str, File] = {}
        self._sizes = {file.name: file.size for file in files}

    async def read(self, name: str, offset: int, size: int) -> bytes:
        """Read `[offset, offset + size)` of an exported file, or up to its end. Raises `LookupError`."""
        end = min(offset + size, self._sizes[name])
        if not 0 <= offset < end:
            return b""
        file = self._open.get(name)
        if file is None:
            file = await (open_to_read(self._fs, name) if name.startswith(LOG_DIR) else self._fs.open(name))
            if name in self._open:  # another task opened it first
                await file.aclose()
                file = self._open[name]
            else:
                self._open[name] = file
        data = await file.pread(offset, end - offset)
        return data.ljust(end - offset, b"\0")  # a filler's gap may not be zero-filled to its end yet

    async def aclose(self) -> None:
        while self._open:
            await self._open.popitem()[1].aclose()


@asynccontextmanager
async def open_export(store: ExportSource) -> AsyncIterator[Export]:
    """Pin the current snapshot and segments, and yield them as an `Export`.

    Raises `LogUnusable` if this replica cannot be a source, because it is unformed, damaged or suspect, or has no
    snapshot.
    """
    log = store.log
    if not log.formed or log.fault is not None or log.suspect:
        raise LogUnusable("an unformed, damaged or suspect log cannot be the source of an installation")
    first = log.first_index
    store.pins.append(first)
    try:
        await store.snapshot()
        names = [name for name in await store.fs.listdir(META_DIR) if len(name) == 20 and name.isdigit()]
        if not names:
            raise LogUnusable("there is no snapshot to export yet")
        snapshot_path = f"{META_DIR}/{max(names)}"
        content = await read_whole(store.fs, snapshot_path)
        last = log.durable
        files = [ExportFile(snapshot_path, len(content))]
        size = log.segment_bytes
        base = log.first_position
        while base < last.end or base == log.first_position:
            files.append(ExportFile(segment_path(base), HEADER_BLOCK_BYTES + min(size, last.end - base)))
            base += size
        export = Export(store.fs, files, log.lineage, last)
        # Open the snapshot now, because a newer snapshot may unlink it at any time.
        await export.read(snapshot_path, 0, 1)
        try:
            yield export
        finally:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await export.aclose()
    finally:
        store.pins.remove(first)


class Staging:
    """The target's side of an installation. Use it from a single task."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._files: dict[str, int] = {}
        self._have: dict[str, int] = {}
        self._lineage = 0
        self._last: StoredEntryId | None = None
        self._writing: tuple[str, File] | None = None

    async def begin(self, files: Sequence[ExportFile], lineage: int, last: StoredEntryId) -> dict[str, int]:
        """Start staging, or resume an earlier attempt at exactly the same export.

        Returns the number of bytes already staged, by name. Raises `StoreError` for an invalid name or size.
        """
        for wanted in files:
            if not _NAME.fullmatch(wanted.name) or wanted.size < 0:
                raise StoreError(f"invalid file in an installation: {wanted.name!r} of {wanted.size} bytes")
        await self._fs.mkdir(STAGING_DIR)
        await self._fs.sync_dir("")
        plan = _pack([lineage, list(_fields(last)), [[each.name, each.size] for each in files]])
        try:
            same = await read_whole(self._fs, PLAN_PATH) == plan
        except FileNotFoundError:
            same = False
        await self.aclose()
        if not same:
            await clear_staging(self._fs)
            await write_whole(self._fs, PLAN_PATH, [plan])
        self._files = {each.name: each.size for each in files}
        self._lineage, self._last = lineage, last
        there = set(await self._fs.listdir(STAGING_DIR))
        self._have = {}
        for name, size in self._files.items():
            have = 0
            if _staged(name).rpartition("/")[2] in there:
                file = await self._fs.open(_staged(name))
                try:
                    have = min(await file_size(file), size)
                finally:
                    await file.aclose()
            self._have[name] = have
        return dict(self._have)

    async def write(self, name: str, offset: int, data: bytes) -> None:
        """Write the next bytes of a file. Raises `StoreError` if they are not the next ones, and `OSError`."""
        size = self._files.get(name, -1)
        if offset != self._have.get(name) or offset + len(data) > size:
            raise StoreError(f"{name}: unexpected chunk of {len(data)} bytes at offset {offset}")
        if self._writing is None or self._writing[0] != name:
            await self.aclose()
            self._writing = name, await self._fs.open(_staged(name), create=True)
        await self._writing[1].write(offset, [data], sync=False)
        self._have[name] = offset + len(data)
        if isinstance(self._fs, TieredFiles) and self._have[name] == size and name.startswith(LOG_DIR):
            later = sum(length for each, length in self._files.items() if each.startswith(LOG_DIR) and each > name)
            if later > self._fs.config.local_bytes // 2:  # the old log is still on the disk too
                await self.aclose()
                await self._fs.move(_staged(name), self._lineage)

    async def finish(self) -> None:
        """Verify everything, make it durable and write the manifest, which makes the new log authoritative.

        Raises `StoreError` if verification fails, in which case the staged files are deleted, and `OSError`. After
        success, the store must be closed and reopened.
        """
        await self.aclose()
        try:
            snapshot = await self._verify()
        except StoreError:
            await clear_staging(self._fs)
            raise
        # Delete the plan first, so that a retry starts over: after a failed sync, staged files look complete but are
        # not.
        await self._fs.unlink(PLAN_PATH)
        await self._fs.sync_dir(STAGING_DIR)
        for name in self._files:
            file = await self._fs.open(_staged(name))
            try:
                await file.sync()
            finally:
                await file.aclose()
        await self._fs.sync_dir(STAGING_DIR)
        assert self._last is not None
        manifest = [self._lineage, list(_fields(self._last)), list(_fields(snapshot.at)), sorted(self._files)]
        await write_whole(self._fs, MANIFEST_PATH, [_pack(manifest)])

    async def abandon(self) -> None:
        """Remove everything that was staged."""
        await self.aclose()
        await clear_staging(self._fs)

    async def aclose(self) -> None:
        """Close the open file, and keep what was staged."""
        if self._writing is not None:
            file = self._writing[1]
            self._writing = None
            await file.aclose()

    async def _verify(self) -> Snapshot:
        short = [name for name, size in self._files.items() if self._have[name] != size]
        if short:
            raise StoreError(f"the installation is incomplete: {short[0]}")
        metas = [name for name in self._files if name.startswith(f"{META_DIR}/")]
        snapshot = Snapshot.unpack(await read_whole(self._fs, _staged(metas[0]))) if len(metas) == 1 else None
        if snapshot is None or snapshot.lineage != self._lineage:
            raise StoreError("the installation has no readable snapshot")
        at = snapshot.at
        found_at = False
        last: StoredEntryId | None = None
        for name in sorted(name for name in self._files if name.startswith(f"{LOG_DIR}/")):
            file = await self._fs.open(_staged(name))
            try:
                header, _ = SegmentHeader.parse(await file.pread(0, HEADER_BLOCK_BYTES))
                base = segment_base(name.rpartition("/")[2])
                if header is None or header.lineage != self._lineage or header.base_position != base:
                    raise StoreError(f"{name}: not a segment of this log")
                if last is not None and header.prev != last:
                    raise StoreError(f"{name} does not continue the previous segment")
                found_at = found_at or header.prev == at
                result = await walk(file, header, TermTable(header.base_index - 1, header.prev_term), bodies_from=0)
            finally:
                with trio.CancelScope(shield=True):
                    await file.aclose()
            last = result.last
            segment = result.segment
            if segment.base_index <= at.index <= segment.last_index:
                place = segment.base_position + segment.end_of(at.index)
                found_at = (segment.crc_of(at.index), place) == (at.crc, at.end)
            if result.bad is not None and last != self._last:
                raise StoreError(f"{name}: {result.bad.reason} at {result.last.end}")
        if last is None or last != self._last:
            raise StoreError(f"the installed log ends with {last}, not with {self._last}")
        if not found_at:
            raise StoreError(f"the snapshot at entry {at.index} does not belong to this log")
        return snapshot


async def finish_install(fs: FileSystem) -> bool:
    """Complete an installation whose manifest exists, and return whether there was one.

    Call this at every opening of a store, before the log is read. Raises `StoreRefused` if the manifest has a newer
    format, and `OSError`, after which the call must be retried.
    """
    if STAGING_DIR not in await fs.listdir(""):
        return False
    try:
        manifest = _unpack(await read_whole(fs, MANIFEST_PATH))
    except FileNotFoundError:
        return False
    if manifest is None:  # written atomically, so this is corruption; the old log still exists
        await fs.unlink(MANIFEST_PATH)
        return False
    lineage, _, at, names = manifest
    staged = set(await fs.listdir(STAGING_DIR))
    with trio.CancelScope(shield=True):  # waits only for the disk
        for directory in OWN_DIRS:
            await fs.mkdir(directory)
        await fs.sync_dir("")
        for directory in OWN_DIRS:
            for name in await fs.listdir(directory):
                path = f"{directory}/{name}"
                moved = path in names and _staged(path).rpartition("/")[2] not in staged
                if not moved:
                    await fs.unlink(path)
            await fs.sync_dir(directory)
        for path in names:
            if _staged(path).rpartition("/")[2] in staged:
                await fs.rename(_staged(path), path)
        for directory in ("", *OWN_DIRS, STAGING_DIR):
            await fs.sync_dir(directory)
        await _set_marks(fs, lineage, StoredEntryId(*at))
        await fs.unlink(MANIFEST_PATH)
        await fs.sync_dir(STAGING_DIR)
        await clear_staging(fs)
    return True


async def _set_marks(fs: FileSystem, lineage: int, at: StoredEntryId) -> None:
    names = [name for name in await fs.listdir(LOG_DIR) if segment_base(name) is not None]
    file = await fs.open(f"{LOG_DIR}/{names[0]}")
    try:
        header, _ = SegmentHeader.parse(await file.pread(0, HEADER_BLOCK_BYTES))
    finally:
        await file.aclose()
    marks = await open_marks(fs)
    try:
        size = header.segment_bytes if header is not None else 0
        await marks.put(
            lineage=lineage, segment_bytes=size, dispatched=at.index, floor=at, clean=None, first_segment=None
        )
    finally:
        await marks.aclose()


async def clear_staging(fs: FileSystem) -> None:
    """Remove staged files, the plan last. The manifest is not touched."""
    if STAGING_DIR not in await fs.listdir(""):
        return
    names = [name for name in await fs.listdir(STAGING_DIR) if name not in ("plan", "manifest")]
    for name in [*names, "plan"]:
        try:
            await fs.unlink(f"{STAGING_DIR}/{name}")
        except FileNotFoundError:
            pass
    await fs.sync_dir(STAGING_DIR)


def _staged(name: str) -> str:
    """Return the staging path of a file."""
    return f"{STAGING_DIR}/{name.replace('/', '@')}"


def _fields(entry: StoredEntryId) -> tuple[int, int, int, int]:
    return entry.index, entry.term, entry.crc, entry.end


def _pack(value: list[object]) -> bytes:
    body = cbor2.dumps([_FORMAT, *value], canonical=True)
    return _U32.pack(crc32(body)) + body


def _unpack(data: bytes) -> tuple[int, list[int], list[int], list[str]] | None:
    """Parse the manifest. Return None if it is corrupt."""
    if len(data) < 5 or _U32.unpack(data[:4])[0] != crc32(data[4:]):
        return None
    version, *fields = cbor2.loads(data[4:])
    if version != _FORMAT:
        raise StoreRefused(
            f"a pending installation has format {version}, but this version of trimq supports {_FORMAT}; upgrade trimq"
        )
    lineage, last, at, names = fields
    return lineage, last, at, names
