"""`trimq run`, as processes."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.cli.helpers.run import ready, running
from tests.support.ports import free_port
from trimq import blocking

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
