"""Membership change notifications: the first is sent at once, and those soon after it are coalesced."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from tests.broker.support import User, World, open_local, open_user
from trimq.env import Stream

pytestmark = pytest.mark.trio


async def test_many_members_that_join_cost_a_notice_each_not_one_for_each_pair(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, _user, world), AsyncExitStack() as stack:
        members: list[User] = []
        for _ in range(50):
            members.append(await stack.enter_async_context(open_user(world, replica.address)))
        for number, member in enumerate(members):
            await member.heartbeat(f"c{number}", "g", {"T": "*"})
        assert len(members[0].notices) == 1, "the first change is told at once"
        await trio.sleep(1)
        assert all(member.notices for member in members), "whoever came last is known to everybody"
        assert sum(len(member.notices) for member in members) < 3 * len(members)

        for member in members:
            member.notices.clear()
        await members[7].heartbeat("c7", "g", {"U": "*"}, version=2)
        await trio.sleep(0.001)
        assert all(len(member.notices) == 1 for member in members), "after a rest at once again"


async def test_a_member_leaving_just_after_another_also_triggers_a_notification(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, stays, world):
        await stays.heartbeat("c0", "g", {"T": "*"})
        async with open_user(world, replica.address) as one, open_user(world, replica.address) as two:
            await one.heartbeat("c1", "g", {"T": "*"})
            await two.heartbeat("c2", "g", {"T": "*"})
            await trio.sleep(1)
            stays.notices.clear()
        await trio.sleep(1)
        assert 1 <= len(stays.notices) <= 2
        response = await stays.request(38, {"consumerGroup": "g"})
        assert response.body == b'{"consumerIdList":["c0"]}'


async def test_a_client_that_leaves_while_its_group_is_created_is_no_member(autojump_clock: MockClock) -> None:
    async def say_nothing(_stream: Stream) -> None:
        await trio.sleep_forever()

    world = World()
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(world.at("10.0.7.1").serve, say_nothing, "10.0.7.1", 9876))
        async with open_local(world, namesrv=("10.0.7.1:9876",)) as (replica, _, _):
            with trio.move_on_after(0.5):
                async with open_user(world, replica.address) as guest:
                    await guest.heartbeat("c1", "new", {"T": "*"})
            await trio.sleep(3)
            assert replica.state.groups.get("new") is not None
            assert not replica.clients.consumer_groups()
        nursery.cancel_scope.cancel()
