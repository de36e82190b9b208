"""Dispatch: feeds committed entries to everything that is derived from the log (tables, ConsumeQueues, keys).

Entries are fed in log order, by the same code on every replica and under every strategy. An entry is fed once it is
committed *and* in this replica's own log (on its disk, if the strategy flushes), so only the CommitLog is ever read.
`allow` feeds entries itself if they are few and in memory, and the task feeds the rest. For each entry, the control
payload comes first, then the records, then `entry_applied`. There is no await in between, so readers see each entry
atomically.

Feeding is idempotent: queue units are addressed by their offset, and equal ones are skipped. If an offset already holds
a different unit, `StoreBroken` is raised and the replica group stops.

Dispatch gets an entry's records as `Columns`, filled in one pass, instead of an object per message. There are two
implementations of that pass. The Python one handles every case and reports what is wrong with a record. The fast one
(`trimq.message._fast`) is compiled if a compiler is available when trimq is installed. It handles only ordinary
records, and returns None for anything else, which falls back to Python. Both produce the same result
(`tests/store/test_columns.py`).
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final, Protocol
from zlib import crc32

import trio
from msgspec import Struct

from broker.store.commit_log import CommitLog
from broker.store.entry import CONTROL, Entry, EntryKind
from broker.store.errors import EntryDamaged, StoreBroken
from broker.store.key_index import TIMER_TOPIC, KeyIndex, due_time, index_values, key_seed
from broker.store.queue_index import UNIT_WORDS, QueueIndex
from trimq.errors import RecordError
from trimq.message.record import Buffer, iter_records
from trimq.message.tags import tags_code

__all__ = ["COMPILED", "Columns", "EntryDispatcher", "StateMachine", "columns_of", "walk_in_python"]


try:
    from trimq.message._fast import walk
except ImportError:  # installed without a compiler
    _fast_walk = None
else:
    _fast_walk = walk

COMPILED = _fast_walk is not None
"""Whether the compiled implementation is installed."""

_NONE: array[int] = array("q")
_code_of = lru_cache(maxsize=65_536)(tags_code)

READ_BYTES: Final = 1024 * 1024
SLICE_BYTES: Final = 256 * 1024
"""Dispatch yields to the event loop after this many bytes."""
REPAIR_POLL_S: Final = 0.1
"""The interval for checking whether damage has been repaired."""


class Columns(Struct, frozen=True, gc=False):
    """The data that the indexes and tables need from the records of one entry, in log order."""

    topics: list[bytes]
    queue_ids: array[int]
    queue_offsets: array[int]
    positions: array[int]
    reconsumes: array[int]
    uniques: list[bytes | None]
    """UNIQ_KEY of each record that has one."""
    last_store_ms: int
    """The store time of the last record, or 0 if there is none."""
    runs: list[tuple[int, int, array[int]]]
    """Runs of consecutive records in one queue: (queue key, first offset, queue index units of three words each).

    A record extends the newest run of its queue, or starts a new run after a gap.
    """
    hashes: array[int]
    seconds: array[int]
    places: array[int]
    """For the key index: the hash, store time and position of every key of every record."""


def columns_of(records: Buffer, topic_id: Callable[[bytes], int]) -> Columns:
    """Parse the records of an entry. Raises `RecordError`, or whatever `topic_id` raises for an unknown topic."""
    if _fast_walk is not None:
        found = _fast_walk(records, topic_id, key_seed, _code_of, TIMER_TOPIC)
        if found is not None:
            return Columns(*found)
    return walk_in_python(records, topic_id)


def walk_in_python(records: Buffer, topic_id: Callable[[bytes], int]) -> Columns:
    """The Python implementation of `columns_of`."""
    topics: list[bytes] = []
    queue_ids, queue_offsets = array("i"), array("q")
    positions, reconsumes = array("q"), array("i")
    uniques: list[bytes | None] = []
    runs: list[tuple[int, int, array[int]]] = []
    newest: dict[int, tuple[int, array[int]]] = {}
    hashes, seconds, places = array("I"), array("I"), array("Q")
    topic, tid, seed, store_ms = b"", 0, 0, 0
    for head in iter_records(records):
        if head.topic != topic:
            topic = head.topic
            tid = topic_id(topic)
            seed = key_seed(tid)
        position, store_ms = head.position, head.store_ms
        if position < 0 or head.queue_offset < 0 or not 0 <= head.queue_id <= 0xFFFF:
            place = f"position {position}, queue {head.queue_id}, offset {head.queue_offset}"
            raise RecordError(f"record at {head.at} has an invalid location: {place}")
        tag, unique, keys = index_values(head.properties)
        if topic == TIMER_TOPIC:
            code = due_time(head.properties)
        else:
            code = _code_of(tag) if tag else 0
        key = tid << 16 | head.queue_id
        first, words = newest.get(key, (-1, _NONE))
        if first < 0 or head.queue_offset != first + len(words) // UNIT_WORDS:
            first, words = newest[key] = (head.queue_offset, array("q"))
            runs.append((key, first, words))
        words.extend((position, head.size, code))
        topics.append(topic)
        queue_ids.append(head.queue_id)
        queue_offsets.append(head.queue_offset)
        positions.append(position)
        reconsumes.append(head.reconsume_times)
        uniques.append(unique or None)
        for word in (unique, *(keys or b"").split(b" ")):
            if word:
                hashes.append(crc32(word, seed))
                seconds.append(store_ms // 1000 & 0xFFFFFFFF)
                places.append(position)
    return Columns(
        topics, queue_ids, queue_offsets, positions, reconsumes, uniques, store_ms, runs, hashes, seconds, places
    )


class StateMachine(Protocol):
    """The tables that are derived from the log. Only the dispatcher calls them, in log order."""

    def apply_control(self, entry: Entry, payload: bytes) -> None:
        """Apply the control payload of an entry."""
        ...

    def topic_id(self, topic: bytes) -> int:
        """Return the id of a topic. Raises `KeyError` for an unknown topic, which means a corrupt log."""
        ...

    def apply_records(self, entry: Entry, found: Columns) -> None:
        """Apply the records of an entry. Called once per messages entry, before `entry_applied`."""
        ...

    def entry_applied(self, entry: Entry, touched: Mapping[int, int]) -> None:
        """Finish an entry, all of which is now visible. `touched` maps a queue key to its new next offset."""
        ...

    def snapshot(self) -> Callable[[], bytes]:
        """Take a flat copy of the state. Return a function that encodes it, which may run in a thread."""
        ...

    def restore(self, data: bytes) -> None:
        """Restore the state from a snapshot."""
        ...


class EntryDispatcher:
    """Feeds the entries that are both committed and in the log. `run` is its background task."""

    def __init__(self, log: CommitLog, queues: QueueIndex, keys: KeyIndex, machine: StateMachine) -> None:
        self._log = log
        self._queues = queues
        self._keys = keys
        self._machine = machine
        self._allowed = 0
        self._idle = False
        """Whether the task is waiting for more entries."""
        self._pending_error: Exception | None = None
        """An error from `_feed_now` for the task to raise."""
        self._wake = trio.Event()
        self._moved: trio.Event | None = None
        """Exists only while a caller waits for progress."""
        self.index = 0
        """The index of the newest entry that was fed."""
        self.end = 0
        """The end position of that entry."""
        self.failure: Exception | None = None

    def start_at(self, index: int, end: int) -> None:
        """Start after `index`, up to which the state has been restored."""
        self.index, self.end = index, end

    def allow(self, index: int) -> None:
        """Allow entries up to `index` to be fed, because they are committed.

        Also call this after a write, since the end of the log limits dispatch too. Entries are fed at once if they are
        few and in memory. The task feeds the rest.
        """
        if index > self._allowed:
            self._allowed = index
        limit = min(self._allowed, self._log.last.index)
        if self.index < limit and not (self._idle and self._feed_now(limit)):
            self._wake.set()

    def _feed_now(self, limit: int) -> bool:
        """Feed up to `limit` without yielding. Return False if the task must take over."""
        entries = self._log.cached(self.index + 1, SLICE_BYTES)
        if entries is None or entries[-1].index < limit or any(entry.is_blank for entry in entries):
            return False
        self._idle = False  # an entry's listeners may reenter `allow`
        try:
            for entry in entries:
                if entry.index <= limit:
                    self.feed(entry)
        except Exception as error:
            self._pending_error = error
            return False
        self._idle = True
        self._notify()
        return True

    async def wait(self, index: int) -> None:
        """Wait until entry `index` has been fed. Raises `StoreBroken` if dispatch has failed."""
        while self.index < index:
            if self.failure is not None:
                raise StoreBroken(f"dispatch has stopped: {self.failure}") from self.failure
            if self._moved is None:
                self._moved = trio.Event()
            await self._moved.wait()

    async def run(self) -> None:
        """Feed entries until cancelled. Raises `StoreBroken`, `OSError` and the state machine's errors.

        At a damaged entry, wait until it is repaired from a peer or the replica is reinstalled.
        """
        log = self._log
        try:
            while True:
                if self._pending_error is not None:
                    raise self._pending_error
                limit = min(self._allowed, log.last.index)
                if self.index >= limit:
                    self._wake = trio.Event()
                    self._idle = True
                    try:
                        await self._wake.wait()
                    finally:
                        self._idle = False
                    continue
                if self.index + 1 < log.first_index:
                    await trio.sleep(REPAIR_POLL_S)  # the log starts later, so only an installation helps
                    continue
                try:
                    await self._feed_to(limit)
                except EntryDamaged:
                    await trio.sleep(REPAIR_POLL_S)
        except Exception as error:
            self.failure = error
            raise
        finally:
            self._notify()

    async def _feed_to(self, limit: int) -> None:
        log, fed = self._log, 0
        while self.index < limit:
            entries = log.cached(self.index + 1, READ_BYTES)
            if entries is None:
                entries = await log.read(self.index + 1, READ_BYTES)
            for entry in entries:
                if entry.index > limit:
                    break
                if entry.is_blank:
                    self._refuse_blank(entry)
                self.feed(entry)
                fed += len(entry.data)
                if fed > SLICE_BYTES:
                    fed = 0
                    self._notify()
                    await trio.lowlevel.checkpoint()
        self._notify()

    def _refuse_blank(self, entry: Entry) -> None:
        """Only a later snapshot has the effects of the entries that were given up, so a peer must supply one."""
        reason = f"entry {entry.index} was given up, and this replica has no snapshot after it"
        if self._log.fault is None:
            self._log.declare_lost(reason)
        raise EntryDamaged(reason, position=entry.position, index=entry.index)

    def _notify(self) -> None:
        if self._moved is not None:
            self._moved.set()
            self._moved = None

    def feed(self, entry: Entry) -> None:
        """Feed the next entry."""
        assert entry.index == self.index + 1, f"entry {entry.index} after {self.index}"
        machine = self._machine
        if entry.flags & CONTROL:
            machine.apply_control(entry, entry.control)
        touched: dict[int, int] = {}
        if entry.kind == EntryKind.MESSAGES:
            machine.apply_records(entry, self._enter(entry, touched))
        self.index, self.end = entry.index, entry.end
        machine.entry_applied(entry, touched)

    def _enter(self, entry: Entry, touched: dict[int, int]) -> Columns:
        """Add an entry's records to the queue index, run by run, and to the key index."""
        try:
            found = columns_of(entry.records, self._machine.topic_id)
        except KeyError as error:
            raise StoreBroken(f"entry {entry.index} contains a record of an unknown topic: {error}") from None
        except RecordError as error:
            raise StoreBroken(f"entry {entry.index} contains a malformed record: {error}") from None
        extend = self._queues.extend
        for key, first, units in found.runs:
            touched[key] = extend(key, first, units)
        if found.hashes:
            self._keys.extend(found.hashes, found.seconds, found.places)
        return found
