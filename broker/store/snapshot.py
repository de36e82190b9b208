"""Snapshots: a replica's state at one entry, in one file, so that a restart need not dispatch the whole log again.

`meta/<index>` holds a header (the lineage, and the index, term, CRC and end of that entry), the state machine's own
snapshot, and the bounds of every queue, all under one CRC. The indexes are sealed and synced first, so this one file is
the checkpoint for both the state *and* the indexes. It is written under a temporary name, synced and renamed, and then
the directory is synced. The newest two are kept, so damage to one only costs a longer replay.
"""

from __future__ import annotations

import struct
from array import array
from dataclasses import dataclass
from typing import Final

from zlib_ng.zlib_ng import crc32

from broker.store.entry import StoredEntryId
from broker.store.errors import StoreRefused
from broker.store.fs import FileSystem, pack_column, read_whole, unpack_column, write_whole

__all__ = ["META_DIR", "Snapshot", "list_snapshots", "read_snapshot", "remove_old", "write_snapshot"]

META_DIR: Final = "meta"
KEEP: Final = 2
_MAGIC: Final = 0x5451534E  # TQSN
_VERSION: Final = 1
_HEAD = struct.Struct(">IIIQQIQQQ")
"""Magic, version, lineage, index, term, entry CRC, entry end, size of the state machine's part, number of queues."""
_U32 = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The content of a snapshot file."""

    lineage: int
    at: StoredEntryId
    machine: bytes
    keys: array[int]
    lows: array[int]
    ends: array[int]

    def pack(self) -> list[bytes]:
        """Return the parts of the file."""
        parts = [
            _HEAD.pack(
                _MAGIC, _VERSION, self.lineage, self.at.index, self.at.term, self.at.crc, self.at.end,
                len(self.machine), len(self.keys),
            ),
            self.machine,
            *(pack_column(column) for column in (self.keys, self.lows, self.ends)),
        ]  # fmt: skip
        crc = 0
        for part in parts:
            crc = crc32(part, crc)
        return [*parts, _U32.pack(crc)]

    @classmethod
    def unpack(cls, data: bytes) -> Snapshot | None:
        """Parse a snapshot, or return None if it is corrupt. Raises `StoreRefused` for a newer format."""
        if len(data) < _HEAD.size + 4 or crc32(data[:-4]) != _U32.unpack(data[-4:])[0]:
            return None
        magic, version, lineage, index, term, crc, end, size, count = _HEAD.unpack_from(data)
        if magic != _MAGIC or len(data) != _HEAD.size + size + count * 24 + 4:
            return None
        if version != _VERSION:
            raise StoreRefused(
                f"a snapshot has format {version}, but this version of trimq supports {_VERSION}; upgrade trimq"
            )
        at = _HEAD.size + size
        columns = [unpack_column("Q", data[at + i * count * 8 : at + (i + 1) * count * 8]) for i in range(3)]
        return cls(lineage, StoredEntryId(index, term, crc, end), data[_HEAD.size : at], *columns)


def snapshot_path(index: int) -> str:
    return f"{META_DIR}/{index:020d}"


async def list_snapshots(fs: FileSystem) -> list[int]:
    """Return the indexes of the snapshot files, newest first. Creates the directory if needed."""
    await fs.mkdir(META_DIR)
    await fs.sync_dir("")
    names = [name for name in await fs.listdir(META_DIR) if len(name) == 20 and name.isdigit()]
    return sorted(map(int, names), reverse=True)


async def read_snapshot(fs: FileSystem, index: int) -> Snapshot | None:
    """Return the snapshot at `index`, or None if it is corrupt. Raises `StoreRefused` or `OSError`."""
    return Snapshot.unpack(await read_whole(fs, snapshot_path(index)))


async def write_snapshot(fs: FileSystem, snapshot: Snapshot) -> None:
    """Write a snapshot atomically and durably."""
    await write_whole(fs, snapshot_path(snapshot.at.index), snapshot.pack())


async def remove_old(fs: FileSystem) -> list[int]:
    """Delete all but the newest two snapshots, and return their indexes, newest first."""
    found = await list_snapshots(fs)
    for index in found[KEEP:]:
        await fs.unlink(snapshot_path(index))
    return found[:KEEP]
