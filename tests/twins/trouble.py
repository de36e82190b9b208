"""What neither twin may have. A release has its faults in both, so comparing them would not show these."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import ceil, inf

from tests.twins.application import CRON_PERIOD_S, CRON_TOPIC
from tests.twins.events import DeleteTopic, StallWorker
from tests.twins.journal import Entry, Job, Journal, Run
from tests.twins.program import ATTEMPTS
from trimq.sim.cluster import START_MS

TROUBLE = (
    "failed send",
    "failed call",
    "failed start",
    "slow stop",
    "overtaken",
    "moved key",
    "missed occurrence",
    "repeated occurrence",
    "no result",
    "lost",
    "late",
    "untrue",
    "wrong status",
    "internal error",
    "stalled",
    "crashed",
)
"""The fields of the ledger that must be empty."""

CLOCK_ERROR_S = 0.01
NEWS_WITHIN_S = 10.0
STOP_WITHIN_S = 10.0
CALM_WAIT_MAX_S = 30.0
SHORTEST_RETRY_DELAY_S = 1.0
ATTEMPTS_OF = {
    "succeeds": [1],
    "fails once": [1, 2],
    "hangs once": [1, 2],
    "suspends once": [1, 1],
    "fails twice": [1, 2, 3],
    "always fails": [1, 2, 3],
    "is rejected": [1],
}
FATAL = ("always fails", "is rejected")


def enter_trouble(journal: Journal) -> None:
    for job in journal.jobs.values():
        letters = journal.entries["dead letters", job.name].value
        untruths = [*_untruths(journal, job)]
        if not journal.events and job.id and job.is_wanted:
            untruths += _untruths_without_events(job, letters)
        for number, untruth in enumerate(untruths):
            journal.enter_job("untrue", job, untruth, suffix=f" ({number + 1})")
        if job.id and job.is_wanted and not job.finished and not letters:
            journal.enter_job("lost", job, "it is neither finished nor a dead letter")
        waited = journal.entries.get(("waited", job.name))
        if waited and waited.value > CALM_WAIT_MAX_S and not journal.events:
            journal.enter_job("late", job, waited.value)
    for jobs in _by_key(journal):
        _enter_order(journal, jobs)
        _enter_moves(journal, jobs)
    _enter_occurrences(journal)
    _enter_stops(journal)


def _untruths(journal: Journal, job: Job) -> Iterator[str]:
    for run in job.all_runs:
        if run.copy in job.refused:
            yield f"try {run.copy} ran, although it was reported as not stored"
        if run.start < job.created + job.delay_s - CLOCK_ERROR_S:
            yield "it ran before its delay had ended"
        if not job.is_wanted:
            yield "it ran although it was recalled or filtered out"
        if _is_deleted(journal, run):
            yield "it ran although its topic had been deleted"
        if run.beside >= job.service.concurrency:
            yield "it ran although its worker had no free slot"
    kills = sum(run.outcome == "killed its worker" for run in job.runs)
    if kills > (ATTEMPTS + 2) * (1 + job.round) + len(journal.events):
        yield f"it killed {kills} workers"


def _untruths_without_events(job: Job, letters: list) -> Iterator[str]:
    """Compare the job's fate with what its own handler has asked for."""
    runs = job.first_round
    if [run.attempt for run in runs] != ATTEMPTS_OF[job.behaviour]:
        yield f"it {job.behaviour}, but had the attempts {[run.attempt for run in runs]}"
    if {run.round for run in job.runs} != set(range(job.round + 1)):
        yield "a reset or a redrive did not run it again"
    if job.finished > 1 + job.round:
        yield "it was finished again"
    for run, retry in pairwise(runs):
        if run.host == retry.host and retry.start < run.end + SHORTEST_RETRY_DELAY_S - CLOCK_ERROR_S:
            yield "it was retried before the delay had ended"
    is_fatal = job.behaviour in FATAL
    if not job.round and len(letters) != is_fatal:
        yield f"it {job.behaviour}, but has {len(letters)} dead letters"
    if job.service.has_output and not job.round:
        outputs = [output.partition(":")[0] for output in job.outputs]
        failure = ["JobFailed"] if job.service.is_task else []
        if outputs != (failure if is_fatal else [job.name]):
            yield f"it {job.behaviour}, but its output is {job.outputs}"


def _is_deleted(journal: Journal, run: Run) -> bool:
    """Return whether its worker has had time to learn that the message was deleted with its topic.

    A dead letter outlasts its topic, and may be redriven.
    """
    job = run.job
    deletions = [each for each in journal.events if isinstance(each.step, DeleteTopic) and each.topic == job.topic]
    if run.round or not job.sender or not any(job.stored < each.start and each.end < run.start for each in deletions):
        return False
    obstacles = [each for each in journal.events if each.groups or run.host in each.hosts or each in deletions]
    return not any(each.overlaps(run.start - NEWS_WITHIN_S, run.start) for each in obstacles)


def _by_key(journal: Journal) -> list[list[Job]]:
    """Return the jobs of each key, in the order of the sends that stored them."""
    keys: defaultdict[tuple[str, str], list[Job]] = defaultdict(list)
    for job in sorted(journal.jobs.values(), key=lambda job: job.called):
        if job.key is not None and job.called < inf:
            keys[job.topic, job.key].append(job)
    return list(keys.values())


def _enter_order(journal: Journal, jobs: list[Job]) -> None:
    ordered = [job for job in jobs if job.service.is_ordered and job.is_in_order and job.first_round]
    for earlier, job in pairwise(ordered):
        are_simultaneous = job.action is not earlier.action and job.called == earlier.called
        are_of_two_producers = job.has_own_producer != earlier.has_own_producer and job.called < earlier.stored
        if are_simultaneous or are_of_two_producers:
            continue
        began_too_early = job.first_round[0].start < earlier.settled or job.runs[0].number < earlier.runs[0].number
        if began_too_early or _ends_on_the_older(journal, earlier, job):
            detail = f"in {earlier.queue} and {job.queue}"
            entry = Entry(job.name, earlier, job.topic, detail, start=earlier.created, end=earlier.settled)
            journal.entries["overtaken", earlier.name] = entry


def _ends_on_the_older(journal: Journal, earlier: Job, job: Job) -> bool:
    """Return whether a key was repeated out of order. Redriven jobs and those of a stalled worker have left it."""
    last = earlier.runs[-1]
    was_stalled = any(last.host in each.hosts for each in journal.events if isinstance(each.step, StallWorker))
    if earlier.is_repaired or job.is_repaired or was_stalled or earlier.queue != job.queue:
        return False
    return job.runs[-1].number < last.number


def _enter_moves(journal: Journal, jobs: list[Job]) -> None:
    placed = [job for job in jobs if job.queue is not None and job.service.mode != "priority task"]
    for earlier, job in pairwise(placed):
        if job.queue != earlier.queue:
            detail = f"{job.key} from {earlier.queue} to {job.queue}"
            end = max(earlier.stored, job.stored)
            journal.entries["moved key", earlier.name] = Entry(
                job.name, earlier, job.topic, detail, start=earlier.called, end=end
            )


def _enter_occurrences(journal: Journal) -> None:
    for due, times in journal.cron_runs.items():
        if len(times) > 1:
            entry = Entry(len(times), topic=CRON_TOPIC, start=times[0], end=times[-1])
            journal.entries["repeated occurrence", f"{due} s"] = entry
    for period in journal.cron_periods:
        for due in range(ceil(period.start), ceil(period.end) - 1):
            if (START_MS // 1000 + due) % CRON_PERIOD_S == 0 and due not in journal.cron_runs:
                journal.entries["missed occurrence", f"{due} s"] = Entry(1, topic=CRON_TOPIC, start=due, end=due)


def _enter_stops(journal: Journal) -> None:
    for host, stop in journal.stops:
        idle_since = max([stop.start, *(run.end for run in journal.runs if run.host == host)])
        if stop.end - idle_since > STOP_WITHIN_S:
            journal.entries["slow stop", host] = Entry(round(stop.end - idle_since), start=idle_since, end=stop.end)
