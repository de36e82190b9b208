"""What has become of a job, through every entrance: its status, its listing, the counts, `track` and the commands."""

import json
import logging
from collections import Counter
from datetime import timedelta
from unittest.mock import patch

import pytest
import trio
import trio.lowlevel

from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with, turn_the_log_over
from tests.spec.deployment import SECRET, Setup
from trimq import DeadLetter, Received, RetryPolicy, Start, Suspend, Tag
from trimq.admin.accounts import rights_of
from trimq.admin.doctor import examine_with
from trimq.app import App, JobFailed, injected
from trimq.errors import BadRequest, Denied, NoRoute
from trimq.sim.cluster import SimClock

STATES = "scheduled", "waiting", "running", "retrying", "dead", "done", "gone"
HOUR = timedelta(hours=1)


def shop(connect, name=None, **options):
    """Return an application whose task does what its argument says, and the jobs that it has started."""
    app, started, broken = App(connect, name=name), [], {"fail", "die"}

    @app.task(**{"retry": RetryPolicy(max_attempts=3, delays=[0.5, HOUR]), **options})
    async def bill(what: str, job: Received = injected) -> str:
        started.append(job.id)
        if what == "hang":
            await trio.sleep_forever()
        if what == "snooze":
            raise Suspend(after=HOUR)
        if what == "die" and what in broken:
            raise DeadLetter("declined")
        return {}[1] if what == "fail" and what in broken else what

    return app, bill, started, broken


async def states(mq, topic="bill"):
    """Return the state of each job by the listings, after checking them against the statuses and the counts."""
    found = {}
    for state in STATES:
        cursor = ""
        while True:
            page = await mq.admin.jobs(topic, state, limit=2, cursor=cursor)
            assert not found.keys() & {job.id for job in page.jobs}
            found |= {job.id: state for job in page.jobs}
            if not (cursor := page.cursor):
                break
    assert {id: (await mq.admin.job(topic, id)).state for id in found} == found
    task, counts = await mq.admin.task(topic), Counter(found.values())
    assert {state: getattr(task, state) for state in STATES[:5]} == {state: counts[state] for state in STATES[:5]}
    return found


async def one_in_each_state(bill):
    jobs = {
        "done": await bill.send("ok"),
        "running": await bill.send("hang"),
        "retrying": await bill.options(idempotency_key="order 7").send("fail"),
        "dead": await bill.send("die"),
        "scheduled": await bill.options(delay=HOUR).send("later"),
    }
    await trio.sleep(3)
    return jobs


@pytest.mark.parametrize("ordered", [False, True])
def test_each_state_survives_a_failover(ordered):
    @in_cluster(Setup(nodes=3), groups=1)
    async def test(cluster, mq):
        app, bill, _, _ = shop(cluster.connect, ordered=ordered)
        async with app.open():
            jobs = {}
            for state, what in ("done", "ok"), ("running", "hang"), ("retrying", "fail"), ("dead", "die"):
                jobs[state] = await bill.options(order_key=what if ordered else None).send(what)
            jobs["scheduled"] = await bill.options(delay=HOUR).send("later")
            snoozed = await bill.options(order_key="snooze" if ordered else None).send("snooze")
            await trio.sleep(3)
            for _ in range(2):
                assert await states(mq) == {snoozed.id: "scheduled"} | {job.id: state for state, job in jobs.items()}
                running, failing, dead = [await jobs[each].status() for each in ("running", "retrying", "dead")]
                assert (running.worker, running.attempt, running.body) == (
                    app.mq.instance.client_id,
                    1,
                    b'{"what":"hang"}',
                )
                assert [(each.attempt, str(each)) for each in failing.failures] == [
                    (1, "KeyError: 1"),
                    (2, "KeyError: 1"),
                ]
                assert failing.attempt == 2
                assert HOUR - timedelta(seconds=1) < failing.due - failing.since <= HOUR + timedelta(seconds=1)
                assert __file__ in failing.error.traceback.splitlines()[1], "it starts in the task"
                assert (str(dead.error), dead.attempt, dead.error.worker) == ("declined", 1, running.worker)
                await cluster.sim.leader("broker-a").kill()
                await trio.sleep(75)  # a preferred leader may take over after 30 s, and then waits for an extension
                for node in cluster.sim.nodes:
                    if not cluster.sim.replica(node, "broker-a"):
                        await node.start()

    test()


@in_cluster()
async def test_cancelling_removes_a_job_in_every_state_but_running_and_done(cluster, mq):
    app, bill, started, broken = shop(cluster.connect)
    async with app.sending():
        kept, waiting = await bill.send("ok"), await bill.send("never")
        assert await states(mq) == {kept.id: "waiting", waiting.id: "waiting"}
        assert [await waiting.cancel(), await waiting.cancel()] == [True, True]
        assert await states(mq) == {kept.id: "waiting", waiting.id: "gone"}
    async with app.open():
        jobs = await one_in_each_state(bill)
        cancelled = {state for state, job in jobs.items() if await job.cancel()}
        assert cancelled == {"retrying", "dead", "scheduled"}
        assert not await bill.job("0" * 32).cancel()
        gone = {job.id: "gone" for job in (waiting, *map(jobs.get, cancelled))}
        assert await states(mq) == gone | {kept.id: "done", jobs["done"].id: "done", jobs["running"].id: "running"}
        for job in waiting, jobs["retrying"], jobs["scheduled"]:
            with pytest.raises(JobFailed, match="will not run: cancelled") as raised:
                await job.result(timeout=5)
            assert raised.value.state == "gone"
        broken.clear()
        started.clear()
        async with mq.admin.dead_letters("bill") as letters:
            assert [each async for each in letters.redrive()] == []
        assert not any([await mq.admin.retry_job("bill", id) for id in gone])
        await trio.sleep(5)
        assert started == []


@in_cluster()
async def test_a_retry_runs_a_failed_or_dead_job_now_and_keeps_its_history(cluster, mq):
    app, bill, started, broken = shop(cluster.connect)
    async with app.open():
        jobs = await one_in_each_state(bill)
        broken.clear()
        started.clear()
        assert {state for state, job in jobs.items() if await mq.admin.retry_job("bill", job.id)} == {
            "retrying",
            "dead",
        }
        await trio.sleep(2)
        assert sorted(started) == sorted([jobs["retrying"].id, jobs["dead"].id])
        found = [await jobs[each].status() for each in ("retrying", "dead")]
        assert [(each.state, each.attempt, len(each.failures)) for each in found] == [("done", 3, 2), ("done", 1, 1)]
        assert Counter((await states(mq)).values()) == {"done": 3, "running": 1, "scheduled": 1}
        assert await bill.find("order 7") == bill.job(jobs["retrying"].id)
        assert await bill.find("order 8") is None
        for each in "done", "retrying":
            assert await mq.admin.retry_job("bill", jobs[each].id, again=True)
        await trio.sleep(2)
        assert Counter(started) == {jobs["retrying"].id: 2, jobs["dead"].id: 1, jobs["done"].id: 1}


REMOVALS = {
    "purged": lambda mq: mq.admin.purge_topic("bill"),
    "skipped by a reset": lambda mq: mq.admin.reset("bill", "bill", to=Start.LAST),
}


@pytest.mark.parametrize("reason", REMOVALS)
def test_a_job_that_is_removed_unrun_is_never_taken_for_done(reason):
    @in_cluster()
    async def test(cluster, mq):
        app, bill, _, _ = shop(cluster.connect)
        async with app.open():
            before = [await bill.send("ok") for _ in range(9)]
            await trio.sleep(1)
        async with app.sending():
            removed = [await bill.send("ok") for _ in range(9)]
            await REMOVALS[reason](mq)
            assert {(await job.status()).reason for job in removed} == {reason}
        async with app.open():
            after = [await bill.send("ok") for _ in range(9)]
            await trio.sleep(1)
            assert await states(mq) == {job.id: "done" for job in before + after} | {job.id: "gone" for job in removed}
            with pytest.raises(JobFailed, match=reason):
                await removed[0].result(timeout=timedelta(seconds=5))
            assert ((await removed[0].status()).body is None) == (reason == "purged")

    test()


@in_cluster()
async def test_the_wait_for_a_job_that_stores_no_result_ends(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        job = await bill.options(result=False).send("ok")
        with pytest.raises(JobFailed, match="is done, but has no result"):
            await bill.job(job.id).result(timeout=timedelta(minutes=2))


@in_cluster()
async def test_the_wait_for_a_job_of_a_deleted_topic_ends(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.sending():
        jobs = [await bill.send("ok"), await bill.options(delay=HOUR).send("ok")]
        await mq.admin.delete_topic("bill")
        for _ in range(2):
            for job in jobs:
                with pytest.raises(JobFailed, match="its topic was deleted"):
                    await bill.job(job.id).result(timeout=10)
                assert (await job.status()).body is None
            await mq.admin.create_topic("bill")


@in_cluster()
async def test_a_reset_back_runs_skipped_and_cancelled_jobs_and_they_are_done(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        await trio.sleep(1)
    async with app.sending():
        jobs = [await bill.send("ok") for _ in range(4)]
        await jobs[0].cancel()
        await mq.admin.reset("bill", "bill", to=Start.LAST)
        assert set((await states(mq)).values()) == {"gone"}
        await mq.admin.reset("bill", "bill", to=Start.FIRST)
    async with app.open():
        await trio.sleep(2)
        assert await states(mq) == {job.id: "done" for job in jobs}


@in_cluster()
async def test_expired_and_filtered_messages_are_gone_and_those_done_in_time_stay_done(cluster, mq):
    def send(tag="paid", **fields):
        return mq.send("t", b"", tag=tag, **fields)

    async def ignore(_): ...

    async def drain():
        async with mq.pop("t", group="t", start=Start.FIRST, filter=Tag("paid")) as consumer:
            with trio.move_on_after(2):
                await consumer.run(ignore)

    early = await send(ttl=timedelta(seconds=10))
    await drain()
    late, other, plain = await send(ttl=timedelta(seconds=10)), await send("void"), await send()
    await trio.sleep(20)
    for _ in range(2):
        found = [await mq.admin.job("t", each.id) for each in (early, late, other)]
        assert [each.reason or each.state for each in found] == ["done", "expired", "not wanted by the group's filter"]
        await drain()
    assert (await mq.admin.job("t", plain.id)).state == "done"


@in_cluster(groups=1, retention_s=20, auto_create_topic=True)
async def test_a_dead_job_is_found_and_retried_after_the_log_has_moved_on(cluster, mq):
    app, bill, _, broken = shop(cluster.connect, retry=RetryPolicy(max_attempts=1))
    async with app.open():
        done, dead = await bill.send("ok"), await bill.options(idempotency_key="order-7").send("fail")
        await trio.sleep(2)
        await turn_the_log_over(cluster.sim, mq)
        assert (await done.status()).state == "unknown"
        status = await (await bill.find("order-7")).status()
        assert (status.id, status.state, status.error.traceback.splitlines()[-1]) == (dead.id, "dead", "KeyError: 1")
        broken.clear()
        assert await mq.admin.retry_job("bill", dead.id)
        assert await dead.result(timeout=10) == "fail"
        await turn_the_log_over(cluster.sim, mq)
        assert (await dead.status()).state == "unknown"


@in_cluster(groups=1, retention_s=20, auto_create_topic=True)
async def test_all_jobs_that_are_older_than_the_log_are_found(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.sending():
        jobs = [await bill.send("ok") for _ in range(8)]
        await turn_the_log_over(cluster.sim, mq)
        with patch("broker.consuming.jobs.finding.KEPT_BYTES_MAX", 1):
            assert [(await job.status()).state for job in jobs] == ["waiting"] * 8
            assert [await job.cancel() for job in jobs] == [True] * 8


@in_cluster()
async def test_no_job_is_said_to_have_ended_while_a_replica_group_is_down(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        jobs = [await bill.send("ok") for _ in range(16)]
        await trio.sleep(1)
        await restart_with(cluster.sim, cluster.sim.groups[0])
        with pytest.raises(NoRoute):
            await next(job for job in jobs if job.receipt.queue.group == cluster.sim.groups[0]).status()
        with pytest.raises(NoRoute):
            await mq.admin.jobs("bill", "dead")


@in_cluster(Setup(accounts=True))
async def test_an_account_sees_and_changes_only_what_its_rights_allow(cluster, mq):
    rights = {
        "sender": rights_of(send=["bill"]),
        "watcher": rights_of(look=True),
        "reader": rights_of(read=["bill"], look=True),
        "worker": rights_of(read=["bill"], use=["bill"]),
        "stranger": rights_of(send=["t"], read=["t"], use=["t"]),
    }
    for name, granted in rights.items():
        await mq.admin.create_account(name, secret=SECRET, rights=granted)
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        jobs = await one_in_each_state(bill)
    seen = {}
    for name in rights:
        async with cluster.connect(name) as other:
            try:
                found = [await other.admin.job("bill", jobs[state].id) for state in ("retrying", "dead")]
            except Denied:
                with pytest.raises(Denied):
                    await other.admin.tasks()
                continue
            (seen[name],) = {(each.body is not None, bool(each.failures)) for each in found}
            if name != "worker":
                with pytest.raises(Denied):
                    await other.admin.cancel_job("bill", jobs["dead"].id)
            else:
                with pytest.raises(Denied, match="may not send"):  # other groups would lose it too
                    await other.admin.cancel_job("bill", jobs["scheduled"].id)
                with pytest.raises(NoRoute, match="no task has topic"):
                    await other.admin.task("bil")
                assert await other.admin.retry_job("bill", jobs["dead"].id)
                assert await other.admin.cancel_job("bill", jobs["retrying"].id)
    assert seen == {
        "sender": (False, False),
        "watcher": (False, False),
        "reader": (True, False),
        "worker": (True, True),
    }


@in_cluster(max_feature_level=7)
async def test_below_level_8_states_are_refused_and_results_and_track_work_as_before(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        job, failing = await bill.send("ok"), await bill.send("fail")
        assert await job.result(timeout=5) == "ok"
        for call in job.status, failing.cancel:
            with pytest.raises(BadRequest, match="feature level 8"):
                await call()
        await trio.sleep(3)
        assert [each.group for each in await mq.admin.track(await mq.admin.message(job.id, "bill"))] == ["bill"]
    assert "rmq_sys_job_notes" not in await mq.admin.session.topics()


@in_cluster()
async def test_the_commands_and_track_tell_the_same(cluster, mq):
    async def run(*words):
        output = await cluster.command(*words, "--json")
        return output.ok, json.loads(output.stdout or "null")

    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        jobs = await one_in_each_state(bill)
        _, listed = await run("job", "list", "bill")
        assert {each["state"]: each["id"] for each in listed} == {s: job.id for s, job in jobs.items() if s != "done"}
        tracks = {s: (await run("message", "track", jobs[s].id, "-t", "bill"))[1] for s in jobs if s != "scheduled"}
        assert {state: each[0]["track"] for state, each in tracks.items()} == {
            "done": "CONSUMED",
            "running": "NOT_CONSUME_YET",
            "retrying": "RETRYING",
            "dead": "DEAD_LETTER",
        }
        shown = (await cluster.command("job", "show", "bill", "order 7")).stdout
        assert "retrying" in shown
        assert shown.endswith("KeyError: 1\n")
        refused = [{"id": jobs["running"].id, "cancelled": False, "state": "running"}]
        assert await run("job", "cancel", "bill", jobs["running"].id) == (False, refused)
        assert await run("job", "cancel", "bill", "--all", "dead", "--yes") == (
            True,
            [{"id": jobs["dead"].id, "cancelled": True}],
        )
        assert await run("job", "retry", "bill", "order 7") == (True, [{"id": jobs["retrying"].id, "retried": True}])
        assert "no job with the id or key" in (await cluster.command("job", "show", "bill", "order-8")).errors


@in_cluster()
async def test_the_doctor_names_jobs_that_nobody_runs_or_that_keep_failing(cluster, mq):
    async def findings():
        return [each.what for each in await examine_with(mq.admin.session, SimClock()) if "replica" not in each.what]

    app, bill, _, _ = shop(cluster.connect)
    async with app.sending():
        await bill.send("fail")
    await mq.admin.create_topic("audit", until_done=True)
    await mq.send("audit", b"")
    assert {"task bill has never had a worker", "topic audit has no consumer group"} <= set(await findings())
    async with app.open():
        await trio.sleep(610)
        assert [each for each in await findings() if "bill" in each] == ["jobs of bill keep failing"]


@pytest.mark.parametrize(("modules", "clashes"), [(("bank", "shop"), True), (("shop", "shop"), False)])
def test_different_tasks_with_one_name_are_reported_while_both_run(modules, clashes, caplog):
    def service(connect, module):
        async def send_email() -> None: ...

        send_email.__module__ = module
        (app := App(connect)).task(send_email)
        return app

    @in_cluster()
    async def scenario(cluster, mq):
        async def findings():
            found = await examine_with(mq.admin.session, SimClock())
            return [each.seen for each in found if each.what == "different tasks have the name send_email"]

        first, second = (service(cluster.connect, module) for module in modules)
        async with first.open():
            async with second.open():
                await trio.sleep(65)
                assert await findings() == ["bank.send_email and shop.send_email run each other's jobs"] * clashes
            assert await findings() == []

    scenario()
    warned = [each.tasks for each in caplog.records if "a different task" in each.message]
    assert warned == ["bank.send_email, shop.send_email"] * 2 * clashes


@in_cluster()
async def test_named_applications_keep_apart_and_a_moved_task_leaves_no_job_behind(cluster, mq):
    old, old_bill, _, _ = shop(cluster.connect)
    new, new_bill, at_shop, _ = shop(cluster.connect, "shop", formerly="bill")
    bank, bank_bill, at_bank, _ = shop(cluster.connect, "bank")
    assert (new_bill.topic, new_bill.group) == ("shop-bill", "shop-bill")
    async with old.sending():
        earlier, unwanted = await old_bill.options(idempotency_key="order-1").send("old"), await old_bill.send("no")
        async with new.sending():
            assert await new_bill.job(unwanted.id).cancel()
        async with new.open(), bank.open():
            jobs = [await new_bill.send("shop"), await bank_bill.send("bank"), earlier, await new_bill.find("order-1")]
            assert [await job.result(timeout=10) for job in jobs] == ["shop", "bank", "old", "old"]
    assert (sorted(at_shop), at_bank) == (sorted([earlier.id, jobs[0].id]), [jobs[1].id])
    assert new._needed_rights()["use"] == ["shop-*", "bill", "bill-results"]


@pytest.mark.parametrize(
    ("name", "options"),
    [("my-shop", {}), ("", {}), (None, {"formerly": "bill"}), ("shop", {"formerly": "bill", "ordered": True})],
)
def test_names_that_could_clash_or_reorder_are_refused(name, options):
    with pytest.raises(BadRequest):
        shop(None, name, **options)


@pytest.mark.parametrize("latest_only", [False, True])
def test_a_schedule_can_run_only_its_latest_occurrence_and_one_at_a_time(latest_only):
    @in_cluster()
    async def test(cluster, mq):
        app, running, runs = App(cluster.connect), [], []

        @app.task(cron="*/10 * * * * *", latest_only=latest_only, timeout=timedelta(minutes=1))
        async def report(job: Received = injected) -> None:
            running.append(job)
            runs.append((len(running), SimClock().wall_ms() - job.born_ms))
            await trio.sleep(25)
            running.remove(job)

        async with app.open():
            pass
        await trio.sleep(100)
        async with app.open():
            await trio.sleep(100)
        at_once, latest_ms = max(count for count, _ in runs), max(late_ms for _, late_ms in runs)
        if latest_only:
            assert (len(runs), at_once) == (4, 1)
            assert latest_ms <= 10_000
        else:
            assert at_once >= 10

    test()


@in_cluster(max_feature_level=7)
async def test_latest_only_is_not_ignored_silently(cluster, mq):
    app, records = App(cluster.connect), []

    @app.task(cron="@hourly", latest_only=True)
    async def report() -> None: ...

    handler = logging.Handler()
    handler.emit = records.append
    logging.getLogger("trimq").addHandler(handler)
    try:
        async with app.open():
            assert len(await mq.admin.schedules("report")) == 1
    finally:
        logging.getLogger("trimq").removeHandler(handler)
    assert any("latest_only has no effect" in record.getMessage() for record in records)


@in_cluster(groups=1)
async def test_a_reset_keeps_later_cancellations_and_does_not_give_up_a_running_job(cluster, mq):
    app, runs = App(cluster.connect), []

    @app.task(concurrency=1)
    async def bill(seconds: int) -> str:
        runs.append(seconds)
        await trio.sleep(seconds)
        return "paid"

    async with app.open():
        running = await bill.send(20)
        await trio.sleep(2)
        await mq.admin.reset("bill", "bill", to=Start.LAST)
        assert (await running.status()).state == "unknown"
        assert await running.result() == "paid"
    async with app.sending():
        skipped = [await bill.send(1) for _ in range(4)]
        await trio.sleep(2)
        between = (await skipped[-1].status()).sent_at + timedelta(seconds=1)
        cancelled = await bill.send(2)
        assert await cancelled.cancel()
        await mq.admin.reset("bill", "bill", to=between)
    async with app.open():
        await trio.sleep(10)
        assert (runs, (await cancelled.status()).reason) == ([20], "cancelled")
        assert [(await job.status()).state for job in skipped] == ["gone"] * 4


@in_cluster(groups=1)
async def test_the_wait_for_a_dead_job_that_is_retried_goes_on(cluster, mq):
    app, bill, _, broken = shop(cluster.connect)
    async with app.open():
        job, other = await bill.send("die"), await bill.send("die")
        await trio.sleep(5)
    async with app.sending(), trio.open_nursery() as nursery:
        assert await mq.admin.retry_job("bill", job.id)
        with pytest.raises(TimeoutError):
            await job.result(timeout=20)
        await mq.admin.delete_topic("%DLQ%bill")
        assert (await other.status()).state == "gone"
        broken.clear()

        async def work():
            await trio.sleep(10)
            async with app.open():
                await trio.sleep(10)

        nursery.start_soon(work)
        assert await job.result() == "die"


@in_cluster(groups=1)
async def test_keys_that_look_alike_find_their_own_jobs(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.sending():
        jobs = {key: await bill.options(idempotency_key=key).send(key) for key in ("a b", "a%20b", "a%2520b")}
        assert {key: (await bill.find(key)).id for key in jobs} == {key: job.id for key, job in jobs.items()}


@in_cluster(groups=1)
async def test_a_cancelled_dead_job_is_gone_for_its_caller_too(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        job = await bill.send("die")
        await trio.sleep(5)
        assert await job.cancel()
        with pytest.raises(JobFailed) as failed:
            await job.result()
        assert failed.value.state == "gone"


@in_cluster(groups=1)
async def test_the_message_of_a_push_group_is_not_cancelled_while_its_members_are_away(cluster, mq):
    await mq.admin.create_topic("t", queues=1)
    async with mq.subscribe("t", group="g", start=Start.FIRST):
        await trio.sleep(3)
    sent = await mq.send("t", "x")
    with pytest.raises(BadRequest, match="does not pop"):
        await mq.admin.cancel_job("t", sent.id, group="g")


@in_cluster(groups=1)
async def test_dead_letters_count_for_the_topic_that_they_came_from(cluster, mq):
    for topic in "ab":
        await mq.admin.create_topic(topic, queues=1)
    sent = [await mq.send("a", "x") for _ in range(3)]
    async with mq.pop({"a": Tag("*"), "b": Tag("*")}, group="g", start=Start.FIRST) as jobs:
        for _ in sent:
            async with await anext(jobs):
                raise DeadLetter
    assert await mq.admin.cancel_job("a", sent[1].id, group="g")
    assert {task.topic: task.dead for task in await mq.admin.tasks()} == {"a": 2, "b": 0}


@in_cluster(groups=1)
async def test_any_number_of_dead_jobs_is_retried_oldest_first(cluster, mq):
    app, bill, _, broken = shop(cluster.connect)
    async with app.open():
        for _ in range(6):
            await bill.send("die")
        await trio.sleep(5)
        broken.clear()
        with patch.multiple("broker.consuming.position.redrive", MARKS_MAX=2, FOLDED_MIN=2):
            assert (await cluster.command("job", "retry", "bill", "--all", "dead", "--yes")).ok
        await trio.sleep(5)
    assert list((await states(mq)).values()) == ["done"] * 6


@in_cluster(groups=1)
async def test_a_redrive_leaves_out_the_jobs_that_are_cancelled_meanwhile(cluster, mq):
    app, bill, started, broken = shop(cluster.connect)
    async with app.open():
        for _ in range(6):
            await bill.send("die")
        await trio.sleep(5)
        broken.clear()
        started.clear()
        ids = [job.id for job in reversed((await mq.admin.jobs("bill", "dead")).jobs)]
        async with mq.admin.dead_letters("bill") as letters:
            async for each in letters.redrive():
                if each.letter.id == ids[0]:
                    assert [await mq.admin.cancel_job("bill", id) for id in ids[2:]] == [True] * 4
        await trio.sleep(5)
    assert (sorted(started), (await mq.admin.task("bill")).dead) == (sorted(ids[:2]), 0)


@in_cluster(groups=1)
async def test_a_job_that_a_reset_runs_again_has_the_state_of_that_run(cluster, mq):
    app, bill, _, broken = shop(cluster.connect)
    async with app.open():
        dead, cancelled = await bill.send("die"), await bill.send("fail")
        await trio.sleep(5)
        assert await cancelled.cancel()
        broken.clear()
        await mq.admin.reset("bill", "bill", to=Start.FIRST)
        await trio.sleep(10)
        assert [(await job.status()).state for job in (dead, cancelled)] == ["done", "done"]
        assert not await mq.admin.retry_job("bill", dead.id)


@in_cluster(groups=1, retention_s=20, auto_create_topic=True)
async def test_jobs_that_are_older_than_the_log_can_end(cluster, mq):
    app, bill, _, _ = shop(cluster.connect)
    async with app.open():
        await mq.admin.update_group("bill", enabled=False)
        cancelled, purged = await bill.send("ok"), await bill.send("ok")

        async def wait():
            with pytest.raises(JobFailed):
                await purged.result(timeout=3600)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await turn_the_log_over(cluster.sim, mq)
            assert await cancelled.cancel()
            await mq.admin.purge_topic("bill")
            await trio.sleep(12)
            await mq.admin.jobs("bill", "gone")
