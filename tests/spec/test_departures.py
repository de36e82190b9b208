"""A member that a consumer list no longer had does not return with the next leader."""

import trio

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq.client.requests import BrokerApi

GROUP = "broker-a"


@in_cluster(Setup(nodes=3), groups=1)
async def test_a_leader_that_never_knew_a_departed_member_does_not_inherit_it(cluster, mq):
    await mq.admin.create_topic("pay", queues=2)
    api = BrokerApi(mq.instance)
    async with mq.subscribe("pay", group="g"):
        async with cluster.connect() as other, other.subscribe("pay", group="g"):
            await trio.sleep(3)
            async with mq.subscribe("pay", group="unrelated"):  # so that the next periodic write is a second away
                await trio.sleep(0.05)
        await trio.sleep(0.05)
        assert await api.members("g", GROUP) == [mq.instance.client_id]
        for node in cluster.sim.nodes:
            await node.kill()
        await cluster.sim.heal()
        await trio.sleep(5)
        assert await api.members("g", GROUP) == [mq.instance.client_id]
