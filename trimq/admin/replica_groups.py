"""Replica groups (brokers) and their nodes: status, configuration, leadership and membership."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

import anyio
from msgspec import structs

from trimq.admin.base import AdminBase
from trimq.admin.placement import Drain, release_name, remove_group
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
from trimq.admin.strict_order import check_keys_may_move
from trimq.client.routes import LEADER_ID
from trimq.errors import BadRequest, BrokerError, ConnectFailed, Disconnected, NoRoute, ProtocolError, TrimqError
from trimq.plural import plural
from trimq.wire.body.group import DirectoryStatus, GroupStatus, ReplicaStatus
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
from trimq.wire.reasons import Reason

__all__ = [
    "LAG_BYTES",
    "BrokerAdmin",
    "Cluster",
    "ClusterGroup",
    "Drained",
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
FORM_S = 10.0
LAG_BYTES = 16 << 20
"""A replica that lags by more than this could not take over immediately."""
_CLEANUPS = {
    "log": RequestCode.DELETE_EXPIRED_COMMITLOG,
    "queues": RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE,
    "topics": RequestCode.CLEAN_UNUSED_TOPIC,
}


@dataclass(frozen=True, slots=True)
class ClusterGroup:
    """A replica group as registered with the name server."""

    name: str
    cluster: str
    addresses: Mapping[int, str]
    """Broker id → `ip:port`. Id 0 is the leader."""

    @property
    def leader(self) -> str | None:
        return self.addresses.get(LEADER_ID)


@dataclass(frozen=True, slots=True)
class Cluster:
    """All replica groups, sorted by name."""

    groups: Sequence[ClusterGroup]
    missing: Sequence[ClusterGroup] = ()
    """Replica groups that no longer have a registered replica, each with its last address."""


@dataclass(frozen=True, slots=True)
class GroupReport:
    """The status of a replica group, as reported by its replicas."""

    name: str
    cluster: str
    addresses: tuple[str, ...]
    """The client addresses of the replicas, leader first."""
    strategy: str = ""
    leader: str | None = None
    replicas: Mapping[str, ReplicaStatus] | None = None
    """The status by node id, self-reported by each replica that responds.

    None if no replica responds, or if the brokers are not trimq's.
    """
    errors: Mapping[str, TrimqError] = field(default_factory=dict)
    """The error for each address whose status could not be read."""
    maintenance: str = ""
    """The node that is in maintenance, if any."""
    configured: int = 0
    """The number of members in the leader's configuration, or 0 if that is unknown."""
    waiting: Mapping[str, ReplicaStatus] = field(default_factory=dict)
    """The running replicas that have an empty store and are not members, by node id."""
    histories: Sequence[Sequence[str]] = ()
    """The nodes that share a log, beginning with the one that this report is about. Normally there is one such list."""
    strays: Sequence[str] = ()
    """The addresses of other brokers that run under its name. No other field includes them."""
    directory: DirectoryStatus | None = None
    """Its copy of the directory. A cluster of one replica group has none."""

    @property
    def voters(self) -> list[str]:
        return [node for node, replica in sorted((self.replicas or {}).items()) if not replica.learner]

    @property
    def has_data(self) -> bool:
        """Whether the group has formed, so that a member with an empty store has lost it."""
        return any(replica.last for replica in (self.replicas or {}).values())

    @property
    def is_apache(self) -> bool:
        """Whether these are Apache RocketMQ brokers, which do not support the status request."""
        return self.replicas is None and any(map(is_unsupported, self.errors.values()))

    @property
    def refusals(self) -> dict[str, str]:
        """The reason given by each running replica that refused to report its status, by address."""
        return {
            address: error.remark if isinstance(error, BrokerError) else error.message
            for address, error in self.errors.items()
            if not isinstance(error, Disconnected) and not is_unsupported(error)
        }


@dataclass(frozen=True, slots=True)
class Node:
    """A broker process and the replicas that it hosts. The mappings are keyed by replica group."""

    name: str
    """The node id, or the address if the replica does not report an id."""
    host: str
    replicas: Mapping[str, ReplicaStatus]
    stats: Mapping[str, Mapping[str, str]]
    """The results of `Admin.replica_stats`."""
    errors: Mapping[str, TrimqError]
    """The error for each replica whose statistics are missing."""


@dataclass(frozen=True, slots=True)
class Membership:
    """The node ids of a replica group's members."""

    voters: Sequence[str]
    learners: Sequence[str]


@dataclass(frozen=True, slots=True)
class Follower:
    """A follower's progress as tracked by its leader. `has` and `behind` are in bytes of the log."""

    replica: str
    has: int
    behind: int
    in_sync: bool


@dataclass(frozen=True, slots=True)
class Replication:
    """The end of a replica's log in bytes and, if it is the leader, the progress of its followers."""

    leads: bool
    end: int
    replicas: Sequence[Follower]


@dataclass(frozen=True, slots=True)
class Drained:
    """What a drain has done, or would do. Each item is a line of text."""

    steps: Sequence[str]
    catalog: Sequence[str]
    """What the other replica groups have received. A preview cannot tell."""
    left: Sequence[str]
    """What would be lost if the replica group were removed now."""


class BrokerAdmin(AdminBase):
    """The methods of `Admin` for replica groups, replicas and name servers."""

    async def cluster(self) -> Cluster:
        """Return all replica groups and their addresses, as currently registered with the name server."""
        info = await self._routed.cluster()

        def listed(table: Mapping[str, BrokerData]) -> list[ClusterGroup]:
            return [
                ClusterGroup(name, each.cluster, dict(sorted(each.brokerAddrs.items())))
                for name, each in sorted(table.items())
            ]

        return Cluster(listed(info.brokerAddrTable), listed(info.missing))

    async def replica_groups(self, name: str | None = None) -> list[GroupReport]:
        """Return the status of all replica groups, or of one. Unreachable replicas are listed in `errors`."""
        return await in_parallel(await registered_groups(self.session, name), partial(statuses, self.session))

    async def nodes(self) -> list[Node]:
        """Return the status and statistics of all replicas, grouped by broker process."""
        hosted: dict[tuple[str, str], dict[str, ReplicaStatus]] = {}
        errors: dict[str, TrimqError] = {}
        for report in await self.replica_groups():
            errors |= report.errors
            members = report.replicas or {at: ReplicaStatus(addr=at, connected=False) for at in report.addresses}
            for node, replica in members.items():
                hosted.setdefault((node, replica.addr.rpartition(":")[0]), {})[report.name] = replica

        async def describe(key: tuple[str, str]) -> Node:
            stats: dict[str, Mapping[str, str]] = {}
            failed: dict[str, TrimqError] = {}
            for group, replica in hosted[key].items():
                try:
                    if not replica.addr:
                        raise NoRoute(f"the address of {key[0]} is unknown")
                    if isinstance(error := errors.get(replica.addr), Disconnected):
                        raise error
                    stats[group] = await self.replica_stats(replica.addr)
                except TrimqError as failure:
                    failed[group] = failure
            return Node(*key, hosted[key], stats, failed)

        return await in_parallel(sorted(hosted), describe)

    async def replicas(self, *, cluster: str | None = None, broker: str | None = None) -> list[ReplicaAddress]:
        """Return the addresses of all registered replicas."""
        return await replicas(self.session, cluster, broker)

    async def replica_status(self, address: str) -> tuple[GroupStatus, ReplicaStatus]:
        """Return a replica's view of its group, and its own role and log state."""
        return await own_status(self.session, address)

    async def replica_stats(self, address: str) -> Mapping[str, str]:
        """Return a replica's rates, disk usage and version, under the keys of mqadmin's `brokerStatus`."""
        return await stats_at(self.session, address)

    async def replica_config(self, address: str) -> Mapping[str, str]:
        """Return a replica's effective configuration."""
        return read_config((await self.session.request(address, RequestCode.GET_BROKER_CONFIG)).body)

    async def replica_terms(self, address: str) -> Mapping[int, range]:
        """Return the byte range of a replica's log that was written in each term."""
        response = await self.session.request(address, RequestCode.GET_BROKER_EPOCH_CACHE)
        return {
            it.term: range(it.startOffset, it.endOffset) for it in EpochEntryCache.from_json(response.body).epochList
        }

    async def replication(self, address: str) -> Replication:
        """Return the replication progress of the followers of the replica at this address."""
        return await replication(self.session, address)

    async def namesrv_config(self) -> Mapping[str, str]:
        """Return the configuration of the first name server that responds."""
        return read_config((await self.session.request_namesrv(RequestCode.GET_NAMESRV_CONFIG)).body)

    async def set_broker_config(
        self, key: str, value: str, *, cluster: str | None = None, broker: str | None = None
    ) -> list[Outcome]:
        """Change a setting of running replica groups. An empty value restores the value in the configuration file."""
        if not key or any(char in "=:\\" or char.isspace() for char in key):
            raise BadRequest(f"invalid configuration key {key!r}")
        line = "{}={}\n".format(key, value.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r"))

        async def change(target: str) -> Changes:
            before = (await self.replica_config(target)).get(key, "")
            response = await self.session.request(target, RequestCode.UPDATE_BROKER_CONFIG, body=line.encode())
            return {key: (before, response.ext.get(key) or (await self.replica_config(target)).get(key, ""))}

        return await self.session.apply(change, await leaders(self.session, cluster, broker))

    async def clean_up(
        self, what: Literal["log", "queues", "topics"] = "log", *, cluster: str | None = None, broker: str | None = None
    ) -> list[Outcome]:
        """Delete expired log segments now.

        On Apache RocketMQ brokers, "queues" deletes the files of expired queues, and "topics" those of deleted topics.
        On trimq brokers, "queues" drops the expired mapping items of logical queues.
        """

        async def clean(target: str) -> str:
            return (await self.session.request(target, _CLEANUPS[what])).remark or ""

        return await self.session.apply(clean, await leaders(self.session, cluster, broker))

    async def set_writable(self, broker: str, writable: bool) -> list[Outcome]:
        """Mark a replica group's topics as writable or read-only in the routes of every name server."""
        code = RequestCode.ADD_WRITE_PERM_OF_BROKER if writable else RequestCode.WIPE_WRITE_PERM_OF_BROKER

        async def change(address: str) -> str:
            response = await self.session.request(address, code, {"brokerName": broker})
            return (
                f"{plural(int(response.ext.get('addTopicCount' if writable else 'wipeTopicCount', 0)), 'topic')} "
                "changed"
            )

        await self.session.listed.resolve()
        return await self.session.apply(change, {address: address for address in self.session.namesrvs})

    async def create_replica_group(self, name: str, hosts: Sequence[str], *, preferred: str = "") -> dict[str, str]:
        """Create a replica group in the broker processes at these client addresses. Returns node id → address.

        Repeating the call adds the replicas that an interrupted one did not create.
        """
        known = (await self.session.cluster()).brokerAddrTable
        if unclear := [host for host in hosts if ":" not in host and host not in known]:
            raise BadRequest(f"{unclear[0]} has no port", advice="give each broker's client address as HOST:PORT")
        registered = known.get(name)
        if registered is not None and not await _lacks_replicas(self.session, registered, hosts):
            problem = f"replica group {name} already exists: use add-replica to add replicas to it"
            with suppress(TrimqError):
                own = await self._changed_settings(name)
                lacking = {
                    key: value for key, value in (await self._changed_settings(hosts[0])).items() if key not in own
                }
                problem += f". {_to_set(name, lacking)}" if lacking else ""
            raise BadRequest(problem)
        made = await create_group(self.session, name, tuple(hosts), preferred)
        with anyio.move_on_after(FORM_S):  # so that the next command finds its leader
            while not any(each.name == name and each.leader for each in (await self.cluster()).groups):  # noqa: ASYNC110
                await anyio.sleep(RETRY_S)
        await self._inherit_settings(name, hosts[0])
        return made

    async def _inherit_settings(self, name: str, model: str) -> None:
        """Repeat the run-time changes of the replica at the address `model` in a new group, which has only its file."""
        settings = await self._changed_settings(model)
        try:
            for key, value in settings.items():
                await self.set_broker_config(key, value, broker=name)
        except TrimqError as error:
            raise NoRoute(f"{name} was created, but: {error}. {_to_set(name, settings)}") from error

    async def _changed_settings(self, target: str) -> dict[str, str]:
        _, own = await own_status(self.session, target)
        keys = [key for key in own.overridden if key not in ("maintenanceNode", "clusterNamesrvAddr")]
        config = await self.replica_config(target) if keys else {}
        return {key: config[key] for key in keys}

    async def drain_replica_group(
        self,
        name: str,
        to: Sequence[str] = (),
        *,
        wait_s: float = 600.0,
        preview: bool = False,
        force: bool = False,
        on_step: Callable[[str], None] = lambda _: None,
        on_wait: Callable[[list[str]], None] = lambda _: None,
    ) -> Drained:
        """Send a replica group's new messages to the others, or to those in `to`, and wait until it is consumed.

        It is drained if nothing is `left` after at most `wait_s` seconds; otherwise, repeat the call. `on_step` gets
        each step before the wait, and `on_wait` what is left during it. The keys of a topic with strict order move only
        when all its messages are finished, or with `force`.
        """
        work = await Drain.of(self.session, name, to)
        is_unchecked = preview or force
        for topic in () if is_unchecked else work.strict_topics:  # so that a refusal rarely comes halfway
            await check_keys_may_move(self._instance, self._routed, topic, {name: 0})
        catalog: list[str] = []
        guard = partial(self._moving_keys, force=is_unchecked)
        steps = await work.close(preview=preview, handed_over=catalog.extend, guard=guard)
        for step in steps + catalog:
            on_step(step)
        return Drained(steps, catalog, await (work.left() if preview else work.finish(wait_s, on_wait)))

    async def remove_replica_group(self, name: str, *, force: bool = False, preview: bool = False) -> list[str]:
        """Remove a replica group, which must be drained unless `force` is true.

        Returns a line per replica with the location of its remaining files.
        """
        return await remove_group(self.session, name, force=force, preview=preview)

    async def forget_replica_group(self, name: str) -> list[str]:
        """Make the name servers forget a replica group that is down, so that a waiting broker can take its name.

        It stops no broker, and refuses to hide an outage. Returns the name servers that had reported it as down.
        """
        return await release_name(self.session, name)

    async def transfer_leader(self, broker: str, node: str = "") -> None:
        """Transfer a replica group's leadership to a node, by default to the most suitable one."""
        ext = TransferLeaderHeader(group=broker, node=node).to_ext()
        await query_group(self.session, await find_group(self.session, broker), RequestCode.TRANSFER_GROUP_LEADER, ext)

    async def move_home(self, broker: str) -> str:
        """Make a replica group the home of the directory, and return the former one, which need not be running."""
        ((name, address),) = (await leaders(self.session, None, broker)).items()
        return (await self.session.request(self.session.target(name, address), RequestCode.BECOME_HOME)).ext["former"]

    async def add_replica(self, broker: str, address: str, *, rank: int = -1, wait: float = 30.0) -> Membership:
        """Add the replica that is waiting to join at a client address, as a learner.

        Retries for up to `wait` seconds, for example during an election.
        """
        report = await find_group(self.session, broker)
        return await change_members(self.session, report, await joining(self.session, broker, address, rank), wait)

    async def promote_learner(self, broker: str, node: str, *, wait: float = 30.0) -> Membership:
        """Promote a learner to a voter, waiting up to `wait` seconds for it to catch up."""
        header = ChangeMembersHeader(group=broker, action="promote", node=node)
        return await change_members(self.session, await find_group(self.session, broker), header, wait)

    async def remove_replica(
        self, broker: str, node: str, *, maintenance: bool = False, wait: float = 30.0
    ) -> Membership:
        """Remove a voter or a learner. `maintenance` allows fewer than three voters to remain."""
        header = ChangeMembersHeader(group=broker, action="remove", node=node, maintenance=maintenance)
        return await change_members(self.session, await find_group(self.session, broker), header, wait)

    async def set_strategy(self, broker: str, strategy: str, *, required: int = 0) -> None:
        """Switch a replica group to `raft`, `sync` or `async` replication.

        For `sync`, `required` is the number of replicas that must store each write.
        """
        ext = SetStrategyHeader(group=broker, strategy=strategy, required=required).to_ext()
        await query_group(self.session, await find_group(self.session, broker), RequestCode.SET_GROUP_STRATEGY, ext)

    async def promote_master(self, broker: str, node: str, *, force: bool = False) -> str:
        """Promote a slave to master, and return a description of what may be lost.

        `force` promotes it even if it may be missing messages.
        """
        return await promote_at(self.session, await self._address_of(broker, node), broker, node, force)

    async def trust_log(self, broker: str, node: str, *, address: str = "", accept_loss: bool = False) -> str:
        """Allow a suspect replica to vote and become leader, and return a description of what may be lost.

        Without `accept_loss`, an error with that description is raised instead.
        """
        ext = TrustLogHeader(group=broker, node=node, accept_loss=accept_loss).to_ext()
        address = address or await self._address_of(broker, node)
        return (await self.session.request(address, RequestCode.TRUST_LOG, ext)).ext.get("mayLose", "")

    async def _address_of(self, broker: str, node: str) -> str:
        report = await find_group(self.session, broker)
        if report.replicas is None and report.refusals:
            raise report.errors[min(report.refusals)]
        replica = (report.replicas or {}).get(node)
        if replica is None or not replica.addr:
            known = ", ".join(sorted(report.replicas or {})) or "none responding"
            raise NoRoute(f"{node} is not a known replica of {broker}", advice=f"replicas: {known}")
        return replica.addr


def _to_set(group: str, settings: Mapping[str, str]) -> str:
    commands = "; ".join(f"trimq broker set {key} {value} --broker {group}" for key, value in settings.items())
    return f"To give it the other group's settings, run {commands}"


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
    """Apply one membership change, retrying for `wait_s` while there is no leader or a learner is catching up."""
    ext = (await query_group(session, view, RequestCode.CHANGE_GROUP_MEMBERS, header.to_ext(), wait_s)).ext
    return Membership(*([node for node in ext.get(key, "").split(",") if node] for key in ("voters", "learners")))


async def is_trimq(session: Session, address: str) -> bool:
    """Return whether the broker is trimq's rather than Apache RocketMQ's."""
    ok = (ResponseCode.SUCCESS, ResponseCode.NO_PERMISSION, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    response = await session.request(address, RequestCode.GROUP_STATUS, ok=ok)
    return response.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED


def is_unsupported(error: TrimqError) -> bool:
    return isinstance(error, BrokerError) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED


async def find_group(session: Session, name: str) -> GroupReport:
    """Return a replica group's status. Raises `NoRoute` if it is not registered with the name server."""
    (broker,) = await registered_groups(session, name)
    return await statuses(session, broker)


async def registered_groups(session: Session, name: str | None) -> list[BrokerData]:
    """Return all replica groups sorted by name, or only the named one. Raises `NoRoute` if it is not registered."""
    groups = {each.brokerName: each for each in all_groups(await session.cluster())}
    if name is None:
        return list(groups.values())
    if name not in groups:
        known = ", ".join(sorted(groups)) or "none"
        raise NoRoute(f"replica group {name} is not registered", advice=f"registered groups: {known}")
    return [groups[name]]


async def statuses(session: Session, broker: BrokerData) -> GroupReport:
    """Request the status of every replica, including members that are not registered with a name server."""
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
    rivals = set(broker.rivalAddrs or ()).difference(members, addresses)
    reported += filter(None, await in_parallel(sorted(members | rivals), invoke))
    errors = {addr: error for addr, error in sorted(errors.items()) if addr not in rivals}
    unknown = GroupReport(broker.brokerName, broker.cluster, addresses, errors=errors)
    # An empty replica has no accounts to refuse a login with, and knows nothing of those that do.
    if not reported or (unknown.refusals and all(map(_is_empty, reported))):
        return unknown
    routed = reported[0].lineage if LEADER_ID in broker.brokerAddrs and addresses[0] not in errors else ""
    main = max(reported, key=lambda each: (bool(each.lineage), each.lineage == routed, len(each.replicas), each.term))
    strays = _strays(main, reported)
    reported = [each for each in reported if _address_of(each) not in strays]
    addresses = tuple(addr for addr in addresses if addr not in strays)
    related = [each for each in reported if each.lineage in ("", main.lineage)]
    newest = max(related, key=lambda each: (each.term, each.leader == each.answeredBy, each.leader is not None))
    replicas = _members(newest, related)
    leader = replicas[newest.leader].addr if newest.leader in replicas else ""  # a name server may be out of date
    addresses = tuple(sorted((*addresses, *sorted(members.difference(strays))), key=lambda addr: addr != leader))
    waiting, histories = dict[str, ReplicaStatus](), {main.lineage: list[str]()} if main.lineage else {}
    for declared in sorted(reported, key=lambda each: each.answeredBy):
        node = declared.answeredBy
        if declared.lineage:
            histories.setdefault(declared.lineage, []).append(node)
        elif node not in replicas and (own := declared.replicas.get(node)) is not None and own.is_empty:
            waiting[node] = own
    return GroupReport(
        broker.brokerName,
        broker.cluster,
        addresses,
        newest.strategy,
        newest.leader,
        replicas,
        errors,
        newest.maintenance if newest.maintenance in replicas else "",
        newest.configured,
        waiting,
        list(histories.values()),
        strays,
        newest.directory,
    )


def _members(newest: GroupStatus, related: Sequence[GroupStatus]) -> dict[str, ReplicaStatus]:
    """Return the members that `newest` lists, each as it reports itself."""
    # The others may still report a replica that did not respond as the leader.
    replicas = {node: structs.replace(each, role="unknown") for node, each in newest.replicas.items()}
    for declared in related:
        own = declared.replicas.get(declared.answeredBy)
        if own is not None and (listed := replicas.get(declared.answeredBy)) is not None:
            # A replica that is catching up does not know yet whether it is a learner.
            replicas[declared.answeredBy] = structs.replace(own, learner=listed.learner, connected=listed.connected)
        elif own is not None and newest.strategy != "raft":  # a slave that is about to join
            replicas[declared.answeredBy] = own
    return replicas


def _is_empty(declared: GroupStatus) -> bool:
    return (own := declared.replicas.get(declared.answeredBy)) is not None and own.is_empty


def _address_of(declared: GroupStatus) -> str:
    return own.addr if (own := declared.replicas.get(declared.answeredBy)) is not None else ""


def _strays(group: GroupStatus, reported: Sequence[GroupStatus]) -> list[str]:
    """Return the addresses of the brokers that only share the group's name, or a responding member's node id."""
    members = {node: replica.addr for node, replica in group.replicas.items() if replica.addr}
    present = {each.answeredBy for each in reported if members.get(each.answeredBy) == _address_of(each)}

    def is_stray(other: GroupStatus) -> bool:
        if _address_of(other) in members.values():
            return False
        if other.lineage and other.lineage != group.lineage:
            return {replica.addr for replica in other.replicas.values()}.isdisjoint(members.values())
        return other.answeredBy in present

    return sorted(map(_address_of, filter(is_stray, reported))) if group.lineage else []


async def own_status(session: Session, addr: str, group: str = "") -> tuple[GroupStatus, ReplicaStatus]:
    """Return a replica's view of its group and its own status. Raises `Disconnected` or `BrokerError`."""
    response = await session.request(addr, RequestCode.GROUP_STATUS, {"group": group} if group else None)
    declared = GroupStatus.from_json(response.body)
    own = declared.replicas.get(declared.answeredBy)
    if own is None:
        raise ProtocolError(f"{addr} did not identify itself in its status")
    return declared, own


async def query_group(
    session: Session, view: GroupReport, code: int, ext: Mapping[str, str], wait_s: float = 0
) -> Command:
    """Send a change to the leader, and repeat it for `wait_s` while it may yet succeed.

    Raises `NoRoute` or `BrokerError`. If an attempt may have taken effect, the error says so.
    """
    deadline = anyio.current_time() + wait_s
    errors: list[TrimqError] = []
    while True:
        try:
            return await _through_any_replica(session, view, Command(code=code, ext=dict(ext)), errors)
        except (BrokerError, NoRoute) as error:
            if _may_succeed_later(error) and anyio.current_time() < deadline:
                await anyio.sleep(RETRY_S)
                continue
            if not any(map(_may_have_taken_effect, errors)):
                raise
            unknown = f"the outcome is unknown: {view.name} has not confirmed the change, which may still take effect"
            advice, reason = f"check with trimq broker show {view.name}", Reason.OUTCOME_UNKNOWN
            if isinstance(error, BrokerError):
                raise BrokerError(error.code, unknown, address=error.address, advice=advice, reason=reason) from error
            raise NoRoute(f"{error.message}; {unknown}", advice=advice, reason=reason) from error


def _may_succeed_later(error: TrimqError) -> bool:
    is_temporary = isinstance(error, BrokerError) and error.code in (
        ResponseCode.SYSTEM_BUSY,
        ResponseCode.SERVICE_NOT_AVAILABLE,
    )
    return is_temporary or error.reason == Reason.OUTCOME_UNKNOWN


def _may_have_taken_effect(error: TrimqError) -> bool:
    was_sent = isinstance(error, Disconnected) and not isinstance(error, ConnectFailed)
    return was_sent or error.reason == Reason.OUTCOME_UNKNOWN


async def _through_any_replica(
    session: Session, view: GroupReport, command: Command, errors: list[TrimqError]
) -> Command:
    """Send a request through the first replica that accepts it. Add the error of every attempt to `errors`."""
    failures = []
    refusals: dict[int, BrokerError] = {}
    for addr in view.addresses:
        try:
            return await session.request(addr, command.code, command.ext)
        except Disconnected as error:
            errors.append(error)
            failures.append(error.message)
        except BrokerError as error:
            errors.append(error)
            # Try the next replica: a removed one no longer hears from the leader, and possibly only the replica on this
            # machine accepts admin requests from here, which it forwards to the leader.
            if error.code not in (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.NO_PERMISSION):
                raise
            refusals[error.code] = error
    if refusals:
        raise refusals.get(ResponseCode.SERVICE_NOT_AVAILABLE) or refusals[ResponseCode.NO_PERMISSION]
    raise NoRoute(f"no replica of {view.name} is responding: {'; '.join(failures)}")


async def _lacks_replicas(session: Session, broker: BrokerData, hosts: Sequence[str]) -> bool:
    """Return whether the processes at `hosts` are the members of a replica group, and some have no replica of it."""
    if len(broker.brokerAddrs) >= len(hosts):
        return False
    nodes = {(await own_status(session, host))[0].answeredBy for host in hosts}
    return nodes == set((await statuses(session, broker)).replicas or ())


async def create_group(session: Session, group: str, hosts: tuple[str, ...], preferred: str = "") -> dict[str, str]:
    """Create a replica group and return its client addresses by node id.

    Raises `BrokerError` if a process rejects the request. The call is safe to retry.
    """
    nodes: dict[str, tuple[str, str]] = {}
    for host in hosts:
        declared, own = await own_status(session, host)
        if not own.peer:
            raise BadRequest(
                f"{host} has no peer listener for a new replica group to share (strategy {declared.strategy})"
            )
        if declared.answeredBy in nodes:
            raise BadRequest(f"{host} and {nodes[declared.answeredBy][0]} are the same node {declared.answeredBy}")
        if declared.maintenance == declared.answeredBy:
            advice = f"run trimq machine maintenance {declared.maintenance} --end first"
            raise BadRequest(f"{declared.maintenance} at {host} is in maintenance", advice=advice)
        nodes[declared.answeredBy] = (host, own.peer)
    peers = ";".join(f"{node}-{peer}" for node, (_, peer) in sorted(nodes.items()))
    made = {}
    for node, (host, _) in sorted(nodes.items()):
        header = CreateGroupHeader(group=group, node=node, peers=peers, preferred=preferred)
        response = await session.request(host, RequestCode.CREATE_GROUP, header.to_ext())
        made[node] = str(response.ext.get("addr", ""))
    return made


async def joining(session: Session, group: str, address: str, rank: int = -1) -> ChangeMembersHeader:
    """Build the request that adds the replica waiting at `address`. Raises `BadRequest` if it cannot be added."""
    declared, own = await own_status(session, address)
    if declared.group != group:
        raise BadRequest(f"{address} belongs to replica group {declared.group}, not {group}")
    if not own.uuid or not own.peer:
        raise BadRequest(f"{address} has no store that can join a replica group (strategy {declared.strategy})")
    return ChangeMembersHeader(
        group=group,
        action="add",
        node=declared.answeredBy,
        peer_addr=own.peer,
        client_addr=own.addr or address,
        store_uuid=own.uuid,
        rank=rank if rank >= 0 else own.rank,
    )
