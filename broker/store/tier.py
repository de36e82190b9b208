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

A tier failure is a `TierError`, never a fault of the log. Readers of old messages must not tie up the workers that
other requests need, so a failed request is not repeated for them: after the tier has failed, all reads fail immediately
until `probe` succeeds. If the tier can still be listed, only that object is skipped, until `recheck` can read it.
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
RECHECK_MAX_S: Final = 60.0
"""The longest pause between two attempts to read a faulty object again."""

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


@dataclass(slots=True)
class _Fault:
    """Why an object did not yield the block at `at` of a moved file."""

    stub: _Stub
    at: int
    why: str
    skipped: bool
    """Whether the request itself failed. An object with wrong bytes may still have other blocks."""
    pause_s: float = 0.5
    recheck_at: float = 0.0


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
        self.write_errors: dict[str, str] = {}
        """Why the last "upload" or "cleanup" has failed, if it has."""
        self.errors = self.read_bytes = 0
        self._objects = config.objects
        self._prefix = f"{cluster}/{group}"
        self._blocks: dict[tuple[str, int], bytes] = {}
        self._fetching: dict[tuple[str, int], trio.Event] = {}
        self._faults: dict[str, _Fault] = {}
        """By object name, including the copies of other replicas."""
        self._interrupted: tuple[str, _Stub, int] | None = None
        """The read that timed out, until `probe` has told whether the tier or only that object is at fault."""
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

    @property
    def damaged(self) -> dict[str, str]:
        """This replica's objects that are missing, corrupt or unreadable, each with the reason."""
        return {stub.name: self._faults[stub.name].why for stub in self.moved.values() if stub.name in self._faults}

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
        self.moved.pop(path, None)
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
        names, why = [stub.name], ""
        async with self._requesting(READ_S) as scope:
            for name in names:
                fault = self._faults.get(name)
                if fault is None or not fault.skipped:
                    try:
                        found = await self._get_block(name, stub, at)
                    except trio.Cancelled:
                        if scope.cancel_called:
                            self._interrupted = name, stub, at
                        raise
                    if isinstance(found, bytes):
                        return found
                    fault = found
                if name == stub.name:  # if the listing fails too, the fault is the tier's and not the object's
                    why = fault.why
                    names += [each for each in await self._objects.names(name.rpartition("@")[0]) if each != name]
                self._note(name, fault)
        self.errors += 1
        raise TierDamaged(path, f"{stub.name} {why}; restore it")

    async def _get_block(self, name: str, stub: _Stub, at: int) -> bytes | _Fault:
        size = min(stub.block_bytes, stub.size - at)
        try:
            data = await self._objects.get(name, at, size)
        except OSError as error:
            return _Fault(stub, at, f"cannot be read from the tier: {error}", skipped=True)
        self.read_bytes += len(data)
        if stub.holds(at, size, data):
            return data
        return _Fault(stub, at, f"is missing from the tier, or damaged from byte {at}", skipped=False)

    def _note(self, name: str, fault: _Fault) -> None:
        known = self._faults.get(name)
        if known is fault:
            return
        if known is None:
            log.error("an object in the tier is missing or damaged", extra={"object": name, "error": fault.why})
        else:
            fault.pause_s = min(2 * known.pause_s, RECHECK_MAX_S)
        fault.recheck_at = trio.current_time() + fault.pause_s
        self._faults[name] = fault

    async def recheck(self) -> None:
        """Read the faulty objects that are due again, up to the first that still fails."""
        needed = {stub.name for stub in self.moved.values()} if self._faults else set()
        self._faults = {name: fault for name, fault in self._faults.items() if fault.stub.name in needed}
        for name, fault in sorted(self._faults.items(), key=lambda each: each[1].recheck_at):
            if fault.recheck_at > trio.current_time() or not await self._verify(name, fault.stub, fault.at):
                return

    async def _verify(self, name: str, stub: _Stub, at: int) -> bool:
        """Return whether an object yields a block, and note the result."""
        found: bytes | _Fault = _Fault(stub, at, f"did not arrive from the tier within {READ_S:g} s", skipped=True)
        with trio.move_on_after(READ_S):
            found = await self._get_block(name, stub, at)
        if isinstance(found, _Fault):
            self._note(name, found)
        elif self._faults.pop(name, None):
            log.warning("an object in the tier can be read again", extra={"object": name})
        return isinstance(found, bytes)

    @asynccontextmanager
    async def _requesting(self, seconds: float, *, writing: str = "") -> AsyncIterator[trio.CancelScope]:
        """Apply a timeout to tier calls, and turn their errors into `TierError`.

        Only a failed read marks the tier as unavailable. A tier that is merely full or read-only can still be read.
        `writing` is the key in `write_errors`.
        """
        try:
            with trio.fail_after(seconds) as scope:
                yield scope
            self.write_errors.pop(writing, None)
        except (OSError, trio.TooSlowError) as error:
            self.errors += 1
            why = str(error) or f"no response within {seconds:g} s"
            if writing:
                self.write_errors[writing] = f"cannot write to the tier {self._objects}: {why}"
                raise TierError(self.write_errors[writing]) from None
            if not self.unavailable:
                log.error("the tier is unavailable", extra={"tier": str(self._objects), "error": why})
            self.unavailable = f"the tier {self._objects} is unavailable: {why}"
            raise TierError(self.unavailable) from None

    async def probe(self) -> None:
        """Check whether the tier responds, without depending on any one object. Raises `TierError`."""
        async with self._requesting(READ_S):
            await self._objects.names(f"{self._prefix}/probe")
        if (interrupted := self._interrupted) is not None:
            self._interrupted = None
            await self._verify(*interrupted)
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
        async with self._requesting(UPKEEP_S, writing="upload") as scope:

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
        async with self._upkeep, self._requesting(UPKEEP_S, writing="cleanup") as scope:
            needed = {stub.name: stub for stub in self.moved.values() if stub.name.startswith(prefix)}
            found = set(await self._objects.names(prefix))
            for name in sorted(needed.keys() - found - self._faults.keys()):
                self._note(name, _Fault(needed[name], 0, "is missing from the tier", skipped=False))
            for name in sorted(found - needed.keys()):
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
