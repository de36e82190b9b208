"""A push consumer's message has one outcome, however often and however late that is reported."""

from dataclasses import replace
from datetime import timedelta

import pytest
import trio

from tests.client.helpers.jobs import ONE, fill, letters
from tests.client.helpers.workers import Workers
from trimq import DeadLetter, Retry, RetryPolicy, Start
from trimq.sim import simulate


async def run_for(seconds, mq, handler, **options):
    async with mq.subscribe("jobs", group="g", start=Start.FIRST, **options) as jobs, trio.open_nursery() as nursery:
        nursery.start_soon(jobs.run, handler)
        await trio.sleep(seconds)
        jobs.stop()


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


@pytest.mark.parametrize("outage_s", [12, 16, 18, 30])
@pytest.mark.parametrize("error", [None, DeadLetter("no")])
@simulate(seeds=1, settings=ONE)
async def test_what_has_ended_during_an_outage_is_committed_soon_after_it(sim, error, outage_s):
    async def handle(worker, message):
        await sim.nodes[0].kill()
        if error:
            raise error

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await mq.send("t", "x")
        worker = await Workers(sim, handle).start()
        await trio.sleep(outage_s)
        await sim.nodes[0].start()
        assert await sim.until(lambda: sim.leader("broker-a"), 10)
        await trio.sleep(1.5)
        await worker.kill()
        assert (await mq.admin.lag("g")).messages == 0


@simulate(seeds=1, settings=ONE)
async def test_an_attempt_counts_although_its_queue_is_released_before_it_can_be_sent_back(sim):
    attempts = []

    async def handle(worker, message):
        attempts.append(message.attempt)
        if len(attempts) == 1:
            await sim.nodes[0].kill()
            raise ValueError

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("t", queues=1)
        await mq.send("t", "x")
        workers = Workers(sim, handle, process_s=1)
        first = await workers.start()
        await trio.sleep(4)
        nursery.start_soon(first.consumer.unsubscribe, "t")
        await trio.sleep(45)
        await sim.nodes[0].start()
        await trio.sleep(10)
        await first.stop()
        await workers.start()
        await trio.sleep(60)
        await workers.stop()
    assert attempts == [1, 2]


@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("error", [ValueError(), DeadLetter("no")], ids=repr)
@simulate(seeds=1, settings=ONE)
async def test_an_outcome_is_stored_although_the_block_is_cancelled_meanwhile(sim, error, closes):
    seen = []

    async def handle(message):
        seen.append(message.attempt)

    async with sim.client() as mq:
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
            message = await anext(jobs)
            with trio.CancelScope() as scope:
                async with message:
                    scope.cancel()
                    raise error
            if not closes:
                await trio.sleep(6)
                assert (await mq.admin.lag("g")).messages == (0 if isinstance(error, DeadLetter) else 1)
        await run_for(30, mq, handle)
        assert (seen, await letters(mq)) == (([], [(b"0", 1)]) if isinstance(error, DeadLetter) else ([2], []))


@pytest.mark.parametrize("ordered", [False, True])
@simulate(seeds=1, settings=replace(ONE, retention_s=20))
async def test_a_message_that_retention_has_deleted_is_retried_and_becomes_a_dead_letter(sim, ordered):
    attempts, deleted = [], trio.Event()

    async def handle(message):
        attempts.append(message.attempt)
        await deleted.wait()
        raise ValueError("no stock")

    async def fill_the_log():
        for _ in range(36):
            await mq.send("ballast", sim.rng.randbytes(100_000))
            await trio.sleep(5)
        async with mq.pull() as reader:
            assert await reader.bounds((await reader.queues("jobs"))[0]) == (1, 1)
        deleted.set()

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=3, delays=[1]))
        nursery.start_soon(fill_the_log)
        await run_for(195, mq, handle, ordered=ordered)
        async with mq.admin.dead_letters("g") as dead:
            (letter,) = [letter async for letter in dead.read()]
    assert attempts == [1, 2, 3]
    assert (letter.topic, letter.body, letter.attempts) == ("jobs", b"0", 3)
    assert (letter.error_type, letter.reason) == ("ValueError", "no stock")


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"mode": "broadcast"}], ids=str)
@pytest.mark.parametrize(("outcome", "attempt"), [("retry", 2), ("release", 1)])
@simulate(seeds=1, settings=ONE)
async def test_an_acknowledgement_does_not_undo_an_earlier_outcome(sim, outcome, attempt, options):
    async with sim.client() as mq:
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start=Start.FIRST, **options) as jobs:
            message = await anext(jobs)
            await getattr(message, outcome)(timedelta(seconds=1))
            assert not await message.ack()
            assert (await anext(jobs)).attempt == attempt


@pytest.mark.parametrize("pauses", [False, True])
@pytest.mark.parametrize("outcome", ["ack", "dead_letter", "retry"])
@simulate(seeds=1, settings=ONE)
async def test_a_cancelled_block_is_not_repeated_after_a_late_outcome(sim, outcome, pauses):
    seen = []
    async with sim.client() as mq:
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
            first, second = await anext(jobs), await anext(jobs)
            with trio.move_on_after(1):
                async with second:
                    await trio.sleep_forever()
            await trio.sleep(2)
            if pauses:
                await mq.admin.update_group("g", enabled=False)
                await mq.admin.update_group("g", enabled=True)
            await getattr(second, outcome)()
            await first.ack()
            with trio.move_on_after(30):
                async for message in jobs:
                    async with message:
                        seen.append((message.text, message.attempt))
        assert (await mq.admin.lag("g")).messages == 0
    assert seen == ([("1", 2)] if outcome == "retry" else [])


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"mode": "broadcast"}])
@simulate(seeds=1, settings=ONE)
async def test_only_the_second_cancellation_of_an_attempt_is_a_failure(sim, options):
    seen = []
    async with sim.client() as mq:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=3, delays=[1]))
        async with mq.subscribe("jobs", group="g", start=Start.FIRST, **options) as jobs:
            with trio.move_on_after(60):
                async for message in jobs:
                    with trio.move_on_after(0.5):
                        async with message:
                            seen.append(message.attempt)
                            await trio.sleep_forever()
    assert seen == [1, 1, 2, 2, 3, 3]


@simulate(seeds=1, settings=ONE)
async def test_a_retry_keeps_its_delay_while_the_broker_is_down(sim):
    started = []

    async def handle(message):
        started.append(trio.current_time())
        if message.attempt == 1:
            await sim.nodes[0].kill()
            sim.nursery.start_soon(restart)
            raise Retry(after=timedelta(minutes=2))

    async def restart():
        await trio.sleep(60)
        await sim.nodes[0].start()

    async with sim.client() as mq:
        await fill(mq, 1)
        await run_for(200, mq, handle)
    first, second = started
    assert second - first >= 120


@pytest.mark.parametrize("ordered", [False, True])
@simulate(seeds=1, settings=ONE)
async def test_a_dead_letter_reaches_a_handler_of_the_group_that_pops_it(sim, ordered):
    async def fail(message):
        raise ValueError

    async with sim.client() as mq:
        await fill(mq, 1)
        await run_for(5, mq, fail, max_attempts=1)
        async with mq.pop("%DLQ%g", group="alerts", start=Start.FIRST, max_attempts=1, ordered=ordered) as alerts:
            assert [message.text for message in await alerts.receive(wait=5)] == ["0"]
