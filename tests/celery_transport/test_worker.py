"""Real Celery workers."""

from __future__ import annotations

import signal
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest
from kombu.common import Broadcast

from broker.config import BrokerConfig
from tests.celery_transport.support import ROOT, WITHIN_S, make_app, notes, running_worker, until
from tests.support.seeds import further
from trimq import RetryPolicy, blocking
from trimq.errors import Denied
from trimq.standalone import BrokerThread
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.slow

QUICK = ("--without-mingle", "-P", "solo")


@pytest.mark.parametrize("pool", ["prefork", "gevent", further("eventlet")])
def test_tasks_results_control_and_events(
    url: str, vhost: str, client: blocking.Client, tmp_path: Path, pool: str
) -> None:
    options = ("-P", pool, "-c", "2", "-E")
    with (
        running_worker(url, tmp_path, *options, BACKEND="rpc://", BROADCAST="1") as worker,
        make_app(url, result_backend="rpc://") as app,
        app.connection() as connection,
    ):
        assert "mingle: all alone" in worker.log
        events: list[dict[str, str]] = []
        receiver = app.events.Receiver(connection, handlers={"task-succeeded": events.append})
        result = app.send_task("note", ["result"])
        assert result.get(timeout=WITHIN_S) == "result"

        app.send_task("wait", ["gate"])
        until(lambda: "gate:first" in notes(tmp_path))
        inspect = app.control.inspect(timeout=WITHIN_S, limit=1)
        assert [each["name"] for each in inspect.active()["celery@w"]] == ["wait"]
        (tmp_path / "gate").touch()

        app.send_task("forward", ["forwarded"])
        app.send_task("note", ["broadcast"], queue=Broadcast("all"))
        invalid = [{"task": "note", "id": "2", "timelimit": 5}, {"task": "note", "id": "3", "stamped_headers": 7}]
        for headers in ({"task": "note"}, {"task": ["note"], "id": "1"}, *invalid):
            connection.Producer().publish([[], {}, {}], routing_key="celery", headers=headers)
        until(lambda: {"forwarded", "broadcast", "gate:done"} <= set(notes(tmp_path)))

        last = app.send_task("note", ["event"], countdown=1)
        for _ in receiver.itercapture(timeout=WITHIN_S):
            if any(each["uuid"] == last.id for each in events):
                break
    assert client.admin.lag(f"{vhost}|celery").messages == 0
    with client.admin.dead_letters(f"{vhost}|celery") as letters:
        assert len(list(letters.read())) == 4
    topics = {
        each.name.removeprefix(f"{vhost}|") for each in client.admin.topics() if each.name.startswith(f"{vhost}|")
    }
    assert topics == {"celery", "celery|replies", "fanout|all", "fanout|celery%2Epidbox", "topic|celeryev"}


def test_a_message_that_the_worker_cannot_decode_becomes_a_dead_letter(url, vhost, client, tmp_path):
    task = {"task": "note", "id": "1"}
    with make_app(url, task_protocol=1) as app, app.connection() as connection, running_worker(url, tmp_path, *QUICK):
        publish = connection.Producer(routing_key="celery").publish
        publish("{broken", headers=task, content_type="application/json", content_encoding="utf-8")
        publish([[], {}, {}], headers={**task, "compression": "application/x-gzip"})
        publish("hello")
        publish([["null kwargs"], None, {}], headers=task)
        publish([["listed kwargs"], [], {}], headers=task)
        app.send_task("note", ["refused"], serializer="pickle")
        app.send_task("note", ["valid"])
        until(lambda: notes(tmp_path) == ["valid"] and not client.admin.lag(f"{vhost}|celery").messages)
    with client.admin.dead_letters(f"{vhost}|celery") as letters:
        assert [each.reason.partition(":")[0] for each in letters.read()] == ["the worker cannot decode it"] * 6


@pytest.mark.parametrize("pool", ["prefork", "threads", further("solo"), further("gevent")])
def test_a_task_outlives_its_result_backends_outage(url, vhost, client, tmp_path, pool):
    results, group = tmp_path / "results", f"{vhost}|celery"
    results.mkdir()
    options = ("--without-mingle", "-P", pool, "-c", "1")
    with make_app(url) as app, running_worker(url, tmp_path, *options, BACKEND=f"file://{results}"):
        app.send_task("tracked")  # an ordinary failure: its argument is missing
        until(lambda: any(results.iterdir()) and not client.admin.lag(group).messages)
        away = results.rename(tmp_path / "away")
        app.send_task("tracked", ["kept"])
        with client.admin.dead_letters(group) as letters:
            until(lambda: list(letters.read()))
            assert (notes(tmp_path), ["outside its body" in each.reason for each in letters.read()]) == ([], [True])
            away.rename(results)
            assert [each.error for each in letters.redrive()] == [None]
        until(lambda: notes(tmp_path) == ["kept"])


@pytest.mark.parametrize("pool", ["gevent", further("prefork")])
def test_a_worker_settles_every_task_while_its_result_backend_is_down(url, vhost, client, tmp_path, pool):
    results, group = tmp_path / "results", f"{vhost}|celery"
    results.mkdir()
    options = ("--without-mingle", "-P", pool, "-c", "1")
    with make_app(url) as app, running_worker(url, tmp_path, *options, BACKEND=f"file://{results}"):
        app.send_task("note", ["linked"], link=app.signature("unsendable"), task_id="chain")
        until(lambda: notes(tmp_path) and not client.admin.lag(group).messages)
        results.rename(tmp_path / "away")
        app.send_task("note", ["never"], expires=datetime(2020, 1, 1, tzinfo=UTC))
        app.send_task("unknown", task_id="unknown")
        app.send_task("refuse", task_id="refused")
        app.send_task("wait", ["gate"], time_limit=1)  # Celery's default acknowledges it
        until(lambda: not client.admin.lag(group).messages)
        results.mkdir()
    assert sorted(notes(tmp_path)) == ["gate:first", "linked", "refused"]
    with client.admin.dead_letters(group) as letters:
        assert sorted(each.keys[0] for each in letters.read()) == ["chain", "refused", "unknown"]


def test_a_cold_shutdown_lets_a_solo_worker_finish_its_task(url, tmp_path):
    with make_app(url) as app, running_worker(url, tmp_path, *QUICK) as worker:
        app.send_task("wait", ["gate"])
        until(lambda: notes(tmp_path))
        worker.process.send_signal(signal.SIGQUIT)
        until(lambda: "Cold shutdown" in worker.log or "cannot cancel" in worker.log)
        (tmp_path / "gate").touch()
        worker.process.wait(WITHIN_S)
    assert notes(tmp_path) == ["gate:first", "gate:done"]


def test_a_killed_workers_task_runs_again_and_a_revoked_one_never(url: str, tmp_path: Path) -> None:
    with make_app(url) as app:
        with running_worker(url, tmp_path, *QUICK, VISIBILITY="2") as worker:
            app.send_task("wait", ["gate"])
            until(lambda: notes(tmp_path))
            worker.kill()
        app.send_task("note", ["never"], countdown=1, task_id="timed").revoke()
        (tmp_path / "gate").touch()
        with running_worker(url, tmp_path, *QUICK):
            until(lambda: len(notes(tmp_path)) >= 4)
    assert sorted(notes(tmp_path)) == ["gate:again", "gate:done", "gate:first", "revoked:timed"]


def test_a_killed_workers_task_does_not_wait_for_an_eta_of_protocol_1(tmp_path: Path) -> None:
    options = (*QUICK, "-c", "1")
    with (
        BrokerThread(None, BrokerConfig(max_feature_level=7)) as broker,  # so that one crash makes suspects
        make_app(url := f"trimq://{broker.namesrv}", task_protocol=1) as app,
    ):
        with running_worker(url, tmp_path, *options, VISIBILITY="2") as worker:
            for _ in range(2):
                app.send_task("note", ["later"], countdown=3600)
            app.send_task("note", ["soon"], countdown=6)
            app.send_task("wait", ["gate"])
            until(lambda: "gate:first" in notes(tmp_path))
            worker.kill()
        app.send_task("note", ["later"], countdown=3600)
        (tmp_path / "gate").touch()
        with running_worker(url, tmp_path, *options):
            until(lambda: {"gate:done", "soon"} <= set(notes(tmp_path)))
    assert "later" not in notes(tmp_path)


def test_accounts_need_no_admin_and_a_worker_runs_with_the_rights_of_the_first_release(tmp_path: Path) -> None:
    with BrokerThread(None, BrokerConfig(first_account=Credentials("root", "secret-of-root"))) as broker:
        accounts = (("old", "celery", "celery"), ("shop", "shop|*", "shop|*"), ("web", "shop|*", "shop|celery|*"))
        for name, send, read in accounts:
            rights = ["--send", send, "--read", read, "--use", read, "--secret", "a-secret"]
            command = [sys.executable, "-m", "trimq.cli", "account", "add", name, *rights, "-n", broker.namesrv]
            subprocess.run(command, env={"TRIMQ_USER": "root", "TRIMQ_SECRET": "secret-of-root"}, cwd=ROOT, check=True)
        url = f"trimq://old:a-secret@{broker.namesrv}"
        with running_worker(url, tmp_path, "-P", "solo") as worker, make_app(url) as app:
            app.send_task("note", ["old"], countdown=0.1)
            until(lambda: notes(tmp_path) == ["old"])
            assert "remote control or events are disabled" in worker.log
            with pytest.raises(Denied):
                app.control.revoke("anything")
            app.send_task("note", ["urgent"], priority=5)
            until(lambda: notes(tmp_path) == ["old", "urgent"])
        url = f"trimq://shop:a-secret@{broker.namesrv}/shop"
        with running_worker(url, tmp_path, *QUICK), make_app(url) as app:
            assert app.control.ping(timeout=WITHIN_S, limit=1) == [{"celery@w": {"ok": "pong"}}]
            app.control.revoke("timed")
            app.send_task("note", ["never"], countdown=0.1, task_id="timed")
            until(lambda: "revoked:timed" in notes(tmp_path))
        with make_app(f"trimq://web:a-secret@{broker.namesrv}/shop") as app:  # it may not read the queue
            app.send_task("note", ["never"], countdown=30 * 86_400).revoke()
        with blocking.connect(broker.namesrv, user="root", secret="secret-of-root") as admin:
            assert len(admin.admin.timers("shop|celery|revoked")) == 1


@pytest.mark.parametrize(("task", "pool"), [("die", "prefork"), ("exhaust", "threads")])
def test_a_task_that_breaks_its_pool_becomes_a_dead_letter(url, vhost, client, tmp_path, task, pool):
    group = f"{vhost}|celery"
    client.admin.set_retry_policy(group, RetryPolicy(max_attempts=1))
    with make_app(url) as app, running_worker(url, tmp_path, "--without-mingle", "-P", pool, "-c", "1"):
        app.send_task(task)
        with client.admin.dead_letters(group) as letters:
            until(lambda: list(letters.read()))
    assert notes(tmp_path) == ["died"]
