"""Retries by clients without sequence numbers, through any replica and across failovers, in simulated time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
import trio

from tests.sim.unnumbered import ClientConnection
from trimq.sim import SimSettings, Simulation, run_simulation
from trimq.sim.cluster import SimNode

TOPIC = "t"
SETTINGS = SimSettings(latency_ms=1.0, jitter_ms=0.01, disk_ms=2.0, disk_jitter_ms=0.0)


class Group:
    """A ready replica group with a topic."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.name = sim.groups[0]
        leader = sim.leader(self.name)
        assert leader is not None
        self.leader = leader
        self.follower, self.other = (node for node in sim.nodes if node is not leader)

    async def connect(self, node: SimNode) -> ClientConnection:
        replica = self.sim.replica(node, self.name)
        assert replica is not None
        return await ClientConnection.open(self.sim.clients(), replica.address, self.sim.nursery)

    async def successor(self) -> SimNode:
        assert await self.sim.until(lambda: self.sim.leader(self.name) not in (None, self.leader), 10)
        found = self.sim.leader(self.name)
        assert found is not None
        return found

    async def stored(self) -> Counter[str]:
        """Copies of each message, once all requests in flight have settled."""
        await trio.sleep(2)
        async with self.sim.client() as mq, mq.pull() as reader:
            queue = (await reader.queues(TOPIC))[0]
            batch = await reader.read(queue, 1, max=256, wait=0.0)
        return Counter(message.body.decode() for message in batch.messages)


def run(scenario: Callable[[Group], Awaitable[None]]) -> None:
    async def main(sim: Simulation) -> None:
        group = Group(sim)
        assert (await (await group.connect(group.leader)).send(TOPIC, "first")).positions
        await trio.sleep(1)
        await scenario(group)

    run_simulation(main, seed=1, settings=SETTINGS)


@pytest.mark.parametrize("writes", range(3, 11))
def test_a_retry_is_stored_once_wherever_in_a_turn_the_leader_is_killed(writes: int) -> None:
    async def scenario(group: Group) -> None:
        connection = await group.connect(group.leader)
        attempts = []

        async def send_steadily() -> None:
            while not connection.closed:
                attempts.append(await connection.start(TOPIC, f"M{len(attempts)}"))
                await trio.sleep(0.0007)

        group.leader.disks[group.name].stall("sync", 0.004, times=100)  # the leader's own write completes the quorum
        group.sim.net.slow[group.other.ip, group.leader.ip] = 0.1
        group.sim.nursery.start_soon(send_steadily)
        await group.sim.net.mute_after(group.leader.ip, writes)
        await group.leader.kill()
        again = await group.connect(await group.successor())
        for attempt in attempts:
            assert attempt.positions or (await again.send(TOPIC, *attempt.ids)).positions
        assert await group.stored() == Counter(attempt.ids[0] for attempt in attempts)

    run(scenario)
