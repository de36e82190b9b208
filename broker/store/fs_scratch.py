"""A writable view of a store that leaves the store itself unchanged, for a dry run or a backup of a stopped broker."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count

import trio

from broker.store.fs import READ_CHUNK_BYTES, File, FileSystem

__all__ = ["ScratchFiles"]


@dataclass(slots=True)
class _Content:
    """Where a file's bytes are: in the store, until the first change copies them to the scratch directory."""

    fs: FileSystem
    path: str
    handle: File | None = None
    """Shared by all who have the file open."""
    users: int = 0
    lock: trio.Lock = field(default_factory=trio.Lock)


class ScratchFiles:
    """A `FileSystem` that reads from `store`, and writes to the empty directory `scratch`. Nothing is durable."""

    def __init__(self, store: FileSystem, scratch: FileSystem) -> None:
        self._store = store
        self._scratch = scratch
        self._files: dict[str, _Content | None] = {}
        """The files that have been used. None is a removed one."""
        self._directories: set[str] = set()
        self._numbers = count()

    async def _find(self, path: str) -> _Content | None:
        if path not in self._files:
            directory, _, name = path.rpartition("/")
            exists = name in await self._stored_names(directory)
            self._files.setdefault(path, _Content(self._store, path) if exists else None)
        return self._files[path]

    async def _stored_names(self, directory: str) -> list[str]:
        try:
            return await self._store.listdir(directory)
        except FileNotFoundError:
            if directory in self._directories:
                return []
            raise

    async def _existing(self, path: str) -> _Content:
        if (content := await self._find(path)) is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return content

    async def open(self, path: str, *, create: bool = False) -> File:
        if create and await self._find(path) is None:
            self._files[path] = _Content(self._scratch, str(next(self._numbers)))
        content = await self._existing(path)
        async with content.lock:
            content.handle = content.handle or await content.fs.open(content.path, create=content.fs is self._scratch)
            content.users += 1
        return _ScratchFile(self, content)

    async def copy_up(self, content: _Content) -> File:
        """Return the handle of an open file's own copy. The caller holds its lock."""
        assert content.handle is not None, "the file is open"
        if content.fs is self._store:
            name, at = str(next(self._numbers)), 0
            with trio.CancelScope(shield=True):  # waits only for the disk
                copy = await self._scratch.open(name, create=True)
                while data := await content.handle.pread(at, READ_CHUNK_BYTES):
                    await copy.write(at, [data], sync=False)
                    at += len(data)
                await content.handle.aclose()
            content.fs, content.path, content.handle = self._scratch, name, copy
        return content.handle

    async def listdir(self, path: str) -> list[str]:
        names = set(await self._stored_names(path))
        for each in (*self._directories, *self._files):
            directory, _, name = each.rpartition("/")
            if directory == path:
                (names.add if each in self._directories or self._files[each] else names.discard)(name)
        return sorted(names)

    async def mkdir(self, path: str) -> None:
        await self._stored_names(path.rpartition("/")[0])
        self._directories.add(path)

    async def rename(self, old: str, new: str) -> None:
        content = await self._existing(old)
        self._files[old], self._files[new] = None, content

    async def unlink(self, path: str) -> None:
        await self._existing(path)
        self._files[path] = None

    async def sync_dir(self, path: str) -> None:
        await trio.lowlevel.checkpoint()

    async def space(self) -> tuple[int, int]:
        """Report an empty disk, so that nothing is deleted or refused for lack of space."""
        await trio.lowlevel.checkpoint()
        return 1 << 50, 1 << 50


class _ScratchFile:
    def __init__(self, files: ScratchFiles, content: _Content) -> None:
        self._files = files
        self._content = content
        self._is_open = True

    async def write(self, at: int, parts: Sequence[bytes], *, sync: bool) -> None:
        async with self._content.lock:
            self._require_open()
            await (await self._files.copy_up(self._content)).write(at, parts, sync=False)

    async def pread(self, at: int, size: int) -> bytes:
        async with self._content.lock:
            return await self._require_open().pread(at, size)

    def _require_open(self) -> File:
        if not self._is_open or self._content.handle is None:
            raise OSError(errno.EBADF, "the file is closed")
        return self._content.handle

    async def sync(self) -> None:
        await trio.lowlevel.checkpoint()

    async def truncate(self, size: int) -> None:
        async with self._content.lock:
            self._require_open()
            await (await self._files.copy_up(self._content)).truncate(size)

    async def aclose(self) -> None:
        content, was_open, self._is_open = self._content, self._is_open, False
        with trio.CancelScope(shield=True):  # waits only for the disk
            async with content.lock:
                content.users -= was_open
                if not content.users and content.handle is not None:
                    handle, content.handle = content.handle, None
                    await handle.aclose()
