"""Deterministic simulation of a whole cluster, for testing applications.

    from trimq.sim import Simulation, run_simulation

    async def scenario(sim: Simulation) -> None:
        async with sim.client() as mq:
            await mq.send("orders", b"1")
            await sim.nodes[0].kill(power=True)
            ...

    run_simulation(scenario, seed=7)

The name server, brokers and client are the real code. The network, disks, time and randomness are simulated, so sleeps
take no real time and the same seed gives the same run in any process. The scenario must be deterministic too: wait with
`trio.sleep`, take random numbers from `sim.rng`, and use no threads, sockets or files.
See docs/internals/simulation.md.

This package needs the server packages (`broker`, `namesrv`, `raft`), which are part of the distribution. It patches
Trio's scheduler, so use it only in tests.
"""

import trimq.servers  # noqa: F401  # must come first: the modules below import the servers
from trimq.sim.cluster import SimNode, SimSettings, Simulation, run_simulation, simulate
from trimq.sim.deterministic import Trace
from trimq.sim.process import SimProcess

__all__ = ["SimNode", "SimProcess", "SimSettings", "Simulation", "Trace", "run_simulation", "simulate"]
