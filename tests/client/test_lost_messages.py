"""A push consumer whose position no longer exists misses none of the messages that do."""

import copy

import pytest
import trio

from broker.consuming.push.pull import PullProcessor
from tests.client.helpers.workers import Worker, Workers, fill
from trimq import Received
from trimq.sim import SimSettings, Simulation, run_simulation

ADMIN = {"admin_allow": ("10.0.2.1",)}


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
