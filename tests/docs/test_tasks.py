"""The service of docs/tasks.md serves the page's sender, and passes the page's own test."""

import runpy
import sys

import pytest

from tests.docs.blocks import Block
from trimq.testing.service import open_service

SERVICE = Block("tasks", "import sqlite3\nfrom collections")
SENDER = Block("tasks", "import asyncio")
ITS_TEST = Block("tasks", "import sqlite3\nfrom decimal")


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name, block in {"shop": SERVICE, "sender": SENDER, "check": ITS_TEST}.items():
        (tmp_path / f"{name}.py").write_text(block.text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("shop", None)


def test_the_service_passes_its_test(project, mq_app):
    runpy.run_path("check.py")["test_billing"](mq_app)


def test_the_sender_gets_its_invoice(project, mq, monkeypatch, capsys):
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)
    with open_service(runpy.run_path("shop.py")["app"], mq.namesrv):
        runpy.run_path("sender.py")
    assert capsys.readouterr().out == "Invoice(order_id=42, total=Decimal('9.90'))\n"
