"""`doctor`, `group list` and `clusterList` report what they could not observe, and exit with status 1."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from tests.broker.helpers.registration import NAMESRV
from tests.cli.site import NO_LOGIN, Site, login, open_site

pytestmark = pytest.mark.trio


async def findings(site: Site, environment: Mapping[str, str | None] | None = None) -> dict[str, str]:
    """Return the state of each finding."""
    text, as_json = await site.run("doctor", environment), await site.run("doctor --json", environment)
    found = {each["what"]: each["state"] for each in json.loads(as_json.stdout)}
    assert text.exit_code == as_json.exit_code == (1 if found else 0)
    assert ("no problems found" in text.stdout) == (not found)
    assert all(f"{state}: {what}\n" in text.stdout for what, state in found.items())
    return found


async def make_healthy(site: Site) -> None:
    await site.succeed("account add idle --secret secret-of-idle")
    await trio.sleep(1)
    await site.succeed("admin consumer skip g T")
    await site.succeed("dlq purge g --yes")
    assert await findings(site) == {}


async def test_a_refused_login_is_unknown(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    async with open_site(monkeypatch, autojump_clock, secured=True) as site:
        await make_healthy(site)
        for refused in (NO_LOGIN, login("root", "a-wrong-secret"), login("idle")):
            assert await findings(site, refused) == {
                "broker-a could not be checked": "unknown",
                "broker-b could not be checked": "unknown",
            }
            for line in ("admin group list --json", "admin clusterList --json"):
                result = await site.run(line, refused)
                assert result.exit_code == 1
                assert {row["role"] for row in json.loads(result.stdout)} == {"unknown"}
                assert "is unknown: " in result.stderr
        await site.succeed("account grant idle --look")
        await trio.sleep(1)  # followers apply it with the next heartbeat
        assert await findings(site, login("idle")) == {}


async def test_a_dead_replica_has_no_figures(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.a.nodes[2].kill()
        result = await site.run("admin clusterList --json")
        assert result.exit_code == 1
        assert [(row["role"], row["last"]) for row in json.loads(result.stdout) if row["node"] == "n2"] == [
            ("unknown", None)
        ]
        result = await site.run("admin group list")
        assert (result.exit_code, result.stderr) == (
            1,
            "trimq: the state of broker-a at 10.0.0.3:10911 is unknown: no response\n",
        )


async def test_a_group_that_is_down_is_reported(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    async with open_site(monkeypatch, autojump_clock, secured=True) as site:
        await make_healthy(site)
        await site.lose_group()
        assert await findings(site) == {"broker-a is down": "unhealthy"}
        assert (await site.run("admin group remove -g broker-a --yes")).exit_code == 1
        await site.succeed("admin group remove -g broker-a --force")
        assert await findings(site) == {"broker-a is down": "unhealthy"}
        await site.succeed("admin group remove -g broker-a --force --yes")
        assert await findings(site) == {}


async def test_every_name_server_is_checked(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    async with open_site(monkeypatch, autojump_clock, secured=True) as site:
        await make_healthy(site)
        second = "10.0.8.2:9876"
        both = {"NAMESRV_ADDR": f"{NAMESRV};{second}"}
        assert await findings(site, {"NAMESRV_ADDR": second}) == {"the cluster could not be checked": "unknown"}
        assert await findings(site, both) == {f"name server {second} is not responding": "unhealthy"}
        scope = await site.a.nursery.start(partial(_second_name_server, site))
        assert await findings(site, both) == {f"name server {second} is missing broker-a, broker-b": "unhealthy"}
        scope.cancel()


async def _second_name_server(site: Site, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, NamesrvConfig(), site.world.at("10.0.8.2")))
        task_status.started(nursery.cancel_scope)
