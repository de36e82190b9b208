"""The first outcome of a delivery stands, in push and pop consumers."""

import pytest
import trio

from tests.client.helpers.jobs import ONE, fill, letters
from trimq import RetryPolicy, Start
from trimq.errors import TrimqError
from trimq.sim import simulate


async def attempts_within(seconds, jobs):
    attempts = []
    with trio.move_on_after(seconds):
        async for message in jobs:
            async with message:
                attempts.append(message.attempt)
    return attempts


@pytest.mark.parametrize("second", ["retry", "release"])
@pytest.mark.parametrize("mode", ["subscribe", "pop"])
@simulate(seeds=1, settings=ONE)
async def test_nothing_undoes_an_acknowledgement(sim, mode, second):
    async with sim.client() as mq:
        await fill(mq, 1)
        async with getattr(mq, mode)("jobs", group="g", start=Start.FIRST) as jobs:
            message = await anext(jobs)
            await message.ack()
            await getattr(message, second)()
            assert await attempts_within(15, jobs) == []
        assert await letters(mq) == []


@pytest.mark.parametrize(
    ("outcome", "expected"), [("retry", ([2], 0)), ("release", ([1], 0)), ("dead_letter", ([], 1))]
)
@simulate(seeds=1, settings=ONE)
async def test_a_block_does_not_acknowledge_a_message_that_it_could_not_return(sim, outcome, expected):
    async with sim.client() as mq:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(delays=[1]))
        async with mq.pop("jobs", group="g", start=Start.FIRST) as jobs:
            async with await anext(jobs) as message:
                await sim.nodes[0].kill()
                with pytest.raises(TrimqError), trio.fail_after(2):
                    await getattr(message, outcome)()
                await sim.nodes[0].start()
            assert (await attempts_within(10, jobs), len(await letters(mq))) == expected


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
@simulate(seeds=1, settings=ONE)
async def test_an_error_that_closes_a_consumer_lets_its_handlers_finish(sim, mode):
    async def fail_beside_a_handler():
        async with getattr(mq, mode)("jobs", group="g", start=Start.FIRST) as jobs:
            sim.nursery.start_soon(handle, await anext(jobs))
            await trio.sleep(0.1)
            raise KeyError

    async def handle(message):
        async with message:
            await trio.sleep(2)

    async with sim.client() as mq:
        await fill(mq, 1)
        with pytest.raises(KeyError):
            await fail_beside_a_handler()
        assert (await mq.admin.lag("g")).messages == 0


@pytest.mark.parametrize("invisible", [3, 60])
@simulate(seeds=1, settings=ONE)
async def test_a_close_uses_no_attempt_of_the_messages_of_a_batch_that_have_had_no_block(sim, invisible):
    async with sim.client() as mq:
        await fill(mq, 5)
        opening = mq.pop("jobs", group="g", start=Start.FIRST, max_attempts=1, invisible=invisible)
        async with opening as jobs, (await jobs.receive())[3]:
            pass
        async with mq.pop("jobs", group="g", max_attempts=1) as jobs:
            assert await attempts_within(2, jobs) == [1] * 4


@simulate(seeds=1, settings=ONE)
async def test_a_message_that_never_gets_its_block_becomes_a_dead_letter(sim):
    async with sim.client() as mq:
        await fill(mq, 1)
        for _ in range(7):
            await mq.send("jobs", "good")
            async with mq.pop("jobs", group="g", start=Start.FIRST, max_attempts=2, invisible=5) as jobs:
                for message in await jobs.receive():
                    if message.text == "good":
                        async with message:
                            pass
            await trio.sleep(6)
        assert await letters(mq) == [(b"0", 2)]


@simulate(seeds=1, settings=ONE)
async def test_an_outcome_that_was_cancelled_in_an_outage_can_be_repeated(sim):
    async with sim.client() as mq:
        await fill(mq, 1)
        async with mq.pop("jobs", group="g", start=Start.FIRST) as jobs:
            message = await anext(jobs)
            await sim.nodes[0].kill()
            with trio.CancelScope() as scope:
                scope.cancel()
                await message.dead_letter()
            await sim.nodes[0].start()
            await message.dead_letter()
        await trio.sleep(1)
        assert await letters(mq) == [(b"0", 1)]
