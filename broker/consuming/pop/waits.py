"""Held pops: long polling for pop consumers.

Pops that found nothing wait in a table. `PopWaking` wakes them when messages arrive or become visible again, and at
their timeout. An event only marks a (consumer group, topic) pair, and one task serves the marked pairs, oldest pop
first, so a burst of events costs a single check.

A small batch is offered to the held pops before it is written, so that a message and its lease share an entry.

A pop waits for any queue of its topic and of the retry topic. Pops are therefore indexed by pair, and each topic maps
to the pairs that watch it. `broker.consuming.long_poll.HeldRequests` enforces the limits and deadlines.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

import trio

from broker.consuming.long_poll import HeldRequests
from broker.consuming.pop.subscription import Pair, PopWait
from broker.hooks import Component, leader_task, on_queues_changed, on_topics_changed
from broker.index import Index
from broker.log.admission import Admission
from broker.log.batch import OpenBatch
from broker.metadata.ops import key_of, tid_of
from broker.metadata.retry_topics import subscribed_topic
from broker.slices import Sliced
from trimq.message.names import retry_topic
from trimq.message.record import RecordHead, iter_records

__all__ = ["SLICE", "PopWaits", "PopWaking"]


PER_LINK_MAX = 4_096
SLICE = 64
"""The number of pops that are served between two checkpoints."""
EARLY_BYTES = 64 << 10
EARLY_POPS = 8
"""Only a batch of up to so many bytes is offered to held pops, and to so many, since its senders wait meanwhile."""


class PopWaits(HeldRequests[PopWait]):
    """The held pops of one replica, and the topics that they wait for."""

    def __init__(self, *, total_max: int) -> None:
        super().__init__(total_max=total_max, per_link_max=PER_LINK_MAX)
        self.watchers: Index[str, Pair] = Index()
        """By the name of a topic, which need not exist yet."""

    def pairs(self) -> list[Pair]:
        return [next(iter(waiting)).pair for waiting in self._by_key.values()]

    def add(self, held: PopWait) -> bool:
        is_first = held.pair not in self
        if not super().add(held):
            return False
        for name in _watched(*held.pair) if is_first else ():
            self.watchers.add(name, held.pair)
        return True

    def release(self, held: PopWait) -> None:
        if held.active:
            super().release(held)
            for name in _watched(*held.pair) if held.pair not in self else ():
                self.watchers.discard(name, held.pair)


def _watched(group: str, topic: str) -> tuple[str, ...]:
    return topic, retry_topic(group, topic), retry_topic(group)


class Attempt(Protocol):
    """Responds to a pop with messages, or else holds it or sends an empty response. Returns False if it is held."""

    def __call__(self, wait: PopWait, *, may_hold: bool) -> bool: ...


class PopWaking(Component):
    """Wakes the held pops of one replica."""

    def __init__(self, waits: PopWaits, admission: Admission, attempt: Attempt) -> None:
        self._waits = waits
        self._admission = admission
        self._attempt = attempt
        self._topics = admission.state.topics
        self._topic_changes = self._topics.changes
        self._runnable: dict[Pair, None] = {}
        self._wake = trio.Event()
        self.full: set[tuple[int, int]] = set()  # membership only
        """The (consumer group id, queue key) pairs at the in-flight limit. Maintained by `PopSelector`."""
        admission.leader_term.in_flight.before_take.append(self._lease_early)

    def _lease_early(self, batch: OpenBatch) -> None:
        """Serve held pops from a batch that is about to be written, so that their leases need no entry of their own."""
        if not len(self._waits) or batch.at - batch.position > EARLY_BYTES:
            return
        by_topic: dict[bytes, list[tuple[RecordHead, bytes]]] = {}
        for head, record in zip(iter_records(b"".join(batch.records)), batch.records, strict=True):
            by_topic.setdefault(head.topic, []).append((head, record))
        unwritten: dict[int, dict[int, bytes]] = {}
        pairs: list[Pair] = []
        for name, records in by_topic.items():
            if (topic := self._admission.view.topic(name)) and (watching := self._waits.watchers.get(topic.name)):
                pairs += watching
                for head, record in records:
                    unwritten.setdefault(key_of(topic.tid, head.queue_id), {})[head.queue_offset] = record
        tries = EARLY_POPS
        for pair in pairs[:tries]:
            for wait in self._waits.waiting(pair)[:tries]:
                tries -= 1
                if wait.active and wait.may_lease_early and not self._attempt_early(wait, unwritten):
                    break

    def _attempt_early(self, wait: PopWait, unwritten: Mapping[int, Mapping[int, bytes]]) -> bool:
        wait.unwritten = unwritten
        try:
            return self._attempt(wait, may_hold=True)
        finally:
            wait.unwritten = None

    def settled(self, gid: int, key: int, offsets: Sequence[int]) -> None:
        """Wake the pops of a queue that was at the in-flight limit, after messages have left flight."""
        if (gid, key) in self.full:
            self.touched({key: 0})

    @on_queues_changed
    def touched(self, touched: Mapping[int, int]) -> None:
        """Mark the pairs whose queues received messages. The dispatcher calls this, so the work is deferred."""
        if len(self._waits):
            for tid in dict.fromkeys(map(tid_of, touched)):
                if (topic := self._topics.by_id.get(tid)) is not None:
                    self._wake_watchers(topic.name)

    @on_topics_changed
    def topics_changed(self) -> None:
        """Mark the pairs whose topics were created, changed or deleted."""
        changed, self._topic_changes = self._topics.changed_since(self._topic_changes), self._topics.changes
        if changed is None:
            changed = {topic for _, topic in self._waits.pairs()}
        for name in sorted(changed):
            self._wake_watchers(name)

    def _wake_watchers(self, topic: str) -> None:
        for pair in self._waits.watchers.get(topic):
            self.run_soon(pair)

    def wake(self, group: str, topic: str) -> None:
        """Wake a consumer group's pops of a topic, because messages have become visible again."""
        if (group, topic) in self._waits:
            self.run_soon((group, topic))

    def visible_again(self, gid: int, key: int) -> None:
        """Like `wake`, but by consumer group id and queue key."""
        tables = self._admission.view.tables
        group, topic = tables.groups.by_id.get(gid), tables.topics.by_id.get(tid_of(key))
        if group is not None and topic is not None:
            self.wake(group.name, subscribed_topic(topic.name, group.name))

    def run_soon(self, pair: Pair) -> None:
        """Schedule another attempt for the pops of this pair."""
        self._runnable[pair] = None
        self._wake.set()

    @leader_task
    async def run_term(self) -> None:
        """Serve held pops until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sweep)
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                runnable, self._runnable = self._runnable, {}
                for pair in runnable:
                    await self._serve(pair)
                    await trio.lowlevel.checkpoint()

    async def _serve(self, pair: Pair) -> None:
        """Serve a pair's held pops, oldest first, until no message is left for any of them."""
        found_nothing: set[object] = set()  # membership only
        async for wait in Sliced(self._waits.waiting(pair), SLICE):
            if not wait.active:
                continue
            alike = wait.subscription.strategy.alike(wait)
            if alike not in found_nothing and not self._attempt(wait, may_hold=True):
                found_nothing.add(alike)

    async def _sweep(self) -> None:
        while True:
            await self._waits.next_slot()
            while due := self._waits.due(trio.current_time(), SLICE):
                for wait in due:
                    self._attempt(wait, may_hold=False)
                await trio.lowlevel.checkpoint()
