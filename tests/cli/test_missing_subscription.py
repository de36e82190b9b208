"""A replica group that has no record of a subscription: its queues count as lag, and its messages are delivered."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

import trimq
from tests.cli.site import open_site
from trimq.client.requests import BrokerApi

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("knows_group", [False, True])
async def test_every_queue_of_a_subscribed_topic_counts(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, knows_group: bool
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        await site.succeed(f"admin updateSubGroup -g late {'' if knows_group else '-b broker-a'}")
        await mq.instance.routes.route("T")
        await BrokerApi(mq.instance).commit("late", trimq.Queue("T", "broker-a", 0), 1)
        await trio.sleep(1)

        for option in ("", "-t T"):
            shown = json.loads(await site.succeed(f"admin consumerProgress -g late {option} --json"))
            assert [(row["broker"], row["behind"]) for row in shown["queues"] if row["topic"] == "T"] == [
                ("broker-a", 1),
                ("broker-b", 2),
            ]
            summaries = json.loads(await site.succeed(f"admin consumerProgress {option} --json"))
            assert [row["behind"] for row in summaries if row["group"] == "late"] == [3]
        traffic = json.loads(await site.succeed("admin statsAll -t T --json"))
        assert [row["behind"] for row in traffic if row["group"] == "late"] == [3]
        assert sum(each.messages for each in (await mq.admin.lag("late")).queues) == 3


async def received(consumer: AsyncIterator[trimq.Received]) -> list[bytes]:
    bodies = []
    with trio.move_on_after(3):
        async for message in consumer:
            async with message:
                bodies.append(message.body)
    return sorted(bodies)


async def test_a_replica_group_that_was_down_gets_the_subscription(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.lose_group()
        async with site.connect() as mq, mq.subscribe("T", group="late") as consumer:
            assert await received(consumer) == []
        for node in site.a.nodes:
            await node.start()
        leader = await site.a.ready()
        await trio.sleep(1)
        assert leader.replica().state.groups.get("late") is not None  # its metrics and its drain count the group
        async with site.connect() as mq, mq.producer() as producer:
            for queue in await producer.queues("T"):
                await producer.send(trimq.Message(topic="T", body=queue.group.encode()), queue=queue)
            assert sum(each.messages for each in (await mq.admin.lag("late")).queues) == 2
            async with mq.subscribe("T", group="late") as consumer:
                assert await received(consumer) == [b"broker-a", b"broker-b"]


async def test_a_replica_group_queries_the_others_before_a_consumer_starts_at_the_end(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("admin updateTopicPerm -t T -p 2 -b broker-a")  # hides its queue from consumers
        await trio.sleep(1)
        async with site.connect() as mq, mq.subscribe("T", group="late") as consumer:
            assert await received(consumer) == []
        await site.succeed("admin updateTopicPerm -t T -p 6 -b broker-a")
        await trio.sleep(1)
        await site.succeed("admin sendMessage -t T -p owed -b broker-a -i 0")
        await trio.sleep(1)
        async with site.connect() as mq, mq.subscribe("T", group="late") as consumer:
            assert await received(consumer) == [b"owed"]


async def test_doctor_wants_a_subscription_only_where_logical_queues_are(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("admin topic spread -t L --queues 2 -g broker-a --yes")
        async with site.connect() as mq, mq.subscribe("L", group="late", start=trimq.Start.FIRST) as consumer:
            for _ in range(2):
                await mq.send("L", "x")
            assert len(await received(consumer)) == 2
        await trio.sleep(61)
        assert "subscription" not in (await site.run("doctor")).stdout
