"""A transaction whose logical queue moves before its commit."""

import pytest
import trio

from tests.spec.catalog import in_cluster
from trimq import Message, Outcome
from trimq.admin.placement import Placement
from trimq.errors import SendUnknown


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
