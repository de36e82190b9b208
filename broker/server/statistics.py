"""Throughput of topics and consumer groups over a minute, an hour and a day: stored, consumed and sent back.

Nothing is counted per message. A topic's stored count is the growth of its queues' ends, and a consumer group's
finished count is the growth of its offsets. Both derive from the log, so every replica has them and a failover does not
reset them. Their sizes come from the queue index. Only send-backs are counted as they arrive.

The windows are those of RocketMQ's StatsItem: they advance every 10 s for the minute, every 10 minutes for the hour,
and every hour for the day. A sample reads only the queues that have grown, so an idle topic costs no time.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import trio

from broker.hooks import Component, background_task
from broker.metadata.ops import tid_of
from broker.metadata.state import Deleted, GroupState
from broker.server.metrics import Counters
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.queue_index import UNIT_WORDS, QueueIndex
from trimq.wire.body.stats import BrokerStatsData, StatsItem

__all__ = ["SAMPLE_S", "Statistics"]

SAMPLE_S: Final = 10.0
SIZED_MAX: Final = 1024
"""If a queue grows by more messages between two samples, their size is extrapolated from this many of the newest."""
SLICE: Final = 256
"""The number of queues to process between two checkpoints."""
_WINDOWS: Final = ((0.0, 7), (600.0, 7), (3600.0, 25))
"""For the minute, the hour and the day: the time between its possible starts, and their number."""
_MARKS_MAX: Final = 48


class _Windows:
    """The times of the samples at which a window starts now, or will start later."""

    def __init__(self) -> None:
        self.starts = [deque[float](maxlen=count) for _, count in _WINDOWS]
        self.now = self.previous = trio.current_time()

    def advance(self) -> None:
        self.previous, self.now = self.now, trio.current_time()
        for starts, (period, _) in zip(self.starts, _WINDOWS, strict=True):
            if not starts or self.now - starts[-1] >= period:
                starts.append(self.now)


@dataclass(slots=True)
class _Series:
    """The totals of one topic, or of one consumer group in a topic. They never decrease."""

    since: float
    count: int = 0
    size: int = 0
    marks: list[tuple[float, int, int]] = field(default_factory=list)
    """The time of each sample after which the totals grew, and the totals at that time."""
    offsets: dict[int, int] = field(default_factory=dict)
    """Queue key → the offset up to which messages have been counted."""

    def add(self, windows: _Windows, count: int, size: int = 0) -> None:
        """Add what has happened between the last two samples."""
        if not count:
            return
        if not self.marks or self.marks[-1][0] != windows.previous:
            self.marks.append((windows.previous, self.count, self.size))
        self.count, self.size = self.count + count, self.size + size
        if len(self.marks) > _MARKS_MAX:
            needed = {bisect_left(self.marks, (start,)) for starts in windows.starts for start in starts}
            self.marks = [mark for number, mark in enumerate(self.marks) if number in needed]

    def data(self, windows: _Windows, *, in_bytes: bool = False) -> BrokerStatsData:
        minute, hour, day = (self._grown(starts[0], windows.now, in_bytes) for starts in windows.starts)
        return BrokerStatsData(statsDay=day, statsHour=hour, statsMinute=minute)

    def _grown(self, start: float, now: float, in_bytes: bool) -> StatsItem:
        _, count, size = next((mark for mark in self.marks if mark[0] >= start), (now, self.count, self.size))
        count, elapsed = self.count - count, now - max(start, self.since)
        grown = self.size - size if in_bytes else count
        return StatsItem(avgpt=grown / count if count else 0.0, sum=grown, tps=grown / elapsed if elapsed else 0.0)


@dataclass(slots=True)
class _Group:
    """What is known of one consumer group."""

    sampled: Mapping[int, int] = field(default_factory=dict)
    """Its offsets at the last sample."""
    finished: dict[int, _Series] = field(default_factory=dict)
    """By topic id."""
    sent_back: dict[int, _Series] = field(default_factory=dict)


class Statistics(Component):
    """The samples of one replica."""

    def __init__(self, cluster: str, state: GroupState, queues: QueueIndex, counters: Counters) -> None:
        self._cluster = cluster
        self._state = state
        self._queues = queues
        self._counters = counters
        self._windows = _Windows()
        self._totals = {name: _Series(self._windows.now) for name in ("BROKER_PUT_NUMS", "BROKER_GET_NUMS")}
        self._topics: dict[int, _Series] = {}
        self._groups: dict[int, _Group] = {}
        self._grown: dict[int, int] = {}
        """The ends of the queues that have grown since the last sample."""
        self._sent_back = Counter[tuple[int, int]]()
        """By topic and consumer group id, since the last sample."""
        self._highest_topic: int | None = None
        """The highest topic id at the last sample, or None if the next sample is the first of this state."""
        self._scanned = 0
        state.on_deleted.extend((counters.forget, self._forget))
        state.on_touched.append(lambda ends: self._grown.update(ends))
        state.on_restored.append(self._start_over)

    def data(self, name: str, key: str) -> BrokerStatsData | None:
        """Return a statistic such as `TOPIC_PUT_NUMS` of a topic or `GROUP_GET_NUMS` of `topic@group`, or None."""
        series = self._find(name, key) if self._windows.starts[0] else None
        return series.data(self._windows, in_bytes=name.endswith("_SIZE")) if series is not None else None

    def _find(self, name: str, key: str) -> _Series | None:
        topic_name, _, group_name = key.partition("@")
        topic, group = self._state.topics.get(topic_name.encode(errors="replace")), self._state.groups.get(group_name)
        known = self._groups.get(group.gid, _Group()) if group is not None else _Group()
        match name:
            case "TOPIC_PUT_NUMS" | "TOPIC_PUT_SIZE" if topic is not None and topic_name == key:
                return self._topics.get(topic.tid) or _Series(self._windows.now)
            case "GROUP_GET_NUMS" | "GROUP_GET_SIZE" if topic is not None:
                return known.finished.get(topic.tid)
            case "SNDBCK_PUT_NUMS" if topic is not None:
                return known.sent_back.get(topic.tid)
        return self._totals.get(name) if key == self._cluster else None

    def sent_back(self, topic: str, group: str) -> None:
        """Count a message of a topic that a consumer group sent back."""
        origin, reader = self._state.topics.get(topic.encode(errors="replace")), self._state.groups.get(group)
        if origin is not None and reader is not None:
            self._sent_back[origin.tid, reader.gid] += 1

    def finished_per_s(self, topic: str, group: str) -> float:
        """Return how many of a topic's messages a consumer group finished per second over the last minute."""
        found = self.data("GROUP_GET_NUMS", f"{topic}@{group}")
        return found.statsMinute.tps if found is not None else 0.0

    def _forget(self, deleted: Deleted) -> None:
        for tid in deleted.topics.values():
            self._topics.pop(tid, None)
        for gid in deleted.groups.values():
            self._groups.pop(gid, None)

    def _start_over(self) -> None:
        self._topics, self._groups, self._highest_topic = {}, {}, None

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Sample until cancelled."""
        task_status.started()
        while True:
            await self._sample()
            await trio.sleep(SAMPLE_S)

    async def _sample(self) -> None:
        windows, highest, self._highest_topic = self._windows, self._highest_topic, self._state.topics.highest
        windows.advance()
        totals = self._counters.put_messages, self._counters.get_messages
        for series, total in zip(self._totals.values(), totals, strict=True):
            series.add(windows, total - series.count)
        grown, self._grown = self._grown, {}
        async for tid in Sliced(() if highest is None else range(highest + 1, self._state.topics.highest + 1), SLICE):
            if tid in self._state.topics.by_id:
                self._topics.setdefault(tid, _Series(windows.previous))
        async for key in Sliced(self._queues.keys() if highest is None else grown, SLICE):
            if (tid := tid_of(key)) in self._state.topics.by_id:
                if tid not in self._topics:
                    self._topics[tid] = _Series(-math.inf)  # older than every window
                await self._count(self._topics[tid], key, self._queues.next_offset(key), from_zero=highest is not None)
        for gid in list(self._state.groups.by_id):
            await self._turn()
            await self._sample_group(gid, highest)
        sent_back, self._sent_back = self._sent_back, Counter()
        async for (tid, gid), count in Sliced(sent_back.items(), SLICE):
            if gid in self._state.groups.by_id:
                known = self._groups.setdefault(gid, _Group())
                known.sent_back.setdefault(tid, _Series(windows.previous)).add(windows, count)

    async def _sample_group(self, gid: int, highest_topic: int | None) -> None:
        """Count a group's progress. Its first offsets in a topic are the baseline, unless the topic is new too."""
        topics, offsets, group = self._state.topics, self._state.offsets.of_group(gid), self._groups.get(gid)
        if offsets == (group.sampled if group is not None else {}) or gid not in self._state.groups.by_id:
            return
        group = self._groups.setdefault(gid, _Group())
        group.sampled, by_topic = dict(offsets), self._by_topic(gid)
        group.finished = {tid: series for tid, series in group.finished.items() if tid in by_topic}
        group.sent_back = {tid: series for tid, series in group.sent_back.items() if tid in topics.by_id}
        for tid, ends in by_topic.items():
            from_zero = tid in group.finished or (highest_topic is not None and tid > highest_topic)
            if tid not in group.finished:
                group.finished[tid] = _Series(self._windows.previous if from_zero else self._windows.now)
            for key, end in ends.items():
                await self._turn()
                await self._count(group.finished[tid], key, end, from_zero=from_zero)

    async def _turn(self) -> None:
        self._scanned += 1
        if self._scanned % SLICE == 0:
            await trio.lowlevel.checkpoint()

    def _by_topic(self, gid: int) -> dict[int, dict[int, int]]:
        """Return a consumer group's offsets by topic and queue."""
        found: dict[int, dict[int, int]] = {}
        for key, offset in self._state.offsets.of_group(gid).items():
            found.setdefault(tid_of(key), {})[key] = offset
        for tid, offsets in found.items():
            if (topic := self._state.topics.by_id.get(tid)) is not None:  # a move must not count as progress
                found[tid] = topic.stored_offsets(offsets, self._queues.next_offset)
        return found

    async def _count(self, series: _Series, key: int, end: int, *, from_zero: bool) -> None:
        """Count a queue's messages up to `end`. A queue that is new to the series starts at zero, or else there."""
        before = series.offsets.setdefault(key, 0 if from_zero else end)
        if before < end:
            series.offsets[key] = end
            series.add(self._windows, end - before, await self._size(key, before, end))

    async def _size(self, key: int, start: int, end: int) -> int:
        start = max(start, self._queues.first_offset(key))
        if start >= end:
            return 0
        try:
            words = await self._queues.units(key, max(start, end - SIZED_MAX), min(end - start, SIZED_MAX))
        except (LookupError, StoreError, OSError):
            return 0  # deleted or corrupt, so their size is unknown
        return sum(words[1::UNIT_WORDS]) * (end - start) * UNIT_WORDS // len(words) if words else 0
