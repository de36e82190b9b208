"""Subscriptions to patterns: which topics match, and that no first message is missed."""

from __future__ import annotations

import json

import pytest
import trio

from tests.auth.helpers.access import with_accounts
from tests.broker.helpers.cron_schedules import CALM
from tests.broker.helpers.wildcards import bodies
from trimq import Received, Sql, Start, Tag
from trimq.app import App
from trimq.errors import BadName
from trimq.sim import Simulation, simulate
from trimq.standalone import open_standalone
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command


@pytest.mark.parametrize("way", ["subscribe", "pop"])
@simulate(seeds=1, settings=CALM(groups=2))
async def test_later_topics_are_read_from_their_first_message(sim: Simulation, way: str) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        await mq.send("shop-old", "before the group")
        async with sim.client() as app, getattr(app, way)("shop-*", group="g") as consumer:
            for topic in ("shop-old", "shop-new", "my-shop-new"):
                await mq.send(topic, topic)
            await sim.leader("broker-a").kill()
            await mq.send("shop-late", "shop-late")
            assert await bodies(consumer) == ["shop-late", "shop-new", "shop-old"]
        for group in sim.groups:
            change = Command(code=Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=b'{"groupName": "g"}')
            assert (await mq.instance.call(group, change)).code == 0
        await mq.send("shop-night", "while nobody ran")
        async with sim.client() as app, getattr(app, way)("shop-*", group="g") as consumer:
            assert await bodies(consumer, 2) == ["while nobody ran"]


@pytest.mark.parametrize("way", ["subscribe", "pop"])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_filters_and_a_topic_that_goes_and_returns(sim: Simulation, way: str) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        for topic in "ab":
            for tag in "xy":
                await mq.send(topic, topic + tag, tag=tag)
        async with getattr(mq, way)({"*": Sql("TAGS = 'x'"), "a": Tag("y")}, group="g", start=Start.FIRST) as consumer:
            assert await bodies(consumer) == ["ay", "bx"]
            assert {each.queue.topic for each in (await mq.admin.lag("g")).queues} == {"a", "b"}
            await mq.instance.call("broker-a", Command(code=Code.DELETE_TOPIC_IN_BROKER, ext={"topic": "b"}))
            assert await bodies(consumer) == []
            assert sim.replica(sim.nodes[0], "broker-a").state.topics.get(b"b") is None
            await mq.send("b", "anew", tag="x")
            assert await bodies(consumer) == ["anew"]
        with pytest.raises(BadName, match="pattern"):
            getattr(mq, way)("shop.*", group="g")


@pytest.mark.parametrize(("mode", "copies"), [("cluster", 1), ("broadcast", 2)])
def test_two_members_that_discover_a_topic_at_different_times(mode: str, copies: int) -> None:
    @simulate(seeds=1, settings=CALM(nodes=1, broker={"strict_subscription": True}))
    async def test(sim: Simulation) -> None:
        got: list[list[str]] = []

        async def member() -> None:
            async with sim.client() as app, app.subscribe("shop-*", group="g", mode=mode) as consumer:
                got.append(await bodies(consumer, 20))

        async with sim.client() as mq, trio.open_nursery() as nursery:
            await trio.sleep(1)
            await mq.admin.create_topic("shop-old")
            for _ in range(2):
                nursery.start_soon(member)
                await trio.sleep(1.2)
            for number in range(8):
                await mq.send("shop-new", str(number))
        assert sorted(got[0] + got[1]) == sorted("01234567" * copies)
        assert all(got)

    test()


@pytest.mark.trio
async def test_only_users_topics_match_that_the_account_may_read(autojump_clock) -> None:
    async with with_accounts(trace_topic=True) as (_, _nobody, admin, orders, _world):
        for topic in ("orders", "bills", "wages", "%DLQ%orders"):
            assert (await admin.send(topic, b"x")).code == 0
        ext = {"consumerGroup": "orders", "pattern": "*"}
        assert json.loads((await orders.request(Code.MATCH_TOPICS, ext)).body) == ["orders"]
        assert json.loads((await admin.request(Code.MATCH_TOPICS, ext)).body) == ["orders", "bills", "wages"]


@pytest.mark.trio
async def test_a_handler_of_an_application(tmp_path) -> None:
    async with open_standalone(tmp_path) as server:
        app, (notify, reported) = App(server.namesrv), trio.open_memory_channel(1)
        async with App(server.namesrv).open() as other:
            await other.mq.send("shop-1", "x")

        @app.on("shop-*", group="g", start=Start.FIRST)
        async def handle(message: Received) -> None:
            await notify.send(message.topic)

        async with app.open():
            assert await reported.receive() == "shop-1"
