"""Offset changes by RocketMQ's admin tools take effect, in the form in which those tools send them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from broker.process import Replica
from tests.broker.helpers.pop import create, send
from tests.broker.helpers.resets import commit, committed
from tests.broker.pop_user import PopUser
from tests.broker.support import User, open_local, open_user
from trimq.wire.body.pop import POP, SetRequestModeRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.offset import ResetOffsetHeader

pytestmark = pytest.mark.trio


@asynccontextmanager
async def two_users() -> AsyncIterator[tuple[Replica, User, PopUser]]:
    """Yield a replica, an admin client, and a pop consumer of a queue with ten messages."""
    async with open_local() as (replica, tool, world), open_user(world, replica.address) as member:
        await create(tool, "T", 1)
        consumer = PopUser(member, "g", "T")
        await send(consumer, 10, queues=1)
        await member.heartbeat("member", "g", {"T": "*"})
        yield replica, tool, consumer


async def reset_queue(tool: User, offset: int) -> None:
    """Send an update and then a reset without "force", as `DefaultMQAdminExt.resetOffsetByQueueId` does."""
    await commit(tool, offset)
    header = ResetOffsetHeader(topic="T", group="g", queue_id=0, offset=offset, timestamp=0, is_force=False)
    response = await tool.request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, header.to_ext())
    assert response.code == ResponseCode.SUCCESS


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_queue_is_reset_while_its_messages_are_in_flight(autojump_clock: MockClock, ordered: bool) -> None:
    async with two_users() as (_, tool, consumer):
        old = await consumer.pop(order=ordered)
        assert len(old) == 10
        await trio.sleep(0.1)
        await reset_queue(tool, 4)
        assert await committed(tool) == 4
        again = await consumer.pop(order=ordered)
        assert [int(each.body) for each in again] == list(range(4, 10))
        for each in old:
            await consumer.ack(each)
        assert await committed(tool) == 4, "old handles change nothing"
        for each in again:
            assert await consumer.ack(each) == 0
        assert await committed(tool) == 10


async def test_a_queue_is_reset_forward(autojump_clock: MockClock) -> None:
    async with two_users() as (_, tool, consumer):
        for each in await consumer.pop(2):
            await consumer.ack(each)
        await reset_queue(tool, 8)
        assert [int(each.body) for each in await consumer.pop()] == [8, 9]


async def test_a_held_pop_gets_the_messages_rewound_by_a_reset(autojump_clock: MockClock) -> None:
    async with two_users() as (_, tool, consumer):
        for each in await consumer.pop():
            await consumer.ack(each)
        found: list[int] = []

        async def wait() -> None:
            found.extend(int(each.body) for each in await consumer.pop(hold_ms=15_000))

        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(1)
            await reset_queue(tool, 7)
        assert found == [7, 8, 9]
        assert trio.current_time() - begun < 2


async def test_a_group_is_cloned_to_a_lower_offset_by_updates(autojump_clock: MockClock) -> None:
    async with two_users() as (_, tool, consumer):
        await consumer.user.pull("T", 0, 9)
        await commit(consumer.user, 9)
        await commit(tool, 3)
        assert await committed(tool) == 3
        await commit(tool, 5)
        assert await committed(tool) == 5, "at once after a reset too"
        response = await consumer.user.pull("T", 0, 9)
        assert (response.code, response.ext["nextBeginOffset"]) == (ResponseCode.PULL_OFFSET_MOVED, "5")


async def test_a_stale_commit_of_a_member_is_still_ignored(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, newer, world), open_user(world, replica.address) as late:
        await create(newer, "T", 1)
        await send(PopUser(newer, "g", "T"), 10, queues=1)
        for name, member in (("late", late), ("newer", newer)):
            await member.heartbeat(name, "g", {"T": "*"})
            await member.pull("T", 0, 9)
        await commit(newer, 9)
        await commit(late, 3)
        assert await committed(newer) == 9


async def test_the_mode_of_a_group_is_chosen_before_its_first_consumer_starts(autojump_clock: MockClock) -> None:
    async with two_users() as (replica, tool, _):
        body = SetRequestModeRequest(topic="T", consumerGroup="unborn", mode=POP, popShareQueueNum=0).to_json()
        assert (await tool.request(RequestCode.SET_MESSAGE_REQUEST_MODE, body=body)).code == ResponseCode.SUCCESS
        assert replica.state.pop.mode("T", "unborn") == (POP, 0)
        assert replica.state.groups.get("unborn") is not None
        bad = SetRequestModeRequest(topic="T", consumerGroup="no name!", mode=POP, popShareQueueNum=0).to_json()
        assert (
            await tool.request(RequestCode.SET_MESSAGE_REQUEST_MODE, body=bad)
        ).code == ResponseCode.INVALID_PARAMETER
