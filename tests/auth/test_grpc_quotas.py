"""Quotas of gRPC clients, in a simulated cluster."""

import pytest
import trio

from tests.auth.helpers.quotas import with_quotas
from tests.spec.grpc_calls import GrpcCaller
from trimq.errors import BrokerError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.sim.cluster import CLIENT_PORT

BROKER = pb.MessageQueue(broker={"endpoints": {"addresses": [{"host": "10.0.0.1", "port": CLIENT_PORT}]}})


def channel_of(cluster, to=None, user="shop"):
    """Connect to a broker, or else to the name server."""
    return GrpcCaller(cluster.sim.clients(), f"{user}@1", user).channel(to)


def send_request(numbers, size=1_000):
    request = pb.SendMessageRequest()
    for number in numbers:
        system = {"message_id": str(number), "message_group": "key"}
        request.messages.add(topic={"name": "jobs"}, body=b"%*d" % (size, number), system_properties=system)
    return request


@with_quotas(send_rate=10_000)
async def test_a_batch_passes_or_is_refused_whole(cluster, root, shop):
    async with channel_of(cluster, BROKER) as channel:
        await channel.call("SendMessage", send_request(range(32)))
        with pytest.raises(BrokerError, match="send_rate") as refusal:
            await channel.call("SendMessage", send_request(range(32, 64)))
        assert refusal.value.code == Code.TOO_MANY_REQUESTS
        assert [queue.messages for queue in await root.admin.topic_queues("jobs")] == [32]
        await trio.sleep(5)
        await channel.call("SendMessage", send_request(range(32, 64)))
    async with root.pull() as reader:
        assert [int(message.text) async for message in reader.iterate("jobs")] == list(range(64))
