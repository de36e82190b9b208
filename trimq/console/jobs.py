"""The pages and actions for tasks and their jobs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime

from trimq.admin.api import Admin
from trimq.admin.jobs import TaskSummary
from trimq.admin.session import in_parallel, note_gap, optional
from trimq.client.job_status import JobStatus
from trimq.client.model import to_ms
from trimq.console.arguments import PAGE_SIZE, Arguments, Row, needed, queue_text
from trimq.console.bodies import IN_LIST, IN_PAGE, shown_body
from trimq.errors import BadRequest, Denied, TrimqError

__all__ = ["JobPages"]

SEARCHED_TASKS_MAX = 500
SELECTED_MAX = 200
_FIRST_SHOWN = ("dead", "retrying", "running", "waiting", "scheduled")
"""A task's page opens at the first of these states that has jobs."""


class JobPages:
    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def tasks(self, arguments: Arguments) -> Row:
        """Return the tasks with their counts, and with `q` the jobs that have this id or key."""
        tasks = await self._admin.tasks()
        found = await self.find(arguments.get("q", ""), tasks)
        return {"rows": [_task_row(each) for each in tasks], "found": found}

    async def find(self, word: str, tasks: Sequence[TaskSummary] | None = None) -> list[Row]:
        async def search(task: TaskSummary) -> Sequence[JobStatus]:
            with optional(task.topic):
                return await self._admin.find_jobs(task.topic, word.strip(), group=task.group)
            return ()

        if tasks is None:
            tasks = ()
            with optional("jobs"), suppress(BadRequest, Denied):  # older brokers and some accounts know no jobs
                tasks = await self._admin.tasks()
        if not word.strip():
            return []
        if len(tasks) > SEARCHED_TASKS_MAX:
            reason = f"only {SEARCHED_TASKS_MAX} of {len(tasks)} tasks were searched"
            note_gap("some tasks", TrimqError(reason, advice="search within a task"))
        found = await in_parallel(tasks[:SEARCHED_TASKS_MAX], search)
        return [_job_row(job, IN_LIST) for jobs in found for job in jobs]

    async def jobs(self, arguments: Arguments) -> Row:
        """Return a task's counts, and one page of its jobs in a `state`, or those with the id or key `q`."""
        task = await self._admin.task(needed(arguments, "task"), group=arguments.get("group", ""))
        if word := arguments.get("q", "").strip():
            return {"task": _task_row(task), "state": "", "rows": await self.find(word, [task]), "next": ""}
        state = arguments.get("state") or next((each for each in _FIRST_SHOWN if getattr(task, each)), "done")
        page = await self._admin.jobs(
            task.topic, state, group=task.group, limit=PAGE_SIZE, cursor=arguments.get("cursor", "")
        )
        rows = [_job_row(each, IN_LIST) for each in page.jobs]
        return {"task": _task_row(task), "state": state, "rows": rows, "next": page.cursor}

    async def job(self, arguments: Arguments) -> Row:
        job = await self._admin.job(
            needed(arguments, "task"), needed(arguments, "id"), group=arguments.get("group", "")
        )
        failures = [asdict(each) | {"at": to_ms(each.at), "error": str(each)} for each in job.failures]
        place = None if job.queue is None else {"topic": job.queue.topic, "queue": queue_text(job.queue)}
        return {**_job_row(job, IN_PAGE), "failures": failures, "place": place and {**place, "offset": job.offset}}

    async def retry_jobs(self, arguments: Arguments) -> Row:
        again = bool(arguments.get("again"))
        return await _change(
            arguments, lambda task, id, group: self._admin.retry_job(task, id, group=group, again=again)
        )

    async def cancel_jobs(self, arguments: Arguments) -> Row:
        return await _change(arguments, lambda task, id, group: self._admin.cancel_job(task, id, group=group))


async def _change(arguments: Arguments, change: Callable[[str, str, str], Awaitable[bool]]) -> Row:
    """Change the jobs `ids`. After the first has been changed, an error is reported with the count."""
    task, ids = needed(arguments, "task"), list(dict.fromkeys(needed(arguments, "ids").split()))
    if len(ids) > SELECTED_MAX:
        raise BadRequest(f"select at most {SELECTED_MAX} jobs", advice="")
    changed = 0
    for id in ids:
        try:
            changed += await change(task, id, arguments.get("group", ""))
        except TrimqError as error:
            if not changed:
                raise
            return {"changed": changed, "left": len(ids) - changed, "reason": str(error)}
    return {"changed": changed, "left": len(ids) - changed, "reason": ""}


def _ms(at: datetime | None) -> int | None:
    return None if at is None else to_ms(at)


def _task_row(task: TaskSummary) -> Row:
    return asdict(task) | {"oldest": _ms(task.oldest)}


def _job_row(job: JobStatus, body_max: int) -> Row:
    return {
        **{
            name: getattr(job, name)
            for name in ("id", "topic", "group", "state", "reason", "attempt", "worker", "keys")
        },
        "sent": _ms(job.sent_at),
        "since": _ms(job.since),
        "due": _ms(job.due),
        "error": "" if job.error is None else str(job.error),
        **({"body": None} if job.body is None else shown_body(job.body, body_max)),
    }
