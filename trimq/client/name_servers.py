"""The client's queries to the name servers.

Name servers are independent and hold the same table. The client uses one until it fails, then tries the next in the
list. The first is chosen at random, to spread the load. One that is cut off from the leaders still responds, so while
it lacks a leader or a topic, the client asks the others in the background, and changes to one that knows more.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import TypeVar

import anyio

from trimq.client.model import Queue
from trimq.client.routes import LEADER_ID, ROUTE_REFRESH_S, Route, read_route
from trimq.client.timing import EventLoop
from trimq.errors import Disconnected, NoRoute, ProtocolError, TrimqError, group_is_down, no_name_server
from trimq.message.names import LOGICAL_GROUP
from trimq.remoting.client import SCHEMES, RemotingClient
from trimq.remoting.server_list import ServerList
from trimq.typed_values import name_servers
from trimq.wire.body.route import ClusterInfo, TopicList, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader, GetRouteHeader
from trimq.wire.paging import all_pages
from trimq.wire.reasons import broker_error

__all__ = ["COMPARE_PAUSE_S", "COMPARE_TIMEOUT_S", "NameServers", "split_addresses"]

log = logging.getLogger(__name__)

T = TypeVar("T")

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
