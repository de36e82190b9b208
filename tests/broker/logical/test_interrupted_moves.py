"""A move's command outlasts a change of leader."""

from functools import partial

import pytest
import trio

from tests.spec.deployment import Deployment, Setup, simulated_tools
from trimq.admin.placement import Placement
from trimq.errors import BrokerError
from trimq.sim import run_simulation
from trimq.wire.body.topic_config import MoveQueues
from trimq.wire.codes import RequestCode


@pytest.mark.parametrize("after_s", [0.05, 0.065, 0.075, 0.085])
def test_a_move_succeeds_through_a_leader_transfer(after_s):
    async def scenario(sim):
        cluster = Deployment(sim, setup)
        await cluster.wait_ready(sim.groups)

        async def transfer():
            await trio.sleep(after_s)
            await mq.admin.transfer_leader("broker-a")

        async with cluster.connect() as mq:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(transfer)
                done = await cluster.command("topic", "spread", "t", "--queues", 2, "--yes")
                assert done.ok, done.errors
            assert (await Placement.of(mq.admin.session, "t")).owners == {0: "broker-a", 1: "broker-b"}

    setup = Setup(nodes=3)
    with simulated_tools():
        run_simulation(scenario, seed=1, settings=setup.settings(), limit_s=300)


def test_a_repeated_move_fails_once_the_queue_has_moved_on():
    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)
        async with cluster.connect() as mq:
            await (await Placement.of(mq.admin.session, "t")).change({0: "broker-a"})
            body = MoveQueues(topic="t", queues=[0], to="broker-b").to_json()
            move = partial(mq.admin.session.request, "broker-a", RequestCode.MOVE_QUEUES, {"topic": "t"}, body)
            await (await Placement.of(mq.admin.session, "t")).change({0: "broker-b"})
            await move()
            await (await Placement.of(mq.admin.session, "t")).change({0: "broker-c"})
            with pytest.raises(BrokerError, match="was moved in the meantime"):
                await move()

    with simulated_tools():
        run_simulation(scenario, seed=1, settings=Setup().settings(groups=3), limit_s=300)
