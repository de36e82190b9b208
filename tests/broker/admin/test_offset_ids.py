"""An offset id finds its message under any leader: it names one replica's address, but all share the log position."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from tests.broker.helpers.order_failover import connect
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.machines import open_cluster
from tests.broker.support import World

pytestmark = pytest.mark.trio


async def test_an_offset_id_is_good_after_its_leader_is_gone(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_cluster(2, world=world, namesrv=(NAMESRV,)) as cluster:
        for group in range(2):
            await cluster.ready(group)
        async with connect(world, "operator") as mq:
            await mq.admin.create_topic("T", queues=1)
            receipts = [await mq.send("T", b"%d" % number) for number in range(4)]
            assert {receipt.queue.group for receipt in receipts} == {"broker-a", "broker-b"}
            first = await cluster.ready(0)
            await first.kill()
            await cluster.ready(0)
            await cluster.ready(1)
            for number, receipt in enumerate(receipts):
                found = await mq.admin.message(receipt.offset_id)
                assert found is not None
                assert (found.body, found.queue) == (b"%d" % number, receipt.queue)
                again = await mq.admin.message(found.offset_id)
                assert again is not None
                assert again.id == found.id
            assert await mq.admin.message("no-such-id", "T") is None
