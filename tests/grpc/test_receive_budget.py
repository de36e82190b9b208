"""A response to a receive has a budget of decompressed bytes, and one bad message does not affect the others."""

from __future__ import annotations

import zlib

import pytest

from tests.broker.support import open_local
from tests.grpc.clients import consumer_of
from trimq.message.sysflag import COMPRESSED

pytestmark = pytest.mark.trio
MIB = 1 << 20


async def responses(sends):
    """Return the body sizes in each response, once all messages have arrived at their first attempt."""
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as client:
        for body, fields in sends:
            assert (await user.send("t", body, **fields)).code == 0
        found = []
        while sum(map(len, found)) < len(sends):
            _, messages = await client.receive()
            assert messages
            for message in messages:
                assert message.system_properties.delivery_attempt in (1, (1 << 30) + 1)
                await client.ack(message)
            found.append([len(message.body) for message in messages])
        return found


@pytest.mark.parametrize("queues", [1, 4])
async def test_messages_over_the_budget_stay_for_the_next_receive(autojump_clock, queues):
    body = zlib.compress(bytes(MIB))
    found = await responses([(body, {"sys_flag": COMPRESSED, "queue": number % queues}) for number in range(7)])
    assert found == [[MIB] * 3, [MIB] * 3, [MIB]]


@pytest.mark.parametrize(("body", "size"), [(zlib.compress(bytes(4 * MIB)), 4 * MIB), (b"no zlib", 7)], ids=range(2))
async def test_a_large_or_undecodable_message_comes_alone(autojump_clock, body, size):
    assert await responses([(b"a", {}), (body, {"sys_flag": COMPRESSED}), (b"bb", {})]) == [[1], [size], [2]]


async def test_a_number_that_does_not_fit_its_field_fails_no_receive(autojump_clock):
    assert await responses([(b"a", {}), (b"bb", {"reconsume_times": 2**31 - 1})]) == [[1, 2]]
