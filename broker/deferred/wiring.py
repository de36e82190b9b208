"""Constructs the features for producers: sends, and the messages that they defer."""

from __future__ import annotations

from broker.context import Context
from broker.deferred.cron_schedules import CronSchedules
from broker.deferred.delay import DelayLevels
from broker.deferred.delay_routing import DelayRouter, Wheel
from broker.deferred.quarantine import Copier
from broker.deferred.timer import TimerProcessor, TimerService
from broker.deferred.transactions import Deferral, TransactionChecks, TransactionProcessor
from broker.log.plain_sends import PlainSends
from broker.producing.pipeline import BeforeStore, Pipeline
from broker.producing.reply import ReplyProcessor
from broker.producing.resends import Resends
from broker.producing.send import AtomicProcessor, SendProcessor
from broker.topics.compaction import Compaction

__all__ = ["Producing", "copier"]


def copier(context: Context, task: str) -> Copier:
    return Copier(context.config, context.admission, context.clock, context.counters, task)


class Producing:
    """Its attributes are the features that other packages use."""

    def __init__(self, context: Context, before_store: BeforeStore | None) -> None:
        config, state, store, admission = context.config, context.state, context.store, context.admission
        replicator, clock, counters, access = context.replicator, context.clock, context.counters, context.access
        clients, reach, add = context.clients, context.reach, context.add
        base = state, store, admission, replicator, clock, counters

        wheel = Wheel(config.timer_roll_s * 1000)
        self.router = DelayRouter(config, admission, clock, wheel)
        defer, spend = Deferral(config, state, admission, self.router).defer, add(Compaction(*base)).spend
        self.pipeline = pipeline = Pipeline(
            config, admission, store, before_store=before_store, defer=defer, spend_credit=spend
        )
        self.timers = add(TimerService(*base, wheel, copier(context, "timer delivery")))
        recalls = add(TimerProcessor(config, *base, access, self.timers))
        self.resends = add(Resends(state, store))
        add(AtomicProcessor(admission, counters, pipeline, self.resends))
        copies = copier(context, "schedules")
        self.schedules = add(
            CronSchedules(
                config, state, admission, replicator, clock, counters, access, pipeline, context.peers, copies
            )
        )
        self.schedules.is_disabled = bool(
            context.env.copied_groups
        )  # a backup has no messages that the store never had
        add(ReplyProcessor(config, admission, clock, counters, pipeline, reach, lambda: context.address))
        self.sends = add(SendProcessor(admission, counters, clients, pipeline, recalls.cancel_by_send))
        self.delay_levels = add(DelayLevels(config, *base, copier(context, "delayed delivery")))
        checks = add(TransactionChecks(config, state, store, admission, replicator, clients, clock, counters, reach))
        self.transactions = add(TransactionProcessor(config, *base, access, self.router, checks))
        self.plain = PlainSends(
            admission.sends,
            config,
            pipeline.idle,
            pipeline.over_quota,
            pipeline.checks_keys,
            pipeline.defer_all,
            counters.took,
        )
