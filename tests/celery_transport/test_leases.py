"""A channel's leases against a simulated broker, whose outages take no real time."""

from math import inf
from types import SimpleNamespace

import trio

from tests.client.helpers.jobs import ONE, fill
from trimq.celery.leases import Leases
from trimq.celery.window import Window
from trimq.client.outcomes import DONE
from trimq.sim import run_simulation


def test_an_acknowledgement_outlasts_an_outage_that_is_longer_than_its_lease():
    async def scenario(sim):
        async with sim.client() as mq, trio.open_nursery() as nursery:
            await fill(mq, 1)
            await mq.instance.routes.route("jobs")
            runtime = SimpleNamespace(spawn=nursery.start_soon, soon=lambda call: call())  # in place of its thread
            leases = Leases(SimpleNamespace(mq=mq, runtime=runtime), "g", 30, Window())
            (lease,) = await leases.pop("jobs", "broker-a", 1)
            await sim.nodes[0].kill()
            lease.finish(DONE)
            await trio.sleep(120)
            await sim.nodes[0].start()
            await trio.sleep(10)
            assert (await mq.admin.lag("g")).messages == 0
            await leases.close()

    run_simulation(scenario, seed=0, settings=ONE, limit_s=inf)
