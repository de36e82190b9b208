"""What each event may change, and by how much. An event that is not named here must go unnoticed.

Each excuse quotes the manual. Do not add or widen one to make a run pass: fix the fault, or list it in `known.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from tests.twins import events
from tests.twins.journal import Job, Journal, Occurrence, Run
from tests.twins.ledger import Difference
from tests.twins.program import ATTEMPTS, Program

CLIENT_TIMEOUT_S = 10.0
INVISIBLE_S = 60.0
"""Also the lifetime of an ordered consumer's lock."""
SLACK_S = 30.0
"""How much longer a job may wait than in the calm twin, beyond the length of the events that it meets."""
WORK = ("finished", "attempts", "output", "dead letters")
FAILURES = ("failed send", "failed call", "failed start")


@dataclass(frozen=True)
class Case:
    """A difference, and the run of the disturbed twin in which it arose."""

    difference: Difference
    program: Program
    journal: Journal

    @property
    def field(self) -> str:
        return self.difference.field

    @property
    def job(self) -> Job | None:
        job = self.difference.entry.job
        return job and self.journal.jobs.get(job.name)

    def met(self, *kinds: type[events.Event], within_s: float = 0.0) -> list[Occurrence]:
        """Return the events of these kinds that it overlaps, or that ended at most `within_s` before."""
        entry = self.difference.entry
        return [each for each in self.happened(*kinds) if each.overlaps(entry.start - within_s, entry.end)]

    def happened(self, *kinds: type[events.Event]) -> list[Occurrence]:
        return [each for each in self.journal.events if isinstance(each.step, kinds)]

    def long_outages(self, at_least_s: float = CLIENT_TIMEOUT_S, *, within_s: float = 0.0) -> list[Occurrence]:
        return [each for each in self.met(events.Outage, within_s=within_s) if each.step.seconds >= at_least_s]

    def values(self) -> tuple:
        return self.difference.calm.value, self.difference.disturbed.value

    def waited_too_long_s(self) -> float:
        """Each event adds its length. A failure may add a lease, if it takes the response to a pop or a lock's holder."""
        calm_s, disturbed_s = self.values()
        entry, allowed_s = self.difference.entry, SLACK_S
        for occurrence in self.met(events.Event, within_s=INVISIBLE_S):
            allowed_s += max(0, min(occurrence.end, entry.end) - max(occurrence.start, entry.start))
            if isinstance(occurrence.step, events.BrokerEvent | events.StallWorker):
                allowed_s += INVISIBLE_S
        allowed_s += INVISIBLE_S * sum(entry.start - INVISIBLE_S <= at <= entry.end for _, at in self.journal.kills)
        return disturbed_s - calm_s - allowed_s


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


# Time


@excuse(("waited",), "tasks.md", "the seconds until a job runs again if its worker has died, or a failover kept it")
def length_of_the_events(case: Case) -> bool:
    return case.waited_too_long_s() <= 0


# Calls that fail


@excuse(FAILURES, "guarantees.md", "Without a majority, sends to a replica group fail")
def outage_longer_than_the_timeout(case: Case) -> object:
    return case.long_outages()


@excuse(("failed send", "failed call"), "replication.md", "If too few are in sync, it stores the message and responds")
def master_without_its_slave(case: Case) -> object:
    return case.program.layout.replication == "sync" and case.met(events.BrokerEvent)


@excuse(("failed call",), "logical-queues.md", "the command is interrupted, or a leader dies")
def move_is_interrupted(case: Case) -> object:
    return case.difference.subject.startswith("move") and case.met(events.BrokerEvent)


# Jobs that run again


@dataclass(frozen=True)
class Interruption:
    """A time in which a worker, or every worker, could not confirm its work."""

    start: float
    end: float
    host: str | None
    is_crash: bool = False


def _interruptions(case: Case, *, pops: bool) -> Iterator[Interruption]:
    commit_s = 0.1 if pops else 5.1
    failovers = case.happened(events.BrokerEvent)
    stalls = case.happened(events.StallWorker)
    for host, at in case.journal.kills:
        obstacles = [each for each in (*failovers, *stalls) if each.overlaps(at - commit_s, at)]
        yield Interruption(min([at, *(each.start for each in obstacles)]) - commit_s, at, host, is_crash=True)
    for host, at in case.journal.stops:
        for each in (*failovers, *stalls):
            if each.start + 3 <= at <= each.end:
                yield Interruption(each.start - commit_s, at, host)
    for each in stalls:
        if each.hosts and each.step.seconds >= (INVISIBLE_S / 3 if pops else 2):
            yield Interruption(each.start - commit_s, each.end + 1, each.hosts[0])
    for each in case.happened(events.Outage):
        if pops and each.step.seconds >= INVISIBLE_S / 3:
            yield Interruption(each.start - commit_s, each.end, None)
        if not pops and each.step.how == "partition" and each.step.seconds >= 2:
            yield Interruption(each.start - commit_s, each.end, None)


def runs_in_doubt(case: Case) -> list[tuple[Run, Interruption]]:
    """Return the job's runs whose outcome may not have reached the broker."""
    return [
        (run, interruption)
        for run in case.job.runs
        for interruption in _interruptions(case, pops=run.is_popped)
        if interruption.host in (None, run.host) and run.overlaps(interruption.start, interruption.end)
    ]


@excuse(WORK, "guarantees.md", "If the consumer crashes in between, the message is redelivered")
def run_in_doubt(case: Case) -> bool:
    """Each such run may be repeated. If it had failed, its retry may also stand, so the rest may happen twice."""
    doubts = list({run: None for run, _ in runs_in_doubt(case)})
    calm, disturbed = case.values()
    if case.field == "finished":
        return calm <= disturbed <= calm + len(doubts) * (calm > 0)
    if set(calm) != set(disturbed) or Counter(calm) - Counter(disturbed):
        return False
    if case.field == "attempts":
        return len(disturbed) - len(calm) <= sum(1 if run.is_popped else ATTEMPTS - run.attempt + 1 for run in doubts)
    return len(disturbed) - len(calm) <= sum(not run.is_popped or case.field == "output" for run in doubts)


@excuse(WORK, "retries.md", "below [feature level](upgrade.md#feature-levels) 7, every timeout uses an attempt")
def timeout_below_level_7(case: Case) -> bool:
    """Each failure that the job meets may take one attempt, which may be its last."""
    failures = len(case.met(events.BrokerEvent, events.StallWorker, events.KillWorker))
    if case.program.layout.level >= 7 or not failures or "push" in case.job.service.mode:
        return False
    calm, disturbed = case.values()
    if case.field == "attempts":
        return abs(len(disturbed) - len(calm)) <= failures
    return max((run.attempt for run in case.job.runs), default=0) + failures >= ATTEMPTS


@excuse(("overtaken",), "guarantees.md", "those finished since the last commit")
def repeat_of_a_run_in_doubt(case: Case) -> object:
    return runs_in_doubt(case)


@excuse(("repeated occurrence",), "guarantees.md", "before the acknowledgement is committed")
def occurrence_in_doubt(case: Case) -> bool:
    ran_at = case.difference.entry.start
    return any(each.start <= ran_at <= each.end for each in _interruptions(case, pops=True))


@excuse(("missed occurrence",), "sending.md", "all from the last minute are sent, and only the newest of the older")
def outage_of_over_a_minute(case: Case) -> object:
    return case.long_outages(60)


# Messages that are removed


def _may_be_removed(case: Case, removals: list[Occurrence]) -> bool:
    if case.job is None or not any(case.job.created <= each.end for each in removals):
        return False
    if case.field == "lost":
        return True
    calm, disturbed = case.values()
    if case.field == "dead letters":  # one without its topic cannot be redriven
        calm, disturbed = ([letter[:2] for letter in letters] for letters in (calm, disturbed))
    return disturbed <= calm if case.field == "finished" else not Counter(disturbed) - Counter(calm)


@excuse((*WORK, "lost"), "retention.md", "whether or not they were consumed")
def expired(case: Case) -> bool:
    is_kept = case.job.service.is_task and case.program.layout.level >= 7
    return not is_kept and _may_be_removed(case, case.happened(events.ExpireLog))


@excuse((*WORK, "lost"), "subscriptions.md", "It is deleted with its topic")
def deleted_with_its_topic(case: Case) -> bool:
    return _may_be_removed(case, [each for each in case.happened(events.DeleteTopic) if each.topic == case.job.topic])


@excuse(("topic",), "consuming.md", "Subscribing creates a missing topic")
def nobody_has_created_it_again(case: Case) -> bool:
    topic = case.difference.subject
    last_send = max((job.called for job in case.journal.jobs_of(topic) if job.queue), default=0)
    deletions = [each for each in case.happened(events.DeleteTopic) if each.topic == topic]
    return case.difference.disturbed is None and any(last_send < each.end for each in deletions)


@excuse(("untrue",), "subscriptions.md", "unread messages that retention has deleted")
def removed_between_lag_and_drain(case: Case) -> object:
    return case.difference.subject.startswith("the lag") and case.met(events.ExpireLog, events.DeleteTopic)


@excuse(("failed send",), "sending.md", "or after the topic's deletion")
def transaction_of_a_deleted_topic(case: Case) -> object:
    return "does not exist anymore" in case.difference.entry.detail and case.met(events.DeleteTopic)


@excuse(("untrue",), "idempotency.md", "They go with their topic")
def idempotency_key_is_gone(case: Case) -> object:
    deletions = [each for each in case.met(events.DeleteTopic) if each.topic == case.difference.entry.topic]
    return case.difference.subject.startswith("the number of ids") and deletions


@excuse(("untrue", "topic"), "quotas.md", "what an admin or a restore has created")
def restored_topic_counts_for_no_quota(case: Case) -> object:
    is_the_guests = case.difference.subject.startswith(("a topic within a quota", "guest-"))
    return is_the_guests and case.happened(events.BackUpAndRestore)


@excuse(("failed start", "failed call"), "upgrade.md", "The level rises only if every replica has announced support")
def first_schedule_below_level_7(case: Case) -> object:
    return "a version without cron schedules" in case.difference.entry.detail and case.program.layout.level < 7


# Keys that move


def _moves_of_key(case: Case, start: float, end: float) -> int:
    entries = (entry for (field, _), entry in case.journal.entries.items() if field == "moved key")
    return sum(
        each.topic == case.job.topic and each.job.key == case.job.key and each.overlaps(start, end) for each in entries
    )


@excuse(
    ("moved key", "overtaken"), "guarantees.md", "Adding queues, or extending a topic to another replica group, moves"
)
def key_moves_to_a_new_queue(case: Case) -> bool:
    """It moves once. The keys of an ordered task stay in order."""
    if case.field == "overtaken" and case.job.service.is_task:
        return False
    changes = [each for each in case.met(events.AddQueues, within_s=90) if each.topic == case.job.topic]
    return any(_moves_of_key(case, each.start, each.end + 90) == 1 for each in changes)


@excuse(
    ("moved key", "overtaken"), "guarantees.md", "after 60 s that it is still down, the keys move to the other groups"
)
def key_leaves_a_group_that_is_down(case: Case) -> bool:
    """It returns with the group. The keys of an ordered task wait instead."""
    queues = [job.queue for job in case.journal.jobs_of(case.job.topic) if job.key == case.job.key and job.queue]
    down = {group for each in case.long_outages(60, within_s=90) for group in each.groups}
    return not case.job.service.is_task and any(queue.group in down for queue in queues)


@excuse(("topic",), "guarantees.md", "Adding queues")
def more_queues(case: Case) -> bool:
    were_added = any(each.topic == case.difference.subject for each in case.happened(events.AddQueues))
    if not (were_added and case.difference.calm and case.difference.disturbed):
        return False
    calm, disturbed = case.values()
    queues = events.AddQueues.QUEUES
    return disturbed == {
        group: replace(share, read_queues=queues, write_queues=queues) for group, share in calm.items()
    }
