"""A topic that several of a group's patterns match has a backlog under each of them."""

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Start, Tag


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
def test_the_filter_of_a_former_pattern_hides_no_message_from_lag_or_a_drain(mode):
    @in_cluster()
    async def scenario(cluster, mq):
        for topics in {"s*": Tag("b")}, {"shop-*": Tag("a")}:
            async with getattr(mq, mode)(topics, group="g"):
                await trio.sleep(1)
        await mq.admin.create_topic("shop-new", queues=1)
        for _ in range(4):
            await mq.send("shop-new", "tea", tag="a")
        assert (await mq.admin.lag("g")).messages == 4
        drained = await mq.admin.drain_replica_group("broker-b", wait_s=60)
        assert any("shop-new" in line for line in drained.left)

        async with getattr(mq, mode)(topics, group="g") as consumer:
            with trio.move_on_after(20):
                async for message in consumer:
                    await message.ack()
        await mq.send("shop-new", "tea", tag="b")
        assert (await mq.admin.lag("g")).messages == 0

    scenario()


@in_cluster()
async def test_the_start_of_a_former_pattern_hides_no_message_from_lag(cluster, mq):
    await mq.admin.create_topic("shop-old", queues=1)
    await mq.send("shop-old", "tea")
    for pattern, start in ("s*", Start.LAST), ("shop-*", Start.FIRST):
        await trio.sleep(2)
        async with mq.pop(pattern, group="g", start=start):
            pass
    assert (await mq.admin.lag("g")).messages == 1
