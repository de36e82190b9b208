"""Runs jobs that end in every way, with Sentry's SDK at its defaults. Prints their ids by name."""

import json
import logging
import sys
import time
from contextlib import suppress

import anyio
import sentry_sdk

from trimq import DeadLetter, Received, RetryPolicy, Start
from trimq.app import App, injected

sentry_sdk.init(dsn=sys.argv[1])
app = App()
TWICE = RetryPolicy(max_attempts=2, delays=[0])
dead = []


class Dead(logging.Handler):
    def emit(self, record):
        dead.append(record.id)


def note(name):
    sentry_sdk.set_tag(f"saw_{name}", "yes")
    sentry_sdk.add_breadcrumb(message=name)


@app.task(retry=TWICE, concurrency=1)
async def charge(name: str, message: Received = injected) -> None:
    note(name)
    if name == "declined":
        raise DeadLetter("no funds")
    if name == "stated":
        await message.dead_letter("by a call")
    elif name != "recovers" or message.attempt == 1:
        raise KeyError(name)


@app.task(retry=TWICE)
def plain(name: str, message: Received = injected) -> None:
    note(name)
    time.sleep(0.05)
    error = KeyError(name)
    if name == "two" and message.attempt == 2:
        sentry_sdk.capture_exception(error)
    raise error


@app.task(retry=TWICE, timeout=0.05)
async def slow(name: str) -> None:
    note(name)
    await anyio.sleep_forever()


@app.task(retry=RetryPolicy(max_attempts=1), timeout=0.05)
async def stubborn(name: str, message: Received = injected) -> None:
    """Ignore the cancellation, so that the worker gives the job up, as it does with a thread that hangs."""
    note(name)
    while message.id not in dead:
        with anyio.CancelScope(shield=True), suppress(anyio.get_cancelled_exc_class()):
            await anyio.sleep(0.02)


@app.on("events", group="audit", start=Start.FIRST, retry=TWICE)
async def audit(name: str) -> None:
    note(name)
    raise KeyError(name)


async def main():
    logging.getLogger("trimq").addHandler(Dead(logging.ERROR))
    jobs = {"recovers": charge, "fails": charge, "declined": charge, "stated": charge}
    jobs |= {"one": plain, "two": plain, "late": slow, "stuck": stubborn}
    async with app.sending():
        ids = {name: (await task.send(name)).id for name, task in jobs.items()}
        ids["pushed"] = (await app.mq.send("events", "pushed")).id
    async with app.open():
        while len(dead) < len(ids) - 1:  # noqa: ASYNC110
            await anyio.sleep(0.02)
    print(json.dumps(ids))


anyio.run(main, backend=sys.argv[2])
