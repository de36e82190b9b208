"""Admin commands against a real name server and a scripted broker."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from namesrv.config import NamesrvConfig
from tests.namesrv.support import namesrv_running, register_command
from tests.support.ports import free_port
from trimq.admin.api import open_admin
from trimq.admin.session import open_session
from trimq.cli.admin import broker, consumer, group, topic
from trimq.errors import BadName, NoRoute
from trimq.remoting.client import open_remoting_client
from trimq.remoting.server import Connection, serve_remoting
from trimq.remoting.system import AnyioNetwork, TrioNetwork
from trimq.remoting.websocket import PORT_OFFSET
from trimq.wire.body.consumer_group import SubscriptionGroupConfig, SubscriptionGroupTable
from trimq.wire.body.group import GroupStatus, ReplicaStatus
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.stats import ConnectionRow, ConsumerConnection, ConsumeStats, OffsetWrapper
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command, decode, response_to

Responses = dict[int, Callable[[Command], tuple[int, bytes]]]
Read = Callable[[], Any]


class Scripted:
    """A broker that responds from a table and records the topics that it is asked to create."""

    def __init__(self, responses: Responses) -> None:
        self.responses = responses
        self.created: list[dict[str, str]] = []

    def on_frames(self, conn: Connection, frames: Sequence[bytes]) -> None:
        for frame in frames:
            command = decode(frame)
            if command.code == RequestCode.UPDATE_AND_CREATE_TOPIC:
                self.created.append(dict(command.ext))
            response = self.responses.get(command.code)
            code, body = response(command) if response else (ResponseCode.REQUEST_CODE_NOT_SUPPORTED, b"")
            conn.send(response_to(command, code, remark="" if code == 0 else f"code {code}", body=body))

    def on_closed(self, conn: Connection) -> None:
        pass


@asynccontextmanager
async def cluster_of(**brokers: Responses) -> AsyncIterator[tuple[str, dict[str, Scripted]]]:
    """A name server with one leader per broker name; yields its address and the brokers."""
    scripted = {name: Scripted(responses) for name, responses in brokers.items()}
    async with (
        namesrv_running() as namesrv,
        open_remoting_client(AnyioNetwork()) as client,
        trio.open_nursery() as nursery,
    ):
        for name, service in scripted.items():
            port: int = await nursery.start(serve_remoting, TrioNetwork(), "127.0.0.1", 0, service)
            service.addr = f"127.0.0.1:{port}"  # type: ignore[attr-defined]
            topics = ("T", "%RETRY%g", "TBW102")
            response = await client.invoke(namesrv, register_command(f"127.0.0.1:{port}", name=name, topics=topics))
            assert response.code == 0
        yield namesrv, scripted
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def replica_of(responses: Responses) -> AsyncIterator[str]:
    """Start a replica that is not registered with any name server, and yield its address."""
    async with trio.open_nursery() as nursery:
        port: int = await nursery.start(serve_remoting, TrioNetwork(), "127.0.0.1", 0, Scripted(responses))
        yield f"127.0.0.1:{port}"
        nursery.cancel_scope.cancel()


@pytest.fixture
def read(capsys: pytest.CaptureFixture[str]) -> Read:
    """Returns the last command's output, parsed as JSON."""
    return lambda: json.loads(capsys.readouterr().out)


async def call(command: Any, namesrv: str, *arguments: object, **options: object) -> None:
    """Run the body of a command in this test's loop."""
    async with open_admin(namesrv) as admin:
        await command.callback.__wrapped__(admin, *arguments, **options)


def ok(body: bytes = b"") -> Callable[[Command], tuple[int, bytes]]:
    return lambda command: (0, body)


@pytest.mark.trio
async def test_cluster_list_shows_roles_and_marks_of_trimq_brokers_and_ids_of_others(
    read: Read, capsys: pytest.CaptureFixture[str]
) -> None:
    status: Responses = {}
    follower: Responses = {}
    async with cluster_of(a=status, foreign={}) as (namesrv, brokers), replica_of(follower) as second:
        leader = brokers["a"].addr  # type: ignore[attr-defined]
        own = ReplicaStatus(addr=leader, commit=9, dispatched=8, last=10, ready=True, role="leader", term=3)
        silent = {"n1": ReplicaStatus(addr=second), "n2": ReplicaStatus(addr="127.0.0.1:1")}
        reported = GroupStatus(group="a", leader="n0", answeredBy="n0", replicas={"n0": own, **silent})
        status[RequestCode.GROUP_STATUS] = ok(reported.to_json())
        copy = ReplicaStatus(addr=second, commit=8, dispatched=8, last=9, role="follower", term=3)
        reported = GroupStatus(group="a", leader="n0", answeredBy="n1", replicas={"n0": ReplicaStatus(), "n1": copy})
        follower[RequestCode.GROUP_STATUS] = ok(reported.to_json())
        with pytest.raises(SystemExit, match="1"):
            await call(broker.cluster_list, namesrv, None, True)
        rows = read()
        assert [(row["broker"], row["id"], row["node"], row["role"], row["last"]) for row in rows] == [
            ("a", 0, "n0", "leader", 10),
            ("a", None, "n1", "follower", 9),
            ("a", None, "n2", "unknown", None),
            ("foreign", 0, None, None, None),
        ]
        with pytest.raises(SystemExit, match="1"):
            await call(broker.cluster_list, namesrv, None, False)
        table = capsys.readouterr().out
        assert "leader" in table
        assert "master" in table


@pytest.mark.trio
async def test_topic_list_and_route(read: Read) -> None:
    async with cluster_of(a={}, b={}) as (namesrv, _):
        await call(topic.topic_list, namesrv, None, True)
        assert read() == [
            {"topic": "%RETRY%g", "kind": "retry", "read_queues": 8, "write_queues": 8, "brokers": ["a", "b"]},
            {"topic": "T", "kind": "", "read_queues": 8, "write_queues": 8, "brokers": ["a", "b"]},
            {"topic": "TBW102", "kind": "system", "read_queues": 8, "write_queues": 8, "brokers": ["a", "b"]},
        ]
        with pytest.raises(NoRoute, match="available: C"):
            await call(topic.topic_list, namesrv, "other", True)
        with pytest.raises(NoRoute, match="available: C"):
            await call(broker.cluster_list, namesrv, "other", True)
        with pytest.raises(NoRoute, match="registered groups: a, b"):
            await call(group.list_groups, namesrv, "other", True)
        await call(topic.topic_route, namesrv, "T", True)
        assert [queues["brokerName"] for queues in read()["queueDatas"]] == ["a", "b"]
        with pytest.raises(NoRoute, match=r"Nope does not exist.*trimq topic list"):
            await call(topic.topic_route, namesrv, "Nope", True)


@pytest.mark.trio
async def test_update_topic_reaches_every_leader_and_reports_each(read: Read) -> None:
    async def update(namesrv: str, name: str, cluster: str | None, only: str | None, as_json: bool) -> None:
        await call(topic.update_topic, namesrv, name, cluster, only, "6", False, False, as_json, read_queues=4)

    failing: Responses = {RequestCode.UPDATE_AND_CREATE_TOPIC: lambda command: (14, b"")}
    async with cluster_of(a={17: ok()}, b={17: ok()}) as (namesrv, brokers):
        await update(namesrv, "New", None, None, True)
        assert [(row["broker"], row["ok"]) for row in read()] == [("a", True), ("b", True)]
        assert [broker.created[0]["readQueueNums"] for broker in brokers.values()] == ["4", "4"]
        await update(namesrv, "New", "C", "b", True)
        assert [row["broker"] for row in read()] == ["b"]
        with pytest.raises(NoRoute, match="available: a, b"):
            await update(namesrv, "New", None, "c", True)
        with pytest.raises(NoRoute, match="available: C"):
            await update(namesrv, "New", "D", None, True)
        with pytest.raises(BadName):
            await update(namesrv, "a b", None, None, True)
    async with cluster_of(a={17: ok()}, b=failing) as (namesrv, _):
        with pytest.raises(SystemExit):
            await update(namesrv, "New", None, None, True)
        rows = read()
        assert [row["ok"] for row in rows] == [True, False]
        assert "code 14" in rows[1]["error"]


def group_responses(broker: str) -> Responses:
    groups = SubscriptionGroupTable(subscriptionGroupTable={"g": SubscriptionGroupConfig(groupName="g")})
    stats = ConsumeStats(
        offsetTable={
            MQ(brokerName=broker, queueId=0, topic="T"): OffsetWrapper(
                brokerOffset=10, consumerOffset=7, lastTimestamp=1
            ),
            MQ(brokerName=broker, queueId=1, topic="T"): OffsetWrapper(brokerOffset=5, consumerOffset=5),
        }
    )
    consumers = ConsumerConnection(connectionSet=[ConnectionRow(clientId="c1", clientAddr="1:1")])

    def consume_stats(command: Command) -> tuple[int, bytes]:
        return (0, stats.to_json()) if command.ext["consumerGroup"] == "g" else (0, ConsumeStats().to_json())

    return {
        RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: ok(groups.to_json()),
        RequestCode.GET_CONSUME_STATS: consume_stats,
        RequestCode.GET_CONSUMER_CONNECTION_LIST: ok(consumers.to_json()),
    }


@pytest.mark.trio
async def test_consumer_progress_and_group_list(read: Read) -> None:
    async with cluster_of(a=group_responses("a"), b=group_responses("b")) as (namesrv, _):
        await call(consumer.consumer_progress, namesrv, "g", None, True)
        progress = read()
        assert progress["behind"] == 6
        assert [(q["broker"], q["queue"], q["behind"]) for q in progress["queues"]] == [
            ("a", 0, 3),
            ("a", 1, 0),
            ("b", 0, 3),
            ("b", 1, 0),
        ]
        await call(consumer.consumer_progress, namesrv, None, None, True)
        summary = {"group": "g", "consumers": 1, "model": "CLUSTERING", "topics": 1, "behind": 6, "brokers": ["a", "b"]}
        summary["warnings"] = []
        assert read() == [summary]
        await call(consumer.list_groups, namesrv, True)
        assert read() == [summary]
        with pytest.raises(NoRoute, match="consumer group stranger does not exist"):
            await call(consumer.consumer_progress, namesrv, "stranger", None, True)


@pytest.mark.trio
async def test_the_second_name_server_is_used_when_the_first_is_down() -> None:
    async with cluster_of(a={}) as (namesrv, _), open_session(f"127.0.0.1:1;{namesrv}") as session:
        assert list((await session.cluster()).brokerAddrTable) == ["a"]


@pytest.mark.trio
async def test_a_cluster_without_a_leader_is_reported() -> None:
    async with namesrv_running() as namesrv, open_session(namesrv) as session:
        with pytest.raises(NoRoute, match="no replica group has a leader"):
            await session.leaders()


@pytest.mark.trio
async def test_a_session_goes_by_websocket_when_its_name_server_is_given_so() -> None:
    port = free_port()
    config = NamesrvConfig(listen_port=port, bind_address="127.0.0.1")
    async with namesrv_running(config), open_session(f"ws://127.0.0.1:{port + PORT_OFFSET}") as session:
        assert await session.topics() == []


@pytest.mark.trio
async def test_an_unresponsive_server_times_out(autojump_clock: object) -> None:
    class Silent(Scripted):
        def on_frames(self, conn: Connection, frames: Sequence[bytes]) -> None:
            pass

    from tests.support.network import ServerHost
    from trimq.admin.session import Session
    from trimq.errors import Disconnected

    network = ServerHost()
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_remoting, network, "h", 1, Silent({})))
        async with open_remoting_client(network) as client:
            with pytest.raises(Disconnected, match="did not respond within 5 s"):
                await Session(client, "h:1").request("h:1", 106)
        nursery.cancel_scope.cancel()
