"""A consumer of many topics does its per-topic work concurrently."""

from __future__ import annotations

from typing import cast

import anyio
import pytest

from tests.client.scripted import Cluster, client_of, run
from trimq.client.assignment import Assignment
from trimq.client.holds import Holds
from trimq.client.model import Tag
from trimq.client.options import PushOptions
from trimq.client.queue_source import QueueSource
from trimq.client.route_cache import Routes
from trimq.client.routes import Route
from trimq.client.timing import map_concurrently
from trimq.errors import NoRoute

ROUTE_S = 0.05


def test_two_hundred_topics_are_looked_up_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    refresh = Routes.refresh

    async def slow(self: Routes, topic: str) -> Route | None:
        await anyio.sleep(ROUTE_S)
        return await refresh(self, topic)

    monkeypatch.setattr(Routes, "refresh", slow)

    async def body() -> None:
        topics = [f"t{number}" for number in range(200)]
        cluster = Cluster({"a": 1}, topics=dict.fromkeys(topics, 4))
        async with client_of(cluster) as mq:
            assignment = Assignment(
                mq.instance,
                PushOptions(dict.fromkeys(topics, Tag()), group="g", mode="broadcast"),
                {},
                cast(QueueSource, None),
                Holds(mq.instance, "g", {}, lambda queue: None),
                mq.instance.tasks,
                lambda change: None,
            )
            began = anyio.current_time()
            await assignment.discover()
            assert anyio.current_time() - began < 5 * ROUTE_S
            assert len(assignment._known_at_start) == 800

    run("trio", body)


def test_the_first_error_propagates_unwrapped() -> None:
    async def work(number: int) -> int:
        await anyio.sleep(number)
        if number == 2:
            raise NoRoute("two")
        return number * number

    async def body() -> None:
        assert await map_concurrently(work, (1, 0, 4), most=2) == [1, 0, 16]
        with pytest.raises(NoRoute, match="two"):
            await map_concurrently(work, range(1000), most=1000)
        assert anyio.current_time() < 60

    run("trio", body)
