"""`trimq job`: see what has become of jobs, and retry or cancel them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from shlex import quote
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.nouns.common import ago, body_preview, common_options, confirm_on_cluster, visible
from trimq.cli.output import body_fields, echo, fail, print_fields, print_json, print_table, yes_option
from trimq.errors import Denied, NoRoute
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.client.job_status import JobStatus

__all__ = ["command"]

OPEN_STATES = ("running", "retrying", "dead", "waiting", "scheduled")
STATES = (*OPEN_STATES, "done", "gone")

_group: Callable[[Any], Any] = click.option(
    "-g", "--group", default="", help="The consumer group, if several pop the task's topic."
)


@click.group("job", cls=OrderedGroup)
def command() -> None:
    """Jobs: the messages of a task, or of any consumer group that pops a topic.

    TASK is the task's topic, and JOB is an id or an idempotency key.

    \b
    Example:
      trimq job list                       # each task with its counts
      trimq job list shop-bill -s dead     # its dead jobs
      trimq job show shop-bill order-42    # one job, with its traceback
      trimq job retry shop-bill order-42   # run it now
    """


@command.command("list")
@click.argument("task", required=False)
@click.option("-s", "--state", type=click.Choice(STATES), help="Only this state.  [default: all but done and gone]")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Show at most N of each state.  [default: 20]")
@_group
@common_options
@with_admin
async def list_jobs(
    admin: Admin, task: str | None, state: str | None, limit: int | None, group: str, as_json: bool
) -> None:
    """List the tasks with their counts, or the jobs of TASK."""
    if task is None:
        if state or limit or group:
            fail("--state, --limit and --group require a TASK", 2)
        await _list_tasks(admin, as_json)
        return
    most, group = limit or 20, (await admin.task(task, group=group)).group
    by_state = [await _listed(admin, task, group, each, most + 1) for each in ([state] if state else OPEN_STATES)]
    jobs = [job for listed in by_state for job in listed[:most]]
    if as_json:
        print_json([_fields(job) for job in jobs])
    elif jobs:
        rows = [[job.id, job.state, job.attempt, " ".join(job.keys), _when(job), _summary(job)] for job in jobs]
        print_table(["id", "state", "attempt", "key", "when", "error or arguments"], rows, clip=True)
    else:
        echo(f"{task} has no {state or 'unfinished or dead'} jobs", err=True)
    for listed in (listed for listed in by_state if len(listed) > most):
        echo(f"showing only {most} {listed[0].state} jobs: increase --limit for more", err=True)


async def _list_tasks(admin: Admin, as_json: bool) -> None:
    tasks = await visible(admin, await admin.tasks(), "tasks")
    if as_json:
        print_json([asdict(each) | {"oldest": _iso(each.oldest)} for each in tasks])
    elif tasks:
        rows = [
            [
                each.topic if each.group in ("", each.topic) else f"{each.topic} -g {each.group}",
                *(each.scheduled, each.waiting, each.running, each.retrying, each.dead),
                *(f"{each.per_second:.1f}", _ago(each.oldest).removesuffix(" ago"), len(each.workers)),
            ]
            for each in tasks
        ]
        print_table(["task", "scheduled", "waiting", "running", "retrying", "dead", "per s", "oldest", "workers"], rows)
    else:
        echo("there are no tasks", err=True)
    if not all(each.has_all_scheduled for each in tasks):
        echo("more jobs may be scheduled: the brokers are still counting", err=True)


async def _listed(admin: Admin, task: str, group: str, state: str, most: int | None) -> list[JobStatus]:
    found, cursor = list["JobStatus"](), ""
    while most is None or len(found) < most:
        page = await admin.jobs(task, state, group=group, limit=min(most or 200, 200), cursor=cursor)
        found += page.jobs
        if not (cursor := page.cursor):
            break
    return found


@command.command()
@click.argument("task")
@click.argument("job")
@_group
@common_options
@with_admin
async def show(admin: Admin, task: str, job: str, group: str, as_json: bool) -> None:
    """Show a job with its arguments, attempts and last traceback."""
    newest, *older = await _named(admin, task, await _group_of(admin, task, group), job)
    if as_json:
        print_json(_fields(newest))
    else:
        _print_job(newest)
    if older:
        echo(f"older jobs with this key: {', '.join(each.id for each in older)}", err=True)


def _print_job(job: JobStatus) -> None:
    print_fields(
        {
            "id": job.id,
            "key": " ".join(job.keys),
            "state": f"{job.state}: {job.reason}" if job.reason else job.state,
            "attempt": job.attempt or None,
            "sent": _moment(job.sent_at),
            "since": _moment(job.since),
            "next attempt": _moment(job.due),
            "worker": job.worker,
            "arguments": None if job.body is None else job.body.decode(errors="backslashreplace"),
        }
    )
    if job.error is not None:
        echo()
        if job.state == "done":
            echo("earlier failures:")
        rows = [[each.attempt, _ago(each.at), each.worker, str(each)] for each in job.failures]
        print_table(["attempt", "failed", "worker", "error"], rows, clip=True)
        if job.error.traceback:
            echo("", *job.error.traceback.rstrip("\n").split("\n"))


@command.command()
@click.argument("task")
@click.argument("jobs", nargs=-1, metavar="[JOB]...")
@click.option("--all", "state", type=click.Choice(["retrying", "dead"]), help="All jobs in this state.")
@click.option("--again", is_flag=True, help="Also run a job that is done, a second time.")
@_group
@yes_option
@common_options
@with_admin
async def retry(admin: Admin, task: str, group: str, again: bool, **options: Any) -> None:  # Any: those of `_change`
    """Run retrying or dead jobs now. A dead job starts again with its first attempt."""
    group = await _group_of(admin, task, group)
    change = partial(admin.retry_job, task, group=group, again=again)
    await _change(admin, task, group, change, "retry", "retried", **options)


@command.command()
@click.argument("task")
@click.argument("jobs", nargs=-1, metavar="[JOB]...")
@click.option(
    "--all", "state", type=click.Choice(["scheduled", "waiting", "retrying", "dead"]), help="All jobs in this state."
)
@_group
@yes_option
@common_options
@with_admin
async def cancel(admin: Admin, task: str, group: str, **options: Any) -> None:  # Any: those of `_change`
    """Remove jobs that are not running, also dead ones."""
    group = await _group_of(admin, task, group)
    await _change(admin, task, group, partial(admin.cancel_job, task, group=group), "cancel", "cancelled", **options)


async def _change(
    admin: Admin,
    task: str,
    group: str,
    change: Callable[[str], Awaitable[bool]],
    verb: str,
    done: str,
    *,
    jobs: Sequence[str],
    state: str | None,
    yes: bool,
    as_json: bool,
) -> None:
    if bool(jobs) == bool(state):
        fail("name some jobs, or pass --all STATE", 2)
    if state is None:
        try:
            ids = [_only(await _named(admin, task, group, job), job).id for job in jobs]
        except NoRoute as error:
            raise NoRoute(f"nothing was {done}: {error.message}", advice=error.advice) from None
    else:
        listed = await _listed(admin, task, group, state, None)
        ids = [job.id for job in (reversed(listed) if state == "dead" else listed)]
        if ids and not yes:
            confirm_on_cluster(f"{verb.capitalize()} {plural(len(ids), f'{state} job')} of {task}")
    results: list[dict[str, object]] = []
    try:
        for id in dict.fromkeys(ids):
            if await change(id):
                results.append({"id": id, done: True})
                line = f"{id}: {done}"
            else:
                found = (await admin.job(task, id, group=group)).state
                results.append({"id": id, done: False, "state": found})
                line = f"{id}: not {done}, it is {found}"
            if not as_json:
                echo(line)
    finally:  # those before an error have been changed
        if as_json:
            print_json(results)
    if not ids and not as_json:
        echo(f"{task} has no {state} jobs", err=True)
    if missed := sum(not result[done] for result in results):
        fail(f"could not {verb} {missed} of {plural(len(results), 'job')}")


async def _group_of(admin: Admin, task: str, given: str) -> str:
    """An account that only sends a task's jobs sees no tasks, and may still ask for a job."""
    try:
        return given or (await admin.task(task)).group
    except (NoRoute, Denied):
        return ""


async def _named(admin: Admin, task: str, group: str, job: str) -> Sequence[JobStatus]:
    found = await admin.find_jobs(task, job, group=group)
    if not found:
        advice = "it may be unsent or past retention; for the names of tasks, see trimq job list"
        raise NoRoute(f"{task} has no job with the id or key {quote(job)}", advice=advice)
    return [each for each in found if each.id == job] or found


def _only(found: Sequence[JobStatus], key: str) -> JobStatus:
    """Of the jobs with one key, only one that can still be changed is meant."""
    candidates = [each for each in found if each.state in OPEN_STATES] or found[:1]
    if len(candidates) > 1:
        raise NoRoute(
            f"several jobs have the key {quote(key)}", advice=f"name one of {', '.join(e.id for e in candidates)}"
        )
    return candidates[0]


def _fields(job: JobStatus) -> dict[str, object]:
    plain = {name: getattr(job, name) for name in ("id", "topic", "group", "state", "reason", "attempt", "worker")}
    times = {name: _iso(getattr(job, name)) for name in ("sent_at", "since", "due")}
    failures = [asdict(each) | {"at": _iso(each.at)} for each in job.failures]
    body = {"body": None} if job.body is None else body_fields(job.body)
    return {**plain, "keys": list(job.keys), **times, **body, "failures": failures}


def _summary(job: JobStatus) -> str:
    if job.reason or (job.error is not None and job.state != "done"):
        return job.reason or str(job.error)
    return body_preview(job.body or b"")


def _when(job: JobStatus) -> str:
    return _relative(job.due or job.since or job.sent_at)


def _iso(at: datetime | None) -> str | None:
    return None if at is None else at.isoformat()


def _ago(at: datetime | None) -> str:
    return "" if at is None else ago(round(at.timestamp() * 1000))


def _relative(at: datetime | None) -> str:
    now = datetime.now(UTC)
    if at is None or at <= now:
        return _ago(at)
    return "in " + _ago(now - min(at - now, now - datetime(1971, 1, 1, tzinfo=UTC))).removesuffix(" ago")


def _moment(at: datetime | None) -> str:
    return "" if at is None else f"{at:%Y-%m-%d %H:%M:%S} UTC ({_relative(at)})"
