"""Holds what the brokers say of each popped job against what the application has seen, during a run and at its end."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count
from math import inf

import trio

from tests.twins import events
from tests.twins.journal import Job, Journal
from tests.twins.program import ATTEMPTS
from tests.twins.stage import Stage
from trimq.errors import TrimqError
from trimq.tasks import JobStatus

ASK_EVERY_S = 0.7
RECENT_JOBS = 12
IN_TRANSIT_S = 1.0
"""How long a message or an outcome may take without a failure."""


def is_asked_for(stage: Stage, job: Job) -> bool:
    return stage.program.has_job_states(job.service) and bool(job.id)


async def keep_asking(stage: Stage) -> None:
    """Ask for the newest jobs in turn, for as long as something happens."""
    journal = stage.journal
    for turn in count():
        await trio.sleep(ASK_EVERY_S)
        jobs = [job for job in journal.jobs.values() if is_asked_for(stage, job)][-RECENT_JOBS:]
        if jobs and trio.current_time() < journal.last_progress + 10:
            job, asked, mq = jobs[turn % len(jobs)], trio.current_time(), stage.operator.mq
            with suppress(TrimqError), trio.move_on_after(5):
                status = await mq.admin.job(job.topic, job.id)
                if (
                    mq is stage.operator.mq
                    and not stage.is_moving
                    and (problem := _problem(journal, job, status, asked))
                ):
                    _enter(journal, job, status, problem, asked)


async def enter_statuses(stage: Stage) -> None:
    """At the end, every job has ended in the way in which its last run has."""
    journal = stage.journal
    for job in (job for job in journal.jobs.values() if is_asked_for(stage, job)):
        asked = trio.current_time()
        status = await stage.operator.ask("a status", partial(stage.operator.mq.admin.job, job.topic, job.id))
        if problem := _problem(journal, job, status, asked) or _problem_at_the_end(journal, job, status):
            _enter(journal, job, status, problem, asked)


def _enter(journal: Journal, job: Job, status: JobStatus, problem: str, asked: float) -> None:
    value = f"{status.state} {status.reason}".strip()
    journal.enter("wrong status", job.name, value, since=asked, job=job, topic=job.topic, detail=problem)


def _happened(journal: Journal, job: Job, kind: type[events.Event], since: float = -inf) -> bool:
    found = (each for each in journal.events if isinstance(each.step, kind) and each.topic in ("", job.topic))
    return any(each.end >= max(since, job.created) for each in found)


def _problem(journal: Journal, job: Job, status: JobStatus, asked: float) -> str:
    """Return why a job cannot have had this status at any time since it was asked for."""
    runs, now = job.runs, trio.current_time()
    ended = [run for run in runs if run.end <= now]
    for run in runs:
        is_undisturbed = not _happened(journal, job, events.Event, since=run.start - 70)
        if run.start < asked and now < run.end and is_undisturbed:
            return "" if (status.state, status.attempt) == ("running", run.attempt) else f"attempt {run.attempt} runs"
    if ended and len(ended) == len(runs) and not job.round and not _happened(journal, job, events.Event):
        last = ended[-1]
        is_last = last.outcome == "rejected" or (last.outcome == "failed" and last.attempt == ATTEMPTS)
        expected = "done" if last.outcome == "finished" else "dead" if is_last else None
        if expected and last.end + IN_TRANSIT_S < asked and status.state != expected:
            return f"it is {expected}"
    match status.state:
        case "done" if not job.finished:
            return "no run has finished"
        case "dead" if not any(run.outcome != "finished" for run in runs):
            return "no run has failed"
        case "retrying" if not any(run.outcome == "failed" and run.attempt == status.attempt for run in runs):
            return f"attempt {status.attempt} has not failed"
        case "retrying" if status.error is None or status.error.attempt != status.attempt:
            return "its last error is missing"
        case "scheduled" if not (job.delay_s or job.round or any(run.outcome == "suspended" for run in runs)):
            return "it has no delay"
        case "gone" if not _may_be_gone(journal, job, status.reason):
            return "nothing has removed it"
        case "unknown" if job.called < asked and not _may_be_unknown(journal, job, status, asked):
            return "it is stored"
    return ""


def _may_be_gone(journal: Journal, job: Job, reason: str) -> bool:
    if reason == "its topic was deleted":
        return _happened(journal, job, events.DeleteTopic)
    return not job.is_wanted and not job.runs


def _may_be_unknown(journal: Journal, job: Job, status: JobStatus, asked: float) -> bool:
    has_receipt = bool(job.sender) and job.stored < asked
    if not has_receipt and not any(run.start < asked for run in job.runs):
        return True  # it may be in the outbox, or in a transaction
    if job.id not in job.ids and job.runs:
        return True  # its idempotency key has kept it from being stored
    if job.service.topic == "logical" and job.delay_s and "on its way" in status.reason:
        return not any(run.start < asked for run in job.runs)
    has_left = (
        job.finished or not job.is_wanted or not job.service.is_task or _happened(journal, job, events.DeleteTopic)
    )
    return bool(has_left) and _happened(journal, job, events.ExpireLog | events.BackUpAndRestore)


def _problem_at_the_end(journal: Journal, job: Job, status: JobStatus) -> str:
    letters = journal.entries["dead letters", job.name].value
    has_open_letter = any(not redriven for _, _, redriven in letters)
    if status.state == "dead":
        return "" if has_open_letter else "it has no open dead letter"
    if status.state in ("done", "gone", "unknown"):
        is_dead = has_open_letter and not job.finished
        return "it has an open dead letter" if is_dead else ""
    return "nothing is left to run"
