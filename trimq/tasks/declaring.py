"""The options of `App.task`, and what a worker does for a task beside calling its function."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, ParamSpec, Protocol, TypedDict, TypeVar, overload

import msgspec

from trimq.client.attempt import attempt_of
from trimq.client.bodies import explain
from trimq.client.client import Client
from trimq.client.model import Received, Start
from trimq.client.outcomes import DONE
from trimq.client.pop_consumer import PopConsumer
from trimq.client.time_limit import lift_time_limit
from trimq.errors import BadRequest, TrimqError
from trimq.logs import library_log
from trimq.message import properties
from trimq.message.names import check_group, check_topic, dlq_topic
from trimq.message.retry import RetryPolicy
from trimq.tasks.results import Failed, Outcome, ResultWriter, digest_of, result_message
from trimq.tasks.rights import require_right_to_send
from trimq.tasks.task import WANTS_RESULT, Definition, Task, TaskSettings

__all__ = ["TaskDecorator", "TaskOptions", "TaskWorker", "prefix_of", "settings_of"]

log = library_log(__name__)

P = ParamSpec("P")
R = TypeVar("R")

PRIORITIES_MAX: Final = 64
REPORT_AGAIN: Final = timedelta(seconds=10)


class TaskOptions(TypedDict, total=False):
    """The options of `App.task`."""

    topic: str
    """By default, the function's name. In a named application, it gets that name as a prefix."""
    group: str
    """The consumer group, which gets the same prefix. By default, the topic's name."""
    formerly: str | Sequence[str] | Mapping[str, str]
    """The whole names of its earlier topics, whose jobs still run. A mapping also gives their consumer groups."""
    timeout: float | timedelta
    """The seconds after which an attempt is cancelled, and has failed. By default there is no limit."""
    retry: RetryPolicy
    concurrency: int
    """The most jobs that run at once in one process, 20 by default."""
    invisible: float | timedelta
    """The seconds after which the job of a worker that has died runs again, 60 by default."""
    results: bool
    """Whether results are stored. By default they are if the return annotation is other than None."""
    priorities: int
    """The number of priorities. It cannot be added to a topic that exists."""
    ordered: bool
    """Run the jobs with the same `order_key` one at a time, in the order in which they were sent."""
    cron: str
    """A cron expression, on which the brokers send a job without arguments."""
    zone: str
    """Its time zone, UTC by default."""
    latest_only: bool
    """Run one of its occurrences at a time, and cancel one that has yet to run when the next is due."""
    until_done: bool
    """False leaves the topic's retention alone, so that unfinished jobs may expire."""


class TaskDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


def prefix_of(name: object) -> str:
    """Return how the names of an application's topics and groups start. No prefix starts with another."""
    if name is None:
        return ""
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_]+", name):
        raise BadRequest(f"an application cannot have the name {name!r:.60}", advice="use letters, digits and _")
    return f"{name}-"


def settings_of(function: Callable[..., object], options: TaskOptions, prefix: str = "") -> TaskSettings:
    """Apply the defaults. Raises `BadRequest`."""
    if not callable(function):
        raise BadRequest(f"@app.task takes keyword options only, got {function!r:.60}", advice="write topic=...")
    name = getattr(function, "__name__", "")
    if "topic" not in options and not (name.isascii() and name.isidentifier()):
        raise BadRequest(f"{function!r:.60} has no name that a topic can have", advice="write @app.task(topic=...)")
    topic = check_topic(options.get("topic", name))
    group = check_group(options.get("group", topic))
    priorities = options.get("priorities")
    if priorities is not None and priorities not in range(2, PRIORITIES_MAX + 1):
        raise BadRequest(f"priorities must be 2 to {PRIORITIES_MAX}, got {priorities!r}")
    if priorities is not None and options.get("ordered"):
        raise BadRequest("a task cannot have both priorities and an order")
    for option in "zone", "latest_only":
        if option in options and "cron" not in options:
            raise BadRequest(f"{option} has no effect without cron")
    settings = TaskSettings(
        topic=prefix + topic,
        group=prefix + group,
        results=options.get("results"),
        priorities=priorities,
        ordered=options.get("ordered", False),
        until_done=options.get("until_done", True),
        cron=options.get("cron"),
        zone=options.get("zone", "UTC"),
        latest_only=options.get("latest_only", False),
        timeout_s=_seconds("timeout", options.get("timeout")),
        invisible_s=_seconds("invisible", options.get("invisible")),
        formerly=_former_names(options.get("formerly", ())),
    )
    if settings.formerly and settings.ordered:
        advice = "stop its senders, wait until its jobs are done, and then rename it"
        raise BadRequest("the jobs of an ordered task would overtake those under its former name", advice=advice)
    names = [(settings.topic, settings.group), *settings.formerly]
    if any(len(set(column)) < len(names) for column in zip(*names, strict=True)):
        raise BadRequest(f"formerly repeats a topic or consumer group of task {settings.topic}")
    check_topic(settings.results_topic)
    check_group(settings.results_group)
    return settings


def _seconds(option: str, given: object) -> float | None:
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if seconds is None or (isinstance(seconds, int | float) and seconds > 0):
        return seconds
    raise BadRequest(f"{option} must be a positive number of seconds or a timedelta, got {given!r}")


def _former_names(given: str | Sequence[str] | Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    if isinstance(given, str):
        given = [given]
    groups = given if isinstance(given, Mapping) else {topic: topic for topic in given}
    return tuple((check_topic(topic), check_group(group)) for topic, group in groups.items())


def _full_name(task: Definition) -> str:
    """Return the module and name of a task's function. A script's module has the name under which it is imported."""
    module = getattr(task.function, "__module__", "")
    if module in ("__main__", "__mp_main__"):
        spec, path = getattr(sys.modules[module], "__spec__", None), getattr(sys.modules[module], "__file__", "")
        module = spec.name if spec is not None else Path(path).stem
    return f"{module}.{task.name}"


class TaskWorker:
    """One task in one running application."""

    def __init__(self, task: Definition, client: Client) -> None:
        self._task = task
        self._client = client
        self._results = ResultWriter(client, task.results_topic_in(client))
        client.instance.task_functions[task.settings.group] = _full_name(task)

    @staticmethod
    def needed_rights(task: Definition) -> Iterator[tuple[str, str]]:
        """Yield the rights to send and run a task, beside those that every handler needs."""
        topic = task.settings.topic
        yield from (("create", topic), ("send", topic))
        if task.has_results:
            yield from ((right, task.settings.results_topic) for right in ("create", "send", "read"))
            yield "use", task.settings.results_group

    async def set_up(self) -> bool:
        """Set up the task's topics. Return False if that must be repeated. Raises `TrimqError`."""
        task = self._task
        if task.settings.cron is not None and task.arguments.required:
            missing = task.arguments.required[0]
            raise BadRequest(f"task {task.name} has a cron schedule, so its parameter {missing} needs a default")
        is_complete = await task.topic_in(self._client).declare()
        if task.has_results:
            await task.results_topic_in(self._client).declare()
            await require_right_to_send(self._client, task.settings.results_topic)
        return is_complete

    async def store_result(self, job: Received, result: object) -> None:
        if WANTS_RESULT not in job.properties or not self._task.has_results:
            return
        if attempt_of(job).outcome not in (None, DONE):  # it has retried, released or dead-lettered itself
            return
        lift_time_limit(job)
        try:
            value, details = self._task.result_codec.encode(result)
            outcome = Outcome(value=msgspec.Raw(value), digest=digest_of(job), details=details)
        except Exception as error:  # a validator may raise anything, and the job must not run again
            reason = error.message if isinstance(error, BadRequest) else explain(error) or type(error).__name__
            failed = Failed.of_result(f"is invalid: {reason}")
            log.error("a task has returned an invalid result", extra={"task": self._task.name, "error": failed.reason})
            outcome = Outcome(error=failed, digest=digest_of(job))
        await self._results.store(job.id, outcome)

    def open_dead_letters(self) -> AbstractAsyncContextManager[PopConsumer] | None:
        """Return the consumer for `store_failure`, if there are results. Only a broker knows that a job has ended."""
        settings = self._task.settings
        if not self._task.has_results:
            return None
        return self._client.pop(dlq_topic(settings.group), group=settings.results_group, start=Start.FIRST)

    async def store_failure(self, letter: Received) -> None:
        if WANTS_RESULT in letter.properties:
            found = letter.all_properties
            failed = Failed(found.get(properties.DLQ_REASON, ""), found.get(properties.DLQ_ERROR_TYPE, ""))
            outcome = Outcome(error=failed, digest=digest_of(letter))
            message = result_message(self._task.settings.results_topic, letter.id, outcome)
            try:
                await self._task.results_topic_in(self._client).send(message)
            except TrimqError as error:  # a dead letter may have no attempt left, and a release uses none
                log.warning("cannot store the error of a job, will retry", extra={"id": letter.id, "error": error})
                await letter.release(REPORT_AGAIN)
