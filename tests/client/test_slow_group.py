"""Messages without a fixed queue avoid a slow replica group until it recovers."""

from __future__ import annotations

from collections import Counter

import trio

from trimq.sim import SimSettings, Simulation, run_simulation
from trimq.sim.cluster import CLIENT_IP


async def spread_of(sim: Simulation, mq, count: int) -> Counter[str]:
    return Counter([(await mq.send("orders", b"x")).queue.group for _ in range(count)])


def test_a_slow_group_gets_few_messages_until_it_is_quick_again() -> None:
    async def scenario(sim: Simulation) -> None:
        slow, quick = sim.groups
        leader = sim.leader(slow)
        assert leader is not None
        assert sim.leader(quick) is not leader, "each group prefers a node of its own"
        async with sim.client(default_timeout=60) as mq:
            await mq.admin.create_topic("orders", queues=4)
            assert (await spread_of(sim, mq, 40))[slow] == 20
            sim.net.slow[leader.ip, CLIENT_IP] = 1.0
            assert (await spread_of(sim, mq, 200))[slow] <= 2
            sim.net.heal()
            await trio.sleep(30)
            assert (await spread_of(sim, mq, 40))[slow] == 20

    run_simulation(scenario, seed=1, settings=SimSettings(groups=2))
