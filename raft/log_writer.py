"""A group's log writer, which performs the core's storage writes in order and reports disk faults.

Everything that is queued when the disk becomes idle goes into one write and fsync, up to `WRITE_MAX_BYTES`. This is
group commit without a timer. A batch with a hard state or a truncation starts a new write, because each of these must
be durable before what follows it.

If no earlier write is pending, the caller that queues plain entries starts their write directly, and the scheduler pass
in which the write completes reports it. The writer's task, `run`, handles only the writes that must wait for something.

The writer reports two **disk faults** to the core. With FULL the log is intact, and the same write is retried until it
succeeds. Meanwhile only the hard states of later batches are written: their file needs no new space, so a full replica
can still vote. FAILED is permanent, and this writer never writes again. `DiskWatch` reports SLOW (2 election timeouts),
HUNG (3 election timeouts), STALLED (5 s), and recovery from a fault.
"""

from __future__ import annotations

import errno
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from raft.core import RaftCore
from raft.core.messages import AppendBatch
from raft.core.types import KIND_MEMBERSHIP, EntryLike, HardState, StorageFault
from raft.env import Signal
from raft.hard_state import HardStateDamaged, HardStateFile
from raft.storage import LogStorage, StorageDamaged

__all__ = ["STALLED_S", "WRITE_MAX_BYTES", "DiskWatch", "LogWriter"]


log = logging.getLogger(__name__)

WRITE_MAX_BYTES = 8 << 20
"""Maximum size of one write and fsync. Recovery relies on this limit."""
SPACE_RETRY_S = 0.5

STALLED_S = 5.0


class LogWriter:
    """Writes queued batches, and reports the sequence numbers of the completed ones.

    `progress` is called after each write by the task and each change of `fault`, and should do little work. `landed` is
    called after every other write, directly from the event loop. `took` is called with the duration of each write of
    entries, in seconds.
    """

    def __init__(
        self,
        storage: LogStorage,
        hard: HardStateFile,
        progress: Callable[[], None],
        landed: Callable[[], None],
        took: Callable[[float], None] = lambda _: None,
    ) -> None:
        self.done_seq = 0
        """All batches up to this one are durable and visible in the storage's view."""
        self.hard_seq = 0
        """The hard states up to this batch are durable, although earlier entries may still be waiting for space."""
        self.fault: StorageFault | None = None
        """FULL, FAILED or None. Slow writes are detected with `busy_for_s`."""
        self.reason = ""
        self.sync = True
        """If False, entries count as soon as they are written, and the host syncs the log periodically."""
        self._took = took
        self._storage = storage
        self._hard = hard
        self._progress = progress
        self._landed = landed
        self._queue: deque[AppendBatch] = deque()
        self._busy_since: float | None = None
        self._begun = False
        """Whether the current write was started directly, without the task."""
        self._leaving = False
        """Whether the task has ended, or is waiting for a direct write before it ends."""
        self._wake = Signal()
        self.ended = trio.Event()
        """Set when `run` has ended, after which this writer no longer touches the disk."""

    @property
    def idle(self) -> bool:
        """Whether no write is queued or in progress."""
        return not self._queue and self._busy_since is None

    def busy_for_s(self, now: float) -> float:
        """Return how long the current write has been in progress."""
        return 0.0 if self._busy_since is None else now - self._busy_since

    def put(self, batches: Sequence[AppendBatch]) -> None:
        """Append batches to the queue."""
        self._queue.extend(batches)
        if self._busy_since is None:
            self._begin()
        elif not self._begun:
            self._wake.set()

    async def run(self) -> None:
        """Write until cancelled, or until the disk fails permanently or the log is found damaged."""
        try:
            while self.fault is not StorageFault.FAILED:
                await self._wake.wait()
                while self._queue and self._busy_since is None:
                    await trio.lowlevel.checkpoint_if_cancelled()  # saves are shielded, and more may keep coming
                    if not await self._write_next():
                        return
        finally:
            self._leaving = True
            with trio.CancelScope(shield=True):  # waits only for the disk
                while self._begun:
                    await self._wake.wait()
            self.ended.set()

    def _begin(self) -> None:
        """Start the next write directly if possible, and otherwise wake the task."""
        while self._queue:
            first = self._queue[0]
            if self.fault is not None or self._leaving or first.hard_state is not None or first.truncate_to is not None:
                self._wake.set()
                return
            _, entries, seq = self._next()
            if entries:
                plain = KIND_MEMBERSHIP not in [entry.kind for entry in entries]
                if plain and self._storage.begin_write(entries, partial(self._ended, seq), sync=self.sync):
                    self._busy_since = trio.current_time()
                    self._begun = True
                else:
                    self._queue.appendleft(replace(first, seq=seq, entries=entries))
                    self._wake.set()
                return
            self.done_seq = seq
            self._progress()

    def _ended(self, seq: int, error: OSError | None) -> None:
        self._took(self.busy_for_s(trio.current_time()))
        self._busy_since = None
        self._begun = False
        if self._leaving:
            self._wake.set()
        if error is not None:
            self._fail(error)
            self._wake.set()
            self._progress()
            return
        self.done_seq = seq
        self._begin()
        self._landed()

    def _fail(self, error: Exception) -> None:
        self.fault = StorageFault.FAILED
        self.reason = str(error)
        self._queue.clear()
        log.error("cannot write the log; no further writes will be attempted", extra={"error": str(error)})

    def _next(self) -> tuple[AppendBatch, list[EntryLike], int]:
        """Dequeue one write. Return its first batch, all its entries, and the sequence number of its last batch."""
        first = self._queue.popleft()
        entries = first.entries
        seq = first.seq
        queue = self._queue
        if not queue:
            return first, entries, seq
        entries = list(entries)
        size = sum(len(entry.data) for entry in entries)
        while queue:
            batch = queue[0]
            size += sum(len(entry.data) for entry in batch.entries)
            too_much = size > WRITE_MAX_BYTES and len(entries) > 0
            if batch.hard_state is not None or batch.truncate_to is not None or too_much:
                break
            queue.popleft()
            entries.extend(batch.entries)
            seq = batch.seq
        return first, entries, seq

    async def _write_next(self) -> bool:
        """Perform the next write. Return False if the disk failed permanently or the log is damaged."""
        first, entries, seq = self._next()
        self._busy_since = trio.current_time()
        try:
            if first.hard_state is not None and first.seq > self.hard_seq:
                await self._save(first.hard_state)
                self.hard_seq = first.seq
            if first.truncate_to is not None:
                await self._storage.truncate(first.truncate_to)
            if entries:
                await self._append(entries)
        except (OSError, HardStateDamaged) as error:
            self._fail(error)
            return False
        except StorageDamaged as error:
            # This is not a disk fault. The group stops this core and repairs the log.
            self.reason = str(error)
            self._queue.clear()
            return False
        else:
            self.done_seq = seq
            return True
        finally:
            self._busy_since = None
            self._progress()

    async def _save(self, hard: HardState) -> None:
        state = replace(self._hard.state, term=hard.term, vote=hard.vote, suspect=hard.suspect, starts=hard.starts)
        await self._hard.save(state)
        if self._storage.suspect and not hard.suspect:
            await self._storage.clear_suspect()

    async def _save_ahead(self) -> None:
        """Save later hard states while entries wait for space. This is safe because term and vote only move forward."""
        if not self._queue or self._queue[-1].seq <= self.hard_seq:
            return
        newest = self._queue[-1].seq
        waiting = [b for b in self._queue if b.hard_state is not None and b.seq > self.hard_seq]
        if waiting:
            state = waiting[-1].hard_state
            assert state is not None, "selected by this condition"
            await self._save(state)
        self.hard_seq = newest
        self._progress()

    async def _append(self, entries: Sequence[EntryLike]) -> None:
        while True:
            try:
                begun = trio.current_time()
                await self._storage.write(entries, sync=self.sync)
                self._took(trio.current_time() - begun)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                if self.fault is None:
                    self.fault, self.reason = StorageFault.FULL, str(error)
                    log.error("disk is full; nothing is acknowledged until there is space")
                    self._progress()
                deadline = trio.current_time() + SPACE_RETRY_S
                while trio.current_time() < deadline:
                    await self._save_ahead()
                    with trio.move_on_at(deadline):
                        await self._wake.wait()
            else:
                if self.fault is StorageFault.FULL:
                    self.fault, self.reason = None, ""
                    log.info("disk has free space again")
                return


class DiskWatch:
    """Reports each change of the disk's condition to one core, once. `FAILED` is never cleared."""

    def __init__(self, election_ms: int) -> None:
        self._slow_s = 2 * election_ms / 1000
        self._hung_s = 3 * election_ms / 1000
        self._reported: StorageFault | None = None

    def check(self, core: RaftCore, writer: LogWriter, now: float, now_ms: int) -> None:
        """Check the writer's fault and the duration of its current write. Called periodically."""
        fault = writer.fault
        if fault is None:
            busy = writer.busy_for_s(now)
            if busy > STALLED_S:
                fault = StorageFault.STALLED
            elif busy > self._hung_s:
                fault = StorageFault.HUNG
            elif busy > self._slow_s:
                fault = StorageFault.SLOW
        self.notify(core, fault, now_ms)

    def notify(self, core: RaftCore, fault: StorageFault | None, now_ms: int) -> None:
        """Report `fault` to the core if it has changed. None means that the disk is healthy."""
        if fault is self._reported or self._reported is StorageFault.FAILED:
            return
        self._reported = fault
        if fault is None:
            core.storage_recovered(now_ms)
        else:
            core.storage_failed(fault, now_ms)
