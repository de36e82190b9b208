"""Constructs the features for operators."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from broker import hooks
from broker.admin.accounts import AccountAdmin
from broker.admin.broker import BrokerAdmin, CleanupAdmin, Inspection, Parts
from broker.admin.catalog import CatalogRequests
from broker.admin.consumer_lag import ConsumerLag
from broker.admin.failovers import Failovers
from broker.admin.groups import ClientAdmin, GroupAdmin, OffsetAdmin
from broker.admin.history import History
from broker.admin.kept_bytes import KeptBytes
from broker.admin.leftovers import Leftovers
from broker.admin.lite import LiteAdmin
from broker.admin.progress import ProgressAdmin
from broker.admin.query import QueryProcessor
from broker.admin.quotas import QuotaAdmin
from broker.admin.replication import Hosting, MasterSlaveAdmin, ReplicationAdmin
from broker.admin.store_metrics import StoreMetrics
from broker.admin.topics import TopicAdmin
from broker.cluster.live_config import LiveConfig
from broker.consuming.members.clients import Housekeeping
from broker.consuming.members.relayed import RelayedDeliveries
from broker.consuming.wiring import Consuming
from broker.context import Context
from broker.crashes import Crashes
from broker.deferred.wiring import Producing
from broker.directory.wiring import Cluster
from broker.histogram import Timings
from broker.server.metrics import Rates
from broker.store.fs import FileSystem
from broker.topics.retention import DiskReserve, TopicRetention
from trimq.remoting.tls import ServerTls
from trimq.wire.body.quotas import Quota

__all__ = ["Administration"]


@dataclass
class Administration:
    context: Context
    cluster: Cluster
    producing: Producing
    consuming: Consuming

    def add_monitoring(self, fs: FileSystem, tls: ServerTls | None, connections: Callable[[], int]) -> Parts:
        """Add the features that measure, and return what the broker's figures are read from."""
        context, cluster, producing, consuming = self.context, self.cluster, self.producing, self.consuming
        state, store, replicator, clock = context.state, context.store, context.replicator, context.clock
        rates, pools, put_times = Rates(), context.pools, context.admission.leader_term.statistics.put_times

        def mark() -> None:
            replicator.disk_writes.mark()
            replicator.late.mark()

        context.add(Failovers(context.admission, replicator, clock))
        context.add(Housekeeping(context.clients, clock, context.counters, consuming.members, rates, mark))
        return Parts(
            config=context.config,
            state=state,
            store=store,
            fs=fs,
            replicator=replicator,
            clock=clock,
            counters=context.counters,
            rates=rates,
            timings=Timings(
                disk=replicator.disk_writes,
                commit=put_times.commits,
                batch=put_times.batches,
                late=replicator.late,
                sizes=put_times.sizes,
                sends=put_times.sends,
            ),
            lag=context.add(
                ConsumerLag(
                    state,
                    store,
                    replicator,
                    clock,
                    consuming.backlog,
                    consuming.jobs.counts,
                    consuming.commits.pulled_to,
                )
            ),
            stored=context.add(StoreMetrics(state, store, context.admission, replicator, clock, producing.timers)),
            broker_id=lambda: cluster.registration.broker_id,
            logical_topics=context.queues.count_logical,
            registration_problems=cluster.registration.problems,
            directory=cluster.directory.status,
            crashes=Crashes(fs, clock),
            tls=tls,
            connections=connections,
            resident_bytes=context.env.resident_bytes,
            clients=context.clients,
            holds=consuming.holds,
            members=consuming.members,
            access=context.access,
            schedule=producing.delay_levels,
            pools={"send": pools.client, "pull": pools.disk, "ack": pools.admin, "query": pools.query},
            address=lambda: context.address,
            pid=context.env.pid,
            started_ms=clock.wall_ms(),
            version=context.env.version,
        )

    def add_accounts(self) -> None:
        context, cluster, consuming, add = self.context, self.cluster, self.consuming, self.context.add
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, access, copied = context.replicator, context.access, cluster.first_copy.accounts_copied
        accounts = add(
            AccountAdmin(config, state, store, admission, replicator, context.clock, access, context.peers, copied)
        )
        add(QuotaAdmin(state, accounts, access.throttle))
        add(CatalogRequests(config, state, admission, replicator, access, cluster.catalog))
        kept = add(KeptBytes(state, store, consuming.subscriptions, consuming.unfinished, self.producing.pipeline))
        access.throttle.meters = {Quota.KEPT_BYTES: kept.used, Quota.IDEMPOTENCY_KEYS: cluster.keys.used}

    def add_topics(self) -> None:
        context, cluster, consuming, add = self.context, self.cluster, self.consuming, self.context.add
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, access, queues, peers = context.replicator, context.access, context.queues, context.peers
        retention = TopicRetention(state, store, admission, context.clock, context.counters, peers)
        if context.env.copied_groups:  # a copy is read for a backup, and deletes nothing meanwhile
            store.pins.append(1)
            cluster.registration.is_copy = True
        else:
            add(retention)
        add(
            TopicAdmin(
                config,
                state,
                store,
                admission,
                replicator,
                context.clients,
                access,
                queues,
                consuming.subscriptions,
                cluster.registration,
                retention,
                queues.owners,
                consuming.backlog,
                peers,
                cluster.directory,
            )
        )
        add(DiskReserve(config, state, store, replicator, peers))
        add(History(config, state, store, admission, replicator, access, queues, peers))
        add(QueryProcessor(state, store, replicator, access, context.screen))

    def add_groups(self) -> None:
        context, consuming, add = self.context, self.consuming, self.context.add
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, clients, clock, access = context.replicator, context.clients, context.clock, context.access
        queues, reach, subscriptions, members = (
            context.queues,
            context.reach,
            consuming.subscriptions,
            consuming.members,
        )
        add(GroupAdmin(state, admission, replicator, clients, access, members, self.cluster.require_consent))
        add(LiteAdmin(state, admission, clock, queues, consuming.lite_requests, access))
        add(
            ProgressAdmin(
                config,
                state,
                store,
                clients,
                clock,
                access,
                queues,
                subscriptions,
                consuming.commits,
                context.statistics,
                consuming.backlog,
                consuming.cursors,
            )
        )
        add(OffsetAdmin(config, state, admission, queues, subscriptions, consuming.starts, reach, consuming.resets))
        add(ClientAdmin(config, store, replicator, clients, clock, access, context.screen, reach, members.consumer_ids))

    def add_broker(self, parts: Parts, hosting: Hosting | None, relayed: RelayedDeliveries) -> Leftovers:
        """Add the requests about the replica itself. Return the feature that knows what keeps it from being removed."""
        context, add = self.context, self.context.add
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, clients = context.replicator, context.clients
        add(Inspection(config, state, store, replicator, clients, context.statistics))
        add(BrokerAdmin(parts, LiveConfig(config, state, store, admission, replicator), admission, context.peers))
        add(CleanupAdmin(store))
        add(ReplicationAdmin(config, replicator, store, hosting, relayed))
        add(MasterSlaveAdmin(config, state, replicator, store))
        backlog, placements = self.consuming.backlog, self.cluster.placements
        deferred = partial(hooks.blocks_drain.methods, context.components)
        return add(Leftovers(config, admission, replicator, context.queues, backlog, placements, clients, deferred))
