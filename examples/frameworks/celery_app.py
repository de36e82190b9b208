"""Celery with trimq as its broker: an idempotent task that is redelivered if its worker dies.

pip install celery
trimq standalone                                       # in another terminal
celery -A examples.frameworks.celery_app worker
python -m examples.frameworks.celery_app               # sends ten tasks
"""

import os
import sqlite3

from celery import Celery

import trimq.celery  # noqa: F401  # registers trimq://

app = Celery("shop", broker="trimq://" + os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876"))
app.conf.task_acks_late = True
app.conf.task_reject_on_worker_lost = True
app.conf.broker_connection_retry_on_startup = True


@app.task(name="bill")
def bill(number: int) -> None:
    with sqlite3.connect(os.environ.get("BILLS", "bills.db"), timeout=60) as db:
        db.execute("CREATE TABLE IF NOT EXISTS bills (number INTEGER PRIMARY KEY)")
        db.execute("INSERT OR IGNORE INTO bills VALUES (?)", (number,))


if __name__ == "__main__":
    for number in range(10):
        bill.delay(number)
