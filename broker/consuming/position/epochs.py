"""Tells a reader exactly whether the log has lost messages that it has read.

The log's *epoch* is the last term that began with a possible loss: a promotion, a power loss under asynchronous flush,
or a forced recovery. trimq's client sends the epoch in which it reached its offset. If the queue ended before that
offset when the next epoch began, other messages have taken those offsets, and the reader must go back.

A retry or dead letter can be lost while its original survives. So unless it is safe, the response to its
send-back has its position and a *stamp* of the log and epoch. The consumer sends both with its progress until it is.
"""

from __future__ import annotations

import sys
from itertools import pairwise
from typing import Final, TypeGuard

from broker.consuming.subscriptions.surviving_ends import SurvivingEnds
from broker.log.admission import Admission
from broker.metadata.ops import LEVEL_7, Op
from broker.metadata.row_kinds import DOUBTED_FOR, EPOCHS
from broker.metadata.tables import Tables
from broker.replication.replicator import RaftReplicator
from broker.store.message_store import MessageStore
from broker.topics.queue import Queue
from trimq.message.record import iter_records
from trimq.wire.body.holds import Stamps

__all__ = ["Epochs", "is_known"]

EPOCHS_KEPT: Final = 32


def _latest(tables: Tables) -> int:
    known = tables.rows.single(EPOCHS)
    return known[-1][0] if known else 0


def is_known(epoch: int | None) -> TypeGuard[int]:
    """Return whether a reader has said in which epoch its offset is valid."""
    return epoch is not None and epoch >= 0


class Epochs:
    def __init__(
        self, admission: Admission, replicator: RaftReplicator, store: MessageStore, ends: SurvivingEnds
    ) -> None:
        self._admission = admission
        self._replicator = replicator
        self._store = store
        self._ends = ends
        admission.leader_term.first_ops.append(self._first_ops)
        replicator.check_expired_entries(self._was_lost)

    def _first_ops(self) -> list[Op]:
        """Note a loss with which this term begins. Below level 7, only an accepted one counts, and has no epoch.

        It is new until `OwnershipCheck`, which is constructed later, has written `DOUBTED_FOR`.
        """
        tables, accepted = self._admission.view.tables, self._replicator.accepted_loss
        term = max(self._replicator.lost_tail, accepted)
        is_new_epoch = term > _latest(tables) and tables.settings.feature_level >= LEVEL_7
        if not is_new_epoch and accepted <= (tables.rows.single(DOUBTED_FOR) or 0):
            return self._ends.begin_term(None)
        starts = {each.term: each.first_position for each in self._store.log.terms.starts()}
        fork = starts.get(self._replicator.role.term, self._store.log.last.end)
        epochs = (*(tables.rows.single(EPOCHS) or ()), (term, fork, self._admission.log_time()))
        return self._ends.begin_term(fork) + ([EPOCHS.put(epochs[-EPOCHS_KEPT:])] if is_new_epoch else [])

    def _was_lost(self, term: int, end: int) -> bool:
        """Return whether a later epoch began before the end of an entry of that term."""
        return any(term < epoch and fork < end for epoch, fork, _ in self._admission.state.rows.single(EPOCHS) or ())

    @property
    def current(self) -> int:
        """The epoch of what this replica serves."""
        return _latest(self._admission.state.tables)

    async def wait_to_compare(self, epoch: int | None) -> None:
        """Wait until `current` is this leader's epoch, before a reader's is compared with it. Raises `NotLeading`.

        A reader without one does not wait. Its offset is compared with the queue's end, which new messages would raise.
        """
        if is_known(epoch) and self.current != _latest(self._admission.view.tables):
            await self._admission.settle()

    def stamp(self) -> str:
        """Return the stamp of what this leader admits now."""
        return f"{self._store.log.lineage:x}:{_latest(self._admission.view.tables)}"

    def has_lost(self, stamp: str, position: int) -> bool:
        """Return whether a copy was in a tail that this log has lost. One of a forgotten epoch may have been."""
        if not self._is_own(stamp) or stamp == self.stamp():
            return False
        known = self._admission.view.tables.rows.single(EPOCHS) or ()
        first = [(0, 0, 0)] if len(known) < EPOCHS_KEPT else []
        ends = {str(term): end for (term, _, _), (_, end, _) in pairwise([*first, *known])}
        return position >= ends.get(stamp.partition(":")[2], 0)

    def is_safe(self, stamp: str, position: int) -> bool:
        """Return whether a consumer need not mention a copy any more. Those in other logs cannot be checked here."""
        return not self._is_own(stamp) or self._replicator.proposals.is_safe(position)

    def at_risk(self, stamps: Stamps) -> Stamps:
        """Return the latest surviving copy of each epoch, unless it is safe."""
        latest = dict(sorted(each for each in stamps if not self.has_lost(*each)))
        return tuple(each for each in latest.items() if not self.is_safe(*each))

    def _is_own(self, stamp: str) -> bool:
        return stamp.startswith(f"{self._store.log.lineage:x}:")

    async def valid_end(self, epoch: int, queue: Queue) -> int | None:
        """Return the offset up to which a queue's messages are still those of that epoch, or None for another log's.

        Raises like `wait_to_compare` and `end_of`.
        """
        await self.wait_to_compare(epoch)
        if epoch > self.current:
            return None
        return sys.maxsize if epoch == self.current else await self.end_of(epoch, queue)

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
