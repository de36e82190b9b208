"""The process's one background thread, which all blocking clients and Celery share."""

from __future__ import annotations

import subprocess
import sys
import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor
from pathlib import Path

import pytest
from kombu import Connection

import trimq.celery
from broker.config import BrokerConfig
from trimq import Start, blocking
from trimq.app import App
from trimq.deploy.certificates import issue
from trimq.runtime import Runtime
from trimq.standalone import BrokerThread

WITHIN_S = 120


def output_of(*arguments: object) -> str:
    command = [sys.executable, "-W", "ignore", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


def test_all_clients_and_celery_run_in_one_thread(mq: BrokerThread) -> None:
    with (
        blocking.connect(mq.namesrv) as one,
        blocking.connect(mq.namesrv) as other,
        Connection(f"trimq://{mq.namesrv}", transport=trimq.celery.Transport) as celery,
    ):
        assert (
            one._portal.act(threading.get_ident) == other._portal.act(threading.get_ident) == Runtime.current()._thread
        )
        celery.connect()
        assert celery.transport.session.runtime is Runtime.current()


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_a_handler_that_exits_stops_no_other_client(mq: BrokerThread, error: type[BaseException]) -> None:
    def handle(message: blocking.Received) -> None:
        raise error

    with blocking.connect(mq.namesrv) as other:
        other.send("jobs", "x", order_key="k")
        with (
            pytest.raises(error),
            blocking.connect(mq.namesrv) as client,
            client.pop("jobs", group="g", start=Start.FIRST) as jobs,
        ):
            jobs.run(handle)
        assert other.send("jobs", "y", order_key="k").offset == 1


def test_a_block_that_fails_cancels_its_clients_calls_and_no_others(mq: BrokerThread) -> None:
    with ThreadPoolExecutor(2) as threads, blocking.connect(mq.namesrv) as other, other.pop("t", group="a") as lasting:
        waiting = threads.submit(lasting.get)
        with pytest.raises(ZeroDivisionError), blocking.connect(mq.namesrv) as client:  # noqa: PT012
            opened = client.pop("t", group="b")
            doomed = threads.submit(opened.__enter__().get)
            while not doomed.running() or len(client._portal._running) < 3:
                client.admin.topics()
            raise ZeroDivisionError
        assert isinstance(doomed.exception(WITHIN_S), CancelledError)
        with pytest.raises(RuntimeError, match="the client is closed"):
            client.send("t", "x")
        other.send("t", "x")
        assert waiting.result(WITHIN_S).ack()


def test_a_call_from_the_runtimes_own_thread_is_refused(mq: BrokerThread) -> None:
    with blocking.connect(mq.namesrv) as client, pytest.raises(RuntimeError, match="event loop thread"):
        client._portal.act(lambda: client.send("t", "x"))


def test_an_async_handler_under_test_may_use_a_blocking_client(mq: BrokerThread, mq_app) -> None:
    app = App()

    @app.on("orders", group="g")
    async def forward(order: str) -> None:
        with blocking.connect(mq.namesrv) as client:
            client.send("bills", order)

    service = mq_app(app)
    service.send("orders", "tea")
    assert [bill.text for bill in service.messages("bills")] == ["tea"]


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before the import", "after the import", "after the first call"])
def test_the_blocking_api_under_gevent(tmp_path: Path, moment: str) -> None:
    issue(tmp_path, ["127.0.0.1"])
    config = BrokerConfig(
        broker_name="solo",
        transaction_timeout_ms=100,
        transaction_check_interval_ms=100,
        tls_certificate=str(tmp_path / "127.0.0.1.pem"),
        tls_key=str(tmp_path / "127.0.0.1.key"),
    )
    with BrokerThread(None, config) as broker:
        namesrv = broker.namesrv.replace("127.0.0.1", "localhost")
        assert output_of(Path(__file__).parent / "helpers" / "green.py", namesrv, moment, tmp_path) == "done\n"


EVENTLET = """
import eventlet; eventlet.monkey_patch()
import sys
from trimq import Start, blocking

with blocking.connect(sys.argv[1], default_timeout=60) as mq, mq.pop("t", group="g", start=Start.FIRST) as jobs:
    running = eventlet.spawn(jobs.run, lambda job: print(job.text) or jobs.stop())
    mq.send("t", "green")
    running.wait()
"""


@pytest.mark.slow
def test_the_blocking_api_under_eventlet(mq: BrokerThread) -> None:
    assert output_of("-c", EVENTLET, mq.namesrv) == "green\n"


POOL = """
import multiprocessing, sys, threading
from trimq import blocking

def send(number):
    return blocking.shared(sys.argv[1], default_timeout=60).send("t", str(number), order_key="k").offset

def keep_busy():
    while not done.is_set():
        blocking.shared(sys.argv[1], default_timeout=60).send("noise", "x")

done = threading.Event()
send(0)
threading.Thread(target=keep_busy).start()
with multiprocessing.get_context("fork").Pool(2, maxtasksperchild=1) as pool:
    print(sorted(pool.map(send, range(8), chunksize=1)), send(9))
done.set()
"""


@pytest.mark.slow
def test_children_that_are_forked_while_the_runtime_is_busy_have_their_own(mq: BrokerThread) -> None:
    assert output_of("-c", POOL, mq.namesrv.replace("127.0.0.1", "localhost")) == "[1, 2, 3, 4, 5, 6, 7, 8] 9\n"


NO_FILES = """
import resource, sys
from trimq import blocking

limits = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
sys.unraisablehook = lambda _: None  # from the half-built event loop
try:
    blocking.shared(sys.argv[1])
except OSError as error:
    print(error.strerror)
resource.setrlimit(resource.RLIMIT_NOFILE, limits)
print(blocking.shared(sys.argv[1], default_timeout=60).send("t", "x").offset)
"""


@pytest.mark.slow
def test_a_runtime_that_cannot_start_raises_and_is_tried_again(mq: BrokerThread) -> None:
    assert output_of("-c", NO_FILES, mq.namesrv) == "Too many open files\n0\n"
