"""Runs a test in a simulated cluster with several replica groups."""

from dataclasses import replace

from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.support.bugs import run_simulation
from trimq.sim.cluster import SimClock


def in_cluster(setup=None, groups=2, retention_s=0, **broker):
    """Run `test(cluster, mq)` with a topic `t` in every replica group."""
    setup = setup or Setup()

    def decorate(test):
        async def scenario(sim):
            cluster = Deployment(sim, setup)
            await cluster.wait_ready(sim.groups)
            async with cluster.connect(timeout=8) as mq:
                await mq.admin.create_topic("t", queues=2)
                await test(cluster, mq)

        def run():
            settings = replace(setup.settings(groups), retention_s=retention_s)
            with simulated_tools():
                run_simulation(scenario, seed=1, settings=replace(settings, broker={**settings.broker, **broker}))

        return run

    return decorate


async def restart(cluster, *, clock_ms=None, groups=None):
    """Restart every node, with another time or with only these replica groups."""
    sim = cluster.sim
    for node in sim.nodes:
        await node.stop()
    sim.groups = groups or sim.groups
    for node in sim.nodes:
        if clock_ms is not None:
            node.clock.jump_ms = clock_ms - SimClock().wall_ms()
        await node.start()
    await cluster.wait_ready(sim.groups)


async def stored(mq, topic="t"):
    found = []
    async with mq.pull() as reader:
        for queue in await reader.queues(topic):
            offset, end = await reader.bounds(queue)
            while offset < end:
                batch = await reader.read(queue, offset)
                found += [message.text for message in batch.messages]
                offset = batch.next_offset
    return sorted(found)
