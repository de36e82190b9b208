"""The newest entry that this replica knew to be committed, kept across a process crash.

The log marks an entry as committed only in a later entry, so after a crash the last acknowledged entries look like an
uncommitted tail. That is enough for Raft. But if the replica group has meanwhile lost them (decision 0017), the
replica would truncate the only copy without noticing. With this mark, it reports the divergence instead.

The mark is written to the page cache and never synced. It counts only if the log still holds exactly that entry, so a
missing, stale or torn mark is harmless.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

import trio

from broker.store.fs import File, FileSystem, ImmediateFile

if TYPE_CHECKING:
    from broker.store.commit_log import CommitLog

__all__ = ["CommitMark", "open_commit_mark"]

PATH: Final = "committed"
_MARK: Final = struct.Struct(">QQI")
"""Index, term and header CRC of the entry."""


class CommitMark:
    def __init__(self, write: Callable[[int, bytes], None] | None = None) -> None:
        self.index = 0
        """The marked index, or 0 if there is no valid mark."""
        self._write = write

    def advance(self, index: int, term: int, crc: int) -> None:
        self.index = index
        if self._write is not None:
            try:
                self._write(0, _MARK.pack(index, term, crc))
            except OSError:  # the log's own writes report a failing disk
                pass


@asynccontextmanager
async def open_commit_mark(fs: FileSystem, log: CommitLog) -> AsyncIterator[CommitMark]:
    """Open the commit mark. This never fails: a replica on a full or failing disk starts without a mark."""
    file: File | None = None
    mark = CommitMark()
    try:
        with suppress(OSError, struct.error):
            file = await fs.open(PATH, create=True)
            if isinstance(file, ImmediateFile):
                mark = CommitMark(file.write_now)
            marked, term, crc = _MARK.unpack(await file.pread(0, _MARK.size))
            entry = log.entry_id(marked)
            if entry is not None and (entry.term, entry.crc) == (term, crc):
                mark.index = marked
        yield mark
    finally:
        if file is not None:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await file.aclose()
