"""Held pops: long polling for pop consumers.

Pops that found nothing wait in a table. `PopWaking` wakes them when messages arrive or become visible again, and at
their timeout. An event only marks a (consumer group, topic) pair, and one task serves the marked pairs, oldest pop
first, so a burst of events costs a single check.

A pop waits for any queue of its topic and of the retry topic. Pops are therefore indexed by pair, and each queue maps
to the pairs that watch it. `broker.consuming.long_poll.HeldRequests` enforces the limits and deadlines.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

import trio

from broker.consuming.long_poll import HeldRequests
from broker.consuming.pop.subscription import Pair, PopWait
from broker.hooks import Component, background_task, on_queues_changed, on_topics_changed
from broker.log.admission import Admission
from broker.metadata.ops import key_of, tid_of
from broker.metadata.retry_topics import subscribed_topic
from trimq.message.names import retry_topic

__all__ = ["PopWaits", "PopWaking"]


PER_LINK_MAX = 4_096


class PopWaits(HeldRequests[PopWait]):
    """The held pops of one replica, and the queues that they wait for."""

    def __init__(self, *, total_max: int) -> None:
        super().__init__(total_max=total_max, per_link_max=PER_LINK_MAX)
        self._watchers: dict[int, dict[Pair, None]] = {}
        self._keys: dict[Pair, dict[int, None]] = {}
        """The inverse of `_watchers`."""

    def pairs(self) -> list[Pair]:
        return [next(iter(waiting)).pair for waiting in self._by_key.values()]

    def interested(self, keys: Iterable[int]) -> list[Pair]:
        """Return the pairs that wait for any of these queues."""
        return [pair for key in keys for pair in self._watchers.get(key, ())]

    def watch(self, pair: Pair, keys: Collection[int]) -> None:
        """Register the queues that a pair waits for. Call this again when its topics change."""
        self._keys.setdefault(pair, {}).update(dict.fromkeys(keys))
        for key in keys:
            self._watchers.setdefault(key, {})[pair] = None

    def release(self, held: PopWait) -> None:
        super().release(held)
        for key in self._keys.pop(held.pair, ()) if held.pair not in self else ():
            del self._watchers[key][held.pair]
            if not self._watchers[key]:
                del self._watchers[key]


class Attempt(Protocol):
    """Responds to a pop with messages, or else holds it or sends an empty response. Returns False if it is held."""

    def __call__(self, wait: PopWait, *, may_hold: bool) -> bool: ...


class PopWaking(Component):
    """Wakes the held pops of one replica."""

    def __init__(self, waits: PopWaits, admission: Admission, attempt: Attempt) -> None:
        self._waits = waits
        self._admission = admission
        self._attempt = attempt
        self._runnable: dict[Pair, None] = {}
        self._wake = trio.Event()
        self.full: set[tuple[int, int]] = set()  # membership only
        """The (consumer group id, queue key) pairs at the in-flight limit. Maintained by `PopSelector`."""

    def settled(self, gid: int, key: int, offsets: Sequence[int]) -> None:
        """Wake the pops of a queue that was at the in-flight limit, after messages have left flight."""
        if (gid, key) in self.full:
            self.touched({key: 0})

    @on_queues_changed
    def touched(self, touched: Mapping[int, int]) -> None:
        """Mark the pairs whose queues received messages. The dispatcher calls this, so the work is deferred."""
        if len(self._waits):
            for pair in self._waits.interested(touched):
                self.run_soon(pair)

    @on_topics_changed
    def topics_changed(self) -> None:
        """Update the watched queues, since one may have been added, typically with a new retry topic."""
        if len(self._waits) and self._admission.admitting:
            for pair in self._waits.pairs():
                self.watch(self._waits.waiting(pair)[0])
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

    def watch(self, wait: PopWait) -> None:
        """Register the queues that a held pop waits for."""
        view = self._admission.view
        names = (wait.topic, retry_topic(wait.group, wait.topic), retry_topic(wait.group))
        topics = [topic for name in names if (topic := view.topic(name.encode())) is not None]
        self._waits.watch(
            wait.pair, [key_of(topic.tid, queue) for topic in topics for queue in range(topic.read_count)]
        )

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve held pops until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sweep)
            task_status.started()
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                runnable, self._runnable = self._runnable, {}
                for pair in runnable:
                    self._serve(pair)
                    await trio.lowlevel.checkpoint()

    def _serve(self, pair: Pair) -> None:
        """Serve a pair's held pops, oldest first, until no message is left for any of them."""
        found_nothing: set[object] = set()  # membership only
        for wait in self._waits.waiting(pair):
            if wait.active and wait.alike not in found_nothing and not self._attempt(wait, may_hold=True):
                found_nothing.add(wait.alike)

    async def _sweep(self) -> None:
        while True:
            await self._waits.next_slot()
            for wait in self._waits.due(trio.current_time()):
                self._attempt(wait, may_hold=False)
