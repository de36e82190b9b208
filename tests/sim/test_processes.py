"""An `App` in `trimq.sim`, as an application's tests use it."""

from __future__ import annotations

import anyio
import anyio.lowlevel
import pytest
import trio

import trimq
from trimq.app import App
from trimq.errors import NoRoute
from trimq.sim import SimSettings, run_simulation, simulate

ONE_NODE = SimSettings(nodes=1, beat_ms=500, election_ms=2000)


def shop(calls, **options):
    app = App("broker.example:9876")

    @app.task(**options)
    async def bill(order: int) -> int:
        calls.append(order)
        await trio.sleep(3)
        calls.append("done")
        return order * 2

    return app, bill


@simulate(seeds=1, settings=ONE_NODE)
async def test_the_job_of_a_killed_worker_runs_again_and_that_of_a_stopped_one_does_not(sim):
    calls = []
    app, bill = shop(calls, invisible=10)
    async with app.sending():
        for order, end in (1, "kill"), (2, "stop"):
            worker = await sim.spawn(app.open)
            job = await bill.send(order)
            await trio.sleep(1)
            await getattr(worker, end)()
            assert not worker.up
            successor = await sim.spawn(app.open)
            assert await job.result() == order * 2
            await successor.stop()
    assert calls == [1, 1, "done", 2, "done"]


@simulate(seeds=1, settings=ONE_NODE)
async def test_a_paused_worker_does_nothing_until_it_resumes(sim):
    calls = []
    app, bill = shop(calls)
    worker = await sim.spawn(app.open)
    worker.pause()
    async with app.sending():
        job = await bill.send(1)
        await trio.sleep(5)
        assert calls == []
        await sim.heal()
        assert await job.result() == 2


@simulate(seeds=1, settings=ONE_NODE)
async def test_a_plain_function_runs_in_simulated_time(sim):
    app = App()

    @app.task(timeout=5)
    def double(number: int) -> int:
        anyio.run(anyio.lowlevel.checkpoint, backend="asyncio")
        return number * 2

    await sim.spawn(app.open)
    async with app.sending():
        assert await (await double.send(4)).result() == 8


@simulate(seeds=1, settings=ONE_NODE)
async def test_a_handler_sends_from_its_own_process(sim):
    app, hosts = App(), []

    @app.on("orders", group="billing", pop=True)
    async def bill(order: str) -> None:
        await app.mq.send("bills", order)

    first = await sim.spawn(app.open)
    second = await sim.spawn(app.open)
    second.pause()
    async with trimq.connect() as mq, mq.pop("bills", group="audit", start=trimq.Start.FIRST) as bills:
        for _ in range(8):
            await mq.send("orders", "lamp")
        hosts.append((await anext(bills)).born_host)
    assert hosts[0].startswith(f"{first.ip}:")


@simulate(seeds=1, settings=ONE_NODE)
async def test_the_error_of_a_start_reaches_the_test(sim):
    app = App()

    @app.resource
    async def database():
        raise OSError("no database")
        yield

    with pytest.raises(OSError, match="no database"):
        await sim.spawn(app.open)
    assert not sim.processes[0].up


@simulate(seeds=1, settings=ONE_NODE)
async def test_a_process_that_starts_during_a_partition_is_cut_off_too(sim):
    async with trimq.connect() as mq:
        await mq.send("orders", "before")
    sim.isolate(sim.nodes[0])
    mq = (await sim.spawn(trimq.connect)).value
    with pytest.raises(trimq.errors.NotStored):
        await mq.send("orders", "during")
    await sim.heal()
    await mq.send("orders", "after")


@pytest.mark.parametrize("name_servers", [1, 2])
def test_a_second_name_server_answers_while_the_first_restarts(name_servers):
    answers = []

    async def scenario(sim):
        await trio.sleep(1)
        sim.nursery.start_soon(sim.restart_name_server)
        await trio.sleep(0.05)
        async with trimq.connect() as mq:
            try:
                answers.append(await mq.admin.list_topics())
            except NoRoute:
                pass

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1, name_servers=name_servers))
    assert len(answers) == name_servers - 1


def test_a_run_with_processes_is_deterministic():
    async def scenario(sim):
        app, bill = shop([])
        await sim.spawn(app.open)
        async with app.sending():
            await (await bill.send(1)).result()

    digests = [run_simulation(scenario, seed=seed, settings=ONE_NODE) for seed in (1, 1, 2)]
    assert digests[0] == digests[1] != digests[2]


def test_a_failed_assertion_in_a_handler_fails_the_test():
    app = App()

    @app.on("orders", group="billing")
    async def bill(order: str) -> None:
        assert order == "lamp"

    @simulate(seeds=1, settings=ONE_NODE)
    async def test(sim):
        await sim.spawn(app.open)
        async with trimq.connect() as mq:
            await mq.send("orders", "rug")
        await trio.sleep(5)

    with pytest.raises(AssertionError, match="rug"):
        test()


@simulate(seeds=1, settings=ONE_NODE)
async def test_a_pause_does_not_keep_a_killed_process_alive(sim):
    worker = await sim.spawn(shop([])[0].open)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.kill)
        await trio.sleep(1e-7)
        worker.pause()
    assert not worker.up


def test_a_job_does_not_outlive_its_test():
    calls = []

    async def scenario(sim):
        app, bill = shop(calls)
        await sim.spawn(app.open)
        await bill.send(1)
        await trio.sleep(1)

    run_simulation(scenario, seed=1, settings=ONE_NODE)
    assert calls == [1]
