"""A move's command outlasts a change of leader."""

from functools import partial

import pytest
import trio

from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.spec.grpc_calls import GrpcCaller
from trimq import Start
from trimq.admin.placement import Placement
from trimq.errors import BrokerError, Denied
from trimq.grpc import rocketmq_pb2 as pb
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


@pytest.mark.parametrize("transfer_after_ms", [56, 66, 76])
def test_grpc_sends_that_wait_for_a_move_outlast_a_leader_transfer(transfer_after_ms):
    async def scenario(sim):
        cluster = Deployment(sim, setup)
        await cluster.wait_ready(sim.groups)

        async def send(number):
            await trio.sleep(number / 500)
            message = pb.Message(topic=pb.Resource(name="t"), body=b"%d" % number)
            message.system_properties.message_id = f"{number:032X}"
            await GrpcCaller(sim.clients(), f"producer-{number}", "").send(message, 0)

        async with cluster.connect() as mq:
            await (await Placement.of(mq.admin.session, "t")).change({0: "broker-a"})
            placement = await Placement.of(mq.admin.session, "t")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(placement.change, {0: "broker-b"})
                for number in range(40):
                    nursery.start_soon(send, number)
                await trio.sleep(transfer_after_ms / 1000)
                await mq.admin.transfer_leader("broker-a")
        assert sorted(map(int, await bodies(cluster))) == list(range(40))

    setup = Setup(nodes=3)
    with simulated_tools():
        run_simulation(scenario, seed=1, settings=setup.settings(), limit_s=300)


def test_a_moved_queue_is_not_shortened_unless_its_old_owner_has_lost_messages():
    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)
        async with cluster.connect() as mq:
            await (await Placement.of(mq.admin.session, "t")).change({0: "broker-a"})
            await mq.send("t", b"kept")
            await (await Placement.of(mq.admin.session, "t")).change({0: "broker-b"})
            body = b'{"topic": "t", "queue": 0, "sizes": {"0": 0}}'
            with pytest.raises(Denied, match="broker-a is not being recovered"):
                await mq.admin.session.request("broker-b", RequestCode.SHORTEN_ITEMS, {}, body)
        assert await bodies(cluster) == ["kept"]

    with simulated_tools():
        run_simulation(scenario, seed=1, settings=Setup().settings(), limit_s=300)


async def bodies(cluster):
    found = []
    async with cluster.connect() as mq, mq.subscribe("t", group="reader", start=Start.FIRST) as messages:
        with trio.move_on_after(3):
            async for message in messages:
                async with message:
                    found.append(message.body.decode())
    return found
