"""Helpers that `test_topic_kinds.py` shares with other tests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from tests.auth.helpers.new_groups import group, process
from tests.broker.machines import NAMESRV
from tests.broker.support import User, World, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode

COMPACTED = "+cleanup.policy=COMPACTION"


@asynccontextmanager
async def running(world: World, name: str, **changes: object) -> AsyncIterator[User]:
    """Start a replica group on its own machine, and connect a client to it."""
    config = group(name, namesrv=(NAMESRV,), broker_ip=f"10.0.0.{'abc'.index(name) + 1}", **changes)
    async with (
        process(world, config) as broker,
        open_user(world, broker.replicas[0].address, account=config.inner_account) as user,
    ):
        await trio.sleep(0.1)
        yield user


async def create(user: User, topic: str, attributes: str = "") -> None:
    ext = {"topic": topic, "readQueueNums": "4", "writeQueueNums": "4", "perm": "6", "attributes": attributes}
    response = await user.request(Code.UPDATE_AND_CREATE_TOPIC, ext)
    assert response.code == ResponseCode.SUCCESS, response.remark


async def is_refused(user: User, topic: str = "t") -> bool:
    await trio.sleep(0.01)
    response = await user.send(topic, b"x", props={"KEYS": "k"})
    assert response.code == ResponseCode.SUCCESS or "in replica group a" in response.remark, response.remark
    return response.code == ResponseCode.TOPIC_NOT_EXIST
