"""The time limit of handlers.

A handler that exceeds it is cancelled, and its attempt has failed. A thread cannot be cancelled, so it gets a grace
period. If it returns in that time, its outcome counts. Otherwise its message fails without it.

The limit is no deadline of a cancel scope, because the handler's calls would then wait that long for a dead broker
instead of for `default_timeout`. One task watches all handlers, and cancels those that are late.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from types import TracebackType
from typing import Any

import anyio

from trimq.client.attempt import Attempt, attempt_of
from trimq.client.engine import Engine
from trimq.client.model import Received
from trimq.client.outcomes import Ending, Outcome
from trimq.client.runner import RUNNING
from trimq.client.timing import EventLoop
from trimq.logs import library_log
from trimq.message.retry import Failure

__all__ = ["GRACE_MAX_S", "TimeLimit", "grace_s", "lift_time_limit", "time_left_s", "until_given_up", "watch_blocks"]

log = library_log(__name__)

GRACE_MAX_S = 60.0


def grace_s(limit_s: float) -> float:
    """Return how much longer a handler that cannot be cancelled keeps its message."""
    return min(limit_s, GRACE_MAX_S)


def _exceeded(limit_s: float) -> TimeoutError:
    return TimeoutError(f"in its handler for more than {limit_s:g} s")


def give_up(attempt: Attempt, limit_s: float) -> None:
    """Stop waiting for a handler that is still running. Unless it has an outcome, its attempt has failed."""
    engine = attempt.engine
    if attempt.state is RUNNING:
        message = engine.runner.active[attempt]
        log.warning(
            "handler timed out and cannot be stopped, so it may still be running when its message is redelivered",
            extra={"topic": message.topic, "id": message.id, "limit_s": limit_s, "grace_s": grace_s(limit_s)},
        )
        attempt.settle_soon(message, Outcome(Ending.RETRY, Failure.of(_exceeded(limit_s))))
    engine.runner.blocks.pop(attempt, None)
    engine.notify()


async def watch_blocks(engine: Engine[Any], limit_s: float) -> None:
    """Give up the blocks that exceed the limit outside `run`, where nothing can cancel them. Runs until cancelled."""
    while True:
        await anyio.sleep(min(limit_s / 4, 60.0))
        for attempt in engine.runner.overdue(engine.now() - limit_s - grace_s(limit_s)):
            if attempt.has_time_limit:
                give_up(attempt, limit_s)


class _Timer:
    """Times the handler calls of one task: `with timer.of(message): await handler(message)`.

    A cancel scope for each call would slow every message down. So one scope stays open around the task's loop, and is
    replaced after it was cancelled.
    """

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self._now = EventLoop().now
        self.scope = anyio.CancelScope()
        self.message: Received | None = None
        self.due = inf
        """When the running handler is cancelled or, after that, given up."""
        self.waiting = anyio.CancelScope()
        """The scope of the latest `until_given_up`."""

    def of(self, message: Received) -> _Timer:
        self.message = message
        return self

    def __enter__(self) -> None:
        self.due = self._now() + self.limit_s

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        message, self.message, self.due = self.message, None, inf
        if not self.scope.cancel_called:
            return False
        try:
            stopped = self.scope.__exit__(kind, error, trace)
        finally:
            self.scope = anyio.CancelScope()
            self.scope.__enter__()
        if message is not None and message._home.is_returned:  # it has its outcome already
            return stopped or isinstance(error, Exception)
        if stopped and error is not None:
            raise _exceeded(self.limit_s).with_traceback(trace) from None
        return False


_timer: ContextVar[_Timer] = ContextVar("timer")


def lift_time_limit(message: Received) -> None:
    """Stop timing the calling handler, whose work is done."""
    attempt_of(message).has_time_limit = False
    if (timer := _timer.get(None)) is not None:
        timer.due = inf


def time_left_s() -> float:
    """Return how much of its time limit the calling handler has left."""
    if (timer := _timer.get(None)) is None:
        return inf
    return 0.0 if timer.scope.cancel_called else max(0.0, timer.due - anyio.current_time())


def until_given_up() -> anyio.CancelScope:
    """Return a scope for the calling handler that only the end of its grace period cancels."""
    timer = _timer.get()
    # The deadline is for a shutdown, which ends the enforcement.
    timer.waiting = anyio.CancelScope(shield=True, deadline=timer.due + 2 * grace_s(timer.limit_s))
    return timer.waiting


class TimeLimit:
    """The limit for the handlers of one `run`."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._timers: list[_Timer] = []

    @contextmanager
    def timer(self) -> Iterator[_Timer]:
        """Open the timer of the calling task."""
        timer = _Timer(self._limit_s)
        self._timers.append(timer)
        _timer.set(timer)
        timer.scope.__enter__()
        try:
            yield timer
        except BaseException as error:
            timer.scope.__exit__(type(error), error, error.__traceback__)
            raise
        else:
            timer.scope.__exit__(None, None, None)

    async def enforce(self) -> None:
        """Stop the handlers that are late, until cancelled."""
        while True:
            now = anyio.current_time()
            for timer in self._timers:
                if timer.due > now:
                    continue
                if timer.scope.cancel_called:
                    timer.due = inf
                    assert timer.message is not None
                    give_up(attempt_of(timer.message), self._limit_s)
                    timer.waiting.cancel()
                else:
                    timer.due = now + grace_s(self._limit_s)
                    timer.scope.cancel()
            await anyio.sleep_until(min([now + self._limit_s, *(timer.due for timer in self._timers)]))
