"""Constructs the directory, and the other features by which a replica group knows its cluster."""

from __future__ import annotations

from broker.cluster.account_lock import ClusterAccounts
from broker.cluster.catalog_entries import Catalog
from broker.cluster.clock_check import ClockCheck
from broker.cluster.first_copy import FirstCopy
from broker.cluster.idempotency.keys import Keys
from broker.cluster.idempotency.placement import Placements
from broker.cluster.idempotency.sends import OnceProcessor
from broker.cluster.joining import InSyncRecorder
from broker.cluster.old_deletions import OldDeletions
from broker.cluster.other_groups import OtherGroups
from broker.cluster.registration import Registration, SystemTopics
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.context import Context
from broker.deferred.wiring import Producing
from broker.directory.bindings import BindingCheck
from broker.directory.links import Links
from broker.directory.login_guard import LoginGuard
from broker.directory.reports import OwnParts
from broker.directory.service import Directory

__all__ = ["Cluster"]


class Cluster:
    """Its attributes are the features that other packages use."""

    def __init__(
        self,
        context: Context,
        registration: Registration,
        subscriptions: SubscriptionRegistry,
        hosted: list[ClusterAccounts],
    ) -> None:
        config, state, admission, replicator = context.config, context.state, context.admission, context.replicator
        access, invoke, add = context.access, context.client.invoke, context.add
        self.registration = registration
        self.catalog = catalog = Catalog(config, state, admission, replicator, subscriptions, context.peers)
        rng = context.rng("catalog")
        lock = add(ClusterAccounts(config, state, context.store, replicator, access, hosted, registration, catalog))
        add(SystemTopics(config, admission))
        self.others = others = OtherGroups(config, access, lock, registration, invoke)
        self.first_copy = add(FirstCopy(config, admission, access, catalog, lock, registration, others, rng))
        add(OldDeletions(admission, replicator))
        own, links = (
            OwnParts(config, admission, subscriptions),
            Links(config, state, context.clock, rng, access, invoke),
        )
        may_serve = self.first_copy.may_serve
        self.directory = add(
            Directory(config, admission, replicator, access, registration, others, catalog, own, links, rng, may_serve)
        )
        subscriptions.fetch_remote = self.directory.adopt_subscriptions
        self.require_consent = BindingCheck(config.broker_name, admission, self.directory, own).require_consent
        add(LoginGuard(state, replicator, access, others, links))
        add(ClockCheck(state, context.store, replicator, context.peers))
        add(InSyncRecorder(state, admission, replicator))

    def add_idempotency(self, context: Context, producing: Producing) -> None:
        config, admission, replicator, counters = (
            context.config,
            context.admission,
            context.replicator,
            context.counters,
        )
        self.keys = keys = context.add(Keys(config.idempotency_keys_max, admission, replicator))
        peers, owners = context.peers, context.queues.owners
        self.placements = context.add(
            Placements(config.broker_name, admission, replicator, peers, self.others, owners, keys, counters)
        )
        context.add(
            OnceProcessor(config, admission, counters, producing.pipeline, producing.resends, keys, self.placements)
        )
