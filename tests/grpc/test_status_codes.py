"""Common mistakes get the status codes that Apache's proxy gives them."""

from __future__ import annotations

import pytest

from tests.broker.support import open_local
from tests.grpc.clients import consumer_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code

pytestmark = pytest.mark.trio


def send(topic, **fields):
    return pb.SendMessageRequest(messages=[pb.Message(topic={"name": topic}, body=b"x", **fields)])


async def test_bad_names_and_too_many_properties(autojump_clock):
    many = {f"p{number}": "x" for number in range(129)}
    receive = pb.ReceiveMessageRequest(group={"name": "bad!"}, message_queue={"topic": {"name": "t"}})
    async with open_local() as (replica, _, world), consumer_of(world, replica, "me@1") as client:
        for call, request, code in (
            ("QueryRoute", pb.QueryRouteRequest(topic={"name": "bad!"}), Code.ILLEGAL_TOPIC),
            ("QueryRoute", pb.QueryRouteRequest(), Code.ILLEGAL_TOPIC),
            ("SendMessage", send("bad!"), Code.ILLEGAL_TOPIC),
            ("SendMessage", send("t", user_properties=many), Code.MESSAGE_PROPERTIES_TOO_LARGE),
            ("ReceiveMessage", receive, Code.ILLEGAL_CONSUMER_GROUP),
        ):
            [response] = await client.request(call, request)
            assert response.status.code == code, request
