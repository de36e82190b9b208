"""Timed messages: delivery at an arbitrary time, recall and listing.

**Delivery** is one task of the ready leader. It opens the current slot of the timing wheel (`delay_routing.py`), sleeps
until the slot's next message is due, and delivers all due messages with op 24 in the same entry. It also rolls the
messages of the far queue. A failover therefore neither repeats nor loses a message, and needs only three numbers of
state per queue. No message is early by the leader's wall clock.

`OpenSlot` works from index units alone, so a million messages that are due within the same five minutes take 20 MB, and
no record is read before it is due. Each batch of units is sorted separately and a heap merges the batches, so no single
step takes longer as the number of messages grows.

There is one subtlety. A message that is admitted but not dispatched yet is not in the slot, and the cursor must not
pass it. Before delivering up to a time T, the task therefore waits until the queue is dispatched up to the end that it
had when T was read. Anything admitted later is due after T, because `DelayRouter` never sets a due time at or before
the steady time.

**A recall** finds its message by due time if the slot is short, and otherwise by unique id in the key index, which also
finds a copy that has been rolled since. Checking that the message is still pending and adding op 25 are one step, so a
message is either delivered or recalled, and the response says which.
"""

from __future__ import annotations

import binascii
import errno
import heapq
import logging
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, repeat, takewhile
from typing import Final

import trio

from broker.accounts import PUB, SUB, TOPIC
from broker.auth.rights import READ, SEND
from broker.config import BrokerConfig
from broker.deferred.delay import IDLE_S, DeliveryLoop, real_queue
from broker.deferred.delay_routing import (
    FAR_QUEUE,
    SLOT_MS,
    SLOTS,
    TIMER_QUEUES,
    TIMER_TOPIC,
    Now,
    Wheel,
    corrected_due,
    due_of,
    real_timed,
    roll_count,
    rolled,
    slot_of,
    stored_at,
)
from broker.deferred.quarantine import Copier
from broker.hooks import Component, background_task, blocks_drain, on_stored, retains_log
from broker.log.admission import Admission
from broker.log.requests import PutMessage, Response, refusal_frame
from broker.log.steady_time import stored_shift_ms
from broker.metadata.ops import key_of, queue_of, tid_of
from broker.metadata.state import GroupState
from broker.metadata.timers import CANCELLED_MAX, QueueDone, TimerCancel, TimerDone
from broker.metadata.topics import Topic
from broker.replication.base import NotLeading, Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.metrics import Counters
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.store.errors import EntryDamaged, StoreError, TierError
from broker.store.message_store import MessageStore
from broker.store.queue_index import LOST_CODE
from broker.store.scattered_reads import ScatteredReads
from trimq.env import Clock
from trimq.errors import RecordError
from trimq.message import properties
from trimq.message.record import Record, unpack_record, unpack_records
from trimq.wire.body.timers import TimedMessage, TimerList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.transaction import (
    ListTimersHeader,
    ListTimersResponse,
    RecallHeader,
    RecallResponse,
    make_handle,
    read_handle,
)
from trimq.wire.reasons import Reason

__all__ = ["UNIT_WORDS", "OpenSlot", "TimerProcessor", "TimerService"]


log = logging.getLogger(__name__)

_OFFSET_BITS: Final = 40
_OFFSET_MASK: Final = (1 << _OFFSET_BITS) - 1
UNIT_WORDS: Final = 3

BATCH_MAX = 256
"""The maximum number of messages delivered in one entry."""
UNITS = 16_384
"""The number of index units read at a time when a slot is opened."""
OPEN_AHEAD_MS = 20_000
"""How far ahead of its time a slot is opened. Sorting a million messages takes about a second."""
DISPATCH_POLL_S = 0.002


class OpenSlot:
    """One slot in one queue of the timer topic, starting at its first unfinished message."""

    __slots__ = ("_base_ms", "_count", "_done", "_positions", "_runs", "_sizes", "first", "full", "number", "seen")

    def __init__(self, number: int, first: int, done: QueueDone) -> None:
        self.number = number
        """The slot number: the due time divided by the length of a slot."""
        self.first = first
        """The offset at which the slot starts."""
        self.seen = first
        """The units before this offset have been added."""
        self.full = False
        """Whether the queue has a message of a later revolution of the wheel, so that this slot is complete."""
        self._done = done
        self._base_ms = number * SLOT_MS
        self._runs: list[tuple[int, Iterator[int]]] = []
        """A heap of sorted runs, each as its first key and the rest. A key packs due time and offset into an integer.
        """
        self._count = 0
        self._positions, self._sizes = array("q"), array("i")

    @property
    def end_ms(self) -> int:
        return self._base_ms + SLOT_MS

    def __len__(self) -> int:
        return self._count

    def add(self, words: Sequence[int]) -> None:
        """Add the queue's index units from offset `seen` on. Each is a position, a size and a due time."""
        found: list[int] = []
        done = (self._done.due_ms, self._done.offset)
        for at in range(2, len(words), UNIT_WORDS):
            due = words[at]
            if slot_of(due) != self.number and due != LOST_CODE:
                self.full = True
                break
            if (due, self.seen) > done:
                found.append((due - self._base_ms) << _OFFSET_BITS | (self.seen - self.first))
            self._positions.append(words[at - 2])
            self._sizes.append(words[at - 1])
            self.seen += 1
        self._add_run(found)

    def skip_to(self, offset: int) -> None:
        """Skip the missing units from `seen` up to this offset."""
        self._positions.extend(repeat(0, offset - self.seen))
        self._sizes.extend(repeat(0, offset - self.seen))
        self.seen = offset

    def next_due(self) -> int | None:
        """Return the earliest due time, or None if the slot is empty."""
        return self._base_ms + (self._runs[0][0] >> _OFFSET_BITS) if self._runs else None

    def take(self, until_ms: int, count: int, size: int = 1 << 62) -> list[tuple[int, int]]:
        """Remove and return the earliest messages that are due by `until_ms`, as (due time, offset).

        Stop after `count` messages, or once their records total at least `size` bytes.
        """
        runs, taken = self._runs, list[tuple[int, int]]()
        while runs and len(taken) < count and size > 0:
            head, rest = runs[0]
            due = self._base_ms + (head >> _OFFSET_BITS)
            if due > until_ms:
                break
            if (following := next(rest, None)) is None:
                heapq.heappop(runs)
            else:
                heapq.heapreplace(runs, (following, rest))
            size -= self._sizes[head & _OFFSET_MASK]
            taken.append((due, self.first + (head & _OFFSET_MASK)))
        self._count -= len(taken)
        return taken

    def put_back(self, places: Sequence[tuple[int, int]]) -> None:
        """Put back messages that could not be delivered."""
        self._add_run([(due - self._base_ms) << _OFFSET_BITS | (offset - self.first) for due, offset in places])

    def extents(self, offsets: Iterable[int]) -> list[tuple[int, int]]:
        """Return the position and size of these records in log order, merging adjacent records of one entry."""
        found: list[tuple[int, int]] = []
        for offset in sorted(offsets):
            position, size = self._positions[offset - self.first], self._sizes[offset - self.first]
            if found and sum(found[-1]) == position:
                found[-1] = found[-1][0], found[-1][1] + size
            else:
                found.append((position, size))
        return found

    def _add_run(self, keys: list[int]) -> None:
        if keys:
            rest = iter(array("q", sorted(keys)))
            heapq.heappush(self._runs, (next(rest), rest))
            self._count += len(keys)


class TimerService(DeliveryLoop):
    """Delivers timed messages of one replica group while this replica is its ready leader."""

    topic = TIMER_TOPIC.encode()

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        wheel: Wheel,
        copier: Copier,
    ) -> None:
        super().__init__(state, admission, copier)
        self._store = store
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._wheel = wheel
        self._slots: dict[int, OpenSlot] = {}
        self._ahead: dict[int, int] = {}
        """Queue → the number of its next slot, which is not open yet."""
        self._active: set[int] = set()
        """The queues that may have pending messages. Visited in sorted order."""
        self._roll_ms = 0
        """The earliest time at which a message in the far queue must be rolled."""
        self._reads = ScatteredReads(self._store.log)

    # --- hooks and queries

    @on_stored
    def touched(self, touched: Mapping[int, int]) -> None:
        """Wake the loop if one of the queues that received messages belongs to the timer topic."""
        if self._tid:
            for key in touched:
                # A message for a slot that is not open yet does not change the time of the next delivery.
                if tid_of(key) == self._tid and not self._is_dormant(queue_of(key)):
                    self._active.add(queue_of(key))
                    self._wake.set()

    def _is_dormant(self, queue: int) -> bool:
        return queue in self._active and (queue in self._ahead or queue == FAR_QUEUE)

    def waiting(self) -> dict[int, tuple[int, int]]:
        """Return the first unfinished offset and the end of each timer queue that has pending messages."""
        topic = self._state.topics.get(TIMER_TOPIC.encode())
        if topic is None:
            return {}
        found: dict[int, tuple[int, int]] = {}
        for queue in range(min(topic.write_queues, TIMER_QUEUES)):
            key = key_of(topic.tid, queue)
            start = max(self._state.timers.done(queue).start, self._store.queues.first_offset(key))
            end = self._store.queues.next_offset(key)
            if start < end:
                found[queue] = (start, end)
        return found

    @retains_log
    async def oldest_position(self) -> int | None:
        """Return the position of the oldest pending message, from which every replica must retain the log."""
        topic = self._state.topics.get(TIMER_TOPIC.encode())
        positions = [
            (await self._store.queues.units(key_of(topic.tid, queue), start, 1))[0]
            for queue, (start, _) in self.waiting().items()
            if topic is not None
        ]
        return min(positions, default=None)

    # --- the loop

    def _begin(self, topic: Topic) -> None:
        self._slots.clear()
        self._ahead.clear()
        self._reads.clear()
        self._roll_ms = 0
        self._active = {
            queue for queue in range(TIMER_QUEUES) if self._store.queues.next_offset(key_of(topic.tid, queue))
        }

    def _now(self) -> Now:
        shift_ms = self._admission.clock_shift_ms()
        return Now(self._clock.wall_ms(), shift_ms)

    async def _deliver_due(self) -> float:
        soonest = self._now().steady_ms + int(IDLE_S * 1000)
        if FAR_QUEUE in self._active and (bounds := self._pending(FAR_QUEUE)):
            if self._now().steady_ms >= self._roll_ms:
                self._roll_ms = await self._roll(bounds.start, bounds.stop)
            soonest = min(soonest, self._roll_ms)
        slots: list[tuple[int, int]] = []
        for queue in sorted(self._active - {FAR_QUEUE}):
            if not (bounds := self._pending(queue)):
                continue
            if (number := await self._next_slot(queue, bounds.start)) is None:
                soonest = min(soonest, self._now().steady_ms + 100)
            else:
                slots.append((number, queue))
        # Only the earliest slot delivers, so that messages keep their order after an outage. The next is opened ahead.
        for rank, (number, queue) in enumerate(heapq.nsmallest(2, slots)):
            if self._failed:
                break
            if (opens_ms := number * SLOT_MS - OPEN_AHEAD_MS) > self._now().steady_ms and queue not in self._slots:
                soonest = min(soonest, opens_ms)
                break
            slot = await self._open(queue, number)
            if not rank:
                soonest = min(soonest, await self._serve(queue, slot))
        return (soonest - self._now().steady_ms) / 1000

    def _pending(self, queue: int) -> range:
        """Return a queue's pending offsets, without deliveries in flight. If there are none, it stops being active."""
        key, queues = key_of(self._tid, queue), self._store.queues
        done = self._admission.view.tables.timers.done(queue)
        pending = range(max(done.start, queues.first_offset(key)), queues.next_offset(key))
        if not pending:
            self._active.discard(queue)
        return pending

    # --- one slot

    async def _next_slot(self, queue: int, start: int) -> int | None:
        """Return the number of a queue's earliest slot, or None if its index cannot be read yet."""
        if queue in self._slots:
            return self._slots[queue].number
        if queue not in self._ahead and (units := await self._units(queue, start, 1)):
            if units[2] == LOST_CODE:
                units = await self._units(queue, start, UNITS)
            self._ahead[queue] = slot_of(next((due for due in units[2::UNIT_WORDS] if due != LOST_CODE), 0))
        return self._ahead.get(queue)

    async def _open(self, queue: int, number: int) -> OpenSlot:
        if queue not in self._slots:
            done = self._admission.view.tables.timers.done(queue)
            self._slots[queue] = OpenSlot(number, self._pending(queue).start, done)
            del self._ahead[queue]
        await self._fill(queue, self._slots[queue])
        return self._slots[queue]

    async def _serve(self, queue: int, slot: OpenSlot) -> int:
        """Deliver one slot's due messages. Return the steady time at which to check it again."""
        while True:
            until = self._now().steady_ms
            due = slot.next_due()
            ended = due is None and until >= slot.end_ms
            if not ended and (due is None or due > until):
                return slot.end_ms if due is None else due
            await self._catch_up(queue, slot)
            if slot.next_due() is None and until >= slot.end_ms:
                self._finish(queue, slot)
                return until
            if not await self._deliver(queue, slot, until):
                return until

    async def _catch_up(self, queue: int, slot: OpenSlot) -> None:
        """Wait until everything admitted so far is dispatched, so that the slot is complete."""
        self._admission.steady_time()
        key = key_of(self._tid, queue)
        end = self._admission.view.next_offset(key)
        while self._store.queues.next_offset(key) < end:  # noqa: ASYNC110  (a few milliseconds, and only under load)
            await trio.sleep(DISPATCH_POLL_S)
        await self._fill(queue, slot)

    async def _fill(self, queue: int, slot: OpenSlot) -> None:
        key = key_of(self._tid, queue)
        while not slot.full and slot.seen < self._store.queues.next_offset(key):
            units = await self._units(queue, slot.seen, UNITS)
            if not units:
                # Pending messages are never deleted, so this missing range was never dispatched on this replica.
                slot.skip_to(max(slot.seen + 1, self._store.queues.first_offset(key)))
                continue
            slot.add(units)
            await trio.lowlevel.checkpoint()

    async def _units(self, queue: int, offset: int, count: int) -> Sequence[int]:
        try:
            return await self._store.queues.units(key_of(self._tid, queue), offset, count)
        except LookupError:
            return ()

    async def _deliver(self, queue: int, slot: OpenSlot, until: int) -> bool:
        """Deliver the next batch. Return False if the log is busy."""
        await self._replicator.capacity()
        places = slot.take(until, BATCH_MAX, self._copier.batch_bytes)
        records = await self._read(queue, slot, [offset for _, offset in places])
        cancelled = self._admission.view.tables.timers.cancelled
        skipped = [offset for _, offset in places if (queue, offset) in cancelled]
        waiting = [record for record in records if not skipped or record.queue_offset not in skipped]
        due, offset = places[-1]
        # After the last message, mark everything seen as done, so that retention need not wait for the slot to end.
        done = TimerDone(queue, slot.first if len(slot) else slot.seen, due, offset, tuple(skipped))
        count = self._put(waiting, partial(self._next_step, self._now()), [done])
        if count is None:
            slot.put_back(places)
            return False
        self._counters.timers_delivered += count
        dues, shift_ms = {offset: due for due, offset in places}, self._admission.clock_shift_ms()
        self._counters.latencies.delays.add_all(
            [max(0, dues[it.queue_offset] - shift_ms - it.born_ms) / 1000 for it in waiting]
        )
        return True

    async def _read(self, queue: int, slot: OpenSlot, offsets: Sequence[int]) -> list[Record]:
        """Return the records at these offsets, in the given order. Raises `OSError`."""
        found: dict[int, Record] = {}
        for position, size in slot.extents(offsets):
            try:
                data = await self._reads.read(position, size)
            except LookupError:
                log.error("cannot read a timed message", extra={"queue": queue, "position": position})
            except EntryDamaged as error:
                raise OSError(errno.EIO, str(error)) from error
            else:
                found |= {record.queue_offset: record for record in unpack_records(data)}
        return [found[offset] for offset in offsets if offset in found]

    def _finish(self, queue: int, slot: OpenSlot) -> None:
        """Close a slot whose time has passed and whose messages are all delivered."""
        start = self._admission.view.tables.timers.done(queue).start
        if start >= slot.seen or self._log([TimerDone(queue, slot.seen, 0, 0)]):
            del self._slots[queue]
            self._reads.clear()

    # --- the far queue

    async def _roll(self, start: int, end: int) -> int:
        """Roll the messages that have spent `roll_ms` in the far queue. Return when to check again."""
        key = key_of(self._tid, FAR_QUEUE)
        while start < end:
            await self._replicator.capacity()
            found = await self._store.get_from_disk(key, start, BATCH_MAX, self._copier.batch_bytes, None)
            records = [record for part in found.parts for record in unpack_records(part)]
            if not records:
                if found.next_offset > start:  # they were lost to damage
                    self._log([TimerDone(FAR_QUEUE, found.next_offset, 0, 0)])
                return self._now().steady_ms + 100
            now = self._now()
            aged = list(takewhile(partial(self._is_aged, now), records))
            if aged:
                cancelled = self._admission.view.tables.timers.cancelled
                skipped = [r.queue_offset for r in aged if (FAR_QUEUE, r.queue_offset) in cancelled]
                waiting = [record for record in aged if record.queue_offset not in skipped]
                start = aged[-1].queue_offset + 1
                count = self._put(
                    waiting, partial(self._from_far, now), [TimerDone(FAR_QUEUE, start, 0, 0, tuple(skipped))]
                )
                if count is None:
                    return now.steady_ms
                self._counters.timers_rolled += count
                if any(corrected_due(record, now) <= now.steady_ms for record in waiting):
                    await self._admission.settle()  # so that no later slot is served before theirs
            if len(aged) < len(records):
                return stored_at(records[len(aged)]).steady_ms + self._wheel.roll_ms
        return self._now().steady_ms + int(IDLE_S * 1000)

    def _is_aged(self, now: Now, record: Record) -> bool:
        return stored_at(record).steady_ms + self._wheel.roll_ms <= now.steady_ms

    def _from_far(self, now: Now, record: Record) -> PutMessage | None:
        """Like `_next_step`, but a message that became due during an outage takes its place among the others."""
        due, tables = corrected_due(record, now), self._admission.view.tables
        cursor = tables.timers.done(self._wheel.queue_for(due, now.steady_ms))
        is_open = self._wheel.is_newest_in_queue(due, self._admission.steady_time()) and cursor.due_ms <= due
        if is_open and not tables.topics.is_orphan(record):
            return rolled(record, now, self._wheel)
        return self._next_step(now, record)

    def _next_step(self, now: Now, record: Record) -> PutMessage | None:
        """Return the message for its real topic if it is due, or else its copy for another place in the wheel."""
        # Roll only if it is due after the steady time, so that no cursor has reached it. The error is at most the clock
        # skew.
        due = corrected_due(record, now) <= self._admission.steady_time()
        if due or self._admission.view.tables.topics.is_orphan(record):  # a copy would belong to a recreated topic
            return self._with_topic(real_timed(record, now), record)
        return rolled(record, now, self._wheel)


LIST_MAX = 1_000
SCAN_MAX = 20_000
"""The maximum number of records read for one page, however few of them match."""
READ_COUNT = 256
READ_BYTES = 1 << 20
CANDIDATES_MAX = 1_024
SHORT_SLOT = 2_048
SAME_DUE_MAX = 16
"""Up to these numbers of index units and records, searching a slot is cheaper than searching the key index."""
CANCELS_MAX = 256
"""The maximum number of cancelling sends that wait for their lookup."""
FOREVER_MS = 1 << 62


class TimerProcessor(Component):
    """Recalls and lists the timed messages of one replica group. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        access: Access,
        timer: TimerService,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._access = access
        self._timer = timer
        self._cancels_in, self._cancels_out = trio.open_memory_channel[tuple[str, str, Response]](CANCELS_MAX)

    # --- recall

    @route(RequestCode.RECALL_MESSAGE, pool="client", right=SEND)
    async def recall(self, request: Request) -> bytes | None:
        """Recall a pending timed message. The admission sends the response. Raises `Refused`."""
        header = RecallHeader.from_ext(request.ext)
        if not self._config.recall:
            raise Refused(ResponseCode.NO_PERMISSION, "recalling messages is disabled (recallMessageEnable)")
        try:
            topic, broker_name, due, unique = read_handle(header.recall_handle)
        except (ValueError, binascii.Error) as error:
            raise Refused(
                ResponseCode.ILLEGAL_OPERATION,
                f"invalid recall handle ({error}): pass it exactly as the send returned it",
            ) from None
        if topic != header.topic or broker_name != self._config.broker_name:
            raise Refused(
                ResponseCode.ILLEGAL_OPERATION,
                f"the recall handle is for topic {topic} on {broker_name}, not for {header.topic} on this broker",
            )
        await self._admission.settle()  # so that a message that was just acknowledged is in the index
        for _ in range(2):  # it may be in the middle of being rolled
            if (record := await self._find(topic, unique, due)) is not None:
                if (record.queue_id, record.queue_offset) in self._admission.view.tables.timers.cancelled:
                    await self._admission.settle()  # a repeated request: the first may still be in flight
                    text = f"message {unique} is not pending: it was already recalled"
                    raise Refused(ResponseCode.ILLEGAL_OPERATION, text, Reason.ALREADY_RECALLED.ext)
                self._cancel(request, record, unique)
                return None
            await self._admission.settle()
        raise Refused(
            ResponseCode.ILLEGAL_OPERATION,
            f"message {unique} is not pending: it was delivered or recalled, or was never stored on this broker",
        )

    async def _find(self, topic: str, unique: str, due_ms: int) -> Record | None:
        """Return the pending or recalled message with this id and due time, or else another pending one with this id.

        The searches run from cheapest to most expensive: a short slot, the newest hit in the key index, then all its
        hits. A long slot is scanned only if the key index is unreadable or has more hits than it returns.
        """
        if sum(end - start for _, start, end in self._queues_of(due_ms)) <= SHORT_SLOT:
            positions = await self._due_at(due_ms)
            if len(positions) <= SAME_DUE_MAX and (record := await self._waiting(positions, topic, unique, due_ms)):
                return record
        try:
            if record := await self._waiting(await self._positions_by_key(unique, 1), topic, unique, due_ms):
                return record
            positions = await self._positions_by_key(unique)
        except OSError:
            if record := await self._waiting(await self._due_at(due_ms), topic, unique, due_ms):
                return record
            raise
        exact = positions if len(positions) < CANDIDATES_MAX else await self._due_at(due_ms)
        if record := await self._waiting(exact, topic, unique, due_ms):
            return record
        # A roll may change the due time, and the handle of a deduplicated send has that of the retry.
        born = {each.born_ms for each in await self._with_id(exact, topic, unique) if due_of(each) == due_ms}
        others = await self._with_id(positions, topic, unique)
        return self._first_pending(each for each in others if not born or (roll_count(each) and each.born_ms in born))

    def _cancel(self, request: Request, record: Record, unique: str) -> None:
        if len(self._state.timers.cancelled) >= CANCELLED_MAX:
            raise Refused(
                ResponseCode.SYSTEM_BUSY,
                f"too many recalled messages have not reached their due time (limit {CANCELLED_MAX}): try again later",
            )
        response = request.later(request.success(RecallResponse(msg_id=unique).to_ext()))
        self._admission.put_batch([], response, ops=[TimerCancel(record.queue_id, record.queue_offset)])
        self._counters.timers_recalled += 1

    def _queues_of(self, due_ms: int) -> list[tuple[int, int, int]]:
        """Return the key, first pending offset and end of each queue that may hold a message with this due time."""
        info, queues = self._state.topics.get(TIMER_TOPIC.encode()), self._store.queues
        if info is None or due_ms <= 0:
            return []
        keys = {queue: key_of(info.tid, queue) for queue in (1 + slot_of(due_ms) % SLOTS, FAR_QUEUE)}
        return [
            (key, max(self._state.timers.done(queue).start, queues.first_offset(key)), queues.next_offset(key))
            for queue, key in keys.items()
        ]

    async def _due_at(self, due_ms: int) -> list[int]:
        """Return the log positions of the messages with exactly this due time, in its slot or in the far queue."""
        found: list[int] = []
        for key, at, _ in self._queues_of(due_ms):
            with suppress(LookupError, StoreError, OSError):
                while words := await self._store.queues.units(key, at, UNITS):
                    dues = words[2::UNIT_WORDS]
                    at += len(dues)
                    found += compress(words[::UNIT_WORDS], map(due_ms.__eq__, dues))
                    await trio.lowlevel.checkpoint()
        return found

    async def _positions_by_key(self, unique: str, limit: int = CANDIDATES_MAX) -> list[int]:
        """Return the log positions of the messages that may have this id, newest first."""
        info = self._state.topics.get(TIMER_TOPIC.encode())
        if info is None:
            return []
        return await self._store.query_key(info.tid, unique.encode(), 0, FOREVER_MS, limit)

    async def _waiting(self, positions: Sequence[int], topic: str, unique: str, due_ms: int) -> Record | None:
        """Return the pending message at these positions with this id, topic and due time, or else a recalled one."""
        found = [each for each in await self._with_id(positions, topic, unique) if due_of(each) == due_ms]
        cancelled = self._admission.view.tables.timers.cancelled
        recalled = (each for each in found if (each.queue_id, each.queue_offset) in cancelled)
        return self._first_pending(found) or next(recalled, None)

    async def _with_id(self, positions: Sequence[int], topic: str, unique: str) -> list[Record]:
        return [
            record
            for position in positions
            if (record := await self._record_at(position)) is not None
            and properties.get(record.properties, b"UNIQ_KEY") == unique.encode()
            and properties.get(record.properties, b"REAL_TOPIC") == topic.encode()
            and not self._admission.view.tables.topics.is_orphan(record)
        ]

    def _first_pending(self, records: Iterable[Record]) -> Record | None:
        timers = self._admission.view.tables.timers
        return next((each for each in records if timers.waits(each.queue_id, due_of(each), each.queue_offset)), None)

    async def _record_at(self, position: int) -> Record | None:
        """Return the timed message at an indexed position, or None if it was deleted or is not a timed message."""
        await trio.lowlevel.checkpoint()
        try:
            record = unpack_record(await self._store.read_record(position))
        except TierError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the message: {error}") from None
        except (RecordError, StoreError, OSError):
            return None
        return record if record.topic == TIMER_TOPIC.encode() else None

    # --- cancelling by send

    def cancel_by_send(self, topic: str, key: str, response: Response) -> None:
        """Queue a send with TIMER_DEL_UNIQKEY, the older way to cancel. `key` is the unique id or `topic+id`.

        `run` responds as if the send had been stored at the location of the cancelled message. Raises `Overloaded`.
        """
        try:
            self._cancels_in.send_nowait((topic, key.removeprefix(f"{topic}+"), response))
        except trio.WouldBlock:
            raise Overloaded("too many messages are being cancelled") from None

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve `cancel_by_send` requests one at a time, until cancelled."""
        task_status.started()
        async for topic, unique, response in self._cancels_out:
            try:
                await self._cancel_sent(topic, unique, response)
            except (Refused, NotLeading, Overloaded, StoreError, OSError) as error:
                refused = error if isinstance(error, Refused) else Refused(ResponseCode.SYSTEM_BUSY, str(error))
                response.send(refusal_frame(response, refused))

    async def _cancel_sent(self, topic: str, unique: str, response: Response) -> None:
        await self._admission.settle()
        record = self._first_pending(await self._with_id(await self._positions_by_key(unique), topic, unique))
        if record is None:
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL, f"TIMER_DEL_UNIQKEY: message {unique} of topic {topic} is not pending"
            )
        place = record.queue_id, record.queue_offset
        response.ok_frame = self._admission.leader_term.responses.stored(response, ((*place, record.position),))
        response.like_send = True
        self._admission.put_batch([], response, ops=[TimerCancel(*place)])
        self._counters.timers_recalled += 1

    # --- list

    @route(RequestCode.LIST_TIMERS, pool="query", right=READ)
    async def list_waiting(self, request: Request) -> bytes:
        """List the pending timed messages in pages. Even an empty page may have a next one."""
        header = ListTimersHeader.from_ext(request.ext)
        await self._replicator.barrier()
        if header.key:
            keyed: list[TimedMessage] = []
            for timed in await self._with_key(header.key):
                if self._access.sees(request, TOPIC, timed.topic, (SUB,)):
                    keyed.append(timed)
                elif self._access.sees(request, TOPIC, timed.topic, (PUB,)):  # a producer may see only the due time
                    keyed.append(TimedMessage(topic=timed.topic, queueId=timed.queueId, dueMs=timed.dueMs))
            return request.success(ListTimersResponse().to_ext(), body=TimerList(messages=keyed).to_json())
        info = self._state.topics.get(TIMER_TOPIC.encode())
        waiting = self._timer.waiting()
        first, queue, offset = self._cursor(header.after)
        limit = min(max(header.max_num, 1), LIST_MAX)
        found: list[TimedMessage] = []
        scanned, following = 0, ""
        for each in _order(first, queue):
            start, end = waiting.get(each, (0, 0))
            if each == queue:
                start = max(start, offset)
            while start < end and info is not None and not following:
                records = await self._read(key_of(info.tid, each), start)
                if not records:
                    break
                for record in records:
                    if len(found) >= limit or scanned >= SCAN_MAX:
                        following = f"{first}:{each}:{record.queue_offset}"
                        break
                    scanned += 1
                    start = record.queue_offset + 1
                    shown = self._shown(record, header.topic)
                    if shown is not None:
                        found.append(shown)
                await trio.lowlevel.checkpoint()
            if following:
                break
        total = sum(end - start for start, end in waiting.values())
        body = TimerList(
            messages=found, waiting=total if self._access.sees(request, TOPIC, "*") else len(found)
        ).to_json()
        return request.success(ListTimersResponse(next=following).to_ext(), body=body)

    @blocks_drain
    async def any_pending(self) -> int | None:
        """Return the oldest timer's position, unless all were recalled or belong to deleted topics."""
        if (info := self._state.topics.get(TIMER_TOPIC.encode())) is None:
            return None
        waiting, scanned = self._timer.waiting(), 0
        for queue, (start, end) in waiting.items():
            offset = start
            while offset < end:
                if (queue, offset) in self._state.timers.cancelled:
                    offset += 1
                    if not offset % UNITS:
                        await trio.lowlevel.checkpoint()
                    continue
                records = await self._read(key_of(info.tid, queue), offset)
                scanned += len(records)
                if not records or scanned > SCAN_MAX or any(self._is_pending(record) for record in records):
                    return await self._timer.oldest_position()
                offset = records[-1].queue_offset + 1
                await trio.lowlevel.checkpoint()
        return None if self._timer.waiting() == waiting else await self._timer.oldest_position()  # one may have rolled

    def _is_pending(self, record: Record) -> bool:
        waits = self._state.timers.waits(record.queue_id, due_of(record), record.queue_offset)
        return waits and not self._state.topics.is_orphan(record)

    async def _with_key(self, key: str) -> list[TimedMessage]:
        """Return the pending messages among the newest ones with this key or unique id."""
        found: list[TimedMessage] = []
        for position in await self._positions_by_key(key):
            record = await self._record_at(position)
            shown = None if record is None else self._shown(record, "")
            if shown is not None and key in (shown.msgId, *shown.keys.split(" ")):
                found.append(shown)
        return found

    def _now(self) -> Now:
        return Now(self._clock.wall_ms(), stored_shift_ms(self._state.tables))

    def _cursor(self, after: str) -> tuple[int, int, int]:
        """Parse a page cursor into the listing's first queue, and the queue and offset to continue at."""
        if not after:
            first = 1 + slot_of(self._now().steady_ms) % SLOTS
            return first, first, 0
        parts = after.split(":")
        if len(parts) != 3 or not all(part.isdigit() and len(part) < 19 for part in parts) or int(parts[0]) > SLOTS:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"invalid cursor after={after[:40]!r}: use `next` from the previous response",
            )
        return int(parts[0]), int(parts[1]), int(parts[2])

    async def _read(self, key: int, offset: int) -> list[Record]:
        found = await self._store.get_from_disk(key, offset, READ_COUNT, READ_BYTES, None)
        return [record for part in found.parts for record in unpack_records(part)]

    def _shown(self, record: Record, topic: str) -> TimedMessage | None:
        if not self._is_pending(record):
            return None
        found = properties.parse(record.properties)
        real, unique = found.get("REAL_TOPIC", ""), found.get("UNIQ_KEY", "")
        if topic and real != topic:
            return None
        due, now = due_of(record), self._now()
        return TimedMessage(
            topic=real,
            queueId=real_queue(record),
            dueMs=corrected_due(record, now) - now.shift_ms,
            msgId=unique,
            keys=found.get("KEYS", ""),
            tag=found.get("TAGS", ""),
            bornMs=record.born_ms,
            bodyBytes=len(record.body),
            rolled=roll_count(record),
            recallHandle=make_handle(real, self._config.broker_name, due, unique) if unique else "",
            position=record.position,
        )


def _order(first: int, at: int) -> Iterator[int]:
    """Return the queues from `at` on, in listing order: once around the wheel from `first`, then the far queue."""
    walk = [1 + (first - 1 + step) % SLOTS for step in range(SLOTS)] + [FAR_QUEUE]
    return iter(walk[walk.index(at) :] if at in walk else ())
