"""The portal through which threads and greenlets call a client in its event loop: the runtime's, or an `App`'s."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from functools import partial
from math import inf
from types import TracebackType
from typing import Any, Generic, TypeVar, cast

import anyio

from trimq.client.callbacks import refuse_generator
from trimq.client.mistakes import Block
from trimq.client.model import raise_if_outcome
from trimq.errors import BadRequest
from trimq.runtime import Call, LoopHandle, Runtime
from trimq.threads import Pending

__all__ = ["Portal", "call_plain", "portal_to_runtime", "portal_to_this_loop", "require_plain"]

T = TypeVar("T")
W = TypeVar("W")

_Exit = tuple[type[BaseException] | None, BaseException | None, TracebackType | None]


class Portal(LoopHandle):
    """Runs the calls of one client in its event loop, and waits for their results."""

    def start(self, work: Callable[[], Awaitable[T]]) -> Call[T]:
        if self.is_inherited:
            raise BadRequest(
                "this client was opened before the process forked, and cannot be used in the child",
                advice="connect in each process, or call blocking.shared() where a client is needed",
            )
        if not self.has_thread:
            raise RuntimeError("the client is closed, because Python is exiting")
        if self.is_own_thread:
            raise RuntimeError(_IN_OWN_LOOP)
        return super().start(work)

    def call(self, work: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        """Await `work` in the event loop and return its result. Raise `TimeoutError` after `timeout` seconds."""

        async def bounded() -> T:
            with anyio.fail_after(timeout):
                return await work()

        call = self.start(work if timeout is None else bounded)
        try:
            return call.result()
        finally:
            self.cancel(call)  # after a signal has interrupted the wait, the call must not go on to take a message

    def act(self, work: Callable[[], T]) -> T:
        """Call a synchronous function in the event loop's thread, which owns its state."""
        return self.start(partial(_act, work)).result()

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
        with _HeldOpen(self, manager) as value:
            yield value if wrap is None else wrap(value, self)

    def iterate(self, make: Callable[[], AsyncIterator[T]], timeout: float | None) -> Iterator[T]:
        """Wrap an async iterator as a synchronous one. `timeout` applies to each item."""
        end = object()
        items = self.act(make)

        async def following() -> object:
            return await anext(items, end)

        return cast(Iterator[T], _until(partial(self.call, following, timeout), end))


_IN_OWN_LOOP = "a blocking call cannot be made from the event loop thread that serves it: use the async client"


class _HeldOpen(Generic[T]):
    """Keeps an async context manager open in a task, because the task that enters one must also leave it."""

    def __init__(self, portal: Portal, manager: AbstractAsyncContextManager[T]) -> None:
        self._portal = portal
        self._manager = manager
        self._exit: _Exit = (None, None, None)

    async def _hold(self, entered: Pending[T]) -> bool | None:
        self._left = anyio.Event()
        entered.finish(await self._manager.__aenter__())
        try:
            await self._left.wait()
        finally:  # it is cancelled if one of the manager's background tasks fails
            is_handled = await self._manager.__aexit__(*self._exit)
        return is_handled

    def __enter__(self) -> T:
        entered: Pending[T] = Pending()
        self._holding = self._portal.start(partial(self._hold, entered))

        def fail_entry() -> None:
            if not entered.is_done:
                assert self._holding.error is not None
                entered.fail(self._holding.error)

        try:
            self._holding.when_done(fail_entry)
            return entered.result()
        except BaseException:
            self._portal.cancel(self._holding)  # after an interrupted wait, nobody would leave the block
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        self._exit = (kind, error, trace)
        self._portal.soon(self._left.set)
        if not self._portal.has_thread or self._portal.is_own_thread:  # a finalizer can run in any thread
            return False
        try:
            return self._holding.result()
        except CancelledError:  # the client's block has ended first, and closed this one
            return False


async def _act(work: Callable[[], T]) -> T:
    return work()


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


@asynccontextmanager
async def portal_to_this_loop() -> AsyncIterator[Portal]:
    """Open a portal to the running event loop. Leaving the block cancels its calls."""
    portal = Portal()
    try:
        yield portal
    finally:
        await portal.close(cancel=True)


@contextmanager
def portal_to_runtime() -> Iterator[Portal]:
    """Open a portal to the process's runtime. Leaving the block waits for its calls, or with an error cancels them."""
    with Runtime.for_block() as runtime:
        if runtime.is_own_thread:
            raise RuntimeError(_IN_OWN_LOOP)
        portal = runtime.call(_act, Portal)
        has_failed = True
        try:
            yield portal
            has_failed = False
        finally:
            if runtime.has_thread:
                closing = runtime.start(partial(portal.close, cancel=has_failed))
                if not runtime.is_own_thread:
                    closing.result()
