"""Calling the application's handlers and transaction checks, and reporting their failures."""

from __future__ import annotations

import dis
import inspect
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise
from typing import TypeVar, cast

import anyio
import anyio.to_thread

from trimq.client.mistakes import needs_event_loop
from trimq.errors import BadRequest
from trimq.logs import library_log

__all__ = [
    "as_async",
    "call_in_thread",
    "failure_observers",
    "is_async",
    "refuse_generator",
    "report_failure",
    "report_recovery",
]

log = library_log(__name__)

A = TypeVar("A")
R = TypeVar("R")

_TASK_STARTERS = frozenset({"create_task", "ensure_future", "gather", "shield"})
_LOOP_MAKERS = frozenset({"new_event_loop", "set_event_loop"})

failure_observers: list[Callable[[str, Exception | None], None]] = []
"""Observers for the pytest fixtures. Each is called on a client's event loop with a message id and the application
error that the client caught, or with None when the application has received that message again.
"""


def report_failure(error: Exception, message_id: str = "") -> None:
    """Pass an exception from a handler, a message's block or a transaction check to the observers."""
    for observer in tuple(failure_observers):
        observer(message_id, error)


def report_recovery(message_id: str) -> None:
    """Notify the observers that a failed message has reached the application again, as a retry or a dead letter."""
    for observer in tuple(failure_observers):
        observer(message_id, None)


def as_async(function: Callable[[A], Awaitable[R] | R], concurrency: int) -> Callable[[A], Awaitable[R]]:
    """Wrap a callback as an async function. A plain function runs in up to `concurrency` worker threads.

    An awaitable result, such as that of `lambda message: handle(message, db)`, is awaited on the event loop. A plain
    function that needs the event loop to create that result, such as `lambda message: asyncio.gather(...)`, is called
    on the loop. If its code does not show that, the first call in a thread does, and is repeated.
    """
    refuse_generator(function)
    if inspect.iscoroutinefunction(function):
        return cast(Callable[[A], Awaitable[R]], function)
    threads = anyio.CapacityLimiter(concurrency)
    on_loop, may_move = is_async(function) or _only_returns_tasks(function), True

    async def begin(argument: A) -> object:
        nonlocal on_loop, may_move
        if on_loop:
            return function(argument)
        try:
            return await call_in_thread(partial(function, argument), threads)
        except RuntimeError as error:
            if not (may_move and needs_event_loop(error)):
                raise
            _close_unstarted(error)
            log.warning(
                "a plain handler failed without the event loop, and is called again on it: write `async def`",
                extra={"error": error},
            )
            try:
                result = function(argument)
            except RuntimeError as second:
                if "already running" not in str(second):
                    raise
                may_move = False  # it runs a loop of its own, so the first error is the one to report
                raise error from None
        on_loop = may_move = inspect.isawaitable(result)
        if not on_loop:  # its work may be in a task that nothing waits for
            raise TypeError("a plain function that uses the event loop must return an awaitable: write `async def`")
        return result

    async def call(argument: A) -> R:
        result = await begin(argument)
        return cast(R, await result if inspect.isawaitable(result) else result)

    return call


async def call_in_thread(function: Callable[[], R], threads: anyio.CapacityLimiter, *, abandon: bool = False) -> R:
    """Call a function in a worker thread. Its result may be a coroutine, which Trio only accepts inside a list."""

    def call() -> list[R]:
        try:
            return [function()]
        except (GeneratorExit, KeyboardInterrupt) as error:  # no signal reaches a thread. asyncio would end the waiter
            raise RuntimeError(f"the function raised {type(error).__name__}") from error

    try:
        (result,) = await anyio.to_thread.run_sync(call, limiter=threads, abandon_on_cancel=abandon)
    except BaseException as error:
        if type(error).__name__ == "CancelledError" and not isinstance(
            error, anyio.get_cancelled_exc_class() | Exception
        ):
            raise RuntimeError("the function's own asyncio loop raised CancelledError") from error
        raise
    return result


def _only_returns_tasks(function: Callable[..., object]) -> bool:
    """Return whether every `return` is of a call such as `asyncio.gather(...)`, which fails in a thread."""
    code = getattr(_innermost(function), "__code__", None)
    if code is None or not _LOOP_MAKERS.isdisjoint(code.co_names):
        return False
    steps = list(dis.get_instructions(code))
    starters = {  # a call begins where the name of its function does
        _start_of(module)
        for module, name in pairwise(steps)
        if module.argval == "asyncio" and name.argval in _TASK_STARTERS
    }
    returns = {step.offset for step in steps if step.opname.startswith("RETURN")}
    producers = [
        step
        for step, following in pairwise(steps)
        if (following.argval if following.opname == "JUMP_FORWARD" else following.offset) in returns
        or (step.opcode in dis.hasjrel and step.argval in returns)
    ]
    calls = [step for step in producers if step.opname != "JUMP_FORWARD"]
    return bool(calls) and all(
        step.opname.startswith("CALL") and _start_of(step) in starters - {None} for step in calls
    )


def _start_of(step: dis.Instruction) -> tuple[int | None, int] | None:
    at = step.positions
    return None if at is None or at.col_offset is None else (at.lineno, at.col_offset)


def _close_unstarted(error: BaseException) -> None:
    """Close the coroutines that a failed call had passed to asyncio, so that Python does not warn about them."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals.get("__package__") != "asyncio":
            continue
        for local in frame.f_locals.values():
            for value in local if isinstance(local, tuple) else [local]:
                if inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED:
                    value.close()


def _innermost(function: Callable[..., object]) -> Callable[..., object]:
    while isinstance(function, partial):
        function = function.func
    return function


def _is_generator_coroutine(function: Callable[..., object]) -> bool:
    """Return whether `types.coroutine` has made this generator function awaitable."""
    code = getattr(function, "__code__", None)
    return code is not None and bool(code.co_flags & inspect.CO_ITERABLE_COROUTINE)


def refuse_generator(function: Callable[..., object]) -> None:
    """Raise `BadRequest` for a generator function. Calling it runs none of its code, so its message would be lost."""
    function = _innermost(function)
    if not _is_generator_coroutine(function) and any(
        inspect.isgeneratorfunction(f) or inspect.isasyncgenfunction(f) for f in (function, type(function).__call__)
    ):
        raise BadRequest(
            "the handler is a generator function, so its code would never run", advice="use `return`, not `yield`"
        )


def is_async(function: Callable[..., object]) -> bool:
    """Return whether the function is async, looking through partials, decorators and callable objects."""
    function = _innermost(function)
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))
