"""The client's cache of topic routes and leaders.

A route is fetched on first use, every 30 s, and whenever there is a sign that it is stale.

A wanted topic is refreshed more often while it is *young*: missing, just discovered, or with recently changed queues. A
topic is created in one replica group after another, so its first route may be incomplete without any sign of that. The
refresh interval doubles each time, and is reset by every change. A queue that appears some time after the last change
is thus noticed within the same time again, while a stable topic costs only a few more queries than RocketMQ's one per
30 s.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf

import anyio

from trimq.client.model import Queue
from trimq.client.name_servers import NameServers
from trimq.client.routes import CREATE_OR_SEND, ROUTE_REFRESH_S, GroupView, Route
from trimq.client.timing import Backoff
from trimq.errors import BrokerError, NoRoute, TrimqError, topic_may_be_down
from trimq.message.names import DEFAULT_TOPIC, FROM_DIRECTORY, LOGICAL_GROUP

__all__ = ["Routes"]

log = logging.getLogger(__name__)

ROUTE_MISSING_S = 1.0
"""The longest interval between queries for a wanted topic that does not exist yet."""

ROUTE_DISCOVERED_S = 1.0
"""The first refresh interval for a newly discovered topic, which is usually not a new one."""

ROUTE_EXPECTED_S = 0.05
"""The first refresh interval for a topic that was just created or changed. Its brokers register within 50 ms."""

ROUTE_COMPLETE_S = 3.0
"""How long to wait for replica groups that have just created a topic to appear in its route."""


@dataclass(slots=True)
class _Young:
    """The refresh schedule of a young topic."""

    due: float
    pause: float


@dataclass(slots=True)
class _Query:
    """A query for a route, which concurrent callers share."""

    ended: anyio.Event
    was_cancelled: bool = False


class Routes:
    """A cache of routes, with a view of every replica group that has appeared in one."""

    def __init__(self, namesrv: NameServers, rng: random.Random, new_group: Callable[[], None]) -> None:
        self._namesrv = namesrv
        self._rng = rng
        self._new_group = new_group
        self._routes: dict[str, Route] = {}
        self._requesting: dict[str, _Query] = {}
        self._wanted: dict[str, int] = {}
        self._used: set[str] = set()
        """The topics that were looked up since the last full refresh."""
        self._groups: dict[str, GroupView] = {}
        self._watchers: list[Callable[[str], None]] = []
        self._young: dict[str, _Young] = {}
        """The wanted topics that are refreshed more often than the others."""
        self._created: dict[str, set[str]] = {}
        """For each topic that this client's sends create, the replica groups that have stored a message but are not in
        its route yet.
        """
        self._absent: set[str] = set()
        """The wanted topics that did not exist at the last query. Only used for membership tests."""
        self._unconfirmed: set[str] = set()
        """The topics without a route that a replica group may have, because the name server lacks its topics."""
        self._sooner = anyio.Event()
        self._next_full = inf
        """When all routes are refreshed next."""
        namesrv.on_better = self._refresh_all

    @property
    def groups(self) -> tuple[GroupView, ...]:
        """All replica groups seen so far."""
        return tuple(self._groups.values())

    @property
    def wanted(self) -> Iterable[str]:
        """The topics whose routes are kept fresh."""
        return self._wanted.keys()

    def known(self, topic: str) -> Route | None:
        """Return the cached route, or None, without querying a name server."""
        self._used.add(topic)
        return self._routes.get(topic)

    def group(self, name: str) -> GroupView:
        """Return the view of a replica group, creating an empty one if necessary."""
        view = self._groups.get(name)
        if view is None:
            view = self._groups[name] = GroupView(name)
        return view

    def group_at(self, address: str) -> str:
        """Return the replica group of a broker address, or "" if it is unknown."""
        return next((view.name for view in self.groups if address in view.all_addresses), "")

    def owner(self, queue: Queue) -> str:
        """Return the replica group that owns a queue, according to the cached route."""
        route = self.known(queue.topic) if queue.group == LOGICAL_GROUP else None
        return route.owners[queue.id % len(route.owners)] if route is not None and route.owners else queue.group

    async def find_owner(self, queue: Queue) -> str:
        """Like `owner`, but fetch the route if it is needed and not cached. Raises `NoRoute`."""
        if self.owner(queue) == LOGICAL_GROUP:
            await self.route(queue.topic)
        return self.owner(queue)

    async def route(self, topic: str) -> Route:
        """Return the route of an existing topic, waiting briefly in case it was just created.

        Raises `NoRoute` if the topic does not exist, its replica groups are down, or no name server responds.
        """
        patience = anyio.current_time() + ROUTE_MISSING_S
        backoff = Backoff(self._rng)
        route = self.known(topic) or await self.refresh(topic)
        if route is None:
            await self._namesrv.look_for(topic)
            route = await self.refresh(topic)
        while route is None and anyio.current_time() < patience:
            await anyio.sleep(backoff.next_s())
            route = await self.refresh(topic)
        if route is None:
            with suppress(BrokerError):  # callers expect NoRoute even if the name server refuses this query
                await self._namesrv.require_all(topic)
            raise NoRoute(f"topic {topic!r} does not exist on any broker", advice=CREATE_OR_SEND)
        return route

    async def publish_route(self, topic: str, queues: int) -> tuple[Route, bool]:
        """Return the route for sending, and whether the topic exists. If not, it is the route after auto-creation."""
        route = self.known(topic) or await self.refresh(topic)
        if (route := route or await self.confirm_missing(topic)) is not None:
            return route, True
        template = await self.refresh(DEFAULT_TOPIC)
        if template is None:
            raise NoRoute(
                f"topic {topic!r} does not exist on any broker, and auto-creation is disabled",
                advice="create the topic, or set autoCreateTopicEnable=true on the brokers",
            )
        self._created.setdefault(topic, set())
        if template.unknown:
            self._unconfirmed.add(topic)
        return template.provisional(topic, queues), False

    async def confirm_missing(self, topic: str) -> Route | None:
        """Call this before creating a topic that has no route. Return its route if it has appeared after all.

        Raises `NoRoute` if a replica group that has just gone down had it, because new queues would move its keys.
        """
        await self._namesrv.look_for(topic)
        if down := await self._namesrv.down_with(topic):
            raise topic_may_be_down(topic, down)
        return await self.refresh(topic)

    async def may_be_down(self, topic: str) -> bool:
        """Return whether a topic without a route may exist in a replica group that has just gone down."""
        template = await self.refresh(DEFAULT_TOPIC)
        return bool((template and template.unknown) or await self._namesrv.down_with(topic))

    async def whole(self, topic: str) -> Route:
        """Return a fresh route that includes every replica group in which this client's sends created the topic.

        Use this to see all messages of a topic. The replica groups that create it register one by one, each only after
        it has acknowledged a message. Raises `NoRoute`, also if one of them has not registered within 3 s.
        """
        await self.refresh(topic)
        missing = self._created.get(topic)
        if missing and not await self.complete(topic, missing):
            raise NoRoute(
                f"the route of {topic!r} is incomplete: it lacks {', '.join(sorted(missing))}, which has stored "
                "messages of the topic",
                advice="check that this replica group can reach the name servers",
            )
        return await self.route(topic)

    def stored(self, topic: str, group: str) -> None:
        """Record that a replica group has acknowledged a message, and so has the topic even if the route omits it."""
        created = self._created.get(topic)
        if created is not None:
            route = self._routes.get(topic)
            if route is None or route.group(group) is None:
                created.add(group)

    async def refresh(self, topic: str) -> Route | None:
        """Fetch a topic's route now. If no broker has the topic, return the cached route, or None.

        Concurrent callers for one topic share a single query. Raises `NoRoute` if no name server responds.
        """
        while (shared := self._requesting.get(topic)) is not None:
            await shared.ended.wait()
            if topic in self._routes and not shared.was_cancelled:
                return self._routes[topic]
        query = self._requesting[topic] = _Query(anyio.Event())
        try:
            route = await self._namesrv.route(topic)
        except anyio.get_cancelled_exc_class():
            query.was_cancelled = True
            raise
        finally:
            del self._requesting[topic]
            query.ended.set()
        if route is not None:
            self._learn(topic, route)
        else:
            if topic in self._wanted:
                self._absent.add(topic)
            await self._note_deletion(topic)
        return self._routes.get(topic)

    async def _note_deletion(self, topic: str) -> None:
        """Let sends create a topic without a route again, unless it has none because its replica groups are down."""
        last = self._routes.get(topic)
        if last is None or not last.keys.from_directory:
            return
        is_deleted = await self._namesrv.is_deleted(topic, (each.name for each in last.groups))
        if is_deleted and self._routes.get(topic) is last:
            self._routes[topic] = replace(last, keys=replace(last.keys, from_directory=frozenset()))

    async def lists(self, queue: Queue) -> bool:
        """Query whether the topic's current route lists this queue. Raises `NoRoute`."""
        route = await self._namesrv.route(queue.topic)
        if route is not None:
            self._learn(queue.topic, route)
        return route is not None and queue in route.read_queues

    def _learn(self, topic: str, route: Route) -> None:
        before = self._routes.get(topic)
        if before is not None and not route.owners:
            route = replace(route, keys=route.keys.after(before.keys, anyio.current_time()))
        self._routes[topic] = route
        if topic in self._wanted and (before is None or not before.has_queues_of(route)):
            seen_to_change = before is not None or topic in self._absent
            self._refresh_soon(topic, ROUTE_EXPECTED_S if seen_to_change else ROUTE_DISCOVERED_S)
        if (waited_for := route.keys.awaited.union(route.unknown)) and topic in self._wanted:
            left_s = min(route.keys.deadlines[group] for group in waited_for) - anyio.current_time()
            self._refresh_within(topic, max(left_s / 2, ROUTE_EXPECTED_S))  # only a new route lets its keys move
        self._absent.discard(topic)
        self._unconfirmed.discard(topic)
        if topic in self._created:
            self._created[topic].difference_update(group.name for group in route.groups)
        for group in route.groups:
            known = group.name in self._groups
            self.group(group.name).routed(group.addresses)
            if not known:
                self._new_group()
        if before != route:
            self._notify(topic)

    def template_for(self, queues: Iterable[Queue]) -> str:
        """Return the template that a send to these queues names."""
        for queue in queues:
            if (route := self._routes.get(queue.topic)) is not None and queue.group in route.keys.from_directory:
                return FROM_DIRECTORY
        return DEFAULT_TOPIC

    def has_left(self, queue: Queue) -> None:
        """Stop waiting for a queue that its replica group does not have, unless a name server lists that as down."""
        route = self._routes.get(queue.topic)
        if route is not None and queue.group in route.keys.unlisted:
            self._routes[queue.topic] = replace(route, keys=route.keys.without(queue.group))
            self._notify(queue.topic)

    def _notify(self, topic: str) -> None:
        for watcher in self._watchers:
            watcher(topic)

    def watch(self, callback: Callable[[str], None]) -> Callable[[], None]:
        """Register a callback for each topic whose route changes, and return a function that unregisters it.

        It is also called when a topic turns out not to exist in a replica group that was `Route.unknown`.
        """
        self._watchers.append(callback)
        return lambda: self._watchers.remove(callback)

    def want(self, topic: str) -> None:
        """Keep a topic's route fresh until `unwant`, even while the topic does not exist."""
        new = topic not in self._wanted
        self._wanted[topic] = self._wanted.get(topic, 0) + 1
        if topic not in self._routes:
            self.expect(topic)
        elif new:
            self._refresh_soon(topic, ROUTE_DISCOVERED_S)

    def expect(self, topic: str) -> None:
        """Refresh a missing wanted topic soon, because it may be about to be created."""
        if topic not in self._routes and topic in self._wanted:
            young = self._young.get(topic)
            if young is None or young.pause > ROUTE_EXPECTED_S:
                self._refresh_soon(topic, ROUTE_EXPECTED_S)

    def doubt(self, topic: str) -> None:
        """Refresh a wanted topic soon, with backoff, because a broker contradicts its route."""
        if topic in self._wanted and topic not in self._young:
            self._refresh_soon(topic, ROUTE_EXPECTED_S)

    def moved(self, topic: str) -> None:
        """Refresh a wanted topic promptly, because a leader, a logical queue or its writable queues have changed."""
        young = self._young.get(topic)
        if topic in self._wanted and (young is None or young.pause > ROUTE_EXPECTED_S):
            self._refresh_soon(topic, ROUTE_EXPECTED_S)

    def unwant(self, topic: str) -> None:
        """Undo one `want`."""
        self._wanted[topic] -= 1
        if not self._wanted[topic]:
            del self._wanted[topic]
            self._young.pop(topic, None)
            self._absent.discard(topic)

    async def complete(self, topic: str, groups: Set[str]) -> bool:
        """Poll for up to 3 s until the route lists all of these replica groups, which have just created the topic.

        Returns whether it does.
        """
        groups = frozenset(groups)
        backoff = Backoff(self._rng)
        with anyio.move_on_after(ROUTE_COMPLETE_S):
            while True:
                route = await self.refresh(topic)
                if route is not None and groups <= {group.name for group in route.groups}:
                    return True
                await anyio.sleep(backoff.next_s())
        return False

    def _refresh_soon(self, topic: str, pause: float) -> None:
        self._young[topic] = _Young(anyio.current_time() + pause, pause)
        self._sooner.set()

    def _refresh_within(self, topic: str, pause: float) -> None:
        young = self._young.get(topic)
        if young is None or young.due > anyio.current_time() + pause:
            self._refresh_soon(topic, pause)

    def _refresh_all(self) -> None:
        self._used.update(self._routes)
        self._next_full = anyio.current_time()
        self._sooner.set()

    async def run(self) -> None:
        """Refresh wanted and recently used routes every 30 s, and young ones sooner. Runs until cancelled."""
        self._next_full = anyio.current_time() + ROUTE_REFRESH_S
        while True:
            due = min((young.due for young in self._young.values()), default=inf)
            with anyio.move_on_after(max(min(due, self._next_full) - anyio.current_time(), 0)):
                await self._sooner.wait()
            self._sooner = anyio.Event()
            now = anyio.current_time()
            topics = [topic for topic, young in self._young.items() if young.due <= now]
            for topic in topics:
                self._grow(topic, now)
            if now >= self._next_full:
                self._next_full = now + ROUTE_REFRESH_S
                self._forget_unused()
                topics = list(dict.fromkeys([*self._wanted, *self._routes]))
            for topic in topics:
                try:
                    is_confirmed = topic in self._unconfirmed and not await self.may_be_down(topic)
                    if await self.refresh(topic) is None and is_confirmed:
                        self._unconfirmed.discard(topic)
                        self._notify(topic)
                except TrimqError as error:
                    log.info("cannot refresh route", extra={"topic": topic, "error": error})
                    break

    def _grow(self, topic: str, now: float) -> None:
        """Double a young topic's refresh interval. At the normal interval it stops being young."""
        pause = 2 * self._young[topic].pause
        if topic not in self._routes:
            pause = min(pause, ROUTE_MISSING_S)
        if pause < ROUTE_REFRESH_S:
            self._young[topic] = _Young(now + pause, pause)
        else:
            del self._young[topic]

    def _forget_unused(self) -> None:
        """Evict unused routes, so that a client that once used many topics does not refresh them forever."""
        for topic in list(self._routes):
            if topic not in self._wanted and topic not in self._used:
                del self._routes[topic]
        self._used.clear()

    async def learn_cluster(self) -> None:
        """Discover all replica groups of the cluster. Raises `TrimqError` if no name server responds."""
        for name, broker in (await self._namesrv.cluster()).brokerAddrTable.items():
            known = name in self._groups
            self.group(name).routed(broker.brokerAddrs)
            if not known:
                self._new_group()

    async def find_leader(self, group: str, topic: str | None = None) -> None:
        """Refresh a replica group's leader from the name server, ignoring errors.

        This uses the route of one of the group's topics, or the cluster table if none is cached.
        """
        topic = topic or next((topic for topic, route in self._routes.items() if route.group(group)), None)
        try:
            if topic is not None:
                await self.refresh(topic)
                return
            broker = (await self._namesrv.cluster()).brokerAddrTable.get(group)
        except TrimqError as error:
            log.debug("cannot refresh route", extra={"topic": topic, "group": group, "error": error})
            return
        if broker is not None:
            self.group(group).routed(broker.brokerAddrs)
