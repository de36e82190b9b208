"""A replica group that is down while the name server restarts."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from broker.config import Peer
from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from tests.broker.machines import Cluster, Node, node_ip, open_cluster
from tests.broker.support import SLOW_TIMERS
from tests.cli.site import OPERATOR, Processes, Site, run_commands_in

pytestmark = pytest.mark.trio
SERVER = f"{node_ip(0)}:9876"


@asynccontextmanager
async def name_server(world, wait=8):
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, NamesrvConfig(admin_allow_from=OPERATOR), world.at(node_ip(0))))
        await trio.sleep(wait)
        yield
        nursery.cancel_scope.cancel()


async def test_an_unrelated_broker_does_not_win_its_name_by_registering_first(monkeypatch, autojump_clock):
    world = Processes()
    run_commands_in(world, monkeypatch, autojump_clock)
    settings = {"namesrv": (SERVER,), "admin_allow": (OPERATOR,), **SLOW_TIMERS}
    async with open_cluster(world=world, **settings) as cluster:
        site = Site(world, cluster, autojump_clock, trio.CancelScope(), {"NAMESRV_ADDR": SERVER})
        alone = {"peers": (Peer("n3", node_ip(3), 40911),), "preferred_leader": "n3"}
        stray = Node(Cluster(world, cluster.nursery, 1, settings | alone), 3)
        await stray.start()
        await trio.sleep(15)
        await stray.stop()
        async with name_server(world):
            await site.succeed("send jobs one")
            await stray.start()
            await trio.sleep(8)
        for node in cluster.nodes:
            await node.kill()
        async with name_server(world, wait=2):
            for node in cluster.nodes:
                await node.start()
            await trio.sleep(50)
            assert "one" in await site.succeed("consume jobs --no-follow")
            assert f"the one at {stray.ip}:10911 is not a member" in " ".join((await site.run("doctor")).stdout.split())
        await stray.stop()


async def test_it_counts_as_down_until_it_is_deleted(monkeypatch, autojump_clock, tmp_path):
    world = Processes()
    run_commands_in(world, monkeypatch, autojump_clock)
    async with open_cluster(2, world=world, namesrv=(SERVER,), admin_allow=(OPERATOR,), **SLOW_TIMERS) as cluster:
        site = Site(world, cluster, autojump_clock, trio.CancelScope(), {"NAMESRV_ADDR": SERVER})
        async with name_server(world):
            await cluster.ready(1)
            await trio.sleep(5)
        for node in cluster.nodes:
            await node.kill()
        cluster.groups = 1
        for node in cluster.nodes:
            await node.start()
        async with name_server(world):
            assert "broker-b is down" in (await site.run("doctor")).stdout
            await site.succeed("send jobs one")
            for partial_result in ("topic delete jobs --yes", "topic purge jobs --yes", f"backup {tmp_path}/b -t jobs"):
                refused = await site.run(partial_result)
                assert refused.exit_code == 1
                assert "broker-b is down" in refused.stderr
            await site.succeed("broker delete broker-b --force --yes")
            await trio.sleep(5)
        async with name_server(world):
            assert "broker-b" not in (await site.run("doctor")).stdout
