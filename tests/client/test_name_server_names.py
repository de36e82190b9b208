"""Each address of a host name is a name server, for clients, commands and brokers."""

import random
from functools import partial

import trio

from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from tests.client.helpers.jobs import ADMIN, ONE
from trimq.admin.session import Session
from trimq.client.client import open_client
from trimq.sim import SimSettings, run_simulation, simulate
from trimq.sim.cluster import NAMESRV_IP, SimClock
from trimq.sim.net import HostNetwork

EMPTY_IP = "10.0.1.2"


def with_dns(monkeypatch, ips):
    """Give every simulated host a DNS in which `namesrv` has these addresses. A connection takes the first."""
    connect = HostNetwork.connect

    async def resolve(_, host):
        return list(ips)

    async def connect_by_name(network, host, port):
        return await connect(network, ips[0] if host == "namesrv" else host, port)

    monkeypatch.setattr(HostNetwork, "resolve", resolve, raising=False)
    monkeypatch.setattr(HostNetwork, "connect", connect_by_name)


async def start_another(sim):
    await sim.nursery.start(partial(serve_namesrv, NamesrvConfig(bind_address=EMPTY_IP), sim.net.boot(EMPTY_IP)))


def client(sim, number):
    return open_client("namesrv:9876", sim.clients(), SimClock(), random.Random(number), client_id=str(number))


@simulate(seeds=1, settings=ONE)
async def test_a_client_turns_to_the_address_that_knows_the_brokers(sim, monkeypatch):
    with_dns(monkeypatch, [EMPTY_IP, NAMESRV_IP])
    await start_another(sim)
    for number in range(4):
        async with client(sim, number) as mq:
            await mq.send("orders", "lamp")
            command = Session(mq.instance.remoting, "namesrv:9876")
            assert len(await command.cluster_at_each()) == 2
            assert set(mq.instance.remoting.names.values()) == {"namesrv"}, "the name for TLS"


@simulate(seeds=1, settings=ONE)
async def test_a_client_follows_name_servers_to_their_new_addresses(sim, monkeypatch):
    with_dns(monkeypatch, ips := [EMPTY_IP, "10.0.1.3"])
    await start_another(sim)
    sim.net.boot("10.0.1.3")
    async with client(sim, 1) as mq:
        assert not (await mq.instance.namesrv.cluster()).brokerAddrTable
        await trio.sleep(6)
        sim.net.kill(EMPTY_IP, dark=False)
        ips[:] = ["10.0.1.3", NAMESRV_IP]
        assert (await mq.instance.namesrv.cluster()).brokerAddrTable


def test_a_broker_registers_at_every_address(monkeypatch):
    with_dns(monkeypatch, [NAMESRV_IP, EMPTY_IP])

    async def scenario(sim):
        await start_another(sim)
        await trio.sleep(10)
        async with client(sim, 1) as mq:
            tables = await mq.admin.session.cluster_at_each()
        assert [list(table.brokerAddrTable) for table in tables.values()] == [["broker-a"]] * 2

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1, broker={**ADMIN, "namesrv": ("namesrv:9876",)}))
