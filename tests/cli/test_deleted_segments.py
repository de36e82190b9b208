"""Someone frees disk space by deleting the oldest log file."""

import re
from contextlib import asynccontextmanager

import pytest
import trio

from broker.config import Strategy
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.helpers.tiering import BODIES
from tests.broker.machines import open_cluster, open_master_slave
from tests.broker.support import SLOW_TIMERS
from tests.cli.site import OPERATOR, Processes, Site, run_commands_in

pytestmark = pytest.mark.trio


async def fill(site: Site) -> None:
    async with site.connect() as mq:
        for body in BODIES[:12]:
            await mq.send("large", body)


async def delete_oldest(node) -> None:
    disk = node.disks["broker-a"]
    await disk.unlink(min(path for path in disk.paths() if path.startswith("commitlog/")))


@asynccontextmanager
async def after_deletion(monkeypatch, clock, *, on: int, **shape):
    run_commands_in(world := Processes(), monkeypatch, clock)
    settings = {"namesrv": (NAMESRV,), "admin_allow": (OPERATOR,), "segment_bytes": 1 << 20, **SLOW_TIMERS}
    async with name_server(world), open_cluster(world=world, **shape, **settings) as cluster:
        site = Site(world, cluster, clock, trio.CancelScope())
        await cluster.ready()
        await trio.sleep(5)
        await site.succeed("send jobs oldest")
        await fill(site)
        await site.succeed("send jobs newest")
        for number, node in enumerate(cluster.nodes):
            await node.stop()
            if number < on:
                await delete_oldest(node)
        for node in cluster.nodes:
            await node.start()
        await trio.sleep(60)
        yield site


async def doctor(site: Site) -> str:
    return " ".join((await site.run("doctor")).stdout.split())


async def accept(site: Site) -> None:
    await site.succeed(re.search(r"trimq (broker trust-log \S+ \S+ --accept-loss)", await doctor(site))[1])
    await trio.sleep(15)


async def stored(site: Site) -> set[str]:
    return set(re.findall("oldest|newest|more", await site.succeed("consume jobs --no-follow")))


@pytest.mark.parametrize("replicas", [1, 2])
async def test_a_replica_that_has_it_leads_until_the_others_are_replaced(monkeypatch, autojump_clock, replicas):
    async with after_deletion(monkeypatch, autojump_clock, on=replicas) as site:
        term = site.a.leader().replica().replicator.status().term
        await trio.sleep(120)
        assert site.a.leader().replica().replicator.status().term == term
        assert await stored(site) == {"oldest", "newest"}
        assert "were deleted" in (await site.run("broker transfer broker-a --to n0")).stderr
        for node in site.a.nodes[:replicas]:
            assert f"run trimq machine replace {node.name}" in await doctor(site)
            await node.stop()
            node.wipe()
            await node.start()
            await site.succeed(f"machine replace {node.name}")
        assert [node.replica().store.log.first_index for node in site.a.nodes] == [1, 1, 1]
        assert "were deleted" not in await doctor(site)


async def test_the_only_replica_that_has_it_catches_up_first(monkeypatch, autojump_clock):
    async with after_deletion(monkeypatch, autojump_clock, on=2) as site:
        await site.a.nodes[2].stop()
        await trio.sleep(10)
        await site.succeed("send jobs more")
        await site.a.nodes[2].start()
        await trio.sleep(30)
        assert await stored(site) == {"oldest", "newest", "more"}


@pytest.mark.parametrize("nodes", [1, 3])
async def test_if_no_replica_has_it_the_loss_is_reported_until_it_is_accepted(monkeypatch, autojump_clock, nodes):
    async with after_deletion(monkeypatch, autojump_clock, on=nodes, nodes=nodes) as site:
        await site.succeed("send jobs more")
        assert "pass --accept-loss" in (await site.run("broker trust-log broker-a n0")).output
        for _ in site.a.nodes:
            await accept(site)
        assert "were deleted" not in await doctor(site)
        assert await stored(site) == {"newest", "more"}


async def test_neither_retention_nor_maintenance_ends_the_report(monkeypatch, autojump_clock):
    async with after_deletion(monkeypatch, autojump_clock, on=1) as site:
        await site.succeed("machine maintenance n0")
        await site.a.nodes[0].replica().store.log.drop_first_segments(1)
        for command in "maintenance n0 --end", "replace n0":
            assert "were deleted" in (await site.run(f"machine {command}")).stderr
        assert "run trimq machine replace n0" in await doctor(site)


async def test_a_lagging_replica_keeps_the_only_copy_until_the_loss_is_accepted(monkeypatch, autojump_clock):
    async with after_deletion(monkeypatch, autojump_clock, on=0) as site:
        *others, lagging = site.a.nodes
        await lagging.stop()
        await fill(site)
        for node in others:
            await node.stop()
            for _ in range(3):
                await delete_oldest(node)
            await node.start()
            await trio.sleep(10)
        await lagging.start()
        await trio.sleep(60)
        assert lagging.replica().store.log.first_index == 1
        assert "n2 has more of them. If trimq broker transfer cannot make it the leader, stop" in await doctor(site)
        for _ in others:
            await accept(site)
        await trio.sleep(60)
        assert lagging.replica().store.log.last == site.a.leader().replica().store.log.last


async def test_a_slave_takes_over_and_the_master_copies_its_log(monkeypatch, autojump_clock):
    run_commands_in(world := Processes(), monkeypatch, autojump_clock)
    monkeypatch.setattr("tests.cli.site.NAMESRV", "10.0.1.1:9876")
    settings = {"admin_allow": (OPERATOR,), "segment_bytes": 1 << 20}
    async with open_master_slave(Strategy.SYNC, slaves=1, world=world, **settings) as cluster:
        site, master = Site(world, cluster, autojump_clock, trio.CancelScope()), cluster.nodes[0]
        await trio.sleep(2)
        await site.succeed("send jobs oldest")
        await fill(site)
        await master.stop()
        await delete_oldest(master)
        await master.start()
        await trio.sleep(15)
        assert "n1 has more of them. If trimq broker transfer" in await doctor(site)
        await site.succeed("broker transfer broker-a --to n1")
        await trio.sleep(15)
        assert "stop n0, move its store aside, and start it" in await doctor(site)
        await master.stop()
        master.wipe()
        await master.start()
        await trio.sleep(30)
        assert master.replica().store.log.last == cluster.nodes[1].replica().store.log.last
        assert await stored(site) == {"oldest"}


@pytest.mark.parametrize(("replicas", "fault"), [(1, "down"), (2, "down"), (1, "empty"), (2, "empty"), (1, "cut off")])
async def test_nothing_is_given_up_while_a_replica_is_weak(monkeypatch, autojump_clock, replicas, fault):
    async with after_deletion(monkeypatch, autojump_clock, on=replicas) as site:
        if fault == "cut off":
            site.world.network.partition("10.0.0.3", ["10.0.0.1", "10.0.0.2"])
        else:
            await site.a.nodes[2].stop()
        if fault == "empty":
            site.a.nodes[2].wipe()
            await site.a.nodes[2].start()
        await trio.sleep(20)
        found = await doctor(site)
        assert "first repair n2" in found
        assert "move its store" not in found
        assert ("--accept-loss" in found) == (replicas == 2)


async def test_the_loss_is_accepted_on_the_longest_log(monkeypatch, autojump_clock):
    async with after_deletion(monkeypatch, autojump_clock, on=3) as site:
        await fill(site)
        await (shortest := site.a.nodes[0]).stop()
        for _ in range(2):
            await delete_oldest(shortest)
        await shortest.start()
        await trio.sleep(60)
        for _ in range(2):
            await accept(site)
        assert await stored(site) == {"newest"}
        assert "run trimq machine replace n0" in await doctor(site)
