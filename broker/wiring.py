"""Construction of a replica's features. `broker.replica` opens and closes them.

A feature receives the replica's parts (`ReplicaContext`) and the features that it uses. It declares its own routes,
tasks and hooks (`broker.hooks`), so this module only constructs the features and connects what they declare.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import trio

from broker import hooks
from broker.admin.accounts import AccountAdmin
from broker.admin.broker import BrokerAdmin, CleanupAdmin, Inspection, Parts
from broker.admin.consumer_lag import ConsumerLag
from broker.admin.groups import ClientAdmin, GroupAdmin, OffsetAdmin
from broker.admin.history import History
from broker.admin.lite import LiteAdmin
from broker.admin.progress import ProgressAdmin
from broker.admin.query import QueryProcessor
from broker.admin.replication import Hosting, MasterSlaveAdmin, ReplicationAdmin
from broker.admin.store_metrics import StoreMetrics
from broker.admin.topics import TopicAdmin
from broker.cluster.accounts import ClusterAccounts
from broker.cluster.catalog.copying import CatalogCopier
from broker.cluster.catalog.entries import Catalog
from broker.cluster.catalog.requests import CatalogRequests
from broker.cluster.catalog.topic_kinds import TopicKinds
from broker.cluster.joining import InSyncRecorder
from broker.cluster.live_config import LiveConfig
from broker.cluster.registration import Registration, SystemTopics
from broker.config import BrokerConfig
from broker.consuming.assignment import AssignmentProcessor
from broker.consuming.backlog import Backlog
from broker.consuming.clients import ClientProcessor, Housekeeping
from broker.consuming.consumer_groups import INHERIT_S, Departures, GroupMembers, Leases
from broker.consuming.consumers import ConsumerProcessor
from broker.consuming.cursor import Cursors
from broker.consuming.delayed_retries import DelayedRetryCounts
from broker.consuming.expiry import LeaseExpiry
from broker.consuming.holds import QueueHolds
from broker.consuming.leaderless import Leaderless
from broker.consuming.lite.requests import LiteProcessor
from broker.consuming.long_poll import HoldTable, LongPolling
from broker.consuming.offset_resets import OffsetResets
from broker.consuming.offsets import OffsetCommits
from broker.consuming.pending_offsets import PendingCollector
from broker.consuming.pop.acks import AckProcessor
from broker.consuming.pop.handles import Handles
from broker.consuming.pop.peek import PopQueries
from broker.consuming.pop.requests import PopProcessor
from broker.consuming.pop.selector import PopSelector
from broker.consuming.pop.server import PopServer
from broker.consuming.pop.stranded import StrandedRetries
from broker.consuming.pop.waits import PopWaits
from broker.consuming.pull import PullProcessor, Redirect
from broker.consuming.redrive import RedriveMarks
from broker.consuming.send_back import SendBackProcessor
from broker.consuming.subscriptions import SubscriptionRegistry
from broker.deferred.cron_schedules import CronSchedules
from broker.deferred.delay import DelayLevels
from broker.deferred.delay_routing import DelayRouter, Wheel
from broker.deferred.timer import TimerProcessor, TimerService
from broker.deferred.transactions import Deferral, TransactionChecks, TransactionProcessor
from broker.extensions import Extensions
from broker.feature import ReplicaContext
from broker.grpc.relay import GrpcRelay
from broker.grpc.renewal import Renewal
from broker.grpc.service import open_calls
from broker.grpc.spreading import LiteSpreading
from broker.histogram import Timings
from broker.log.admission import Admission
from broker.log.plain_sends import PlainSends
from broker.logical.chain_items import ChainItems
from broker.logical.forwarding import QueueForwarder
from broker.logical.message_groups import MessageGroups
from broker.logical.moves import Moves
from broker.logical.routes import LogicalRoutes
from broker.logical.sends import LogicalSends
from broker.logical.transit import TransitForwarder
from broker.metadata.clients import ClientTable
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.producing.pipeline import Pipeline
from broker.producing.reply import ReplyProcessor
from broker.producing.send import AtomicProcessor, SendProcessor
from broker.replication.relay import PeerRelay
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access, scan_ahead
from broker.server.client_calls import ClientCalls, ClientReach
from broker.server.dispatcher import Dispatcher
from broker.server.leader_tasks import LeaderTasks
from broker.server.metrics import Counters, Rates
from broker.server.routes import RequestRoute, make_routes
from broker.server.statistics import Statistics
from broker.server.worker_pool import WorkerPools
from broker.store.message_store import MessageStore
from broker.topics.compaction import Compaction
from broker.topics.owners import Owners
from broker.topics.queue import QueueContext
from broker.topics.resolver import Queues
from broker.topics.retention import DiskReserve, TopicRetention
from trimq.grpc.calls import GrpcClients
from trimq.remoting.client import RemotingClient
from trimq.wire.codes import RequestCode

if TYPE_CHECKING:
    from broker.env import Env
    from broker.store.fs import FileSystem

__all__ = ["Service", "Wired", "Wiring"]

Service = Callable[..., Awaitable[None]]
"""A task that runs until cancelled, and calls `task_status.started` when it is ready."""
C = TypeVar("C", bound=hooks.Component)


@dataclass(frozen=True, slots=True)
class Wired:
    """A replica's connected features. Nothing runs until `start`."""

    dispatcher: Dispatcher
    parts: Parts
    services: Sequence[Service]
    before_serving: Sequence[Callable[[], Awaitable[None]]]
    on_close: Sequence[Callable[[Any], None]]  # Any: a remoting or gRPC connection

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the background tasks in order, and return when requests may be served."""
        for service in self.services:
            await nursery.start(service)
        for wait in self.before_serving:
            await wait()


@dataclass(slots=True)
class Wiring:
    """Builds everything between the store and the listener."""

    config: BrokerConfig
    env: Env
    fs: FileSystem
    state: GroupState
    store: MessageStore
    admission: Admission
    replicator: RaftReplicator
    registration: Registration
    address: str
    client: RemotingClient
    """The client for requests to other brokers."""
    hosting: Hosting | None = None
    """Adds replica groups to this process at run time. None if the process does not support that."""
    _components: list[hooks.Component] = field(default_factory=list)

    def _add(self, component: C) -> C:
        self._components.append(component)
        return component

    def build(self, grpc: GrpcClients) -> Wired:
        add, replicator = self._add, self.replicator
        replica = self._context()
        peers = add(Peers(replica, self.client.invoke))
        accounts = self._catalog(replica, peers)
        for pool in replica.pools.all():
            add(pool)

        calls = add(ClientCalls())
        reach = ClientReach(
            replica.clients, calls, add(PeerRelay(replicator, add(replicator.forwarder))), replica.access
        )
        statistics = add(Statistics(self.config.cluster_name, self.state, self.store.queues, replica.counters))
        cursors = add(Cursors(self.admission, replica.queues))
        backlog = Backlog(
            self.state,
            self.store.queues,
            replica.queues,
            replica.subscriptions,
            DelayedRetryCounts(self.state, self.store),
            cursors,
        )
        producing = self._producing(replica, peers, reach)
        consuming = self._consuming(replica, peers, reach, statistics, cursors)
        parts = self._monitoring(replica, producing, consuming, backlog)
        self._administration(replica, peers, reach, consuming, backlog, statistics, parts)

        logical = add(LogicalSends(replica, producing.sends, add(TransitForwarder(replica, peers))))
        logical_routes = LogicalRoutes(
            replica,
            peers,
            logical,
            add(MessageGroups(replica, peers, backlog)),
            ChainItems(replica, consuming.pulls),
            consuming.requests,
            consuming.queue_holds,
            consuming.send_back,
            producing.transactions,
        )
        plain = PlainSends(
            self.admission.sends,
            self.config,
            producing.pipeline.idle,
            producing.pipeline.defer_all,
            replica.counters.took,
        )
        add(LiteSpreading(replica))
        grpc_relay = add(GrpcRelay(replica))
        routes = accounts.audited(self._routes(replica, producing, consuming, plain))
        dispatcher = add(
            Dispatcher(
                replicator,
                replicator.forwarder,
                logical_routes.around(routes),
                consuming.leaderless,
                calls.responded,
                replica.counters,
                replica.access,
                QueueForwarder(self.config.broker_name, self.state, replicator, replica.queues.owners).forward,
                plain,
            )
        )
        logical.start_task = dispatcher.start_task
        grpc_relay.serve = dispatcher.serve
        add(LeaderTasks(replicator, replica.counters, self._components))
        add(self.registration)
        return self._connect(replica, dispatcher, parts, grpc, consuming.pop_waits)

    def _context(self) -> ReplicaContext:
        config, state, admission, clock = self.config, self.state, self.admission, self.env.clock
        counters = Counters()
        extensions = Extensions(config, counters)
        access = Access(
            state.accounts.by_name,
            cluster=config.cluster_name,
            required=config.accounts_required,
            trace_topic=config.trace_topic_name,
            before_login=extensions.login,
            tables=state.tables,
        )
        state.on_accounts.append(access.changed)
        state.on_groups.append(access.changed)
        self.store.accounts = access.has_accounts
        context = QueueContext(
            config.broker_name, state, self.store, admission, self.replicator, clock, counters, extensions.screen
        )
        owners = Owners(
            context, self.registration.request, self.client.invoke, lambda: access.on and not config.inner_account
        )
        queues = Queues(context, owners)
        return ReplicaContext(
            config=config,
            state=state,
            store=self.store,
            admission=admission,
            replicator=self.replicator,
            clients=ClientTable(),
            clock=clock,
            counters=counters,
            access=access,
            queues=queues,
            subscriptions=self._add(SubscriptionRegistry(config, admission, queues)),
            pools=WorkerPools.of(config.pool_queue),
            screen=extensions.screen,
            before_store=extensions.before_store,
        )

    def _catalog(self, replica: ReplicaContext, peers: Peers) -> AccountAdmin:
        add, registration = self._add, self.registration
        cluster_accounts = add(ClusterAccounts(replica, self.hosting.hosted if self.hosting else [], registration))
        add(SystemTopics(replica))
        kinds = TopicKinds(replica, registration)
        catalog = Catalog(replica, peers, kinds)
        copier = CatalogCopier(replica, catalog, kinds, cluster_accounts, registration, self.client.invoke)
        accounts = add(AccountAdmin(replica, peers, copier.accounts_copied))
        add(kinds)
        add(copier)
        add(CatalogRequests(replica, catalog))
        return accounts

    def _producing(self, replica: ReplicaContext, peers: Peers, reach: ClientReach) -> _Producing:
        add = self._add
        wheel = Wheel(self.config.timer_roll_s * 1000)
        router = DelayRouter(replica, wheel)
        pipeline = Pipeline(
            self.config,
            self.admission,
            self.store,
            before_store=replica.before_store,
            defer=Deferral(replica, router).defer,
            spend_credit=add(Compaction(replica)).spend,
        )
        timers = add(TimerService(replica, wheel))
        recalls = add(TimerProcessor(replica, timers))
        add(AtomicProcessor(replica, pipeline))
        add(CronSchedules(replica, pipeline, peers))
        add(ReplyProcessor(replica, pipeline, reach, lambda: self.address))
        return _Producing(
            pipeline=pipeline,
            sends=add(SendProcessor(replica, pipeline, recalls.cancel_by_send)),
            timers=timers,
            delay_levels=add(DelayLevels(replica)),
            transactions=add(TransactionProcessor(replica, router, add(TransactionChecks(replica, reach)))),
        )

    def _consuming(
        self, replica: ReplicaContext, peers: Peers, reach: ClientReach, statistics: Statistics, cursors: Cursors
    ) -> _Consuming:
        add, config, pools, forwarder = self._add, self.config, replica.pools, self.replicator.forwarder
        members = add(GroupMembers(replica, Departures(forwarder, trio.current_time, INHERIT_S)))
        self.admission.leader_term.on_flush.append(members.log_sets)
        add(ClientProcessor(replica, members, self.registration))
        add(AssignmentProcessor(replica, members, self.registration))
        leases = add(Leases(self.admission, members))

        commits = add(OffsetCommits(replica))
        pending = add(PendingCollector(self.admission, self.replicator, forwarder))
        leaderless = add(Leaderless(replica, forwarder, members.consumer_ids))
        leaderless.unpack(self.store.log.marks.values.pending)
        self.store.pending = leaderless.pack

        holds = add(HoldTable(total_max=config.held_pulls_max))
        redirect = Redirect(replica, self.env.memory_bytes)
        pulls = add(PullProcessor(replica, commits, holds, pools.disk, pools.remote, redirect))
        add(LongPolling(holds, pulls.resume))

        add(LeaseExpiry(replica, cursors))
        handles = Handles(self.admission, replica.queues, cursors)
        pops = add(PopServer(config, self.admission, replica.clock, replica.counters, pools, cursors))
        add(pops.waking)
        selector = add(
            PopSelector(
                config,
                self.admission,
                replica.clients,
                replica.counters,
                replica.queues,
                replica.subscriptions,
                cursors,
                pops.waking.full,
            )
        )
        add(
            PopProcessor(
                config, self.admission, replica.queues, replica.subscriptions, cursors, selector, pops, pools.disk
            )
        )
        acks = add(AckProcessor(cursors, handles, replica.counters))
        add(PopQueries(replica, cursors, selector, add(pops.waits)))
        add(StrandedRetries(replica, cursors))
        add(RedriveMarks(replica))
        lite = add(LiteProcessor(replica, cursors, pops, peers))
        add(LiteAdmin(replica, lite))
        rng = self.env.rng(f"{config.broker_name}/{config.node_id}", "send-back")
        queue_holds = QueueHolds(
            self.admission,
            self.replicator,
            replica.clients,
            members,
            commits,
            pending,
            leaderless,
            cursors,
            lambda: self.store.log.lineage,
        )
        return _Consuming(
            members=members,
            leases=leases,
            cursors=cursors,
            commits=commits,
            queue_holds=add(queue_holds),
            resets=OffsetResets(replica, reach, members.consumer_ids, replica.queues.notify),
            leaderless=leaderless,
            requests=add(ConsumerProcessor(replica, members, leases, pending, leaderless, cursors)),
            holds=holds,
            pulls=pulls,
            pop_waits=pops.waits,
            acks=acks,
            send_back=add(SendBackProcessor(replica, cursors, handles, statistics, rng)),
        )

    def _monitoring(
        self, replica: ReplicaContext, producing: _Producing, consuming: _Consuming, backlog: Backlog
    ) -> Parts:
        replicator, pools, rates = self.replicator, replica.pools, Rates()
        put_times = self.admission.leader_term.statistics.put_times
        self._add(Housekeeping(replica, consuming.members, rates, replicator.disk_writes.mark))
        return Parts(
            config=self.config,
            state=self.state,
            store=self.store,
            fs=self.fs,
            replicator=replicator,
            clock=replica.clock,
            counters=replica.counters,
            rates=rates,
            timings=Timings(
                disk=replicator.disk_writes,
                commit=put_times.commits,
                batch=put_times.batches,
                late=replicator.late,
                sizes=put_times.sizes,
                sends=put_times.sends,
            ),
            lag=self._add(ConsumerLag(replica, backlog, consuming.commits.pulled_to)),
            stored=self._add(StoreMetrics(replica, producing.timers)),
            logical_topics=replica.queues.count_logical,
            clients=replica.clients,
            holds=consuming.holds,
            members=consuming.members,
            access=replica.access,
            schedule=producing.delay_levels,
            pools={"send": pools.client, "pull": pools.disk, "ack": pools.admin, "query": pools.query},
            address=lambda: self.address,
            pid=self.env.pid,
            started_ms=replica.clock.wall_ms(),
            started_s=trio.current_time(),
            version=self.env.version,
        )

    def _administration(
        self,
        replica: ReplicaContext,
        peers: Peers,
        reach: ClientReach,
        consuming: _Consuming,
        backlog: Backlog,
        statistics: Statistics,
        parts: Parts,
    ) -> None:
        add, registration, owners = self._add, self.registration, replica.queues.owners
        add(TopicAdmin(replica, registration, add(TopicRetention(replica, peers)), owners, backlog, peers))
        add(Moves(replica, owners, backlog, consuming.leases, consuming.cursors, peers, registration))
        add(DiskReserve(replica, peers))
        add(GroupAdmin(replica, consuming.members))
        add(ProgressAdmin(replica, consuming.commits, statistics, backlog))
        add(OffsetAdmin(replica, reach, consuming.resets))
        add(ClientAdmin(replica, reach, consuming.members.consumer_ids))
        add(History(replica, peers))
        add(QueryProcessor(replica))
        add(Inspection(replica, statistics))
        add(BrokerAdmin(parts, LiveConfig(replica), self.admission))
        add(CleanupAdmin(replica))
        add(ReplicationAdmin(replica, self.hosting))
        add(MasterSlaveAdmin(replica))
        add(InSyncRecorder(replica))

    def _routes(
        self, replica: ReplicaContext, producing: _Producing, consuming: _Consuming, plain: PlainSends
    ) -> dict[int, RequestRoute]:
        """Return the declared routes, plus the batch paths for sends, acknowledgements and transaction ends."""
        routes = make_routes(self._components, replica.pools, replica.access, self.config.admin_allow)
        routes[RequestCode.SEND_MESSAGE_V2] = replace(routes[RequestCode.SEND_MESSAGE_V2], take=plain.take)
        routes[RequestCode.ACK_MESSAGE] = replace(routes[RequestCode.ACK_MESSAGE], take=consuming.acks.take)
        ends = routes[RequestCode.END_TRANSACTION]
        routes[RequestCode.END_TRANSACTION] = replace(ends, at_once=producing.transactions.end_at_once)
        return routes

    def _connect(
        self,
        replica: ReplicaContext,
        dispatcher: Dispatcher,
        parts: Parts,
        grpc: GrpcClients,
        pop_waits: PopWaits,
    ) -> Wired:
        """Subscribe every declared hook to its event."""
        components, state = self._components, self.state
        state.on_topic_removed.append(self.store.queues.drop_topic)
        state.on_touched += hooks.on_stored.methods(components)
        state.on_topics += hooks.on_topics_changed.methods(components)
        state.on_accounts += hooks.on_accounts_changed.methods(components)
        replica.queues.on_changed += hooks.on_queues_changed.methods(components)
        self.store.waiting += hooks.retains_log.methods(components)
        on_close = hooks.on_connection_closed.methods(components)
        renewal = Renewal(replica.clients)
        open_calls(grpc, replica, dispatcher.serve, pop_waits, renewal, self.address, on_close)
        services = [
            partial(scan_ahead, self.store, replica.access),
            *hooks.background_task.methods(components),
            grpc.run,
            partial(renewal.run, grpc),
        ]
        return Wired(dispatcher, parts, services, hooks.before_serving.methods(components), on_close)


@dataclass(frozen=True, slots=True)
class _Producing:
    """The features for producers that other features use."""

    pipeline: Pipeline
    sends: SendProcessor
    timers: TimerService
    delay_levels: DelayLevels
    transactions: TransactionProcessor


@dataclass(frozen=True, slots=True)
class _Consuming:
    """The features for consumers that other features use."""

    members: GroupMembers
    leases: Leases
    cursors: Cursors
    commits: OffsetCommits
    queue_holds: QueueHolds
    resets: OffsetResets
    leaderless: Leaderless
    requests: ConsumerProcessor
    holds: HoldTable
    pulls: PullProcessor
    pop_waits: PopWaits
    acks: AckProcessor
    send_back: SendBackProcessor
