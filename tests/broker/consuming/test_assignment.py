"""Queue assignment by the broker."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.consuming.members.assignment import _Queue, allocate_for_pop
from tests.broker.helpers.assignment import assigned
from tests.broker.helpers.pop import create
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.support import User, World, open_local
from trimq.message.allocation import Averagely
from trimq.wire.body.pop import (
    RequestModeTable,
    SetRequestModeRequest,
)
from trimq.wire.codes import RequestCode


async def set_mode(user: User, **fields: object) -> int:
    body = SetRequestModeRequest(**{"topic": "T", "consumerGroup": "g", "mode": "POP", **fields})  # type: ignore[arg-type]
    return (await user.request(RequestCode.SET_MESSAGE_REQUEST_MODE, body=body.to_json())).code


@pytest.mark.trio
async def test_queues_are_assigned_by_strategy_and_by_mode(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _):
        await create(user, "T", 4)
        assert await assigned(user, "c1") is None, "nobody is a member yet"
        await user.heartbeat("c1", "g", {"T": "*"})
        assert await assigned(user, "c1") == [(0, "PULL"), (1, "PULL"), (2, "PULL"), (3, "PULL")]
        assert await assigned(user, "stranger") == []
        assert await assigned(user, "c1", strategyName="NONSENSE") is None
        assert await assigned(user, "c1", topic="nowhere") is None
        assert await assigned(user, "stranger", messageModel="BROADCASTING") is not None
        assert await set_mode(user) == 0
        assert await assigned(user, "c1") == [(-1, "POP")]
        assert await assigned(user, "c1", topic="%RETRY%g") == [(0, "PULL")]
        assert replica.state.pop.mode("T", "g") == ("POP", 0)
        response = await user.request(RequestCode.GET_ALL_MESSAGE_REQUEST_MODE)
        table = RequestModeTable.from_json(response.body).messageRequestModeMap
        assert table["T"]["g"].mode == "POP"


@pytest.mark.trio
async def test_modes_that_cannot_be_set(autojump_clock: MockClock) -> None:
    async with open_local(auto_create_group=False) as (_, user, _world):
        await create(user, "T", 4)
        assert await set_mode(user) == 26, "here a group is made by an operator only"
    async with open_local() as (_, user, _world):
        await create(user, "T", 4)
        await user.heartbeat("c1", "g", {"T": "*"})
        assert await set_mode(user, topic="%RETRY%g") == 16
        assert await set_mode(user, topic="nowhere") == 17
        assert await set_mode(user, mode="NONSENSE") == 29
        await trio.lowlevel.checkpoint()
        assert await assigned(user, "c1") is None, "there is no name server to ask"


def test_pop_shares_as_rocketmq_does() -> None:
    queues = [_Queue("T", "b", number) for number in range(4)]
    members = ["a", "b", "c", "d"]

    def ids(me: str, share: int, of: list[str] = members) -> list[int]:
        return [queue.id for queue in allocate_for_pop(Averagely(), queues, of, me, share)]

    assert ids("a", 0) == ids("a", 3) == [-1, -1, -1, -1]
    assert ids("a", 1) == [0, 1]
    assert ids("d", 1) == [3, 0]
    many = [f"m{number}" for number in range(6)]
    assert [ids(each, 2, many) for each in many] == [[0], [1], [2], [3], [0], [1]]
    assert ids("stranger", 1) == []
