"""Rates and lag over time: what is recorded, and how much memory it takes."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from tests.cli.site import NO_LOGIN, open_site
from trimq import Start
from trimq.admin.placement import Placement
from trimq.console import history
from trimq.console.history import History, Point, Sample
from trimq.console.traffic import CLUSTER, Traffic, _tenths_per_second

BUSY, IDLE = ("topic", "busy"), ("topic", "idle")


def test_each_range_has_the_mean_rate_and_a_bounded_number_of_points():
    recorded = History(0.0)
    for now in range(5, 100_001, 5):
        recorded.record(now, {BUSY: Sample(50, 100 * (now % 10 == 0), 7), IDLE: Sample(0, 0, 0)})
    for seconds in (300, 900, 3_600, 21_600, 86_400):
        points = recorded.points(BUSY, now, seconds)
        assert 30 <= len(points) <= history.POINTS
        assert points[0].at - (now - seconds) < seconds / 25
        assert all(point[1:] == pytest.approx((10, 10, 7), rel=0.05) for point in points)
        assert {point[1:] for point in recorded.points(IDLE, now, seconds)} == {(0, 0, 0)}
    assert all(list(tier.series) == [BUSY] and len(tier.series[BUSY]) <= 3 * history.POINTS for tier in recorded._tiers)


def test_a_young_history_is_fine_grained_and_an_outage_is_a_gap():
    recorded = History(0.0)
    recorded.record(10, {})
    recorded.record(20, {BUSY: Sample(10, 0, 10)})
    recorded.record(220, {BUSY: Sample(400, 0, 410)})
    assert recorded.points(BUSY, 220, 86_400) == [Point(10, 0, 0, 0), Point(20, 1, 0, 10), None, Point(220, 2, 0, 410)]


def test_series_beyond_the_limit_are_reported_missing_until_others_expire(monkeypatch):
    monkeypatch.setattr(history, "SERIES_MAX", 2)
    recorded, keys = History(0.0), [("topic", name) for name in "abc"]
    recorded.record(10, dict.fromkeys(keys, Sample(1, 0, 0)))
    assert [recorded.points(key, 10, 300) is None for key in keys] == [False, False, True]
    for now in range(1_000, 110_000, 1_000):
        recorded.record(now, {keys[2]: Sample(1_000, 0, 0)})
    assert recorded.points(keys[2], now, 3_600)[-1] == Point(now, 1, 0, 0)


def test_rounded_rates_add_up_to_their_total():
    tenths = _tenths_per_second(Counter({"a": 173, "b": 86, **dict.fromkeys(range(300), 1)}), 30)
    assert (tenths["a"], tenths["b"], tenths.total()) == (58, 28, 186)


@pytest.mark.trio
async def test_rates_follow_the_offsets_and_a_skip_is_no_consumption(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect(NO_LOGIN) as mq:
        traffic = Traffic(mq.admin)
        await mq.admin.reset("g", "T", to=Start.FIRST)
        before = await traffic.current()
        assert traffic.rates()(CLUSTER)["produced"] is None
        for _ in range(20):
            await mq.send("T", "x")
        await trio.sleep_until(before.at + 10)
        now = await traffic.current()
        for key in (CLUSTER, ("topic", "T"), ("group", "g")):
            assert traffic.rates()(key) == {"produced": pytest.approx(2, rel=0.05), "consumed": 0}
            assert now.lag[key] == before.lag[key] + 20
        await mq.admin.skip("g", "T")
        traffic.offsets_moved("g", "T")
        await trio.sleep(10)
        points = (await traffic.history({"kind": "group", "name": "g"}))["points"]
        assert [point[2:] for point in points] == [[0, now.lag["group", "g"]], [0, 0]]


@pytest.mark.trio
@pytest.mark.parametrize("owner", ["broker-a", "broker-b"])
async def test_messages_that_are_deleted_unread_are_no_consumption(monkeypatch, autojump_clock, owner):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect(NO_LOGIN) as mq:
        traffic = Traffic(mq.admin)
        await (await Placement.of(mq.admin.session, "logical")).change({0: "broker-a"})
        await mq.admin.reset("g", "logical", to=Start.FIRST)
        await mq.send("logical", "x")
        await (await Placement.of(mq.admin.session, "logical")).change({0: owner})
        await trio.sleep(3)
        assert (await traffic.current()).lag["topic", "logical"] == 1
        await mq.admin.purge_topic("logical")
        await trio.sleep(10)
        assert (await traffic.current()).lag["topic", "logical"] == 0
        assert traffic.rates()(("group", "g"))["consumed"] == 0
        for _ in range(20):
            await mq.send("logical", "x")
        await mq.admin.skip("g", "logical")
        await trio.sleep(10)
        await traffic.current()
        assert traffic.rates()(("group", "g"))["consumed"] == 1
