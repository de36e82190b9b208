"""Members of one group with different filters: the client warns when it joins, or refuses to."""

from __future__ import annotations

import pytest
import trio

from tests.broker.helpers.cron_schedules import CALM
from tests.broker.helpers.wildcards import bodies
from trimq import Tag
from trimq.client.filter_conflicts import require_no_conflict
from trimq.errors import BadRequest
from trimq.sim import Simulation, simulate


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.subscriptions for each in caplog.records if each.name == "trimq.client.filter_conflicts"]


@pytest.mark.parametrize("way", ["subscribe", "pop"])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_each_member_warns_once(sim: Simulation, caplog: pytest.LogCaptureFixture, way: str) -> None:
    async with (
        sim.client() as one,
        sim.client() as two,
        getattr(one, way)("orders", group="g", filter=Tag("paid || open")),
    ):
        async with getattr(two, way)("orders", group="g", filter=Tag("open||paid"), strict_filter=True):
            assert warnings(caplog) == []
        async with getattr(two, way)("orders", group="g", filter=Tag("paid")):
            assert warnings(caplog) == ["orders: open || paid / paid"]
            async with getattr(two, way)("bills", group="other"):  # its heartbeat says nothing of the first group
                await trio.sleep(65)
            assert len(warnings(caplog)) == 2


@pytest.mark.parametrize("way", ["subscribe", "pop"])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_a_strict_consumer_is_refused_and_takes_nothing(sim: Simulation, way: str) -> None:
    async with sim.client() as one, sim.client() as two, getattr(one, way)("orders", group="g") as running:
        assert await bodies(running, 1) == []
        for number in range(8):
            await one.send("orders", str(number))
        with pytest.raises(BadRequest, match="subscribe differently to orders"):
            async with getattr(two, way)("orders", group="g", filter=Tag("paid"), strict_filter=True):
                pass
        assert sorted(set(await bodies(running, 3))) == [str(number) for number in range(8)]


@simulate(seeds=1, settings=CALM(nodes=1))
async def test_pop_members_may_read_different_topics_and_broadcast_members_anything(
    sim: Simulation, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        sim.client() as one,
        sim.client() as two,
        one.pop("mails", group="workers"),
        two.pop("reports", group="workers", strict_filter=True),
        one.subscribe("mails", group="caches", mode="broadcast"),
        two.subscribe("mails", group="caches", mode="broadcast", filter=Tag("urgent"), strict_filter=True),
    ):
        assert warnings(caplog) == []


def test_the_option_is_refused_by_brokers_that_do_not_compare() -> None:
    with pytest.raises(BadRequest, match="no broker has compared"):
        require_no_conflict("g", [None])
