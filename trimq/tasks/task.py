"""A task, which is a function that workers run, and its jobs. A job is an ordinary message, popped by one group."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import nullcontext, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property, partial, update_wrapper
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, Protocol, Self, TypeVar, cast

import anyio

from trimq.client.bodies import JSON, explain
from trimq.client.callbacks import report_recovery
from trimq.client.client import Client
from trimq.client.connection import Instance, unacknowledged
from trimq.client.job_status import JobState, JobStatus, as_message_key, error_text
from trimq.client.model import Message, MessageFields, Receipt, SendStatus
from trimq.client.outages import through_outage
from trimq.client.unawaited import noted
from trimq.client.waits import waiting_for_handler
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.message.names import RESULTS_SUFFIX
from trimq.message.properties import NEEDS_PRIORITIES
from trimq.tasks.arguments import Arguments, Codec
from trimq.tasks.resources import Resources
from trimq.tasks.results import JobFailed, Outcome, is_final, result_message
from trimq.tasks.slots import waiting_for_result
from trimq.tasks.topics import DeclaredTopic, TopicSpec
from trimq.tasks.waiting import ResultReader

__all__ = ["WANTS_RESULT", "BlockingJob", "Definition", "Host", "Job", "RelayedJobs", "Task", "TaskSettings"]

log = library_log(__name__)

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

WANTS_RESULT: Final = "wantsResult"
"""The property of a job whose result is stored."""


class Host(Protocol):
    """What a task needs of its application: a way to call a function with a client, in that client's event loop."""

    async def _with_client(self, work: Callable[[Client], Awaitable[T]]) -> T: ...

    def _with_client_blocking(self, work: Callable[[Client], Awaitable[T]], timeout: float | None) -> T: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskSettings:
    """The validated arguments of `App.task`."""

    topic: str
    group: str
    results: bool | None
    priorities: int | None
    ordered: bool
    until_done: bool
    cron: str | None
    zone: str
    latest_only: bool = False
    timeout_s: float | None = None
    invisible_s: float | None = None
    formerly: tuple[tuple[str, str], ...] = ()
    """The topics and consumer groups of its earlier names."""

    @property
    def results_topic(self) -> str:
        return self.topic + RESULTS_SUFFIX

    @property
    def results_group(self) -> str:
        """The consumer group that turns dead letters into results."""
        return self.group + RESULTS_SUFFIX


@dataclass(slots=True)
class _ClientState:
    """What the tasks remember for one client."""

    instance: Instance
    topics: dict[str, DeclaredTopic] = field(default_factory=dict)
    readers: dict[str, ResultReader] = field(default_factory=dict)


class Definition:
    """The part of a task that its senders, jobs and workers share."""

    def __init__(
        self, host: Host, function: Callable[..., object], settings: TaskSettings, resources: Resources
    ) -> None:
        self.host = host
        self.function = function
        self.settings = settings
        self.name: str = getattr(function, "__name__", settings.topic)
        self._resources = resources
        for parameter in inspect.signature(function).parameters.values():
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise BadRequest(f"task {self.name} cannot have {parameter}", advice="name each parameter")
        self.former = [
            Definition(host, function, replace(settings, topic=topic, group=group, cron=None, formerly=()), resources)
            for topic, group in settings.formerly
        ]
        """The same task under its earlier names. Workers run their jobs too, and cancel their schedules."""

    @cached_property
    def arguments(self) -> Arguments:
        """They are examined at the first use, because resources and types may be declared after the task."""
        return Arguments(self.name, self.function, self._resources)

    @cached_property
    def has_results(self) -> bool:
        returns, chosen = self.arguments.returns, self.settings.results
        if (returns is type(None) and chosen is None) or chosen is False:
            return False
        Codec(returns)
        return True

    @cached_property
    def result_codec(self) -> Codec:
        is_annotated = inspect.signature(self.function).return_annotation is not inspect.Signature.empty
        return Codec(self.arguments.returns if is_annotated else Any)

    def topic_in(self, client: Client) -> DeclaredTopic:
        topics, settings = client.instance.feature(_ClientState).topics, self.settings
        if settings.topic not in topics:
            spec = TopicSpec(
                settings.topic, is_ordered=settings.ordered, group=settings.group, is_kept=settings.until_done
            )
            if settings.priorities is not None:
                spec = replace(spec, queues=settings.priorities, has_priorities=True)
            topics[settings.topic] = DeclaredTopic(client, spec)
        return topics[settings.topic]

    def results_topic_in(self, client: Client) -> DeclaredTopic:
        topics, name = client.instance.feature(_ClientState).topics, self.settings.results_topic
        if name not in topics:
            topics[name] = DeclaredTopic(client, TopicSpec(name, queues=1))
        return topics[name]

    async def refer(self, repeat: Message, first: str, client: Client) -> None:
        """Give a job that its idempotency key has kept from being stored the result of the first.

        Raises `TrimqError` if it should be repeated.
        """
        if WANTS_RESULT not in repeat.properties:
            return
        try:
            await (topic := self.results_topic_in(client)).prepare()
            await topic.send(result_message(topic.name, repeat.id, Outcome(same_as=first)))
        except TrimqError as error:
            if not is_final(error):
                raise
            log.error("a repeated job will have no result", extra={"id": repeat.id, "error": error})

    async def send(self, message: Message, client: Client) -> Receipt:
        await (topic := self.topic_in(client)).prepare(message.order_key)
        reader = client.instance.feature(_ClientState).readers.get(self.settings.results_topic)
        if reader and message.properties:
            reader.expect(message.id)
        try:
            receipt = await client._sender.send(message)
        except NoRoute:
            topic.doubt()
            raise
        route = client.instance.routes.known(receipt.queue.topic) if receipt.duplicate else None
        if route is None or any(each.group == receipt.queue.group for each in route.write_queues):  # not if drained
            await topic.protect(receipt.queue.group, receipt.offset)
        if receipt.status is not SendStatus.OK:
            raise unacknowledged(receipt.status, receipt.id)
        return receipt

    async def status(self, job: str, client: Client) -> JobStatus:
        status = await client.admin.job(self.settings.topic, job, group=self.settings.group)
        for former in self.former:
            if status.state is JobState.UNKNOWN and (found := await former.status(job, client)).sent_at is not None:
                return found
        return status

    async def cancel(self, job: str, client: Client) -> bool:
        settings = (await self._holder(job, client)).settings
        return await client.admin.cancel_job(settings.topic, job, group=settings.group)

    async def find(self, idempotency_key: str, client: Client) -> str | None:
        for settings in (task.settings for task in (self, *self.former)):
            if found := await client.admin.find_jobs(settings.topic, idempotency_key, group=settings.group):
                return found[0].id
        return None

    async def _holder(self, job: str, client: Client) -> Definition:
        """Return the task under the name to which a job was sent."""
        topic = (await self.status(job, client)).topic if self.former else self.settings.topic
        return next(task for task in (self, *self.former) if task.settings.topic == topic)

    async def result_by_id(self, job: str, client: Client) -> Any:
        """Like `result`, for a job that may have been sent under a former name."""
        holder = self
        with suppress(BadRequest):  # older brokers cannot tell
            holder = await through_outage(client.instance, partial(self._holder, job, client))
        return await holder.result(job, client)

    async def result(self, job: str, client: Client) -> Any:
        readers, settings = client.instance.feature(_ClientState).readers, self.settings
        if settings.results_topic not in readers:
            states = partial(client.admin._job_state, settings.topic, settings.group)
            readers[settings.results_topic] = ResultReader(client, settings.results_topic, states)
        reader, reported = readers[settings.results_topic], job
        with waiting_for_result(settings.topic, client.instance), waiting_for_handler(job):
            outcome = await reader.wait(job)
            if isinstance(outcome, Outcome) and (reported := outcome.same_as or job) != job:
                outcome = await reader.wait(reported)
        if isinstance(outcome, JobStatus):
            raise self._without_result(job, outcome)
        if (error := outcome.error) is not None:
            report_recovery(reported)
            text = f"job {job} of {self.name} failed: {error_text(error.type, error.reason)}"
            state = JobState.DONE if error.has_run else JobState.DEAD
            raise JobFailed(text, id=job, error_type=error.type, state=state)
        try:
            return self.result_codec.decode(bytes(outcome.value), outcome.details)
        except Exception as invalid:  # a validator may raise anything
            raise BadRequest(f"the result of job {job} has another type: {explain(invalid):.1024}") from invalid

    def _without_result(self, job: str, status: JobStatus) -> JobFailed:
        if status.state is JobState.DEAD:
            error_type = "" if status.error is None else status.error.type
            return JobFailed(
                f"job {job} of {self.name} failed: {status.error or 'it is dead'}", id=job, error_type=error_type
            )
        if status.state is JobState.GONE:
            return JobFailed(f"job {job} of {self.name} will not run: {status.reason}", id=job, state=status.state)
        if status.state is JobState.UNKNOWN:
            return JobFailed(f"job {job} of {self.name} was deleted, and has no result", id=job, state=status.state)
        advice = "its first sender has asked for none, or the result has expired"
        return JobFailed(
            f"job {job} of {self.name} is done, but has no result", id=job, state=status.state, advice=advice
        )


class RelayedJobs:
    """Does for the jobs that an outbox's relay sends what `Definition.send` does for others."""

    def __init__(self, tasks: Iterable[Definition], client: Client) -> None:
        self._tasks = {task.settings.topic: task for task in tasks}
        self._client = client

    async def stored(self, topic: str, group: str, offset: int | None) -> None:
        if topic in self._tasks:
            await self._tasks[topic].topic_in(self._client).protect(group, offset)

    async def repeated(self, message: Message, first: Receipt) -> None:
        if message.topic in self._tasks:
            await self._tasks[message.topic].refer(message, first.id, self._client)


@dataclass(frozen=True, slots=True)
class _JobBase:
    _task: Definition = field(repr=False)
    id: str
    """The id of the job's message. With it, `Task.job` finds the job in any process."""
    receipt: Receipt | None = field(default=None, compare=False)
    """The result of sending it, unless it comes from `Task.job`."""
    _wants_result: bool = field(default=True, repr=False, compare=False)

    def _reading(self) -> Callable[[Client], Awaitable[Any]]:
        if not self._task.has_results:
            advice = "annotate its return type, or declare it with results=True"
            raise BadRequest(f"task {self._task.name} stores no results", advice=advice)
        if not self._wants_result:
            raise BadRequest(f"job {self.id} was sent with result=False", advice="")
        return partial(self._task.result if self.receipt else self._task.result_by_id, self.id)


class Job(_JobBase, Generic[R]):
    """One call of a task, which has been sent. `Task.send`, `Task.job` and `Task.find` return it.

    For example:

        job = await bill.send(42, Decimal("9.90"))
        print(job.id, await job.result())
    """

    __slots__ = ()

    async def result(self, *, timeout: float | timedelta | None = None) -> R:
        """Wait for the job to end, and return what the task returned. For an unknown job, the wait goes on.

            invoice = await job.result(timeout=30)

        Raises:
            JobFailed: if the job is dead or gone, or is done without a result.
            TimeoutError: after `timeout` seconds. The job continues.
            Denied: if the account may not read the task's results.
            BadRequest: if the task stores no results, or the job was sent with `result=False`.
        """
        with nullcontext() if timeout is None else anyio.fail_after(_seconds(timeout)):
            result: R = await self._task.host._with_client(self._reading())
        return result

    async def status(self) -> JobStatus:
        """Return what has become of the job: its state, attempt, worker and failures.

        For example:

            status = await job.status()
            print(status.state, status.attempt, status.error)
        """
        return await self._task.host._with_client(partial(self._task.status, self.id))

    async def cancel(self) -> bool:
        """Remove the job, also if it is dead. Return False if it is running, has ended otherwise, or is unknown.

        For example:

            job = await bill.options(delay=timedelta(days=1)).send(42, Decimal("9.90"))
            was_cancelled = await job.cancel()
        """
        return await self._task.host._with_client(partial(self._task.cancel, self.id))


class BlockingJob(_JobBase, Generic[R]):
    """A `Job` for code without an event loop.

    For example:

        job = bill.blocking.send(42, Decimal("9.90"))
        print(job.result(timeout=30), job.status().state)
    """

    __slots__ = ()

    def result(self, *, timeout: float | timedelta | None = None) -> R:
        """Like `Job.result`."""
        result: R = self._task.host._with_client_blocking(self._reading(), _seconds(timeout))
        return result

    def status(self) -> JobStatus:
        """Like `Job.status`."""
        return self._task.host._with_client_blocking(partial(self._task.status, self.id), None)

    def cancel(self) -> bool:
        """Like `Job.cancel`."""
        return self._task.host._with_client_blocking(partial(self._task.cancel, self.id), None)


def _seconds(timeout: float | timedelta | None) -> float | None:
    return timeout.total_seconds() if isinstance(timeout, timedelta) else timeout


class _Sender(Generic[P]):
    def __init__(self, task: Definition, fields: MessageFields | None = None, *, wants_result: bool = True) -> None:
        self._task = task
        self._fields: MessageFields = fields or {}
        self._wants_result = wants_result

    def options(
        self,
        *,
        delay: timedelta | None = None,
        at: datetime | None = None,
        priority: int | None = None,
        idempotency_key: str | None = None,
        require_same_body: bool | None = None,
        order_key: str | None = None,
        result: bool | None = None,
    ) -> Self:
        """Return the task with options for its sends. The task itself stays as it is.

            await bill.options(delay=timedelta(minutes=5), idempotency_key="order-42").send(42, Decimal("9.90"))

        Args:
            delay: Run the job this much later.
            at: Run the job at this time.
            priority: From 0 up to, but not including, the task's `priorities`. Higher ones run first.
            idempotency_key: Within the topic's window, a second send with this key returns the first job.
            require_same_body: Raise `BadRequest` instead, unless the first job had the same arguments.
            order_key: For an ordered task, the job starts after those with this key that were sent before it.
            result: False if nobody will ask for the result, which is then not stored.

        Raises:
            BadRequest: if the task does not have this priority, or gets an `order_key` without being `ordered`.
        """
        priorities = self._task.settings.priorities
        if priority is not None and priority not in range(priorities or 0):
            known = f"priorities 0 to {priorities - 1}" if priorities else "no priorities"
            raise BadRequest(
                f"task {self._task.name} has {known}", advice="set their number with @app.task(priorities=)"
            )
        if order_key is not None and not self._task.settings.ordered:
            raise BadRequest(f"task {self._task.name} is not ordered", advice="declare it with @app.task(ordered=True)")
        keys = {"idempotency_key": idempotency_key, "require_same_body": require_same_body, "order_key": order_key}
        given = {"delay": delay, "at": at, "priority": priority, **keys}
        changed = copy(self)
        changed._fields = cast(MessageFields, self._fields | {name: it for name, it in given.items() if it is not None})
        changed._wants_result = self._wants_result if result is None else result
        return changed

    def message(self, *args: P.args, **kwargs: P.kwargs) -> Message:
        """Return the message of a job, for `trimq.outbox.put` or a producer. Its `id` is that of the job.

            with db:  # the job is sent if this transaction commits
                db.execute("insert into orders values (42)")
                outbox.put(db, bill.message(42, Decimal("9.90")))

        Raises `BadRequest` if the arguments do not match the task's parameters.
        """
        task = self._task
        body, properties = task.arguments.encode(args, kwargs)
        fields: MessageFields = {**self._fields, "content_type": JSON}
        if task.settings.priorities is not None:
            fields.setdefault("priority", 0)
            properties[NEEDS_PRIORITIES] = "1"
        if isinstance(key := fields.get("idempotency_key"), str) and key.isprintable() and key:
            fields["keys"] = [as_message_key(key)]
        if task.has_results and self._wants_result:
            properties[WANTS_RESULT] = "1"
        fields["properties"] = properties
        return Message.of(task.settings.topic, body, **fields)


class BlockingTask(_Sender[P], Generic[P, R]):
    """A task for code without an event loop, such as the views of Django and Flask. `Task.blocking` returns it.

    For example:

        job = bill.blocking.options(idempotency_key="order-42").send(42, Decimal("9.90"))
    """

    def send(self, *args: P.args, **kwargs: P.kwargs) -> BlockingJob[R]:
        """Like `Task.send`. If the application is not running, this uses `trimq.blocking.shared`.

        For example:

            job = bill.blocking.send(42, Decimal("9.90"))
        """
        receipt = self._task.host._with_client_blocking(partial(self._task.send, self.message(*args, **kwargs)), None)
        return BlockingJob(self._task, receipt.id, receipt, self._wants_result)

    def job(self, id: str) -> BlockingJob[R]:
        """Return the job with this id, which any process may have sent."""
        return BlockingJob(self._task, _checked_id(id))

    def find(self, idempotency_key: str) -> BlockingJob[R] | None:
        """Like `Task.find`."""
        id = self._task.host._with_client_blocking(partial(self._task.find, idempotency_key), None)
        return None if id is None else BlockingJob(self._task, id)


class Task(_Sender[P], Generic[P, R]):
    """A function that workers run in the background. `App.task` creates it.

        job = await bill.send(42, Decimal("9.90"))  # a worker runs it
        invoice = await bill(42, Decimal("9.90"))  # it runs here and now, as in a unit test

    A direct call sends and injects nothing.
    """

    def __init__(self, host: Host, function: Callable[P, object], settings: TaskSettings, resources: Resources) -> None:
        super().__init__(Definition(host, function, settings, resources))
        update_wrapper(self, function, updated=())
        self.topic = settings.topic
        """The name of the topic that holds its jobs."""
        self.group = settings.group
        """The name of its workers' consumer group."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:  # Any: a result, or a coroutine that returns one
        """Call the function here and now, as in a unit test. Nothing is sent or injected."""
        return self._task.function(*args, **kwargs)

    if not TYPE_CHECKING:  # type checkers must still report unknown attributes

        def __getattr__(self, name: str) -> object:
            if name in ("delay", "apply_async", "kiq", "enqueue"):
                raise AttributeError(f"a task has no {name}: write `await task.send(...)` or task.blocking.send(...)")
            raise AttributeError(f"'Task' object has no attribute {name!r}", name=name, obj=self)

    def __repr__(self) -> str:
        return f"<task {self._task.name}>"

    def send(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, Job[R]]:
        """Send a job with these arguments, and return it once it is stored. The call must be awaited.

            job = await bill.send(42, amount=Decimal("9.90"))

        Raises:
            BadRequest: if the arguments do not match the task's parameters.
            RuntimeError: if the application is not running; see `App.sending`. Under Django it need not be.
            TrimqError: if the job could not be sent, as for `Producer.send`.
        """
        return noted(self._send(self.message(*args, **kwargs)))

    async def _send(self, message: Message) -> Job[R]:
        receipt = await self._task.host._with_client(partial(self._task.send, message))
        return Job(self._task, receipt.id, receipt, self._wants_result)

    def job(self, id: str) -> Job[R]:
        """Return the job with this id, which any process may have sent.

            invoice = await bill.job(job_id).result(timeout=30)

        Raises `BadRequest` if `id` does not have the form of a job's id.
        """
        return Job(self._task, _checked_id(id))

    async def find(self, idempotency_key: str) -> Job[R] | None:
        """Return the newest job that was sent with this key, also after the key's window, or None.

        For example:

            await bill.options(idempotency_key="order-42").send(42, Decimal("9.90"))
            if job := await bill.find("order-42"):
                print(await job.status())
        """
        id = await self._task.host._with_client(partial(self._task.find, idempotency_key))
        return None if id is None else Job(self._task, id)

    @property
    def blocking(self) -> BlockingTask[P, R]:
        """The same task, with methods that need no `await`.

        For example:

            invoice = bill.blocking.send(42, Decimal("9.90")).result(timeout=30)
        """
        return BlockingTask(self._task, self._fields, wants_result=self._wants_result)


def _checked_id(id: object) -> str:
    if not isinstance(id, str) or not (id.isascii() and id.isalnum()):
        raise BadRequest(f"{id!r:.60} is not the id of a job", advice="pass job.id")
    return id
