"""Every kind of consumer meets every interruption, and opens in every state of the cluster."""

import gc
import logging
import weakref
from contextlib import asynccontextmanager, nullcontext
from datetime import timedelta
from functools import wraps
from inspect import Parameter, Signature, signature
from math import inf
from unittest.mock import patch

import pytest
import trio

from tests.client.helpers.jobs import ADMIN
from tests.client.helpers.kinds import ATTEMPTS, KINDS, Service, open_consumer, taking
from trimq import DeadLetter, Retry, RetryPolicy, Start, Suspend
from trimq.app import App
from trimq.client.waits import waiting_for_handler
from trimq.errors import TrimqError
from trimq.sim import SimSettings, run_simulation

SETTINGS = SimSettings(nodes=1, beat_ms=500, election_ms=2_000, broker=ADMIN)
SIX = range(6)
ONCE = dict.fromkeys(SIX, 1)


def for_every_kind(where=lambda kind: True):
    """Run a test with a `Service` of each kind. Its further parameters are fixtures."""

    def decorate(test):
        @wraps(test)
        def run(kind, **fixtures):
            async def scenario(sim):
                async with sim.client() as mq:
                    service = Service(sim, mq, KINDS[kind])
                    await service.create()
                    await test(service, **fixtures)

            run_simulation(scenario, seed=1, settings=SETTINGS, limit_s=inf)

        _, *fixtures = signature(test).parameters.values()
        run.__signature__ = Signature([Parameter("kind", Parameter.POSITIONAL_OR_KEYWORD), *fixtures])
        del run.__wrapped__
        return pytest.mark.parametrize("kind", [name for name, kind in KINDS.items() if where(kind)])(run)

    return decorate


def has_position(kind):
    return kind.has_position


# What a handler does


@pytest.mark.parametrize("how", ["raises", "retries, then raises", "is late"])
@for_every_kind()
async def test_a_failure_is_retried_until_it_is_a_dead_letter(service, how):
    async def work(number, message):
        if number == 0 and how == "is late":
            await trio.sleep(14)
        elif number == 0:
            if how == "retries, then raises":
                await message.retry()
            raise RuntimeError("declined")

    service.work = work
    await service.send([0, 1], key="a")
    await service.start(**({"limit_s": 2, "concurrency": 1} if how == "is late" else {}))
    await trio.sleep(10)
    assert (service.attempts(0), service.attempts(1), await service.dead_letters()) == ([1, 2, 3], [1], [0])
    assert (service.runs[-1].number == 1) == service.kind.is_ordered
    if how == "is late":
        await trio.sleep(50)
        assert (len(service.runs), service.finished) == (ATTEMPTS + 1, {1: 1})
        (letter,) = await service.letters()
        assert (letter.reason, letter.attempts) == ("in its handler for more than 2 s", ATTEMPTS)


@for_every_kind()
async def test_a_suspension_uses_no_attempt(service):
    async def work(number, message):
        if len(service.runs) <= ATTEMPTS:
            raise Suspend(after=timedelta(seconds=2))

    service.work = work
    await service.send([0])
    await service.start()
    await service.until_finished([0], 10)
    assert service.attempts(0) == [1] * (ATTEMPTS + 1)
    assert round(service.runs[-1].at - service.runs[0].at, 9) >= 2 * ATTEMPTS


@for_every_kind()
async def test_a_delay_is_honoured_or_its_cut_is_logged(service, caplog):
    async def work(number, message):
        raise Retry(after=timedelta(days=3))

    service.work = work
    await service.send([0])
    await service.start()
    await trio.sleep(10)
    cuts = [record.delay_s for record in caplog.records if "delay was cut" in record.getMessage()]
    assert service.attempts(0) == [1]
    assert cuts == ([] if service.kind.retry_max_s == inf else [service.kind.retry_max_s])


@pytest.mark.parametrize("error", [Retry, Suspend])
@for_every_kind()
async def test_a_negative_delay_is_no_delay(service, error):
    async def work(number, message):
        if len(service.runs) == 1:
            raise error(after=timedelta(milliseconds=-1))

    service.work = work
    await service.send([0])
    await service.start()
    await trio.sleep(1)
    assert service.attempts(0) == [1, 2 if error is Retry else 1]


@pytest.mark.parametrize("retries_when_cancelled", [False, True])
@for_every_kind()
async def test_a_timeout_fails_the_attempt(service, retries_when_cancelled, caplog):
    async def work(number, message):
        if (number, message.attempt) == (0, 1):
            try:
                await trio.sleep_forever()
            finally:
                if retries_when_cancelled:
                    await message.retry(after=timedelta(seconds=10))

    service.work = work
    await service.send([0, 1], key="a")
    await service.start(limit_s=2)
    await trio.sleep(60 if retries_when_cancelled else 0)
    await service.until_finished([0, 1], 10)
    assert (service.attempts(0), service.attempts(1)) == ([1, 2], [1])
    assert list(service.finished) == ([0, 1] if service.kind.is_ordered else [1, 0])
    assert "a cancelled handler raised" not in caplog.text


@for_every_kind(lambda kind: not kind.is_ordered)
async def test_a_huge_concurrency_starts_only_the_handlers_that_are_needed(service):
    await service.send(SIX)
    await service.start(concurrency=10**9)
    await service.until_finished(SIX, 2)


@pytest.mark.parametrize("fails", [False, True])
@for_every_kind()
async def test_a_message_is_freed_without_the_garbage_collector(service, fails):
    class Local:
        pass

    async def work(number, message):
        message.all_properties["marker"] = local = Local()
        alive.add(local)
        if fails:
            raise DeadLetter

    alive, service.work = weakref.WeakSet(), work
    await service.send(range(20))
    logging.disable(logging.CRITICAL)  # pytest keeps the records
    gc.disable()
    try:
        await service.start()
        await trio.sleep(5)
        assert len(service.runs) == 20
        assert len(alive) <= 2  # a task keeps its latest
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)


# Interruptions


@for_every_kind(has_position)
async def test_a_stop_repeats_nothing(service):
    await service.send(SIX)
    worker = await service.start()
    await trio.sleep(1.5)
    await worker.stop()
    assert 0 < len(service.finished) == len(service.runs) < 6
    await service.start()
    await service.until_finished(SIX, 8)
    await trio.sleep(70)
    assert service.finished == ONCE
    assert {run.attempt for run in service.runs} == {1}


@for_every_kind()
async def test_a_handler_that_a_shutdown_cancels_runs_again_at_once_in_the_same_attempt(service):
    """More shutdowns than attempts. A short lease has been extended when its shutdown comes."""
    short = {"invisible": 5} if service.kind.opener in ("task", "pop", "lite") else {}
    workers = [{}, *[short] * ATTEMPTS]
    service.work = taking(inf, lambda number, message: len(service.runs) <= len(workers))
    await service.send([0])
    for count, options in enumerate(workers, 1):
        worker = await service.start(**options)
        await trio.sleep(1 if count == 1 else 3)
        assert len(service.runs) == count
        await worker.stop()
    await service.start()
    await service.until_finished([0], 3)
    assert service.attempts(0) == [1] * (len(workers) + 1)


async def fail_in_cleanup():
    try:
        await trio.sleep_forever()
    finally:
        raise ConnectionError("the rollback has failed")


async def fail_in_a_child_s_cleanup():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail_in_cleanup)
        nursery.start_soon(trio.sleep_forever)


async def raise_a_group_in_cleanup():
    try:
        await trio.sleep_forever()
    finally:
        raise ExceptionGroup("the rollback has failed", [ConnectionError(), OSError()])


@pytest.mark.parametrize("handler", [fail_in_cleanup, fail_in_a_child_s_cleanup, raise_a_group_in_cleanup])
@for_every_kind()
async def test_so_does_one_whose_cleanup_then_fails(service, handler):
    async def work(number, message):
        if len(service.runs) == 1:
            await handler()

    service.work = work
    await service.send([0])
    worker = await service.start()
    await trio.sleep(1)
    await worker.stop()
    await service.start()
    await service.until_finished([0], 3)
    assert service.attempts(0) == [1, 1]


@for_every_kind()
async def test_nothing_starts_while_the_group_is_paused(service):
    await service.send(SIX)
    await service.start(concurrency=1)
    await trio.sleep(1.5)
    await service.mq.admin.update_group(service.topic, enabled=False)
    await trio.sleep(0.2)
    before = len(service.runs)
    await trio.sleep(10)
    assert len(service.runs) == before < 6
    await service.mq.admin.update_group(service.topic, enabled=True)
    await service.until_finished(SIX, 10)
    assert service.finished == ONCE


@for_every_kind(has_position)
async def test_a_reset_repeats_everything_and_waits_for_the_running_handler_of_a_lane(service):
    service.work = taking(3)
    await service.send(range(3), key="a")
    await service.start(concurrency=2 if service.kind.is_ordered else 1)
    await trio.sleep(4)
    await service.mq.admin.reset(service.topic, service.topic, to=Start.FIRST)
    await trio.sleep(20)
    assert [run.number for run in service.runs] == [0, 1, 0, 1, 2]
    assert service.most_running == 1


@for_every_kind(has_position)
async def test_a_rebalance_repeats_nothing(service):
    service.work = taking(3)
    await service.send(SIX)
    await service.start()
    await trio.sleep(1)
    await service.start()
    await service.until_finished(SIX, 15)
    await trio.sleep(70)
    assert service.finished == ONCE


@for_every_kind()
async def test_an_outage_repeats_nothing(service):
    async def work(number, message):
        await trio.sleep(1)
        if (number, message.attempt) == (0, 1):
            raise RuntimeError("declined")

    service.work = work
    await service.send(SIX)
    await service.start()
    await trio.sleep(0.5)
    (node,) = service.sim.nodes
    await node.kill()
    await trio.sleep(15)
    await node.start()
    await service.until_finished(SIX, 15)
    await trio.sleep(70)
    assert (service.finished, service.attempts(0)) == (ONCE, [1, 2])


@for_every_kind()
async def test_one_crash_costs_no_attempt_and_no_concurrency(service):
    service.work = taking(5)
    await service.send(SIX)
    worker = await service.start(concurrency=6)
    await trio.sleep(1)
    await worker.kill()
    before, service.most_running = service.most_running, 0
    await service.start(concurrency=6)
    await service.until_finished(SIX, 90)
    assert service.most_running == before > 1
    assert {run.attempt for run in service.runs} == {1}


@pytest.mark.parametrize("other", ["task", "push"])
@for_every_kind(has_position)
async def test_only_a_message_that_kills_its_process_becomes_a_dead_letter(service, other):
    """The harmless messages include those of another consumer, which meet every crash."""

    async def kill(number, message):
        await trio.sleep(2)
        if number == 0:
            await worker.kill()

    @asynccontextmanager
    async def both():
        async with neighbour.worker(), service.worker():
            yield

    neighbour = Service(service.sim, service.mq, KINDS[other], "others")
    service.work, neighbour.work = kill, taking(5)
    await neighbour.create()
    await neighbour.send([0])
    await service.send([0, 1])
    for _ in range(ATTEMPTS + 3):
        worker = await service.sim.spawn(both)
        await service.sim.until(lambda: not worker.up, 90)  # noqa: B023
    assert worker.up
    assert service.attempts(0) == [1, 1, *range(1, ATTEMPTS + 1)]
    assert (await service.dead_letters(), await neighbour.dead_letters()) == ([0], [])
    assert (list(service.finished), list(neighbour.finished)) == ([1], [0])


@pytest.mark.parametrize("is_cut_off", [False, True])
@for_every_kind()
async def test_the_backlog_of_a_deleted_topic_does_not_run(service, is_cut_off):
    sim = service.sim
    await service.send(range(60), key="a")
    worker = await service.start(concurrency=1)
    await trio.sleep(1.5)
    if is_cut_off:
        sim.net.partition(worker.ip, sim.nodes[0].ip)
        sim.net.reset(worker.ip, sim.nodes[0].ip)
    await service.mq.admin.delete_topic(service.topic)
    await trio.sleep(5)
    sim.net.heal()
    await trio.sleep(10 * is_cut_off)
    before = len(service.runs)
    await trio.sleep(20)
    assert len(service.runs) == before < 20


# Opening


@pytest.mark.parametrize("how", ["stop", "kill", "power"])
@for_every_kind()
async def test_it_opens_in_a_short_outage(service, how):
    async def restart():
        await trio.sleep(3)
        await node.start()

    await service.send([0])
    (node,) = service.sim.nodes
    await (node.stop() if how == "stop" else node.kill(power=how == "power"))
    service.sim.nursery.start_soon(restart)
    await service.start()
    await service.until_finished([0], 30)


@for_every_kind()
async def test_it_opens_while_the_name_server_knows_nothing(service):
    await service.send([0])
    await service.sim.restart_name_server()
    await service.start()
    await service.until_finished([0], 30)


@for_every_kind()
async def test_it_opens_in_a_long_outage_unless_it_must_store_something(service):
    await service.send([0])
    (node,) = service.sim.nodes
    await node.stop()
    if service.kind.stores_at_start:
        with trio.fail_after(25), pytest.raises(TrimqError):
            await service.start()
        return
    await service.start()
    await trio.sleep(30)
    await node.start()
    await service.until_finished([0], 40)


# What only some kinds have


@for_every_kind(lambda kind: kind.opener in ("pop", "lite"))
async def test_receive_returns_nothing_after_a_stop(service):
    await service.send([0])
    async with open_consumer(service.kind, service.mq, service.topic) as consumer:
        consumer.stop()
        assert await consumer.receive() == []


@pytest.mark.parametrize("ends_at_once", [False, True])
@for_every_kind(lambda kind: kind.opener in ("task", "pop", "lite"))
async def test_a_process_that_is_blocked_for_longer_than_its_leases_says_so(service, caplog, ends_at_once):
    service.work = taking(1 if ends_at_once else 100)
    await service.send([0])
    worker = await service.start()
    await trio.sleep(0.5)
    worker.pause()
    await trio.sleep(70)
    worker.resume()
    await trio.sleep(1)
    (error,) = (record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    assert "keeps the GIL" in error
    assert "raise `invisible`" in error


@for_every_kind(has_position)
async def test_messages_that_kill_their_process_at_once_each_become_one_dead_letter(service):
    async def kill(number, message):
        if number < 2:
            await service.sim.processes[-1].kill()

    service.work = kill
    await service.send(range(4))
    while len(service.finished) < 2 or len(await service.dead_letters()) < 2:
        assert len(service.sim.processes) <= 2 * (ATTEMPTS + 2)
        worker = await service.start(concurrency=4)
        await service.sim.until(lambda: not worker.up, 70)  # noqa: B023
    assert sorted(await service.dead_letters()) == [0, 1]
    assert max(run.attempt for run in service.runs) == ATTEMPTS


@pytest.mark.parametrize("before", ["waits", "takes long"])
@for_every_kind(lambda kind: kind in (KINDS["push"], KINDS["pop"]))
async def test_a_crash_counts_whatever_its_handler_has_done_before(service, before, caplog):
    async def kill(number, message):
        with waiting_for_handler("a job of another process") if before == "waits" else nullcontext():
            await trio.sleep(7 if before == "waits" else 40)
        await service.sim.processes[-1].kill()

    service.work = kill
    await service.send([0])
    with patch("trimq.client.engine.ALONE_MAX_S", 30):
        for _ in range(ATTEMPTS + 3):
            worker = await service.start()
            await service.sim.until(lambda: not worker.up, 110)  # noqa: B023
    assert (service.attempts(0), await service.dead_letters()) == ([1, 1, 1, 2, 3], [0])
    assert caplog.text.count("which has used an attempt") >= ATTEMPTS - 1


@for_every_kind(lambda kind: kind.opener == "task")
async def test_a_suspect_that_waits_for_another_process_is_not_blamed_for_a_crash(service):
    async def work(number, message):
        if number == 0:
            await trio.sleep(1)
            await service.sim.processes[-1].kill()
        with waiting_for_handler("a job of another process"):
            await trio.sleep(20)

    service.work = work
    await service.send([1, 0])
    for _ in range(ATTEMPTS + 3):
        worker = await service.start()
        await service.sim.until(lambda: not worker.up, 110)  # noqa: B023
    assert (await service.dead_letters(), list(service.finished), set(service.attempts(1))) == ([0], [1], {1})


@for_every_kind(lambda kind: kind.opener == "pop")
async def test_a_caller_that_polls_rarely_and_briefly_gets_a_suspect(service):
    service.work = taking(inf)
    await service.send([0])
    for crashes in 1, 2:
        worker = await service.start()
        assert await service.sim.until(lambda: len(service.runs) == crashes, 70)  # noqa: B023
        await worker.kill()
    await trio.sleep(65)
    async with open_consumer(service.kind, service.mq, service.topic) as consumer:
        found = []
        for _ in range(30):
            found = found or await consumer.receive(wait=0.004)
            await trio.sleep(6 * (not found))
        assert [message.attempt for message in found] == [1]


@pytest.mark.parametrize("max_attempts", [1, 3])
@for_every_kind(lambda kind: kind.opener == "task")
async def test_a_suspect_can_wait_for_another(service, max_attempts):
    sim, starts, results = service.sim, [], []

    def app():
        made, options = App(), {"retry": RetryPolicy(max_attempts=max_attempts), "timeout": 60}

        @made.task(**options)
        async def child() -> int:
            starts.append(trio.current_time())
            await trio.sleep(10)
            return 7

        @made.task(**options)
        async def parent() -> None:
            results.append(await (await child.options(idempotency_key="once").send()).result())

        return made.open()

    for crashes in 1, 2:
        worker = await sim.spawn(app)
        if crashes == 1:
            await service.mq.send("parent", {})
        assert await sim.until(lambda: len(starts) == crashes, 70)  # noqa: B023
        await trio.sleep(1)
        await worker.kill()
    await sim.spawn(app)
    assert await sim.until(lambda: results == [7], 100)
