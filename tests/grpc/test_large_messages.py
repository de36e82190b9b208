"""A body of exactly 4 MiB takes every path, and blocks no queue of a consumer that cannot receive it."""

from __future__ import annotations

from random import Random

import ngh2
import pytest
import trio

from tests.broker.machines import open_cluster
from tests.broker.support import START_MS, messages, open_local, open_user
from tests.grpc.clients import consumer_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import NODE
from trimq.grpc.status import Code
from trimq.message.properties import DLQ_REASON
from trimq.wire.codes import RequestCode

pytestmark = pytest.mark.trio
BODY = Random(0).randbytes(4 << 20)
ORDERED = b'{"groupName": "g", "consumeMessageOrderly": true, "retryMaxTimes": 2}'


async def send(client, body, message_id, **declared):
    message = pb.Message(topic={"name": "t"}, body=body, system_properties={"message_id": message_id, **declared})
    [response] = await client.request("SendMessage", pb.SendMessageRequest(messages=[message]))
    return response.status.code


async def declare_producer(client):
    """Open a producer's telemetry stream. Return its id once the server's settings have arrived."""
    settings = pb.Settings(client_type=pb.PRODUCER, publishing={"topics": [{"name": "t"}]})
    declared = pb.TelemetryCommand(settings=settings).SerializeToString()
    stream_id = client.call("Telemetry", declared, end=False, **client.about)
    while not client.data.get(stream_id):
        await client.read()
    return stream_id


async def test_producers_are_told_the_whole_limit(autojump_clock):
    async with open_local() as (replica, _, world), consumer_of(world, replica, "me@1") as client:
        [command] = client.messages(await declare_producer(client), pb.TelemetryCommand)
        assert command.settings.publishing.max_body_size == len(BODY)
        assert await send(client, BODY + b"x", "over") == Code.MESSAGE_BODY_TOO_LARGE


async def test_it_is_forwarded_replicated_delayed_retried_and_dead_lettered(autojump_clock):
    async with open_cluster() as cluster:
        await cluster.ready()
        follower = cluster.followers()[0].replica()
        async with (
            consumer_of(cluster.world, follower, "me@1") as client,
            open_user(cluster.world, follower.address) as user,
        ):
            assert await send(client, BODY, "A", delivery_timestamp={"seconds": START_MS // 1000 + 10}) == Code.OK
            for attempt in (1, 2):
                _, [got] = await client.receive(auto_renew=False, invisible_duration={"seconds": 2})
                assert (got.body == BODY, got.system_properties.delivery_attempt) == (True, attempt)
            request = pb.ForwardMessageToDeadLetterQueueRequest(
                group={"name": "g"}, topic={"name": "t"}, receipt_handle=got.system_properties.receipt_handle
            )
            [response] = await client.request("ForwardMessageToDeadLetterQueue", request)
            assert response.status.code == Code.OK
            await trio.sleep(1)
            [letter] = messages(await user.pull("%DLQ%g", 0, 0, group="reader"))
            assert letter.body == BODY


@pytest.mark.parametrize("language", [NODE, "RUST"])
async def test_a_client_that_cannot_receive_it_gets_the_next_message(autojump_clock, language):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1", language=language) as client:
        await user.request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=ORDERED)
        fitting = BODY[:-4096]
        for body in (BODY, fitting):
            await user.send("t", body)
        assert (await client.receive())[0] == Code.MESSAGE_NOT_FOUND
        _, [got] = await client.receive()
        assert got.body == fitting
        [letter] = messages(await user.pull("%DLQ%g", 0, 0, group="reader"))
        assert letter.body == BODY
        assert "too large" in letter.properties[DLQ_REASON]


async def test_any_other_client_that_rejects_it_uses_up_its_attempts(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as client:
        await user.request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=ORDERED)
        for body in (BODY, b"next"):
            await user.send("t", body)
        for _ in range(3):
            stream_id = client.poll()
            while len(client.data.get(stream_id, b"")) < 1000:
                await client.read()
            client.http.reset_stream(stream_id, ngh2.ErrorCode.CANCEL)  # as gRPC does when it sees the length
        _, [got] = await client.receive()
        assert len(got.body) == len(b"next")
        [letter] = messages(await user.pull("%DLQ%g", 0, 0, group="reader"))
        assert letter.body == BODY


async def test_a_transaction_check_omits_a_body_that_would_end_the_stream(autojump_clock):
    async with open_local() as (replica, _, world), consumer_of(world, replica, "me@1", language=NODE) as client:
        stream_id = await declare_producer(client)
        settings = bytes(client.data[stream_id])
        assert await send(client, BODY, "half", message_type=pb.TRANSACTION) == Code.OK
        while client.data[stream_id] == settings:
            await client.read()
        assert int.from_bytes(client.data[stream_id][len(settings) + 1 : len(settings) + 5]) < len(BODY)
        check = client.messages(stream_id, pb.TelemetryCommand)[1].recover_orphaned_transaction_command
        assert check.message.system_properties.message_id == "half"
