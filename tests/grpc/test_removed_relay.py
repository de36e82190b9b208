"""Removing a drained replica group through which a gRPC consumer has received another group's message."""

from functools import partial
from unittest.mock import patch

import pytest
import trio

from broker.consuming.members.relayed import PAUSE_S
from namesrv.config import NamesrvConfig
from tests.spec.deployment import Deployment, Setup
from tests.spec.grpc_calls import GrpcCaller
from trimq.admin.consumers import put_group
from trimq.admin.placement import DELIVERIES_S, Placement
from trimq.errors import BrokerError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.sim import run_simulation
from trimq.sim.cluster import CLIENT_IP

GROUP = pb.Resource(name="billing")


def with_relayed_message(scenario, *, push=False):
    """Run `scenario(remove, receive, ack)` while the consumer has one message."""
    setup = Setup(nodes=3, accounts=True)

    async def main(sim):
        async with Deployment(sim, setup).connect() as mq:
            await trio.sleep(5)
            await (await Placement.of(mq.admin.session, "orders")).change({0: "broker-a"})
            caller = GrpcCaller(sim.clients(), "worker", "root")
            (queue,) = [each for each in await caller.route("orders", pb.READ) if each.broker.name == "broker-b"]
            poll = pb.ReceiveMessageRequest(group=GROUP, message_queue=queue, batch_size=1)
            poll.invisible_duration.seconds, poll.long_polling_timeout.seconds = 600, 1
            if push:  # only that of an ordered group names a queue, here from a stale assignment
                for name in sim.groups:
                    await put_group(mq.admin.session, name, {"groupName": "billing", "consumeMessageOrderly": True})
                poll.auto_renew, poll.message_queue.id = True, 0
            await mq.send("orders", b"1")
            async with caller.channel(queue) as channel:
                system = (await channel.call("ReceiveMessage", poll))[1].message.system_properties
                entry = pb.AckMessageEntry(message_id=system.message_id, receipt_handle=system.receipt_handle)
                ack = pb.AckMessageRequest(group=GROUP, topic=queue.topic, entries=[entry])
                await scenario(
                    lambda: mq.admin.remove_replica_group("broker-b", force=True),
                    lambda: channel.call("ReceiveMessage", poll, also_ok=Code.MESSAGE_NOT_FOUND),
                    lambda: channel.call("AckMessage", ack),
                )

    with patch("trimq.sim.cluster.NamesrvConfig", partial(NamesrvConfig, admin_allow_from=CLIENT_IP)):
        run_simulation(main, seed=1, settings=setup.settings(groups=2))


@pytest.mark.parametrize("push", [False, True])
def test_a_removal_waits_for_a_slow_handler_and_delivers_no_more(push):
    async def scenario(remove, receive, ack):
        with trio.fail_after(DELIVERIES_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(remove)
                await trio.sleep(15)
                with pytest.raises(BrokerError, match="is being removed"):
                    await receive()
                await ack()

    with_relayed_message(scenario, push=push)


def test_a_removal_warns_of_a_consumer_that_it_stops_waiting_for(caplog):
    with_relayed_message(lambda remove, receive, ack: remove())
    assert "gRPC consumers may get messages again" in caplog.text


def test_deliveries_resume_after_an_interrupted_removal():
    async def scenario(remove, receive, ack):
        with pytest.raises(trio.TooSlowError), trio.fail_after(5.1):
            await remove()
        await trio.sleep(PAUSE_S)
        assert (await receive())[0].status.code == Code.MESSAGE_NOT_FOUND

    with_relayed_message(scenario)
