"""The application of the job drill. `trimq run worker:app` runs a copy of this file in the worker's own directory.

It uses only the public API, so an earlier release can run it too. Each attempt appends a line to the file `journal`
when it starts and when it ends. The file is unbuffered, so its lines survive SIGKILL.
"""

import itertools
import json
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum

import anyio

import trimq
from trimq.app import App

JOURNAL = "journal"
SHUTDOWN_S = 0.5
"""Shorter than a slow job, so that a graceful stop cancels it."""
INVISIBLE_S = 5.0
"""Short enough for a slow job's lease to be extended, and for an outage to outlast it."""
KEYS = tuple(f"key-{number}" for number in range(24))
"""The order keys, which are also the lite topics."""


class Mode(Enum):
    """A way to consume. Each has its own topic and consumer group."""

    PUSH = "push"
    ORDERED_PUSH = "ordered-push"
    POP = "pop"
    ORDERED_POP = "ordered-pop"
    LITE = "lite"

    @property
    def topic(self) -> str:
        return f"jobs-{self.value}"

    @property
    def group(self) -> str:
        return f"workers-{self.value}"

    @property
    def is_ordered(self) -> bool:
        return self not in (Mode.PUSH, Mode.POP)

    @property
    def is_popped(self) -> bool:
        return self not in (Mode.PUSH, Mode.ORDERED_PUSH)


@dataclass(frozen=True)
class Work:
    """The body of a job."""

    job: int
    seconds: float = 0.0
    failures: int = 0
    """The number of attempts that fail before one succeeds."""
    retry_s: float | None = None
    """The delay after a failure. By default, that of the group's retry policy."""


app = App(shutdown_timeout=SHUTDOWN_S)
_runs = itertools.count()


def now() -> float:
    """Return the time on a clock that all processes of the machine share."""
    return time.monotonic()  # noqa: TID251 - each event loop's clock has its own origin


def _record(event: str, **facts: int) -> None:
    line = json.dumps({"event": event, "at": now(), **facts})
    with open(JOURNAL, "ab", buffering=0) as journal:
        journal.write(f"{line}\n".encode())


async def perform(message: trimq.Received) -> None:
    work = message.json(Work)
    run = next(_runs)
    _record("started", run=run, job=work.job, number=message.attempt)
    try:
        await anyio.sleep(work.seconds)
    except anyio.get_cancelled_exc_class():
        _record("cancelled", run=run)
        raise
    if message.attempt <= work.failures:
        _record("failed", run=run)
        raise trimq.Retry(after=None if work.retry_s is None else timedelta(seconds=work.retry_s))
    _record("finished", run=run)


for mode in (Mode.PUSH, Mode.ORDERED_PUSH):
    app.on(mode.topic, group=mode.group, ordered=mode.is_ordered, start=trimq.Start.FIRST)(perform)

for mode in (Mode.POP, Mode.ORDERED_POP):
    app.on(
        mode.topic, group=mode.group, ordered=mode.is_ordered, start=trimq.Start.FIRST, pop=True, invisible=INVISIBLE_S
    )(perform)


@app.resource
async def consume_lite_topics() -> AsyncIterator[None]:
    """Run a lite consumer, which `App.on` does not offer, and stop it as the application stops the others."""
    opening = app.mq.lite(Mode.LITE.topic, group=Mode.LITE.group, lite_topics=KEYS, invisible=INVISIBLE_S)
    async with opening as consumer, anyio.create_task_group() as tasks:
        tasks.start_soon(consumer.run, perform)
        yield
        consumer.stop()
        tasks.cancel_scope.deadline = anyio.current_time() + SHUTDOWN_S
