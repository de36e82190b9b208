"""Readers that keep their own offsets skip nothing after a lost tail, even if they return much later."""

from itertools import count
from random import Random

import pytest
import trio

from tests.client.helpers.clusters import stored
from tests.spec.pairs import check_new_messages_arrive, consuming, in_pair, master_and_slave, promote
from trimq.backup.identity import is_same_queue, queue_identity


async def send_all(mq, *bodies):
    return [await mq.send("pay", body, keys=[body]) for body in bodies][-1].queue


@pytest.mark.parametrize("seed", range(6))
def test_a_reader_gets_each_surviving_message_once_through_any_series_of_losses(seed):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        queue, rng = await send_all(mq, "first"), Random(seed)
        seen, offset, numbers = [], 0, count()

        async def catch_up():
            nonlocal offset
            while (batch := await reader.read(queue, offset, max=rng.randint(1, 4), wait=0)).next_offset != offset:
                seen.extend(message.text for message in batch.messages)
                offset = batch.next_offset

        async def work():
            for _ in range(rng.randrange(5)):
                await send_all(mq, str(next(numbers)))
            await trio.sleep(1)
            if rng.random() < 0.6:
                await catch_up()

        async with mq.pull() as reader:
            for _ in range(3):
                await slave.kill()
                await trio.sleep(4)
                await work()
                await promote(mq, master, slave)
                master, slave = slave, master
                await trio.sleep(10)
                await work()
            await catch_up()
        surviving = await stored(mq, "pay")
        assert sorted(body for body in seen if body in surviving) == surviving

    scenario()


@in_pair()
async def test_a_busy_broadcast_consumer_skips_nothing(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    async with consuming(cluster, mode="broadcast", prefetch=5) as seen:
        await send_all(mq, "first")
        await trio.sleep(6)
        await slave.kill()
        await trio.sleep(4)
        await send_all(mq, *["slow"] * 5)
        await trio.sleep(1)
        await promote(mq, master, slave)
        await check_new_messages_arrive(mq, seen)


@pytest.mark.parametrize("compacted", [False, True])
def test_an_offsets_file_from_before_the_loss_skips_nothing(tmp_path, compacted):
    @in_pair()
    async def scenario(cluster, mq):
        async def consume():
            async with consuming(cluster, mode="broadcast", offsets_file=tmp_path / "offsets") as seen:
                await trio.sleep(3)
            return sorted(body for body in seen if len(body) < 10)

        master, slave = await master_and_slave(cluster, mq, compacted=compacted)
        await send_all(mq, "first")
        await slave.kill()
        await send_all(mq, "lost")
        assert await consume() == ["first", "lost"]
        await promote(mq, master, slave)
        await send_all(mq, "a", "b")
        for _ in range(60 * compacted):
            await mq.send("pay", cluster.sim.rng.randbytes(30_000).hex(), keys=["filler"])
        await trio.sleep(610)
        assert await consume() == ["a", "b"]
        assert await consume() == []

    scenario()


@in_pair()
async def test_an_assigned_queue_keeps_its_surviving_prefetched_messages(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    queue = await send_all(mq, "first", "second")
    await slave.kill()
    await send_all(mq, "lost")
    async with mq.pull() as reader:
        await reader.assign({queue: 0})
        await trio.sleep(1)
        assert [message.text for message in await reader.poll(max=1)] == ["first"]
        await promote(mq, master, slave)
        await send_all(mq, "a", "b")
        await trio.sleep(20)
        assert [message.text for message in await reader.poll()] == ["second", "a", "b"]


@in_pair()
async def test_a_copy_cannot_resume_after_messages_that_were_lost(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    queue = await send_all(mq, "first")
    await slave.kill()
    await send_all(mq, "lost")
    async with mq.pull() as reader:
        identities = {end: await queue_identity(reader, queue, end) for end in (1, 2)}
    await promote(mq, master, slave)
    await send_all(mq, "a", "b")
    async with mq.pull() as reader:
        assert [await is_same_queue(reader, queue, end, *identities[end]) for end in (1, 2)] == [True, False]


@in_pair()
async def test_other_reads_neither_go_back_nor_stop_a_reader_from_going_back(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    queue = await send_all(mq, "first")
    await slave.kill()
    await send_all(mq, *["lost"] * 3)
    await trio.sleep(1)
    async with mq.pull() as reader:
        assert (await reader.read(queue, 0)).next_offset == 4
        await promote(mq, master, slave)
        await send_all(mq, *"abcd")
        assert [message.text async for message in reader.iterate("pay", start=2)] == list("bcd")
        assert (await reader.read(queue, 4)).next_offset == 1


@in_pair()
async def test_a_broadcast_consumer_repeats_no_finished_message(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    async with consuming(cluster, mode="broadcast") as seen:
        await send_all(mq, "slow", "finished")
        await slave.kill()
        await send_all(mq, "lost")
        await trio.sleep(1)
        await promote(mq, master, slave)
        await send_all(mq, "new")
        await trio.sleep(30)
    assert [body for body in seen if body != "slow"] == ["finished", "lost", "new"]
