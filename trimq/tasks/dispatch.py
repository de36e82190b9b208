"""Passes each message of a consumer group through the middleware to its handler, and stores or sends the result."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from math import inf
from typing import Any, TypeAlias, cast

import anyio
import sniffio

from trimq.client.attempt import attempt_of
from trimq.client.callbacks import call_in_thread
from trimq.client.client import Client
from trimq.client.engine import CLOSE_GRACE_S, LATE_OUTCOME_S
from trimq.client.mistakes import needs_asyncio
from trimq.client.model import Filter, Message, Received, raise_if_outcome
from trimq.client.outages import through_outage
from trimq.client.request_reply import refuse_late_retry
from trimq.client.time_limit import lift_time_limit
from trimq.client.unawaited import Calls, call_checked, noting, recording, require_awaited
from trimq.message.names import DLQ_PREFIX
from trimq.message.properties import DLQ_REASON
from trimq.message.retry import RetryPolicy
from trimq.tasks.apart import Cleanup, run_apart
from trimq.tasks.declaring import TaskWorker
from trimq.tasks.hooks import Hook, await_in_hooks, call_in_hooks
from trimq.tasks.reading import ArgumentReader
from trimq.tasks.resources import Resources
from trimq.tasks.running import Run, thread_calls
from trimq.tasks.task import Definition

__all__ = ["CallNext", "Group", "Handler", "Host", "Middleware", "dispatcher"]

CallNext: TypeAlias = Callable[[Received], Awaitable[object]]
"""A function that runs the remaining middleware and the handler, and returns the handler's result."""
Middleware: TypeAlias = Callable[[Received, CallNext], Awaitable[object]]
"""A function for `App.middleware`, which wraps every handler."""
_InThread: TypeAlias = Callable[[Callable[[], object]], Awaitable[object]]

NOT_AWAITED = "the handler did not await a send: write `await` before it, or in a plain `def` use .blocking"

_message_scope: ContextVar[anyio.CancelScope | None] = ContextVar("message_scope", default=None)
"""The scope around the current message's middleware, if its handler may run in a thread."""


@dataclass(frozen=True, slots=True)
class Handler:
    function: Callable[..., object]
    filter: Filter
    to: str | None
    task: Definition | None = None


@dataclass(frozen=True, slots=True)
class Group:
    """The handlers of one consumer group. They share a consumer, because retries are delivered to the whole group."""

    concurrency: int
    pop: bool
    retry: RetryPolicy | None
    options: dict[str, Any]
    handlers: dict[str, Handler] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class Host:
    """What an application provides to all of its consumer groups."""

    resources: Resources
    middleware: Sequence[Middleware]
    hooks: Sequence[Hook]
    workers: Mapping[Definition, TaskWorker]
    call_timed_job: _InThread
    on_exit: Callable[[SystemExit], None] | None
    """Stops the application, if it has the process to itself."""
    while_stuck: Callable[[], AbstractContextManager[None]]
    """Open while an async job goes on long after its cancellation."""


def dispatcher(group: Group, readers: Mapping[str, ArgumentReader], run: Run, host: Host) -> CallNext:
    """Return the consumer group's handler, which dispatches each message to the function for its topic."""
    supply = partial(host.resources.get, opened=run.resources)
    hooks = tuple(host.hooks)
    has_outputs = any(handler.task or handler.to for handler in group.handlers.values())
    under_trio = sniffio.current_async_library() == "trio"
    is_task = any(handler.task for handler in group.handlers.values())
    is_async = {topic: inspect.iscoroutinefunction(handler.function) for topic, handler in group.handlers.items()}
    has_threads = not all(is_async.values())
    limit_s = group.options["process_s"] if is_task else None
    in_thread: _InThread = partial(call_in_thread, threads=anyio.CapacityLimiter(group.concurrency))
    if limit_s:
        in_thread = host.call_timed_job
    cleanup = Cleanup(min(limit_s or inf, CLOSE_GRACE_S), host.while_stuck) if is_task else None

    async def call_handler(message: Received) -> object:
        topic = _declared_topic(group, message)
        function = group.handlers[topic].function
        arguments, named = readers[topic].read(message, supply)
        if not is_async[topic]:
            call = partial(_call_plain, partial(function, *arguments, **named), message, hooks, in_thread, cleanup)
            return raise_if_outcome(await call_checked(partial(_let_finish, call), message))
        if hooks:
            return await await_in_hooks(hooks, message, partial(_call_async, partial(function, *arguments, **named)))
        result = await cast("Awaitable[object]", function(*arguments, **named))
        return raise_if_outcome(await result if inspect.iscoroutine(result) else result)

    chain: CallNext = call_handler
    for middleware in reversed(host.middleware):
        chain = partial(_call_middleware, middleware, chain)
    if is_task and not has_threads:
        chain = partial(_call_apart, chain, cleanup)

    async def handle(message: Received) -> None:
        try:
            result = await noting(partial(chain, message), NOT_AWAITED)
        except SystemExit as exiting:
            if host.on_exit is None:
                raise
            host.on_exit(exiting)  # if it left this task, asyncio would stop without ending its threads
            raise RuntimeError("the handler called sys.exit()") from exiting
        except KeyboardInterrupt as interrupt:
            if host.on_exit is None:  # it may be Ctrl-C. An application that has the process handles that itself
                raise
            raise RuntimeError("the handler raised KeyboardInterrupt") from interrupt
        except Exception as error:
            if under_trio and needs_asyncio(error):
                raise RuntimeError(
                    "the handler uses asyncio, but the application runs on Trio:"
                    ' start it with `trimq run`, or call app.run(backend="asyncio"). In a test, use mq_app'
                ) from error
            if message.wants_reply:
                await refuse_late_retry(run.client.instance, message, error, attempt_of(message).current_policy)
            raise
        if not has_outputs:
            return
        handler = group.handlers[_declared_topic(group, message)]
        if handler.task is not None:
            await host.workers[handler.task].store_result(message, result)
        elif result is not None and handler.to is not None:
            await _send_output(run.client, message, Message.of(handler.to, result))

    async def handle_in_scope(message: Received) -> None:
        with anyio.CancelScope() as scope:  # no generator's context manager: that would alter a frozen exception
            _message_scope.set(scope)
            await handle(message)
        if scope.cancelled_caught:
            raise TimeoutError

    if not has_threads:
        return handle
    return partial(_call_apart, handle_in_scope, None) if is_task else handle_in_scope


def _declared_topic(group: Group, message: Received) -> str:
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


async def _send_output(client: Client, message: Received, output: Message) -> None:
    """The handler's work is done, so an outage must not fail its attempt. The same `Message` is stored once."""
    lift_time_limit(message)
    await through_outage(client.instance, partial(client._sender.send, output), LATE_OUTCOME_S)


async def _let_finish(call: Callable[[], Awaitable[object]]) -> object:
    """If a thread ends after its cancellation, its work is done. So its middleware and its result get some time."""
    scope = _message_scope.get() or anyio.CancelScope()
    scope.shield = False  # but not for calling the handler again
    was_cancelled = anyio.current_effective_deadline() == -inf
    try:
        return await call()
    finally:
        if not was_cancelled and anyio.current_effective_deadline() == -inf:
            scope.shield = True
            if anyio.current_effective_deadline() == -inf:  # a middleware has cancelled it
                scope.shield = False
            else:
                scope.deadline = anyio.current_time() + CLOSE_GRACE_S


async def _call_middleware(middleware: Middleware, call_next: CallNext, message: Received) -> object:
    calls: Calls = []
    result = await middleware(message, recording(call_next, calls))
    require_awaited(calls, result, "a middleware did not await call_next: write `return await call_next(message)`")
    return raise_if_outcome(result)


async def _call_apart(call: CallNext, cleanup: Cleanup | None, message: Received) -> object:
    return await run_apart(partial(call, message), cleanup)


async def _call_async(handler: Callable[[], object]) -> object:
    result = await cast("Awaitable[object]", handler())
    return raise_if_outcome(await result if inspect.iscoroutine(result) else result)


async def _call_plain(
    handler: Callable[[], object],
    message: Received,
    hooks: Sequence[Hook],
    in_thread: _InThread,
    cleanup: Cleanup | None,
) -> object:
    def call() -> object:
        thread_calls.set(calls)  # in the thread's copy of the context
        return call_in_hooks(hooks, message, lambda: raise_if_outcome(handler()))

    calls: Calls = []
    result = await in_thread(call)
    if inspect.isawaitable(result):  # as from a plain decorator around an async function
        awaitable = result
        pending = partial(await_in_hooks, hooks, message, lambda: awaitable)
        result = await (pending() if cleanup is None else run_apart(pending, cleanup))
    require_awaited(calls, result, "a plain `def` handler cannot await app.mq: use app.blocking, or write `async def`")
    return result
