"""The transport of the admin library. It finds name servers, leaders and replicas, and sends requests to them.

Topics, consumer groups and accounts exist per replica group, so most calls go to several leaders. `Session.read_each`
reads from them and `Session.apply` changes them. Neither presents a partial result as complete.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TypeVar

import anyio

from trimq.client.name_servers import COMPARE_PAUSE_S, COMPARE_TIMEOUT_S
from trimq.client.timing import map_concurrently
from trimq.errors import (
    BrokerError,
    ConnectFailed,
    Denied,
    Disconnected,
    NoRoute,
    TrimqError,
    group_is_down,
    no_name_server,
)
from trimq.remoting.address_page import fetch_addresses, is_page
from trimq.remoting.client import SCHEMES, RemotingClient, login_of, open_remoting_client
from trimq.remoting.server_list import ServerList
from trimq.remoting.system import TrioNetwork
from trimq.remoting.transfers import TRANSFER_S, outlast_transfer
from trimq.typed_values import name_servers
from trimq.wire.body.route import BrokerData, ClusterInfo, TopicList, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import ClusterInfoHeader, GetRouteHeader
from trimq.wire.paging import all_pages, starts_paging
from trimq.wire.reasons import ANY_REPLICA, Reason, broker_error
from trimq.wire.signature import Credentials

__all__ = [
    "ChangeFailed",
    "Changes",
    "Outcome",
    "ReplicaAddress",
    "Session",
    "all_groups",
    "has_gaps",
    "if_supported",
    "in_parallel",
    "leader_of",
    "leaders",
    "note_gap",
    "open_session",
    "optional",
    "own_gaps",
    "read_available",
    "read_config",
    "replicas",
    "require_all",
    "skips_failures",
    "strict",
]

RESPONSE_TIMEOUT_S = 5.0
ELECTION_S = 2.0
"""The time that a request waits for a replica group to elect a leader."""
POLL_S = 0.2
IN_PARALLEL_MAX = 64

T = TypeVar("T")
V = TypeVar("V")

Changes = Mapping[str, tuple[object, object]]
"""Setting → (old value, new value)."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a change at one replica group or name server."""

    broker: str
    address: str
    changes: Changes = field(default_factory=dict)
    remark: str | None = None
    """The server's description of a change that involves no settings."""
    error: TrimqError | None = None


class ChangeFailed(TrimqError):
    """At least one server did not apply a change. The call is safe to retry.

    For example:

        from trimq.admin.session import ChangeFailed

        try:
            await mq.admin.update_topic("ordres", queues=16)
        except ChangeFailed as error:
            print([outcome.broker for outcome in error.outcomes if outcome.error], error.cause)
    """

    def __init__(self, outcomes: Sequence[Outcome]) -> None:
        self.outcomes = outcomes
        self.cause = next(each.error for each in outcomes if each.error is not None)
        """The first server's error."""
        applied = ", ".join(each.broker for each in outcomes if each.error is None)
        failed = ", ".join(each.broker for each in outcomes if each.error is not None)
        where = f"applied in {applied}, but not confirmed in {failed}: " if applied else ""
        super().__init__(where + self.cause.message, advice=self.cause.advice)


@dataclass(slots=True)
class _Gaps:
    """The parts that are missing from the results inside `Session.partial_results`."""

    reasons: dict[str, str]
    """The reason for each gap, by replica group or subject."""
    unreachable: dict[str, TrimqError]
    """Replica groups that are not retried, because each attempt would wait for the timeout."""


_gaps: ContextVar[_Gaps | None] = ContextVar("gaps", default=None)


def skips_failures() -> bool:
    """Return whether the caller is inside `Session.partial_results`."""
    return _gaps.get() is not None


def has_gaps() -> bool:
    """Return whether the enclosing `Session.partial_results` has skipped anything so far."""
    return (gaps := _gaps.get()) is not None and bool(gaps.reasons)


@contextmanager
def own_gaps() -> Iterator[Mapping[str, str]]:
    """Yield the gaps of only this block's reads. The enclosing `Session.partial_results` gets them too."""
    if (enclosing := _gaps.get()) is None:
        yield {}
        return
    own = _Gaps({}, enclosing.unreachable)
    token = _gaps.set(own)
    try:
        yield own.reasons
    finally:
        _gaps.reset(token)
        for subject, reason in own.reasons.items():
            enclosing.reasons.setdefault(subject, reason)


def note_gap(subject: str, error: TrimqError) -> None:
    """Record that part of a result is missing, unless the broker simply does not support the request."""
    unsupported = isinstance(error, BrokerError) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
    if (gaps := _gaps.get()) is not None and not unsupported:
        gaps.reasons.setdefault(subject, (isinstance(error, BrokerError) and error.remark) or str(error))


@contextmanager
def optional(subject: str) -> Iterator[None]:
    """Inside `Session.partial_results`, record an error in the block as a gap instead of raising it."""
    try:
        yield
    except TrimqError as error:
        if _gaps.get() is None:
            raise
        note_gap(subject, error)


@contextmanager
def strict() -> Iterator[None]:
    """Suspend `Session.partial_results`, for reads that determine where a change is sent."""
    token = _gaps.set(None)
    try:
        yield
    finally:
        _gaps.reset(token)


async def if_supported(call: Awaitable[T]) -> T | None:
    """Await a call, or return None if the broker does not support it (Apache RocketMQ or an older trimq)."""
    try:
        return await call
    except BrokerError as error:
        if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return None
        raise


def leader_of(broker: BrokerData) -> str | None:
    """Return the leader's address, or None if the replica group has no leader."""
    return broker.brokerAddrs.get(0)


class Session:
    """A sender of requests to one cluster. Each is sent once, so that commands fail fast. `ClientSession` retries."""

    follows_leaders = False

    def __init__(self, client: RemotingClient, namesrv: str) -> None:
        self._client = client
        self.listed = ServerList(client, name_servers(namesrv))
        self._avoided: set[str] = set()
        self._compared_at = -inf

    async def request(
        self, addr: str, code: int, ext: Mapping[str, str] | None = None, body: bytes = b"", *, ok: Iterable[int] = (0,)
    ) -> Command:
        """Send one request to a server's address, or to the leader of the replica group named `addr`.

        Raises `Disconnected`, `NoRoute` if the group has no leader, or `BrokerError` for a code that is not in `ok`.
        """
        command = Command(code=code, ext=dict(ext or {}), body=body)
        if ":" in addr or addr in self.namesrvs:
            return await self._at_address(addr, command, ok)
        gaps = _gaps.get() or _Gaps({}, {})
        if addr in gaps.unreachable:
            raise gaps.unreachable[addr]
        return await self._at_leader(addr, command, ok)

    async def _at_leader(self, group: str, command: Command, ok: Iterable[int]) -> Command:
        with self._noting_outage(group):
            address = await self._wait_for_leader(group)
        return await self._at_address(address, command, ok)

    @contextmanager
    def _noting_outage(self, group: str) -> Iterator[None]:
        try:
            yield
        except (Disconnected, NoRoute) as error:
            if (gaps := _gaps.get()) is not None:
                gaps.unreachable[group] = error
            raise

    async def _at_address(self, addr: str, command: Command, ok: Iterable[int]) -> Command:
        send = partial(outlast_transfer, partial(self._invoke, addr))
        response = await (all_pages(send, command) if starts_paging(command) else send(command))
        response = await self._through_own_machine(addr, command, response)
        if response.code not in ok:
            raise broker_error(response, addr)
        return response

    async def _through_own_machine(self, target: str, command: Command, response: Command) -> Command:
        """If a replica has refused a change because of this host, repeat it at the others. One may be on this host."""
        if ANY_REPLICA not in response.ext or not self.namesrvs:
            return response
        try:
            groups = (await self.cluster()).brokerAddrTable
        except NoRoute:
            return response
        for name, group in groups.items():
            if target == name or target in group.brokerAddrs.values():
                for address in sorted(group.brokerAddrs.values()):
                    with suppress(ConnectFailed):
                        other = await outlast_transfer(partial(self._invoke, address), command)
                        if ANY_REPLICA not in other.ext:
                            return other
        return response

    async def _invoke(self, addr: str, command: Command) -> Command:
        try:
            with anyio.fail_after(RESPONSE_TIMEOUT_S):
                return await self._client.invoke(addr, command)
        except TimeoutError:
            raise Disconnected(f"{addr} did not respond within {RESPONSE_TIMEOUT_S:g} s") from None

    async def _wait_for_leader(self, group: str) -> str:
        deadline = anyio.current_time() + ELECTION_S
        while True:
            broker = (await self.cluster()).brokerAddrTable.get(group)
            if broker is None:
                raise group_is_down(group)
            if address := leader_of(broker):
                return address
            if anyio.current_time() >= deadline:
                raise NoRoute(f"replica group {group} has no leader", advice="run trimq doctor")
            await anyio.sleep(POLL_S)

    async def request_optional(self, addr: str, code: int, ext: Mapping[str, str]) -> Command | None:
        """Like `request`, but return None if the requested resource does not exist on the broker.

        RocketMQ reports that with the generic error code, which 4.x also uses for a rejected login.
        """
        try:
            return await self.request(addr, code, ext)
        except BrokerError as error:
            if error.reason == Reason.NOT_FOUND or error.code == ResponseCode.CONSUMER_NOT_ONLINE:
                return None
            raise

    async def inspect_refusal(self, addr: str) -> str:
        """Return why this broker filters its lists by the account's rights, or "" if they are complete."""
        if not self.logged_in:
            return ""
        ok = (ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        response = await self.request(addr, RequestCode.GROUP_STATUS, ok=ok)
        return response.remark if response.code == ResponseCode.NO_PERMISSION else ""

    async def require_full_view(self) -> None:
        """Raise `Denied` unless the brokers' lists are complete for this account."""
        for reason in filter(None, (await self.read_each(self.inspect_refusal)).values() if self.logged_in else ()):
            raise Denied(reason)

    async def accepts_login(self, addr: str) -> bool:
        """Return whether a replica accepts this session's credentials, or lack of them. Works without a leader."""
        ok, ext = (ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION), {"after": "~"}  # an empty page
        return (await self.request(addr, RequestCode.GET_ALL_TOPIC_CONFIG, ext, ok=ok)).code == ResponseCode.SUCCESS

    @property
    def namesrvs(self) -> list[str]:
        """The addresses of all name servers. They share no state, so a change must be sent to each."""
        return list(self.listed.addresses)

    @property
    def logged_in(self) -> bool:
        return self._client.logged_in

    @property
    def credentials(self) -> Credentials | None:
        return self._client.credentials

    def log_in(self, user: str, secret: str) -> None:
        """Use this account for subsequent requests."""
        self._client.log_in(Credentials(user, secret))

    @asynccontextmanager
    async def as_account(self, user: str, secret: str) -> AsyncIterator[Session]:
        """Open a session with its own connections, logged in as another account."""
        async with self._client.open_sibling(Credentials(user, secret)) as client:
            yield Session(client, ";".join(self.listed.given))

    async def request_namesrv(
        self, code: int, ext: Mapping[str, str] | None = None, *, ok: Iterable[int] = (0,)
    ) -> Command:
        """Send a request to the first name server that responds."""
        await self.listed.resolve()
        failures: list[str] = []
        for addr in sorted(self.namesrvs, key=self._avoided.__contains__):
            try:
                return await self.request(addr, code, ext, ok=ok)
            except Disconnected as error:
                self._avoided.add(addr)
                failures.append(error.message)
        raise no_name_server(*failures)

    def prefer_best(self, tables: Mapping[str, ClusterInfo]) -> int:
        """Use the name servers that know the most leaders, since the others may be cut off. Return that number."""
        most = max((table.leader_count for table in tables.values()), default=0)
        self._avoided = {each for each in self.namesrvs if each not in tables or tables[each].leader_count < most}
        return most

    async def cluster_at(self, address: str) -> ClusterInfo:
        """Return the replica groups that one name server knows, including those that are down."""
        ext = ClusterInfoHeader(missing=True).to_ext()
        return ClusterInfo.from_json((await self.request(address, RequestCode.GET_BROKER_CLUSTER_INFO, ext)).body)

    async def cluster_at_each(self) -> dict[str, ClusterInfo | TrimqError]:
        """Return each name server's `cluster_at`, or the error of that request."""

        async def ask(address: str) -> ClusterInfo | TrimqError:
            try:
                return await self.cluster_at(address)
            except TrimqError as error:
                return error

        await self.listed.resolve()
        addresses = self.namesrvs
        return dict(zip(addresses, await in_parallel(addresses, ask), strict=True))

    async def cluster(self, name: str | None = None, *, topic: str = "") -> ClusterInfo:
        """Return all replica groups and their addresses. Raises `NoRoute` if the named cluster does not exist.

        With `topic`, only replica groups that had the topic count as missing.
        """
        ext = ClusterInfoHeader(missing=True, topic=topic, cluster=name).to_ext()
        info = ClusterInfo.from_json((await self.request_namesrv(RequestCode.GET_BROKER_CLUSTER_INFO, ext)).body)
        if not info.is_complete and await self._has_better_than(info):
            return await self.cluster(name, topic=topic)
        if info.isStarting:
            await anyio.sleep(POLL_S)
            return await self.cluster(name, topic=topic)
        if name is not None and name not in info.clusterAddrTable:
            known = ", ".join(sorted(info.clusterAddrTable)) or "none"
            raise NoRoute(f"cluster {name} does not exist", advice=f"available: {known}")
        return info

    async def _has_better_than(self, known: ClusterInfo) -> bool:
        """Compare the name servers, and return whether the best knows more leaders than are in `known`."""
        if len(self.namesrvs) < 2 or anyio.current_time() < self._compared_at + COMPARE_PAUSE_S:
            return False
        tables: dict[str, ClusterInfo] = {}

        async def ask(address: str) -> None:
            with anyio.move_on_after(COMPARE_TIMEOUT_S), suppress(TrimqError):
                tables[address] = await self.cluster_at(address)

        await in_parallel(self.namesrvs, ask)
        self._compared_at = anyio.current_time()
        return self.prefer_best(tables) > known.leader_count

    async def topics(self) -> list[str]:
        response = await self.request_namesrv(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
        return sorted(TopicList.from_json(response.body).topicList)

    async def route(self, topic: str, at: str = "") -> TopicRouteData | None:
        """Return a topic's route, or None if no running broker has the topic. `at` selects the name server."""
        ext = GetRouteHeader(topic=topic, accept_standard_json_only=True, logical=True).to_ext()
        ok = (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST)
        requested = self.request(at, RequestCode.GET_ROUTEINFO_BY_TOPIC, ext, ok=ok) if at else None
        response = await (requested or self.request_namesrv(RequestCode.GET_ROUTEINFO_BY_TOPIC, ext, ok=ok))
        return TopicRouteData.from_json(response.body) if response.code == ResponseCode.SUCCESS else None

    async def leaders(self, cluster: str | None = None, *, topic: str = "") -> dict[str, str]:
        """Return the leader's address of each replica group, sorted by name. Raises `NoRoute` if there is no leader.

        A replica group that is down or has no leader maps to its own name, for which `request` raises. Omitting it
        would make a partial result appear complete. With `topic`, replica groups that are down and did not have the
        topic are omitted.
        """
        deadline = anyio.current_time() + TRANSFER_S
        while True:
            info = await self.cluster(cluster, topic=topic)
            live = {name: leader_of(broker) for name, broker in info.brokerAddrTable.items()}
            names = [broker.brokerName for broker in all_groups(info, cluster)]
            if any(live.get(name) or (self.follows_leaders and name in live) for name in names):
                return {name: live.get(name) or name for name in names}
            if not live or anyio.current_time() >= deadline:
                known = ", ".join(names) or "none registered"
                raise NoRoute(
                    f"no replica group has a leader (replica groups: {known})",
                    advice="start the brokers, or wait for an election",
                )
            await anyio.sleep(POLL_S)

    async def require_all(self, cluster: str | None = None, *, topic: str = "") -> None:
        """Raise `NoRoute` if a replica group is down, since its queues are then missing from the routes."""
        missing = (await self.cluster(topic=topic)).missing
        if down := [name for name, broker in missing.items() if cluster in (None, broker.cluster)]:
            raise group_is_down(*down)

    async def read_each(
        self, read: Callable[[str], Awaitable[T]], leaders: Mapping[str, str] | None = None
    ) -> dict[str, T]:
        """Call `read` for each of these replica groups (default: all), and return the results by name.

        `read` receives a target to pass to `request`. The first error is raised, but inside `partial_results` only if
        all reads have failed.
        """
        leaders = await self.leaders() if leaders is None else leaders
        return await read_available(leaders, lambda name: read(self.target(name, leaders[name])))

    async def apply(
        self,
        change: Callable[[str], Awaitable[Changes | str | None]],
        targets: Mapping[str, str],
        *,
        prepare: Callable[[str], Awaitable[None]] | None = None,
    ) -> list[Outcome]:
        """Call `change` for every server, even if some fail. Raises `ChangeFailed` if any does.

        `prepare` is called for all before any is changed. A server for which it fails gets no call of `change`.
        """
        failed: dict[str, Outcome] = {}

        async def one(call: Callable[[str], Awaitable[Changes | str | None]], name: str) -> Outcome:
            if name in failed:
                return failed[name]
            try:
                result = await call(self.target(name, targets[name]))
            except TrimqError as error:
                return Outcome(name, targets[name], error=error)
            if isinstance(result, str):
                return Outcome(name, targets[name], remark=result)
            return Outcome(name, targets[name], result or {})

        if prepare is not None:
            failed = {each.broker: each for each in await in_parallel(targets, partial(one, prepare)) if each.error}
        outcomes = await in_parallel(targets, partial(one, change))
        if any(each.error is not None for each in outcomes):
            raise ChangeFailed(outcomes)
        return outcomes

    def target(self, name: str, address: str) -> str:
        """Return the target to pass to `request` for an item of `leaders`."""
        return name if self.follows_leaders else address

    @asynccontextmanager
    async def partial_results(self) -> AsyncIterator[dict[str, str]]:
        """Let reads in the block skip replica groups that fail. Yields the reasons, by replica group or subject."""
        down = {name: group_is_down(name) for name in (await self.cluster()).missing}
        gaps = _Gaps({name: str(error) for name, error in down.items()}, dict(down))
        token = _gaps.set(gaps)
        try:
            yield gaps.reasons
        finally:
            _gaps.reset(token)


def all_groups(info: ClusterInfo, cluster: str | None = None) -> list[BrokerData]:
    """Return the replica groups sorted by name, including those that are down, with their last known address."""
    groups = sorted((info.missing | info.brokerAddrTable).items())
    return [broker for _, broker in groups if cluster in (None, broker.cluster)]


async def in_parallel(items: Iterable[T], work: Callable[[T], Awaitable[V]]) -> list[V]:
    """Run `work` on each item with bounded concurrency, and return the results in order. Raises the first error."""
    return await map_concurrently(work, items, most=IN_PARALLEL_MAX)


async def read_available(
    items: Collection[T], read: Callable[[T], Awaitable[V]], subject: Callable[[T], str] = str
) -> dict[T, V]:
    """Read the items in parallel. Inside `Session.partial_results`, failures are gaps unless all items have failed."""
    found: dict[T, V] = {}
    failures: list[TrimqError] = []

    async def one(item: T) -> None:
        with optional(subject(item)):
            try:
                found[item] = await read(item)
            except TrimqError as error:
                failures.append(error)
                raise

    await in_parallel(items, one)
    if failures and not found:
        raise failures[0]
    return {item: found[item] for item in items if item in found}


@asynccontextmanager
async def open_session(namesrv: str) -> AsyncIterator[Session]:
    """Open a session for the duration of the block."""
    network = TrioNetwork()
    if is_page(namesrv):
        namesrv = ";".join(await fetch_addresses(network, namesrv))
    async with open_remoting_client(
        network,
        through_gateways=namesrv.strip().startswith(SCHEMES),
        **login_of(os.environ),
    ) as client:
        session = Session(client, namesrv)
        await session.listed.resolve()
        yield session


async def require_all(namesrv: str, cluster: str | None = None, *, topic: str = "") -> None:
    """Call `Session.require_all` in a new session, for a command that has already printed a partial result."""
    async with open_session(namesrv) as session:
        await session.require_all(cluster, topic=topic)


@dataclass(frozen=True, slots=True, order=True)
class ReplicaAddress:
    """The address of one replica of a replica group."""

    broker: str
    id: int | None
    """The broker id, which is 0 for the leader, or None if the replica was selected by address."""
    address: str


async def leaders(session: Session, cluster: str | None, broker: str | None, *, topic: str = "") -> dict[str, str]:
    """Return the leaders that a change is sent to, by replica group. Raises `NoRoute` if the options match none."""
    if broker is not None and ":" in broker:
        return {broker: broker}
    if broker is not None:
        known = await session.leaders()
        if broker not in known:
            raise NoRoute(f"broker {broker} does not exist or has no leader", advice=f"available: {', '.join(known)}")
        return {broker: known[broker]}
    if cluster is None:
        clusters = sorted((await session.cluster()).clusterAddrTable)
        if len(clusters) > 1:
            advice = "choose one with cluster=" if session.follows_leaders else "choose one with -c"
            raise NoRoute(f"found {len(clusters)} clusters: {', '.join(clusters)}", advice=advice)
    return await session.leaders(cluster, topic=topic)


async def replicas(session: Session, cluster: str | None, broker: str | None) -> list[ReplicaAddress]:
    """Return the selected replicas, from all clusters if none is specified. Raises `NoRoute` if none matches."""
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
            advice=f"available: {', '.join(sorted(known)) or 'none'}",
        )
    return found


def read_config(body: bytes) -> dict[str, str]:
    """Parse a server's `key=value` lines. Values are not escaped, so a backslash is literal."""
    lines = (line.partition("=") for line in body.decode("utf-8", "replace").splitlines())
    return {key: value for key, equals, value in lines if equals}
