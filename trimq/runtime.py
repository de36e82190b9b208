"""The runtime: one background thread in each process, whose event loop serves all blocking clients and Celery.

It is a native thread even under gevent. A greenlet could not renew leases during a CPU-bound task, and other greenlets
would mistake its event loop for their own. No handler runs in it. A forked child starts a runtime of its own.
"""

from __future__ import annotations

import asyncio  # noqa: TID251  (AnyIO cannot start a task from another thread without waiting)
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from contextlib import closing, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any, TypeVar, TypeVarTuple

import anyio
import sniffio
import trio

from trimq import uwsgi
from trimq.errors import Disconnected
from trimq.logs import library_log
from trimq.threads import Pending, native, threadsafe_scheduler

__all__ = ["Call", "LoopHandle", "Runtime", "this_process"]

log = library_log(__name__)

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def this_process() -> tuple[int, int]:
    """Return a value that differs from that of every process from which this one was forked.

    Neither part is enough: a dead ancestor's pid can be reused, and uWSGI forks without telling Python.
    """
    return os.getpid(), _forks


class Call(Pending[T]):
    """Work that another thread has given to an event loop."""

    def __init__(self, work: Callable[[], Awaitable[T]]) -> None:
        super().__init__()
        self._work = work
        self._scope: anyio.CancelScope | None = None
        self._is_cancelled = False

    async def _run(self) -> None:
        try:
            with anyio.CancelScope() as self._scope:
                if not self._is_cancelled:
                    self.finish(await self._work())
        except anyio.get_cancelled_exc_class():
            pass
        except BaseException as error:  # even `SystemExit` is the caller's, and not the event loop's
            self.fail(error)
        if not self.is_done:
            self.fail(CancelledError())

    def _cancel(self) -> None:
        self._is_cancelled = True
        if self._scope is not None:
            self._scope.cancel()


class LoopHandle:
    """Lets other threads and greenlets start tasks in the event loop, asyncio's or Trio's, in which it was created."""

    def __init__(self) -> None:
        self._library = sniffio.current_async_library()
        self._schedule = threadsafe_scheduler()
        self._process = this_process()
        self._thread = threading.get_ident()
        self._is_closed = False
        self._queued: set[Call[Any]] = set()
        self._running: dict[Call[Any], object] = {}
        """Each call's task, to which asyncio itself has only a weak reference."""
        self._call_ended: anyio.Event | None = None

    @property
    def is_inherited(self) -> bool:
        """True in a forked process, which lacks the loop's thread."""
        return self._process != this_process()

    @property
    def has_thread(self) -> bool:
        """False in a forked process and during interpreter shutdown, when waiting for the thread would hang."""
        return not self.is_inherited and not sys.is_finalizing()

    @property
    def is_own_thread(self) -> bool:
        """True in the loop's thread. The two ids differ if gevent has patched since the loop started."""
        return self._thread in (threading.get_ident(), native("_thread", "get_ident")())

    def soon(self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """Schedule a call in the loop's thread, without waiting for it. Do nothing if that thread is gone."""
        if self.has_thread:
            with suppress(RuntimeError):
                self._schedule(function, *args)

    def start(self, work: Callable[[], Awaitable[T]]) -> Call[T]:
        """Start a task with the caller's context variables, without waiting for it."""
        call = Call(work)
        self._queued.add(call)  # before the test, so that `close` finds every call that has passed it
        if self._is_closed:
            self._queued.discard(call)
            raise _closed()
        self._schedule(self._begin, call, copy_context())
        return call

    def cancel(self, call: Call[Any]) -> None:
        """Cancel a call unless it has ended, without waiting for it."""
        if not call.is_done:
            self.soon(call._cancel)

    def _begin(self, call: Call[Any], context: Context) -> None:
        if call.is_done:  # `close` has refused it
            return
        self._queued.discard(call)
        context.run(sniffio.current_async_library_cvar.set, self._library)  # the caller may be in another library
        self._running[call] = self._create_task(partial(self._run, call), context)

    def _create_task(self, run: Callable[[], Coroutine[Any, Any, None]], context: Context) -> object:
        """Start a task outside any task group, so that no caller's failure or deadline reaches another caller."""
        if self._library == "trio":
            return trio.lowlevel.spawn_system_task(run, context=context)
        return asyncio.Task(run(), context=context)  # `create_task` may be eager, and end it before it is listed

    async def _run(self, call: Call[Any]) -> None:
        await call._run()
        del self._running[call]
        if self._call_ended is not None:
            self._call_ended.set()

    async def close(self, *, cancel: bool) -> None:
        """Refuse further calls, and wait for those that are running. `cancel` cancels them first."""
        self._is_closed = True
        for call in self._queued.copy():
            call.fail(_closed())
        if cancel:
            for call in self._running:
                call._cancel()
        with anyio.CancelScope(shield=True):
            while self._running:
                self._call_ended = anyio.Event()
                await self._call_ended.wait()


def _closed() -> RuntimeError:
    return RuntimeError("the client is closed: use it inside its block")


_runtimes: dict[tuple[int, int], Pending[Runtime]] = {}
"""A forked child keeps its parent's entry, because collecting it would unregister sockets that the parent polls."""


class Runtime(LoopHandle):
    """The background thread and its event loop. It runs until the process exits."""

    def __init__(self) -> None:
        super().__init__()
        self._stopped = anyio.Event()

    @staticmethod
    def current() -> Runtime:
        """Return this process's runtime, starting it on first use."""
        process = this_process()
        ours: Pending[Runtime] = Pending()
        started = _runtimes.setdefault(process, ours)

        def forget_failure() -> None:
            if started.error is not None:
                del _runtimes[process]  # the next caller tries again

        if started is ours:
            started.when_done(forget_failure)
            try:
                uwsgi.check_lasting_thread()
                _start_thread(started)
            except BaseException as error:
                started.fail(error)
        return started.result()

    @staticmethod
    @contextmanager
    def for_block() -> Iterator[Runtime]:
        """Like `current`, but where uWSGI is going to fork, a thread that the block starts also ends with it."""
        if this_process() in _runtimes or not uwsgi.forks_without_python():
            yield Runtime.current()
            return
        started: Pending[Runtime] = Pending()
        ended = _start_thread(started)
        runtime = started.result()
        try:
            yield runtime
        finally:
            if runtime.has_thread:
                runtime.soon(runtime._stopped.set)
                ended.result()

    def call(self, work: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Await `work` in the background thread, and return its result. It goes on if the wait is interrupted."""
        if not self.has_thread or self.is_own_thread:  # a finalizer can run in any thread
            raise Disconnected(
                "the connection cannot be used after a fork, at exit or from its own background thread",
                advice="open a new one",
            )
        return self.start(partial(work, *args)).result()

    def spawn(self, work: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        """Start a task whose failure is logged and affects no other task. Call this from the background thread."""

        async def run() -> None:
            try:
                await work(*args)
            except Exception:
                log.exception("a background task failed")

        self._begin(Call(run), Context())


def _start_thread(started: Pending[Runtime]) -> Pending[None]:
    """Start a runtime, and return the end of its thread."""
    ended: Pending[None] = Pending()

    def run() -> None:
        try:
            _serve(started)
        except Exception as error:  # as when the process has no file descriptor left
            if started.is_done:
                raise
            started.fail(error)
        finally:
            ended.finish(None)

    native("_thread", "start_new_thread")(Context().run, (run,))
    return ended


def _serve(started: Pending[Runtime]) -> None:
    async def until_stopped() -> None:
        runtime = Runtime()
        started.finish(runtime)
        await runtime._stopped.wait()

    with closing(asyncio.new_event_loop()) as loop:
        main = loop.create_task(until_stopped())
        while not main.done():
            # asyncio stops at a task that raises one of these. Its task group gets it too, and other clients go on.
            with suppress(SystemExit, KeyboardInterrupt):
                loop.run_until_complete(main)
