"""A job's failures and log lines lead to the job."""

import logging
import subprocess
import sys

import pytest

from tests.frameworks.helpers.checks import check_sentry
from trimq.app import App, JobIdFilter


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_each_dead_job_is_one_sentry_event_with_its_own_scope(mq, loop):
    check_sentry(sys.executable, mq.namesrv, loop)


def test_log_lines_carry_the_id_of_their_job(mq_app, caplog, monkeypatch):
    app, log = App(), logging.getLogger("shop")
    monkeypatch.setattr(caplog.handler, "filters", [JobIdFilter()])

    @app.task
    def plain() -> None:
        log.warning("plain")

    @app.task
    async def coroutine() -> None:
        log.warning("coroutine")

    service = mq_app(app)
    ids = {task.topic: task.blocking.send().id for task in (plain, coroutine)}
    service.drain()
    log.warning("outside")
    assert {each.message: each.job_id for each in caplog.records if each.name == "shop"} == {**ids, "outside": "-"}


@pytest.mark.slow
def test_a_worker_imports_neither_django_nor_sentry(mq):
    program = f"""
import sys, anyio
from trimq.app import App
app = App({mq.namesrv!r})
@app.task
def work() -> int:
    return 1
async def main():
    async with app.open():
        await (await work.send()).result()
anyio.run(main)
print(sorted({{"django", "asgiref", "sentry_sdk"}} & sys.modules.keys()))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "[]\n"
