"""The commands show the directory's home, and move it when it leaves."""

import pytest
import trio

from tests.cli.site import open_site

pytestmark = pytest.mark.trio


async def test_the_home_is_shown_and_moved(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("broker home broker-a")
        assert "from broker-a" in (await site.run("broker list")).stdout
        assert "broker-b is the home, instead of broker-a" in (await site.run("broker home broker-b")).stdout
        assert "from broker-b" in (await site.run("broker list")).stdout


@pytest.mark.parametrize("is_drained", [True, False])
async def test_a_home_that_is_drained_or_deleted_has_a_successor(monkeypatch, autojump_clock, is_drained):
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("broker home broker-b")
        if is_drained:
            await site.succeed("topic delete T --yes")
            await site.run("broker drain broker-b --yes --wait 5")
        site.stop_b.cancel()
        await trio.sleep(3)
        if not is_drained:
            await site.succeed("broker delete broker-b --force --yes")
            await trio.sleep(3)
        async with site.connect() as mq:
            await mq.admin.create_topic("new", groups=["broker-a"])
            assert (await mq.admin.replica_groups())[0].directory.home == "broker-a"
