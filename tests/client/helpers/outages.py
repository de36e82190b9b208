"""Takes replica groups of a simulated node down."""

import trio


async def restart_with(sim, *groups, after=0, down_s=0):
    await trio.sleep(after)
    await sim.nodes[0].kill()
    await trio.sleep(down_s)
    sim.groups[:] = groups
    await sim.nodes[0].start()
    assert await sim.until(lambda: all(map(sim.leader, groups)), 30)
    await trio.sleep(0.5)
