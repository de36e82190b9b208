"""The event loop thread of `trimq.blocking`, and the portal through which other threads call into it."""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, TypeVar, cast

import anyio
from anyio.from_thread import BlockingPortal

from trimq.client.callbacks import refuse_generator
from trimq.client.mistakes import Block
from trimq.client.model import raise_if_outcome
from trimq.errors import BadRequest

__all__ = ["Portal", "call_plain", "open_portal", "require_plain"]

T = TypeVar("T")
W = TypeVar("W")


class Portal:
    """A handle that runs calls in the event loop's thread and waits for their results."""

    def __init__(self, portal: BlockingPortal) -> None:
        self.portal = portal
        """The AnyIO portal, for starting tasks without waiting for them."""
        self._pid = os.getpid()

    @property
    def has_thread(self) -> bool:
        """False in a forked process and during interpreter shutdown, when waiting for the thread would hang."""
        return self._pid == os.getpid() and not sys.is_finalizing()

    def _check(self) -> None:
        if self._pid != os.getpid():
            raise BadRequest(
                "this client was opened before the process forked, and cannot be used in the child",
                advice="connect in each process, or call blocking.shared() where a client is needed",
            )

    def call(self, work: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        """Await `work` in the event loop and return its result. Raise `TimeoutError` after `timeout` seconds."""
        self._check()

        async def bounded() -> T:
            with anyio.fail_after(timeout):
                return await work()

        future = self.portal.start_task_soon(work if timeout is None else bounded)
        try:
            return future.result()
        finally:
            future.cancel()  # after a signal has interrupted the wait, the call must not go on to take a message

    def act(self, work: Callable[[], T]) -> T:
        """Call a synchronous function in the event loop's thread, which owns its state."""
        self._check()
        return self.portal.call(work)

    def open(
        self,
        manager: AbstractAsyncContextManager[T],
        wrap: Callable[[T, Portal], W] | None,
        timeout: float | None,
        call: str,
    ) -> AbstractContextManager[Any]:
        """Wrap an async context manager as a synchronous one.

        `timeout` limits entering it, and `call` names it in error messages.
        """
        return Block(self._open(_entered_within(manager, timeout), wrap), call, "...")

    @contextmanager
    def _open(self, manager: AbstractAsyncContextManager[T], wrap: Callable[[T, Portal], W] | None) -> Iterator[T | W]:
        self._check()
        with ExitStack() as stack:
            try:
                value = stack.enter_context(self.portal.wrap_async_context_manager(manager))
                yield value if wrap is None else wrap(value, self)
            finally:
                if not self.has_thread:
                    stack.pop_all()

    def iterate(self, make: Callable[[], AsyncIterator[T]], timeout: float | None) -> Iterator[T]:
        """Wrap an async iterator as a synchronous one. `timeout` applies to each item."""
        end = object()
        items = self.act(make)

        async def following() -> object:
            return await anext(items, end)

        return cast(Iterator[T], _until(partial(self.call, following, timeout), end))


def _until(following: Callable[[], object], end: object) -> Iterator[object]:
    while (item := following()) is not end:
        yield item


@asynccontextmanager
async def _entered_within(manager: AbstractAsyncContextManager[T], timeout: float | None) -> AsyncIterator[T]:
    with anyio.fail_after(timeout) as scope:
        async with manager as value:
            scope.deadline = inf
            yield value


def require_plain(handler: Callable[..., object]) -> None:
    """Raise `BadRequest` if the handler is an async function or a generator."""
    refuse_generator(handler)
    if inspect.iscoroutinefunction(handler):
        raise BadRequest(
            "the handler is an async function, which the blocking client cannot await",
            advice="write `def`, or use trimq.connect",
        )


def call_plain(handler: Callable[[T], object], message: T) -> None:
    """Call a handler. Raise `TypeError` if it returns a coroutine, whose code would never run."""
    if inspect.iscoroutine(result := handler(message)):
        result.close()
        raise TypeError(
            "the handler returned a coroutine, which would never be awaited: write `def`, or use trimq.connect"
        )
    raise_if_outcome(result)


@contextmanager
def open_portal() -> Iterator[Portal]:
    """Run an event loop in a thread for the duration of the block.

    AnyIO's `start_blocking_portal` would hang on exit if the thread is gone, as it is after a fork.
    """
    started: Future[BlockingPortal] = Future()

    async def serve() -> None:
        async with BlockingPortal() as portal:
            started.set_result(portal)
            await portal.sleep_until_stopped()

    def run() -> None:
        try:
            Context().run(anyio.run, serve)
        except BaseException as error:  # after startup, errors reach the portal's callers instead
            if not started.done():
                started.set_exception(error)

    thread = threading.Thread(target=run, name="trimq", daemon=True)
    thread.start()
    portal = Portal(started.result())
    failed = True
    try:
        yield portal
        failed = False
    finally:
        if portal.has_thread:
            with suppress(RuntimeError):  # the portal has already stopped
                portal.portal.call(portal.portal.stop, failed)
            thread.join()
