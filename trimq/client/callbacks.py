"""Calling the application's handlers and transaction checks, and reporting their failures."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar, cast

import anyio
import anyio.to_thread

from trimq.errors import BadRequest

__all__ = ["as_async", "failure_observers", "is_async", "refuse_generator", "report_failure", "report_recovery"]

A = TypeVar("A")
R = TypeVar("R")

failure_observers: list[Callable[[str, Exception | None], None]] = []
"""Observers for the pytest fixtures. Each is called on a client's event loop with a message id and the application
error that the client caught, or with None when a later attempt at that message succeeded.
"""


def report_failure(error: Exception, message_id: str = "") -> None:
    """Pass an exception from a handler, a message's block or a transaction check to the observers."""
    for observer in tuple(failure_observers):
        observer(message_id, error)


def report_recovery(message_id: str) -> None:
    """Notify the observers that the retry of a message succeeded."""
    for observer in tuple(failure_observers):
        observer(message_id, None)


def as_async(
    function: Callable[[A], Awaitable[R] | R], concurrency: int | anyio.CapacityLimiter
) -> Callable[[A], Awaitable[R]]:
    """Wrap a callback as an async function. A plain function runs in up to `concurrency` worker threads.

    An awaitable result, such as that of `lambda message: handle(message, db)`, is awaited on the event loop.
    """
    refuse_generator(function)
    limiter = anyio.CapacityLimiter(concurrency) if isinstance(concurrency, int) else concurrency
    threads = None if is_async(function) else limiter

    async def call(argument: A) -> R:
        if threads is None:
            result = function(argument)
        else:
            # Wrap the result in a list, because Trio rejects a coroutine as the result of a thread.
            (result,) = await anyio.to_thread.run_sync(lambda: [function(argument)], limiter=threads)
        return cast(R, await result if inspect.isawaitable(result) else result)

    return cast(Callable[[A], Awaitable[R]], function) if inspect.iscoroutinefunction(function) else call


def refuse_generator(function: Callable[..., object]) -> None:
    """Raise `BadRequest` for a generator function. Calling it runs none of its code, so its message would be lost."""
    while isinstance(function, partial):
        function = function.func
    if any(
        inspect.isgeneratorfunction(f) or inspect.isasyncgenfunction(f) for f in (function, type(function).__call__)
    ):
        raise BadRequest(
            "the handler is a generator function, so its code would never run", advice="use `return`, not `yield`"
        )


def is_async(function: Callable[..., object]) -> bool:
    """Return whether the function is async, looking through partials, decorators and callable objects."""
    while isinstance(function, partial):
        function = function.func
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))
