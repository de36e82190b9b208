"""Takes replica groups of a simulated node down, and lets their logs expire."""

import trio


async def restart_with(sim, *groups, after=0, down_s=0):
    await trio.sleep(after)
    await sim.nodes[0].kill()
    await trio.sleep(down_s)
    sim.groups[:] = groups
    await sim.nodes[0].start()
    assert await sim.until(lambda: all(map(sim.leader, groups)), 30)
    await trio.sleep(0.5)


def log_of(node):
    return node.replicas()[0].store.log


async def turn_the_log_over(sim, mq):
    """Write to another topic until every replica has deleted all that its log holds now."""
    assert await sim.until(lambda: sim.leader("broker-a") is not None, 30)
    end = log_of(sim.leader("broker-a")).last.end
    for _ in range(20):
        for _ in range(6):
            await mq.send("other", sim.rng.randbytes(20_000))
        await trio.sleep(11)
        for node in sim.nodes:
            await node.replicas()[0].store.snapshot()
        if all(log_of(node).first_position >= end for node in sim.nodes):
            return
    raise AssertionError("the log is pinned")
