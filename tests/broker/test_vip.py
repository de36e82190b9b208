"""A broker listens on its port - 2, unless any other listener needs that port."""

import errno
import os
import socket
import sys
from dataclasses import replace

import pytest
import trio

from broker.config import Peer, Strategy, load_config
from broker.env import system_env
from broker.process import open_broker
from broker.vip import needed_ports
from tests.auth.helpers.access import ADMIN
from tests.broker.helpers.entry_points import ROOT, WITH_BROKER, arguments_of, broker_file, listening_ports, running
from tests.broker.machines import open_cluster
from tests.broker.support import World, local_config, messages, open_local, open_user
from tests.support.ports import free_port
from trimq.deploy.directory import ClusterDirectory
from trimq.deploy.files import write_cluster
from trimq.errors import Disconnected
from trimq.message.names import LOGICAL_GROUP
from trimq.remoting import spare_ports
from trimq.remoting.client import open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.testing.local_cluster import LocalCluster
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.group import CreateGroupHeader

VIP = "10.0.0.1:10909"


async def group_at(network, address):
    """Return the name of the replica group that answers at an address."""
    async with open_remoting_client(network) as client:
        response = await client.invoke(address, Command(code=RequestCode.GET_BROKER_CONFIG))
    return dict(line.split("=", 1) for line in bytes(response.body).decode().splitlines())["brokerName"]


def warned_ports(caplog):
    return [record.port for record in caplog.records if "without the VIP channel" in record.message]


# --- the port


@pytest.mark.trio
async def test_the_vip_port_serves_what_the_main_port_serves(autojump_clock):
    async with open_local() as (_, user, world), open_user(world, VIP) as vip:
        assert (await vip.send("T", b"x")).code == 0
        assert [message.body for message in messages(await user.pull("T", 0, 0))] == [b"x"]


@pytest.mark.trio
async def test_the_vip_port_has_the_same_accounts(autojump_clock):
    async with open_local(first_account=ADMIN, authentication=True) as (_, _user, world):
        await trio.sleep(1)
        async with open_user(world, VIP) as anonymous, open_user(world, VIP, account=ADMIN) as admin:
            assert (await anonymous.send("T", b"x")).code == ResponseCode.NO_PERMISSION
            assert (await admin.send("T", b"x")).code == 0


@pytest.mark.trio
async def test_the_vip_port_can_be_switched_off(autojump_clock, caplog):
    async with open_local(vip_channel=False) as (_, _user, world):
        with pytest.raises(ConnectionRefusedError):
            await world.at("10.0.9.2").connect("10.0.0.1", 10909)
    assert warned_ports(caplog) == []


@pytest.mark.trio
async def test_a_request_for_another_replica_group_is_not_served(autojump_clock):
    async with open_local() as (_, user, world), open_user(world, VIP) as vip:
        assert (await vip.send("T", b"own", broker_name="broker-a")).code == 0
        with pytest.raises(Disconnected):
            await vip.send("T", b"stray", broker_name="broker-b")
        queue = {"topic": "T", "queueId": "0"}
        with pytest.raises(Disconnected):
            await vip.request(RequestCode.GET_MAX_OFFSET, queue | {"bname": "broker-b"})
        assert (await vip.request(RequestCode.GET_MAX_OFFSET, queue | {"bname": LOGICAL_GROUP})).code == 0
        assert [message.body for message in messages(await user.pull("T", 0, 0))] == [b"own"]


@pytest.mark.trio
async def test_a_port_that_the_system_chooses_has_a_vip_port(caplog):
    class Crowded(TrioNetwork):
        refusals = 3

        async def serve(self, handler, host, port, *, task_status):
            if port and self.refusals:
                self.refusals -= 1
                raise OSError(errno.EADDRINUSE, "in use")
            await super().serve(handler, host, port, task_status=task_status)

    config = local_config(listen_port=0, broker_ip="127.0.0.1", bind_address="127.0.0.1", web_socket=False)
    async with open_broker([config], replace(World().env(), network=Crowded())) as broker:
        assert await group_at(TrioNetwork(), f"127.0.0.1:{broker.replicas[0].port - 2}") == "broker-a"
    assert warned_ports(caplog) == []


@pytest.mark.slow
@pytest.mark.parametrize("entry_point", WITH_BROKER)
def test_every_way_to_start_a_broker_opens_the_vip_port(entry_point, tmp_path):
    with running(arguments_of(entry_point, tmp_path)) as server:
        ports = listening_ports(server)
        # Only a VIP port and a client port are 2 apart, except by chance among those that the system chooses.
        assert sum(port + 2 in ports for port in ports) >= (3 if entry_point == "mq_cluster" else 1)
        assert "VIP" not in server.said


# --- layouts that we generate


def sample(name):
    return lambda _: [sorted((ROOT / "deploy" / "conf" / name).glob("*.conf"))]


def kubernetes(_):
    return [[path] for path in (ROOT / "deploy" / "kubernetes").glob("*.conf")]


def local_cluster(strategy):
    def write(folder):
        LocalCluster.create(folder, base_port=0, groups=5, nodes=5, strategy=strategy)
        return [sorted((folder / "conf").glob("n?-*.conf"))]

    return write


def init(groups, processes):
    def write(folder):
        hosts = write_cluster(folder, ["10.0.0.1", "10.0.0.2", "10.0.0.3"], groups, processes)
        ClusterDirectory(folder).add("10.0.0.4", hosts, [])
        return [sorted((folder / host).glob("broker*.conf")) for host in [*hosts, "10.0.0.4"]]

    return write


LAYOUTS = {
    **{path.name: sample(path.name) for path in (ROOT / "deploy" / "conf").iterdir() if path.is_dir()},
    "kubernetes and compose": kubernetes,
    "cluster": local_cluster("raft"),
    "cluster of masters and slaves": local_cluster("sync"),
    "init": init(1, 1),
    "init with groups": init(26, 4),
}
"""Each returns the brokers' files on every machine."""


@pytest.mark.parametrize("layout", sorted(LAYOUTS))
def test_every_generated_layout_leaves_the_vip_ports_free(layout, tmp_path):
    machines = LAYOUTS[layout](tmp_path)
    assert machines
    for files in machines:
        configs = [load_config(path).config for path in files]
        vip_ports = {config.listen_port - 2 for config in configs if config.vip_channel}
        assert len(vip_ports) == len(files) > 0
        assert vip_ports.isdisjoint(set().union(*map(needed_ports, configs)))


async def add_group(cluster, port=0):
    replica = cluster.nodes[0].replica()
    header = CreateGroupHeader(group="added", node="n0", peers=f"n0-{replica.config.own_peer.address}", port=port)
    async with open_user(cluster.world, replica.address) as user:
        return (await user.request(RequestCode.CREATE_GROUP, header.to_ext())).ext["addr"]


@pytest.mark.trio
@pytest.mark.parametrize(("metrics_port", "expected"), [(-1, 10931), (10929, 10951)])
async def test_an_added_group_gets_a_port_with_a_free_vip_port(autojump_clock, metrics_port, expected):
    async with open_cluster(nodes=1, admin_allow=("10.0.9.0/24",), metrics_port=metrics_port) as cluster:
        await cluster.ready()
        assert await add_group(cluster) == f"10.0.0.1:{expected}"
        assert await group_at(cluster.world.at("10.0.9.1"), f"10.0.0.1:{expected - 2}") == "added"


# --- layouts that give the port to something else

NEIGHBOURS = {
    "client port": {"listen_port": 10909},
    "WebSocket port": {"listen_port": 10905},
    "status page": {"listen_port": 10901, "metrics_port": 0},
    "metricsPort": {"listen_port": 20911, "metrics_port": 10909},
    "master's port": {"listen_port": 10908, "strategy": Strategy.SYNC},
    "haListenPort": {"listen_port": 20911, "strategy": Strategy.SYNC, "ha_listen_port": 10909},
    "peer port": {
        "listen_port": 20911,
        "strategy": Strategy.RAFT,
        "self_id": "n0",
        "peers": (Peer("n0", "10.0.0.1", 10909),),
    },
}
"""Replicas that need the VIP port of one at 10911."""


def neighbour(need):
    return local_config(broker_name="neighbour", store_dir="neighbour", **NEIGHBOURS[need])


async def is_listening(world, port):
    try:
        await (await world.at("10.0.9.1").connect("10.0.0.1", port)).aclose()
    except ConnectionRefusedError:
        return False
    return True


@pytest.mark.trio
@pytest.mark.parametrize("need", NEIGHBOURS)
@pytest.mark.parametrize("order", [1, -1])
async def test_another_replica_of_the_process_keeps_its_port(autojump_clock, caplog, need, order):
    world = World()
    async with open_broker([local_config(), neighbour(need)][::order], world.env()) as broker:
        await broker.wait_ready()
        assert await is_listening(world, 10909)
    assert warned_ports(caplog) == [10909]
    assert "cannot bind" not in caplog.text


@pytest.mark.trio
@pytest.mark.parametrize("need", NEIGHBOURS)
async def test_the_port_of_another_process_of_the_node_stays_closed_while_that_is_down(autojump_clock, caplog, need):
    world = World()
    async with open_broker([local_config()], replace(world.env(), node_ports=frozenset(needed_ports(neighbour(need))))):
        assert not await is_listening(world, 10909)
    assert warned_ports(caplog) == [10909]


@pytest.mark.trio
async def test_an_added_group_keeps_its_port_through_a_restart(autojump_clock, caplog):
    async with open_cluster(nodes=1, admin_allow=("10.0.9.0/24",)) as cluster:
        await cluster.ready()
        assert await add_group(cluster, port=10909) == VIP
        assert await group_at(cluster.world.at("10.0.9.1"), VIP) == "added"
        await cluster.nodes[0].stop()
        await cluster.nodes[0].start()
        assert await group_at(cluster.world.at("10.0.9.1"), VIP) == "added"
    assert warned_ports(caplog) == [10909, 10909]


@pytest.mark.trio
async def test_a_broker_starts_without_a_vip_port_that_another_program_has(caplog, monkeypatch):
    monkeypatch.setattr(spare_ports, "_ask_for", lambda port: pytest.fail("a VIP listener must not ask for its port"))
    port = free_port()
    config = local_config(listen_port=port, broker_ip="127.0.0.1", bind_address="127.0.0.1")
    with socket.create_server(("127.0.0.1", port - 2)):
        async with open_broker([config], replace(system_env(), open_fs=World().env().open_fs)):
            assert await group_at(TrioNetwork(), f"127.0.0.1:{port}") == "broker-a"
    assert warned_ports(caplog) == [port - 2]


@pytest.mark.trio
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs to act as another user")
async def test_another_user_cannot_ask_for_the_vip_port():
    port = free_port()
    config = local_config(listen_port=port, broker_ip="127.0.0.1", bind_address="127.0.0.1")
    ask = (
        "import os, socket; os.setuid(65534); holder = socket.socket(socket.AF_UNIX); "
        f"holder.connect('\\0{spare_ports.PREFIX}/{port - 2}/127.0.0.1'); holder.recv(1)"
    )
    async with open_broker([config], replace(system_env(), open_fs=World().env().open_fs)):
        await trio.run_process([sys.executable, "-c", ask])
        assert await group_at(TrioNetwork(), f"127.0.0.1:{port - 2}") == "broker-a"


@pytest.mark.slow
def test_the_processes_of_a_node_know_each_others_ports(tmp_path):
    port = free_port()
    upper = broker_file(tmp_path / "upper.conf", port, "nodeProcess=1\n")
    lower = broker_file(tmp_path / "lower.conf", port - 2, "nodeProcess=2\n")
    with running(["-m", "trimq.servers", "broker", "-c", upper, "-c", lower]) as node:
        assert "another listener of this node has the port" in node.said
        assert trio.run(group_at, TrioNetwork(), f"127.0.0.1:{port - 2}") == "lower"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract Unix sockets")
@pytest.mark.parametrize("need", ["client port", "status page", "peer port", "name server", "console"])
def test_a_server_that_is_started_separately_and_later_gets_its_port(need, tmp_path):
    port, other = free_port(), free_port()
    vip = port - 2
    broker = ["-m", "trimq.servers", "broker", "-c"]
    raft = f"enableDLegerCommitLog=true\ndLegerSelfId=n0\ndLegerPeers=n0-127.0.0.1:{vip}\n"
    (tmp_path / "namesrv.conf").write_text(f"bindAddress=127.0.0.1\nkvConfigPath={tmp_path / 'kv.json'}\n")
    later = {
        "client port": [*broker, broker_file(tmp_path / "b.conf", vip)],
        "status page": [*broker, broker_file(tmp_path / "c.conf", port - 10)],
        "peer port": [*broker, broker_file(tmp_path / "d.conf", other, raft)],
        "name server": ["-m", "trimq.servers", "namesrv", "-p", str(vip), "-c", str(tmp_path / "namesrv.conf")],
        "console": ["-m", "trimq", "standalone", "--memory", "--port=0", f"--console-port={vip}"],
    }[need]
    with running([*broker, broker_file(tmp_path / "a.conf", port)]) as first:
        assert trio.run(group_at, TrioNetwork(), f"127.0.0.1:{vip}") == "a"
        with running(later) as second:
            if need == "console":
                assert second.stdout.readline() == f"console: http://127.0.0.1:{vip}/\n"
            assert vip in listening_ports(second)
            assert vip not in listening_ports(first)
            assert trio.run(group_at, TrioNetwork(), f"127.0.0.1:{port}") == "a"
        first.terminate()
        assert "another listener needs the port" in first.stdout.read()
