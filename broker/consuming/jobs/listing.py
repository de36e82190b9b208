"""Lists the jobs in one state, a page at a time.

Each queue proposes offsets from its leases, and only those are read. The queues are merged by time: unfinished jobs
oldest first, and the others newest first.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

import trio

from broker.consuming.jobs.finding import Finder, Job
from broker.consuming.jobs.notes import Notes, record_at
from broker.consuming.jobs.states import Copy, Judge, Reader, behind
from broker.consuming.position.redrive import closed_letters
from broker.deferred.delay_routing import due_of
from broker.metadata.leases import LeaseState
from broker.metadata.skips import gaps
from trimq.message import names
from trimq.wire.body.jobs import UNFINISHED, JobState

if TYPE_CHECKING:
    from broker.consuming.backlog.delayed import DelayedMessages
    from broker.consuming.position.cursor import Cursor
    from broker.metadata.state import GroupState
    from broker.store.message_store import MessageStore
    from broker.topics.queue import Queue
    from broker.topics.resolver import Queues

__all__ = ["Lister"]

EXAMINED_PER_JOB: Final = 2
"""A page ends early once it has read this many times its limit. Some copies turn out to be in another state."""
PAGE_BYTES: Final = 16 << 20
_LAST: Final = 1 << 62
_TIMERS, _CANCELLATIONS = -1, -2
"""In a cursor, these stand for a queue key."""
_LEASE_STATES: Final = {
    JobState.SCHEDULED: (LeaseState.RELEASED,),
    JobState.WAITING: (LeaseState.READY,),
    JobState.RUNNING: (LeaseState.STARTED, LeaseState.FETCHED),
    JobState.RETRYING: (LeaseState.FAILED,),
}


@dataclass(slots=True)
class _Source:
    """The next candidates of one queue, in the order of the listing."""

    key: int
    items: deque[int]
    read: Callable[[int], Awaitable[Copy | None]]
    head: Copy | None = None

    @property
    def time_ms(self) -> int:
        if self.head is None:
            return 0
        record = self.head.record
        return due_of(record) if record.topic == names.TIMER_TOPIC.encode() else record.store_ms


class Lister:
    """Reads the applied state of one replica. Raises like `Finder`."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        queues: Queues,
        notes: Notes,
        finder: Finder,
        timers: DelayedMessages,
        retries: DelayedMessages,
        judge: Callable[[], Judge],
    ) -> None:
        self._state = state
        self._store = store
        self._queues = queues
        self._notes = notes
        self._finder = finder
        self._timers = timers
        self._retries = retries
        self._judge = judge

    async def page(
        self, reader: Reader, state: JobState, limit: int, starts: Mapping[int, int] | None
    ) -> tuple[list[Job], dict[int, int]]:
        """Return a page, and the `starts` of the next. Those name the queues that have more."""
        most, is_ascending = EXAMINED_PER_JOB * limit, state in UNFINISHED
        sources = await self._sources(reader, state, starts, most + 1)
        for source in sources:
            source.head = await source.read(source.items[0])
        jobs, size = list[Job](), 0
        while (wanted := min(limit - len(jobs), most)) and size < PAGE_BYTES and any(each.items for each in sources):
            copies = list[Copy]()
            while len(copies) < wanted and most and size < PAGE_BYTES and any(each.items for each in sources):
                most -= 1
                if (copy := await _take_next(sources, is_ascending=is_ascending)) is not None:
                    copies.append(copy)
                    size += copy.record.size
            jobs += await self._jobs(reader, state, copies)
        return jobs, {source.key: source.items[0] for source in sources if source.items}

    async def _jobs(self, reader: Reader, state: JobState, copies: Sequence[Copy]) -> list[Job]:
        copies = [each for each in copies if reader.owns(each.record) and not self._state.topics.is_orphan(each.record)]
        if state in (JobState.DONE, JobState.GONE):  # only their later copies and their notes can tell
            jobs = await self._finder.decided_by(reader, copies)
        else:
            judge = self._judge()
            jobs = [Job(judge.row(reader, copy), copy, [copy]) for copy in copies]
        jobs = await self._finder.with_notes(reader, jobs, 2)
        return [job for job in jobs if job.row.state is state]

    async def _sources(
        self, reader: Reader, state: JobState, starts: Mapping[int, int] | None, most: int
    ) -> list[_Source]:
        def start_of(key: int) -> int | None:
            if starts is None:
                return 0 if state in UNFINISHED else _LAST
            return starts.get(key)

        sources = []
        for name in [names.dlq_topic(reader.group)] if state is JobState.DEAD else reader.queued_in:
            topic = self._state.topics.get(name.encode())
            for queue in () if topic is None else self._queues.served(topic):
                if (start := start_of(queue.key)) is not None:
                    offsets = deque(islice(self._offsets(reader, state, queue, start), most))
                    sources.append(_Source(queue.key, offsets, partial(self._finder.copy_at, reader, queue.key)))
                    await trio.lowlevel.checkpoint()
        if state in (JobState.SCHEDULED, JobState.RETRYING) and (start := start_of(_TIMERS)) is not None:
            is_retry = state is JobState.RETRYING
            delayed, name = (
                (self._retries, names.retry_topic(reader.group)) if is_retry else (self._timers, reader.topic)
            )
            await delayed.refresh()
            timers = delayed.waiting(name, divmod(start, _LAST), most)
            items = deque(due_ms * _LAST + position for due_ms, position in timers)
            sources.append(_Source(_TIMERS, items, lambda item: self._copy_at(reader, item % _LAST)))
        if state is JobState.GONE and (start := start_of(_CANCELLATIONS)) is not None:
            positions = await self._notes.cancellations(reader.gid, before=start + 1, most=most)
            sources.append(_Source(_CANCELLATIONS, deque(positions), partial(self._cancelled, reader)))
        return [source for source in sources if source.items]

    def _offsets(self, reader: Reader, state: JobState, queue: Queue, start: int) -> Iterable[int]:
        """Return the offsets that may be in a state, from `start` on in the order of the listing."""
        cursor, (first, end) = self._judge().cursor_at(reader.gid, queue.key), queue.bounds()
        if state is JobState.DEAD:
            closed = closed_letters(self._state.tables, reader.group, queue.key)
            return (offset for offset in _downwards([(max(first, closed.done), end)], start) if offset not in closed)
        if state is JobState.GONE:
            skipped = [(low, high) for low, high, cause in cursor.skips.ranges if cause.is_certain]
            return _downwards([*skipped, (cursor.next, first)], start)
        if state is JobState.DONE:
            return _finished(cursor, start)
        if state is not JobState.WAITING:
            pushed = sorted(offset for offset in _pushed(cursor, state) if offset >= max(start, cursor.next))
            return chain(cursor.offsets_in(_LEASE_STATES[state], start), pushed)
        unread = gaps(max(start, first, cursor.next), end, cursor.pushed.finished)
        held_up = [offset for offset in behind(cursor) if offset >= start]
        leased = heapq.merge(held_up, cursor.offsets_in(_LEASE_STATES[state], max(start, first)))
        return chain(leased, *(range(*gap) for gap in unread))

    async def _copy_at(self, reader: Reader, position: int) -> Copy | None:
        record = await record_at(self._store, position)
        topic = None if record is None else self._state.topics.get(record.topic)
        if record is None or topic is None:
            return None
        return self._finder.copy_of(reader, record) or Copy(record, 0, 0)

    async def _cancelled(self, reader: Reader, position: int) -> Copy | None:
        note = await self._notes.at(position)
        if note is None or note.cancellation is None:
            return await self._copy_at(reader, position)  # the hashes have collided, so it is nobody's job
        with suppress(OSError):  # a rewritten copy is released once its group has passed it
            if (cancelled := await self._copy_at(reader, note.cancellation.position)) is not None:
                return cancelled
        return await self._copy_at(reader, position)


async def _take_next(sources: Sequence[_Source], *, is_ascending: bool) -> Copy | None:
    source = (min if is_ascending else max)((each for each in sources if each.items), key=lambda each: each.time_ms)
    copy = source.head
    source.items.popleft()
    if copy is None and not is_ascending:  # the older ones have left the log too
        source.items.clear()
    source.head = await source.read(source.items[0]) if source.items else None
    await trio.lowlevel.checkpoint()
    return copy


def _downwards(ranges: list[tuple[int, int]], start: int) -> Iterator[int]:
    for first, end in reversed(ranges):
        yield from range(min(start, end - 1), first - 1, -1)


def _pushed(cursor: Cursor, state: JobState) -> Iterable[int]:
    if state is JobState.RETRYING and (delayed := cursor.pushed.delayed) is not None:
        return [delayed.offset]
    return cursor.pushed_to if state is JobState.RUNNING else ()


def _finished(cursor: Cursor, start: int) -> Iterator[int]:
    yield from _downwards([(max(first, cursor.next), end) for first, end in cursor.pushed.finished], start)
    for first, end in reversed([*gaps(0, cursor.next, [skip[:2] for skip in cursor.skips.ranges])]):
        yield from cursor.without_lease(first, min(start + 1, end))
