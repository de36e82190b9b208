"""A popped job runs once when nothing fails, and a failure costs only the job that caused it."""

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest
import trio
import trio.lowlevel

import trimq
from broker.consuming.pop import selector
from tests.client.helpers.jobs import ADMIN, ONE, fill, letters
from trimq import RetryPolicy, Start
from trimq.sim import SimSettings, run_simulation, simulate

LEVEL_7 = replace(ONE, broker={**ADMIN, "max_feature_level": 7})
"""There one crash makes suspects. `test_conformance.py` has the newest level."""


def opening(mq, mode, **options):
    if mode == "lite":
        return mq.lite("jobs", group="g", lite_topics="a", **options)
    return mq.pop("jobs", group="g", start=Start.FIRST, ordered=mode == "ordered", **options)


@pytest.mark.parametrize("level", [6, 7])
@pytest.mark.parametrize("mode", ["pop", "ordered", "lite"])
def test_a_released_message_keeps_its_place_and_its_attempt_through_a_restart(mode, level):
    async def scenario(sim):
        async with sim.client() as mq:
            await fill(mq, 3, **({"lite": True} if mode == "lite" else {}))
            async with opening(mq, mode) as jobs:
                await (await anext(jobs)).release()
            await sim.nodes[0].stop()
            await sim.nodes[0].start()
            got = []
            async with opening(mq, mode) as jobs:
                while found := await jobs.receive(max=1, wait=8):
                    await found[0].ack()
                    got.append((found[0].offset, found[0].attempt))
            assert got == [(0, 1), (1, 1), (2, 1)]

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1, broker={**ADMIN, "max_feature_level": level}))


@pytest.mark.parametrize("mode", ["pop", "ordered", "lite"])
@simulate(seeds=1, settings=LEVEL_7)
async def test_only_the_job_that_kills_its_worker_becomes_a_dead_letter(sim, mode):
    finished = set()

    async def work(number):
        host, connecting = sim.worker(number)

        async def handle(job):
            await trio.sleep(0.05)
            if job.text == "3":
                sim.net.kill(host, dark=False)
                alive.cancel()
                await trio.sleep_forever()
            finished.add(job.text)

        with suppress(trimq.errors.TrimqError), trio.move_on_after(30) as alive:
            async with connecting as worker, opening(worker, mode, invisible=6) as jobs:
                await jobs.run(handle, concurrency=8)

    async with sim.client() as mq:
        await fill(mq, 12, **({"lite": True} if mode == "lite" else {}))
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=2))
        for number in range(4):
            await work(number)
        assert await letters(mq) == [(b"3", 2)]
    assert finished == {str(number) for number in range(12)} - {"3"}


@pytest.mark.parametrize("outcome", ["ack", "dead_letter"])
@simulate(seeds=1, settings=SimSettings(latency_ms=2, disk_ms=2, broker=ADMIN))
async def test_an_extension_and_an_outcome_are_safe_to_repeat_in_a_failover(sim, outcome, caplog):
    async def kill(after_s):
        await trio.sleep(after_s)
        leader = sim.leader(sim.groups[0])
        await leader.kill()
        await trio.sleep(2)
        await leader.start()
        await trio.sleep(2)

    async with sim.client() as mq:
        await fill(mq, 5)
        async with opening(mq, "pop") as jobs:
            for number in range(5):
                job = await anext(jobs)
                for request in (lambda job=job: job.extend(timedelta(seconds=30)), getattr(job, outcome)):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(kill, 0.004 + 0.002 * number)
                        assert await request() is not False
            assert await jobs.receive(wait=35) == []
        assert len(await letters(mq)) == (5 if outcome == "dead_letter" else 0)
    assert "lease" not in caplog.text


@simulate(seeds=1, settings=ONE)
async def test_a_busy_worker_takes_no_job_from_an_idle_one(sim):
    async with sim.client() as busy, sim.client() as idle:
        await fill(busy, 0)
        await busy.admin.create_topic("other", queues=1)
        async with busy.pop(["jobs", "other"], group="g", start=Start.FIRST) as first:
            await first.receive(wait=1)
            await busy.send("other", "long")
            async with await anext(first), idle.pop(["jobs", "other"], group="g") as second:
                await trio.sleep(0.3)
                await busy.send("jobs", "next")
                assert [job.text for job in await second.receive(wait=0.3)] == ["next"]


@pytest.mark.parametrize("mode", ["ordered", "lite"])
@simulate(seeds=1, settings=ONE)
async def test_a_purge_during_a_handler_holds_up_nothing(sim, mode):
    async with sim.client() as mq:
        await fill(mq, 1, **({"lite": True} if mode == "lite" else {}))
        async with opening(mq, mode, invisible=600) as jobs:
            async with await anext(jobs):
                await mq.admin.purge_topic("jobs")
                await mq.send("jobs", "new", **({"lite_topic": "a"} if mode == "lite" else {}))
                await trio.sleep(6)
            assert [job.text for job in await jobs.receive(wait=1)] == ["new"]


@pytest.mark.parametrize(("to", "expected"), [(Start.FIRST, [*range(8)]), (Start.LAST, [])])
@pytest.mark.parametrize("concurrency", [1, 20])
@simulate(seeds=1, settings=ONE)
async def test_an_ordered_consumer_drops_its_batch_at_a_reset(sim, to, expected, concurrency):
    got, running = [], Counter()

    async def handle(job):
        got.append(int(job.text))
        running["now"] += 1
        running["most"] = max(running["most"], running["now"])
        await trio.sleep(1)
        running["now"] -= 1

    async with sim.client() as mq:
        await fill(mq, 8)
        async with opening(mq, "ordered") as jobs, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: jobs.run(handle, concurrency=concurrency))
            await trio.sleep(2.5)
            await mq.admin.reset("g", "jobs", to=to)
            got.clear()
            await trio.sleep(12)
            jobs.stop()
    assert (got, running["most"]) == (expected, 1)


@pytest.mark.parametrize(("prefetch", "prefetches"), [(None, True), (0, False)])
@simulate(seeds=1, settings=ONE)
async def test_prefetching_can_be_turned_off(sim, prefetch, prefetches):
    waiting = []

    async def handle(job):
        waiting.append(len(jobs._engine.runner.waiting))
        await trio.sleep(0.001)

    async with sim.client() as mq:
        await fill(mq, 0)
        async with mq.producer() as producer:
            await producer.send_batch([trimq.Message(topic="jobs", body=b"x")] * 600)
        async with opening(mq, "pop", prefetch=prefetch) as jobs:
            with trio.move_on_after(3):
                await jobs.run(handle, concurrency=8)
    assert (len(waiting), max(waiting) > 8) == (600, prefetches)


@simulate(seeds=1, settings=ONE)
async def test_a_push_member_gets_what_a_pop_member_releases_after_the_takeover(sim):
    got = []

    async def note(job):
        got.append(job.text)

    async def push():
        async with sim.client() as other, other.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
            await jobs.run(note)

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("jobs", queues=2)
        await trio.sleep(0.5)
        for number in range(4):
            await mq.send("jobs", f"old{number}")
        async with opening(mq, "pop") as jobs:
            held = await jobs.receive(max=4)
            nursery.start_soon(push)
            await trio.sleep(2)
            for number in range(2):
                await mq.send("jobs", f"new{number}")
            for job in await jobs.receive(max=2, wait=1):
                await job.ack()
            for job in held:
                await job.release()
        await trio.sleep(45)
        nursery.cancel_scope.cancel()
    assert sorted(text for text in got if text.startswith("old")) == ["old0", "old1", "old2", "old3"]


@simulate(seeds=1, settings=SimSettings(nodes=1, broker={**ADMIN, "max_feature_level": 6}))
async def test_a_snapshot_below_level_7_keeps_what_was_finished_behind_an_ordered_lease(sim):
    async with sim.client() as mq:
        await fill(mq, 5)
        async with opening(mq, "pop") as jobs:
            first, *rest = await jobs.receive(max=5)
            for job in rest:
                await job.ack()
            await first.release()
        async with opening(mq, "ordered") as jobs:
            again = await anext(jobs)
            await sim.nodes[0].stop()
            await sim.nodes[0].start()
            assert (again.text, await again.ack(), await jobs.receive(wait=5)) == ("0", True, [])


@simulate(seeds=1, settings=ONE)
async def test_an_ordered_message_does_not_start_at_the_end_of_its_lease(sim):
    got = []

    async def handle(job):
        got.append((job.text, job.attempt))
        await trio.sleep(3)

    async with sim.client() as mq:
        await fill(mq, 8)
        async with opening(mq, "ordered", invisible=10) as jobs:
            with trio.move_on_after(40):
                await jobs.run(handle, concurrency=8, extend=False)
    assert got == [(str(number), 1) for number in range(8)]


async def run_until_shutdown(mq, mode, handle, started):
    """Run a worker until its handler has started, and then cancel it as a deployment does."""
    async with opening(mq, mode, invisible=5) as jobs, trio.open_nursery() as nursery:
        nursery.start_soon(jobs.run, handle)
        await started.receive()
        jobs.stop()
        await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


@simulate(seeds=1, settings=ONE)
async def test_an_ordered_job_that_fails_just_before_a_shutdown_uses_an_attempt(sim):
    (announce, started), attempts = trio.open_memory_channel(10), []

    async def handle(message):
        attempts.append((message.offset, message.attempt))
        announce.send_nowait(None)
        raise trimq.Retry

    async with sim.client() as mq:
        await fill(mq, 20)
        for _ in range(2):
            await run_until_shutdown(mq, "ordered", handle, started)
    assert attempts == [(0, 1), (0, 2)]


@pytest.mark.parametrize("most", [1, 32])
@simulate(seeds=1, settings=SimSettings(broker=ADMIN))
async def test_a_receive_that_waits_less_than_the_report_of_a_start_gets_the_backlog_in_order(sim, most):
    got = []
    async with sim.client() as mq:
        await fill(mq, 5)
        async with opening(mq, "pop", invisible=3) as jobs:
            for _ in range(200):
                for job in await jobs.receive(max=most, wait=0.001):
                    got.append((job.offset, job.attempt))
                    await job.ack()
                await trio.sleep(0.01)
    assert got == [(offset, 1) for offset in range(5)]


@simulate(seeds=1, settings=ONE)
async def test_a_message_that_a_reset_has_ended_is_not_kept_for_the_next_caller(sim):
    async with sim.client() as mq:
        await fill(mq, 3)
        async with opening(mq, "ordered", invisible=4) as jobs:
            async with trio.open_nursery() as callers:  # three callers fetch a batch of three
                first, got = trio.open_memory_channel(1)

                async def take():
                    first.send_nowait(await anext(jobs))
                    callers.cancel_scope.cancel()

                for _ in range(3):
                    callers.start_soon(take)
            await trio.sleep(0.3)
            await got.receive_nowait().ack()
            await mq.admin.reset("g", "jobs", to=Start.FIRST)
            with trio.move_on_after(0.00005) as cancelled:  # while the start of the second is reported
                await anext(jobs)
            assert cancelled.cancelled_caught
            assert (await anext(jobs)).text == "0"


async def work_until_killed(sim, number, handle, seconds, **options):
    """Run a worker whose handler is called with a job and a function that kills the worker."""
    host, connecting = sim.worker(number)

    def kill():
        sim.net.kill(host, dark=False)
        alive.cancel()

    with suppress(trimq.errors.TrimqError), trio.move_on_after(seconds) as alive:
        async with connecting as worker, opening(worker, "pop", invisible=6) as jobs:
            await jobs.run(partial(handle, kill=kill), **options)


@simulate(seeds=1, settings=LEVEL_7)
async def test_a_long_job_survives_neighbours_that_keep_killing_its_worker(sim):
    finished = []

    async def handle(job, kill):
        if job.text == "0":
            await mq.send("jobs", "poison")
            await trio.sleep(5)
            finished.append(job.text)
        elif not finished:
            await trio.sleep(1)
            kill()
            await trio.sleep_forever()

    async with sim.client() as mq:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        for number in range(6):
            if not finished:
                await work_until_killed(sim, number, handle, 20)
                await trio.sleep(7)
        assert finished == ["0"]
        assert (b"0", 1) not in await letters(mq)


@pytest.mark.parametrize("mode", ["ordered", "lite"])
@simulate(seeds=1, settings=ONE)
async def test_a_purge_ends_a_retry_delay_that_holds_up_later_messages(sim, mode):
    async with sim.client() as mq:
        await fill(mq, 1, **({"lite": True} if mode == "lite" else {}))
        async with opening(mq, mode) as jobs:
            await (await anext(jobs)).retry(timedelta(seconds=600))
            await mq.admin.purge_topic("jobs")
            await mq.send("jobs", "new", **({"lite_topic": "a"} if mode == "lite" else {}))
            assert [job.text for job in await jobs.receive(wait=10)] == ["new"]


@simulate(seeds=1, settings=ONE)
async def test_jobs_that_wait_for_a_retry_do_not_fill_the_in_flight_limit(sim, monkeypatch):
    monkeypatch.setattr(selector, "IN_FLIGHT_MAX", 4)
    async with sim.client() as mq:
        await fill(mq, 9)
        async with opening(mq, "pop", prefetch=0) as jobs:
            with trio.fail_after(5):
                for _ in range(9):
                    await (await anext(jobs)).retry(timedelta(seconds=600))


@simulate(seeds=1, settings=ONE)
async def test_a_failed_job_is_retried_although_compaction_has_removed_it(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1, compacted=True)
        await mq.send("jobs", "old", keys=["k"], tag="job")
        async with opening(mq, "pop", filter=trimq.Tag("job")) as jobs:
            await (await anext(jobs)).retry(timedelta(seconds=20))
            for _ in range(60):
                await mq.send("jobs", sim.rng.randbytes(20_000), keys=["k"], tag="other")
            await trio.sleep(15)
            async with mq.pull("reader") as reader:
                assert (await reader.read((await reader.queues("jobs"))[0], 0)).messages[0].offset > 0
            assert [(job.text, job.attempt) for job in await jobs.receive(wait=10)] == [("old", 2)]


async def make_a_suspect(sim):
    """Let a worker fetch the first job and die."""
    host, client = sim.worker(0)
    with suppress(trimq.errors.TrimqError), trio.CancelScope() as alive:
        async with client as mq, opening(mq, "pop", invisible=6, prefetch=0) as jobs:
            await anext(jobs)
            sim.net.kill(host, dark=False)
            alive.cancel()
            await trio.lowlevel.checkpoint()


@simulate(seeds=1, settings=LEVEL_7)
async def test_a_suspect_that_waits_for_its_last_attempt_runs_although_run_does_not_extend(sim):
    calls = []

    async def handle(job):
        calls.append(job.text)
        for _ in range(10 if job.text == "long" else 0):
            await job.extend(timedelta(seconds=6))
            await trio.sleep(2)

    async with sim.client() as mq:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        await make_a_suspect(sim)
        await mq.send("jobs", "long")
        async with opening(mq, "pop", invisible=6) as jobs:
            with trio.move_on_after(30):
                await jobs.run(handle, extend=False)
        assert (calls, await letters(mq)) == (["long", "0"], [])


@simulate(seeds=1, settings=replace(LEVEL_7, groups=2))
async def test_a_suspect_does_not_wait_for_outcomes_whose_replica_group_is_down(sim):
    calls, is_down = [], trio.Event()

    async def handle(job):
        calls.append(job.text)
        await is_down.wait()

    async with sim.client() as mq, mq.producer() as producer:

        async def send(text, group):
            await producer.send(trimq.Message.of("jobs", text), queue=trimq.Queue("jobs", group, 0))

        await mq.admin.create_topic("jobs", queues=1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        await send("suspect", "broker-a")
        await make_a_suspect(sim)
        await send("stuck", "broker-b")
        async with opening(mq, "pop") as jobs, trio.open_nursery() as nursery:
            nursery.start_soon(jobs.run, handle)
            await trio.sleep(1)
            await sim.nodes[0].kill()
            sim.groups[:] = ["broker-a"]
            await sim.nodes[0].start()
            is_down.set()
            await trio.sleep(15)
            await send("healthy", "broker-a")
            assert await sim.until(lambda: calls == ["stuck", "suspect", "healthy"], 2)
            nursery.cancel_scope.cancel()


@simulate(seeds=1, settings=ONE)
async def test_a_block_that_ends_in_an_outage_after_its_consumer_does_not_raise(sim):
    async with sim.client() as mq:
        await fill(mq, 1)
        async with opening(mq, "pop") as jobs:
            job = await anext(jobs)
        await sim.nodes[0].kill()
        with trio.fail_after(10):
            async with job:
                pass


@pytest.mark.parametrize(("change", "expected"), [("seek", "0 1 0 1 2 new"), ("skip", "0 1 new")])
@simulate(seeds=1, settings=ONE)
async def test_a_lite_topic_waits_for_its_handler_from_before_a_seek(sim, caplog, change, expected):
    started, finished = [], []

    async def handle(job):
        assert started == finished
        started.append(job.text)
        await trio.sleep(20 if started == ["0", "1"] else 0.1)
        finished.append(job.text)
        assert job.attempt == 1

    async with sim.client() as mq:
        await fill(mq, 3, lite=True)
        async with opening(mq, "lite", invisible=6) as jobs, trio.open_nursery() as nursery:
            nursery.start_soon(jobs.run, handle)
            await trio.sleep(1)
            await (jobs.subscribe("a", start=Start.FIRST) if change == "seek" else mq.admin.skip("g", "jobs"))
            await mq.send("jobs", "new", lite_topic="a")
            await trio.sleep(18)
            assert started == ["0", "1"]
            await trio.sleep(3)
            assert finished == expected.split()
            jobs.stop()
        assert "handler failed" not in caplog.text


@simulate(seeds=1, settings=ONE)
async def test_a_lite_consumer_opens_and_subscribes_while_its_group_is_paused(sim):
    async with sim.client() as mq:
        await fill(mq, 1, lite=True)
        await mq.admin.update_group("g", enabled=False)
        async with mq.lite("jobs", group="g", lite_topics="b") as jobs:
            await jobs.subscribe("a")
            await jobs.unsubscribe("b")
            assert await jobs.receive(wait=5) == []
            await mq.admin.update_group("g", enabled=True)
            assert [job.text for job in await jobs.receive(wait=10)] == ["0"]


@simulate(seeds=1, settings=LEVEL_7)
async def test_a_caller_with_very_short_waits_gets_a_suspect(sim):
    async with sim.client() as mq:
        await fill(mq, 1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        await make_a_suspect(sim)
        await trio.sleep(7)
        async with opening(mq, "pop") as jobs:
            found = []
            with trio.fail_after(5):
                while not found:
                    await trio.sleep(0.01)
                    with trio.move_on_after(0.0001):
                        found.append(await anext(jobs))
            assert await found[0].ack()


@simulate(seeds=1, settings=ONE)
async def test_a_short_extension_does_not_end_the_lease_of_a_running_handler(sim):
    attempts = []

    async def handle(job):
        attempts.append(job.attempt)
        await job.extend(timedelta(seconds=2))
        await trio.sleep(20)

    async with sim.client() as mq:
        await fill(mq, 1)
        async with opening(mq, "pop", invisible=60) as jobs:
            with trio.move_on_after(30):
                await jobs.run(handle)
    assert attempts == [1]


@pytest.mark.parametrize("invisible", [2, 30])
@pytest.mark.parametrize("settle", ["block", "ack"])
@simulate(seeds=1, settings=ONE)
async def test_closing_releases_the_rest_of_a_batch_that_is_taken_in_turn(sim, settle, invisible):
    async with sim.client() as mq:
        await fill(mq, 4)
        async with opening(mq, "pop", max_attempts=1, invisible=invisible) as jobs:
            first, *rest = await jobs.receive()
            assert len(rest) == 3
            if settle == "ack":
                await first.ack()
            else:
                async with first:
                    pass
        async with opening(mq, "pop", max_attempts=1) as jobs:
            again = await jobs.receive(wait=1)
        assert sorted((message.text, message.attempt) for message in again) == [("1", 1), ("2", 1), ("3", 1)]


@simulate(seeds=1, settings=ONE)
async def test_a_batch_that_is_processed_as_a_whole_has_used_its_attempts(sim):
    async with sim.client() as mq:
        await fill(mq, 2)
        async with opening(mq, "pop", invisible=10) as jobs:
            assert len(await jobs.receive()) == 2
        await trio.sleep(12)
        async with opening(mq, "pop") as jobs:
            assert [message.attempt for message in await jobs.receive()] == [2, 2]


@simulate(seeds=1, settings=ONE)
async def test_the_rest_of_a_batch_stays_invisible_while_it_waits_for_its_turn(sim):
    async with sim.client() as mq, trio.open_nursery() as nursery:
        await fill(mq, 4)
        async with opening(mq, "pop", max_attempts=1, invisible=10) as jobs:
            nursery.start_soon(jobs.keep_invisible)
            for message in await jobs.receive():
                async with message:
                    await trio.sleep(12)
            nursery.cancel_scope.cancel()
    async with sim.client() as mq:
        assert (await letters(mq), (await mq.admin.lag("g")).messages) == ([], 0)


@simulate(seeds=1, settings=ONE)
async def test_a_message_that_is_skipped_in_every_batch_becomes_a_dead_letter(sim):
    async with sim.client() as mq:
        await fill(mq, 0)
        await mq.send("jobs", "bad")
        for _ in range(7):
            await mq.send("jobs", "good")
            async with opening(mq, "pop", max_attempts=3, invisible=10) as jobs:
                for message in await jobs.receive():
                    if message.text == "good":
                        await message.ack()
            await trio.sleep(12)
        assert await letters(mq) == [(b"bad", 3)]


@simulate(seeds=1, settings=ONE)
async def test_closing_waits_for_a_task_that_works_through_a_batch(sim):
    async def work(batch):
        for message in batch:
            async with message:
                await trio.sleep(0.5)

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await fill(mq, 5)
        async with opening(mq, "pop") as jobs:
            nursery.start_soon(work, await jobs.receive())
            await trio.sleep(0.1)
        assert (await mq.admin.lag("g")).messages == 0
