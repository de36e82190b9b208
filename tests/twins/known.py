"""The differences that a redesign will remove. Each redesign empties its part of this list.

An entry accepts no more than its fault causes. `test_known.py` fails when its example no longer shows it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tests.twins import events
from tests.twins.excuses import FAILURES, WORK, Case
from tests.twins.program import Program


@dataclass(frozen=True)
class Known:
    redesign: str
    name: str
    fields: tuple[str, ...]
    applies: Callable[[Case], object]
    example: Program | None

    def __str__(self) -> str:
        return f"[{self.redesign}] {self.name}"


KNOWN: list[Known] = []


def known(redesign: str, fields: tuple[str, ...], example: Program | None = None) -> Callable[[Callable], None]:
    def register(applies: Callable[[Case], object]) -> None:
        KNOWN.append(Known(redesign, applies.__name__.replace("_", " "), fields, applies, example))

    return register


def known_as(case: Case) -> str | None:
    return next((str(each) for each in KNOWN if case.field in each.fields and each.applies(case)), None)


def _outages(case: Case) -> list:
    """Return the events that it has met, and in which a replica group had no leader."""
    return case.met(events.BrokerEvent)


# One runner


@known("runner", ("waited",))
def suspects_run_in_single_file(case: Case) -> bool:
    """The job has waited while others of its service ran, after a crash."""
    job, entry = case.job, case.difference.entry
    crashes = [at for _, at in case.journal.kills if at < entry.end]
    others = [run for run in case.journal.runs if run.job is not job and run.job.topic == job.topic]
    work_s = sum(run.end - run.start for run in others if crashes and run.overlaps(crashes[0], entry.end))
    return work_s > 0 and case.waited_too_long_s() <= work_s


@known("runner", WORK)
def crash_of_another_service_uses_attempts(case: Case) -> bool:
    poisons = [job for job in case.journal.jobs.values() if job.is_intruder and job.topic != case.job.topic]
    deadly = [run for job in poisons for run in job.runs]
    return any(
        run.host == other.host and run.overlaps(other.end, other.end) for run in case.job.runs for other in deadly
    )


@known("runner", ("failed start",))
def worker_cannot_start_in_a_short_outage(case: Case) -> object:
    return case.difference.entry.value == "NoRoute" and _outages(case)


# What became of a job


@known("jobs", ("no result",))
def wait_for_a_deleted_job_does_not_end(case: Case) -> object:
    return [each for each in case.met(events.DeleteTopic) if each.topic == case.job.topic]


# One directory


@known("directory", ("topic",))
def new_topic_misses_a_replica_group(case: Case) -> object:
    if case.difference.disturbed is None or case.difference.calm is None:
        return False
    calm, disturbed = case.values()
    is_missing_one = disturbed.keys() < calm.keys()
    are_alike = all(share.attributes == calm[group].attributes for group, share in disturbed.items() if group in calm)
    return (
        is_missing_one
        and are_alike
        and case.happened(events.BrokerEvent, events.RestartNameServers, events.DeleteTopic)
    )


@known("directory", ("failed send", "moved key", "overtaken"))
def senders_create_a_deleted_topic_piecemeal(case: Case) -> object:
    if case.field == "failed send" and "cannot be created here automatically" not in case.difference.entry.detail:
        return False
    return [each for each in case.happened(events.DeleteTopic) if each.topic == case.job.topic]


@known("directory", ("failed call",))
def command_fails_in_a_short_outage(case: Case) -> object:
    return "is down, so the result would be incomplete" in case.difference.entry.detail and _outages(case)


@known("directory", FAILURES)
def restarted_name_server_is_believed(case: Case) -> object:
    """It knows of no replica group until that registers, and a producer keeps such an answer for a while."""
    if "since the name server started" in case.difference.entry.detail:
        return case.long_outages(within_s=30) and case.happened(events.RestartNameServers)
    return case.difference.entry.value == "NoRoute" and case.met(events.RestartNameServers)


@known("directory", ("moved key", "overtaken"))
def outage_moves_keys_that_should_stay(case: Case) -> object:
    """Those of the replica groups that are up, and those of an ordered task."""
    return case.long_outages(60, within_s=90)


@known("directory", ("moved key", "overtaken"))
def senders_disagree_about_new_queues(case: Case) -> object:
    return [each for each in case.met(events.AddQueues, within_s=90) if each.topic == case.job.topic]


# One position


@known("position", ("untrue",))
def new_group_gets_more_than_its_lag(case: Case) -> bool:
    if not case.difference.subject.startswith("the lag of a new group"):
        return False
    entry = case.difference.entry
    steps = [each.step for each in case.journal.actions if each.start == entry.start]
    return entry.value.startswith("0,") and any(getattr(step, "first_by_pattern", False) for step in steps)


@known("position", WORK)
def restore_loses_attempts_and_repeats_finished_jobs(case: Case) -> bool:
    if not any(case.job.created < each.end for each in case.happened(events.BackUpAndRestore)):
        return False
    calm, disturbed = case.values()
    if case.field == "finished":
        return disturbed > calm > 0
    if case.field == "dead letters":
        calm, disturbed = ([letter[1:] for letter in letters] for letters in (calm, disturbed))
    return set(calm) == set(disturbed) and not Counter(calm) - Counter(disturbed)


@known("position", WORK)
def promotion_sends_back_a_consumer_that_has_lost_nothing(case: Case) -> bool:
    promotions = case.met(events.Promote)
    was_pushed = any(
        run.overlaps(each.start, each.end) for run in case.job.runs for each in promotions if not run.is_popped
    )
    calm, disturbed = case.values()
    return was_pushed and (disturbed == calm + 1 if case.field == "finished" else set(calm) == set(disturbed))
