"""Replica groups that name servers have forgotten or must forget, and what deleted consumer groups leave."""

import json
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
from trimq.wire.signature import Credentials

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


async def test_kept_offsets_are_listed_and_deleted(monkeypatch, autojump_clock):
    world = Processes()
    run_commands_in(world, monkeypatch, autojump_clock)
    async with (
        open_cluster(world=world, namesrv=(SERVER,), admin_allow=(OPERATOR,), **SLOW_TIMERS) as cluster,
        name_server(world),
    ):
        site = Site(world, cluster, autojump_clock, trio.CancelScope(), {"NAMESRV_ADDR": SERVER})
        await site.succeed("group create billing")
        await site.succeed("group delete billing --keep-offsets --yes")
        assert json.loads(await site.succeed("group list --deleted --json")) == [{"group": "billing"}]
        assert "has kept its offsets" in (await site.run("group delete billing")).output
        await site.succeed("group delete billing --yes")
        assert json.loads(await site.succeed("group list --deleted --json")) == []


KEY = Credentials("brokers", "a cluster key")


@asynccontextmanager
async def with_a_stray(monkeypatch, clock):
    """Yield a cluster with two name servers that trust only its key. A stray has registered first with the second."""
    world, servers = Processes(), (SERVER, f"{node_ip(1)}:9876")
    run_commands_in(world, monkeypatch, clock)
    settings = {"admin_allow": (OPERATOR,), "inner_account": KEY, **SLOW_TIMERS}
    async with trio.open_nursery() as nursery:
        for number in range(2):
            config = NamesrvConfig(inner_client_authentication_credentials=KEY)
            await nursery.start(partial(serve_namesrv, config, world.at(node_ip(number))))
        alone = {"peers": (Peer("n3", node_ip(3), 40911),), "preferred_leader": "n3", "namesrv": servers[1:]}
        stray = Node(Cluster(world, nursery, 1, settings | alone), 3)
        await stray.start()
        await trio.sleep(15)
        async with open_cluster(world=world, namesrv=servers[:1], **settings) as cluster:
            login = {"TRIMQ_USER": KEY.user, "TRIMQ_SECRET": KEY.secret}
            site = Site(world, cluster, clock, trio.CancelScope(), {"NAMESRV_ADDR": SERVER, **login})
            await trio.sleep(10)
            secret = json.loads(await site.succeed("account create root --admin --json"))["secret"]
            login = {"TRIMQ_USER": "root", "TRIMQ_SECRET": secret}
            site = Site(world, cluster, clock, trio.CancelScope(), {"NAMESRV_ADDR": SERVER, **login})
            await site.succeed("send jobs one")
            await site.succeed(f"broker set clusterNamesrvAddr {servers[1]}")
            await trio.sleep(5)
            await stray.stop()
            await trio.sleep(40)
            yield site, servers
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("first", [0, 1])
async def test_the_name_that_a_stopped_stray_holds_is_released_as_the_doctor_says(monkeypatch, autojump_clock, first):
    async with with_a_stray(monkeypatch, autojump_clock) as (site, servers):
        both = f"-n '{servers[first]};{servers[1 - first]}'"
        assert "trimq broker forget broker-a" in " ".join((await site.run(f"doctor {both}")).stdout.split())
        if first == 0:
            assert "is running" in (await site.run(f"broker delete broker-a --force --yes {both}")).stderr
        await site.succeed(f"broker forget broker-a --yes {both}")
        await trio.sleep(40)
        assert "broker-a" not in (await site.run(f"doctor {both}")).stdout
        assert "one" in await site.succeed(f"consume jobs --no-follow -n {servers[1]}")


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
            assert "no other broker is waiting" in (await site.run("broker forget broker-b --yes")).stderr
            await site.succeed("send jobs one")
            for partial_result in ("topic delete jobs --yes", "topic purge jobs --yes", f"backup {tmp_path}/b -t jobs"):
                refused = await site.run(partial_result)
                assert refused.exit_code == 1
                assert "broker-b is down" in refused.stderr
            await site.succeed("broker delete broker-b --force --yes")
            await trio.sleep(5)
        async with name_server(world):
            assert "broker-b" not in (await site.run("doctor")).stdout
