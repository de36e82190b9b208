"""Delay levels: messages wait in SCHEDULE_TOPIC_XXXX, one queue per level, and are delivered when they are due.

All messages of a level have the same delay, so each queue is delivered in order and only its head needs a timer.
Delivery writes a new message to the real topic, and logs the queue's progress *in the same entry* (op 11), so a
failover neither repeats nor skips a message. Only the ready leader delivers, until its term ends. RocketMQ's
counterpart is ScheduleMessageService with delayOffset.json, whose progress can be lost or run ahead.

`delayed` and `real_message` encode and decode delayed messages in the schedule topic.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import trio

from broker.config import BrokerConfig
from broker.deferred.quarantine import Copier, PendingCopy
from broker.hooks import Component, blocks_drain, leader_task, on_stored, retains_log
from broker.log.admission import Admission
from broker.log.requests import PutMessage, Refused
from broker.log.steady_time import STEP_MS
from broker.metadata.ops import LEVEL_7, Op, TopicPut, key_of, tid_of
from broker.metadata.row_kinds import DELAY_OFFSETS
from broker.metadata.state import GroupState
from broker.metadata.tables import Tables
from broker.metadata.topics import Topic
from broker.replication.base import EntryFate, Overloaded, WriteOutcome
from broker.replication.replicator import RaftReplicator
from broker.server.metrics import Counters
from broker.store.message_store import MessageStore
from broker.topics.copies import copy_of
from trimq.env import Clock
from trimq.message import properties
from trimq.message.names import TRANSIT_TOPIC
from trimq.message.record import Record, unpack_records
from trimq.wire.codes import ResponseCode

__all__ = [
    "DELAY_TOPIC",
    "DelayLevels",
    "DeliveryLoop",
    "addressed",
    "delayed",
    "divert",
    "real_message",
    "real_queue",
    "transit_topic",
    "undiverted",
]


log = logging.getLogger(__name__)

DELAY_TOPIC = "SCHEDULE_TOPIC_XXXX"
"""One queue per delay level; level 1 is queue 0."""

BATCH_MAX = 64
"""The maximum number of messages delivered in one entry."""
SEEN_MAX = 64
FORMING_S = 0.05
"""The polling interval until a group's first leader has created the topic. Short, so that no early message is late."""
IDLE_S = 1.0
"""The longest sleep of the loop. Due times are wall-clock times, and the wall clock may jump."""


def divert(message: PutMessage, queue: int, topic: str, place: int) -> None:
    """Redirect `message` to queue `place` of another topic.

    Its real topic and `queue` are saved in its properties. Raises `Refused` if that exceeds their size limit.
    """
    raw = properties.updated(message.properties, {b"REAL_TOPIC": message.topic, b"REAL_QID": b"%d" % queue})
    if len(raw) > properties.MAX_BYTES:
        raise Refused(
            ResponseCode.MESSAGE_ILLEGAL, f"properties of {len(raw)} bytes exceed the limit of {properties.MAX_BYTES}"
        )
    message.properties, message.topic, message.queue_id, message.response_queue = raw, topic.encode(), place, queue


def delayed(message: PutMessage, level: int, queue: int) -> None:
    """Turn `message` into one that waits at a delay level and then goes to `queue`. Raises `Refused`."""
    plain = properties.without(message.properties, *properties.DELAYS)
    message.properties = properties.append(plain, b"DELAY", b"%d" % level)
    divert(message, queue, DELAY_TOPIC, level - 1)


def real_queue(record: Record) -> int:
    """Return the queue that `divert` saved in a record."""
    queue = properties.get(record.properties, b"REAL_QID")
    return int(queue) if queue and queue.isdigit() else 0


def undiverted(record: Record, raw_properties: bytes) -> PutMessage | None:
    """Return a diverted record as a message for its real topic, with these properties, or None if it names no topic."""
    if not (topic := properties.get(record.properties, b"REAL_TOPIC")):
        return None
    message = copy_of(record)
    message.topic, message.queue_id, message.properties = topic, real_queue(record), raw_properties
    return message


def real_message(record: Record) -> PutMessage | None:
    """Return the message that a delayed record becomes in its real topic, or None if it names no real topic."""
    return undiverted(record, properties.after_delay(record.properties))


def addressed(message: PutMessage, topic: Callable[[bytes], Topic | None]) -> bool:
    """Return whether a deferred message still has a destination. If so, store it before the next `await`.

    A message whose queue has moved to another replica group is redirected to the transit topic.
    """
    info = topic(message.topic)
    if info is None:
        return False
    if info.physical(message.queue_id) is not None:
        return True
    if topic(TRANSIT_TOPIC.encode()) is None:
        return False  # it was sent to a plain topic of this name
    message.properties = properties.without(message.properties, *properties.MARKS)
    divert(message, message.queue_id % info.write_count, TRANSIT_TOPIC, 0)
    return True


def transit_topic(tables: Tables) -> list[Op]:
    """Return the op that creates the transit topic, if it is missing. Requires feature level 4."""
    if tables.topics.get(TRANSIT_TOPIC.encode()) is not None:
        return []
    return [TopicPut(tables.topics.highest + 1, TRANSIT_TOPIC, 1, 1, 4)]


class DeliveryLoop(Component, ABC):
    """Delivers the messages that wait in one topic while this replica is the ready leader.

    The subclass decides when they are due. Progress is logged in the same entry as the delivery, so after a failure,
    and in a new term, the loop resumes from the log.
    """

    topic = DELAY_TOPIC.encode()

    def __init__(self, state: GroupState, admission: Admission, copier: Copier) -> None:
        self.is_disabled = False
        """Set it before the replica leads."""
        self._state = state
        self._admission = admission
        self._copier = copier
        self._tid = 0
        self._failed = False
        self._wake = trio.Event()

    @leader_task
    async def run_term(self) -> None:
        """Deliver until cancelled."""
        self._failed = True
        while not self.is_disabled:
            topic = self._state.topics.get(self.topic)
            self._wake = trio.Event()
            pause_s = FORMING_S
            if topic is not None:
                if topic.tid != self._tid or self._failed:
                    self._tid, self._failed = topic.tid, False
                    self._begin(topic)
                try:
                    pause_s = await self._deliver_due()
                except OSError as error:
                    log.warning("cannot read delayed messages, will retry", extra={"error": str(error)})
                    self._failed, pause_s = True, IDLE_S
            with trio.move_on_after(max(0.0, min(pause_s, IDLE_S))):
                await self._wake.wait()

    @abstractmethod
    def _begin(self, topic: Topic) -> None:
        """Resume from the logged progress."""

    @abstractmethod
    async def _deliver_due(self) -> float:
        """Deliver everything that is due. Return the seconds until there may be more to do."""

    def _put(
        self, records: Sequence[Record], convert: Callable[[Record], PutMessage | None], ops: Sequence[Op]
    ) -> int | None:
        """Append the converted records and the resulting progress in one entry.

        Return the number of messages stored, or None if the log is busy. In that case, retry after awaiting `capacity`.
        """
        try:
            if creation := self._transit_for(records):
                self._admission.put_batch([], ops=creation, settled=self._settled)
            return len(self._copier.put([PendingCopy(record, convert) for record in records], ops, self._settled))
        except Overloaded:
            return None

    def _transit_for(self, records: Sequence[Record]) -> list[Op]:
        """Return the op that creates the transit topic, if it is missing and one of the records' queues has moved.

        A send with an idempotency key, which needs level 7, has not created it.
        """
        view = self._admission.view
        creation = transit_topic(view.tables)
        if not creation or view.tables.settings.feature_level < LEVEL_7:
            return []
        for record in records:
            topic = view.topic(properties.get(record.properties, b"REAL_TOPIC") or b"")
            if topic is None or not topic.renumbers:
                continue
            message = real_message(record)
            if message is not None and topic.physical(message.queue_id) is None:
                return creation
        return []

    def _log(self, ops: Sequence[Op], messages: Sequence[PutMessage] = ()) -> bool:
        """Append progress, with any messages that are not copies.

        Return False if the log is busy. In that case, retry after awaiting `capacity`.
        """
        try:
            self._admission.put_batch(messages, ops=ops, settled=self._settled)
        except Overloaded:
            return False
        return True

    def _settled(self, outcome: WriteOutcome) -> None:
        if outcome.result in (EntryFate.LOST, EntryFate.UNKNOWN):
            self._failed = True
            self._wake.set()

    def _with_topic(self, message: PutMessage | None, record: Record) -> PutMessage | None:
        """Return the message, or None if its topic was deleted while it waited."""
        view = self._admission.view
        if message is None or view.tables.topics.is_orphan(record) or not addressed(message, view.topic):
            log.warning(
                "dropped a delayed message because its topic was deleted",
                extra={"topic": message.topic.decode() if message else "", "position": record.position},
            )
            return None
        return message


@dataclass(slots=True)
class _Level:
    number: int
    delay_ms: int
    key: int
    next: int
    """The next queue offset to deliver, past any deliveries that are still in flight."""
    seen: deque[tuple[int, float]] = field(default_factory=deque)
    """While store times are ahead of the clock: the queue's end, and the Trio time at which it is due up to there."""

    def note_end(self, end: int, now_s: float) -> None:
        """Start the wait of the messages that are new, rounded up so that there are at most `SEEN_MAX` notes."""
        due_s = now_s + self.delay_ms / 1000
        if self.seen and end <= self.seen[-1][0]:
            return
        if self.seen and due_s <= self.seen[-1][1]:
            self.seen[-1] = end, self.seen[-1][1]
        else:
            self.seen.append((end, due_s + self.delay_ms / 1000 / SEEN_MAX))

    def waited(self, now_s: float) -> tuple[int, float]:
        """Return how many messages have waited for the delay since they were noted, and the seconds until more have."""
        while self.seen and self.seen[0][0] <= self.next:
            self.seen.popleft()
        count = 0
        for end, due_s in self.seen:
            if due_s > now_s:
                return count, due_s - now_s
            count = end - self.next
        return count, IDLE_S


class DelayLevels(DeliveryLoop):
    """Delivers delayed messages of one replica group while this replica is its ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        copier: Copier,
    ) -> None:
        super().__init__(state, admission, copier)
        self._config = config
        self._store = store
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._delays_ms = self._config.delay_levels_ms
        self._levels: list[_Level] = []

    @on_stored
    def touched(self, touched: Mapping[int, int]) -> None:
        """Wake the loop if one of the queues that received messages belongs to the delay topic."""
        if self._tid and not self._wake.is_set() and any(tid_of(key) == self._tid for key in touched):
            self._wake.set()

    def waiting(self) -> dict[int, tuple[int, int]]:
        """Return the delivered offset and the end of the queue for each level, for operators."""
        topic = self._state.topics.get(DELAY_TOPIC.encode())
        if topic is None:
            return {}
        return {
            number: (
                self._state.rows.get(DELAY_OFFSETS, number) or 0,
                self._store.queues.next_offset(key_of(topic.tid, number - 1)),
            )
            for number in range(1, topic.write_queues + 1)
        }

    @blocks_drain
    @retains_log
    async def oldest_position(self) -> int | None:
        """Return the position of the oldest undelivered message, from which every replica must retain the log."""
        topic = self._state.topics.get(DELAY_TOPIC.encode())
        positions: list[int] = []
        if topic is None:
            return None
        for number in range(1, topic.write_queues + 1):
            key, queues = key_of(topic.tid, number - 1), self._store.queues
            first = max(self._state.rows.get(DELAY_OFFSETS, number) or 0, queues.first_offset(key))
            if first < queues.next_offset(key):
                positions.append((await queues.units(key, first, 1))[0])
        return min(positions, default=None)

    def _begin(self, topic: Topic) -> None:
        # Cover every queue. Messages may wait at levels since removed from `messageDelayLevel`, and get its last delay.
        self._levels = [self._level(number, topic.tid) for number in range(1, topic.write_queues + 1)]

    def _level(self, number: int, tid: int) -> _Level:
        key = key_of(tid, number - 1)
        return _Level(
            number,
            self._delays_ms[min(number, len(self._delays_ms)) - 1],
            key,
            max(self._placed(number), self._store.queues.first_offset(key)),
        )

    def _placed(self, number: int) -> int:
        """Return a level's progress in the leader's view, so that deliveries in flight are not repeated."""
        return self._admission.view.tables.rows.get(DELAY_OFFSETS, number) or 0

    async def _deliver_due(self) -> float:
        return min([await self._deliver_level(level) for level in self._levels], default=IDLE_S)

    async def _deliver_level(self, level: _Level) -> float:
        """Deliver the due messages of one level. Return the seconds until its next message is due."""
        while level.next < (end := self._store.queues.next_offset(level.key)):
            if self._state.log_time > self._clock.wall_ms() + STEP_MS:
                level.note_end(end, trio.current_time())
            await self._replicator.capacity()
            found = await self._store.get_from_disk(level.key, level.next, BATCH_MAX, self._copier.batch_bytes, None)
            records = [record for part in found.parts for record in unpack_records(part)]
            if not records:
                level.next = max(level.next + 1, found.next_offset, self._store.queues.first_offset(level.key))
                continue
            now = self._clock.wall_ms()
            # Deliver in order, stopping at the first message that is not due yet.
            waited, left_s = level.waited(trio.current_time())
            due = records[: max(waited, _due_count(records, now - level.delay_ms))]
            if due:
                self._deliver(level, due)
            if len(due) < len(records):
                return min(left_s, (records[len(due)].store_ms + level.delay_ms - now) / 1000)
        return IDLE_S

    def _deliver(self, level: _Level, records: Sequence[Record]) -> None:
        end = records[-1].queue_offset + 1
        count = self._put(records, self._real, [DELAY_OFFSETS.put(level.number, end)])
        if count is not None:
            level.next = end
            self._counters.delayed_delivered += count

    def _real(self, record: Record) -> PutMessage | None:
        return self._with_topic(real_message(record), record)


def _due_count(records: Sequence[Record], stored_until: int) -> int:
    for count, record in enumerate(records):
        if record.store_ms > stored_until:
            return count
    return len(records)
