"""The Celery example produces each message's result exactly once while the leader is killed."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.docs.blocks import Block
from tests.interop.environments import python_with
from tests.interop.helpers.frameworks import ROOT, until
from trimq import blocking
from trimq.testing.cluster import ClusterThread

REQUIREMENTS = ["celery>=5.3,<6"]
CELERY = Block("reference/celery", "from celery")

pytestmark = pytest.mark.interop


@pytest.fixture(scope="module")
def python() -> Path:
    return python_with(*REQUIREMENTS, "--editable", str(ROOT))


@contextmanager
def running(python: Path, *arguments: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [str(python), "-m", *arguments]
    with subprocess.Popen(command, cwd=ROOT, env={**os.environ, **environment}) as process:
        try:
            yield process
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) in (0, -signal.SIGTERM)
        finally:
            process.kill()


def test_celery(python: Path, mq_cluster: ClusterThread, tmp_path: Path) -> None:
    bills = tmp_path / "bills.db"
    environment = {"NAMESRV_ADDR": mq_cluster.namesrv, "BILLS": str(bills)}

    def billed() -> list[int]:
        with closing(sqlite3.connect(bills, timeout=60)) as db:
            if not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
                return []
            return [number for (number,) in db.execute("SELECT number FROM bills ORDER BY number")]

    with running(python, "celery", "-A", "examples.frameworks.celery_app", "worker", "-c", "2", **environment):
        command = [python, "-m", "examples.frameworks.celery_app"]
        subprocess.run(command, cwd=ROOT, env={**os.environ, **environment}, check=True)
        mq_cluster.kill("leader")
        until(lambda: billed() == list(range(10)))
    with blocking.connect(mq_cluster.namesrv) as mq:
        assert mq.admin.lag("celery").messages == 0, "each task was acknowledged"


def test_celery_as_the_manual_has_it(python: Path, mq_cluster: ClusterThread) -> None:
    program = CELERY.text.replace("127.0.0.1:9876", mq_cluster.namesrv) + "app.send_task('bill')"
    subprocess.run([python, "-c", program], check=True)
    with blocking.connect(mq_cluster.namesrv) as mq, mq.pull() as reader:
        assert [json.loads(each.body)["headers"]["task"] for each in reader.iterate("celery")] == ["bill"]
