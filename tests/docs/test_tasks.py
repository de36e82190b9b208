"""The service of docs/reference/tasks.md serves the page's sender, and passes the page's own test."""

import ast
import runpy
import shlex
import sys

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.docs.blocks import Block
from trimq.app import App
from trimq.testing.service import open_service

SERVICE = Block("reference/tasks", "import sqlite3\nfrom collections")
SENDER = Block("reference/tasks", "import asyncio")
ITS_TEST = Block("reference/tasks", "import sqlite3\nfrom decimal")
SCHEDULE = Block("reference/tasks", "@app.task(cron")
STATUS = Block("reference/jobs", "job = await")
COMMANDS = Block("reference/jobs", "trimq job list")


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


def test_the_schedule_is_set_and_a_failing_job_is_found_and_cancelled(capsys):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app = App(cluster.connect, name="shop")

        @app.task
        async def bill() -> None:
            raise KeyError(42)

        exec(SCHEDULE.text, names := {"app": app, "bill": bill})
        async with app.open():
            job = await bill.options(idempotency_key="order-42").send()
            await trio.sleep(2)
            for line in COMMANDS.lines[:-1]:
                assert (await cluster.command(*shlex.split(line, comments=True)[1:])).ok, line
            await trio.sleep(2)
            await eval(compile(STATUS.text, "jobs.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
            assert (await cluster.command(*COMMANDS.lines[-1].split()[1:])).ok
            assert (await job.status()).reason == "cancelled"
        assert [each.topic for each in await mq.admin.schedules()] == ["shop-reconcile"]

    scenario()
    assert capsys.readouterr().out.startswith("attempt 2 failed with KeyError: 42, next at ")
