"""A transaction whose logical queue moves, or whose topic is deleted, before its commit."""

import pytest
import trio

from tests.spec.catalog import in_cluster
from trimq import Message, Outcome
from trimq.admin.placement import Placement
from trimq.errors import NotStored, SendUnknown


@in_cluster
async def test_a_commit_is_kept_while_the_new_owner_is_down(cluster, mq, a, b):
    async def check(message):
        return Outcome.UNKNOWN

    await (await Placement.of(mq.admin.session, "orders")).change({0: "broker-a"})
    async with mq.producer(group="shop", check=check) as producer:
        async with producer.transaction(Message(topic="orders", body=b"1")) as transaction:
            await (await Placement.of(mq.admin.session, "orders")).change({0: "broker-b"})
            await mq.instance.routes.refresh("orders")
            await b.kill()
            with pytest.raises(SendUnknown):  # it is confirmed only in its queue
                await transaction.commit()
        await b.boot()
    await trio.sleep(40)
    async with mq.pull() as reader:
        assert [message.body async for message in reader.iterate("orders")] == [b"1"]


@in_cluster
async def test_a_commit_after_the_deletion_of_its_topic_is_not_stored(cluster, mq, a, b):
    async def check(message):
        return Outcome.UNKNOWN

    await (await Placement.of(mq.admin.session, "logical")).change({0: "broker-a"})
    await mq.admin.create_topic("plain")
    await mq.admin.create_topic("recreated")
    async with mq.producer(group="shop", check=check) as producer:
        for topic in "logical", "plain", "recreated":
            transaction = producer.transaction(Message(topic=topic, body=b"1"))
            await transaction.begin()
            await mq.admin.delete_topic(topic)
            if topic == "recreated":
                await mq.admin.create_topic(topic)
            with pytest.raises(NotStored, match="does not exist anymore"):
                await transaction.commit()
            with pytest.raises(NotStored, match="already rolled back"):
                await transaction.commit()
    async with mq.pull() as reader:
        assert [message async for message in reader.iterate("recreated")] == []
