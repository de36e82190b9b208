"""Worker pools: bounded queues with a few workers each, for requests that may wait.

Hot requests (send, pull, offset updates) are served in the scheduler pass that reads them. All others share a few small
pools, so that a slow query neither delays heartbeats nor needs its own task. Each queue is limited in requests and in
bytes. A full pool responds with SYSTEM_BUSY immediately, and names the limit that was reached.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import trio

from broker.hooks import Component, background_task

__all__ = ["Work", "WorkerPool", "WorkerPools", "outside_pool"]

log = logging.getLogger(__name__)

MIB = 1 << 20

Work = Callable[[], Awaitable[None]]
"""Serves one request, including sending its response."""

_worker: ContextVar[tuple[WorkerPool, trio.Nursery] | None] = ContextVar("worker", default=None)


@contextmanager
def outside_pool() -> Iterator[None]:
    """If this task is a worker, give its place to another during a long wait. The caller bounds such waits."""
    pool, nursery = _worker.get() or (None, None)
    if pool is None or nursery is None or trio.lowlevel.current_task().parent_nursery is not nursery:
        yield
        return
    with pool.one_more_worker(nursery):
        yield


class WorkerPool(Component):
    """Up to `workers` tasks that share a queue of at most `requests_max` requests and `bytes_max` bytes.

    The pool starts with one worker, and grows whenever its last idle worker takes a request.
    """

    def __init__(self, name: str, *, workers: int, requests_max: int, bytes_max: int) -> None:
        self.name = name
        self._workers_max = workers
        self._workers = self._idle = 0
        self._requests_max = requests_max
        self._bytes_max = bytes_max
        self._bytes = 0
        # The limit is checked in `offer`, together with the bytes; the channel itself never fills up.
        self._send, self._receive = trio.open_memory_channel[tuple[Work, int]](math.inf)
        self.served = 0
        self.refused = 0

    @property
    def queued(self) -> int:
        return self._send.statistics().current_buffer_used

    @property
    def full(self) -> str:
        """The remark for a request that was rejected because the pool is full."""
        most = f"{self._requests_max:,} requests" if self.queued >= self._requests_max else f"{self._bytes_max:,} bytes"
        return f"[OVERLOAD]the {self.name} pool has reached its limit of {most}: try again in a second"

    def offer(self, work: Work, size: int) -> bool:
        """Queue the work for a request of `size` bytes. Return False if the pool is full."""
        if self.queued >= self._requests_max or self._bytes + size > self._bytes_max:
            self.refused += 1
            return False
        self._bytes += size
        self._send.send_nowait((work, size))
        return True

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the workers until cancelled."""
        async with trio.open_nursery() as nursery:
            self._add_worker(nursery)
            task_status.started()

    def _add_worker(self, nursery: trio.Nursery) -> None:
        self._workers += 1
        self._idle += 1
        nursery.start_soon(self._work, nursery)

    @contextmanager
    def one_more_worker(self, nursery: trio.Nursery) -> Iterator[None]:
        self._workers_max += 1
        if not self._idle and self._workers < self._workers_max:
            self._add_worker(nursery)
        try:
            yield
        finally:
            self._workers_max -= 1

    async def _work(self, nursery: trio.Nursery) -> None:
        _worker.set((self, nursery))
        while True:
            work, size = await self._receive.receive()
            self._idle -= 1
            if not self._idle and self._workers < self._workers_max:
                self._add_worker(nursery)
            self._bytes -= size
            self.served += 1
            try:
                await work()
            except Exception:
                # One failed request must not stop the pool.
                log.exception("request failed", extra={"pool": self.name})
            del work  # an idle worker must not keep its last request
            if self._workers > self._workers_max:
                self._workers -= 1
                return
            self._idle += 1


@dataclass(frozen=True, slots=True)
class WorkerPools:
    """The pools for requests that may wait. Workers are tasks, not threads, and only limit concurrency."""

    client: WorkerPool
    """Heartbeats, offsets, locks, send-back."""
    query: WorkerPool
    disk: WorkerPool
    """Pulls that miss the cache."""
    admin: WorkerPool
    relay: WorkerPool
    """Requests that wait for a client's response, such as replies."""
    remote: WorkerPool
    """Requests that wait for other replica groups. A separate pool keeps two groups from deadlocking."""

    @classmethod
    def of(cls, requests_max: int) -> WorkerPools:
        return cls(
            WorkerPool("client", workers=32, requests_max=requests_max, bytes_max=32 * MIB),
            WorkerPool("query", workers=4, requests_max=1_024, bytes_max=8 * MIB),
            WorkerPool("disk", workers=8, requests_max=requests_max, bytes_max=8 * MIB),
            WorkerPool("admin", workers=8, requests_max=1_024, bytes_max=8 * MIB),
            WorkerPool("relay", workers=64, requests_max=requests_max, bytes_max=32 * MIB),
            WorkerPool("remote", workers=32, requests_max=requests_max, bytes_max=8 * MIB),
        )

    def all(self) -> tuple[WorkerPool, ...]:
        return (self.client, self.query, self.disk, self.admin, self.relay, self.remote)
