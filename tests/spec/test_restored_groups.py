"""Consumers that run at the destination of a restore or a mirror."""

from unittest.mock import patch

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Start
from trimq.errors import NoRoute


async def finish_after_a_retry(mq):
    await mq.send("t", "job")
    async with mq.pop("t", group="g", start=Start.FIRST) as jobs:
        await (await anext(jobs)).retry()
        await (await anext(jobs)).ack()
    await trio.sleep(2)


def test_a_restore_gives_no_finished_retry_to_a_running_pop_consumer(tmp_path):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        await finish_after_a_retry(mq)
        await mq.admin.purge_topic("t")
        assert (await old.command("backup", tmp_path)).ok
        new = await old.start_another(1)
        async with new.connect() as there:
            await there.admin.create_topic("t", queues=2)
            async with there.pop("t", group="g"):
                assert "would get finished messages" in (await new.command("restore", tmp_path)).errors

    scenario()


@pytest.mark.parametrize("tool", ["restore", "mirror"])
def test_a_consumer_that_runs_before_its_offsets_arrive_is_reported(tool, tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        await finish_after_a_retry(mq)
        new = await old.start_another(1)
        async with new.connect() as there:
            await there.admin.create_topic("t", queues=2)
            command = tool, tmp_path / "state"
            if tool == "mirror":
                command += "--from", "source:1", "--until-quiet", 1
            else:
                assert (await old.command("backup", tmp_path / "state")).ok
                with patch("trimq.backup.restore.set_offsets", side_effect=NoRoute("interrupted")):
                    assert not (await new.command(*command)).ok
            async with there.pop("t", group="g"):
                assert (await new.command(*command, source=old)).ok

    scenario()
    assert "may get finished messages again" in caplog.text


def test_a_mirror_reports_a_consumer_whose_copied_offsets_are_outdated(tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        new = await old.start_another(1)
        mirror = "mirror", tmp_path / "state", "--from", "source:1", "--until-quiet", 1
        await finish_after_a_retry(mq)
        assert (await new.command(*mirror, source=old)).ok
        async with new.connect() as there, there.pop("t", group="g"):
            assert (await new.command(*mirror, source=old)).ok
            assert "may get finished messages again" not in caplog.text
            await finish_after_a_retry(mq)
            assert (await new.command(*mirror, source=old)).ok

    scenario()
    assert "may get finished messages again" in caplog.text
