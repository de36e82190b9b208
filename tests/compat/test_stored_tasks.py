"""A store of feature level 7 with rewritten jobs, idempotency keys and a result opens in every later release.

    python -m tests.compat.test_stored_tasks COMMIT

writes a new data set. Its log has expired past the jobs, and continues past its last snapshot.
"""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from tests.compat.stored import load_disks, save_disks
from tests.spec.deployment import Deployment, Setup, simulated_tools
from trimq.app import App
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETTINGS = Setup().settings(groups=1)


def application(sim):
    app = App(Deployment(sim, Setup()).connect)

    @app.task
    async def double(number: int) -> int:
        return 2 * number

    @app.task
    async def greet() -> str:
        return "hello"

    return app, double, greet


async def send(double, number):
    return await double.options(idempotency_key=str(number)).send(number)


@pytest.mark.parametrize("archive", sorted(HERE.glob("tasks-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_stored_jobs_run_and_their_keys_and_results_are_known(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(5)
        app, double, greet = application(sim)
        with trio.fail_after(30):
            async with app.sending():
                assert await (await greet.options(idempotency_key="once").send()).result() == "hello"
            async with app.open():
                jobs = [await send(double, number) for number in range(6)]
                assert all(job.receipt.duplicate for job in jobs)
                assert [await job.result() for job in jobs] == [0, 2, 4, 6, 8, 10]

    with simulated_tools():
        run_simulation(scenario, seed=2, settings=SETTINGS)


async def fill(sim):
    (app, double, greet), (node,) = application(sim), sim.nodes
    await trio.sleep(5)
    (replica,) = node.replicas()
    async with app.sending():
        for number in range(5):
            await send(double, number)
        sent_to = replica.store.log.last.end
        await app.mq.admin.create_topic("filler")
        while replica.store.log.first_position < sent_to:
            for _ in range(25):
                await app.mq.send("filler", bytes(3000))
            await trio.sleep(11)
            await replica.store.snapshot()
        await send(double, 5)
    only_greeting = App(app.namesrv)
    only_greeting.task(greet.__wrapped__)
    async with only_greeting.open(), app.sending():
        await (await greet.options(idempotency_key="once").send()).result()
    save_disks(node, HERE / f"tasks-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    with simulated_tools():
        run_simulation(fill, seed=1, settings=replace(SETTINGS, retention_s=5))
