"""Constructs the features for consumers, from the lowest layer up."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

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
from broker.consuming.members.clients import ClientProcessor
from broker.consuming.members.groups import INHERIT_S, Departures, GroupMembers, Leases
from broker.consuming.members.other_filters import OtherFilters
from broker.consuming.members.prefetch_notices import PrefetchNotices
from broker.consuming.pop.acks import AckProcessor
from broker.consuming.pop.handles import Handles
from broker.consuming.pop.keys import KeyOrder
from broker.consuming.pop.peek import PopQueries
from broker.consuming.pop.requests import PopProcessor
from broker.consuming.pop.selector import PopSelector
from broker.consuming.pop.server import PopServer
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
from broker.context import Context
from broker.deferred.delay_routing import DelayRouter
from broker.deferred.wiring import copier
from broker.producing.route_notices import RouteNotices
from broker.server.name_servers import NameServers
from trimq.message.names import is_retry
from trimq.remoting.server import ReplyTo
from trimq.wire.command import Command

__all__ = ["Consuming", "Subscribing"]


class Subscribing:
    """The subscriptions. They come first, because the directory copies them."""

    def __init__(self, context: Context) -> None:
        self.ends = context.add(SurvivingEnds(context.admission, context.store))
        self.registry = context.add(
            SubscriptionRegistry(context.config, context.admission, context.queues, context.access, self.ends)
        )
        self.starts = Starts(self.registry, self.ends)


class Consuming:
    """Its public attributes are the features that other packages use."""

    def __init__(
        self,
        context: Context,
        subscribing: Subscribing,
        name_servers: NameServers,
        delays: DelayRouter,
        require_consent: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self._context = context
        self.subscriptions, self.starts = subscribing.registry, subscribing.starts
        self.cursors = context.add(Cursors(context.admission, context.queues, self.subscriptions.latest_mode))
        self._members(name_servers)
        self._position(subscribing.ends)
        self._backlog()
        self._jobs()
        self._push()
        self._pop(require_consent)
        self._retries(delays)

    def before_forwarding(self, command: Command, reply: ReplyTo) -> Command:
        """Return the request to forward. Only this replica sees its connection."""
        self._takeovers.forwarding(command, reply)
        return self.commits.mark_sender(command, reply)

    def _members(self, name_servers: NameServers) -> None:
        context, subscriptions, add = self._context, self.subscriptions, self._context.add
        config, state, admission, replicator = context.config, context.state, context.admission, context.replicator
        clients, access = context.clients, context.access
        departures = Departures(replicator.forwarder, trio.current_time, INHERIT_S)
        self.members = members = add(GroupMembers(config, state, admission, replicator, clients, departures))
        admission.leader_term.on_flush.append(members.log_sets)
        self._other_filters = add(OtherFilters(admission, clients, members))
        notices = PrefetchNotices(state, clients, subscriptions)
        state.on_group_put.append(notices.group_put)
        state.on_topics.append(notices.topics_changed)
        state.on_reset.append(notices.reset)
        self.cursors.on_recalled.append(notices.recall)
        routes = add(RouteNotices(state))
        add(
            ClientProcessor(
                config,
                state,
                context.store,
                admission,
                replicator,
                clients,
                access,
                subscriptions,
                members,
                notices,
                name_servers,
                routes,
            )
        )
        add(AssignmentProcessor(state, admission, access, subscriptions, members, name_servers))
        self.leases = add(Leases(admission, members))

    def _position(self, ends: SurvivingEnds) -> None:
        context, subscriptions, cursors, add = self._context, self.subscriptions, self.cursors, self._context.add
        admission, replicator, queues = context.admission, context.replicator, context.queues
        self._epochs = Epochs(admission, replicator, context.store, ends)
        self.lost_tail = add(LostTail(admission, replicator, queues, subscriptions, self.starts, cursors, ends))
        add(RedriveMarks(admission, queues))
        add(PositionImports(admission, queues, cursors))
        member_ids = self.members.consumer_ids
        self.resets = OffsetResets(
            context.config,
            admission,
            context.clients,
            queues,
            subscriptions,
            cursors,
            context.reach,
            member_ids,
            queues.notify,
        )

    def _backlog(self) -> None:
        context, subscriptions, cursors = self._context, self.subscriptions, self.cursors
        state, store = context.state, context.store
        retries = DelayedMessages(state, store, is_retry)
        self.backlog = Backlog(state, store.queues, context.queues, subscriptions, self.starts, retries, cursors)
        self.unfinished = Unfinished(state, store, subscriptions, self.backlog, cursors)
        context.add(Keeping(state, store, context.admission, context.replicator, self.unfinished))

    def _jobs(self) -> None:
        context, cursors = self._context, self.cursors
        self._notes, self._workers = Notes(context.store, context.admission, cursors), context.add(Workers(cursors))
        self.jobs = context.add(
            JobRequests(
                context.config,
                context.store,
                context.admission,
                context.replicator,
                context.clock,
                context.access,
                context.peers,
                context.queues,
                cursors,
                self.subscriptions,
                self.backlog,
                self.members,
                context.statistics,
                self._notes,
                self._workers,
                context.screen,
            )
        )

    def _push(self) -> None:
        context, subscriptions, cursors, add = self._context, self.subscriptions, self.cursors, self._context.add
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, clients, queues, counters = context.replicator, context.clients, context.queues, context.counters
        members, pools, epochs = self.members, context.pools, self._epochs
        self.commits = commits = add(
            OffsetCommits(store, admission, clients, counters, queues, subscriptions, self.lost_tail)
        )
        pending = add(PendingCollector(admission, replicator, replicator.forwarder, self.lost_tail.check))
        self.leaderless = leaderless = add(
            Leaderless(state, admission, replicator, replicator.forwarder, members.consumer_ids)
        )
        leaderless.unpack(store.log.marks.values.pending)
        store.pending = leaderless.pack

        self.holds = add(HoldTable(total_max=config.held_pulls_max))
        redirect = Redirect(config, state, replicator, context.env.memory_bytes)
        self._takeovers = takeovers = add(Takeovers(admission, clients, cursors, self.starts, commits))
        self.pulls = add(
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
                self.holds,
                pools.disk,
                pools.remote,
                redirect,
                epochs,
                self._other_filters,
                takeovers,
            )
        )
        add(LongPolling(self.holds, self.pulls.resume))
        self.queue_holds = add(
            QueueHolds(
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
        )
        self.requests = add(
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
                self.leases,
                pending,
                leaderless,
                cursors,
                takeovers,
            )
        )

    def _pop(self, require_consent: Callable[[str, str], Awaitable[None]]) -> None:
        context, subscriptions, cursors, add = self._context, self.subscriptions, self.cursors, self._context.add
        config, admission, queues, counters = context.config, context.admission, context.queues, context.counters
        self._handles = Handles(admission, queues, cursors)
        pops = add(PopServer(config, admission, context.clock, counters, context.pools, cursors, self._workers))
        waking, keys = add(pops.waking), add(KeyOrder(cursors, queues))
        selector = add(
            PopSelector(
                config,
                admission,
                context.clients,
                self.members,
                self._other_filters,
                counters,
                queues,
                subscriptions,
                self.starts,
                cursors,
                keys,
                waking.full,
            )
        )
        add(
            PopProcessor(
                config,
                admission,
                queues,
                subscriptions,
                cursors,
                selector,
                pops,
                self._other_filters,
                context.pools.disk,
            )
        )
        self.acks = add(AckProcessor(cursors, self._handles, counters, self._notes, self._workers))
        self.pop_waits = add(pops.waits)
        add(PopQueries(config, admission, cursors, selector, self.pop_waits))
        self.lite_requests = add(
            LiteProcessor(
                config,
                context.state,
                admission,
                context.replicator,
                context.clock,
                queues,
                subscriptions,
                cursors,
                pops,
                context.peers,
                require_consent,
            )
        )

    def _retries(self, delays: DelayRouter) -> None:
        context, subscriptions, cursors, add = self._context, self.subscriptions, self.cursors, self._context.add
        state, store, admission, replicator = context.state, context.store, context.admission, context.replicator
        clock, counters, queues = context.clock, context.counters, context.queues
        copies = copier(context, "pop retry")
        add(LeaseExpiry(store, admission, replicator, clock, counters, queues, subscriptions, cursors, copies))
        add(DeletedRetries(state, context.access, queues, cursors))
        copies = copier(context, "pop retry")
        add(
            StrandedRetries(
                state, store, admission, replicator, context.clients, clock, queues, subscriptions, cursors, copies
            )
        )
        self.send_back = add(
            SendBackProcessor(
                context.config,
                store,
                admission,
                replicator,
                clock,
                counters,
                context.access,
                queues,
                cursors,
                self._handles,
                context.statistics,
                context.rng("send-back"),
                delays,
                self._epochs,
            )
        )
