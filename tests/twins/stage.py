"""One twin while it runs: its cluster, the application's processes, and its operator."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import Any

import trio

import trimq
from tests.twins.application import CRON_TOPIC, OUTPUT_TOPIC, WANTED_TAGS, Application, Sender
from tests.twins.cluster import Cluster
from tests.twins.fleet import Fleet
from tests.twins.journal import Job, Journal, Span
from tests.twins.operating import POLL_S, Operator
from tests.twins.program import Program
from tests.twins.sending import REPEAT_AFTER_S, result_of
from tests.twins.waits import Waits
from trimq import Start, outbox
from trimq.errors import TrimqError, first_cause
from trimq.sim import SimProcess, Simulation

PATIENT_TIMEOUT_S = 300.0


class Stage:
    def __init__(self, sim: Simulation, program: Program, folder: Path, journal: Journal, nursery: trio.Nursery):
        self.sim = sim
        self.program = program
        self.folder = folder
        self.journal = journal
        self.cluster = Cluster(sim, program.layout)
        self.waits = Waits(sim, journal, nursery)
        self.operator = Operator(self.cluster, journal, self.waits)
        self.fleet = Fleet(self)
        self.has_cron_task = any(getattr(step, "cron", None) for step in program.steps)
        self.prices: dict[str, str] = {}
        """What the application has put into its table."""
        self.database = folder / "shop.db"
        self.senders: dict[str, SimProcess[Sender]] = {}
        self.relay: SimProcess | None = None
        self.turns: defaultdict[tuple[str, str | None], trio.StrictFIFOLock] = defaultdict(trio.StrictFIFOLock)
        """The application sends the jobs of a key one after the other."""
        self.restored_at = 0.0
        self.acting = trio.StrictFIFOLock()
        """Held during an action."""
        self._nursery = nursery
        self.is_moving = False
        self._first_topics: set[str] = set()
        self._result_waits: dict[Job, trio.CancelScope] = {}
        self._starting = trio.StrictFIFOLock()
        self._outputs_seen: set[tuple[trimq.Queue, int, str]] = set()
        self._job_numbers = count()

    # Setting up

    async def set_up(self) -> None:
        for _ in range(self.program.layout.groups):
            await self.cluster.add_group()
        await self.cluster.wait_until_whole()
        await self._nursery.start(self.operator.stay_connected)
        await self.operator.set_up(self.program)
        with closing(sqlite3.connect(self.database)) as database:
            outbox.create(database)
        async with self.fleet.changing:
            await self.start_application()
        await trio.sleep(POLL_S)
        self._first_topics = {topic.name for topic in await self.operator.mq.admin.list_topics()}

    def uses(self, topic: str) -> None:
        """Note that the current action creates this topic, unless it exists."""
        if topic not in self._first_topics:
            self.journal.creations.setdefault(topic, self.journal.actions[-1])

    async def replace_cluster(self) -> None:
        await self.cluster.start_afresh()
        await self._nursery.start(self.operator.stay_connected)

    @asynccontextmanager
    async def alone(self) -> AsyncIterator[None]:
        """Keep the program, the other events and the service manager waiting during the block."""
        async with self.acting:
            self.is_moving = True
            await self.waits.until_done("the event")
            async with self.fleet.changing:
                yield
            self.is_moving = False

    @asynccontextmanager
    async def beside_others(self) -> AsyncIterator[None]:
        """Run an event, but not while another is `alone`."""
        await self.waits.until("a restore", lambda: not self.is_moving)
        with self.waits.waiting_for("the event"):
            yield

    # Processes

    async def start_application(self) -> None:
        await self.fleet.fill()
        await self.start_observer()

    async def stop_application(self) -> None:
        await self.fleet.stop()
        for process in self.sim.processes:
            await process.stop()
        self.senders.clear()

    async def spawn(self, role: str, block: Callable[[], Any]) -> SimProcess:
        """Start a process, and start it again for as long as it fails."""
        with self.waits.waiting_for(f"the start of a {role}"):
            while True:
                began = trio.current_time()
                try:
                    process = await self.sim.spawn(block)
                except Exception as raised:
                    error = first_cause(raised)
                    if not isinstance(error, TrimqError):
                        raise
                    self.journal.enter("failed start", role, type(error).__name__, since=began, detail=str(error))
                    await trio.sleep(2 * REPEAT_AFTER_S)
                else:
                    self.journal.progress(f"{process.ip} has started as a {role}")
                    return process

    async def sender(self, name: str = "old") -> Sender:
        """Return the web process of this name. It starts when it is first needed."""
        async with self._starting:
            if name not in self.senders:
                connection = {"default_timeout": PATIENT_TIMEOUT_S} if name == "patient" else {}
                application = Application(self, self.fleet.release, **connection)
                self.senders[name] = await self.spawn("sender", application.sender)
        return self.senders[name].value

    async def start_relay(self) -> None:
        if self.relay is None or not self.relay.up:
            application = Application(self, self.fleet.release)
            self.relay = await self.spawn("relay", partial(application.app.relay, self.database))

    async def start_consumer(self, handler: Callable | None, topic: str, call: str = "subscribe", **options: Any):
        """Start a process with one consumer. Without a handler, it takes no message."""

        @asynccontextmanager
        async def consume() -> AsyncIterator[None]:
            async with (
                trimq.connect(**self.cluster.login("shop")) as mq,
                getattr(mq, call)(topic, **{"group": topic, "start": Start.FIRST, **options}) as consumer,
                trio.open_nursery() as nursery,
            ):
                if handler is not None:
                    nursery.start_soon(consumer.run, handler)
                yield
                consumer.stop()

        return await self.spawn("consumer", consume)

    async def start_observer(self) -> None:
        """Start the process that reads what handlers send with `to=`."""

        async def record(message: trimq.Received) -> None:
            body = message.json()
            job = self.journal.jobs[body["name"]]
            place = (message.queue, message.offset, message.id)
            if body["copy"] not in job.abandoned and place not in self._outputs_seen:
                self._outputs_seen.add(place)
                job.outputs.append(job.name)

        if OUTPUT_TOPIC in self.consumer_groups():
            await self.start_consumer(record, OUTPUT_TOPIC)

    def consumer_groups(self) -> list[str]:
        has_outputs = any(each.has_output and not each.is_task for each in self.program.services)
        return self.program.topics + [OUTPUT_TOPIC] * has_outputs + [CRON_TOPIC] * self.has_cron_task

    # Jobs

    def new_job(self, service: int, prefix: str = "job", **fields: Any) -> Job:
        number = len(self.journal.jobs) if prefix != "job" else next(self._job_numbers)
        job = Job(f"{prefix}-{number}", self.program.topic(service), self.program.service(service), **fields)
        if job.service.is_task and not job.service.is_ordered:
            job.key = None
        if job.service.filtered and job.tag not in WANTED_TAGS:
            job.is_wanted = False
        job.action = self.journal.actions[-1]
        self.journal.jobs[job.name] = job
        if job.topic not in self._first_topics:
            self.journal.creations.setdefault(job.topic, Span(end=job.created + PATIENT_TIMEOUT_S))
        return job

    def is_sent_in_turn(self, job: Job) -> bool:
        return self.turns[job.topic, job.key].statistics().owner is trio.lowlevel.current_task()

    def await_result(self, job: Job) -> None:
        """Let a web process wait for a job's result, if it has one."""

        async def wait(scope: trio.CancelScope) -> None:
            with scope:
                job.outputs.extend(await result_of(self, job, await self.sender()))
                del self._result_waits[job]

        if job.service.is_task and job.service.has_output:
            self._result_waits[job] = trio.CancelScope()
            self._nursery.start_soon(wait, self._result_waits[job])

    def cancel_result_waits(self) -> list[Job]:
        waits, self._result_waits = self._result_waits, {}
        for scope in waits.values():
            scope.cancel()
        return list(waits)

    def has_all_results(self) -> bool:
        return not self._result_waits

    # Waiting

    async def until_all_is_sent(self) -> None:
        """Wait until every job is in its queue, as far as the application and the operator can see."""
        admin = self.operator.mq.admin
        while True:
            await self.waits.until_done("the send of")
            with closing(sqlite3.connect(self.database)) as database:
                rows = outbox.pending(database)
            timers = await self.operator.ask("delayed messages", admin.timers)
            delayed = [each for each in timers if each.topic.startswith("orders")]
            transactions = await self.operator.ask("transactions", admin.transactions)
            now = trio.current_time()  # those with a delay level are not listed
            delayed += [job for job in self.journal.jobs.values() if now < self._level_ends(job) + POLL_S]
            if not (rows or delayed or transactions.open):
                return
            with self.waits.waiting_for(
                f"{rows} rows, {len(delayed)} delayed messages, {transactions.open} transactions"
            ):
                await trio.sleep(POLL_S)

    def _level_ends(self, job: Job) -> float:
        """Return when its delay level ends, which a restore starts again."""
        return max(job.stored, self.restored_at) + job.delay_s if job.has_delay_level else -inf

    async def until_quiet(self) -> None:
        """Wait until the application and the operator can see no more work."""
        while True:
            await self.until_all_is_sent()
            await self.waits.until("its handlers", lambda: not self.journal.running())
            runs = len(self.journal.runs)
            lags = {group: await self.operator.lag(group) for group in self.consumer_groups()}
            if not any(lags.values()) and runs == len(self.journal.runs):
                return
            with self.waits.waiting_for(f"the lag {lags}"):
                await trio.sleep(POLL_S)
