"""The doctor's rules for tasks. They rest on the brokers' counts of jobs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from shlex import quote

from trimq.admin.findings import Finding
from trimq.admin.jobs import TaskSummary, tasks_at
from trimq.admin.session import Session
from trimq.client.model import to_ms
from trimq.errors import BadRequest
from trimq.plural import plural
from trimq.wire.reasons import Reason

__all__ = ["named_alike", "of_task", "read_tasks"]


async def read_tasks(session: Session, leaders: Mapping[str, str]) -> Sequence[TaskSummary]:
    """Return no tasks if a broker cannot count jobs. The rules for consumer groups then apply alone."""
    try:
        return await tasks_at(session, leaders)
    except BadRequest as error:
        if error.reason != Reason.LEVEL_TOO_LOW:
            raise
        return []


def named_alike(tasks: Sequence[TaskSummary]) -> set[str]:
    """Return the consumer groups that have their topic's name, as those of `App.task` do."""
    return {task.group for task in tasks if task.group == task.topic}


def of_task(task: TaskSummary, late_ms: int, *, has_started: bool) -> Iterator[Finding]:
    """`late_ms` is the time before which a job is late. `has_started` is False before the task's first worker."""
    command = f"trimq job list {quote(task.topic)}" + (
        f" -g {quote(task.group)}" if task.group not in ("", task.topic) else ""
    )
    if len(task.functions) > 1:
        yield Finding(
            f"different tasks have the name {task.topic}",
            f"{' and '.join(task.functions)} run each other's jobs",
            "unless a deployment is moving the function or changing its account, give each service an App(name=...)",
        )
    if not task.group and task.waiting:
        yield Finding(
            f"topic {task.topic} has no consumer group",
            f"it keeps {plural(task.waiting, 'message')} until they are done",
            f"start a consumer, or purge it with trimq topic purge {quote(task.topic)}",
        )
    elif not has_started and not task.workers and task.waiting:
        yield Finding(
            f"task {task.topic} has never had a worker",
            f"its backlog is {plural(task.waiting, 'job')}",
            f"start a worker whose application declares it, or check the names that its senders use; {command}",
        )
    elif task.retrying and task.oldest is not None and to_ms(task.oldest) < late_ms and not task.waiting:
        yield Finding(
            f"jobs of {task.topic} keep failing",
            f"{task.retrying:,} of them wait for another attempt",
            f"see their errors with {command} --state retrying",
        )
