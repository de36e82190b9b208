"""Throughput of topics and consumer groups over a minute, an hour and a day: stored, consumed and sent back.

Nothing is counted on the hot path. A topic's stored count is the growth of its queues' ends, and a consumer group's
finished count is the growth of its offsets. Both derive from the log, so every replica has them and a failover does not
reset them. Their sizes come from the queue index. Only send-backs are counted as they arrive.

The windows are those of RocketMQ's StatsItem: a sample every 10 s for the minute, every 10 minutes for the hour, and
every hour for the day. All totals are read every 10 s, in slices.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

import trio

from broker.hooks import Component, background_task
from broker.metadata.ops import key_of, tid_of
from broker.metadata.state import GroupState
from broker.server.metrics import Counters
from broker.store.errors import StoreError
from broker.store.queue_index import UNIT_WORDS, QueueIndex
from trimq.wire.body.stats import BrokerStatsData, StatsItem

__all__ = ["GROUP_GET", "SAMPLE_S", "TOPIC_PUT", "Statistics"]

SAMPLE_S = 10.0
TOPIC_PUT = "TOPIC_PUT_NUMS"
GROUP_GET = "GROUP_GET_NUMS"
SENT_BACK = "SNDBCK_PUT_NUMS"
TOPIC = -1
"""The reader id of the topic itself. The other readers of a queue are consumer group ids."""
ITEMS_MAX = 100_000
"""The maximum number of items that are sampled."""
SIZED_MAX = 1024
"""If a queue grows by more messages between two samples, their size is extrapolated from this many of the newest."""
SLICE = 256
"""The number of items to process between two checkpoints."""


@dataclass(slots=True)
class _Item:
    """Samples of (seconds, total), oldest first. Totals never decrease."""

    minute: list[tuple[float, int]] = field(default_factory=list)
    hour: list[tuple[float, int]] = field(default_factory=list)
    day: list[tuple[float, int]] = field(default_factory=list)

    def sample(self, now: float, total: int) -> None:
        newest = self.day[-1][1] if self.day else total
        total = max(total, self.minute[-1][1] if self.minute else newest)
        sample = now, total
        for samples, period, most in (self.minute, 0.0, 7), (self.hour, 600.0, 7), (self.day, 3600.0, 25):
            if not (samples and period) or now - samples[-1][0] >= period:
                samples.append(sample)
                del samples[:-most]

    def data(self, events: _Item) -> BrokerStatsData:
        """Return the statistics. `events` counts the messages that this item measures, and may be the item itself."""
        return BrokerStatsData(
            statsDay=_grown(self.day, self.minute[-1], events.day, events.minute[-1]),
            statsHour=_grown(self.hour, self.minute[-1], events.hour, events.minute[-1]),
            statsMinute=_grown(self.minute, self.minute[-1], events.minute, events.minute[-1]),
        )


_Samples = list[tuple[float, int]]


def _grown(
    samples: _Samples, newest: tuple[float, int], events: _Samples, newest_event: tuple[float, int]
) -> StatsItem:
    then, before = samples[0]
    now, total = newest
    grown, count = total - before, newest_event[1] - events[0][1]
    return StatsItem(avgpt=grown / count if count else 0.0, sum=grown, tps=grown / (now - then) if now > then else 0.0)


class Statistics(Component):
    """The samples of one replica."""

    def __init__(self, cluster: str, state: GroupState, queues: QueueIndex, counters: Counters) -> None:
        self._cluster = cluster
        self._state = state
        self._queues = queues
        self._counters = counters
        state.on_deleted.append(counters.forget)
        self._items: dict[tuple[str, str], _Item] = {}
        self._sized: dict[int, dict[int, int]] = {}
        """Reader → queue → the offset up to which sizes have been summed."""
        self._totals: dict[int, dict[int, int]] = {}
        """Consumer group → topic → the sum of its offsets at the last sample."""
        self._sent_back: Counter[str] = Counter()
        self._scanned = 0
        self._last: tuple[float, int] | None = None
        """When the last sample was taken, and the highest topic id then."""

    def data(self, name: str, key: str) -> BrokerStatsData | None:
        """Return a statistic such as `TOPIC_PUT_NUMS` of a topic or `GROUP_GET_NUMS` of `topic@group`, or None."""
        item = self._items.get((name, key))
        return item.data(self._items[name.replace("_SIZE", "_NUMS"), key]) if item is not None else None

    def sent_back(self, topic: str, group: str) -> None:
        """Count a message of a topic that a consumer group sent back."""
        key = f"{topic}@{group}"
        if key not in self._sent_back:
            self._put(SENT_BACK, key, trio.current_time(), 0)
        self._sent_back[key] += 1

    def finished_per_s(self, topic: str, group: str) -> float:
        """Return how many of a topic's messages a consumer group finished per second over the last minute."""
        found = self.data(GROUP_GET, f"{topic}@{group}")
        return found.statsMinute.tps if found is not None else 0.0

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Sample until cancelled."""
        task_status.started()
        while True:
            await self._sample(trio.current_time())
            await trio.sleep(SAMPLE_S)

    async def _sample(self, now: float) -> None:
        self._put("BROKER_PUT_NUMS", self._cluster, now, self._counters.put_messages)
        self._put("BROKER_GET_NUMS", self._cluster, now, self._counters.get_messages)
        sized: dict[int, dict[int, int]] = {}
        then, highest = self._last or (now, self._state.topics.highest)
        self._last = now, self._state.topics.highest
        for info in list(self._state.topics.all()):
            await self._turn(info.queue_count)
            keys = [key_of(info.tid, queue) for queue in range(max(info.read_queues, info.write_queues))]
            ends = {key: self._queues.next_offset(key) for key in keys}
            if info.tid > highest:
                self._begin(TOPIC_PUT, info.name, then, TOPIC, ends)
            self._put(TOPIC_PUT, info.name, now, sum(ends.values()))
            self._grow("TOPIC_PUT_SIZE", info.name, now, await self._bytes(TOPIC, ends, sized))
        totals: dict[int, dict[int, int]] = {}
        for group in list(self._state.groups.all()):
            await self._turn()
            if self._is_idle(group.gid):
                sized[group.gid], totals[group.gid] = self._sized[group.gid], self._totals[group.gid]
                for tid, total in totals[group.gid].items():
                    if (read := self._state.topics.by_id.get(tid)) is not None:
                        self._put_group(f"{read.name}@{group.name}", now, total, 0)
                        await self._turn()
                continue
            sums = totals[group.gid] = {}
            for tid, offsets in self._by_topic(group.gid).items():
                await self._turn(len(offsets))
                if (read := self._state.topics.by_id.get(tid)) is not None:
                    key, sums[tid] = f"{read.name}@{group.name}", sum(offsets.values())
                    if tid > highest:
                        self._begin(GROUP_GET, key, then, group.gid, offsets)
                    self._put_group(key, now, sums[tid], await self._bytes(group.gid, offsets, sized))
        self._sized, self._totals = sized, totals
        for key, total in list(self._sent_back.items()):
            if self._state.groups.get(key.rpartition("@")[2]) is None:
                del self._sent_back[key]
            else:
                self._put(SENT_BACK, key, now, total)
        for gone in [key for key, item in self._items.items() if item.minute[-1][0] != now]:
            del self._items[gone]

    def _is_idle(self, gid: int) -> bool:
        """Return whether a group's offsets are unchanged since the last sample, so that they can be skipped."""
        topics = self._state.topics.by_id
        if gid not in self._totals or self._sized.get(gid) != self._state.offsets.of_group(gid):
            return False
        return not any(tid in topics and topics[tid].renumbers for tid in self._totals[gid])

    def _put_group(self, key: str, now: float, total: int, grown: int) -> None:
        self._put(GROUP_GET, key, now, total)
        self._grow("GROUP_GET_SIZE", key, now, grown)

    def _begin(self, name: str, key: str, then: float, reader: int, queues: Mapping[int, int]) -> None:
        """Start a topic created since the last sample at zero, so that its first messages are counted too."""
        for each in (name, name.replace("_NUMS", "_SIZE")):
            self._items.pop((each, key), None)  # left over from a deleted topic with the same name
            self._put(each, key, then, 0)
        self._sized.setdefault(reader, {}).update(dict.fromkeys(queues, 0))

    async def _turn(self, queues: int = 0) -> None:
        self._scanned += 1 + queues // 8
        if self._scanned >= SLICE:
            self._scanned = 0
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

    async def _bytes(self, reader: int, ends: Mapping[int, int], sized: dict[int, dict[int, int]]) -> int:
        """Return the size of the messages that a reader has passed since the last sample, and update `sized`."""
        grown, earlier, noted = 0, self._sized.get(reader, {}), sized.setdefault(reader, {})
        for key, end in ends.items():
            before = earlier.get(key, end)
            noted[key] = max(before, end)
            if before >= end or (start := max(before, self._queues.first_offset(key))) >= end:
                continue
            try:
                words = await self._queues.units(key, max(start, end - SIZED_MAX), min(end - start, SIZED_MAX))
            except (LookupError, StoreError, OSError):
                continue  # deleted or corrupt, so their size is unknown
            if words:
                grown += sum(words[1::UNIT_WORDS]) * (end - start) * UNIT_WORDS // len(words)
        return grown

    def _grow(self, name: str, key: str, now: float, grown: int) -> None:
        item = self._items.get((name, key))
        self._put(name, key, now, grown + (item.minute[-1][1] if item is not None else 0))

    def _put(self, name: str, key: str, now: float, total: int) -> None:
        item = self._items.get((name, key))
        if item is None:
            if len(self._items) >= ITEMS_MAX:
                return
            item = self._items[name, key] = _Item()
        item.sample(now, total)
