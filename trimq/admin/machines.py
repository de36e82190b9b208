"""The life of a machine: joining all its replica groups, leaving them, and maintenance.

Each step first looks at the cluster and does only what is missing, so an interrupted call can be repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

import anyio

from trimq.admin.replica_groups import LAG_BYTES, BrokerAdmin, GroupReport, own_status
from trimq.admin.replica_settings import differences, keeps_less
from trimq.admin.session import ChangeFailed
from trimq.errors import BadRequest, BrokerError, Denied, Disconnected, NoRoute, TrimqError
from trimq.remoting.listening import host_of
from trimq.wire.body.group import ReplicaStatus
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.group import CreateGroupHeader

__all__ = ["VOTERS_MIN", "Machine", "Machines", "can_do_without", "groups_on_all", "shortcoming"]

POLL_S: Final = 0.5
PROGRESS_S: Final = 5.0
"""How often a long catch-up is reported."""
SETTLE_S: Final = 10.0
HAND_OVER_S: Final = 20.0
VOTERS_MIN: Final = 3


@dataclass(frozen=True, slots=True)
class Machine:
    """A broker process that is a member of some replica groups."""

    node: str
    host: str
    groups: Sequence[GroupReport]

    @property
    def is_running(self) -> bool:
        return any((group.replicas or {})[self.node].pid for group in self.groups)

    @property
    def is_healthy(self) -> bool:
        """Whether it could take over in all its replica groups, even if it is marked for maintenance."""
        return not any(_weak(replace(group, maintenance=""), self, [self.node]) for group in self.groups)

    def is_in(self, group: str) -> bool:
        return any(each.name == group for each in self.groups)

    def __str__(self) -> str:
        return f"{self.node} at {self.host}" if self.host else self.node


class Machines:
    """Changes the machines of a cluster. `report` receives a line for each step, and for the progress of long ones.

    The methods that wait do so until they are cancelled.
    """

    def __init__(self, admin: BrokerAdmin, report: Callable[[str], None] = lambda line: None) -> None:
        self._admin = admin
        self._report = report

    async def all(self) -> list[Machine]:
        """Return the members of all replica groups. Raises unless the members of every one are known."""
        if missing := (await self._admin.cluster()).missing:
            raise NoRoute(f"{missing[0].name} is down", advice="start it, or see trimq doctor")
        groups, hosts = await self._admin.replica_groups(), dict[str, set[str]]()
        for group in groups:
            if group.replicas is None:
                raise group.errors[min(group.refusals or group.errors)]
            for node, replica in group.replicas.items():
                hosts.setdefault(node, set()).add(_host_of(replica))
        return [
            Machine(node, host, [group for group in groups if _is_member(group, node, host)])
            for node in sorted(hosts)
            for host in sorted(hosts[node] - {""}) or [""]
        ]

    async def wait_for_routes(self) -> None:
        """Wait until the name server in use lists every replica group that another does. It may have just started."""
        session = self._admin.session
        found = (await session.cluster_at_each()).items()
        tables = {address: table for address, table in found if not isinstance(table, TrimqError)}
        session.prefer_best(tables)
        known = {name for table in tables.values() for name in table.brokerAddrTable}
        deadline = anyio.current_time() + SETTLE_S
        while lacking := ", ".join(sorted(known.difference((await session.cluster()).brokerAddrTable))):
            if anyio.current_time() >= deadline:
                raise NoRoute(f"a name server is missing {lacking}", advice="see trimq doctor")
            await anyio.sleep(POLL_S)

    async def find(self, name: str) -> Machine | None:
        """Return the machine with this host or node id, or None. Raises `BadRequest` if there are several."""
        found = [
            machine for machine in await self.all() if name.strip("[]").lower() in (machine.node.lower(), machine.host)
        ]
        if len(found) > 1:
            raise BadRequest(f"{name} is ambiguous: it means {' and '.join(map(str, found))}")
        return found[0] if found else None

    # --- joining

    async def wait_for_start(self, *addresses: str) -> str:
        """Wait until a broker responds at one of these client addresses, and return the first that does."""
        report_at, reported = anyio.current_time() + SETTLE_S, ""
        while True:
            errors = [await self.error_at(address) for address in addresses]
            if None in errors:
                return addresses[errors.index(None)]
            if errors and anyio.current_time() >= report_at and str(errors[0]) != reported:
                reported = str(errors[0])
                self._report(f"still waiting: {reported}. If its node is running, see its log")
            await anyio.sleep(POLL_S)

    async def error_at(self, address: str) -> Disconnected | None:
        """Return why no broker responds at a client address, or None if one does."""
        try:
            await own_status(self._admin.session, address)
        except Disconnected as error:
            return error
        return None

    async def join(self, address: str, groups: Sequence[str], instead_of: Machine | None = None) -> None:
        """Make the process at a client address a voter of these replica groups, with new replicas where it has none.

        It also joins those in which it is waiting or a learner. A member whose store is empty is added again.
        If `instead_of` is down, it leaves before the new voter counts, which would otherwise raise the majority.
        """
        session, host = self._admin.session, address.rpartition(":")[0]
        declared, own = await own_status(session, address)
        node = declared.answeredBy
        begun = [each.name for each in await self._admin.replica_groups() if _is_learner(each, node, _host_of(own))]
        groups = sorted({*groups, *begun, *await self._waiting(node, _host_of(own))})
        for name in sorted(groups, key=lambda name: name != declared.group):  # the first one brings the accounts
            (group,) = await self._admin.replica_groups(name)
            _require_leader(group)
            listed = (group.replicas or {}).get(node)
            if listed is not None and listed.pid and own.is_empty and _host_of(listed) not in ("", _host_of(own)):
                advice = "give the new machine another dLegerSelfId, or use the latest copy of the directory"
                raise BadRequest(f"{node} of {name} is running at {_host_of(listed)}, not at {host}", advice=advice)
            at = (
                listed.addr if listed is not None and listed.addr else f"{host}:{group.addresses[0].rpartition(':')[2]}"
            )
            at = address if name == declared.group else at
            if not await self._hosts(at, name, node):
                peers = {each: replica.peer for each, replica in (group.replicas or {}).items() if replica.peer}
                listing = ";".join(f"{each}-{peer}" for each, peer in sorted((peers | {node: own.peer}).items()))
                header = CreateGroupHeader(group=name, node=node, peers=listing)
                at = (await session.request(address, RequestCode.CREATE_GROUP, header.to_ext())).ext["addr"]
                await self.wait_for_start(at)  # another process of the node may have it
            await self._check_settings(group, node, at)
            await self._join_one(name, node, at, listed, instead_of)

    async def _check_settings(self, group: GroupReport, node: str, address: str) -> None:
        """Raise `BadRequest` if an empty replica would keep fewer messages than its group. Report other differences."""
        (_, own), leader = await own_status(self._admin.session, address), (group.replicas or {})[group.leader or ""]
        differing = "; ".join(differences(own, leader))
        if own.is_empty and keeps_less(own, leader):
            raise BadRequest(
                f"{node} would delete messages that {group.name} keeps: {differing}",
                advice="put the members' settings into its files, restart it, and run this again",
            )
        if differing:
            self._report(f"{group.name}: warning: {node} has other settings: {differing}")

    async def refill(self, name: str) -> None:
        """Wait for a machine that has lost stores to start, and make it a voter of its replica groups again.

        These include the groups that an interrupted call has removed it from, where its empty replica is waiting.
        """
        machine, others, places = await self.find(name), await self.all(), dict[str, str]()
        if machine is not None:
            places = {group.name: (group.replicas or {})[machine.node].addr for group in machine.groups}
        names = [name.strip("[]")] if machine is None else [machine.node, machine.host]
        if not (places := places | await self._waiting(*names)):
            raise NoRoute(
                f"{name} is not a machine of this cluster",
                advice="see trimq machine list; if its replacement was interrupted, start its node first",
            )
        for report in machine.groups if machine is not None else ():
            if report.leader is None:
                self._report(f"{report.name} has no leader: see trimq doctor")
        self._report(f"waiting for {machine or name}")
        addresses = [*filter(None, places.values())]
        address = await self.wait_for_start(*sorted(addresses, key=_port_of))
        await self.join(address, list(places))
        others = [each for each in others if machine is None or (each.node, each.host) != (machine.node, machine.host)]
        for group in sorted(groups_on_all(others).difference(places)) if others else ():
            self._report(f"{group} is left out: to join it too, run trimq machine add {address.rpartition(':')[0]}")

    async def _waiting(self, *names: str) -> dict[str, str]:
        """Return the addresses of a machine's empty replicas that are not members, by replica group.

        `names` are its node id, its host or both. Machines of different replica groups may have the same id.
        """
        return {
            group.name: replica.addr
            for group in await self._admin.replica_groups()
            for node, replica in group.waiting.items()
            if {name.lower() for name in names} <= {node.lower(), _host_of(replica), ""}
        }

    async def _hosts(self, address: str, group: str, node: str) -> bool:
        try:
            declared, _ = await own_status(self._admin.session, address)
        except Disconnected:
            return False
        return (declared.group, declared.answeredBy) == (group, node)

    async def _join_one(
        self, group: str, node: str, address: str, listed: ReplicaStatus | None, instead_of: Machine | None
    ) -> None:
        if listed is not None and (await own_status(self._admin.session, address))[1].is_empty:
            await self._admin.remove_replica(group, node, maintenance=True)
            self._report(f"{group}: removed the lost store of {node}")
            listed = None
        if listed is None:
            await self._admin.add_replica(group, address)
            self._report(f"{group}: {node} is copying the log")
        if instead_of is not None and (listed is None or listed.learner):
            await self._remove_if_down(group, instead_of)
        while listed is None or listed.learner:
            try:
                await self._admin.promote_learner(group, node, wait=PROGRESS_S)
                break
            except BrokerError as error:
                if error.code not in (ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE):
                    raise
                (now,) = await self._admin.replica_groups(group)
                self._report(f"{group}: {shortcoming(now, node) or error.remark}")
        await self._wait(group, lambda now: _awaited(now, node))
        self._report(f"{group}: {node} is a voter")

    async def _remove_if_down(self, name: str, machine: Machine) -> None:
        (group,) = await self._admin.replica_groups(name)
        replica = (group.replicas or {}).get(machine.node)
        if machine.is_in(name) and replica is not None and not replica.pid and not replica.connected:
            if group.maintenance == machine.node:
                await self._set("maintenanceNode", "", name)
            await self._admin.remove_replica(name, machine.node, maintenance=True)
            self._report(f"{name}: removed {machine.node}")

    # --- leaving

    def check_removal(self, machine: Machine, *, replaced: bool = False, also: Collection[str] = ()) -> None:
        """Raise `BadRequest` if a replica group would be too weak without a machine and the nodes `also`."""
        leaving = ", ".join(sorted(also)) if len(also) > 1 else machine
        for group in machine.groups:
            _require_leader(group)
            others = [node for node in group.voters if node != machine.node and node not in also]
            if machine.node in group.voters and len(others) + replaced < VOTERS_MIN:
                raise BadRequest(
                    f"without {leaving}, one failure would stop {group.name}: use trimq machine replace, or add "
                    "another machine first"
                )
            _require_majority(group, machine, others, len(others) + replaced, extra=replaced)
            weak = _weak(group, machine, others)
            # The maintenance of a leaving machine does not mean that there was no spare voter before.
            before = replace(group, maintenance="") if group.maintenance not in others else group
            if weak and not replaced and _spare(group, machine, others) < 1 <= _spare(before, machine, group.voters):
                raise BadRequest(
                    f"without {leaving}, one failure would stop {group.name}, because {'; '.join(weak)}",
                    advice="repair, replace or remove that machine first",
                )

    async def remove(self, machine: Machine) -> None:
        """Remove a machine from all its replica groups."""
        self.check_removal(machine)
        for group in machine.groups:
            counts = machine.node in group.voters and bool((group.replicas or {})[machine.node].pid)
            hands_over = counts and group.maintenance in ("", machine.node)
            if hands_over:
                await self._hand_over(machine, [group], is_leaving=True)
            elif counts:
                if group.leader == machine.node:
                    others = set(group.voters) - {machine.node, group.maintenance}
                    _, heir = min((shortcoming(group, node), node) for node in others)
                    await self._admin.transfer_leader(group.name, heir)
                await self._set("maintenanceNode", group.maintenance, group.name)  # a write for the others to store
                await self._wait_for_successor(group.name, machine, len(group.voters) - 1)
            if hands_over or group.maintenance == machine.node:
                await self._set("maintenanceNode", "", group.name)
            await self._admin.remove_replica(group.name, machine.node)
            self._report(f"{group.name}: removed {machine.node}")

    async def register_with(self, added: Sequence[str], removed: Collection[str] = ()) -> None:
        """Change the name servers with which all brokers register, beside those in their files."""
        servers: list[str] = []
        for group in await self._admin.replica_groups():
            config = await self._admin.replica_config(group.name)
            servers += filter(None, config.get("clusterNamesrvAddr", "").split(";"))
        kept = [each for each in dict.fromkeys([*servers, *added]) if each not in removed]
        await self._set("clusterNamesrvAddr", ";".join(kept))

    async def _set(self, key: str, value: str, group: str | None = None) -> None:
        """Change a setting. Retry for a while, because the step before may have changed the leader."""
        deadline = anyio.current_time() + SETTLE_S
        while True:
            try:
                await self._admin.set_broker_config(key, value, broker=group)
                return
            except (ChangeFailed, NoRoute) as error:
                if anyio.current_time() >= deadline or isinstance(error.__cause__, Denied):
                    raise
            await anyio.sleep(POLL_S)

    # --- maintenance

    async def enter_maintenance(self, machine: Machine) -> None:
        """Move all leadership off a machine and keep it off, if every replica group can do without it."""
        for group in machine.groups:
            _require_leader(group)
            if group.maintenance not in ("", machine.node):
                raise BadRequest(
                    f"{group.maintenance} is in maintenance: end that first, with trimq machine maintenance "
                    f"{group.maintenance} --end"
                )
            _require_majority(group, machine, set(group.voters) - {machine.node}, len(group.voters))
        await self._hand_over(machine, machine.groups)

    async def _hand_over(self, machine: Machine, groups: Sequence[GroupReport], *, is_leaving: bool = False) -> None:
        """Put a machine into maintenance, and take that back if the new leaders cannot do without it."""
        for group in groups:
            await self._set("maintenanceNode", machine.node, group.name)
        try:
            for group in groups:
                now = await self._wait_for_successor(group.name, machine, len(group.voters) - is_leaving)
                if group.leader == machine.node or not is_leaving:
                    self._report(f"{group.name}: {now.leader} leads")
        except BadRequest:
            for group in groups:
                await self._set("maintenanceNode", group.maintenance, group.name)
            raise

    async def _wait_for_successor(self, name: str, machine: Machine, voters: int) -> GroupReport:
        """Wait for another leader. Raises `BadRequest` if that lacks a majority: only it knows whom it can reach."""
        deadline, written = anyio.current_time() + HAND_OVER_S, 0
        while True:
            try:
                (now,) = await self._admin.replica_groups(name)
                if now.leader is None or now.leader == machine.node:
                    raise BadRequest(f"{name} has no healthy majority without {machine}: no other replica takes over")
                written = written or (now.replicas or {})[now.leader].last  # a hung disk shows only in a write
                _require_majority(now, machine, set(now.voters) - {machine.node}, voters, stored=written)
            except (BadRequest, NoRoute):
                if anyio.current_time() >= deadline:
                    raise
            else:
                return now
            await anyio.sleep(POLL_S)

    async def end_maintenance(self, machine: Machine) -> None:
        """Wait until a machine has caught up in all its replica groups, and let it lead again."""

        def missing(now: GroupReport) -> str:
            if (replica := (now.replicas or {}).get(machine.node)) is not None and replica.is_empty:
                advice = f"first run trimq machine replace {machine.node}"
                raise BadRequest(f"{machine} has lost its store", advice=advice)
            return _awaited(now, machine.node)

        if (others := {group.maintenance for group in machine.groups} - {""}) and machine.node not in others:
            raise BadRequest(f"{machine} is not in maintenance, but {min(others)} is")
        # With a new disk, only the replicas that its files list start at all, and those have the lowest ports.
        for group in sorted(machine.groups, key=lambda each: _port_of((each.replicas or {})[machine.node].addr)):
            now = await self._wait(group.name, missing)
            if now.maintenance == machine.node:
                await self._set("maintenanceNode", "", group.name)
            self._report(f"{group.name}: {machine.node} has caught up")

    async def _wait(self, name: str, missing: Callable[[GroupReport], str]) -> GroupReport:
        report_at = anyio.current_time() + 2 * POLL_S
        while True:
            try:
                (group,) = await self._admin.replica_groups(name)
            except NoRoute as error:  # the name server of a machine that has just started has no routes yet
                reason = error.message
            else:
                if not (reason := missing(group)):
                    return group
            if anyio.current_time() >= report_at:
                self._report(f"{name}: {reason}")
                report_at += PROGRESS_S
            await anyio.sleep(POLL_S)


def can_do_without(group: GroupReport, node: str) -> bool:
    """Return whether a replica group would let a node enter maintenance now."""
    try:
        _require_leader(group)
        _require_majority(group, Machine(node, "", [group]), set(group.voters) - {node}, len(group.voters))
    except TrimqError:
        return False
    return group.maintenance in ("", node)


def groups_on_all(machines: Sequence[Machine]) -> set[str]:
    return set.intersection(*({group.name for group in machine.groups} for machine in machines))


def _host_of(replica: ReplicaStatus) -> str:
    return host_of(replica.addr).lower()


def _port_of(address: str) -> int:
    return int(address.rpartition(":")[2] or 0)


def _is_member(group: GroupReport, node: str, host: str) -> bool:
    replica = (group.replicas or {}).get(node)
    return replica is not None and _host_of(replica) in ("", host)


def _is_learner(group: GroupReport, node: str, host: str) -> bool:
    return _is_member(group, node, host) and node not in group.voters


def _spare(group: GroupReport, machine: Machine, voters: Collection[str]) -> int:
    """Return how many more of these voters could fail."""
    return len(voters) - len(_weak(group, machine, voters)) - len(voters) // 2 - 1


def _awaited(group: GroupReport, node: str) -> str:
    """Like `shortcoming`, but raise `BadRequest` if waiting cannot help."""
    if (replica := (group.replicas or {}).get(node)) is not None and replica.incomplete:
        raise BadRequest(f"the oldest log files of {node} were deleted", advice="first follow trimq doctor")
    return shortcoming(group, node)


def shortcoming(group: GroupReport, node: str, *, ignoring: str = "") -> str:
    """Return why a replica could not take over now, or "". `ignoring` is a `detail` that does not count."""
    replicas = group.replicas or {}
    replica, leader = replicas.get(node), replicas.get(group.leader or "")
    if replica is None or replica.role == "unknown":
        return f"{node} is not responding"
    if leader is None:
        return "there is no leader"
    if (lag := leader.lastPosition - replica.lastPosition) > LAG_BYTES:
        behind = f"{node} is {lag >> 20:,} MiB behind"
        return f"{behind}: {replica.detail}" if replica.detail and not replica.suspect else behind
    if replica.detail not in ("", ignoring):
        # A suspect's detail may advise giving up data, which is only for a group without a leader.
        return f"{node} is catching up" if replica.suspect else f"{node}: {replica.detail}"
    if not replica.connected or replica.term != leader.term:
        return f"{node} has no contact with the leader (see trimq doctor)"
    return ""


def _require_leader(group: GroupReport) -> None:
    if group.strategy != "raft":
        raise BadRequest(f"{group.name} has a master and slaves, which join by themselves when they start")
    if len(group.histories) > 1:
        raise BadRequest(f"{group.name} has replicas with unrelated logs", advice="see trimq doctor")
    if group.leader is None:
        raise NoRoute(f"{group.name} has no leader", advice="see trimq doctor")


def _require_majority(
    group: GroupReport, machine: Machine, others: Collection[str], voters: int, *, extra: int = 0, stored: int = 0
) -> None:
    weak = _weak(group, machine, others, stored)
    if len(others) - len(weak) + extra <= voters // 2:
        why = "; ".join(weak) or "it has too few voters"
        raise BadRequest(f"{group.name} would have no healthy majority without {machine}: {why}")


def _weak(group: GroupReport, machine: Machine, nodes: Collection[str], stored: int = 0) -> list[str]:
    """Return why each of these nodes, if any, cannot be counted on when a machine leaves."""

    def reason(node: str) -> str:
        if node == group.maintenance:
            return f"{node} is in maintenance"
        if has_room and node in replicas and replicas[node].onReserve:
            return f"the disk of {node} is nearly full"
        if problem := shortcoming(group, node):
            return problem
        return f"the disk of {node} has not stored the latest writes" if replicas[node].durable < stored else ""

    replicas = group.replicas or {}
    # A machine that is full or down takes no room with it, and must be able to go.
    has_room = bool(replicas[machine.node].pid) and not replicas[machine.node].onReserve
    return sorted(filter(None, map(reason, nodes)))
