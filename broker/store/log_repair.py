"""File operations that repair the CommitLog, after recovery or with a peer's entries. `CommitLog` sequences them."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final

from broker.store.entry import GAP, HEADER_BYTES, Entry, StoredEntryId, fits
from broker.store.errors import LogMismatch
from broker.store.fs import FileSystem
from broker.store.log_files import grow_file
from broker.store.log_reader import CommitLogReader, entry_of, span_of
from broker.store.recovery import Damage, RecoveredLog
from broker.store.salvage import segment_bases
from broker.store.segment import (
    HEADER_BLOCK_BYTES,
    LOG_DIR,
    SIDE_DIR,
    Segment,
    SegmentHeader,
    segment_path,
    side_path,
)

__all__ = ["check_repair", "cut_after", "overwrite", "remove_side", "remove_unused", "rewrite_header", "rewrite_tail"]

log = logging.getLogger(__name__)

REWRITE_BYTES: Final = 1024 * 1024


def check_repair(reader: CommitLogReader, damage: Damage, entries: Sequence[Entry]) -> None:
    """Raise `LogMismatch` unless the entries fill the damaged range exactly."""
    if not entries:
        raise LogMismatch("no entries to repair with")
    index, crc, end, term = damage.prev.index, damage.prev.crc, damage.prev.end, damage.prev.term
    for e in entries:
        index += 1
        if e.index != index or e.prev_crc != crc or e.position != end or e.term < term or e.lineage != reader.lineage:
            raise LogMismatch(f"entry {e.index} does not follow {index - 1} at {end}")
        if not fits(end, e.size, reader.segment_bytes):
            raise LogMismatch(f"entry {e.index} of {e.size} bytes does not fit in its segment at position {end}")
        crc, end, term = e.crc, e.end, e.term
    if damage.next_index and (index + 1, end, crc) != (
        damage.next_index, damage.next_position, damage.next_prev_crc,
    ):  # fmt: skip
        raise LogMismatch(
            f"entries up to {index} do not chain onto entry {damage.next_index}, which follows the damage"
        )


async def overwrite(fs: FileSystem, reader: CommitLogReader, entries: Sequence[Entry]) -> None:
    """Write entries at their positions in the files, with gaps as zeros, and sync.

    The clean mark is kept, because it is a lower bound on what must be restored.
    """
    size = reader.segment_bytes
    prev = reader.entry_id(entries[0].index - 1)
    for base, group in groupby(entries, lambda entry: entry.position - entry.position % size):
        run = list(group)
        parts, at = [entry.data for entry in run], HEADER_BLOCK_BYTES + run[0].position - base
        if run[0].position == base and prev is not None:
            parts.insert(0, SegmentHeader.after(prev, lineage=reader.lineage, segment_bytes=size).block())
            at = 0
        last = run[-1]
        file = await fs.open(segment_path(base), create=True)
        try:
            await file.write(at, parts, sync=False)
            if last.flags & GAP and last.body_length:
                await grow_file(file, last.position + HEADER_BYTES - base, size)
            await file.sync()
        finally:
            await file.aclose()
        prev = last.id
    await fs.sync_dir(LOG_DIR)


async def remove_side(fs: FileSystem, base: int) -> None:
    with suppress(FileNotFoundError):
        await fs.unlink(side_path(base))
        await fs.sync_dir(SIDE_DIR)


async def cut_after(fs: FileSystem, end: int, segment_bytes: int) -> None:
    """Remove the log's bytes from a position on, the last file first."""
    last_base = max(end - 1, 0) // segment_bytes * segment_bytes
    for base in reversed(await segment_bases(fs)):
        if base >= last_base:
            await remove_side(fs, base)
        if base > last_base:
            await fs.unlink(segment_path(base))
            await fs.sync_dir(LOG_DIR)
    file = await fs.open(segment_path(last_base))
    try:
        await file.truncate(HEADER_BLOCK_BYTES + end - last_base)
        await file.sync()
    finally:
        await file.aclose()


async def remove_unused(fs: FileSystem, found: RecoveredLog) -> None:
    """Remove unused files: segments that were only prepared or half created, and side files without a segment."""
    for path in found.unused:
        await fs.unlink(path)
    await fs.sync_dir(LOG_DIR)
    wanted = {side_path(segment.base_position) for segment in found.segments[:-1]}
    for name in await fs.listdir(SIDE_DIR):
        if f"{SIDE_DIR}/{name}" not in wanted:
            await fs.unlink(f"{SIDE_DIR}/{name}")


async def rewrite_header(fs: FileSystem, header: SegmentHeader) -> None:
    log.warning("repairing a segment header", extra={"position": header.base_position})
    file = await fs.open(segment_path(header.base_position))
    try:
        await file.write(0, [header.block()], sync=False)
        await file.sync()
    finally:
        await file.aclose()


async def rewrite_tail(fs: FileSystem, segments: Sequence[Segment], floor: StoredEntryId) -> None:
    """Rewrite and sync the entries above `floor`, so that what recovery read is durable.

    After a failed sync, the page cache shows bytes that the disk does not have. It may drop them at any time, so the
    bytes are verified again before they are written. Raises `EntryDamaged`.
    """
    for segment in segments:
        if segment.end_position <= floor.end and segment is not segments[-1]:
            continue
        file = await fs.open(segment.path)
        try:
            index = max(floor.index + 1, segment.base_index)
            await file.write(0, [segment.header.block()], sync=False)
            while index <= segment.last_index:
                at, (end_index, size) = segment.start_of(index), span_of(segment, index, REWRITE_BYTES)
                data = await file.pread(HEADER_BLOCK_BYTES + at, size)
                for each in range(index, end_index):
                    entry_of(segment, each, data, at)
                await file.write(HEADER_BLOCK_BYTES + at, [data], sync=False)
                index = end_index
            await file.sync()
        finally:
            await file.aclose()
