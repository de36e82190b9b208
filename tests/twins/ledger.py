"""What users can see of a run, by field and subject. A new feature adds at most one field."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import pairwise
from json import loads
from math import inf

from tests.twins.application import CRON_TOPIC
from tests.twins.events import DeleteTopic
from tests.twins.journal import Entry, Job, Journal, Run
from tests.twins.program import BY_KEY, BY_QUEUE
from tests.twins.stage import Stage

Ledger = dict[tuple[str, str], Entry]

TROUBLE = (
    "failed send",
    "failed call",
    "failed start",
    "overtaken",
    "moved key",
    "missed occurrence",
    "repeated occurrence",
    "no result",
    "lost",
    "untrue",
    "stalled",
    "crashed",
)
"""The fields that must be empty in both twins. The others must be equal, except for `waited`, which may grow."""

CLOCK_ERROR_S = 0.01
NEWS_WITHIN_S = 10.0


@dataclass(frozen=True)
class Difference:
    field: str
    subject: str
    calm: Entry | None
    disturbed: Entry | None

    @property
    def entry(self) -> Entry:
        return self.disturbed or self.calm

    @property
    def is_calm_trouble(self) -> bool:
        return self.field in TROUBLE and self.disturbed is None

    def __str__(self) -> str:
        calm, disturbed = (entry.value if entry else None for entry in (self.calm, self.disturbed))
        text = f"{self.field} of {self.subject}: {calm} -> {disturbed}"
        return f"{text} [{self.entry.start:.1f} s to {self.entry.end:.1f} s] {self.entry.detail}".rstrip()


def compare(calm: Ledger, disturbed: Ledger) -> Iterator[Difference]:
    have_ended = not any(field in ("stalled", "crashed") for field, _ in (*calm, *disturbed))
    for field, subject in calm | disturbed:
        before, after = calm.get((field, subject)), disturbed.get((field, subject))
        if field in TROUBLE:
            if before is not None:
                yield Difference(field, subject, before, None)
            if after is not None:
                yield Difference(field, subject, None, after)
        elif not have_ended:
            continue
        elif field == "waited":
            if before and after and after.value > before.value:
                yield Difference(field, subject, before, after)
        elif before is None or after is None or before.value != after.value:
            yield Difference(field, subject, before, after)


# What the application saw


def enter_jobs(journal: Journal) -> None:
    for job in journal.jobs.values():
        enter = partial(_enter_job, journal, job)
        for run in job.all_runs:
            if run.copy in job.refused:
                enter("untrue", f"try {run.copy} ran, although it was reported as not stored")
            if run.start < job.created + job.delay_s - CLOCK_ERROR_S:
                enter("untrue", "it ran before its delay had ended")
            if not job.is_wanted:
                enter("untrue", "it ran although it was recalled or filtered out")
            if _is_deleted(journal, run):
                enter("untrue", "it ran although its topic had been deleted")
        if job.is_intruder:
            continue
        finished = sum(run.outcome == "finished" for run in job.runs)
        is_dead_letter = bool(journal.entries["dead letters", job.name].value)
        if job.id and job.is_wanted and not finished and not is_dead_letter:
            enter("lost", "it is neither finished nor a dead letter")
        if finished > 1 + job.round and not journal.events:
            enter("untrue", "it was finished again, without a failure")
        enter("finished", finished)
        enter("attempts", sorted(run.attempt for run in job.runs))
        enter("output", sorted(job.outputs))
        if job.runs:
            enter("waited", round(_waited_s(journal, job), 1))
    for jobs in _by_key(journal):
        _enter_order(journal, jobs)
        _enter_moves(journal, jobs)


def _enter_job(journal: Journal, job: Job, field: str, value: object) -> None:
    journal.entries[field, job.name] = Entry(value, job, job.topic, start=job.created, end=job.ended)


def _is_deleted(journal: Journal, run: Run) -> bool:
    """Return whether its worker has had time to learn that the message was deleted with its topic."""
    job = run.job
    deletions = [each for each in journal.events if isinstance(each.step, DeleteTopic) and each.topic == job.topic]
    if not job.sender or not any(job.stored < each.start and each.end < run.start for each in deletions):
        return False
    return not any(each.overlaps(run.start - NEWS_WITHIN_S, run.start) for each in journal.events)


def _first_round(job: Job) -> list[Run]:
    return [run for run in job.runs if run.round == 0]


def _waited_s(journal: Journal, job: Job) -> float:
    """Return how long the job has waited for no reason that the application can see.

    The reasons are its delay, a break, its own handler, the jobs that it shares an order with, and a worker without a
    free slot.
    """
    runs = _first_round(job) or job.runs
    start, end = job.created + job.delay_s, max(run.end for run in runs)
    busy = [(run.start, run.end) for run in runs]
    busy += [(span.start, span.end) for topic, span in journal.breaks if topic in (None, job.topic)]
    others = [other for other in journal.jobs_of(job.topic) if other is not job and other.all_runs]
    for other in others:
        if job.service.mode in BY_QUEUE + ("pop by key",) or (job.service.mode in BY_KEY and other.key == job.key):
            # A deployment may change the order per key to an order per queue.
            own = [run for run in other.all_runs if run.round == 0] or other.all_runs
            busy.append((own[0].start, max(run.end for run in own)))
    busy += _without_free_slot([run for other in others for run in other.all_runs], job.service.concurrency)
    return end - start - _length(busy, start, end)


def _without_free_slot(runs: list[Run], slots: int) -> Iterator[tuple[float, float]]:
    changes = sorted([(run.start, 1, run.host) for run in runs] + [(run.end, -1, run.host) for run in runs])
    running: Counter[str] = Counter()
    for (at, change, host), (until, _, _) in pairwise(changes):
        running[host] += change
        if max(running.values()) >= slots:
            yield at, until


def _length(spans: Iterable[tuple[float, float]], start: float, end: float) -> float:
    """Return how much of the time from `start` to `end` the spans cover."""
    covered = 0.0
    for since, until in sorted(spans):
        since, until = max(since, start), min(until, end)
        if until > since:
            covered += until - since
            start = until
    return covered


def _by_key(journal: Journal) -> Iterable[list[Job]]:
    """Return the jobs of each key, in the order of the sends that stored them."""
    keys: defaultdict[tuple[str, str], list[Job]] = defaultdict(list)
    for job in sorted(journal.jobs.values(), key=lambda job: job.called):
        if job.key is not None and job.called < inf:
            keys[job.topic, job.key].append(job)
    return keys.values()


def _enter_order(journal: Journal, jobs: list[Job]) -> None:
    ordered = [job for job in jobs if job.service.is_ordered and job.is_in_order and _first_round(job)]
    for earlier, job in pairwise(ordered):
        ended, started = max(run.end for run in _first_round(earlier)), _first_round(job)[0].start
        are_simultaneous = job.action is not earlier.action and job.called == earlier.called
        if started < ended and not are_simultaneous:
            detail = f"in {earlier.queue} and {job.queue}"
            entry = Entry(job.name, earlier, job.topic, detail, start=earlier.created, end=ended)
            journal.entries["overtaken", earlier.name] = entry


def _enter_moves(journal: Journal, jobs: list[Job]) -> None:
    placed = [job for job in jobs if job.queue is not None and job.service.mode != "priority task"]
    for earlier, job in pairwise(placed):
        if job.queue != earlier.queue:
            entry = Entry((earlier.queue, job.queue), job, job.topic, job.key, start=earlier.called, end=job.stored)
            journal.entries["moved key", job.name] = entry


def enter_occurrences(stage: Stage) -> None:
    journal = stage.journal
    runs: defaultdict[float, list[float]] = defaultdict(list)
    for scheduled, ran_at in stage.occurrences:
        runs[datetime.fromisoformat(scheduled).timestamp()].append(ran_at)
    for times in runs.values():
        if len(times) > 1:
            entry = Entry(len(times), topic=CRON_TOPIC, start=times[0], end=times[-1])
            journal.entries["repeated occurrence", f"{times[0]:.0f} s"] = entry
    deployments = [each for each in journal.actions if hasattr(each.step, "cron")]
    for earlier, later in pairwise(sorted(runs)):
        end = runs[later][0]
        start = min(runs[earlier][0], end - (later - earlier))
        if later - earlier > 20 and not any(each.overlaps(start, end) for each in deployments):
            journal.entries["missed occurrence", f"{start:.0f} s"] = Entry(1, topic=CRON_TOPIC, start=start, end=end)


# What the operator sees at the end


async def enter_cluster(stage: Stage) -> None:
    admin, journal = stage.mq.admin, stage.journal
    enter = partial(journal.enter, since=0.0)
    first_groups = list(stage.cluster.machines)[: stage.program.layout.groups]
    for topic in await stage.ask("the topics", admin.list_topics):
        if not topic.kind and topic.name != "filler":
            shares = {group: topic.brokers[group] for group in first_groups if group in topic.brokers}
            enter("topic", topic.name, topic.logical_queues or shares, topic=topic.name)
    for group in stage.consumer_groups():
        enter("lag", group, await stage.lag(group), topic=group)
        settings = await stage.ask("a group", partial(admin.group_settings, group))
        enter("group", group, sorted({str(each) for each in settings.values()}), topic=group)
        await _enter_dead_letters(stage, group)
    for schedule in await stage.ask("the schedules", admin.schedules):
        enter("schedule", f"{schedule.topic}/{schedule.name}", (schedule.cron, schedule.zone), topic=schedule.topic)
    for name in stage.tables:
        enter("table", name, await stage.ask("a table", partial(_read_table, stage, name)), topic=name)
    if stage.program.layout.accounts and stage.program.layout.level >= 7:
        for account in "shop", "guest":
            uses = await stage.ask("quotas", partial(admin.quotas, account))
            enter("quotas", account, sorted({(use.quota, use.limit) for use in uses if use.limit is not None}))


async def _read_table(stage: Stage, name: str) -> dict[str, bytes]:
    async with stage.mq.table(name) as table:
        await table.sync()
        return table.copy()


async def _enter_dead_letters(stage: Stage, group: str) -> None:
    async def read() -> list:
        async with stage.mq.admin.dead_letters(group) as letters:
            return [letter async for letter in letters.read()]

    found: defaultdict[Job, list[tuple]] = defaultdict(list)
    for letter in await stage.ask("dead letters", read):
        body = loads(letter.body)
        job = stage.journal.jobs[body["name"]]
        if body["copy"] not in job.abandoned and not job.is_intruder:
            found[job].append((letter.attempts, letter.error_type, letter.redriven))
    for job in stage.journal.jobs_of(group):
        if not job.is_intruder:
            _enter_job(stage.journal, job, "dead letters", sorted(found[job]))
