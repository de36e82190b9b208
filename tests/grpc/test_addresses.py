"""The addresses that gRPC clients are sent to, and the calls served at their configured address. All in memory."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import pytest
import trio

from broker.config import Peer
from namesrv.config import ConfigError, parse, to_properties
from namesrv.server import serve_namesrv
from tests.broker.machines import PEER_PORT, node_ip, open_cluster
from tests.broker.support import SLOW_TIMERS, START_MS, LoopClock, World, open_user
from tests.grpc.clients import consumer_of
from tests.support.network import HostNet
from trimq.client.client import open_client
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.wire.body.heartbeat import ConsumerData, HeartbeatData
from trimq.wire.codes import RequestCode

pytestmark = pytest.mark.trio
NAMESRV = SimpleNamespace(address="10.0.0.9:9876")
NODES = [node_ip(number) for number in range(3)]


@asynccontextmanager
async def served(settings="", groups=1, **changes):
    world = World()
    async with trio.open_nursery() as nursery:
        await nursery.start(serve_namesrv, parse(settings)[0], world.at("10.0.0.9"))
        async with open_cluster(groups, world=world, namesrv=(NAMESRV.address,), **SLOW_TIMERS | changes) as cluster:
            await trio.sleep(20)  # wait for the preferred leaders and all registrations
            yield cluster
        nursery.cancel_scope.cancel()


def rules(reported, network):
    return ";".join(f"{node}:10911={reported.format(number)}:10911@{network}" for number, node in enumerate(NODES, 1))


async def hosts(cluster, server=NAMESRV, **about):
    async with consumer_of(cluster.world, server, "me@1") as client:
        client.about |= about
        [route] = await client.request("QueryRoute", pb.QueryRouteRequest(topic={"name": "t"}))
        return [each.host for each in route.message_queues[0].broker.endpoints.addresses]


@pytest.fixture
def names(monkeypatch):
    """Host names for the in-memory network. `known` resolves each connection, and `dialled` records (from, to)."""
    found = SimpleNamespace(known={}, dialled=set())
    connect = HostNet.connect

    async def by_name(self, host, port):
        found.dialled.add((self._ip, host))
        return await connect(self, found.known.get(host, host), port)

    monkeypatch.setattr(HostNet, "connect", by_name)
    return found


async def test_each_language_gets_as_many_replicas_as_it_can_use(autojump_clock):
    async with served() as cluster:
        assert await hosts(cluster) == NODES
        assert await hosts(cluster, x_mq_language="RUST") == NODES[:1]
        assert await hosts(cluster, x_mq_language="HTTP", x_mq_client_version="2.0.0") == NODES[:1]
        assert await hosts(cluster, x_mq_language="HTTP", x_mq_client_version="1.0.8") == ["ipv4:10.0.0.1", *NODES[1:]]


@pytest.mark.parametrize(
    ("declared", "reported"),
    [
        (rules("192.0.2.{}", "10.0.9.0/24"), ["192.0.2.1", "192.0.2.2", "192.0.2.3"]),
        (rules("192.0.2.{}", "10.0.0.0/24"), NODES),
        (rules("10.0.0.{}", "10.0.0.0/8") + ";" + rules("192.0.2.{}", "0.0.0.0/0"), NODES),
        (rules("mq{}.example", "10.0.9.1"), ["mq1.example"]),
    ],
    ids=["its network", "another one", "the smallest one counts", "names come alone"],
)
async def test_a_client_gets_the_addresses_of_its_network(autojump_clock, declared, reported):
    async with served(f"addressesByNetwork={declared}") as cluster:
        assert await hosts(cluster) == reported
        assert await hosts(cluster, cluster.nodes[1].replica()) == reported


async def test_rules_are_read_as_they_are_shown_and_bad_ones_refused():
    config, _ = parse("addressesByNetwork=[fd00::1]:10911=mq:1@::/0; a:1=b:2@10.0.0.0/8")
    assert len(config.addresses_by_network) == 2
    assert parse(to_properties(config))[0] == config
    for bad in ("a:1=b:2", "a=b@10.0.0.0/8", "a:1=b:70000@10.0.0.0/8", "a:1=b:2@office"):
        with pytest.raises(ConfigError, match="addressesByNetwork"):
            parse(f"addressesByNetwork={bad}")


async def test_trimq_client_keeps_the_addresses_of_its_network_when_the_leader_changes(autojump_clock, names):
    names.known = {f"mq{number}": node for number, node in enumerate(NODES, 1)}
    async with (
        served(f"addressesByNetwork={rules('mq{}', '10.0.9.0/24')}") as cluster,
        open_client(NAMESRV.address, cluster.world.at("10.0.9.1"), LoopClock(), Random(1), client_id="me") as mq,
    ):
        await mq.send("t", b"before")
        await cluster.nodes[0].kill()
        await mq.send("t", b"after")
        await cluster.nodes[0].start()
        for _ in range(20):  # it becomes the leader again, and responses name it
            await trio.sleep(1)
            await mq.send("t", b"later")
    assert {to for who, to in names.dialled if who == "10.0.9.1"} <= {"10.0.0.9", *names.known}


async def test_a_replica_comes_back_under_its_name_at_another_address(autojump_clock, names):
    names.known = {f"mq{number}": node for number, node in enumerate(NODES)}
    async with served(peers=tuple(Peer(f"n{number}", f"mq{number}", PEER_PORT) for number in range(3))) as cluster:
        leader, moving, other = cluster.nodes
        await moving.kill()
        names.known["mq1"] = moving.ip = "10.0.0.77"
        await moving.start()
        await other.kill()  # no majority without the one that moved
        await trio.sleep(20)
        async with open_user(cluster.world, "mq1:10911") as user:
            assert (await user.send("t", b"x")).code == 0
        assert leader.replica().state.topics.get(b"t") is not None


async def test_a_decision_reaches_its_group_through_any_server(autojump_clock):
    async with (
        served(groups=2) as cluster,
        consumer_of(cluster.world, cluster.nodes[0].replica(0), "me@1") as at_a,
        consumer_of(cluster.world, cluster.nodes[1].replica(1), "me@1") as at_b,
        consumer_of(cluster.world, NAMESRV, "me@1") as given,
    ):

        async def send(client, **declared):
            message = pb.Message(topic={"name": "t"}, body=b"x", system_properties=declared)
            [response] = await client.request("SendMessage", pb.SendMessageRequest(messages=[message]))
            return response.entries[0]

        await send(at_a, message_id="A", message_type=pb.TRANSACTION)
        half = await send(at_b, message_id="B", message_type=pb.TRANSACTION)
        timed = await send(at_b, message_id="C", delivery_timestamp={"seconds": START_MS // 1000 + 600})
        await trio.sleep(2)  # the new topic enters the route
        end = pb.EndTransactionRequest(topic={"name": "t"}, transaction_id=half.transaction_id, resolution=pb.COMMIT)
        recall = pb.RecallMessageRequest(topic={"name": "t"}, recall_handle=timed.recall_handle)
        [ended], [taken] = await at_a.request("EndTransaction", end), await given.request("RecallMessage", recall)
        assert (ended.status.code, taken.status.code) == (Code.OK, Code.OK)
        assert taken.message_id == "C"
        _, [got] = await at_b.receive()
        assert got.system_properties.message_id == "B"
        assert cluster.nodes[0].replica(0).state.transactions.open
        end.transaction_id = "0-0@nobody"
        [unknown] = await given.request("EndTransaction", end)
        assert unknown.status.message.startswith("the name server cannot reach nobody")
        [unregister] = await given.request("NotifyClientTermination", pb.NotifyClientTerminationRequest())
        assert unregister.status.code == Code.OK


async def test_the_leader_counts_a_member_that_is_connected_to_a_follower(autojump_clock):
    async with served() as cluster:
        leader, follower = (node.replica() for node in cluster.nodes[:2])
        async with (
            open_user(cluster.world, leader.address) as here,
            open_user(cluster.world, follower.address) as there,
        ):

            async def members():
                response = await here.request(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
                return json.loads(response.body)["consumerIdList"]

            for queue in range(4):
                await here.send("t", b"%d" % queue, queue=queue)
            beat = HeartbeatData(clientID="pulls", consumerDataSet=[ConsumerData(groupName="g")])
            for each in (here, there):
                await each.request(RequestCode.HEART_BEAT, body=beat.to_json())
            async with consumer_of(cluster.world, follower, "grpc") as consumer:
                _, found = await consumer.receive()
                assert sorted(each.body for each in found) == [b"0", b"1"]
                assert await members() == ["grpc", "pulls"]
            await trio.sleep(50)
            assert await members() == ["pulls"]
