"""A send does not create a topic that another replica group has, even while that one is down."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from broker.directory.exchange import LONGEST_PAUSE_S
from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from tests.auth.helpers.new_groups import name_server
from tests.broker.helpers.topic_kinds import COMPACTED, create, is_refused, running
from tests.broker.machines import NAMESRV
from tests.broker.support import World, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("attributes", [COMPACTED, "+message.type=PRIORITY", "+reserve.bytes=100000000"])
async def test_only_an_operator_creates_the_topic_in_another_replica_group(
    autojump_clock: MockClock, attributes: str
) -> None:
    async with name_server() as world, running(world, "b") as b:
        async with running(world, "a") as a:
            await create(a, "t", attributes)
            await create(a, "plain", "+message.type=FIFO")
        assert await is_refused(b)
        assert (await b.send("t", b"x", props={"DELAY": "1"})).code == ResponseCode.TOPIC_NOT_EXIST
        assert await is_refused(b, "plain")
        async with running(world, "c") as new:
            assert await is_refused(new)
        await create(b, "t", attributes)
        assert not await is_refused(b)


async def test_the_name_is_free_once_the_topic_is_deleted_or_its_replica_group_removed(
    autojump_clock: MockClock,
) -> None:
    async with name_server() as world, running(world, "b") as b:
        async with running(world, "a") as a:
            await create(a, "t", COMPACTED)
            await create(a, "kept", COMPACTED)
            assert await is_refused(b)
            await a.request(Code.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
            assert not await is_refused(b)
        assert await is_refused(b, "kept")
        async with open_user(world, NAMESRV, host=NAMESRV.partition(":")[0]) as operator:
            assert (await operator.request(Code.FORGET_GROUP, {"brokerName": "a"})).code == ResponseCode.SUCCESS
        await trio.sleep(LONGEST_PAUSE_S + 0.5)
        assert not await is_refused(b, "kept")


async def test_a_topic_kind_survives_a_full_restart(autojump_clock: MockClock) -> None:
    world = World()
    serve = partial(serve_namesrv, NamesrvConfig(), world.at(NAMESRV.partition(":")[0]))
    async with trio.open_nursery() as nursery:
        await nursery.start(serve)
        async with running(world, "b"), running(world, "a") as a:
            await create(a, "t", COMPACTED)
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        await nursery.start(serve)
        async with running(world, "b") as b:
            assert await is_refused(b)
        nursery.cancel_scope.cancel()
