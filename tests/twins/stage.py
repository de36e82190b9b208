"""One twin while it runs: its cluster, the application's processes, and its operator."""

from __future__ import annotations

import sqlite3
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from typing import Any, TypeVar

import trio

import trimq
from tests.twins.application import OUTPUT_TOPIC, WANTED_TAGS, Application, Sender
from tests.twins.cluster import SECRET, Cluster
from tests.twins.fleet import Fleet
from tests.twins.journal import Job, Journal
from tests.twins.program import Program
from tests.twins.sending import REPEAT_AFTER_S, wait_for_result
from trimq import Start, outbox
from trimq.admin.accounts import rights_of
from trimq.admin.placement import Placement
from trimq.errors import BadRequest, Denied, NotStored, TrimqError, first_cause
from trimq.sim import SimProcess, Simulation

T = TypeVar("T")

POLL_S = 2.0
STALLED_AFTER_S = 200.0
"""A wait has failed if nothing has happened for this long. It exceeds every delay that a program asks for."""
RUNS_MAX = 40
PATIENT_TIMEOUT_S = 300.0
NOT_DONE = (NotStored, BadRequest, Denied)
"""The errors which say that a command has changed nothing."""


class Stalled(Exception):
    """The program waits for something that does not come."""


class Stage:
    def __init__(self, sim: Simulation, program: Program, folder: Path, journal: Journal, nursery: trio.Nursery):
        self.sim = sim
        self.program = program
        self.folder = folder
        self.journal = journal
        self.cluster = Cluster(sim, program.layout)
        self.fleet = Fleet(self)
        self.has_cron_task = any(getattr(step, "cron", None) for step in program.steps)
        self.occurrences: list[tuple[str, float]] = []
        """For each run of the cron task: its scheduled time, and when it ran."""
        self.tables: list[str] = []
        self.database = folder / "shop.db"
        self.mq: trimq.Client
        """The operator's client."""
        self.senders: dict[str, SimProcess[Sender]] = {}
        self.relay: SimProcess | None = None
        self.turns: defaultdict[tuple[str, str | None], trio.StrictFIFOLock] = defaultdict(trio.StrictFIFOLock)
        """The application sends the jobs of a key one after the other."""
        self.acting = trio.StrictFIFOLock()
        """Held during an action."""
        self.events_under_way = 0
        self.may_begin_events = True
        self.waits: Counter[str] = Counter()
        """What the program waits for."""
        self._nursery = nursery
        self._result_waits: dict[Job, trio.CancelScope] = {}
        self._starting = trio.StrictFIFOLock()
        self._outputs_seen: set[tuple[trimq.Queue, int, str]] = set()
        self._job_numbers = count()

    # Setting up

    async def set_up(self) -> None:
        for _ in range(self.program.layout.groups):
            await self.cluster.add_group()
        await self.cluster.wait_until_whole()
        await self.connect_operator()
        if self.program.layout.accounts:
            await self.create_accounts()
        for number in range(len(self.program.services)):
            await self.create_topic(number)
        with closing(sqlite3.connect(self.database)) as database:
            outbox.create(database)
        async with self.fleet.changing:
            await self.start_application()
        await trio.sleep(POLL_S)

    async def connect_operator(self) -> None:
        async def stay_connected(task_status: trio.TaskStatus[trimq.Client]) -> None:
            with trio.CancelScope() as self.operator_session:
                async with trimq.connect(**self.cluster.login("root")) as mq:
                    task_status.started(mq)
                    await trio.sleep_forever()

        self.mq = await self._nursery.start(stay_connected)

    async def create_accounts(self) -> None:
        everything = dict.fromkeys(("send", "read", "use", "configure", "create"), ("*",))
        for name in "shop", "guest":
            await self.mq.admin.create_account(name, secret=SECRET, rights=rights_of(**everything), log_in=False)

    async def create_topic(self, number: int) -> None:
        """Create a service's topic, unless its clients do."""
        admin, service, topic = self.mq.admin, self.program.service(number), self.program.topic(number)
        if service.mode == "lite":
            await admin.create_topic(topic, queues=2, lite=True)
        elif service.topic == "created":
            await admin.create_topic(topic, queues=2)
        elif service.topic == "in one group":
            await admin.create_topic(topic, queues=4, groups=[self.cluster.group(number)])
        elif service.topic == "logical":
            placement = await Placement.of(admin.session, topic)
            await placement.change(await placement.spread(4))

    async def has_topic(self, name: str) -> bool:
        return any(each.name == name for each in await self.mq.admin.list_topics())

    async def replace_cluster(self) -> None:
        self.operator_session.cancel()
        await self.cluster.start_afresh()
        await self.connect_operator()

    @asynccontextmanager
    async def alone(self) -> AsyncIterator[None]:
        """Keep the program, other events and the service manager waiting during the block."""
        self.events_under_way -= 1
        async with self.acting:
            self.may_begin_events = False
            await self.until("other events", lambda: not self.events_under_way)
            async with self.fleet.changing:
                yield
            self.may_begin_events = True
        self.events_under_way += 1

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
        with self.waiting_for(f"the start of a {role}"):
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

    async def start_observer(self) -> None:
        """Start the process that reads what handlers send with `to=`."""

        async def record(message: trimq.Received) -> None:
            body = message.json()
            job = self.journal.jobs[body["name"]]
            place = (message.queue, message.offset, message.id)
            if body["copy"] not in job.abandoned and place not in self._outputs_seen:
                self._outputs_seen.add(place)
                job.outputs.append(job.name)

        @asynccontextmanager
        async def observe() -> AsyncIterator[None]:
            async with (
                trimq.connect(**self.cluster.login("shop")) as mq,
                mq.subscribe(OUTPUT_TOPIC, group=OUTPUT_TOPIC, start=Start.FIRST) as consumer,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(consumer.run, record)
                yield
                consumer.stop()

        if OUTPUT_TOPIC in self.consumer_groups():
            await self.spawn("observer", observe)

    def consumer_groups(self) -> list[str]:
        groups = [self.program.topic(number) for number in range(len(self.program.services))]
        has_outputs = any(each.has_output and not each.is_task for each in self.program.services)
        return groups + [OUTPUT_TOPIC] * has_outputs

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
        return job

    def is_sent_in_turn(self, job: Job) -> bool:
        return self.turns[job.topic, job.key].statistics().owner is trio.lowlevel.current_task()

    def await_result(self, job: Job) -> None:
        """Let a web process wait for a job's result, if it has one."""

        async def wait(scope: trio.CancelScope) -> None:
            with scope:
                await wait_for_result(self, job, await self.sender())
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

    # The operator

    async def ask(self, what: str, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request until it is answered."""
        with self.waiting_for(what):
            while True:
                try:
                    return await call()
                except TrimqError as error:
                    self.journal.log(f"no answer about {what}: {error}")
                    await trio.sleep(POLL_S)

    async def command(
        self, what: str, call: Callable[[], Awaitable[T]], has_effect: Callable[[], Awaitable[bool]] | None = None
    ) -> T:
        """Repeat a command until it succeeds, and check that each of its answers is true."""
        with self.waiting_for(what):
            may_have_effect = False
            while True:
                began = trio.current_time()
                try:
                    result = await call()
                    break
                except TrimqError as error:
                    self.journal.enter("failed call", what, type(error).__name__, since=began, detail=str(error))
                    may_have_effect |= not isinstance(error, NOT_DONE)
                    if has_effect and not may_have_effect and await self.ask(what, has_effect):
                        self.journal.enter("untrue", what, f"took effect after {error!r}", since=began)
                await trio.sleep(POLL_S)
        if has_effect and not await self.ask(what, has_effect):
            self.journal.enter("untrue", what, "succeeded without its effect", since=began)
        return result

    async def lag(self, group: str) -> int:
        return (await self.ask(f"the lag of {group}", partial(self.mq.admin.lag, group))).messages

    # Waiting

    def waiting_for(self, what: str) -> closing:
        self.waits[what] += 1
        return closing(_Callback(lambda: self.waits.subtract([what])))

    def in_background(self, what: str, function: Callable[..., Awaitable[object]], *arguments: object) -> None:
        waiting = self.waiting_for(what)

        async def run() -> None:
            with waiting:
                await function(*arguments)

        self._nursery.start_soon(run)

    def is_waiting_for(self, *prefixes: str) -> bool:
        return any(what.startswith(prefixes) for what in +self.waits)

    async def until(self, what: str, holds: Callable[[], bool]) -> None:
        with self.waiting_for(what):
            await self.sim.until(holds, inf)

    async def until_all_is_sent(self) -> None:
        """Wait until every job is in its queue, as far as the application and the operator can see."""
        admin = self.mq.admin
        while True:
            await self.until("its sends", lambda: not self.is_waiting_for("the send of"))
            with closing(sqlite3.connect(self.database)) as database:
                rows = outbox.pending(database)
            timers = await self.ask("delayed messages", admin.timers)
            delayed = [each for each in timers if each.topic.startswith("orders")]
            transactions = await self.ask("transactions", admin.transactions)
            now = trio.current_time()  # those with a delay level are not listed
            delayed += [job for job in self.journal.jobs.values() if job.has_delay_level and now < job.due + POLL_S]
            if not (rows or delayed or transactions.open):
                return
            with self.waiting_for(f"{rows} rows, {len(delayed)} delayed messages, {transactions.open} transactions"):
                await trio.sleep(POLL_S)

    async def until_quiet(self) -> None:
        """Wait until the application and the operator can see no more work."""
        while True:
            await self.until_all_is_sent()
            await self.until("its handlers", lambda: not self.journal.running())
            runs = len(self.journal.runs)
            lags = {group: await self.lag(group) for group in self.consumer_groups()}
            if not any(lags.values()) and runs == len(self.journal.runs):
                return
            with self.waiting_for(f"the lag {lags}"):
                await trio.sleep(POLL_S)

    async def watch_for_stalls(self) -> None:
        while True:
            await trio.sleep(10)
            goes_round = any(len(job.all_runs) > RUNS_MAX for job in self.journal.jobs.values())
            if goes_round or trio.current_time() - self.journal.last_progress > STALLED_AFTER_S:
                raise Stalled("; ".join(+self.waits))


class _Callback:
    def __init__(self, close: Callable[[], None]) -> None:
        self.close = close
