"""What it costs the leader to tell about jobs beside a large backlog: `python -m bench.growth.jobs [WAITING]`.

A tenth as many jobs are retrying, and a hundredth are in each of the states done, dead and scheduled.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable, Iterator
from datetime import timedelta
from functools import partial

import trio

import trimq
from bench.growth.cluster import Cluster, open_cluster
from trimq.app import App, Task
from trimq.console.jobs import JobPages

__all__: list[str] = []

STATES = "scheduled", "waiting", "running", "retrying", "dead", "done", "gone"
_DAY = timedelta(days=1)
_SENDERS = 500


async def bill(order: int, outcome: str) -> None:
    if outcome != "done":
        raise trimq.DeadLetter("declined") if outcome == "dead" else KeyError(order)


async def _send(task: Task[[int, str], None], outcome: str, count: int) -> str:
    """Return the id of one of the jobs."""

    async def send(orders: Iterator[int]) -> None:
        for order in orders:
            await task.send(order, outcome)

    task = task.options(delay=_DAY) if outcome == "scheduled" else task
    orders, first = iter(range(1, count)), await task.options(idempotency_key=outcome).send(0, outcome)
    async with trio.open_nursery() as nursery:
        for _ in range(_SENDERS):
            nursery.start_soon(send, orders)
    return first.id


async def _measure(cluster: Cluster, name: str, operation: Callable[[], Awaitable[object]]) -> None:
    before = await cluster.probe(cluster.leader)
    await operation()
    after = await cluster.probe(cluster.leader)
    print(f"{name:32} {(after.cpu_s - before.cpu_s) * 1e3:6.0f} ms of CPU time, stall {after.stall_s * 1e3:4.0f} ms")


async def main(waiting: int) -> None:
    logging.disable()
    async with open_cluster() as cluster, trimq.connect(cluster.processes.namesrv_address) as mq:
        app = App(cluster.processes.namesrv_address, name="shop")
        task = app.task(retry=trimq.RetryPolicy(max_attempts=2, delays=[_DAY / 4]), concurrency=200)(bill)
        ids = {}
        async with app.open():
            for outcome, share in {"done": 100, "dead": 100, "scheduled": 100, "retrying": 10}.items():
                ids[outcome] = await _send(task, outcome, waiting // share)
            while (counts := await mq.admin.task(task.topic)).waiting or counts.running:  # noqa: ASYNC110
                await trio.sleep(1)
        async with app.sending():
            ids["waiting"] = await _send(task, "waiting", waiting)
        pages = JobPages(mq.admin)
        await _measure(cluster, "the Jobs page, at first", partial(pages.tasks, {}))
        print(await mq.admin.task(task.topic))
        await _measure(cluster, "the Jobs page", partial(pages.tasks, {}))
        await _measure(cluster, "the task's page", partial(pages.jobs, {"task": task.topic}))
        await _measure(cluster, "a search by key", partial(pages.tasks, {"q": "retrying"}))
        await _measure(cluster, "an unknown job", partial(mq.admin.job, task.topic, "0" * 32))
        for state, id in ids.items():
            await _measure(cluster, f"a job that is {state}", partial(mq.admin.job, task.topic, id))
        for state in STATES:
            await _measure(cluster, f"the first page of {state}", partial(mq.admin.jobs, task.topic, state))


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
