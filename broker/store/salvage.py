"""Reads the intact entries in a log's files, including those after damage, where recovery stops."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from broker.store.entry import HEADER_BYTES, MARKER, Entry, parse_entry, parse_header
from broker.store.errors import EntryDamaged, TierError
from broker.store.fs import File, FileSystem
from broker.store.segment import HEADER_BLOCK_BYTES, LOG_DIR, segment_base, segment_path

__all__ = ["CHUNK_BYTES", "NO_END", "adjacent_entries", "intact_entries", "segment_bases"]

CHUNK_BYTES: Final = 1 << 20
PAGE_BYTES: Final = 4096
NO_END: Final = 1 << 64

_Read = Callable[[int, int], Awaitable[bytes]]


async def segment_bases(fs: FileSystem) -> list[int]:
    """Return the positions at which the log's files start, in order."""
    return sorted(base for name in await fs.listdir(LOG_DIR) if (base := segment_base(name)) is not None)


async def intact_entries(
    fs: FileSystem, lineage: int, position: int, end: int = NO_END, *, skips_bad_pages: bool = False
) -> list[Entry]:
    """Return the next batch of intact entries between two positions, or [] if none is left. Raises OSError.

    Nothing is read from `end` on. A read error may pass, so what `skips_bad_pages` omits must not be taken for lost.
    """
    if position >= end:
        return []
    bases = await segment_bases(fs)
    first = max((base for base in bases if base <= position), default=0)
    for base in (base for base in bases if first <= base < end):
        file = await fs.open(segment_path(base))
        try:
            if entries := await _search_file(file, lineage, base, max(position - base, 0), end - base, skips_bad_pages):
                return entries
        finally:
            with trio.CancelScope(shield=True):  # only closes the file
                await file.aclose()
    return []


async def _search_file(file: File, lineage: int, base: int, offset: int, end: int, skips: bool) -> list[Entry]:
    try:
        return await _search(file.pread, lineage, base, offset, end)
    except OSError:
        found = await _search(partial(_read_good_pages, file), lineage, base, offset, end)
        if skips:
            return found
        if adjacent := adjacent_entries(found, base + offset):
            return adjacent
        if not await _is_unused(file, HEADER_BLOCK_BYTES + offset):
            raise
        return []


async def _is_unused(file: File, at: int) -> bool:
    """Return whether a file has zeros in place of a header, and in every later page that can be read."""
    data = await file.pread(at, HEADER_BYTES)
    while data and data.count(0) == len(data):
        at += len(data)
        data = await _read_good_pages(file, at, CHUNK_BYTES)
    return not data


def adjacent_entries(entries: list[Entry], position: int) -> list[Entry]:
    """Return the first entries, as far as they follow a position without a gap."""
    for count, entry in enumerate(entries):
        if entry.position != position:
            return entries[:count]
        position = entry.end
    return entries


async def _search(read: _Read, lineage: int, base: int, offset: int, end: int) -> list[Entry]:
    entries: list[Entry] = []
    while not entries and offset < end:
        data = await read(HEADER_BLOCK_BYTES + offset, min(CHUNK_BYTES + HEADER_BYTES, end - offset))
        if not data:
            break
        at = 0
        while 0 <= (start := data.find(MARKER, at)) < CHUNK_BYTES:
            at = start + 1
            with suppress(EntryDamaged):
                header = parse_header(data, start)
                if (header.lineage, header.position) == (lineage, base + offset + start):
                    at = start + header.size
                    if (missing := start + header.data_size - len(data)) > 0:
                        data += await read(HEADER_BLOCK_BYTES + offset + len(data), missing)
                    entries.append(parse_entry(data, start))
        offset += max(at, CHUNK_BYTES)
    return entries


async def _read_good_pages(file: File, at: int, size: int) -> bytes:
    """Read a range, with zeros for unreadable pages. Raises OSError if the whole disk or the tier fails."""
    try:
        return await file.pread(at, size)
    except OSError as error:
        if error.errno != errno.EIO or isinstance(error, TierError):
            raise
    pages = []
    for start in range(at - at % PAGE_BYTES, at + size, PAGE_BYTES):
        try:
            pages.append(await file.pread(start, PAGE_BYTES))
        except OSError:
            await file.pread(0, HEADER_BLOCK_BYTES)  # raises unless the rest of the disk works
            pages.append(bytes(PAGE_BYTES))
    return b"".join(pages)[at % PAGE_BYTES :][:size]
