"""Deadlines, waiting between attempts, and tasks that run beside a block.

A call has one deadline: the caller's cancel scope, or the client's default when the caller set none. It bounds every
attempt and every wait together. The library gives up a moment *before* the caller's scope would be cancelled, so that
the caller learns what became of the call (`NotStored`, `SendUnknown`, ...) instead of a bare timeout.

Background tasks end with their block, without changing what the block raises.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import Protocol, TypeVar

import anyio
import anyio.abc
import sniffio
import trio

from trimq.errors import first_cause

__all__ = [
    "Backoff",
    "EventLoop",
    "Waitable",
    "bounded_deadline",
    "deadline_for",
    "interrupt_in",
    "open_background",
    "side_by_side",
]


T = TypeVar("T")
R = TypeVar("R")

INTERRUPTS = (KeyboardInterrupt, SystemExit)


@asynccontextmanager
async def open_background() -> AsyncIterator[anyio.abc.TaskGroup]:
    """A task group that is cancelled when the block is left.

    Its tasks are shielded from the scopes around the block. Otherwise each of their calls would take a deadline meant
    for the whole block as its own, and wait that long for a broker that is gone.

    An exception of the block's own comes out as it is: an application catches `NoRoute`, not a group with one in it,
    and `sys.exit(3)` ends the process with 3. Only a background task that fails raises a group.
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


async def side_by_side(work: Callable[[T], Awaitable[R]], items: Iterable[T], *, most: int) -> list[R]:
    """The results of `work` for each item, in the items' order; `most` run at a time.

    The first error ends the others and comes out as it is, not in a group.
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
    """The Ctrl-C or `sys.exit()` that a group consists of, None when there is anything else in it.

    Ctrl-C reaches whichever task runs at that moment, and a handler that exits is a task, too.
    """
    if group.split(INTERRUPTS)[1] is not None:
        return None
    return first_cause(group)


MARGIN_S = 0.02
"""How much earlier than the caller's scope a call ends by itself; at most a tenth of what is left."""


def deadline_for(default_timeout: float) -> float:
    """The point on the event loop's clock at which a call that begins now has to end."""
    return bounded_deadline(default_timeout)[0]


def bounded_deadline(default_timeout: float) -> tuple[float, bool]:
    """The same, and whether it is the caller's (then his cancel scope ends the call if we do not)."""
    return _bounded(anyio.current_time(), anyio.current_effective_deadline(), default_timeout)


def _bounded(now: float, theirs: float, default_timeout: float) -> tuple[float, bool]:
    if theirs == inf:
        return now + default_timeout, False
    left = theirs - now
    return theirs - min(MARGIN_S, max(left, 0.0) / 10), True


class Waitable(Protocol):
    """What `EventLoop` makes to wait for something."""

    def set(self) -> object: ...

    def wait(self) -> Awaitable[object]: ...


class _Sleeper:
    """One task that waits once, under Trio, whose events have room for any number and cost twice as much.

    The task makes it and waits at once; `set` before that would go unnoticed.
    """

    __slots__ = ("_task",)

    def __init__(self) -> None:
        self._task: trio.lowlevel.Task | None = None

    def set(self) -> None:
        task = self._task
        if task is not None:
            self._task = None
            trio.lowlevel.reschedule(task)

    def wait(self) -> Awaitable[object]:
        self._task = trio.lowlevel.current_task()
        return trio.lowlevel.wait_task_rescheduled(self._cancelled)  # noqa: ASYNC105  (whoever waits awaits it)

    def _cancelled(self, _raise: object) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


class EventLoop:
    """The functions of the event loop that are called for every message, looked up once.

    AnyIO looks for the library in use at each call, which is a tenth of what a message costs here; under Trio its own
    functions are taken.
    """

    def __init__(self) -> None:
        """Called under the loop that is meant."""
        trios = sniffio.current_async_library() == "trio"
        self.event: Callable[[], Waitable] = trio.Event if trios else anyio.Event
        self.sleeper: Callable[[], Waitable] = _Sleeper if trios else anyio.Event
        """Makes an event for one task, which has to wait for it at once."""
        self.now: Callable[[], float] = trio.current_time
        self.checkpoint: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        if not trios:
            import asyncio  # noqa: TID251  (the two calls that AnyIO would make)

            self.now, self.checkpoint = asyncio.get_running_loop().time, partial(asyncio.sleep, 0)
        self._effective = trio.current_effective_deadline if trios else anyio.current_effective_deadline

    def bounded_deadline(self, default_timeout: float) -> tuple[float, bool]:
        """As the function of that name."""
        theirs = self._effective()
        if theirs == inf:
            return self.now() + default_timeout, False
        return _bounded(self.now(), theirs, default_timeout)


class Backoff:
    """Waits that double, with jitter: 20 ms at first, 200 ms at most (the time that an election takes)."""

    def __init__(self, rng: random.Random, first_s: float = 0.02, most_s: float = 0.2) -> None:
        self._rng = rng
        self._first_s = first_s
        self._most_s = most_s
        self._next_s = first_s

    def next_s(self) -> float:
        """Seconds to wait now."""
        delay = self._next_s
        self._next_s = min(delay * 2, self._most_s)
        return delay * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        """The last attempt went well."""
        self._next_s = self._first_s
