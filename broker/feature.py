"""The base class of features, and the parts of a replica that all of them use."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from broker.hooks import Component

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.consuming.subscriptions import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.metadata.state import GroupState
    from broker.producing.pipeline import BeforeStore
    from broker.replication.replicator import RaftReplicator
    from broker.server.access import Access
    from broker.server.metrics import Counters
    from broker.server.worker_pool import WorkerPools
    from broker.store.message_store import Found, MessageStore
    from broker.topics.resolver import Queues
    from trimq.env import Clock

__all__ = ["Feature", "ReplicaContext"]


@dataclass(frozen=True, slots=True)
class ReplicaContext:
    """The parts of a replica that features share. Created once per replica, before its features."""

    config: BrokerConfig
    state: GroupState
    """The applied tables."""
    store: MessageStore
    admission: Admission
    """The only way to write to the log. It also holds the leader's view."""
    replicator: RaftReplicator
    clients: ClientTable
    """The clients that are connected to this replica."""
    clock: Clock
    counters: Counters
    access: Access
    """Authentication and authorization, when accounts are enabled."""
    queues: Queues
    subscriptions: SubscriptionRegistry
    pools: WorkerPools
    screen: Callable[[Found, str, str], Found] | None = None
    """Passes messages read for a topic and consumer group to `broker.extensions`. Raises `Refused`."""
    before_store: BeforeStore | None = None


class Feature(Component):
    """The base class of features, with the parts of `ReplicaContext` as attributes.

    A feature declares its routes and tasks with decorators (`broker.hooks`).
    """

    def __init__(self, replica: ReplicaContext) -> None:
        self._config = replica.config
        self._state = replica.state
        self._store = replica.store
        self._admission = replica.admission
        self._replicator = replica.replicator
        self._clients = replica.clients
        self._clock = replica.clock
        self._counters = replica.counters
        self._access = replica.access
        self._queues = replica.queues
        self._subscriptions = replica.subscriptions
        self._screen = replica.screen
