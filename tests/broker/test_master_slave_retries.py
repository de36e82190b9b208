"""Retries by clients without sequence numbers at a master and its slaves."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from broker.config import Strategy
from tests.broker.machines import in_sync, open_master_slave, until
from tests.broker.support import User, open_user
from trimq.errors import TrimqError
from trimq.wire.codes import ResponseCode

pytestmark = pytest.mark.trio


async def send_unanswered(user: User, unique_id: str) -> None:
    with suppress(TrimqError):
        await user.send("T", b"x", props={"UNIQ_KEY": unique_id})
        pytest.fail("the send got a response")


async def test_a_send_that_waited_for_a_slave_when_the_master_died_is_stored_once(autojump_clock: MockClock) -> None:
    async with open_master_slave(Strategy.SYNC, slaves=1) as cluster:
        master, slave = cluster.nodes
        address = master.replica().address
        async with open_user(cluster.world, address) as user, trio.open_nursery() as nursery:
            assert (await user.send("T", b"first")).code == ResponseCode.SUCCESS
            cluster.world.disk("n1/broker-a").stall("sync", 1.0)
            nursery.start_soon(send_unanswered, user, "WAITING")
            await trio.sleep(0.1)
            await slave.kill()
            await until(lambda: len(in_sync(cluster)) == 1)
            for unique_id in ("NEXT", "LAST"):
                nursery.start_soon(send_unanswered, user, unique_id)
                await trio.sleep(0.1)
            await master.kill()
        await master.start()
        await slave.start()
        await until(lambda: len(in_sync(cluster)) == 2, 30)
        async with open_user(cluster.world, address) as user:
            retried = await user.send("T", b"x", props={"UNIQ_KEY": "WAITING"})
            assert (retried.code, retried.ext["queueOffset"]) == (ResponseCode.SUCCESS, "1")
