"""No page or action of the console reports health or success that it could not observe.

Every feed and action is listed here, so a new one fails these tests until it is classified.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

import trimq
from tests.cli.site import NO_LOGIN, Site, login, open_site
from trimq.console.dashboard import Dashboard
from trimq.console.drills import Drills
from trimq.console.feeds import READ_S, outcome
from trimq.message.trace import TRACE_TOPIC

pytestmark = pytest.mark.trio

PLACE = {"topic": "T", "queue": "broker-a:0", "offset": "0"}
PAGES: list[tuple[str, dict[str, str]]] = [
    ("tasks", {}),
    ("tasks", {"q": "k"}),
    ("jobs", {"task": "T"}),
    ("job", {"task": "T", "group": "g", "id": "0" * 32}),
    ("topics", {}),
    ("topic", {"name": "T"}),
    ("groups", {}),
    ("group", {"name": "g"}),
    ("messages", {"topic": "T"}),
    ("messages", {"topic": "T", "key": "k"}),
    ("message", PLACE),
    ("message", {"id": "0" * 32}),
    ("waiting", {}),
    ("waiting", {"kind": "schedules"}),
    ("waiting", {"kind": "transactions"}),
    ("traffic", {}),
    ("history", {"kind": "topic", "name": "T"}),
    ("dead", {}),
    ("dead", {"group": "g"}),
    ("dead", {"group": "unused"}),
    ("settings", {}),
    ("settings", {"figures": "yes"}),
    ("search", {"q": "T"}),
    ("accounts", {}),
]
VERDICTS = ("cluster", "pulse", "health")
LOCAL = ("drill",)
"""Feeds that do not depend on the cluster: the last drill on the console's machine."""

ACTIONS: dict[str, dict[str, str]] = {
    "preview_delete_topic": {"name": "T"},
    "preview_reset": {"group": "g", "topic": "T", "to": "first"},
    "definitions": {},
    "export_letters": {"group": "g"},
    "retry_jobs": {"task": "T", "group": "g", "ids": "0" * 32},
    "cancel_jobs": {"task": "T", "group": "g", "ids": "0" * 32},
    "redrive": {"group": "g"},
    "reset": {"group": "g", "topic": "T", "to": "first"},
    "enable": {"group": "g", "on": "yes"},
    "clone": {"group": "g", "name": "h"},
    "create_group": {"name": "h"},
    "create_topic": {"name": "N"},
    "update_topic": {"name": "T", "perm": "6"},
    "set_retention": {"name": "T", "age": "2d"},
    "transfer": {"group": "broker-a"},
    "cancel_timer": {"topic": "T", "id": "0" * 32},
    "consume": {**PLACE, "group": "g", "client": "member"},
    "stack": {"group": "g", "client": "member"},
    "set_config": {"key": "fileReservedTime", "value": "48"},
    "add_account": {"name": "new"},
    "grant": {"name": "idle", "look": "yes"},
    "revoke": {"name": "idle", "resource": "Cluster:*"},
    "enable_account": {"name": "idle", "on": "yes"},
    "rotate": {"name": "idle"},
    "finish_rotation": {"name": "idle", "force": "yes"},
    "remove_account": {"name": "idle"},
    "delete_group": {"group": "g"},
    "delete_topic": {"name": "T"},
}
ANY_GROUP: dict[str, dict[str, str]] = {
    "send": {"topic": "T", "body": "x"},
    "drill": {},
    "stop_drill": {},
    "create_schedule": {"topic": "T", "name": "s", "cron": "0 3 * * *"},
    "delete_schedule": {"topic": "T", "name": "s"},
}
"""Actions that need rights, but not every replica group."""


class Console:
    """The feeds and actions of one account, as JSON."""

    def __init__(self, dashboard: Dashboard) -> None:
        self.feeds, self.actions = dashboard.kinds, dashboard.actions
        assert set(self.feeds) == {*dict(PAGES), *VERDICTS, *LOCAL}
        assert set(self.actions) == {*ACTIONS, *ANY_GROUP}

    async def read(self, name: str, arguments: Mapping[str, str]) -> Any:
        with trio.move_on_after(READ_S):
            return msgspec.to_builtins(await outcome("data", self.feeds[name].read(arguments)))
        return {"error": "timeout"}

    async def complete_pages(self) -> list[tuple[str, dict[str, str]]]:
        """The pages that show neither an error nor a warning that data is missing."""
        readings = [(page, await self.read(*page)) for page in PAGES]
        assert not [reading for _, reading in readings if "internal console error" in reading.get("error", "")]
        return [page for page, reading in readings if "data" in reading and not reading["data"]["silent"]]

    async def successes(self, actions: Mapping[str, Mapping[str, str]]) -> list[str]:
        results = {name: await outcome("done", self.actions[name](actions[name])) for name in actions}
        assert not [result for result in results.values() if "internal console error" in str(result.get("error"))]
        partly = {name for name, it in results.items() if isinstance(it.get("done"), dict) and it["done"].get("failed")}
        return [name for name, result in results.items() if "done" in result and name not in partly]


@asynccontextmanager
async def open_console(site: Site, who: Mapping[str, str | None]) -> AsyncIterator[Console]:
    async with (
        site.connect(who, default_timeout=5.0) as client,
        trio.open_nursery() as nursery,
    ):
        console = Console(Dashboard(client, Drills(nursery), nursery))
        await trio.sleep(2)
        yield console
        nursery.cancel_scope.cancel()


async def test_an_admin_sees_complete_pages(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        async with open_console(site, login("root")) as console:
            async with site.connect() as mq, mq.pop("T", group="worker", start=trimq.Start.FIRST) as jobs:
                await anext(jobs)
            assert await console.complete_pages() == [page for page in PAGES if page != ("message", {"id": "0" * 32})]
            assert set(ACTIONS) - set(await console.successes(ACTIONS)) == {"cancel_timer", "consume", "stack"}


@pytest.mark.parametrize(
    "who", [NO_LOGIN, login("root", "a-wrong-secret"), login("idle")], ids=["no login", "wrong secret", "no rights"]
)
async def test_nothing_succeeds_when_it_is_refused(
    who: Mapping[str, str | None], monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        async with open_console(site, who) as console:
            assert await console.complete_pages() == []
            assert {each["state"] for each in (await console.read("health", {}))["data"]["findings"]} == {"unknown"}
            for name in ("cluster", "pulse"):
                assert [group["hidden"] for group in (await console.read(name, {}))["data"]["groups"]] == [True, True]
            assert await console.successes({"stop_drill": {}}) == [], "before a drill could start"
            assert await console.successes(ACTIONS | ANY_GROUP) == []


@pytest.mark.parametrize("outage", [Site.lose_majority, Site.lose_group])
async def test_a_partial_result_is_marked(
    outage: Any, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        await outage(site)
        async with open_console(site, login("root")) as console:
            served_by_followers = [page for page in PAGES if page[0] == "settings"] * (outage is Site.lose_majority)
            assert await console.complete_pages() == served_by_followers
            groups = (await console.read("groups", {}))["data"]
            assert ([row["lag"] for row in groups["rows"]], list(groups["silent"])) == ([1], ["broker-a"])
            assert "unhealthy" in {each["state"] for each in (await console.read("health", {}))["data"]["findings"]}
            leaders = {
                group["name"]: group["leader"] for group in (await console.read("cluster", {}))["data"]["groups"]
            }
            assert leaders.keys() == {"broker-a", "broker-b"}
            assert leaders["broker-a"] is None
            assert await console.successes(ACTIONS) == []


@pytest.mark.parametrize("outage", [Site.lose_majority, Site.lose_group])
async def test_a_trace_that_cannot_be_read_is_not_shown_as_empty(outage, monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        async with site.connect() as mq:
            await mq.admin.put_topic(TRACE_TOPIC, broker="broker-a")
            await mq.admin.put_topic("U", broker="broker-b")
            receipt = await mq.send("U", b"paid")
        place = {"topic": "U", "queue": f"broker-b:{receipt.queue.id}", "offset": "0"}
        await outage(site)
        async with open_console(site, NO_LOGIN) as console:
            assert "trace" in (await console.read("message", place))["data"]["silent"]
