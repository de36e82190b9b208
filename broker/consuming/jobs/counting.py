"""Counts the unfinished jobs of each consumer group that pops a topic, or for which a topic is kept."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.consuming.jobs.states import Reader, behind
from broker.consuming.position.redrive import closed_letters
from broker.slices import Sliced
from trimq.message import names, properties
from trimq.message.record import Record
from trimq.wire.body.jobs import TaskRow
from trimq.wire.body.topic_config import KEEP_FOR_GROUP

if TYPE_CHECKING:
    from broker.consuming.backlog.delayed import DelayedMessages
    from broker.consuming.backlog.filter_counts import ScanBudget
    from broker.consuming.backlog.lag import Backlog
    from broker.consuming.jobs.finding import Finder
    from broker.consuming.members.groups import GroupMembers
    from broker.consuming.position.cursor import Cursors
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.metadata.state import GroupState
    from broker.server.statistics import Statistics
    from broker.topics.resolver import Queues

__all__ = ["JobCounts"]


class JobCounts:
    """Reads the applied state of one replica. Raises like `Finder`."""

    def __init__(
        self,
        state: GroupState,
        queues: Queues,
        cursors: Cursors,
        subscriptions: SubscriptionRegistry,
        backlog: Backlog,
        members: GroupMembers,
        statistics: Statistics,
        finder: Finder,
        timers: DelayedMessages,
    ) -> None:
        self._state = state
        self._queues = queues
        self._cursors = cursors
        self._subscriptions = subscriptions
        self._backlog = backlog
        self._members = members
        self._statistics = statistics
        self._finder = finder
        self._timers = timers

    async def rows(self, is_wanted: Callable[[Reader], bool]) -> tuple[list[TaskRow], bool]:
        """Return the counts, and whether they include all timers."""
        if not (readers := [reader for reader in await self._readers() if is_wanted(reader)]):
            return [], True
        has_all_timers = await self._timers.refresh()
        budget = await self._backlog.begin()
        return [await self._row(reader, budget) async for reader in Sliced(readers, 8)], has_all_timers

    async def _readers(self) -> list[Reader]:
        state, pairs = self._state, set[tuple[str, str]]()
        for topic in state.topics.kept.values():
            if group := topic.attributes.get(KEEP_FOR_GROUP):
                pairs.add((topic.name, group))
            elif not self._subscriptions.subscribers(topic):
                pairs.add((topic.name, ""))
        async for info in Sliced(state.groups.all()):
            for name in state.tables.subscriptions.topics(info.gid):
                if self._cursors.mode_of(info.gid, name) != "pull" and state.topics.get(name.encode()) is not None:
                    pairs.add((name, info.name))
        return [Reader.of(state.tables, group, topic) for topic, group in sorted(pairs)]

    async def _row(self, reader: Reader, budget: ScanBudget) -> TaskRow:
        counts, times = Counter[str](), list[int]()
        group = self._state.groups.get(reader.group)
        for name in reader.queued_in:
            if (topic := self._state.topics.get(name.encode())) is None:
                continue
            if group is None:
                backlog = [(queue.key, queue.count_from(0), queue.bounds()[0]) for queue in self._queues.served(topic)]
            else:
                origins = [reader.topic.encode()] if name == names.retry_topic(reader.group) else None
                rows = await self._backlog.of(group, topic, budget, origins)
                backlog = [(row.queue.key, row.pending - row.leased, row.oldest) for row in rows]
            for key, waiting, oldest in backlog:
                cursor = self._cursors.applied(reader.gid, key)
                counts.update(waiting=waiting, running=cursor.held, retrying=cursor.failed)
                counts.update(scheduled=cursor.in_flight - cursor.held - cursor.failed)
                for lease in behind(cursor).values():
                    counts["waiting"] += 1
                    counts["scheduled" if lease.is_released else "retrying"] -= 1
                if (copy := await self._finder.copy_at(reader, key, oldest)) is not None:
                    times.append(_due_since(copy.record))
        return TaskRow(
            topic=reader.topic,
            group=reader.group,
            scheduled=counts["scheduled"] + self._timers.count(reader.topic),
            waiting=counts["waiting"],
            running=counts["running"],
            retrying=counts["retrying"],
            dead=await self._dead(reader, budget),
            oldestMs=min(times, default=0),
            perSecond=self._statistics.finished_per_s(reader.topic, reader.group),
            workers=tuple(self._members.consumer_ids(reader.group)),
            functions=tuple(self._members.tasks(reader.group)),
        )

    async def _dead(self, reader: Reader, budget: ScanBudget) -> int:
        topic, count = self._state.topics.get(names.dlq_topic(reader.group).encode()), 0
        for queue in () if topic is None else self._queues.served(topic):
            closed = closed_letters(self._state.tables, reader.group, queue.key)
            first = max(closed.done, queue.bounds()[0])
            marks = closed.marks_from(first)
            if len([*self._state.tables.subscriptions.topics(reader.gid)]) > 1:
                count += await self._backlog.dead_letters(reader.group, queue, reader.topic, first, marks, budget)
            else:
                count += queue.count_from(first) - len(marks)
        return count


def _due_since(record: Record) -> int:
    """A retry is as old as its first attempt."""
    for name in b"1ST_POP_TIME", properties.FIRST_FAILURE.encode():
        if (text := properties.get(record.properties, name) or b"").isdigit() and len(text) < 19:
            return min(int(text), record.store_ms)
    return record.store_ms
