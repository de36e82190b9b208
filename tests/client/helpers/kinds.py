"""Every kind of consumer, how the kinds differ, and workers of each in a simulated cluster."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

import trio

import trimq
from trimq import Message, Received, RetryPolicy, Start
from trimq.app import App, injected

HOUR = 3600
ATTEMPTS = 3
POLICY = RetryPolicy(max_attempts=ATTEMPTS, delays=[1])


@dataclass(frozen=True)
class Kind:
    opener: str
    options: dict[str, Any] = field(default_factory=dict)
    is_ordered: bool = False
    retry_max_s: float = 12 * HOUR
    has_position: bool = True
    """Whether the brokers know what it has finished, and which of its messages have met a crash."""
    stores_at_start: bool = False
    """Whether it has to store something before it may run, and so cannot open in a long outage."""


KINDS = {
    "task": Kind("task", stores_at_start=True),
    "app.on": Kind("on", retry_max_s=2 * HOUR),
    "push": Kind("subscribe", retry_max_s=2 * HOUR),
    "ordered": Kind("subscribe", {"ordered": True}, is_ordered=True, retry_max_s=inf),
    "broadcast": Kind("subscribe", {"mode": "broadcast"}, retry_max_s=inf, has_position=False),
    "pop": Kind("pop"),
    "ordered pop": Kind("pop", {"ordered": True}, is_ordered=True),
    "per key": Kind("pop", {"ordered": "key"}, is_ordered=True),
    "lite": Kind("lite", {"lite_topics": "*"}, is_ordered=True, stores_at_start=True),
}
"""The only table of the differences. The tests hold for every kind, except as it says."""


def job(kind: Kind, topic: str, number: int, key: str) -> Message:
    return Message.of(topic, {"number": number}, **{"lite_topic" if kind.opener == "lite" else "order_key": key})


def open_consumer(kind: Kind, mq, topic: str, **options):
    """Open it with an asynchronous or a blocking client."""
    start = {} if kind.opener == "lite" else {"start": Start.FIRST}
    return getattr(mq, kind.opener)(topic, group=topic, **start, **kind.options, **options)


def taking(seconds: float, only_if=lambda number, message: True):
    """Return the work of a handler that takes this long."""

    async def work(number, message):
        await trio.sleep(seconds if only_if(number, message) else 0)

    return work


class Run(NamedTuple):
    number: int
    attempt: int
    at: float


class Service:
    """A topic with the consumer group of the same name. `work(number, message)` is what its handlers do."""

    def __init__(self, sim, mq, kind: Kind, topic: str = "jobs") -> None:
        self.sim, self.mq, self.kind, self.topic = sim, mq, kind, topic
        self.runs: list[Run] = []
        self.finished: Counter[int] = Counter()
        self.running: Counter[int] = Counter()
        self.most_running = 0
        self.work = taking(1)

    async def create(self) -> None:
        await self.mq.admin.create_topic(self.topic, queues=2, lite=self.kind.opener == "lite")
        await self.mq.admin.set_retry_policy(self.topic, POLICY)

    async def send(self, numbers, *, key: str | None = None) -> None:
        async with self.mq.producer() as producer:
            for number in numbers:
                await producer.send(job(self.kind, self.topic, number, key or f"key-{number}"))

    async def _handle(self, message: Received) -> None:
        number = message.json()["number"]
        self.runs.append(Run(number, message.attempt, trio.current_time()))
        self.running[number] += 1
        self.most_running = max(self.most_running, self.running.total())
        try:
            await self.work(number, message)
        finally:
            self.running[number] -= 1
        self.finished[number] += 1

    @asynccontextmanager
    async def worker(self, *, concurrency: int = 2, limit_s: float | None = None, **options):
        """At its end, handlers get five seconds before they are cancelled."""
        if limit_s:
            options["timeout" if self.kind.opener == "task" else "process_s"] = limit_s
        if self.kind.opener in ("task", "on"):
            async with self._app(concurrency=concurrency, **options).open():
                yield
            return
        async with (
            trimq.connect() as mq,
            open_consumer(self.kind, mq, self.topic, **options) as consumer,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(lambda: consumer.run(self._handle, concurrency=concurrency))
            yield
            consumer.stop()
            nursery.cancel_scope.deadline = trio.current_time() + 5

    def _app(self, **options) -> App:
        async def task(number: int, message: Received = injected) -> None:
            await self._handle(message)

        app = App()
        if self.kind.opener == "task":
            app.task(topic=self.topic, **options)(task)
        else:
            app.on(self.topic, group=self.topic, start=Start.FIRST, **options)(self._handle)
        return app

    async def start(self, **options):
        return await self.sim.spawn(lambda: self.worker(**options))

    async def until_finished(self, numbers, within_s: float) -> None:
        assert await self.sim.until(lambda: self.finished.keys() >= set(numbers), within_s), self.runs

    def attempts(self, number: int) -> list[int]:
        return [run.attempt for run in self.runs if run.number == number]

    async def letters(self) -> list:
        async with self.mq.admin.dead_letters(self.topic) as letters:
            return [letter async for letter in letters.read()]

    async def dead_letters(self) -> list[int]:
        return [json.loads(letter.body)["number"] for letter in await self.letters()]
