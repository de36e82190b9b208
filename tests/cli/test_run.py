"""`trimq run`, as processes."""

from __future__ import annotations

import errno
import os
import runpy
import signal
import socket
import struct
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import trio

from tests.cli.helpers.run import ready, running
from tests.support.ports import free_port
from trimq import RetryPolicy, Start, blocking
from trimq.app import App, JobFailed
from trimq.cli.workers import supervisor
from trimq.cli.workers.pages import PAGES, Status, WorkerStatus, serving
from trimq.cli.workers.report import Jobs, Report, Reporter, read_report
from trimq.client.options import PopOptions
from trimq.platform import resident_bytes
from trimq.standalone import BrokerThread

pytestmark = pytest.mark.slow

SERVICE = """
import asyncio, sys
from trimq.app import App

app = App(shutdown_timeout=60)

@app.on("orders", group="billing", to="bills", pop=True)
async def bill(order: dict) -> dict:
    print("begun", file=sys.stderr)
    await asyncio.sleep(order["seconds"])
    return {"version": 1}
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "billing.py").write_text(SERVICE)
    return tmp_path


def test_sigterm_lets_a_handler_finish(mq, project: Path) -> None:
    with blocking.connect(mq.namesrv) as client, running(project, "billing:app", "-n", mq.namesrv) as process:
        assert ready(process) == process.pid
        client.send("orders", {"seconds": 0.5})
        assert process.stderr.readline() == "begun\n"
        process.terminate()
        assert (process.stderr.read(), process.wait()) == ("", 0)
        assert client.admin.lag("billing").messages == 0
        with client.pull() as reader:
            assert [bill.json() for bill in reader.iterate("bills")] == [{"version": 1}]


def test_a_worker_that_dies_is_replaced_and_none_outlives_the_supervisor(mq, project: Path) -> None:
    with running(project, "billing", "-n", mq.namesrv, "--workers", "2") as process:
        first = {ready(process), ready(process)}
        os.kill(min(first), signal.SIGKILL)
        assert len(first | {ready(process)}) == 3
        process.kill()
        assert process.stderr.read() == "", "the workers have closed it"


def test_a_worker_is_replaced_although_nobody_reads_the_log(mq, project: Path) -> None:
    with (
        blocking.connect(mq.namesrv) as client,
        running(project, "billing", "-n", mq.namesrv, "--max-jobs=1") as process,
    ):
        (project / "billing.py").write_text(SERVICE.replace('print("begun", file=sys.stderr)', "pass"))
        first = ready(process)
        process.stderr.close()
        os.kill(first, signal.SIGKILL)
        with client.pop("bills", group="reader", start=Start.FIRST) as bills:
            client.send("orders", {"seconds": 0})
            assert bills.receive(wait=20)


def test_a_start_that_hangs_is_stopped_whatever_the_project_has_named_its_files(mq, project: Path) -> None:
    (project / "queue.py").touch()
    hanging = """
@app.resource
async def database():
    print("waiting", file=sys.stderr)
    yield await asyncio.sleep(99)
"""
    (project / "billing.py").write_text(SERVICE + hanging)
    with running(project, "billing", "-n", mq.namesrv, "--max-jobs=1", "--shutdown-timeout=0") as process:
        assert process.stderr.readline() == "waiting\n"
        process.terminate()
        assert "still starting" in process.stderr.read()


def test_a_handler_that_exits_gets_its_worker_replaced(mq, project: Path) -> None:
    (project / "billing.py").write_text(
        SERVICE.replace("async def", "def").replace("await asyncio.sleep", "sys.exit").replace("seconds", "status")
    )
    options = ["-n", mq.namesrv, "--max-jobs", "100"]
    with blocking.connect(mq.namesrv) as client, running(project, "billing", *options) as process:
        first = ready(process)
        client.send("orders", {"status": 3})
        assert f"trimq: worker {first} exited with status 3, restarting\n" in process.stderr
        assert ready(process) != first


STUBBORN = """
import anyio, os, sys
from trimq import RetryPolicy
from trimq.app import App
from trimq.tasks import apart

apart.STUCK_S = 0.2
app = App(name="billing", shutdown_timeout=0)

@app.task(timeout=0.2, retry=RetryPolicy(max_attempts=1))
async def poll() -> None:
    print("begun", file=sys.stderr)
    while True:
        try:
            await anyio.sleep(1)
        except:
            pass

@app.task
async def neighbour() -> None:
    print("begun", file=sys.stderr)
    await anyio.sleep(3)
    print("the neighbour has ended in", os.getpid(), file=sys.stderr)
"""


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_job_that_ignores_its_cancellation_gets_its_worker_replaced(mq, project: Path, backend: str) -> None:
    (project / "billing.py").write_text(STUBBORN)
    options = ["-n", mq.namesrv, "--max-jobs", "100", "--loop", backend]
    with blocking.connect(mq.namesrv) as client, running(project, "billing", *options) as process:
        first = next(int(line.rpartition(" ")[2][:-2]) for line in process.stderr if "trimq: consuming" in line)
        try:
            client.send("billing-neighbour", {})
            assert "begun\n" in process.stderr
            client.send("billing-poll", {})
            expected = {"after its cancellation", "trimq: consuming", "the neighbour has ended"}
            while expected:
                line = next(process.stderr)
                assert "has ended" not in line or line.endswith(f" {first}\n")
                expected = {each for each in expected if each not in line}
        finally:
            os.kill(first, signal.SIGKILL)  # the supervisor would wait 30 s more


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_stopping_worker_is_killed_when_only_such_a_job_is_left(mq, project: Path, backend: str, monkeypatch) -> None:
    (project / "billing.py").write_text(STUBBORN.replace("timeout=0.2", "timeout=2"))
    (project / "sitecustomize.py").write_text("from trimq.cli.workers import supervisor; supervisor.EXIT_S = 0.5")
    monkeypatch.setenv("PYTHONPATH", str(project), prepend=os.pathsep)
    options = ["-n", mq.namesrv, "--max-jobs", "100", "--loop", backend]
    with blocking.connect(mq.namesrv) as client, running(project, "billing", *options) as process:
        assert any("trimq: consuming" in line for line in process.stderr)
        client.send("billing-poll", {})
        assert "begun\n" in process.stderr
        process.terminate()
        process.wait(60)
        assert "does not exit, killing it" in process.stderr.read()


def page(port: int, path: str) -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def wait_for_page(port: int, path: str, status: int, text: str) -> None:
    for _ in range(600):
        if (found := page(port, path))[0] == status and text in found[1]:
            return
        time.sleep(0.05)  # noqa: TID251
    raise AssertionError(found)


@pytest.mark.parametrize(("option", "limit"), [("--max-jobs", "jobs"), ("--max-memory", "memory")])
def test_a_worker_at_its_limit_finishes_its_jobs_and_is_replaced(mq, project: Path, option: str, limit: str) -> None:
    if limit == "memory" and resident_bytes() is None:
        pytest.skip("needs /proc")
    port = free_port()
    options = ["-n", mq.namesrv, "--http", str(port), option, "2", "--shutdown-timeout", "0"]
    with blocking.connect(mq.namesrv) as client, running(project, "billing", *options) as process:
        first = ready(process)
        client.send("orders", {"seconds": 1.5})
        assert process.stderr.readline() == "begun\n"
        client.send("orders", {"seconds": 0})
        assert process.stderr.readline() == "begun\n"
        assert process.stderr.readline() == f"trimq: worker {first} has reached its limit on {limit}, restarting\n"
        assert ready(process) != first
        wait_for_page(port, "/metrics", 200, 'trimq_worker_jobs_total{group="billing",outcome="succeeded"} 2')
        client.send("orders", {})
        wait_for_page(port, "/metrics", 200, 'trimq_worker_jobs_total{group="billing",outcome="failed"} 1')
        metrics = page(port, "/metrics")[1]
        assert 'trimq_worker_jobs_total{group="billing",outcome="succeeded"} 2' in metrics
        assert f'trimq_worker_restarts_total{{reason="{limit}"}}' in metrics
        assert 'trimq_worker_job_seconds_bucket{group="billing",le="0.5"} 2' in metrics


TASKS = """
import asyncio, os, time
from trimq import RetryPolicy
from trimq.app import App

app = App()
if __name__ == "shop":  # in a worker
    import atexit, sys
    from trimq.cli.workers import exiting
    exiting.THREADS_S = 1
    atexit.register(print, "at exit", file=sys.stderr)

@app.task(timeout=0.2, results=True, retry=RetryPolicy(max_attempts=1))
async def sleep_in_executor(seconds: float) -> None:
    await asyncio.to_thread(time.sleep, seconds)

@app.task
async def child(number: int) -> int:
    return number

@app.task
async def parent() -> int:
    return sum([await (await child.send(number)).result() for number in range(5)])

@app.task(timeout=0.2, concurrency=1, retry=RetryPolicy(max_attempts=1))
def sleep(seconds: float) -> int:
    time.sleep(seconds)
    return os.getpid()
"""


@pytest.fixture
def tasks(mq, project: Path):
    (project / "shop.py").write_text(TASKS)
    module = SimpleNamespace(**runpy.run_path(str(project / "shop.py")))
    module.app.namesrv = mq.namesrv
    return module


def test_a_job_of_a_worker_at_its_limit_can_wait_for_others(mq, project: Path, tasks) -> None:
    with running(project, "shop", "-n", mq.namesrv, "--max-jobs", "2"):
        assert tasks.parent.blocking.send().result(timeout=60) == 10


def test_a_worker_with_a_thread_that_has_timed_out_is_replaced(mq, project: Path, tasks) -> None:
    with running(project, "shop", "-n", mq.namesrv, "--max-jobs", "100") as process:
        first = ready(process, ".*")
        job = tasks.sleep.blocking.send(3600)
        assert f"trimq: worker {first} has reached its limit on timeout, restarting\n" in process.stderr
        with pytest.raises(JobFailed, match=r"more than 0\.2 s"):
            job.result(timeout=60)
        assert tasks.sleep.blocking.send(0).result(timeout=60) != first
        process.kill()
        process.stderr.read()  # it ends only when both workers have


@pytest.mark.parametrize("task", ["sleep", "sleep_in_executor"])
def test_a_thread_that_has_timed_out_does_not_prevent_a_normal_exit(mq, project: Path, tasks, task) -> None:
    with running(project, "shop", "-n", mq.namesrv) as process:
        ready(process, ".*")
        with pytest.raises(JobFailed):
            getattr(tasks, task).blocking.send(3600).result(timeout=60)
        process.terminate()
        assert "at exit\n" in process.stderr
        assert process.wait(60) == 0


def test_a_worker_that_got_a_signal_is_not_ready() -> None:
    status = Status([WorkerStatus(1, Report({"g": Jobs(running=1)}, is_stopping=True), 0)], {}, {}, is_stopping=False)
    assert (PAGES["/livez"](status)[0], PAGES["/readyz"](status)[0]) == (200, 503)


def test_a_worker_that_is_slow_to_exit_is_not_ready_and_gets_a_successor(tmp_path: Path, monkeypatch) -> None:
    report = Report({"g": Jobs(running=1)}, limit="exit")
    for age_s, expected in (1, (200, 503)), (31, (503, 503)):
        status = Status([WorkerStatus(1, report, age_s)], {}, {}, is_stopping=False)
        assert (PAGES["/livez"](status)[0], PAGES["/readyz"](status)[0]) == expected
    worker = supervisor._Worker([sys.executable, "-c", "import sys; sys.stdin.read()"], "app", tmp_path / "report.json")
    with worker.process:
        assert not worker.needs_successor(report)
        monkeypatch.setattr(supervisor, "LINGER_S", -1)
        assert worker.needs_successor(report)


@pytest.mark.trio
async def test_an_exiting_worker_reports_until_its_shutdown_timeout(tmp_path: Path, autojump_clock) -> None:
    reporter = Reporter(path := tmp_path / "report.json", max_jobs=None, max_bytes=None)
    reporter.report.groups["g"] = Jobs(running=1)
    reporter.exiting(60)
    with trio.move_on_after(59):
        await reporter.run()
    assert not read_report(path).is_done
    with trio.fail_after(2):
        await reporter.run()
    assert read_report(path).is_done


def test_a_finished_worker_that_does_not_exit_is_killed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(supervisor, "EXIT_S", -1)
    worker = supervisor._Worker([sys.executable, "-c", "input()"], "app", tmp_path / "report.json")
    with worker.process:
        for report in Report(), Report({"g": Jobs(running=1)}, limit="jobs"), Report(limit="jobs"):
            assert worker.poll() is None
            worker.path.write_bytes(msgspec.json.encode(report))
        assert worker.poll()


def test_a_worker_that_cannot_be_spawned_is_started_later(tmp_path: Path, capsys) -> None:
    python = tmp_path / "python"
    workers = supervisor.Supervisor([str(python), "-c", "import sys; sys.stdin.read()"], "app", tmp_path)
    workers._start(2)
    assert "cannot start a worker, will retry" in capsys.readouterr().err
    python.symlink_to(sys.executable)
    workers._start(0)
    assert len(workers.status().workers) == 2
    assert workers._stop(workers._workers)


@pytest.mark.parametrize("is_consuming", [True, False])
def test_a_late_worker_that_cannot_start_ends_only_a_startup(tmp_path: Path, monkeypatch, is_consuming) -> None:
    healthy = "import sys; sys.stdin.read()"
    programs, spawn = [healthy, None, f"raise SystemExit({supervisor.CANNOT_START})", healthy], supervisor._Worker
    workers = supervisor.Supervisor([], "app", tmp_path)

    def spawn_next(_, *arguments):
        if (program := programs.pop(0)) is None:
            raise OSError("out of memory")
        if not programs:
            workers._signalled()
        worker = spawn([sys.executable, "-c", program], *arguments)
        if is_consuming and program == healthy:
            worker.path.write_bytes(msgspec.json.encode(Report()))
        return worker

    monkeypatch.setattr(supervisor, "_Worker", spawn_next)
    monkeypatch.setattr(supervisor, "POLL_S", 0.01)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    assert (workers.run(2, reload=False), programs) == ((0, []) if is_consuming else (1, [healthy]))


def test_a_worker_whose_report_is_removed_does_not_count_as_starting(tmp_path: Path) -> None:
    worker = supervisor._Worker([sys.executable, "-c", "pass"], "app", tmp_path / "report.json")
    with worker.process:
        worker.path.write_bytes(msgspec.json.encode(Report()))
        assert worker.report == Report()
        worker.path.unlink()
        assert WorkerStatus(1, worker.report, 31).is_stalled


def test_a_worker_without_brokers_is_alive_but_not_ready(project: Path) -> None:
    port, broker = free_port(), ExitStack()
    with (
        broker,
        running(project, "billing", "-n", broker.enter_context(BrokerThread()).namesrv, f"--http={port}") as run,
    ):
        ready(run)
        wait_for_page(port, "/readyz", 200, '"problems":[]')
        broker.close()
        wait_for_page(port, "/readyz", 503, "cannot read orders")
        assert (page(port, "/livez")[0], page(port, "/")[0]) == (200, 404)


def test_a_blocked_event_loop_is_not_alive() -> None:
    workers = [WorkerStatus(1, Report(), 0), WorkerStatus(2, Report(), 31)]
    status = Status(workers, {}, {}, is_stopping=False)
    assert (PAGES["/livez"](status)[0], PAGES["/readyz"](status)[0]) == (503, 200)


def test_options_override_the_shutdown_timeout_and_the_log_level(mq, project: Path) -> None:
    options = ["-n", mq.namesrv, "--shutdown-timeout", "0.1", "--log-level", "debug"]
    with blocking.connect(mq.namesrv) as client, running(project, "billing", *options) as process:
        assert "DEBUG" in process.stderr.readline()
        ready(process)
        client.send("orders", {"seconds": 50})
        assert "begun\n" in process.stderr
        process.terminate()
        assert process.wait(20) == 0
        assert client.admin.lag("billing").messages == 1


def test_a_worker_leaves_standard_input_to_the_application(mq, project: Path) -> None:
    """On Windows, a thread that waits on standard input would block the import of extension modules."""
    check = "import os\nassert os.path.samestat(os.fstat(0), os.stat(os.devnull))\n"
    (project / "billing.py").write_text(check + SERVICE)
    with running(project, "billing", "-n", mq.namesrv, "--workers", "2") as process:
        assert ready(process) != ready(process)
        process.terminate()
        assert process.wait() == 0


@pytest.mark.long
def test_reload_survives_a_broken_edit(mq, project: Path) -> None:
    with (
        blocking.connect(mq.namesrv) as client,
        running(project, "billing.py", "-n", mq.namesrv, "--reload") as process,
    ):
        ready(process)
        (project / "billing.py").write_text("def (")
        assert "trimq: waiting for a file to change\n" in process.stderr
        (project / "billing.py").write_text(SERVICE.replace('"version": 1', '"version": 22'))
        ready(process)
        with client.subscribe("bills", group="accounts") as bills:
            client.send("orders", {"seconds": 0})
            with bills.get(timeout=60) as bill:
                assert bill.json() == {"version": 22}
        process.terminate()
        assert process.wait() == 0


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        (["billing"], 1, "cannot reach any name server"),
        (["billing", "--workers", "2"], 1, "cannot reach any name server"),
        (["biling:app"], 2, "module 'biling' not found"),
        (["billing:ap"], 2, "did you mean billing:app?"),
    ],
)
def test_a_startup_failure_exits_with_a_one_line_error(
    project: Path, arguments: list[str], status: int, text: str
) -> None:
    with running(project, *arguments, "-n", f"127.0.0.1:{free_port()}") as process:
        lines = process.stderr.readlines()
        assert process.wait() == status
    assert 1 <= len(lines) <= 2
    assert all(text in line for line in lines), lines


def test_odd_exceptions_of_a_plain_task_fail_only_its_job(mq_app) -> None:
    app = App()

    @dataclass(frozen=True)
    class Frozen(Exception): ...

    @app.task(retry=RetryPolicy(max_attempts=1))
    def odd(is_frozen: bool) -> int:
        raise Frozen if is_frozen else GeneratorExit

    mq_app(app)
    for is_frozen, name in (False, "RuntimeError"), (True, "Frozen"):
        with pytest.raises(JobFailed) as failed:
            odd.blocking.send(is_frozen).result(timeout=10)
        assert failed.value.error_type.endswith(name)


def test_a_denial_is_shown_before_the_problems_that_it_causes():
    report = Report(problems={"orders": "may not see it"}, denial="may not read orders")
    assert WorkerStatus(1, report, 0).problems == ["may not read orders", "cannot read orders: may not see it"]


def test_a_worker_whose_event_loop_hangs_is_replaced_and_shows_where(mq, project: Path) -> None:
    (project / "billing.py").write_text(SERVICE.replace("await asyncio.sleep", '__import__("time").sleep'))
    options = ["-n", mq.namesrv, "--max-stall", "5"]
    with blocking.connect(mq.namesrv) as client, running(project, "billing", *options) as process:
        first = ready(process)
        client.send("orders", {"seconds": 3600})
        output = "".join(iter(process.stderr.readline, f"trimq: worker {first} was blocked, restarting\n"))
        assert 'billing.py", line 10 in bill' in output
        assert ready(process) != first


@pytest.mark.parametrize(
    ("report", "spared_s", "killed_s"),
    [
        (Report(longest_timeout_s=2), 20, 40),
        (Report(longest_timeout_s=300), 290, 310),
        (Report(is_stopping=True), 1e6, 0),
        (Report({"g": Jobs(running=1)}, is_stopping=True), 20, 40),
    ],
)
def test_a_handler_may_block_for_as_long_as_its_timeout(tmp_path: Path, report, spared_s, killed_s) -> None:
    worker = supervisor._Worker([sys.executable, "-c", "input()"], "app", tmp_path / "report.json")
    with worker.process:
        worker.path.write_bytes(msgspec.json.encode(report))
        worker.poll()
        worker.age_s = spared_s
        assert worker.poll() is None
        worker.age_s = killed_s
        assert bool(worker.poll()) == bool(killed_s)


@pytest.mark.parametrize(
    ("options", "limit_s"), [({}, 900), ({"invisible": 7200}, 7200), ({"invisible": 7200, "process_s": 40}, 40)]
)
def test_without_a_timeout_it_may_block_for_as_long_as_its_lease(tmp_path: Path, options, limit_s) -> None:
    reporter = Reporter(tmp_path / "report.json", max_jobs=None, max_bytes=None)
    reporter.watch([SimpleNamespace(_options=PopOptions("t", group="g", **options))])
    assert reporter.report.longest_timeout_s == limit_s


def test_the_health_port_outlasts_resets_and_half_requests(capfd) -> None:
    port, threads = free_port(), threading.active_count()
    with serving("127.0.0.1", port, lambda: Status([], {}, {}, is_stopping=False)):
        with ExitStack() as stack:
            for _ in range(100):
                client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.sendall(b"GET /livez HTTP/1.0\r\n")
            assert threading.active_count() <= threads + 2
        while True:
            with suppress(ConnectionError):  # until it has seen the resets
                assert page(port, "/livez")[0] == 200
                break
        with pytest.raises(OSError, match="in use"), serving("127.0.0.1", port, dict):
            pass
    assert capfd.readouterr().err == ""


def test_a_successor_that_hangs_in_its_start_is_replaced(mq, project: Path) -> None:
    hang_once = """
import os, time
if os.path.exists("hang"):
    os.remove("hang")
    time.sleep(3600)
"""
    (project / "billing.py").write_text(SERVICE + hang_once)
    with running(project, "billing", "-n", mq.namesrv, "--max-stall=2", "--http", str(port := free_port())) as process:
        first = ready(process)
        wait_for_page(port, "/readyz", 200, "")
        (project / "hang").touch()
        os.kill(first, signal.SIGKILL)
        assert any("has not started after" in line for line in process.stderr)
        assert ready(process) != first


def test_a_worker_on_a_full_disk_does_not_look_blocked(tmp_path: Path, monkeypatch) -> None:
    reporter = Reporter(path := tmp_path / "report.json", max_jobs=None, max_bytes=None)
    reporter.write()
    os.utime(path, (0, 0))
    monkeypatch.setattr(Path, "write_bytes", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    reporter.write()
    assert path.stat().st_mtime > 0


@pytest.mark.trio
async def test_a_stopping_worker_reports_the_end_of_its_last_job_at_once(tmp_path: Path) -> None:
    reporter = Reporter(path := tmp_path / "report.json", max_jobs=None, max_bytes=None)

    async def job(_):
        reporter.stopping()
        assert read_report(path).is_busy

    await reporter.counting("g", job)(None)
    assert not read_report(path).is_busy
