"""Held pops: long polling for pop consumers.

Pops that found nothing wait in a table.
`PopWaking` wakes them on new messages, expired invisibility and timeout. An event only takes a note of a (consumer
group, topic) pair; one task serves what was noted, the oldest wait first, so a burst of events costs one check.

A pop waits for any queue of its topic and of the topic's retry topic, so it is found by the pair (consumer group,
topic), and a queue leads to the pairs that are interested in it. The first to come is served first. How many are held,
and how long, is decided by `broker.features.long_poll.HeldRequests`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

import trio

from broker.features.long_poll import HeldRequest, HeldRequests
from broker.hooks import Component, background_task, on_queues_changed, on_topics_changed
from broker.log.admission import Admission
from broker.metadata.ops import key_of, tid_of
from broker.metadata.retry_topics import subscribed_topic
from trimq.message.names import retry_topic

__all__ = ["Pair", "PopWait", "PopWaits", "PopWaking"]


PER_LINK_MAX = 4_096

Pair = tuple[str, str]
"""Consumer group, topic."""


@dataclass(slots=True, eq=False, kw_only=True)
class PopWait(HeldRequest):
    """One pop, or a question whether there is something to pop."""

    queue: int
    """-1: any."""
    count: int
    invisible_ms: int
    ordered: bool
    attempt: str
    init: int
    gid: int = 0
    """Of the consumer group at the last look. A held pop must not bring a deleted group back."""
    own: frozenset[int] | None = None
    """Of the topic's queues only these; None: all."""
    own_retries: frozenset[int] | None = None
    """The same for the group's retry topic; None: all, unless a member pulls."""
    forwarded: bool = False
    """By another replica group, where its acknowledgements will arrive: so it takes no retries, which lie here."""
    large: bool = False
    """The request has `count_max`."""
    expanded_max: int = -1
    """Bytes of the response, decompressed; -1: compressed bodies count as they are stored."""
    query_only: bool = False
    by_priority: bool = False
    """The last look went from the highest priority down."""
    unacknowledged: int = 0
    """At the last look a queue gave nothing because the group has so many of its messages out."""

    @property
    def pair(self) -> Pair:
        return self.group, self.topic

    @property
    def key(self) -> Pair:
        return self.pair

    @property
    def alike(self) -> object:
        """When a wait found nothing, another one that is equal in this will not find anything either."""
        return (
            self.queue,
            self.own,
            self.own_retries,
            self.forwarded,
            self.ordered,
            self.attempt,
            self.filter.expression,
            self.query_only,
        )


class PopWaits(HeldRequests[PopWait]):
    """The held pops of one replica, and the queues that they wait for."""

    def __init__(self, *, total_max: int) -> None:
        super().__init__(total_max=total_max, per_link_max=PER_LINK_MAX)
        self._watchers: dict[int, dict[Pair, None]] = {}
        self._keys: dict[Pair, dict[int, None]] = {}
        """The same the other way round."""

    def pairs(self) -> list[Pair]:
        return [next(iter(waiting)).pair for waiting in self._by_key.values()]

    def interested(self, keys: Iterable[int]) -> list[Pair]:
        """The pairs that wait for one of these queues."""
        return [pair for key in keys for pair in self._watchers.get(key, ())]

    def watch(self, pair: Pair, keys: Collection[int]) -> None:
        """These are the queues of a pair (again, when its topics changed)."""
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
    """Answers a wait if there is something, else holds it (or says that there is nothing). True: it is answered."""

    def __call__(self, wait: PopWait, *, may_hold: bool) -> bool: ...


class PopWaking(Component):
    """One per replica."""

    def __init__(self, waits: PopWaits, admission: Admission, attempt: Attempt) -> None:
        self._waits = waits
        self._admission = admission
        self._attempt = attempt
        self._runnable: dict[Pair, None] = {}
        self._wake = trio.Event()
        self.full: set[tuple[int, int]] = set()  # membership only
        """(consumer group id, queue key) where too many messages were out: `PopSelector` keeps it."""

    def acknowledged(self, gid: int, key: int) -> None:
        """A message is done: perhaps its queue gives more to this consumer group now."""
        if (gid, key) in self.full:
            self.touched({key: 0})

    @on_queues_changed
    def touched(self, touched: Mapping[int, int]) -> None:
        """Queues got messages. Called by the dispatcher, so it only takes a note."""
        if len(self._waits):
            for pair in self._waits.interested(touched):
                self.run_soon(pair)

    @on_topics_changed
    def topics_changed(self) -> None:
        """A queue may have been added for which a pop waits: a retry topic, above all."""
        if len(self._waits) and self._admission.admitting:
            for pair in self._waits.pairs():
                self.watch(self._waits.waiting(pair)[0])
                self.run_soon(pair)

    def wake(self, group: str, topic: str) -> None:
        """Something of this topic is visible again for this consumer group."""
        if (group, topic) in self._waits:
            self.run_soon((group, topic))

    def visible_again(self, gid: int, key: int) -> None:
        """The same by id and queue (`PopRevive`)."""
        tables = self._admission.view.tables
        group, topic = tables.groups.by_id.get(gid), tables.topics.by_id.get(tid_of(key))
        if group is not None and topic is not None:
            self.wake(group.name, subscribed_topic(topic.name, group.name))

    def run_soon(self, pair: Pair) -> None:
        """Look again for those who wait for this pair."""
        self._runnable[pair] = None
        self._wake.set()

    def watch(self, wait: PopWait) -> None:
        """Note the queues that the waiting pops are interested in."""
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
        """Serve the waiting pops, the oldest first, until no message is left for any of them."""
        vain: set[object] = set()  # membership only
        for wait in self._waits.waiting(pair):
            if wait.active and wait.alike not in vain and not self._attempt(wait, may_hold=True):
                vain.add(wait.alike)

    async def _sweep(self) -> None:
        while True:
            await self._waits.next_slot()
            for wait in self._waits.due(trio.current_time()):
                self._attempt(wait, may_hold=False)
