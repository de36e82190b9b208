"""Helpers that `test_frameworks.py` shares with other tests."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parents[3]
WITHIN_S = 120


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WITHIN_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.fixture
def postgres(tmp_path: Path) -> Iterator[str]:
    """A private PostgreSQL server for this test. It cannot run as root."""
    if shutil.which("initdb") is None:
        pytest.skip("needs PostgreSQL's server: apt install postgresql")
    port, data = free_port(), tmp_path / "data"
    data.mkdir()
    user: dict[str, object] = {}
    if os.geteuid() == 0:
        shutil.chown(data, "nobody")
        for folder in (tmp_path, *list(tmp_path.parents)[:2]):
            folder.chmod(folder.stat().st_mode | 0o011)
        user = {"user": "nobody"}
    subprocess.run(["initdb", "-D", data, "-U", "shop", "-A", "trust"], check=True, stdout=subprocess.DEVNULL, **user)
    command = ["postgres", "-D", data, "-p", str(port), "-h", "127.0.0.1", "-k", ""]
    with subprocess.Popen(command, cwd=data, **user) as server:
        try:
            until(lambda: not subprocess.run(["pg_isready", "-q", "-h", "127.0.0.1", "-p", str(port)]).returncode)
            yield f"postgresql://shop@127.0.0.1:{port}/postgres"
        finally:
            server.send_signal(signal.SIGINT)
