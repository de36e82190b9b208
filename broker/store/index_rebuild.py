"""Recreates index files from the log, after an installation, which does not transfer them, and when one is damaged.

A scan knows only the current topics, not their history, so it skips the records of deleted topics. If a topic was
deleted and recreated, its queues restart at offset 0 in the middle of the log. Their earlier records belong to the
deleted topic and are dropped.
"""

from __future__ import annotations

from array import array
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

import trio

from broker.store.commit_log import CommitLog
from broker.store.entry import EntryKind
from broker.store.key_index import TIMER_TOPIC, KeyIndex, KeySealing, due_time, index_values, key_hash
from broker.store.queue_index import LOST_CODE, UNIT_WORDS, QueueIndex, UnitRun
from broker.store.snapshot import Snapshot
from trimq.message.record import iter_records
from trimq.message.tags import tags_code

__all__ = ["REBUILD_READ_BYTES", "RangeScan", "rebuild_index", "scan_range"]

REBUILD_READ_BYTES: Final = 1024 * 1024
RANGE_UNITS: Final = 1 << 17
"""The number of units per file in a rebuild."""


class _Gaps:
    """Finds the offsets whose records were given up (`blanks.py`). They keep their units, which reads skip."""

    def __init__(self, lows: Iterable[tuple[int, int]] = ()) -> None:
        self.found: list[tuple[int, range]] = []
        self.blank_at = 0
        """A position in the latest blank, or 0."""
        self.ends = {key: (low, 0) for key, low in lows}
        """By queue key, the next offset and the position of the last unit."""

    def fill(self, scan: RangeScan, key: int, offset: int) -> None:
        """Add units up to `offset`, if a blank follows the queue's last one."""
        end, position = self.ends.get(key, (offset, 0))
        if end < offset and position < self.blank_at:
            self.found.append((key, range(end, offset)))
            for lost in range(end, offset):
                scan.unit(key, lost, self.blank_at, 1, LOST_CODE)


@dataclass(slots=True)
class RangeScan:
    """The index data of a range of entries."""

    first: int
    last: int
    """The last entry covered, inclusive."""
    starts: dict[int, int] = field(default_factory=dict)
    words: dict[int, array[int]] = field(default_factory=dict)
    restarted: set[int] = field(default_factory=set)
    """The queues whose offsets restarted in this range."""
    units: int = 0
    hashes: array[int] = field(default_factory=lambda: array("I"))
    seconds: array[int] = field(default_factory=lambda: array("I"))
    positions: array[int] = field(default_factory=lambda: array("Q"))

    def unit(self, key: int, offset: int, position: int, size: int, tags: int) -> None:
        words = self.words.get(key)
        if words is None:
            words = self.words[key] = array("q")
            self.starts[key] = offset
        elif offset != self.starts[key] + len(words) // UNIT_WORDS:
            del words[:]
            self.starts[key] = offset
            self.restarted.add(key)
        words.extend((position, size, tags))
        self.units += 1

    def key(self, tid: int, key: bytes, store_ms: int, position: int) -> None:
        self.hashes.append(key_hash(tid, key))
        self.seconds.append(store_ms // 1000 & 0xFFFFFFFF)
        self.positions.append(position)

    @property
    def runs(self) -> list[UnitRun]:
        return [UnitRun(key, self.starts[key], self.words[key]) for key in sorted(self.words)]

    @property
    def keys(self) -> KeySealing:
        return KeySealing(self.first, self.last, self.hashes, self.seconds, self.positions)


async def scan_range(
    log: CommitLog,
    first: int,
    last: int,
    topic_id: Callable[[bytes], int],
    *,
    units_max: int = 1 << 60,
    gaps: _Gaps | None = None,
) -> RangeScan:
    """Scan entries from `first` to `last`, or until `units_max` units are found. Raises like `CommitLog.read`."""
    found, gaps = RangeScan(first, first - 1), gaps or _Gaps()
    while found.last < last and found.units < units_max:
        for entry in await log.read(found.last + 1, REBUILD_READ_BYTES):
            if entry.index > last:
                break
            if entry.kind == EntryKind.MESSAGES:
                _scan_records(entry.records, found, topic_id, gaps)
            elif entry.is_blank:
                gaps.blank_at = entry.end - 1
            found.last = entry.index
            await trio.lowlevel.checkpoint()
    return found


def _scan_records(records: memoryview, found: RangeScan, topic_id: Callable[[bytes], int], gaps: _Gaps) -> None:
    for head in iter_records(records):
        try:
            tid = topic_id(head.topic)
        except KeyError:
            continue
        tag, uniq, words = index_values(head.properties)
        code = due_time(head.properties) if head.topic == TIMER_TOPIC else tags_code(tag) if tag else 0
        key = tid << 16 | head.queue_id
        if gaps.blank_at:
            gaps.fill(found, key, head.queue_offset)
        gaps.ends[key] = head.queue_offset + 1, head.position
        found.unit(key, head.queue_offset, head.position, head.size, code)
        if uniq:
            found.key(tid, uniq, head.store_ms, head.position)
        for word in (words or b"").split(b" "):
            if word:
                found.key(tid, word, head.store_ms, head.position)


async def rebuild_index(
    log: CommitLog,
    queues: QueueIndex,
    keys: KeyIndex,
    snapshot: Snapshot,
    topic_id: Callable[[bytes], int],
    free_space: Callable[[], Awaitable[None]],
) -> list[tuple[int, range]]:
    """Rebuild both indexes from the log's first entry up to a snapshot, discarding their current content.

    Return the queue keys and offsets whose records were given up. Raises `StoreBroken` if the log and the snapshot
    disagree, and the errors of `CommitLog.read`.
    """
    await queues.clear()
    await keys.clear()
    firsts: dict[int, int] = {}
    gaps = _Gaps(zip(snapshot.keys, snapshot.lows, strict=True))
    index = log.first_index
    while index <= snapshot.at.index:
        found = await scan_range(log, index, snapshot.at.index, topic_id, units_max=RANGE_UNITS, gaps=gaps)
        if found.last == snapshot.at.index:
            for key, last_end in zip(snapshot.keys, snapshot.ends, strict=True):
                gaps.fill(found, key, last_end)
        for key, start in found.starts.items():
            end = firsts.get(key)
            if end is None or key in found.restarted or start == 0:
                firsts[key] = start
        await queues.add_rebuilt(found.runs, found.first, found.last, log.lineage)
        await keys.seal(found.keys, log.lineage)
        await free_space()
        index = found.last + 1
    queues.finish_rebuilt(snapshot.keys, snapshot.lows, snapshot.ends, snapshot.at.index, firsts)
    keys.finish_rebuilt(snapshot.at.index)
    return gaps.found
