"""The application of `support.running_worker`."""

import asyncio
import os
import sys
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import OperationalError, Reject
from kombu import Queue
from kombu.common import Broadcast

import trimq.celery  # noqa: F401

app = Celery("test", backend=os.environ.get("BACKEND"))
app.conf.update(
    task_acks_late=True,
    worker_lost_wait=0.1,
    task_queues=[Queue("celery"), *([Broadcast("all")] if os.environ.get("BROADCAST") else [])],
    broker_transport_options={"visibility_timeout": float(os.environ.get("VISIBILITY", 60))},
    broker_connection_retry_on_startup=True,
)


@app.task(name="note")
def note(word):
    with open(os.environ["NOTES"], "a") as file:
        file.write(f"{word}\n")
    return word


@app.task(name="wait", bind=True)
def wait(self, word):
    """Runs until a file of this name exists."""
    note(f"{word}:{'again' if self.request.delivery_info['redelivered'] else 'first'}")
    while not Path(os.environ["NOTES"]).with_name(word).exists():
        time.sleep(0.05)
    note(f"{word}:done")


@app.task(name="forward")
def forward(word):
    if "eventlet" not in sys.modules:
        assert asyncio._get_running_loop() is None, "the transport's loop is hidden from tasks"
    note.delay(word)


@signals.task_revoked.connect
def revoked(request, **_):
    note(f"revoked:{request.id}")


@app.task(name="punctual")
def punctual(word, due):
    note(word if time.time() >= due else "early")


@app.task(name="die", reject_on_worker_lost=True)
def die():
    note("died")
    os._exit(1)


@app.task(name="exhaust")
def exhaust():
    note("died")
    raise MemoryError


@app.task(name="tracked", track_started=True)
def tracked(word):
    note(word)


@app.task(name="refuse")
def refuse():
    note("refused")
    raise Reject(requeue=False)


def route(name, *_, **__):
    """Fail one task's sends at once, with the error that a long outage ends in."""
    if name == "unsendable":
        raise OperationalError("the broker is down")


app.conf.task_routes = [route]
