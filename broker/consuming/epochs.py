"""Tells a reader exactly whether the log has lost messages that it has read.

The log's *epoch* is the last term that began with a possible loss: a promotion, a power loss under asynchronous flush,
or a forced recovery. trimq's client sends the epoch in which it reached its offset. If the queue ended before that
offset when the next epoch began, other messages have taken those offsets, and the reader must go back.
"""

from __future__ import annotations

from typing import Final

from broker.log.admission import Admission
from broker.metadata.ops import LEVEL_7, Op
from broker.metadata.row_kinds import EPOCHS
from broker.replication.replicator import RaftReplicator
from broker.store.message_store import MessageStore
from broker.topics.queue import Queue

__all__ = ["Epochs"]

EPOCHS_KEPT: Final = 32


class Epochs:
    def __init__(self, admission: Admission, replicator: RaftReplicator, store: MessageStore) -> None:
        self._admission = admission
        self._replicator = replicator
        self._store = store
        admission.leader_term.first_ops.append(self._first_ops)

    def _first_ops(self) -> list[Op]:
        tables, term = self._admission.view.tables, max(self._replicator.lost_tail, self._replicator.accepted_loss)
        known = tables.rows.single(EPOCHS) or ()
        if term <= (known[-1][0] if known else 0) or tables.settings.feature_level < LEVEL_7:
            return []
        return [EPOCHS.put((*known, (term, self._store.log.last.end))[-EPOCHS_KEPT:])]

    @property
    def current(self) -> int:
        """The epoch of what this replica serves."""
        known = self._admission.state.rows.single(EPOCHS)
        return known[-1][0] if known else 0

    async def end_of(self, epoch: int, queue: Queue) -> int:
        """Return the offset at which a past epoch's surviving messages end. Raises the errors of reading the index."""
        position = min(start for term, start in self._admission.state.rows.single(EPOCHS) or () if term > epoch)
        physical = await self._store.queues.offset_at_position(queue.tail.key, position)
        return queue.bounds()[1] - (queue.tail.bounds()[1] - physical)
