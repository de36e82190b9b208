"""What a table says about a missing topic, a plain topic, and a value of the wrong type."""

import pytest

from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with
from trimq.errors import BadRequest, NoRoute


def test_a_table_asks_for_a_compacted_topic(caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        with pytest.raises(NoRoute, match="trimq topic create prices --compacted"):
            async with mq.table("prices"):
                pass
        await mq.admin.create_topic("prices", compacted=True)
        for topic in "prices", "t":
            async with mq.table(topic) as table:
                await table.put("tea", "3.50")
                with pytest.raises(BadRequest, match="bytes or a str, got float"):
                    await table.put("tea", 3.5)

    scenario()
    assert [each.topic for each in caplog.records if "not compacted" in each.getMessage()] == ["t"]


@in_cluster()
async def test_a_topic_whose_only_replica_group_is_down_is_not_reported_as_missing(cluster, mq):
    await mq.admin.create_topic("prices", compacted=True, groups=["broker-b"])
    await restart_with(cluster.sim, "broker-a")
    async with cluster.connect() as own, own.pull() as reader:
        with pytest.raises(NoRoute, match="broker-b is down"):
            async with own.table("prices"):
                pass
        with pytest.raises(NoRoute, match="broker-b is down"):
            await reader.queues("prices")
        with pytest.raises(NoRoute, match="does not exist"):
            await reader.queues("other")
