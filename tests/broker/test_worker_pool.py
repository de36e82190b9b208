"""A worker pool keeps no references to the requests that it has served."""

from __future__ import annotations

import weakref

import pytest
import trio
import trio.testing

from broker.server.worker_pool import WorkerPool


@pytest.mark.trio
async def test_an_idle_worker_does_not_keep_its_last_request() -> None:
    async def work() -> None:
        await trio.lowlevel.checkpoint()

    pool, reference = WorkerPool("test", workers=1, requests_max=1, bytes_max=1), weakref.ref(work)
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        assert pool.offer(work, 1)
        del work
        await trio.testing.wait_all_tasks_blocked()
        assert (pool.served, reference()) == (1, None)
        nursery.cancel_scope.cancel()
