"""The broker process, which opens its replicas together and supervises each separately.

Inside `async with open_broker(...)`, every listener is bound and every store is recovered. On exit, each replica
transfers leadership, completes its in-flight requests, and finally flushes and closes its store. With several
configurations, one process hosts several replica groups, like RocketMQ's broker container. `broker.supervisor` handles
failures.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import trio

from broker.config import BrokerConfig, ConfigError, Strategy, TlsMode
from broker.dynamic_groups import DynamicGroups
from broker.env import Env
from broker.replica import Replica
from broker.supervisor import Broker, StartError, Supervisor
from broker.vip import VipPorts
from raft.login import ClusterKey
from raft.node import NodeConfig, RaftNode
from trimq.remoting.tls import TlsNetwork

if TYPE_CHECKING:
    from trimq.env import Network

__all__ = ["Broker", "Env", "Replica", "StartError", "check_configs", "open_broker"]


log = logging.getLogger(__name__)
TICKS_PER_ELECTION = 10
TICK_MIN_MS, TICK_IDLE_MS, TICK_MAX_MS = 10, 50, 250
"""Bounds on the Raft tick. It exceeds the middle one only with a heartbeat slower than the default."""


def _tick_ms(config: BrokerConfig, *, grouped: bool) -> int:
    """Return the Raft tick: 40 ms at the defaults. It grows with the timers, which makes an idle broker cheaper."""
    longest = max(TICK_IDLE_MS, min(config.heartbeat_ms // 2, TICK_MAX_MS))
    return max(TICK_MIN_MS, min(longest, config.election_ms // TICKS_PER_ELECTION)) if grouped else longest


@asynccontextmanager
async def open_broker(
    configs: Sequence[BrokerConfig], env: Env, beside: Mapping[str, int] | None = None
) -> AsyncIterator[Broker]:
    """Run the replicas of `configs` for the duration of the block.

    `beside` has the client port of each replica group that another process of the node runs.

    The block is entered once all stores are recovered and all listeners are bound; an election may still be in
    progress. Leaving it shuts down gracefully: each replica transfers leadership, completes in-flight requests, flushes
    and closes.

    Raises `StartError` with a one-line reason, such as a port in use, or a store of another cluster or a newer format.
    """
    check_configs(configs)
    connections_max = min(env.connections_max, env.descriptors.free)
    env = replace(env, connections_max=max(1, connections_max // len(configs)))
    broker = Broker(len(configs), VipPorts(configs, env))
    failure: StartError | None = None
    async with trio.open_nursery() as nursery:
        node_scope = trio.CancelScope(shield=True)
        node = await _start_node(configs, env, nursery, node_scope)
        try:
            # This nursery waits for the replicas. Each is shielded and has its own shutdown deadlines.
            async with trio.open_nursery() as supervised:
                try:
                    hosting = DynamicGroups(broker, configs, beside or {}, node, env, supervised)
                    supervisors = [
                        Supervisor(broker, number, config, node, env, hosting) for number, config in enumerate(configs)
                    ]
                    for supervisor in supervisors:
                        supervised.start_soon(supervisor.run)
                    for supervisor in supervisors:
                        await supervisor.settled.wait()
                        failure = failure or supervisor.failure
                    if failure is None:
                        await hosting.reopen()
                        yield broker
                finally:
                    for stop in (broker.stop, *broker.stops.values()):
                        stop.set()
        finally:
            node_scope.cancel()
    if failure is not None:
        raise failure


async def _start_node(
    configs: Sequence[BrokerConfig], env: Env, nursery: trio.Nursery, scope: trio.CancelScope
) -> RaftNode:
    """Start the Raft node, which all replica groups share: one tick, one listener, and one connection per peer."""
    grouped = _replicated(configs)
    first = (grouped or configs)[0]
    node = RaftNode(
        _peer_network(grouped, env),
        env.rng(first.node_id, "raft"),
        NodeConfig(
            tick_ms=_tick_ms(first, grouped=bool(grouped)),
            heartbeat_ms=first.heartbeat_ms,
            election_ms=first.election_ms,
            key=_cluster_key(configs),
        ),
    )

    async def run(*, task_status: trio.TaskStatus[None]) -> None:
        with scope:
            await node.run(task_status=task_status)

    with trio.CancelScope(shield=True):  # a cancelled `start` would wait forever for the shielded task to end
        await nursery.start(run)
    return node


def _peer_network(grouped: Sequence[BrokerConfig], env: Env) -> Network:
    """Return the network for replication, with TLS if certificates are configured. Raises `StartError`."""
    if any(config.tls_mode is TlsMode.ENFORCING and not config.tls_trusted for config in grouped):
        log.warning("replication traffic is not encrypted: set tls.client.trustCertPath to use TLS between replicas")
    tls = next((config.peer_tls for config in grouped if config.peer_tls is not None), None)
    try:
        return TlsNetwork(env.network, tls) if tls is not None else env.network
    except (OSError, ValueError) as error:
        raise StartError(f"cannot set up TLS between replicas: {error}") from None


def _cluster_key(configs: Sequence[BrokerConfig]) -> ClusterKey | None:
    """Return the key that authenticates this process to its peers. The groups share connections, and so one key."""
    for config in configs:
        if config.inner_account is not None:
            return ClusterKey(
                f"{config.inner_account.user}:{config.inner_account.secret}".encode(),
                setting="innerClientAuthenticationCredentials",
                required="peerAuthenticationRequired" if config.peers_proven else "",
            )
    return None


def _replicated(configs: Sequence[BrokerConfig]) -> list[BrokerConfig]:
    """Return the configurations of the replicated groups, for which Raft timing matters."""
    return [config for config in configs if config.replication is not Strategy.LOCAL]


def check_configs(configs: Sequence[BrokerConfig]) -> None:
    """Validate the configurations before anything is opened. Raises `StartError`."""
    if not configs:
        raise StartError("no configuration: pass at least one -c FILE")
    seen: dict[tuple[str, str], int] = {}
    for number, config in enumerate(configs):
        try:
            config.check()
        except ConfigError as error:
            raise StartError(str(error)) from None
        for what, value in (
            ("storePathRootDir", config.store_dir),
            ("listenPort", str(config.listen_port) if config.listen_port else ""),
        ):
            before = seen.setdefault((what, value), number) if value else number
            if before != number:
                raise StartError(
                    f"{what} = {value} is used by both {configs[before].broker_name} and {config.broker_name}: "
                    "each replica needs its own"
                )
        if len({(each.heartbeat_ms, each.election_ms) for each in _replicated(configs)}) > 1:
            raise StartError(
                "raftHeartbeatMs and raftElectionMs must be the same in all configuration files of a process"
            )
    owners: dict[int, BrokerConfig] = {}
    for config in configs:
        if (own := config.own_peer) is not None and own.port:
            other = owners.setdefault(own.port, config)
            if (other.node_process, other.raft_bind_address) != (config.node_process, config.raft_bind_address):
                raise StartError(
                    f"{other.broker_name} and {config.broker_name} share the replication port {own.port} "
                    "(dLegerPeers), so they need the same nodeProcess and raftBindAddress"
                )
    secrets: dict[tuple[str, str], str] = {}
    for config in configs:
        for each in filter(None, (config.first_account, config.inner_account, config.monitoring_account)):
            if secrets.setdefault((config.cluster_name, each.user), each.secret) != each.secret:
                log.warning("the configuration files of this process set different secrets for account %s", each.user)
    if any(config.peers_proven for config in configs) and len({(c.peers_proven, c.inner_account) for c in configs}) > 1:
        raise StartError(
            "peerAuthenticationRequired and innerClientAuthenticationCredentials must be the same in all "
            "configuration files of a process"
        )
