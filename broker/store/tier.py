"""Tiering: a file system whose sealed files may be moved to an object store, and are then read from there.

A moved file leaves a **stub**, `<path>.tier`, with its object's name, a checksum for each block, and the bytes at its
start and end that are read on startup. `TieredFiles` lists and opens it under its old name. So the log and the indexes
need no changes, and a replica can start while its tier is unavailable.

**Crash safety of a move.** The blocks are checksummed, the file's owner verifies the content, the object is written and
read back, and the stub is made durable. Only then is the file deleted. If both the file and its stub exist, the file
wins. A moved file is fetched back to the disk before it is modified, as when the log is truncated.

**Objects** are named `<cluster>/<group>/<lineage>/<folder>-<file>-<digest>@<replica>`, so that no writer overwrites
different content. Each replica has its own objects, and deletes one only if no stub refers to it and the replica's log
starts after it. Segments are identical on all replicas, so a damaged block is read from another replica's object.

A tier failure is a `TierError`, never a fault of the log. After one failure, all reads fail immediately until `probe`
succeeds, so that readers of old messages cannot tie up the workers that other requests need.
"""

from __future__ import annotations

import errno
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import astuple, dataclass
from typing import Final, Protocol, TypeVar

import cbor2
import trio
from zlib_ng.zlib_ng import crc32

from broker.store.errors import TierDamaged, TierError
from broker.store.fs import File, FileSystem, file_size, offload, read_whole, write_whole
from broker.store.key_index import KEY_DIR
from broker.store.queue_index import INDEX_DIR, IndexSegment
from broker.store.segment import LOG_DIR, segment_base

__all__ = ["STAGING_DIR", "ObjectStore", "Read", "TierConfig", "TieredFiles", "stubs_of"]

log = logging.getLogger(__name__)
T = TypeVar("T")

STAGING_DIR: Final = "install"
STUB: Final = ".tier"
SPARE_PATH: Final = "tier-spare"
"""A preallocated file that becomes the next stub, so that a segment can be moved off a full disk."""
SPARE_BYTES: Final = 32 << 10
RECALL_PATH: Final = "tier-recall"

SEGMENT_BLOCK_BYTES: Final = 1 << 20
INDEX_BLOCK_BYTES: Final = 64 << 10
"""The unit of fetching and verifying."""
SEGMENT_HEAD_BYTES: Final = 8 << 10
"""Covers the header block and, in the first segment, entry 1, from which a new member starts."""
COPY_BYTES: Final = 4 << 20
CACHE_BLOCKS: Final = 32
READ_S: Final = 4.0
"""The timeout for one block, after which the tier counts as unavailable. Shorter than the broker's request timeout."""
UPKEEP_S: Final = 60.0
"""The timeout for a listing, a deletion, and each `COPY_BYTES` of a move."""

Read = Callable[[int, int], Awaitable[bytes]]
"""A function that reads bytes by offset and size."""


class ObjectStore(Protocol):
    """A directory or a bucket. Every call may raise `OSError`, and can be cancelled."""

    async def put(self, name: str, size: int, read: Read) -> None:
        """Store an object atomically. It is durable on return."""
        ...

    async def get(self, name: str, at: int, size: int) -> bytes:
        """Return up to `size` bytes at offset `at`. A missing object reads as empty."""
        ...

    async def names(self, prefix: str) -> list[str]:
        """Return the object names that start with `prefix` and have no further `/`."""
        ...

    async def delete(self, name: str) -> None:
        """Delete an object. Deleting it twice is harmless."""
        ...


@dataclass(frozen=True, slots=True)
class TierConfig:
    objects: ObjectStore
    replica: str
    local_bytes: int
    """The disk space that the log and the indexes may use before their oldest files are moved."""


@dataclass(frozen=True, slots=True)
class _Stub:
    """The local remainder of a moved file. A corrupt stub reads as an empty file, which is detected as damage."""

    name: str = ""
    size: int = 0
    block_bytes: int = SEGMENT_BLOCK_BYTES
    sums: bytes = b""
    head: bytes = b""
    tail: bytes = b""

    def pack(self) -> bytes:
        body = cbor2.dumps(astuple(self))
        return crc32(body).to_bytes(4) + body

    @classmethod
    def unpack(cls, data: bytes) -> _Stub:
        return cls(*cbor2.loads(data[4:])) if data[4:] and data[:4] == crc32(data[4:]).to_bytes(4) else cls()

    def holds(self, at: int, size: int, data: bytes) -> bool:
        """Return whether `data` matches the file's checksums, starting with the block at `at`."""
        return len(data) == size and self.sums.startswith(_sums(data, self.block_bytes), at // self.block_bytes * 4)


def _sums(data: bytes, block_bytes: int) -> bytes:
    view = memoryview(data)
    return b"".join(crc32(view[at : at + block_bytes]).to_bytes(4) for at in range(0, len(data), block_bytes))


def _folder(path: str) -> str:
    return path.rpartition("/")[0]


async def stubs_of(disk: FileSystem) -> list[str]:
    """Return the paths of the files that have a stub."""
    folders = [name for name in await disk.listdir("") if name in (LOG_DIR, INDEX_DIR, KEY_DIR, STAGING_DIR)]
    paths = [f"{folder}/{name}" for folder in folders for name in await disk.listdir(folder)]
    return [path.removesuffix(STUB) for path in paths if path.endswith(STUB)]


class TieredFiles:
    """The `FileSystem` of a store that has a tier. Call `load` first."""

    def __init__(self, disk: FileSystem, config: TierConfig, cluster: str, group: str) -> None:
        self.disk = disk
        self.config = config
        self.moved: dict[str, _Stub] = {}
        self.unavailable = ""
        """The reason why the tier currently counts as unavailable, or "" if it is available."""
        self.damaged: set[str] = set()
        """The objects that were found missing or corrupt since startup."""
        self.errors = self.read_bytes = 0
        self._objects = config.objects
        self._prefix = f"{cluster}/{group}"
        self._blocks: dict[tuple[str, int], bytes] = {}
        self._fetching: dict[tuple[str, int], trio.Event] = {}
        self._leaving: set[str] = set()
        """The files that are being moved, and have not been touched since their move started."""
        self._upkeep = trio.Lock()
        """Held while objects are written, recalled or deleted."""
        self._switch = trio.Lock()
        """Held while a stub replaces a file."""

    async def load(self) -> None:
        """Read the stubs, without contacting the tier."""
        for path in await stubs_of(self.disk):
            try:
                await (await self.disk.open(path)).aclose()
            except FileNotFoundError:
                self.moved[path] = _Stub.unpack(await read_whole(self.disk, path + STUB))
                if not self.moved[path].name:
                    log.error("a stub is damaged; treating its file as empty", extra={"path": path + STUB})
            else:
                await self._drop_stub(path)
        await self._make_spare()

    @property
    def stub_bytes(self) -> int:
        """The disk space that the stubs of moved files use."""
        return sum(len(stub.sums) + len(stub.head) + len(stub.tail) for stub in self.moved.values())

    # -- the file system -----------------------------------------------------------------------------------------------

    async def open(self, path: str, *, create: bool = False) -> File:
        if _folder(path) in (INDEX_DIR, KEY_DIR) and not create:  # sealed, so read-only
            return self.reader(path)
        await self._touch(path)
        return self.reader(path) if path in self.moved else await self.disk.open(path, create=create)

    def reader(self, path: str) -> File:
        """See `broker.store.fs.MovableFiles`."""
        return _TieredFile(self, path)

    async def listdir(self, path: str) -> list[str]:
        return sorted({name.removesuffix(STUB) for name in await self.disk.listdir(path)})

    async def mkdir(self, path: str) -> None:
        await self.disk.mkdir(path)

    async def rename(self, old: str, new: str) -> None:
        await self._touch(new)
        if old in self.moved:
            await self._unlink_file(new)
            await self.disk.rename(old + STUB, new + STUB)
            self.moved[new] = self.moved.pop(old)
            return
        await self.disk.rename(old, new)
        if new in self.moved:
            await self._drop_stub(new)

    async def unlink(self, path: str) -> None:
        await self._touch(path)
        if path in self.moved:
            await self._unlink_file(path)  # left by a move that failed at its end
            await self._drop_stub(path)
        else:
            await self.disk.unlink(path)

    async def sync_dir(self, path: str) -> None:
        await self.disk.sync_dir(path)

    async def space(self) -> tuple[int, int]:
        return await self.disk.space()

    async def offload(self, work: Callable[[], T]) -> T:
        return await offload(self.disk, work)

    async def _touch(self, path: str) -> None:
        """Before a file is changed, wait for its move to finish or abort the move."""
        if path in self._leaving:
            async with self._switch:
                self._leaving.discard(path)

    async def _unlink_file(self, path: str) -> None:
        with suppress(FileNotFoundError):
            await self.disk.unlink(path)

    async def _drop_stub(self, path: str) -> None:
        await self.disk.sync_dir(_folder(path))  # make the stub's replacement durable first
        await self.disk.unlink(path + STUB)
        self.damaged.discard(self.moved.pop(path, _Stub()).name)
        await self.disk.sync_dir(_folder(path))

    # -- reading -------------------------------------------------------------------------------------------------------

    async def read(self, path: str, at: int, size: int) -> bytes:
        """Read from a file, whether local or in the tier. Raises `TierError`, or the disk's `OSError`."""
        if path not in self.moved:
            try:
                async with aclosing(await self.disk.open(path)) as file:
                    return await file.pread(at, size)
            except FileNotFoundError:
                if path not in self.moved:
                    raise
        stub = self.moved[path]
        await trio.lowlevel.checkpoint()
        end, tail_at, step = min(at + size, stub.size), stub.size - len(stub.tail), stub.block_bytes
        if end <= len(stub.head):
            return stub.head[at:end]
        if at >= tail_at:
            return stub.tail[at - tail_at : end - tail_at]
        starts = range(at - at % step, end, step)
        return b"".join([(await self._block(path, stub, start))[max(at - start, 0) : end - start] for start in starts])

    async def _block(self, path: str, stub: _Stub, at: int) -> bytes:
        key = stub.name, at
        while key in self._fetching:  # consumers of many queues share one fetch
            await self._fetching[key].wait()
        data = self._blocks.pop(key, None)
        if data is None:
            self._fetching[key] = trio.Event()
            try:
                data = await self._fetch(path, stub, at)
            finally:
                self._fetching.pop(key).set()
        self._blocks[key] = data
        if len(self._blocks) > CACHE_BLOCKS:
            del self._blocks[next(iter(self._blocks))]
        return data

    async def _fetch(self, path: str, stub: _Stub, at: int) -> bytes:
        if self.unavailable:
            raise TierError(self.unavailable)
        size, names = min(stub.block_bytes, stub.size - at), [stub.name]
        async with self._requesting(READ_S):
            for name in names:
                data = await self._objects.get(name, at, size)
                self.read_bytes += len(data)
                if stub.holds(at, size, data):
                    return data
                if name == stub.name:
                    self._note_damage(name)
                    names += [each for each in await self._objects.names(name.rpartition("@")[0]) if each != name]
        self.errors += 1
        raise TierDamaged(
            path, f"{stub.name} is missing from the tier, or damaged from byte {at}; restore it from a copy"
        )

    def _note_damage(self, name: str) -> None:
        if name not in self.damaged:
            self.damaged.add(name)
            log.error("an object in the tier is missing or damaged", extra={"object": name})

    @asynccontextmanager
    async def _requesting(self, seconds: float, *, reading: bool = True) -> AsyncIterator[trio.CancelScope]:
        """Apply a timeout to tier calls, and turn their errors into `TierError`.

        Only a failed read marks the tier as unavailable. A tier that is merely full or read-only can still be read.
        """
        try:
            with trio.fail_after(seconds) as scope:
                yield scope
        except (OSError, trio.TooSlowError) as error:
            self.errors += 1
            why = str(error) or f"no response within {seconds:g} s"
            if not reading:
                raise TierError(f"cannot write to the tier {self._objects}: {why}") from None
            if not self.unavailable:
                log.error("the tier is unavailable", extra={"tier": str(self._objects), "error": why})
            self.unavailable = f"the tier {self._objects} is unavailable: {why}"
            raise TierError(self.unavailable) from None

    async def probe(self) -> None:
        """Check whether the tier responds. Raises `TierError`."""
        async with self._requesting(READ_S):
            await self._objects.get(next((stub.name for stub in self.moved.values() if stub.name), "probe"), 0, 1)
        if self.unavailable:
            self.unavailable = ""
            log.warning("the tier is available again", extra={"tier": str(self._objects)})

    # -- moving --------------------------------------------------------------------------------------------------------

    async def move(
        self,
        path: str,
        lineage: int,
        *,
        ends: tuple[int, int] = (SEGMENT_HEAD_BYTES, 0),
        check: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Move a sealed file to the tier, unless it is modified meanwhile.

        `ends` gives the numbers of bytes at its start and end that are kept in the stub. Raises `OSError`, and whatever
        `check` raises.
        """
        self._leaving.add(path)
        try:
            async with self._upkeep:
                async with aclosing(await self.disk.open(path)) as file:
                    stub = await self._describe(path, file, lineage, *ends)
                    if check is not None:
                        await check()  # after checksumming, so that later corruption fails the checksums
                    await self._copy(file, stub)
                async with self._switch:
                    if path in self._leaving:
                        with trio.CancelScope(shield=True):  # waits only for the disk
                            await self._put_stub(path, stub)
        finally:
            self._leaving.discard(path)

    async def _describe(self, path: str, file: File, lineage: int, head: int, tail: int) -> _Stub:
        label = path.removeprefix(f"{STAGING_DIR}/").replace("@", "-").replace("/", "-")
        block_bytes = SEGMENT_BLOCK_BYTES if label.startswith(LOG_DIR) else INDEX_BLOCK_BYTES
        size = await file_size(file)
        sums = b"".join([_sums(await file.pread(at, COPY_BYTES), block_bytes) for at in range(0, size, COPY_BYTES)])
        name = f"{self._prefix}/{lineage:08x}/{label}-{hashlib.sha256(sums).hexdigest()[:16]}@{self.config.replica}"
        return _Stub(name, size, block_bytes, sums, await file.pread(0, head), await file.pread(size - tail, tail))

    async def _copy(self, file: File, stub: _Stub) -> None:
        async with self._requesting(UPKEEP_S, reading=False) as scope:

            async def read(at: int, size: int) -> bytes:
                scope.relative_deadline = UPKEEP_S
                return await file.pread(at, size)

            await self._objects.put(stub.name, stub.size, read)
            for at in range(0, stub.size, COPY_BYTES):
                scope.relative_deadline, size = UPKEEP_S, min(COPY_BYTES, stub.size - at)
                if not stub.holds(at, size, await self._objects.get(stub.name, at, size)):
                    raise OSError(errno.EIO, f"{stub.name} differs from the original when read back")

    async def _put_stub(self, path: str, stub: _Stub) -> None:
        data = stub.pack()
        async with aclosing(await self.disk.open(SPARE_PATH, create=True)) as file:
            await file.write(0, [data], sync=False)
            await file.truncate(len(data))
            await file.sync()
        await self.disk.rename(SPARE_PATH, path + STUB)
        self.moved[path] = stub
        await self.disk.sync_dir("")
        await self.disk.sync_dir(_folder(path))
        await self.disk.unlink(path)
        await self.disk.sync_dir(_folder(path))
        await self._make_spare()
        log.info("moved to the tier", extra={"object": stub.name, "bytes": stub.size})

    async def _make_spare(self) -> None:
        with suppress(OSError):  # without a spare, the next stub needs free space
            await write_whole(self.disk, SPARE_PATH, [bytes(SPARE_BYTES)])

    async def recall(self, path: str) -> File:
        """Open a file on the local disk, first fetching it from the tier if it has moved."""
        async with self._upkeep:
            if (stub := self.moved.get(path)) is not None:
                async with aclosing(await self.disk.open(RECALL_PATH, create=True)) as file:
                    await file.truncate(0)
                    for at in range(0, stub.size, COPY_BYTES):
                        await file.write(at, [await self.read(path, at, COPY_BYTES)], sync=False)
                    await file.sync()
                await self.rename(RECALL_PATH, path)
                await self.disk.sync_dir("")
        return await self.disk.open(path)

    async def sweep(self, lineage: int, first_index: int, first_position: int) -> None:
        """Delete this replica's objects from before the start of its log, and report any that are missing."""
        prefix = f"{self._prefix}/{lineage:08x}/"
        async with self._upkeep, self._requesting(UPKEEP_S, reading=False) as scope:
            needed = {stub.name for stub in self.moved.values() if stub.name.startswith(prefix)}
            found = set(await self._objects.names(prefix))
            for name in sorted(needed - found):
                self._note_damage(name)
            for name in sorted(found - needed):
                label, _, owner = name.removeprefix(prefix).rpartition("@")
                file = label.partition("-")[2].rpartition("-")[0]
                base, covered = segment_base(file), IndexSegment.range_of(file)
                expired = covered[1] < first_index if covered else base is not None and base < first_position
                if expired and owner == self.config.replica:
                    scope.relative_deadline = UPKEEP_S
                    await self._objects.delete(name)


class _TieredFile:
    """A handle for a file that may be local or in the tier. It holds nothing open, and every change is synced."""

    def __init__(self, files: TieredFiles, path: str) -> None:
        self._files = files
        self._path = path

    async def pread(self, at: int, size: int) -> bytes:
        return await self._files.read(self._path, at, size)

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        data = b"".join(parts)
        if self._path in self._files.moved and await self.pread(at, len(data)) == data:
            return  # a recovery without marks rewrites the whole log, which would not fit on the disk
        async with aclosing(await self._files.recall(self._path)) as file:
            await file.write(at, parts, sync=True)

    async def truncate(self, size: int) -> None:
        async with aclosing(await self._files.recall(self._path)) as file:
            await file.truncate(size)
            await file.sync()

    async def sync(self) -> None:
        pass

    async def aclose(self) -> None:
        pass
