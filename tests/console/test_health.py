"""The console's health follows the doctor, and its settings and figures are those in effect."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest
import trio

from broker.env import Env
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.machines import Cluster, Node, open_cluster
from tests.broker.support import SLOW_TIMERS, LoopClock, World
from trimq.client.client import open_client
from trimq.console.dashboard import Dashboard
from trimq.console.drills import Drills
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio
ROOT = Credentials("root", "a long secret")


class Processes(World):
    def env(self, host: str = "10.0.0.1", boot_id: str = "") -> Env:
        return replace(super().env(host, boot_id), pid=7, resident_bytes=lambda: 5 << 20)


@asynccontextmanager
async def console() -> AsyncIterator[tuple[Cluster, Dashboard]]:
    world = Processes()
    async with (
        name_server(world),
        open_cluster(world=world, namesrv=(NAMESRV,), first_account=ROOT, **SLOW_TIMERS) as cluster,
        open_client(
            NAMESRV, world.at("10.0.7.1"), LoopClock(), random.Random(1), client_id="console", credentials=ROOT
        ) as client,
        trio.open_nursery() as nursery,
    ):
        await cluster.ready()
        await trio.sleep(5)
        yield cluster, Dashboard(client, Drills(nursery), nursery)
        nursery.cancel_scope.cancel()


def watch(dashboard: Dashboard, *feeds: str) -> dict[str, Any]:
    """Return the latest reading of each feed, kept up to date."""
    latest: dict[str, Any] = {}
    for name in feeds:
        dashboard.feeds.watch(name, {}, lambda reading, name=name: latest.update({name: json.loads(reading)["data"]}))
    return latest


async def test_a_dead_node_is_a_finding_at_once_and_is_forgotten_once_replaced(autojump_clock: object) -> None:
    async with console() as (cluster, dashboard):
        shown = watch(dashboard, "health", "pulse")
        await trio.sleep(4)
        assert shown["health"] == {"changes": shown["pulse"]["changes"], "findings": []}
        await cluster.nodes[2].kill()
        await trio.sleep(8)  # before the next periodic check
        assert [each["what"] for each in shown["health"]["findings"]] == ["n2 of broker-a is not responding"]

        cluster.changes["nodes"] = 4
        cluster.nodes.append(new := Node(cluster, 3))
        await new.start()
        await dashboard.admin.add_replica("broker-a", "10.0.0.4:10911")
        await dashboard.admin.promote_learner("broker-a", "n3")
        await dashboard.admin.remove_replica("broker-a", "n2")
        await trio.sleep(15)
        (group,) = shown["pulse"]["groups"]
        assert [(each["node"], each["alive"]) for each in group["replicas"]] == [(f"n{n}", True) for n in (0, 1, 3)]
        assert shown["health"] == {"changes": shown["pulse"]["changes"], "findings": []}


async def test_settings_are_those_in_effect_on_a_secured_raft_group(autojump_clock: object) -> None:
    async with console() as (_, dashboard):
        shown = dict((await dashboard.kinds["settings"].read({}))["keys"])
        assert sorted(shown["brokerRole"]) == ["SLAVE", "SLAVE", "SYNC_MASTER"]
        assert len(set(shown["brokerId"])) == 3
        same = {"aclEnable": "true", "authorizationEnabled": "true", "flushDiskType": "SYNC_FLUSH"}
        assert {key: set(shown[key]) for key in same} == {key: {value} for key, value in same.items()}


async def test_topics_have_sizes_and_replicas_their_memory_and_connections(autojump_clock: object) -> None:
    async with console() as (_, dashboard):
        for name in ("big", "empty"):
            await dashboard.actions["create_topic"]({"name": name, "queues": "2"})
        for _ in range(5):
            await dashboard.actions["send"]({"topic": "big", "body": "x" * 2000})
        shown = watch(dashboard, "topics", "pulse")
        await trio.sleep(4)
        sizes = {row["name"]: row["bytes"] for row in shown["topics"]["rows"]}
        assert sizes["empty"] == 0
        assert 10_000 < sizes["big"] < 12_000
        assert (await dashboard.kinds["topic"].read({"name": "big"}))["bytes"] == sizes["big"]
        replicas = shown["pulse"]["groups"][0]["replicas"]
        assert [(each["memory"], each["connections"] > 0) for each in replicas] == [(5 << 20, True)] * 3
