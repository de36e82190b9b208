"""Repeats a call that a short outage has failed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio

from trimq.client.connection import Instance
from trimq.client.timing import Backoff, deadline_for
from trimq.errors import TrimqError
from trimq.wire.reasons import Reason

__all__ = ["through_outage"]

T = TypeVar("T")


async def through_outage(instance: Instance, call: Callable[[], Awaitable[T]], seconds: float | None = None) -> T:
    """Repeat a call that is safe to repeat, by default for as long as a send waits. Then raise its last error."""
    deadline, backoff = deadline_for(seconds or instance.default_timeout), Backoff(instance.rng)
    while True:
        try:
            return await call()
        except TrimqError as error:
            cause = getattr(error, "cause", error)  # of a change that several replica groups were to apply
            is_passing = cause.retriable or cause.reason == Reason.OUTCOME_UNKNOWN
            if not is_passing or anyio.current_time() + (pause_s := backoff.next_s()) >= deadline:
                raise
        await anyio.sleep(pause_s)
