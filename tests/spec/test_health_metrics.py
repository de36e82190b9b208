"""The metrics behind the alerts show what has happened."""

import pytest
import trio

from broker.admin.http_status import _of_followers
from tests.client.helpers.clusters import in_cluster
from tests.grpc.clients import Consumer
from tests.spec.deployment import Setup
from trimq.grpc import rocketmq_pb2 as pb

GROUP = "broker-a"


@pytest.mark.parametrize("fault", ["full", "hung"])
def test_a_follower_that_stores_nothing_is_not_a_spare_voter(fault):
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        def spare():
            families = _of_followers(leader.broker.replicas[0].replicator, 3)
            return next(each for each in families if each.name == "trimq_spare_voters").samples[0][1]

        await mq.admin.create_topic("pay", queues=1)
        await trio.sleep(20)
        leader = cluster.sim.leader(GROUP)
        assert spare() == 1
        disk = next(node for node in cluster.sim.nodes if node is not leader).disks[GROUP]
        if fault == "full":
            disk.capacity = disk._used()
        else:
            disk.stall("sync", 60)
        for _ in range(20):
            await mq.send("pay", cluster.sim.rng.randbytes(30_000))
        await trio.sleep(10)
        assert spare() == 0

    scenario()


@in_cluster(groups=1)
async def test_an_invalid_grpc_send_counts_as_refused(cluster, mq):
    (node,) = cluster.sim.nodes
    client = Consumer(await cluster.sim.clients().connect(node.ip, node.config(GROUP).listen_port), "c")
    properties = pb.SystemProperties(message_id="1", tag="a|b")
    message = pb.Message(topic=pb.Resource(name="pay"), body=b"x", system_properties=properties)
    (response,) = await client.request("SendMessage", pb.SendMessageRequest(messages=[message]))
    counters = node.broker.replicas[0].parts.counters
    assert (counters.put_refused, counters.last_refusal) == (1, response.status.message)
