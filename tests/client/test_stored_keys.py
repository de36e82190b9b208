"""The keys of messages that are stored again, and the queues that those keys select."""

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from trimq import DeadLetter, Message, Start
from trimq.errors import BadRequest
from trimq.message.keys import pick_by_key

KINDS = {
    "KEYS": ({"compacted": True}, {"keys": ["k", "ü"]}, "k ü"),
    "__SHARDINGKEY": ({}, {"order_key": "k"}, "k"),
    "__LITE_TOPIC": ({"lite": True}, {"lite_topic": "k"}, "k"),
}


@pytest.mark.parametrize("name", KINDS)
def test_an_import_follows_the_sends_of_its_key(name):
    kind, fields, key = KINDS[name]

    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("c", queues=2, **kind)
        first = await mq.send("c", "0", **fields)
        async with mq.producer() as producer:
            receipts = await producer.send_stored((Message.of("c", "x"), f"{name}\x01{key}", None) for _ in range(70))
        assert [(each.queue, each.offset) for each in receipts] == [(first.queue, 1 + n) for n in range(70)]

    scenario()


@in_cluster()
async def test_an_import_with_a_stale_route_is_placed_again_by_its_key(cluster, mq):
    async with cluster.connect() as other, other.producer() as producer:
        await producer.send(Message.of("t", "old"))
        await mq.admin.delete_topic("t")
        await mq.admin.create_topic("t", queues=2, groups=["broker-b"])
        keys = "014589"  # all were in broker-a
        receipts = await producer.send_stored((Message.of("t", key), f"__SHARDINGKEY\x01{key}", None) for key in keys)
    assert [each.queue for each in receipts] == [(await mq.send("t", key, order_key=key)).queue for key in keys]


@in_cluster()
async def test_a_redrive_to_a_compacted_topic_keeps_the_last_value(cluster, mq):
    async def decline(message):
        raise DeadLetter("declined")

    await mq.admin.create_topic("c", queues=2, compacted=True)
    async with mq.subscribe("c", group="g", start=Start.FIRST) as consumer, trio.open_nursery() as nursery:
        nursery.start_soon(consumer.run, decline)
        for value in range(10):
            last = await mq.send("c", str(value), keys=["k"])
            await trio.sleep(0.5)
        nursery.cancel_scope.cancel()
    assert (await cluster.command("dlq", "redrive", "g", "--all", "--to", "topic")).ok
    async with mq.pull() as reader, mq.table("c") as table:
        assert (await reader.bounds(last.queue), table["k"]) == ((0, 20), b"9")


@in_cluster()
async def test_a_str_is_one_key_in_an_edited_dead_letter(cluster, mq):
    await mq.send("t", "x")
    async with mq.subscribe("t", group="g", start=Start.FIRST) as consumer:
        async with await anext(consumer):
            raise DeadLetter("declined")
        await trio.sleep(2)
        async with mq.admin.dead_letters("g") as letters:
            results = [each async for each in letters.redrive(edit=lambda letter: letter.edited(keys="tea"))]
        assert ([each.error for each in results], (await anext(consumer)).keys) == ([None], ("tea",))


def test_a_str_key_keeps_its_queue_in_a_compacted_topic_with_one_warning(caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("str_keys", queues=3, compacted=True)
        await mq.send("t", "x", keys="tea", idempotency_key="1")
        for key in "tea", "milk", "coffee":
            released = await mq.send("str_keys", "x", keys=list(key))
            assert (await mq.send("str_keys", "x", keys=key)).queue == released.queue
            async with mq.producer() as producer:
                (copy,) = await producer.send_stored([(Message.of("str_keys", "x", keys=key), f"KEYS\x01{key}", None)])
            assert copy.queue == released.queue

    scenario()
    assert [each.topic for each in caplog.records if "selects another queue" in each.getMessage()] == ["str_keys"]


@in_cluster()
async def test_a_stored_key_keeps_its_extra_spaces(cluster, mq):
    await mq.admin.create_topic("c", queues=3, compacted=True)
    async with mq.producer() as producer, mq.table("c") as table:
        for key in "tea ", "a  b":
            with pytest.raises(BadRequest, match="space"):
                await table.put(key, "new")
            (receipt,) = await producer.send_stored([(Message.of("c", "old"), f"KEYS\x01{key}", None)])
            assert receipt.queue == pick_by_key(await producer.queues("c"), key)
            await table.sync()
            await table.put(key, "new")
            assert table.copy() == {key: b"new"}
            await table.delete(key)
            assert not table
            await table.delete(key)


@in_cluster(groups=1)
async def test_a_redrive_to_a_priority_topic_keeps_the_priorities(cluster, mq):
    await mq.admin.create_topic("p", queues=4, priority=True)
    async with mq.pop("p", group="g", start=Start.FIRST) as consumer:
        for priority in 0, 9, 1, 0, 3, 0:
            await mq.send("p", "x", priority=priority)
            async with await anext(consumer):
                raise DeadLetter("declined")
    await trio.sleep(2)
    assert (await cluster.command("dlq", "redrive", "g", "--all", "--to", "topic")).ok
    async with mq.pull() as reader:
        assert [(await reader.bounds(queue))[1] for queue in await reader.queues("p")] == [6, 2, 0, 4]
