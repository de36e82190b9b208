"""The read side of the CommitLog: lookups by index and position, cached and verified reads, and damage detection.

A checksum mismatch, or an entry that belongs elsewhere, raises `EntryDamaged` and sets `fault`. Any number of tasks may
read at once. `generation` lets a reader detect that the log was truncated or repaired while it waited for the disk.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from broker.store.entry import ENTRY_MAX_BYTES, HEADER_BYTES, START, Entry, EntryKind, StoredEntryId, parse_entry
from broker.store.entry_cache import ColdCache, RecentEntries
from broker.store.errors import EntryDamaged, GivenUp
from broker.store.fs import FileSystem
from broker.store.log_files import LogFiles
from broker.store.recovery import Damage
from broker.store.segment import (
    HEADER_BLOCK_BYTES,
    Segment,
    TermTable,
    pack_side,
)

__all__ = ["READ_AHEAD_BYTES", "CommitLogReader", "LogFault", "SegmentInfo", "entry_of", "span_of"]

log = logging.getLogger(__name__)

_BLANK: Final = int(EntryKind.NOOP)
"""A message's position is in such an entry only if its range was given up (`blanks.py`)."""

READ_AHEAD_BYTES: Final = 256 * 1024
CHECK_BYTES: Final = 1024 * 1024
"""The read size for checking a segment."""
RUN_BYTES: Final = 16 * 1024 * 1024
"""A longer run of damaged entries is repaired in parts, since the repair holds them in memory."""


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """A sealed segment, for retention and export."""

    base_index: int
    last_index: int
    base_position: int
    end_position: int
    finished: bool
    """Whether its file has its full size and its side file is written."""


@dataclass(frozen=True, slots=True)
class LogFault:
    """The reason why the log rejects writes. Either kind forbids voting, campaigning and acknowledging."""

    kind: str
    """`impaired` (a disk error: reopen the store) or `damaged` (see `damage`: repair or install)."""
    detail: str
    damage: Damage | None = None


class CommitLogReader:
    """The part of `CommitLog` that looks up and reads entries."""

    def __init__(self, fs: FileSystem, *, recent_bytes: int, cold_bytes: int, strip_bytes: int) -> None:
        self.lineage = 0
        """The 32-bit lineage tag, or 0 while the log is unformed."""
        self.segment_bytes = 0
        self.terms = TermTable()
        self.last: StoredEntryId = START
        """The newest written entry. It is durable unless it was appended with `sync=False`."""
        self.durable: StoredEntryId = START
        """The newest entry that is known to be durable, along with everything before it."""
        self.generation = 0
        """Incremented by every truncation and repair."""
        self._segments: list[Segment] = []
        self._bases: list[int] = []
        self._base_positions: list[int] = []
        self._fs = fs
        self._recent = RecentEntries(recent_bytes)
        self._cold = ColdCache(cold_bytes)
        self._files = LogFiles(fs, self._segments, self._pack_side, lambda: self.fault is None, strip_bytes)
        self._loading: dict[int, trio.Event] = {}
        """The entries that a task is currently reading from disk."""
        self.fault: LogFault | None = None
        self.on_fault: Callable[[LogFault], None] | None = None
        """Called when `fault` is set. Must not raise."""
        self._unchecked: dict[int, int] = {}
        """Base position of each segment in which damage was found → the index from which it still has to be checked."""

    # -- in-memory lookups --------------------------------------------------------------------------------------------

    @property
    def formed(self) -> bool:
        """Whether this log belongs to a lineage. An unformed replica neither votes nor counts toward a quorum."""
        return bool(self._segments)

    @property
    def first_index(self) -> int:
        """The index of the oldest stored entry, or `last.index + 1` if there is none."""
        return self._bases[0] if self._bases else 1

    @property
    def first_position(self) -> int:
        return self._base_positions[0] if self._base_positions else 0

    @property
    def base(self) -> StoredEntryId:
        """The entry before the first."""
        return self._segments[0].header.prev if self._segments else START

    def entry_id(self, index: int) -> StoredEntryId | None:
        """Return the id of an entry, or None if `index` is outside `[first - 1, last]`."""
        last = self.last
        if index == last.index:
            return last
        if index > last.index or index < self.first_index - 1:
            return None
        if index == self.first_index - 1:
            return self.base
        segment = self._segment_of(index)
        return StoredEntryId(
            index, self.terms.term_of(index), segment.crc_of(index), segment.base_position + segment.end_of(index)
        )

    def term_of(self, index: int) -> int | None:
        """Return the term of an entry, or None if `index` is outside `[first - 1, last]`."""
        if not self.first_index - 1 <= index <= self.last.index:
            return None
        return self.terms.term_of(index)

    def last_index_of_term(self, term: int) -> int:
        """Return the highest stored index whose term is at most `term`, or `first - 1` if there is none."""
        return self.terms.last_index_of_term(term, self.last.index)

    def position_of(self, index: int) -> int:
        """Return the start position of a stored entry. Raises `LookupError`."""
        if not self.first_index <= index <= self.last.index:
            raise LookupError(f"entry {index} is not in the log [{self.first_index}, {self.last.index}]")
        segment = self._segment_of(index)
        return segment.base_position + segment.start_of(index)

    def index_at(self, position: int) -> int:
        """Return the index of the entry that contains a position. Raises `LookupError` outside the log."""
        if not self.first_position <= position < self.last.end:
            raise LookupError(f"position {position} is not in the log [{self.first_position}, {self.last.end})")
        return self._segments[bisect_right(self._base_positions, position) - 1].index_at(position)

    def sealed_segments(self) -> list[SegmentInfo]:
        """Return all segments but the newest, oldest first."""
        return [
            SegmentInfo(s.base_index, s.last_index, s.base_position, s.end_position, s.has_side_file)
            for s in self._segments[:-1]
        ]

    def _segment_of(self, index: int) -> Segment:
        newest = self._segments[-1]
        if index >= newest.header.base_index:
            return newest
        return self._segments[bisect_right(self._bases, index) - 1]

    def _note_segments(self) -> None:
        self._bases[:] = [s.base_index for s in self._segments]
        self._base_positions[:] = [s.base_position for s in self._segments]

    def _pack_side(self, segment: Segment) -> bytes:
        return pack_side(segment, self.terms)

    # -- reading ------------------------------------------------------------------------------------------------------

    def cached(self, index: int, max_bytes: int) -> list[Entry] | None:
        """Return one or more recent entries from `index`, or None if the first is not in memory."""
        return self._recent.run(index, max_bytes)

    @property
    def cached_from(self) -> int:
        """The position from which `cached` has every entry."""
        oldest = self._recent.oldest()
        return self.last.end if oldest is None else oldest.position

    def cached_entry(self, index: int) -> Entry | None:
        """Return an entry if it is in memory, else None."""
        return self._recent.get(index) or self._cold.get(index)

    def cached_bytes(self, position: int, size: int) -> memoryview | None:
        """Return bytes of one entry if it is in memory, else None. Raises `LookupError` outside the log."""
        entry = self.cached_entry(self.index_at(position))
        if entry is None or entry.kind == _BLANK:
            return None
        start = position - entry.position
        view = memoryview(entry.data)[start : start + size]
        return view if len(view) == size else None

    def cached_record(self, position: int) -> bytes | None:
        """Return the record at a position if it is in memory. The caller must know that a record starts there."""
        if not self.first_position <= position < self.last.end:
            return None
        entry = self.cached_entry(self.index_at(position))
        if entry is None or entry.kind == _BLANK:
            return None
        start = position - entry.position
        return entry.data[start : start + int.from_bytes(entry.data[start : start + 4], "big")]

    async def read(self, index: int, max_bytes: int) -> list[Entry]:
        """Return entries from `index`: at least one, and otherwise up to `max_bytes` or the end of a segment.

        They are verified against their checksums and the chain. Raises `LookupError` outside the log, `EntryDamaged` or
        `OSError`.
        """
        found = self._recent.run(index, max_bytes)
        if found is not None:
            return found
        return await self._read_disk(index, max_bytes)

    async def check(self, index: int, max_bytes: int) -> list[Entry]:
        """Like `read`, but always read from disk."""
        return await self._read_disk(index, max_bytes)

    async def load(self, index: int, ahead_bytes: int = READ_AHEAD_BYTES) -> Entry:
        """Return one entry, from memory or from disk with read-ahead. Raises the same errors as `read`."""
        while True:
            entry = self._recent.get(index) or self._cold.get(index)
            if entry is not None:
                return entry
            in_progress = self._loading.get(index)
            if in_progress is None:
                break
            await in_progress.wait()  # consumers of many queues share one read; if it fails, try it here
        done = self._loading[index] = trio.Event()
        try:
            entries = await self._read_disk(index, ahead_bytes)
            for entry in reversed(entries):
                self._cold.add(entry)
        finally:
            del self._loading[index]
            done.set()
        return entries[0]

    async def _load_at(self, position: int) -> Entry:
        entry = await self.load(self.index_at(position))
        if entry.kind == _BLANK:
            raise GivenUp(position)
        return entry

    async def read_bytes(self, position: int, size: int) -> bytes:
        """Return bytes of one entry, after verifying the entry. Raises `LookupError`, `EntryDamaged` or `OSError`."""
        entry = await self._load_at(position)
        start = position - entry.position
        data = entry.data[start : start + size]
        if len(data) != size:
            raise LookupError(f"[{position}, {position + size}) is not inside entry {entry.index}")
        return data

    async def read_record(self, position: int) -> bytes:
        """Return the message record that starts at a position. Raises `LookupError` if none does."""
        entry = await self._load_at(position)
        start = position - entry.position
        at, end = HEADER_BYTES, HEADER_BYTES + entry.records_length
        data = entry.data
        if start >= end:
            raise LookupError(f"no record at position {position}")
        while at < start:
            at += int.from_bytes(data[at : at + 4], "big")
        if at != start:
            raise LookupError(f"no record at position {position}")
        return data[start : start + int.from_bytes(data[start : start + 4], "big")]

    async def read_unchecked(self, index: int, start: int, end: int) -> bytes:
        """Read part of a stored entry from disk, which the caller must validate. Empty if it cannot be read."""
        segment = self._segment_of(index)
        at = segment.start_of(index)
        size = min(end, segment.end_of(index) - at) - start
        try:
            file = await self._files.reader(segment.base_position)
            return await file.pread(HEADER_BLOCK_BYTES + at + start, size)
        except OSError:
            return b""

    async def _read_disk(self, index: int, max_bytes: int) -> list[Entry]:
        return self._parse_span(index, *await self._read_span(index, max_bytes))

    async def _read_span(self, index: int, max_bytes: int) -> tuple[Segment, int, bytes]:
        """Read unverified entries of one segment from `index`. Return (segment, index after them, bytes)."""
        while True:
            if not self.first_index <= index <= self.last.index:
                raise LookupError(f"entry {index} is not in the log [{self.first_index}, {self.last.index}]")
            generation, first = self.generation, self.first_index
            segment = self._segment_of(index)
            start = segment.start_of(index)
            end_index, size = span_of(segment, index, max_bytes)
            try:
                file = await self._files.reader(segment.base_position)
                data = await file.pread(HEADER_BLOCK_BYTES + start, size)
            except OSError:
                if generation != self.generation or first != self.first_index:
                    continue  # the segment was removed during the read
                raise
            if generation != self.generation:
                continue
            return segment, end_index, data

    def _parse_span(self, index: int, segment: Segment, end_index: int, data: bytes) -> list[Entry]:
        entries: list[Entry] = []
        start = segment.start_of(index)
        for i in range(index, end_index):
            try:
                entries.append(entry_of(segment, i, data, start))
            except EntryDamaged as error:
                if entries:
                    break  # return the good entries; the next read will find the damage
                self._unchecked[segment.base_position] = 0
                if self.fault is None:  # otherwise the pending repair checks this segment too
                    self._set_fault(self._damaged(i, i + 1, error.reason))
                raise
        return entries

    # -- damage detection ----------------------------------------------------------------------------------------------

    def _set_fault(self, fault: LogFault) -> None:
        if self.fault is not None and self.fault.kind == "impaired":
            return
        self.fault = fault
        log.error("the log is unusable", extra={"kind": fault.kind, "detail": fault.detail})
        if self.on_fault is not None:
            self.on_fault(fault)

    def _damaged(self, first: int, end: int, reason: str) -> LogFault:
        """Return the fault for a log whose entries [first, end) are corrupt."""
        prev, last = self.entry_id(first - 1), self.entry_id(end - 1)
        assert prev is not None
        assert last is not None
        segment = self._segment_of(first)
        name = f"entry {first}" if end == first + 1 else f"entries {first} to {end - 1}"
        detail = f"{name} in {segment.path} at offset {HEADER_BLOCK_BYTES + segment.start_of(first)}: {reason}"
        return LogFault("damaged", detail, Damage(first, prev.end, prev, end, last.end, last.crc, detail=detail))

    async def _more_damage(self) -> LogFault | None:
        """Check in full each segment in which damage was found. Return the next damaged run, or None.

        The rest of the segment will be read eventually, and each separate discovery takes this replica out of its
        replica group for a while.
        """
        while self._unchecked:
            base, index = next(iter(self._unchecked.items()))
            segment = next((each for each in self._segments if each.base_position == base), None)
            run = await self._damaged_run(segment, index) if segment is not None else None
            if run is not None:
                self._unchecked[base] = run[0]
                return self._damaged(*run)
            del self._unchecked[base]
        return None

    async def _damaged_run(self, segment: Segment, index: int) -> tuple[int, int, str] | None:
        """Return the first damaged entry of a segment from `index`, the first good one after it, and the reason."""
        index = max(index, segment.base_index)
        first, reason = 0, ""
        while index <= segment.last_index:
            _, end, data = await self._read_span(index, CHECK_BYTES)
            start = segment.start_of(index)
            for i in range(index, end):
                try:
                    entry_of(segment, i, data, start)
                except EntryDamaged as error:
                    first, reason = first or i, reason or error.reason
                    if segment.end_of(i) - segment.start_of(first) >= RUN_BYTES:
                        return first, i + 1, reason
                else:
                    if first:
                        return first, i, reason
            index = end
        return (first, index, reason) if first else None


def span_of(segment: Segment, index: int, max_bytes: int) -> tuple[int, int]:
    """Choose one or more whole entries from `index`. Return the index after them and the number of bytes to read."""
    start = segment.start_of(index)
    limit = start + min(max_bytes, ENTRY_MAX_BYTES)
    if segment.end <= limit:
        end_index = segment.last_index + 1
    else:  # the last entry that starts within the limit is the first that does not end within it
        end_index = max(segment.base_index + bisect_right(segment.offsets, limit) - 1, index + 1)
    size = segment.end_of(end_index - 1) - start
    return end_index, size if size <= ENTRY_MAX_BYTES else HEADER_BYTES  # skip a filler's gap


def entry_of(segment: Segment, index: int, data: bytes, start: int) -> Entry:
    """Parse entry `index` from `data`, which begins at offset `start` of its segment.

    Raises `EntryDamaged` if the bytes are corrupt or hold a different entry.
    """
    at = segment.start_of(index)
    position = segment.base_position + at
    try:
        entry = parse_entry(data, at - start, position=position)
    except EntryDamaged as error:
        raise EntryDamaged(error.reason, position=position, index=index) from None
    if (entry.index, entry.position, entry.crc) != (index, position, segment.crc_of(index)):
        raise EntryDamaged("not the entry that was written here", position=position, index=index)
    return entry
