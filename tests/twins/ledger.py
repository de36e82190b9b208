"""What users can see of a run, by field and subject. A new feature adds at most one field."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from json import loads

import trio

from tests.twins.journal import Entry, Job, Journal
from tests.twins.sending import result_of
from tests.twins.stage import Stage
from tests.twins.trouble import TROUBLE
from tests.twins.waiting_time import waited_s

Ledger = dict[tuple[str, str], Entry]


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
    """The fields of `TROUBLE` must be empty, `waited` must not grow, and all others must be equal."""
    have_ended = not any(field in ("stalled", "crashed") for field, _ in (*calm, *disturbed))
    for field, subject in calm | disturbed:
        before, after = calm.get((field, subject)), disturbed.get((field, subject))
        if field in TROUBLE:
            if before is not None:
                yield Difference(field, subject, before, None)
            if after is not None:
                yield Difference(field, subject, None, after)
        elif not have_ended or (after and after.job and after.job.is_intruder):
            continue
        elif field == "waited":
            if before and after and after.value > before.value:
                yield Difference(field, subject, before, after)
        elif before is None or after is None or before.value != after.value:
            yield Difference(field, subject, before, after)


def enter_jobs(journal: Journal) -> None:
    """Enter what the application has seen."""
    for job in journal.jobs.values():
        journal.enter_job("finished", job, job.finished)
        journal.enter_job("attempts", job, sorted(run.attempt for run in job.runs))
        journal.enter_job("output", job, sorted(job.outputs))
        if job.first_round:
            journal.enter_job("waited", job, round(waited_s(journal, job, job.settled), 1), end=job.settled)


async def enter_cluster(stage: Stage) -> None:
    """Enter what the operator sees at the end."""
    operator, journal = stage.operator, stage.journal
    admin, enter = operator.mq.admin, partial(journal.enter, since=0.0)
    first_groups = list(stage.cluster.machines)[: stage.program.layout.groups]
    for topic in await operator.ask("the topics", admin.list_topics):
        if topic.logical_queues:
            enter("logical queues", topic.name, topic.logical_queues)
        elif not topic.kind and topic.name != "filler":
            shares = {group: topic.brokers[group] for group in first_groups if group in topic.brokers}
            enter("topic", topic.name, shares, topic=topic.name)
    for group in stage.consumer_groups():
        settings = await operator.ask("a group", partial(admin.group_settings, group))
        enter("group", group, sorted({str(each) for each in settings.values()}), topic=group)
        enter("lag", group, await operator.lag(group) if journal.jobs_of(group) else 0, topic=group)
    for topic in stage.program.topics:
        policy = await operator.ask("a retry policy", partial(admin.retry_policy, topic))
        journal.expect("the retry delays", list(policy.delays), list(stage.fleet.release.retry_delays), since=0.0)
        await _enter_dead_letters(stage, topic)
    for schedule in await operator.ask("the schedules", admin.schedules):
        enter("schedule", f"{schedule.topic}/{schedule.name}", (schedule.cron, schedule.zone), topic=schedule.topic)
    if stage.prices:
        journal.expect("the table", await operator.ask("a table", partial(_read_table, stage)), stage.prices, since=0.0)
    if stage.program.layout.accounts and stage.program.layout.level >= 7:
        for account in "shop", "guest":
            uses = await operator.ask("quotas", partial(admin.quotas, account))
            enter("quotas", account, sorted({(use.quota, use.limit) for use in uses if use.limit is not None}))
    async with trio.open_nursery() as nursery:
        for job in journal.jobs.values():
            if job.service.is_task and job.service.has_output and job.id:
                nursery.start_soon(_enter_stored_result, stage, job)


async def _read_table(stage: Stage) -> dict[str, str]:
    async with stage.operator.mq.table("prices") as table:
        await table.sync()
        return {key: value.decode() for key, value in table.items()}


async def _enter_stored_result(stage: Stage, job: Job) -> None:
    sender, results = await stage.sender("last"), []
    with trio.move_on_after(5):
        results = await result_of(stage, job, sender)
    stage.journal.enter_job("stored result", job, results)


async def _enter_dead_letters(stage: Stage, group: str) -> None:
    async def read() -> list:
        async with stage.operator.mq.admin.dead_letters(group) as letters:
            return [letter async for letter in letters.read()]

    found: defaultdict[Job, list[tuple]] = defaultdict(list)
    for letter in await stage.operator.ask("dead letters", read):
        body = loads(letter.body)
        job = stage.journal.jobs[body["name"]]
        if body["copy"] not in job.abandoned:
            found[job].append((letter.attempts, letter.error_type, letter.redriven))
    for job in stage.journal.jobs_of(group):
        stage.journal.enter_job("dead letters", job, sorted(found[job]))
