"""Compaction: the leader keeps the newest message for each key in a topic with `cleanup.policy=COMPACTION`.

A *pass* reads one queue from its start and appends the surviving messages to the log, in blocks (op 51). From then on,
every replica serves those offsets from the blocks, and retention may delete the originals (decision 0022).

A pass may be interrupted at any point, and the next leader starts again. Each block is self-contained, and blocks are
written in offset order, so a key's older values are removed before its tombstone is.

If producers were faster than compaction, any disk would fill up. For backpressure, sends to compacted topics spend
*credit*, which each poll resets and which passes earn by reading.

Keys and tombstones follow RocketMQ: the whole KEYS property is the key, its scope is one queue, and an empty body
deletes it.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Final, TypeVarTuple

import trio

from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.log.requests import Refused
from broker.metadata.ops import Compacted, queue_of, tid_of
from broker.metadata.state import GroupState
from broker.replication.base import Overloaded, ReplicatorError
from broker.replication.replicator import RaftReplicator
from broker.server.metrics import Counters
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from broker.store.queue_index import Blocks
from trimq.env import Clock
from trimq.message import properties
from trimq.message.record import RecordHead, iter_records, unpack_record
from trimq.wire.body.topic_config import CLEANUP_POLICY

__all__ = ["BLOCK_BYTES", "READ_BYTES", "READ_COUNT", "Compaction"]

log = logging.getLogger(__name__)

Ts = TypeVarTuple("Ts")

POLL_INTERVAL_S: Final = 5.0
BUSY_PAUSE_S: Final = 0.05
QUEUES_AT_ONCE: Final = 16
"""The number of queues compacted concurrently. Their messages are in the same entries, so they share disk reads."""
KEYS_MAX: Final = 250_000
"""The limit on changed keys that concurrent passes track, at about 130 bytes each. Later passes handle the rest."""
NEW_BYTES_MIN: Final = 1 << 20
"""The minimum amount of new data that triggers a pass by size alone."""
GROWTH: Final = 3
"""Blocks are rewritten when the log has grown by one segment plus this multiple of the total size of all blocks."""
BLOCK_BYTES: Final = 64 << 10
BLOCKS_IN_FLIGHT: Final = 8
READ_COUNT: Final = 512
READ_BYTES: Final = 512 << 10
GAP_MAX: Final = 64
"""The most superseded messages to read through, because that is cheaper than starting another read."""
CREDIT_BYTES: Final = 64 << 20
"""The credit after each poll. Once half of it is spent, the next poll starts early."""
READ_PER_CREDIT: Final = 4
"""The bytes that a pass must read to earn one byte of credit.

A pass reads new data at most twice, so at most half as much arrives meanwhile, and a backlog shrinks with each pass.
"""


class Compaction(Component):
    """Compacts the queues that are due, while this replica is the ready leader."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
    ) -> None:
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._capacity = 0
        """The part of `KEYS_MAX` that the running passes have not used."""
        self._credit = CREDIT_BYTES
        self._poll_now = trio.Event()

    def spend(self, size: int) -> None:
        """Spend credit for `size` bytes that are about to be stored in a compacted topic. Raises `Overloaded`."""
        if self._credit <= 0:
            self._counters.compaction_refusals += 1
            raise Overloaded("compaction cannot keep up with the writes to compacted topics")
        self._credit -= size
        if self._credit < CREDIT_BYTES // 2:
            self._poll_now.set()

    @leader_task
    async def run_term(self) -> None:
        """Compact queues until cancelled."""
        async for info in Sliced(self._state.topics.all(), 4_096):
            if info.attributes.get(CLEANUP_POLICY) != info.op.attributes.get(CLEANUP_POLICY):
                log.warning(
                    "not compacting a topic because it was created by a version without compaction",
                    extra={"topic": info.name},
                )
        while True:
            with trio.move_on_after(POLL_INTERVAL_S):
                await self._poll_now.wait()
            self._credit, self._poll_now = CREDIT_BYTES, trio.Event()
            queues = {key: blocks for key, blocks in self._state.compacted.items() if not blocks.is_kept}
            reach = self._store.log.segment_bytes + GROWTH * sum(blocks.size for blocks in queues.values())
            due = [each for each in sorted(queues.items()) if await self._tried(self._is_due, *each, reach)]
            for first in range(0, len(due), QUEUES_AT_ONCE):
                self._capacity = KEYS_MAX
                async with trio.open_nursery() as nursery:
                    for key, blocks in due[first : first + QUEUES_AT_ONCE]:
                        nursery.start_soon(self._tried, self._compact, key, blocks)

    async def _tried(self, work: Callable[[int, *Ts], Awaitable[object]], key: int, *more: *Ts) -> object:
        """Run `work` for a queue and return its result, or None if it fails. The next poll retries it."""
        try:
            return await work(key, *more)
        except Exception as error:  # one failing queue must not block the others
            expected = isinstance(error, LookupError | StoreError | OSError | ReplicatorError | Refused)
            self._counters.task_failures += not expected
            if self._replicator.is_ready and (topic := self._state.topics.by_id.get(tid_of(key))):
                place = {"topic": topic.name, "queue": queue_of(key), "error": str(error)}
                log.warning("cannot compact a queue, will retry", extra=place, exc_info=not expected)
            return None

    async def _is_due(self, key: int, blocks: Blocks, reach: int) -> bool:
        """Return whether a queue pins more than `reach` bytes of the log, has doubled, or has old changes."""
        await trio.lowlevel.checkpoint()
        store = self._store
        oldest = await store.queues.oldest_position(key)
        if oldest is not None and store.dispatched_end - oldest > reach:
            return True
        new = await store.queues.size(key, blocks.end, store.queues.next_offset(key))
        if not new:
            return False
        if new >= max(blocks.size, min(NEW_BYTES_MIN, store.log.segment_bytes // 8)):
            return True
        return self._clock.wall_ms() - await store.store_time(key, blocks.end) >= store.config.retention.reserved_ms / 2

    async def _compact(self, key: int, blocks: Blocks) -> None:
        """Run one pass. Raises `StoreError`, `OSError` and the errors of `Admission.apply`."""
        free, total = self._store.space
        if total and free < blocks.size:
            raise StoreError(
                f"compaction must rewrite {blocks.size} bytes, but only {free} are free: free up disk space"
            )
        clean = blocks.end
        newest, end = await self._newest(key, clean)
        offsets = sorted(newest.values())
        # A reader that saw a value must also see its tombstone, so a tombstone outlives the value by one pass and by
        # half the retention time.
        forget_before_ms = self._store.ages.now_ms() - self._store.config.retention.reserved_ms
        most = min(BLOCK_BYTES, self._store.log.segment_bytes // 8)
        held = bytearray()
        at = first = held_end = written = 0
        while at < end:
            data, at = await self._read(key, *((at, READ_COUNT) if at < clean else _next_run(offsets, at)))
            for head in iter_records(data):
                offset = head.queue_offset
                if offset >= end or newest.get(_identity(head), offset) != offset:
                    continue
                # Always keep the last message, so that consumers can reach the end of the queue.
                old = offset < min(clean, end - 1) and head.store_ms < forget_before_ms
                if old and not unpack_record(data, head.at, check_body=False).body:
                    continue
                if held and len(held) + head.size > most:
                    written += 1
                    await self._write(key, first, held_end, held, wait=written % BLOCKS_IN_FLIGHT == 0)
                    first, held = held_end, bytearray()
                held += data[head.at : head.at + head.size]
                held_end = offset + 1
        if held:
            await self._write(key, first, held_end, held, wait=True)
        self._counters.compactions += 1

    async def _newest(self, key: int, at: int) -> tuple[dict[bytes, int], int]:
        """Return the newest offset of each key from `at` on, and the offset at which the scan stopped."""
        newest: dict[bytes, int] = {}
        end = self._store.queues.next_offset(key)
        while at < end and (self._capacity > 0 or not newest):
            data, at = await self._read(key, at, READ_COUNT)
            known = len(newest)
            for head in iter_records(data):
                newest[_identity(head)] = head.queue_offset
            self._capacity -= len(newest) - known
        return newest, at

    async def _read(self, key: int, at: int, count: int) -> tuple[bytes, int]:
        """Read a batch of records from an offset. Return them and the next offset."""
        await trio.lowlevel.checkpoint()
        found = await self._store.get_from_disk(key, at, count, READ_BYTES, None)
        if found.next_offset <= at:
            raise StoreError(f"cannot read offset {at}")
        data = b"".join(found.parts)
        self._credit += len(data) // READ_PER_CREDIT
        return data, found.next_offset

    async def _write(self, key: int, first: int, end: int, records: bytearray, *, wait: bool) -> None:
        ops = [Compacted(tid_of(key), queue_of(key), first, end, bytes(records))]
        while True:
            try:
                if wait:
                    await self._admission.apply(ops)
                else:
                    self._admission.put_ops(ops)
            except Overloaded:
                await trio.sleep(BUSY_PAUSE_S)
            else:
                self._counters.compaction_bytes += len(records)
                return


def _next_run(offsets: list[int], at: int) -> tuple[int, int]:
    """Return the first of `offsets` at or after `at`, and how many messages to read to cover it and those nearby."""
    row = bisect_left(offsets, at)
    first = last = offsets[row]
    for offset in offsets[row + 1 : row + READ_COUNT]:
        if offset - last > GAP_MAX or offset - first >= READ_COUNT:
            break
        last = offset
    return first, last - first + 1


def _identity(head: RecordHead) -> bytes:
    """Return a 16-byte hash of a message's key.

    A message without a key, which was delayed since before its topic was created, is identified by its offset and
    replaces no other.
    """
    key = properties.get(head.properties, b"KEYS")
    return blake2b(key, digest_size=16).digest() if key else head.queue_offset.to_bytes(8, "big")
