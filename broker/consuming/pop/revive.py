"""Revival: a popped message whose lease has expired is copied to its retry topic, or becomes a dead letter.

`broker.topics.delivery` decides which. The copy and the end of the original's lease (op 33) are one entry, so a message
is always in exactly one place, even across a failover. Only the ready leader revives. It keeps a heap with one timer
per pop. Stale timers, whose messages were all acknowledged, are dropped when they are due, or all at once when there
are too many.

An ordered batch has a timer too. Its messages are not copied but redelivered from their queue, unless the first
unfinished one has had its last attempt and becomes a dead letter.

A message of a lite topic is not copied either. It waits again at the head of its subqueue
(`broker.consuming.lite.backlog`).

Leases expire in log time, which never goes backwards, but the timers run on the monotonic clock. If a leader's wall
clock was fast or is set back, log time stands still until the wall clock catches up, and timers in log time would keep
messages invisible for longer than requested.
"""

from __future__ import annotations

import heapq
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio
from msgspec import Struct
from msgspec.structs import replace

from broker.deferred.quarantine import Copier, PendingCopy
from broker.feature import Feature, ReplicaContext
from broker.hooks import leader_task, on_term_end
from broker.log.requests import PutMessage, Refused
from broker.metadata import lite
from broker.metadata.groups import GroupInfo
from broker.metadata.in_flight import RELEASED, OrderedBatch
from broker.metadata.ops import Op, PopDone, PopHide, PopTake, queue_of, tid_of
from broker.metadata.retry_topics import is_retry, retry_destination, subscribed_topic
from broker.replication.base import NotLeading, Overloaded
from broker.store.errors import StoreError
from broker.topics.chained import ChainedQueue
from broker.topics.copies import dead_letter, origin_topic, retry_of
from broker.topics.delivery import Dead, DeliveryEvent, Redeliver, transition
from trimq.message import names, properties
from trimq.message.pop import FIRST_POP_TIME
from trimq.message.record import Record, unpack_records
from trimq.message.retry import Failure

__all__ = ["ORDERED", "PopRevive"]

log = logging.getLogger(__name__)

BATCH_MAX = 64
"""The maximum number of messages revived in one entry."""
ADOPT_MAX = 1_024
"""The maximum number of messages in one queue that are adopted but not copied yet."""
IDLE_S = 1.0
"""The longest sleep of the loop."""
AGAIN_S = 1.0
"""The pause after a failed read or write."""
STALE_MAX = 65_536
"""The heap is rebuilt when the timers pushed since the last rebuild exceed both this and its size at that time."""
SLICE = 512
STALE_SLICE = 65_536
"""The number of timers to start or handle, and the number to free, before yielding to other tasks."""
ORDERED = -1
"""The pop time that marks the timer of an ordered batch."""
_NEVER_MS = 1 << 63
_FIRST_POP_TIME = FIRST_POP_TIME.encode()


class _LeaseTimer(Struct, frozen=True, order=True, gc=False):
    """The timer of one lease. Not tracked by the garbage collector, so that a million of them do not slow it down."""

    due_s: float
    gid: int
    key: int
    first: int
    last: int
    pop_ms: int
    until_ms: int


@dataclass(slots=True)
class _Expired:
    """The expired messages that go into one entry."""

    messages: dict[tuple[int, int, int], tuple[_LeaseTimer, Record | None]] = field(default_factory=dict)
    """Keyed by consumer group id, queue key and offset. The record is None if retention has deleted it."""
    size: int = 0


class PopRevive(Feature):
    """The revive service of one replica."""

    def __init__(self, replica: ReplicaContext) -> None:
        super().__init__(replica)
        self._copier = Copier(replica, "pop retry")
        self.visible_again: Callable[[int, int], None] = lambda gid, key: None
        """Called with (consumer group id, queue key) when an ordered queue can deliver again."""
        self.lite_listeners: dict[int, Callable[[int, Sequence[int]], None]] = {}
        """Consumer group id → a callback for the queue key and offsets of messages that are no longer in flight."""
        self._heap: list[_LeaseTimer] = []
        self._redeliverable: set[tuple[int, int]] = set()  # membership only
        """The (gid, queue key) pairs whose ordered batch has expired and has attempts left."""
        self._since_ms = _NEVER_MS
        """The log time since which `_came_back` is complete."""
        self._came_back: set[tuple[int, int, int]] = set()
        """The (consumer group id, queue key, offset) of each message revived since `_since_ms`."""
        self._pushed = 0
        self._built_from = 0
        self._wake = trio.Event()
        self._queues.on_arrived.append(self._arrived)

    # --- timers

    def took(self, until_ms: int, gid: int, key: int, pop_ms: int, offsets: Sequence[int]) -> None:
        """Start the timer of a new lease on these ascending offsets, or of an ordered batch (`ORDERED`)."""
        if pop_ms == ORDERED:
            self._redeliverable.discard((gid, key))
        elif until_ms == lite.WAITING:
            return
        due_s = trio.current_time() + max(0, until_ms - self._admission.log_time()) / 1000
        self._push(_LeaseTimer(due_s, gid, key, offsets[0], offsets[-1], pop_ms, until_ms))

    def schedule(self, gid: int, key: int) -> None:
        """Start timers for all in-flight messages of a consumer group in one queue."""
        pop = self._admission.view.tables.pop
        if (queue := pop.queue(gid, key)) is not None:
            for pop_ms, until_ms, offsets in queue.rows():
                self.took(until_ms, gid, key, pop_ms, offsets)
        if pop.batch(gid, key) is not None:
            self.batch_changed(gid, key)

    def _arrived(self, queues: Sequence[ChainedQueue]) -> None:
        """Start timers for queues that moved here with their leases. Revivals at their former owner are unknown."""
        pop, keys = self._admission.view.tables.pop, {queue.key for queue in queues}
        sealed_ms = max((item.sealed_ms for queue in queues for item in queue.chain[:-1]), default=0)
        self._forget(max(self._since_ms, self._admission.log_time(), sealed_ms))
        for gid, key in sorted({*pop.places(), *pop.batches()}):
            if key in keys:
                self.schedule(gid, key)

    def batch_changed(self, gid: int, key: int) -> None:
        """Update an ordered batch's timer after messages were acknowledged or their invisible time changed."""
        batch = self._admission.view.tables.pop.batch(gid, key)
        if batch is None:
            self._redeliverable.discard((gid, key))
            self.visible_again(gid, key)
        else:
            self.took(batch.blocked_until, gid, key, ORDERED, batch.offsets)

    def _push(self, timer: _LeaseTimer) -> None:
        heapq.heappush(self._heap, timer)
        self._pushed += 1
        if self._heap[0] is timer:
            self._wake.set()

    def _postpone(self, timer: _LeaseTimer) -> None:
        self._push(replace(timer, due_s=trio.current_time() + AGAIN_S))

    async def _rebuild(self) -> None:
        """Rebuild the timers from the in-flight messages. A concurrent pop may get two timers, which is harmless."""
        stale, self._heap = self._heap, []
        while len(stale) > STALE_SLICE:
            del stale[-STALE_SLICE:]
            await trio.lowlevel.checkpoint()
        pop, steps = self._admission.view.tables.pop, 0
        for gid, key in sorted({*pop.places(), *pop.batches()}):
            queue = pop.queue(gid, key)
            for pop_ms, until_ms, offsets in queue.copy().rows() if queue is not None else ():
                self.took(until_ms, gid, key, pop_ms, offsets)
                if not (steps := steps + 1) % SLICE:
                    await trio.lowlevel.checkpoint()
            if pop.batch(gid, key) is not None:
                self.batch_changed(gid, key)
        self._pushed, self._built_from = 0, len(self._heap)

    # --- for pops and acknowledgements

    def is_blocked(self, gid: int, key: int) -> bool:
        """Return whether the ordered batch in this queue blocks further delivery."""
        return (gid, key) not in self._redeliverable

    def may_have_come_back(self, gid: int, key: int, offset: int, pop_ms: int) -> bool:
        """Return False if a message that was popped at `pop_ms` and is no longer in flight was certainly acknowledged.

        Log time cannot decide this, because it may stand still while leases expire on the monotonic clock.
        """
        return pop_ms <= self._since_ms or (gid, key, offset) in self._came_back

    def adopt(self, gid: int, key: int) -> None:
        """Lease and release a retry queue's unread messages, which moves them to the retry topic that the group reads.

        Handles up to `ADOPT_MAX` messages. Raises `Overloaded` or `NotLeading`.
        """
        queue = self._queues.find(key)
        first, end = queue.bounds() if queue is not None else (0, 0)
        start = max(first, self._admission.committed(gid, key) or 0)
        if (in_flight := self._admission.view.tables.pop.queue(gid, key)) is not None:
            start = max(start, in_flight.next)
        offsets = range(start, min(end, start + ADOPT_MAX - len(in_flight or ())))
        if offsets:
            now = self._admission.log_time()
            self._admission.put_ops([PopTake(gid, tid_of(key), queue_of(key), offsets.stop, RELEASED, now, offsets)])
            self.took(now, gid, key, RELEASED, offsets)

    # --- the task

    @on_term_end
    def end_term(self) -> None:
        self._heap.clear()
        self._redeliverable.clear()
        self._forget(_NEVER_MS)

    def _forget(self, since_ms: int) -> None:
        self._came_back.clear()
        self._since_ms = since_ms

    @leader_task
    async def run_term(self) -> None:
        """Revive messages until cancelled, starting with those that are in flight according to the log."""
        try:
            await self._work()
        except NotLeading:
            await trio.sleep_forever()  # the term has ended, so this task is about to be cancelled

    async def _work(self) -> None:
        self._forget(self._admission.log_time())
        await self._rebuild()
        while True:
            if self._pushed > max(STALE_MAX, self._built_from):
                await self._rebuild()
            now_s = trio.current_time()
            if self._heap and self._heap[0].due_s <= now_s:
                await self._replicator.capacity()
                await self._revive(now_s)
                continue
            self._wake = trio.Event()
            wait_s = self._heap[0].due_s - now_s if self._heap else IDLE_S
            with trio.move_on_after(min(wait_s, IDLE_S)):
                await self._wake.wait()

    async def _revive(self, now_s: float) -> None:
        """Handle as many due timers as one entry holds."""
        expired = _Expired()
        for _ in range(SLICE):
            if not self._heap or self._heap[0].due_s > now_s or self._is_full(expired):
                break
            timer = heapq.heappop(self._heap)
            try:
                await (self._expire_ordered(timer) if timer.pop_ms == ORDERED else self._collect(expired, timer))
            except (OSError, StoreError, Overloaded, Refused) as error:
                log.warning(
                    "cannot read or store popped messages for redelivery, will retry", extra={"error": str(error)}
                )
                self._postpone(timer)
        await trio.lowlevel.checkpoint()
        self._put(expired)

    def _is_full(self, expired: _Expired) -> bool:
        return len(expired.messages) >= BATCH_MAX or expired.size >= self._copier.batch_bytes

    def _leased(self, timer: _LeaseTimer, first: int, last: int) -> list[int]:
        """Return the offsets that are still under the timer's lease. There are none during or after a move."""
        queue = self._admission.view.tables.pop.queue(timer.gid, timer.key)
        offsets = [] if queue is None else queue.leased(timer.pop_ms, timer.until_ms, first, last)
        return offsets if offsets and self._is_served(timer) else []

    def _is_served(self, timer: _LeaseTimer) -> bool:
        return self._queues.find(timer.key) is not None

    async def _read(self, timer: _LeaseTimer, first: int, count: int) -> tuple[dict[int, Record], int]:
        """Return records by offset, and the offset after the range that was read."""
        queue, group = self._queues.find(timer.key), self._admission.view.tables.groups.by_id[timer.gid]
        assert queue is not None
        found = await queue.fetch_stored(group.name, first, count, self._copier.batch_bytes)
        records = {record.queue_offset: record for part in found.parts for record in unpack_records(part)}
        return records, max(found.next_offset, first + 1)

    async def _collect(self, expired: _Expired, timer: _LeaseTimer) -> None:
        """Read the first messages of an expired lease, and make the rest due again immediately."""
        offsets = self._leased(timer, timer.first, timer.last)
        if not offsets:
            return
        count = min(offsets[-1] - offsets[0] + 1, BATCH_MAX - len(expired.messages))
        records, end = await self._read(timer, offsets[0], count)
        for offset in offsets:
            if offset >= end:
                self._push(replace(timer, first=offset))
                return
            expired.messages[timer.gid, timer.key, offset] = timer, records.get(offset)
            expired.size += records[offset].size if offset in records else 0

    def _put(self, expired: _Expired) -> None:
        """Append the copies and end the original leases in one entry, skipping messages settled during the reads."""
        copies: list[PendingCopy] = []
        in_place: list[Op] = []
        done: dict[tuple[int, int], list[int]] = defaultdict(list)
        for (gid, key, offset), (timer, record) in expired.messages.items():
            if not self._leased(timer, offset, offset):
                continue
            if record is not None:
                tables = self._admission.view.tables
                group = tables.groups.by_id[gid]  # a deleted group has nothing in flight
                failures = lite.failures(tables, gid, key, offset)
                state = self._next_state(group, record, timer.pop_ms == RELEASED, failures)
                if isinstance(state, Redeliver) and lite.bound_topic(group):
                    in_place += lite.retry_in_place(gid, key, offset, state.attempts - record.reconsume_times)
                    continue
                copies.append(PendingCopy(record, partial(self._copy, group, state, timer.pop_ms), group.name))
            done[gid, key].append(offset)
        if not done and not in_place:
            return
        rows = [(gid, tid_of(key), queue_of(key), offsets) for (gid, key), offsets in done.items()]
        try:
            revived = self._copier.put(copies, [PopDone(rows), *in_place])
        except (Overloaded, Refused) as error:
            log.info("postponing the redelivery of popped messages", extra={"error": str(error)})
            for (_, _, offset), (timer, _) in expired.messages.items():
                self._postpone(replace(timer, first=offset, last=offset))
            return
        for gid, key, offset in expired.messages:
            if gid in self.lite_listeners:
                self.lite_listeners[gid](key, [offset])
        if len(self._came_back) > STALE_MAX:
            self._forget(self._admission.log_time())
        self._came_back.update((gid, key, offset) for (gid, key), offsets in done.items() for offset in offsets)
        self._counters.pop_revived += len(revived)

    def _copy(self, group: GroupInfo, state: Redeliver | Dead, pop_ms: int, record: Record) -> PutMessage | None:
        """Return the copy for the next attempt or for the dead letters, or None if its topic has been deleted."""
        topics, source = self._admission.view.tables.topics, record.topic.decode()
        origin = origin_topic(record, group.name)
        if is_retry(source) and topics.deleted_after(origin, record.position):
            return None
        adopted = source == names.retry_topic(group.name)
        subscribed = _popped_topic(record, group.name)
        if adopted and isinstance(state, Redeliver) and (is_retry(subscribed) or topics.get(origin) is None):
            state = Dead(state.attempts, Failure("pop retry: the message names no topic of this replica group"))
        if isinstance(state, Dead):
            message = dead_letter(record, group.name, origin, state, self._clock.wall_ms())
            self._counters.add("dead_letters", 1, origin.decode(errors="replace"), group.name)
        else:
            tables = self._admission.view.tables
            topic = source if is_retry(subscribed) else retry_destination(tables, group.name, subscribed, source)
            message = retry_of(record, topic, origin, state, self._clock.wall_ms())
        if pop_ms > RELEASED and properties.get(record.properties, _FIRST_POP_TIME) is None:
            message.properties = properties.annotated(message.properties, {_FIRST_POP_TIME: b"%d" % pop_ms})
        return message

    async def _expire_ordered(self, timer: _LeaseTimer) -> None:
        """Unblock the queue, after dead-lettering its first message if that has had its last attempt."""
        gid, key = timer.gid, timer.key
        batch = self._batch(timer)
        if batch is None or batch.blocked_until != timer.until_ms:
            return  # the change started another timer
        head = batch.floor
        record = (await self._read(timer, head, 1))[0].get(head)
        if self._batch(timer) != batch:
            self._push(timer)
            return
        group = self._admission.view.tables.groups.by_id[gid]
        if record is not None:
            state = self._next_state(group, record, head in batch.released, batch.counts.get(head, 0))
            if isinstance(state, Dead):
                ops: list[Op] = [PopDone([(gid, tid_of(key), queue_of(key), [head])])]
                untried = [each for each in batch.offsets if each > head and each not in batch.done]
                ops += [
                    PopHide(gid, tid_of(key), queue_of(key), each, RELEASED, timer.until_ms) for each in untried[:1]
                ]
                self._copier.put(
                    [PendingCopy(record, partial(self._copy, group, state, batch.pop_ms), group.name)], ops
                )
        if self._batch(timer) is not None:
            self._redeliverable.add((gid, key))
        self.visible_again(gid, key)

    def _batch(self, timer: _LeaseTimer) -> OrderedBatch | None:
        batch = self._admission.view.tables.pop.batch(timer.gid, timer.key)
        return batch if batch is not None and self._is_served(timer) else None

    def _next_state(self, group: GroupInfo, record: Record, released: bool, earlier: int) -> Redeliver | Dead:
        """Return the next state of a message whose lease has ended.

        `earlier` is the number of failed attempts that the record does not count. A failed message has already spent
        its backoff in flight, so it is treated as timed out.
        """
        event = DeliveryEvent.RELEASED if released else DeliveryEvent.TIMED_OUT
        policy = self._subscriptions.pop_policy(group, _popped_topic(record, group.name))
        return transition(event, record.reconsume_times + earlier + 1, policy)


def _popped_topic(record: Record, group: str) -> str:
    """Return the topic that the group popped to get this message, or a retry of it."""
    source = record.topic.decode()
    if source == names.retry_topic(group):
        return origin_topic(record, group).decode(errors="replace")
    return subscribed_topic(source, group)
