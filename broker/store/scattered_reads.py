"""Reads of records that are far apart in the log, such as timed messages in order of their due times.

A checksum covers a whole entry, which may be a thousand times larger than one record. So the first read of an entry
validates all of it and keeps a checksum of each block. Later reads fetch and validate only the blocks that they need.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from typing import Final

from zlib_ng.zlib_ng import crc32

from broker.store.entry import EntryKind
from broker.store.errors import GivenUp
from broker.store.log_reader import READ_AHEAD_BYTES, CommitLogReader

__all__ = ["ScatteredReads"]

BLOCK_BYTES: Final = 1024
SMALL_ENTRY_BYTES: Final = 4 * BLOCK_BYTES
"""An entry up to this size is always read whole."""
CHECKSUM_BYTES_MAX: Final = 32 << 20
"""Memory for checksums: enough for 4 to 8 GiB of entries that are larger than 64 KiB."""
_ENTRY_OVERHEAD_BYTES: Final = 256


class ScatteredReads:
    """Reads committed entries of one log, for one task."""

    def __init__(self, log: CommitLogReader) -> None:
        self._log = log
        self._checksums: OrderedDict[int, array[int]] = OrderedDict()
        """Entry index → CRC-32 of each of its blocks."""
        self._bytes = 0
        self._loaded = -1
        """Index of the entry that was last read whole."""

    def clear(self) -> None:
        """Release the checksums."""
        self._checksums.clear()
        self._bytes = 0

    async def read(self, position: int, size: int) -> bytes:
        """Return bytes of one entry. Raises `LookupError`, `EntryDamaged` or `OSError`."""
        log = self._log
        index = log.index_at(position)
        start = position - log.position_of(index)
        entry = log.cached_entry(index)
        if entry is None:
            if (data := await self._read_blocks(index, start, size)) is not None:
                return data
            # This also reports the damage if a block did not match.
            entry = await log.load(index, READ_AHEAD_BYTES if index == self._loaded + 1 else 0)
            is_large = len(entry.data) > SMALL_ENTRY_BYTES and entry.kind != EntryKind.NOOP
            if is_large and index not in self._checksums:
                self._remember(index, _block_checksums(entry.data))
        self._loaded = index
        if entry.kind == EntryKind.NOOP:
            raise GivenUp(position)
        return entry.data[start : start + size]

    async def _read_blocks(self, index: int, start: int, size: int) -> bytes | None:
        """Read and verify only the needed blocks. Return None if they have no checksums yet or do not match them."""
        known = self._checksums.get(index)
        if known is None:
            return None
        first, end = start // BLOCK_BYTES, -(-(start + size) // BLOCK_BYTES)
        data = await self._log.read_unchecked(index, first * BLOCK_BYTES, end * BLOCK_BYTES)
        if _block_checksums(data) != known[first:end]:
            return None
        skip = start - first * BLOCK_BYTES
        return data[skip : skip + size]

    def _remember(self, index: int, checksums: array[int]) -> None:
        self._checksums[index] = checksums
        self._bytes += _memory(checksums)
        while self._bytes > CHECKSUM_BYTES_MAX:
            self._bytes -= _memory(self._checksums.popitem(last=False)[1])


def _block_checksums(data: bytes) -> array[int]:
    view = memoryview(data)
    return array("I", [crc32(view[at : at + BLOCK_BYTES]) for at in range(0, len(view), BLOCK_BYTES)])


def _memory(checksums: array[int]) -> int:
    return _ENTRY_OVERHEAD_BYTES + len(checksums) * checksums.itemsize
