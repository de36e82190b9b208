"""Counts and lists the messages that wait at a delay level or in the timer, by the topic that they will enter.

Those of all topics are mixed. Each of them is read once, when a count is requested, and one
request reads only a limited number. With very many delayed messages, the count is therefore too low until later
requests have caught up.
"""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import compress, islice, pairwise, repeat
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.delay_routing import TIMER_TOPIC, due_of
from broker.metadata.ops import key_of
from broker.metadata.row_kinds import DELAY_OFFSETS
from broker.metadata.topics import retried_topic
from broker.slices import Sliced
from broker.store.errors import StoreError
from trimq.errors import RecordError
from trimq.message import properties
from trimq.message.record import unpack_records

if TYPE_CHECKING:
    from broker.metadata.state import GroupState
    from broker.store.message_store import MessageStore

__all__ = ["DelayedMessages"]

READS_MAX: Final = 32
"""The maximum number of reads for one request."""
RECORDS_PER_READ: Final = 512
BYTES_PER_READ: Final = 256 << 10
SWEEP_SLACK: Final = 1_024


class _Kind(NamedTuple):
    """What the messages of a `_Run` have in common, beside their topic."""

    queue: int
    is_timed: bool
    origin: bytes
    deleted_with: bytes


class _Run:
    """Messages in the order of their delivery, at 24 bytes each. Those at a delay level have a due time of 0."""

    __slots__ = ("dues", "offsets", "positions")

    def __init__(self) -> None:
        self.dues, self.offsets, self.positions = array("q"), array("q"), array("q")

    def add(self, due_ms: int, offset: int, position: int) -> None:
        at = bisect_right(self.dues, due_ms)
        for column, value in (self.dues, due_ms), (self.offsets, offset), (self.positions, position):
            column.insert(at, value)

    def keep(self, waits: Callable[[int, int, int], bool]) -> None:
        kept = list(map(waits, self.dues, self.offsets, self.positions))
        for column in self.dues, self.offsets, self.positions:
            column[:] = array("q", compress(column, kept))

    def remove(self, indexes: Sequence[int]) -> None:
        """Remove the messages at these ascending indexes."""
        for column in (self.dues, self.offsets, self.positions) if indexes else ():
            between = pairwise((-1, *indexes, len(column)))
            column[:] = array("q", b"".join(column[before + 1 : after].tobytes() for before, after in between))

    def following(self, start: tuple[int, int]) -> Iterator[tuple[int, int]]:
        def pair(at: int) -> tuple[int, int]:
            return self.dues[at], self.positions[at]

        indexes = range(len(self.dues))
        return map(pair, indexes[bisect_left(indexes, start, key=pair) :])

    def drop_through(self, due_ms: int, offset: int) -> None:
        done = bisect_right(range(len(self.dues)), (due_ms, offset), key=lambda at: (self.dues[at], self.offsets[at]))
        del self.dues[:done], self.offsets[:done], self.positions[:done]


class DelayedMessages:
    """The delayed messages of one replica, for the topics that are `wanted`."""

    def __init__(self, state: GroupState, store: MessageStore, wanted: Callable[[str], bool]) -> None:
        self._wanted = wanted
        self._state = state
        self._store = store
        self._read_to: dict[int, int] = {}
        self._waiting: dict[str, dict[_Kind, _Run]] = {}
        self._until_sweep = 0
        """How many more messages to read before those of all topics are pruned."""
        self._lock = trio.Lock()

    def count(self, topic: str, origins: Collection[bytes] | None = None) -> int:
        """Count the messages that will enter a topic, as of the last `refresh`, optionally only from `origins`."""
        runs = self._waiting.pop(topic, {})
        for kind, run in runs.items():
            self._prune(topic, kind, run)
        if runs := {kind: run for kind, run in runs.items() if run.offsets}:
            self._waiting[topic] = runs
        return sum(len(run.offsets) for kind, run in runs.items() if origins is None or kind.origin in origins)

    def waiting(self, topic: str, start: tuple[int, int], most: int) -> list[tuple[int, int]]:
        """Return the due times and log positions of the next messages for a topic, from such a pair on."""
        self.count(topic)
        return list(islice(heapq.merge(*(run.following(start) for run in self._waiting.get(topic, {}).values())), most))

    def _prune(self, topic: str, kind: _Kind, run: _Run) -> None:
        """Drop the messages that no longer wait. They are looked at one by one only if some have left out of order."""
        topics, timers = self._state.topics, self._state.timers
        if kind.is_timed:
            done = timers.done(kind.queue)
            run.drop_through(done.due_ms, done.offset)
            if timers.cancelled:
                are_cancelled = map(timers.cancelled.__contains__, zip(repeat(kind.queue), run.offsets))
                run.remove([*compress(range(len(run.offsets)), are_cancelled)])
            if min(run.offsets, default=done.start) < done.start:
                run.keep(lambda due_ms, offset, _: timers.waits(kind.queue, due_ms, offset))
        else:
            run.drop_through(0, self._delivered(kind.queue) - 1)
        deleted = max(topics.deleted.get(name, 0) for name in (topic.encode(), kind.deleted_with))
        if deleted and min(run.positions, default=deleted) < deleted:
            run.keep(lambda _due_ms, _offset, position: position >= deleted)

    def _delivered(self, queue: int) -> int:
        return self._state.rows.get(DELAY_OFFSETS, queue + 1) or 0

    async def refresh(self) -> bool:
        """Read the delayed messages that were stored since the last call. Return False if some are left."""
        async with self._lock:
            if self._until_sweep <= 0:
                self._until_sweep = SWEEP_SLACK + sum([self.count(topic) async for topic in Sliced(self._waiting)])
            reads = READS_MAX
            with suppress(OSError, StoreError, RecordError):
                for key, start, timed in self._unread():
                    while reads and start < self._store.queues.next_offset(key):
                        reads -= 1
                        start = self._read_to[key] = await self._read(key, start, timed=timed)
                return reads > 0
            return False

    def _unread(self) -> Iterator[tuple[int, int, bool]]:
        """Yield the key, the first unread waiting offset, and whether it is a timer queue, for each queue with new
        data.
        """
        for name, timed in ((DELAY_TOPIC, False), (TIMER_TOPIC, True)):
            topic = self._state.topics.get(name.encode())
            if topic is None:
                continue
            for queue in range(topic.write_queues):
                key = key_of(topic.tid, queue)
                if self._store.queues.next_offset(key) > (start := self._read_to.get(key, 0)):
                    done = self._state.timers.done(queue).start if timed else self._delivered(queue)
                    yield key, max(start, done), timed

    async def _read(self, key: int, start: int, *, timed: bool) -> int:
        found = await self._store.get_from_disk(key, start, RECORDS_PER_READ, BYTES_PER_READ, None)
        for record in [record for part in found.parts for record in unpack_records(part)]:
            topic = (properties.get(record.properties, b"REAL_TOPIC") or b"").decode(errors="replace")
            if self._wanted(topic):
                origin = properties.read_from(record.properties)
                kind = _Kind(record.queue_id, timed, origin, retried_topic(record))
                runs = self._waiting.setdefault(topic, {})
                if kind not in runs:
                    runs[kind] = _Run()
                runs[kind].add(due_of(record) if timed else 0, record.queue_offset, record.position)
                self._until_sweep -= 1
        await trio.lowlevel.checkpoint()
        return max(found.next_offset, start + 1)
