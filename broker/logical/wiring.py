"""Constructs the features of logical queues."""

from __future__ import annotations

from broker.consuming.wiring import Consuming
from broker.context import Context
from broker.deferred.wiring import Producing, copier
from broker.directory.wiring import Cluster
from broker.logical.chain_items import ChainItems
from broker.logical.forwarding import QueueForwarder
from broker.logical.message_groups import MessageGroups
from broker.logical.moves import Moves
from broker.logical.ownership import OwnershipCheck
from broker.logical.routes import LogicalRoutes
from broker.logical.sends import LogicalSends
from broker.logical.transit import TransitForwarder

__all__ = ["Logical"]


class Logical:
    """Its attributes are the features that the dispatcher uses."""

    def __init__(self, context: Context, cluster: Cluster, producing: Producing, consuming: Consuming) -> None:
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, clients, clock, access = context.replicator, context.clients, context.clock, context.access
        queues, owners, peers, add = context.queues, context.queues.owners, context.peers, context.add
        moves = add(
            Moves(
                config,
                state,
                store,
                admission,
                replicator,
                clients,
                clock,
                queues,
                owners,
                consuming.backlog,
                consuming.leases,
                consuming.cursors,
                peers,
                cluster.registration,
            )
        )
        name, copied, others = config.broker_name, context.env.copied_groups, cluster.others
        add(OwnershipCheck(name, copied, admission, replicator, peers, others, owners, moves, consuming.lost_tail))
        copies = copier(context, "transit to a logical queue")
        transit = add(TransitForwarder(config, state, store, admission, queues, peers, copies))
        self.sends = add(LogicalSends(config, admission, replicator, clock, queues, producing.sends, transit, access))
        self.routes = LogicalRoutes(
            config,
            state,
            admission,
            replicator,
            clients,
            access,
            queues,
            peers,
            self.sends,
            add(MessageGroups(config, state, admission, replicator, queues, peers, consuming.backlog)),
            ChainItems(config, replicator, queues, consuming.pulls),
            consuming.requests,
            consuming.queue_holds,
            consuming.send_back,
            producing.transactions,
        )
        self.forward = QueueForwarder(name, state, replicator, owners).forward
