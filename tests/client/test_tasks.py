"""`@app.task`, in simulated clusters."""

import logging
import sqlite3
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import pydantic
import pytest
import trio

from tests.client.helpers.clusters import in_cluster, stored
from tests.client.helpers.outages import restart_with, turn_the_log_over
from tests.spec.deployment import SECRET, SEGMENT_BYTES, Deployment, Setup
from trimq import DeadLetter, Received, RetryPolicy, Start, outbox
from trimq.admin.accounts import rights_of
from trimq.admin.doctor import examine_with
from trimq.admin.replica_groups import stats_at
from trimq.app import App, JobFailed, injected
from trimq.cli.workers.pages import WorkerStatus
from trimq.cli.workers.report import Reporter
from trimq.client.pop_consumer import PopConsumer
from trimq.errors import BadRequest, Denied, Disconnected, TrimqError
from trimq.tasks.waiting import ResultReader

QUICK = RetryPolicy(max_attempts=3, delays=[0.1])


@dataclass
class Invoice:
    order_id: int
    total: Decimal


class Database(list):
    pass


def shop(connect, **options):
    """Return an application with one task, as each of its processes would import it."""
    app, billed = App(connect), Database()

    @app.resource
    async def database() -> AsyncIterator[Database]:
        yield billed

    @app.task(**options)
    async def bill(order_id: int, amount: Decimal = Decimal(1), db: Database = injected) -> Invoice:
        db.append(order_id)
        if amount < 0:
            raise ValueError("a refund")
        return Invoice(order_id, amount * 2)

    return app, bill, billed


async def result_of(job, seconds=20):
    with trio.fail_after(seconds):
        return await job.result()


@in_cluster()
async def test_jobs_sent_before_the_first_worker_run_and_return_typed_results(cluster, mq):
    (web, bill, _), (worker, _, billed) = shop(cluster.connect), shop(cluster.connect)
    async with web.sending():
        jobs = [await bill.send(number, amount=Decimal("1.10")) for number in range(20)]
        await trio.sleep(60)
        async with worker.open():
            assert [await result_of(job) for job in jobs] == [Invoice(n, Decimal("2.20")) for n in range(20)]
            started = trio.current_time()
            assert await result_of(await bill.send(20)) == Invoice(20, Decimal(2))
            assert trio.current_time() - started < 0.1
    assert sorted(billed) == list(range(21))
    assert {each.retention.until_done for each in (await mq.admin.topic_info("bill")).brokers.values()} == {True}


@in_cluster()
async def test_an_ordered_task_runs_each_key_in_order_and_a_failing_one_delays_no_other(cluster, mq):
    app, bill, billed = shop(cluster.connect, ordered=True, retry=RetryPolicy(max_attempts=2, delays=[5]))
    async with app.open():
        await bill.options(order_key="a").send(0, amount=Decimal(-1))
        jobs = [
            await bill.options(order_key=f"k{number}" if number % 2 else "a").send(number) for number in range(1, 9)
        ]
        await trio.sleep(2)
        assert sorted(billed) == [0, 1, 3, 5, 7]
        await result_of(jobs[-1])
    assert billed[5:] == [0, 2, 4, 6, 8]


def test_an_order_key_needs_an_ordered_task_which_has_no_priorities():
    with pytest.raises(BadRequest, match="ordered=True"):
        shop(None)[1].options(order_key="a")
    with pytest.raises(BadRequest, match="priorities and an order"):
        shop(None, ordered=True, priorities=2)


@in_cluster(auto_create_topic=False)
async def test_a_worker_creates_the_results_topic_again(cluster, mq):
    app, bill, billed = shop(cluster.connect, concurrency=1)
    async with app.open():
        await result_of(await bill.send(0))
        await mq.admin.delete_topic("bill-results")
        for number in 1, 2:
            await bill.send(number)
        await trio.sleep(60)
    assert sorted(billed) == [0, 1, 2]


@patch("broker.store.age_clock.DOUBT_MS", 30_000)  # after an outage, a broker doubts its clock for a day
@in_cluster(groups=1, retention_s=72 * 3600)
async def test_jobs_wait_a_month_for_their_first_worker_on_a_nearly_full_disk(cluster, mq):
    (web, bill, _), (worker, _, billed) = shop(cluster.connect), shop(cluster.connect)
    (node,), rng = cluster.sim.nodes, cluster.sim.rng
    disk = node.disks["broker-a"]
    async with web.sending():
        for number in range(300):
            await bill.send(number)
            await mq.send("t", f"plain {number} {rng.randbytes(500).hex()}")
    free, total = await disk.space()
    disk.replace("another program's file", bytes(20 * (total - free)))
    disk.capacity = round(21 * (total - free) / 0.86)
    for _ in range(3):
        await node.stop()
        node.clock.jump_ms += 10 * 86_400_000
        await node.start()
        await trio.sleep(90)
        for _ in range(4):
            await mq.send("t", rng.randbytes(10_000).hex())
        disk.capacity = round((disk.capacity - (await disk.space())[0]) / 0.86)
    await trio.sleep(30)
    assert node.replicas()[0].store.ages.now_ms() == pytest.approx(node.clock.wall_ms(), abs=1000)
    assert not [text for text in await stored(mq) if text.startswith("plain")]
    disk.capacity = round((disk.capacity - (await disk.space())[0]) / 0.86)
    async with worker.open():
        await trio.sleep(20)
    assert sorted(billed) == list(range(300))


@in_cluster()
async def test_the_final_error_reaches_the_caller_and_a_redriven_job_can_still_succeed(cluster, mq):
    app, attempts = App(cluster.connect), []

    @app.task(retry=QUICK)
    async def flaky(message: Received = injected) -> int:
        attempts.append(message.attempt)
        if len(attempts) <= 3:
            raise ConnectionError("the bank is down")
        return 5

    async with app.open():
        job = await flaky.send()
        with pytest.raises(JobFailed, match="the bank is down") as failure:
            await result_of(job, 3)
        assert (failure.value.id, failure.value.error_type, attempts) == (job.id, "ConnectionError", [1, 2, 3])
        async with mq.admin.dead_letters("flaky") as letters:
            assert len([each async for each in letters.redrive()]) == 1
        await trio.sleep(2)
        assert await result_of(job) == 5


@in_cluster()
async def test_a_job_that_exceeds_its_timeout_or_returns_another_type_fails(cluster, mq):
    app = App(cluster.connect)

    @app.task(timeout=2, retry=QUICK)
    async def hang() -> int:
        await trio.sleep_forever()

    @app.task
    async def wrong() -> int:
        return "five"

    @app.task
    async def reject() -> int:
        raise DeadLetter("no such customer")

    async with app.open():
        for job, reason in (
            (await hang.send(), "2 s"),
            (await wrong.send(), "has run"),
            (await reject.send(), "no such"),
        ):
            with pytest.raises(JobFailed, match=reason):
                await result_of(job)


@in_cluster()
async def test_a_result_that_nobody_wants_is_not_stored(cluster, mq):
    app, bill, billed = shop(cluster.connect)

    @app.task
    async def notify(order_id: int) -> None:
        billed.append(order_id)

    async with app.open():
        for job in (await bill.options(result=False).send(1), await notify.send(2)):
            with pytest.raises(BadRequest, match="result"):
                await job.result()
        await trio.sleep(2)
    assert sorted(billed) == [1, 2]
    assert await stored(mq, "bill-results") == []
    assert "notify-results" not in await mq.instance.namesrv.topics()


@in_cluster(groups=1)
async def test_delays_and_priorities(cluster, mq):
    (web, bill, _), (worker, _, billed) = (shop(cluster.connect, priorities=3, concurrency=1) for _ in range(2))
    async with web.sending():
        for priority in (0, 2, 1):
            await bill.options(priority=priority).send(priority)
        late = await bill.options(delay=timedelta(seconds=30), priority=2).send(9)
        with pytest.raises(BadRequest, match="priorities 0 to 2"):
            bill.options(priority=3)
        async with worker.open():
            await trio.sleep(25)
            assert billed == [2, 1, 0]
            assert (await result_of(late)).order_id == 9


@in_cluster()
async def test_a_cron_task_runs_once_for_all_workers_until_its_schedule_is_removed(cluster, mq):
    runs = []
    async with reporting(cluster, runs, cron="* * * * *").open(), reporting(cluster, runs, cron="* * * * *").open():
        await trio.sleep(180)
    assert len(runs) == 3
    async with reporting(cluster, runs).open():
        await trio.sleep(120)
    assert len(runs) == 3


def reporting(cluster, runs=(), **options):
    app = App(cluster.connect)
    app.task(topic="report", **options)(lambda: runs.append(1))
    return app


@pytest.mark.parametrize("level", [7, 8])
def test_a_worker_that_an_outage_has_delayed_decides_only_with_a_claim(caplog, level):
    @in_cluster(max_feature_level=level)
    async def check(cluster, mq):
        async with reporting(cluster, cron="0 4 * * *").open():
            (first,) = await mq.admin.schedules("report")
        for declared in {"cron": "0 3 * * *"}, {}:
            (before,) = await mq.admin.schedules("report")
            await restart_with(cluster.sim, *{"broker-a", "broker-b"} - {before.group})
            await trio.sleep(5)
            async with reporting(cluster, **declared).open():
                await restart_with(cluster.sim, "broker-a", "broker-b")
                await trio.sleep(15)
            crons = [each.cron for each in await mq.admin.schedules("report")]
            assert crons == ([*declared.values()] if level == 8 else [first.cron])
        async with reporting(cluster).open():
            assert await mq.admin.schedules("report") == []

    check()
    assert caplog.text.count("restart a worker") == (0 if level == 8 else 2)


@in_cluster(groups=1)
async def test_the_waits_of_many_tasks_for_a_silent_broker_do_not_add_up(cluster, mq):
    async def work() -> None:
        await trio.sleep(100)

    app = App(cluster.connect, shutdown_timeout=1)
    tasks = [app.task(topic=f"t{number}")(work) for number in range(8)]
    async with app.open():
        for task in tasks:
            await task.send()
        await trio.sleep(1)
        await cluster.sim.nodes[0].kill(power=True)
        stopped_at = trio.current_time()
    assert trio.current_time() - stopped_at < 1 + 15


@in_cluster(groups=1)
async def test_the_first_send_of_a_process_waits_for_a_restart(cluster, mq):
    app, bill, _ = shop(cluster.connect)
    async with app.sending(), trio.open_nursery() as nursery:
        nursery.start_soon(partial(restart_with, cluster.sim, "broker-a", down_s=3))
        await trio.sleep(1)
        await bill.send(1)


@in_cluster()
async def test_a_worker_makes_no_second_schedule_while_the_first_is_down(cluster, mq):
    app = reporting(cluster, cron="0 3 * * *")
    async with app.open():
        (first,) = await mq.admin.schedules("report")
    await restart_with(cluster.sim, *{"broker-a", "broker-b"} - {first.group})
    await trio.sleep(5)
    async with app.open():
        await restart_with(cluster.sim, "broker-a", "broker-b")
        await trio.sleep(1)
    await trio.sleep(5)
    assert await mq.admin.schedules("report") == [first]


@in_cluster()
async def test_a_worker_of_an_older_version_leaves_a_new_argument_to_a_newer_one(cluster, mq):
    old, new, seen = App(cluster.connect), App(cluster.connect), []

    @old.task(topic="greet", retry=RetryPolicy(max_attempts=100, delays=[1]))
    async def before(name: str) -> None:
        seen.append(name)

    @new.task(topic="greet", retry=RetryPolicy(max_attempts=100, delays=[1]))
    async def after(name: str, title: str = "") -> None:
        seen.append(title + name)

    async with old.open(), new.sending():
        await after.send("a")
        await after.send("b", title="Dr ")
        await trio.sleep(5)
    assert seen == ["a"]
    async with new.open():
        await trio.sleep(5)
    assert seen == ["a", "Dr b"]


@in_cluster(Setup(accounts=True))
async def test_the_rights_that_an_application_declares_suffice_without_warnings(cluster, mq):
    app, bill, _ = shop(partial(cluster.connect, "shop"), retry=QUICK)
    await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(**app._needed_rights()))
    await mq.admin.create_account("web", secret=SECRET, rights=rights_of(send=["bill"]))
    warnings = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    web, same, _ = shop(partial(cluster.connect, "web"))
    async with web.sending():
        with pytest.raises(Denied, match="grant --create bill"):
            await same.send(1)
        logging.getLogger("trimq").addHandler(handler)
        try:
            async with app.open():
                await trio.sleep(90)
                assert await result_of(await bill.send(1)) == Invoice(1, Decimal(2))
                assert warnings == []
                with pytest.raises(JobFailed, match="a refund"):
                    await result_of(await bill.send(2, Decimal(-1)), 3)
                with pytest.raises(Denied, match="--read bill-results"):
                    await result_of(await same.send(3))
        finally:
            logging.getLogger("trimq").removeHandler(handler)


@in_cluster()
async def test_handlers_get_resources_too_and_tests_replace_them(cluster, mq):
    (app, bill, real), fake = shop(cluster.connect), Database()

    @app.on("t", group="audit", pop=True)
    async def audit(text: str, db: Database) -> None:
        db.append(text)

    with app.override(Database, fake):
        async with app.open():
            await result_of(await bill.send(1))
            await mq.send("t", "hello")
            await trio.sleep(2)
    assert (real, fake) == ([], [1, "hello"])


@in_cluster()
async def test_waiting_callers_need_few_lookups(cluster, mq):
    (web, bill, _), (worker, _, _) = shop(cluster.connect), shop(cluster.connect)
    results, look_up, running = [], ResultReader._look_up, []

    async def call(number):
        results.append(await result_of(await bill.send(number), 60))

    async def counted(*arguments):
        running.append(1)
        return await look_up(*arguments)

    async with worker.open():
        pass
    with patch.object(ResultReader, "_look_up", counted):
        async with web.sending(), trio.open_nursery() as nursery:
            nursery.start_soon(call, 0)
            await trio.sleep(1)
            for number in range(1, 200):
                nursery.start_soon(call, number)
            await trio.sleep(7)
            async with worker.open():
                await trio.sleep(1)
    assert sorted(each.order_id for each in results) == list(range(200))
    assert len(running) == 2


@in_cluster(Setup(accounts=True))
async def test_a_worker_that_could_not_store_results_does_not_start(cluster, mq):
    rights = rights_of(read=["bill"], create=["bill*"], use=["bill*"])
    await mq.admin.create_account("shop", secret=SECRET, rights=rights)
    with pytest.raises(Denied, match="--send bill-results"):
        async with shop(partial(cluster.connect, "shop"))[0].open():
            pass


@pytest.mark.parametrize("has_topic", [False, True])
def test_a_caller_stops_waiting_when_its_application_stops(has_topic):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app, bill, _ = shop(cluster.connect)
        if has_topic:
            await mq.admin.create_topic("bill-results")

        async def wait(job):
            with pytest.raises(Disconnected, match="has stopped"):
                await result_of(job, 5)

        async with trio.open_nursery() as nursery, app.sending():
            nursery.start_soon(wait, await bill.send(1))
            await trio.sleep(1)

    scenario()


async def kept(mq, topic="bill"):
    return {name: each.retention.until_done for name, each in (await mq.admin.topic_info(topic)).brokers.items()}


@in_cluster(groups=1, retention_s=5)
async def test_jobs_are_kept_for_their_own_group_although_another_has_subscribed(cluster, mq):
    app, bill, billed = shop(cluster.connect)
    async with app.sending():
        await bill.send(1)
    async with mq.pop("bill", group="audit", start=Start.FIRST) as audited:
        await (await anext(audited)).ack()
    await mq.admin.create_topic("other", queues=1)
    await turn_the_log_over(cluster.sim, mq)
    async with app.open():
        await trio.sleep(2)
    assert billed == [1]


@pytest.mark.parametrize("until_done", [True, False])
def test_a_push_consumer_that_joins_a_task_s_group_before_its_worker_skips_no_job(until_done):
    @in_cluster()
    async def scenario(cluster, mq):
        app, bill, billed = shop(cluster.connect, until_done=until_done)
        async with app.sending():
            for order_id in range(6):
                await bill.send(order_id)
        taken = []
        async with mq.subscribe("bill", group="bill") as messages:
            with trio.move_on_after(3):
                async for message in messages:
                    taken.append(message)
                    await message.ack()
        async with app.open():
            await trio.sleep(5)
        assert len(taken) + len(billed) == 6
        assert set((await kept(mq)).values()) == {until_done}

    scenario()


@in_cluster(groups=1, auto_create_topic=True)
async def test_a_topic_that_is_deleted_under_a_sender_gets_its_priorities_again_although_it_is_not_kept(cluster, mq):
    app, bill, billed = shop(cluster.connect, priorities=3, until_done=False)
    async with app.open():
        pass
    async with app.sending():
        await bill.send(1)
        await mq.admin.delete_topic("bill")
        await trio.sleep(2)
        await bill.send(2)
    assert (await mq.admin.topic_info("bill")).brokers["broker-a"].attributes.get("message.type") == "PRIORITY"
    async with app.open():
        await trio.sleep(5)
    assert billed == [2]


@in_cluster(auto_create_topic=True)
async def test_a_topic_that_is_deleted_under_a_sender_is_kept_again(cluster, mq):
    app, bill, _ = shop(cluster.connect)
    async with app.sending():
        await bill.send(1)
        await mq.admin.delete_topic("bill")
        await trio.sleep(2)
        job = await bill.send(2)
        await trio.sleep(1)
    assert (await kept(mq))[job.receipt.queue.group]


@in_cluster()
async def test_a_worker_starts_while_a_replica_group_is_down_and_sets_that_up_later(cluster, mq):
    async with shop(cluster.connect, until_done=False)[0].open():
        pass
    await restart_with(cluster.sim, "broker-a")
    app, bill, _ = shop(cluster.connect, retry=QUICK)
    async with app.open():
        with pytest.raises(JobFailed):
            await result_of(await bill.send(1, Decimal(-1)), 5)
        await restart_with(cluster.sim, "broker-a", "broker-b")
        await trio.sleep(15)
    assert await kept(mq) == {"broker-a": True, "broker-b": True}
    assert await mq.admin.retry_policy("bill") == QUICK


@in_cluster(groups=1)
async def test_an_outage_after_a_job_has_ended_costs_neither_an_attempt_nor_its_result(cluster, mq):
    app, runs = App(cluster.connect), []

    @app.task(timeout=2)
    async def slow() -> int:
        await trio.sleep(1)
        runs.append(1)
        return 5

    async with app.open():
        job = await slow.send()
        await restart_with(cluster.sim, "broker-a", after=0.5, down_s=45)
        assert await result_of(job) == 5
        await trio.sleep(70)
    assert runs == [1]


async def fill_disk(cluster):
    disk = cluster.sim.nodes[0].disks["broker-a"]
    free, total = await disk.space()
    disk.replace("another program's file", bytes(100 * SEGMENT_BYTES))
    disk.capacity = total - free + 103 * SEGMENT_BYTES
    assert await cluster.sim.until(lambda: cluster.sim.nodes[0].replicas()[0].store.closed_to_producers, 30)
    return disk


@in_cluster(groups=1)
async def test_a_worker_with_a_schedule_starts_on_a_full_disk_and_sets_it_later(cluster, mq):
    app = App(cluster.connect)

    @app.task(cron="0 3 * * *")
    async def nightly() -> None: ...

    async with app.sending():
        await nightly.send()
    disk = await fill_disk(cluster)
    async with app.open():
        disk.capacity *= 100
        await trio.sleep(30)
    assert [each.cron for each in await mq.admin.schedules("nightly")] == ["0 3 * * *"]


@in_cluster()
async def test_a_restart_moves_the_schedule_of_a_drained_group_whose_dead_letters_stay(cluster, mq):
    app, ticks = App(cluster.connect), []

    @app.task(cron="*/10 * * * * *", retry=QUICK)
    async def tick(fails: bool = False) -> int:
        ticks.append(1 / (not fails))
        return 0

    async with app.open():
        for _ in range(8):
            await tick.send(True)
        await trio.sleep(5)
        (before,) = await mq.admin.schedules("tick")
        drained = await mq.admin.drain_replica_group(before.group, wait_s=60)
    assert any("declare it again" in line for line in drained.left)
    ticks.clear()
    async with app.open():
        await trio.sleep(20)
    assert len(ticks) >= 2
    assert [each.group != before.group for each in await mq.admin.schedules("tick")] == [True]
    assert any("dead letters not redriven" in line for line in drained.left), drained.left


@in_cluster(groups=1)
async def test_a_job_that_returns_its_own_message_has_no_result_yet(cluster, mq):
    app = App(cluster.connect)

    @app.task(retry=QUICK)
    async def charge(succeeds_at: int, job: Received = injected) -> int | None:
        return job.attempt if job.attempt == succeeds_at else await job.retry()

    async with app.open():
        assert await result_of(await charge.send(2)) == 2
        with pytest.raises(JobFailed):
            await result_of(await charge.send(9))


@in_cluster(groups=1)
async def test_an_error_that_is_no_exception_fails_only_its_job(cluster, mq):
    app = App(cluster.connect)

    class Timeout(BaseException): ...

    @app.task(retry=QUICK)
    async def fetch(fails: bool) -> int:
        if fails:
            raise Timeout("too slow")
        return 1

    async with app.open():
        with pytest.raises(JobFailed, match="Timeout: too slow"):
            await result_of(await fetch.send(True))
        assert await result_of(await fetch.send(False)) == 1


@in_cluster()
async def test_a_schedule_moves_off_a_read_only_topic_with_its_overdue_occurrence(cluster, mq):
    schedule = await mq.repeat("t", "tick", name="s", cron="* * * * *")
    await mq.admin.update_topic("t", perm=4, broker=schedule.group)
    await trio.sleep(61)
    assert await stored(mq) == []
    assert (await mq.repeat("t", "tick", name="s", cron="* * * * *")).group != schedule.group
    await trio.sleep(1)
    assert len(await stored(mq)) == 1


@in_cluster(Setup(accounts=True), groups=1)
async def test_a_worker_whose_pops_are_denied_reports_that(cluster, mq):
    await mq.admin.create_account("reader", secret=SECRET, rights=rights_of(read=["t"], use=["g"]))
    reporter = Reporter(Path(), max_jobs=None, max_bytes=None)
    async with cluster.connect("reader") as own, own.pop("t", group="g") as jobs, trio.open_nursery() as nursery:
        nursery.start_soon(jobs.run, print)
        nursery.start_soon(reporter.probe, own, ["t"])
        for change, is_denied in (mq.admin.revoke, True), (mq.admin.grant, False):
            await change("reader", rights_of(use=["g"]))
            await trio.sleep(30)
            assert bool(WorkerStatus(1, reporter.report, 0).problems) == is_denied
        await mq.admin.update_group("g", enabled=False)
        await trio.sleep(30)
        assert WorkerStatus(1, reporter.report, 0).problems == []
        nursery.cancel_scope.cancel()


@in_cluster(groups=1)
async def test_a_worker_is_not_ready_while_its_name_server_knows_no_broker(cluster, mq):
    reporter, [node] = Reporter(Path(), max_jobs=None, max_bytes=None), cluster.sim.nodes
    await node.kill()
    await cluster.sim.restart_name_server()
    async with cluster.connect() as own, trio.open_nursery() as nursery:
        nursery.start_soon(reporter.probe, own, ["new", "orders.*"])
        await trio.sleep(5)
        assert "no broker" in WorkerStatus(1, reporter.report, 0).problems[0]
        await node.start()
        await trio.sleep(10)
        assert WorkerStatus(1, reporter.report, 0).problems == []
        nursery.cancel_scope.cancel()


@in_cluster(Setup(accounts=True), groups=1)
async def test_a_worker_that_may_not_send_its_output_reports_that(cluster, mq):
    await mq.admin.create_account("reader", secret=SECRET, rights=rights_of(read=["t"], use=["g"]))
    reporter = Reporter(Path(), max_jobs=None, max_bytes=None)
    async with cluster.connect("reader") as own, trio.open_nursery() as nursery:
        await reporter.check_outputs(own, ["out"])
        assert "--send out" in WorkerStatus(1, reporter.report, 0).problems[0]
        nursery.start_soon(reporter.probe_outputs, own, ["out"])
        for change, is_denied in (mq.admin.grant, False), (mq.admin.revoke, True):
            await change("reader", rights_of(send=["out"]))
            await trio.sleep(3)
            assert bool(WorkerStatus(1, reporter.report, 0).problems) == is_denied
        nursery.cancel_scope.cancel()


@in_cluster(Setup(accounts=True, nodes=3), groups=1)
async def test_an_outage_does_not_clear_a_denied_output(cluster, mq):
    await mq.admin.create_account("reader", secret=SECRET, rights=rights_of(read=["t"]))
    reporter, leader = Reporter(Path(), max_jobs=None, max_bytes=None), cluster.sim.leader("broker-a")
    async with cluster.connect("reader") as own:
        await reporter.check_outputs(own, ["t"])
        for node in [node for node in cluster.sim.nodes if node is not leader]:
            await node.kill()
        for _ in range(8):
            await trio.sleep(1)
            await reporter.check_outputs(own, ["t"])
            assert list(reporter.report.denied_outputs) == ["t"]


@in_cluster()
async def test_keys_that_need_the_brokers_own_account_say_so(cluster, mq):
    await mq.admin.create_account("root", secret=SECRET, admin=True)
    async with Deployment(cluster.sim, Setup(accounts=True)).connect(client_id="root") as root:
        assert "idempotency" not in str(await examine_with(root.admin.session, root.instance.clock))
        with trio.fail_after(5), pytest.raises(TrimqError, match="set innerClientAuthenticationCredentials"):
            await root.send("t", "x", idempotency_key="k")
        assert "refused sends with idempotency" in str(await examine_with(root.admin.session, root.instance.clock))


@in_cluster(groups=1)
async def test_an_error_after_many_attempts_outlasts_a_read_only_topic(cluster, mq):
    app, bill, _ = shop(cluster.connect, retry=RetryPolicy(max_attempts=17, delays=[0.1]))
    async with app.open():
        await mq.admin.update_topic("bill-results", perm=4)
        job = await bill.send(1, Decimal(-1))
        await trio.sleep(40)
        await mq.admin.update_topic("bill-results", perm=6)
        with pytest.raises(JobFailed, match="a refund"):
            await result_of(job, 60)


@in_cluster(groups=1)
async def test_sending_blocks_that_overlap_each_use_their_own_client(cluster, mq):
    (web, bill, _), (worker, _, _) = shop(cluster.connect), shop(cluster.connect)

    async def call(start_s, delay_s):
        await trio.sleep(start_s)
        async with web.sending():
            await trio.sleep(2)
            await result_of(await bill.options(delay=timedelta(seconds=delay_s)).send(1))

    async with worker.open(), trio.open_nursery() as nursery:
        nursery.start_soon(call, 0, 10)
        nursery.start_soon(call, 1, 1)
        nursery.start_soon(call, 3, 15)


@in_cluster(groups=1)
async def test_a_relay_outlasts_another_tasks_sending_block(cluster, mq):
    app, bill, _ = shop(cluster.connect)

    async def send_briefly():
        async with app.sending():
            await trio.sleep(3)

    with TemporaryDirectory() as folder, closing(sqlite3.connect(path := f"{folder}/shop.db")) as db:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_briefly)
            await trio.sleep(1)
            async with app.relay(path) as relay:
                await trio.sleep(5)
                with db:
                    outbox.put(db, bill.message(1))
                await trio.sleep(5)
                assert relay.sent == 1


@in_cluster(groups=1)
async def test_a_worker_at_its_limit_stays_until_its_acknowledgement_is_confirmed(cluster, mq):
    app, runs = App(cluster.connect), []

    @app.task
    async def once() -> None:
        runs.append(1)
        await trio.sleep(2)

    with TemporaryDirectory() as folder:
        app._monitor = reporter = Reporter(Path(folder, "report.json"), max_jobs=1, max_bytes=None)
        async with app.open():
            await once.send()
            await trio.sleep(1)
            await cluster.sim.nodes[0].kill()
            with trio.move_on_after(40) as outage:  # longer than the timeout of a request
                await reporter.run()
            assert outage.cancelled_caught
            await cluster.sim.heal()
            await reporter.run()
    assert (runs, (await mq.admin.lag("once")).messages) == ([1], 0)


@in_cluster()
async def test_a_result_in_doubt_does_not_wait_for_its_replica_group(cluster, mq):
    await mq.admin.create_topic("bill", groups=["broker-a"])
    app, bill, billed = shop(cluster.connect, ordered=True)
    async with app.open():
        await result_of(await bill.options(order_key="k").send(0))
        cluster.sim.nodes[0].disks["broker-b"].stall("sync", 6)
        for order in range(1, 9):
            await bill.options(order_key="k").send(order)
            await trio.sleep(0.5)
        assert len(billed) < 9, "a result is on its way to broker-b"
        await restart_with(cluster.sim, "broker-a")
        await trio.sleep(60)
        assert billed == list(range(9))


@in_cluster(groups=1)
async def test_a_result_outlasts_a_read_only_topic(cluster, mq):
    app, bill, billed = shop(cluster.connect)
    async with app.open():
        await result_of(await bill.send(0))
        await mq.admin.update_topic("bill-results", perm=4)
        job = await bill.send(1)
        await trio.sleep(15)
        await mq.admin.update_topic("bill-results", perm=6)
        assert await result_of(job, 60) == Invoice(1, Decimal(2))
    assert billed == [0, 1]


@in_cluster(Setup(accounts=True), groups=1, auto_create_topic=True)
async def test_a_result_outlasts_an_exceeded_quota(cluster, mq):
    rights = rights_of(send=["*"], read=["*"], use=["*"], create=["*"], configure=["*"])
    await mq.admin.create_account("shop", secret=SECRET, rights=rights)
    worker, _, billed = shop(lambda: cluster.connect("shop", client_id="worker"))
    web, bill, _ = shop(cluster.connect)
    async with worker.open(), web.sending():
        await result_of(await bill.send(0))
        await mq.admin.set_quotas("shop", {"topics": 1})
        await mq.admin.delete_topic("bill-results")
        await trio.sleep(40)
        job = await bill.send(1)
        await trio.sleep(60)
        assert "bill-results" not in await mq.admin.topics()
        await mq.admin.set_quotas("shop", {"topics": 9})
        assert await result_of(job, 60) == Invoice(1, Decimal(2))
    assert billed == [0, 1]


@in_cluster(groups=1, auto_create_topic=True)
async def test_a_relay_keeps_its_promises_after_a_deletion_and_on_a_full_disk(cluster, mq):
    app, bill, _ = shop(cluster.connect)
    with TemporaryDirectory() as folder, closing(sqlite3.connect(path := f"{folder}/shop.db")) as db:
        async with app.relay(path) as relay:

            async def put():
                with db:
                    return outbox.put(db, bill.options(idempotency_key="k").message(1))

            await mq.admin.delete_topic("bill")
            await trio.sleep(35)
            await put()
            await relay.drain()
            assert (await mq.admin.topic_info("bill")).brokers["broker-a"].retention.until_done
            async with app.open():
                await trio.sleep(3)
                disk, repeat = await fill_disk(cluster), await put()
                await trio.sleep(70)
                disk.capacity *= 100
                assert await result_of(bill.job(repeat), 60) == Invoice(1, Decimal(2))


@pytest.mark.parametrize("options", [{}, {"priorities": 3}, {"ordered": True}], ids=str)
def test_relays_that_predate_a_task_leave_its_job_to_its_first_worker(options):
    @in_cluster(groups=1, auto_create_topic=True)
    async def scenario(cluster, mq):
        app, bill, billed = shop(cluster.connect, **options)
        message = bill.options(**({"order_key": "k"} if "ordered" in options else {})).message
        with TemporaryDirectory() as folder, closing(sqlite3.connect(path := f"{folder}/shop.db")) as db:
            async with App(cluster.connect).relay(path), App(cluster.connect).relay(path):
                with db:
                    outbox.put(db, message(1))
                await trio.sleep(5)
                async with app.open():
                    await trio.sleep(5)
                    for order in range(2, 10):
                        with db:
                            outbox.put(db, message(order))
                        await trio.sleep(0.3)
                    await trio.sleep(5)
        assert sorted(billed) == list(range(1, 10))
        assert (await stats_at(mq.admin.session, "broker-a"))["putMessageFailedTimes"] == "0"

    scenario()


@in_cluster(groups=1)
async def test_a_full_disk_does_not_stop_the_jobs_that_would_free_it(cluster, mq):
    app, bill, billed = shop(cluster.connect, concurrency=1)
    async with app.sending():
        for number in range(20):
            await bill.send(number)
    await fill_disk(cluster)
    async with app.open():
        await trio.sleep(30)
    assert (await mq.admin.lag("bill")).messages == 0
    assert sorted(billed) == list(range(20))


@in_cluster()
async def test_an_old_error_is_not_reported_while_a_later_success_may_be_in_a_group_that_is_down(cluster, mq):
    app, bill, _ = shop(cluster.connect, retry=QUICK)
    async with app.open():
        failed = [await bill.send(number, Decimal(-1)) for number in range(6)]
        await trio.sleep(5)
    await restart_with(cluster.sim, "broker-a")

    async def ask(job):
        with pytest.raises(JobFailed):
            await result_of(job, 60)
        assert "broker-b" in cluster.sim.groups

    async with app.sending(), trio.open_nursery() as nursery:
        for job in failed:
            nursery.start_soon(ask, job)
        await restart_with(cluster.sim, "broker-a", "broker-b", after=8)


@dataclass
class Rates:
    euro: float

    def __post_init__(self):
        assert self.euro > 0


@in_cluster(groups=1)
async def test_a_type_that_a_body_can_have_is_a_resource_only_on_request(cluster, mq):
    app, seen = App(cluster.connect), []

    @app.resource
    async def rates() -> AsyncIterator[Rates]:
        yield Rates(1)

    @app.resource
    async def for_type_checkers() -> "AsyncIterator[Rates[int]]":
        yield None

    @app.on("t", group="g")
    async def update(new: Rates, old: Rates = injected) -> None:
        seen.append((new, old))

    @app.task
    async def spoil(old: Rates) -> Rates:
        seen.append("spoiled")
        old.euro = -1
        return old

    async with app.open():
        with pytest.raises(JobFailed, match="has run, but its result is invalid"):
            await result_of(await spoil.send())
        await mq.send("t", Rates(2))
        await trio.sleep(20)
    assert [seen[0], seen[1][0].euro, seen[1][1].euro, len(seen)] == ["spoiled", 2, -1, 2]


@in_cluster(groups=1)
async def test_names_and_priorities_that_conflict_stop_the_start(cluster, mq):
    async with shop(cluster.connect, priorities=2)[0].open():
        pass
    clashing, _, _ = shop(cluster.connect, priorities=2)
    clashing.on("t", group="bill-results")(lambda message: None)
    for app, error in ((shop(cluster.connect, priorities=8)[0], "with 2 priorities, not 8"), (clashing, "-results")):
        with pytest.raises(BadRequest, match=error):
            async with app.open():
                pass


@in_cluster(groups=1)
async def test_a_stopping_worker_hands_over_its_queues_while_a_long_job_runs(cluster, mq):
    seen, workers = [], [App(cluster.connect, shutdown_timeout=600) for _ in range(2)]
    for app in workers:

        @app.on("t", group="g", start=Start.FIRST)
        async def handle(text: str) -> None:
            seen.append(text)

    @workers[0].task
    async def report() -> None:
        await trio.sleep(300)

    async def run_briefly():
        async with workers[0].open():
            await report.send()
            await trio.sleep(5)

    async with workers[1].open(), trio.open_nursery() as nursery:
        nursery.start_soon(run_briefly)
        await trio.sleep(10)
        for number in range(8):
            await mq.send("t", str(number))
        await trio.sleep(10)
        assert sorted(seen) == list("01234567")


@pytest.mark.parametrize("options", [{"pop": True}, {"pop": True, "ordered": "key"}, {}, {"ordered": True}], ids=str)
def test_what_a_stop_cancels_does_not_wait_for_a_job_that_it_cannot_cancel(options):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        attempts, workers = [], [App(cluster.connect) for _ in range(2)]
        for app in workers:

            @app.on("t", group="g", start=Start.FIRST, retry=RetryPolicy(max_attempts=1), **options)
            async def handle(message: Received) -> None:
                attempts.append(message.attempt)
                await trio.sleep(20)

        @workers[0].task
        async def report() -> None:
            with trio.CancelScope(shield=True):  # like a plain def
                await trio.sleep(300)

        async def run_briefly():
            async with workers[0].open():
                await report.send()
                await mq.send("t", "text")
                await trio.sleep(5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_briefly)
            await trio.sleep(15)
            async with workers[1].open():
                await trio.sleep(30)
                assert attempts == [1, 1]

    scenario()


class Customer(pydantic.BaseModel):
    age: int = pydantic.Field(ge=0)


class Regular(Customer):
    discount: int = 10


class Pause(pydantic.BaseModel): ...


class Resume(pydantic.BaseModel): ...


class Code(NamedTuple):
    value: Decimal | str


class Command(pydantic.BaseModel):
    step: Pause | Resume
    codes: list[Decimal | str] = []
    extra: dict[str, object] = {}
    counts: dict[int | str, int] = {}
    code: Code | None = None
    labels: set[Decimal | str] = set()
    steps: Sequence[Pause] | Sequence[Resume] = ()


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


def test_arguments_are_validated_when_they_are_sent():
    app, bill, _ = shop(None)

    @app.task
    def welcome(customer: Customer) -> None: ...

    @app.task
    def greet(customer: Regular | Customer) -> None: ...

    @app.task
    def obey(command: Command) -> None: ...

    @app.task
    def log_in(logins: list[Login], within: float | None = None) -> None: ...

    assert bill.message(1, Decimal("1.5")).body == b'{"order_id":1,"amount":"1.5"}'
    assert b'"extra":{"next":{}}' in obey.message(Command(step=Pause(), extra={"next": Resume()})).body
    assert welcome.message(Customer(age=3)).body == b'{"customer":{"age":3}}'
    for send, error in (
        (partial(bill.message, "one"), "argument order_id"),
        (bill.message, "missing a required argument"),
        (partial(bill.message, 1, db=Database()), "unexpected keyword"),
        (partial(bill.message, object()), "object"),
        (partial(welcome.message, {"age": -1}), "argument customer"),
        (partial(greet.message, Customer(age=3)), "would not arrive as it was sent"),
        (partial(obey.message, Command(step=Resume())), "type Resume would not arrive"),
        (partial(obey.message, Command(step=Pause(), codes=["007"])), "type str would not arrive"),
        (partial(obey.message, Command(step=Pause(), counts={1: 2})), "type int would not arrive"),
        (partial(obey.message, Command(step=Pause(), labels={"007"})), "type set would not arrive"),
        (partial(obey.message, Command(step=Pause(), steps=[Resume()])), "type Resume would not arrive"),
        (partial(obey.message, Command(step=Pause(), code=Code("007"))), "type str would not arrive"),
        (partial(log_in.message, [Login(password="abc")]), "asterisks"),
        (partial(log_in.message, [], float("inf")), "cannot hold inf"),
    ):
        with pytest.raises(BadRequest, match=error):
            send()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"topic": "bill"}, "of another handler"),
        ({"topic": "a b"}, "topic"),
        ({"timeout": 0}, "positive"),
        ({"priorities": 1}, "2 to 64"),
        ({"zone": "UTC"}, "without cron"),
        ({"retry": 3}, "RetryPolicy"),
        ({"concurrency": 0}, "concurrency"),
        ({"retries": 3}, "no option 'retries'"),
    ],
)
def test_wrong_options_fail_at_the_declaration(options, error):
    app, _, _ = shop(None)

    def other() -> None: ...

    with pytest.raises((BadRequest, TypeError), match=error):
        app.task(**options)(other)


class Event(pydantic.BaseModel, extra="allow"):
    name: str


@pytest.mark.parametrize("value", [float("inf"), pydantic.SecretStr("s"), b"ab"])
def test_the_extra_fields_of_a_model_are_validated_too(value):
    @App("shop").task
    async def record(event: Event) -> None: ...

    assert b'"json":[1]' in record.message(Event(name="paid", json=[1])).body
    with pytest.raises(BadRequest):
        record.message(Event(name="paid", more=value))


@in_cluster(groups=1)
async def test_a_handler_may_declare_its_message_as_a_task_does(cluster, mq):
    app, seen = App(cluster.connect), []

    @app.on("orders", group="g")
    async def handle(body: str, message: Received = injected) -> None:
        seen.append((body, message.id))

    await mq.admin.create_topic("orders", queues=1)
    async with app.open():
        receipt = await mq.send("orders", "tea")
        await trio.sleep(5)
    assert seen == [("tea", receipt.id)]


@in_cluster(groups=1)
async def test_a_starting_worker_announces_each_consumer_once(cluster, mq):
    app = App(cluster.connect)
    for number in range(12):

        async def double(value: int) -> int:
            return 2 * value

        app.task(topic=f"double{number}")(double)
    describe = PopConsumer._heartbeat_data
    with patch.object(PopConsumer, "_heartbeat_data", autospec=True, side_effect=describe) as described:
        async with app.open():
            groups = [consumer.group for consumer in app._current_run().consumers]
            brokers = len(app.mq.instance.links.all)
            assert len(groups) == 24
            assert described.call_count <= 2 * len(groups) * brokers, "one periodic heartbeat may list them all"
            assert [len((await mq.admin.group_members(group)).members) for group in groups] == [1] * 24
