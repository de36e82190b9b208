"""How long a job has waited for no reason that the application can see."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise

from tests.twins.journal import Job, Journal, Run
from tests.twins.program import BY_QUEUE


def waited_s(journal: Journal, job: Job, until: float) -> float:
    """The reasons are its delay, a break, its own handler, the jobs that it is ordered with, and a full worker."""
    since = job.created + job.delay_s
    others = [other for other in journal.jobs_of(job.topic) if other is not job and other.all_runs]
    busy = [(run.start, run.end) for run in job.runs]
    busy += [(span.start, span.end) for topic, span in journal.breaks if topic in (None, job.topic)]
    busy += [_life(other) for other in others if _share_an_order(job, other)]
    busy += _without_a_free_slot([run for other in others for run in other.all_runs], job.service.concurrency)
    return max(0, until - since) - _covered_s(busy, since, until)


def _share_an_order(job: Job, other: Job) -> bool:
    may_be_by_queue = job.service.mode in (*BY_QUEUE, "pop by key")  # a deployment can change one into another
    return may_be_by_queue or (job.service.is_ordered and other.key == job.key)


def _life(job: Job) -> tuple[float, float]:
    runs = [run for run in job.all_runs if run.round == job.all_runs[0].round]
    return runs[0].start, max(run.end for run in runs)


def _without_a_free_slot(runs: list[Run], slots: int) -> Iterator[tuple[float, float]]:
    changes = sorted([(run.start, 1, run.host) for run in runs] + [(run.end, -1, run.host) for run in runs])
    running: Counter[str] = Counter()
    for (at, change, host), (until, _, _) in pairwise(changes):
        running[host] += change
        if max(running.values()) >= slots:
            yield at, until


def _covered_s(spans: Iterable[tuple[float, float]], since: float, until: float) -> float:
    covered_s = 0.0
    for start, end in sorted(spans):
        start, end = max(start, since), min(end, until)
        if end > start:
            covered_s += end - start
            since = end
    return covered_s
