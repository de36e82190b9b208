"""The log entry: a 64-byte header and a body, in the same format under every replication strategy.

An entry is a *batch* formed by group commit. Its body is a sequence of message records in RocketMQ's own byte layout,
followed by a control payload (CBOR) if `CONTROL` is set. The payload is applied before the records. The leader fixes
every byte, so it writes and sends the same bytes that every follower writes.

The header is big-endian (docs/internals/protocol.md has the same table):

    ==== ==== =============== ==========================================================================
    off  size field           purpose
    ==== ==== =============== ==========================================================================
    0    4    header size     always 64; with the magic, a pattern that a scan can search for
    4    4    magic, version  three bytes `TQE` and the version
    8    1    kind            `EntryKind`
    9    1    flags           `CONTROL`, `GAP`
    10   2    record count
    12   4    body length     a `GAP` body exists only as zeros in the segment: not sent, not checked
    16   8    index
    24   8    term            the epoch, in master-slave replication
    32   8    position        must match the actual position: detects misplaced and recycled bytes
    40   8    commit hint     the leader's commit index when it formed the entry: never truncate at or below it
    48   4    lineage tag     detects bytes of another replica group, or of an earlier log of this one
    52   4    previous CRC    header CRC of the previous entry: equal CRC at i means equal prefix up to i
    56   4    body CRC32
    60   4    header CRC32    over bytes 0..59, so that a header can be validated without its body
    ==== ==== =============== ==========================================================================

Nothing here does I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from io import BytesIO
from typing import Final

from msgspec import Struct
from zlib_ng.zlib_ng import crc32  # hardware-accelerated: every node checksums every byte

from broker.store.errors import EntryDamaged

__all__ = [
    "BODY_MAX_BYTES",
    "CONTROL",
    "ENTRY_MAX_BYTES",
    "GAP",
    "HEADER_BYTES",
    "MAGIC",
    "MARKER",
    "RECORDS_MAX_COUNT",
    "START",
    "Entry",
    "EntryHeader",
    "EntryKind",
    "StoredEntryId",
    "fits",
    "lineage_tag",
    "parse_entries",
    "parse_entry",
    "parse_header",
    "seal_entry",
    "seal_filler",
]

HEADER_BYTES: Final = 64
MAGIC: Final = 0x54514501
"""`TQE` and version 1."""

MARKER: Final = struct.pack(">II", HEADER_BYTES, MAGIC)
"""The eight bytes that every entry starts with."""

ENTRY_MAX_BYTES: Final = 8 * 1024 * 1024
"""The limit for header plus body. Also the most that one sync may cover (see the proof of sync in `recovery.py`)."""

BODY_MAX_BYTES: Final = ENTRY_MAX_BYTES - HEADER_BYTES
RECORDS_MAX_COUNT: Final = 65_535

CONTROL: Final = 1
"""Flag: the body ends with a control payload."""

GAP: Final = 2
"""Flag: the body is a gap of zeros, present in the segment file only."""

_HEADER = struct.Struct(">IIBBHIQQQQIIII")
_WITHOUT_CRC = struct.Struct(">IIBBHIQQQQIII")
_U32 = struct.Struct(">I")
_NO_HEADER = bytes(HEADER_BYTES)


class EntryKind(IntEnum):
    MESSAGES = 1
    METADATA = 2
    MEMBERSHIP = 3
    NOOP = 4
    FILLER = 5


class StoredEntryId(Struct, frozen=True, gc=False):
    """Identifies one entry and, through the chained CRC, the whole prefix that ends with it."""

    index: int
    term: int
    crc: int
    """Header CRC32."""
    end: int
    """First position after the entry."""


START: Final = StoredEntryId(0, 0, 0, 0)
"""The id that precedes the first entry."""


class EntryHeader(Struct, frozen=True, gc=False):
    """A validated header whose body has not been checked."""

    index: int
    term: int
    kind: int
    flags: int
    record_count: int
    position: int
    commit_hint: int
    lineage: int
    prev_crc: int
    body_crc: int
    crc: int
    body_length: int

    @property
    def size(self) -> int:
        """The size in the position space, including a filler's gap."""
        return HEADER_BYTES + self.body_length

    @property
    def end(self) -> int:
        return self.position + HEADER_BYTES + self.body_length

    @property
    def data_size(self) -> int:
        """The size on the wire. A filler is sent as its header alone."""
        return HEADER_BYTES if self.flags & GAP else HEADER_BYTES + self.body_length

    @property
    def id(self) -> StoredEntryId:
        return StoredEntryId(self.index, self.term, self.crc, self.end)


class Entry(Struct, gc=False, eq=False):
    """A complete, validated entry and its bytes. It is never modified."""

    index: int
    term: int
    kind: int
    flags: int
    record_count: int
    position: int
    commit_hint: int
    lineage: int
    prev_crc: int
    body_crc: int
    crc: int
    body_length: int
    data: bytes
    """Header and body, or only the header for a filler."""
    end: int
    """First position after the entry."""
    _records_length: int = -1

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entry) and self.data == other.data

    def __hash__(self) -> int:
        return self.crc

    @property
    def size(self) -> int:
        """The size in the position space, including a filler's gap."""
        return HEADER_BYTES + self.body_length

    @property
    def id(self) -> StoredEntryId:
        return StoredEntryId(self.index, self.term, self.crc, self.end)

    @property
    def is_blank(self) -> bool:
        """Whether it stands for entries that were given up (`blanks.py`). Other no-ops have no body."""
        return self.kind == EntryKind.NOOP and self.body_length > 0

    @property
    def records_length(self) -> int:
        """The size of the records, which come first in the body. Raises `EntryDamaged` if they overrun it."""
        known = self._records_length
        if known < 0:
            known = self._records_length = _walk_records(self)
        return known

    @property
    def records(self) -> memoryview:
        """The concatenated message records. Empty if there are none."""
        return memoryview(self.data)[HEADER_BYTES : HEADER_BYTES + self.records_length]

    @property
    def control(self) -> bytes:
        """The control payload (CBOR), or `b""` if there is none."""
        if not self.flags & CONTROL:
            return b""
        return self.data[HEADER_BYTES + self.records_length :]


def _walk_records(entry: Entry) -> int:
    """Return the total size of the `record_count` records. Each starts with its own size (u32)."""
    if entry.flags & GAP:
        return 0
    body = entry.body_length
    if not entry.flags & CONTROL:
        return body
    at, end, data = HEADER_BYTES, HEADER_BYTES + body, entry.data
    unpack = _U32.unpack_from
    for _ in range(entry.record_count):
        if at + 4 > end:
            raise EntryDamaged("records run past the body", position=entry.position, index=entry.index)
        at += unpack(data, at)[0]
    if at > end:
        raise EntryDamaged("records run past the body", position=entry.position, index=entry.index)
    return at - HEADER_BYTES


def lineage_tag(lineage: int) -> int:
    """Return the 32-bit tag that entries store for a replica group's 64-bit lineage."""
    return crc32(lineage.to_bytes(8, "big"))


def seal_entry(
    *,
    kind: EntryKind,
    prev: StoredEntryId,
    term: int,
    lineage: int,
    commit_hint: int,
    records: Sequence[bytes] = (),
    control: bytes = b"",
    record_count: int = 0,
) -> Entry:
    """Build the entry that follows `prev`, with index `prev.index + 1` and position `prev.end`.

    `lineage` is the 32-bit tag. An element of `records` may hold several records, so `record_count` is passed
    separately. The caller must respect the limits (`BODY_MAX_BYTES`, `RECORDS_MAX_COUNT`) and the segment's end
    (`fits`).
    """
    # BytesIO adopts an unshared bytes object and returns it without copying, so the records are copied only once.
    data = BytesIO(b"".join((_NO_HEADER, *records, control)))
    with data.getbuffer() as view:
        length, body_crc = len(view) - HEADER_BYTES, crc32(view[HEADER_BYTES:])
        assert length <= BODY_MAX_BYTES, length
        assert record_count <= RECORDS_MAX_COUNT, record_count
        flags = CONTROL if control else 0
        index, position = prev.index + 1, prev.end
        head = _WITHOUT_CRC.pack(
            HEADER_BYTES, MAGIC, kind, flags, record_count, length,
            index, term, position, commit_hint, lineage, prev.crc, body_crc,
        )  # fmt: skip
        crc = crc32(head)
        view[:HEADER_BYTES] = head + _U32.pack(crc)
    return Entry(
        index, term, int(kind), flags, record_count, position, commit_hint, lineage, prev.crc, body_crc, crc, length,
        data.getvalue(), position + HEADER_BYTES + length, length - len(control),
    )  # fmt: skip


def seal_filler(*, prev: StoredEntryId, term: int, lineage: int, commit_hint: int, segment_bytes: int) -> Entry:
    """Build the filler entry that takes up the rest of the segment in which `prev` ends."""
    rest = -prev.end % segment_bytes
    assert rest >= HEADER_BYTES, (prev, segment_bytes)
    length = rest - HEADER_BYTES
    head = _WITHOUT_CRC.pack(
        HEADER_BYTES, MAGIC, EntryKind.FILLER, GAP, 0, length,
        prev.index + 1, term, prev.end, commit_hint, lineage, prev.crc, 0,
    )  # fmt: skip
    crc = crc32(head)
    return Entry(
        prev.index + 1, term, int(EntryKind.FILLER), GAP, 0, prev.end, commit_hint, lineage, prev.crc, 0, crc, length,
        head + _U32.pack(crc), prev.end + rest, 0,
    )  # fmt: skip


def fits(prev_end: int, size: int, segment_bytes: int) -> bool:
    """Return whether an entry of `size` bytes may start at `prev_end`. If not, a filler must come first.

    The entry must end exactly at the segment's end, or leave space for at least a filler's header.
    """
    rest = segment_bytes - prev_end % segment_bytes
    return size == rest or size + HEADER_BYTES <= rest


def parse_header(buf: bytes | bytearray | memoryview, at: int = 0, *, position: int = 0) -> EntryHeader:
    """Parse and validate the header at `buf[at:]`. Raises `EntryDamaged`, which reports `position`."""
    if len(buf) - at < HEADER_BYTES:
        raise EntryDamaged("truncated header", position=position)
    (
        size, magic, kind, flags, count, length, index, term, own_position, hint, lineage, prev_crc, body_crc, crc,
    ) = _HEADER.unpack_from(buf, at)  # fmt: skip
    if size != HEADER_BYTES or magic != MAGIC:
        raise EntryDamaged("no entry header", position=position)
    if crc32(memoryview(buf)[at : at + HEADER_BYTES - 4]) != crc:
        raise EntryDamaged("header checksum mismatch", position=position)
    if not EntryKind.MESSAGES <= kind <= EntryKind.FILLER or flags & ~(CONTROL | GAP):
        raise EntryDamaged("written by a newer version: unknown kind or flags", position=position, index=index)
    if length > BODY_MAX_BYTES and not flags & GAP:
        raise EntryDamaged("body too long", position=position, index=index)
    return EntryHeader(
        index, term, kind, flags, count, own_position, hint, lineage, prev_crc, body_crc, crc, length
    )  # fmt: skip


def parse_entry(buf: bytes | bytearray | memoryview, at: int = 0, *, position: int = 0) -> Entry:
    """Parse and validate the entry at `buf[at:]`, header and body. Raises `EntryDamaged`."""
    h = parse_header(buf, at, position=position)
    end = at + h.data_size
    if end > len(buf):
        raise EntryDamaged("truncated body", position=h.position, index=h.index)
    data = bytes(buf) if at == 0 and end == len(buf) else bytes(memoryview(buf)[at:end])
    if h.flags & GAP:
        if h.body_crc:
            raise EntryDamaged("filler with a body checksum", position=h.position, index=h.index)
    elif crc32(memoryview(data)[HEADER_BYTES:]) != h.body_crc:
        raise EntryDamaged("body checksum mismatch", position=h.position, index=h.index)
    return Entry(
        h.index, h.term, h.kind, h.flags, h.record_count, h.position, h.commit_hint, h.lineage, h.prev_crc,
        h.body_crc, h.crc, h.body_length, data, h.end,
    )  # fmt: skip


def parse_entries(buf: bytes | bytearray | memoryview) -> list[Entry]:
    """Parse and validate entries in wire format, in which fillers are bare headers. Raises `EntryDamaged`.

    The receiver must check that they form a chain, since only it knows which entry they should follow.
    """
    entries = []
    at, end = 0, len(buf)
    while at < end:
        entry = parse_entry(buf, at)
        entries.append(entry)
        at += len(entry.data)
    return entries
