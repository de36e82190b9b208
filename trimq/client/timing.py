"""Deadlines, backoff and background tasks.

A call has one deadline, which covers all its attempts and waits: that of the caller's cancel scope, or else the
client's default timeout. The library gives up just *before* the caller's scope would be cancelled, so that the caller
gets a specific error (`NotStored`, `SendUnknown`, ...) instead of a bare timeout.

Background tasks end with their block, and do not change the exception that the block raises.
"""

from __future__ import annotations

import random
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Protocol, TypeVar

import anyio
import anyio.abc
import sniffio
import trio

from trimq.errors import first_cause

if TYPE_CHECKING:
    import asyncio  # noqa: TID251

__all__ = [
    "Backoff",
    "EventLoop",
    "Waitable",
    "bounded_deadline",
    "cancellation_test",
    "deadline_for",
    "interrupt_in",
    "map_concurrently",
    "open_background",
]


T = TypeVar("T")
R = TypeVar("R")

INTERRUPTS = (KeyboardInterrupt, SystemExit)


@asynccontextmanager
async def open_background() -> AsyncIterator[anyio.abc.TaskGroup]:
    """Open a task group that is cancelled when the block exits.

    Its tasks are shielded from the enclosing cancel scopes. Otherwise each of their calls would inherit a deadline
    meant for the whole block, and wait that long for a dead broker.

    An exception from the block itself propagates unwrapped, so an application catches `NoRoute` instead of an exception
    group, and `sys.exit(3)` exits with status 3. Only a failing background task raises a group.
    """
    shield, ready = anyio.CancelScope(shield=True), anyio.Event()
    opened: list[anyio.abc.TaskGroup] = []

    async def host() -> None:
        with shield:
            async with anyio.create_task_group() as tasks:
                opened.append(tasks)
                ready.set()
                await anyio.sleep_forever()

    failure: BaseException | None = None
    async with anyio.create_task_group() as outer:
        outer.start_soon(host)  # a cancelled `start` would wait for the shielded task
        try:
            await ready.wait()
            yield opened[0]
        except (Exception, *INTERRUPTS) as error:  # kept out of the task group, which would wrap it
            failure = error
        finally:
            shield.cancel()
    if failure is not None:
        raise failure


async def map_concurrently(work: Callable[[T], Awaitable[R]], items: Iterable[T], *, most: int) -> list[R]:
    """Run `work` on each item, at most `most` at a time, and return the results in order.

    The first error cancels the rest, and is raised without an exception group.
    """
    limiter = anyio.CapacityLimiter(most)
    results: dict[int, R] = {}
    failures: list[Exception] = []

    async def one(number: int, item: T) -> None:
        async with limiter:
            try:
                results[number] = await work(item)
            except Exception as error:
                failures.append(error)
                tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for number, item in enumerate(items):
            tasks.start_soon(one, number, item)
    if failures:
        raise failures[0]
    return [results[number] for number in sorted(results)]


def interrupt_in(group: BaseExceptionGroup) -> BaseException | None:
    """Return the first `KeyboardInterrupt` or `SystemExit` in a group, or None if it contains any other error.

    These arrive in groups because Ctrl-C interrupts whichever task is running, and a handler that exits is a task too.
    """
    if group.split(INTERRUPTS)[1] is not None:
        return None
    return first_cause(group)


MARGIN_S = 0.02
"""How long before the caller's deadline a call gives up. The margin is at most a tenth of the remaining time."""


def deadline_for(default_timeout: float) -> float:
    """Return the deadline, on the event loop's clock, for a call that starts now."""
    return bounded_deadline(default_timeout)[0]


def bounded_deadline(default_timeout: float) -> tuple[float, bool]:
    """Return the deadline as `deadline_for` does, and whether it comes from the caller's cancel scope."""
    return _bounded(anyio.current_time(), anyio.current_effective_deadline(), default_timeout)


def _bounded(now: float, theirs: float, default_timeout: float) -> tuple[float, bool]:
    if theirs == inf:
        return now + default_timeout, False
    left = theirs - now
    return theirs - min(MARGIN_S, max(left, 0.0) / 10), True


class Waitable(Protocol):
    """An event created by `EventLoop`."""

    def set(self) -> object: ...

    def wait(self) -> Awaitable[object]: ...


class _Sleeper:
    """A Trio event for one task that waits once. It is cheaper than `trio.Event`.

    The task must wait immediately after creating it, because an earlier `set` is lost. The methods are protected
    from `KeyboardInterrupt`, which would leave a task registered that does not sleep, or the reverse.
    """

    __slots__ = ("_task",)

    def __init__(self) -> None:
        self._task: trio.lowlevel.Task | None = None

    @trio.lowlevel.enable_ki_protection
    def set(self) -> None:
        task = self._task
        if task is not None:
            self._task = None
            trio.lowlevel.reschedule(task)

    @trio.lowlevel.enable_ki_protection
    async def wait(self) -> None:
        self._task = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._cancelled)

    def _cancelled(self, _raise: object) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


class _FutureSleeper:
    """The same for asyncio."""

    __slots__ = ("_future",)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._future = loop.create_future()

    def set(self) -> None:
        if not self._future.done():  # the future may be cancelled while its task has not run yet
            self._future.set_result(None)

    def wait(self) -> Awaitable[object]:
        return self._future


@types.coroutine
def _yield_to_asyncio() -> Generator[None, None, None]:
    """What `asyncio.sleep(0)` awaits."""
    yield


class EventLoop:
    """The event loop functions that are called for every message, looked up once.

    AnyIO detects the running library on every call, which would be a tenth of the cost of a message. This class binds
    the native functions instead.
    """

    def __init__(self) -> None:
        """Bind to the running event loop."""
        self.event: Callable[[], Waitable] = trio.Event
        """Creates an event. Waiting for one that is set need not be a checkpoint."""
        self.sleeper: Callable[[], Waitable] = _Sleeper
        """Creates an event for a single task, which must wait on it immediately."""
        self.now: Callable[[], float] = trio.current_time
        self.checkpoint: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._running: Callable[[], object] = trio.lowlevel.current_trio_token
        self._effective: Callable[[], float] = trio.current_effective_deadline
        if sniffio.current_async_library() != "trio":
            import asyncio  # noqa: TID251  (the calls that AnyIO would make)

            loop = asyncio.get_running_loop()
            self.event, self.sleeper = asyncio.Event, partial(_FutureSleeper, loop)
            self.now, self.checkpoint = loop.time, _yield_to_asyncio
            self._running = asyncio.get_running_loop
            backend = getattr(anyio.lowlevel.current_token(), "backend_class", anyio)  # since AnyIO 4.11
            self._effective = backend.current_effective_deadline
        self._identity = self._running()

    def require_current(self) -> None:
        """Raise `RuntimeError` in any other event loop, where a call would hang or corrupt the client's state."""
        try:
            if self._running() is self._identity:
                return
        except RuntimeError:  # the loop of the other library
            pass
        raise RuntimeError(
            "this client belongs to another event loop: open one with trimq.connect in this loop, "
            "or use trimq.blocking from threads"
        )

    def bounded_deadline(self, default_timeout: float) -> tuple[float, bool]:
        """A faster version of the module's `bounded_deadline`."""
        theirs = self._effective()
        if theirs == inf:
            return self.now() + default_timeout, False
        return _bounded(self.now(), theirs, default_timeout)


def cancellation_test() -> Callable[[], bool]:
    """Return a function that tells this task's children whether they are being cancelled.

    asyncio also raises `CancelledError` in whoever awaits another cancelled task. A child's own count of cancellations
    does not tell, because a `TaskGroup` with a failed task can leave it raised.
    """
    if sniffio.current_async_library() == "trio":
        return lambda: True
    import asyncio  # noqa: TID251  (AnyIO does not know of `Task.cancel`)

    parent = asyncio.current_task()
    assert parent is not None
    before = parent.cancelling()
    return lambda: anyio.current_effective_deadline() == -inf or parent.cancelling() > before


class Backoff:
    """Exponential backoff with jitter, by default from 20 ms up to 200 ms, which is about as long as an election."""

    def __init__(self, rng: random.Random, first_s: float = 0.02, most_s: float = 0.2) -> None:
        self._rng = rng
        self._first_s = first_s
        self._most_s = most_s
        self._next_s = first_s

    def next_s(self) -> float:
        """Return the next delay in seconds."""
        delay = self._next_s
        self._next_s = min(delay * 2, self._most_s)
        return delay * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Return to the initial delay after a success."""
        self._next_s = self._first_s
