"""Which queue takes the next message that may go anywhere.

It stays the same until a request for it has gone out, or until it was given its share of what is sent at once. So
messages sent one by one go round all queues and replica groups, and under load whole batches form for one queue at a
time instead of single messages for many.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import anyio

from trimq.client.batcher import BATCH_COUNT_MAX
from trimq.client.connection import Instance
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES
from trimq.client.model import Message, Queue
from trimq.client.routes import LEADER_ID, Route, interleave
from trimq.client.timing import Backoff, deadline_for
from trimq.errors import BadRequest, NoRoute
from trimq.message.keys import COMPACTED_FLAG, KEYED_S, OLD_KEYS_FLAG, pick_by_key
from trimq.message.names import LOGICAL_GROUP, check_topic

__all__ = ["Partitioner", "Partitioners"]

ROUTE_PATIENCE_S = 2.0
"""How long a send waits for a route to appear: long enough for brokers that are just registering. While no
broker leads at all, as when a whole site starts, it waits until its deadline."""

PROVISIONAL_S = 60.0
"""How long a new topic's first sends may take to reach every group; until then its route may be incomplete."""


TURN_MIN = 32
"""Messages that a queue is given at least before another one has its turn, unless a request goes out before."""


class Partitioner:
    """The queues of one topic, and which of them takes the next message that may go anywhere."""

    __slots__ = (
        "compacted",
        "current",
        "given",
        "index",
        "keyed",
        "keyed_until",
        "provisional_until",
        "queues",
        "sorted",
        "sys_flag",
    )

    def __init__(
        self,
        queues: tuple[Queue, ...],
        *,
        start: int,
        provisional_until: float = 0.0,
        keyed: tuple[Queue, ...] = (),
        keyed_until: float = 0.0,
        sys_flag: int = 0,
    ) -> None:
        self.sys_flag = sys_flag
        self.compacted = bool(sys_flag & COMPACTED_FLAG)
        self.sorted = queues
        self.keyed = keyed or queues
        """What order keys are mapped onto: also the queues of groups that are gone from the route for a moment, and not
        yet those that are new. A key that moved while its messages are under way would lose its order."""
        self.keyed_until = keyed_until if self.keyed != queues else 0.0
        """Until then: 0 when that is what the route says."""
        self.queues = interleave(queues)
        self.index = start % len(queues)
        self.current = self.queues[self.index]
        self.given = 0
        """Messages that the current queue was given."""
        self.provisional_until = provisional_until
        """Of a topic that our sends create: until then a route with fewer groups does not count. Else 0."""

    @property
    def groups(self) -> set[str]:
        return {queue.group for queue in self.sorted}

    @property
    def logical(self) -> bool:
        return self.sorted[0].group == LOGICAL_GROUP

    def has(self, queue: Queue) -> bool:
        """Whether messages may still be placed in this queue."""
        return queue in self.sorted or queue in self._for_keys()

    def stop_waiting_for(self, missing: Collection[Queue]) -> None:
        """Their broker says that these queues do not exist, so keys need not wait for them to return to the route."""
        if any(queue in self.keyed and queue not in self.sorted for queue in missing):
            self.keyed, self.keyed_until = self.sorted, 0.0

    def advance(self) -> Queue:
        """Go on to the next queue."""
        self.index = (self.index + 1) % len(self.queues)
        self.current = self.queues[self.index]
        self.given = 0
        return self.current

    def key_of(self, message: Message) -> str | None:
        """The key that fixes the message's queue: its lite topic or order key, else in a compacted topic its keys."""
        if message.order_key is None and self.compacted and message.keys:
            return " ".join(message.keys)
        return message.lite_topic or message.order_key

    def choose(self, message: Message) -> Queue:
        """The queue of the message's key; without one, the current queue."""
        key = self.key_of(message)
        return self.current if key is None else pick_by_key(self._for_keys(), key)

    def atomic_key_of(self, message: Message) -> str | None:
        """`key_of` for a message of an atomic send."""
        return message.order_key if self.sys_flag & OLD_KEYS_FLAG else self.key_of(message)

    def within(self, message: Message, group: str) -> Queue:
        """The queue for a message of an atomic send to this replica group. Raises `BadRequest`."""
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
        queues = tuple(queue for queue in self._for_keys() if queue.group == group)
        if not queues:
            raise BadRequest(
                f"the topic {message.topic!r} has no queue in the replica group {group}",
                advice="an atomic send needs all its topics in one group",
            )
        return pick_by_key(queues, message.order_key or message.topic)

    def _for_keys(self) -> tuple[Queue, ...]:
        if self.keyed_until and anyio.current_time() >= self.keyed_until:
            self.keyed, self.keyed_until = self.sorted, 0.0
        return self.keyed

    def renewed(self, route: Route) -> Partitioner:
        """By another route. A group that it lists, but not for writing, is not gone: somebody decided that."""
        there = {LOGICAL_GROUP, *(self.groups if route.owners else ()), *(group.name for group in route.groups)}
        queues = route.write_queues
        keyed = tuple(queue for queue in self._for_keys() if queue in queues or queue.group not in there)
        until = anyio.current_time() + KEYED_S
        if self.keyed_until and set(queues) <= set(self.sorted):
            until = self.keyed_until  # nothing is new: a group that is gone has no more time for that
        return Partitioner(queues, start=self.index, keyed=keyed, keyed_until=until, sys_flag=route.sys_flag)


class Partitioners:
    """The spreads of one producer, by topic: opened by the first send, renewed with the routes."""

    def __init__(
        self, instance: Instance, is_healthy: Callable[[Queue], bool], is_quick: Callable[[Queue], bool]
    ) -> None:
        self._instance = instance
        self._is_quick = is_quick
        """Of a queue's accumulator: whether it is healthy and has answered promptly."""
        self._is_healthy = is_healthy
        """Of a queue's accumulator: whether what is sent there goes through, as far as we know."""
        self.known: dict[str, Partitioner] = {}
        self.awaited: dict[str, dict[Callable[[Partitioner], None], None]] = {}
        """By topic: what is called, in this order, in the moment in which its spread is opened."""

    async def find(self, topic: str) -> Partitioner:
        """The topic's spread, opened by its first send. Waits a little for a route. Raises `NoRoute`, `BadRequest`."""
        partitioner = self.known.get(topic)
        if partitioner is not None:
            return partitioner
        check_topic(topic)
        patience = anyio.current_time() + ROUTE_PATIENCE_S
        deadline = deadline_for(self._instance.default_timeout)
        backoff = Backoff(self._instance.rng)
        while True:
            late = anyio.current_time() >= patience
            # Asked before the route, so that a leader that registers in between is no reason to give up.
            last_try = late and await self._anybody_leads()
            try:
                route, exists = await self._instance.routes.publish_route(topic, DEFAULT_TOPIC_QUEUES)
                return self.known.get(topic) or self._open(topic, route, exists=exists)
            except NoRoute:
                if last_try:
                    raise
            pause = backoff.next_s()
            if late and anyio.current_time() + pause >= deadline:
                raise NoRoute(
                    f"no broker leads, so none takes the topic {topic!r}",
                    advice="start the brokers, with this name server in their namesrvAddr",
                )
            await anyio.sleep(pause)

    async def _anybody_leads(self) -> bool:
        groups = (await self._instance.namesrv.cluster()).brokerAddrTable.values()
        return any(LEADER_ID in group.brokerAddrs for group in groups)

    def _open(self, topic: str, route: Route, *, exists: bool) -> Partitioner:
        queues = route.write_queues
        if not queues:
            raise NoRoute(f"no queue of {topic!r} may be written", advice="check the permission of topic and broker")
        until = 0.0 if exists else anyio.current_time() + PROVISIONAL_S
        start = self._instance.rng.randrange(len(queues))
        partitioner = self.known[topic] = Partitioner(
            queues, start=start, provisional_until=until, sys_flag=route.sys_flag
        )
        self._instance.routes.want(topic)
        for enter in self.awaited.pop(topic, ()):
            enter(partitioner)
        return partitioner

    def moved_on(self, queue: Queue) -> None:
        """A request for this queue went out: the next messages that may go anywhere take another one."""
        partitioner = self.known.get(queue.topic)
        if partitioner is None:
            return
        if partitioner.provisional_until:
            self._instance.routes.expect(queue.topic)
        if partitioner.current == queue:
            self.advance(partitioner)

    def take(self, partitioner: Partitioner, count: int, in_flight: int) -> Queue:
        """The queue of so many messages that may go anywhere, while the producer has `in_flight` without an outcome.

        A turn ends after half of those, at most a full batch: so what is sent at once is shared out, be it a hundred
        messages or a thousand, and a producer that always has many in hand fills its batches.
        """
        queue = partitioner.current
        partitioner.given += count
        if partitioner.given >= TURN_MIN and partitioner.given >= min(in_flight // 2, BATCH_COUNT_MAX):
            self.advance(partitioner)
        return queue

    def advance(self, partitioner: Partitioner) -> bool:
        """To the next queue whose group is not in trouble, a quick one if possible; returns whether there is one."""
        if any(self._is_quick(partitioner.advance()) for _ in partitioner.queues):
            return True
        return any(self._is_healthy(partitioner.advance()) for _ in partitioner.queues)

    def outside(self, topic: str, groups: Collection[str]) -> Queue | None:
        """A queue in another replica group than these, in one that is not in trouble if there is one."""
        partitioner = self.known.get(topic)
        queues = [queue for queue in partitioner.queues if queue.group not in groups] if partitioner is not None else []
        queues = [queue for queue in queues if self._is_healthy(queue)] or queues
        return queues[partitioner.index % len(queues)] if partitioner is not None and queues else None

    def route_changed(self, topic: str) -> None:
        """The instance learned another route: messages from now on use its queues."""
        partitioner = self.known.get(topic)
        route = self._instance.routes.known(topic)
        if partitioner is None or route is None:
            return
        queues = route.write_queues
        if not queues or (queues == partitioner.sorted and route.sys_flag == partitioner.sys_flag):
            return
        provisional = anyio.current_time() < partitioner.provisional_until and not route.owners
        if provisional and not partitioner.groups <= {queue.group for queue in queues}:
            return  # the topic is still being created, group by group
        self.known[topic] = partitioner.renewed(route)

    def forget_topics(self) -> None:
        """Undo the wishes for fresh routes; part of closing."""
        for topic in self.known:
            self._instance.routes.unwant(topic)
        self.known.clear()
