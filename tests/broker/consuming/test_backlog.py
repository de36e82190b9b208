"""Lag is what a group has yet to process, and every tool reports the same number."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio
from trio.testing import MockClock

from broker.consuming.backlog import filter_counts
from tests.broker.helpers.cron_schedules import CALM
from tests.broker.helpers.pop import create
from tests.broker.helpers.wildcards import bodies
from tests.broker.pop_user import PopUser
from tests.broker.support import User, open_local
from trimq import Client, Message, Retry, Sql, Start, Tag
from trimq.sim import Simulation, simulate
from trimq.wire.body.stats import ConsumeStats, OffsetWrapper
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

ONE_NODE = CALM(nodes=1)


async def lag(sim: Simulation, mq: Client, group: str = "g") -> int:
    """Return the lag that the client reports, and check that the metrics agree."""
    messages = (await mq.admin.lag(group)).messages
    families = await sim.leader("broker-a").replicas()[0].parts.lag.families()
    assert sum(value for labels, value in families[0].samples if labels["consumer_group"] == group) == messages
    return messages


async def delete_topic(mq: Client, topic: str) -> None:
    command = Command(code=RequestCode.DELETE_TOPIC_IN_BROKER, ext={"topic": topic})
    assert (await mq.instance.call("broker-a", command)).code == 0


async def rows(user: User) -> list[OffsetWrapper]:
    response = await user.request(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g"})
    return list(ConsumeStats.from_json(response.body).offsetTable.values())


@pytest.mark.parametrize(("way", "wanted"), [("pop", Tag("paid")), ("subscribe", Sql("TAGS = 'paid'"))])
@simulate(seeds=1, settings=ONE_NODE)
async def test_messages_that_the_filter_drops_are_no_lag(sim: Simulation, way: str, wanted: Tag | Sql) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("orders", queues=1)
        async with sim.client() as app, getattr(app, way)("orders", group="g", filter=wanted) as consumer:
            assert await bodies(consumer, 2) == []
        tags = ["paid" if number % 100 == 50 else "open" for number in range(500)]
        await producer.send_batch([Message(topic="orders", body=b"x", tag=tag) for tag in tags])
        assert await lag(sim, mq) == 5
        async with sim.client() as app, getattr(app, way)("orders", group="g", filter=wanted) as consumer:
            assert len(await bodies(consumer, 2)) == 5
        await trio.sleep(1)  # until the broker has seen the connection close, its held pop would take messages
        await producer.send_batch([Message(topic="orders", body=b"x", tag=tag) for tag in tags])
        assert await lag(sim, mq) == 5
        async with sim.client() as app, getattr(app, way)("orders", group="g") as consumer:
            await anext(consumer)
            await trio.sleep(2)
            assert await lag(sim, mq) >= 500, "the subscription follows its consumers' filter"


@simulate(seeds=1, settings=ONE_NODE)
async def test_queues_and_matching_topics_without_an_offset_count_from_the_start(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("shop-old", queues=1)
        await mq.send("shop-old", "before the groups")
        await trio.sleep(1)
        async with mq.subscribe("shop-old", group="g"), mq.subscribe("shop-*", group="all", filter=Tag("sale")):
            pass
        await mq.admin.create_topic("shop-old", queues=2)
    async with sim.client() as mq:
        for topic, tag in (("shop-old", "sale"), ("shop-old", "sale"), ("shop-new", "sale"), ("shop-new", "visit")):
            await mq.send(topic, "x", tag=tag)
        assert (await lag(sim, mq), await lag(sim, mq, "all")) == (2, 3)


@pytest.mark.parametrize("way", ["pop", "subscribe"])
@simulate(seeds=1, settings=ONE_NODE)
async def test_a_retry_counts_during_its_delay_and_after_it(sim: Simulation, way: str) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "job")
        async with getattr(mq, way)("jobs", group="g", start=Start.FIRST) as jobs, await anext(jobs):
            raise Retry(after=timedelta(seconds=10))
        assert await lag(sim, mq) == 1
        await trio.sleep(15)
        assert await lag(sim, mq) == 1
        await delete_topic(mq, "jobs")
        assert await lag(sim, mq) == 0


@pytest.mark.trio
@pytest.mark.parametrize("ordered", [False, True])
async def test_acknowledged_messages_after_an_unacknowledged_one_are_no_lag(
    autojump_clock: MockClock, ordered: bool
) -> None:
    async with open_local() as (_, user, _):
        await create(user, "T", 1)
        for _ in range(12):
            await user.send("T", b"x")
        consumer = PopUser(user, "g", "T")
        assert await consumer.ack_all((await consumer.pop(10, order=ordered))[1:]) == 0
        [row] = await rows(user)
        assert (row.consumerOffset, row.pullOffset, row.brokerOffset, row.lag) == (0, 10, 12, 3)


@pytest.mark.trio
async def test_a_large_backlog_is_examined_once_and_a_part_at_a_time(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filter_counts, "UNITS_PER_STEP", 1)
    async with open_local() as (_, user, _):
        await create(user, "T", 1)
        assert not await PopUser(user, "g", "T").pop(exp="paid")
        for number in range(150):
            await user.send("T", b"x", props={"TAGS": "open" if number % 50 else "paid"})
        assert [(await rows(user))[0].lag for _ in range(4)] == [2 + 150 - 64, 3 + 150 - 128, 3, 3]


@pytest.mark.trio
async def test_a_topic_shrinks_when_the_removed_queues_have_no_backlog(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        await create(user, "T", 2)
        consumer = PopUser(user, "g", "T")
        assert not await consumer.pop(exp="paid")
        for tag in ("paid", "open", "open"):
            await user.send("T", b"x", queue=1, props={"TAGS": tag})
        shrink = CreateTopicHeader(topic="T", read_queue_nums=1, write_queue_nums=1, perm=6).to_ext()
        refused = await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, shrink)
        assert "would hide unread messages (1 not consumed by" in refused.remark
        assert await consumer.ack_all(await consumer.pop(exp="paid")) == 0
        await user.send("T", b"x", queue=1, props={"TAGS": "open"})
        assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, shrink)).code == 0
