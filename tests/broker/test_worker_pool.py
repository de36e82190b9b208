"""A worker pool keeps neither the requests that it has served nor workers that it never needed."""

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


@pytest.mark.trio
async def test_a_pool_grows_with_its_load_up_to_its_limit() -> None:
    pool, finish = WorkerPool("test", workers=8, requests_max=100, bytes_max=100), trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        (runner,) = nursery.child_tasks
        (workers,) = runner.child_nurseries
        for requests, served, tasks in [(0, 0, 1), (3, 3, 4), (20, 8, 8)]:
            assert all(pool.offer(finish.wait, 1) for _ in range(requests))
            await trio.testing.wait_all_tasks_blocked()
            assert (pool.served, len(workers.child_tasks)) == (served, tasks)
        finish.set()
        await trio.testing.wait_all_tasks_blocked()
        assert (pool.served, pool.queued) == (23, 0)
        nursery.cancel_scope.cancel()
