"""An operator's connections to a cluster: find name servers, leaders and replicas, and send requests to them."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import trio

from trimq.errors import BrokerError, Disconnected, NoRoute, group_is_down
from trimq.remoting.address_page import fetch_addresses, is_page
from trimq.remoting.client import SCHEMES, RemotingClient, login_of, open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.typed_values import name_servers
from trimq.wire.body.route import BrokerData, ClusterInfo, TopicList, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader, GetRouteHeader
from trimq.wire.paging import all_pages, starts_paging
from trimq.wire.signature import Credentials

__all__ = [
    "ReplicaAddress",
    "Session",
    "all_groups",
    "in_parallel",
    "leader_of",
    "leaders",
    "open_session",
    "read_config",
    "replicas",
    "require_all",
]


RESPONSE_TIMEOUT_S = 5.0
ELECTION_S = 2.0
"""How long a request waits for a replica group to elect a leader."""
POLL_S = 0.2
IN_PARALLEL_MAX = 64

T = TypeVar("T")
V = TypeVar("V")


def leader_of(broker: BrokerData) -> str | None:
    """The address that takes writes; None while nobody leads."""
    return broker.brokerAddrs.get(0)


class Session:
    """Requests to one cluster."""

    def __init__(self, client: RemotingClient, namesrv: str) -> None:
        self._client = client
        self._namesrvs = name_servers(namesrv)

    async def request(
        self, addr: str, code: int, ext: Mapping[str, str] | None = None, body: bytes = b"", *, ok: Iterable[int] = (0,)
    ) -> Command:
        """Send one request to a server's address, or to the leader of the replica group named `addr`.

        Raises `Disconnected`, `NoRoute` if the group has no leader, or `BrokerError` for a code that is not in `ok`.
        """
        if ":" not in addr and addr not in self.namesrvs:
            addr = await self._wait_for_leader(addr)
        command, send = Command(code=code, ext=dict(ext or {}), body=body), partial(self._invoke, addr)
        response = await (all_pages(send, command) if starts_paging(command) else send(command))
        if response.code not in ok:
            raise BrokerError(response.code, response.remark, address=addr)
        return response

    async def _invoke(self, addr: str, command: Command) -> Command:
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                return await self._client.invoke(addr, command)
        except trio.TooSlowError:
            raise Disconnected(f"{addr} did not answer within {RESPONSE_TIMEOUT_S:g} s") from None

    async def _wait_for_leader(self, group: str) -> str:
        deadline = trio.current_time() + ELECTION_S
        while True:
            broker = (await self.cluster()).brokerAddrTable.get(group)
            if broker is None:
                raise group_is_down(group)
            if address := leader_of(broker):
                return address
            if trio.current_time() >= deadline:
                raise NoRoute(f"replica group {group} has no leader", advice="trimq doctor shows why")
            await trio.sleep(POLL_S)

    async def request_optional(self, addr: str, code: int, ext: Mapping[str, str]) -> Command | None:
        """`request`, but None if the broker has nothing under the requested name.

        RocketMQ uses the generic error code for that, as 4.x does for a refused login, so the remark decides.
        """
        try:
            return await self.request(addr, code, ext)
        except BrokerError as error:
            absent = error.code == ResponseCode.SYSTEM_ERROR and "not exist" in error.remark
            if absent or error.code == ResponseCode.CONSUMER_NOT_ONLINE:
                return None
            raise

    async def inspect_refusal(self, addr: str) -> str:
        """Why this broker's lists hold only what the account has rights for; empty if they are complete."""
        if not self.logged_in:
            return ""
        ok = (ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        response = await self.request(addr, RequestCode.GROUP_STATUS, ok=ok)
        return response.remark if response.code == ResponseCode.NO_PERMISSION else ""

    @property
    def namesrvs(self) -> list[str]:
        """Addresses of all name servers. They tell each other nothing: what changes one has to go to each."""
        return list(self._namesrvs)

    @property
    def logged_in(self) -> bool:
        return self._client.logged_in

    @property
    def credentials(self) -> Credentials | None:
        return self._client.credentials

    def log_in(self, user: str, secret: str) -> None:
        """Go on as this account."""
        self._client.log_in(Credentials(user, secret))

    async def request_namesrv(
        self, code: int, ext: Mapping[str, str] | None = None, *, ok: Iterable[int] = (0,)
    ) -> Command:
        """One request to the first name server that answers."""
        failures: list[str] = []
        for addr in self.namesrvs:
            try:
                return await self.request(addr, code, ext, ok=ok)
            except Disconnected as error:
                failures.append(error.message)
        reason = "; ".join(failures) or "no address was given"
        raise NoRoute(f"no name server answers: {reason}", advice="start one, or give its address with -n HOST:PORT")

    async def cluster(self, name: str | None = None, *, topic: str = "") -> ClusterInfo:
        """All replica groups and their addresses. Raises `NoRoute` when a cluster is named that does not exist.

        With a `topic`, only groups that had it count as missing.
        """
        ext = ClusterInfoHeader(missing=True, topic=topic).to_ext()
        info = ClusterInfo.from_json((await self.request_namesrv(RequestCode.GET_BROKER_CLUSTER_INFO, ext)).body)
        if name is not None and name not in info.clusterAddrTable:
            known = ", ".join(sorted(info.clusterAddrTable)) or "none"
            raise NoRoute(f"there is no cluster {name}", advice=f"known clusters: {known}")
        return info

    async def topics(self) -> list[str]:
        response = await self.request_namesrv(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
        return sorted(TopicList.from_json(response.body).topicList)

    async def route(self, topic: str, at: str = "") -> TopicRouteData | None:
        """None when no live broker has the topic. `at`: as this name server knows it."""
        ext = GetRouteHeader(topic=topic, accept_standard_json_only=True, logical=True).to_ext()
        ok = (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST)
        requested = self.request(at, RequestCode.GET_ROUTEINFO_BY_TOPIC, ext, ok=ok) if at else None
        response = await (requested or self.request_namesrv(RequestCode.GET_ROUTEINFO_BY_TOPIC, ext, ok=ok))
        return TopicRouteData.from_json(response.body) if response.code == ResponseCode.SUCCESS else None

    async def leaders(self, cluster: str | None = None, *, topic: str = "") -> dict[str, str]:
        """Replica group to the address of its leader, sorted. Raises `NoRoute` when there is no leader at all.

        A group that is down or has no leader maps to its own name, for which `request` raises: leaving it out would
        make a partial result look complete. With a `topic`, groups that are down and did not have it are left out.
        """
        info = await self.cluster(cluster, topic=topic)
        live = {name: leader_of(broker) for name, broker in info.brokerAddrTable.items()}
        names = [broker.brokerName for broker in all_groups(info, cluster)]
        if not any(live.get(name) for name in names):
            known = ", ".join(names) or "none registered"
            raise NoRoute(f"no broker leads (brokers: {known})", advice="start brokers, or wait for an election")
        return {name: live.get(name) or name for name in names}

    async def require_all(self, cluster: str | None = None, *, topic: str = "") -> None:
        """Raise `NoRoute` if a replica group is down, since the name server's routes then lack its queues."""
        missing = (await self.cluster(topic=topic)).missing
        if down := [name for name, broker in missing.items() if cluster in (None, broker.cluster)]:
            raise group_is_down(*down)


def all_groups(info: ClusterInfo, cluster: str | None = None) -> list[BrokerData]:
    """Replica groups by name, including those that are down, with their last known address."""
    groups = sorted((info.missing | info.brokerAddrTable).items())
    return [broker for _, broker in groups if cluster in (None, broker.cluster)]


async def in_parallel(items: Iterable[T], work: Callable[[T], Awaitable[V]]) -> list[V]:
    """`work` for each item, a bounded number at a time; results in the order of the items."""
    items = list(items)
    results: dict[int, V] = {}
    limit = trio.CapacityLimiter(IN_PARALLEL_MAX)

    async def one(at: int, item: T) -> None:
        async with limit:
            results[at] = await work(item)

    async with trio.open_nursery() as nursery:
        for at, item in enumerate(items):
            nursery.start_soon(one, at, item)
    return [results[at] for at in range(len(items))]


@asynccontextmanager
async def open_session(namesrv: str) -> AsyncIterator[Session]:
    """A session that lives as long as the block."""
    network = TrioNetwork()
    if is_page(namesrv):
        namesrv = ";".join(await fetch_addresses(network, namesrv))
    async with open_remoting_client(
        network,
        through_gateways=namesrv.strip().startswith(SCHEMES),
        **login_of(os.environ),
    ) as client:
        yield Session(client, namesrv)


async def require_all(namesrv: str, cluster: str | None = None, *, topic: str = "") -> None:
    """`Session.require_all`, for a command that has printed what the other replica groups hold."""
    async with open_session(namesrv) as session:
        await session.require_all(cluster, topic=topic)


@dataclass(frozen=True, slots=True, order=True)
class ReplicaAddress:
    """One address of a broker name."""

    broker: str
    id: int | None
    """0 leads. None: it was named by its address."""
    address: str


async def leaders(session: Session, cluster: str | None, broker: str | None, *, topic: str = "") -> dict[str, str]:
    """Broker name to address of those who are to be told. Raises `NoRoute` where the options name none."""
    if broker is not None and ":" in broker:
        return {broker: broker}
    if broker is not None:
        known = await session.leaders()
        if broker not in known:
            raise NoRoute(f"broker {broker} does not exist or has no leader", advice=f"known: {', '.join(known)}")
        return {broker: known[broker]}
    if cluster is None:
        clusters = sorted((await session.cluster()).clusterAddrTable)
        if len(clusters) > 1:
            raise NoRoute(f"there are {len(clusters)} clusters: {', '.join(clusters)}", advice="choose one with -c")
    return await session.leaders(cluster, topic=topic)


async def replicas(session: Session, cluster: str | None, broker: str | None) -> list[ReplicaAddress]:
    """Everybody who can tell of itself, of all clusters when none is named. Raises `NoRoute` where nobody is meant."""
    if broker is not None and ":" in broker:
        return [ReplicaAddress(broker, None, broker)]
    known = {each.brokerName: each for each in all_groups(await session.cluster(cluster))}
    found = sorted(
        ReplicaAddress(name, number, address)
        for name, each in known.items()
        if broker in (None, name) and cluster in (None, each.cluster)
        for number, address in each.brokerAddrs.items()
    )
    if not found:
        raise NoRoute(
            f"broker {broker} is not registered" if broker else "no brokers are registered",
            advice=f"known: {', '.join(sorted(known)) or 'none'}",
        )
    return found


def read_config(body: bytes) -> dict[str, str]:
    """Servers write `key=value` lines, and values as they are: a backslash is one."""
    lines = (line.partition("=") for line in body.decode("utf-8", "replace").splitlines())
    return {key: value for key, equals, value in lines if equals}
