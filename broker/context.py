"""The parts of a replica that most features use. Only the `wiring` modules see them all."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TypeVar

from broker import hooks
from broker.config import BrokerConfig
from broker.env import Env
from broker.log.admission import Admission
from broker.metadata.clients import ClientTable
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.replication.relay import PeerRelay
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.client_calls import ClientCalls, ClientReach
from broker.server.metrics import Counters
from broker.server.statistics import Statistics
from broker.server.worker_pool import WorkerPools
from broker.store.message_store import MessageStore
from broker.store.pulls import Found
from broker.topics.resolver import Queues
from trimq.remoting.client import RemotingClient

__all__ = ["Context"]


C = TypeVar("C", bound=hooks.Component)


@dataclass(kw_only=True)
class Context:
    config: BrokerConfig
    env: Env
    state: GroupState
    store: MessageStore
    admission: Admission
    replicator: RaftReplicator
    address: str
    client: RemotingClient
    """The client for requests to other brokers."""
    counters: Counters
    access: Access
    queues: Queues
    screen: Callable[[Found, str, str], Found] | None
    """The extensions' check of the messages that are read, if they have one."""

    def __post_init__(self) -> None:
        config, state, replicator, add = self.config, self.state, self.replicator, self.add
        self.components: list[hooks.Component] = []
        self.clock, self.clients, self.pools = self.env.clock, ClientTable(), WorkerPools.of(config.pool_queue)
        self.peers = add(Peers(config, state, self.admission, replicator, self.client.invoke))
        for pool in self.pools.all():
            add(pool)
        self.calls = add(ClientCalls())
        relay = add(PeerRelay(replicator, add(replicator.forwarder)))
        self.reach = ClientReach(self.clients, self.calls, relay, self.access)
        self.statistics = add(Statistics(config.cluster_name, state, self.store.queues, self.counters))

    def add(self, component: C) -> C:
        """Register a feature's routes, tasks and hooks, and return it. Tasks start in this order."""
        self.components.append(component)
        return component

    def rng(self, purpose: str) -> Random:
        return self.env.rng(f"{self.config.broker_name}/{self.config.node_id}", purpose)
