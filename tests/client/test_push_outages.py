"""A push consumer's failures while its broker is down, frozen or read-only."""

from dataclasses import replace
from math import inf

import pytest
import trio

from broker.consuming.retries import send_back
from broker.metadata.row_kinds import SENT_BACK
from tests.client.helpers.jobs import ADMIN, ONE, letters
from tests.client.helpers.workers import Workers, fill
from trimq import DeadLetter, RetryPolicy, Start
from trimq.client.requests import BrokerApi
from trimq.sim import run_simulation


def run(scenario):
    """Run without a time limit, which would replace the client's timeouts."""

    async def with_one_message(sim):
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            await fill(mq, ["job"])
            await scenario(sim, mq)

    run_simulation(with_one_message, seed=1, settings=ONE, limit_s=inf)


def failing_once(attempts):
    async def handle(worker, message):
        attempts.append(message.attempt)
        if message.attempt == 1:
            await trio.sleep(2)
            raise ValueError

    return handle


@pytest.mark.parametrize("ordered", [False, True])
def test_the_first_failure_follows_the_policy_in_an_outage(ordered):
    async def scenario(sim, mq):
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        worker = await Workers(sim, failing_once(attempts := []), ordered=ordered).start()
        await trio.sleep(1)
        await sim.nodes[0].kill()
        await trio.sleep(20)
        await sim.heal()
        await trio.sleep(10)
        await worker.stop()
        assert (attempts, await letters(mq)) == ([1], [(b"job", 1)])

    run(scenario)


def test_a_retry_that_the_broker_may_have_stored_does_not_run_locally():
    async def scenario(sim, mq):
        async def handle(worker, message):
            attempts.append(message.attempt)
            if message.attempt == 2:  # the policy is cached, so the next request is the retry
                sim.nodes[0].pause()
            if message.attempt <= 2:
                raise ValueError

        attempts = []
        await mq.admin.set_retry_policy("g", RetryPolicy(delays=[1]))
        worker = await Workers(sim, handle).start()
        await trio.sleep(16)
        sim.nodes[0].resume()
        await trio.sleep(15)
        await worker.stop()
        assert attempts == [1, 2, 3]

    run(scenario)


def test_a_refused_dead_letter_is_sent_again_without_its_handler():
    attempts = []

    async def reject(worker, message):
        attempts.append(message.attempt)
        raise DeadLetter

    async def restart(sim, permission):
        await sim.nodes[0].kill()
        sim.settings = replace(sim.settings, broker={**ADMIN, "permission": permission})
        await sim.heal()
        await trio.sleep(5)

    async def scenario(sim, mq):
        await restart(sim, permission=4)
        worker = await Workers(sim, reject).start()
        await trio.sleep(5)
        await restart(sim, permission=6)
        await worker.stop()
        assert (attempts, await letters(mq)) == ([1], [(b"job", 1)])

    run(scenario)


@pytest.mark.parametrize(("ordered", "outage_s"), [(False, 0), (True, 45)])
def test_commit_tells_whether_the_offsets_are_stored(ordered, outage_s):
    async def scenario(sim, mq):
        async with mq.subscribe("t", group="g", start=Start.FIRST, ordered=ordered) as jobs:
            await (await anext(jobs)).ack()
            await sim.nodes[0].kill()
            await trio.sleep(outage_s)
            assert await jobs.commit() is False
            await sim.heal()
            assert await jobs.commit() is True

    run(scenario)


def test_concurrent_commits_succeed():
    results = []

    async def handle(worker, message):
        await message.ack()
        results.append(await worker.consumer.commit())

    async def scenario(sim, mq):
        await fill(mq, range(39))
        worker = await Workers(sim, handle).start()
        await trio.sleep(3)
        await worker.stop()
        assert results == [True] * 40

    run(scenario)


def test_an_outdated_policy_makes_no_dead_letter():
    async def scenario(sim, mq):
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
        worker = await Workers(sim, failing_once(attempts := [])).start()
        await trio.sleep(1)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=2, delays=[1]))
        await sim.nodes[0].kill()
        await trio.sleep(6)
        await sim.heal()
        await trio.sleep(10)
        await worker.stop()
        assert attempts == [1, 2]

    run(scenario)


def test_the_broker_remembers_a_bounded_number_of_retries(monkeypatch):
    monkeypatch.setattr(send_back, "REQUESTS_KEPT", 8)
    monkeypatch.setattr(send_back, "FORGET_EVERY", 4)

    async def scenario(sim, mq):
        await fill(mq, range(39))
        worker = await Workers(sim, failing_once([])).start()
        await trio.sleep(6)
        await worker.stop()
        assert len(sim.replica(sim.nodes[0], "broker-a").state.rows.all(SENT_BACK)) == 8 + 4

    run(scenario)


def test_a_deleted_topic_fails_no_commit():
    async def scenario(sim, mq):
        async with mq.subscribe("t", group="g", start=Start.FIRST) as jobs:
            await (await anext(jobs)).ack()
            await mq.admin.delete_topic("t")
            assert await jobs.commit()
            await jobs.unsubscribe("t")
            await trio.sleep(6)
            assert await jobs.commit()

    run(scenario)


def test_the_progress_in_an_unsubscribed_topic_is_stored_after_a_long_outage():
    async def scenario(sim, mq):
        async with mq.subscribe("t", group="g", start=Start.FIRST) as jobs:
            await (await anext(jobs)).ack()
            await sim.nodes[0].kill()
            await jobs.unsubscribe("t")
            await trio.sleep(150)
            await sim.heal()
            await trio.sleep(10)
            assert (await mq.admin.lag("g")).messages == 0

    run(scenario)


def test_a_policy_that_changes_while_a_handler_runs_applies_in_an_outage():
    async def scenario(sim, mq):
        async def handle(worker, message):
            attempts.append(message.attempt)
            await trio.sleep(8)
            raise ValueError

        attempts = []
        await Workers(sim, handle, ordered=True).start()
        await trio.sleep(1)
        await mq.admin.set_retry_policy("g", RetryPolicy(delays=[60]))
        await trio.sleep(5)
        await sim.nodes[0].kill()
        await trio.sleep(10)
        assert attempts == [1]

    run(scenario)


def test_a_probe_that_a_pause_has_overtaken_starts_no_local_retry(monkeypatch):
    async def scenario(sim, mq):
        async def overtaken(api, address, group, queue, *arguments, **options):
            pulled = await pull(api, address, group, queue, *arguments, **options)
            if queue.topic == "t":
                monkeypatch.undo()
                with trio.CancelScope(shield=True):
                    await mq.admin.update_group("g", enabled=False)
                    await trio.sleep(0.1)
            return pulled

        pull = BrokerApi.pull
        await Workers(sim, failing_once(attempts := []), ordered=True).start()
        await trio.sleep(1)
        await mq.admin.update_group("g", enabled=False)
        monkeypatch.setattr(BrokerApi, "pull", overtaken)
        await mq.admin.update_group("g", enabled=True)
        await trio.sleep(10)
        assert attempts == [1]
        await mq.admin.update_group("g", enabled=True)
        await trio.sleep(2)
        assert attempts == [1, 2]

    run(scenario)


@pytest.mark.parametrize("behind_a_slow_job", [False, True])
def test_a_crash_after_a_failure_repeats_only_the_retry(behind_a_slow_job):
    attempts = []

    async def handle(worker, message):
        if message.text == "flaky":
            attempts.append(message.attempt)
            if message.attempt == 1:
                raise RuntimeError("not now")
        elif behind_a_slow_job:
            await trio.sleep(3)

    async def scenario(sim, mq):
        await fill(mq, ["flaky"])
        workers = Workers(sim, handle)
        first = await workers.start()
        await trio.sleep(0.5)
        await first.kill()
        second = await workers.start()
        await trio.sleep(90)
        await second.stop()
        assert attempts == [1, 2]

    run(scenario)
