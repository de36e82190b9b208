"""Calling the application's handlers and transaction checks, and reporting their failures."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar, cast

import anyio
import anyio.to_thread

from trimq.errors import BadRequest

__all__ = ["as_async", "failure_observers", "refuse_generator", "report_failure", "report_recovery"]

A = TypeVar("A")
R = TypeVar("R")

failure_observers: list[Callable[[str, Exception | None], None]] = []
"""Called, on a client's event loop, with a message id and an application error that the client caught; or with None
when a later attempt at that message succeeded. For the pytest fixtures."""


def report_failure(error: Exception, message_id: str = "") -> None:
    """Pass an exception from a handler, a message's block or a transaction check to the observers."""
    for observer in tuple(failure_observers):
        observer(message_id, error)


def report_recovery(message_id: str) -> None:
    """Tell the observers that the retry of a message succeeded."""
    for observer in tuple(failure_observers):
        observer(message_id, None)


def as_async(
    function: Callable[[A], Awaitable[R] | R], concurrency: int | anyio.CapacityLimiter
) -> Callable[[A], Awaitable[R]]:
    """Run a plain function in up to `concurrency` worker threads, and an async one on the event loop.

    An awaitable result, such as that of `lambda message: handle(message, db)`, is awaited on the loop.
    """
    refuse_generator(function)
    limiter = anyio.CapacityLimiter(concurrency) if isinstance(concurrency, int) else concurrency
    threads = None if _is_async(function) else limiter

    async def call(argument: A) -> R:
        if threads is None:
            result = function(argument)
        else:
            # In a list, because Trio rejects a coroutine as the result of a thread.
            (result,) = await anyio.to_thread.run_sync(lambda: [function(argument)], limiter=threads)
        return cast(R, await result if inspect.isawaitable(result) else result)

    return cast(Callable[[A], Awaitable[R]], function) if inspect.iscoroutinefunction(function) else call


def refuse_generator(function: Callable[..., object]) -> None:
    """Raises `BadRequest`: calling a generator function runs none of its code, so its message would be lost."""
    while isinstance(function, partial):
        function = function.func
    if any(
        inspect.isgeneratorfunction(f) or inspect.isasyncgenfunction(f) for f in (function, type(function).__call__)
    ):
        raise BadRequest("the handler is a generator, which nobody would iterate", advice="use `return`, not `yield`")


def _is_async(function: Callable[..., object]) -> bool:
    """Look through partials, decorators and callable objects."""
    while isinstance(function, partial):
        function = function.func
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))
