"""A push consumer whose position no longer exists misses none of the messages that do."""

import copy

import pytest
import trio

from broker.consuming.position import lost_tail
from broker.consuming.push.pull import PullProcessor
from tests.client.helpers.workers import Worker, Workers, fill
from trimq import Client, Received
from trimq.sim import SimSettings, Simulation, run_simulation

ADMIN = {"admin_allow": ("10.0.2.1",)}
PAIR = SimSettings(nodes=2, beat_ms=500, election_ms=2_000, broker=ADMIN)


def recording(sim: Simulation) -> tuple[Workers, list[str]]:
    got: list[str] = []

    async def handle(worker: Worker, message: Received) -> None:
        got.append(message.text)

    return Workers(sim, handle), got


@pytest.mark.parametrize(("level", "count"), [(6, 20), (7, 20), (7, 80)])
def test_after_a_store_is_restored_from_a_copy(level: int, count: int) -> None:
    """With 80 new messages, the queue has passed the consumer's position by the time that it reconnects."""

    async def scenario(sim: Simulation) -> None:
        (node,), (workers, got) = sim.nodes, recording(sim)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            worker = await workers.start()
            await node.stop()
            saved = copy.deepcopy(node.disks["broker-a"], {id(sim.clock): sim.clock})
            await node.start()
            await fill(mq, range(50))
            await trio.sleep(10)
            await node.stop()
            node.disks["broker-a"] = saved
            sim.net.partition(worker.host, node.ip)
            await node.start()
            new = [f"new {number}" for number in range(count)]
            await fill(mq, new)
            sim.net.heal()
            assert await sim.until(lambda: set(new) <= set(got), 70)
            await workers.stop()

    broker = {**ADMIN, "max_feature_level": level}
    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, broker=broker))


@pytest.mark.parametrize("level", [6, 7])
def test_from_a_slave_after_a_purge(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    """Below level 7 a slave cannot tell a purge from its own retention, so the consumer waits for the master."""
    pulls, check = [], PullProcessor.check
    monkeypatch.setattr(PullProcessor, "check", lambda *arguments: pulls.append(check(*arguments)))

    async def scenario(sim: Simulation) -> None:
        workers, got = recording(sim)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            await mq.admin.set_strategy("broker-a", "async")
            await trio.sleep(3)
            await (await workers.start()).stop()
            await mq.send("t", "purged")
            await mq.admin.purge_topic("t")
            await mq.send("t", "kept")
            await trio.sleep(2)
        await sim.leader("broker-a").kill()
        await trio.sleep(3)
        await workers.start()
        await trio.sleep(10)
        assert got == (["kept"] if level == 7 else [])
        assert len(pulls) < 400
        await workers.stop()

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=2, broker={**ADMIN, "max_feature_level": level}))


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize("ends", ["stop", "kill"])
def test_when_it_reaches_its_prefetched_lost_messages_long_after_a_promotion(
    monkeypatch: pytest.MonkeyPatch, reconnects: bool, ends: str
) -> None:
    """Its buffer is full, so it pulls nothing until the master has stopped guarding the queue."""
    monkeypatch.setattr(lost_tail, "RETURN_S", 20.0)

    async def scenario(sim: Simulation) -> None:
        got, takes_s = list[str](), 10

        async def handle(worker: Worker, message: Received) -> None:
            await trio.sleep(takes_s)
            got.append(message.text)

        workers = Workers(sim, handle, concurrency=1)
        async with sim.client() as mq:
            worker, new = await lose_a_tail(sim, mq, workers, reconnects=reconnects)
            await trio.sleep(110)
            await getattr(worker, ends)()
            takes_s = 0
            worker = await workers.start()
            assert await sim.until(lambda: set(new) <= set(got), 70)
            await worker.stop()

    run_simulation(scenario, seed=1, settings=PAIR)


def test_when_it_stops_while_its_first_lost_message_runs() -> None:
    """The message would be lent, and then reported as finished."""

    async def scenario(sim: Simulation) -> None:
        got, is_running = list[str](), trio.Event()

        async def handle(worker: Worker, message: Received) -> None:
            if worker.number == 1:
                if message.text == "lost 0":
                    is_running.set()
                await trio.sleep(10)
            got.append(message.text)

        workers = Workers(sim, handle, concurrency=1)
        async with sim.client() as mq:
            worker, new = await lose_a_tail(sim, mq, workers, reconnects=False)
            await is_running.wait()
            worker.consumer.stop()
            await worker.ended.wait()
            worker = await workers.start()
            assert await sim.until(lambda: set(new) <= set(got), 70)
            await worker.stop()

    run_simulation(scenario, seed=1, settings=PAIR)


async def lose_a_tail(sim: Simulation, mq: Client, workers: Workers, *, reconnects: bool) -> tuple[Worker, list[str]]:
    """Let a worker prefetch six messages that survive a promotion, and more that do not. Return their successors."""
    await mq.admin.create_topic("t", queues=1)
    await mq.admin.set_strategy("broker-a", "async")
    await trio.sleep(3)
    worker, master = await workers.start(), sim.leader("broker-a")
    (slave,) = (node for node in sim.nodes if node is not master)
    await fill(mq, range(6))
    await trio.sleep(1)
    sim.net.partition(master.ip, slave.ip)
    await fill(mq, (f"lost {number}" for number in range(600)))
    await trio.sleep(2)
    if reconnects:
        sim.net.partition(worker.host, slave.ip)
    await master.kill()
    await trio.sleep(3)
    await mq.admin.promote_master("broker-a", slave.name, force=True)
    await trio.sleep(2)
    new = [f"new {number}" for number in range(600)]
    await fill(mq, new)
    sim.net.heal()
    return worker, new
