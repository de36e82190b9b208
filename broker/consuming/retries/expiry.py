"""Expiry of leases: a popped message becomes ready again, is copied to its retry topic, or becomes a dead letter.

`broker.topics.delivery` decides whether it has attempts left, and its `Cursor` decides where it waits. A copy and the
end of the original's lease are one entry, so a message is always in exactly one place, even across a failover.

The leases of an ordered consumer in one queue expire together, and only the first can have failed.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursor, Cursors
from broker.consuming.position.lease_timers import LeaseTimer, LeaseTimers
from broker.deferred.quarantine import Copier, PendingCopy
from broker.hooks import Component, blocks_drain, leader_task, on_term_begin, retains_log
from broker.log.requests import PutMessage, Refused
from broker.metadata.leases import Lease, LeaseState
from broker.replication.base import Overloaded
from broker.store.errors import StoreError
from broker.topics.copies import dead_letter, note_first_pop, origin_topic, read_topic, retry_of
from broker.topics.delivery import Dead, DeliveryEvent, Redeliver, transition
from trimq.message import names, properties
from trimq.message.names import is_retry
from trimq.message.record import Record, unpack_records
from trimq.message.retry import DELAY_MAX_S, Failure

if TYPE_CHECKING:
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.metadata.groups import GroupInfo
    from broker.replication.replicator import RaftReplicator
    from broker.server.metrics import Counters
    from broker.store.message_store import MessageStore
    from broker.topics.resolver import Queues
    from trimq.env import Clock

__all__ = ["LeaseExpiry", "uses_attempt"]

log = logging.getLogger(__name__)

BATCH_MAX: Final = 64
"""The maximum number of messages that are read for one entry."""
IDLE_S: Final = 1.0
"""The longest sleep of the loop."""
AGAIN_S: Final = 1.0
"""The pause after a failed read or write."""
GRACE_S: Final = 2.0
"""How long a new leader waits for the outcomes that consumers could not report while there was none."""
SLICE: Final = 512
"""The number of timers to start before yielding to other tasks."""
DUE_MAX: Final = 96
"""The same for timers that are due, each of which may need a write."""
RETAINED_MS: Final = 2 * DELAY_MAX_S * 1000
"""How long after its pop a message keeps the log from being deleted, so that it can still be copied."""
_EVENTS: Final[Mapping[LeaseState, DeliveryEvent]] = {
    LeaseState.STARTED: DeliveryEvent.TIMED_OUT,
    LeaseState.FAILED: DeliveryEvent.FAILED,
    LeaseState.FETCHED: DeliveryEvent.RELEASED,
    LeaseState.RELEASED: DeliveryEvent.RELEASED,
    LeaseState.READY: DeliveryEvent.RELEASED,
}


def uses_attempt(lease: Lease) -> bool:
    return _EVENTS[lease.state] is not DeliveryEvent.RELEASED


@dataclass(slots=True)
class _Expired:
    """The expired messages that go into one entry."""

    messages: dict[tuple[int, int, int], tuple[LeaseTimer, Record | None]] = field(default_factory=dict)
    """Keyed by consumer group id, queue key and offset. The record is None if it has been deleted."""
    size: int = 0


class LeaseExpiry(Component):
    """Handles the timers of one replica's leases while it is the leader."""

    def __init__(
        self,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        cursors: Cursors,
        copier: Copier,
    ) -> None:
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._queues = queues
        self._subscriptions = subscriptions
        self._cursors = cursors
        self._timers = cursors.timers
        self._copier = copier
        self._grace_ends = 0.0
        self._remote: dict[int, LeaseTimers] = {}
        """By queue key, the due timers whose messages another replica group stores. Each has a task of its own."""

    @on_term_begin
    def begin_term(self) -> None:
        self._grace_ends = trio.current_time() + GRACE_S

    @leader_task
    async def run_term(self) -> None:
        """Expire leases until cancelled, starting with those in the log."""
        async with trio.open_nursery() as nursery:
            await self._run(nursery)

    async def _run(self, nursery: trio.Nursery) -> None:
        await self._rebuild()
        checked_s = trio.current_time()
        while True:
            if trio.current_time() - checked_s >= IDLE_S:
                checked_s = trio.current_time()
                self._cursors.find_passed()
            if self._timers.mostly_stale:
                await self._rebuild()
            if await self._timers.wait(IDLE_S):
                await self._expire(timer for timer in _due(self._timers) if not self._set_aside(timer, nursery))

    def _set_aside(self, timer: LeaseTimer, nursery: trio.Nursery) -> bool:
        """Pass a timer on and return True if it needs another replica group, which must not delay other queues."""
        queue = self._queues.find(timer.key)
        if queue is None or not any(map(queue.is_remote, (timer.first, timer.last))):
            return False
        if timer.key not in self._remote:
            self._remote[timer.key] = LeaseTimers()
            nursery.start_soon(self._expire_remote, timer.key)
        self._remote[timer.key].start(timer)
        return True

    async def _expire_remote(self, key: int) -> None:
        try:
            while self._remote[key]:
                await self._expire(_due(self._remote[key]))
        finally:
            del self._remote[key]

    async def _rebuild(self) -> None:
        """Start the timers again from the leases. A concurrent pop may get two timers, which is harmless."""
        await self._timers.discard()
        grace_s = max(0.0, self._grace_ends - trio.current_time())
        steps = (step for cursor in self._cursors.leased() for step in cursor.start_timers(grace_s))
        for number, _ in enumerate(steps, 1):
            if number % SLICE == 0:
                await trio.lowlevel.checkpoint()
        self._timers.rebuilt()

    async def _expire(self, due: Iterator[LeaseTimer]) -> None:
        """Handle as many due timers as one entry holds."""
        await self._replicator.capacity()
        expired = _Expired()
        for timer in due:
            if self._cursors.is_unwritten(timer.key, timer.last):
                self._postpone(timer)
                continue
            is_blocking = timer.lease.is_in_batch and not timer.lease.is_ready
            try:
                await (self._expire_ordered(timer) if is_blocking else self._collect(expired, timer))
            except (OSError, StoreError, Overloaded, Refused) as error:
                log.warning(
                    "cannot read or store popped messages for redelivery, will retry", extra={"error": str(error)}
                )
                self._postpone(timer)
                break  # the next read may take as long to fail
            if len(expired.messages) >= BATCH_MAX or expired.size >= self._copier.batch_bytes:
                break
        await trio.lowlevel.checkpoint()
        try:
            self._put(expired)
        except (Overloaded, Refused) as error:
            log.info("postponing the redelivery of popped messages", extra={"error": str(error)})
            for (_, _, offset), (timer, _) in expired.messages.items():
                self._postpone(replace(timer, first=offset, last=offset))

    def _postpone(self, timer: LeaseTimer) -> None:
        self._timers.start(replace(timer, due_s=trio.current_time() + AGAIN_S))

    def _cursor(self, timer: LeaseTimer) -> Cursor | None:
        """Return a timer's cursor, or None during or after a move of its queue."""
        return self._cursors.at(timer.gid, timer.key) if self._queues.find(timer.key) is not None else None

    async def _collect(self, expired: _Expired, timer: LeaseTimer) -> None:
        """Read the first messages of an expired lease, and make the rest due again immediately."""
        cursor = self._cursor(timer)
        if cursor is None or not (offsets := cursor.due(timer)):
            return
        if not uses_attempt(timer.lease) and cursor.stays(timer.lease, failed=False):
            change = Change()
            cursor.requeue(change, offsets, failed=False)
            self._cursors.write(change)
            return
        count = min(offsets[-1] - offsets[0] + 1, BATCH_MAX - len(expired.messages))
        records, end = await self._read(timer, offsets[0], count)
        for offset in offsets:
            if offset >= end:
                self._timers.start(replace(timer, first=offset))
                return
            expired.messages[timer.gid, timer.key, offset] = timer, records.get(offset)
            expired.size += records[offset].size if offset in records else 0

    async def _read(self, timer: LeaseTimer, first: int, count: int) -> tuple[dict[int, Record], int]:
        """Return records by offset, and the offset after the range that was read.

        A message that failed is retried even if a purge, compaction or its topic's limits have deleted it since.
        """
        queue, group = self._queues.find(timer.key), self._admission.view.tables.groups.by_id[timer.gid]
        assert queue is not None
        if uses_attempt(timer.lease):
            found = await queue.fetch_delivered(group.name, first, count, self._copier.batch_bytes)
        elif first < queue.bounds()[0]:
            return {}, first + 1
        else:
            found = await queue.fetch_stored(group.name, first, count, self._copier.batch_bytes)
        records = {record.queue_offset: record for part in found.parts for record in unpack_records(part)}
        return records, max(found.next_offset, first + 1)

    def _put(self, expired: _Expired) -> None:
        """Append the copies and change the leases in one entry, skipping messages settled during the reads."""
        change, copies = Change(), list[PendingCopy]()
        for (_, _, offset), (timer, record) in expired.messages.items():
            cursor = self._cursor(timer)
            if cursor is not None and cursor.lease(offset) == timer.lease:
                copies += self._decide(change, cursor, offset, timer.lease, record)
        if change:
            self._counters.pop_revived += len(self._write(change, copies))

    def _write(self, change: Change, copies: list[PendingCopy]) -> list[PutMessage]:
        stored = self._copier.put(copies, self._cursors.ops_of(change))
        self._cursors.written(change)
        return stored

    def _decide(
        self, change: Change, cursor: Cursor, offset: int, lease: Lease, record: Record | None
    ) -> list[PendingCopy]:
        """Add the end of one expired lease to a change. Return the copy to store with it, if there is one."""
        if record is None:
            cursor.drop(change, [offset], offset + 1)
            return []
        if lease.keyed and cursor.was_pushed(offset):
            cursor.finish(change, [offset])
            return []
        group = self._admission.view.tables.groups.by_id[cursor.gid]  # a deleted group has no leases
        policy = self._subscriptions.pop_policy(group, read_topic(record, group.name))
        state = transition(_EVENTS[lease.state], record.reconsume_times + lease.failures + 1, policy)
        if isinstance(state, Redeliver) and lease.suspect and lease.state is LeaseState.STARTED:
            log.warning(
                "a consumer went silent while it processed this message, which has used an attempt",
                extra={"group": group.name, "topic": read_topic(record, group.name), "id": _id_of(record)},
            )
        if isinstance(state, Redeliver) and cursor.stays(lease, failed=uses_attempt(lease)):
            cursor.requeue(change, [offset], failed=uses_attempt(lease))
            return []
        if isinstance(state, Dead) and lease.suspect:
            state = Dead(state.attempts, Failure("its consumer went silent in the last attempt"))
            log.error(
                "dead-lettering a message that may have killed its consumers",
                extra={"group": group.name, "topic": read_topic(record, group.name), "id": _id_of(record)},
            )
        cursor.copied(change, offset)
        return [PendingCopy(record, partial(self._copy, group, state, lease.pop_ms), group.name)]

    async def _expire_ordered(self, timer: LeaseTimer) -> None:
        """Unblock a queue, after dead-lettering its first message if that has had its last attempt."""
        cursor = self._cursor(timer)
        blocking = {} if cursor is None else cursor.blocking()
        if cursor is None or not blocking or max(lease.until_ms for lease in blocking.values()) != timer.lease.until_ms:
            return  # the change started another timer
        change, copies = Change(), list[PendingCopy]()
        head, *behind = blocking
        if head != cursor.first_ordered:  # the first message was released
            behind.append(head)
        elif not uses_attempt(blocking[head]):
            cursor.requeue(change, [head], failed=False)
        else:
            records, _ = await self._read(replace(timer, lease=blocking[head]), head, 1)
            cursor = self._cursor(timer)
            if cursor is None or cursor.blocking() != blocking:
                self._timers.start(timer)
                return
            copies = self._decide(change, cursor, head, blocking[head], records.get(head))
        cursor.unblock(change, behind)
        self._write(change, copies)

    def _copy(self, group: GroupInfo, state: Redeliver | Dead, pop_ms: int, record: Record) -> PutMessage | None:
        """Return the copy for the next attempt or for the dead letters, or None if its topic has been deleted."""
        tables, source = self._admission.view.tables, record.topic.decode()
        origin = origin_topic(record, group.name)
        if is_retry(source) and tables.topics.is_orphan(record):
            return None
        adopted = source == names.retry_topic(group.name)
        subscribed = read_topic(record, group.name)
        is_unknown = is_retry(subscribed) or tables.topics.get(subscribed.encode()) is None
        if adopted and isinstance(state, Redeliver) and is_unknown:
            state = Dead(state.attempts, Failure("pop retry: the message names no topic of this replica group"))
        if isinstance(state, Dead):
            message = dead_letter(record, group.name, origin, state, self._clock.wall_ms())
            self._counters.add("dead_letters", 1, origin.decode(errors="replace"), group.name)
        else:
            topic = source
            if not is_retry(subscribed):
                topic = self._subscriptions.retry_destination(group.name, subscribed, source)
            message = retry_of(record, topic, origin, state, self._clock.wall_ms())
        note_first_pop(message, pop_ms)
        return message

    @blocks_drain
    @retains_log
    async def oldest_position(self) -> int | None:
        """Return the oldest log position of a message that may yet have to be copied."""
        since_ms, positions = self._clock.wall_ms() - RETAINED_MS, list[int]()
        for cursor in self._cursors.leased(applied=True):
            offset, queue = cursor.first_in_flight(since_ms), self._queues.find(cursor.key)
            stored = None if offset is None or queue is None else queue.stored_at(offset)
            if stored is None or self._store.queues.is_kept(*stored):
                continue  # it has been rewritten, and its block is kept
            if (position := await self._store.queues.indexed_position(*stored)) is not None:
                positions.append(position)
        return min(positions, default=None)


def _due(timers: LeaseTimers) -> Iterator[LeaseTimer]:
    """Take up to `DUE_MAX` timers that are due now, one at a time."""
    return islice(iter(partial(timers.take_due, trio.current_time()), None), DUE_MAX)


def _id_of(record: Record) -> str:
    return (properties.get(record.properties, b"UNIQ_KEY") or b"").decode(errors="replace")
