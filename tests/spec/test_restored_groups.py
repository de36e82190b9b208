"""Consumers that run at the destination of a restore or a mirror."""

from unittest.mock import patch

import pytest
import trio

from tests.client.helpers.clusters import in_cluster, stored
from trimq import DeadLetter, Start
from trimq.errors import NoRoute


async def finish_after_a_retry(mq):
    await mq.send("t", "job")
    async with mq.pop("t", group="g", start=Start.FIRST) as jobs:
        await (await anext(jobs)).retry()
        await (await anext(jobs)).ack()
    await trio.sleep(2)


async def backed_up(old, mq, folder, *, purged=False):
    """Back up a finished job and an open one, and return a new cluster that has the empty topic."""
    await finish_after_a_retry(mq)
    if purged:  # only the finished retry remains
        await mq.admin.purge_topic("t")
    await mq.send("t", "open")
    assert (await old.command("backup", folder)).ok
    new = await old.start_another(1)
    async with new.connect() as there:
        for topic in "t", "other":
            await there.admin.create_topic(topic, queues=2)
    return new


async def received(consumer, seconds):
    texts = []

    async def handle(message):
        texts.append(message.text)

    with trio.move_on_after(seconds):
        await consumer.run(handle)
    return texts


@pytest.mark.parametrize(
    ("mode", "topic", "purged"),
    [("subscribe", "t", False), ("subscribe", "t*", False), ("pop", "t", False), ("pop", "t", True)],
)
def test_a_restore_waits_for_a_consumer_that_would_get_finished_messages(mode, topic, purged, tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        new = await backed_up(old, mq, tmp_path, purged=purged)

        async def restore():
            with trio.fail_after(20):
                assert (await new.command("restore", tmp_path)).ok

        async with trio.open_nursery() as nursery, new.connect() as there:
            async with getattr(there, mode)(topic, group="g") as consumer:
                nursery.start_soon(restore)
                assert await received(consumer, 10) == []
            assert "consumers of g would get finished messages" in caplog.text
        async with new.connect() as there, getattr(there, mode)(topic, group="g") as consumer:
            assert await received(consumer, 10) == ["open"]

    scenario()
    assert "ran during the restore" not in caplog.text


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
def test_a_restore_completes_beside_a_consumer_that_stays(mode, tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        new = await backed_up(old, mq, tmp_path)
        async with new.connect() as there, getattr(there, mode)("t", group="g") as consumer:
            assert (await new.command("restore", tmp_path)).ok
            assert "open" in await received(consumer, 10)

    scenario()
    assert "g ran during the restore" in caplog.text


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
def test_a_restore_ignores_a_consumer_that_gets_no_finished_message(mode, tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        new = await backed_up(old, mq, tmp_path)
        for topic in "other", "t":  # it reads another topic, and then nothing is left to copy
            async with new.connect() as there, getattr(there, mode)(topic, group="g"):
                assert (await new.command("restore", tmp_path)).ok

    scenario()
    assert "finished messages" not in caplog.text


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


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
def test_a_consumer_that_adds_dead_letters_does_not_stop_a_restore(mode, tmp_path):
    async def reject(message):
        raise DeadLetter("refused")

    @in_cluster()
    async def scenario(old, mq):
        await mq.admin.create_topic("wide", queues=8)
        for number in range(16):
            await mq.send("wide", str(number))
        async with getattr(mq, mode)("wide", group="g", start=Start.FIRST) as consumer:
            with trio.move_on_after(5):
                await consumer.run(reject)
        assert (await old.command("backup", tmp_path)).ok
        new = await old.start_another(2)
        async with new.connect() as there:
            await there.admin.create_topic("wide", queues=8)
            async with getattr(there, mode)("wide", group="g") as consumer, trio.open_nursery() as nursery:
                nursery.start_soon(consumer.run, reject)
                for _ in range(2):
                    assert (await new.command("restore", tmp_path)).ok
                nursery.cancel_scope.cancel()
            assert await stored(there, "wide") == await stored(mq, "wide")

    scenario()
