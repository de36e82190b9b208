"""Collects the names of the records that a change in this replica group may concern."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

import trio

from broker.directory.copy import Copy
from broker.metadata.catalog_versions import VERSIONS
from broker.metadata.directory import BINDING, Name
from broker.metadata.ops import GroupPut
from broker.metadata.progress import Key
from broker.metadata.retry_topics import named_owner
from broker.metadata.state import Deleted, GroupState
from broker.metadata.subscriptions import SUBSCRIPTIONS
from trimq.message.names import is_retry
from trimq.wire.body.catalog import CONSUMER_GROUP, SUBSCRIPTION, TOPIC

__all__ = ["Watcher"]

DELAY_S: Final = 5.0
"""The time that a tool, or its retry, gets to change an account or a consumer group in the other replica groups."""


class Watcher:
    """Idle except between `start` and `stop`."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._copy: Copy | None = None
        self._names: dict[Name, None] = {}
        self._delayed: deque[tuple[float, Name]] = deque()
        self._topic_changes = 0
        self._wake = trio.Event()
        state.on_topics.append(self._topics_changed)
        state.on_group_put.append(self._group_put)
        state.on_deleted.append(self._deleted)
        state.on_row_changed.setdefault(VERSIONS.name, []).append(self._version_changed)
        state.on_row_changed.setdefault(SUBSCRIPTIONS.name, []).append(self._subscribed)

    def start(self, copy: Copy) -> None:
        self._copy, self._topic_changes = copy, self._state.topics.changes

    def stop(self) -> None:
        self._copy = None
        self._names.clear()
        self._delayed.clear()

    def add(self, names: Iterable[Name]) -> None:
        self._names.update(dict.fromkeys(names))
        self._wake.set()

    def add_later(self, name: Name) -> None:
        self._delayed.append((trio.current_time() + DELAY_S, name))
        self._wake.set()

    async def take(self) -> list[Name]:
        """Wait for names."""
        while True:
            while self._delayed and self._delayed[0][0] <= trio.current_time():
                self._names[self._delayed.popleft()[1]] = None
            if self._names:
                names, self._names = list(self._names), {}
                return names
            self._wake = trio.Event()
            with trio.move_on_at(self._delayed[0][0] if self._delayed else math.inf):
                await self._wake.wait()

    def _topics_changed(self) -> None:
        if self._copy is None:
            return
        topics = self._state.topics
        changed, self._topic_changes = topics.changed_since(self._topic_changes), topics.changes
        if changed is None:
            self.add(self._copy.names())
            changed = {topic.name for topic in topics.all()}
        for topic in sorted(changed):
            if not is_retry(topic):
                self.add([(TOPIC, topic), *self._copy.subscriptions_to(topic)])
            elif (owner := named_owner(topic)).topic:
                self.add([(SUBSCRIPTION, f"{owner.group} {owner.topic}")])

    def _group_put(self, op: GroupPut) -> None:
        self._group_changed(op.name)

    def _deleted(self, deleted: Deleted) -> None:
        for group in deleted.groups:
            self._group_changed(group)

    def _group_changed(self, name: str) -> None:
        if self._copy is None:
            return
        if self._state.rows.get(VERSIONS, (CONSUMER_GROUP, name)) is not None:
            self.add_later((CONSUMER_GROUP, name))
        group = self._state.groups.get(name)
        own = self._state.tables.subscriptions.topics(group.gid) if group is not None else []
        self.add([(BINDING, name), *self._copy.subscriptions_of(name), *((SUBSCRIPTION, f"{name} {it}") for it in own)])

    def _version_changed(self, key: Key) -> None:
        if self._copy is None:
            return
        kind, name = VERSIONS.decode_key(key)
        self.add_later((kind, name))
        if kind == CONSUMER_GROUP:
            self._group_changed(name)

    def _subscribed(self, key: Key) -> None:
        if self._copy is None:
            return
        gid, topic = SUBSCRIPTIONS.decode_key(key)
        if (group := self._state.groups.by_id.get(gid)) is not None:
            self.add([(SUBSCRIPTION, f"{group.name} {topic}")])
