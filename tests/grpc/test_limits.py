"""Limits on what one client's idle, incomplete and oversized calls can cost a broker. In memory, in virtual time."""

from __future__ import annotations

import gzip
import tracemalloc

import pytest
import trio

from tests.broker.support import open_local
from tests.grpc.clients import consumer_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code

pytestmark = pytest.mark.trio
CONNECTIONS = 20
POLLS = 250
"""Polls per connection, in addition to its telemetry stream."""
IDLE_BYTES_MAX = 12 << 10
"""Memory per idle call. This includes the client's end, which is in the same process."""


def send_of(body, number):
    message = pb.Message(topic=pb.Resource(name="t"), body=body)
    message.system_properties.message_id = f"{number:034}"
    return pb.SendMessageRequest(messages=[message])


@pytest.mark.long
async def test_thousands_of_idle_calls_are_cheap_and_block_no_others(autojump_clock):
    async with open_local() as (replica, user, world), trio.open_nursery() as nursery:
        await user.send("t", b"makes the topic")
        clients = [await nursery.start(_held, consumer_of(world, replica, f"idle@{n}")) for n in range(CONNECTIONS)]
        for client in clients:
            await client.subscribe()
        await clients[0].receive()
        tracemalloc.start()
        before, _ = tracemalloc.get_traced_memory()
        polls = {client: [client.poll() for _ in range(POLLS)] for client in clients}
        for client in clients:
            await client.flush()
        await trio.testing.wait_all_tasks_blocked()
        after, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert (after - before) / (CONNECTIONS * POLLS) < IDLE_BYTES_MAX
        async with consumer_of(world, replica, "busy@1") as busy:
            begun = trio.current_time()
            [response] = await busy.request("SendMessage", send_of(b"work", 1))
            assert response.status.code == Code.OK
            assert trio.current_time() - begun < 1
        found = [await client.polled(each) for client, calls in polls.items() for each in calls]
        assert [messages[0].body for code, messages in found if code == Code.OK] == [b"work"]
        nursery.cancel_scope.cancel()


async def _held(client, task_status):
    async with client as made:
        task_status.started(made)
        await trio.sleep_forever()


async def test_calls_that_never_send_a_request_time_out(autojump_clock):
    async with open_local() as (replica, _, world), consumer_of(world, replica, "half@1") as client:
        calls = [client.call("ReceiveMessage", end=False, **client.about) for _ in range(1_000)]
        calls += [client.call("Telemetry", end=False, **client.about) for _ in range(100)]
        begun = trio.current_time()
        for each in calls:
            assert (await client.ended(each))["grpc-status"] == "3"
        assert 25 <= trio.current_time() - begun <= 60
        [response] = await client.request("SendMessage", send_of(b"on", 1))
        assert response.status.code == Code.OK


async def test_a_body_over_the_limit_is_refused_as_such(autojump_clock):
    async with (
        open_local(max_message_bytes=1 << 20) as (replica, _, world),
        consumer_of(world, replica, "large@1") as client,
    ):
        settings = pb.Settings(client_type=pb.PRODUCER)
        settings.publishing.topics.add(name="t")
        stream_id = client.call(
            "Telemetry", pb.TelemetryCommand(settings=settings).SerializeToString(), end=False, **client.about
        )
        while not client.data.get(stream_id):
            await client.read()
        [reported] = client.messages(stream_id, pb.TelemetryCommand)
        assert reported.settings.publishing.max_body_size == 1 << 20
        for size, code in ((1 << 20, Code.OK), ((1 << 20) + 1, Code.MESSAGE_BODY_TOO_LARGE)):
            [response] = await client.request("SendMessage", send_of(bytes(size), size))
            assert response.status.code == code, response.status.message


async def test_the_messages_and_decompressed_bytes_of_a_send_are_limited(autojump_clock):
    async with open_local() as (replica, _, world), consumer_of(world, replica, "many@1") as client:
        [one] = send_of(b"x", 1).messages
        [packed] = send_of(gzip.compress(bytes(3 << 20)), 2).messages
        packed.system_properties.body_encoding = pb.GZIP
        for messages, code in (
            ([one] * 1_024, Code.OK),
            ([one] * 1_025, Code.BAD_REQUEST),
            ([packed], Code.OK),
            ([packed] * 2, Code.MESSAGE_BODY_TOO_LARGE),
        ):
            [response] = await client.request("SendMessage", pb.SendMessageRequest(messages=messages))
            assert response.status.code == code, response.status.message


async def test_a_request_over_its_size_or_its_number_of_fields_is_not_decoded(autojump_clock):
    async with open_local() as (replica, _, world), consumer_of(world, replica, "large@1") as client:
        keys = send_of(b"x", 1)
        keys.messages[0].system_properties.keys.extend([""] * 50_000)
        route = pb.QueryRouteRequest(topic=pb.Resource(name="t" * 70_000))
        for name, request in (("SendMessage", keys), ("QueryRoute", route)):
            trailers = await client.ended(client.call(name, request.SerializeToString(), **client.about))
            assert (trailers["grpc-status"], "over the limit" in trailers["grpc-message"]) == ("8", True)
