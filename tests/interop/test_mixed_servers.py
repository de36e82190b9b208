"""One cluster has trimq's brokers and one of Apache's, under either project's name server."""

import pytest
import trio

import trimq
from tests.interop.apache import Apache, free_port
from tests.interop.java_home import Unavailable, built
from trimq.testing.local_cluster import LocalCluster

pytestmark = [pytest.mark.interop, pytest.mark.timeout(300)]
FOREIGN, QUEUES = "broker-z", 2


async def send_and_receive(cluster):
    groups = {*cluster.groups, FOREIGN}
    async with trimq.connect(cluster.namesrv_address) as mq:
        while {each.name for each in (await mq.admin.cluster()).groups} != groups:  # noqa: ASYNC110 - other processes
            await trio.sleep(0.5)
        await mq.admin.create_topic("orders", queues=QUEUES)
        await mq.admin.update_topic("orders", queues=2 * QUEUES)
        brokers = (await mq.admin.topic_info("orders")).brokers
        assert {name: each.write_queues for name, each in brokers.items()} == dict.fromkeys(groups, 2 * QUEUES)

    async with trimq.connect(cluster.namesrv_address) as mq:
        keys = [f"key-{number}" for number in range(60)]
        first = {key: (await mq.send("orders", f"{key} 1", order_key=key)).queue for key in keys}
        again = {key: (await mq.send("orders", f"{key} 2", order_key=key)).queue for key in keys}
        assert first == again
        assert {queue.group for queue in first.values()} == groups
        missing = {f"{key} {number}" for key in keys for number in (1, 2)}
        async with mq.subscribe("orders", group="billing", start=trimq.Start.FIRST) as consumer:
            async for message in consumer:
                async with message:
                    missing.remove(message.text)
                if not missing:
                    break
        await mq.admin.delete_topic("orders")


@pytest.mark.parametrize("name_server", ["apache", "trimq"])
def test_a_topic_spans_both_kinds_of_broker(name_server, tmp_path):
    try:
        built()
    except Unavailable as reason:
        pytest.skip(str(reason))
    cluster = LocalCluster.create(tmp_path / "ours", base_port=0, groups=2, nodes=1)
    theirs = Apache("server5", tmp_path / "apache", cluster.layout.namesrv, {FOREIGN: free_port(set())})
    try:
        (theirs if name_server == "apache" else cluster).start("namesrv")
        cluster.start(*cluster.nodes)
        theirs.start(FOREIGN)
        theirs.wait_ready()
        trio.run(send_and_receive, cluster)
    finally:
        theirs.stop()
        cluster.stop()
