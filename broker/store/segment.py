"""A segment, which is one file of the log (a 4 KiB header block, then entries), its side file, and the term table.

The header block is outside the position space: `position = base position + file offset - 4096`. It holds the lineage,
the segment's base and the id of the previous entry, so each segment can be verified on its own. The block contains two
copies, half a block apart, so that one bad sector does not lose the segment.

A file grows ahead of the writer in zero-filled, synced strips (`log_files.py`). Recovery treats zero sectors as the
sign of a write that never reached the disk, so a file must hold only zeros after its end.

**The side file**, `side/<base position>`, saves startup from rereading the whole log. For a sealed segment, it holds
the segment's identity and end, the start and header CRC of each entry, and the start of each term, all under one
checksum. It is disposable: if it is missing, stale or corrupt, the segment's entry headers are scanned instead and the
file is rewritten. It is written in the background after the segment is sealed, and durably removed before a truncation
reopens the segment.

**The term table** holds (term, first index, first position) for each term in the log. It implements `term_of(i)` by
bisection without I/O, and finds the last index of any term, for the matching and conflict hints of the append protocol.
It also serves as the epoch list of the master-slave strategies. Terms never decrease along the log.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from zlib import crc32

from broker.store.entry import StoredEntryId
from broker.store.errors import StoreRefused
from broker.store.fs import pack_column, unpack_column

__all__ = [
    "HEADER_BLOCK_BYTES",
    "LOG_DIR",
    "SEGMENT_BYTES_MAX",
    "SEGMENT_BYTES_MIN",
    "SIDE_DIR",
    "Segment",
    "SegmentHeader",
    "TermStart",
    "TermTable",
    "pack_side",
    "segment_base",
    "segment_path",
    "side_path",
    "unpack_side",
]


@dataclass(frozen=True, slots=True)
class TermStart:
    term: int
    first_index: int
    first_position: int


class TermTable:
    """Terms of the entries in `(base index, last]`, and of the base entry itself."""

    def __init__(self, base_index: int = 0, base_term: int = 0) -> None:
        self._base_index = base_index
        self._base_term = base_term
        self._terms: list[int] = []
        self._firsts: list[int] = []
        self._positions: list[int] = []

    def note(self, index: int, term: int, position: int) -> None:
        """Record an appended entry. Terms must not decrease."""
        last = self._terms[-1] if self._terms else -1
        if term != last:
            assert term > max(last, self._base_term - 1), (term, last, self._base_term)
            self._terms.append(term)
            self._firsts.append(index)
            self._positions.append(position)

    def term_of(self, index: int) -> int:
        """Return the term of an entry at or above the base.

        An index past the last entry gets the last term, so the caller must check the bound.
        """
        at = bisect_right(self._firsts, index) - 1
        if at >= 0:
            return self._terms[at]
        if index == self._base_index:
            return self._base_term
        raise LookupError(f"index {index} is before the log's base {self._base_index}")

    def last_index_of_term(self, term: int, last_index: int) -> int:
        """Return the highest index whose term is at most `term`, or the base index if all entries are newer."""
        at = bisect_right(self._terms, term)
        return last_index if at == len(self._terms) else max(self._firsts[at] - 1, self._base_index)

    def truncate_after(self, index: int) -> None:
        at = bisect_right(self._firsts, index)
        del self._terms[at:], self._firsts[at:], self._positions[at:]

    def drop_to(self, base_index: int) -> None:
        """Drop the entries up to and including `base_index`, which becomes the new base."""
        self._base_term = self.term_of(base_index)
        self._base_index = base_index
        at = bisect_left(self._firsts, base_index + 1)
        if at == len(self._firsts) or self._firsts[at] > base_index + 1:
            at -= 1  # keep the term that started earlier and continues past the base
        at = max(at, 0)
        del self._terms[:at], self._firsts[:at], self._positions[:at]

    def starts(self) -> Sequence[TermStart]:
        """Return all terms, oldest first."""
        return [TermStart(*row) for row in zip(self._terms, self._firsts, self._positions, strict=True)]


LOG_DIR: Final = "commitlog"
HEADER_BLOCK_BYTES: Final = 4096
SEGMENT_BYTES_MIN: Final = 4096
SEGMENT_BYTES_MAX: Final = 1 << 31

_MAGIC: Final = 0x54515347  # TQSG
_VERSION: Final = 1
_HEADER = struct.Struct(">IIQQQQII")
_U32 = struct.Struct(">I")
_COPY_AT: Final = 2048


def segment_path(base_position: int, directory: str = LOG_DIR) -> str:
    return f"{directory}/{base_position:020d}"


def segment_base(name: str) -> int | None:
    """Return the base position in a file name, or None if it is not a segment's name."""
    return int(name) if len(name) == 20 and name.isascii() and name.isdigit() else None


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    lineage: int
    segment_bytes: int
    base_index: int
    base_position: int
    prev_term: int
    prev_crc: int

    @property
    def prev(self) -> StoredEntryId:
        """The entry before the segment's first."""
        return StoredEntryId(self.base_index - 1, self.prev_term, self.prev_crc, self.base_position)

    def block(self) -> bytes:
        """Return the 4 KiB header block as it is stored in the file."""
        head = _HEADER.pack(
            _MAGIC, _VERSION, self.segment_bytes, self.base_index, self.base_position,
            self.prev_term, self.prev_crc, self.lineage,
        )  # fmt: skip
        copy = (head + _U32.pack(crc32(head))).ljust(_COPY_AT, b"\0")
        return copy + copy.ljust(HEADER_BLOCK_BYTES - _COPY_AT, b"\0")

    @classmethod
    def parse(cls, block: bytes) -> tuple[SegmentHeader | None, bool]:
        """Return the header (None if both copies are bad), and whether the whole block equals its `block()`.

        Raises `StoreRefused` for a newer format.
        """
        found: SegmentHeader | None = None
        for at in (0, _COPY_AT):
            if len(block) < at + _HEADER.size + 4:
                continue
            head = block[at : at + _HEADER.size]
            (crc,) = _U32.unpack_from(block, at + _HEADER.size)
            if crc32(head) != crc:
                continue
            magic, version, size, index, position, term, prev_crc, lineage = _HEADER.unpack(head)
            if magic != _MAGIC:
                continue
            if version != _VERSION:
                raise StoreRefused(
                    f"a log segment has format {version}, but this version of trimq supports {_VERSION}; upgrade trimq"
                )
            found = cls(lineage, size, index, position, term, prev_crc)
            break
        return found, found is not None and block == found.block()

    @classmethod
    def after(cls, prev: StoredEntryId, *, lineage: int, segment_bytes: int) -> SegmentHeader:
        """Return the header of the segment that starts where `prev` ends."""
        assert prev.end % segment_bytes == 0, (prev, segment_bytes)
        return cls(lineage, segment_bytes, prev.index + 1, prev.end, prev.term, prev.crc)


@dataclass(slots=True, eq=False)
class Segment:
    """The in-memory state of one segment, with two small numbers per entry."""

    header: SegmentHeader
    offsets: array[int] = field(default_factory=lambda: array("I"))
    """Start of each entry, relative to the segment's base position."""
    crcs: array[int] = field(default_factory=lambda: array("I"))
    """Header CRC of each entry."""
    end: int = 0
    """Relative end of the last entry."""
    grown: int = 0
    """Relative end of the allocated space. From `end` up to here, it is zero-filled and synced."""
    has_side_file: bool = False
    """Whether its side file is on the disk."""

    @property
    def path(self) -> str:
        return segment_path(self.header.base_position)

    @property
    def base_index(self) -> int:
        return self.header.base_index

    @property
    def base_position(self) -> int:
        return self.header.base_position

    @property
    def last_index(self) -> int:
        """Index of the last entry, or `base_index - 1` if there is none."""
        return self.header.base_index + len(self.offsets) - 1

    @property
    def end_position(self) -> int:
        return self.header.base_position + self.end

    @property
    def full(self) -> bool:
        return self.end == self.header.segment_bytes

    def start_of(self, index: int) -> int:
        """Return the relative start of an entry in this segment."""
        return self.offsets[index - self.header.base_index]

    def end_of(self, index: int) -> int:
        """Return the relative end of an entry in this segment."""
        at = index - self.header.base_index + 1
        return self.offsets[at] if at < len(self.offsets) else self.end

    def crc_of(self, index: int) -> int:
        return self.crcs[index - self.header.base_index]

    def index_at(self, position: int) -> int:
        """Return the index of the entry that contains `position`, which must be in this segment and before its end."""
        return self.header.base_index + bisect_right(self.offsets, position - self.header.base_position) - 1

    def truncate(self, last_index: int) -> None:
        """Drop the entries after `last_index`."""
        keep = last_index - self.header.base_index + 1
        if keep < len(self.offsets):
            self.end = self.offsets[keep]
            del self.offsets[keep:], self.crcs[keep:]


SIDE_DIR: Final = "side"
_SIDE_MAGIC: Final = 0x54515346  # TQSF
_HEAD = struct.Struct(">IIQQQIIQIII")
_TERM = struct.Struct(">QQ")


def side_path(base_position: int) -> str:
    return f"{SIDE_DIR}/{base_position:020d}"


def pack_side(segment: Segment, terms: TermTable) -> bytes:
    """Encode the side file of a sealed segment."""
    h = segment.header
    first, last = segment.base_index, segment.last_index
    starts = [(t.first_index, t.term) for t in terms.starts() if first < t.first_index <= last]
    starts.insert(0, (first, terms.term_of(first)))
    head = _HEAD.pack(
        _SIDE_MAGIC, _VERSION, h.base_position, h.base_index, h.prev_term, h.prev_crc, h.lineage,
        h.segment_bytes, segment.end, len(segment.offsets), len(starts),
    )  # fmt: skip
    body = b"".join(
        [head, pack_column(segment.offsets), pack_column(segment.crcs), *(_TERM.pack(*start) for start in starts)]
    )
    return body + struct.pack(">I", crc32(body))


def unpack_side(data: bytes, header: SegmentHeader, end: StoredEntryId) -> tuple[Segment, list[tuple[int, int]]] | None:
    """Return the segment and its `(first index, term)` list, or None unless the file matches `header` and `end`."""
    if len(data) < _HEAD.size + 4 or struct.unpack(">I", data[-4:])[0] != crc32(memoryview(data)[:-4]):
        return None
    magic, version, position, index, term, crc, lineage, size, seg_end, count, term_count = _HEAD.unpack_from(data)
    if magic != _SIDE_MAGIC or version != _VERSION:
        return None
    if SegmentHeader(lineage, size, index, position, term, crc) != header:
        return None
    at = _HEAD.size
    if len(data) != at + 8 * count + _TERM.size * term_count + 4 or not count or not term_count:
        return None
    offsets = unpack_column("I", data[at : at + 4 * count])
    crcs = unpack_column("I", data[at + 4 * count : at + 8 * count])
    starts = [_TERM.unpack_from(data, at + 8 * count + i * _TERM.size) for i in range(term_count)]
    segment = Segment(header, offsets, crcs, seg_end, size, has_side_file=True)
    if StoredEntryId(segment.last_index, starts[-1][1], crcs[-1], segment.end_position) != end or not segment.full:
        return None
    return segment, starts
