"""Handing work and results between threads, also where gevent has turned Python's threads into greenlets.

gevent may patch before or after trimq is imported, so everything here looks at the time of the call. Under eventlet all
threads stay green, because its locks, such as logging's, deadlock between native threads.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from importlib import import_module
from typing import Any, Generic, TypeVar, cast

import anyio
import anyio.lowlevel
import anyio.to_thread
import outcome
import sniffio
import trio

__all__ = ["Pending", "expecting_handlers", "handler_threads", "in_own_thread", "native", "threadsafe_scheduler"]

T = TypeVar("T")


def native(module: str, name: str) -> Any:  # Any: whatever the module has under that name
    """Return a function of the standard library, bypassing gevent's monkey patching."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None:
        return monkey.get_original(module, name)
    return getattr(sys.modules.get(module) or import_module(module), name)


def _threads_are_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def _can_yield_to_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return False
    gevent = sys.modules["gevent"]
    caller = gevent.getcurrent()
    if isinstance(caller, gevent.hub.Hub):  # a signal handler has interrupted gevent's own loop
        return False
    return isinstance(caller, gevent.Greenlet) or monkey.is_anything_patched()


class _ThreadWaiter:
    """Blocks the calling thread until another one calls `set`."""

    def __init__(self) -> None:
        self._lock = native("_thread", "allocate_lock")()
        self._lock.acquire()

    def set(self) -> None:
        self._lock.release()

    def wait(self) -> None:
        self._lock.acquire()


class _GreenletWaiter:
    """Blocks only the calling greenlet."""

    def __init__(self) -> None:
        gevent = sys.modules["gevent"]
        self._event = import_module("gevent.event").Event()
        self._watcher = gevent.get_hub().loop.async_()
        self._watcher.start(self._wake)
        self._sending = native("_thread", "allocate_lock")()

    def set(self) -> None:
        with self._sending:
            self._watcher.send()

    def _wake(self) -> None:
        with self._sending:
            self._watcher.close()
        self._event.set()

    def wait(self) -> None:
        self._event.wait()


class Pending(Generic[T]):
    """A result that one thread provides, and other threads or greenlets wait for.

    It has no lock around its state, because a signal handler or a finalizer may make a call at any point of another.
    """

    def __init__(self) -> None:
        self.is_done = False
        self.error: BaseException | None = None
        self._value: T | None = None
        self._callbacks: list[Callable[[], None]] = []

    def finish(self, value: T) -> None:
        self._value = value
        self._announce()

    def fail(self, error: BaseException) -> None:
        self.error = error
        self._announce()

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, in either thread."""
        self._callbacks.append(callback)
        if self.is_done:
            self._announce()

    def _announce(self) -> None:
        self.is_done = True
        while True:
            try:
                callback = self._callbacks.pop()
            except IndexError:  # a test for an empty list would race with another thread
                return
            callback()

    def result(self) -> T:
        """Wait, and then return the value or raise the error."""
        if not self.is_done:
            waiter = _GreenletWaiter() if _can_yield_to_greenlets() else _ThreadWaiter()
            self.when_done(waiter.set)
            waiter.wait()
        if self.error is not None:
            raise self.error
        return cast(T, self._value)


def threadsafe_scheduler() -> Callable[..., object]:
    """Return the function with which any thread schedules a callback in the running event loop.

    That function raises `RuntimeError` once the loop has ended.
    """
    if sniffio.current_async_library() == "trio":
        return trio.lowlevel.current_trio_token().run_sync_soon
    import asyncio  # noqa: TID251  (AnyIO has no call from another thread that does not wait)

    return asyncio.get_running_loop().call_soon_threadsafe


async def in_own_thread(function: Callable[[], T], *, abandon: bool = False) -> T:
    """Make one of the library's own blocking calls in a native thread.

    It waits for no executor or limiter, because an application's jobs can use those up. With `abandon`, a cancellation
    does not wait for the thread.
    """
    if sniffio.current_async_library() == "trio" and not _threads_are_greenlets():  # the simulator replaces this call
        return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1), abandon_on_cancel=abandon)
    # A pool's idle thread would still be there when uWSGI forks, or when gevent patches.
    return await _call_through(_start_native_thread, function, abandon=abandon)


def _start_native_thread(job: Callable[[], None]) -> None:
    def run() -> None:
        job()
        if _threads_are_greenlets():
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)  # a patched call leaves one, with open files

    native("_thread", "start_new_thread")(run, ())


def handler_threads(limiter: anyio.CapacityLimiter) -> Callable[[Callable[[], T]], Awaitable[T]]:
    """Return a function with which an event loop calls the handlers of the calling thread, each in a worker thread.

    Under gevent they are greenlets of the calling thread, so that they can share its sockets and locks.
    """
    if not _threads_are_greenlets():
        return partial(anyio.to_thread.run_sync, limiter=limiter)
    gevent = sys.modules["gevent"]
    start_greenlet = partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)

    async def in_greenlet(function: Callable[[], T]) -> T:
        async with limiter:
            return await _call_through(start_greenlet, function, abandon=False)

    return in_greenlet


@contextmanager
def expecting_handlers(block: AbstractContextManager[T]) -> Iterator[T]:
    """Enter a block that can start handlers at any time. gevent would otherwise take a wait for one as a deadlock."""
    with ExitStack() as stack:
        if _threads_are_greenlets():
            watcher = stack.enter_context(sys.modules["gevent"].get_hub().loop.async_())
            watcher.start(lambda: None)
        yield stack.enter_context(block)


async def _call_through(
    start: Callable[[Callable[[], None]], object], function: Callable[[], T], *, abandon: bool
) -> T:
    """Do what AnyIO's worker threads do, in the thread or greenlet that `start` provides."""
    await anyio.lowlevel.checkpoint()
    schedule = threadsafe_scheduler()
    ended = anyio.Event()
    outcomes: list[outcome.Maybe[T]] = []
    context = copy_context()
    context.run(sniffio.current_async_library_cvar.set, None)

    def job() -> None:
        outcomes.append(outcome.capture(context.run, function))
        with suppress(RuntimeError):  # the call was abandoned, and its loop has ended
            schedule(ended.set)

    start(job)
    with anyio.CancelScope(shield=not abandon):
        await ended.wait()
    return outcomes.pop().unwrap()
