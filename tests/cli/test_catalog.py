"""Differences between replica groups: `doctor` reports them, `group sync` and `group drain` copy what is missing."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping

import pytest
import trio
from trio.testing import MockClock

from tests.broker.helpers.registration import NAMESRV
from tests.cli.site import Site, login, open_site
from trimq.admin.catalog import read_catalogs
from trimq.admin.session import open_session
from trimq.console.dashboard import Dashboard
from trimq.console.drills import Drills
from trimq.errors import BadRequest, Disconnected
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

pytestmark = pytest.mark.trio


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> AsyncIterator[Site]:
    async with open_site(monkeypatch, autojump_clock) as opened:
        yield opened


async def findings(site: Site, environment: Mapping[str, str | None] | None = None) -> list[str]:
    """Return only the findings about the catalog, since the site always has a group without consumers.

    Its brokers have no login either, so only commands copy the catalog.
    """
    found = [each["what"] for each in json.loads((await site.run("doctor --json", environment)).stdout)]
    found = [what for what in found if "does not catch up" not in what]
    return [
        what for what in found if not what.startswith(("consumer group g has no consumers", "anyone who can reach"))
    ]


async def run_all(site: Site, *lines: str) -> None:
    for line in lines:
        await site.succeed(line)
        await trio.sleep(0.1)


async def test_doctor_reports_each_kind_of_difference_and_sync_adds_what_is_missing(
    site: Site, autojump_clock: MockClock
) -> None:
    await site.add_accounts()
    await run_all(site, "account add watcher --look --secret secret-of-watcher")
    assert await findings(site) == await findings(site, login("watcher")) == ["g has new dead letters"]
    await site.succeed("dlq purge g --yes")
    assert await findings(site) == await findings(site, login("watcher")) == []
    async with site.connect() as mq:
        await mq.instance.call("broker-b", Command(code=RequestCode.AUTH_DELETE_USER, ext={"username": "idle"}))
    await run_all(
        site,
        "account add shop --send T --secret secret-of-shop -b broker-a",
        "admin updateSubGroup -g billing -r 3 -b broker-b",
        "admin updateSubGroup -g audit -r 3",
        "admin updateSubGroup -g audit -r 4 -b broker-a",
        "admin updateSubGroup -g ordinary -b broker-a",
        "admin updateTopic -t prices -b broker-a -a +cleanup.policy=COMPACTION",
        "admin updateTopic -t prices -b broker-b",
    )
    staying = [
        "the kind of topic prices differs between replica groups",
        "broker-a still has account idle",
        "replica groups disagree on consumer group audit",
    ]
    missing = ["broker-b is missing account shop", "broker-a is missing consumer group billing"]
    assert sorted(await findings(site)) == sorted(staying + missing)
    assert "replica groups disagree on the accounts, consumer group audit" in await findings(site, login("watcher"))
    added = json.loads(await site.succeed("admin group sync --json"))
    assert added == {"broker-a": ["consumer group billing"], "broker-b": ["account shop", "consumer group ordinary"]}
    assert await findings(site) == staying
    assert (await site.run("admin sendMessage -t T -p x -b broker-b -i 0", login("shop"))).exit_code == 0


async def test_a_drained_replica_group_hands_over_entries_that_were_not_deleted(
    site: Site, autojump_clock: MockClock
) -> None:
    await run_all(
        site,
        "admin updateSubGroup -g billing -r 3 -b broker-b",
        "admin updateSubGroup -g gone -r 3",
        "admin deleteSubGroup -g gone -b broker-a --yes",
    )
    assert (
        "broker-a: receives consumer group billing\n"
        in (await site.run("admin group drain -g broker-b --yes --wait 0")).stdout
    )
    groups = (await site.a.ready()).replica().state.groups
    assert [name for name in ("billing", "gone") if groups.get(name)] == ["billing"]


async def test_a_catalog_that_cannot_be_read_is_an_error_that_a_drain_retries(
    site: Site, autojump_clock: MockClock
) -> None:
    async with open_session(NAMESRV) as session:
        leaders = await session.leaders()
        await site.lose_group()
        with pytest.raises(Disconnected):
            await read_catalogs(session, leaders)


async def test_a_permission_is_changed_wherever_the_topic_is(site: Site, autojump_clock: MockClock) -> None:
    await run_all(site, "admin updateTopic -t single -b broker-b")
    assert [row["broker"] for row in json.loads(await site.succeed("admin updateTopicPerm -t single -p 4 --json"))] == [
        "broker-b"
    ]
    assert (await site.run("admin updateTopicPerm -t single -p 4 -b broker-a")).exit_code == 1
    assert (await site.run("admin updateTopicPerm -t nowhere -p 4")).exit_code == 1


async def test_a_writable_topic_in_a_drained_replica_group_is_reported(site: Site, autojump_clock: MockClock) -> None:
    assert (await site.run("admin updateTopic -t early")).stderr == ""
    await site.run("admin group drain -g broker-b --yes --wait 0")
    await trio.sleep(1)
    assert not [each for each in await findings(site) if "drained" in each]
    created = await site.run("admin updateTopic -t late")
    assert (created.exit_code, "broker-b is drained" in created.stderr) == (0, True)
    assert "broker-b is drained but still accepts messages for late" in await findings(site)


async def test_an_account_that_sees_nothing_creates_its_first_topic_and_group(
    site: Site, autojump_clock: MockClock
) -> None:
    await site.add_accounts()
    async with site.connect() as mq:
        rights = [("Topic:shop-*", "Create"), ("Group:shop-*", "Create"), ("Group:shop-*", "Sub")]
        await mq.admin.create_account("shop", secret="secret-of-shop", rights=rights)
    await trio.sleep(1)
    site.environment = login("shop")
    await site.succeed("topic create shop-a")
    assert "shop may not" in (await site.run("topic create shop-a -q 9")).stderr  # it exists, but is hidden
    await site.succeed("group create shop-a")
    assert "already exists" in (await site.run("group create shop-a")).stderr


async def test_a_new_topic_avoids_a_drained_replica_group_and_keeps_to_its_kinds(
    site: Site, autojump_clock: MockClock
) -> None:
    async with site.connect() as mq, trio.open_nursery() as tasks:
        drained = await mq.admin.drain_replica_group("broker-b", wait_s=0)
        assert drained.steps
        assert drained.left
        await trio.sleep(1)
        await Dashboard(mq, Drills(tasks), tasks).actions["create_topic"]({"name": "new", "perm": "4"})
        info = await mq.admin.topic_info("new")
        assert (list(info.brokers), info.perm) == (["broker-a"], 4)

        await mq.admin.put_topic("old", broker="broker-b")
        refused = await site.run("topic create old --compacted")
        assert (refused.exit_code, "already exists in broker-b" in refused.stderr) == (1, True)
        with pytest.raises(BadRequest, match="plain in replica group broker-b"):
            await mq.admin.create_topic("old", compacted=True)
        tasks.cancel_scope.cancel()
