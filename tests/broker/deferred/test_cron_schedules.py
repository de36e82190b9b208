"""Cron schedules: their due times, and exactly one message per occurrence despite broker failures."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import pairwise

import pytest
import trio

from broker.deferred import cron_schedules
from broker.metadata.row_kinds import SCHEDULES, SCHEDULES_DUE
from broker.server.request import Refused
from tests.auth.helpers.access import with_accounts
from tests.broker.helpers.cron_schedules import CALM
from trimq import Client
from trimq.client.model import to_ms
from trimq.errors import BadRequest
from trimq.sim import Simulation, simulate
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command


async def gaps(mq: Client) -> list[float]:
    """Return the seconds between consecutive occurrences in the topic."""
    async with mq.pull() as reader:
        found = [each async for each in reader.iterate("ticks")]
    times = [datetime.fromisoformat(each.properties["SCHEDULED_FOR"]) for each in found]
    assert all(time <= each.stored_at for time, each in zip(times, found, strict=True)), "none is early"
    assert len({each.id for each in found}) == len(found)
    return [(later - earlier).total_seconds() for earlier, later in pairwise(times)]


@pytest.mark.parametrize(
    ("cron", "after", "due"),
    [
        ("30 2 * * *", "2027-03-27T02:30+01:00", "2027-03-28T03:00+02:00"),  # there is no 2:30 that day
        ("30 2 * * *", "2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"),  # 2:30 occurs twice
        ("30 2 * * *", "2027-10-31T02:10+01:00", "2027-11-01T02:30+01:00"),
        ("30 * * * *", "2027-10-31T02:30+02:00", "2027-10-31T02:30+01:00"),
        ("0 30 2 * * *", "2027-03-27T02:30+01:00", "2027-03-28T03:00+02:00"),
        ("10,40 30 2 * * *", "2027-03-28T03:00:10+02:00", "2027-03-28T03:00:40+02:00"),
        ("15 30 2 * * *", "2027-10-31T02:30:15+02:00", "2027-11-01T02:30:15+01:00"),
        ("15 30 * * * *", "2027-10-31T02:30:15+02:00", "2027-10-31T02:30:15+01:00"),
        ("* * * * * *", "2027-10-31T02:59:59+02:00", "2027-10-31T02:00:00+01:00"),
        ("@daily", "2027-03-27T02:30+01:00", "2027-03-28T00:00+01:00"),
        ("@weekly", "2027-03-22T02:30+01:00", "2027-03-28T00:00+01:00"),
        ("0 0 12 ? * FRI#2", "2027-03-01T00:00+01:00", "2027-03-12T12:00+01:00"),
        ("0 0 12 15 * ?", "2027-03-01T00:00+01:00", "2027-03-15T12:00+01:00"),
        ("0 9 L * *", "2028-02-01T00:00+01:00", "2028-02-29T09:00+01:00"),
    ],
)
def test_times_in_a_zone(cron: str, after: str, due: str) -> None:
    after_ms, due_ms = (to_ms(datetime.fromisoformat(each)) for each in (after, due))
    assert cron_schedules.occurrence(cron, "Europe/Berlin", after_ms) == due_ms
    assert cron_schedules.occurrence(cron, "Europe/Berlin", due_ms + 500, back=True) == due_ms


@pytest.mark.parametrize(
    ("cron", "reason"),
    [("0 0 12 ? * 2", "by name"), ("? 0 12 * * *", "second"), ("0 ? * * *", "hour"), ("@reboot", "@daily")],
)
def test_ambiguous_expressions_are_refused(cron: str, reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        cron_schedules.occurrence(cron, "UTC", 0)


@simulate(seeds=1, settings=CALM())
async def test_shorthands_are_stored_in_the_form_that_older_brokers_read(sim: Simulation) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        assert (await mq.repeat("ticks", "x", name="a", cron="@hourly")).cron == "0 * * * *"
        assert (await mq.repeat("ticks", "x", name="b", cron="0 0 12 ? * MON")).cron == "0 0 12 * * MON"


@simulate(seeds=2, settings=CALM())
async def test_each_occurrence_comes_once_through_failovers(sim: Simulation) -> None:
    for node, skew in zip(sim.nodes, (0, 2000, -2000), strict=True):
        node.clock.jump_ms = skew
    async with sim.client() as mq:
        await trio.sleep(1)
        for turn in range(4):
            await mq.repeat("ticks", f"version {turn}", name="tick", cron="* * * * * *")
            assert await sim.until(lambda: sim.leader("broker-a") is not None, 30)
            leader = sim.leader("broker-a")
            await trio.sleep((1000 - leader.clock.wall_ms() % 1000) / 1000 + sim.rng.uniform(0, 0.003))  # as it sends
            sim.isolate(leader) if turn % 2 else await leader.kill(power=True)
            await trio.sleep(4)
            await sim.heal()
            await trio.sleep(2)
        assert await mq.admin.cancel_schedule("ticks", "tick")
        seen = await gaps(mq)
        assert set(seen) == {1}
        assert len(seen) > 20
        await sim.leader("broker-a").kill()
        await trio.sleep(6)
        assert await gaps(mq) == seen
        assert not await mq.admin.cancel_schedule("ticks", "tick")


@simulate(seeds=1, settings=CALM(nodes=1))
async def test_after_long_downtime_only_the_last_minute_and_one_earlier_occurrence_fire(sim: Simulation) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        await mq.repeat("ticks", "x", name="tick", cron="*/20 * * * * *")
        await trio.sleep(25)
        [node] = sim.nodes
        await node.stop()
        node.clock.jump_ms = 8 * 3_600_000
        await node.start()
        await trio.sleep(5)
        assert await gaps(mq) == [8 * 3600 - 60, 20, 20, 20]


@simulate(seeds=1, settings=CALM(nodes=1, groups=3))
async def test_there_is_one_schedule_however_often_and_wherever_it_is_declared(sim: Simulation) -> None:
    async def start() -> None:
        async with sim.client() as app:
            await app.repeat("ticks", "x", name="tick", cron="0 9 * * *", zone="Asia/Tokyo")

    async with sim.client() as mq:
        await trio.sleep(1)
        await mq.admin.create_topic("ticks", groups=["broker-b"])
        await start()
        [first] = await mq.admin.schedules()
        assert (first.group, first.due.hour) == ("broker-b", 0)
        await mq.admin.create_topic("ticks")
        stray = {"topic": "ticks", "name": "tick", "cron": "0 9 * * *"}
        assert (await mq.instance.call("broker-c", Command(code=Code.PUT_SCHEDULE, ext=stray))).code == 0
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(start)
        assert await mq.admin.schedules() == [first]
        assert (await mq.repeat("ticks", "x", name="tick", cron="0 9 * * *")).due.hour == 9
        assert b"schedule tick" in (await mq.instance.call("broker-b", Command(code=Code.LIST_LEFTOVERS))).body

        await mq.instance.call("broker-b", Command(code=Code.DELETE_TOPIC_IN_BROKER, ext={"topic": "ticks"}))
        assert await mq.admin.schedules() == []
        rows = sim.replica(sim.nodes[0], "broker-b").state.rows
        assert await sim.until(lambda: not (rows.all(SCHEDULES) or rows.all(SCHEDULES_DUE)), 5)


@simulate(seeds=1, settings=CALM(nodes=1))
async def test_an_invalid_schedule_is_refused(sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cron_schedules, "SCHEDULES_MAX", 1)
    good = {"name": "tick", "cron": "* * * * *"}
    async with sim.client() as mq:
        await trio.sleep(1)
        await mq.repeat("ticks", "x", **good)
        for wrong, declared in (
            ({"cron": "hourly"}, "the fields are"),
            ({"cron": "61 * * * *"}, "minute"),
            ({"cron": "0 0 */31 * 1#5"}, "never matches"),
            ({"cron": "1," * 200}, "at most 256"),
            ({"zone": "Berlin"}, "unknown time zone"),
            ({"zone": "Europe"}, "unknown time zone"),
            ({"zone": ""}, "unknown time zone"),
            ({"name": "a b"}, "schedule name"),
            ({"name": "second"}, "the limit"),
            ({"delay": timedelta(seconds=1)}, "cannot have a delay"),
            ({"properties": {"big": "x" * 20_000}}, "at most 16384"),
        ):
            with pytest.raises(BadRequest, match=declared):
                await mq.repeat("ticks", "x", **good | wrong)
        with pytest.raises(BadRequest, match="is a system topic"):
            await mq.repeat("SCHEDULE_TOPIC_XXXX", "x", **good)


@pytest.mark.trio
async def test_an_account_sees_the_schedules_of_its_topics(autojump_clock) -> None:
    async with with_accounts() as (_, _nobody, admin, orders, _world):
        for topic in ("orders", "wages"):
            await admin.send(topic, b"x")
            assert (
                await admin.request(Code.PUT_SCHEDULE, {"topic": topic, "name": "n", "cron": "0 0 * * *"})
            ).code == 0
        listed = (await orders.request(Code.LIST_SCHEDULES)).body
        assert (b"orders" in listed, b"wages" in listed) == (True, False)
