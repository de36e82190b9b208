"""A leader that stops gracefully strands no popped message."""

import random

import trio

from trimq.sim import simulate

JOBS = 80


@simulate(seeds=6)
async def test_no_message_of_a_steady_flow_waits_for_its_lease(sim):
    handled, rng = [], random.Random(0)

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
                    nursery.start_soon(sim.leader("broker-a").stop)
                await trio.sleep(rng.expovariate(200))
            await trio.sleep(3)
            assert len(handled) == JOBS
            consumer.stop()
