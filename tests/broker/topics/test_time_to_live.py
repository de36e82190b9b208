"""A message is not delivered after its time to live, however it was sent and is read."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio

from broker.metadata.row_kinds import EXPIRING_TOPICS
from trimq import Message, Sql, Start, Tag
from trimq.admin.placement import Placement
from trimq.admin.session import Session
from trimq.errors import BadRequest
from trimq.sim.cluster import CLIENT_IP, NAMESRV, SimSettings, Simulation, simulate

SETTINGS = SimSettings(broker={"admin_allow": (CLIENT_IP,), "property_filter": True})
SHORT, LONG = timedelta(seconds=1), timedelta(hours=1)


@pytest.mark.parametrize("way", ["one by one", "batch", "atomic", "logical"])
@simulate(1, settings=SETTINGS)
async def test_pulls_skip_expired_messages(sim: Simulation, way: str) -> None:
    async with sim.client() as mq, mq.producer() as producer, mq.pull() as reader:
        if way == "logical":
            await (await Placement.of(Session(mq.instance.remoting, NAMESRV), "T")).change({0: "broker-a"})
        else:
            await mq.admin.create_topic("T", queues=1)
        kinds = [("a", None), ("a", SHORT), ("b", LONG), ("b", SHORT)]
        messages = [Message(topic="T", body=b"x", tag=tag, ttl=ttl) for tag, ttl in kinds]
        if way == "one by one":
            for message in messages:
                await producer.send(message)
        else:
            await (producer.send_atomic if way == "atomic" else producer.send_batch)(messages)
        assert [each.offset async for each in reader.iterate("T")] == [0, 1, 2, 3]
        await trio.sleep(1)
        assert [each.offset async for each in reader.iterate("T")] == [0, 2]
        assert sum(node.replicas()[0].parts.counters.expired_messages for node in sim.nodes) == 2
        assert [each.offset async for each in reader.iterate("T", filter=Tag("b"))] == [2]
        assert [each.offset async for each in reader.iterate("T", filter=Sql("TAGS = 'a'"))] == [0]


@pytest.mark.parametrize("wanted", ["alive", "tagged"])
@simulate(1, settings=SETTINGS)
async def test_a_pop_skips_more_messages_on_disk_than_one_read_scans(sim: Simulation, wanted: str) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        ttl, only = (SHORT, Tag()) if wanted == "alive" else (None, Tag("last"))
        for _ in range(10):
            await producer.send_batch([Message(topic="T", body=b"x", ttl=ttl) for _ in range(200)])
        await mq.send("T", "last", tag="last")
        await trio.sleep(1)
        for node in sim.nodes:
            await node.stop()
        await sim.heal()
        assert await sim.until(lambda: sim.leader("broker-a") is not None, 30)
        async with mq.pop("T", group="G", start=Start.FIRST, filter=only) as consumer:
            assert [each.body for each in await consumer.receive()] == [b"last"]


@pytest.mark.parametrize("kind", ["subscribe", "pop"])
@simulate(1, settings=SETTINGS)
async def test_a_retry_does_not_extend_the_time_to_live(sim: Simulation, kind: str) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with getattr(mq, kind)("T", group="G", start=Start.FIRST) as consumer:
            for ttl in (3 * SHORT, LONG):
                await mq.send("T", str(ttl), ttl=ttl)
                await (await anext(consumer)).retry(5 * SHORT)
            again = await anext(consumer)
            assert (again.body, again.attempt) == (b"1:00:00", 2)


@simulate(1, settings=SETTINGS)
async def test_an_invalid_time_to_live_is_refused(sim: Simulation) -> None:
    async with sim.client() as mq:
        for declared in ("30000", "1700000000", "soon", "9" * 5_000):
            with pytest.raises(BadRequest, match="Unix time in milliseconds"):
                await mq.send("T", "x", properties={"TIMER_EXPIRE_MS": declared})
        for fields in ({"ttl": -SHORT}, {"ttl": SHORT, "delay": LONG}):
            with pytest.raises(BadRequest, match="before it is due"):
                await mq.send("T", "x", **fields)
        with pytest.raises(BadRequest, match="ttl must be a timedelta, got int"):
            await mq.send("T", "x", ttl=30)
        await mq.admin.create_topic("T")
        with pytest.raises(BadRequest, match=r"time to live|ttl"):
            await mq.repeat("T", b"x", name="hourly", cron="0 * * * *", ttl=LONG)


@simulate(1, settings=SETTINGS)
async def test_a_redriven_message_expires_even_if_its_topic_never_had_one_that_does(sim: Simulation) -> None:
    """A restored topic lacks the messages that had expired, whereas their dead letters are restored."""
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.pop("T", group="G", start=Start.FIRST) as consumer:
            await mq.send("T", "x", ttl=3 * SHORT)
            await (await anext(consumer)).dead_letter("not now")
        await trio.sleep(4)
        await sim.replica(sim.leader("broker-a"), "broker-a").admission.apply([EXPIRING_TOPICS.delete("T")])
        async with mq.admin.dead_letters("G") as letters:
            assert [done.ok async for done in letters.redrive()] == [True]
        async with mq.pop("T", group="G") as consumer:
            assert not await consumer.receive(wait=10)
