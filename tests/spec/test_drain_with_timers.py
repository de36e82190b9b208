"""A drain waits for the timers that will be delivered, and for no others."""

import json
from datetime import timedelta

import pytest

from tests.client.helpers.clusters import in_cluster
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command


@pytest.mark.parametrize("hours", [1, 48])
def test_recalled_timers_and_those_of_deleted_topics_are_not_leftovers(hours):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        async def leftovers():
            response = await mq.instance.call("broker-a", Command(code=RequestCode.LIST_LEFTOVERS))
            return json.loads(bytes(response.body))

        for topic in ("kept", "deleted"):
            await mq.admin.create_topic(topic, queues=1)
        receipts = [await mq.send(topic, "x", delay=timedelta(hours=hours)) for topic in ("kept", "deleted", "kept")]
        await mq.admin.delete_topic("deleted")
        async with mq.producer() as producer:
            for receipt in receipts[::2]:
                assert await leftovers() == [
                    "delayed messages, retries or undecided transactions are pending: see `trimq message delayed`"
                ]
                assert await producer.recall(receipt)
        assert await leftovers() == []

    scenario()
