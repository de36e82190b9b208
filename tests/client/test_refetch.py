"""What happens to prefetched messages when the broker would no longer deliver them."""

from contextlib import suppress
from datetime import timedelta

import pytest
import trio

from tests.client.helpers.jobs import ONE, fill
from tests.client.helpers.workers import Workers
from tests.client.helpers.workers import fill as fill_t
from trimq import Limits, Start
from trimq.errors import TrimqError
from trimq.sim import simulate

MODES = [{}, {"ordered": True}, {"mode": "broadcast"}, {"kind": "pop", "ordered": True}]
MODES.append({"limits": Limits(per_second=2)})


@pytest.mark.parametrize("options", MODES, ids=str)
@simulate(seeds=1, settings=ONE)
async def test_a_paused_group_starts_no_prefetched_message_and_loses_none(sim, options):
    seen = []

    async def handle(worker, message):
        seen.append((int(message.text), message.attempt))
        await trio.sleep(1)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, range(40))
        workers = Workers(sim, handle, concurrency=8, **options)
        await workers.start()
        await trio.sleep(1.5)
        await mq.admin.update_group("g", enabled=False)
        started = len(seen)
        await trio.sleep(20)
        assert 0 < len(seen) == started < 40
        await mq.admin.update_group("g", enabled=True)
        await trio.sleep(60)
        await workers.stop()
    assert (seen if "ordered" in options else sorted(seen)) == [(number, 1) for number in range(40)]


@pytest.mark.parametrize("options", MODES, ids=str)
@simulate(seeds=1, settings=ONE)
async def test_no_prefetched_message_or_retry_of_a_deleted_topic_starts(sim, options):
    seen = []

    async def handle(worker, message):
        seen.append(message.text)
        if seen == ["0"] and not options:
            raise ValueError
        await trio.sleep(20)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, range(10))
        workers = Workers(sim, handle, concurrency=1, **options)
        await workers.start()
        await trio.sleep(15)  # the first retry is due after 10 s
        await mq.admin.delete_topic("t")
        started = len(seen)
        await trio.sleep(60)
        await workers.stop()
    assert 0 < len(seen) == started


@pytest.mark.parametrize(("source", "is_connected"), [("jo*", True), ("jobs", False)])
@simulate(seeds=1, settings=ONE)
async def test_a_consumer_of_a_pattern_or_one_that_was_away_learns_of_a_deletion(sim, source, is_connected):
    host, client = sim.worker(1)
    async with sim.client() as mq, client as worker:
        await fill(mq, 20)
        async with worker.subscribe(source, group="g", start=Start.FIRST, limits=Limits(messages=16)) as jobs:
            first = await anext(jobs)
            await trio.sleep(1)
            if not is_connected:
                sim.net.reset(host, sim.nodes[0].ip)
                sim.net.partition(host, sim.nodes[0].ip)
            await mq.admin.delete_topic("jobs")
            await sim.heal()
            await trio.sleep(0.5)
            await first.ack()
            with trio.move_on_after(10):
                pytest.fail(f"message {(await anext(jobs)).text} of the deleted topic was delivered")


@pytest.mark.parametrize("options", [{"mode": "broadcast"}, {"ordered": True}], ids=str)
@simulate(seeds=1, settings=ONE)
async def test_a_retry_in_memory_outlasts_the_deletion_of_unread_messages(sim, options):
    seen = []

    async def handle(message):
        seen.append((message.text, message.attempt))
        if seen == [("0", 1)]:
            await message.retry(after=timedelta(seconds=20))

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start=Start.FIRST, **options) as jobs:
            nursery.start_soon(jobs.run, handle)
            await trio.sleep(1)
            jobs.pause()
            await mq.send("jobs", "deleted")
            await mq.admin.purge_topic("jobs")
            await mq.send("jobs", "kept")
            jobs.resume()
            await trio.sleep(40)
    assert sorted(seen) == [("0", 1), ("0", 2), ("kept", 1)]


@pytest.mark.parametrize("options", [{"mode": "broadcast"}, {"ordered": True}], ids=str)
@simulate(seeds=1, settings=ONE)
async def test_a_retry_in_memory_waits_for_the_end_of_a_pause(sim, options):
    attempts = []

    async def handle(worker, message):
        attempts.append(message.attempt)
        if message.attempt == 1:
            await message.retry(after=timedelta(seconds=5))

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, [0])
        workers = Workers(sim, handle, **options)
        await workers.start()
        await trio.sleep(1)
        await mq.admin.update_group("g", enabled=False)
        await trio.sleep(30)
        assert attempts == [1]
        await mq.admin.update_group("g", enabled=True)
        await trio.sleep(2)
        await workers.stop()
    assert attempts == [1, 2]


@pytest.mark.parametrize("crashes", [1, 2])
@simulate(seeds=1, settings=ONE)
async def test_a_pause_also_stops_the_backlog_after_a_crash(sim, crashes):
    started, finished = [], []

    async def handle(worker, message):
        started.append(message.text)
        await trio.sleep(1)
        if len(workers.all) > crashes:
            finished.append(int(message.text))

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, range(40))
        workers = Workers(sim, handle, concurrency=4)
        for number in range(crashes + 1):
            before = len(started)
            worker = await workers.start()
            assert await sim.until(lambda before=before: len(started) > before, 100)
            await trio.sleep(0.5)
            if number < crashes:
                await worker.kill()
        await mq.admin.update_group("g", enabled=False)
        before = len(started)
        await trio.sleep(20)
        assert len(started) == before
        await mq.admin.update_group("g", enabled=True)
        await trio.sleep(60)
        await workers.stop()
    assert sorted(finished) == list(range(40))


@simulate(seeds=4, settings=ONE)
async def test_a_member_learns_of_a_pause_when_it_reconnects(sim):
    seen = []

    async def handle(worker, message):
        seen.append(message.text)
        await trio.sleep(2)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, range(100))
        workers = Workers(sim, handle, concurrency=1)
        await workers.start()
        await trio.sleep(1)
        await sim.nodes[0].kill()
        await trio.sleep(10)
        await sim.nodes[0].start()
        assert await sim.until(lambda: sim.leader("broker-a"), 10)
        await mq.admin.update_group("g", enabled=False)
        await trio.sleep(2)
        started = len(seen)
        await trio.sleep(30)
        await workers.stop()
    assert len(seen) == started


@simulate(seeds=1, settings=ONE)
async def test_a_message_for_direct_consumption_is_not_a_prefetched_one(sim):
    seen = []

    async def handle(worker, message):
        seen.append(message.text)
        await trio.sleep(2)

    async def consume_directly():
        with suppress(TrimqError):
            await mq.admin.consume_directly("g", worker.consumer._instance.client_id, last)

    async with sim.client() as mq, mq.pull() as reader, trio.open_nursery() as nursery:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, range(5))
        *_, last = [message async for message in reader.iterate("t")]
        worker = await Workers(sim, handle, concurrency=1).start()
        await trio.sleep(0.2)
        assert seen == ["0"]
        nursery.start_soon(consume_directly)
        await trio.sleep(0.5)
        await mq.admin.update_group("g", enabled=False)
        await trio.sleep(20)
        await worker.stop()
    assert seen == ["0", "4"]


@pytest.mark.parametrize("ordered", [False, True])
@simulate(seeds=6, settings=ONE)
async def test_the_first_message_of_a_recreated_topic_runs_once(sim, ordered):
    seen = []

    async def handle(worker, message):
        seen.append(message.text)
        await trio.sleep(1)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, range(3))
        worker = await Workers(sim, handle, ordered=ordered).start()
        await trio.sleep(2.5)
        await mq.admin.update_group("g", enabled=False)
        await mq.admin.delete_topic("t")
        await trio.sleep(5)
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, ["new"])
        await mq.admin.update_group("g", enabled=True)
        await trio.sleep(30)
        await worker.stop()
    assert seen.count("new") == 1


@simulate(seeds=1, settings=ONE)
async def test_a_released_message_of_a_deleted_topic_does_not_start_when_that_is_recreated(sim):
    seen = []

    async def handle(worker, message):
        seen.append(message.text)
        if message.text == "old":
            await message.release(timedelta(seconds=3))

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, ["old"])
        worker = await Workers(sim, handle).start()
        await trio.sleep(1)
        await mq.admin.delete_topic("t")
        await trio.sleep(10)
        await mq.admin.create_topic("t", queues=1)
        await fill_t(mq, ["new"])
        await trio.sleep(10)
        await worker.stop()
    assert seen == ["old", "new"]


@simulate(seeds=1, settings=ONE)
async def test_resuming_every_queue_by_name_ends_the_pause_of_a_consumer(sim):
    seen = []

    async def handle(worker, message):
        seen.append(message.text)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        workers = Workers(sim, handle)
        staying, leaving = await workers.start(), await workers.start()
        await trio.sleep(2)
        staying.consumer.pause()
        staying.consumer.resume(*staying.consumer.assignment)
        await leaving.stop()
        for number in range(4):
            await mq.send("t", str(number))
        await trio.sleep(5)
        await staying.stop()
    assert sorted(seen) == list("0123")
