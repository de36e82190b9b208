"""The client's cache of topic routes and leaders, and the name server queries that fill it.

A *route* is a name server's response for one topic: its replica groups, their addresses, and their numbers of queues. A
*group view* combines what routes and the leader hints in responses (`leaderAddr`, `leaderTerm`) report about one
replica group. A hint is trusted only if its term is at least the newest one seen, because a deposed leader may still
name itself. A route is always trusted, since the name server already rejects stale leaders.

Name servers are independent and hold the same table. The client uses one until it fails, then tries the next in the
list. The first is chosen at random, to spread the load. One that is cut off from the leaders still responds, so while
it lacks a leader or a topic, the client asks the others in the background, and changes to one that knows more.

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
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import reduce
from math import inf
from operator import or_
from typing import TypeVar

import anyio

from trimq.client.model import Queue
from trimq.client.timing import Backoff, EventLoop
from trimq.errors import (
    BrokerError,
    Disconnected,
    NoRoute,
    ProtocolError,
    TrimqError,
    group_is_down,
    no_name_server,
    topic_may_be_down,
)
from trimq.message.keys import COMPACTED_FLAG, pick_by_key, pins_keys
from trimq.message.names import FROM_DIRECTORY, LOGICAL_GROUP
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.remoting.client import SCHEMES, RemotingClient
from trimq.remoting.server_list import ServerList
from trimq.typed_values import name_servers
from trimq.wire.body.route import ClusterInfo, TopicList, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader, GetRouteHeader
from trimq.wire.key_map import KeyMap
from trimq.wire.paging import all_pages
from trimq.wire.reasons import broker_error

__all__ = [
    "CREATE_OR_SEND",
    "DEFAULT_TOPIC",
    "LEADER_ID",
    "PERM_READ",
    "PERM_WRITE",
    "GroupRoute",
    "GroupView",
    "NameServers",
    "Route",
    "Routes",
    "pick_by_key",
    "split_addresses",
]

log = logging.getLogger(__name__)

T = TypeVar("T")


LEADER_ID = 0
"""The broker id under which a master, or the ready leader of a Raft group, is registered."""

CREATE_OR_SEND = "create it, or send to it if auto-creation is enabled"
"""The advice for a missing topic. It suits only callers that need a plain one."""

DEFAULT_TOPIC = "TBW102"
"""The template from which brokers auto-create topics. Its route lists the replica groups that do so."""


@dataclass(frozen=True, slots=True)
class GroupRoute:
    """One replica group in a route."""

    name: str
    cluster: str
    addresses: Mapping[int, str]
    """The `ip:port` of each broker id. Id 0 is the leader, and the others follow in order of their ids."""
    read_queues: int
    write_queues: int
    perm: int
    sys_flag: int = 0

    @property
    def leader(self) -> str | None:
        return self.addresses.get(LEADER_ID)


@dataclass(frozen=True, slots=True)
class Route:
    """The replica groups of one topic, sorted by name."""

    topic: str
    groups: tuple[GroupRoute, ...]
    owners: tuple[str, ...] = ()
    """For a topic with logical queues, the replica group that owns each. Any group of the topic forwards requests."""
    keys: KeyMap = field(default_factory=KeyMap)
    """Empty for a topic with logical queues, whose keys depend on no replica group."""
    down: tuple[str, ...] = field(default=(), compare=False)
    """The replica groups that may have messages of the topic and are down, however long ago they stopped."""
    unowned: frozenset[int] = frozenset()
    """The logical queues that are moving or whose owner is down. For those, `owners` names a group that forwards."""

    def group(self, name: str) -> GroupRoute | None:
        return next((group for group in self.groups if group.name == name), None)

    @property
    def missing(self) -> tuple[Queue, ...]:
        """The queues of the replica groups that have just gone down. Order keys stay with them."""
        if not self.keys.awaited:
            return ()
        return tuple(queue for queue in self.key_queues if queue.group in self.keys.awaited)

    @property
    def unknown(self) -> tuple[str, ...]:
        """The replica groups that are down, and whose queues no route has shown."""
        return self.keys.unknown

    @property
    def is_settled(self) -> bool:
        """Whether its keys will not move because further replica groups create the topic."""
        return bool(self.owners) or self.keys.is_recorded

    @property
    def sys_flag(self) -> int:
        """The union of the replica groups' system flags."""
        return reduce(or_, (group.sys_flag for group in self.groups), 0)

    @property
    def compacted(self) -> bool:
        """Whether the topic is compacted. Older brokers do not report this."""
        return bool(self.sys_flag & COMPACTED_FLAG)

    @property
    def has_leaders(self) -> bool:
        """Whether every replica group that is known to have the topic is up, and has a leader."""
        return not (self.keys.awaited or self.unknown) and all(group.leader for group in self.groups)

    def has_queues_of(self, other: Route) -> bool:
        """Return whether both routes have the same queues in the same groups, ignoring addresses and leaders."""
        mine, its = (
            {group.name: (group.read_queues, group.write_queues, group.perm) for group in route.groups}
            for route in (self, other)
        )
        return mine == its and self.owners == other.owners

    @property
    def read_queues(self) -> tuple[Queue, ...]:
        """All readable queues, sorted."""
        if self.owners:
            return self._logical(PERM_READ)
        return tuple(
            Queue(self.topic, group.name, number)
            for group in self.groups
            if group.perm & PERM_READ
            for number in range(group.read_queues)
        )

    @property
    def write_queues(self) -> tuple[Queue, ...]:
        """All writable queues, sorted."""
        if self.owners:
            return self._logical(PERM_WRITE)
        everywhere = pins_keys(self.sys_flag) and any(group.perm & PERM_WRITE for group in self.groups)
        return tuple(
            Queue(self.topic, group.name, number)
            for group in self.groups
            if everywhere or group.perm & PERM_WRITE
            for number in range(group.write_queues)
        )

    @property
    def key_queues(self) -> tuple[Queue, ...]:
        """The queues onto which order keys are mapped, sorted."""
        return tuple(Queue(self.topic, *each) for each in self.keys.queues()) or self.write_queues

    @property
    def substitutes(self) -> tuple[Queue, ...]:
        """The queues for the keys of the replica groups that have been down for long. Empty if there are none."""
        return tuple(Queue(self.topic, *each) for each in self.keys.substitutes())

    def _logical(self, perm: int) -> tuple[Queue, ...]:
        """Return all logical queues or none, so that an order key keeps its queue whatever happens to a group."""
        allowed = any(group.perm & perm for group in self.groups)
        return tuple(Queue(self.topic, LOGICAL_GROUP, number) for number in range(len(self.owners)) if allowed)

    def provisional(self, topic: str, queues: int) -> Route:
        """Return the route that `topic` will have once these groups have created it with up to `queues` queues."""
        return Route(
            topic,
            tuple(
                GroupRoute(
                    group.name,
                    group.cluster,
                    group.addresses,
                    min(queues, group.write_queues),
                    min(queues, group.write_queues),
                    group.perm,
                )
                for group in self.groups
            ),
            keys=KeyMap(unknown=self.unknown),
        )


def read_route(topic: str, data: TopicRouteData, now: float = 0.0) -> Route:
    """Convert a name server's response to a `Route`, omitting replica groups that have no addresses."""
    brokers = {broker.brokerName: broker for broker in data.brokerDatas}
    groups = []
    for queues in sorted(data.queueDatas, key=lambda queue_data: queue_data.brokerName):
        broker = brokers.get(queues.brokerName)
        if broker is None or not broker.brokerAddrs:
            continue
        addresses = {int(key): addr for key, addr in sorted(broker.brokerAddrs.items(), key=lambda item: int(item[0]))}
        groups.append(
            GroupRoute(
                queues.brokerName,
                broker.cluster,
                addresses,
                queues.readQueueNums,
                queues.writeQueueNums,
                queues.perm,
                queues.topicSysFlag,
            )
        )
    owners, anyone = data.owners(), min(data.topicQueueMappingByBroker or ("",))
    if data.logical_queues:
        numbers = range(data.logical_queues)
        listed = tuple(owners.get(number, anyone) for number in numbers)
        return Route(topic, tuple(groups), listed, unowned=frozenset(numbers).difference(owners))
    return Route(topic, tuple(groups), keys=KeyMap.of(data, now), down=tuple(data.downGroups or ()))


def interleave(queues: Iterable[Queue]) -> list[Queue]:
    """Order queues to alternate between replica groups, so that even a short run of messages uses all of them."""
    return sorted(queues, key=lambda queue: (queue.id, queue.group))


@dataclass(slots=True)
class GroupView:
    """The client's view of one replica group: its addresses, leader and term."""

    name: str
    addresses: dict[int, str] = field(default_factory=dict)
    leader: str | None = None
    term: int = 0
    """The newest term seen in a response from this group, or 0 if its brokers have no terms."""

    def routed(self, addresses: Mapping[int, str]) -> None:
        """Update the view from a route. The previous leader is kept only if it is still listed and no other leads."""
        self.addresses = dict(addresses)
        leader = addresses.get(LEADER_ID)
        if leader is not None or self.leader not in addresses.values():
            self.leader = leader

    def hinted(self, leader: str, term: int) -> bool:
        """Apply a response's hint about the leader of `term`, and return whether the leader changed."""
        if term < self.term or not leader:
            return False
        news = leader != self.leader
        self.term = term
        self.leader = leader
        return news

    def targets(self, *, replicas: bool) -> list[str]:
        """Return the addresses to try, leader first. `replicas` adds the others, which forward to the leader."""
        order = [self.leader] if self.leader else []
        if replicas:
            order += [addr for _, addr in sorted(self.addresses.items())]
        return list(dict.fromkeys(order))

    @property
    def all_addresses(self) -> list[str]:
        return [addr for _, addr in sorted(self.addresses.items())]


RESPONSE_TIMEOUT_S = 3.0
"""RocketMQ's default timeout for a route query."""

COMPARE_PAUSE_S = 2.0
"""The shortest time between two comparisons of the name servers."""

COMPARE_TIMEOUT_S = 0.5
"""How long a comparison waits for a name server."""


def _route_request(topic: str) -> Command:
    header = GetRouteHeader(topic=topic, accept_standard_json_only=True, logical=True)
    return Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext=header.to_ext())


def split_addresses(namesrv: str | Sequence[str]) -> tuple[str, ...]:
    """Parse `host:port` or `ws://host:port` addresses from a sequence, or from text separated by `;`, `,` or spaces.

    Raises `NoRoute` if there are none, or if both kinds are mixed, since the kind determines how brokers are reached.
    """
    addresses = name_servers(namesrv if isinstance(namesrv, str) else ";".join(namesrv))
    if not addresses:
        raise NoRoute(
            "no name server address was given",
            advice='pass one, as in connect("127.0.0.1:9876"), or set NAMESRV_ADDR',
        )
    if len({addr.startswith(SCHEMES) for addr in addresses}) > 1:
        raise NoRoute(
            f"{';'.join(addresses)} mixes ws:// addresses with plain ones",
            advice="use ws:// (the WebSocket gateway) for all of them, or for none",
        )
    return addresses


class NameServers:
    """The name servers of one cluster."""

    def __init__(self, addresses: Sequence[str], remoting: RemotingClient, rng: random.Random) -> None:
        self.listed = ServerList(remoting, addresses)
        self.addresses = self.listed.addresses
        self.advertised: dict[str, str] = {}
        """Maps a broker's own address to the one in routes, where they differ for this client's network."""
        self.on_better: Callable[[], None] = lambda: None
        """Called after a change to a name server that knows more."""
        self._remoting = remoting
        self._current = rng.randrange(len(self.addresses))
        self._loop = EventLoop()
        self._rng = rng
        self._silent_until: dict[str, float] = {}
        """The name servers for which `look_for` does not wait again yet."""
        self._doubted = anyio.Event()
        self._absent: set[str] = set()
        """The topics that had no route since the last comparison."""

    def replace(self, addresses: Sequence[str]) -> None:
        """Replace the list of name servers. The current one stays in use if it is in the new list."""
        self.listed.replace(addresses)
        self._take_addresses()

    def _take_addresses(self) -> None:
        current, self.addresses = self.addresses[self._current], self.listed.addresses
        if current in self.addresses:
            self._current = self.addresses.index(current)
        else:
            self._current = self._rng.randrange(len(self.addresses))

    async def resolve(self) -> None:
        await self.listed.resolve()
        self._take_addresses()

    async def request(self, command: Command) -> Command:
        """Try each name server in turn, and return the first response. Raises `NoRoute` if none responds."""
        self._loop.require_current()
        if self.listed.is_unresolved and self._remoting.is_named(self.addresses[self._current]):
            await self.resolve()
        failures: dict[str, str] = {}
        while untried := [addr for addr in self._from_current() if addr not in failures]:
            addr = untried[0]
            self._current = self.addresses.index(addr)
            try:
                with anyio.fail_after(RESPONSE_TIMEOUT_S):
                    return self._note_addresses(addr, await self._remoting.invoke(addr, command))
            except Disconnected as error:
                failures[addr] = error.message
            except TimeoutError:
                failures[addr] = f"{addr} did not respond within {RESPONSE_TIMEOUT_S:g} s"
                self._remoting.close_channel(addr, failures[addr])  # to a dead host it would stay open for minutes
            self._current = (self.addresses.index(addr) + 1 if addr in self.addresses else 0) % len(self.addresses)
            if failures.keys() >= set(self.addresses):
                await self.resolve()  # they may have come back at other addresses
        raise no_name_server(*failures.values())

    def _from_current(self) -> tuple[str, ...]:
        return self.addresses[self._current :] + self.addresses[: self._current]

    async def avoid_cut_off(self) -> None:
        """Change to another name server when it knows more than the current one. Runs until cancelled."""
        while True:
            with anyio.move_on_after(ROUTE_REFRESH_S):  # a route does not show a group that has been missing for long
                await self._doubted.wait()
            await anyio.sleep(COMPARE_PAUSE_S)  # in an election, a cut-off name server would seem to know more
            self._doubted, absent, self._absent = anyio.Event(), sorted(self._absent), set()
            await self.resolve()
            if len(self.addresses) > 1:
                await self._look_for_leaders()
                if absent:
                    await self.look_for(self._rng.choice(absent))

    async def _look_for_leaders(self) -> None:
        request = Command(code=RequestCode.GET_BROKER_CLUSTER_INFO, ext=ClusterInfoHeader(missing=True).to_ext())
        tables = await self._ask([self.addresses[self._current]], request, ClusterInfo.from_json)
        if not all(table.is_complete for table in tables.values()):
            tables |= await self._ask(self._others(), request, ClusterInfo.from_json)
            self._change_to(max(tables, key=lambda address: tables[address].leader_count))

    async def look_for(self, topic: str) -> None:
        """Change to a name server that has a route with leaders for this topic, which the current one lacks."""
        responsive = [each for each in self._others() if self._silent_until.get(each, -inf) <= anyio.current_time()]
        routes = await self._ask(
            responsive, _route_request(topic), lambda body: read_route(topic, TopicRouteData.from_json(body))
        )
        if better := [address for address, route in routes.items() if route.groups and route.has_leaders]:
            self._change_to(better[0])

    def _others(self) -> list[str]:
        return [address for address in self.addresses if address != self.addresses[self._current]]

    async def _ask(self, addresses: Sequence[str], request: Command, decode: Callable[[bytes], T]) -> dict[str, T]:
        """Return the bodies of the successful responses that arrive promptly."""
        found: dict[str, T] = {}

        async def ask(address: str) -> None:
            with anyio.move_on_after(COMPARE_TIMEOUT_S) as limit, suppress(TrimqError):
                response = await self._remoting.invoke(address, request)
                if response.code == ResponseCode.SUCCESS:
                    found[address] = decode(response.body)
            if limit.cancelled_caught:
                self._silent_until[address] = anyio.current_time() + ROUTE_REFRESH_S

        async with anyio.create_task_group() as tasks:
            for address in addresses:
                tasks.start_soon(ask, address)
        return found

    def _change_to(self, address: str) -> None:
        if address in self._others():
            log.info("changed to a name server that knows more", extra={"namesrv": address})
            self._current = self.addresses.index(address)
            self.on_better()

    def _note_addresses(self, dialled: str, response: Command) -> Command:
        if pairs := response.ext.get("advertised"):
            self.advertised = dict(each.partition("=")[::2] for each in pairs.split(";"))
        (outer, _, port), (inner, _, same) = dialled.rpartition(":"), response.ext.get("reachedAt", "").rpartition(":")
        if port == same and outer != inner:
            self._remoting.detours[inner.strip("[]")] = outer.strip("[]")
        return response

    async def route(self, topic: str) -> Route | None:
        """Return a topic's route, or None if no live broker has it. Raises `NoRoute` if no name server responds."""
        response = await self.request(_route_request(topic))
        if response.code == ResponseCode.TOPIC_NOT_EXIST:
            self._absent.add(topic)
            self._doubted.set()
            return None
        self._check(response)
        try:
            route = read_route(topic, TopicRouteData.from_json(response.body), anyio.current_time())
        except ProtocolError as error:
            raise NoRoute(f"cannot decode the name server's route for {topic!r}: {error}") from error
        if not route.has_leaders:
            self._doubted.set()
        return route if route.groups else None

    async def down_with(self, topic: str) -> str:
        """For a topic without a route, return the replica groups that had it when they just went down, or ""."""
        return (await self.request(_route_request(topic))).ext.get("down", "")

    async def cluster(self, topic: str = "") -> ClusterInfo:
        """Return all brokers, and the replica groups that are down. `topic` limits the latter to those that had it."""
        return await self._cluster(ClusterInfoHeader(missing=True, topic=topic))

    async def _cluster(self, header: ClusterInfoHeader) -> ClusterInfo:
        response = await self.request(Command(code=RequestCode.GET_BROKER_CLUSTER_INFO, ext=header.to_ext()))
        self._check(response)
        return ClusterInfo.from_json(response.body)

    async def is_gone(self, queue: Queue) -> bool:
        """Return whether a queue's replica group, or its logical topic, is neither running nor reported as down."""
        header = ClusterInfoHeader(
            missing=True, removed=True, topic=queue.topic if queue.group == LOGICAL_GROUP else ""
        )
        info = await self._cluster(header)
        if queue.group != LOGICAL_GROUP:
            return info.is_gone(queue.group)
        if not (info.knows_outages and info.is_complete):
            return False
        route = await self.route(queue.topic)
        return route is None or not route.owners

    async def is_deleted(self, topic: str, groups: Iterable[str]) -> bool:
        """Return whether a topic has no route, although each of its former groups has a leader or is gone."""
        info = await self._cluster(ClusterInfoHeader(missing=True, removed=True))
        led = {name for name, group in info.brokerAddrTable.items() if LEADER_ID in group.brokerAddrs}
        return all(map(info.is_gone, {*groups} - led)) and await self.route(topic) is None

    async def require_all(self, topic: str = "") -> None:
        """Raise `NoRoute` if a replica group (that had this topic) is down, since routes then lack its queues."""
        if missing := (await self.cluster(topic)).missing:
            raise group_is_down(*missing)

    async def topics(self) -> list[str]:
        """Return the names of all topics, sorted."""
        response = await all_pages(self.request, Command(code=RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER))
        self._check(response)
        return sorted(TopicList.from_json(response.body).topicList)

    def _check(self, response: Command) -> None:
        if response.code != ResponseCode.SUCCESS:
            raise broker_error(response, self.addresses[self._current])


ROUTE_REFRESH_S = 30.0
"""RocketMQ's pollNameServerInterval."""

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
        if last is None or not last.keys.recorded_down:
            return
        is_deleted = await self._namesrv.is_deleted(topic, (each.name for each in last.groups))
        if is_deleted and self._routes.get(topic) is last:
            self._routes[topic] = replace(last, keys=replace(last.keys, is_recorded=False))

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
            if (route := self._routes.get(queue.topic)) is not None and queue.group in route.keys.recorded_down:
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
