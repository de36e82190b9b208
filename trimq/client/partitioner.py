"""Queue selection for a producer's messages.

Messages without a key go to the topic's current queue. It advances when a request for it is sent, or when it has
received its share of the messages in flight. Sequential sends therefore rotate through all queues and replica groups,
while under load whole batches form for one queue at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import lru_cache

import anyio

from trimq.client.batcher import BATCH_COUNT_MAX
from trimq.client.connection import Instance
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES
from trimq.client.model import Message, Queue
from trimq.client.requests import BrokerApi
from trimq.client.routes import LEADER_ID, Route, interleave
from trimq.client.timing import Backoff, deadline_for
from trimq.errors import BadRequest, NoRoute, keys_are_unplaced
from trimq.logs import library_log
from trimq.message.keys import COMPACTED_FLAG, OLD_KEYS_FLAG, pick_by_key, place_key
from trimq.message.names import LOGICAL_GROUP, check_topic

__all__ = ["Partitioner", "Partitioners", "queue_key"]

log = library_log(__name__)

ROUTE_WAIT_S = 2.0
"""How long a send waits for a route, which is enough for brokers that are registering. If no broker is a leader at all,
as when a whole site starts, or if the topic's replica group has just gone down, the send waits until its deadline.
"""

PROVISIONAL_S = 60.0
"""How long a new topic's first sends may take to reach every replica group. Until then its route may be incomplete."""


TURN_MIN = 32
"""The minimum number of messages that a queue receives before the next one's turn, unless a request is sent first."""


def queue_key(message: Message, sys_flag: int) -> str | None:
    """Return the key that selects the queue: the lite topic or order key, or else the keys in a compacted topic."""
    if message.order_key is None and sys_flag & COMPACTED_FLAG and message.keys:
        return " ".join(message.keys)
    return message.lite_topic or message.order_key


@lru_cache(maxsize=1024)
def _warn_of_str_keys(topic: str) -> None:
    log.warning(
        'keys="name" selects another queue than keys=["name"], which redrives, the outbox and other clients'
        " use, and a tombstone reaches only one. Delete each key with an empty body and the str, then use lists",
        extra={"topic": topic},
    )


def _writable(route: Route) -> tuple[Queue, ...]:
    if not (queues := route.write_queues):
        raise NoRoute(
            f"topic {route.topic!r} has no writable queue", advice="check the permissions of the topic and the broker"
        )
    return queues


class Partitioner:
    """The queues of one topic, and the current queue for messages without a key."""

    __slots__ = (
        "_has_warned",
        "compacted",
        "current",
        "given",
        "index",
        "keyed",
        "provisional_until",
        "queues",
        "sorted",
        "substitutes",
        "sys_flag",
        "unknown",
    )

    def __init__(self, route: Route, *, start: int, provisional_until: float = 0.0) -> None:
        """Raises `NoRoute` if the route has no writable queue."""
        self.unknown = route.unknown
        """The replica groups whose queues no route has listed yet. Without those, no key can be placed."""
        self._has_warned = False
        self.sys_flag = route.sys_flag
        self.compacted = route.compacted
        self.sorted = _writable(route)
        self.keyed = route.key_queues
        self.substitutes = route.substitutes
        self.queues = interleave(self.sorted)
        self.index = start % len(self.sorted)
        self.current = self.queues[self.index]
        self.given = 0
        """The number of messages that the current queue has received."""
        self.provisional_until = provisional_until
        """For a topic that this producer creates, the time until which routes with fewer groups are ignored. Else 0."""

    @property
    def groups(self) -> set[str]:
        return {queue.group for queue in self.sorted}

    @property
    def key_groups(self) -> set[str]:
        return {queue.group for queue in self.substitutes or self.keyed}

    @property
    def logical(self) -> bool:
        return self.sorted[0].group == LOGICAL_GROUP

    def is_for(self, route: Route) -> bool:
        """Return whether a route would place every message as this does."""
        shown = route.write_queues, route.key_queues, route.substitutes, route.sys_flag
        return shown == (self.sorted, self.keyed, self.substitutes, self.sys_flag)

    def has(self, queue: Queue) -> bool:
        """Return whether messages may still be placed in this queue."""
        return queue in self.sorted or queue in self.keyed

    def advance(self) -> Queue:
        """Advance to the next queue and return it."""
        self.index = (self.index + 1) % len(self.queues)
        self.current = self.queues[self.index]
        self.given = 0
        return self.current

    def key_of(self, message: Message) -> str | None:
        if self.compacted and message.order_key is None and isinstance(message.keys, str) and len(message.keys) > 1:
            _warn_of_str_keys(message.topic)  # 0.3 hashed its spaced letters, and a stored key must keep its queue
        return queue_key(message, self.sys_flag)

    def choose(self, message: Message) -> Queue:
        """Return the queue for the message's key, or the current queue if it has none. Raises `NoRoute`."""
        if (key := self.key_of(message)) is None:
            return self.current
        if self.unknown:
            raise keys_are_unplaced(message.topic, *self.unknown)
        return place_key(self.keyed, self.substitutes, key)

    def atomic_key_of(self, message: Message) -> str | None:
        """Like `key_of`, for a message in an atomic send."""
        return message.order_key if self.sys_flag & OLD_KEYS_FLAG else self.key_of(message)

    def within(self, message: Message, group: str) -> Queue:
        """Return the queue for a message in an atomic send to this replica group. Raises `BadRequest`."""
        if (key := self.atomic_key_of(message)) is not None:
            queue = self.choose(message)
            if queue.group == group:
                return queue
            if message.lite_topic:
                raise BadRequest(
                    f"the lite topic {key!r} belongs to the replica group {queue.group}, and this atomic send goes to"
                    f" {group}",
                    advice="put the topics of an atomic send into one replica group",
                )
            if self.compacted:
                raise BadRequest(
                    f"the key {key!r} of the compacted topic {message.topic!r} belongs to the replica"
                    f" group {queue.group}, and this atomic send goes to {group}",
                    advice="put the topics of an atomic send into one replica group, or give them the same key",
                )
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "a key of another replica group in an atomic send is not in order with its plain sends",
                    extra={"topic": message.topic, "group": group},
                )
        queues = [queue for queue in self.keyed if queue.group == group]
        if not queues:
            raise BadRequest(
                f"topic {message.topic!r} has no queue in replica group {group}",
                advice="an atomic send needs all its topics in one replica group",
            )
        return pick_by_key(queues, message.order_key or message.topic)


class Partitioners:
    """One producer's partitioners, by topic. Each is created by the first send and renewed when the route changes."""

    def __init__(
        self, instance: Instance, is_healthy: Callable[[Queue], bool], is_quick: Callable[[Queue], bool]
    ) -> None:
        self._instance = instance
        self._is_quick = is_quick
        """Returns whether a queue's sender is healthy and has been responding promptly."""
        self._is_healthy = is_healthy
        """Returns whether a queue's sender is healthy."""
        self.known: dict[str, Partitioner] = {}
        self.awaited: dict[str, dict[Callable[[Partitioner], None], None]] = {}
        """For each topic, the callbacks to run, in order, as soon as its partitioner is created."""
        self._creating: dict[str, anyio.Event] = {}

    async def find(self, topic: str) -> Partitioner:
        """Return a topic's partitioner, waiting briefly for a route if necessary. Raises `NoRoute` or `BadRequest`."""
        while topic not in self.known:
            route, exists = await self._route(topic)
            if (creating := self._creating.get(topic)) is not None:
                await creating.wait()
            elif topic not in self.known:
                if not exists and not route.unknown:
                    route, exists = await self._create(route)
                return self._open(topic, route, exists=exists)
        return self.known[topic]

    async def queues(self, topic: str) -> tuple[Queue, ...]:
        """Return the queues that sends choose from, without creating the topic. Raises like `find`."""
        return self.known[topic].sorted if topic in self.known else _writable((await self._route(topic))[0])

    async def _create(self, guess: Route) -> tuple[Route, bool]:
        """Create a topic in all replica groups, and return its route and True. If that fails, return `guess` and False.

        Sends would create it only where they go, and other producers would then map keys onto fewer queues.
        """
        self._creating[guess.topic] = anyio.Event()
        try:
            with anyio.move_on_after(ROUTE_WAIT_S), suppress(NoRoute):
                await BrokerApi(self._instance).create_everywhere(guess)
        finally:
            self._creating.pop(guess.topic).set()
        route = self._instance.routes.known(guess.topic)
        if route is not None and (route.is_settled or all(route.group(each.name) for each in guess.groups)):
            return route, True
        return guess, False

    async def _route(self, topic: str) -> tuple[Route, bool]:
        """Return the route for sending, and whether the topic exists."""
        check_topic(topic)
        patience = anyio.current_time() + ROUTE_WAIT_S
        deadline = deadline_for(self._instance.default_timeout)
        backoff = Backoff(self._instance.rng)
        while True:
            late = anyio.current_time() >= patience
            pause = backoff.next_s() if late else None
            is_over = pause is not None and anyio.current_time() + pause >= deadline
            # Check this before fetching the route, so that a leader that registers in between causes no failure.
            last_try = late and await self._any_leader()
            last_try = last_try and (is_over or not await self._instance.namesrv.down_with(topic))
            try:
                route, exists = await self._instance.routes.publish_route(topic, DEFAULT_TOPIC_QUEUES)
                if late or not route.unknown or topic in self.known:
                    return route, exists
                await self._instance.routes.refresh(topic)  # the cluster may be starting
            except NoRoute:
                if last_try:
                    raise
            if is_over:
                raise NoRoute(
                    f"cannot send to topic {topic!r}: no replica group has a leader",
                    advice="start the brokers, with this name server in their namesrvAddr",
                )
            await anyio.sleep(backoff.next_s() if pause is None else pause)

    async def _any_leader(self) -> bool:
        groups = (await self._instance.namesrv.cluster()).brokerAddrTable.values()
        return any(LEADER_ID in group.brokerAddrs for group in groups)

    def _open(self, topic: str, route: Route, *, exists: bool) -> Partitioner:
        queues = _writable(route)
        until = 0.0 if exists else anyio.current_time() + PROVISIONAL_S
        start = self._instance.rng.randrange(len(queues))
        if topic not in self.known:
            self._instance.routes.want(topic)
        partitioner = self.known[topic] = Partitioner(route, start=start, provisional_until=until)
        for enter in self.awaited.pop(topic, ()):
            enter(partitioner)
        return partitioner

    def moved_on(self, queue: Queue) -> None:
        """Advance past a queue for which a request was just sent."""
        partitioner = self.known.get(queue.topic)
        if partitioner is None:
            return
        if partitioner.provisional_until:
            self._instance.routes.expect(queue.topic)
        if partitioner.current == queue:
            self.advance(partitioner)
        if 0 < partitioner.provisional_until <= anyio.current_time() and self._instance.routes.known(queue.topic):
            partitioner.provisional_until = 0.0
            self.route_changed(queue.topic)  # which may have been ignored so far

    def take(self, partitioner: Partitioner, count: int, in_flight: int) -> Queue:
        """Return the queue for `count` messages without a key. `in_flight` is the producer's unacknowledged count.

        A queue's turn ends after half of `in_flight`, or at most a full batch. A burst of any size is thus spread over
        several queues, while a producer that always has many messages in flight fills its batches.
        """
        queue = partitioner.current
        partitioner.given += count
        if partitioner.given >= TURN_MIN and partitioner.given >= min(in_flight // 2, BATCH_COUNT_MAX):
            self.advance(partitioner)
        return queue

    def advance(self, partitioner: Partitioner) -> bool:
        """Advance to the next queue in a healthy replica group, preferring fast ones. Return False if there is none."""
        if any(self._is_quick(partitioner.advance()) for _ in partitioner.queues):
            return True
        return any(self._is_healthy(partitioner.advance()) for _ in partitioner.queues)

    def outside(self, topic: str, groups: Collection[str]) -> Queue | None:
        """Return a queue outside these replica groups, preferably in a healthy one, or None if there is none."""
        partitioner = self.known.get(topic)
        queues = [queue for queue in partitioner.queues if queue.group not in groups] if partitioner is not None else []
        queues = [queue for queue in queues if self._is_healthy(queue)] or queues
        return queues[partitioner.index % len(queues)] if partitioner is not None and queues else None

    def route_changed(self, topic: str) -> None:
        """Switch a topic's partitioner to its new route."""
        partitioner = self.known.get(topic)
        route = self._instance.routes.known(topic)
        if partitioner is None:
            return
        if route is None:
            partitioner.unknown = ()
            return
        queues = route.write_queues
        if queues and partitioner.unknown:
            self._open(topic, route, exists=True)
            return
        if not queues or partitioner.is_for(route):
            return
        provisional = anyio.current_time() < partitioner.provisional_until and not route.is_settled
        if provisional and not partitioner.groups <= {queue.group for queue in queues}:
            return  # the topic is still being created, one replica group at a time
        self.known[topic] = Partitioner(route, start=partitioner.index)

    async def leave(self, queues: Collection[Queue]) -> bool:
        """Refresh the routes after these queues' replica group has reported a missing topic.

        Returns whether keys have left one of them. They would otherwise wait as if the replica group were down.
        """
        has_left = False
        with anyio.move_on_after(ROUTE_WAIT_S), suppress(NoRoute):
            for topic, queue in {queue.topic: queue for queue in queues}.items():
                await self._instance.routes.refresh(topic)
                self._instance.routes.has_left(queue)
                has_left |= topic in self.known and not self.known[topic].has(queue)
        return has_left

    def forget_topics(self) -> None:
        """Stop refreshing the routes of this producer's topics. Called on close."""
        for topic in self.known:
            self._instance.routes.unwant(topic)
        self.known.clear()
