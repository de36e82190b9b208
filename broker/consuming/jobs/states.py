"""The state of one copy of a job: in its topic, a retry topic, a timer or the dead letters. This does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from broker.consuming.members.other_filters import filters_of
from broker.consuming.position.redrive import closed_letters
from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.delay_routing import due_of
from broker.filter.selection import FilterCache, accepts, expiry_ms
from broker.log.requests import Refused
from broker.metadata.leases import Lease, LeaseState
from broker.metadata.ops import key_of
from broker.metadata.row_kinds import DELAY_OFFSETS
from broker.metadata.skips import Cause
from trimq.message import names, properties
from trimq.message.record import Record
from trimq.wire.body import jobs
from trimq.wire.body.holds import includes
from trimq.wire.body.jobs import JobRow, JobState
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.consuming.jobs.workers import Workers
    from broker.consuming.position.cursor import Cursor, Cursors
    from broker.metadata.tables import Tables
    from broker.store.queue_index import QueueIndex
    from broker.topics.queue import Queue
    from broker.topics.resolver import Queues
    from trimq.env import Clock

__all__ = ["DELETED_TOPIC", "NO_GROUP", "PURGED", "Copy", "Judge", "Reader", "behind", "id_of"]

NO_GROUP: Final = -1
DELETED_TOPIC: Final = -1
"""The queue key of a copy that was deleted with its topic."""
PURGED: Final = "purged"
_EXPIRED: Final = "expired"
_TOO_OLD: Final = "it has ended, and the brokers have forgotten how"
_REASONS: Final = {Cause.DELETED: PURGED, Cause.UNDELIVERED: "skipped", Cause.RESET: "skipped by a reset"}


class Reader(NamedTuple):
    """A consumer group in a topic."""

    group: str
    topic: str
    gid: int
    """`NO_GROUP` before its first consumer."""

    @classmethod
    def of(cls, tables: Tables, group: str, topic: str) -> Reader:
        gid = tables.groups.offsets_id(group)
        return cls(group, topic, NO_GROUP if gid is None else gid)

    @property
    def queued_in(self) -> tuple[str, str, str]:
        """The topics from which it gets messages."""
        return self.topic, names.retry_topic(self.group, self.topic), names.retry_topic(self.group)

    @property
    def stored_in(self) -> tuple[str, ...]:
        """The topics that can have a job's copies, beside those of timers: its dead letters, and then as above."""
        return names.dlq_topic(self.group), *reversed(self.queued_in)

    def owns(self, record: Record) -> bool:
        """Return whether a record is a message of the topic, or a copy of one for this group."""
        stored_in = record.topic.decode()
        if stored_in in (names.TIMER_TOPIC, DELAY_TOPIC):
            stored_in = (properties.get(record.properties, b"REAL_TOPIC") or b"").decode(errors="replace")
        if stored_in in self.queued_in[:2]:
            return True
        is_shared = stored_in in (names.retry_topic(self.group), names.dlq_topic(self.group))
        return is_shared and properties.read_from(record.properties) == self.topic.encode()


class Copy(NamedTuple):
    """A record, with the place under which consumers know it."""

    record: Record
    key: int
    offset: int


def id_of(record: Record) -> str:
    return (properties.get(record.properties, b"UNIQ_KEY") or b"").decode(errors="replace")


def behind(cursor: Cursor) -> dict[int, Lease]:
    """Return the messages of an ordered queue that wait out a delay only because the first does."""
    blocking = cursor.blocking()
    first = cursor.first_ordered if blocking else None
    return {offset: lease for offset, lease in blocking.items() if offset != first and not lease.is_held}


@dataclass(frozen=True, slots=True)
class Judge:
    """Derives states from the applied tables, or from the leader's view.

    A copy that has ended is `DONE`, unless it was skipped. Only the caller knows whether it ended in a later copy.
    """

    tables: Tables
    cursor_at: Callable[[int, int], Cursor]
    config: BrokerConfig
    clock: Clock
    index: QueueIndex
    queues: Queues
    cursors: Cursors
    workers: Workers
    filters: FilterCache
    is_member: Callable[[str, str], bool]

    def row(self, reader: Reader, copy: Copy) -> JobRow:
        """Raises `Refused` until the deletion of the copy's topic is committed, or has failed."""
        record, stored_in = copy.record, copy.record.topic.decode()
        row = JobRow(
            id=id_of(record),
            state=JobState.UNKNOWN,
            attempt=record.reconsume_times,
            sentMs=record.born_ms,
            storedIn=stored_in,
            queueId=copy.key & 0xFFFF,
            offset=copy.offset,
            storedMs=record.store_ms,
        )
        if copy.key == DELETED_TOPIC:
            return _gone(replace(row, queueId=record.queue_id), "its topic was deleted")
        if stored_in in (names.TIMER_TOPIC, DELAY_TOPIC):
            return self._delayed(reader, row, record)
        queue = self.queues.find(copy.key)
        if queue is None and self.queues.is_being_deleted(copy.key):
            raise Refused(ResponseCode.SYSTEM_BUSY, f"topic {stored_in} is being deleted: try again")
        if queue is None or copy.offset < 0:
            return replace(row, reason="its queue has moved", hasMoved=copy.offset >= 0)
        if stored_in == names.dlq_topic(reader.group):
            return self._dead(reader, row, record, queue)
        cursor = self.cursor_at(reader.gid, copy.key)
        if (lease := cursor.lease(copy.offset)) is not None and not (lease.ordered and cursor.was_pushed(copy.offset)):
            return self._leased(row, record, queue, cursor, lease)
        if copy.offset >= cursor.next and not includes(cursor.pushed.finished, copy.offset):
            return self._unread(reader, row, record, queue, cursor)
        return self._finished(reader, row, record, queue, cursor)

    def _delayed(self, reader: Reader, row: JobRow, record: Record) -> JobRow:
        if row.storedIn == DELAY_TOPIC:
            levels = self.config.delay_levels_ms
            due_ms = record.store_ms + levels[min(record.queue_id, len(levels) - 1)]
            waits = record.queue_offset >= (self.tables.rows.get(DELAY_OFFSETS, record.queue_id + 1) or 0)
        else:
            due_ms = self.cursors.wall_time_of(due_of(record))
            waits = self.tables.timers.waits(record.queue_id, due_of(record), record.queue_offset)
        if waits:
            is_retry = properties.get(record.properties, b"REAL_TOPIC") != reader.topic.encode()
            return replace(row, state=JobState.RETRYING if is_retry else JobState.SCHEDULED, dueMs=due_ms)
        is_recalled = (
            row.storedIn == names.TIMER_TOPIC and (record.queue_id, row.offset) in self.tables.timers.cancelled
        )
        topic = self.tables.topics.get(reader.topic.encode())
        if not is_recalled and topic is not None and topic.renumbers:
            return replace(row, reason="it may be on its way to another replica group")
        return _gone(row, jobs.CANCELLED)

    def _dead(self, reader: Reader, row: JobRow, record: Record, queue: Queue) -> JobRow:
        if row.offset in closed_letters(self.tables, reader.group, queue.key):
            return replace(row, reason=_TOO_OLD) if self._is_rewritten(record, queue) else _gone(row, jobs.REDRIVEN)
        if row.offset < queue.bounds()[0]:
            return _gone(row, PURGED)
        return replace(row, state=JobState.DEAD, sinceMs=row.storedMs)

    def _leased(self, row: JobRow, record: Record, queue: Queue, cursor: Cursor, lease: Lease) -> JobRow:
        row = replace(row, attempt=row.attempt + lease.failures)
        if lease.is_held:
            worker = self.workers.of(cursor, lease.pop_ms, row.offset)
            return replace(row, state=JobState.RUNNING, attempt=row.attempt + 1, sinceMs=lease.pop_ms, worker=worker)
        due_ms, is_behind = (
            self.cursors.wall_time_of(lease.until_ms),
            lease.is_in_batch and row.offset in behind(cursor),
        )
        if lease.state is LeaseState.FAILED and not is_behind:
            return replace(row, state=JobState.RETRYING, attempt=row.attempt + 1, dueMs=due_ms)
        if reason := self._why_undeliverable(record, row.offset, queue):
            return _gone(row, reason)
        if lease.is_ready or is_behind:
            return replace(row, state=JobState.WAITING, sinceMs=row.storedMs)
        return replace(row, state=JobState.SCHEDULED, dueMs=due_ms)

    def _unread(self, reader: Reader, row: JobRow, record: Record, queue: Queue, cursor: Cursor) -> JobRow:
        """No pop has reached it. A push consumer may have, and has told so much with its last commit."""
        pushed = cursor.pushed
        row = replace(row, attempt=row.attempt + cursor.failures([row.offset]).get(row.offset, 0))
        client = cursor.pushed_to.get(row.offset)
        if client is not None and (row.offset in cursor.lent or self.is_member(reader.group, client)):
            return replace(row, state=JobState.RUNNING, attempt=row.attempt + 1, worker=client)
        if reason := self._why_undeliverable(record, row.offset, queue) or self._why_unwanted(reader, record):
            return _gone(row, reason)
        if pushed.delayed is not None and pushed.delayed.offset == row.offset:
            return replace(row, state=JobState.RETRYING, dueMs=pushed.delayed.due_ms)
        return replace(row, state=JobState.WAITING, sinceMs=row.storedMs)

    def _finished(self, reader: Reader, row: JobRow, record: Record, queue: Queue, cursor: Cursor) -> JobRow:
        cause = cursor.skips.cause(row.offset)
        is_rewritten = self._is_rewritten(record, queue)
        if cause is Cause.UNCLEAR or (is_rewritten and not queue.topic.deletes_oldest_first):
            return replace(row, reason=_TOO_OLD)
        if cause is Cause.RUNNING:
            return replace(row, reason="a worker had it when the group was reset", attempt=row.attempt + 1)
        if cause is Cause.UNDELIVERED and self._has_expired(record):
            return _gone(row, _EXPIRED)
        if reason := self._why_unwanted(reader, record):
            return _gone(row, reason)
        if cause is not None:
            return _gone(row, _REASONS[cause])
        if is_rewritten:
            return replace(row, reason=_TOO_OLD)
        return replace(row, state=JobState.DONE, attempt=row.attempt + 1, resetMs=cursor.skips.reset_ms(row.offset))

    def _is_rewritten(self, record: Record, queue: Queue) -> bool:
        """Such a copy may have outlived its job's later copies and notes."""
        return self.index.in_block(key_of(queue.topic.tid, record.queue_id), record.queue_offset)

    def _why_undeliverable(self, record: Record, offset: int, queue: Queue) -> str:
        if offset < queue.bounds()[0]:
            return PURGED
        return _EXPIRED if self._has_expired(record) else ""

    def _has_expired(self, record: Record) -> bool:
        expires_ms = expiry_ms(record.properties)
        return expires_ms is not None and expires_ms <= self.clock.wall_ms()

    def _why_unwanted(self, reader: Reader, record: Record) -> str:
        """Judge by the group's present filter. Retries have matched before."""
        subscription = self.tables.subscriptions.get(reader.gid, reader.topic)
        if subscription is None or record.topic != reader.topic.encode():
            return ""
        wanted = filters_of(self.tables, reader.gid, reader.topic, subscription, self.filters)
        return "" if not wanted or any(accepts(each, record.properties) for each in wanted) else jobs.FILTERED


def _gone(row: JobRow, reason: str) -> JobRow:
    return replace(row, state=JobState.GONE, reason=reason)
