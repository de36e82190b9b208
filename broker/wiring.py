"""Construction of a replica's features. `broker.replica` opens and closes them.

A feature receives the parts and features that it uses as arguments. It declares its own routes,
tasks and hooks (`broker.hooks`), so this module only constructs the features and connects what they declare.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import trio

from broker import hooks
from broker.admin.accounts import AccountAdmin
from broker.admin.audit import Auditor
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
from broker.cluster.account_lock import ClusterAccounts
from broker.cluster.catalog_entries import Catalog
from broker.cluster.clock_check import ClockCheck
from broker.cluster.first_copy import FirstCopy
from broker.cluster.idempotency.keys import Keys
from broker.cluster.idempotency.placement import Placements
from broker.cluster.idempotency.sends import OnceProcessor
from broker.cluster.joining import InSyncRecorder
from broker.cluster.live_config import LiveConfig
from broker.cluster.old_deletions import OldDeletions
from broker.cluster.other_groups import OtherGroups
from broker.cluster.registration import Registration, SystemTopics
from broker.config import BrokerConfig
from broker.consuming.backlog.delayed import DelayedMessages
from broker.consuming.backlog.keeping import Keeping
from broker.consuming.backlog.lag import Backlog
from broker.consuming.backlog.unfinished import Unfinished
from broker.consuming.jobs.notes import Notes
from broker.consuming.jobs.requests import JobRequests
from broker.consuming.jobs.workers import Workers
from broker.consuming.lite.requests import LiteProcessor
from broker.consuming.long_poll import HoldTable, LongPolling
from broker.consuming.members.assignment import AssignmentProcessor
from broker.consuming.members.clients import ClientProcessor, Housekeeping
from broker.consuming.members.groups import INHERIT_S, Departures, GroupMembers, Leases
from broker.consuming.members.other_filters import OtherFilters
from broker.consuming.members.prefetch_notices import PrefetchNotices
from broker.consuming.members.relayed import RelayedDeliveries
from broker.consuming.pop.acks import AckProcessor
from broker.consuming.pop.handles import Handles
from broker.consuming.pop.keys import KeyOrder
from broker.consuming.pop.peek import PopQueries
from broker.consuming.pop.requests import PopProcessor
from broker.consuming.pop.selector import PopSelector
from broker.consuming.pop.server import PopServer
from broker.consuming.pop.waits import PopWaits
from broker.consuming.position.copies import PositionImports
from broker.consuming.position.cursor import Cursors
from broker.consuming.position.epochs import Epochs
from broker.consuming.position.lost_tail import LostTail
from broker.consuming.position.redrive import RedriveMarks
from broker.consuming.position.resets import OffsetResets
from broker.consuming.push.holds import QueueHolds
from broker.consuming.push.leaderless import Leaderless
from broker.consuming.push.offsets import OffsetCommits
from broker.consuming.push.pending_offsets import PendingCollector
from broker.consuming.push.pull import PullProcessor, Redirect
from broker.consuming.push.requests import ConsumerProcessor
from broker.consuming.push.takeovers import Takeovers
from broker.consuming.retries.deleted import DeletedRetries
from broker.consuming.retries.expiry import LeaseExpiry
from broker.consuming.retries.send_back import SendBackProcessor
from broker.consuming.retries.stranded import StrandedRetries
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.consuming.subscriptions.starts import Starts
from broker.consuming.subscriptions.surviving_ends import SurvivingEnds
from broker.crashes import Crashes
from broker.deferred.cron_schedules import CronSchedules
from broker.deferred.delay import DelayLevels
from broker.deferred.delay_routing import DelayRouter, Wheel
from broker.deferred.quarantine import Copier
from broker.deferred.timer import TimerProcessor, TimerService
from broker.deferred.transactions import Deferral, TransactionChecks, TransactionProcessor
from broker.directory.bindings import BindingCheck
from broker.directory.links import Links
from broker.directory.login_guard import LoginGuard
from broker.directory.reports import OwnParts
from broker.directory.service import Directory
from broker.extensions import Extensions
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
from broker.logical.ownership import OwnershipCheck
from broker.logical.routes import LogicalRoutes
from broker.logical.sends import LogicalSends
from broker.logical.transit import TransitForwarder
from broker.metadata.clients import ClientTable
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.producing.pipeline import Pipeline
from broker.producing.reply import ReplyProcessor
from broker.producing.resends import Resends
from broker.producing.route_notices import RouteNotices
from broker.producing.send import AtomicProcessor, SendProcessor
from broker.replication.relay import PeerRelay
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access, scan_ahead
from broker.server.client_calls import ClientCalls, ClientReach
from broker.server.dispatcher import Dispatcher
from broker.server.leader_tasks import LeaderTasks, outlive_terms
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
from trimq.message.names import is_retry
from trimq.remoting.client import RemotingClient
from trimq.remoting.tls import ServerTls
from trimq.wire.body.quotas import Quota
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
    leftovers: Leftovers
    services: Sequence[Service]
    before_serving: Sequence[Callable[[], Awaitable[None]]]
    on_close: Sequence[Callable[[Any], None]]  # Any: a remoting or gRPC connection

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the background tasks in order, and return when requests may be served."""
        for service in self.services:
            await nursery.start(service)
        for wait in self.before_serving:
            await wait()


@dataclass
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
    tls: ServerTls | None = None
    """The TLS settings that the client port uses."""
    connections: Callable[[], int] = int
    """Returns the number of open client connections."""

    def __post_init__(self) -> None:
        """Create the parts that many features use."""
        config, state, store, admission = self.config, self.state, self.store, self.admission
        self._components: list[hooks.Component] = []
        self.clock, self.counters, self.clients = self.env.clock, Counters(), ClientTable()
        self.renewal = Renewal(self.clients)
        self.relayed = RelayedDeliveries(self.renewal.in_flight)
        self.pools = WorkerPools.of(config.pool_queue)
        self.extensions = Extensions(config, self.counters)
        self.access = access = Access(
            state.accounts.by_name,
            cluster=config.cluster_name,
            required=config.accounts_required,
            trace_topic=config.trace_topic_name,
            before_login=self.extensions.login,
            tables=state.tables,
        )
        access.has_leader = lambda: bool(self.replicator.leader.leader_id)
        access.on_refused_send = self.counters.refused
        state.on_accounts.append(access.changed)
        state.on_accounts.append(access.throttle.accounts_changed)
        state.on_groups.append(access.changed)
        store.accounts = access.has_accounts
        context = QueueContext(
            config.broker_name,
            state,
            store,
            admission,
            self.replicator,
            self.clock,
            self.counters,
            self.extensions.screen,
        )
        owners = Owners(
            context, self.registration.request, self.client.invoke, lambda: access.on and not config.inner_account
        )
        self.queues = Queues(context, owners)
        self.ends = self._add(SurvivingEnds(admission, store))
        self.subscriptions = self._add(SubscriptionRegistry(config, admission, self.queues, access, self.ends))
        self.starts = Starts(self.subscriptions, self.ends)

    def _add(self, component: C) -> C:
        self._components.append(component)
        return component

    def build(self, grpc: GrpcClients) -> Wired:
        config, state, store, admission = self.config, self.state, self.store, self.admission
        replicator, counters, access, queues = self.replicator, self.counters, self.access, self.queues
        add = self._add
        peers = add(Peers(config, state, admission, replicator, self.client.invoke))
        others = self._cluster(peers)
        for pool in self.pools.all():
            add(pool)

        add(Failovers(admission, replicator, self.clock))
        calls = add(ClientCalls())
        reach = ClientReach(self.clients, calls, add(PeerRelay(replicator, add(replicator.forwarder))), access)
        statistics = add(Statistics(config.cluster_name, state, store.queues, counters))
        cursors = add(Cursors(admission, queues, self.subscriptions.latest_mode))
        lost_tail = add(LostTail(admission, replicator, queues, self.subscriptions, self.starts, cursors, self.ends))
        backlog = Backlog(
            state,
            store.queues,
            queues,
            self.subscriptions,
            self.starts,
            DelayedMessages(state, store, is_retry),
            cursors,
        )
        unfinished = Unfinished(state, store, self.subscriptions, backlog, cursors)
        add(Keeping(state, store, admission, replicator, unfinished))
        producing = self._producing(peers, reach)
        keys = add(Keys(config.idempotency_keys_max, admission, replicator))
        kept = add(KeptBytes(state, store, self.subscriptions, unfinished, producing.pipeline))
        self.access.throttle.meters = {Quota.KEPT_BYTES: kept.used, Quota.IDEMPOTENCY_KEYS: keys.used}
        placements = add(
            Placements(config.broker_name, admission, replicator, peers, others, queues.owners, keys, counters)
        )
        add(OnceProcessor(config, admission, counters, producing.pipeline, producing.resends, keys, placements))
        consuming = self._consuming(peers, reach, statistics, cursors, lost_tail, backlog)
        producing.schedules.make_way = consuming.jobs.changes.make_way
        parts = self._monitoring(producing, consuming, backlog)
        self._administration(peers, reach, consuming, backlog, statistics, parts)
        deferred = partial(hooks.blocks_drain.methods, self._components)
        leftovers = add(Leftovers(config, admission, replicator, queues, backlog, placements, self.clients, deferred))
        moves = add(
            Moves(
                config,
                state,
                store,
                admission,
                replicator,
                self.clients,
                self.clock,
                queues,
                queues.owners,
                backlog,
                consuming.leases,
                cursors,
                peers,
                self.registration,
            )
        )
        add(
            OwnershipCheck(
                config.broker_name,
                self.env.copied_groups,
                admission,
                replicator,
                peers,
                others,
                queues.owners,
                moves,
                lost_tail,
            )
        )

        logical = add(
            LogicalSends(
                config,
                admission,
                replicator,
                self.clock,
                queues,
                producing.sends,
                add(
                    TransitForwarder(
                        config, state, store, admission, queues, peers, self._copier("transit to a logical queue")
                    )
                ),
                self.access,
            )
        )
        logical_routes = LogicalRoutes(
            config,
            state,
            admission,
            replicator,
            self.clients,
            access,
            queues,
            peers,
            logical,
            add(MessageGroups(config, state, admission, replicator, queues, peers, backlog)),
            ChainItems(config, replicator, queues, consuming.pulls),
            consuming.requests,
            consuming.queue_holds,
            consuming.send_back,
            producing.transactions,
        )
        plain = PlainSends(
            admission.sends,
            config,
            producing.pipeline.idle,
            producing.pipeline.over_quota,
            producing.pipeline.defer_all,
            counters.took,
        )
        add(LiteSpreading(config, state, queues))
        grpc_relay = add(GrpcRelay(config, state, access, queues))
        routes = Auditor(config.node_id, admission, replicator, access).wrap(self._routes(producing, consuming, plain))
        dispatcher = add(
            Dispatcher(
                replicator,
                replicator.forwarder,
                logical_routes.around(routes),
                consuming.leaderless,
                calls.responded,
                counters,
                access,
                QueueForwarder(config.broker_name, state, replicator, queues.owners).forward,
                plain,
                consuming.commits.mark_sender,
            )
        )
        logical.start_task = dispatcher.start_task
        grpc_relay.serve = dispatcher.serve
        add(LeaderTasks(replicator, self.admission.leader_term, counters, self._components))
        add(self.registration)
        return self._connect(dispatcher, parts, leftovers, grpc, consuming.pop_waits)

    def _copier(self, task: str) -> Copier:
        return Copier(self.config, self.admission, self.clock, self.counters, task)

    def _cluster(self, peers: Peers) -> OtherGroups:
        config, state, admission, replicator = self.config, self.state, self.admission, self.replicator
        access, add, registration = self.access, self._add, self.registration
        catalog = Catalog(config, state, admission, replicator, self.subscriptions, peers)
        rng = self.env.rng(f"{config.broker_name}/{config.node_id}", "catalog")
        hosted = self.hosting.hosted if self.hosting else []
        lock = add(ClusterAccounts(config, state, self.store, replicator, access, hosted, registration, catalog))
        add(SystemTopics(config, admission))
        others = OtherGroups(config, access, lock, registration, self.client.invoke)
        first = FirstCopy(config, admission, access, catalog, lock, registration, others, rng)
        accounts = add(
            AccountAdmin(
                config, state, self.store, admission, replicator, self.clock, access, peers, first.accounts_copied
            )
        )
        add(QuotaAdmin(state, accounts, access.throttle))
        add(first)
        add(CatalogRequests(config, state, admission, replicator, access, catalog))
        add(OldDeletions(admission, replicator))
        own = OwnParts(config, admission, self.subscriptions)
        links = Links(config, state, self.clock, rng, access, self.client.invoke)
        self.directory = add(
            Directory(
                config, admission, replicator, access, registration, others, catalog, own, links, rng, first.may_serve
            )
        )
        self.subscriptions.fetch_remote = self.directory.adopt_subscriptions
        self.require_consent = BindingCheck(config.broker_name, admission, self.directory, own).require_consent
        add(LoginGuard(state, replicator, access, others, links))
        return others

    def _producing(self, peers: Peers, reach: ClientReach) -> _Producing:
        config, state, store, admission = self.config, self.state, self.store, self.admission
        replicator, clock, counters, access = self.replicator, self.clock, self.counters, self.access
        add = self._add
        wheel = Wheel(config.timer_roll_s * 1000)
        router = DelayRouter(config, admission, clock, wheel)
        pipeline = Pipeline(
            config,
            admission,
            store,
            before_store=self.extensions.before_store,
            defer=Deferral(config, state, admission, router).defer,
            spend_credit=add(Compaction(state, store, admission, replicator, clock, counters)).spend,
        )
        timers = add(
            TimerService(state, store, admission, replicator, clock, counters, wheel, self._copier("timer delivery"))
        )
        recalls = add(TimerProcessor(config, state, store, admission, replicator, clock, counters, access, timers))
        resends = add(Resends(state, store))
        add(AtomicProcessor(admission, counters, pipeline, resends))
        schedules = add(
            CronSchedules(
                config,
                state,
                admission,
                replicator,
                clock,
                counters,
                access,
                pipeline,
                peers,
                self._copier("schedules"),
            )
        )
        schedules.is_disabled = bool(self.env.copied_groups)  # a backup has no messages that the store never had
        add(ReplyProcessor(config, admission, clock, counters, pipeline, reach, lambda: self.address))
        return _Producing(
            pipeline=pipeline,
            resends=resends,
            sends=add(SendProcessor(admission, counters, self.clients, pipeline, recalls.cancel_by_send)),
            timers=timers,
            schedules=schedules,
            delay_levels=add(
                DelayLevels(
                    config, state, store, admission, replicator, clock, counters, self._copier("delayed delivery")
                )
            ),
            transactions=add(
                TransactionProcessor(
                    config,
                    state,
                    store,
                    admission,
                    replicator,
                    clock,
                    counters,
                    access,
                    router,
                    add(
                        TransactionChecks(
                            config, state, store, admission, replicator, self.clients, clock, counters, reach
                        )
                    ),
                )
            ),
        )

    def _consuming(
        self,
        peers: Peers,
        reach: ClientReach,
        statistics: Statistics,
        cursors: Cursors,
        lost_tail: LostTail,
        backlog: Backlog,
    ) -> _Consuming:
        config, state, store, admission = self.config, self.state, self.store, self.admission
        replicator, clients, clock, counters = self.replicator, self.clients, self.clock, self.counters
        access, queues, subscriptions, pools = self.access, self.queues, self.subscriptions, self.pools
        add, forwarder = self._add, replicator.forwarder
        members = add(
            GroupMembers(
                config,
                state,
                admission,
                replicator,
                clients,
                Departures(forwarder, trio.current_time, INHERIT_S),
            )
        )
        other_filters = add(OtherFilters(admission, clients, members, counters))
        notices = PrefetchNotices(state, clients, subscriptions)
        state.on_group_put.append(notices.group_put)
        state.on_topics.append(notices.topics_changed)
        state.on_reset.append(notices.reset)
        cursors.on_recalled.append(notices.recall)
        admission.leader_term.on_flush.append(members.log_sets)
        add(
            ClientProcessor(
                config,
                state,
                store,
                admission,
                replicator,
                clients,
                access,
                subscriptions,
                members,
                notices,
                self.registration,
                add(RouteNotices(state)),
            )
        )
        add(AssignmentProcessor(state, admission, access, subscriptions, members, self.registration))
        leases = add(Leases(admission, members))

        epochs = Epochs(admission, replicator, store, self.ends)
        commits = add(OffsetCommits(store, admission, clients, counters, queues, subscriptions, lost_tail))
        pending = add(PendingCollector(admission, replicator, forwarder, lost_tail.check))
        leaderless = add(Leaderless(state, admission, replicator, forwarder, members.consumer_ids))
        leaderless.unpack(store.log.marks.values.pending)
        store.pending = leaderless.pack

        holds = add(HoldTable(total_max=config.held_pulls_max))
        redirect = Redirect(config, state, replicator, self.env.memory_bytes)
        takeovers = add(Takeovers(admission, clients, cursors, self.starts, commits))
        pulls = add(
            PullProcessor(
                config,
                state,
                store,
                admission,
                replicator,
                clients,
                counters,
                queues,
                commits,
                holds,
                pools.disk,
                pools.remote,
                redirect,
                epochs,
                other_filters,
                takeovers,
            )
        )
        add(LongPolling(holds, pulls.resume))

        add(
            LeaseExpiry(
                store, admission, replicator, clock, counters, queues, subscriptions, cursors, self._copier("pop retry")
            )
        )
        add(DeletedRetries(state, access, queues, cursors))
        handles = Handles(admission, queues, cursors)
        notes, workers = Notes(store, admission, cursors), add(Workers(cursors))
        pops = add(PopServer(config, admission, clock, counters, pools, cursors, workers))
        add(pops.waking)
        selector = add(
            PopSelector(
                config,
                admission,
                clients,
                members,
                other_filters,
                counters,
                queues,
                subscriptions,
                self.starts,
                cursors,
                add(KeyOrder(cursors, queues)),
                pops.waking.full,
            )
        )
        add(PopProcessor(config, admission, queues, subscriptions, cursors, selector, pops, pools.disk))
        acks = add(AckProcessor(cursors, handles, counters, notes, workers))
        add(PopQueries(config, admission, cursors, selector, add(pops.waits)))
        add(
            StrandedRetries(
                state,
                store,
                admission,
                replicator,
                clients,
                clock,
                queues,
                subscriptions,
                cursors,
                self._copier("pop retry"),
            )
        )
        add(RedriveMarks(admission, queues))
        add(PositionImports(admission, queues, cursors))
        lite = add(
            LiteProcessor(
                config,
                state,
                admission,
                replicator,
                clock,
                queues,
                subscriptions,
                cursors,
                pops,
                peers,
                self.require_consent,
            )
        )
        add(LiteAdmin(state, admission, clock, queues, lite, self.access))
        delays = DelayRouter(config, admission, clock, Wheel(config.timer_roll_s * 1000))
        rng = self.env.rng(f"{config.broker_name}/{config.node_id}", "send-back")
        queue_holds = QueueHolds(
            admission,
            replicator,
            clients,
            members,
            commits,
            pending,
            leaderless,
            subscriptions,
            cursors,
            lambda: store.log.lineage,
            epochs,
            queues,
        )
        jobs = JobRequests(
            config,
            store,
            admission,
            replicator,
            clock,
            access,
            peers,
            queues,
            cursors,
            subscriptions,
            backlog,
            members,
            statistics,
            notes,
            workers,
            self.extensions.screen,
        )
        return _Consuming(
            jobs=add(jobs),
            members=members,
            leases=leases,
            cursors=cursors,
            commits=commits,
            queue_holds=add(queue_holds),
            resets=OffsetResets(
                config, admission, clients, queues, subscriptions, cursors, reach, members.consumer_ids, queues.notify
            ),
            leaderless=leaderless,
            requests=add(
                ConsumerProcessor(
                    config,
                    state,
                    admission,
                    replicator,
                    clients,
                    queues,
                    subscriptions,
                    self.starts,
                    members,
                    leases,
                    pending,
                    leaderless,
                    cursors,
                    takeovers,
                )
            ),
            holds=holds,
            pulls=pulls,
            pop_waits=pops.waits,
            acks=acks,
            send_back=add(
                SendBackProcessor(
                    config,
                    store,
                    admission,
                    replicator,
                    clock,
                    counters,
                    access,
                    queues,
                    cursors,
                    handles,
                    statistics,
                    rng,
                    delays,
                    epochs,
                )
            ),
        )

    def _monitoring(self, producing: _Producing, consuming: _Consuming, backlog: Backlog) -> Parts:
        state, store, replicator, clock = self.state, self.store, self.replicator, self.clock
        pools = self.pools
        rates = Rates()
        put_times = self.admission.leader_term.statistics.put_times

        def mark() -> None:
            replicator.disk_writes.mark()
            replicator.late.mark()

        self._add(Housekeeping(self.clients, clock, self.counters, consuming.members, rates, mark))
        return Parts(
            config=self.config,
            state=state,
            store=store,
            fs=self.fs,
            replicator=replicator,
            clock=clock,
            counters=self.counters,
            rates=rates,
            timings=Timings(
                disk=replicator.disk_writes,
                commit=put_times.commits,
                batch=put_times.batches,
                late=replicator.late,
                sizes=put_times.sizes,
                sends=put_times.sends,
            ),
            lag=self._add(
                ConsumerLag(
                    state, store, replicator, clock, backlog, consuming.jobs.counts, consuming.commits.pulled_to
                )
            ),
            stored=self._add(StoreMetrics(state, store, self.admission, replicator, clock, producing.timers)),
            broker_id=lambda: self.registration.broker_id,
            logical_topics=self.queues.count_logical,
            registration_problems=self.registration.problems,
            directory=self.directory.status,
            crashes=Crashes(self.fs, clock),
            tls=self.tls,
            connections=self.connections,
            resident_bytes=self.env.resident_bytes,
            clients=self.clients,
            holds=consuming.holds,
            members=consuming.members,
            access=self.access,
            schedule=producing.delay_levels,
            pools={"send": pools.client, "pull": pools.disk, "ack": pools.admin, "query": pools.query},
            address=lambda: self.address,
            pid=self.env.pid,
            started_ms=clock.wall_ms(),
            version=self.env.version,
        )

    def _administration(
        self,
        peers: Peers,
        reach: ClientReach,
        consuming: _Consuming,
        backlog: Backlog,
        statistics: Statistics,
        parts: Parts,
    ) -> None:
        config, state, store, admission = self.config, self.state, self.store, self.admission
        replicator, clients, clock, access = self.replicator, self.clients, self.clock, self.access
        queues, subscriptions = self.queues, self.subscriptions
        add, registration, owners = self._add, self.registration, queues.owners
        retention = TopicRetention(state, store, admission, clock, self.counters, peers)
        if self.env.copied_groups:  # a copy is read for a backup, and deletes nothing meanwhile
            store.pins.append(1)
            self.registration.is_copy = True
        else:
            add(retention)
        add(
            TopicAdmin(
                config,
                state,
                store,
                admission,
                replicator,
                clients,
                access,
                queues,
                subscriptions,
                registration,
                retention,
                owners,
                backlog,
                peers,
                self.directory,
            )
        )
        add(DiskReserve(config, state, store, replicator, peers))
        add(ClockCheck(state, store, replicator, peers))
        add(GroupAdmin(state, admission, replicator, clients, access, consuming.members, self.require_consent))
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
                statistics,
                backlog,
                consuming.cursors,
            )
        )
        add(OffsetAdmin(config, state, admission, queues, subscriptions, self.starts, reach, consuming.resets))
        add(
            ClientAdmin(
                config,
                store,
                replicator,
                clients,
                clock,
                access,
                self.extensions.screen,
                reach,
                consuming.members.consumer_ids,
            )
        )
        add(History(config, state, store, admission, replicator, access, queues, peers))
        add(QueryProcessor(state, store, replicator, access, self.extensions.screen))
        add(Inspection(config, state, store, replicator, clients, statistics))
        add(BrokerAdmin(parts, LiveConfig(config, state, store, admission, replicator), admission, peers))
        add(CleanupAdmin(store))
        add(ReplicationAdmin(config, replicator, self.store, self.hosting, self.relayed))
        add(MasterSlaveAdmin(config, state, replicator, self.store))
        add(InSyncRecorder(state, admission, replicator))

    def _routes(self, producing: _Producing, consuming: _Consuming, plain: PlainSends) -> dict[int, RequestRoute]:
        """Return the declared routes, plus the batch paths for sends, acknowledgements and transaction ends."""
        routes = make_routes(self._components, self.pools, self.access, self.config.admin_allow)
        routes[RequestCode.SEND_MESSAGE_V2] = replace(routes[RequestCode.SEND_MESSAGE_V2], take=plain.take)
        routes[RequestCode.ACK_MESSAGE] = replace(routes[RequestCode.ACK_MESSAGE], take=consuming.acks.take)
        ends = routes[RequestCode.END_TRANSACTION]
        routes[RequestCode.END_TRANSACTION] = replace(ends, at_once=producing.transactions.end_at_once)
        return routes

    def _connect(
        self,
        dispatcher: Dispatcher,
        parts: Parts,
        leftovers: Leftovers,
        grpc: GrpcClients,
        pop_waits: PopWaits,
    ) -> Wired:
        """Subscribe every declared hook to its event."""
        state, store = self.state, self.store
        components = self._components
        state.on_topic_removed.append(store.queues.drop_topic)
        state.on_touched += hooks.on_stored.methods(components)
        state.on_topics += hooks.on_topics_changed.methods(components)
        state.on_accounts += hooks.on_accounts_changed.methods(components)
        self.queues.on_changed += hooks.on_queues_changed.methods(components)
        store.waiting += hooks.retains_log.methods(components)
        on_close = hooks.on_connection_closed.methods(components)
        open_calls(
            grpc,
            self.config,
            state,
            self.clients,
            self.clock,
            self.access,
            self.replicator.proposals,
            self.counters,
            self.queues,
            dispatcher.serve,
            pop_waits,
            self.renewal,
            self.relayed,
            self.address,
            on_close,
        )
        services: list[Callable[..., Awaitable[None]]] = [
            partial(scan_ahead, store, self.access),
            *(partial(outlive_terms, task) for task in hooks.background_task.methods(components)),
            grpc.run,
            partial(self.renewal.run, grpc),
        ]
        return Wired(dispatcher, parts, leftovers, services, hooks.before_serving.methods(components), on_close)


@dataclass(frozen=True, slots=True)
class _Producing:
    """The features for producers that other features use."""

    pipeline: Pipeline
    resends: Resends
    sends: SendProcessor
    timers: TimerService
    schedules: CronSchedules
    delay_levels: DelayLevels
    transactions: TransactionProcessor


@dataclass(frozen=True, slots=True)
class _Consuming:
    """The features for consumers that other features use."""

    jobs: JobRequests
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
