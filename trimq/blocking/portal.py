"""The event loop thread behind `trimq.blocking`, and how other threads run calls in it."""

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
from trimq.errors import BadRequest

__all__ = ["Portal", "call_plain", "open_portal", "require_plain"]

T = TypeVar("T")
W = TypeVar("W")


class Portal:
    """Runs calls in the event loop's thread, and waits for them."""

    def __init__(self, portal: BlockingPortal) -> None:
        self.portal = portal
        """For starting tasks without waiting."""
        self._pid = os.getpid()

    @property
    def has_thread(self) -> bool:
        """False in a forked process and while Python ends: waiting for the thread would hang."""
        return self._pid == os.getpid() and not sys.is_finalizing()

    def _check(self) -> None:
        if self._pid != os.getpid():
            raise BadRequest(
                "this client was opened before the process forked, and its thread stayed behind",
                advice="connect in each process, or call blocking.shared() where a client is needed",
            )

    def call(self, work: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        """Await `work`. Raises `TimeoutError` when it takes longer than `timeout` seconds."""
        self._check()
        if timeout is None:
            return self.portal.call(work)

        async def bounded() -> T:
            with anyio.fail_after(timeout):
                return await work()

        return self.portal.call(bounded)

    def act(self, work: Callable[[], T]) -> T:
        """Call a plain function whose state belongs to the loop's thread."""
        self._check()
        return self.portal.call(work)

    def open(
        self,
        manager: AbstractAsyncContextManager[T],
        wrap: Callable[[T, Portal], W] | None,
        timeout: float | None,
        call: str,
    ) -> AbstractContextManager[Any]:
        """An `async with` block as a `with` block. `timeout` limits entering it; `call` names it in errors."""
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
        """The items of an asynchronous iterator, fetched one at a time. `timeout` applies to each."""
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
    """Raises `BadRequest` for an async function or a generator."""
    refuse_generator(handler)
    if inspect.iscoroutinefunction(handler):
        raise BadRequest(
            "the handler is an async function, which nobody would await", advice="write `def`, or use trimq.connect"
        )


def call_plain(handler: Callable[[T], object], message: T) -> None:
    """Raises `TypeError` if the handler only wraps an async function, whose code has then not run."""
    if inspect.iscoroutine(result := handler(message)):
        result.close()
        raise TypeError("the handler returned a coroutine, which nobody would await: write `def`, or use trimq.connect")


@contextmanager
def open_portal() -> Iterator[Portal]:
    """An event loop in a thread, for the length of the block. AnyIO's own would wait for a thread that is gone."""
    started: Future[BlockingPortal] = Future()

    async def serve() -> None:
        async with BlockingPortal() as portal:
            started.set_result(portal)
            await portal.sleep_until_stopped()

    def run() -> None:
        try:
            Context().run(anyio.run, serve)
        except BaseException as error:  # once it has started, its callers get the errors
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
            with suppress(RuntimeError):  # it has stopped by itself
                portal.portal.call(portal.portal.stop, failed)
            thread.join()
