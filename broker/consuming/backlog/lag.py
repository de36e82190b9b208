"""The backlog: the messages that a subscription has yet to process.

Lag, metrics, drains and the checks before a topic shrinks all use `Backlog.of`. In each queue, the backlog starts at
the committed offset, or at the subscription's start if there is no offset. It excludes

- messages that retention deleted, unless they may still be retried,
- messages that the filter drops, or that a pop consumer has acknowledged, and
- dead letters that the group has redriven individually.

A subscription's retries are the backlog of its retry topics, including retries that are still delayed. Messages that a
member which pulls has finished past its committed offset count unless its hold lists them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.consuming.backlog.filter_counts import FilterCount, FilterCounts, RecordFilter, ScanBudget
from broker.consuming.members.other_filters import filters_of
from broker.consuming.position.cursor import LeaseCount
from broker.consuming.position.redrive import closed_by
from broker.filter.selection import FilterCache, accepts
from broker.log.requests import Refused
from broker.metadata import retry_topics
from broker.metadata.row_kinds import REDRIVEN
from broker.metadata.skips import gaps
from broker.metadata.subscriptions import Subscription
from broker.metadata.topics import retried_topic
from broker.slices import Sliced
from trimq.message import names, properties
from trimq.message.imports import redrive_group

if TYPE_CHECKING:
    from broker.consuming.backlog.delayed import DelayedMessages
    from broker.consuming.position.cursor import Cursors
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.consuming.subscriptions.starts import Starts
    from broker.metadata.groups import GroupInfo
    from broker.metadata.state import GroupState
    from broker.metadata.topics import Topic
    from broker.store.queue_index import QueueIndex
    from broker.topics.queue import Queue
    from broker.topics.resolver import Queues
    from trimq.message.record import RecordHead

__all__ = ["Backlog", "QueueBacklog", "Unprocessed"]

REMOTE_S: Final = 0.25
"""How long one request waits for former owners in all. The owner also asks them periodically."""


class QueueBacklog(NamedTuple):
    """A consumer group's backlog in one queue."""

    queue: Queue
    offset: int
    """The committed offset or subscription start, or an earlier popped message. Never a deleted message."""
    delivered: int
    """The offset after the popped messages."""
    end: int
    pending: int
    """The number of messages to process, including those in flight and delayed retries."""
    oldest: int
    """The offset of the first pending message in the queue, or `end` if there is none."""
    leased: int
    """The number of pending messages that are in flight."""
    first_ready: int = -1
    """The offset of the first popped message that waits for the next pop, or -1."""
    deleted: int = 0
    """The number of deleted messages that the group's committed offset has yet to pass."""

    def in_flight(self, pulled: int) -> int:
        """Return the number of pending messages that have been popped, or pulled before that offset."""
        return min(self.pending, self.leased + max(0, pulled - max(self.delivered, self.oldest)))

    def next_ready(self, pulled: int) -> int:
        """Return the offset of the first message that waits to be delivered, or `end` if there is none."""
        if self.in_flight(pulled) == self.pending:
            return self.end
        return self.first_ready if self.first_ready >= 0 else max(self.oldest, self.delivered, pulled)


class Unprocessed(NamedTuple):
    """The messages that would be lost if some queues were removed."""

    messages: int
    groups: frozenset[str]
    """The consumer groups that have yet to process some of them. Empty if no group subscribes."""

    @classmethod
    def total(cls, parts: Iterable[Unprocessed]) -> Unprocessed:
        listed = list(parts)
        return cls(sum(each.messages for each in listed), frozenset().union(*(each.groups for each in listed)))

    @property
    def by(self) -> str:
        return ", ".join(sorted(self.groups)) or "any consumer group"


class Backlog:
    """Computes backlogs from the applied state of one replica."""

    def __init__(
        self,
        state: GroupState,
        index: QueueIndex,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        starts: Starts,
        delayed: DelayedMessages,
        cursors: Cursors,
    ) -> None:
        self._state = state
        self._queues = queues
        self._subscriptions = subscriptions
        self._starts = starts
        self.delayed = delayed
        """The retries that wait out their delay before they enter a retry topic."""
        self._cursors = cursors
        self._filters = FilterCache()
        self._counts = FilterCounts(index)

    async def begin(self, *, remote: bool = False) -> ScanBudget:
        """Prepare for a request, and return the budget to pass to `of`. With `remote`, it may ask other brokers."""
        await self.delayed.refresh()
        return ScanBudget(remote_s=REMOTE_S if remote else 0.0)

    async def topics(self, group: GroupInfo) -> list[Topic]:
        """Return the topics in which a group can have a backlog: subscribed ones, those kept for it, and retries."""
        found = [*await self._subscriptions.topics(group), *self._state.topics.kept_for(group.name)]
        retries = [retry_topics.pop_retries(self._state.tables, group.name, each.name) for each in found]
        own = self._state.topics.get(names.retry_topic(group.name).encode())
        if own is not None and (self.delayed.count(own.name) or any(q.count_from(0) for q in self._queues.served(own))):
            retries.append(own)
        return list({each.tid: each for each in (*found, *retries) if each is not None}.values())

    async def of(
        self, group: GroupInfo, topic: Topic, budget: ScanBudget, origins: Collection[bytes] | None = None
    ) -> list[QueueBacklog]:
        """Return a group's backlog in each queue of a topic that this replica group serves.

        For the group's own retry topic, `origins` limits the count to the retries of those topics.
        """
        subscription = self._subscription(group, topic)
        wanted = self._filter(group, topic, subscription) if origins is None else self._origin_filter(origins)
        found: list[QueueBacklog] = []
        async for queue in Sliced(self._queues.served(topic), 64):
            start = await self._start(group, queue, budget)
            first = max(start, queue.bounds()[0])
            if start < queue.bounds()[1] - queue.tail.bounds()[1]:  # before the present physical queue
                first = max(first, await _first_offset(queue, budget))
            row = await self._of_queue(group, queue, wanted, first, (0, queue.bounds()[1]), budget)
            found.append(row._replace(deleted=first - start))
        if found and topic.name == names.retry_topic(group.name):
            found[0] = found[0]._replace(pending=found[0].pending + self.delayed.count(topic.name, origins))
        return found

    async def dead_letters(
        self, group: str, queue: Queue, topic: str, first: int, closed: Sequence[int], budget: ScanBudget
    ) -> int:
        """Count the dead letters that came from one topic, from an offset on, without these ascending ones."""
        wanted = self._origin_filter([topic.encode()])
        count, _ = await self._counts.count(group, queue, wanted, first, queue.bounds()[1], budget)
        return count - len(await self._counts.select(group, queue, wanted, closed, budget) if closed else ())

    async def unprocessed(self, topic: Topic, spans: Iterable[tuple[Queue, int, int]]) -> Unprocessed:
        """Count the unprocessed messages in the spans `(queue, first, end)`, using the largest backlog in each.

        In a topic without subscribers, all messages count.
        """
        budget, found = ScanBudget(), list[Unprocessed]()
        readers = [each for each in self._subscriptions.subscribers(topic) if not names.is_system_group(each.name)]
        marks = self._state.rows.of_topic(REDRIVEN, topic.tid) if _holds_dead_letters(topic) else {}
        if _holds_dead_letters(topic) and await self._are_open_until_redriven(topic):
            readers = [each for each in readers if each.name == redrive_group(_owner_of(topic))]
        for queue, first, end in spans:
            redrivers = {gid for (gid, key), offsets in marks.items() if key == queue.key and offsets}
            groups = self._state.groups.among(redrivers.union(each.gid for each in readers))
            owed: dict[str, int] = {}
            for group in groups:
                subscription = self._subscription(group, topic)
                start = await self._start(group, queue, budget)
                wanted = self._filter(group, topic, subscription)
                owed[group.name] = (await self._of_queue(group, queue, wanted, start, (first, end), budget)).pending
            most = max(owed.values(), default=_between(queue, first, end))
            found.append(Unprocessed(most, frozenset(name for name, count in owed.items() if count)))
        return Unprocessed.total(found)

    async def _are_open_until_redriven(self, dead_letters: Topic) -> bool:
        """Return whether reading does not finish them, because they come from a task or a topic that is kept."""
        owner, groups = _owner_of(dead_letters), self._state.groups
        if groups.get(owner + names.RESULTS_SUFFIX) is not None:
            return True
        sources = await self._subscriptions.topics(group) if (group := groups.get(owner)) is not None else ()
        return any(each.is_kept for each in sources)

    def _subscription(self, group: GroupInfo, topic: Topic) -> Subscription:
        found = self._subscriptions.get(group, topic) or self._subscriptions.by_pattern(group, topic.name)
        return found or Subscription()

    async def _start(self, group: GroupInfo, queue: Queue, budget: ScanBudget) -> int:
        """Where the consumer will choose the start, every message counts."""
        committed = self._state.offsets.get(group.gid, queue.key)
        if committed is not None:
            return committed
        if budget.reads:
            with suppress(Refused):  # a former owner of the queue is down
                return await self._starts.find(group.name, queue) or 0
        return self._starts.at_worst(group.name, queue) or 0

    def _filter(self, group: GroupInfo, topic: Topic, subscription: Subscription) -> RecordFilter | None:
        """Return the filter to count with, or None if every message counts."""
        topics = self._state.topics
        if topic.name == names.retry_topic(group.name) and topics.deleted:
            return RecordFilter(f"deleted before {topics.last_deleted}", None, self._has_topic)
        wanted = filters_of(self._state.tables, group.gid, topic.name, subscription, self._filters)
        if not wanted or any(each.codes is None and each.test is None for each in wanted):
            return None
        name = " or ".join(f"{type(each).__name__} {each.expression}" for each in wanted)
        if all(each.test is None for each in wanted):
            return RecordFilter(name, frozenset(code for each in wanted for code in each.codes or ()), None)
        return RecordFilter(name, None, lambda head: any(accepts(each, head.properties) for each in wanted))

    def _origin_filter(self, origins: Collection[bytes]) -> RecordFilter:
        def test(retry: RecordHead) -> bool:
            return properties.read_from(retry.properties) in origins and self._has_topic(retry)

        deleted = self._state.topics.last_deleted
        return RecordFilter(f"from {sorted(origins)}, deleted before {deleted}", None, test)

    def _has_topic(self, retry: RecordHead) -> bool:
        return not self._state.topics.deleted_after(retried_topic(retry), retry.position)

    async def _of_queue(
        self,
        group: GroupInfo,
        queue: Queue,
        wanted: RecordFilter | None,
        start: int,
        span: tuple[int, int],
        budget: ScanBudget,
    ) -> QueueBacklog:
        first, end = max(span[0], queue.bounds()[0]), span[1]
        offset = max(start, first)
        cursor = self._cursors.applied(group.gid, queue.key)
        delivered, leased = max(offset, cursor.next), cursor.count_backlog(first, end)
        copies, ready = cursor.backlog(first, end) if wanted is not None and queue.topic.holds_copies else ([], [])
        if wanted is None and (closed := closed_by(self._state.tables, group.gid, queue.key)).marked:
            unread = FilterCount(closed.count_open(delivered, end), closed.first_open(delivered, end))
        else:
            finished = [(max(low, delivered), high) for low, high in cursor.pushed.finished if high > delivered]
            counts = [await self._count(group, queue, wanted, gap, budget) for gap in gaps(delivered, end, finished)]
            unread = FilterCount(
                sum(gap.messages for gap in counts), next((gap.first for gap in counts if gap.messages), end)
            )
        if copies and wanted is not None:  # their topics may have been deleted since
            copies = await self._counts.select(group.name, queue, wanted, copies, budget)
            leased = LeaseCount.of(copies, sorted({*ready}.intersection(copies)))
        oldest = unread.first
        if leased.unfinished:
            offset, oldest = min(offset, leased.first), leased.first
        retries = cursor.retriable(span[0], min(first, end))
        pending, in_flight = leased.unfinished + unread.messages + retries, leased.unfinished - leased.ready + retries
        return QueueBacklog(queue, offset, delivered, end, pending, oldest, in_flight, leased.first_ready)

    async def _count(
        self, group: GroupInfo, queue: Queue, wanted: RecordFilter | None, span: tuple[int, int], budget: ScanBudget
    ) -> FilterCount:
        if wanted is None:
            return FilterCount(_between(queue, *span), span[0])
        return await self._counts.count(group.name, queue, wanted, *span, budget)


async def _first_offset(queue: Queue, budget: ScanBudget) -> int:
    """Return a moved queue's first offset according to its former owners, or 0 if they do not respond in time."""
    if queue.key not in budget.first_offsets and budget.remote_s > 0:
        budget.first_offsets[queue.key] = 0
        with trio.move_on_after(budget.remote_s) as scope, suppress(Refused):
            budget.first_offsets[queue.key] = await queue.first_offset()
        budget.remote_s = scope.deadline - trio.current_time()
    return budget.first_offsets.get(queue.key, 0)


def _holds_dead_letters(topic: Topic) -> bool:
    return topic.name.startswith(names.DLQ_PREFIX)


def _owner_of(dead_letters: Topic) -> str:
    return dead_letters.name.removeprefix(names.DLQ_PREFIX)


def _between(queue: Queue, first: int, end: int) -> int:
    return max(0, queue.count_from(first) - queue.count_from(end))
