"""Offset queries and resets, with the headers that RocketMQ's clients and tools send."""

from collections import Counter

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq.admin.placement import Placement
from trimq.wire.codes import LanguageCode, RequestCode
from trimq.wire.command import Command

JAVA_4_9, JAVA_5_3 = 409, 479


async def backlog(mq, *, logical=False):
    """Leave group g with offset 1 of 3, and return the replicas' addresses, the leader's first."""
    if logical:
        await (await Placement.of(mq.admin.session, "orders")).change({0: "broker-a"})
    else:
        await mq.admin.create_topic("orders", queues=1)
    async with mq.pop("orders", group="g") as consumer:
        await mq.send("orders", "tea")
        await (await anext(aiter(consumer))).ack()
    for _ in range(2):
        await mq.send("orders", "tea")
    await trio.sleep(5)
    return mq.instance.routes.group("broker-a").all_addresses


@pytest.mark.parametrize("fault", ["isolate", "kill"])
@pytest.mark.parametrize("logical", [False, True])
def test_a_failover_gives_no_error_to_a_client_that_would_skip_its_backlog(fault, logical):
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        address = (await backlog(mq, logical=logical))[fault == "kill"]
        leader, results = cluster.sim.leader("broker-a"), {JAVA_4_9: Counter(), JAVA_5_3: Counter()}

        async def ask(version):
            ext = {"consumerGroup": "g", "topic": "orders", "queueId": "0"}
            query = Command(
                code=RequestCode.QUERY_CONSUMER_OFFSET, language=LanguageCode.JAVA, version=version, ext=ext
            )
            with trio.move_on_after(20):
                response = await mq.instance.remoting.invoke(address, query)
                results[version][response.ext.get("offset", "error")] += 1

        async with trio.open_nursery() as nursery:
            for turn in range(60):
                for version in results:
                    nursery.start_soon(ask, version)
                if turn == 30 and fault == "kill":
                    nursery.start_soon(leader.kill)
                elif turn == 30:
                    cluster.sim.isolate(leader, from_clients=False)
                await trio.sleep(0.0005)
        assert results[JAVA_5_3].keys() == {"1", "error"}
        assert results[JAVA_4_9].keys() == {"1"}
        assert logical or results[JAVA_4_9].total() == 60

    scenario()


@in_cluster(groups=1)
async def test_a_reset_of_mqadmin_5_moves_forward_only_with_force(cluster, mq):
    (address,) = await backlog(mq)
    for force, lag in ("false", 2), ("true", 0):
        ext = {"group": "g", "topic": "orders", "timestamp": "-1", "offset": "-1", "isForce": force}
        async with cluster.connect() as tool:
            reset = Command(code=RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, language=LanguageCode.JAVA, ext=ext)
            assert (await tool.instance.remoting.invoke(address, reset)).code == 0
        assert (await mq.admin.lag("g")).messages == lag
