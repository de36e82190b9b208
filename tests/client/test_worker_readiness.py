"""Which outages make a worker unready, in simulated clusters."""

from pathlib import Path

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with
from tests.spec.deployment import Setup
from trimq.admin.placement import Placement
from trimq.cli.workers.readiness import problem_of
from trimq.cli.workers.report import Reporter


@in_cluster(groups=1)
async def test_a_worker_is_not_ready_while_it_cannot_read_what_its_pattern_matches(cluster, mq):
    await mq.admin.create_topic("orders-a", queues=1)
    for mode in "subscribe", "pop":
        reporter = Reporter(Path(), max_jobs=None, max_bytes=None)
        async with cluster.connect() as own, getattr(own, mode)("orders-*", group=mode) as orders:
            reporter.watch([orders])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reporter.probe, own, ["orders-*"])
                cluster.sim.isolate(cluster.sim.nodes[0])
                await trio.sleep(10)
                assert list(reporter.report.problems) == ["orders-a"]
                await cluster.sim.heal()
                await trio.sleep(30)
                assert reporter.report.problems == {}
                if mode == "pop":
                    await mq.admin.delete_topic("orders-a")
                    await trio.sleep(15)
                    assert reporter.report.problems == {}
                nursery.cancel_scope.cancel()


@in_cluster()
async def test_a_paused_or_deleted_topic_fails_readiness_only_in_an_outage(cluster, mq):
    async def is_ready():
        await trio.sleep(40)
        return not reporter.report.problems

    await mq.admin.create_topic("orders", queues=1, groups=["broker-b"])
    reporter = Reporter(Path(), max_jobs=None, max_bytes=None)
    async with cluster.connect() as own, own.pop("orders", group="g"), trio.open_nursery() as nursery:
        nursery.start_soon(reporter.probe, own, ["orders"])
        assert await is_ready()
        await restart_with(cluster.sim, "broker-a")
        await cluster.sim.restart_name_server()
        assert not await is_ready(), "the name server lacks the topic, but it is not deleted"
        await restart_with(cluster.sim, "broker-a", "broker-b")
        await trio.sleep(10)
        await mq.admin.update_topic("orders", perm=0)
        assert await is_ready()
        cluster.sim.isolate(cluster.sim.nodes[0])
        assert not await is_ready()
        await cluster.sim.heal()
        await trio.sleep(10)
        await mq.admin.delete_topic("orders")
        assert await is_ready()
        nursery.cancel_scope.cancel()


@in_cluster(Setup(nodes=3), groups=1)
async def test_a_name_server_that_knows_only_a_follower_makes_no_worker_ready(cluster, mq):
    reporters = {topic: Reporter(Path(), max_jobs=None, max_bytes=None) for topic in ("t", "t*")}
    async with cluster.connect() as own, own.pop("t", group="g"), trio.open_nursery() as nursery:
        for topic, reporter in reporters.items():
            nursery.start_soon(reporter.probe, own, [topic])
        for node in cluster.sim.nodes[:2]:
            await node.kill()
        await trio.sleep(10)
        await cluster.sim.restart_name_server()
        await trio.sleep(40)
        assert [list(each.report.problems) for each in reporters.values()] == [["t"], ["t*"]]
        nursery.cancel_scope.cancel()


@in_cluster(Setup(nodes=3))
async def test_the_leader_of_another_replica_group_makes_no_new_worker_ready(cluster, mq):
    await mq.admin.create_topic("orders", queues=1, groups=["broker-b"])
    cluster.sim.groups[:] = ["broker-a"]
    for node in cluster.sim.nodes[:2]:
        await node.kill()
        await node.start()
    await trio.sleep(10)
    await cluster.sim.restart_name_server()
    await trio.sleep(40)
    reporters = {topic: Reporter(Path(), max_jobs=None, max_bytes=None) for topic in ("orders", "orders*")}
    async with cluster.connect() as own, trio.open_nursery() as nursery:
        known = await own.instance.namesrv.cluster()
        assert (len(known.brokerAddrTable), known.leader_count) == (2, 1)
        for topic, reporter in reporters.items():
            nursery.start_soon(reporter.probe, own, [topic])
        await trio.sleep(10)
        assert [list(each.report.problems) for each in reporters.values()] == [["orders"], ["orders*"]]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("owners", [("broker-a", "broker-b"), ("broker-b", "broker-a")])
def test_any_owner_of_a_logical_topic_makes_a_worker_ready(owners, is_paused):
    @in_cluster()
    async def scenario(cluster, mq):
        await (await Placement.of(mq.admin.session, "orders")).change(dict(enumerate(owners)))
        if is_paused:
            await mq.admin.update_topic("orders", perm=2)
        async with cluster.connect() as own, own.pop("orders", group="g"):
            await trio.sleep(5)
            await restart_with(cluster.sim, "broker-a")
            await trio.sleep(40)
            assert bool(own.instance.routes.known("orders").read_queues) != is_paused
            assert await problem_of(own, "orders") == ""
            cluster.sim.isolate(cluster.sim.nodes[0])
            assert await problem_of(own, "orders")

    scenario()


@in_cluster()
async def test_a_removed_replica_group_is_no_outage_after_a_name_server_restarts(cluster, mq):
    await mq.admin.create_topic("orders", queues=1, groups=["broker-b"])
    async with cluster.connect() as own, own.pop("orders", group="g"):
        await trio.sleep(5)
        await restart_with(cluster.sim, "broker-a")
        await trio.sleep(40)
        assert await problem_of(own, "orders")
        await mq.admin.remove_replica_group("broker-b", force=True)
        await trio.sleep(10)
        assert await problem_of(own, "orders") == ""
        await cluster.sim.restart_name_server()
        await trio.sleep(40)
        assert await problem_of(own, "orders") == ""
