"""Sends by a producer that has missed a drain."""

import pytest
import trio

from tests.spec.deployment import Deployment, Setup
from trimq.errors import Denied
from trimq.sim import run_simulation


def test_a_send_refreshes_its_route_before_it_reports_a_read_only_topic():
    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)

        async def set_permission(broker, perm):
            await operator.admin.put_topic("t", read_queues=1, write_queues=1, perm=perm, broker=broker)
            await trio.sleep(0.5)

        async with cluster.connect() as operator, cluster.connect() as mq:
            await set_permission("broker-b", 6)
            await mq.send("t", "before")
            await trio.sleep(5)
            await set_permission("broker-a", 6)
            await set_permission("broker-b", 4)
            assert (await mq.send("t", "after")).queue.group == "broker-a"
            await set_permission("broker-a", 4)
            with pytest.raises(Denied, match="read-only"), trio.fail_after(0.5):
                await mq.send("t", "nowhere")

    run_simulation(scenario, seed=1, settings=Setup().settings())
