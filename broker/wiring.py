"""Construction of a replica's features. `broker.replica` opens and closes them.

A feature receives the parts and features that it uses as arguments. It declares its own routes, tasks and hooks
(`broker.hooks`). Each package constructs its features in its own `wiring` module, so this one only calls those in
order, and connects what the features declare.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio

from broker import hooks
from broker.admin.audit import Auditor
from broker.admin.broker import Parts
from broker.admin.leftovers import Leftovers
from broker.admin.replication import Hosting
from broker.admin.wiring import Administration
from broker.cluster.registration import Registration
from broker.config import BrokerConfig
from broker.consuming.members.relayed import RelayedDeliveries
from broker.consuming.wiring import Consuming, Subscribing
from broker.context import Context
from broker.deferred.wiring import Producing
from broker.directory.wiring import Cluster
from broker.env import Env
from broker.extensions import Extensions
from broker.grpc.relay import GrpcRelay
from broker.grpc.renewal import Renewal
from broker.grpc.service import open_calls
from broker.grpc.spreading import LiteSpreading
from broker.log.admission import Admission
from broker.logical.wiring import Logical
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access, scan_ahead
from broker.server.dispatcher import Dispatcher
from broker.server.leader_tasks import LeaderTasks, outlive_terms
from broker.server.metrics import Counters
from broker.server.routes import make_routes
from broker.store.fs import FileSystem
from broker.store.message_store import MessageStore
from broker.topics.owners import Owners
from broker.topics.queue import QueueContext
from broker.topics.resolver import Queues
from trimq.grpc.calls import GrpcClients
from trimq.remoting.client import RemotingClient
from trimq.remoting.tls import ServerTls
from trimq.wire.codes import RequestCode

__all__ = ["Service", "Wired", "Wiring"]

Service = Callable[..., Awaitable[None]]
"""A task that runs until cancelled, and calls `task_status.started` when it is ready."""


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

    def build(self, grpc: GrpcClients) -> Wired:
        counters = Counters()
        extensions = Extensions(self.config, counters)
        context = self._context(counters, extensions)
        subscribing = Subscribing(context)
        cluster = Cluster(context, self.registration, subscribing.registry, self.hosting.hosted if self.hosting else [])
        producing = Producing(context, extensions.before_store)
        cluster.add_idempotency(context, producing)
        consuming = Consuming(context, subscribing, self.registration, producing.router, cluster.require_consent)
        producing.schedules.make_way = consuming.jobs.changes.make_way
        renewal = Renewal(context.clients)
        relayed = RelayedDeliveries(renewal.in_flight)

        admin = Administration(context, cluster, producing, consuming)
        parts = admin.add_monitoring(self.fs, self.tls, self.connections)
        admin.add_accounts()
        admin.add_topics()
        admin.add_groups()
        leftovers = admin.add_broker(parts, self.hosting, relayed)

        dispatcher = self._dispatcher(context, producing, consuming, Logical(context, cluster, producing, consuming))
        context.add(LeaderTasks(self.replicator, self.admission.leader_term, counters, context.components))
        context.add(self.registration)
        self._subscribe_hooks(context)
        on_close = hooks.on_connection_closed.methods(context.components)
        open_calls(
            grpc,
            self.config,
            self.state,
            context.clients,
            context.clock,
            context.access,
            self.replicator.proposals,
            counters,
            context.queues,
            dispatcher.serve,
            consuming.pop_waits,
            renewal,
            relayed,
            self.address,
            on_close,
        )
        services: list[Service] = [
            partial(scan_ahead, self.store, context.access),
            *(partial(outlive_terms, task) for task in hooks.background_task.methods(context.components)),
            grpc.run,
            partial(renewal.run, grpc),
        ]
        return Wired(dispatcher, parts, leftovers, services, hooks.before_serving.methods(context.components), on_close)

    def _context(self, counters: Counters, extensions: Extensions) -> Context:
        config, state, store, admission, replicator = (
            self.config,
            self.state,
            self.store,
            self.admission,
            self.replicator,
        )
        access = Access(
            state.accounts.by_name,
            cluster=config.cluster_name,
            required=config.accounts_required,
            trace_topic=config.trace_topic_name,
            before_login=extensions.login,
            tables=state.tables,
        )
        access.has_leader = lambda: bool(replicator.leader.leader_id)
        access.on_refused_send = counters.refused
        state.on_accounts += access.changed, access.throttle.accounts_changed
        state.on_groups.append(access.changed)
        store.accounts = access.has_accounts
        clock, screen = self.env.clock, extensions.screen
        of_queues = QueueContext(config.broker_name, state, store, admission, replicator, clock, counters, screen)
        owners = Owners(
            of_queues, self.registration.request, self.client.invoke, lambda: access.on and not config.inner_account
        )
        return Context(
            config=config,
            env=self.env,
            state=state,
            store=store,
            admission=admission,
            replicator=replicator,
            address=self.address,
            client=self.client,
            counters=counters,
            access=access,
            queues=Queues(of_queues, owners),
            screen=screen,
        )

    def _dispatcher(self, context: Context, producing: Producing, consuming: Consuming, logical: Logical) -> Dispatcher:
        """Dispatch the declared routes, and the batch paths for sends, acknowledgements and transaction ends."""
        config, replicator, access = self.config, self.replicator, context.access
        context.add(LiteSpreading(config, self.state, context.queues))
        grpc_relay = context.add(GrpcRelay(config, self.state, access, context.queues))
        routes = make_routes(context.components, context.pools, access, config.admin_allow)
        routes[RequestCode.SEND_MESSAGE_V2] = replace(routes[RequestCode.SEND_MESSAGE_V2], take=producing.plain.take)
        routes[RequestCode.ACK_MESSAGE] = replace(routes[RequestCode.ACK_MESSAGE], take=consuming.acks.take)
        ends = routes[RequestCode.END_TRANSACTION]
        routes[RequestCode.END_TRANSACTION] = replace(ends, at_once=producing.transactions.end_at_once)
        audited = Auditor(config.node_id, self.admission, replicator, access).wrap(routes)
        dispatcher = Dispatcher(
            replicator,
            replicator.forwarder,
            logical.routes.around(audited),
            consuming.leaderless,
            context.calls.responded,
            context.counters,
            access,
            logical.forward,
            producing.plain,
            consuming.before_forwarding,
        )
        logical.sends.start_task, grpc_relay.serve = dispatcher.start_task, dispatcher.serve
        return context.add(dispatcher)

    def _subscribe_hooks(self, context: Context) -> None:
        state, store, components = self.state, self.store, context.components
        state.on_topic_removed.append(store.queues.drop_topic)
        state.on_touched += hooks.on_stored.methods(components)
        state.on_topics += hooks.on_topics_changed.methods(components)
        state.on_accounts += hooks.on_accounts_changed.methods(components)
        context.queues.on_changed += hooks.on_queues_changed.methods(components)
        store.waiting += hooks.retains_log.methods(components)
