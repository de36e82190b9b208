"""What consumers hold, over time and when a server stops: a broker in memory, and a clock that jumps."""

from __future__ import annotations

import gc
from collections import Counter

import pytest
import trio

from broker.features.pop.choosing import PopWait
from broker.grpc import renewal
from tests.broker.support import open_local
from tests.grpc.clients import Consumer, consumer_of
from trimq.grpc.calls import Exchange
from trimq.grpc.status import Code

pytestmark = pytest.mark.trio


async def test_a_slow_handler_keeps_its_message_while_its_client_is_there(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "slow@1") as slow:
        await user.send("t", b"work")
        await slow.subscribe()
        _, [message] = await slow.receive()
        async with consumer_of(world, replica, "other@2") as other:
            for _ in range(30):  # ten minutes of polls
                assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])
            assert await slow.ack(message) == Code.OK
            assert await slow.ack(message) == Code.INVALID_RECEIPT_HANDLE
            for _ in range(6):
                assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])


async def test_the_message_of_a_client_that_is_gone_comes_again_within_the_minute(autojump_clock):
    async with open_local() as (replica, user, world):
        await user.send("t", b"work")
        async with consumer_of(world, replica, "gone@1") as gone:
            await gone.subscribe()
            _, [first] = await gone.receive()
            assert first.system_properties.delivery_attempt == 1
        async with consumer_of(world, replica, "other@2") as other:
            found = []
            for _ in range(4):
                found += (await other.receive())[1]
            assert [(each.body, each.system_properties.delivery_attempt) for each in found] == [(b"work", 2)]


async def test_a_handler_that_hangs_does_not_keep_its_message_for_ever(autojump_clock, monkeypatch):
    monkeypatch.setattr(renewal, "LONGEST_S", 300.0)
    async with open_local() as (replica, user, world), consumer_of(world, replica, "hangs@1") as hangs:
        await user.send("t", b"work")
        await hangs.subscribe()
        await hangs.receive()
        begun = trio.current_time()
        async with consumer_of(world, replica, "other@2") as other:
            while not (await other.receive())[1]:
                pass
        assert 300 <= trio.current_time() - begun <= 300 + renewal.KEPT_MS / 1000 + renewal.EVERY_S


async def test_polls_and_streams_end_in_peace_when_the_server_stops(autojump_clock):
    async with open_local() as (replica, user, world):
        await user.send("t", b"makes the topic")
        host, _, port = replica.address.partition(":")
        client = Consumer(await world.at("10.0.9.1").connect(host, int(port)), "waits@1")
        telemetry = await client.subscribe()
        await client.receive()
        polls = [client.poll() for _ in range(100)]
        await client.flush()
    for each in polls:
        assert await client.polled(each) == (Code.MESSAGE_NOT_FOUND, [])
    assert (await client.ended(telemetry))["grpc-status"] == "0"


async def test_polls_that_their_client_gave_up_leave_nothing_behind(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "hasty@1") as hasty:
        await user.send("t", b"makes the topic")
        await hasty.subscribe()
        await hasty.receive()
        for _ in range(200):
            given_up = hasty.poll()
            await hasty.flush()
            hasty.http.reset_stream(given_up)
            await hasty.flush()
        assert await hasty.receive() == (Code.MESSAGE_NOT_FOUND, [])
        gc.collect()
        left = Counter(type(each).__name__ for each in gc.get_objects() if isinstance(each, Exchange | PopWait))
        assert left["Exchange"] < 10 and left["PopWait"] < 10  # noqa: PT018
