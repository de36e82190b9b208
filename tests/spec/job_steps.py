"""The steps of programs with workers: what an application does, and what happens to it in production."""

from __future__ import annotations

from functools import partial

import trio

import trimq
from tests.spec.members import INVISIBLE_S
from tests.spec.model import GRPC, Subscription, Topic
from tests.spec.stage import Stage, encode
from tests.spec.steps import Failover, Failure, Join, OnGroup, Sending, Step, one_of, step
from tests.spec.workers import Worker

JOB_STEPS: dict[type[Step], float] = {}

WORKERS_MAX = 3
SLOW_S = INVISIBLE_S + 1.3
"""A handler that needs its lease extended."""


@step(0)
class StartingWorker(Step):
    concurrency: int = one_of(8, 8, 1, 64)
    app: bool = one_of(False, True)
    time_limit: bool = one_of(False, True, True)

    def worker(self) -> partial[Worker]:
        return partial(Worker, concurrency=self.concurrency, app=self.app, time_limit=self.time_limit)


@step(16, JOB_STEPS)
class StartWorker(Join, StartingWorker):
    """Start a group's first member."""

    mode: str = one_of("pop", "pop", "pop", "pop-key", "push", "ordered", "pop-ordered")

    def enabled(self, stage: Stage) -> bool:
        return super().enabled(stage) and self.resolve(stage)[4] not in GRPC

    async def run(self, stage: Stage) -> None:
        await stage.join(*self.resolve(stage), make=self.worker())


@step(8, JOB_STEPS)
class AddWorker(OnGroup, StartingWorker):
    def suits(self, sub: Subscription, stage: Stage) -> bool:
        if sub.mode == "broadcast":
            return False
        has_room = 1 + len(stage.colleagues.get(sub.group, ())) < WORKERS_MAX
        is_readable = stage.can_join(sub.source, sub.mode) and not sub.unconfirmed
        return isinstance(stage.members.get(sub.group), Worker) and has_room and is_readable

    async def run(self, stage: Stage) -> None:
        await stage.add_colleague(stage.model.subscriptions[self.group], self.worker())


@step(6, JOB_STEPS)
class RemoveWorker(OnGroup):
    """Stop or kill the oldest of several workers."""

    crash: bool = one_of(False, False, True)

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return bool(stage.colleagues.get(sub.group))

    async def run(self, stage: Stage) -> None:
        await stage.remove_oldest(self.group, crash=self.crash)


@step(6, JOB_STEPS)
class Deploy(AddWorker):
    """Start a new worker, then stop the oldest gracefully."""

    async def run(self, stage: Stage) -> None:
        await super().run(stage)
        await stage.remove_oldest(self.group, crash=False)


@step(3, JOB_STEPS)
class BreakConnections(OnGroup):
    """Reset the connections of a worker, as a load balancer may. That is no excuse for a repeat."""

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return isinstance(stage.members.get(sub.group), Worker)

    async def run(self, stage: Stage) -> None:
        stage.members[self.group].break_connections()
        await trio.sleep(1.5)


@step(8, JOB_STEPS)
class SendSlow(Sending):
    takes: float = one_of(SLOW_S, 0.3)

    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)
        message = self.message(stage, takes=self.takes)
        await self.expect(stage, [message], lambda: producer.send(encode(message)))


@step(3, JOB_STEPS)
class SendMany(Sending):
    """Send hundreds of messages at once. One in fifty is handled as `handling` says, and one may be invalid."""

    count: int = one_of(200, 400)
    invalid: bool = one_of(False, True)
    slow: bool = one_of(False, False, True)
    """The first handlers end one after another, around the time at which their leases are extended."""

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind != "compacted" and len(stage.model.messages) < 600

    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)

        async def send(number: int, task_status: trio.TaskStatus[None]) -> None:
            handling = self.handling if number % 50 == 7 else "ack"
            text = "a\x01b" if self.invalid and number == self.count // 2 else self.text
            takes = INVISIBLE_S / 2 + number * 0.03 if self.slow and number < 20 else 0.001
            message = self.message(stage, handling=handling, text=text, takes=takes)
            task_status.started()
            await self.expect(stage, [message], lambda: producer.send(encode(message)))

        async with trio.open_nursery() as nursery:
            for number in range(self.count):
                await nursery.start(send, number)


@step(3, JOB_STEPS)
class SendThroughFailover(SendMany):
    def suits(self, topic: Topic, stage: Stage) -> bool:
        return super().suits(topic, stage) and stage.setup.elects

    async def producer(self, stage: Stage) -> trimq.Producer:
        """Use a recreated topic's current route. A send that loses its response and is then refused is unknown."""
        if self.topic in stage.ever_deleted:
            return (await stage.sender(fresh=True))[1]
        return await super().producer(stage)

    async def run(self, stage: Stage) -> None:
        await self.producer(stage)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run, stage)
            await trio.sleep(0.002)
            await Failover().run(stage)
        stage.model.reached["faults during sends"] += 1


@step(2, JOB_STEPS)
class TransferLeader(Failover):
    async def fail(self, stage: Stage) -> None:
        await (await stage.operator()).admin.transfer_leader(self.of)


@step(1.5, JOB_STEPS)
class Outage(Failure):
    """All machines are down for much longer than an election takes."""

    seconds: int = one_of(10, 30)

    async def fail(self, stage: Stage) -> None:
        nodes = stage.deployment.sim.nodes
        for node in nodes:
            await node.kill()
        await trio.sleep(self.seconds)
        for node in nodes:
            await node.start()
        stage.model.reached["outages"] += 1


@step(2, JOB_STEPS)
class ReplicaGroupDown(Failure):
    """The machines restart without broker-b. Until it returns, members must get what is sent to broker-a."""

    def enabled(self, stage: Stage) -> bool:
        has_both = stage.model.replica_groups == ["broker-a", "broker-b"]
        return has_both and any(sub.online and stage.can_feed(sub) for sub in stage.model.subscriptions.values())

    async def fail(self, stage: Stage) -> None:
        await self._restart_with(stage, ["broker-a"])
        for sub in stage.model.subscriptions.values():
            if sub.online and stage.can_feed(sub):
                await self._check_served(stage, sub)
        await trio.sleep(INVISIBLE_S)
        await self._restart_with(stage, ["broker-a", "broker-b"])

    async def _restart_with(self, stage: Stage, groups: list[str]) -> None:
        sim = stage.deployment.sim
        for node in sim.nodes:
            await node.kill()
        sim.groups[:] = groups
        for node in sim.nodes:
            await node.start()
        await stage.deployment.wait_ready(groups)

    async def _check_served(self, stage: Stage, sub: Subscription) -> None:
        topic = stage.model.topics[sub.source]
        if topic.kind not in ("plain", "priority") or topic.only_on == "broker-b":
            return
        message = await stage.feed(sub, queue=trimq.Queue(topic.name, "broker-a", 0))

        async def difference() -> str:
            return "" if message.number in sub.handled else f"{sub.group} never got {message} while broker-b was down"

        await stage.eventually("held up", difference, stage.patience(sub))
        stage.model.reached["one replica group down"] += 1
