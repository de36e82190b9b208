"""How soon the sampler detects a new leader in a simulated cluster."""

from __future__ import annotations

import pytest
import trio

from trimq.console import sampler
from trimq.sim import run_simulation


@pytest.mark.parametrize(("fault", "page", "within_s"), [("kill", "else", 0.15), ("freeze", "cluster", 0.65)])
def test_a_successor_is_known_soon_after_its_election(fault, page, within_s):
    """A broken connection is noticed on any page. A frozen leader's last report that it leads is not trusted."""

    async def scenario(sim):
        async with sim.client() as client, trio.open_nursery() as nursery:
            watching = sampler.Sampler(client)
            watching.viewing = lambda: page
            nursery.start_soon(watching.run)
            await trio.sleep(4)
            group = sim.groups[0]
            old = sim.leader(group)
            assert watching.snapshot()["groups"][0]["leader"] == old.name
            if fault == "kill":
                await old.kill()
            else:
                old.pause()
            assert await sim.until(lambda: sim.leader(group) not in (None, old), 30)
            await trio.sleep(within_s)
            shown = watching.snapshot()["groups"][0]
            assert shown["leader"] == shown["election"]["leader"] == sim.leader(group).name
            old.resume()
            nursery.cancel_scope.cancel()

    run_simulation(scenario, seed=1)
