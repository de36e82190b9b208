"""A simulated link's bandwidth limit."""

import trio

from trimq.sim import SimSettings, run_simulation
from trimq.sim.cluster import CLIENT_IP


def test_idle_time_does_not_count_as_transmission_time():
    async def scenario(sim):
        async with sim.client() as mq:
            await mq.send("t", "x")
            await trio.sleep(4)
            sim.net.thin[CLIENT_IP, sim.nodes[0].ip] = 1000
            began = trio.current_time()
            await mq.send("t", sim.rng.randbytes(1000))
            assert 1 < trio.current_time() - began < 2

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1))
