"""Replica groups (brokers) and their nodes: status, configuration, leadership and membership."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

import anyio
from msgspec import structs

from trimq.admin.base import AdminBase
from trimq.admin.placement import remove_group
from trimq.admin.session import (
    Changes,
    Outcome,
    ReplicaAddress,
    Session,
    all_groups,
    in_parallel,
    leaders,
    read_config,
    replicas,
)
from trimq.client.routes import LEADER_ID
from trimq.errors import BadRequest, BrokerError, Disconnected, NoRoute, ProtocolError, TrimqError
from trimq.wire.body.group import GroupStatus, ReplicaStatus
from trimq.wire.body.route import BrokerData, KVTable
from trimq.wire.body.stats import EpochEntryCache, HARuntimeInfo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.group import (
    ChangeMembersHeader,
    CreateGroupHeader,
    PromoteMasterHeader,
    SetStrategyHeader,
    TransferLeaderHeader,
    TrustLogHeader,
)

__all__ = [
    "BrokerAdmin",
    "Cluster",
    "ClusterGroup",
    "Follower",
    "GroupReport",
    "Membership",
    "Node",
    "Replication",
    "change_members",
    "create_group",
    "find_group",
    "is_trimq",
    "is_unsupported",
    "joining",
    "own_status",
    "promote_at",
    "query_group",
    "registered_groups",
    "replication",
    "stats_at",
    "statuses",
]

RETRY_S = 0.1
_CLEANUPS = {
    "log": RequestCode.DELETE_EXPIRED_COMMITLOG,
    "queues": RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE,
    "topics": RequestCode.CLEAN_UNUSED_TOPIC,
}


@dataclass(frozen=True, slots=True)
class ClusterGroup:
    """One replica group as the name server knows it."""

    name: str
    cluster: str
    addresses: Mapping[int, str]
    """Broker id to `ip:port`; id 0 leads."""

    @property
    def leader(self) -> str | None:
        return self.addresses.get(LEADER_ID)


@dataclass(frozen=True, slots=True)
class Cluster:
    """All replica groups, sorted by name."""

    groups: Sequence[ClusterGroup]
    missing: Sequence[ClusterGroup] = ()
    """Groups whose replicas have all left the name server, each with its last address."""


@dataclass(frozen=True, slots=True)
class GroupReport:
    """One group, as its replicas tell it."""

    name: str
    cluster: str
    addresses: tuple[str, ...]
    """Client addresses that the name server knows, the leader's first."""
    strategy: str = ""
    leader: str | None = None
    replicas: Mapping[str, ReplicaStatus] | None = None
    """By node id; each replica that answers describes itself. None: nobody answers, or it is not ours."""
    errors: Mapping[str, TrimqError] = field(default_factory=dict)
    """By address: why a replica's status could not be read."""

    @property
    def foreign(self) -> bool:
        """True for Apache's brokers, which have no status request."""
        return self.replicas is None and any(map(is_unsupported, self.errors.values()))

    @property
    def refusals(self) -> dict[str, str]:
        """By address: the reason given by replicas that run but refused to report their status."""
        return {
            address: error.remark if isinstance(error, BrokerError) else error.message
            for address, error in self.errors.items()
            if not isinstance(error, Disconnected) and not is_unsupported(error)
        }


@dataclass(frozen=True, slots=True)
class Node:
    """One broker process, with its replica of each group that it hosts. The mappings are by replica group."""

    name: str
    """Its node id; the address of a replica that does not report one."""
    host: str
    replicas: Mapping[str, ReplicaStatus]
    stats: Mapping[str, Mapping[str, str]]
    """As from `Admin.replica_stats`."""
    errors: Mapping[str, TrimqError]
    """Why a replica's statistics are missing."""


@dataclass(frozen=True, slots=True)
class Membership:
    """The node ids of a replica group's members."""

    voters: Sequence[str]
    learners: Sequence[str]


@dataclass(frozen=True, slots=True)
class Follower:
    """A replica as its leader sees it. `has` and `behind` are bytes of the log."""

    replica: str
    has: int
    behind: int
    in_sync: bool


@dataclass(frozen=True, slots=True)
class Replication:
    """The end of a replica's log, in bytes, and its followers if it leads."""

    leads: bool
    end: int
    replicas: Sequence[Follower]


class BrokerAdmin(AdminBase):
    """The calls of `Admin` for replica groups, their replicas and the name servers."""

    async def cluster(self) -> Cluster:
        """All replica groups and their addresses, as the name server has them now."""
        info = await self._routed.cluster()

        def listed(table: Mapping[str, BrokerData]) -> list[ClusterGroup]:
            return [
                ClusterGroup(name, each.cluster, dict(sorted(each.brokerAddrs.items())))
                for name, each in sorted(table.items())
            ]

        return Cluster(listed(info.brokerAddrTable), listed(info.missing))

    async def replica_groups(self, name: str | None = None) -> list[GroupReport]:
        """The status of all replica groups or of one, as each replica reports it; unreachable ones are in `errors`."""
        return await in_parallel(await registered_groups(self.session, name), partial(statuses, self.session))

    async def nodes(self) -> list[Node]:
        """The same by broker process, with the statistics of each replica."""
        hosted: dict[tuple[str, str], dict[str, ReplicaStatus]] = {}
        errors: dict[str, TrimqError] = {}
        for report in await self.replica_groups():
            errors |= report.errors
            members = report.replicas or {address: ReplicaStatus(addr=address) for address in report.addresses}
            for node, replica in members.items():
                hosted.setdefault((node, replica.addr.rpartition(":")[0]), {})[report.name] = replica

        async def describe(key: tuple[str, str]) -> Node:
            stats: dict[str, Mapping[str, str]] = {}
            failed: dict[str, TrimqError] = {}
            for group, replica in hosted[key].items():
                try:
                    if not replica.addr:
                        raise NoRoute(f"the address of {key[0]} is not known")
                    if isinstance(error := errors.get(replica.addr), Disconnected):
                        raise error
                    stats[group] = await self.replica_stats(replica.addr)
                except TrimqError as failure:
                    failed[group] = failure
            return Node(*key, hosted[key], stats, failed)

        return await in_parallel(sorted(hosted), describe)

    async def replicas(self, *, cluster: str | None = None, broker: str | None = None) -> list[ReplicaAddress]:
        """The addresses of all registered replicas."""
        return await replicas(self.session, cluster, broker)

    async def replica_status(self, address: str) -> tuple[GroupStatus, ReplicaStatus]:
        """One replica's view of its group, and its own role and log."""
        return await own_status(self.session, address)

    async def replica_stats(self, address: str) -> Mapping[str, str]:
        """One replica's rates, disk use and version, under the names of mqadmin's `brokerStatus`."""
        return await stats_at(self.session, address)

    async def replica_config(self, address: str) -> Mapping[str, str]:
        """The configuration in force at one replica."""
        return read_config((await self.session.request(address, RequestCode.GET_BROKER_CONFIG)).body)

    async def replica_terms(self, address: str) -> Mapping[int, range]:
        """Term → the bytes of one replica's log that were written in it."""
        response = await self.session.request(address, RequestCode.GET_BROKER_EPOCH_CACHE)
        return {
            it.epoch: range(it.startOffset, it.endOffset) for it in EpochEntryCache.from_json(response.body).epochList
        }

    async def replication(self, address: str) -> Replication:
        """How far the followers of the replica at this address are."""
        return await replication(self.session, address)

    async def namesrv_config(self) -> Mapping[str, str]:
        """The configuration of the first name server that responds."""
        return read_config((await self.session.request_namesrv(RequestCode.GET_NAMESRV_CONFIG)).body)

    async def set_broker_config(
        self, key: str, value: str, *, cluster: str | None = None, broker: str | None = None
    ) -> list[Outcome]:
        """Change a key of running replica groups. An empty value restores that of the configuration file."""
        if not key or any(char in "=:\\" or char.isspace() for char in key):
            raise BadRequest(f"{key!r} is not a configuration key")
        line = "{}={}\n".format(key, value.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r"))

        async def change(target: str) -> Changes:
            before = (await self.replica_config(target)).get(key, "")
            response = await self.session.request(target, RequestCode.UPDATE_BROKER_CONFIG, body=line.encode())
            return {key: (before, response.ext.get(key) or (await self.replica_config(target)).get(key, ""))}

        return await self.session.apply(change, await leaders(self.session, cluster, broker))

    async def clean_up(
        self, what: Literal["log", "queues", "topics"] = "log", *, cluster: str | None = None, broker: str | None = None
    ) -> list[Outcome]:
        """Delete expired log segments now; or, on Apache's brokers, the files of expired queues or deleted topics."""

        async def clean(target: str) -> str:
            return (await self.session.request(target, _CLEANUPS[what])).remark or ""

        return await self.session.apply(clean, await leaders(self.session, cluster, broker))

    async def set_writable(self, broker: str, writable: bool) -> list[Outcome]:
        """Have every name server show a replica group's topics to producers as writable, or as read-only."""
        code = RequestCode.ADD_WRITE_PERM_OF_BROKER if writable else RequestCode.WIPE_WRITE_PERM_OF_BROKER

        async def change(address: str) -> str:
            response = await self.session.request(address, code, {"brokerName": broker})
            return f"{response.ext.get('addTopicCount' if writable else 'wipeTopicCount', 0)} topics changed"

        return await self.session.apply(change, {address: address for address in self.session.namesrvs})

    async def create_replica_group(self, name: str, hosts: Sequence[str], *, preferred: str = "") -> dict[str, str]:
        """Create a replica group in the broker processes at these client addresses. Returns node id → address."""
        if name in (await self.session.cluster()).brokerAddrTable:
            raise BadRequest(f"there is a group {name} already: add-replica adds replicas to it")
        return await create_group(self.session, name, tuple(hosts), preferred)

    async def remove_replica_group(self, name: str, *, force: bool = False, preview: bool = False) -> list[str]:
        """Close a drained replica group; with `force`, any. Returns where each replica's files stay."""
        return await remove_group(self.session, name, force=force, preview=preview)

    async def transfer_leader(self, broker: str, node: str = "") -> None:
        """Hand a replica group's leadership to a node, by default to the one that is best placed."""
        ext = TransferLeaderHeader(group=broker, node=node).to_ext()
        await query_group(self.session, await find_group(self.session, broker), RequestCode.TRANSFER_GROUP_LEADER, ext)

    async def add_replica(self, broker: str, address: str, *, rank: int = -1, wait: float = 30.0) -> Membership:
        """Add the waiting replica at a client address as a learner. `wait`: seconds to retry, as in an election."""
        report = await find_group(self.session, broker)
        return await change_members(self.session, report, await joining(self.session, broker, address, rank), wait)

    async def promote_learner(self, broker: str, node: str, *, wait: float = 30.0) -> Membership:
        """Make a learner a voter, waiting up to `wait` seconds for it to catch up."""
        header = ChangeMembersHeader(group=broker, action="promote", node=node)
        return await change_members(self.session, await find_group(self.session, broker), header, wait)

    async def remove_replica(
        self, broker: str, node: str, *, maintenance: bool = False, wait: float = 30.0
    ) -> Membership:
        """Remove a voter or a learner. `maintenance` allows fewer than three voters to remain."""
        header = ChangeMembersHeader(group=broker, action="remove", node=node, maintenance=maintenance)
        return await change_members(self.session, await find_group(self.session, broker), header, wait)

    async def set_strategy(self, broker: str, strategy: str, *, required: int = 0) -> None:
        """Switch a replica group to `raft`, `sync` or `async`. `required`: for `sync`, the replicas per write."""
        ext = SetStrategyHeader(group=broker, strategy=strategy, required=required).to_ext()
        await query_group(self.session, await find_group(self.session, broker), RequestCode.SET_GROUP_STRATEGY, ext)

    async def promote_master(self, broker: str, node: str, *, force: bool = False) -> str:
        """Make a slave the master; with `force`, even if it may lack messages. Returns what may be lost."""
        return await promote_at(self.session, await self._address_of(broker, node), broker, node, force)

    async def trust_log(self, broker: str, node: str, *, address: str = "", accept_loss: bool = False) -> str:
        """Let a suspect replica vote and lead. Returns what may be lost; without `accept_loss`, the error says it."""
        ext = TrustLogHeader(group=broker, node=node, accept_loss=accept_loss).to_ext()
        address = address or await self._address_of(broker, node)
        return (await self.session.request(address, RequestCode.TRUST_LOG, ext)).ext.get("mayLose", "")

    async def _address_of(self, broker: str, node: str) -> str:
        report = await find_group(self.session, broker)
        if report.replicas is None and report.refusals:
            raise report.errors[min(report.refusals)]
        replica = (report.replicas or {}).get(node)
        if replica is None or not replica.addr:
            known = ", ".join(sorted(report.replicas or {})) or "none responds"
            raise NoRoute(f"{node} is no known replica of {broker}", advice=f"replicas: {known}")
        return replica.addr


async def promote_at(session: Session, address: str, group: str, node: str, force: bool) -> str:
    ext = PromoteMasterHeader(group=group, node=node, force=force).to_ext()
    return (await session.request(address, RequestCode.PROMOTE_MASTER, ext)).ext.get("mayLose", "")


async def stats_at(session: Session, address: str) -> Mapping[str, str]:
    return KVTable.from_json((await session.request(address, RequestCode.GET_BROKER_RUNTIME_INFO)).body).table


async def replication(session: Session, address: str) -> Replication:
    info = HARuntimeInfo.from_json((await session.request(address, RequestCode.GET_BROKER_HA_STATUS)).body)
    end = info.masterCommitLogMaxOffset if info.master else int(info.haClientRuntimeInfo.get("maxOffset", 0))
    followers = [Follower(each.addr, each.slaveAckOffset, each.diff, each.inSync) for each in info.haConnectionInfo]
    return Replication(info.master, end, followers)


async def change_members(session: Session, view: GroupReport, header: ChangeMembersHeader, wait_s: float) -> Membership:
    """Make one change, retrying for `wait_s` while there is no leader or a learner is catching up."""
    deadline = anyio.current_time() + wait_s
    while True:
        try:
            ext = (await query_group(session, view, RequestCode.CHANGE_GROUP_MEMBERS, header.to_ext())).ext
            return Membership(
                *([node for node in ext.get(key, "").split(",") if node] for key in ("voters", "learners"))
            )
        except BrokerError as error:
            later = error.code in (ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE)
            if not later or anyio.current_time() >= deadline:
                raise
        await anyio.sleep(RETRY_S)


async def is_trimq(session: Session, address: str) -> bool:
    """False for Apache's brokers."""
    ok = (ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    response = await session.request(address, RequestCode.GROUP_STATUS, ok=ok)
    return response.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED


def is_unsupported(error: TrimqError) -> bool:
    return isinstance(error, BrokerError) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED


async def find_group(session: Session, name: str) -> GroupReport:
    """Raises `NoRoute` when the name server does not know the group."""
    (broker,) = await registered_groups(session, name)
    return await statuses(session, broker)


async def registered_groups(session: Session, name: str | None) -> list[BrokerData]:
    """All groups by name, or only this one. Raises `NoRoute` when it is not registered."""
    groups = {each.brokerName: each for each in all_groups(await session.cluster())}
    if name is None:
        return list(groups.values())
    if name not in groups:
        known = ", ".join(sorted(groups)) or "none"
        raise NoRoute(f"no replica of group {name} is registered", advice=f"registered groups: {known}")
    return [groups[name]]


async def statuses(session: Session, broker: BrokerData) -> GroupReport:
    """Ask every replica how it is; those that no name server knows too."""
    addresses = tuple(addr for _, addr in sorted(broker.brokerAddrs.items()))
    reported: list[GroupStatus] = []
    errors: dict[str, TrimqError] = {}

    async def invoke(addr: str) -> GroupStatus | None:
        try:
            response = await session.request(addr, RequestCode.GROUP_STATUS, {"group": broker.brokerName})
            return GroupStatus.from_json(response.body)
        except (Disconnected, BrokerError, ProtocolError) as error:
            errors[addr] = error
            return None

    reported += filter(None, await in_parallel(addresses, invoke))
    members = {each.addr for declared in reported for each in declared.replicas.values() if each.addr} - set(addresses)
    reported += filter(None, await in_parallel(sorted(members), invoke))
    errors = dict(sorted(errors.items()))
    if not reported:
        return GroupReport(broker.brokerName, broker.cluster, addresses, errors=errors)
    newest = max(reported, key=lambda declared: (declared.term, declared.leader is not None))
    # A replica that did not respond may still be the leader in the others' eyes.
    replicas = {node: structs.replace(each, role="unknown") for node, each in newest.replicas.items()}
    for declared in reported:
        own = declared.replicas.get(declared.answeredBy)
        if own is not None:
            replicas[declared.answeredBy] = own
    addresses = (*addresses, *sorted(members))
    return GroupReport(broker.brokerName, broker.cluster, addresses, newest.strategy, newest.leader, replicas, errors)


async def own_status(session: Session, addr: str, group: str = "") -> tuple[GroupStatus, ReplicaStatus]:
    """What the replica at an address says of its group and of itself. Raises `Disconnected`, `BrokerError`."""
    response = await session.request(addr, RequestCode.GROUP_STATUS, {"group": group} if group else None)
    declared = GroupStatus.from_json(response.body)
    own = declared.replicas.get(declared.answeredBy)
    if own is None:
        raise ProtocolError(f"{addr} does not say who it is")
    return declared, own


async def query_group(session: Session, view: GroupReport, code: int, ext: Mapping[str, str]) -> Command:
    """A request for the leader, by way of the first replica that takes it. Raises `NoRoute`, `BrokerError`."""
    failures = []
    leaderless: BrokerError | None = None
    refusal: BrokerError | None = None
    for addr in view.addresses:
        try:
            return await session.request(addr, code, ext)
        except Disconnected as error:
            failures.append(error.message)
        except BrokerError as error:
            # A replica that was removed hears of no leader any more: the next one may. And only the replica on this
            # machine takes orders from here: it passes them on to the leader.
            if error.code == ResponseCode.SERVICE_NOT_AVAILABLE:
                leaderless = error
            elif error.code == ResponseCode.NO_PERMISSION:
                refusal = error
            else:
                raise
    if leaderless is not None or refusal is not None:
        raise leaderless or refusal  # type: ignore[misc]
    raise NoRoute(f"no replica of group {view.name} answers: {'; '.join(failures)}")


async def create_group(session: Session, group: str, hosts: tuple[str, ...], preferred: str = "") -> dict[str, str]:
    """Returns node id to client address. Raises `BrokerError` when a process refuses; asking again is harmless."""
    nodes: dict[str, tuple[str, str]] = {}
    for host in hosts:
        declared, own = await own_status(session, host)
        if not own.peer:
            raise BadRequest(f"{host} has no peer listener that a new group could share (strategy {declared.strategy})")
        if declared.answeredBy in nodes:
            raise BadRequest(f"{host} and {nodes[declared.answeredBy][0]} are the same node {declared.answeredBy}")
        nodes[declared.answeredBy] = (host, own.peer)
    peers = ";".join(f"{node}-{peer}" for node, (_, peer) in sorted(nodes.items()))
    made = {}
    for node, (host, _) in sorted(nodes.items()):
        header = CreateGroupHeader(group=group, node=node, peers=peers, preferred=preferred)
        response = await session.request(host, RequestCode.CREATE_GROUP, header.to_ext())
        made[node] = str(response.ext.get("addr", ""))
    return made


async def joining(session: Session, group: str, address: str, rank: int = -1) -> ChangeMembersHeader:
    """What a replica that waits to be added says of itself. Raises `BadRequest` when it cannot be added."""
    declared, own = await own_status(session, address)
    if declared.group != group:
        raise BadRequest(f"{address} serves group {declared.group}, not {group}")
    if not own.uuid or not own.peer:
        raise BadRequest(f"{address} has no store that could join (strategy {declared.strategy})")
    return ChangeMembersHeader(
        group=group,
        action="add",
        node=declared.answeredBy,
        peer_addr=own.peer,
        client_addr=own.addr or address,
        store_uuid=own.uuid,
        rank=rank if rank >= 0 else own.rank,
    )
