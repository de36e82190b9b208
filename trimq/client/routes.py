"""Where topics live and who leads: what a client knows about the cluster, and asking the name servers for it.

A *route* is one topic's answer from a name server: the replica groups that hold it, with their addresses, and how many
queues each has. A *group view* is what is known of one replica group from all sources: routes, and the leader hints in
answers (`leaderAddr`, `leaderTerm`). Hints are believed only with a term at least as new as the newest seen, because a
deposed leader may still name itself; a route is believed always, since the name server refuses old leaders itself.

Name servers hold the same table each on its own, so there is no leader to find: the client stays with one until it
fails, and goes on to the next in the list. The first is chosen at random, which spreads the clients of a cluster.

Routes are asked for when first needed, again every 30 s, and whenever somebody finds that they may be old.

A wanted topic is asked for more often while it is *young*: not there yet, just heard of, or with other queues than a
moment ago. A topic is created in one replica group after another, so its first route may name only some of them, and
nothing says so. The pauses double, beginning anew with each change: a queue that appears some time after the last
change is known after as much time again, and a topic that stays as it is costs a few questions more than RocketMQ's
one in 30 s.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import reduce
from operator import or_

import anyio

from trimq.client.model import Queue
from trimq.client.timing import Backoff
from trimq.errors import BrokerError, Disconnected, NoRoute, ProtocolError, TrimqError, group_is_down, no_name_server
from trimq.message.keys import COMPACTED_FLAG, pick_by_key, pins_keys
from trimq.message.names import LOGICAL_GROUP
from trimq.remoting.client import SCHEMES, RemotingClient
from trimq.typed_values import name_servers
from trimq.wire.body.route import ClusterInfo, TopicList, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader, GetRouteHeader
from trimq.wire.paging import all_pages

__all__ = [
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

PERM_WRITE = 2
PERM_READ = 4

LEADER_ID = 0
"""The broker id under which a master, or the ready leader of a Raft group, is registered."""

DEFAULT_TOPIC = "TBW102"
"""The template from which brokers create unknown topics; routed wherever they would."""


@dataclass(frozen=True, slots=True)
class GroupRoute:
    """One replica group in a route."""

    name: str
    cluster: str
    addresses: Mapping[int, str]
    """Broker id to `ip:port`; id 0 leads, the others are replicas in order of their ids."""
    read_queues: int
    write_queues: int
    perm: int
    sys_flag: int = 0

    @property
    def leader(self) -> str | None:
        return self.addresses.get(LEADER_ID)


@dataclass(frozen=True, slots=True)
class Route:
    """Where one topic lives, groups sorted by name."""

    topic: str
    groups: tuple[GroupRoute, ...]
    owners: tuple[str, ...] = ()
    """Of a topic with logical queues: the replica group to ask for each. Any group of the topic passes requests on."""

    def group(self, name: str) -> GroupRoute | None:
        return next((group for group in self.groups if group.name == name), None)

    @property
    def sys_flag(self) -> int:
        """The bits that any replica group sets."""
        return reduce(or_, (group.sys_flag for group in self.groups), 0)

    @property
    def compacted(self) -> bool:
        """Whether the topic is compacted. Brokers of earlier versions do not say."""
        return bool(self.sys_flag & COMPACTED_FLAG)

    def has_queues_of(self, other: Route) -> bool:
        """Whether both name the same queues in the same groups, wherever those are reached and whoever leads them."""
        mine, its = (
            {group.name: (group.read_queues, group.write_queues, group.perm) for group in route.groups}
            for route in (self, other)
        )
        return mine == its and self.owners == other.owners

    @property
    def read_queues(self) -> tuple[Queue, ...]:
        """All queues that may be read, sorted."""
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
        """All queues that may be written, sorted: the list that order keys are mapped onto."""
        if self.owners:
            return self._logical(PERM_WRITE)
        everywhere = pins_keys(self.sys_flag) and any(group.perm & PERM_WRITE for group in self.groups)
        return tuple(
            Queue(self.topic, group.name, number)
            for group in self.groups
            if everywhere or group.perm & PERM_WRITE
            for number in range(group.write_queues)
        )

    def _logical(self, perm: int) -> tuple[Queue, ...]:
        """All or none: an order key keeps its queue whatever becomes of a group."""
        allowed = any(group.perm & perm for group in self.groups)
        return tuple(Queue(self.topic, LOGICAL_GROUP, number) for number in range(len(self.owners)) if allowed)

    def provisional(self, topic: str, queues: int) -> Route:
        """The route that `topic` will have once every group of this one created it with `queues` queues at most."""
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
        )


def read_route(topic: str, data: TopicRouteData) -> Route:
    """A name server's answer as a Route. Queue data of a group without addresses is left out: nobody to ask."""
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
    return Route(topic, tuple(groups), tuple(owners.get(number, anyone) for number in range(data.logical_queues)))


def interleave(queues: Iterable[Queue]) -> list[Queue]:
    """Queues in an order that goes round the groups: consecutive messages load all groups, also in short runs."""
    return sorted(queues, key=lambda queue: (queue.id, queue.group))


@dataclass(slots=True)
class GroupView:
    """What is known of one replica group."""

    name: str
    addresses: dict[int, str] = field(default_factory=dict)
    leader: str | None = None
    term: int = 0
    """The newest term that an answer of this group carried; 0 with brokers that know no terms."""

    def routed(self, addresses: Mapping[int, str]) -> None:
        """A route named the group's replicas: also whether one leads, and that the leader of before is gone."""
        self.addresses = dict(addresses)
        leader = addresses.get(LEADER_ID)
        if leader is not None or self.leader not in addresses.values():
            self.leader = leader

    def hinted(self, leader: str, term: int) -> bool:
        """An answer named the leader of `term`. Returns whether that is news worth following."""
        if term < self.term or not leader:
            return False
        news = leader != self.leader
        self.term = term
        self.leader = leader
        return news

    def targets(self, *, replicas: bool) -> list[str]:
        """Addresses to try, best first. `replicas`: any of them will do, since they pass on what only a leader may
        do."""
        order = [self.leader] if self.leader else []
        if replicas:
            order += [addr for _, addr in sorted(self.addresses.items())]
        return list(dict.fromkeys(order))

    @property
    def all_addresses(self) -> list[str]:
        return [addr for _, addr in sorted(self.addresses.items())]


RESPONSE_TIMEOUT_S = 3.0
"""RocketMQ's default timeout of a route query."""


def split_addresses(namesrv: str | Sequence[str]) -> tuple[str, ...]:
    """`host:port` or `ws://host:port` addresses from text with `;`, `,` or blanks between them, or from a sequence.

    Raises `NoRoute` for none, and for a mixture: whether brokers are reached by WebSocket must be one answer.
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
            advice="give all of them with ws:// (their WebSocket gateways), or none",
        )
    return addresses


class NameServers:
    """The name servers of one cluster."""

    def __init__(self, addresses: Sequence[str], remoting: RemotingClient, rng: random.Random) -> None:
        self.addresses = tuple(addresses)
        self.advertised: dict[str, str] = {}
        """A broker's address as brokers name it → as routes do, where that differs for our network."""
        self._remoting = remoting
        self._current = rng.randrange(len(self.addresses))

    def replace(self, addresses: Sequence[str]) -> None:
        """Other name servers from now on; the one in use stays in use if it is among them."""
        current = self.addresses[self._current]
        self.addresses = tuple(addresses)
        self._current = self.addresses.index(current) if current in self.addresses else 0

    async def request(self, command: Command) -> Command:
        """The first answer that any name server gives. Raises `NoRoute` when none does."""
        failures: list[str] = []
        for _ in self.addresses:
            addr = self.addresses[self._current]
            try:
                with anyio.fail_after(RESPONSE_TIMEOUT_S):
                    return self._note_addresses(addr, await self._remoting.invoke(addr, command))
            except Disconnected as error:
                failures.append(error.message)
            except TimeoutError:
                failures.append(f"{addr} did not answer within {RESPONSE_TIMEOUT_S:g} s")
                self._remoting.close_channel(addr, failures[-1])  # of a dead host it would stay open for minutes
            self._current = (self.addresses.index(addr) + 1 if addr in self.addresses else 0) % len(self.addresses)
        raise no_name_server(*failures)

    def _note_addresses(self, dialled: str, response: Command) -> Command:
        if pairs := response.ext.get("advertised"):
            self.advertised = dict(each.partition("=")[::2] for each in pairs.split(";"))
        (outer, _, port), (inner, _, same) = dialled.rpartition(":"), response.ext.get("reachedAt", "").rpartition(":")
        if port == same and outer != inner:
            self._remoting.detours[inner.strip("[]")] = outer.strip("[]")
        return response

    async def route(self, topic: str) -> Route | None:
        """The route of a topic, None when no live broker has it. Raises `NoRoute` when no name server answers."""
        header = GetRouteHeader(topic=topic, accept_standard_json_only=True, logical=True)
        response = await self.request(Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext=header.to_ext()))
        if response.code == ResponseCode.TOPIC_NOT_EXIST:
            return None
        self._check(response)
        try:
            route = read_route(topic, TopicRouteData.from_json(response.body))
        except ProtocolError as error:
            raise NoRoute(f"the name server's route of {topic!r} cannot be read: {error}") from error
        return route if route.groups else None

    async def cluster(self, topic: str = "") -> ClusterInfo:
        """All brokers, and the replica groups that are down; of the latter only those that had `topic`, if given."""
        header = ClusterInfoHeader(missing=True, topic=topic)
        response = await self.request(Command(code=RequestCode.GET_BROKER_CLUSTER_INFO, ext=header.to_ext()))
        self._check(response)
        return ClusterInfo.from_json(response.body)

    async def require_all(self, topic: str = "") -> None:
        """Raise `NoRoute` if a replica group (that had this topic) is down, since routes then lack its queues."""
        if missing := (await self.cluster(topic)).missing:
            raise group_is_down(*missing)

    async def topics(self) -> list[str]:
        """The names of all topics, sorted."""
        response = await all_pages(self.request, Command(code=RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER))
        self._check(response)
        return sorted(TopicList.from_json(response.body).topicList)

    def _check(self, response: Command) -> None:
        if response.code != ResponseCode.SUCCESS:
            raise BrokerError(response.code, response.remark, address=self.addresses[self._current])


ROUTE_REFRESH_S = 30.0
"""RocketMQ's pollNameServerInterval."""

ROUTE_MISSING_S = 1.0
"""A topic that is wanted and not there yet is asked for this often at least."""

ROUTE_HEARD_S = 1.0
"""First pause after a topic was first heard of: most are old."""

ROUTE_EXPECTED_S = 0.05
"""First pause after a topic was created or changed before our eyes: its brokers register within 50 ms."""

ROUTE_COMPLETE_S = 3.0
"""How long replica groups that have just created a topic are waited for in its route."""


@dataclass(slots=True)
class _Young:
    """When a young topic is asked for again."""

    due: float
    pause: float


class Routes:
    """What the name servers said, and a view of every replica group that appeared in it."""

    def __init__(self, namesrv: NameServers, rng: random.Random, new_group: Callable[[], None]) -> None:
        self._namesrv = namesrv
        self._rng = rng
        self._new_group = new_group
        self._routes: dict[str, Route] = {}
        self._requesting: dict[str, anyio.Event] = {}
        self._wanted: dict[str, int] = {}
        self._used: set[str] = set()
        """Topics asked for since the last full refresh."""
        self._groups: dict[str, GroupView] = {}
        self._watchers: list[Callable[[str], None]] = []
        self._young: dict[str, _Young] = {}
        """Wanted topics that are asked for more often than the others."""
        self._created: dict[str, set[str]] = {}
        """Topics that we send to though nobody had them: the replica groups that have stored a message since, and that
        no route has named yet."""
        self._absent: set[str] = set()
        """Wanted topics that nobody had when we asked last; membership only."""
        self._sooner = anyio.Event()

    @property
    def groups(self) -> tuple[GroupView, ...]:
        """All replica groups heard of."""
        return tuple(self._groups.values())

    def known(self, topic: str) -> Route | None:
        """The route as last heard, without asking."""
        self._used.add(topic)
        return self._routes.get(topic)

    def group(self, name: str) -> GroupView:
        """What is known of a replica group."""
        view = self._groups.get(name)
        if view is None:
            view = self._groups[name] = GroupView(name)
        return view

    def owner(self, queue: Queue) -> str:
        """The replica group to ask about a queue, as last heard."""
        route = self.known(queue.topic) if queue.group == LOGICAL_GROUP else None
        return route.owners[queue.id % len(route.owners)] if route is not None and route.owners else queue.group

    async def find_owner(self, queue: Queue) -> str:
        """The same for a queue whose topic may not be known yet. Raises `NoRoute`."""
        if self.owner(queue) == LOGICAL_GROUP:
            await self.route(queue.topic)
        return self.owner(queue)

    async def route(self, topic: str) -> Route:
        """The route of a topic that exists, waiting a moment for one that was just created.

        Raises `NoRoute`, which names the missing link.
        """
        patience = anyio.current_time() + ROUTE_MISSING_S
        backoff = Backoff(self._rng)
        route = self.known(topic) or await self.refresh(topic)
        while route is None and anyio.current_time() < patience:
            await anyio.sleep(backoff.next_s())
            route = await self.refresh(topic)
        if route is None:
            raise NoRoute(
                f"no broker has the topic {topic!r}", advice="create it, or send to it where auto-creation is on"
            )
        return route

    async def publish_route(self, topic: str, queues: int) -> tuple[Route, bool]:
        """The route for sending, and whether the topic exists; if not, the route that auto-creation will make."""
        route = self.known(topic) or await self.refresh(topic)
        if route is not None:
            return route, True
        template = await self.refresh(DEFAULT_TOPIC)
        if template is None:
            raise NoRoute(
                f"no broker has the topic {topic!r}, and none creates topics by itself",
                advice="create the topic, or set autoCreateTopicEnable=true on the brokers",
            )
        self._created.setdefault(topic, set())
        return template.provisional(topic, queues), False

    async def whole(self, topic: str) -> Route:
        """The route as the name server knows it now, with every replica group that has stored a message of ours.

        For whoever must see all messages of a topic: the groups that create it register one after another, and each
        only after it has acknowledged a message. Raises `NoRoute`, also when one of them has not registered after 3 s.
        """
        await self.refresh(topic)
        missing = self._created.get(topic)
        if missing and not await self.complete(topic, missing):
            raise NoRoute(
                f"the route of {topic!r} is incomplete: {', '.join(sorted(missing))} has stored messages of it",
                advice="check that this replica group reaches the name servers",
            )
        return await self.route(topic)

    def stored(self, topic: str, group: str) -> None:
        """A replica group has acknowledged a message: it has the topic, whether a route says so or not."""
        created = self._created.get(topic)
        if created is not None:
            route = self._routes.get(topic)
            if route is None or route.group(group) is None:
                created.add(group)

    async def refresh(self, topic: str) -> Route | None:
        """Ask the name server for a route now; None when no broker has the topic (an old route is kept and returned).

        Callers that ask for the same topic at the same time share one question. Raises `NoRoute` when nobody answers.
        """
        while (requesting := self._requesting.get(topic)) is not None:
            await requesting.wait()
            if topic in self._routes:
                return self._routes[topic]
        done = self._requesting[topic] = anyio.Event()
        try:
            route = await self._namesrv.route(topic)
        finally:
            del self._requesting[topic]
            done.set()
        if route is not None:
            self._learn(topic, route)
        elif topic in self._wanted:
            self._absent.add(topic)
        return self._routes.get(topic)

    async def lists(self, queue: Queue) -> bool:
        """Whether the name server has this queue in its topic's route right now. Raises `NoRoute`."""
        route = await self._namesrv.route(queue.topic)
        if route is not None:
            self._learn(queue.topic, route)
        return route is not None and queue in route.read_queues

    def _learn(self, topic: str, route: Route) -> None:
        before = self._routes.get(topic)
        self._routes[topic] = route
        if topic in self._wanted and (before is None or not before.has_queues_of(route)):
            seen_to_change = before is not None or topic in self._absent
            self._refresh_soon(topic, ROUTE_EXPECTED_S if seen_to_change else ROUTE_HEARD_S)
        self._absent.discard(topic)
        if topic in self._created:
            self._created[topic].difference_update(group.name for group in route.groups)
        for group in route.groups:
            known = group.name in self._groups
            self.group(group.name).routed(group.addresses)
            if not known:
                self._new_group()
        if before != route:
            for watcher in self._watchers:
                watcher(topic)

    def watch(self, callback: Callable[[str], None]) -> Callable[[], None]:
        """Call back with each topic whose route changed; returns the call that ends this."""
        self._watchers.append(callback)
        return lambda: self._watchers.remove(callback)

    def want(self, topic: str) -> None:
        """Keep this topic's route fresh, also while nobody has the topic."""
        new = topic not in self._wanted
        self._wanted[topic] = self._wanted.get(topic, 0) + 1
        if topic not in self._routes:
            self.expect(topic)
        elif new:
            self._refresh_soon(topic, ROUTE_HEARD_S)

    def expect(self, topic: str) -> None:
        """A wanted topic that nobody had may be there in the next moment."""
        if topic not in self._routes and topic in self._wanted:
            young = self._young.get(topic)
            if young is None or young.pause > ROUTE_EXPECTED_S:
                self._refresh_soon(topic, ROUTE_EXPECTED_S)

    def doubt(self, topic: str) -> None:
        """A broker contradicts the route of a wanted topic: ask again soon, and then less and less often."""
        if topic in self._wanted and topic not in self._young:
            self._refresh_soon(topic, ROUTE_EXPECTED_S)

    def moved(self, topic: str) -> None:
        """A leader or a logical queue of a wanted topic is not where the route says: ask again at once."""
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
        """Ask until the route names all of these replica groups, which have just created the topic; at most 3 s.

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

    async def run(self) -> None:
        """Ask again every 30 s for what is wanted or was used lately, sooner for what is young, until cancelled."""
        next_full = anyio.current_time() + ROUTE_REFRESH_S
        while True:
            due = min((young.due for young in self._young.values()), default=next_full)
            with anyio.move_on_after(max(min(due, next_full) - anyio.current_time(), 0)):
                await self._sooner.wait()
            self._sooner = anyio.Event()
            now = anyio.current_time()
            topics = [topic for topic, young in self._young.items() if young.due <= now]
            for topic in topics:
                self._grow(topic, now)
            if now >= next_full:
                next_full = now + ROUTE_REFRESH_S
                self._forget_unused()
                topics = list(dict.fromkeys([*self._wanted, *self._routes]))
            for topic in topics:
                try:
                    await self.refresh(topic)
                except TrimqError as error:
                    log.info("route not refreshed", extra={"topic": topic, "error": error})
                    break

    def _grow(self, topic: str, now: float) -> None:
        """The next pause of a young topic is twice as long, until it is as old as the others."""
        pause = 2 * self._young[topic].pause
        if topic not in self._routes:
            pause = min(pause, ROUTE_MISSING_S)
        if pause < ROUTE_REFRESH_S:
            self._young[topic] = _Young(now + pause, pause)
        else:
            del self._young[topic]

    def _forget_unused(self) -> None:
        """A client that once looked at many topics must not ask for them for ever."""
        for topic in list(self._routes):
            if topic not in self._wanted and topic not in self._used:
                del self._routes[topic]
        self._used.clear()

    async def learn_cluster(self) -> None:
        """Get to know every replica group there is. Raises `TrimqError` when no name server answers."""
        for name, broker in (await self._namesrv.cluster()).brokerAddrTable.items():
            known = name in self._groups
            self.group(name).routed(broker.brokerAddrs)
            if not known:
                self._new_group()

    async def find_leader(self, group: str, topic: str | None = None) -> None:
        """Ask the name server who leads a group by now. Says nothing when it does not answer.

        By the route of a topic that lies there; a group of which no topic is known (a young one) by the cluster table.
        """
        topic = topic or next((topic for topic, route in self._routes.items() if route.group(group)), None)
        try:
            if topic is not None:
                await self.refresh(topic)
                return
            broker = (await self._namesrv.cluster()).brokerAddrTable.get(group)
        except TrimqError as error:
            log.debug("route not refreshed", extra={"topic": topic, "group": group, "error": error})
            return
        if broker is not None:
            self.group(group).routed(broker.brokerAddrs)
