"""Runs each job in a task of its own, so that its context variables and stray cancellations end with it."""

from __future__ import annotations

import asyncio  # noqa: TID251  (a job under asyncio expects asyncio's cancellation)
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

import anyio
import sniffio

from trimq.client.time_limit import time_left_s

__all__ = ["Cleanup", "run_apart"]

STUCK_S: Final = 10.0
"""A job that outlasts its timeout by this much may never end: it waits for a thread, or catches its cancellations."""


class Cleanup(NamedTuple):
    """What follows the cancellation of an async job."""

    seconds: float
    """The time that asyncio gives it to await its cleanup."""
    while_stuck: Callable[[], AbstractContextManager[None]]


class _Attempt:
    """Keeps the outcome of a call, because under asyncio a task's `SystemExit` would stop the event loop."""

    def __init__(self, work: Callable[[], Awaitable[object]]) -> None:
        self._work = work
        self._result: object = None
        self.error: BaseException | None = None
        self._has_started = False

    @property
    def is_cancelled(self) -> bool:
        return not self._has_started or isinstance(self.error, anyio.get_cancelled_exc_class())

    async def run(self) -> None:
        self._has_started = True
        try:
            self._result = await self._work()
        except BaseException as error:
            self.error = error

    def outcome(self) -> object:
        """Return the result, or raise the error. The first of a group of like errors stands for all."""
        error, self.error = self.error, None
        try:
            if isinstance(error, BaseExceptionGroup):  # Trio's has the cancellations of the other child tasks too
                error = error.split(anyio.get_cancelled_exc_class())[1] or error
            while isinstance(error, BaseExceptionGroup) and _are_alike(error.exceptions):
                error = error.exceptions[0]
            if error is not None and _would_stop_worker(error):
                raise RuntimeError(f"the task raised {type(error).__name__}: {error}") from error
            if error is not None:
                raise error
            return self._result
        finally:
            del error  # its traceback has this frame, and that cycle would keep the job's locals


def _are_alike(errors: Sequence[BaseException]) -> bool:
    return len(errors) == 1 or (len(set(map(type, errors))) == 1 and not isinstance(errors[0], BaseExceptionGroup))


def _would_stop_worker(error: BaseException) -> bool:
    """Return whether an error is no `Exception`, although it is neither a cancellation nor a request to exit."""
    if isinstance(error, Exception | SystemExit | KeyboardInterrupt):
        return False
    if not isinstance(error, BaseExceptionGroup):
        return not isinstance(error, anyio.get_cancelled_exc_class())
    is_cancellation = error.split(anyio.get_cancelled_exc_class())[1] is None
    return not is_cancellation and error.subgroup((SystemExit, KeyboardInterrupt)) is None


async def run_apart(work: Callable[[], Awaitable[object]], cleanup: Cleanup | None) -> object:
    """Await `work` in a new task. If that returns although it was cancelled, its result counts.

    With `cleanup`, asyncio cancels it in its own way. Work that waits for a thread needs AnyIO's shields instead.
    """
    attempt = _Attempt(work)
    try:
        if cleanup is not None and sniffio.current_async_library() == "asyncio":
            await _run_in_asyncio(attempt, cleanup)
        else:
            await _run_in_task_group(attempt, cleanup)
    except anyio.get_cancelled_exc_class() as cancellation:
        if attempt.error is not None:  # a timeout reports where the job was
            cancellation.__traceback__, attempt.error = attempt.error.__traceback__, None
        raise
    return attempt.outcome()


async def _run_in_task_group(attempt: _Attempt, cleanup: Cleanup | None) -> None:
    ended = anyio.Event()

    async def run() -> None:
        await attempt.run()
        ended.set()

    try:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(run)
            if cleanup is not None:
                try:
                    await ended.wait()
                except anyio.get_cancelled_exc_class():
                    await _wait_for_end(ended.wait, cleanup)
                    raise
    except anyio.get_cancelled_exc_class():
        if attempt.is_cancelled:
            raise


async def _wait_for_end(wait: Callable[[], Awaitable[object]], cleanup: Cleanup) -> None:
    """Wait for a cancelled job, and report it if it seems to go on for ever."""
    with anyio.CancelScope(shield=True):
        with anyio.move_on_after(time_left_s() + STUCK_S) as patience:  # a shutdown leaves it its time
            await wait()
        if patience.cancelled_caught:
            with cleanup.while_stuck():
                await wait()


async def _run_in_asyncio(attempt: _Attempt, cleanup: Cleanup) -> None:
    """A cancellation reaches the job once, so that it can await its cleanup. Only later is every `await` cancelled."""
    last_resort = anyio.CancelScope()

    async def run() -> None:
        with last_resort:
            await attempt.run()

    task = asyncio.create_task(run())
    ended = task.get_loop().create_future()  # `asyncio.wait` would be a tenth of the cost of a short job
    task.add_done_callback(lambda _: None if ended.cancelled() else ended.set_result(None))
    try:
        await ended
    except asyncio.CancelledError:
        task.cancel()
        with anyio.CancelScope(shield=True):
            await asyncio.wait([task], timeout=cleanup.seconds)
        last_resort.cancel()
        await _wait_for_end(lambda: asyncio.wait([task]), cleanup)
        if attempt.is_cancelled:
            raise
        return
    if attempt.is_cancelled:
        raise RuntimeError("the task raised CancelledError, but was not cancelled") from attempt.error
