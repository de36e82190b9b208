"""The fixture that trimq's pytest plugin provides."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import anyio
import pytest

import trimq
import trimq.blocking
from trimq.app import App
from trimq.standalone import BrokerThread


def test_a_test_has_an_empty_broker_of_its_own(mq: BrokerThread) -> None:
    with trimq.blocking.connect(mq.namesrv) as client:
        assert client.send("orders", b"1").offset == 0


def test_it_serves_programs_on_any_loop(mq: BrokerThread) -> None:
    async def main() -> int:
        async with trimq.connect(mq.namesrv) as client:
            return (await client.send("orders", b"1")).offset

    assert anyio.run(main) == 0, "what another test sent is not here"


@pytest.mark.trimq(disk=True, broker={"max_message_bytes": 10, "broker_name": "b"})
def test_it_takes_settings_and_a_disk(mq: BrokerThread, tmp_path_factory: pytest.TempPathFactory) -> None:
    with trimq.blocking.connect(mq.namesrv) as client:
        assert client.send("orders", b"1").queue.group == "b"
        with pytest.raises(trimq.errors.TrimqError):
            client.send("orders", b"longer than that")
    assert list(tmp_path_factory.getbasetemp().glob("trimq*/store/commitlog/*"))


@pytest.mark.trimq(broker={"broker_name": "b"})
@pytest.mark.trimq(raises=ValueError)
def test_stacked_markers_all_apply(mq):
    with trimq.blocking.connect(mq.namesrv) as client:
        assert client.send("orders", b"1").queue.group == "b"
        with client.subscribe("orders", group="g", start=trimq.Start.FIRST) as orders, next(orders):
            raise ValueError


WRONG = """
from trimq import Start, blocking

def test_wrong(mq):
    with blocking.connect(mq.namesrv) as client, client.subscribe("t", group="g", start=Start.FIRST) as orders:
        client.send("t", b"lamp")
        with next(orders) as order:
            assert order.body == b"chair"
"""


def test_an_assertion_in_the_block_of_a_message_is_not_swallowed(tmp_path: Path) -> None:
    (tmp_path / "test_wrong.py").write_text(WRONG)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "b'lamp' == b'chair'" in done.stdout
    assert "where trimq caught it" in done.stdout


RAISING = """
import logging
import pytest
from trimq import DeadLetter, Retry, Start, Suspend, blocking

def raise_in_block(mq, error):
    with blocking.connect(mq.namesrv) as client:
        client.send("t", b"lamp")
        with client.subscribe("t", group="g", start=Start.FIRST) as orders, next(orders):
            raise error

def test_unexpected(mq, caplog):
    caplog.set_level(logging.CRITICAL, "trimq")
    raise_in_block(mq, KeyError("price"))

@pytest.mark.trimq(raises=ValueError)
@pytest.mark.parametrize("error", [KeyError(), ValueError(), Retry(), Suspend(), DeadLetter("no")], ids=type)
def test_marked(mq, error):
    raise_in_block(mq, error)
"""


def test_only_unexpected_exceptions_in_a_block_fail_the_test(tmp_path: Path) -> None:
    (tmp_path / "test_raising.py").write_text(RAISING)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "FAILED test_raising.py::test_unexpected - KeyError" in done.stdout
    assert "FAILED test_raising.py::test_marked[KeyError]" in done.stdout
    assert "2 failed, 4 passed in" in done.stdout


CRASHING_TASK = """
import pytest
from trimq.app import App, JobFailed

app = App()

@app.task
async def bill() -> int:
    raise KeyError("price")

def test_unnoticed(mq_app):
    service = mq_app(app)
    bill.blocking.send()
    service.drain()

def test_noticed(mq_app):
    mq_app(app)
    with pytest.raises(JobFailed):
        bill.blocking.send().result(timeout=30)
"""


def test_an_app_ignores_the_authority_of_the_real_cluster(request, monkeypatch):
    monkeypatch.setenv("TRIMQ_CA", "missing.pem")
    app = App(name="shop")

    @app.task
    def double(number: int) -> int:
        return 2 * number

    request.getfixturevalue("mq_app")(app)
    assert double.blocking.send(2).result() == 4


def test_a_task_that_raises_fails_the_test_unless_that_reads_its_result(tmp_path):
    (tmp_path / "test_task.py").write_text(CRASHING_TASK)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "FAILED test_task.py::test_unnoticed - KeyError" in done.stdout
    assert "1 failed, 1 passed in" in done.stdout


BESIDE_OWN_MODULES = """
import broker, namesrv, raft
import trimq.sim
from trimq import blocking

def test_both(mq, mq_cluster):
    for each in (mq, mq_cluster):
        with blocking.connect(each.namesrv, default_timeout=120) as client:
            client.send("t", b"lamp")
    assert broker.MINE and namesrv.MINE and raft.MINE
"""


def test_an_application_may_have_modules_with_the_names_of_the_servers(tmp_path: Path) -> None:
    for name in ("broker", "namesrv", "raft"):
        (tmp_path / f"{name}.py").write_text("MINE = True")
    (tmp_path / "test_beside.py").write_text(BESIDE_OWN_MODULES)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.trimq(broker={"delay_levels_ms": (50,) * 18})
def test_an_exception_is_expected_if_the_retry_succeeds(mq: BrokerThread) -> None:
    with trimq.blocking.connect(mq.namesrv) as client:
        client.send("orders", b"1")
        with client.subscribe("orders", group="g", start=trimq.Start.FIRST) as orders:
            with next(orders):
                raise ValueError("out of paper")
            with next(orders) as again:
                assert again.attempt == 2
