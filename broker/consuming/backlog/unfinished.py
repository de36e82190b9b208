"""The messages that retention must keep, because their topic is kept until done.

Those are the messages that some subscriber has not finished, the subscribers' retries, and their open dead letters. In
a topic that lacks its expected subscriber, or any, they are all messages. Every replica derives them from its applied
state, so no message depends on a leader having noticed it in time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import trio

from broker.consuming.backlog.filter_counts import ScanBudget
from broker.consuming.backlog.lag import Backlog, QueueBacklog
from broker.consuming.position.cursor import Cursors
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.metadata.groups import GroupInfo
from broker.metadata.holds import HOLDS
from broker.metadata.retry_topics import pop_retries
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.slices import Sliced
from broker.store.message_store import KeptSpace, MessageStore
from trimq.message import names
from trimq.message.imports import redrive_group
from trimq.wire.body.topic_config import KEEP_FOR_GROUP

__all__ = ["Needed", "Unfinished"]

GAPS_MAX: Final = 10_000
"""The most offsets that are listed singly between those that a push consumer has finished."""


@dataclass(slots=True)
class Needed:
    """The offsets of one queue that must be kept."""

    unread: int
    """All from this one on."""
    holder: str
    """Who needs the oldest of them, in words."""
    leased: list[int] = field(default_factory=list)
    """Single earlier ones, ascending."""

    @property
    def first(self) -> int:
        return self.next_from(0)

    def next_from(self, offset: int) -> int:
        """Return the first needed offset at or after this one."""
        at = bisect_left(self.leased, offset)
        unread = max(offset, self.unread)
        return min(self.leased[at], unread) if at < len(self.leased) else unread

    def including(self, other: Needed) -> Needed:
        holder = self.holder if self.first <= other.first else other.holder
        return Needed(min(self.unread, other.unread), holder, sorted({*self.leased, *other.leased}))


class Unfinished:
    """The needed messages of one replica."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        subscriptions: SubscriptionRegistry,
        backlog: Backlog,
        cursors: Cursors,
    ) -> None:
        self._state = state
        self._store = store
        self._subscriptions = subscriptions
        self._backlog = backlog
        self._cursors = cursors
        store.oldest_unfinished = self.oldest_position

    async def by_queue(self) -> dict[int, Needed]:
        """Return what is needed, by queue key."""
        found: dict[int, Needed] = {}
        async for topic in Sliced(self._state.topics.kept.values(), 16):
            groups = [
                group for group in self._subscriptions.subscribers(topic) if not names.is_system_group(group.name)
            ]
            expected = topic.attributes.get(KEEP_FOR_GROUP)
            if expected is not None and all(group.name != expected for group in groups):
                await self._add(found, topic, None, f"consumer group {expected}, which has not read {topic.name} yet")
            elif not groups:
                await self._add(found, topic, None, f"topic {topic.name}, which has no consumer group")
            for group in groups:
                await self._add_group(found, topic, group)
        return found

    async def _add_group(self, found: dict[int, Needed], topic: Topic, group: GroupInfo) -> None:
        state = self._state
        own_retries = state.topics.get(names.retry_topic(group.name).encode())
        for source in topic, pop_retries(state.tables, group.name, topic.name), own_retries:
            if source is not None:
                await self._add(found, source, group, f"consumer group {group.name} in topic {topic.name}")
        if (dead := state.topics.get(names.dlq_topic(group.name).encode())) is not None:
            redriver = state.groups.get(redrive_group(group.name))
            await self._add(found, dead, redriver, f"the dead letters of consumer group {group.name}")

    async def _add(self, found: dict[int, Needed], topic: Topic, group: GroupInfo | None, holder: str) -> None:
        """Add what a group needs of a topic: everything if there is no group, or if it cannot read a queue."""
        await trio.lowlevel.checkpoint()
        needs = {key: Needed(0, holder) for key in topic.keys()}  # noqa: SIM118  (no dict)
        if group is not None:
            for row in await self._backlog.of(group, topic, ScanBudget(reads=False)):
                needs[row.queue.key] = self._of_row(group, row, holder)
        for key, needed in needs.items():
            found[key] = found[key].including(needed) if key in found else needed

    def _of_row(self, group: GroupInfo, row: QueueBacklog, holder: str) -> Needed:
        key, unread = row.queue.key, max(row.delivered, row.oldest)
        leased = set(self._cursors.applied(group.gid, key).offsets())
        if (hold := self._state.rows.get(HOLDS, (group.gid, key))) is not None:
            for start, end in hold.progress_at(self._state.offsets.of_group(group.gid).get(key)).finished:
                if 0 <= start - unread <= GAPS_MAX - len(leased):
                    leased.update(range(unread, start))
                    unread = end
        return Needed(unread, holder, sorted(leased))

    async def oldest_position(self) -> int | None:
        """Return the log position of the oldest needed message that has not been rewritten, and note who holds space.

        Raises the errors of `QueueIndex.units`.
        """
        index, positions, sizes = self._store.queues, list[int](), Counter[str]()
        async for key, needed in Sliced((await self.by_queue()).items(), 64):
            words: Sequence[int] = await index.units(key, needed.next_from(index.first_unit(key)), 1)
            positions += words[:1]
            sizes[needed.holder] += await self._size(key, needed)
        largest = max(sizes, key=sizes.__getitem__, default="")
        self._store.kept = KeptSpace(sizes.total(), largest if sizes[largest] else "")
        return min(positions, default=None)

    async def _size(self, key: int, needed: Needed) -> int:
        """Return the bytes of the rewritten and the unread messages. Those in flight are few."""
        index = self._store.queues
        blocks = self._store.queues.compacted.get(key)
        unread = await index.size(key, max(needed.unread, index.first_unit(key)), index.next_offset(key))
        return unread + (0 if blocks is None else blocks.size)
