"""A backup that is restored some time after it was taken, and messages at the limits of what a broker accepts."""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio

from tests.client.helpers.clusters import in_cluster, restart, stored
from trimq import Message, Outcome, Start
from trimq.backup.restore import QueueCopier
from trimq.client.model import from_ms
from trimq.errors import SendUnknown


@asynccontextmanager
async def restored(old, folder, *, after=0):
    assert (await old.command("backup", folder)).ok
    await old.shut_down()
    await trio.sleep(after)
    new = await old.start_another(1)
    for _ in range(2):
        assert (await new.command("restore", folder)).ok
    async with new.connect() as there:
        yield there


@pytest.mark.parametrize("after", [0, 35, 60])
@pytest.mark.parametrize("spooled", [False, True])
def test_timers_arrive_in_order_of_due_time(after, spooled, tmp_path, monkeypatch):
    if spooled:
        monkeypatch.setattr("trimq.backup.delayed.MEMORY_BYTES", 500)
        monkeypatch.setattr("trimq.backup.delayed.BATCH_BYTES", 500)

    @in_cluster(groups=1)
    async def scenario(old, mq):
        for seconds in 50, 20, 40, 30, 10:
            await mq.send("t", str(seconds), delay=timedelta(seconds=seconds), order_key="k")
        async with restored(old, tmp_path, after=after) as there, there.pull() as reader:
            await trio.sleep(60 - after)
            assert [each.text async for each in reader.iterate("t")] == ["10", "20", "30", "40", "50"]

    scenario()


def test_a_timer_with_the_longest_properties_keeps_its_time(tmp_path):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        due = trio.current_time() + 100
        await mq.send("t", "x", properties={"p": "x" * 32639}, delay=timedelta(seconds=100))
        async with restored(old, tmp_path, after=30) as there:
            await trio.sleep_until(due - 1)
            assert await stored(there) == []
            await trio.sleep_until(due + 2)
            assert await stored(there) == ["x"]

    scenario()


def test_a_retry_with_the_longest_names_is_restored(tmp_path):
    topic, group = "t" * 127, "g" * 120

    @in_cluster(groups=1)
    async def scenario(old, mq):
        await mq.admin.create_topic(topic, queues=1)
        await mq.send(topic, "x")
        async with mq.pop(topic, group=group, start=Start.FIRST) as jobs:
            await (await anext(jobs)).retry()
            await (await anext(jobs)).ack()
        async with restored(old, tmp_path) as there:
            assert await stored(there, f"%RETRY%{group}+{topic}") == ["x"]

    scenario()


def test_skipped_occurrences_are_reported(tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        await mq.repeat("t", "x", name="often", cron="* * * * *")
        await mq.repeat("t", "x", name="seldom", cron="@yearly")
        async with restored(old, tmp_path, after=70) as there:
            assert len(await there.admin.schedules()) == 2

    scenario()
    assert caplog.text.count("skips its occurrences") == 1
    assert "schedule often of t skips" in caplog.text


def test_an_abandoned_transaction_is_reported(tmp_path, caplog):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        async def check(message):
            return Outcome.UNKNOWN

        async with mq.producer("p", check=check) as producer:
            with pytest.raises(SendUnknown):
                async with producer.transaction(Message.of("t", "x")):
                    await trio.sleep(50)
        assert (await old.command("backup", tmp_path)).ok

    scenario()
    assert "omitting 1 transaction that broker-a has given up on" in caplog.text


@pytest.mark.parametrize("lead", [0.07, 0.08, 0.09])
def test_timers_that_become_due_during_the_restore_keep_their_order(lead, tmp_path):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        texts = [str(number) for number in range(300)]
        due, at = trio.current_time() + 20, from_ms(mq.instance.clock.wall_ms() + 20_000)
        for text in texts:
            await mq.send("t", text, at=at, order_key="k")
        assert (await old.command("backup", tmp_path)).ok
        new = await old.start_another(1)
        await trio.sleep_until(due - lead)
        assert (await new.command("restore", tmp_path)).ok
        await trio.sleep(3)
        async with new.connect() as there, there.pull() as reader:
            assert [each.text async for each in reader.iterate("t")] == texts

    scenario()


def test_a_restore_that_resumes_at_once_keeps_the_order_of_timers(tmp_path, monkeypatch):
    put = QueueCopier.put

    async def put_one(copier, records, *, delayed):
        await put(copier, records[:1], delayed=delayed)
        raise SendUnknown("interrupted")

    @in_cluster(groups=1)
    async def scenario(old, mq):
        due = trio.current_time() + 20
        for text in "ab":
            await mq.send("t", text, delay=timedelta(seconds=20), order_key="k")
        assert (await old.command("backup", tmp_path)).ok
        new = await old.start_another(1)
        await trio.sleep_until(due - 0.5)
        with monkeypatch.context() as patch:
            patch.setattr(QueueCopier, "put", put_one)
            assert not (await new.command("restore", tmp_path)).ok
        await trio.sleep(1)
        assert (await new.command("restore", tmp_path)).ok
        async with new.connect() as there, there.pull() as reader:
            assert [each.text async for each in reader.iterate("t")] == ["a", "b"]

    scenario()


def test_timers_of_two_topics_may_share_their_id_and_time(tmp_path):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        now, hour = mq.instance.clock.wall_ms(), 3_600_000
        await mq.admin.create_topic("u", queues=1)
        for topic in "tu":
            async with mq.producer() as producer:
                await producer.send(Message(topic=topic, body=b"x", id="order-1", at=from_ms(now + 60 * hour)))
            if topic == "t":  # the broker moves this one closer to its time
                await restart(old, clock_ms=now + 40 * hour)
                await trio.sleep(10)
        async with restored(old, tmp_path) as there:
            assert sorted(each.topic for each in await there.admin.timers()) == ["t", "u"]

    scenario()


def test_a_timer_is_not_postponed_past_its_expiry(tmp_path):
    @in_cluster(groups=1)
    async def scenario(old, mq):
        due = trio.current_time() + 20
        await mq.send("t", "x", delay=timedelta(seconds=20), ttl=timedelta(seconds=21))
        assert (await old.command("backup", tmp_path)).ok
        new = await old.start_another(1)
        await trio.sleep_until(due - 0.5)
        assert (await new.command("restore", tmp_path)).ok
        await trio.sleep_until(due + 0.5)
        async with new.connect() as there:
            assert await stored(there) == ["x"]

    scenario()
