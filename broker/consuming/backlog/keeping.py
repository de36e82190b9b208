"""Rewrites the unfinished messages of topics that are kept until done, so that the log behind them can be deleted.

When retention wants to delete segments, the leader appends their unfinished messages to the log again, in blocks as
compaction does (op 52). They keep their offsets, so consumers notice nothing. A block is dropped once its messages are
finished. Each block is valid alone, so an interrupted pass only wastes work (decision 0033).
"""

from __future__ import annotations

import logging
from typing import Final

import trio

from broker.consuming.backlog.unfinished import Needed, Unfinished
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.ops import Kept, Trim, queue_of, tid_of
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from broker.topics.compaction import BLOCK_BYTES, READ_BYTES, READ_COUNT
from trimq.message.record import iter_records

__all__ = ["Keeping"]

log = logging.getLogger(__name__)

POLL_S: Final = 10.0


class Keeping(Component):
    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        unfinished: Unfinished,
    ) -> None:
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._unfinished = unfinished
        self._room = 0
        """The bytes that the current pass may still write."""

    @leader_task
    async def run_term(self) -> None:
        while True:
            await trio.sleep(POLL_S)
            rewritten = [key for key, blocks in self._state.compacted.items() if blocks.is_kept]
            below = self._position_to_free()
            if not (rewritten or below):
                continue
            needs = await self._unfinished.by_queue()
            async for key in Sliced(rewritten):
                self._drop_finished(key, needs.get(key))
            await self._admission.settle()
            async for key, needed in Sliced(needs.items() if below else (), 16):
                try:
                    await self._rewrite(key, needed, below)
                except (LookupError, OSError, StoreError) as error:
                    log.warning("cannot rewrite unfinished messages, will retry", extra={"error": str(error)})

    def _position_to_free(self) -> int:
        """Return the log position below which to rewrite messages now, or 0."""
        store = self._store
        start, self._room = store.log.first_position, store.space[0] // 2
        if not self._state.topics.kept or store.expired_below <= start:
            return 0
        if 2 * store.kept.size > store.dispatched_end - start:
            return 0  # most of the log is needed, so it would only be rewritten over and over
        return min(store.expired_below, start + max(self._room, store.log.segment_bytes))

    def _drop_finished(self, key: int, needed: Needed | None) -> None:
        if (blocks := self._state.compacted.get(key)) is None:
            return
        finished = blocks.rows if needed is None else blocks.rows[: blocks.row_of(needed.next_from(blocks.first))]
        if finished:
            self._admission.put_ops([Trim(tid_of(key), [(queue_of(key), finished[-1].end)])])

    async def _rewrite(self, key: int, needed: Needed, below: int) -> None:
        """Rewrite a queue's needed messages that are stored below a position, and the blocks after them."""
        index = self._store.queues
        blocks, end = self._state.compacted.get(key), await index.offset_at_position(key, below)
        if blocks is None or all(block.position >= below for block in blocks.rows):
            first = needed.next_from(index.first_unit(key))
        else:
            first = needed.next_from(blocks.first)
        most, held, at = min(BLOCK_BYTES, self._store.log.segment_bytes // 8), bytearray(), first
        while at < end:
            if self._room <= 0:
                raise StoreError("too little disk space is free")
            found = await self._store.get_from_disk(key, at, READ_COUNT, READ_BYTES, None)
            data = b"".join(found.parts)
            for head in iter_records(data):
                offset = head.queue_offset
                if offset >= end or needed.next_from(offset) != offset or self._state.topics.is_orphan(head):
                    continue
                if held and len(held) + head.size > most:
                    await self._write(key, first, offset, held)
                    first, held = offset, bytearray()
                held += data[head.at : head.at + head.size]
            at = needed.next_from(max(found.next_offset, at + 1))
            await trio.lowlevel.checkpoint()
        if first < end:
            await self._write(key, first, end, held)

    async def _write(self, key: int, first: int, end: int, records: bytearray) -> None:
        await self._replicator.capacity()
        await self._admission.apply([Kept(tid_of(key), queue_of(key), first, end, bytes(records))])
        self._room -= len(records)
