"""Quotas of gRPC clients, in a simulated cluster."""

from contextlib import aclosing
from random import Random

import pytest
import trio

from broker.server.throttle import PAUSE_MIN_S
from tests.auth.helpers.quotas import RIGHTS, with_quotas
from tests.grpc.clients import Consumer, metadata_of
from tests.spec.deployment import SECRET
from tests.spec.grpc_calls import GrpcCaller
from trimq.errors import BrokerError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import GrpcClient
from trimq.grpc.lite import change_request
from trimq.grpc.relay import AUTHORIZATION, DATE_TIME, RelayGrpcHeader
from trimq.grpc.status import Code
from trimq.remoting.client import open_remoting_client
from trimq.remoting.pacing import METERED_FRAMES
from trimq.sim.cluster import CLIENT_PORT
from trimq.wire.body.lite import LiteSubscription
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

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


async def subscribe(channel, group, name="a"):
    request = pb.SyncLiteSubscriptionRequest(
        action=pb.PARTIAL_ADD, topic={"name": "chat"}, group={"name": group}, lite_topic_set=[name]
    )
    await channel.call("SyncLiteSubscription", request)


@with_quotas(connections=1)
async def test_the_name_servers_connection_counts_for_no_account(cluster, root, shop):
    await root.admin.create_topic("chat", lite=True, queues=1)
    async with channel_of(cluster) as channel:
        await subscribe(channel, "g")
        await shop.send("jobs", "x")
        await subscribe(channel, "g", "b")
    assert [(use.used, use.refused) for use in await root.admin.quotas("shop") if use.limit] == [(1, 0)]


@with_quotas(connections=1)
async def test_an_account_at_its_quota_does_not_close_the_name_servers_connection(cluster, root, shop):
    await root.admin.create_topic("chat", lite=True, queues=1)
    await shop.send("jobs", "x")
    async with channel_of(cluster) as channel:
        for _ in range(3):
            await subscribe(channel, "g")
            await trio.sleep(1)


@with_quotas(groups=0)
async def test_a_refusal_pauses_only_the_relayed_calls_of_its_account(cluster, root, shop):
    await root.admin.create_topic("chat", lite=True, queues=1)
    await root.admin.create_account("bank", secret=SECRET, rights=RIGHTS)

    async def duration(channel):
        began = trio.current_time()
        for number in range(50):
            await subscribe(channel, "bank", str(number))
        return trio.current_time() - began

    async def insist():
        async with channel_of(cluster) as channel:
            while True:
                with pytest.raises(BrokerError, match="quota of 0 groups"):
                    await subscribe(channel, "g")

    async with channel_of(cluster, user="bank") as bank, trio.open_nursery() as nursery:
        alone = await duration(bank)
        nursery.start_soon(insist)
        beside = await duration(bank)
        nursery.cancel_scope.cancel()
    assert beside < 1.5 * alone
    assert 0 < sum(use.refused for use in await root.admin.quotas("shop")) <= beside / PAUSE_MIN_S + 1


@with_quotas(connections=1)
async def test_a_client_that_claims_to_relay_has_the_connection_quota(cluster, root, shop):
    await root.admin.create_topic("chat", lite=True, queues=1)
    await shop.send("jobs", "x")
    change = change_request(
        LiteSubscription(action="PARTIAL_ADD", clientId="c", group="g", topic="chat", liteTopicSet=["a"])
    )
    signed = dict(metadata_of("c", "GOLANG", "shop", SECRET))
    header = RelayGrpcHeader(
        relay_code=change.code,
        relay_to="broker-a",
        topic="chat",
        client_addr="10.0.9.9:1",
        authorization=signed[AUTHORIZATION],
        date_time=signed[DATE_TIME],
    )
    async with open_remoting_client(cluster.sim.clients()) as client:
        relay = Command(code=RequestCode.RELAY_GRPC_REQUEST, ext=header.to_ext(), body=change.body)
        response = await client.invoke(f"10.0.0.1:{CLIENT_PORT}", relay)
    assert response.code == ResponseCode.NO_PERMISSION
    assert "quota of 1 connections" in response.remark


async def receive(channel, topic):
    """Return the next message, if any."""
    request = pb.ReceiveMessageRequest(
        group={"name": "g"},
        message_queue={"topic": {"name": topic}, "id": -1},
        batch_size=1,
        invisible_duration={"seconds": 600},
        long_polling_timeout={"seconds": 0},
    )
    return [each.message for each in (await channel.call("ReceiveMessage", request))[1:-1]]


@with_quotas(replica_groups=2, read_rate=1_000)
async def test_the_read_rate_refuses_relayed_pops_but_not_their_acknowledgements(cluster, root, shop):
    await root.admin.create_topic("chat", lite=True, queues=1, groups=["broker-b"])
    for name in "abcd":
        await root.send("chat", Random(1).randbytes(10_000), lite_topic=name)
    await root.admin.create_topic("chat", lite=True, queues=1)
    await trio.sleep(6)
    async with channel_of(cluster) as channel:
        await subscribe(channel, "g", "*")
    async with channel_of(cluster, BROKER) as channel:
        [message] = await receive(channel, "chat")
        for _ in range(2):  # each replica group is polled first once
            with pytest.raises(BrokerError, match="read_rate"):
                await receive(channel, "chat")
        entries = [{"receipt_handle": message.system_properties.receipt_handle}]
        await channel.call(
            "AckMessage", pb.AckMessageRequest(group={"name": "g"}, topic=message.topic, entries=entries)
        )


@with_quotas(send_rate=1_000)
async def test_calls_over_the_rate_are_served_a_few_at_a_time(cluster, root, shop):
    take_frames, passes = GrpcClient.take_frames, []
    request = pb.SendMessageRequest(messages=[{"topic": {"name": "jobs"}, "body": bytes(150)}]).SerializeToString()

    def counted(client):
        passes.append(take_frames(client))
        return passes[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(GrpcClient, "take_frames", counted)
        async with aclosing(await cluster.sim.clients().connect("10.0.0.1", CLIENT_PORT)) as stream:
            client = Consumer(stream, "flood", "shop", SECRET)
            for _ in range(2):  # before and after the connection is known to be the account's
                for call in [client.call("SendMessage", request, **client.about) for _ in range(200)]:
                    assert (await client.ended(call))["grpc-status"] == "0"
    assert sum(map(len, passes)) == 400
    assert max(map(len, passes)) <= 2 * METERED_FRAMES


@with_quotas(read_rate=100_000)
async def test_a_compressed_message_counts_with_its_delivered_size(cluster, root, shop):
    for _ in range(2):
        await root.send("jobs", bytes(500_000))
    async with channel_of(cluster, BROKER) as channel:
        [message] = await receive(channel, "jobs")
        assert len(message.body) == 500_000
        await trio.sleep(3.5)
        with pytest.raises(BrokerError, match="read_rate"):
            await receive(channel, "jobs")
        await trio.sleep(1)
        assert await receive(channel, "jobs")
