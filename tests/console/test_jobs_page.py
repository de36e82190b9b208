"""The Jobs page in headless Chromium, with a real worker."""

# ruff: noqa: TID251  (a blocking program around a browser)

import os
import subprocess
import time
from contextlib import contextmanager

import pytest

from tests.console.visitor import ENTER, TRIMQ, in_terminal, visit
from tests.support.processes import local_cluster

pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]

SHOP = """
from datetime import timedelta
from decimal import Decimal

from trimq import DeadLetter, RetryPolicy
from trimq.app import App

app = App(name="shop")
VAT = {VAT}


def with_vat(amount, country):
    return amount * (1 + VAT[country])


@app.task(retry=RetryPolicy(max_attempts=5, delays=[1, timedelta(hours=1)]))
def bill(order: int, amount: Decimal, country: str) -> None:
    if amount <= 0:
        raise DeadLetter("<b>nothing</b> to bill")
    with_vat(amount, country)


@app.task
async def send_receipt(order: int) -> None: ...


if __name__ == "__main__":

    @app.task
    async def export_ledger(day: str) -> None: ...

    for order in range(1000, 1060):
        amount, country = Decimal(order % 19) + Decimal("0.90") * bool(order % 19), "FI" if order % 9 == 7 else "DE"
        bill.blocking.options(idempotency_key=f"order-{order}").send(order, amount, country)
        send_receipt.blocking.options(delay=timedelta(minutes=order % 4 * 20) or None).send(order)
    export_ledger.blocking.send("2027-01-04")
"""


@contextmanager
def deployed(home, namesrv, vat):
    (home / "shop.py").write_text(SHOP.replace("{VAT}", vat))
    command = [*TRIMQ, "run", "shop:app"]
    environment = os.environ | {"NAMESRV_ADDR": namesrv, "PYTHONDONTWRITEBYTECODE": "1"}
    with subprocess.Popen(command, cwd=home, env=environment, stderr=subprocess.DEVNULL) as worker:
        try:
            yield environment
        finally:
            worker.terminate()


def test_from_an_order_number_to_its_traceback_and_a_retry(tmp_path):
    with (
        local_cluster(tmp_path / "cluster", groups=2) as cluster,
        visit(tmp_path, "console", "-n", namesrv := cluster.namesrv_address) as user,
    ):
        with deployed(tmp_path, namesrv, '{"DE": Decimal("0.19")}') as environment:
            subprocess.run([TRIMQ[0], "shop.py"], cwd=tmp_path, env=environment, check=True)
            time.sleep(3)
            user.press("Jobs")  # the first click
            user.sees("shop-export_ledger has jobs, but no worker")
            user.inspect("jobs-tasks")
            user.browser.type("main [name=q]", f"order-1042{ENTER}")
            user.sees("KeyError: 'FI'")
            user.press("order-1042")  # the second
            user.sees("Attempt 2")
            traceback = user.text(".attempt pre").splitlines()
            assert "shop.py" in traceback[1]
            assert traceback[-1] == "KeyError: 'FI'"
            assert not {"%RETRY%", "UNIQ_KEY"} & set(user.text("main").split())
            user.inspect("jobs-job")
            assert "in with_vat" in in_terminal(user.text(".terminal code"))
        with deployed(tmp_path, namesrv, '{"DE": Decimal("0.19"), "FI": Decimal("0.255")}'):
            user.press("Retry now")  # the third
            user.confirm()  # the fourth
            user.sees("Run again")
            assert user.text(".facts .chip") == "Done"

            user.go("jobs/shop-bill?state=retrying")
            user.press("Select all on this page")
            user.inspect("jobs-retrying")
            user.press("Retry selected")
            user.confirm()
            user.sees("No job is in this state")
            user.go("jobs/shop-bill")
            user.sees("<b>nothing</b> to bill")
            user.press("Select all on this page")
            user.press("Cancel selected")
            user.confirm()
            user.sees("3 jobs cancelled")
            user.speak("zh")
            for page in "jobs", "jobs/shop-bill?state=gone", "jobs/shop-bill?state=done", "jobs/shop-send_receipt":
                user.go(page)
                user.inspect(page.replace("/", "-").replace("?state=", "-"))
