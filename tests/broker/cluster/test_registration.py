"""Broker registration, as name servers and their clients see it."""

from __future__ import annotations

import json

import pytest
import trio
from trio.testing import MockClock

import namesrv.processor
from broker.replica import Replica
from namesrv.processor import NamesrvRequest, Processor, Response
from tests.broker.helpers.registration import NAMESRV, addresses, name_server
from tests.broker.machines import Cluster, node_ip, open_cluster, until
from tests.broker.support import World, open_local, open_user
from trimq.admin.doctor import Machine, of_machines
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader

pytestmark = pytest.mark.trio


async def route(world: World, topic: str) -> TopicRouteData | None:
    async with open_user(world, NAMESRV) as user:
        response = await user.request(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic})
        return TopicRouteData.from_json(response.body) if response.code == ResponseCode.SUCCESS else None


async def test_a_ready_broker_is_routed_with_its_topics(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _):
        await trio.sleep(0.2)
        assert await addresses(world) == {0: replica.address}
        assert await route(world, "T") is None
        await user.send("T", b"x")
        await trio.sleep(0.05)
        found = await route(world, "T")
        assert found is not None
        assert [data.brokerName for data in found.queueDatas] == ["broker-a"]


async def test_topic_creation_returns_once_the_name_server_has_the_topic(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (_, user, _w):
        header = CreateTopicHeader(topic="T", read_queue_nums=4, write_queue_nums=4, perm=6)
        await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())
        assert await route(world, "T") is not None
        await user.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        assert await route(world, "T") is None


async def test_a_group_created_by_a_heartbeat_has_its_retry_topic_routed(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (_, user, _w):
        await user.heartbeat("c1", "g", {"T": "*"})
        assert await route(world, "%RETRY%g") is not None


async def test_a_broker_without_its_name_server_serves_and_registers_later(autojump_clock: MockClock) -> None:
    world = World()
    async with open_local(world, namesrv=(NAMESRV,)) as (replica, user, _):
        began = trio.current_time()
        header = CreateTopicHeader(topic="T", read_queue_nums=4, write_queue_nums=4, perm=6)
        assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())).code == ResponseCode.SUCCESS
        assert trio.current_time() - began <= 2
        async with name_server(world):
            await trio.sleep(3)
            assert await addresses(world) == {0: replica.address}
        await trio.sleep(1)
        async with name_server(world):
            await trio.sleep(3)
            assert await route(world, "T") is not None


async def test_a_stopped_broker_unregisters(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world):
        async with open_local(world, namesrv=(NAMESRV,)):
            await trio.sleep(0.2)
            assert await addresses(world)
        assert await addresses(world) == {}


async def leads(cluster: Cluster, number: int) -> bool:
    return (await addresses(cluster.world)).get(0, "").startswith(node_ip(number) + ":")


async def test_the_route_follows_the_leader_at_once(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_cluster(world=world, namesrv=(NAMESRV,)) as cluster:
        leader = await cluster.ready()
        await trio.sleep(0.2)
        found = await addresses(world)
        assert found[0] == leader.replica().address
        assert len(found) == 3
        await leader.kill()
        successor = await cluster.ready()
        await trio.sleep(0.05)
        assert await leads(cluster, successor.number)
        await leader.start()
        await until(lambda: leader.replica().store.dispatched > 1)
        await trio.sleep(1)
        assert await leads(cluster, successor.number)
        assert len(await addresses(world)) == 3


async def permission(world: World, topic: str) -> int:
    found = await route(world, topic)
    assert found is not None
    return found.queueDatas[0].perm


async def test_a_broker_that_accepts_no_messages_is_routed_as_read_only(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world):
        async with open_local(world, namesrv=(NAMESRV,)) as (_, user, _w):
            await user.send("T", b"x")
            await trio.sleep(0.1)
            assert await permission(world, "T") == 6
        async with open_local(world, namesrv=(NAMESRV,), permission=4) as (_, user, _w):
            await trio.sleep(0.1)
            assert await permission(world, "T") == 4, "producers go to the other brokers"
            header = CreateTopicHeader(topic="New", read_queue_nums=4, write_queue_nums=4, perm=6)
            await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())
            assert await permission(world, "New") == 4


async def test_the_template_is_routed_only_while_topics_are_created_from_it(autojump_clock: MockClock) -> None:
    world = World()
    here = {"namesrv": (NAMESRV,), "admin_allow": ("10.0.9.0/24",)}
    async with name_server(world):
        async with open_local(world, **here):
            await trio.sleep(0.1)
            assert await route(world, "TBW102") is not None
        async with open_local(world, **here, auto_create_topic=False) as (_, user, _w):
            await trio.sleep(0.1)
            assert await addresses(world)
            assert await route(world, "TBW102") is None
            await user.request(RequestCode.UPDATE_BROKER_CONFIG, {}, b"autoCreateTopicEnable=true\n")
            await trio.sleep(0.1)
            assert await route(world, "TBW102") is not None
            await user.request(RequestCode.UPDATE_BROKER_CONFIG, {}, b"autoCreateTopicEnable=false\n")
            await trio.sleep(0.1)
            assert await route(world, "TBW102") is None


@pytest.fixture
def heard(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """The code and body size of each request from brokers to the name server."""
    requests: list[tuple[int, int]] = []
    process = Processor.process

    def counted(self: Processor, request: NamesrvRequest) -> Response:
        if request.command.code in BROKERS_SAY:
            requests.append((request.command.code, len(request.command.body)))
        return process(self, request)

    monkeypatch.setattr(Processor, "process", counted)
    return requests


BROKERS_SAY = {
    RequestCode.REGISTER_BROKER,
    RequestCode.REGISTER_TOPIC_IN_NAMESRV,
    RequestCode.QUERY_DATA_VERSION,
}


async def with_topics(replica: Replica, count: int) -> None:
    for number in range(count):
        replica.admission.put_ops([replica.admission.topic_op(f"many-{number}", read_queues=4, write_queues=4)])
    await trio.sleep(0.5)


async def test_a_new_topic_costs_the_same_beside_many_others(
    autojump_clock: MockClock, heard: list[tuple[int, int]]
) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _w):
        await with_topics(replica, 1_000)
        heard.clear()
        header = CreateTopicHeader(topic="New", read_queue_nums=4, write_queue_nums=4, perm=6)
        assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())).code == ResponseCode.SUCCESS
        assert await route(world, "New") is not None
        assert (
            await user.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "many-7"})
        ).code == ResponseCode.SUCCESS
        assert await route(world, "many-7") is None
        assert [code for code, _ in heard] == [RequestCode.REGISTER_TOPIC_IN_NAMESRV] * 2
        assert sum(size for _, size in heard) < 500
        heard.clear()
        await user.send("New", b"x")
        await trio.sleep(100)
        assert {code for code, _ in heard} == {RequestCode.QUERY_DATA_VERSION}, "signs of life, without the table"
        assert await route(world, "New") is not None


async def test_a_broker_whose_topics_change_all_the_time_stays_in_the_routes(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _w):
        for number in range(20):
            header = CreateTopicHeader(topic=f"T{number}", read_queue_nums=4, write_queue_nums=4, perm=6)
            await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())
            await trio.sleep(10)
            assert await addresses(world) == {0: replica.address}, f"after {10 * number + 10} s"


async def test_a_name_server_that_takes_no_single_topics_gets_the_whole_table(
    autojump_clock: MockClock, heard: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(namesrv.processor._HANDLERS, RequestCode.REGISTER_TOPIC_IN_NAMESRV)
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _w):
        await with_topics(replica, 10)
        for name in ("One", "Two"):
            header = CreateTopicHeader(topic=name, read_queue_nums=4, write_queue_nums=4, perm=6)
            await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())
            assert await route(world, name) is not None
        codes = [code for code, _ in heard]
        assert codes.count(RequestCode.REGISTER_TOPIC_IN_NAMESRV) == 1, "asked once"
        assert codes[-2:] == [RequestCode.REGISTER_BROKER] * 2


async def test_a_topic_deleted_at_the_name_server_only_comes_back(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (_, user, _w):
        await user.send("T", b"x")
        await trio.sleep(1)
        async with open_user(world, NAMESRV, host="10.0.8.1") as operator:
            deleted = await operator.request(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": "T"})
            assert deleted.code == ResponseCode.SUCCESS
        assert await route(world, "T") is None
        await trio.sleep(31)
        assert await route(world, "T") is not None, "the broker has it, with its messages"


async def test_only_the_leader_itself_registers_its_topics_one_by_one(autojump_clock: MockClock) -> None:
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)):
        await trio.sleep(0.1)
        async with open_user(world, NAMESRV) as unknown:
            queues = {"brokerName": "broker-a", "perm": 6, "readQueueNums": 4, "writeQueueNums": 4}
            body = json.dumps({"queueDatas": [queues]}).encode()
            refused = await unknown.request(RequestCode.REGISTER_TOPIC_IN_NAMESRV, {"topic": "Foisted"}, body)
            assert refused.code == ResponseCode.NO_PERMISSION
        assert await route(world, "Foisted") is None


async def test_the_first_leader_is_never_listed_without_the_template_of_new_topics(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Registration does not wait for the system topics to be written."""
    monkeypatch.setattr(
        "broker.cluster.registration.create_system_topics", lambda config, admission: trio.Event().wait()
    )
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _):
        await trio.sleep(0.2)
        assert await addresses(world) == {0: replica.address}
        template = await route(world, "TBW102")
        assert template is not None
        assert [(data.writeQueueNums, data.perm) for data in template.queueDatas] == [(8, 7)]
        await user.send("T", b"x")
        await trio.sleep(0.05)
        assert await route(world, "T") is not None


async def listed(world: World) -> list[str]:
    async with open_user(world, NAMESRV) as user:
        return json.loads((await user.request(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)).body)["topicList"]


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.cluster.route_pages.PAGE_BYTES", 1_000)
    monkeypatch.setattr("trimq.wire.sorted_names.BLOCK", 2)


async def test_a_large_table_and_its_changes_are_registered_in_pages(autojump_clock, small_pages, heard) -> None:
    world = World()
    async with open_local(world, namesrv=(NAMESRV,)) as (replica, user, _w):
        for count in (100, 200):
            async with name_server(world):
                await trio.sleep(3)
                await with_topics(replica, count)
                assert max(size for _, size in heard) < 1_500
                heard.clear()
                await user.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "many-7"})
                await user.send(f"new-{count}", b"x")
                await trio.sleep(31)
                assert sum(size for _, size in heard) < 1_000
                assert await listed(world) == sorted(topic.name for topic in replica.state.topics.all())


@pytest.mark.parametrize("fits", [True, False])
async def test_a_name_server_without_pages_gets_every_topic(
    autojump_clock, small_pages, monkeypatch, caplog, fits
) -> None:
    def query(processor: Processor, request: NamesrvRequest) -> bytes:
        del request.command.ext["pages"]
        return processor.query_data_version(request)

    monkeypatch.setitem(namesrv.processor._HANDLERS, RequestCode.QUERY_DATA_VERSION, query)
    monkeypatch.setattr("broker.cluster.registration.WHOLE_BYTES_MAX", 100_000 if fits else 5_000)
    world = World()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)) as (replica, user, _w):
        await with_topics(replica, 100)
        assert await listed(world) == sorted(topic.name for topic in replica.state.topics.all())
        figures = json.loads((await user.request(RequestCode.GET_BROKER_RUNTIME_INFO)).body)["table"]
        reported = any("may lack" in finding.what for finding in of_machines([Machine("n", "g", figures)]))
        assert reported == ("may lack" in caplog.text) == (not fits)


async def test_topics_and_consumer_groups_are_limited(autojump_clock, monkeypatch) -> None:
    async with open_local() as (replica, user, _w):
        await with_topics(replica, 3)
        monkeypatch.setattr("broker.log.metadata_ops.TOPICS_MAX", len(replica.state.topics.by_id))
        monkeypatch.setattr("broker.log.metadata_ops.GROUPS_MAX", 1)
        for topic in ("T", "%DLQ%g"):
            assert "reached its limit" in (await user.send(topic, b"x")).remark
        await user.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "many-0"})
        assert (await user.send("T", b"x")).code == 0
        assert (await user.heartbeat("c", "g", {"T": "*"})).code == 0
        assert (await user.send("%DLQ%g", b"x")).code == 0
        assert "limit of 1 consumer groups" in (await user.heartbeat("c", "h", {"T": "*"})).remark
