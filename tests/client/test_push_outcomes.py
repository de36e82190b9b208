"""A push consumer's message has one outcome, however often and however late that is reported."""

import pytest
import trio

from tests.client.helpers.jobs import ONE, fill, letters
from trimq import DeadLetter, RetryPolicy, Start
from trimq.sim import simulate


async def run_for(seconds, mq, handler, **options):
    async with mq.subscribe("jobs", group="g", start=Start.FIRST, **options) as jobs, trio.open_nursery() as nursery:
        nursery.start_soon(jobs.run, handler)
        await trio.sleep(seconds)
        jobs.stop()


@simulate(seeds=1, settings=ONE)
async def test_an_exception_after_a_retry_is_no_second_failure(sim):
    seen = []

    async def handle(message):
        seen.append((message.text, message.attempt))
        if len(seen) == 1:
            await message.retry()
            raise ValueError
        await trio.sleep(1)

    async with sim.client() as mq:
        await fill(mq, 2)
        await run_for(10, mq, handle, ordered=True)
    assert seen == [("0", 1), ("0", 2), ("1", 1)]


@pytest.mark.parametrize("error", [DeadLetter, ValueError])
@pytest.mark.parametrize("process_s", [2, 100])
@simulate(seeds=1, settings=ONE)
async def test_an_outcome_that_waits_for_a_stalled_broker_is_stored_once(sim, error, process_s, caplog):
    attempts = []

    async def resume():
        await trio.sleep(7)
        sim.nodes[0].resume()

    async def handle(message):
        attempts.append(message.attempt)
        if len(attempts) == 1:
            sim.nodes[0].pause()
            sim.nursery.start_soon(resume)
            raise error("no")

    async with sim.client() as mq:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(delays=[1]))
        await run_for(30, mq, handle, process_s=process_s)
        stored = len(await letters(mq))
    assert (attempts, stored) == (([1], 1) if error is DeadLetter else ([1, 2], 0))
    assert "cannot be stopped" not in caplog.text


@simulate(seeds=1, settings=ONE)
async def test_a_handler_that_exits_has_used_an_attempt(sim):
    async def handle(message):
        raise SystemExit

    async with sim.client() as mq:
        await fill(mq, 1)
        with pytest.raises((SystemExit, BaseExceptionGroup)):
            await run_for(5, mq, handle, max_attempts=1)
        assert await letters(mq) == [(b"0", 1)]
