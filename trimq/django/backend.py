"""A backend for `django.tasks`, which Django has from version 6 on. Each of its queues is one task of an `App`."""

from __future__ import annotations

import builtins
import json
import pkgutil
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final, cast

import anyio.from_thread
import msgspec
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task as DjangoTask
from django.tasks import TaskContext, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

import trimq
from trimq.app import App, JobFailed, Task, injected
from trimq.client.attempt import attempt_of
from trimq.client.job_status import JobState, JobStatus
from trimq.client.model import DeadLetter, Received, outcome_of
from trimq.client.outcomes import Ending, decide
from trimq.client.tracebacks import text_of
from trimq.errors import BadRequest, TrimqError
from trimq.tasks.integrations import name_job

__all__ = ["Backend"]

PRIORITIES: Final = (-100, -10, -1, 0, 1, 10, 100)
RESULT_S: Final = 30.0
"""The time limit for reading a result, which is stored before its job is done."""
_OF_TASKS: Final = ("concurrency", "invisible", "retry", "timeout")
_STATUSES: Final = {
    JobState.RUNNING: TaskResultStatus.RUNNING,
    JobState.DONE: TaskResultStatus.SUCCESSFUL,
    JobState.DEAD: TaskResultStatus.FAILED,
}

_declared: dict[tuple[App, str], Task[..., _Success]] = {}
"""By topic. Django creates a backend in each thread, and an `App` takes a task once."""


@dataclass(frozen=True, slots=True)
class _Call:
    """The arguments of a job."""

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    priority: int
    run_after: datetime | None
    enqueued_at: datetime


@dataclass(frozen=True, slots=True)
class _Success:
    """The result of a job. The brokers store nothing else about a successful attempt."""

    value: Any
    started_at: datetime
    finished_at: datetime
    attempt: int
    worker: str


class Backend(BaseTaskBackend):  # type: ignore[misc]  # Django has no annotations
    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        options, where = dict(self.options), f"TASKS[{alias!r}]"
        app = pkgutil.resolve_name(options.pop("app")) if "app" in options else None
        self._priorities = sorted(set(options.pop("priorities", PRIORITIES)))
        if not isinstance(app, App):
            raise ImproperlyConfigured(f'{where} needs the option "app", which names an App, as in "shop.jobs:app"')
        if unknown := sorted(options.keys() - _OF_TASKS):
            raise ImproperlyConfigured(f"{where} has no option {unknown[0]!r}")
        if not self.queues:
            raise ImproperlyConfigured(f"{where} must list its QUEUES, so that workers know them")
        self._queues: dict[str, Task[..., _Success]] = {}
        for queue in sorted(self.queues):
            topic = f"django-{queue}" if alias == "default" else f"django-{alias}-{queue}"
            if (app, topic) not in _declared:
                _declared[app, topic] = self._declare(app, queue, topic=topic, **options)
            self._queues[queue] = _declared[app, topic]

    def _declare(self, app: App, queue: str, **options: Any) -> Task[..., _Success]:
        def run(
            task: str,
            args: list[Any],
            kwargs: dict[str, Any],
            priority: int,
            run_after: datetime | None,
            enqueued_at: datetime,
            message: Received = injected,
        ) -> _Success:
            name_job(task)
            worker = attempt_of(message).engine.instance.client_id
            result = self._result_of(_Call(task, args, kwargs, priority, run_after, enqueued_at), queue, message.id)
            result.worker_ids.extend([""] * (message.attempt - 1) + [worker])
            return self._run(result, message)

        run.__name__ = options["topic"]
        return cast("Task[..., _Success]", app.task(priorities=len(self._priorities), **options)(run))

    def _result_of(self, call: _Call, queue: str, id: str) -> TaskResult:
        """Return a result that has nothing yet but its call."""
        if not isinstance(task := import_string(call.task), DjangoTask):
            raise DeadLetter(f"{call.task} is not a task")
        task = task.using(
            priority=call.priority, queue_name=queue, run_after=_local(call.run_after), backend=self.alias
        )
        return replace(self._new_result(task, id, call.args, call.kwargs), enqueued_at=_local(call.enqueued_at))

    def _new_result(self, task: DjangoTask, id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        times = dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at", "finished_at"))
        call = {"task": task, "args": args, "kwargs": kwargs, "backend": self.alias}
        return TaskResult(id=id, status=TaskResultStatus.READY, errors=[], worker_ids=[], **call, **times)

    def _run(self, result: TaskResult, message: Received) -> _Success:
        began, task = datetime.now(UTC), result.task
        result = replace(
            result, status=TaskResultStatus.RUNNING, started_at=_local(began), last_attempted_at=_local(began)
        )
        task_started.send(type(self), task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        try:
            value = _as_json(task.call(*context, *result.args, **result.kwargs))
        except Exception as error:
            if _is_final(message, error):  # Django logs this signal as an error
                kind = type(error)
                errors = [
                    TaskError(exception_class_path=f"{kind.__module__}.{kind.__qualname__}", traceback=text_of(error))
                ]
                failed = replace(result, status=TaskResultStatus.FAILED, finished_at=timezone.now(), errors=errors)
                task_finished.send_robust(type(self), task_result=failed)
            raise
        success = _Success(value, began, datetime.now(UTC), message.attempt, result.worker_ids[-1])
        task_finished.send_robust(type(self), task_result=_succeeded(result, success))  # it must not run again
        return success

    def enqueue(self, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        self.validate_task(task)
        result = replace(self._new_result(task, "", args, kwargs), enqueued_at=_local(now := datetime.now(UTC)))
        at = task.run_after and task.run_after.astimezone(UTC)
        level = max(bisect_right(self._priorities, task.priority) - 1, 0)
        sender = self._queues[task.queue_name].blocking.options(priority=level, at=at)
        job = sender.send(task.module_path, result.args, result.kwargs, int(task.priority), at, now)
        task_enqueued.send(type(self), task_result=(result := replace(result, id=job.id)))
        return result

    def get_result(self, result_id: str) -> TaskResult:
        for queue, task in self._queues.items():
            try:
                job = task.blocking.job(result_id)
            except BadRequest:
                break
            if (status := job.status()).body is None or status.state in (JobState.UNKNOWN, JobState.GONE):
                continue
            try:
                result = self._result_of(msgspec.json.decode(status.body, type=_Call), queue, job.id)
            except (ImportError, DeadLetter) as error:  # a result must have its task
                raise TaskResultDoesNotExist(f"the task of {result_id} has been removed: {error}") from error
            result = _with_status(result, status)
            try:
                return _succeeded(result, job.result(timeout=RESULT_S)) if status.state == JobState.DONE else result
            except JobFailed as error:  # it has expired, or was too large
                raise TaskResultDoesNotExist(str(error)) from error
        raise TaskResultDoesNotExist(result_id)


def _as_json(value: object) -> Any:
    try:
        text = json.dumps(normalize_json(value), allow_nan=False, ensure_ascii=False)  # keys such as None become text
        return json.loads(text.encode())
    except (TypeError, ValueError, RecursionError) as error:  # its work is done, so it must not be retried
        raise DeadLetter(f"the task has run, but returned an invalid value: {error}") from error


def _is_final(message: Received, error: Exception) -> bool:
    """Return whether this failure makes its job a dead letter, as far as that can be known now."""
    outcome = outcome_of(error)
    with suppress(TrimqError):
        outcome = decide(outcome, message.attempt, anyio.from_thread.run(attempt_of(message).current_policy))
    return outcome.ending is Ending.DEAD


def _local(time: datetime | None) -> datetime | None:
    """Return a time in the form of `timezone.now()`."""
    return time if time is None or settings.USE_TZ else time.astimezone().replace(tzinfo=None)


def _path_of(error_type: str) -> str:
    """The brokers name the exceptions of Python and of trimq without their module, and a crash has none."""
    for module in builtins, trimq:
        if hasattr(module, error_type):
            return f"{module.__name__}.{error_type}"
    return error_type if "." in error_type else "trimq.app.JobFailed"


def _with_status(result: TaskResult, status: JobStatus) -> TaskResult:
    failures, is_running = status.failures, status.state == JobState.RUNNING
    workers = {each.attempt: each.worker for each in failures} | ({status.attempt: status.worker} if is_running else {})
    attempted = [each.at for each in failures] + ([status.since] if is_running and status.since else [])
    return replace(
        result,
        status=_STATUSES.get(status.state, TaskResultStatus.READY),
        started_at=_local(min(attempted, default=None)),
        last_attempted_at=_local(max(attempted, default=None)),
        finished_at=_local(status.since) if status.state == JobState.DEAD else None,
        errors=[
            TaskError(exception_class_path=_path_of(it.type), traceback=it.traceback or str(it)) for it in failures
        ],
        worker_ids=[workers.get(attempt + 1, "") for attempt in range(status.attempt)],
    )


def _succeeded(result: TaskResult, success: _Success) -> TaskResult:
    earlier = [*result.worker_ids, *[""] * success.attempt][: success.attempt - 1]
    result = replace(
        result,
        status=TaskResultStatus.SUCCESSFUL,
        started_at=result.started_at or _local(success.started_at),
        last_attempted_at=_local(success.started_at),
        finished_at=_local(success.finished_at),
        worker_ids=[*earlier, success.worker],
    )
    object.__setattr__(result, "_return_value", success.value)  # as Django's own backends do
    return result
