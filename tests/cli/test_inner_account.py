"""Logical queues in a cluster that has accounts and no `innerClientAuthenticationCredentials`."""

from __future__ import annotations

import json
import logging

import pytest
import trio
from trio.testing import MockClock

import trimq
from tests.cli.site import login, open_site

pytestmark = pytest.mark.trio

SETTING = "innerClientAuthenticationCredentials"


async def test_stranded_queues_are_reported_to_operators_and_consumers(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("admin topic spread -t L --queues 1 -g broker-a --yes")
        async with site.connect() as mq:
            await mq.send("L", "before the move")
        await site.succeed("admin topic move -t L -q 0 --to broker-b --yes")
        assert SETTING not in (await site.run("doctor")).output

        added = await site.run("account add root --admin --secret secret-of-root")
        assert (added.exit_code, "secret-of-root" in added.stdout, SETTING in added.stderr) == (0, True, True)
        site.environment = login("root")
        await trio.sleep(1)
        found = {each["what"]: each["next"] for each in json.loads((await site.run("doctor --json")).stdout)}
        assert SETTING in found["logical queues of broker-a, broker-b cannot be fully read or moved"]

        async with site.connect() as mq:
            for consume in (mq.subscribe, mq.pop):
                caplog.clear()
                async with consume("L", group=consume.__name__, start=trimq.Start.FIRST) as consumer:
                    with trio.move_on_after(2):
                        await anext(consumer)
                logged = [each for each in caplog.records if each.name.startswith("trimq.client")]
                assert sum(each.levelno == logging.WARNING and SETTING in each.getMessage() for each in logged) == 1


async def test_spread_changes_nothing_if_its_moves_would_be_refused(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        added = await site.run("account add root --admin --secret secret-of-root")
        assert (added.exit_code, added.stderr) == (0, "")
        site.environment = login("root")
        refused = await site.run("admin topic spread -t L --queues 4 --yes")
        assert (refused.exit_code, SETTING in refused.stderr) == (1, True)
        assert "topic L does not exist" in (await site.run("admin topic spread -t L")).stderr
        await site.succeed("admin topic spread -t L --queues 4 -g broker-a --yes")
