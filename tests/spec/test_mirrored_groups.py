"""A mirror leaves the settings of a consumer group alone once it has moved."""

import pytest
import trio

from tests.client.helpers.clusters import in_cluster


@pytest.mark.parametrize("mode", ["cluster", "broadcast"])
def test_pausing_a_moved_group_in_the_old_cluster_does_not_pause_it_in_the_new_one(mode, tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        new = await old.start_another(1)
        mirror = "mirror", tmp_path / "state", "--from", "source:1", "--until-quiet", 1
        async with mq.subscribe("t", group="g", mode=mode):
            await trio.sleep(1)
        assert (await new.command(*mirror, source=old)).ok
        async with new.connect() as moved, moved.subscribe("t", group="g", mode=mode) as messages:
            await mq.admin.update_group("g", enabled=False)
            assert (await new.command(*mirror, "--rewind", source=old)).ok
            for text in "first", "second":
                await moved.send("t", text, order_key="k")
                with trio.fail_after(10):
                    async with await anext(messages) as message:
                        assert message.text == text

    scenario()
    assert ("not rewinding" in caplog.text) == (mode == "cluster")


def test_a_mirror_warns_when_it_pauses_a_group(tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        new = await old.start_another(1)
        for enabled in True, False:
            await mq.admin.update_group("g", enabled=enabled)
            await new.command("mirror", tmp_path / "state", "--from", "source:1", "--until-quiet", 1, source=old)
            assert ("g is now paused" in caplog.text) != enabled

    scenario()
