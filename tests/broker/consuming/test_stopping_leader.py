"""A leader or former leader that stops gracefully strands no popped message."""

import random

import pytest
import trio

from trimq.sim import SimSettings, simulate
from trimq.sim.cluster import CLIENT_IP

JOBS = 80


@pytest.mark.parametrize("transfers_first", [False, True])
@simulate(seeds=6, settings=SimSettings(broker={"admin_allow": (CLIENT_IP,)}))
async def test_no_message_of_a_steady_flow_waits_for_its_lease(sim, transfers_first):
    handled, rng = [], random.Random(0)

    async def stop(leader):
        if transfers_first:
            await sender.admin.transfer_leader("broker-a")
        await leader.stop()

    async def handle(message):
        handled.append(message.id)

    async with sim.client() as sender, sim.client() as worker:
        await sender.admin.create_topic("jobs")
        async with worker.pop("jobs", group="g") as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(consumer.run, handle)
            await trio.sleep(1)
            for number in range(JOBS):
                nursery.start_soon(sender.send, "jobs", "")
                if number == 10:
                    nursery.start_soon(stop, sim.leader("broker-a"))
                await trio.sleep(rng.expovariate(200))
            await trio.sleep(3)
            assert len(handled) == JOBS
            consumer.stop()
