"""Replacements for damaged entries that no other replica has.

A *blank* is a no-op entry with a body of zeros. Blanks take the indexes and positions of the lost entries, and the last
is given the checksum that the following entry expects, so nothing else in the log changes. Nothing here does I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from broker.store.bit_flips import flipped_byte
from broker.store.entry import HEADER_BYTES, Entry, EntryKind, StoredEntryId, parse_entry, parse_header, seal_entry
from broker.store.errors import EntryDamaged

__all__ = ["blanks", "corrected"]


def corrected(data: bytes, prev: StoredEntryId) -> Entry | None:
    """Return the entry after `prev`, with which `data` starts, if a single flipped bit is all that is wrong with it."""
    try:
        header = parse_header(data)
    except EntryDamaged:
        flipped = flipped_byte(data[: HEADER_BYTES - 4], int.from_bytes(data[HEADER_BYTES - 4 : HEADER_BYTES]))
    else:
        data = data[: header.data_size]
        flipped = flipped_byte(data[HEADER_BYTES:], header.body_crc)
        if flipped is not None:
            flipped += HEADER_BYTES
    if flipped is None or flipped >= len(data):
        return None
    for bit in range(8):
        changed = bytearray(data)
        changed[flipped] ^= 1 << bit
        with suppress(EntryDamaged):
            entry = parse_entry(changed)
            if (entry.index, entry.prev_crc, entry.position) == (prev.index + 1, prev.crc, prev.end):
                return entry
    return None


def blanks(prev: StoredEntryId, last: StoredEntryId, lineage: int) -> list[Entry]:
    """Return blanks for the entries after `prev`, up to `last`. Return [] if that cannot be done."""

    def blank(before: StoredEntryId, body: bytes, commit_hint: int = 0) -> Entry:
        return seal_entry(
            kind=EntryKind.NOOP, prev=before, term=last.term, lineage=lineage, commit_hint=commit_hint, records=[body]
        )

    entries: list[Entry] = []
    for left in range(last.index - prev.index, 1, -1):
        spare = last.end - prev.end - left * HEADER_BYTES
        entries.append(blank(prev, bytes(max(spare - 4, 0) // left)))
        prev = entries[-1].id
    spare = last.end - prev.end - HEADER_BYTES
    if spare >= 4:
        zeros = bytes(spare - 4)
        value = _solve(lambda value: blank(prev, zeros + value.to_bytes(4)).crc, last.crc)
        return [*entries, blank(prev, zeros + value.to_bytes(4))]
    hint = _solve(lambda value: blank(prev, b"", value).crc, last.crc)  # a no-op is restored as it was
    return [*entries, blank(prev, b"", hint)] if hint < last.index else []


def _solve(checksum_of: Callable[[int], int], wanted: int) -> int:
    """Return the 32-bit value that gives the wanted checksum. A CRC is linear, so this is Gaussian elimination."""
    base = checksum_of(0)
    pivots: dict[int, tuple[int, int]] = {}
    """By its highest bit, a change of the checksum and the value that causes it."""

    def reduce(change: int, value: int) -> tuple[int, int]:
        while change.bit_length() in pivots:
            other_change, other_value = pivots[change.bit_length()]
            change ^= other_change
            value ^= other_value
        return change, value

    for bit in range(32):
        change, value = reduce(checksum_of(1 << bit) ^ base, 1 << bit)
        pivots[change.bit_length()] = change, value
    return reduce(wanted ^ base, 0)[1]
