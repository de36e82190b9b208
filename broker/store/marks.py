"""Marks: small lower bounds on the log, written about once a second, and the clean mark of an orderly stop.

They are stored in one preallocated file with two slots that are written alternately (sequence number, CRC, sync), so
that a torn write leaves the other slot intact. Every value is a *lower bound*: it records what definitely existed, and
implies nothing about what follows.

- `floor`: the entry at min(durable, commit). It is committed, so no truncation ever goes below it.
- `dispatched`: the index up to which queues and tables had been fed.
- `clean`: the log's end at a clean stop. It is **durably cleared before the first write of the next run**.
- `lineage`, `segment_bytes`: the log was formed. If its files are gone, the store is damaged, not new.
- `first_segment`: the number of the segment at which the log starts at the latest. It is raised *before* retention
  deletes files, so a later start means that something else has. Earlier releases reset it to None, for unknown.
- `suspect`: recovery truncated a tail that may have been acknowledged. It is set *before* the truncation and kept
  across restarts, until the replica has caught up with a leader that was elected without it.
- `accounts`: the entries up to `dispatched` had accounts, so clients must authenticate to read here.
- `pending`: consumer offsets that wait for a leader, as opaque bytes. They are omitted if they do not fit the slot.

Crash safety: before the slot is written, nothing has changed. If the write is torn, the older slot counts. A stale
lower bound only makes recovery check more of the log.

The slot that was read on opening may exist only in the page cache, if an earlier sync failed. So the first change of a
run rewrites that slot in place before it touches the other one.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from typing import Any, Final
from zlib import crc32

import trio

from broker.store.entry import START, StoredEntryId
from broker.store.errors import StoreRefused
from broker.store.fs import File, FileSystem

__all__ = ["PENDING_MAX_BYTES", "MarkValues", "Marks", "open_marks"]

MARKS_PATH: Final = "marks"
SLOT_BYTES: Final = 64 * 1024
_MAGIC: Final = 0x54514D4B  # TQMK
_VERSION: Final = 1
_HEAD = struct.Struct(">IIQI")  # magic, version, sequence, body length; followed by a CRC over these and the body
_U32 = struct.Struct(">I")
_BODY = struct.Struct(">IIQQQIQQQIQB3s")
_FIRST_SEGMENT_MAX: Final = (1 << 24) - 2
PENDING_MAX_BYTES: Final = SLOT_BYTES - _HEAD.size - 4 - _BODY.size


@dataclass(frozen=True, slots=True)
class MarkValues:
    lineage: int = 0
    segment_bytes: int = 0
    dispatched: int = 0
    floor: StoredEntryId = START
    clean: StoredEntryId | None = None
    suspect: bool = False
    pending: bytes = b""
    accounts: bool = False
    first_segment: int | None = None

    def pack(self) -> bytes:
        clean = self.clean or START
        flags = (self.clean is not None) | self.suspect << 1 | self.accounts << 2
        f, first = self.floor, 0  # for unknown
        if self.first_segment is not None and self.first_segment <= _FIRST_SEGMENT_MAX:
            first = self.first_segment + 1
        fixed = _BODY.pack(
            self.lineage, self.segment_bytes, self.dispatched,
            f.index, f.term, f.crc, f.end, clean.index, clean.term, clean.crc, clean.end, flags,
            first.to_bytes(3),
        )  # fmt: skip
        return fixed + (self.pending if len(self.pending) <= PENDING_MAX_BYTES else b"")

    @classmethod
    def unpack(cls, body: bytes) -> MarkValues:
        lineage, size, dispatched, fi, ft, fc, fe, ci, ct, cc, ce, flags, first = _BODY.unpack_from(body)
        clean = StoredEntryId(ci, ct, cc, ce) if flags & 1 else None
        floor, pending = StoredEntryId(fi, ft, fc, fe), body[_BODY.size :]
        first = int.from_bytes(first) - 1 if any(first) else None
        return cls(lineage, size, dispatched, floor, clean, bool(flags & 2), pending, bool(flags & 4), first)


class Marks:
    """The open marks file. `values` holds what is on the disk."""

    def __init__(self, file: File, values: MarkValues, sequence: int, *, fresh: bool, lost: bool) -> None:
        self._file = file
        self._lock = trio.Lock()
        self._sequence = sequence
        self._on_disk = not sequence
        """Whether `values` are known to be durable, not just in the page cache. True if no slot was read."""
        self.values = values
        self.fresh = fresh
        """There was no marks file: the store is new, or the file was removed."""
        self.lost = lost
        """The file exists, but neither slot is readable."""

    async def put(self, **changes: Any) -> None:  # Any: the fields of MarkValues, checked by `replace`
        """Change some values durably. Raises `OSError`, in which case the change may or may not be stored."""
        async with self._lock:
            values = replace(self.values, **changes)
            if not self._on_disk:
                await self._write(self._sequence, self.values)
                self._on_disk = True
            if values != self.values or not self._sequence:
                await self._write(self._sequence + 1, values)

    async def _write(self, sequence: int, values: MarkValues) -> None:
        body = values.pack()
        head = _HEAD.pack(_MAGIC, _VERSION, sequence, len(body))
        crc = _U32.pack(crc32(body, crc32(head)))
        with trio.CancelScope(shield=True):  # waits only for the disk; keeps memory and disk consistent
            await self._file.write(sequence % 2 * SLOT_BYTES, [head, crc, body], sync=True)
        self._sequence = sequence
        self.values = values

    async def aclose(self) -> None:
        await self._file.aclose()


def _parse(slot: bytes) -> tuple[int, MarkValues] | None:
    start = _HEAD.size + 4
    if len(slot) < start + _BODY.size:
        return None
    magic, version, sequence, length = _HEAD.unpack_from(slot)
    body = slot[start : start + length]
    if magic != _MAGIC or len(body) != length or length < _BODY.size:
        return None
    if crc32(body, crc32(slot[: _HEAD.size])) != _U32.unpack_from(slot, _HEAD.size)[0]:
        return None
    if version != _VERSION:
        raise StoreRefused(
            f"the marks file has format {version}, but this version of trimq supports {_VERSION}; upgrade trimq"
        )
    return sequence, MarkValues.unpack(body)


async def open_marks(fs: FileSystem) -> Marks:
    """Open the marks file, creating it if needed. The caller must close it."""
    fresh = MARKS_PATH not in await fs.listdir("")
    file = await fs.open(MARKS_PATH, create=True)
    try:
        whole = await file.pread(0, 2 * SLOT_BYTES)
        slots = [s for s in (_parse(whole[:SLOT_BYTES]), _parse(whole[SLOT_BYTES:])) if s is not None]
        sequence, values = max(slots, key=lambda s: s[0], default=(0, MarkValues()))
        # A crash during the file's creation leaves zeros. That counts as new, not lost.
        made = any(whole)
        if not slots and not made:
            await file.write(0, [bytes(2 * SLOT_BYTES)], sync=True)
            await fs.sync_dir("")
        marks = Marks(file, values, sequence, fresh=fresh or (not slots and not made), lost=not slots and made)
        if not slots and not made:
            await marks.put()
        return marks
    except BaseException:
        with trio.CancelScope(shield=True):
            await file.aclose()
        raise
