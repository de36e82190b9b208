"""The store of one replica as the rest of the broker sees it: log, indexes, dispatch, snapshots and retention.

`open_message_store` recovers in one pass. It recovers the log, restores the newest snapshot that matches it, and
resumes dispatch from there as far as the log is known to be committed. While the block runs, the store's tasks dispatch
entries, write the marks every second, take periodic snapshots and remove old segments.

A dispatch failure (`StoreBroken`, a failed disk, an op of a newer version) is final for this replica, and is reported
through `on_failure`. What was already dispatched can still be read.

**With a tier** (`tier.py`), `move_oldest` keeps the log and the indexes within their local disk budget. Retention is
unchanged, except that a full disk deletes nothing early. Scrubbing skips moved files, because every read from the tier
is verified.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

import trio

from broker.store.age_clock import AgeClock
from broker.store.arrivals import Arrivals
from broker.store.commit_log import COLD_BYTES, RECENT_BYTES, CommitLog, LogCondition, open_commit_log
from broker.store.dispatch import EntryDispatcher, StateMachine
from broker.store.errors import (
    EntryDamaged,
    GivenUp,
    LogUnusable,
    StoreBroken,
    StoreError,
    StoreRefused,
    TierDamaged,
    TierError,
)
from broker.store.fs import FileSystem, offload
from broker.store.identity import check_identity
from broker.store.index_rebuild import REBUILD_READ_BYTES, rebuild_index, scan_range
from broker.store.install import finish_install
from broker.store.key_index import KEY_DIR, KeyIndex
from broker.store.log_files import STRIP_BYTES
from broker.store.log_reader import SegmentInfo
from broker.store.pulls import Found, NeedDisk, PropertyTest, Pulls
from broker.store.queue_index import IndexDamaged, IndexFile, IndexSegment, QueueIndex
from broker.store.retention import KEEP_SEGMENTS, RetentionConfig, SealedSegment, expired
from broker.store.scrub import SCRUB_BYTES_PER_S, scrub
from broker.store.segment import LOG_DIR, segment_path
from broker.store.snapshot import Snapshot, list_snapshots, read_snapshot, remove_old, write_snapshot
from broker.store.tier import TierConfig, TieredFiles
from trimq.env import Clock
from trimq.message.record import AHEAD_MS, Buffer, age_basis, unpack_record

__all__ = [
    "Found",
    "KeptSpace",
    "MessageStore",
    "NeedDisk",
    "StoreConfig",
    "open_message_store",
    "prepare_files",
]


log = logging.getLogger(__name__)

MARKS_EVERY_S: Final = 1.0
SNAPSHOT_EVERY_S: Final = 60.0
SNAPSHOT_EVERY_BYTES: Final = 128 * 1024 * 1024
SNAPSHOT_EVERY_ENTRIES: Final = 1_000
"""Startup replays the entries after the newest snapshot, at about a thousand per second.

Until it is done, the replica makes a poor leader. Without this limit, a process that keeps crashing before its snapshot
would have more to replay each time.
"""
SNAPSHOT_PAUSE_S: Final = 5.0
"""The minimum time between a process's first and second snapshot, if triggered only by the entry count.

The pause then doubles up to `snapshot_every_s`, so a long-running process pays for a snapshot once a minute.
"""
RETENTION_EVERY_S: Final = 10.0
TIER_EVERY_S: Final = 1.0
TIER_PAUSE_MAX_S: Final = 16.0
PROBE_EVERY_S: Final = 30.0
"""How often an idle tier is checked, and a failed cleanup repeated."""
SWEEP_EVERY_S: Final = 600.0
MOVED_INDEX_BYTES: Final = 1024 * 1024
"""A smaller index file stays on the local disk, so that it can be merged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """The sizes and intervals of one replica's store."""

    recent_bytes: int = RECENT_BYTES
    """The size of the in-memory cache of the newest entries."""
    cold_bytes: int = COLD_BYTES
    strip_bytes: int = STRIP_BYTES
    snapshot_every_s: float = SNAPSHOT_EVERY_S
    snapshot_every_bytes: int = SNAPSHOT_EVERY_BYTES
    snapshot_every_entries: int = SNAPSHOT_EVERY_ENTRIES
    retention: RetentionConfig = field(default_factory=RetentionConfig)
    cluster: str = ""
    group: str = ""
    """The cluster and replica group to which the store must belong. Not checked if both are empty."""
    scrub_bytes_per_s: int = SCRUB_BYTES_PER_S
    """The rate at which old segments are reread to detect corruption."""
    boot_id: str = ""
    """Identifies the machine's current boot. Empty if unknown."""
    tier: TierConfig | None = None


class KeptSpace(NamedTuple):
    """The size of the unfinished messages in topics that are kept until done, and who holds the most."""

    size: int = 0
    holder: str = ""


class MessageStore:
    """One replica's log, indexes, dispatch, snapshots and retention. Create it with `open_message_store`."""

    def __init__(
        self, fs: FileSystem, clock: Clock, config: StoreConfig, commit_log: CommitLog, machine: StateMachine
    ) -> None:
        self.fs = fs
        self.clock = clock
        self._arrivals = Arrivals()
        self.ages = AgeClock(clock.wall_ms, trio.current_time)
        self.config = config
        self.log = commit_log
        self.machine = machine
        self.queues = QueueIndex(fs)
        self.queues.repair = self._repair_as_os_error
        self.keys = KeyIndex(fs)
        self.tier = fs if isinstance(fs, TieredFiles) else None
        if self.tier is not None:
            self.queues.moved = self.keys.moved = self.tier.moved
            # Keep expired files until a snapshot has the new first offsets. Otherwise a restart would find them missing
            # and reread the whole log.
            self.queues.expired = []
        self._dispatcher = EntryDispatcher(commit_log, self.queues, self.keys, machine)
        self._pulls = Pulls(commit_log, self.queues)
        # Register before any dispatch, so that a deleted topic's queues are dropped. State machines without topics have
        # no such list.
        getattr(machine, "on_topic_removed", []).append(self.queues.drop_topic)
        getattr(machine, "on_trimmed", []).append(self.queues.trim)
        self.queues.compacted = getattr(machine, "compacted", {})
        self.longest_read_ms = 0
        """The duration of the slowest disk read for a consumer since startup."""
        self._snapshots: list[int] = []
        self._snapshot_end = 0
        self._grown = trio.Event()
        """Set when a snapshot covers a large amount of new data, so that retention runs early."""
        self._index_lock = trio.Lock()
        """Held while the indexes' files change: by a snapshot, by retention and by a repair."""
        self._segment_times: dict[int, int] = {}
        self._forgotten_below = 0
        """The indexes refer to nothing before this entry. After a failed `forget_removed`, it is no longer in the log.
        """
        self.pending: Callable[[], bytes] | None = None
        """Returns the consumer offsets that wait for a leader, to be stored in the marks."""
        self.accounts: Callable[[], bool] = lambda: False
        """Returns whether there are accounts, to be stored in the marks."""
        self.pins: list[int] = []
        """The oldest index that each reader (an export) still needs. Retention spares it."""
        self.waiting: list[Callable[[], Awaitable[int | None]]] = []
        """Functions that return the position of the oldest undelivered delayed, timed or half message, or None.

        Retention spares it even if the disk is full, because rejecting writes is better than losing messages.
        """
        self.oldest_unfinished: Callable[[], Awaitable[int | None]] | None = None
        """The same for the topics that are kept until done. Raises like `QueueIndex.units`."""
        self.kept = KeptSpace()
        self.expired_below = 0
        """The position below which retention would delete the log now, if no message had to be kept."""
        self.on_failure: Callable[[Exception], None] | None = None
        self.space = (0, 0)
        """The free and total bytes of the disk, as last measured."""
        self.closed_to_producers = False
        """Whether the remaining space is reserved for consumers and operators (`broker.topics.retention`)."""

    @property
    def on_reserve(self) -> bool:
        """Whether less than the reserve is free."""
        free, total = self.space
        return free < self.config.retention.reserve(total)

    # -- marks -----------------------------------------------------------------------------------------------------

    @property
    def dispatched(self) -> int:
        """Index of the newest entry whose effects can be read."""
        return self._dispatcher.index

    @property
    def dispatched_end(self) -> int:
        """The end position of that entry."""
        return self._dispatcher.end

    @property
    def failure(self) -> Exception | None:
        """The error that stopped dispatch, or None while it runs."""
        return self._dispatcher.failure

    def allow(self, index: int) -> None:
        """Mark entries up to `index` as committed, and dispatch those that are in this replica's log."""
        self._dispatcher.allow(index)

    async def wait_dispatched(self, index: int) -> None:
        """Wait until `dispatched` reaches `index`. Raises `StoreBroken` if dispatch fails first."""
        await self._dispatcher.wait(index)

    @property
    def snapshots(self) -> list[int]:
        """Indexes of the snapshots on disk, newest first."""
        return list(self._snapshots)

    # -- reads -----------------------------------------------------------------------------------------------------

    def get(
        self,
        key: int,
        offset: int,
        max_count: int,
        max_bytes: int,
        wanted: Container[int] | None,
        test: PropertyTest | None = None,
    ) -> Found | NeedDisk:
        """Read messages of a queue from memory. Return `NeedDisk` if some of the data is not in memory.

        `wanted` holds the tag codes to return, or is None for all. `test` filters by properties, and replaces `wanted`.
        """
        try:
            return self._pulls.get(key, offset, max_count, max_bytes, wanted, test)
        except LookupError:
            return NeedDisk()  # retention is removing it; the disk path waits for the new bounds

    async def get_from_disk(
        self,
        key: int,
        offset: int,
        max_count: int,
        max_bytes: int,
        wanted: Container[int] | None,
        test: PropertyTest | None = None,
    ) -> Found:
        """Like `get`, but read from disk if needed.

        Raises `OSError`. Damage is raised as EIO, after it has been reported to the replica.
        """
        begun = self.clock.wall_ms()
        if self._forgotten_below < self.log.first_index:
            with suppress(TierError):  # this reader may not need the tier
                await self.forget_removed()
        found = await self._pulls.get_from_disk(key, offset, max_count, max_bytes, wanted, test)
        self.longest_read_ms = max(self.longest_read_ms, self.clock.wall_ms() - begun)
        return found

    async def read_record(self, position: int) -> bytes:
        """Return the record that starts at a log position. Raises `StoreError` if none does, and `OSError`."""
        try:
            return await self.log.read_record(position)
        except LookupError as error:
            with suppress(LookupError):
                if kept := await self._pulls.kept_record(position):
                    return kept
            raise StoreError(str(error)) from None

    async def is_given_up(self, position: int) -> bool:
        """Return whether a record was in a damaged range that an operator has given up."""
        try:
            await self.log.read_record(position)
        except (LookupError, StoreError, OSError) as error:
            return isinstance(error, GivenUp)
        return False

    async def read_trimmed(self, key: int, offset: int) -> bytes | None:
        """Return a record below its queue's first offset, if the log still has it. Raises `StoreError` or `OSError`."""
        position = await self.queues.indexed_position(key, offset)
        if position is None or position < self.log.first_position:
            return None
        return await self.read_record(position)

    async def query_key(
        self, tid: int, key: bytes, begin_ms: int, end_ms: int, limit: int, before: int = 1 << 64
    ) -> list[int]:
        """Return positions of records that may have the key, newest first. The caller compares. Raises `OSError`."""
        return (await self.query_keys([(tid, key)], begin_ms, end_ms, limit, before))[0]

    async def query_keys(
        self, keys: Sequence[tuple[int, bytes]], begin_ms: int, end_ms: int, limit: int, before: int = 1 << 64
    ) -> list[list[int]]:
        """Like `query_key` for each pair of a topic id and a key, at a much lower cost for each."""
        try:
            return await self.keys.lookup_all(keys, begin_ms, end_ms, limit, before)
        except (IndexDamaged, TierDamaged) as error:
            await self._repair_as_os_error(error)
            return await self.keys.lookup_all(keys, begin_ms, end_ms, limit, before)

    async def _repair_as_os_error(self, error: IndexDamaged | TierDamaged) -> None:
        if isinstance(error, TierDamaged) and error.path.startswith(LOG_DIR):
            raise error
        try:
            await self._repair_index(error.path)
        except (StoreError, LookupError) as why:
            raise OSError(errno.EIO, f"{error}; cannot rebuild it now: {why}") from why

    def position_of(self, key: int, offset: int) -> int:
        """Return the log position of a queue offset if it is recent, else 0."""
        return self.queues.position_of(key, offset)

    async def store_time(self, key: int, offset: int, *, sure: bool = False, now_ms: int | None = None) -> int:
        """Return the store time in ms of the message at a queue offset, or 0 if it cannot be read.

        With `sure`, a `TierError` is raised instead of returning 0. For `now_ms`, see `age_basis`.
        """
        try:
            if key in self.queues.compacted:  # within a gap, use the next message
                found = await self._pulls.get_from_disk(key, offset, 1, 0, None)
                return self._age_basis(found.parts[0], now_ms)
            words = await self.queues.units(key, offset, 1)
            if not words:
                return 0
            try:
                return self._age_basis(await self.log.read_record(words[0]), now_ms)
            except GivenUp:  # likewise, so that times ascend with offsets
                return await self._time_of_next(key, offset, now_ms)
        except (LookupError, StoreError, OSError) as error:
            if sure and isinstance(error, TierError):
                raise
            return 0

    async def _time_of_next(self, key: int, offset: int, now_ms: int | None) -> int:
        while offset < self.queues.next_offset(key):
            found = await self._pulls.get_from_disk(key, offset, 1, 0, None)
            if found.parts:
                return self._age_basis(found.parts[0], now_ms)
            offset = max(found.next_offset, offset + 1)
        return self.clock.wall_ms()

    def _age_basis(self, record: Buffer, now_ms: int | None) -> int:
        """Like `age_basis`. If the producer's clock was ahead too, use the time at which the record was seen here."""
        found_ms = age_basis(record, now_ms)
        if now_ms is None or found_ms <= now_ms + AHEAD_MS:
            return found_ms
        return now_ms - self._arrivals.age_ms(unpack_record(record).position, trio.current_time())

    def note_arrivals(self) -> None:
        """Call this periodically while store times are in the future."""
        self._arrivals.note(self.log.last.end, trio.current_time())

    async def earliest_store_time(self, key: int, *, sure: bool = True) -> int:
        """Return the store time of a queue's oldest message, or -1 if it has none."""
        low = self.queues.first_offset(key)
        return await self.store_time(key, low, sure=sure) or -1 if low < self.queues.next_offset(key) else -1

    async def earliest_time(self) -> int:
        """Return the store time of the oldest message in the first 64 queues, or -1 if there is none."""
        times = [await self.earliest_store_time(key, sure=False) for key in list(self.queues.keys())[:64]]
        return min((time for time in times if time > 0), default=-1)

    async def offset_by_time(self, key: int, time_ms: int, *, upper: bool = False) -> int:
        """Return the first offset stored at or after `time_ms`, or the queue's end if there is none.

        With `upper`, return the last offset stored at or before `time_ms`.
        """
        low, high = self.queues.first_offset(key), self.queues.next_offset(key)
        first, end = low, high
        while low < high:
            middle = (low + high) // 2
            stored = await self.store_time(key, middle, sure=True)
            if stored < time_ms or (upper and stored <= time_ms):
                low = middle + 1
            else:
                high = middle
        if upper:
            return max(first, low - 1)
        return min(low, end)

    # -- snapshots -------------------------------------------------------------------------------------------------

    async def snapshot(self) -> None:
        """Seal the indexes and write a snapshot of the dispatched state, unless nothing has changed."""
        async with self._index_lock:
            index = self.dispatched
            at = self.log.entry_id(index)
            if at is None or not index or (self._snapshots and self._snapshots[0] >= index):
                return
            lineage = self.log.lineage
            encode = self.machine.snapshot()
            queues = self.queues.freeze(index)
            keys = self.keys.freeze(index)
            gone = len(self.queues.expired or ())
            # waits only for the disk; an interrupted sealing would be written twice
            with trio.CancelScope(shield=True):
                await self.queues.seal(queues, lineage)
                await self.keys.seal(keys, lineage)
                machine = await offload(self.fs, encode)
                if self.log.durable.index < index:
                    await self.log.sync()  # a power loss must not leave a snapshot of lost entries
                await write_snapshot(self.fs, Snapshot(lineage, at, machine, queues.keys, queues.lows, queues.ends))
                self._snapshots = await remove_old(self.fs)
            self._snapshot_end = at.end
            while gone and self.queues.expired:
                gone -= 1
                await self.fs.unlink(self.queues.expired.pop(0))

    async def recover(self) -> None:
        """Restore the newest snapshot that matches the log, or else start from its beginning.

        Call this once, before dispatch starts.
        """
        lineage = self.log.lineage
        snapshots = await list_snapshots(self.fs)
        for index in snapshots if self.log.formed else []:
            found = await read_snapshot(self.fs, index)
            if found is None:
                log.warning("snapshot is damaged; trying an older one", extra={"index": index})
                continue
            if found.lineage != lineage:
                raise StoreRefused(
                    f"meta/{index:020d} belongs to another log; remove the store, or restore its own snapshot"
                )
            if index > self.log.last.index or self.log.entry_id(index) != found.at:
                continue  # it covers a lost tail, which recovery has already classified
            # Nothing reads the machine yet, but the process's other replicas share this event loop.
            await offload(self.fs, partial(self.machine.restore, found.machine))
            await self._recover_index(found)
            self._dispatcher.start_at(index, found.at.end)
            self._snapshots = await remove_old(self.fs)
            self._snapshot_end = found.at.end
            if self.log.fault is None:
                with suppress(TierError):  # retention tries again
                    await self.forget_removed()
            break
        else:
            await self.queues.clear()
            await self.keys.clear()
            if self.log.formed and self.log.first_index > 1:
                self.log.declare_lost(
                    f"the log starts at entry {self.log.first_index}, and no snapshot covers the earlier entries"
                )
                return
        self.allow(min(self.log.hint, self.log.last.index))

    async def _recover_index(self, snapshot: Snapshot) -> None:
        """Open the sealed index files up to the snapshot, or rebuild them from the log if any is damaged or missing."""
        index, lineage = snapshot.at.index, snapshot.lineage
        try:
            await self.queues.restore(snapshot.keys, snapshot.lows, snapshot.ends, index, lineage)
            await self.keys.restore(index, lineage, first_index=self.log.first_index)
        except IndexDamaged as error:
            log.warning("index is damaged or incomplete; rebuilding it", extra={"detail": str(error)})
            try:
                given_up = await rebuild_index(
                    self.log, self.queues, self.keys, snapshot, self.machine.topic_id, self._move_indexes
                )
            except (EntryDamaged, LookupError) as damage:
                self.log.declare_lost(f"cannot rebuild the index: {damage}")
                return
            name_of = getattr(self.machine, "topic_name", str)
            for key, offsets in given_up:
                facts = {"topic": name_of(key >> 16), "queue": key & 0xFFFF, "first": offsets[0], "last": offsets[-1]}
                log.warning("messages were lost to damage", extra=facts)

    async def _repair_index(self, path: str) -> None:
        """Rebuild one damaged index file from the log."""
        async with self._index_lock:
            await self._rebuild_index_file(path)

    async def _rebuild_index_file(self, path: str) -> None:
        covered = IndexSegment.range_of(path.rpartition("/")[2])
        if covered is None:
            raise StoreBroken(f"index data is missing from {path}")
        log.warning("rebuilding an index file", extra={"path": path})
        first, last = max(covered[0], self.log.first_index), covered[1]
        found = await scan_range(self.log, first, last, self.machine.topic_id)
        if path.startswith(KEY_DIR):
            sealing = replace(found.keys, first=covered[0], last=last)
            await self.keys.replace(path, sealing, self.log.lineage)
        else:
            await self.queues.replace(path, found.runs, self.log.lineage)

    async def forget_removed(self) -> None:
        """Trim the indexes to the log's new start. If this fails, the next call retries."""
        async with self._index_lock:
            first = self.log.first_index
            if self._forgotten_below < first:
                try:
                    await self.queues.forget_below(self.log.first_position, first)
                except (IndexDamaged, TierDamaged) as error:
                    await self._rebuild_index_file(error.path)
                    await self.queues.forget_below(self.log.first_position, first)
                await self.keys.forget_below(first)
                self._forgotten_below = first

    # -- tasks -----------------------------------------------------------------------------------------------------

    async def run_dispatch(self) -> None:
        """Dispatch until cancelled. A failure is reported through `on_failure` and ends the task."""
        try:
            await self._dispatcher.run()
        except Exception as error:
            log.exception("dispatch stopped", extra={"index": self.dispatched, "error": str(error)})
            if self.on_failure is not None:
                self.on_failure(error)

    async def run_marks(self) -> None:
        """Write the marks every second, if they have changed: the dispatched index, and the floor for truncation."""
        while True:
            await trio.sleep(MARKS_EVERY_S)
            if self.log.formed and self.log.fault is None:
                try:
                    await self.write_marks()
                except OSError as error:
                    log.warning("cannot write the marks", extra={"error": str(error)})

    async def write_marks(self) -> None:
        """Write the marks. Dispatched entries are committed, so the last one that is also durable is the floor."""
        index = self.dispatched
        at = self.log.entry_id(min(index, self.log.durable.index))
        if at is None:
            return
        changes: dict[str, object] = {"dispatched": index, "floor": at, "accounts": self.accounts()}
        if self.pending is not None:
            changes["pending"] = self.pending()
        await self.log.marks.put(**changes)

    async def run_snapshots(self) -> None:
        """Take a snapshot after enough bytes or entries, or after enough time with changes."""
        since = rested = trio.current_time()
        pause = SNAPSHOT_PAUSE_S
        while True:
            await trio.sleep(MARKS_EVERY_S)
            config, grown = self.config, self.dispatched_end - self._snapshot_end
            entries = self.dispatched - (self._snapshots[0] if self._snapshots else 0)
            now = trio.current_time()
            due = (
                grown >= config.snapshot_every_bytes
                or (entries >= config.snapshot_every_entries and now >= rested)
                or (grown and now - since >= config.snapshot_every_s)
            )
            if due and self.log.fault is None:
                since = now
                await self._try(self.snapshot, "cannot write a snapshot")
                rested = trio.current_time() + pause
                pause = min(2 * pause, config.snapshot_every_s)
                if grown >= config.snapshot_every_bytes:
                    self._grown.set()

    @property
    def needs_entry(self) -> bool:
        """Whether retention waits for a second snapshot of old segments, which only another entry can bring."""
        if self._snapshots[:1] != [self.log.last.index]:
            return False
        sealed, covered = self.log.sealed_segments(), min(self._snapshots[1:], default=0)
        return len(sealed) >= KEEP_SEGMENTS and sealed[-KEEP_SEGMENTS].last_index > covered

    async def run_retention(self) -> None:
        """Periodically remove the segments that have expired or that no longer fit on the disk."""
        while True:
            with trio.move_on_after(RETENTION_EVERY_S):
                await self._grown.wait()
            self._grown = trio.Event()
            if self.log.formed and self.log.fault is None:
                await self._try(self.log.check_files, "cannot list the log's files")
            if self.log.formed and self.log.fault is None:  # that check may have set a fault
                self.ages.anchor(log_ms := getattr(self.machine, "log_time", 0))
                await self._try(self.retain, "retention failed")
                if log_ms:  # a saved time would take the anchor's place
                    await self._try(partial(self.ages.save, self.fs), "cannot save the time")

    async def retain(self, *, removable: int | None = None, any_hour: bool = False) -> int:
        """Run retention once and return the number of segments removed.

        `any_hour` is an operator's request: it ignores `deleteWhen`, and takes a leap at the start for an outage.
        """
        await self.forget_removed()  # finish what an earlier run could not
        if not (self.log.sealed_segments() and len(self._snapshots) > 1):
            await self._oldest_unfinished()  # it updates `kept`, and this run may end early
        infos = self.log.sealed_segments()
        if not infos:
            return 0
        free, total = await self.fs.space()
        if removable is None:
            if len(self._snapshots) < 2:
                await self.snapshot()
            removable = min(self._snapshots[-1] if len(self._snapshots) > 1 else 0, self.dispatched)
        removable = min([removable, *(pin - 1 for pin in self.pins)])
        unneeded = removable
        for oldest in (*self.waiting, self._oldest_unfinished, self._oldest_compacted):
            position = await oldest()
            if position is not None:
                spared = [info.base_index - 1 for info in infos if info.end_position > position]
                removable = min([removable, *spared])
        segments: list[SealedSegment] = []
        deleted, share = True, self.log.segment_bytes / total if total else 0.0
        rules, young_ms = self.config.retention, 0
        doubt_ms = self.ages.read().leapt_ms if any_hour else self.ages.doubt_ms()
        rules = replace(rules, reserved_ms=rules.reserved_ms + doubt_ms)
        if self.tier is not None:
            rules = replace(rules, disk_share_force=1.0)
        for number, info in enumerate(infos):
            deleted = deleted and info.last_index <= unneeded and not await self.queues.holds_below(info.end_position)
            newest_ms = young_ms or (0 if deleted else await self._newest_ms_at_most(infos[number:]))
            if self.tier is not None and self.clock.wall_ms() - newest_ms < rules.reserved_ms:
                young_ms = newest_ms  # it and all later segments stay, so fetch none from the tier
            segments.append(SealedSegment(info.last_index, newest_ms, share, deleted))
        count_up_to = partial(
            expired,
            segments,
            replace(rules, delete_hours=frozenset(range(24))) if any_hour else rules,
            now_ms=self.clock.wall_ms(),
            used_share=1 - free / total if total else 0.0,
        )
        wanted, count = count_up_to(removable=unneeded), count_up_to(removable=removable)
        self.expired_below = infos[wanted - 1].end_position if wanted else 0
        if count:
            await self.log.drop_first_segments(count)
            await self.forget_removed()
            log.info("segments removed", extra={"count": count, "first_index": self.log.first_index})
        return count

    async def _oldest_unfinished(self) -> int | None:
        try:
            return None if self.oldest_unfinished is None else await self.oldest_unfinished()
        except LookupError:
            return 0  # rewritten or deleted meanwhile, so leave it to the next run
        except (IndexDamaged, TierDamaged) as error:
            await self._repair_as_os_error(error)
            return 0

    async def _oldest_compacted(self) -> int | None:
        """Return the oldest position that compacted topics need.

        The blocks that replace their earlier records are durable on return.
        """
        if not self.queues.compacted:
            return None
        try:
            positions = [await self.queues.oldest_position(key) for key in list(self.queues.compacted)]
        except LookupError:
            return 0  # compacted or deleted meanwhile, so leave it to the next run
        except (IndexDamaged, TierDamaged) as error:
            await self._repair_as_os_error(error)
            return 0
        if self.log.durable.index < self.dispatched:
            await self.log.sync()
        await self.write_marks()
        return min((position for position in positions if position is not None), default=None)

    async def _newest_ms_at_most(self, segments: Sequence[SegmentInfo]) -> int:
        """Return the store time of the first segment's newest message or, if its object is faulty, a later time."""
        for each in segments:
            with suppress(TierDamaged):
                return await self._newest_ms(each.last_index)
        return self.clock.wall_ms()

    async def _newest_ms(self, last_index: int) -> int:
        """Return the store time of the newest message at or before an entry. Cached per sealed segment."""
        known = self._segment_times.get(last_index)
        if known is not None:
            return known
        found, index = 0, last_index
        while index >= self.log.first_index and not found:
            entry = await self.log.load(index)
            if entry.record_count:
                records = bytes(entry.records)
                at = 0
                while at < len(records):
                    record = unpack_record(records, at)
                    found = max(found, record.store_ms)
                    at += int.from_bytes(records[at : at + 4], "big")
            index -= 1
        self._segment_times[last_index] = found
        return found

    # -- tiering ---------------------------------------------------------------------------------------------------

    async def run_tier(self, tier: TieredFiles) -> None:
        """Move files to the tier, and delete from it what retention has removed."""
        swept, sweep_at, probe_at, pause = (0, 0), 0.0, 0.0, TIER_EVERY_S
        while True:
            await trio.sleep(pause)
            try:
                if tier.unavailable or trio.current_time() >= probe_at:
                    probe_at = trio.current_time() + PROBE_EVERY_S
                    await tier.probe()
                await tier.recheck()
                while self.log.formed and self.log.fault is None:
                    removed = self.log.first_index, len(self.queues.expired or ())
                    if removed != swept or trio.current_time() >= sweep_at:
                        swept, sweep_at = removed, trio.current_time() + PROBE_EVERY_S
                        await tier.sweep(self.log.lineage, self.log.first_index, self.log.first_position)
                        sweep_at = trio.current_time() + SWEEP_EVERY_S
                    if not await self.move_oldest(tier):
                        tier.write_errors.pop("upload", None)  # nothing is left to upload
                        break
                pause = TIER_EVERY_S
            except (OSError, StoreError, LookupError) as error:
                pause = TIER_EVERY_S if tier.unavailable else min(2 * pause, TIER_PAUSE_MAX_S)
                if not tier.unavailable:
                    log.error("tiering failed; retrying", extra={"error": str(error)})

    def local_bytes(self, tier: TieredFiles) -> int:
        """Return the disk usage of segments, side files, indexes and stubs. The newest segment counts as full."""
        segments = (len(self._local_segments(tier)) + 1) * self.log.segment_bytes
        sides = 8 * (self.log.last.index - self.log.base.index)
        return segments + sides + sum(each.size for each in self._local_indexes(tier)) + tier.stub_bytes

    def _local_segments(self, tier: TieredFiles) -> list[SegmentInfo]:
        return [each for each in self.log.sealed_segments() if segment_path(each.base_position) not in tier.moved]

    def _local_indexes(self, tier: TieredFiles) -> list[IndexFile]:
        return [each for each in (*self.queues.files(), *self.keys.files()) if each.path not in tier.moved]

    async def move_oldest(self, tier: TieredFiles) -> bool:
        """If the disk holds too much, move the oldest segment and its indexes. Return whether a segment moved."""
        free, total = await self.fs.space()
        crowded = total - free > total * self.config.retention.disk_share_max
        if not crowded and self.local_bytes(tier) <= tier.config.local_bytes:
            return False
        if (oldest := self._movable(tier)) is not None and oldest.end_position > self._snapshot_end:
            await self._try(self.snapshot, "cannot write a snapshot")  # so that startup replays nothing from the tier
        if (oldest := self._movable(tier)) is not None:
            await tier.move(segment_path(oldest.base_position), self.log.lineage, check=partial(self._check, oldest))
        await self._move_indexes()
        return oldest is not None

    def _movable(self, tier: TieredFiles) -> SegmentInfo | None:
        """Return the oldest local segment, if recovery will neither truncate nor read it."""
        for oldest in self._local_segments(tier)[:1]:
            if oldest.finished and oldest.last_index < self.log.marks.values.floor.index:
                return oldest
        return None

    async def _check(self, segment: SegmentInfo) -> None:
        """Verify a segment, so that corruption is repaired from a peer and not moved. Raises `EntryDamaged`."""
        index = segment.base_index
        while index <= segment.last_index:
            index = (await self.log.check(index, REBUILD_READ_BYTES))[-1].index + 1

    async def _move_indexes(self) -> None:
        """Move the index files that point only into moved segments."""
        if (tier := self.tier) is None:
            return
        moved = [
            each.last_index for each in self.log.sealed_segments() if segment_path(each.base_position) in tier.moved
        ]
        for each in self._local_indexes(tier):
            if (
                moved
                and each.last <= moved[-1]
                and each.size >= MOVED_INDEX_BYTES
                and each in self._local_indexes(tier)
            ):
                await tier.move(each.path, self.log.lineage, ends=each.ends)

    async def _try(self, work: Callable[[], object], phrase: str) -> None:
        try:
            await work()  # type: ignore[misc]  # any coroutine function, whatever it returns
        except (OSError, EntryDamaged, IndexDamaged, LogUnusable) as error:
            log.warning(phrase, extra={"error": repr(error)})


async def prepare_files(fs: FileSystem, config: StoreConfig) -> FileSystem:
    """Validate a store's identity, finish its installation, and return its files including those in the tier."""
    if config.cluster or config.group:
        await check_identity(fs, cluster=config.cluster, group=config.group, tiered=config.tier is not None)
    if config.tier is not None:
        fs = TieredFiles(fs, config.tier, config.cluster, config.group)
        await fs.load()
    if await finish_install(fs):
        log.warning("the log was installed from a peer")
    return fs


@asynccontextmanager
async def open_message_store(
    fs: FileSystem, clock: Clock, config: StoreConfig, machine: StateMachine
) -> AsyncIterator[MessageStore]:
    """Recover a replica's store and run its tasks for the duration of the block.

    An installation whose manifest exists is completed first. A damaged or unformed log also opens, and `log.result`
    holds its condition. If the block exits without an error, a snapshot and the clean mark are written.

    Raises `StoreRefused` (another cluster, a newer format) and `OSError`.
    """
    fs = await prepare_files(fs, config)
    async with open_commit_log(
        fs,
        recent_bytes=config.recent_bytes,
        cold_bytes=config.cold_bytes,
        strip_bytes=config.strip_bytes,
        boot_id=config.boot_id,
    ) as commit_log:
        store = MessageStore(fs, clock, config, commit_log, machine)
        await store.ages.load(fs)
        if commit_log.result is not LogCondition.DAMAGED or commit_log.formed:
            await store.recover()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store.run_dispatch)
            nursery.start_soon(store.run_marks)
            nursery.start_soon(store.run_snapshots)
            nursery.start_soon(store.run_retention)
            nursery.start_soon(
                partial(scrub, commit_log, bytes_per_s=config.scrub_bytes_per_s, moved=store.queues.moved)
            )
            if store.tier is not None:
                nursery.start_soon(store.run_tier, store.tier)
            yield store
            nursery.cancel_scope.cancel()
        if commit_log.formed and commit_log.fault is None and store.failure is None:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await store._try(store.snapshot, "cannot write a snapshot")
                await store._try(store.write_marks, "cannot write the marks")
