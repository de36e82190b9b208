"""Warns when every slot of a task is taken by a job that waits for another job of that task.

Only another process can then run the awaited jobs. The worker does not know whether there is one, so it only logs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

import anyio

from trimq.client.connection import WARN_AGAIN_S, Instance
from trimq.client.model import Received
from trimq.logs import library_log

__all__ = ["Slots", "waiting_for_result"]

log = library_log(__name__)

UNANSWERED_S: Final = 5.0
"""A result that is already stored arrives sooner. Whether a process will store one, nobody can be asked."""


@dataclass(slots=True, eq=False)
class _Job:
    slots: Slots
    is_running: bool = True
    """A task or thread that the job has started can outlive it."""
    waits: int = 0


_job: ContextVar[_Job | None] = ContextVar("job", default=None)
"""The job that the caller is part of. It also reaches the event loop from the thread of a plain function."""


class Slots:
    """The running jobs of one task in one application."""

    def __init__(
        self, topic: str, handler: Callable[[Received], Awaitable[object]], concurrency: int, instance: Instance
    ) -> None:
        self._topic = topic
        self._handler = handler
        self._concurrency = concurrency
        self._instance = instance
        self._waiting: set[_Job] = set()
        self._results = 0
        """The number of waits that have ended with a result."""
        self._is_watched = False

    async def run(self, message: Received) -> object:
        """Call the task's handler."""
        job = _Job(self)
        token = _job.set(job)
        try:
            return await self._handler(message)
        finally:
            _job.reset(token)
            job.is_running = False
            self._waiting.discard(job)

    def _do_all_wait(self) -> bool:
        return len(self._waiting) >= self._concurrency

    def _begin_wait(self, job: _Job) -> None:
        job.waits += 1
        self._waiting.add(job)
        if self._do_all_wait() and not self._is_watched:
            self._is_watched = True
            self._instance.tasks.start_soon(self._watch)

    def _end_wait(self, job: _Job, *, has_result: bool) -> None:
        job.waits -= 1
        if has_result:
            self._results += 1
        if not job.waits:
            self._waiting.discard(job)

    async def _watch(self) -> None:
        while self._do_all_wait():
            results_before = self._results
            await anyio.sleep(UNANSWERED_S)
            if self._do_all_wait() and self._results == results_before:
                log.warning(
                    "all running jobs of this task wait for results of the same task, so this process cannot start the"
                    " jobs that they wait for: move the inner work to a second task, or raise the task's concurrency",
                    extra={"topic": self._topic, "concurrency": self._concurrency},
                )
                await anyio.sleep(WARN_AGAIN_S)
        self._is_watched = False


@contextmanager
def waiting_for_result(topic: str, instance: Instance) -> Iterator[None]:
    """Note that the caller waits for a result of the task with this topic, through this client."""
    job = _job.get()
    if job is None or not job.is_running or job.slots._topic != topic or job.slots._instance is not instance:
        yield
        return
    job.slots._begin_wait(job)
    has_result = False
    try:
        yield
        has_result = True
    finally:
        job.slots._end_wait(job, has_result=has_result)
