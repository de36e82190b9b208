"""Moves pop retries that no pop will read to the retry topic that their subscription does read.

This applies to a subscription that has switched to pull, and to retries that earlier releases stored under the name
`%RETRY%group_topic`. The leader watches the retry topics that have unfinished messages, and otherwise sleeps.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursors
from broker.consuming.subscriptions.registry import Usage
from broker.deferred.quarantine import Copier, PendingCopy
from broker.hooks import Component, leader_task
from broker.log.requests import PutMessage
from broker.metadata import retry_topics
from broker.metadata.ops import tid_of
from broker.metadata.retry_topics import RetryOwner
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.topics.copies import retry_of
from broker.topics.delivery import Redeliver
from trimq.message import properties
from trimq.message.names import is_retry
from trimq.message.record import Record, unpack_records

if TYPE_CHECKING:
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.metadata.state import GroupState
    from broker.metadata.topics import Topic
    from broker.replication.replicator import RaftReplicator
    from broker.store.message_store import MessageStore
    from broker.topics.queue import Queue
    from broker.topics.resolver import Queues
    from trimq.env import Clock

__all__ = ["StrandedRetries"]

log = logging.getLogger(__name__)

CHECK_S: Final = 0.5
BUSY_S: Final = 0.01
"""The pause while there is more to move."""
BATCH_MAX: Final = 64


class StrandedRetries(Component):
    """Moves the stranded retries of one replica group while this replica is the leader."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        clock: Clock,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        cursors: Cursors,
        copier: Copier,
    ) -> None:
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._clock = clock
        self._queues = queues
        self._subscriptions = subscriptions
        self._cursors = cursors
        self._copier = copier
        self._pending: dict[int, None] | None = None
        """The ids of the retry topics to check. None while this replica is not the leader."""
        self._topic_changes = state.topics.changes
        self._wake = trio.Event()
        state.on_topics.append(self._topics_changed)
        state.on_group_put.append(lambda op: self._owners_changed([op.name]))
        state.on_deleted.append(lambda deleted: self._owners_changed(deleted.groups))
        queues.on_changed.append(self._touched)

    def _check_soon(self, topics: Iterable[Topic | None]) -> None:
        if self._pending is not None:
            for topic in topics:
                if topic is not None and topic.holds_copies and is_retry(topic.name):
                    self._pending[topic.tid] = None
                    self._wake.set()

    def _topics_changed(self) -> None:
        topics = self._state.topics
        changed, self._topic_changes = topics.changed_since(self._topic_changes), topics.changes
        if changed is None:
            self._check_soon(topics.all())
        else:
            self._check_soon(topics.get(name.encode()) for name in changed)
            self._owners_changed(changed)

    def _owners_changed(self, owners: Iterable[str]) -> None:
        self._check_soon(topic for owner in owners for topic in self._state.topics.retries_naming(owner))

    def _touched(self, touched: Mapping[int, int]) -> None:
        self._check_soon(map(self._state.topics.by_id.get, map(tid_of, touched)))

    @leader_task
    async def run_term(self) -> None:
        """Move retries until cancelled."""
        self._pending = {}
        try:
            self._check_soon(self._state.topics.all())
            while True:
                await self._wake.wait()
                pending, self._pending, self._wake = self._pending, {}, trio.Event()
                await trio.sleep(await self._check_all(sorted(pending)))
        finally:
            self._pending = None

    async def _check_all(self, tids: Iterable[int]) -> float:
        """Check these topics, and return the pause until the next check."""
        shortest = CHECK_S
        async for tid in Sliced(tids, BATCH_MAX):
            topic = self._state.topics.by_id.get(tid)
            if topic is None or not self._holds_pop_retries(topic.name):
                continue
            if (pause := await self._check(topic)) is not None:
                shortest = min(shortest, pause)
                self._check_soon([topic])
        return shortest

    def _holds_pop_retries(self, name: str) -> bool:
        return any(owner.topic for owner in retry_topics.possible_owners(self._state.tables, name))

    async def _check(self, topic: Topic) -> float | None:
        """Move a batch of a topic's stranded retries. Return the time until the next check, if one is needed."""
        queues = [queue for queue in self._queues.served(topic) if queue.count_from(0)]
        if not queues or self._admission.view.topic(topic.name.encode()) is not topic:
            return None
        named = retry_topics.named_owner(topic.name)
        if named.topic:
            return self._hand_to_pullers(named, queues)
        try:
            return await self._migrate(topic.name, queues)
        except (OSError, StoreError) as error:
            log.warning("cannot read retries, will try again", extra={"topic": topic.name, "error": str(error)})
            return CHECK_S

    def _unread(self, gid: int, queue: Queue) -> int:
        """Return the first offset that the group has neither finished nor leased."""
        return self._cursors.at(gid, queue.key).first_unread(queue.bounds()[0])

    def _hand_to_pullers(self, owner: RetryOwner, queues: Sequence[Queue]) -> float | None:
        view, members = self._admission.view, self._clients.consumer_group(owner.group)
        group = view.group(owner.group)
        if group is None:
            return None
        unread = [queue for queue in queues if queue.count_from(self._unread(group.gid, queue))]
        leased = [cursor for queue in queues if (cursor := self._cursors.at(group.gid, queue.key)).unfinished]
        if not unread and not leased:  # any lease may become ready, without a change of its queue
            return None
        if members is None or not members.has_push_members:
            return CHECK_S
        if not self._subscriptions.is_pulled(*owner):
            subscription = view.tables.subscriptions.get(group.gid, owner.topic)
            topic = view.topic(owner.topic.encode())
            reads = members.pushes(owner.topic) or self._subscriptions.by_pattern(group, owner.topic) is not None
            # the queues moved, so no pull arrives here
            if reads and subscription is not None and topic is not None and not self._queues.served(topic):
                usage = Usage("pull", subscription.expression, subscription.expression_type)
                self._subscriptions.observe(owner.group, owner.topic, usage, "client")
            return CHECK_S
        for cursor in leased:
            cursor.adopt_ready()
        change = Change()
        for queue in unread:
            self._cursors.at(group.gid, queue.key).adopt(change, *queue.bounds())
        if change:
            self._cursors.write(change)
        return BUSY_S if unread else CHECK_S

    # --- the retry topic name of earlier releases

    async def _migrate(self, name: str, queues: Sequence[Queue]) -> float | None:
        tables = self._admission.view.tables
        shared = tables.groups.get(retry_topics.named_owner(name).group) is not None
        owners = retry_topics.legacy_owners(tables, name) if shared else retry_topics.legacy_subscribers(tables, name)
        if not owners:
            return None if shared else CHECK_S  # a restore sets the offsets after the messages
        # An offset makes a subscription an owner. It must not get one in a topic that a deleted group has left.
        if not retry_topics.legacy_owners(tables, name) and not await self._has_legacy_retry(owners[0].group, queues):
            return None
        moved = [await self._move(owner, owners, queue) for owner in owners for queue in queues]
        return BUSY_S if any(moved) else None

    def _legacy_retries(self, parts: Iterable[bytes | memoryview]) -> list[Record]:
        records = (record for part in parts for record in unpack_records(part))
        return [record for record in records if retry_topics.is_legacy_retry(self._admission.view.tables, record)]

    async def _has_legacy_retry(self, group: str, queues: Sequence[Queue]) -> bool:
        for queue in queues:
            offset, end = queue.bounds()
            while offset < end and self._queues.find(queue.key):
                found = await queue.fetch_stored(group, offset, BATCH_MAX, self._copier.batch_bytes)
                if any(each.reconsume_times for each in self._legacy_retries(found.parts)):  # not a direct send
                    return True
                offset = max(found.next_offset, offset + 1)
                await trio.lowlevel.checkpoint()
        return False

    async def _move(self, owner: RetryOwner, owners: Sequence[RetryOwner], queue: Queue) -> bool:
        """Copy a batch of a subscription's retries and log its offset in the same entry. False if none is unread."""
        group = self._admission.view.group(owner.group)
        if group is None or not queue.count_from(start := self._unread(group.gid, queue)):
            return False
        await self._replicator.capacity()
        found = await queue.fetch_stored(group.name, start, BATCH_MAX, self._copier.batch_bytes)
        copies = [
            PendingCopy(record, partial(self._copy, owner), group.name)
            for record in self._legacy_retries(found.parts)
            if len(owners) == 1 or owner in await self._owners_of(record, owners)
        ]
        view = self._admission.view
        if (
            view.group(owner.group) is group
            and self._queues.find(queue.key)
            and self._unread(group.gid, queue) == start
        ):
            change = Change()
            self._cursors.at(group.gid, queue.key).skip(change, max(found.next_offset, start + 1))
            self._copier.put(copies, self._cursors.ops_of(change))
            self._cursors.written(change)
        return True

    async def _owners_of(self, retry: Record, owners: Sequence[RetryOwner]) -> list[RetryOwner]:
        """Among subscriptions that shared a name, return the one whose topic has the original, or else the oldest."""
        unique = properties.get(retry.properties, b"UNIQ_KEY")
        since_ms: dict[RetryOwner, int] = {}
        for owner in owners:
            group, topic = self._state.groups.get(owner.group), self._state.topics.get(owner.topic.encode())
            if group is None or topic is None:
                continue
            if unique and await self._store.query_key(topic.tid, unique, 0, retry.store_ms, 1):
                return [owner]
            if (subscription := self._subscriptions.get(group, topic)) is not None:
                since_ms[owner] = subscription.since_ms
        return [owner for owner, since in since_ms.items() if since == min(since_ms.values())]

    def _copy(self, owner: RetryOwner, record: Record) -> PutMessage:
        topic = self._subscriptions.retry_destination(*owner, record.topic.decode())
        state = Redeliver(record.reconsume_times, None)
        return retry_of(record, topic, owner.topic.encode(), state, self._clock.wall_ms())
