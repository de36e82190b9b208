"""Random programs of tasks. Run a campaign with `python -m tests.spec.tasks`.

Web processes submit orders with idempotency keys, and submit them again. Meanwhile workers come, go and die, leaders
fail, the topic changes its queues, and the log expires. The model is a table of orders: each has one job, which is
finished once, and whose outcome reaches every caller.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

import trio

from tests.client.helpers.outages import restart_with
from tests.spec.deployment import SEGMENT_BYTES, Deployment, Setup, simulated_tools
from tests.spec.recovery import campaign
from tests.support.bugs import run_simulation
from trimq import Message, Queue, RetryPolicy
from trimq.app import App, JobFailed, Task
from trimq.errors import TrimqError, first_cause
from trimq.sim import Simulation

STEPS = 14
ATTEMPTS = 3
RETENTION_S = 100
PATIENCE_S = 300
UNCONFIRMED_S = 0.1
"""A job that ended this long before its worker died may run again, as in the tolerance "unconfirmed pop outcome"."""


@dataclass
class Order:
    failures: int
    """The attempts that fail before one succeeds."""
    takes_s: float
    job: str = ""
    failed: int = 0
    finished: int = 0
    in_doubt: int = 0
    """The attempts whose outcome a worker's death may have taken."""
    ended_s: float = 0.0


@dataclass
class WorkerProcess:
    host: str
    stopping: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    is_dead: bool = False
    attempts: dict[int, float] = field(default_factory=dict)
    """When its last attempt at each order ended, or infinity."""


class Shop:
    def __init__(self, sim: Simulation, setup: Setup, reached: Counter[str]) -> None:
        self.sim, self.rng, self.reached = sim, sim.rng, reached
        self.cluster = Deployment(sim, setup)
        self.orders: list[Order] = []
        self.workers: list[WorkerProcess] = []
        self.started = 0
        self.unsent = 0
        self.waiting = 0
        self.failed_until_s = 0.0
        self.queues = 2

    def application(self, process: WorkerProcess | None = None) -> tuple[App, Task]:
        network = None if process is None else self.sim.net.boot(process.host)
        app = App(partial(self.cluster.connect, network=network), shutdown_timeout=60)

        @app.task(retry=RetryPolicy(max_attempts=ATTEMPTS, delays=[1, 7]), concurrency=4)
        async def bill(number: int) -> int:
            order = self.orders[number]
            process.attempts[number] = float("inf")
            await trio.sleep(order.takes_s)
            if process.is_dead:
                await trio.sleep_forever()
            process.attempts[number] = order.ended_s = trio.current_time()
            if order.failed < order.failures:
                order.failed += 1
                raise ValueError(f"order {number} was declined")
            order.finished += 1
            return number * 7

        return app, bill

    # Callers

    async def submit(self, bill: Task, number: int) -> None:
        order, job = self.orders[number], None
        is_late = order.ended_s and trio.current_time() - order.ended_s > RETENTION_S / 2
        while job is None:
            with suppress(TrimqError):
                job = await bill.options(idempotency_key=f"order-{number}").send(number)
            await trio.sleep(0 if job else 0.5)
        self.unsent -= 1
        self.reached["repeated sends"] += bool(order.job)
        order.job = order.job or job.id
        assert job.id == order.job, f"order {number} has two jobs"
        if not is_late:  # otherwise its result may have expired
            self.waiting += 1
            await self.expect_outcome(bill.job(job.id), number)
            self.waiting -= 1

    async def expect_outcome(self, job, number: int) -> None:
        order = self.orders[number]
        try:
            assert await job.result() == number * 7, f"order {number} has a wrong result"
            assert order.finished, f"order {number} has a result before its job has run"
            self.reached["results"] += 1
        except JobFailed as error:
            reason = str(error)
            assert order.failed + order.in_doubt >= ATTEMPTS, f"order {number} has failed early: {reason}"
            assert order.in_doubt or f"order {number} was declined" in reason, reason
            self.reached["final errors"] += 1

    # Steps

    async def order(self) -> None:
        for _ in range(self.rng.randint(1, 6)):
            self.orders.append(Order(self.rng.choice((0, 0, 0, 1, 2, 99)), self.rng.choice((0, 0, 0.3, 4))))
            for _ in range(self.rng.randint(1, 2)):
                self._submit_soon(len(self.orders) - 1)

    async def repeat(self) -> None:
        for number in self.rng.sample(range(len(self.orders)), min(6, len(self.orders))):
            self._submit_soon(number)

    def _submit_soon(self, number: int) -> None:
        self.unsent += 1
        self.nursery.start_soon(self.submit, self.rng.choice(self.senders), number)

    async def start_worker(self) -> None:
        self.started += 1
        self.workers.append(process := WorkerProcess(f"10.0.3.{self.started}"))
        self.nursery.start_soon(self._work, process, self.application(process)[0])

    async def _work(self, process: WorkerProcess, app: App) -> None:
        with process.scope:
            while not process.stopping.is_set():
                with suppress(TrimqError):  # a supervisor restarts a worker that cannot start
                    async with app.open():
                        await process.stopping.wait()
                await trio.sleep(1)

    async def stop_worker(self) -> None:
        if self.workers:
            self.workers.pop(self.rng.randrange(len(self.workers))).stopping.set()
            await trio.sleep(6)  # it must reach a broker to report its last jobs

    async def kill_worker(self) -> None:
        if not self.workers:
            return
        process = self.workers.pop(self.rng.randrange(len(self.workers)))
        process.is_dead, now = True, trio.current_time()
        is_calm = now > self.failed_until_s
        self.sim.net.kill(process.host, dark=False)
        process.scope.cancel()
        for number, ended_s in process.attempts.items():
            if ended_s >= now - UNCONFIRMED_S or (not is_calm and ended_s >= self.failed_until_s - 60):
                self.orders[number].in_doubt += 1
                self.reached["interrupted jobs"] += 1

    async def fail(self) -> None:
        sim = self.sim
        if len(sim.nodes) == 1 and self.rng.random() < 0.5:
            groups = list(sim.groups)
            await restart_with(sim, groups[0])
            await self.repeat()
            await restart_with(sim, *groups, after=self.rng.choice((1, 8)))
            self.reached["replica groups down"] += 1
        else:
            node = sim.leader(self.rng.choice(sim.groups)) or sim.nodes[0]
            await node.kill(power=self.rng.random() < 0.5)
            await self.repeat()
            await trio.sleep(self.rng.choice((0, 5)))
            await node.start()
        await self.cluster.wait_ready(sim.groups)
        self.failed_until_s = trio.current_time() + 10

    async def add_queues(self) -> None:
        self.queues += 1
        with suppress(TrimqError):
            if self.rng.random() < 0.5:
                await self.mq.admin.extend_topic("bill")
            else:
                await self.mq.admin.update_topic("bill", queues=self.queues)
        await trio.sleep(self.rng.choice((0, 1)))
        self.senders.append(await self.nursery.start(self._new_sender))  # it uses the new queues at once
        await self.repeat()

    async def _new_sender(self, task_status: trio.TaskStatus[Task]) -> None:
        app, bill = self.application()
        async with app.sending():
            task_status.started(bill)
            await trio.sleep_forever()

    async def expire(self) -> None:
        """Let everything that is in the log now pass its retention, with or without workers."""
        while self.workers and self.rng.random() < 0.8:
            await self.stop_worker()
        await self.order()
        for pause_s in (0, 1, RETENTION_S + 12, 22):
            await trio.sleep(pause_s)
            async with self.mq.producer() as producer:
                for group in self.sim.groups * 4:
                    filler = Message.of("filler", self.rng.randbytes(SEGMENT_BYTES // 3))
                    await producer.send(filler, queue=Queue("filler", group, 0))
            for replica in (replica for node in self.sim.nodes for replica in node.replicas()):
                await replica.store.snapshot()
        replicas = self.sim.nodes[0].replicas()
        self.reached["rewritten queues"] += sum(len(replica.state.compacted) for replica in replicas)

    async def run(self) -> None:
        rng, admin_of = self.rng, self.cluster.connect
        await self.cluster.wait_ready(self.sim.groups)
        (first, one), (second, other) = self.application(), self.application()
        self.senders = [one, other]
        steps = [self.order] * 4 + [self.start_worker, self.fail] * 2
        steps += [self.repeat, self.stop_worker, self.kill_worker, self.add_queues]
        program = [rng.choice(steps) for _ in range(STEPS)]
        if rng.random() < 0.6:
            program.insert(rng.randrange(STEPS), self.expire)
        async with admin_of() as self.mq, first.sending(), second.sending(), trio.open_nursery() as self.nursery:
            await self.mq.admin.create_topic("filler", queues=1)
            await self.mq.admin.create_topic("bill", queues=2, groups=self.sim.groups[: rng.randint(1, 2)])
            await self.mq.admin.update_topic("bill", attributes="+idempotency.window=2h")
            for step in program:
                await step()
                await trio.sleep(rng.choice((0, 0.002, 0.2, 3)))
            await self.start_worker()
            await self.verify()
            self.nursery.cancel_scope.cancel()

    async def verify(self) -> None:
        def unfinished() -> list[int]:
            orders = enumerate(self.orders)
            return [number for number, it in orders if not it.finished and it.failed + it.in_doubt < ATTEMPTS]

        await self.sim.until(lambda: not (self.unsent or self.waiting or unfinished()), PATIENCE_S)
        assert not self.unsent, f"{self.unsent} sends never succeed"
        assert not unfinished(), f"the orders {unfinished()} have not run"
        assert not self.waiting, f"{self.waiting} callers have no result"
        await trio.sleep(35)  # longer than a lease
        for number, order in enumerate(self.orders):
            assert order.finished <= 1 + order.in_doubt, f"order {number} was billed {order.finished} times"
            assert order.failed <= ATTEMPTS + order.in_doubt, f"order {number} was tried {order.failed} times"
        assert (await self.mq.admin.lag("bill")).messages == 0, "finished jobs count as lag"


def explore(seed: int, reached: Counter[str]) -> str:
    """Run one program. Return its difference from the model, or ""."""
    setup, violation = Setup(nodes=Random(seed).choice((1, 1, 3)), accounts=seed % 4 == 3), ""
    settings = replace(setup.settings(), retention_s=RETENTION_S)
    try:
        with simulated_tools():
            run_simulation(lambda sim: Shop(sim, setup, reached).run(), seed=seed, settings=settings, limit_s=3600)
    except* (AssertionError, TrimqError, trio.TooSlowError) as errors:
        violation = f"seed {seed}: {first_cause(errors)!r}"
    return violation


if __name__ == "__main__":
    sys.exit(campaign(explore, "tasks", __doc__))
