"""What each event may change, and by how much. An event that is not named here must go unnoticed.

Each excuse quotes the manual. Do not add or widen one to make a run pass: fix the fault.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

from tests.twins import events
from tests.twins.case import KEYS, KEYS_MOVE_AFTER_S, ROUTES_SETTLE_S, WORK, Case
from tests.twins.journal import Job, Occurrence, Run
from tests.twins.program import ATTEMPTS
from tests.twins.waiting_time import waited_s
from trimq.app import SETUP_RETRY_S

SLACK_S = 30.0
"""How much longer a job may wait than in the calm twin, beyond the length of the events that it meets."""
PUSH_COMMIT_S = 5.1
SYNCS_OF_A_COMMIT = 2
"""An acknowledgement is sent when the batch before it is confirmed, which may wait for another sync first."""
LEASE_S = 60.0
"""The default of `invisible`, and the lifetime of an ordered consumer's lock."""


@dataclass(frozen=True)
class Excuse:
    name: str
    fields: tuple[str, ...]
    page: str
    quote: str
    applies: Callable[[Case], object]


EXCUSES: list[Excuse] = []


def excuse(fields: tuple[str, ...], page: str, quote: str) -> Callable[[Callable[[Case], object]], None]:
    return lambda applies: EXCUSES.append(Excuse(applies.__name__.replace("_", " "), fields, page, quote, applies))


def excuse_for(case: Case) -> str | None:
    return next((each.name for each in EXCUSES if case.field in each.fields and each.applies(case)), None)


# Older feature levels


@excuse(("no result",), "tasks.md", "Below feature level 8, the wait for such a job goes on")
def old_brokers_cannot_tell_that_a_job_is_gone(case: Case) -> bool:
    level = case.program.layout.level
    removals = [events.DeleteTopic] if level >= 7 else [events.DeleteTopic, events.ExpireLog]
    return level < 8 and not case.job.finished and bool(case.met(*removals))


# Time


def allowed_wait_s(case: Case, until: float) -> float:
    """Each event adds its length. A failure adds a lease if it can have taken a pop's response or a lock's holder."""
    job, allowed_s = case.job, SLACK_S
    due = job.created + job.delay_s
    for occurrence in case.happened(events.Event):
        allowed_s += max(0, min(occurrence.end, until) - max(occurrence.start, job.created))
        if isinstance(occurrence.step, events.BackUpAndRestore) and occurrence.overlaps(job.created, until):
            allowed_s += job.delay_s * job.has_delay_level  # the level starts again
        is_failure = isinstance(occurrence.step, events.BrokerEvent | events.StallWorker | events.ResetConnections)
        is_failure &= not isinstance(occurrence.step, events.AddReplicaGroup | events.TransferLeader)
        if is_failure and occurrence.overlaps(due - LEASE_S * job.service.is_ordered, until):
            allowed_s += LEASE_S
    return allowed_s + LEASE_S * sum(due - LEASE_S <= at <= until for _, at in case.journal.kills)


def waited_too_long_s(case: Case) -> float:
    calm_s, disturbed_s = case.values()
    return disturbed_s - calm_s - allowed_wait_s(case, case.difference.entry.end)


@excuse(("waited",), "tasks.md", "the seconds until a job runs again if its worker has died, or a failover kept it")
def length_of_the_events(case: Case) -> bool:
    return waited_too_long_s(case) <= 0


def _crashes_of_a_suspect(case: Case) -> int:
    return 2 if case.program.layout.level >= 8 else 1


@excuse(("waited",), "retries.md", "The suspects of a process run one at a time")
def suspects_take_turns(case: Case) -> bool:
    """A job waits for the other suspects if it is one, and otherwise for those that are in their last attempt."""
    entry = case.difference.entry
    crashes = [at for _, at in case.journal.kills] + [each.start for each in case.happened(events.StallWorker)]
    crashes += [each.start for each in case.happened(events.Outage) if each.step.seconds >= LEASE_S / 3]

    def is_suspect(job: Job, at: float) -> bool:
        return sum(job.created + job.delay_s <= crash < at for crash in crashes) >= _crashes_of_a_suspect(case)

    runs = [run for run in case.journal.runs if run.job is not case.job and run.overlaps(entry.start, entry.end)]
    turns = [run for run in runs if is_suspect(run.job, run.start)]
    if not is_suspect(case.job, entry.end):
        turns = [run for run in turns if run.attempt == ATTEMPTS]
    lasts = [run for run in turns if run.attempt == ATTEMPTS]
    drained = [run for run in runs if any(abs(last.start - run.end) < 1 for last in lasts)]
    return waited_too_long_s(case) <= sum(run.end - run.start for run in (*turns, *drained))


@excuse(("slow stop",), "consuming.md", "retry a message's outcome until five minutes after")
def stop_in_an_outage(case: Case) -> bool:
    stalls = [each for each in case.met(events.StallWorker) if case.subject in each.hosts]
    return any(case.difference.entry.end <= each.end + SLACK_S for each in case.outages() + stalls)


# Calls that fail


@excuse(("failed send",), "guarantees.md", "While a replica group is down, sends with its keys wait")
def send_in_a_long_outage(case: Case) -> bool:
    """One without a key goes to a replica group that is up, unless it was on its way."""
    job = case.job
    down = {group for outage in case.long_outages() for group in outage.groups}
    if not down or case.is_refusal:
        return False
    if len(down) >= case.program.layout.groups or job.service.topic == "in one group" or job.is_idempotent:
        return True
    if job.key is None:
        return case.difference.entry.value == "SendUnknown"
    queues = [other.queue for other in case.journal.jobs_of(job.topic) if other.key == job.key and other.queue]
    is_hidden = not queues or job.service.topic == "logical" or case.long_outages(KEYS_MOVE_AFTER_S)
    return bool(is_hidden or any(queue.group in down for queue in queues))


@excuse(("failed call", "failed start"), "admin.md", "raises `NoRoute` while a replica group that it needs is down")
def call_in_a_long_outage(case: Case) -> object:
    return not case.is_refusal and case.long_outages()


@excuse(("failed send", "failed call"), "replication.md", "If too few are in sync, it stores the message and responds")
def master_without_its_slave(case: Case) -> object:
    is_a_send = case.field == "failed send" or case.subject.startswith(("send", "request", "recall", "redrive"))
    return case.program.layout.replication == "sync" and is_a_send and not case.is_refusal and case.outages()


@excuse(("failed call",), "logical-queues.md", "the command is interrupted, or a leader dies")
def move_is_interrupted(case: Case) -> object:
    return case.subject.startswith("move") and case.met(events.BrokerEvent, events.ResetConnections)


@excuse(("failed start", "failed call"), "upgrade.md", "The level rises only if every replica has announced support")
def first_use_of_a_feature_below_level_7(case: Case) -> object:
    needs_a_level = any(f"a version without {feature}" in case.detail for feature in ("cron schedules", "compaction"))
    return needs_a_level and case.program.layout.level < 7


# Jobs that run again


@dataclass(frozen=True)
class Interruption:
    """A time in which a worker, or every worker, could not confirm its work in these replica groups, or in all."""

    start: float
    end: float
    host: str | None = None
    groups: tuple[str, ...] = ()

    def hits(self, run: Run) -> bool:
        is_its_group = not self.groups or run.group in self.groups or run.job.service.topic == "logical"
        return self.host in (None, run.host) and is_its_group and run.overlaps(self.start, self.end)


def _interruptions(case: Case, *, pops: bool) -> Iterator[Interruption]:
    commit_s = 0.1 if pops else PUSH_COMMIT_S
    disconnected_s = LEASE_S / 3 if pops else 2
    stalls = case.happened(events.StallWorker)
    obstacles = [*case.happened(events.BrokerEvent), *stalls]
    for host, at in case.journal.kills:
        since = min([at, *(each.start for each in obstacles if each.overlaps(at - commit_s, at))])
        sync_s = max((each.step.sync_s for each in case.happened(events.SlowDisks) if each.overlaps(at, at)), default=0)
        yield Interruption(since - commit_s - SYNCS_OF_A_COMMIT * sync_s, at, host)
    for host, stop in case.journal.stops:
        for each in obstacles:
            if each.start + 3 <= stop.end <= each.end:
                yield Interruption(each.start - commit_s, stop.end, host)
    for each in stalls:
        if each.hosts and each.step.seconds >= disconnected_s:
            yield Interruption(each.start - commit_s, each.end + 1, each.hosts[0])
    for each in case.happened(events.Outage):
        if each.step.seconds >= disconnected_s and (pops or each.step.how == "partition"):
            yield Interruption(each.start - commit_s, each.end, groups=tuple(each.groups))


def runs_in_doubt(case: Case) -> list[Run]:
    """Return the job's runs whose outcome may not have reached the broker."""
    return [run for run in case.job.runs if any(each.hits(run) for each in _interruptions(case, pops=run.is_popped))]


@excuse(WORK, "guarantees.md", "If the consumer crashes in between, the message is redelivered")
def run_in_doubt(case: Case) -> bool:
    """Each such run may be repeated. If it was pushed and had failed, its retry may stand too."""
    doubts = runs_in_doubt(case)
    calm, disturbed = case.values()
    if case.field == "finished":
        return 0 < calm <= disturbed <= calm + len(doubts)
    if set(calm) != set(disturbed) or Counter(calm) - Counter(disturbed):
        return False
    if case.field == "attempts":
        return len(disturbed) - len(calm) <= sum(1 if run.is_popped else ATTEMPTS - run.attempt + 1 for run in doubts)
    return len(disturbed) - len(calm) <= sum(not run.is_popped or case.field == "output" for run in doubts)


@excuse(WORK, "guarantees.md", "without holds: with broadcast, RocketMQ's clients or brokers")
def hand_over_without_a_master(case: Case) -> bool:
    """A push worker that starts while the master is down reads at the slave, without the hold."""
    is_pair = case.program.layout.replication == "sync"
    restarts = case.happened(events.RollingRestart, events.Promote) if is_pair else []
    repeats = [
        later
        for run, later in pairwise(case.job.runs)
        if not run.is_popped and run.host != later.host and later.start - run.end <= PUSH_COMMIT_S
        if any(each.overlaps(later.start, later.start) for each in restarts)
    ]
    calm, disturbed = case.values()
    if case.field == "finished":
        return 0 < calm < disturbed <= calm + len(repeats)
    return set(calm) == set(disturbed) and 0 < len(disturbed) - len(calm) <= len(repeats)


@excuse(WORK, "backup.md", "Lite consumers, and all on Apache's brokers, get again what they finished")
def restore_repeats_a_lite_topics_job(case: Case) -> bool:
    restores = [each for each in case.happened(events.BackUpAndRestore) if case.job.created < each.end]
    if case.job.service.mode != "lite" or not restores:
        return False
    earlier = [job for job in case.journal.jobs_of(case.job.topic) if job.queue == case.job.queue]
    earlier = [job for job in earlier if job is not case.job and job.stored <= case.job.stored]
    if not any(job.created < each.end <= job.settled + 1 for each in restores for job in earlier):
        return False
    calm, disturbed = case.values()
    if case.field == "finished":
        return 0 < calm < disturbed <= calm + len(restores)
    return set(calm) == set(disturbed) and not Counter(calm) - Counter(disturbed)


@excuse(WORK, "retries.md", "A harmless suspect can lose an attempt")
def suspect_is_interrupted_again(case: Case) -> bool:
    """That takes an attempt. A last attempt runs alone, so no other job's crash can take it."""
    job, doubts = case.job, runs_in_doubt(case)
    ends = [each.end for each in _interruptions(case, pops=True) if each.end >= job.created]
    again = [run for run in doubts if sum(end < run.start for end in ends) >= _crashes_of_a_suspect(case)]
    if not again:
        return False
    calm, disturbed = case.values()
    if case.field == "attempts":
        return len(disturbed) - len(calm) <= len(doubts)
    deadly = [run for other in case.journal.jobs.values() if other.is_intruder for run in other.runs]
    last = [run for run in again if run.attempt == ATTEMPTS]
    return any(all(other.end != run.end for other in deadly) for run in last)


@excuse(WORK, "retries.md", "below [feature level](upgrade.md#feature-levels) 7, every timeout uses an attempt")
def timeout_below_level_7(case: Case) -> bool:
    """Each failure that the job meets may take one attempt, which may be its last."""
    failures = len(case.met(events.BrokerEvent, events.StallWorker))
    failures += len(case.met(events.KillWorker, within_s=LEASE_S))  # its poll outlasts a worker that loses power
    if case.program.layout.level >= 7 or not failures or "push" in case.job.service.mode:
        return False
    calm, disturbed = case.values()
    if case.field == "attempts":
        return abs(len(disturbed) - len(calm)) <= failures
    return max((run.attempt for run in case.job.runs), default=0) + failures >= ATTEMPTS


@excuse(("repeated occurrence",), "guarantees.md", "before the acknowledgement is committed")
def occurrence_in_doubt(case: Case) -> bool:
    ran_at = case.difference.entry.start
    return any(each.start <= ran_at <= each.end for each in _interruptions(case, pops=True))


@excuse(("missed occurrence",), "sending.md", "all from the last minute are sent, and only the newest of the older")
def outage_of_over_a_minute(case: Case) -> object:
    return case.long_outages(60)


@excuse(("missed occurrence",), "tasks.md", "A worker that starts during an outage decides afterwards")
def schedule_is_declared_in_an_outage(case: Case) -> bool:
    declared = max(period.start for period in case.journal.cron_periods if period.start <= case.difference.entry.start)
    return any(outage.start <= declared for outage in case.outages(within_s=SETUP_RETRY_S))


@excuse(("missed occurrence",), "backup.md", "Occurrences since the backup are skipped")
def occurrence_during_a_restore(case: Case) -> object:
    return case.met(events.BackUpAndRestore)


# Messages that are removed


def _was_unfinished(case: Case, removal: Occurrence) -> bool:
    """Return whether the job had a reason to be unfinished at the removal, or was to run again later."""
    job = case.job
    if job.created > removal.end:
        return False
    if job.has_last_run:
        return job.round > 0 or job.settled > removal.start - 1
    return waited_s(case.journal, job, removal.start) <= allowed_wait_s(case, removal.start)


def _less_has_happened(case: Case) -> bool:
    if case.field == "lost":
        return True
    calm, disturbed = case.values()
    if case.field == "finished":
        return disturbed <= calm
    if case.field == "dead letters":  # one without its topic cannot be redriven
        calm, disturbed = ([letter[:2] for letter in letters] for letters in (calm, disturbed))
    if case.field == "stored result" and case.job.round:
        return True
    return not Counter(disturbed) - Counter(calm)


@excuse((*WORK, "lost"), "retention.md", "whether or not they were consumed")
def expired(case: Case) -> bool:
    job = case.job
    has_lost_its_topic = any(job.settled < each.end for each in case.happened(events.DeleteTopic))
    is_kept = job.service.is_task and case.program.layout.level >= 7 and not has_lost_its_topic
    is_reset_when_done = job.round and any(run.outcome == "finished" for run in job.first_round)
    is_closed_letter = case.field == "dead letters" and job.is_repaired and job.has_last_run
    if is_kept and case.field != "stored result" and not (is_reset_when_done or is_closed_letter):
        return False
    is_about_what_it_left = job.has_last_run and case.field in ("stored result", "dead letters", "lost")
    expiries = [each for each in case.happened(events.ExpireLog) if job.created + each.step.RETENTION_S <= each.end]
    return any(is_about_what_it_left or _was_unfinished(case, each) for each in expiries) and _less_has_happened(case)


@excuse((*WORK, "lost"), "subscriptions.md", "It is deleted with its topic")
def deleted_with_its_topic(case: Case) -> bool:
    return any(_was_unfinished(case, each) for each in case.happened(events.DeleteTopic)) and _less_has_happened(case)


@excuse(("untrue",), "operations.md", "a stopped consumer group has no lag in a new topic of that name")
def subscription_ended_with_its_topic(case: Case) -> bool:
    entry, program = case.difference.entry, case.program
    is_task = any(each.is_task and program.topic(n) == entry.topic for n, each in enumerate(program.services))
    runs = [run for run in case.journal.runs if run.job.topic == entry.topic and run.start < entry.start]
    deletions = case.preceded_by(events.DeleteTopic)
    is_unread = any(all(run.job.stored <= each.end for run in runs) for each in deletions)
    return case.subject == "the lag" and entry.value.startswith("0,") and is_unread and not is_task


@excuse(("overtaken",), "guarantees.md", "There is no order between queues")
def next_job_is_in_a_new_topic(case: Case) -> bool:
    deletions = case.happened(events.DeleteTopic)
    return any(case.job.stored <= each.end and each.start <= case.next_job.stored for each in deletions)


@excuse(("topic",), "consuming.md", "Subscribing creates a missing topic")
def nobody_has_created_it_again(case: Case) -> bool:
    last_send = max((job.called for job in case.journal.jobs_of(case.subject) if job.queue), default=0)
    return not case.difference.disturbed and any(last_send < each.end for each in case.happened(events.DeleteTopic))


@excuse(("untrue",), "subscriptions.md", "unread messages that retention has deleted")
def removed_between_lag_and_drain(case: Case) -> object:
    return case.subject.startswith("the lag") and case.met(events.ExpireLog, events.DeleteTopic)


@excuse(("untrue",), "retries.md", "that one runs again, or becomes a dead letter")
def lag_counts_a_job_that_has_killed_its_last_worker(case: Case) -> bool:
    if not case.subject.startswith("the lag"):
        return False
    lag, delivered = map(int, case.difference.entry.value.split(", instead of "))
    return 0 < lag - delivered <= sum(job.is_intruder for job in case.journal.jobs_of(case.difference.entry.topic))


@excuse(("failed send", "failed call", "failed start"), "sending.md", "or after the topic's deletion")
def topic_is_deleted_meanwhile(case: Case) -> object:
    is_about_the_topic = "does not have the topic" in case.detail or "does not exist" in case.detail
    return is_about_the_topic and case.met(events.DeleteTopic)


@excuse(("untrue", *WORK), "idempotency.md", "They go with their topic")
def idempotency_key_is_deleted(case: Case) -> object:
    """A repeat of its send is stored as a second message."""
    if case.field == "untrue":
        return case.subject.startswith("the number of ids") and case.met(events.DeleteTopic)
    calm, disturbed = case.values()
    is_at_most_twice = disturbed <= 2 * calm if case.field == "finished" else set(disturbed) == set(calm)
    return case.job.is_idempotent and len(case.job.ids) == 2 and is_at_most_twice and case.met(events.DeleteTopic)


@excuse(("untrue", "topic"), "quotas.md", "what an admin or a restore has created")
def restored_topic_counts_for_no_quota(case: Case) -> object:
    return case.subject.startswith(("a topic within a quota", "guest-")) and case.happened(events.BackUpAndRestore)


# Keys that move


@excuse(("topic",), "guarantees.md", "as by adding some")
def more_queues(case: Case) -> bool:
    if not (case.happened(events.AddQueues) and case.difference.calm and case.difference.disturbed):
        return False
    calm, disturbed = case.values()
    queues = {"read_queues": events.AddQueues.QUEUES, "write_queues": events.AddQueues.QUEUES}
    return disturbed == {group: replace(share, **queues) for group, share in calm.items()}


def moves_of_the_key(case: Case, change: Occurrence) -> int:
    moves = [entry for (field, _), entry in case.journal.entries.items() if field == "moved key"]
    its_moves = [each for each in moves if (each.topic, each.job.key) == (case.job.topic, case.job.key)]
    return sum(each.overlaps(change.start, change.end + ROUTES_SETTLE_S) for each in its_moves)


@excuse(KEYS, "guarantees.md", "A key keeps its queue until the topic's writable queues change")
def key_moves_to_a_new_queue(case: Case) -> bool:
    """It moves once. The jobs of an ordered task stay in order."""
    if not case.has_changed_queue or (case.field == "overtaken" and case.job.service.is_task):
        return False
    return any(moves_of_the_key(case, each) == 1 for each in case.met(events.AddQueues, within_s=ROUTES_SETTLE_S))


@excuse(KEYS, "guarantees.md", "after 60 s those keys move to the other groups until it returns")
def key_leaves_a_group_that_is_down(case: Case) -> bool:
    """It returns with the group, and passes no send that still waits. The keys of an ordered task wait instead."""
    if not case.has_changed_queue or case.job.service.is_task or case.next_job.stored < case.job.stored:
        return False
    return bool({case.job.queue.group, case.next_job.queue.group} & case.groups_that_lost_their_keys())
