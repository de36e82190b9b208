"""A consumer group that changes its mode keeps its finished messages, its retries and their attempts."""

from datetime import timedelta

import pytest
import trio

from tests.client.helpers.jobs import ONE, fill, opening
from tests.client.helpers.workers import Workers
from trimq import Message
from trimq.sim import simulate

SOON = timedelta(seconds=1)


@pytest.mark.parametrize(
    "modes",
    [("pop", "ordered pop", "push"), ("push", "ordered push", "pop"), ("pop", "ordered push", "ordered pop")],
    ids=" to ".join,
)
@simulate(seeds=1, settings=ONE)
async def test_a_retry_that_fails_in_place_is_delivered_with_its_attempts(sim, modes):
    async with sim.client() as mq:
        await fill(mq, 1)
        for attempt, mode in enumerate(modes, 1):
            async with opening(mq, mode) as jobs:
                with trio.fail_after(30):
                    message = await anext(jobs)
                assert message.attempt == attempt
                await message.retry(SOON)
            await trio.sleep(3)


@simulate(seeds=1, settings=ONE)
async def test_a_lite_consumer_skips_what_a_push_consumer_has_finished(sim):
    async with sim.client() as mq:
        await fill(mq, 4, lite=True)
        async with opening(mq, "push") as jobs:
            for _ in range(4):
                if (message := await anext(jobs)).text != "1":
                    await message.ack()
        assert (await mq.admin.lag("g")).messages == 1
        async with opening(mq, "lite") as jobs:
            message = await anext(jobs)
            assert message.text == "1"
            await message.ack()
            assert await jobs.receive(wait=5) == []


@pytest.mark.parametrize("ordered", [False, True])
@simulate(seeds=1, settings=ONE)
async def test_a_pop_member_waits_until_a_push_member_has_handed_a_queue_over(sim, ordered):
    finished = []

    async def handle(worker, message):
        await trio.sleep(5 if message.offset == 0 else 0)
        finished.append((message.queue.id, message.offset))

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        pushing = await Workers(sim, handle, ordered=ordered).start(1)
        for key in "ababab":
            await mq.send("t", "job", order_key=key)
        popping = await Workers(sim, handle, kind="pop", ordered=ordered).start(2)
        for worker in (pushing, popping):
            await trio.sleep(1.5)
            sim.net.reset(worker.host, sim.nodes[0].ip)
        await trio.sleep(5)
        await pushing.stop()
        await popping.stop()
    assert sorted(finished) == [(queue, offset) for queue in range(2) for offset in range(3)]


@simulate(seeds=1, settings=ONE)
async def test_a_push_consumer_in_a_lite_group_skips_nothing(sim):
    async with sim.client() as mq:
        await fill(mq, 5, lite=True)
        async with opening(mq, "lite") as jobs:
            await (await anext(jobs)).ack()
        async with opening(mq, "push"):
            await trio.sleep(1)
        async with opening(mq, "lite") as jobs:
            assert [message.text for message in await jobs.receive()] == ["1"]


@pytest.mark.parametrize("kind", ["subscribe", "pop"])
@simulate(seeds=2, settings=ONE)
async def test_a_member_that_returns_repeats_nothing_that_another_has_finished(sim, kind):
    finished = []

    async def handle(worker, message):
        finished.append(message.offset)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        away, other = await Workers(sim, handle).start(1), await Workers(sim, handle, kind=kind).start(2)
        await trio.sleep(2)
        sim.net.reset(away.host, sim.nodes[0].ip)
        sim.net.partition(away.host, sim.nodes[0].ip)
        for _ in range(5):
            await mq.send("t", "job")
        assert await sim.until(lambda: len(finished) == 5, 5)
        await sim.heal()
        await trio.sleep(10)
        await away.stop()
        await other.stop()
    assert sorted(finished) == list(range(5))


@pytest.mark.parametrize("last", ["pop", "push"])
@simulate(seeds=1, settings=ONE)
async def test_released_messages_keep_their_order_for_an_ordered_push_consumer(sim, last):
    async with sim.client() as mq:
        await fill(mq, 6)
        async with opening(mq, "pop") as jobs:
            await (await jobs.receive(max=5))[0].ack()
        for mode, expected in (("ordered", "12"), (last, "345")):
            async with opening(mq, mode) as jobs:
                for text in expected:
                    message = await anext(jobs)
                    assert (message.text, message.attempt) == (text, 1)
                    await message.ack()
        await trio.sleep(3)
        assert (await mq.admin.lag("g")).messages == 0


@pytest.mark.parametrize(("between", "last"), [("ordered pop", "push"), ("pop", "ordered")])
@simulate(seeds=1, settings=ONE)
async def test_a_push_consumer_gets_released_messages_once_and_no_acknowledged_one(sim, between, last):
    seen = []
    async with sim.client() as mq:
        await fill(mq, 6)
        async with opening(mq, "pop") as jobs:
            for message in await jobs.receive(max=5):
                await (message.ack() if message.text == "1" else message.release())
        async with opening(mq, between) as jobs:
            await (await anext(jobs)).release()
        async with opening(mq, last) as jobs:
            with trio.move_on_after(5):
                async for message in jobs:
                    async with message:
                        seen.append(message.text)
    assert seen == list("02345")


@simulate(seeds=1, settings=ONE)
async def test_released_messages_between_many_finished_ones_keep_their_order(sim):
    async with sim.client() as mq:
        await fill(mq, 0)
        async with mq.producer() as producer:
            await producer.send_batch([Message(topic="jobs", body=b"%d" % number) for number in range(1100)])
        async with opening(mq, "pop") as jobs, trio.open_nursery() as nursery:
            popped = []
            while len(popped) < 1100:
                popped += await jobs.receive(max=32)
            for message in popped:
                nursery.start_soon(message.ack if int(message.text) % 2 else message.release)
        async with opening(mq, "ordered push") as jobs:
            for expected in ("0", "2", "4"):
                async with await anext(jobs) as message:
                    assert message.text == expected
