"""The CommitLog: one log per replica group, and the only source of truth. Everything else is derived from it.

Its files are the segments `commitlog/<base position>`, the side files `side/<base position>` (`segment.py`) and `marks`
(`marks.py`). This module writes and truncates, `log_reader.py` reads, and `log_repair.py` has the file operations of
repairs.

**Write order, and the state after a power loss at each point**

- *append*: the clean mark is durably cleared before the first write after opening. Then each group of whole entries, at
  most 8 MiB, takes one write and one sync. After a power loss before the sync, the sectors may have reached the disk in
  any order, and recovery truncates the torn part, which was never acknowledged. An entry in the next segment is
  written, together with that segment's header block, only after everything in the previous segment is synced. Entries
  that are acknowledged without a sync are at most 8 MiB past the last sync.
- *truncate*: the side file of the reopened segment is deleted, and so are the later segments (newest first, with a
  directory sync after each). Then the file is truncated and synced. Only after that is it grown and written again.
  After a power loss at any point before the end, part of the old tail may reappear, but always as a prefix of what it
  was, and the truncation had not been reported yet.
- *form*: the first segment is created under a temporary name and renamed. Without entry 1, the log is unformed again.
- *retention*: the oldest segment is deleted first, so the remaining segments are always contiguous.
- After any failed write or sync, the log is permanently **impaired**: `durable` stops advancing, and every call that
  writes raises. The store must be reopened, which rewrites the tail above the marks' floor before trusting it.

**Damage** (a checksum mismatch, or a record that belongs at another position) raises `EntryDamaged` and sets `fault`.
Nothing is truncated: `repair` overwrites the damage with verified entries from a peer.

One task appends and truncates. Any number of tasks may read.
"""

from __future__ import annotations

import errno
import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from broker.store.entry import ENTRY_MAX_BYTES, START, Entry, StoredEntryId, fits
from broker.store.errors import EntryDamaged, LogMismatch, LogUnusable, NoSpace
from broker.store.fs import FileSystem
from broker.store.identity import last_incarnation
from broker.store.log_files import STRIP_BYTES, grow_file
from broker.store.log_reader import CommitLogReader, LogFault
from broker.store.log_repair import (
    check_repair,
    cut_after,
    overwrite,
    remove_side,
    remove_unused,
    rewrite_header,
    rewrite_tail,
)
from broker.store.marks import Marks, open_marks
from broker.store.recovery import Damage, LogCondition, RecoveredLog, recover
from broker.store.segment import (
    HEADER_BLOCK_BYTES,
    LOG_DIR,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    SIDE_DIR,
    Segment,
    SegmentHeader,
    segment_path,
)

__all__ = ["CommitLog", "LogCondition", "open_commit_log"]

log = logging.getLogger(__name__)

RECENT_BYTES: Final = 32 * 1024 * 1024
COLD_BYTES: Final = 16 * 1024 * 1024
FIRST_STRIP_BYTES: Final = 1024 * 1024
"""Zero-filled before a new or truncated segment is used. The rest is filled in the background."""
RECHECK_S: Final = 1.0
"""A file counts as deleted if it is missing twice, this far apart."""


class CommitLog(CommitLogReader):
    """One replica's log. Create it with `open_commit_log`."""

    def __init__(self, fs: FileSystem, marks: Marks, *, recent_bytes: int, cold_bytes: int, strip_bytes: int) -> None:
        super().__init__(fs, recent_bytes=recent_bytes, cold_bytes=cold_bytes, strip_bytes=strip_bytes)
        self.marks = marks
        self.result = LogCondition.UNFORMED
        """The condition that recovery found when the log was opened."""
        self.detail = ""
        self.hint = 0
        """The highest commit hint or mark that recovery found. Entries up to this index are committed."""
        self.machine_stayed_up = False
        """Whether the machine is known not to have rebooted between the log's last write and its opening."""
        self.tail_truncated = False
        """Whether the last recovery truncated torn or suspect bytes at the end of the log."""
        self._busy = False
        self._clean_mark_cleared = False
        self._lineage_marked = False
        self._closed = False

    # -- writing ------------------------------------------------------------------------------------------------------

    async def form(self, lineage: int, segment_bytes: int) -> None:
        """Give an unformed log its lineage (32-bit tag) and segment size. Entry 1 must be appended next.

        Raises `LogUnusable` if the log is already formed and not empty. If the call is cancelled, the log is unformed.
        """
        if not SEGMENT_BYTES_MIN <= segment_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(
                f"segment size must be from {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}, got {segment_bytes}"
            )
        if not 0 < lineage < 1 << 32:
            raise ValueError(f"lineage tag must be a positive 32-bit number, got {lineage}")
        self._check_no_fault()
        if self.last != START or len(self._segments) > 1 or self.marks.values.lineage:
            raise LogUnusable("the log is already formed")
        self._begin_write()
        try:
            async with self._files.layout:
                await self._reset_files()
                header = SegmentHeader.after(START, lineage=lineage, segment_bytes=segment_bytes)
                await self._create_first(header)
        except OSError as error:
            self._impair(error)
            raise
        finally:
            self._busy = False
        self.result = LogCondition.NORMAL
        self._files.wake()

    async def _reset_files(self) -> None:
        await self._files.drop_prepared()
        for segment in self._segments:
            await self._files.forget(segment.base_position)
        self._segments.clear()
        self._note_segments()

    async def _create_first(self, header: SegmentHeader) -> None:
        path = segment_path(header.base_position)
        file = await self._fs.open(path + ".new", create=True)
        try:
            await file.truncate(0)
            await file.write(0, [header.block()], sync=False)
            grown = min(FIRST_STRIP_BYTES, header.segment_bytes)
            await grow_file(file, 0, grown)
        finally:
            with trio.CancelScope(shield=True):
                await file.aclose()
        await self._fs.rename(path + ".new", path)
        await self._fs.sync_dir(LOG_DIR)
        self.lineage, self.segment_bytes = header.lineage, header.segment_bytes
        self._files.configure(header.segment_bytes)
        self._segments.append(Segment(header, grown=grown))
        self._note_segments()

    async def append(self, entries: Sequence[Entry], *, sync: bool = True) -> None:
        """Append entries to the log. With `sync`, return once all of them are durable.

        `begin_append` does the same without a task, if it need not wait for anything. Calls must not overlap. If the
        call is cancelled, a prefix of the entries may have been written, and `last` shows which.

        Raises:
            LogMismatch: the entries do not continue the chain. Nothing was written.
            NoSpace: the disk is full. What was written before the full segment remains, up to `last`. Retry later.
            LogUnusable: the log is impaired, damaged, unformed or closed.
            OSError: a write or sync failed. The log is now impaired.
        """
        self._check_usable()
        self._check_chain(entries)
        self._begin_write()
        try:
            await self._clear_clean_mark()
            at, count = 0, len(entries)
            size = self.segment_bytes
            while at < count:
                base = entries[at].position // size
                end, total = at, 0
                while end < count and entries[end].position // size == base:
                    total += len(entries[end].data)
                    if total > ENTRY_MAX_BYTES and end > at:
                        break
                    end += 1
                await self._write_group(entries[at:end], sync)
                at = end
            if not self._lineage_marked:
                await self._mark_start()
        except NoSpace:
            raise
        except OSError as error:
            self._impair(error)
            raise
        finally:
            self._busy = False

    async def _write_group(self, group: Sequence[Entry], sync: bool) -> None:
        """Write entries of one segment with a single write."""
        files = self._files
        segment = self._segments[-1]
        last = group[-1]
        if segment.full:
            header = SegmentHeader.after(self.last, lineage=self.lineage, segment_bytes=self.segment_bytes)
            if self.durable != self.last:
                await self.sync()  # recovery relies on sealed segments being synced
            segment = await files.next_segment(header.base_position)
            segment.header = header
            self._segments.append(segment)
            self._note_segments()
        if last.end - self.durable.end > ENTRY_MAX_BYTES:
            await self.sync()  # recovery treats a bad entry as damage if good ones follow at a greater distance
        parts = [entry.data for entry in group]
        at = HEADER_BLOCK_BYTES + segment.end
        if not segment.end:
            parts.insert(0, segment.header.block())
            at = 0
        need = last.end - segment.base_position
        if segment.grown < need:
            await files.wait_for_space(segment, need)
        writer = await files.writer(segment.base_position)
        await writer.write(at, parts, sync=sync)
        self._wrote(segment, group, sync=sync)

    def begin_append(
        self, entries: Sequence[Entry], done: Callable[[OSError | None], None], *, sync: bool = True
    ) -> bool:
        """Start writing entries, unless that would require waiting first. If this returns False, use `append`.

        `done` is called once, in a later pass of the event loop. Without an error, the state is as after `append`. With
        an error, the log is impaired. Nothing else may be written until then.
        """
        if self._busy or self._closed or self.fault is not None or not self._segments:
            return False
        segment = self._segments[-1]
        base, size = segment.base_position, self.segment_bytes
        last = entries[-1]
        writer = self._files.prompt_writers.get(base)
        if (
            writer is None
            or not (self._clean_mark_cleared and self._lineage_marked)
            or segment.full
            or not segment.end
            or last.position // size != base // size
            or last.end - base > segment.grown
            or last.end - self.durable.end > ENTRY_MAX_BYTES
            or not (sync or writer.idle)  # an unsynced write need not wait for a sync in progress
        ):
            return False
        try:
            self._check_chain(entries)
        except LogMismatch:
            return False

        def ended(error: OSError | None) -> None:
            self._busy = False
            if error is None:
                self._wrote(segment, entries, sync=sync)
            else:
                self._impair(error)
            done(error)

        try:
            writer.begin_write(HEADER_BLOCK_BYTES + segment.end, [entry.data for entry in entries], ended, sync=sync)
        except OSError:
            return False
        self._begin_write()
        return True

    def _wrote(self, segment: Segment, group: Sequence[Entry], *, sync: bool) -> None:
        """Record entries that were written at the end of a segment."""
        base, last = segment.base_position, group[-1]
        add_offset, add_crc, note, remember = (
            segment.offsets.append, segment.crcs.append, self.terms.note, self._recent.add,
        )  # fmt: skip
        for entry in group:
            add_offset(entry.position - base)
            add_crc(entry.crc)
            note(entry.index, entry.term, entry.position)
            remember(entry)
        segment.end = last.end - base
        self.last = last.id
        if sync:
            self.durable = self.last
        if group[0].position == base or self._files.short(segment) or segment.full:
            self._files.wake()

    def _check_chain(self, entries: Sequence[Entry]) -> None:
        last = self.last
        index, term, crc, end = last.index, last.term, last.crc, last.end
        lineage, size = self.lineage, self.segment_bytes
        for e in entries:
            index += 1
            if e.index != index or e.prev_crc != crc or e.position != end or e.term < term or e.lineage != lineage:
                raise LogMismatch(
                    f"entry (index {e.index}, term {e.term}, position {e.position}, prev {e.prev_crc:08x}, lineage "
                    f"{e.lineage:08x}) does not follow (index {index - 1}, term {term}, end {end}, crc {crc:08x}, "
                    f"lineage {lineage:08x})"
                )
            if not fits(end, e.size, size):
                raise LogMismatch(f"entry {e.index} of {e.size} bytes does not fit in its segment at position {end}")
            term, crc, end = e.term, e.crc, e.end

    async def sync(self) -> None:
        """Make everything appended so far durable. Used by strategies that acknowledge before the flush."""
        self._check_no_fault()
        await self._sync()

    async def sync_despite_damage(self) -> None:
        """Like `sync`, before the damage is given up. Damage to older entries does not keep the disk from syncing."""
        await self._sync()

    async def _sync(self) -> None:
        target, generation = self.last, self.generation
        if self.durable == target:
            return
        try:
            writer = await self._files.writer(self._segments[-1].base_position)
            await writer.sync()
        except OSError as error:
            self._impair(error)
            raise
        if generation == self.generation and self.durable.index < target.index:
            self.durable = target  # otherwise it may have been truncated meanwhile

    def _begin_write(self) -> None:
        if self._busy:
            raise LogUnusable("another task is already writing to the log")
        self._busy = True

    async def _clear_clean_mark(self) -> None:
        """Durably clear the clean mark, before the first write after opening."""
        if not self._clean_mark_cleared:
            await self.marks.put(clean=None)
            self._clean_mark_cleared = True

    async def mark_clean(self) -> None:
        """Sync the log and durably mark it as cleanly stopped. This must be the last call before closing."""
        self._check_no_fault()
        if self.formed:
            await self.sync()
            self._clean_mark_cleared = False
            await self.marks.put(clean=self.last)

    async def quiet(self) -> None:
        """Wait until the background work (growing and preparing segments, writing side files) is done."""
        await self._files.quiet()

    # -- truncation ---------------------------------------------------------------------------------------------------

    async def truncate_after(self, index: int) -> None:
        """Durably truncate the log after entry `index`. Raises `LogUnusable` below the marks' floor, and `OSError`.

        This is shielded from cancellation, because it waits only for the disk and a partial truncation is useless.
        """
        self._check_usable()
        if index >= self.last.index:
            return
        target = self.entry_id(index)
        if target is None or index < self.marks.values.floor.index:
            raise LogUnusable(
                f"cannot truncate after entry {index}: the log starts at entry {self.first_index}, and committed "
                "entries are never truncated"
            )
        self._begin_write()
        try:
            with trio.CancelScope(shield=True):
                await self._clear_clean_mark()
                async with self._files.layout:
                    await self._truncate_files(target)
        except OSError as error:
            self._impair(error)
            raise
        finally:
            self._busy = False
        self._files.wake()

    async def _truncate_files(self, target: StoredEntryId) -> None:
        keep = max(bisect_right(self._bases, target.index) - 1, 0)
        segment = self._segments[keep]
        # Update memory first, so that from here on no reader can see or count the removed entries.
        self.generation += 1
        self.last = target
        if self.durable.index > target.index:
            self.durable = target
        self.terms.truncate_after(target.index)
        self._recent.truncate(target.index)
        self._cold.truncate(target.index)
        later = self._segments[keep + 1 :]
        del self._segments[keep + 1 :]
        segment.truncate(target.index)
        self._note_segments()
        await self._files.drop_prepared()
        for gone in reversed(later):
            await self._files.forget(gone.base_position)
            await self._files.drop_side(gone)
            await self._fs.unlink(gone.path)
            await self._fs.sync_dir(LOG_DIR)
        if later:
            await self._files.drop_side(segment)
        await self._truncate_file(segment)

    async def _truncate_file(self, segment: Segment) -> None:
        """Durably truncate the file at the segment's end.

        Zero-filling happens later in the background, so that truncation needs no free space.
        """
        await self._files.forget(segment.base_position)
        file = await self._fs.open(segment.path)
        try:
            await file.truncate(HEADER_BLOCK_BYTES + segment.end)
            await file.sync()
            segment.grown = segment.end
        finally:
            await file.aclose()

    async def drop_first_segments(self, count: int) -> None:
        """Delete the `count` oldest segments, never the newest. The caller must know that they are not needed."""
        self._check_no_fault()
        if not 0 <= count < len(self._segments):
            raise ValueError(f"cannot drop {count} of {len(self._segments)} segments")
        with trio.CancelScope(shield=True):
            async with self._files.layout:
                is_complete = not self.lacks_start  # otherwise the mark stays, until an operator accepts the loss
                if is_complete:
                    await self._announce_start(self._segments[count])
                for _ in range(count):
                    gone = self._segments[0]
                    self.terms.drop_to(gone.last_index)
                    del self._segments[0]
                    self._note_segments()
                    await self._files.forget(gone.base_position)
                    await self._fs.unlink(gone.path)
                    await self._fs.sync_dir(LOG_DIR)
                    await self._files.drop_side(gone)
                if is_complete:
                    await self._mark_start()

    async def _announce_start(self, first: Segment) -> None:
        try:
            await self.marks.put(first_segment=first.base_position // self.segment_bytes)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # a copy-on-write file system has room only afterwards
                raise

    # -- faults -------------------------------------------------------------------------------------------------------

    def _check_no_fault(self) -> None:
        if self._closed:
            raise LogUnusable("the log is closed")
        if self.fault is not None:
            raise LogUnusable(f"the log is {self.fault.kind}: {self.fault.detail}")

    def _check_usable(self) -> None:
        self._check_no_fault()
        if not self._segments:
            raise LogUnusable("the log is unformed")

    def _impair(self, error: OSError) -> None:
        """Record a failed write or sync. The log stays impaired until it is reopened."""
        self._set_fault(LogFault("impaired", str(error)))

    async def check_files(self) -> None:
        """Impair the log if a segment was deleted from outside, since writes to its open file still succeed."""
        if missing := await self._missing_files():
            await trio.sleep(RECHECK_S)  # the log may be removing it
            if missing := missing & await self._missing_files():
                self._impair(OSError(errno.ENOENT, f"{min(missing)} has been deleted"))

    async def _missing_files(self) -> set[str]:
        paths = {segment_path(segment.base_position) for segment in self._segments}
        with suppress(FileNotFoundError):
            return paths.difference(f"{LOG_DIR}/{name}" for name in await self._fs.listdir(LOG_DIR))
        return paths

    @property
    def lacks_start(self) -> bool:
        """Whether its oldest segments were deleted from outside."""
        first = self.marks.values.first_segment
        return first is not None and self.first_position > first * self.segment_bytes

    async def accept_start(self) -> None:
        """Accept the loss of those segments."""
        async with self._files.layout:
            await self._mark_start()

    async def _mark_start(self) -> None:
        first = self.first_position // self.segment_bytes
        await self.marks.put(lineage=self.lineage, segment_bytes=self.segment_bytes, first_segment=first)
        self._lineage_marked = True

    def declare_lost(self, detail: str) -> None:
        """Mark the log as needing an installation, because state that entries cannot repair is lost.

        An example is the state before the log's first entry.
        """
        damage = Damage(self.first_index, self.first_position, self.base, needs_install=True, detail=detail)
        self._set_fault(LogFault("damaged", detail, damage))

    @property
    def knows_end(self) -> bool:
        """False if recovery stopped at damage, so that the files may have entries after `last`."""
        return self.result is not LogCondition.DAMAGED

    @property
    def suspect(self) -> bool:
        """Whether an acknowledged tail may be missing. If so, the replica must not grant votes."""
        return self.marks.values.suspect

    async def note_suspect(self) -> None:
        """Record that damage was found, so acknowledged entries may be missing whatever a later recovery concludes.

        The mark is durable on return. Raises `OSError`.
        """
        await self.marks.put(suspect=True)

    async def clear_suspect(self) -> None:
        """Clear the suspect mark, once the replica has caught up with a leader that was elected without it.

        Any acknowledged entries that were truncated are restored by then.
        """
        await self.marks.put(suspect=False)
        if self.result is LogCondition.SUSPECT:
            self.result = LogCondition.CRASH

    # -- repair: overwriting damage with verified entries -------------------------------------------------------------

    async def repair(self, entries: Sequence[Entry]) -> None:
        """Overwrite damage with verified entries. `fault.damage` specifies which entries are needed.

        They must chain onto the good entry before the damage and, if one is known, onto the good entry after it.
        Otherwise nothing is written and `LogMismatch` is raised. The segments in which damage was found are then
        checked in full. Afterwards `fault` is None, or specifies the next run of missing entries.

        Raises `LogUnusable` if there is nothing to repair, or if only an installation would help.
        """
        damage = self.fault.damage if self.fault is not None else None
        if damage is None or damage.needs_install:
            raise LogUnusable(
                "the log cannot be repaired in place; install it from a peer"
                if damage is not None
                else "the log has no damage to repair"
            )
        check_repair(self, damage, entries)
        self._begin_write()
        try:
            with trio.CancelScope(shield=True):
                async with self._files.layout:
                    await overwrite(self._fs, self, entries)
                    if damage.first_index > self.last.index:  # found on opening, so the rest is not read yet
                        await self._reload()
                    for entry in entries:
                        base = entry.position - entry.position % self.segment_bytes
                        self._unchecked.setdefault(base, 0)
                    if self.fault is None or self.fault.damage is damage:
                        self.fault = await self._more_damage()
        except OSError as error:
            self._impair(error)
            raise
        finally:
            self._busy = False
        self._files.wake()

    async def replace_damage(self, entries: Sequence[Entry]) -> None:
        """Overwrite damage with entries that may differ from the lost ones. The log must then be opened again."""
        base = entries[0].position - entries[0].position % self.segment_bytes
        with trio.CancelScope(shield=True):  # waits only for the disk
            async with self._files.layout:
                await remove_side(self._fs, base)
                await overwrite(self._fs, self, entries)

    async def cut_damage(self, last: StoredEntryId) -> None:
        """Remove everything after the last good entry. The log must then be opened again."""
        with trio.CancelScope(shield=True):  # waits only for the disk
            async with self._files.layout:
                await self.marks.put(floor=last, dispatched=min(self.marks.values.dispatched, last.index), clean=None)
                await cut_after(self._fs, last.end, self.segment_bytes)

    async def _reload(self) -> None:
        """Run recovery again and adopt its result."""
        self._files.prepared = None  # `remove_unused` deletes the file
        await self._files.aclose()
        found = await recover(
            self._fs, self.marks.values, marks_lost=self.marks.lost, machine_stayed_up=self.machine_stayed_up
        )
        self.generation += 1
        self._recent.clear()
        self._cold.clear()
        self.fault = None
        await self._adopt(found)

    # -- applying the result of recovery ------------------------------------------------------------------------------

    async def _adopt(self, found: RecoveredLog) -> None:
        """Apply the result of recovery: repair headers, truncate, rewrite the tail and sync."""
        self.result, self.detail, self.tail_truncated = found.result, found.detail, found.truncate
        self.terms, self.last = found.terms, found.last
        self.hint = min(max(found.hint, self.marks.values.floor.index), found.last.index)
        self._segments[:] = found.segments
        self._note_segments()
        self.lineage = found.segments[0].header.lineage if found.segments else 0
        self.segment_bytes = found.segments[0].header.segment_bytes if found.segments else 0
        self._files.configure(self.segment_bytes)
        self._lineage_marked = self.marks.values.lineage != 0
        if found.result is LogCondition.DAMAGED:
            self.durable = self.last
            self._set_fault(LogFault("damaged", found.detail, found.damage))
            return
        if found.result is LogCondition.SUSPECT and not self.marks.values.suspect:
            await self.marks.put(suspect=True)
        await remove_unused(self._fs, found)
        for header in found.headers_to_repair:
            await rewrite_header(self._fs, header)
        if found.truncate:
            await self._truncate_file(self._segments[-1])
        if found.result is not LogCondition.NORMAL and self._segments:
            try:
                await rewrite_tail(self._fs, self._segments, self.marks.values.floor)
            except EntryDamaged as error:
                again = await recover(self._fs, self.marks.values, machine_stayed_up=self.machine_stayed_up)
                if again.last.index >= found.last.index:
                    raise OSError(errno.EIO, f"the disk returns different bytes on each read: {error}") from error
                again.truncate |= found.truncate
                await self._adopt(again)
                return
        if self.formed and (not self._lineage_marked or self.marks.values.first_segment is None):
            await self._mark_start()
        self.durable = self.last


@asynccontextmanager
async def open_commit_log(
    fs: FileSystem,
    *,
    recent_bytes: int = RECENT_BYTES,
    cold_bytes: int = COLD_BYTES,
    strip_bytes: int = STRIP_BYTES,
    clean_on_exit: bool = True,
    boot_id: str = "",
) -> AsyncIterator[CommitLog]:
    """Recover the log and keep its files open for the duration of the block.

    `result` holds the condition that recovery found. A damaged log also opens: its good prefix can be read, and it can
    be repaired. Only files of another lineage or a newer format raise `StoreRefused`. If the block exits without an
    error, the log is marked clean. `boot_id` identifies the machine's current boot, and is empty if unknown.
    """
    await fs.mkdir(LOG_DIR)
    await fs.mkdir(SIDE_DIR)
    await fs.sync_dir("")
    marks = await open_marks(fs)
    self = CommitLog(fs, marks, recent_bytes=recent_bytes, cold_bytes=cold_bytes, strip_bytes=strip_bytes)
    try:
        lost = marks.lost or (marks.fresh and any(len(name) == 20 for name in await fs.listdir(LOG_DIR)))
        self.machine_stayed_up = stayed_up = (await last_incarnation(fs, boot_id)).same_boot
        found = await recover(fs, marks.values, marks_lost=lost, machine_stayed_up=stayed_up)
        await self._adopt(found)
        if self.result not in (LogCondition.NORMAL, LogCondition.UNFORMED):
            log.warning("log recovered", extra={"result": self.result.value, "detail": self.detail})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._files.keep, self._impair)
            yield self
            nursery.cancel_scope.cancel()
        if clean_on_exit and self.fault is None and self.formed:
            with trio.CancelScope(shield=True):  # waits only for the disk
                try:
                    await self.mark_clean()
                except OSError as error:
                    log.warning("cannot mark the log as clean", extra={"detail": str(error)})
    finally:
        self._closed = True
        with trio.CancelScope(shield=True):
            await self._files.aclose()
            await marks.aclose()
