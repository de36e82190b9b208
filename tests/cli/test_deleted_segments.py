"""Someone frees disk space by deleting the oldest log file."""

import random
import re
from contextlib import asynccontextmanager

import pytest
import trio

from broker.stopped_stores import open_stopped
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.helpers.tiering import BODIES
from tests.broker.machines import open_cluster
from tests.broker.support import SLOW_TIMERS
from tests.cli.site import OPERATOR, Processes, Site, run_commands_in

pytestmark = pytest.mark.trio


@asynccontextmanager
async def after_deletion(monkeypatch, clock, *, on: int, **shape):
    run_commands_in(world := Processes(), monkeypatch, clock)
    settings = {"namesrv": (NAMESRV,), "admin_allow": (OPERATOR,), "segment_bytes": 1 << 20, **SLOW_TIMERS}
    async with name_server(world), open_cluster(world=world, **shape, **settings) as cluster:
        site = Site(world, cluster, clock, trio.CancelScope())
        await cluster.ready()
        await trio.sleep(5)
        await site.succeed("send jobs oldest")
        async with site.connect() as mq:
            for body in BODIES[:12]:
                await mq.send("large", body)
        await site.succeed("send jobs newest")
        for number, node in enumerate(cluster.nodes):
            await node.stop()
            if number < on:
                disk = node.disks["broker-a"]
                await disk.unlink(min(path for path in disk.paths() if path.startswith("commitlog/")))
        for node in cluster.nodes:
            await node.start()
        await trio.sleep(60)
        yield site


@pytest.mark.parametrize("replicas", [1, 2])
async def test_a_peer_supplies_it(monkeypatch, autojump_clock, replicas):
    async with after_deletion(monkeypatch, autojump_clock, on=replicas) as site:
        assert [node.replica().store.log.first_index for node in site.a.nodes] == [1, 1, 1]
        if replicas == 2:  # neither can know that the third had all their entries
            assert "trust-log -g broker-a -r n0" in " ".join((await site.run("doctor")).stdout.split())
            await site.succeed("broker trust-log broker-a n0 --accept-loss")
            await trio.sleep(20)
        assert re.search("(?s)oldest.*newest|newest.*oldest", await site.succeed("consume jobs --no-follow"))


async def test_if_no_replica_has_it_a_recovery_accepts_the_loss(monkeypatch, autojump_clock):
    async with after_deletion(monkeypatch, autojump_clock, on=3) as site:
        assert "if no replica has them, run trimq broker recover" in " ".join((await site.run("doctor")).stdout.split())
        for node in site.a.nodes:
            await node.stop()
        async with open_stopped(site.a.config(0, 0), site.world.env("10.0.0.1", "1")) as survivor:
            assert "oldest log files were deleted" in survivor.condition
            await survivor.recover(random.Random(1))
        await site.a.nodes[0].start()
        await trio.sleep(20)
        assert "newest" in await site.succeed("consume jobs --no-follow")


async def test_a_broker_without_peers_continues(monkeypatch, autojump_clock, caplog):
    async with after_deletion(monkeypatch, autojump_clock, on=1, nodes=1) as site:
        await site.succeed("send jobs more")
        assert "newest" in await site.succeed("consume jobs --no-follow")
        assert "the oldest log files were deleted, and their messages are lost" in caplog.text
