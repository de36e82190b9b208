"""What users do. Both twins take these steps. To add a feature, add a class with `@action`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial

import trio

import trimq
from tests.twins import events, sending
from tests.twins.application import EVERY_20_S
from tests.twins.journal import Job, Span
from tests.twins.operating import NOT_DONE, POLL_S
from tests.twins.program import ORDERED, UNORDERED, Program, Step, one_of
from tests.twins.stage import Stage
from trimq import Message, Received, Sql, Start
from trimq.admin.placement import Placement
from trimq.errors import BadRequest, TrimqError

ACTIONS: dict[type[Action], float] = {}
"""The weight with which each kind of action is drawn."""

BEHAVIOURS = ("succeeds",) * 6 + ("fails once", "fails twice", "always fails", "is rejected", "suspends once")


def action(weight: float) -> Callable[[type[Action]], type[Action]]:
    def register(kind: type[Action]) -> type[Action]:
        ACTIONS[kind] = weight
        return kind

    return register


class Action(Step):
    async def prepare(self, stage: Stage) -> None:
        """Wait for what it needs. The events before it in the program begin after that, so that they meet it."""

    async def run(self, stage: Stage) -> None:
        """The next step follows when this returns."""
        raise NotImplementedError


class ServiceAction(Action):
    service: int = one_of(0, 1)


class Wait(Action):
    seconds: float = one_of(1, 0, 0, 0.05, 0.05, 1, 1, 3, 3, 8, 8, 25, 65)

    async def run(self, stage: Stage) -> None:
        await trio.sleep(self.seconds)


# Sending


class Sending(ServiceAction):
    count: int = one_of(1, 3, 3, 8, 8, 20, 20)
    takes_s: float = one_of(0, 0, 0, 0.2, 0.2, 0.2, 0.2, 3, 3, 3, 12, 30, 30, 100)
    behaviour: str = one_of(*BEHAVIOURS, "hangs once")
    """That of the first job and of every third. The others succeed."""
    keys: int = one_of(8, 8, 3, 1, 0)

    def fits(self, program: Program) -> bool:
        service = program.service(self.service)
        if self.behaviour == "hangs once" and not service.timeout_s:
            return False
        if service.timeout_s and self.takes_s > service.timeout_s / 2:
            return False
        is_instant = self.behaviour == "succeeds" and not self.takes_s
        if program.layout.level < 7 and "push" in service.mode and not is_instant:
            return False  # without holds, a rebalance repeats what is unfinished, and what lies behind it
        if not self.keys and service.is_ordered:
            return False
        at_once = min(service.concurrency, self.keys if service.is_ordered else self.count)
        longest_s = 150 if self.behaviour == "succeeds" else 40
        return self.takes_s * max(self.count / at_once, 1) <= longest_s

    def new_jobs(self, stage: Stage, *, key_prefix: str = "key", **fields: object) -> list[Job]:
        jobs = []
        for number in range(self.count):
            key = f"{key_prefix}-{number % self.keys}" if self.keys else None
            behaviour = "succeeds" if number % 3 else self.behaviour
            jobs.append(stage.new_job(self.service, key=key, takes_s=self.takes_s, behaviour=behaviour, **fields))
        return jobs


@action(weight=30)
class Send(Sending):
    """Web requests, each of which sends one job."""

    count: int = one_of(1, 1, 3, 3, 3, 3, 8, 8, 8, 8, 20, 20, 20, 20, 300)
    """The largest fills a consumer's buffer."""
    sender: str = one_of("old", "old", "new", "patient")
    """The patient one has a long timeout, and does not wait for a key's earlier sends."""
    idempotent: bool = one_of(False, False, True)
    with_producer: bool = one_of(False, False, True)
    delay_s: float = one_of(0, 0, 0, 0, 0, 5, 30)
    by_level: bool = one_of(False, True)
    """Whether the delay is given as one of RocketMQ's levels."""
    apart_s: float = one_of(0, 0, 0.01, 0.4, 4, 4)

    def fits(self, program: Program) -> bool:
        if self.with_producer and (self.idempotent or program.service(self.service).is_task):
            return False
        if self.count > 20 and (self.apart_s > 0.01 or self.behaviour != "succeeds"):
            return False
        if self.by_level and self.delay_s and program.service(self.service).is_task:
            return False
        return super().fits(program) and (program.layout.level >= 7 or not self.idempotent)

    async def run(self, stage: Stage) -> None:
        is_patient = self.sender == "patient"
        sender = await stage.sender(f"new at {len(stage.journal.actions)}" if self.sender == "new" else self.sender)
        # Concurrent sends with and without an idempotency key are not ordered, and a delay takes a job out of order.
        key_prefix = f"patient-{self.idempotent}" if is_patient else "key"

        async def send(job: Job) -> None:
            if self.with_producer:
                await sending.send_with_producer(stage, [job], sender, "send")
            else:
                await sending.send_one(stage, job, sender, idempotent=self.idempotent)
            stage.await_result(job)

        async def request(job: Job, after_s: float) -> None:
            await trio.sleep(after_s)
            job.created = trio.current_time()
            if is_patient or job.key is None:
                await send(job)
            else:
                async with stage.turns[job.topic, job.key]:
                    await send(job)

        jobs = self.new_jobs(stage, key_prefix=key_prefix, delay_s=self.delay_s, is_in_order=not self.delay_s)
        for number, job in enumerate(jobs):
            job.has_delay_level = self.by_level and self.delay_s > 0
            stage.waits.in_background(f"the send of {job.name}", request, job, number * max(self.apart_s, 1e-6))


@action(weight=4)
class SendTwice(ServiceAction):
    """A request that reaches two web processes."""

    apart_s: float = one_of(0, 0.003, 1, 20)

    def fits(self, program: Program) -> bool:
        return program.layout.level >= 7

    async def run(self, stage: Stage) -> None:
        job = stage.new_job(self.service, key="twice")
        senders = [await stage.sender(), await stage.sender("other")]

        async def send() -> None:
            ids = set()

            async def request(sender: sending.Sender, after_s: float) -> None:
                await trio.sleep(after_s)
                ids.add((await sending.send_one(stage, job, sender, idempotent=True)).id)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(request, senders[0], 0)
                nursery.start_soon(request, senders[1], self.apart_s)
            job.refused.clear()  # both senders have a first try
            stage.journal.expect("the number of ids", len(ids), 1, since=job.created, job=job, topic=job.topic)
            stage.await_result(job)

        stage.waits.in_background(f"the send of {job.name}", send)


@action(weight=3)
class SendTogether(Sending):
    call: str = one_of("send_batch", "send_atomic")
    count: int = one_of(3, 8)
    keys: int = one_of(1)

    def fits(self, program: Program) -> bool:
        return super().fits(program) and not program.service(self.service).is_task

    async def run(self, stage: Stage) -> None:
        jobs, sender = self.new_jobs(stage, key_prefix="together", is_in_order=True), await stage.sender()

        async def send() -> None:
            async with stage.turns[jobs[0].topic, jobs[0].key]:
                receipts = await sending.send_with_producer(stage, jobs, sender, self.call)
            stage.journal.expect("the span of a batch", receipts[-1].offset - receipts[0].offset, len(jobs) - 1)

        stage.waits.in_background(f"the send of {jobs[0].name}", send)


@action(weight=4)
class Transaction(Sending):
    ending: str = one_of("commit", "commit", "rollback", "crash")
    count: int = one_of(1, 3)

    def fits(self, program: Program) -> bool:
        service = program.service(self.service)
        return super().fits(program) and not service.is_task and service.mode != "lite"

    async def run(self, stage: Stage) -> None:
        sender = await stage.sender()
        for job in self.new_jobs(stage, key_prefix="transaction"):
            if self.ending == "crash":
                stage.waits.in_background(f"the send of {job.name}", sending.crash_in_transaction, stage, job)
            else:
                send = partial(sending.send_in_transaction, stage, job, sender, self.ending)
                stage.waits.in_background(f"the send of {job.name}", send)


@action(weight=5)
class PutInOutbox(Sending):
    idempotent: bool = one_of(False, True)

    def fits(self, program: Program) -> bool:
        return super().fits(program) and (program.layout.level >= 7 or not self.idempotent)

    async def prepare(self, stage: Stage) -> None:
        await stage.start_relay()

    async def run(self, stage: Stage) -> None:
        sender = await stage.sender()
        for job in self.new_jobs(stage, key_prefix="row", is_in_order=True):
            sending.put_in_outbox(stage, job, sender, idempotent=self.idempotent)
            stage.await_result(job)


@action(weight=2)
class Recall(ServiceAction):
    """A reminder for tomorrow, which is taken back."""

    def fits(self, program: Program) -> bool:
        return not program.service(self.service).is_task

    async def run(self, stage: Stage) -> None:
        job = stage.new_job(self.service, key="reminder", delay_s=timedelta(days=1).total_seconds())
        job.is_wanted = False
        sender = await stage.sender()
        (receipt,) = await sending.send_with_producer(stage, [job], sender, "send")

        async def is_gone() -> bool:
            return all(each.id != receipt.id for each in await stage.operator.mq.admin.timers(job.topic))

        await stage.operator.command("recall", partial(sender.producer.recall, receipt), is_gone)


# Other ways to consume


@action(weight=1.5)
class Broadcast(Action):
    """Two web processes listen for invalidations of their caches."""

    async def run(self, stage: Stage) -> None:
        topic, began = f"cache{len(stage.journal.actions)}", trio.current_time()
        stage.uses(topic)
        heard: list[list[int]] = [[], []]

        async def note(numbers: list[int], message: Received) -> None:
            numbers.append(int(message.properties["number"]))

        sender, options = await stage.sender(), {"mode": "broadcast", "filter": Sql("number > 0")}
        listeners = [await stage.start_consumer(partial(note, numbers), topic, **options) for numbers in heard]
        for number in range(5):
            message = Message.of(topic, "stale", properties={"number": str(number)})
            await stage.operator.command("send", partial(sender.producer.send, message))
            await trio.sleep(0.5)
        await stage.waits.until("a broadcast", lambda: all({1, 2, 3, 4} <= set(numbers) for numbers in heard))
        for listener in listeners:
            await listener.stop()
        stage.journal.expect("a broadcast", [sorted(numbers) for numbers in heard], [[1, 2, 3, 4]] * 2, since=began)


@action(weight=1.5)
class Request(Action):
    async def run(self, stage: Stage) -> None:
        topic, began = f"quotes{len(stage.journal.actions)}", trio.current_time()
        stage.uses(topic)
        replies: dict[int, str] = {}

        async def answer(request: Received) -> None:
            await trio.sleep(1 - int(request.text) / 4)  # the replies overtake each other
            await request.reply(request.body)

        async def request(number: int) -> None:
            replies[number] = (
                await stage.operator.command("request", partial(sender.mq.request, topic, str(number)))
            ).text

        sender = await stage.sender()
        responder = await stage.start_consumer(answer, topic)
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(request, number)
        await responder.stop()
        stage.journal.expect("replies", replies, {0: "0", 1: "1", 2: "2"}, since=began)


@action(weight=1.5)
class UpdateTable(Action):
    async def run(self, stage: Stage) -> None:
        number, sender = len(stage.journal.actions), await stage.sender()
        operator = stage.operator
        if not stage.prices:
            stage.uses("prices")
            await operator.command("create_topic", partial(operator.mq.admin.create_topic, "prices", compacted=True))
        for key, value in ("tea", number), (f"lamp-{number}", 1), ("rug", 2), ("rug", ""), ("tea", number + 1):
            await operator.command("send", partial(sender.producer.send, Message.of("prices", str(value), keys=[key])))
        stage.prices |= {"tea": str(number + 1), f"lamp-{number}": "1"}

        async def send_without_keys() -> str:
            try:
                await sender.producer.send_batch([Message.of("prices", "1"), Message.of("prices", "2")])
            except BadRequest:
                return "refused"
            return "stored"

        stage.journal.expect("rows without keys", await operator.command("send", send_without_keys), "refused")


# Deploying


@action(weight=7)
class Deploy(Action):
    workers: int = one_of(1, 2, 3)
    retry_delays: tuple[int, ...] = one_of((1, 5), (2,), (4, 1))
    cron: str | None = one_of(None, None, "0 0 1 1 *", EVERY_20_S)
    changes_mode: bool = one_of(False, False, True)

    def fits(self, program: Program) -> bool:
        return program.layout.level >= 7 or not self.changes_mode

    async def run(self, stage: Stage) -> None:
        fleet = stage.fleet
        async with fleet.changing:
            services = fleet.release.services
            if self.changes_mode:
                services = tuple(replace(each, mode=self._next_mode(each.mode)) for each in services)
            fleet.release = replace(fleet.release, services=services, retry_delays=self.retry_delays, cron=self.cron)
            fleet.size = self.workers
            stage.journal.end_cron_period()
            await fleet.replace()
            if self.cron == EVERY_20_S:
                stage.journal.cron_periods.append(Span())

    def _next_mode(self, mode: str) -> str:
        for modes in UNORDERED, ORDERED:
            if mode in modes:
                return modes[modes.index(mode) - 1]
        return mode


@action(weight=3)
class Backlog(Send):
    """Jobs arrive while no worker runs. The lag must be what the workers then get."""

    async def prepare(self, stage: Stage) -> None:
        await stage.fleet.changing.acquire()
        stage.journal.begin_break()
        await stage.fleet.stop()
        await stage.waits.until_done("the stop of")

    async def run(self, stage: Stage) -> None:
        journal = stage.journal
        await super().run(stage)
        await stage.until_all_is_sent()
        began, earlier_runs = trio.current_time(), len(journal.runs)
        lags = {topic: await stage.operator.lag(topic) for topic in stage.program.topics}
        await stage.fleet.fill()
        stage.fleet.changing.release()
        journal.end_break()
        await stage.until_quiet()
        for topic, lag in lags.items():
            runs = [run for run in journal.runs[earlier_runs:] if run.job.topic == topic]
            delivered = len({(run.job, run.copy) for run in runs if run.job.stored <= began or run.copy != 1})
            journal.expect("the lag", lag, delivered, since=began, topic=topic)


@action(weight=2)
class AddGroup(ServiceAction):
    """Another team tries out a consumer, changes it, and then drains its group's lag."""

    first: str = one_of("pop", "subscribe")
    then: str = one_of("pop", "subscribe")
    first_by_pattern: bool = one_of(False, True)
    from_first: bool = one_of(False, False, True)

    def fits(self, program: Program) -> bool:
        return program.service(self.service).mode != "lite"

    async def prepare(self, stage: Stage) -> None:
        await stage.until_all_is_sent()

    async def run(self, stage: Stage) -> None:
        topic = stage.program.topic(self.service)
        trials = sum(isinstance(each.step, AddGroup) for each in stage.journal.actions)
        group = "_".join([topic] * (trials + 1))  # the first is the name of the service's retry topic in RocketMQ
        began, start = trio.current_time(), Start.FIRST if self.from_first else Start.LAST
        received = 0

        async def count(_: Received) -> None:
            nonlocal received
            received += 1

        source = f"*{topic}" if self.first_by_pattern else topic
        trial = await stage.start_consumer(None, source, self.first, group=group, start=start)
        await trio.sleep(1)
        await trial.stop()
        lag = await stage.operator.ask("the lag", partial(stage.operator.mq.admin.lag, group))
        if not lag.queues:  # it has not got as far as a subscription
            return
        drain = await stage.start_consumer(count, topic, self.then, group=group, start=start)
        await trio.sleep(POLL_S)
        with stage.waits.waiting_for(f"the lag of {group} to be 0"):
            while await stage.operator.lag(group):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        await drain.stop()
        if all(job.created < began for job in stage.journal.jobs_of(topic) if job.is_intruder):  # none came meanwhile
            stage.journal.expect("the lag of a new group", lag.messages, received, since=began, topic=topic)


# Operating


class WhenQuiet(ServiceAction):
    async def prepare(self, stage: Stage) -> None:
        await stage.until_quiet()


@action(weight=2)
class Redrive(WhenQuiet):
    """The bug that made dead letters is fixed."""

    async def run(self, stage: Stage) -> None:
        topic = stage.program.topic(self.service)
        for job in stage.journal.jobs_of(topic):
            if job.behaviour in ("always fails", "is rejected", "kills its worker") and not job.is_repaired:
                job.is_repaired = True
                job.round += 1

        async def redrive() -> None:
            async with stage.operator.mq.admin.dead_letters(topic) as letters:
                errors = [done.error async for done in letters.redrive() if done.error]
            if errors and await stage.operator.has_topic(topic):  # the letters of a deleted topic have nowhere to go
                raise errors[0]

        for job in (
            stage.journal.jobs_of(topic)[:1]
            if stage.program.has_job_states(stage.program.service(self.service))
            else ()
        ):
            if job.id and not any(isinstance(step, events.DeleteTopic) for step in stage.program.steps):
                await stage.operator.command("a retry", partial(stage.operator.mq.admin.retry_job, topic, job.id))
        await stage.operator.command("redrive", redrive)
        await stage.until_quiet()


@action(weight=1.5)
class Reset(WhenQuiet):
    async def run(self, stage: Stage) -> None:
        topic = stage.program.topic(self.service)
        for job in stage.journal.jobs_of(topic):
            job.round += 1

        async def reset() -> None:
            if await stage.operator.has_topic(topic):
                await stage.operator.mq.admin.reset(topic, topic, to=Start.FIRST)

        await stage.operator.command("reset", reset)
        await stage.until_quiet()


@action(weight=2)
class Pause(Send):
    """Jobs arrive while their consumer group is paused, and the first is cancelled."""

    async def run(self, stage: Stage) -> None:
        admin, group = stage.operator.mq.admin, stage.program.topic(self.service)

        async def is_enabled(wanted: bool) -> bool:
            return (await admin.group_info(group)).enabled == wanted

        stage.journal.begin_break(group)
        await stage.operator.command(
            "pause", partial(admin.update_group, group, enabled=False), partial(is_enabled, False)
        )
        earlier_jobs = len(stage.journal.jobs)
        await super().run(stage)
        await trio.sleep(8)
        jobs = [job for job in list(stage.journal.jobs.values())[earlier_jobs:] if job.topic == group]
        if stage.program.has_job_states(stage.program.service(self.service)) and not any(
            isinstance(step, Reset) for step in stage.program.steps
        ):
            await self._cancel(
                stage, next(job for job in jobs if job.action is stage.journal.actions[-1] and not job.is_intruder)
            )
        stage.journal.expect("runs during a pause", sum(len(job.runs) for job in jobs), 0, topic=group)
        await stage.operator.command(
            "resume", partial(admin.update_group, group, enabled=True), partial(is_enabled, True)
        )
        stage.journal.end_break()

    async def _cancel(self, stage: Stage, job: Job) -> None:
        admin = stage.operator.mq.admin

        async def is_gone() -> bool:
            return (await admin.job(job.topic, job.id)).state in ("gone", "unknown")

        await stage.waits.until("a job to cancel", lambda: bool(job.id))
        if not job.has_delay_level and job.service.mode != "lite":
            job.is_wanted = False
            await stage.operator.command("a cancellation", partial(admin.cancel_job, job.topic, job.id), is_gone)


@action(weight=2)
class Configure(ServiceAction):
    what: str = one_of("topic", "retention", "schedule")

    async def run(self, stage: Stage) -> None:
        admin, number = stage.operator.mq.admin, len(stage.journal.actions)
        topic = f"settings{number}"
        stage.uses(topic)

        exists = partial(stage.operator.has_topic, topic)

        async def has_retention() -> bool:
            return all(each.retention.age for each in (await admin.topic_info(topic)).brokers.values())

        async def has_schedule() -> bool:
            return bool(await admin.schedules(topic))

        await stage.operator.command("create_topic", partial(admin.create_topic, topic, queues=2), exists)
        if self.what == "retention":
            await stage.operator.command("set_retention", partial(admin.set_retention, topic, age="20s"), has_retention)
        if self.what == "schedule":
            repeat = partial(stage.operator.mq.repeat, topic, "report", name="yearly", cron="0 0 1 1 *")
            await stage.operator.command("repeat", repeat, has_schedule)


@action(weight=6)
class MoveQueue(ServiceAction):
    queue: int = one_of(0, 1, 2, 3)
    to: int = one_of(0, 1)

    def fits(self, program: Program) -> bool:
        return program.service(self.service).topic == "logical" and program.layout.groups > max(self.to, 1)

    async def run(self, stage: Stage) -> None:
        async def move() -> None:
            placement = await Placement.of(stage.operator.mq.admin.session, stage.program.topic(self.service))
            await placement.change(placement.moved(self.queue, stage.cluster.group(self.to)))

        async def has_moved() -> bool:
            placement = await Placement.of(stage.operator.mq.admin.session, stage.program.topic(self.service))
            return placement.owners[self.queue] == stage.cluster.group(self.to)

        await stage.operator.command("move", move, has_moved)


@action(weight=8)
class SetQuotas(Action):
    """The application gets a rate that its bursts exceed, and a guest tries to exceed its number of topics."""

    def fits(self, program: Program) -> bool:
        return program.layout.accounts and program.layout.level >= 7

    async def run(self, stage: Stage) -> None:
        admin, began = stage.operator.mq.admin, trio.current_time()
        await stage.operator.command("set_quotas", partial(admin.set_quotas, "shop", {"send_rate": 4096}))
        await stage.operator.command("set_quotas", partial(admin.set_quotas, "guest", {"topics": 1}))
        guest = await stage.spawn("guest", partial(trimq.connect, **stage.cluster.login("guest")))

        async def create(topic: str) -> str:
            try:
                await guest.value.admin.create_topic(topic, queues=1)
            except TrimqError as error:
                if isinstance(error, NOT_DONE) and error.reason == "over_quota":
                    return "refused"
                raise
            return "created"

        for topic, truth in ("guest-1", "created"), ("guest-2", "refused"):
            stage.uses(topic)
            answer = await stage.operator.command("create_topic", partial(create, topic))
            stage.journal.expect("a topic within a quota", answer, truth, since=began)
        await guest.stop()
