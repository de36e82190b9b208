"""The end of a leader's term ends its work, whatever waits at that moment, and never its replica."""

import pytest
import trio

from broker.replication.base import NotLeading
from broker.server.leader_tasks import outlive_terms
from tests.client.helpers.jobs import ADMIN, opening
from tests.support.bugs import no_internal_errors, run_simulation
from trimq.sim import SimSettings

FREEZES = 12


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["lite", "pop", "ordered pop", "keyed pop", "push"])
def test_a_leader_is_deposed_while_a_consumer_waits(mode):
    async def scenario(sim):
        async def send(number):
            place = {"lite_topic": f"other-{number}"} if mode == "lite" else {"order_key": str(number)}
            while True:
                await mq.send("jobs", "x", **place)
                await trio.sleep(sim.rng.uniform(0, 0.03))

        async def handle(message):
            pass

        async with sim.client(default_timeout=30) as mq, sim.client() as reader:
            await mq.admin.create_topic("jobs", queues=1, lite=mode == "lite")
            async with opening(reader, mode) as jobs, trio.open_nursery() as tasks:
                tasks.start_soon(jobs.run, handle)
                for _ in range(FREEZES):
                    await trio.sleep(2)
                    async with trio.open_nursery() as load:
                        for number in range(3):
                            load.start_soon(send, number)
                        await trio.sleep(sim.rng.uniform(0.05, 0.1))
                        leader = sim.leader(sim.groups[0])
                        leader.pause()
                        await trio.sleep(1.2)
                        leader.resume()
                        await trio.sleep(0.1)
                        load.cancel_scope.cancel()
                jobs.stop()

    run_simulation(scenario, seed=1, settings=SimSettings(disk_ms=3, broker=ADMIN))


@pytest.mark.trio
async def test_a_background_task_that_needs_a_leader_is_restarted_and_fails_a_campaign(autojump_clock):
    runs = []

    async def task(*, task_status):
        task_status.started()
        runs.append(trio.current_time())
        if len(runs) == 1:
            raise NotLeading

    with pytest.raises(AssertionError, match="NotLeading"), no_internal_errors():
        async with trio.open_nursery() as nursery:
            await nursery.start(outlive_terms, task)
    assert len(runs) == 2
