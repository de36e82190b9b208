"""What happens to the disturbed twin. `excuses.py` says what each event may change."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import product
from typing import ClassVar

import trio

from broker.metadata.directory import HEADER
from tests.twins import sending
from tests.twins.cluster import ELECTION_MS, SEGMENT_BYTES, Machine
from tests.twins.journal import Occurrence
from tests.twins.program import LEVEL, Program, Step, one_of
from tests.twins.stage import Stage
from trimq import Message, Queue
from trimq.backup.restore import restore
from trimq.backup.save import save
from trimq.errors import BadRequest
from trimq.sim.deterministic import THREADS_IN_PLACE

EVENTS: dict[type[Event], float] = {}
"""The weight with which each kind of event is drawn."""

DISK_FAULTS = {
    "fail syncs": {"kind": "sync"},
    "fail one sync": {"kind": "sync", "times": 1},
    "fail writes": {"kind": "write"},
}


def event(weight: float) -> Callable[[type[Event]], type[Event]]:
    def register(kind: type[Event]) -> type[Event]:
        EVENTS[kind] = weight
        return kind

    return register


class Event(Step):
    after_s: float = one_of(0, 0, 0.002, 0.005, 0.02, 0.1, 0.5, 2, 6)
    """The time from the start of the next action."""

    lock: ClassVar[str] = ""
    """Events that name the same lock happen one after the other."""

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        raise NotImplementedError


# Brokers


class BrokerEvent(Event):
    lock = "brokers"  # otherwise two short outages could make a long one

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        await stage.cluster.wait_until_led()
        await self.disturb(stage, occurrence)
        await stage.cluster.wait_until_whole()

    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        raise NotImplementedError


class GroupEvent(BrokerEvent):
    group: int = one_of(0, 1, 2)

    def fits(self, program: Program) -> bool:
        return self.group < program.layout.groups

    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        occurrence.groups.append(stage.cluster.group(self.group))
        await self.strike(stage, stage.cluster.leader(occurrence.groups[0]))

    async def strike(self, stage: Stage, leader: Machine) -> None:
        raise NotImplementedError


@event(weight=12)
class LoseLeader(GroupEvent):
    """Raft elects another."""

    how: str = one_of("kill", "power", "freeze", "isolate", "isolate from followers", *DISK_FAULTS)
    seconds: float = one_of(1, 6, 25)

    def fits(self, program: Program) -> bool:
        return super().fits(program) and program.layout.replication == "raft"

    async def strike(self, stage: Stage, leader: Machine) -> None:
        cluster, links = stage.cluster, []
        followers = [each.ip for each in cluster.machines[leader.group] if each is not leader]
        if self.how == "freeze":
            leader.pause()
        elif self.how == "isolate":
            links = cluster.cut([leader.ip], [*followers, *stage.sim.name_server_ips, *cluster.client_hosts()])
        elif self.how == "isolate from followers":
            links = cluster.cut([leader.ip], followers)
        elif self.how in DISK_FAULTS:
            leader.disk.fail(**DISK_FAULTS[self.how])
        else:
            await leader.kill(power=self.how == "power")
        await trio.sleep(self.seconds)
        if self.how in DISK_FAULTS:
            await leader.kill(power=True)  # to replace its disk controller
        cluster.heal(links)
        leader.resume()
        await leader.start()


@event(weight=5)
class TransferLeader(GroupEvent):
    def fits(self, program: Program) -> bool:
        return super().fits(program) and program.layout.replication != "single"

    async def strike(self, stage: Stage, leader: Machine) -> None:
        await stage.operator.command("a transfer", partial(stage.operator.mq.admin.transfer_leader, leader.group))


@event(weight=12)
class Promote(GroupEvent):
    """A master's machine fails, the operator promotes its slave, and the machine returns."""

    def fits(self, program: Program) -> bool:
        return super().fits(program) and program.layout.replication == "sync"

    async def strike(self, stage: Stage, leader: Machine) -> None:
        (slave,) = (each for each in stage.cluster.machines[leader.group] if each is not leader)
        node = slave.replicas()[0].replicator.status().node_id
        await leader.kill(power=True)
        await trio.sleep(1)
        await _promote(stage, leader.group, node)
        await leader.start()


async def _promote(stage: Stage, group: str, node: str) -> None:
    """Promote a node, unless the replica group gets a master by itself."""

    async def promote() -> None:
        if stage.sim.leader(group) is None:
            await stage.operator.mq.admin.promote_master(group, node)

    await stage.operator.insist("a promotion", promote)


@event(weight=5)
class RollingRestart(BrokerEvent):
    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        occurrence.groups += stage.cluster.machines
        await stage.cluster.restart_in_turn()


@event(weight=25)
class RaiseLevel(RollingRestart):
    def fits(self, program: Program) -> bool:
        return program.layout.level < LEVEL

    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        stage.cluster.settings["max_feature_level"] = LEVEL
        await super().disturb(stage, occurrence)


@event(weight=14)
class Outage(BrokerEvent):
    """One replica group, or all, cannot be reached."""

    group: int | None = one_of(0, 1, 2, None)
    how: str = one_of("kill", "kill", "stop", "power", "freeze", "partition", *DISK_FAULTS)
    seconds: float = one_of(1, 2, 2, 20, 40, 100, 100)
    moves_home: bool = one_of(False, False, True)
    """Whether the operator then makes a running replica group the directory's home, before the other returns."""

    def fits(self, program: Program) -> bool:
        return self.group is None or self.group < program.layout.groups

    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        cluster, links = stage.cluster, []
        occurrence.groups += cluster.machines if self.group is None else [cluster.group(self.group)]
        machines = [machine for group in occurrence.groups for machine in cluster.machines[group]]
        if self.how == "partition":
            others = [each.ip for each in cluster.all_machines() if each not in machines]
            others += [*stage.sim.name_server_ips, *cluster.client_hosts()]
            links = cluster.cut([each.ip for each in machines], others)
        async with trio.open_nursery() as nursery:
            for machine in machines:
                if self.how == "freeze":
                    machine.pause()
                elif self.how == "stop":
                    nursery.start_soon(machine.stop)
                elif self.how in DISK_FAULTS:
                    machine.disk.fail(**DISK_FAULTS[self.how])
                elif self.how != "partition":
                    nursery.start_soon(partial(machine.kill, power=self.how == "power"))
        await trio.sleep(self.seconds)
        if self.moves_home and (running := [group for group in cluster.machines if group not in occurrence.groups]):
            await _move_home(stage, running[0])
        if self.how in DISK_FAULTS:
            for machine in machines:
                await machine.kill(power=True)
        cluster.heal(links)
        for machine in machines:
            machine.resume()
            await machine.start()
        if self.how in ("power", *DISK_FAULTS) and cluster.layout.replication == "sync":
            await self._promote_where_needed(stage, occurrence.groups)

    async def _promote_where_needed(self, stage: Stage, groups: list[str]) -> None:
        """After a power loss, a master whose slave has more data waits for the operator."""
        await trio.sleep(2 * ELECTION_MS / 1000)
        for group in groups:
            if stage.sim.leader(group) is None:
                statuses = [each.replicas()[0].replicator.status() for each in stage.cluster.machines[group]]
                await _promote(stage, group, max(statuses, key=lambda status: status.last).node_id)


@event(weight=4)
class MoveHome(Event):
    """It is no failure, so it excuses nothing."""

    group: int = one_of(0, 1, 2)

    lock = "brokers"

    def fits(self, program: Program) -> bool:
        return self.group < program.layout.groups > 1 and program.layout.level >= 7

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        await _move_home(stage, stage.cluster.group(self.group))


async def _move_home(stage: Stage, group: str) -> None:
    if stage.cluster.leader(group).replicas()[0].state.rows.single(HEADER) is not None:
        await stage.operator.command("the home's move", partial(stage.operator.mq.admin.move_home, group))


@event(weight=5)
class SlowDisks(Event):
    """Syncs take longer, and followers lag. Other failures may happen meanwhile."""

    spared: str = one_of("none", "the leader", "the followers", "one follower")
    sync_s: float = one_of(0.3, 0.05)
    seconds: float = one_of(10, 2)

    lock = "disks"

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        with ExitStack() as stack:
            for group, machines in stage.cluster.machines.items():
                leaders = [each for each in machines if each is stage.sim.leader(group)]
                followers = [each for each in machines if each not in leaders]
                spared = {"the leader": leaders, "the followers": followers, "one follower": followers[:1]}
                for machine in machines:
                    if machine not in spared.get(self.spared, ()):
                        stack.enter_context(machine.slow_syncs(self.sync_s))
            await trio.sleep(self.seconds)


@event(weight=5)
class ResetConnections(Event):
    """A firewall between the application and the brokers loses its state."""

    times: int = one_of(1, 3)
    apart_s: float = one_of(0.1, 1)

    lock = "firewall"

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        for _ in range(self.times):
            for host, machine in product(stage.cluster.client_hosts(), stage.cluster.all_machines()):
                stage.sim.net.reset(host, machine.ip)
            await trio.sleep(self.apart_s)


@event(weight=7)
class RestartNameServers(Event):
    lock = "name server"

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        for number in range(len(stage.sim.name_servers)):
            await stage.sim.restart_name_server(number)
            await trio.sleep(2)


@event(weight=3)
class AddReplicaGroup(BrokerEvent):
    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        occurrence.groups.append(await stage.cluster.add_group())


@event(weight=2)
class ExpireLog(BrokerEvent):
    """The retention time passes. Instead of waiting for three days, the brokers are restarted with a short one."""

    RETENTION_S = 30

    async def disturb(self, stage: Stage, occurrence: Occurrence) -> None:
        cluster = stage.cluster
        occurrence.groups += cluster.machines
        await stage.operator.command(
            "the filler's topic", partial(stage.operator.mq.admin.create_topic, "filler", queues=1)
        )
        await self._fill_segments(stage)
        cluster.settings["reserved_s"] = self.RETENTION_S
        await cluster.restart_in_turn()
        for pause_s in 0, self.RETENTION_S + 12, 22:
            await trio.sleep(pause_s)
            await self._fill_segments(stage)
        del cluster.settings["reserved_s"]
        await self.restart(stage)

    async def restart(self, stage: Stage) -> None:
        await stage.cluster.restart_in_turn()

    async def _fill_segments(self, stage: Stage) -> None:
        async with stage.operator.mq.producer() as producer:
            for group in list(stage.cluster.machines) * 4:
                filler = Message.of("filler", stage.sim.rng.randbytes(SEGMENT_BYTES // 3))
                await stage.operator.insist("a filler", partial(producer.send, filler, queue=Queue("filler", group, 0)))
        await self.take_snapshots(stage)
        stage.journal.progress("the log has grown")

    async def take_snapshots(self, stage: Stage) -> None:
        """Do what the brokers would do within three days."""
        for machine in stage.cluster.all_machines():
            for replica in machine.replicas():
                await replica.store.snapshot()


@event(weight=2)
class BackUpAndRestore(Event):
    """The application is stopped, and moves to a new cluster with a backup of the old one."""

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        THREADS_IN_PLACE.set(True)
        cluster, accounts = stage.cluster, stage.program.layout.accounts
        async with stage.alone():
            await stage.waits.until_done("the send of")
            with stage.waits.waiting_for("open transactions"):
                while (await stage.operator.command("transactions", stage.operator.mq.admin.transactions)).open:  # noqa: ASYNC110
                    await trio.sleep(2)
            had_relay, waiting = stage.relay is not None, stage.cancel_result_waits()
            await stage.stop_application()
            occurrence.groups += cluster.machines
            folder = stage.folder / f"backup-{stage.journal.events.index(occurrence)}"
            await stage.operator.command(
                "a backup", lambda: save(stage.operator.mq, folder, (), _quietly, accounts=accounts)
            )
            await stage.replace_cluster()
            await stage.operator.command(
                "a restore", lambda: restore(stage.operator.mq, folder, (), {}, _quietly, accounts=accounts)
            )
            stage.restored_at = trio.current_time()
            await stage.start_application()
            if had_relay:
                await stage.start_relay()
            for job in waiting:
                stage.await_result(job)


def _quietly(_: object) -> Callable[[int], None]:
    return lambda _: None


# Topics


class TopicEvent(Event):
    service: int = one_of(0, 1)

    lock = "topics"


@event(weight=4)
class AddQueues(TopicEvent):
    QUEUES = 11

    def fits(self, program: Program) -> bool:
        service = program.service(self.service)
        return service.topic != "logical" and service.mode not in ("lite", "priority task")

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        occurrence.topic = stage.program.topic(self.service)
        is_strict = stage.program.service(self.service).mode == "ordered task"

        async def add() -> None:
            try:
                await stage.operator.mq.admin.update_topic(occurrence.topic, queues=self.QUEUES)
            except BadRequest as error:
                if not (is_strict and "has unfinished messages" in error.message):
                    raise

        if await stage.operator.command("the topics", partial(stage.operator.has_topic, occurrence.topic)):
            await stage.operator.command("more queues", add)


@event(weight=3)
class DeleteTopic(TopicEvent):
    """An operator deletes a topic to get rid of its backlog."""

    def fits(self, program: Program) -> bool:
        service = program.service(self.service)
        return service.topic == "automatic" and service.mode != "lite"

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        occurrence.topic = stage.program.topic(self.service)
        if await stage.operator.command("the topics", partial(stage.operator.has_topic, occurrence.topic)):
            await stage.operator.command("a deletion", partial(stage.operator.mq.admin.delete_topic, occurrence.topic))


# The application's processes


@event(weight=5)
class RestartWorkers(Event):
    """The same release is deployed again."""

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        async with stage.fleet.changing:
            await stage.fleet.replace()


@event(weight=4)
class AddWorker(Event):
    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        async with stage.fleet.changing:
            stage.fleet.size += 1
            await stage.fleet.fill()


@event(weight=6)
class KillWorker(Event):
    worker: int = one_of(0, 1)
    power: bool = one_of(False, False, True)

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        if worker := stage.fleet.worker(self.worker):
            occurrence.hosts.append(worker.ip)
            await stage.fleet.kill(worker.ip, power=self.power)


@event(weight=5)
class StallWorker(Event):
    worker: int = one_of(0, 1)
    how: str = one_of("freeze", "partition")
    seconds: float = one_of(1, 1, 25, 25, 90)

    lock = "stalls"

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        worker, links = stage.fleet.worker(self.worker), []
        if worker is None:
            return
        occurrence.hosts.append(worker.ip)
        if self.how == "freeze":
            worker.pause()
        else:
            links = stage.cluster.cut([worker.ip], [*stage.sim.name_server_ips, *(each.ip for each in stage.sim.nodes)])
        await trio.sleep(self.seconds)
        stage.cluster.heal(links)
        worker.resume()


@event(weight=2)
class SendPoison(Event):
    """A job kills every worker that runs it, until it is a dead letter."""

    service: int = one_of(0, 1)

    def fits(self, program: Program) -> bool:
        return program.layout.level >= 7 and not program.service(self.service).filtered

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        job = stage.new_job(self.service, "poison", key="poison", behaviour="kills its worker", is_intruder=True)
        job.takes_s = 0.5

        async def send() -> None:
            await sending.send_one(stage, job, await stage.sender(), idempotent=True)

        stage.waits.in_background(f"the send of {job.name}", send)


@event(weight=2)
class KillRelay(Event):
    lock = "relay"

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        if stage.relay is not None:
            await stage.relay.kill()
            await stage.start_relay()
