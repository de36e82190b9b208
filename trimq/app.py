"""A framework for services that consist of message handlers.

    from trimq.app import App

    app = App()

    @app.on("orders", group="billing", to="bills")
    async def bill(order: Order) -> Bill:
        ...

Run it with `trimq run module:app`, with `app.run()`, or inside a web application: `FastAPI(lifespan=app.lifespan)`.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase
from functools import partial
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, Self, TypeAlias, TypedDict, TypeVar, Unpack, cast, get_type_hints

import anyio
import anyio.abc
import anyio.from_thread
import anyio.to_thread
import sniffio

from trimq.blocking.portal import Portal
from trimq.client.bodies import check_decodable
from trimq.client.callbacks import call_in_thread, refuse_generator
from trimq.client.client import Client, connect, default_namesrv
from trimq.client.handlers import CLOSE_GRACE_S, check_concurrency
from trimq.client.mistakes import needs_asyncio
from trimq.client.model import EVERYTHING, Filter, Received, Start
from trimq.client.options import ConnectOptions, Limits, PopOptions, PushOptions
from trimq.client.pop_consumer import PopConsumer
from trimq.client.push_consumer import PushConsumer
from trimq.client.signals import stopping_at_signals
from trimq.client.timing import deadline_for, open_background
from trimq.client.unawaited import Calls, checking_calls, recording, require_awaited
from trimq.errors import BadRequest, Denied, NoRoute
from trimq.escape import escape
from trimq.logs import library_log
from trimq.message.allocation import AllocationStrategy
from trimq.message.names import DLQ_PREFIX, check_topic
from trimq.message.properties import DLQ_REASON
from trimq.message.retry import RetryPolicy

if TYPE_CHECKING:
    from trimq import blocking

__all__ = ["App", "CallNext", "HandlerOptions", "Middleware"]

log = library_log(__name__)

CallNext: TypeAlias = Callable[[Received], Awaitable[object]]
"""A function that runs the remaining middleware and the handler, and returns the handler's result."""
Middleware: TypeAlias = Callable[[Received, CallNext], Awaitable[object]]

F = TypeVar("F", bound=Callable[..., object])
M = TypeVar("M", bound=Middleware)

_message_scope: ContextVar[anyio.CancelScope | None] = ContextVar("message_scope", default=None)
"""The scope around the current message's middleware, if its handler may run in a thread."""
R = TypeVar("R", bound=Callable[[], AsyncIterator[object]])

STOP_POLL_S = 0.1

_thread_calls: ContextVar[Calls | None] = ContextVar("thread_calls", default=None)
"""In the thread of a plain handler, the coroutines that it has created through `app.mq`."""


class HandlerOptions(TypedDict, total=False):
    """The options of `Client.subscribe` and `Client.pop` that `App.on` accepts."""

    filter: Filter
    ordered: bool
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


@dataclass(frozen=True, slots=True)
class _Handler:
    function: Callable[..., object]
    filter: Filter
    to: str | None


@dataclass(frozen=True, slots=True)
class _Group:
    """The handlers of one consumer group. They share a consumer, because retries are delivered to the whole group."""

    concurrency: int
    pop: bool
    retry: RetryPolicy | None
    options: dict[str, Any]
    handlers: dict[str, _Handler] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True, eq=False)
class _Run:
    """The state of an application while it is open."""

    client: Client
    portal: Portal
    thread: int
    """The thread of the event loop."""
    consumers: list[PopConsumer | PushConsumer] = field(default_factory=list)


class App:
    """A service that consists of message handlers, which are registered with `on`.

    Run it with `trimq run module:app`, `run`, `open` or `lifespan`.

    Args:
        namesrv: The name server addresses, as for `trimq.connect`.
        shutdown_timeout: The number of seconds that running handlers get to finish when the application stops.
        connection: The other arguments of `trimq.connect`.
    """

    def __init__(
        self,
        namesrv: str | Sequence[str] | None = None,
        *,
        shutdown_timeout: float = 5.0,
        **connection: Unpack[ConnectOptions],
    ) -> None:
        if not shutdown_timeout >= 0:
            raise BadRequest(f"shutdown_timeout must be 0 or more seconds, got {shutdown_timeout}")
        self.namesrv = namesrv
        self._connection = connection
        self._shutdown_timeout = shutdown_timeout
        self._groups: dict[str, _Group] = {}
        self._middleware: list[Middleware] = []
        self._resources: list[Callable[[], AbstractAsyncContextManager[object]]] = []
        self._runs: list[_Run] = []
        self._hosted = False
        """True while a test fixture runs the application."""

    @property
    def mq(self) -> Client:
        """The application's client. Raises `RuntimeError` if the application is not running.

        Its calls, and those of its `admin`, can also be awaited in the event loop of another thread.
        """
        run = self._current_run()
        if run.thread == threading.get_ident():
            return run.client
        return cast(Client, _FromOtherThread(run.client, run, _thread_calls.get()))

    @property
    def blocking(self) -> blocking.Client:
        """The same client with a blocking API, for threads such as those of plain `def` handlers and web views."""
        from trimq.blocking.client import Client as BlockingClient

        run = self._current_run()
        return BlockingClient(run.client, run.portal)

    def _current_run(self) -> _Run:
        """Return the latest run in this thread, or else the latest of all."""
        runs = self._runs[::-1]
        if not runs:
            raise RuntimeError(
                "the application is not running: use app.mq in a handler, or inside `async with app.open()`"
            )
        return next((run for run in runs if run.thread == threading.get_ident()), runs[0])

    # Declarations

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
        """
        shared: dict[str, Any] = {**options}
        (PopOptions if pop else PushOptions)(topic, group=group, **shared)  # validate now, to fail at the declaration
        check_concurrency(concurrency)
        if to is not None:
            check_topic(to)
        if not isinstance(cast(object, retry), RetryPolicy | None):
            raise BadRequest(f"retry={retry!r}", advice="pass trimq.RetryPolicy(max_attempts=..., delays=[...])")
        wanted = shared.pop("filter", EVERYTHING)

        def decorate(function: F) -> F:
            refuse_generator(function)
            requested = _Group(concurrency, pop, retry, shared)
            known = self._groups.setdefault(group, requested)
            if topic in known.handlers or known != requested:
                clash = f"for {topic!r}" if topic in known.handlers else "with different options"
                raise BadRequest(
                    f"consumer group {group!r} already has a handler {clash}",
                    advice="use a separate group for each handler",
                )
            known.handlers[topic] = _Handler(function, wanted, to)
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

        The middleware that is registered first is the outermost. Use this method as a decorator.
        """
        self._middleware.append(function)
        return function

    def resource(self, function: R) -> R:
        """Register an async generator that sets up a resource, yields once, and tears it down.

        Setup runs before the first handler starts, and teardown after the last one ends. Use this method as a
        decorator.
        """
        if not inspect.isasyncgenfunction(cast(object, function)):
            raise BadRequest("a resource must be an `async def` function with one `yield`")
        self._resources.append(asynccontextmanager(function))
        return function

    def _needed_rights(self) -> dict[str, list[str]]:
        """Return the names that the handlers' declarations need each right of an account on."""
        handlers = [each for group in self._groups.values() for each in group.handlers.items()]
        return {
            "send": [handler.to for _, handler in handlers if handler.to is not None],
            "read": [topic for topic, _ in handlers],
            "use": list(self._groups),
            "configure": [name for name, group in self._groups.items() if group.retry],
        }

    # Running

    def open(self, namesrv: str | Sequence[str] | None = None) -> AbstractAsyncContextManager[Self]:
        """Return an async context manager that handles messages while its block runs.

        `namesrv` overrides the application's name server address.
        """
        if self._hosted:  # the lifespan of a web application under test
            return nullcontext(self)
        return self._open(namesrv, {name: group.retry for name, group in self._groups.items() if group.retry})

    @asynccontextmanager
    async def _open(
        self, namesrv: str | Sequence[str] | None, policies: Mapping[str, RetryPolicy]
    ) -> AsyncIterator[Self]:
        dispatchers = {name: self._dispatcher(group) for name, group in self._groups.items()}
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(connect(namesrv or self.namesrv, **self._connection))
            portal = Portal(await stack.enter_async_context(_open_portal()))
            run = _Run(client, portal, threading.get_ident())
            self._runs.append(run)
            stack.callback(self._runs.remove, run)
            for resource in self._resources:
                await stack.enter_async_context(resource())
            for name, policy in policies.items():
                await _declare_policy(client, name, policy)
            for name, group in self._groups.items():
                topics = {topic: handler.filter for topic, handler in group.handlers.items()}
                opening = (client.pop if group.pop else client.subscribe)(topics, group=name, **group.options)
                run.consumers.append(await stack.enter_async_context(opening))
            await stack.enter_async_context(self._handling(run.consumers, dispatchers))
            yield self

    @asynccontextmanager
    async def _handling(
        self, consumers: Sequence[PopConsumer | PushConsumer], dispatchers: Mapping[str, CallNext]
    ) -> AsyncIterator[None]:
        """Run the handlers. On exit, give running ones `shutdown_timeout` to finish, then cancel them."""
        idle = [anyio.Event() for _ in consumers]

        async def run(consumer: PopConsumer | PushConsumer, done: anyio.Event) -> None:
            try:
                await consumer.run(dispatchers[consumer.group], concurrency=self._groups[consumer.group].concurrency)
            finally:
                done.set()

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

    @asynccontextmanager
    async def lifespan(self, _: object = None) -> AsyncIterator[None]:
        """Like `open`, but in the form of a lifespan handler for FastAPI, Starlette and Litestar."""
        async with self.open():
            yield

    def run(self, *, backend: str = "trio") -> None:
        """Handle messages until Ctrl-C or SIGTERM. Pass `backend="asyncio"` if the handlers need asyncio."""
        self._run(backend, threading.Event(), lambda: None)

    def _run(self, backend: str, stop: threading.Event, started: Callable[[], None]) -> None:
        with stopping_at_signals(stop):
            anyio.run(self._serve, stop, started, backend=backend)

    async def _serve(self, stop: threading.Event, started: Callable[[], None]) -> None:
        async with self.open():
            address = self.namesrv or default_namesrv()
            groups = "; ".join(f"{', '.join(each.handlers)} (group {name})" for name, each in self._groups.items())
            where = address if isinstance(address, str) else ";".join(address)
            line = f"trimq: consuming {groups or 'nothing'} from {where}"
            sys.stderr.write(f"{escape(line)} [{sniffio.current_async_library()}, pid {os.getpid()}]\n")
            started()
            while not stop.is_set():  # noqa: ASYNC110  (asyncio cannot wait for signals on Windows)
                await anyio.sleep(STOP_POLL_S)

    def _dispatcher(self, group: _Group) -> CallNext:
        """Return the consumer group's handler, which dispatches each message to the function for its topic."""
        readers = {topic: _readers(handler.function) for topic, handler in group.handlers.items()}
        threads = anyio.CapacityLimiter(group.concurrency)
        under_trio = sniffio.current_async_library() == "trio"

        async def call_handler(message: Received) -> object:
            topic = _declared_topic(group, message)
            function = group.handlers[topic].function
            arguments = [read(message) for read in readers[topic].positional]
            named = {name: read(message) for name, read in readers[topic].named.items()}
            if not inspect.iscoroutinefunction(function):
                async with checking_calls(message):
                    with _letting_finish(_message_scope.get() or anyio.CancelScope()):
                        return await _call_in_thread(partial(function, *arguments, **named), threads)
            result = await function(*arguments, **named)
            return await result if inspect.iscoroutine(result) else result

        chain: CallNext = call_handler
        for middleware in reversed(self._middleware):
            chain = partial(_call_middleware, middleware, chain)

        async def handle(message: Received) -> None:
            try:
                result = await chain(message)
            except Exception as error:
                if under_trio and needs_asyncio(error):
                    raise RuntimeError(
                        "the handler uses asyncio, but the application runs on Trio:"
                        ' start it with `trimq run`, or call app.run(backend="asyncio")'
                    ) from error
                raise
            if result is not None and (to := group.handlers[_declared_topic(group, message)].to) is not None:
                await self.mq.send(to, result)

        async def handle_in_scope(message: Received) -> None:
            with anyio.fail_after(None) as scope:
                _message_scope.set(scope)
                await handle(message)

        has_threads = not all(inspect.iscoroutinefunction(handler.function) for handler in group.handlers.values())
        return handle_in_scope if has_threads else handle


@contextmanager
def _letting_finish(scope: anyio.CancelScope) -> Iterator[None]:
    """If a thread ends after its cancellation, its work is done. So its middleware and its result get some time."""
    scope.shield = False  # but not for calling the handler again
    was_cancelled = anyio.current_effective_deadline() == -inf
    try:
        yield
    finally:
        if not was_cancelled and anyio.current_effective_deadline() == -inf:
            scope.shield = True
            if anyio.current_effective_deadline() == -inf:  # a middleware has cancelled it
                scope.shield = False
            else:
                scope.deadline = anyio.current_time() + CLOSE_GRACE_S


@asynccontextmanager
async def _open_portal() -> AsyncIterator[anyio.from_thread.BlockingPortal]:
    """Run a portal in a separate task, because its block would wrap the application's errors in an exception group."""

    async def serve(task_status: anyio.abc.TaskStatus[anyio.from_thread.BlockingPortal]) -> None:
        async with anyio.from_thread.BlockingPortal() as portal:
            task_status.started(portal)
            await portal.sleep_until_stopped()

    async with open_background() as tasks:
        yield await tasks.start(serve)


async def _call_middleware(middleware: Middleware, call_next: CallNext, message: Received) -> object:
    calls: Calls = []
    result = await middleware(message, recording(call_next, calls))
    await require_awaited(calls, "a middleware did not await call_next: write `return await call_next(message)`")
    return result


async def _call_in_thread(handler: Callable[[], object], threads: anyio.CapacityLimiter) -> object:
    def call() -> object:
        _thread_calls.set(calls)  # in the thread's copy of the context
        return handler()

    calls: Calls = []
    result = await call_in_thread(call, threads)
    if inspect.isawaitable(result):
        result = await result
    await require_awaited(calls, "a plain `def` handler cannot await app.mq: use app.blocking, or write `async def`")
    return result


class _FromOtherThread:
    """A proxy for the client or its `admin` outside the application's thread. Its coroutines run in that thread."""

    def __init__(self, target: object, run: _Run, calls: Calls | None) -> None:
        self._target = target
        self._run = run
        self._calls = calls

    @property  # type: ignore[misc]  # read-only, and only for `isinstance`
    def __class__(self) -> type:
        return type(self._target)

    def __getattr__(self, name: str) -> object:
        found = getattr(self._target, name)
        if name == "admin":
            return _FromOtherThread(found, self._run, self._calls)
        if not inspect.iscoroutinefunction(found):
            return found
        forwarded = partial(self._forward, found)
        return forwarded if self._calls is None else recording(forwarded, self._calls)

    async def _forward(
        self, method: Callable[..., Awaitable[object]], /, *arguments: object, **named: object
    ) -> object:
        work = partial(method, *arguments, **named)
        if self._run.thread == threading.get_ident() and self._run.portal.has_thread:
            return await work()
        deadline = anyio.current_effective_deadline()
        timeout = None if deadline == inf else deadline_for(inf) - anyio.current_time()
        return await anyio.to_thread.run_sync(self._run.portal.call, work, timeout, abandon_on_cancel=True)


def _declared_topic(group: _Group, message: Received) -> str:
    """Return the topic name or pattern with which the message's handler was registered."""
    if DLQ_REASON in message.all_properties or message.queue.topic.startswith(DLQ_PREFIX):
        # A pushed dead letter and its retries have the name of the original topic.
        sources = [topic for topic in group.handlers if topic.startswith(DLQ_PREFIX)]
        for source in (message.queue.topic, message.topic):
            if source in sources:
                return source
        if len(sources) > 1:
            raise LookupError("cannot tell which dead-letter topic a retry is from: give each its own consumer group")
        if sources:
            return sources[0]
    if message.topic in group.handlers:
        return message.topic
    for pattern in group.handlers:
        if fnmatchcase(message.topic, pattern):
            return pattern
    if len(group.handlers) == 1 and (only := next(iter(group.handlers))).startswith(DLQ_PREFIX):
        return only  # its own dead letter was redriven
    # A retry left by an earlier version of the application.
    raise LookupError(f"the consumer group has no handler for topic {message.topic!r}")


async def _declare_policy(client: Client, group: str, policy: RetryPolicy) -> None:
    """Store the retry policy, but only if it differs, since writing it needs the right to configure the group."""
    stored = None
    with suppress(NoRoute, BadRequest):  # the group is new, or its replica groups disagree
        stored = await client.admin.retry_policy(group)
    if stored != policy:
        await client.admin.set_retry_policy(group, policy)
    elif stored.has_default_limit != policy.has_default_limit:
        try:
            await client.admin.set_retry_policy(group, policy)
        except Denied as error:  # release 0.3 saw no difference here, and started
            log.warning("cannot store the limit on attempts", extra={"group": group, "error": error})


@dataclass(frozen=True, slots=True)
class _Readers:
    """The functions that build a handler's arguments from a message."""

    positional: list[Callable[[Received], object]]
    named: dict[str, Callable[[Received], object]]


def _readers(function: Callable[..., object]) -> _Readers:
    annotated: Any = function
    while isinstance(annotated, partial):
        annotated = annotated.func
    bound = function.keywords if isinstance(function, partial) else {}
    hints = get_type_hints(annotated if inspect.isroutine(annotated) else type(annotated).__call__, include_extras=True)
    found = _Readers([], {})
    for name, parameter in inspect.signature(function).parameters.items():
        if name in bound or parameter.kind is parameter.VAR_KEYWORD:
            continue
        read = _reader(hints.get(name, Received))
        if parameter.kind is parameter.KEYWORD_ONLY:
            found.named[name] = read
        else:
            found.positional.append(read)
    return found


def _reader(wanted: Any) -> Callable[[Received], object]:  # Any: any type annotation
    plain = wanted.__origin__ if hasattr(wanted, "__metadata__") else wanted
    if plain in (Received, Any):
        return lambda message: message
    if plain in (bytes, str):
        return attrgetter("body" if plain is bytes else "text")
    if hasattr(plain, "model_validate_json"):
        wanted = plain
    check_decodable(wanted)
    return lambda message: message.json(wanted)
