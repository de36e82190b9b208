"""The application's code, written as the manual advises. Each process has an `App` of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

import trimq
from tests.twins.journal import Run
from tests.twins.program import ATTEMPTS, Service
from trimq import DeadLetter, Outcome, Received, RetryPolicy, Start, Suspend, Tag
from trimq.app import App, Task, injected
from trimq.sim.cluster import START_MS
from trimq.sim.deterministic import HOST

if TYPE_CHECKING:
    from tests.twins.stage import Stage

SHUTDOWN_TIMEOUT_S = 600
WANTED_TAGS = ("paid", "refunded")
OUTPUT_TOPIC = "receipts"
CRON_TOPIC = "report"
CRON_PERIOD_S = 20
EVERY_20_S = f"*/{CRON_PERIOD_S} * * * * *"


@dataclass(frozen=True)
class Release:
    """What a deployment can change."""

    services: tuple[Service, ...]
    retry_delays: tuple[int, ...] = (1, 5)
    cron: str | None = None


class BankIsClosed(Exception):
    pass


async def work(stage: Stage, service: Service, name: str, copy: int, message: Received) -> str:
    """Handle a job as its `behaviour` says."""
    journal = stage.journal
    job, attempt = journal.jobs[name], message.attempt
    if job.queue is None and attempt == 1 and copy not in job.abandoned:  # the outbox gives no receipt
        job.queue, job.stored = message.queue, (message.stored_ms - START_MS) / 1000
    run = Run(job, copy, attempt, HOST.get(), job.round, "push" not in service.mode, message.queue.group)
    behaviour = "succeeds" if job.is_repaired else job.behaviour
    has_suspended = any(each.outcome == "suspended" for each in job.all_runs if each.copy == copy)
    run.number = len(journal.runs)
    run.beside = sum((other.host, other.job.topic) == (run.host, job.topic) for other in journal.running())
    job.ids.add(message.id)
    job.all_runs.append(run)
    journal.runs.append(run)
    if not service.is_task:
        journal.expect("a tag", message.tag, job.tag, job=job)
    if service.mode != "lite":
        journal.expect("an order key", message.order_key, job.key, job=job)
    journal.progress(f"{run.host} starts {name}/{copy} of {job.topic}, key {job.key}, attempt {attempt}")
    try:
        await trio.sleep(job.takes_s)
        if behaviour == "kills its worker":
            run.outcome = "killed its worker"
            await stage.fleet.kill(run.host)
        if behaviour == "hangs once" and attempt == 1:
            run.outcome = "failed"
            await trio.sleep_forever()
        if behaviour == "suspends once" and not has_suspended:
            run.outcome = "suspended"
            raise Suspend
        if behaviour == "is rejected":
            run.outcome = "rejected"
            raise DeadLetter("no such order")
        if attempt <= {"fails once": 1, "fails twice": 2, "always fails": 99}.get(behaviour, 0):
            run.outcome = "failed"
            raise BankIsClosed
        run.outcome = "finished"
        return name
    finally:
        run.end = trio.current_time()
        journal.progress(f"{run.host} ends {name}/{copy}: {run.outcome}")


async def handle(stage: Stage, service: Service, message: Received) -> dict[str, Any]:
    body = message.json()
    await work(stage, service, body["name"], body["copy"], message)
    return body


def consumer_options(service: Service) -> dict[str, Any]:
    options: dict[str, Any] = {"process_s": service.timeout_s} if service.timeout_s else {}
    if service.is_ordered and service.mode != "lite":
        options["ordered"] = "key" if service.mode == "pop by key" else True
    if service.from_first:
        options["start"] = Start.FIRST
    if service.filtered:
        options["filter"] = Tag(" || ".join(WANTED_TAGS))
    return options


class Application:
    """The code of one release."""

    def __init__(self, stage: Stage, release: Release, **connection: Any) -> None:
        self.app = App(shutdown_timeout=SHUTDOWN_TIMEOUT_S, **stage.cluster.login("shop"), **connection)
        self.tasks: dict[str, Task] = {}
        self._stage = stage
        self._policy = RetryPolicy(max_attempts=ATTEMPTS, delays=list(release.retry_delays))
        self._own_consumers: dict[str, Service] = {}
        for number, service in enumerate(release.services):
            topic = stage.program.topic(number)
            if service.is_task:
                self._declare_task(topic, service)
            elif service.in_app:
                self._declare_handler(topic, service)
            else:
                self._own_consumers[topic] = service
        if stage.has_cron_task:
            self._declare_cron_task(release.cron)

    def _declare_task(self, topic: str, service: Service) -> None:
        options: dict[str, Any] = {"results": service.has_output, "ordered": service.is_ordered}
        if service.timeout_s:
            options["timeout"] = service.timeout_s
        if self._stage.program.layout.level < 7:
            options["until_done"] = False
        if service.mode == "priority task":
            options["priorities"] = 3

        @self.app.task(topic=topic, retry=self._policy, concurrency=service.concurrency, **options)
        async def task(name: str, copy: int, message: Received = injected) -> str:
            return await work(self._stage, service, name, copy, message)

        self.tasks[topic] = task

    def _declare_handler(self, topic: str, service: Service) -> None:
        @self.app.on(
            f"{topic}*" if service.by_pattern else topic,
            group=topic,
            pop="pop" in service.mode,
            retry=self._policy,
            concurrency=service.concurrency,
            to=OUTPUT_TOPIC if service.has_output else None,
            **consumer_options(service),
        )
        async def handler(message: Received) -> dict[str, Any] | None:
            body = await handle(self._stage, service, message)
            return body if service.has_output else None

    def _declare_cron_task(self, cron: str | None) -> None:
        options: dict[str, Any] = {"cron": cron} if cron else {}

        @self.app.task(topic=CRON_TOPIC, until_done=self._stage.program.layout.level >= 7, **options)
        async def report(message: Received = injected) -> None:
            due = datetime.fromisoformat(message.properties["SCHEDULED_FOR"]).timestamp() - START_MS / 1000
            self._stage.journal.cron_runs[round(due)].append(trio.current_time())

    def _open_consumer(self, topic: str, service: Service) -> Any:
        mq, options = self.app.mq, consumer_options(service)
        if service.mode == "lite":
            return mq.lite(topic, group=topic, lite_topics="*", **options)
        opener = mq.pop if "pop" in service.mode else mq.subscribe
        return opener(f"{topic}*" if service.by_pattern else topic, group=topic, **options)

    @asynccontextmanager
    async def worker(self) -> AsyncIterator[None]:
        async with self.app.open(), AsyncExitStack() as stack:
            consumers = []
            for topic, service in self._own_consumers.items():
                set_policy = partial(self.app.mq.admin.set_retry_policy, topic, self._policy)
                await self._stage.operator.command("a retry policy", set_policy)
                consumers.append((await stack.enter_async_context(self._open_consumer(topic, service)), service))
            async with trio.open_nursery() as nursery:
                for consumer, service in consumers:
                    handler = partial(handle, self._stage, service)
                    nursery.start_soon(partial(consumer.run, handler, concurrency=service.concurrency))
                yield
                for consumer, _ in consumers:
                    consumer.stop()

    @asynccontextmanager
    async def sender(self) -> AsyncIterator[Sender]:
        async with self.app.sending(), self.app.mq.producer("shop", check=self._check) as producer:
            yield Sender(HOST.get(), self.app.mq, producer, self.tasks)

    async def _check(self, message: Received) -> Outcome:
        body = message.json()
        job = self._stage.journal.jobs[body["name"]]
        if body["copy"] in job.refused:
            return Outcome.ROLLBACK
        return Outcome.COMMIT if job.id else Outcome.UNKNOWN


@dataclass
class Sender:
    """A web process."""

    host: str
    mq: trimq.Client
    producer: trimq.Producer
    tasks: dict[str, Task] = field(repr=False)
