"""Retries and dead letters of messages that are moved, deleted or expired meanwhile."""

from datetime import timedelta
from unittest.mock import patch

import pytest
import trio

from broker.topics.compaction import Compaction
from tests.client.helpers.jobs import letters
from tests.spec.deployment import Deployment, Setup, simulated_tools
from trimq import Start
from trimq.sim import run_simulation

A, B = "broker-a", "broker-b"
FIRST = {"group": "g", "start": Start.FIRST}


def run(scenario, nodes=1):
    async def main(sim):
        cluster = Deployment(sim, setup)
        await cluster.wait_ready(sim.groups)
        async with cluster.connect() as mq:
            await scenario(cluster, mq)

    setup = Setup(nodes=nodes)
    with simulated_tools():
        run_simulation(main, seed=1, settings=setup.settings(), limit_s=300)


async def command(cluster, line):
    output = await cluster.command(*line.split())
    assert output.ok, output
    await trio.sleep(1)


async def send_and_move(cluster, mq, count=1):
    """Store messages in broker-b, and make broker-a the owner of their queue."""
    await command(cluster, f"topic spread t --queues 1 --on {B} --yes")
    for _ in range(count):
        await mq.send("t", "job")
    await command(cluster, f"topic move t 0 --to {A} --yes")


def test_a_moved_message_is_retried_after_a_purge():
    async def scenario(cluster, mq):
        await send_and_move(cluster, mq)
        async with mq.pop("t", **FIRST) as jobs:
            await (await anext(jobs)).retry(timedelta(seconds=25))
            await mq.admin.purge_topic("t")
            assert [(job.text, job.attempt) for job in await jobs.receive(wait=30)] == [("job", 2)]

    run(scenario)


def test_an_earlier_delivery_cannot_dead_letter_a_moved_message():
    async def scenario(cluster, mq):
        await send_and_move(cluster, mq)
        async with mq.pop("t", invisible=2, **FIRST) as jobs:
            first, second = await anext(jobs), await anext(jobs)
            await second.ack()
            await first.dead_letter()
        await trio.sleep(1)
        assert await letters(mq) == []

    run(scenario)


def test_an_unreachable_replica_group_delays_no_retry_of_another_topic():
    async def scenario(cluster, mq):
        sim = cluster.sim
        assert await sim.until(lambda: len({sim.leader(A), sim.leader(B)} - {None}) == 2, 60)
        await mq.admin.create_topic("local", queues=1, groups=[A])
        await send_and_move(cluster, mq, count=5)
        async with mq.pop("t", **FIRST) as jobs:
            for job in await jobs.receive():
                await job.retry(timedelta(seconds=1))
        sim.net.partition(sim.leader(B).ip, sim.leader(A).ip)
        await mq.send("local", "job")
        async with mq.pop("local", **FIRST) as jobs:
            await (await anext(jobs)).retry(timedelta(seconds=2))
            assert [job.attempt for job in await jobs.receive(wait=2.5)] == [2]

    run(scenario, nodes=3)


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
def test_a_reader_of_dead_letters_gets_its_retries_after_their_topic_is_deleted(mode):
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=1)
        await mq.send("t", "job")
        async with mq.pop("t", group="first", start=Start.FIRST) as jobs:
            await (await anext(jobs)).dead_letter()
        async with getattr(mq, mode)("%DLQ%first", **FIRST) as dead:
            await (await anext(dead)).retry(timedelta(seconds=1))
            await (await anext(dead)).retry(timedelta(seconds=5))
            await mq.admin.delete_topic("t")
            with trio.fail_after(10):
                await (await anext(dead)).dead_letter()
        await trio.sleep(1)
        assert await letters(mq) == [(b"job", 4)]

    run(scenario)


def test_a_redriven_lite_message_does_not_expire():
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=1, lite=True)
        await trio.sleep(1)
        await mq.admin.update_topic("t", attributes="+lite.topic.expiration=1")
        await mq.send("t", "job", lite_topic="a")
        async with mq.lite("t", group="g", lite_topics=["a"]) as jobs:
            await (await anext(jobs)).dead_letter()
            await trio.sleep(1)
            await command(cluster, "dlq redrive g --all")
            await (await anext(jobs)).retry(timedelta(seconds=75))
            assert [job.attempt for job in await jobs.receive(wait=80)] == [2]

    run(scenario)


def test_an_offset_query_of_a_pop_member_is_no_change_to_pull():
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=1)
        await mq.send("t", "job")
        async with mq.pop("t", **FIRST) as jobs, mq.pull(group="g") as reader:
            job = await anext(jobs)
            assert await reader.committed(job.queue) == 0
            await job.release()
            assert (await anext(jobs)).position == job.position

    run(scenario)


@pytest.mark.parametrize("by", ["backup", "mirror"])
@pytest.mark.parametrize("moved", [False, True])
def test_a_waiting_retry_of_a_purged_message_reaches_a_copy_of_the_cluster(by, moved, tmp_path):
    async def scenario(cluster, mq):
        if moved:
            await send_and_move(cluster, mq)
        else:
            await mq.admin.create_topic("t", queues=1)
            await mq.send("t", "job")
        async with mq.pop("t", **FIRST) as jobs:
            await (await anext(jobs)).retry(timedelta(seconds=20))
        await mq.admin.purge_topic("t")
        copy = await cluster.start_another(groups=2)
        if by == "backup":
            await command(cluster, f"backup {tmp_path}/backup")
            await command(copy, f"restore {tmp_path}/backup")
        else:
            mirror = "mirror", tmp_path / "state", "--from", "source:1", "--until-quiet", 1
            assert "keep the source running" in (await copy.command(*mirror, source=cluster)).errors
            await trio.sleep(20)
            assert "keep the source running" not in (await copy.command(*mirror, source=cluster)).errors
        async with copy.connect() as other, other.pop("t", **FIRST) as jobs:
            with trio.fail_after(30):
                async with await anext(jobs) as message:
                    assert (message.topic, message.text) == ("t", "job")

    run(scenario)


@pytest.mark.parametrize("has_failed", [True, False])
def test_a_purged_message_that_may_be_retried_is_lag_and_keeps_its_queue(has_failed):
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=2, groups=[B])
        assert (await mq.send("t", "job", order_key="a")).queue.id == 1
        async with mq.pop("t", **FIRST) as jobs:
            job = await anext(jobs)
            if has_failed:
                await job.retry(timedelta(seconds=100))
            await mq.admin.purge_topic("t")
            assert (await mq.admin.lag("g")).messages == 1
            shrunk = await cluster.command("admin", "updateTopic", "-t", "t", "-r", 1, "-w", 1)
            assert "would hide unread messages" in shrunk.stdout + shrunk.errors
            if not has_failed:
                await job.retry(timedelta(seconds=100))
        drained = await cluster.command("admin", "group", "drain", "-g", B, "--yes", "--wait", 40)
        assert not drained.ok
        assert "not consumed by g" in drained.stdout + drained.errors

    run(scenario)


def test_a_waiting_retry_of_a_compacted_message_reaches_a_backup(tmp_path):
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=1, groups=[A], compacted=True)
        for key, text in (("a", "replaced"), ("b", "kept"), ("a", "new")):
            await mq.send("t", text, keys=[key])
        async with mq.pop("t", **FIRST) as jobs:
            for job in await jobs.receive():
                await job.retry(timedelta(seconds=100))
        with patch.object(Compaction, "_is_due", return_value=True):
            await trio.sleep(30)
        async with mq.pull() as reader:
            assert [job.text async for job in reader.iterate("t")] == ["kept", "new"]
        copy = await cluster.start_another(groups=2)
        await command(cluster, f"backup {tmp_path}/backup")
        await command(copy, f"restore {tmp_path}/backup")
        async with copy.connect() as other, other.pop("t", **FIRST) as jobs:
            seen = []
            with trio.move_on_after(100):
                async for job in jobs:
                    async with job:
                        seen.append(job.text)
        assert seen == ["kept", "new", "replaced"]

    run(scenario)
