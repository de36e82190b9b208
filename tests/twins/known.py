"""The differences that a redesign will remove. Each redesign empties its part of this list.

An entry accepts no more than its fault causes. It has an example in `test_known.py`, which fails once that is fixed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

from broker.consuming.recovered_ends import RETURN_S
from tests.twins import actions, events
from tests.twins.case import WORK, Case
from tests.twins.excuses import PUSH_COMMIT_S, waited_too_long_s
from tests.twins.trouble import CALM_WAIT_MAX_S

LONG_POLL_S = 15.0


@dataclass(frozen=True)
class Known:
    redesign: str
    name: str
    fields: tuple[str, ...]
    applies: Callable[[Case], object]

    def __str__(self) -> str:
        return f"[{self.redesign}] {self.name}"


KNOWN: list[Known] = []


def known(redesign: str, fields: tuple[str, ...]) -> Callable[[Callable[[Case], object]], None]:
    return lambda applies: KNOWN.append(Known(redesign, applies.__name__.replace("_", " "), fields, applies))


def known_as(case: Case) -> str | None:
    return next((str(each) for each in KNOWN if case.field in each.fields and each.applies(case)), None)


# One position


@known("position", ("waited", "late"))
def slow_handler_stops_its_queue_at_a_rebalance(case: Case) -> bool:
    entry = case.difference.entry
    pushed = [run for run in case.journal.runs if run.job.topic == case.job.topic and not run.is_popped]
    rebalances = [stop.start for _, stop in case.journal.stops] + case.journal.starts
    rebalances += [each.end for each in case.happened(events.StallWorker, events.Outage, events.AddQueues)]
    slow = [
        run
        for run in pushed
        if run.overlaps(entry.start, entry.end) and any(run.overlaps(at - 20, at) for at in rebalances)
    ]
    excess_s = entry.value - CALM_WAIT_MAX_S if case.field == "late" else waited_too_long_s(case)
    return any(run.end - run.start >= excess_s for run in slow)


@known("position", ("late",))
def push_retry_waits_for_the_last_push_member(case: Case) -> bool:
    """Its retry queue is assigned to a pop member, and no pop reads it while a push member exists."""
    return any(
        stop.overlaps(popped.start - LONG_POLL_S, popped.start)
        for pushed, popped in pairwise(case.job.runs)
        if popped.is_popped and not pushed.is_popped
        for _, stop in case.journal.stops
    )


@known("position", ("untrue",))
def new_group_gets_more_than_its_lag(case: Case) -> bool:
    entry = case.difference.entry
    steps = [each.step for each in case.journal.actions if each.start == entry.start]
    is_by_pattern = any(isinstance(step, actions.AddGroup) and step.first_by_pattern for step in steps)
    return case.subject.startswith("the lag of a new group") and entry.value.startswith("0,") and is_by_pattern


@known("position", ("untrue",))
def lag_omits_a_topic_that_was_deleted(case: Case) -> object:
    return (
        case.subject.startswith("the lag")
        and case.difference.entry.value.startswith("0,")
        and case.preceded_by(events.DeleteTopic)
    )


@known("position", ("stalled",))
def lag_counts_the_redriven_letters_of_a_deleted_topic(case: Case) -> bool:
    redrives = [each for each in case.journal.actions if isinstance(each.step, actions.Redrive)]
    deletions = case.happened(events.DeleteTopic)
    return "the lag {" in case.difference.entry.value and any(
        a.overlaps(b.start, b.end) for a in redrives for b in deletions
    )


@known("position", WORK)
def restore_loses_attempts_and_repeats_finished_jobs(case: Case) -> bool:
    restores = [each for each in case.happened(events.BackUpAndRestore) if case.job.created < each.end]
    calm, disturbed = case.values()
    if case.field == "dead letters":
        calm, disturbed = ([letter[1:] for letter in letters] for letters in (calm, disturbed))
    if restores and calm == disturbed:
        return True
    jobs = case.journal.jobs_of(case.job.topic)
    if not any(job.created < each.end <= job.settled + 1 for each in restores for job in jobs if job.runs):
        return False  # nothing was unfinished at the backup
    if case.field == "finished":
        return disturbed > calm > 0
    return set(calm) == set(disturbed) and not Counter(calm) - Counter(disturbed)


def _is_first_of_its_queue_after(case: Case, time: float) -> bool:
    job = case.job
    neighbours = [other for other in case.journal.jobs_of(job.topic) if other.queue == job.queue]
    return time < job.stored < time + RETURN_S and not any(time < other.stored < job.stored for other in neighbours)


@known("position", WORK)
def new_master_sends_back_a_consumer_that_has_lost_nothing(case: Case) -> bool:
    changes = case.happened(events.Promote, events.TransferLeader) if case.program.layout.replication == "sync" else []
    pushed = [run for run in case.job.runs if not run.is_popped]
    was_running = any(run.overlaps(each.start - PUSH_COMMIT_S, each.end) for run in pushed for each in changes)
    if not (was_running or (pushed and any(_is_first_of_its_queue_after(case, each.end) for each in changes))):
        return False
    calm, disturbed = case.values()
    if case.field == "finished":
        return disturbed == calm + 1
    return set(calm) == set(disturbed) and len(calm) < len(disturbed) <= 2 * len(calm)
