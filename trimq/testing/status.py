"""The status of every replica of a local cluster, for `trimq cluster status` and the drills.

Each replica reports only its own role and log positions, so all are queried concurrently and the responses are merged.
The request to a dead or paused replica fails or times out.
"""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import trio
from msgspec import to_builtins

from trimq.admin.replica_groups import own_status
from trimq.admin.session import ELECTION_S, Session, leader_of
from trimq.errors import BrokerError, TrimqError
from trimq.remoting.client import RemotingClient, login_of, open_remoting_client
from trimq.remoting.system import AnyioNetwork
from trimq.testing.local_cluster import ClusterError, LocalCluster
from trimq.wire.body.route import BrokerData, ClusterInfo

_RESPONSE_TIMEOUT_S = 3.0
_POLL_S = 0.02
_NOT_YET = ("down", "unknown", "unformed")
_NOT_WELL = (*_NOT_YET, "damaged", "impaired", "failed")
"""States, reported in place of a role, in which a replica neither votes nor acknowledges."""


@dataclass(slots=True)
class ObservedGroup:
    """A replica group, as reported by its replicas."""

    name: str
    replicas: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The status of each node: addr, pid, role, term, ready, last, commit, dispatched.

    A node that does not respond has role `down`, and `silent` if its process is running. A node that rejects the
    request has role `unknown` and the reason in `detail`.
    """

    @property
    def leader(self) -> str | None:
        """The ready leader with the highest term, or None."""
        leading = [(r["term"], node) for node, r in self.replicas.items() if r["role"] == "leader" and r["ready"]]
        return max(leading)[1] if leading else None

    @property
    def may_be_electing(self) -> bool:
        """Whether it has no leader although a majority of its replicas can vote."""
        voters = sum(replica["role"] not in _NOT_WELL for replica in self.replicas.values())
        return self.leader is None and 2 * voters > len(self.replicas)

    @property
    def term(self) -> int:
        return max((r.get("term", 0) for r in self.replicas.values()), default=0)

    @property
    def in_sync(self) -> list[str]:
        """The master's in-sync replicas, including itself. Only for master-slave replication."""
        return list(self.replicas[self.leader].get("inSync", [])) if self.leader is not None else []

    def lag_bytes(self) -> int | None:
        """Return the lag of the slowest replica, or None if there is no leader or a replica is unhealthy."""
        if self.leader is None or any(r["role"] in _NOT_WELL for r in self.replicas.values()):
            return None
        ends: list[int] = [int(r["lastPosition"]) for r in self.replicas.values()]
        return max(ends) - min(ends)

    @property
    def awaiting_accounts(self) -> list[str]:
        """The nodes that refuse clients until the replica group has its cluster's accounts."""
        return [node for node, replica in self.replicas.items() if replica.get("awaitsAccounts")]

    @property
    def state(self) -> str:
        """`healthy`, `unhealthy`, or `unknown` if a running replica did not report its status."""
        roles = {replica["role"] for replica in self.replicas.values()}
        if "unknown" in roles or any(replica.get("silent") for replica in self.replicas.values()):
            return "unknown"
        is_well = self.leader is not None and roles.isdisjoint(_NOT_WELL) and not self.awaiting_accounts
        return "healthy" if is_well else "unhealthy"

    def as_json(self) -> dict[str, Any]:
        return {"leader": self.leader, "term": self.term, "replicas": self.replicas, "state": self.state}


async def observe(
    client: RemotingClient,
    cluster: LocalCluster,
    *,
    response_s: float = _RESPONSE_TIMEOUT_S,
    added: Mapping[str, Mapping[str, str]] | None = None,
) -> dict[str, ObservedGroup]:
    """Return the status of every replica group, in order. An unresponsive replica is reported as `down`.

    `added` has the client addresses of further replica groups, by node.
    """
    first = {group: {node: cluster.client_address(node, group) for node in cluster.nodes} for group in cluster.groups}
    addresses = {**first, **(added or {})}
    groups = {name: ObservedGroup(name, {node: {} for node in nodes}) for name, nodes in addresses.items()}

    async def one(node: str, group: str) -> None:
        address = addresses[group][node]
        found: dict[str, Any] = {"addr": address, "pid": cluster.pids.get(node, 0), "role": "down"}
        with trio.move_on_after(response_s):
            try:
                if address:
                    declared, own = await own_status(Session(client, ""), address, group)
                    found |= {**to_builtins(own), "strategy": declared.strategy}
            except BrokerError as error:
                found |= {"role": "unknown", "detail": error.remark}
            except (TrimqError, OSError):
                pass
        if found["role"] == "down" and cluster.running(node):
            found["silent"] = True
        groups[group].replicas[node] = found

    async with trio.open_nursery() as nursery:
        for group, nodes in addresses.items():
            for node in nodes:
                nursery.start_soon(one, node, group)
    return groups


async def _cluster_info(client: RemotingClient, cluster: LocalCluster) -> ClusterInfo | None:
    """Return the name server's view of the cluster, or None if it does not respond."""
    with trio.move_on_after(_RESPONSE_TIMEOUT_S), suppress(TrimqError, OSError):
        return await Session(client, cluster.namesrv_address).cluster()
    return None


async def _registered(client: RemotingClient, cluster: LocalCluster) -> dict[str, BrokerData]:
    """Return the replica groups that the name server knows, running or not, or none if it does not respond."""
    info = await _cluster_info(client, cluster)
    return {} if info is None else {**info.missing, **info.brokerAddrTable}


async def _are_routed(client: RemotingClient, cluster: LocalCluster, groups: Iterable[str]) -> bool:
    """Return whether the name server knows these groups' leaders, or True if no name server was started."""
    info = await _cluster_info(client, cluster)
    if info is None:
        async with open_remoting_client(AnyioNetwork()) as plain:  # TLS may be configured only for the brokers
            info = await _cluster_info(plain, cluster)
    if info is None:
        return "namesrv" not in cluster.pids
    return all(name in info.brokerAddrTable and leader_of(info.brokerAddrTable[name]) for name in groups)


def _undeleted(groups: dict[str, ObservedGroup], registered: Container[str]) -> dict[str, ObservedGroup]:
    """Omit the replica groups that `trimq broker delete` has closed.

    The name server does not know such a group, and none of its replicas responds. Both also hold for a cluster that is
    down, so the first group, which cannot be deleted, must be known and respond.
    """
    first = next(iter(groups))
    responding = {name for name, it in groups.items() if any(r["role"] != "down" for r in it.replicas.values())}
    if first not in registered or first not in responding:
        return groups
    return {name: group for name, group in groups.items() if name in registered or name in responding}


async def _added_groups(
    client: RemotingClient, cluster: LocalCluster, registered: Mapping[str, BrokerData]
) -> dict[str, dict[str, str]]:
    """Return the client addresses, by node, of the replica groups that were created after the cluster.

    Only the name server knows them. If no replica of a group responds, its addresses stand in for its node ids.
    """
    session = Session(client, cluster.namesrv_address)
    added = {
        name: {address: address for address in each.brokerAddrs.values()}
        for name, each in sorted(registered.items())
        if name not in cluster.groups
    }

    async def identify(group: str, address: str) -> None:
        with suppress(TrimqError, OSError):
            declared, own = await own_status(session, address, group)
            members = {node: each.addr for node, each in declared.replicas.items()}
            known = {node: at for node, at in added[group].items() if at and node != at}
            added[group] = dict(sorted({**members, **known, declared.answeredBy: own.addr or address}.items()))

    with trio.move_on_after(_RESPONSE_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for group, addresses in added.items():
                for address in addresses:
                    nursery.start_soon(identify, group, address)
    return added


async def observe_after_elections(client: RemotingClient, cluster: LocalCluster) -> dict[str, ObservedGroup]:
    """Like `observe`, but with added replica groups and without deleted ones. Waits up to `ELECTION_S` for leaders.

    A healthy group has no leader while it balances them.
    """
    registered = await _registered(client, cluster)
    added = await _added_groups(client, cluster, registered)
    groups = await observe(client, cluster, added=added)
    deadline = trio.current_time() + ELECTION_S
    while any(group.may_be_electing for group in groups.values()) and trio.current_time() < deadline:
        await trio.sleep(_POLL_S)
        groups = await observe(client, cluster, added=added)
    return _undeleted(groups, registered)


def _all_serve(group: ObservedGroup) -> bool:
    return all(replica["role"] not in _NOT_YET for replica in group.replicas.values()) and not group.awaiting_accounts


async def wait_ready(
    client: RemotingClient, cluster: LocalCluster, *, all_replicas: bool = False, but_deleted: bool = False
) -> None:
    """Wait until every replica group has a ready, registered leader and, with `all_replicas`, every replica serves.

    There is no timeout. Raises ClusterError, with the end of its log, if a process exits meanwhile.
    `but_deleted` is only for nodes that were already running: a node that starts opens all its replica groups again.
    """
    while True:
        for name in cluster.processes:
            if name in cluster.pids and not cluster.running(name):
                raise ClusterError(f"{name} exited:\n{cluster.last_words(name, lines=8)}")
        groups = await observe(client, cluster)
        if but_deleted:
            groups = _undeleted(groups, await _registered(client, cluster))
        if all(
            g.leader is not None
            and (not all_replicas or _all_serve(g))
            and (not all_replicas or cluster.strategy == "raft" or len(g.in_sync) == len(cluster.nodes))
            for g in groups.values()
        ) and await _are_routed(client, cluster, groups):
            return
        await trio.sleep(_POLL_S)


def query(cluster: LocalCluster) -> dict[str, ObservedGroup]:
    """Blocking version of `observe_after_elections`."""

    async def main() -> dict[str, ObservedGroup]:
        async with open_remoting_client(AnyioNetwork(), **login_of(os.environ)) as client:
            return await observe_after_elections(client, cluster)

    return trio.run(main)


def name_server_responds(cluster: LocalCluster) -> bool:
    async def main() -> bool:
        async with open_remoting_client(AnyioNetwork(), **login_of(os.environ)) as client:
            return await _cluster_info(client, cluster) is not None

    return trio.run(main)


def wait_ready_blocking(cluster: LocalCluster, *, within_s: float = 30.0, all_replicas: bool = True) -> None:
    """Blocking version of `wait_ready`, which by default waits for all replicas.

    Raises ClusterError after `within_s` seconds.
    """

    async def main() -> None:
        async with open_remoting_client(AnyioNetwork(), **login_of(os.environ)) as client:
            with trio.move_on_after(within_s) as scope:
                await wait_ready(client, cluster, all_replicas=all_replicas)
            if scope.cancelled_caught:
                raise ClusterError(f"not every replica group became ready within {within_s:.0f} s")

    trio.run(main)
