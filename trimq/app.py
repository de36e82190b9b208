"""A framework for services that consist of background tasks and message handlers.

    from trimq.app import App

    app = App(name="shop")

    @app.task(timeout=30)
    async def bill(order_id: int, amount: Decimal) -> Invoice:
        return Invoice(order_id, amount)

    @app.on("orders", group="audit")
    async def record(order: Order) -> None:
        print(order.id, order.amount)

Run it with `trimq run module:app`, with `app.run()`, or inside a web application: `FastAPI(lifespan=app.lifespan)`.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    ParamSpec,
    Protocol,
    Self,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)

import anyio
import sniffio

from trimq.blocking.portal import portal_to_this_loop
from trimq.client.callbacks import call_in_thread, is_async, refuse_generator
from trimq.client.client import Client, connect, default_namesrv
from trimq.client.engine import CLOSE_GRACE_S
from trimq.client.handlers import check_concurrency
from trimq.client.model import EVERYTHING, Filter, Start
from trimq.client.options import ConnectOptions, Limits, PopOptions, PushOptions
from trimq.client.outages import through_outage
from trimq.client.pop_consumer import PopConsumer
from trimq.client.push_consumer import PushConsumer
from trimq.client.signals import stopping_at_signals
from trimq.client.time_limit import until_given_up
from trimq.client.timing import open_background
from trimq.client.unawaited import is_in_handler
from trimq.errors import BadRequest, TrimqError
from trimq.escape import escape
from trimq.logs import library_log
from trimq.message.allocation import AllocationStrategy
from trimq.message.names import DEFAULT_TOPIC, DLQ_PREFIX, check_topic
from trimq.message.retry import RetryPolicy
from trimq.outbox.database import Connection
from trimq.outbox.relay import Relay, running_relay
from trimq.tasks import Job, JobFailed, Task, injected
from trimq.tasks.declaring import TaskDecorator, TaskOptions, TaskWorker, prefix_of, settings_of
from trimq.tasks.dispatch import CallNext, Group, Handler, Host, Middleware, dispatcher
from trimq.tasks.hooks import Hook
from trimq.tasks.integrations import django_wrappers, uses_django, with_sentry
from trimq.tasks.log_filter import JobIdFilter
from trimq.tasks.reading import ArgumentReader
from trimq.tasks.resources import Resources
from trimq.tasks.running import FromOtherThread, Run, in_loop_of, thread_calls, through_portal
from trimq.tasks.schedule import TaskSchedule
from trimq.tasks.slots import Slots
from trimq.tasks.task import Definition, RelayedJobs

if TYPE_CHECKING:
    from trimq import blocking

__all__ = [
    "App",
    "CallNext",
    "HandlerOptions",
    "Hook",
    "Job",
    "JobFailed",
    "JobIdFilter",
    "Middleware",
    "Task",
    "injected",
]

log = library_log(__name__)

_SetupStep: TypeAlias = Callable[[], Awaitable[bool]]
"""Returns False if it must be repeated, because a replica group is unavailable."""

F = TypeVar("F", bound=Callable[..., object])
H = TypeVar("H", bound=Hook)
M = TypeVar("M", bound=Middleware)
R = TypeVar("R", bound=Callable[..., AsyncIterator[object]])
P = ParamSpec("P")
T = TypeVar("T")

STOP_POLL_S = 0.1
SETUP_RETRY_S = 5.0


class HandlerOptions(TypedDict, total=False):
    """The options of `Client.subscribe` and `Client.pop` that `App.on` accepts."""

    filter: Filter
    ordered: bool | Literal["key"]
    start: Start | datetime
    max_attempts: int
    strict_filter: bool
    prefetch: int | None
    process_s: float | None
    # only without `pop`
    mode: Literal["cluster", "broadcast"]
    limits: Limits
    allocation: AllocationStrategy
    offsets_file: str | os.PathLike[str] | None
    # only with `pop`
    invisible: float


class _Monitor(Protocol):
    """What `trimq run` adds to a supervised worker."""

    def counting(self, group: str, handler: CallNext) -> CallNext:
        """Return a group's handler, wrapped."""

    def watch(self, consumers: Sequence[PopConsumer | PushConsumer]) -> None:
        """Receive the consumers, before any handler runs."""

    def exiting(self, shutdown_s: float) -> None:
        """Note that a handler has called `sys.exit`, and that the others have this long to finish."""

    def stopping(self) -> None:
        """Note that the application takes no more messages."""

    def while_stuck(self) -> AbstractContextManager[None]:
        """Note, during the block, that an async job has timed out and may never end."""

    def thread_is_lost(self) -> None:
        """Note that a job has timed out, and that its thread may never end."""

    async def run(self) -> None:
        """Return when the application should stop. It continues during a shutdown."""

    async def probe(self, client: Client, topics: Sequence[str]) -> None:
        """Keep checking that the topics can be read."""

    async def check_outputs(self, client: Client, topics: Sequence[str]) -> None:
        """Check the right to send to the topics."""

    async def probe_outputs(self, client: Client, topics: Sequence[str]) -> None:
        """Keep checking that right."""


_own_runs: ContextVar[tuple[Run, ...]] = ContextVar("own_runs", default=())
"""The runs whose blocks the current task is in, as a handler is in that of its worker."""


class App:
    """A service that consists of tasks and message handlers, which are registered with `task` and `on`.

        app = App(name="shop")

        @app.task
        async def send_receipt(order_id: int) -> None:
            print("thank you for order", order_id)

    Run it with `trimq run module:app`, `run`, `open` or `lifespan`.

    Args:
        namesrv: The name server addresses, as for `trimq.connect`.
        name: Keeps its tasks apart from those of other applications: their topics and consumer groups start with
            `name-`. It consists of letters, digits and `_`.
        shutdown_timeout: The number of seconds that running handlers get to finish when the application stops.
        connection: The other arguments of `trimq.connect`.
    """

    def __init__(
        self,
        namesrv: str | Sequence[str] | None = None,
        *,
        name: str | None = None,
        shutdown_timeout: float = 5.0,
        **connection: Unpack[ConnectOptions],
    ) -> None:
        if not shutdown_timeout >= 0:
            raise BadRequest(f"shutdown_timeout must be 0 or more seconds, got {shutdown_timeout}")
        self.namesrv = namesrv
        self._prefix = prefix_of(name)
        self._connection = connection
        self._shutdown_timeout = shutdown_timeout
        self._groups: dict[str, Group] = {}
        self._middleware: list[Middleware] = []
        self._hooks: list[Hook] = []
        self._resources = Resources()
        self._tasks: list[Definition] = []
        self._runs: list[Run] = []
        self._monitor: _Monitor | None = None
        self._on_exit: Callable[[SystemExit], None] | None = None
        """Stops the application, if it has the process to itself."""
        self._lost_threads: set[threading.Thread] = set()
        """The threads of jobs that have timed out, for as long as they run."""
        self._hosted: str | None = None
        """While a test fixture runs the application, the address of its broker."""

    @property
    def mq(self) -> Client:
        """The application's client. Raises `RuntimeError` if the application is not running.

            @app.on("orders", group="billing")
            async def remind(order: Order) -> None:
                await app.mq.send("reminders", order, delay=timedelta(days=3))

        Its calls, and those of its `admin`, can also be awaited in the event loop of another thread.
        """
        run = self._current_run()
        if run.thread == threading.get_ident():
            return run.in_handler if is_in_handler() else run.client
        return cast(Client, FromOtherThread(run.client, run, thread_calls.get()))

    @property
    def blocking(self) -> blocking.Client:
        """The same client with a blocking API, for threads such as those of plain `def` handlers and web views.

        For example:

            @app.on("orders", group="billing")
            def remind(order: Order) -> None:
                app.blocking.send("reminders", order, delay=timedelta(days=3))
        """
        from trimq.blocking.client import Client as BlockingClient

        run = self._current_run()
        return BlockingClient(run.client, run.portal)

    def _current_run(self) -> Run:
        """Return the best run in this thread, or else of all.

        The best is that of the caller's own block. Then come the latest that handles messages, and the oldest
        that only sends, because a later block is likely to end sooner.
        """
        if len(runs := [*self._runs]) == 1:
            return runs[0]
        runs = [*self._lasting_runs(), *self._runs]
        if not runs:
            raise RuntimeError(
                "the application is not running: use app.mq in a handler, or inside `async with app.open()`"
            )
        return next((run for run in runs if run.thread == threading.get_ident()), runs[0])

    def _lasting_runs(self) -> list[Run]:
        """Return the runs that do not end under the caller, as another task's `sending` block may."""
        own = [run for run in reversed(_own_runs.get()) if run in self._runs]
        return own + [run for run in reversed(self._runs) if not run.only_sends]

    async def _with_client(self, work: Callable[[Client], Awaitable[T]]) -> T:
        if not self._runs and uses_django():  # it has no lifespan, and under WSGI an event loop for each request
            from trimq import blocking

            client = blocking.shared(self.namesrv, **self._connection)
            return await through_portal(client._portal, partial(work, client._inner))
        if not self._runs:
            raise RuntimeError(
                "the application is not running: use FastAPI(lifespan=app.sending) or `async with app.sending()`,"
                " or without an event loop task.blocking"
            )
        run = self._current_run()
        return await in_loop_of(run, partial(work, run.client))

    def _with_client_blocking(self, work: Callable[[Client], Awaitable[T]], timeout: float | None) -> T:
        from trimq import blocking

        is_here = any(run.thread == threading.get_ident() for run in self._runs)  # then the call must be refused
        is_running = bool(is_here or self._lasting_runs()) and self._current_run().portal.has_thread
        client = self.blocking if is_running else blocking.shared(self.namesrv, **self._connection)
        return client._portal.call(partial(work, client._inner), timeout)

    # Declarations

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, T]], /) -> Task[P, T]: ...

    @overload
    def task(self, function: Callable[P, T], /) -> Task[P, T]: ...

    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> TaskDecorator: ...

    def task(self, function: Callable[..., object] | None = None, /, **options: Unpack[TaskOptions]) -> object:
        """Declare a function as a `Task`, whose `send` has a worker run it. See `TaskOptions` for the options.

            @app.task(timeout=30, retry=trimq.RetryPolicy(max_attempts=5, delays=[1, 10, 60]))
            async def bill(order_id: int, amount: Decimal) -> Invoice:
                return Invoice(order_id, amount)

        Its jobs are kept until they are done, and those sent before the first worker starts are run too. Arguments and
        results are JSON, validated against the annotations. A plain function runs in a worker thread.

        Raises:
            BadRequest: if an option is invalid, or another task or handler has the same topic or consumer group.
            TypeError: if an option is unknown.
        """
        _check_options("task", options, TaskOptions)
        if function is None:
            return partial(self.task, **options)
        refuse_generator(function)
        task = Task[..., object](self, function, settings_of(function, options, self._prefix), self._resources)
        groups = {each: self._group_of(each, options) for each in (task._task, *task._task.former)}
        for each, group in groups.items():
            self._groups[each.settings.group] = group
            self._tasks.append(each)
        return task

    def _group_of(self, task: Definition, options: TaskOptions) -> Group:
        """Return the consumer group that runs a task. Raises `BadRequest`."""
        settings = task.settings
        if settings.group in self._groups or any(known.settings.topic == settings.topic for known in self._tasks):
            raise BadRequest(
                f"task {task.name} has the topic or consumer group of another handler",
                advice="give it its own with @app.task(topic=...)",
            )
        shared: dict[str, Any] = {"start": Start.FIRST, "process_s": settings.timeout_s}
        shared |= {"invisible": settings.invisible_s} if settings.invisible_s is not None else {}
        shared |= {"ordered": "key"} if settings.ordered else {}
        group = Group(options.get("concurrency", 20), True, options.get("retry"), shared)
        _check_group(settings.topic, settings.group, group)
        group.handlers[settings.topic] = Handler(task.function, EVERYTHING, None, task)
        return group

    def on(
        self,
        topic: str,
        *,
        group: str,
        to: str | None = None,
        concurrency: int = 20,
        pop: bool = False,
        retry: RetryPolicy | None = None,
        **options: Unpack[HandlerOptions],
    ) -> Callable[[F], F]:
        """Return a decorator that registers a function as the handler for a topic.

            @app.on("orders", group="billing", to="bills")
            async def make_invoice(order: Order) -> Invoice:
                if order.amount <= 0:
                    raise trimq.DeadLetter("nothing to bill")
                return Invoice(order.id, order.amount)

        Each parameter's annotation selects what it receives: the `Received` message, or its body as `bytes`, `str`, or
        any type that `Received.json` can decode. A body that fails validation becomes a dead letter. A plain function
        runs in a worker thread.

        The handlers of one group share `concurrency`, and may differ only in `topic`, `filter` and `to`.

        Args:
            topic: The topic, or a pattern with `*`.
            group: The consumer group.
            to: The topic to which the handler's result is sent, unless it is None, before the message is acknowledged.
            concurrency: The maximum number of handlers that run at once.
            pop: Share individual messages (`Client.pop`) instead of queues (`Client.subscribe`).
            retry: The group's retry policy, which is stored on the brokers at startup.
            options: The other options of `Client.subscribe` or `Client.pop`.

        Raises:
            BadRequest: if an option is invalid, or the group has a handler for this topic or with other options.
            TypeError: if an option is unknown, or does not go with `pop`.
        """
        shared: dict[str, Any] = {**options}
        _check_options("on", shared, HandlerOptions)
        _check_group(topic, group, Group(concurrency, pop, retry, shared))
        if to is not None:
            check_topic(to)
        wanted = shared.pop("filter", EVERYTHING)
        defaults = PopOptions if pop else PushOptions
        shared = {name: value for name, value in shared.items() if not defaults.is_default(name, value)}

        def decorate(function: F) -> F:
            refuse_generator(function)
            requested = Group(concurrency, pop, retry, shared)
            known = self._groups.setdefault(group, requested)
            if topic in known.handlers or known != requested:
                clash = f"for {topic!r}" if topic in known.handlers else "with different options"
                raise BadRequest(
                    f"consumer group {group!r} already has a handler {clash}",
                    advice="use a separate group for each handler",
                )
            known.handlers[topic] = Handler(function, wanted, to)
            if len(known.handlers) > 1 and any(name.startswith(DLQ_PREFIX) for name in known.handlers):
                log.warning(
                    "a retried or redriven dead letter names only its original topic, and may reach another handler:"
                    " give the handler of a dead-letter topic its own consumer group",
                    extra={"group": group},
                )
            return function

        return decorate

    def middleware(self, function: M) -> M:
        """Register `async def function(message, call_next)` as middleware, which wraps every handler.

            @app.middleware
            async def log_attempts(message, call_next):
                logging.info("attempt %d at message %s", message.attempt, message.id)
                return await call_next(message)

        The middleware that is registered first is the outermost. Use this method as a decorator.
        """
        self._middleware.append(function)
        return function

    def hook(self, function: H) -> H:
        """Register `function(message)`, which returns a context manager that wraps each call of a handler or task.

        Unlike middleware, it is entered in the call's own thread or task, so it can set up what is local to that: a
        database connection, a logging context, an error tracker's scope. It sees the handler's exception, but cannot
        suppress it. An exception of its own fails the attempt. The hook that is registered first is the outermost.

            current_job = contextvars.ContextVar("current_job")

            @app.hook
            @contextlib.contextmanager
            def name_the_job(message):
                token = current_job.set(message.id)
                try:
                    yield
                finally:
                    current_job.reset(token)

        Raises:
            BadRequest: if the function is async, or is a generator without `contextlib.contextmanager`.
        """
        if is_async(function) or any(map(inspect.isasyncgenfunction, (function, inspect.unwrap(function)))):
            raise BadRequest("a hook may run in a thread, so it cannot be async", advice="use @app.middleware")
        if inspect.isgeneratorfunction(function):
            raise BadRequest("a hook must return a context manager", advice="add @contextlib.contextmanager")
        self._hooks.append(function)
        return function

    def resource(self, function: R) -> R:
        """Register an async generator that sets up a resource, yields once, and tears it down.

            @app.resource
            async def database() -> AsyncIterator[sqlite3.Connection]:
                with contextlib.closing(sqlite3.connect("shop.db", check_same_thread=False)) as db:
                    yield db

            @app.on("orders", group="ledger", concurrency=1)
            def record(order: Order, db: sqlite3.Connection) -> None:
                with db:
                    db.execute("insert or ignore into orders values (?)", [order.id])

        Setup runs before the first handler starts, and teardown after the last one ends. If it is annotated as
        `AsyncIterator[Database]`, every parameter of type `Database` in a task, a handler or a later resource receives
        what it yields. Use this method as a decorator.
        """
        self._resources.add(function)
        return function

    def override(self, kind: type[T], value: T) -> AbstractContextManager[None]:
        """Return a block in which handlers get `value` instead of the resource of this type. For tests.

            def test_an_order_is_recorded(mq_app, db):
                with app.override(sqlite3.Connection, db):
                    mq_app(app).send("orders", Order(id=42, amount=30))
                assert db.execute("select id from orders").fetchall() == [(42,)]

        If the application starts inside the block, that resource is not set up.
        """
        return self._resources.override(kind, value)

    def _needed_rights(self) -> dict[str, list[str]]:
        """Return the names that the handlers' declarations need each right of an account on."""
        handlers = [each for group in self._groups.values() for each in group.handlers.items()]
        rights = {
            "send": [handler.to for _, handler in handlers if handler.to is not None],
            "read": [topic for topic, _ in handlers],
            "use": list(self._groups),
            "configure": [name for name, group in self._groups.items() if group.retry],
        }
        for task in self._tasks:
            for right, name in TaskWorker.needed_rights(task):
                rights.setdefault(right, []).append(name)
        if not (self._prefix and self._tasks):
            return rights
        for right in "create", "send", "read", "use", "configure":  # also for the tasks of later versions
            others = [name for name in rights.get(right, ()) if not name.startswith(self._prefix)]
            rights[right] = [f"{self._prefix}*", *others]
        return rights

    # Running

    def open(self, namesrv: str | Sequence[str] | None = None) -> AbstractAsyncContextManager[Self]:
        """Return an async context manager that handles messages while its block runs.

            async with app.open():
                job = await bill.send(42, Decimal("9.90"))
                print(await job.result())

        `namesrv` overrides the application's name server address.
        """
        if self._hosted:  # the lifespan of a web application under test
            return nullcontext(self)
        return self._open(namesrv, {name: group.retry for name, group in self._groups.items() if group.retry})

    @asynccontextmanager
    async def _open(
        self, namesrv: str | Sequence[str] | None, policies: Mapping[str, RetryPolicy], *, is_test: bool = False
    ) -> AsyncIterator[Self]:
        readers = {name: self._readers_of(group) for name, group in self._groups.items()}
        topics = {task.settings.topic for task in self._tasks}
        for task in (task for task in self._tasks if task.has_results):
            if task.settings.results_group in self._groups or task.settings.results_topic in topics:
                raise BadRequest(f"task {task.name} needs the name that ends in -results", advice="rename the other")
        async with self._connected(namesrv) as run, AsyncExitStack() as stack:
            client = run.client
            run.resources.update(await self._resources.open(stack))
            for reader in (reader for of_group in readers.values() for reader in of_group.values()):
                reader.require_resources(run.resources)
            workers = {task: TaskWorker(task, client) for task in self._tasks}
            steps: list[_SetupStep] = [worker.set_up for worker in workers.values()]
            steps += [TaskSchedule(task.settings, client).set_up for task in self._tasks]
            steps += [partial(client.admin._declare_retry_policy, *each) for each in policies.items()]
            await stack.enter_async_context(_set_up(client, steps))
            middleware, hooks = django_wrappers(is_test=is_test)
            middleware, hooks = middleware + self._middleware, hooks + self._hooks
            host = Host(
                self._resources, middleware, hooks, workers, self._call_timed_job, self._on_exit, self._while_stuck
            )
            handlers: dict[str, tuple[CallNext, int]] = {}
            for name, group in self._groups.items():
                filters = {topic: handler.filter for topic, handler in group.handlers.items()}
                opening = (client.pop if group.pop else client.subscribe)(filters, group=name, **group.options)
                consumer: PushConsumer | PopConsumer = await stack.enter_async_context(opening)
                run.consumers.append(consumer)
                handlers[name] = with_sentry(consumer, dispatcher(group, readers[name], run, host)), group.concurrency
            for settings in (task.settings for task in self._tasks if task.has_results):
                call, most = handlers[settings.group]
                handlers[settings.group] = Slots(settings.topic, call, most, client.instance).run, most
            if self._monitor is not None:
                self._monitor.watch(run.consumers)
                handlers = {name: (self._monitor.counting(name, call), most) for name, (call, most) in handlers.items()}
            for worker in workers.values():
                if (letters := worker.open_dead_letters()) is not None:
                    run.consumers.append(consumer := await stack.enter_async_context(letters))
                    handlers[consumer.group] = worker.store_failure, 4
            stack.push_async_callback(_leave_together, run.consumers)
            await stack.enter_async_context(self._handling(run.consumers, handlers))
            yield self

    @asynccontextmanager
    async def _connected(self, namesrv: str | Sequence[str] | None, *, only_sends: bool = False) -> AsyncIterator[Run]:
        async with connect(namesrv or self.namesrv, **self._connection) as client, portal_to_this_loop() as portal:
            self._runs.append(run := Run(client, portal, threading.get_ident(), only_sends))
            _own_runs.set((*_own_runs.get(), run))
            try:
                yield run
            finally:
                _own_runs.set(tuple(each for each in _own_runs.get() if each is not run))
                self._runs.remove(run)

    @asynccontextmanager
    async def sending(self, _: object = None) -> AsyncIterator[None]:
        """Return a block in which tasks can be sent, and none run.

            async with app.sending():
                await bill.send(42, Decimal("9.90"))

        It also serves as a web application's lifespan:

            api = FastAPI(lifespan=app.sending)
        """
        async with nullcontext() if self._hosted else self._connected(None, only_sends=True):
            yield

    @asynccontextmanager
    async def relay(self, database: str | os.PathLike[str] | Connection) -> AsyncIterator[Relay]:
        """Set up the tasks' topics, and send the rows of an outbox, as `trimq.outbox.open_relay` does.

        For example:

            with db:
                outbox.put(db, bill.message(42, Decimal("9.90")))
            async with app.relay("shop.db") as relay:
                await relay.drain()  # a service would stay in this block
        """
        here = [run for run in self._lasting_runs() if run.thread == threading.get_ident()]
        async with nullcontext(here[0]) if here else self._connected(self._hosted, only_sends=True) as run:
            client = run.client
            steps = [task.topic_in(client).declare for task in self._tasks]
            jobs = RelayedJobs(self._tasks, client)
            place = os.fspath(database) if isinstance(database, os.PathLike) else database
            async with _set_up(client, steps), running_relay(client, place, jobs) as relay:
                run.relays.append(relay)
                try:
                    yield relay
                finally:
                    run.relays.remove(relay)

    @asynccontextmanager
    async def _handling(
        self, consumers: Sequence[PopConsumer | PushConsumer], handlers: Mapping[str, tuple[CallNext, int]]
    ) -> AsyncIterator[None]:
        """Run each group's handler at its concurrency. On exit, they have `shutdown_timeout` to finish."""
        idle = [anyio.Event() for _ in consumers]

        async def run(consumer: PopConsumer | PushConsumer, done: anyio.Event) -> None:
            handler, concurrency = handlers[consumer.group]
            if isinstance(consumer, PopConsumer):
                consumer._leases.is_supervised = True
            try:
                await consumer.run(handler, concurrency=concurrency)
            finally:
                done.set()
                await _leave_together([consumer])  # its messages must not wait for the jobs of other groups

        async with open_background() as tasks:
            for consumer, done in zip(consumers, idle, strict=True):
                tasks.start_soon(run, consumer, done)
            try:
                yield
            finally:
                for consumer in consumers:
                    consumer.stop()
                with anyio.move_on_after(self._shutdown_timeout, shield=True):
                    for done in idle:
                        await done.wait()
                for consumer in consumers:
                    if isinstance(consumer, PopConsumer):
                        consumer._leases.warn_of_unfinished()

    @asynccontextmanager
    async def lifespan(self, _: object = None) -> AsyncIterator[None]:
        """Like `open`, but in the form of a lifespan handler for FastAPI, Starlette and Litestar.

        For example:

            api = FastAPI(lifespan=app.lifespan)
        """
        async with self.open():
            yield

    def run(self, *, backend: str = "trio") -> None:
        """Handle messages until Ctrl-C or SIGTERM. Pass `backend="asyncio"` if the handlers need asyncio.

        For example:

            if __name__ == "__main__":
                app.run(backend="asyncio")
        """
        self._run(backend, threading.Event(), lambda: None)

    def _run(
        self,
        backend: str,
        stop: threading.Event,
        started: Callable[[], None],
        monitor: _Monitor | None = None,
        closed: Callable[[BaseException | None], None] | None = None,
    ) -> None:
        """Serve until `stop`. `closed` gets the outcome before the event loop ends, which may wait for threads."""
        exits: list[SystemExit] = []

        async def serve() -> None:
            try:
                await self._serve(stop, started)
            finally:
                if closed is not None:
                    closed(sys.exception() or next(iter(exits), None))

        def on_exit(exiting: SystemExit) -> None:
            exits.append(exiting)
            if monitor is not None:
                monitor.exiting(self._shutdown_timeout)
            stop.set()
            for consumer in self._current_run().consumers:
                consumer.stop()

        self._monitor, self._on_exit = monitor, on_exit
        try:
            with stopping_at_signals(stop):
                anyio.run(serve, backend=backend)
        finally:
            self._monitor = self._on_exit = None
        if exits:
            raise exits[0]

    async def _serve(self, stop: threading.Event, started: Callable[[], None]) -> None:
        async def monitor(until: _Monitor) -> None:
            await until.run()
            stop.set()

        async def abort_start() -> None:
            await until_stop()
            await anyio.sleep(max(self._shutdown_timeout, CLOSE_GRACE_S))
            if not has_started:
                log.warning("the application is still starting, and is stopped anyway")
                starting.cancel()

        async def until_stop() -> None:
            while not stop.is_set():  # noqa: ASYNC110  (asyncio cannot wait for signals on Windows)
                await anyio.sleep(STOP_POLL_S)

        has_started = False
        async with AsyncExitStack() as stack:
            starting = stack.enter_context(anyio.CancelScope())
            (until_closed := await stack.enter_async_context(open_background())).start_soon(abort_start)
            await stack.enter_async_context(self.open())
            tasks, has_started = await stack.enter_async_context(open_background()), True
            if self._monitor is not None:
                await self._monitor.check_outputs(self.mq, self._outputs())  # before its first report
                tasks.start_soon(self._monitor.probe_outputs, self.mq, self._outputs())
                until_closed.start_soon(monitor, self._monitor)
                topics = [topic for group in self._groups.values() for topic in group.handlers]
                tasks.start_soon(self._monitor.probe, self.mq, topics)
            address = self.namesrv or default_namesrv()
            groups = "; ".join(f"{', '.join(each.handlers)} (group {name})" for name, each in self._groups.items())
            where = address if isinstance(address, str) else ";".join(address)
            line = f"trimq: consuming {groups or 'nothing'} from {where}"
            with suppress(OSError, AttributeError):  # its reader has gone, or it was closed from the start
                sys.stderr.write(f"{escape(line)} [{sniffio.current_async_library()}, pid {os.getpid()}]\n")
            started()
            await until_stop()
            if self._monitor is not None:
                self._monitor.stopping()

    def _outputs(self) -> list[str]:
        """Return the topics that receive the return values of handlers and tasks."""
        topics = {each.to for group in self._groups.values() for each in group.handlers.values() if each.to}
        return sorted(topics | {task.settings.results_topic for task in self._tasks if task.has_results})

    def _readers_of(self, group: Group) -> dict[str, ArgumentReader]:
        return {
            topic: ArgumentReader(handler.function, handler.task, self._resources)
            for topic, handler in group.handlers.items()
        }

    def _while_stuck(self) -> AbstractContextManager[None]:
        log.warning("a job goes on after its cancellation: it waits for a thread, is shielded, or has a bare `except:`")
        return nullcontext() if self._monitor is None else self._monitor.while_stuck()

    async def _call_timed_job(self, job: Callable[[], object]) -> object:
        """Call a plain task. Once its message has been given up, its thread no longer counts for the concurrency."""
        running: list[threading.Thread] = []

        def call() -> object:
            running.append(threading.current_thread())
            try:
                return job()
            finally:
                self._lost_threads.discard(running.pop())

        await anyio.lowlevel.checkpoint_if_cancelled()
        with until_given_up():
            return await call_in_thread(call, anyio.CapacityLimiter(1), abandon=True)
        self._lost_threads.update(running)
        if self._monitor is not None:
            self._monitor.thread_is_lost()
        raise TimeoutError("its thread is still running")


async def _leave_together(consumers: Sequence[PopConsumer | PushConsumer]) -> None:
    """If the brokers do not respond, each consumer waits for seconds. Those must not add up."""
    with anyio.CancelScope(shield=True):  # each has its own time limits
        async with anyio.create_task_group() as tasks:
            for consumer in consumers:
                tasks.start_soon(consumer._leave)


def _check_options(decorator: str, given: Mapping[str, object], known: type) -> None:
    if unknown := sorted(given.keys() - known.__annotations__.keys()):
        raise TypeError(f"@app.{decorator} has no option {unknown[0]!r}; see help(App.{decorator})")


def _check_group(topic: str, name: str, group: Group) -> None:
    """Validate the options of a consumer now, to fail at the declaration."""
    kind = PopOptions if group.pop else PushOptions
    if misplaced := sorted(group.options.keys() - inspect.signature(kind).parameters.keys()):
        raise TypeError(f"@app.on has the option {misplaced[0]!r} only with pop={not group.pop}")
    kind(topic, group=name, **group.options)
    check_concurrency(group.concurrency)
    if not isinstance(cast(object, group.retry), RetryPolicy | None):
        raise BadRequest(f"retry={group.retry!r}", advice="pass trimq.RetryPolicy(max_attempts=..., delays=[...])")


@asynccontextmanager
async def _set_up(client: Client, steps: Sequence[_SetupStep]) -> AsyncIterator[None]:
    """Run the steps. During the block, repeat those that a replica group has missed, until it is back."""
    if steps:
        await client.instance.namesrv.route(DEFAULT_TOPIC)  # a wrong address is no outage to wait for
    unfinished = [step for step in steps if not await through_outage(client.instance, step)]
    async with open_background() as tasks:
        for step in unfinished:
            tasks.start_soon(_finish_setup, step)
        yield


async def _finish_setup(step: _SetupStep) -> None:
    while True:
        await anyio.sleep(SETUP_RETRY_S)
        try:
            if await step():
                return
        except TrimqError as error:
            log.warning("cannot finish setting up the application, will retry", extra={"error": error})
