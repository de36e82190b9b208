"""Jobs that wait for jobs of their own task."""

import logging

import anyio
import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from trimq.app import App
from trimq.tasks import slots


class Warnings(logging.Handler):
    """The topic and concurrency of each warning in its block."""

    def __enter__(self):
        self.found = []
        slots.log.addHandler(self)
        return self.found

    def __exit__(self, *_):
        slots.log.removeHandler(self)

    def emit(self, record):
        assert "raise the task's concurrency" in record.getMessage()
        self.found.append((record.topic, record.concurrency))


def counting(connect, concurrency, leaf_s=0):
    app = App(connect)

    @app.task(concurrency=concurrency)
    async def count(depth: int) -> int:
        if depth == 0:
            await trio.sleep(leaf_s)
            return 1
        return await (await count.send(depth - 1)).result() + 1

    return app, count


@in_cluster(groups=1)
async def test_a_worker_whose_slots_all_wait_says_so_and_keeps_its_jobs(cluster, mq):
    app, count = counting(cluster.connect, concurrency=2)
    with Warnings() as warnings:
        async with app.open():
            job = await count.send(2)
            await trio.sleep(30)
            assert warnings == [("count", 2)]
            await trio.sleep(60)
            assert warnings == [("count", 2)] * 2
            async with counting(cluster.connect, concurrency=2)[0].open():
                assert await job.result() == 3
            await trio.sleep(120)
    assert len(warnings) == 2


@in_cluster(groups=1)
async def test_there_is_no_warning_while_a_slot_works_or_jobs_wait_for_another_task(cluster, mq):
    app, count = counting(cluster.connect, concurrency=3, leaf_s=30)

    @app.task(concurrency=1)
    async def report(earlier: str | None) -> int:
        job = await count.send(2) if earlier is None else report.job(earlier)
        return await job.result()

    with Warnings() as warnings:
        async with app.open():
            first = await report.send(None)
            assert await first.result() == 3
            assert await (await report.send(first.id)).result() == 3, "a stored result needs no slot"
            await trio.sleep(30)
    assert warnings == []


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_plain_function_that_waits_is_reported_too(mq, monkeypatch, backend):
    monkeypatch.setattr(slots, "UNANSWERED_S", 0.05)
    app = App(mq.namesrv, shutdown_timeout=0)

    @app.task(concurrency=1)
    def count(depth: int) -> int:
        if depth == 0:
            return 1
        job = count.blocking.send(depth - 1)
        while not warnings:
            try:
                return job.result(timeout=0.5)
            except TimeoutError:
                continue
        return 0

    async def main():
        async with app.open():
            with anyio.fail_after(60):
                return await (await count.send(1)).result()

    with Warnings() as warnings:
        assert anyio.run(main, backend=backend) == 0
    assert warnings == [("count", 1)]
