"""A topic that several of a group's patterns match has a backlog under each of them."""

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with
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


@pytest.mark.parametrize("later", ["shop-*", "s*"])
def test_the_start_of_a_former_pattern_hides_no_message_from_lag(later):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("shop-old", queues=1)
        await mq.send("shop-old", "tea")
        for pattern, start in ("s*", Start.LAST), (later, Start.FIRST):
            await trio.sleep(2)
            async with mq.pop(pattern, group="g", start=start):
                pass
        assert (await mq.admin.lag("g")).messages == 1

    scenario()


async def count_of(mq, mode, topics, group="g"):
    count = 0
    async with getattr(mq, mode)(topics, group=group) as consumer:
        with trio.move_on_after(15):
            async for message in consumer:
                await message.ack()
                count += 1
    return count


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
@pytest.mark.parametrize("before", ["shop-old", "shop-*"])
@pytest.mark.parametrize("after", ["sh*", ["shop-old", "shop-new"]], ids=["pattern", "names"])
def test_a_group_that_changes_its_topics_gets_what_its_lag_has_counted(monkeypatch, mode, before, after):
    monkeypatch.setattr("broker.topics.queue.YOUNG_BYTES", 0)

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("shop-old", queues=1)
        await mq.send("shop-old", "before the group")
        await trio.sleep(2)
        assert await count_of(mq, mode, before) == 0
        await mq.admin.update_topic("shop-old", queues=2)
        await mq.admin.create_topic("shop-new", queues=2)
        async with cluster.connect() as other:
            for topic in 2 * ("shop-old", "shop-new"):
                await other.send(topic, "tea")
            await trio.sleep(2)
            owed = 4 if "*" in before else 2
            assert (await mq.admin.lag("g")).messages == owed
            await mq.admin.clone("g", "copy")
            assert await count_of(other, mode, after) == owed
            assert await count_of(other, mode, after, "copy") == owed

    scenario()


@pytest.mark.parametrize("topics", ["shop", "sh*"])
def test_a_reset_without_force_skips_nothing_in_a_queue_that_has_no_offset(topics):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("shop", queues=1)
        assert await count_of(mq, "pop", topics) == 0
        await mq.admin.update_topic("shop", queues=2)
        async with cluster.connect() as other:
            for _ in range(4):
                await other.send("shop", "tea")
            await other.admin.reset("g", "shop", to=Start.LAST, force=False)
            assert await count_of(other, "pop", topics) == 4

    scenario()


@in_cluster()
async def test_a_change_to_the_first_message_reaches_a_replica_group_that_was_down(cluster, mq):
    await mq.admin.create_topic("shop", queues=1, groups=["broker-b"])
    await mq.send("shop", "tea")
    for start, groups in (Start.LAST, ["broker-a"]), (Start.FIRST, ["broker-a", "broker-b"]):
        await trio.sleep(5)
        async with mq.pop("sh*", group="g", start=start):
            pass
        await trio.sleep(30)
        await restart_with(cluster.sim, *groups)
    await trio.sleep(30)
    assert (await mq.admin.lag("g")).messages == 1
