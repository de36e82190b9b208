"""The ports that a broker opens in addition to its main port."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest
import trio

from broker.config import ConfigError, parse_settings
from broker.process import StartError, open_broker
from tests.broker.support import User, World, local_config, messages, open_local
from tests.support.ports import free_port
from trimq.remoting.client import open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.wire.codes import RequestCode, ResponseCode

pytestmark = pytest.mark.trio


async def test_the_gateway_serves_what_the_main_port_serves(autojump_clock: object) -> None:
    async with (
        open_local() as (replica, user, world),
        open_remoting_client(world.at("10.0.9.2"), through_gateways=True) as client,
    ):
        assert replica.listeners.web_socket_port == 10915
        browser = User(client, replica.address)
        assert (await browser.send("T", b"by WebSocket")).code == 0
        assert [message.body for message in messages(await user.pull("T", 0, 0))] == [b"by WebSocket"]
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:

                async def later() -> None:
                    await trio.sleep(3)
                    await user.send("T", b"by TCP")

                nursery.start_soon(later)
                held = await browser.pull("T", 0, 1, hold_ms=15_000)
        assert [message.body for message in messages(held)] == [b"by TCP"]
        assert [family.samples for family in replica.listeners.metrics()] == [[({}, 1)], [({}, 0)]]


async def test_a_websocket_client_is_never_treated_as_local(autojump_clock: object) -> None:
    async with (
        open_local() as (replica, _, world),
        open_remoting_client(world.at("10.0.0.1"), through_gateways=True) as page,
        open_remoting_client(world.at("10.0.0.1")) as tool,
    ):
        ext = {"topic": "T"}
        assert (await User(tool, replica.address).request(RequestCode.DELETE_TOPIC_IN_BROKER, ext)).code == 0
        refused = await User(page, replica.address).request(RequestCode.DELETE_TOPIC_IN_BROKER, ext)
        assert refused.code == ResponseCode.NO_PERMISSION


async def test_the_gateway_can_be_switched_off(autojump_clock: object) -> None:
    async with open_local(web_socket=False) as (replica, _, world):
        assert replica.listeners.web_socket_port == 0
        with pytest.raises(ConnectionRefusedError):
            await world.at("10.0.9.2").connect("10.0.0.1", 10915)


async def test_a_gateway_port_in_use_does_not_stop_the_start(autojump_clock: object) -> None:
    world = World()
    neighbour = local_config(listen_port=10915, broker_name="b", store_dir="b", web_socket=False)
    async with open_broker([neighbour], world.env()), open_local(world) as (replica, _, _world):
        assert replica.listeners.web_socket_port == 0


@pytest.mark.parametrize("text", ["mq.example", "http://a/b", "ftp://a", "http://a;x"])
async def test_origins_are_checked_at_the_start(text: str) -> None:
    with pytest.raises(ConfigError, match="webSocketAllowedOrigins"):
        parse_settings({"webSocketAllowedOrigins": text})


async def test_origins_are_read() -> None:
    loaded = parse_settings({"webSocketAllowedOrigins": "http://a:1, https://b/;null"})
    assert loaded.config.web_socket_origins == ("http://a:1", "https://b/", "null")


@pytest.mark.parametrize("bind", ["", "127.0.0.1"])
async def test_a_replica_behind_nat_needs_an_address_for_replication(bind: str) -> None:
    """192.0.2.1 stands for the public address, which this machine does not have. Nothing connects to it."""
    settings = {
        "enableDLegerCommitLog": "true",
        "dLegerPeers": f"n0-192.0.2.1:{free_port()}",
        "dLegerSelfId": "n0",
        "raftBindAddress": bind,
        "bindAddress": "127.0.0.1",
        "brokerIP1": "127.0.0.1",
        "listenPort": "0",
        "metricsPort": "-1",
        "mappedFileSizeCommitLog": "8MiB",
    }
    env = replace(World().env("127.0.0.1"), network=TrioNetwork())
    with nullcontext() if bind else pytest.raises(StartError, match=r"192\.0\.2\.1.*raftBindAddress"):
        async with open_broker([replace(parse_settings(settings).config, namesrv=())], env) as broker:
            await broker.wait_ready()
