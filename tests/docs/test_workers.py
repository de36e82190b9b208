"""The service of docs/reference/handlers.md passes the page's own test, with the page's middleware and resource."""

from __future__ import annotations

import runpy
import shlex
import subprocess
import sys

import pytest

from tests.cli.helpers.run import ready, running
from tests.docs.blocks import Block
from trimq import blocking

SERVICE = Block("reference/handlers", "from dataclasses")
COMMANDS = Block("reference/handlers", "trimq run")
ITS_TEST = Block("reference/handlers", "from billing import Order")
MIDDLEWARE = Block("reference/handlers", "import logging")


def test_the_service_passes_its_test(mq_app, tmp_path, monkeypatch, caplog) -> None:
    for name, block in {"billing": SERVICE, "check": ITS_TEST, "more": MIDDLEWARE}.items():
        (tmp_path / f"{name}.py").write_text(block.text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        runpy.run_path("more.py")
        runpy.run_path("check.py")["test_billing"](mq_app)
    finally:
        sys.modules.pop("billing", None)
    assert "attempt 1 at message" in caplog.text
    assert (tmp_path / "billing.db").exists()


@pytest.mark.slow
def test_the_commands_bill_an_order(mq, tmp_path, monkeypatch) -> None:
    (tmp_path / "billing.py").write_text(SERVICE.text)
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)
    run, send = map(shlex.split, COMMANDS.lines)
    with running(tmp_path, *run[2:]) as process, blocking.connect() as client:
        ready(process)
        with client.subscribe("bills", group="accounts") as bills:
            subprocess.run([sys.executable, "-m", *send], check=True)
            with bills.get(timeout=60) as bill:
                assert bill.json() == {"item": "lamp", "total": 6}
        process.terminate()
        assert process.wait() == 0
