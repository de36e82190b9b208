"""A topic that is being created gains its queues one replica group at a time, and its route may be incomplete."""

from __future__ import annotations

import anyio
import pytest

from tests.client.scripted import NAMESRV, Cluster, client_of, run
from trimq.client.client import Client
from trimq.client.requests import BrokerApi
from trimq.client.routes import ROUTE_REFRESH_S
from trimq.errors import NoRoute
from trimq.sim import SimSettings, Simulation, simulate


def named(mq: Client, topic: str) -> list[str]:
    route = mq.instance.routes.known(topic)
    return [group.name for group in route.groups] if route is not None else []


@pytest.mark.parametrize("absent_s", [0.0, 0.4])
def test_route_refresh_backs_off_with_the_age_of_the_topic(absent_s: float) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={} if absent_s else {"t": 4})
        cluster.without["t"] = {"b", "c"}
        async with client_of(cluster) as mq:
            mq.instance.routes.want("t")
            await anyio.sleep(absent_s)
            cluster.topics["t"] = 4
            await anyio.sleep(1.1)
            assert named(mq, "t") == ["a"]
            cluster.without["t"] = {"c"}
            await anyio.sleep(1.1 + 1)
            assert named(mq, "t") == ["a", "b"]
            await anyio.sleep(2)
            cluster.without["t"] = set()
            await anyio.sleep(2 + 1.1 + 1)
            assert named(mq, "t") == ["a", "b", "c"]

    run("trio", body)


def test_an_unchanged_topic_needs_few_route_queries() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 2}, topics={"t": 4})
        async with client_of(cluster) as mq:
            mq.instance.routes.want("t")
            await anyio.sleep(ROUTE_REFRESH_S - 1)
            requested = cluster.servers[NAMESRV].frames
            assert requested <= 7
            cluster.groups["b"].elect("b1:1")  # another leader, the same queues
            await anyio.sleep(ROUTE_REFRESH_S - 1)
            assert cluster.servers[NAMESRV].frames - requested <= 3

    run("trio", body)


def test_subscribing_to_a_missing_topic_finds_all_replica_groups_that_created_it() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={})
        cluster.without["t"] = {"a", "b", "c"}

        async def appear() -> None:
            for group in ("b", "a", "c"):
                await anyio.sleep(0.3)
                cluster.topics["t"] = 4
                cluster.without["t"].remove(group)

        async with client_of(cluster) as mq, anyio.create_task_group() as tasks:
            mq.instance.routes.want("t")
            tasks.start_soon(appear)
            with anyio.fail_after(2):
                await BrokerApi(mq.instance).create_missing("t")
            assert named(mq, "t") == ["a", "b", "c"]

    run("trio", body)


def test_after_sending_to_a_new_topic_a_client_sees_the_queues_of_all_replica_groups() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={})
        cluster.without["t"] = {"b", "c"}

        async def register() -> None:
            for group in ("c", "b"):
                await anyio.sleep(0.3)
                cluster.without["t"].remove(group)

        async with client_of(cluster) as mq, mq.pull() as reader, anyio.create_task_group() as tasks:
            for number in range(3):
                await mq.send("t", str(number))
            assert [len(group.bodies) for group in cluster.groups.values()] == [1, 1, 1]
            cluster.topics["t"] = 4
            tasks.start_soon(register)
            queues = await reader.queues("t")
            assert {queue.group for queue in queues} == {"a", "b", "c"}

    run("trio", body)


def test_a_group_that_stored_messages_and_does_not_register_is_an_error_not_a_gap() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={})
        async with client_of(cluster) as mq, mq.pull() as reader:
            for number in range(3):
                await mq.send("t", str(number))
            cluster.topics["t"] = 4
            cluster.without["t"] = {"b"}
            with pytest.raises(NoRoute, match="it lacks b, which has stored messages"):
                await reader.queues("t")

    run("trio", body)


@simulate(seeds=1)
async def test_a_first_send_waits_for_brokers_that_start_later(sim: Simulation) -> None:
    async def start_later() -> None:
        await anyio.sleep(6)
        await sim.heal()

    for node in sim.nodes:
        await node.kill()
    await anyio.sleep(1)
    async with sim.client(default_timeout=30) as mq:
        with pytest.raises(NoRoute, match="no replica group has a leader"), anyio.fail_after(5):
            await mq.send("orders", b"too early")
        sim.nursery.start_soon(start_later)
        assert (await mq.send("orders", b"first")).offset == 0


@simulate(seeds=1, settings=SimSettings(broker={"auto_create_topic": False}))
async def test_a_topic_that_running_brokers_do_not_create_is_refused_soon(sim: Simulation) -> None:
    async with sim.client(default_timeout=30) as mq:
        began = anyio.current_time()
        with pytest.raises(NoRoute, match="auto-creation is disabled"):
            await mq.send("odrers", b"x")
        assert anyio.current_time() - began < 3
