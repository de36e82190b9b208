"""Tells a reader exactly whether the log has lost messages that it has read.

The log's *epoch* is the last term that began with a possible loss: a promotion, a power loss under asynchronous flush,
or a forced recovery. trimq's client sends the epoch in which it reached its offset. If the queue ended before that
offset when the next epoch began, other messages have taken those offsets, and the reader must go back.

A retry or dead letter can be lost while its original survives. So if the slaves may lack it, the response to its
send-back has a *stamp* of the log and epoch, which the consumer sends with its progress until that is replicated.
"""

from __future__ import annotations

from typing import Final

from broker.log.admission import Admission
from broker.metadata.ops import LEVEL_7, Op
from broker.metadata.row_kinds import EPOCHS
from broker.metadata.tables import Tables
from broker.replication.replicator import RaftReplicator
from broker.store.message_store import MessageStore
from broker.topics.queue import Queue
from trimq.message.record import iter_records

__all__ = ["Epochs"]

EPOCHS_KEPT: Final = 32


def _latest(tables: Tables) -> int:
    known = tables.rows.single(EPOCHS)
    return known[-1][0] if known else 0


class Epochs:
    def __init__(self, admission: Admission, replicator: RaftReplicator, store: MessageStore) -> None:
        self._admission = admission
        self._replicator = replicator
        self._store = store
        self._last_copy = 0
        """No copy with a stamp lies after this position."""
        admission.leader_term.first_ops.append(self._first_ops)

    def _first_ops(self) -> list[Op]:
        self._last_copy = self._store.log.last.end - 1
        tables, term = self._admission.view.tables, max(self._replicator.lost_tail, self._replicator.accepted_loss)
        known = tables.rows.single(EPOCHS) or ()
        if term <= _latest(tables) or tables.settings.feature_level < LEVEL_7:
            return []
        return [EPOCHS.put((*known, (term, self._store.log.last.end, self._admission.log_time()))[-EPOCHS_KEPT:])]

    @property
    def current(self) -> int:
        """The epoch of what this replica serves."""
        return _latest(self._admission.state.tables)

    def stamp(self) -> str:
        """Return the stamp of what this leader admits now."""
        return f"{self._store.log.lineage:x}:{_latest(self._admission.view.tables)}"

    def is_past(self, stamp: str) -> bool:
        """Return whether a stamp is from an earlier epoch of this log."""
        return stamp.startswith(f"{self._store.log.lineage:x}:") and stamp != self.stamp()

    def note_copy(self, position: int) -> None:
        """Note where a retry or dead letter that may get a stamp is stored."""
        self._last_copy = position

    def copies_are_replicated(self) -> bool:
        return self._replicator.proposals.is_replicated(self._last_copy)

    async def end_of(self, epoch: int, queue: Queue) -> int:
        """Return the offset at which a past epoch's surviving messages end. Raises the errors of reading the index."""
        _, position, time_ms = min(each for each in self._admission.state.rows.single(EPOCHS) or () if each[0] > epoch)
        key, queues = queue.tail.key, self._store.queues
        physical = await queues.offset_at_position(key, position)
        if physical <= queues.first_unit(key):
            physical = await self._first_compacted_since(time_ms, key, physical)
        return queue.bounds()[1] - (queue.tail.bounds()[1] - physical)

    async def _first_compacted_since(self, time_ms: int, key: int, end: int) -> int:
        """Return the first offset from a store time on, or `end`. Compaction has changed these records' positions."""
        low, high = self._store.queues.first_offset(key), end
        while low < high:
            middle = (low + high) // 2
            found = await self._store.get_from_disk(key, middle, 1, 1, None)
            record = next((record for part in found.parts for record in iter_records(part)), None)
            if record is not None and record.store_ms < time_ms:
                low = record.queue_offset + 1
            else:
                high, end = middle, end if record is None else min(end, record.queue_offset)
        return end
