"""Admission on three replicating nodes whose leaders crash, lose unsynced data and restart.

Raft, the CommitLogs, the admissions and the states are real, and the network and disks are in memory. The tests check
the client's guarantees: every acknowledged value is in the log once, in order, at the position in its response, and
reported offsets never decrease.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from broker.log.admission import Admission
from broker.log.leader_term import AdmissionConfig, AdmissionStatistics
from broker.log.requests import Refused
from broker.metadata.ops import key_of
from broker.metadata.state import GroupState
from broker.replication.base import NotLeading, OutcomeUnknown, Overloaded
from broker.replication.replicator import RaftReplicator
from broker.store.commit_log import CommitLog, open_commit_log
from broker.store.entry import Entry
from broker.store.fs_memory import MemoryFileSystem
from raft.node import RaftNode
from tests.replication.raft_cluster import Cluster, ReplicatorNode
from tests.replication.small import SmallStore
from tests.support.admission_bench import HOST, Client, CountedIds, Queues, apply_entry, message, records_of
from tests.support.seeds import further, tiered
from tests.support.world import LoopClock, until
from trimq.message.ids import parse_offset_message_id
from trimq.message.record import Record

pytestmark = pytest.mark.trio

PID = 42


class StateStore(SmallStore):
    """A store whose dispatcher feeds a group state."""

    def __init__(self, fs: MemoryFileSystem, log: CommitLog) -> None:
        super().__init__(fs, log)
        self.state = GroupState()
        self.queues = Queues()
        self.seen: list[Entry] = []

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            while self.dispatched < min(self._allowed, self.log.durable.index):
                for entry in await self.log.read(self.dispatched + 1, 64 << 10):
                    if entry.index > min(self._allowed, self.log.durable.index):
                        break
                    apply_entry(self.state, self.queues, entry)
                    self.seen.append(entry)
                    self.entries.append((entry.index, entry.term, entry.crc))
                    self.dispatched, self.dispatched_end = entry.index, entry.end
                self._moved.set()
                self._moved = trio.Event()

    def records(self) -> list[Record]:
        return [record for entry in self.seen for record in records_of(entry)]


class Member:
    """One running replica."""

    def __init__(self, store: StateStore, admission: Admission, replicator: RaftReplicator) -> None:
        self.store, self.admission, self.replicator = store, admission, replicator


class AdmissionMachine(ReplicatorNode):
    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self.member: Member | None = None
        self.ids = CountedIds(name)

    async def _run_group(self, node: RaftNode, group: str, *, task_status: trio.TaskStatus[None]) -> None:
        cluster, disk = self.cluster, self.disks[group]
        rng = random.Random(f"{cluster.seed}/{self.name}/{self.lives}")
        async with open_state_store(disk) as store, trio.open_nursery() as nursery:
            config = AdmissionConfig(store_host=HOST)
            admission = Admission(store.state, store.log, store.queues, None, LoopClock(), config, self.ids)
            replicator = RaftReplicator(node, store, admission.leader_term, cluster.config(self.name, group), disk, rng)
            self.member = Member(store, admission, replicator)
            assert isinstance(cluster, AdmissionCluster)
            cluster.statistics.append(admission.leader_term.statistics)
            try:
                await nursery.start(admission.run)
                await replicator.run(task_status=task_status)
            finally:
                self.member = None


class AdmissionCluster(Cluster):
    def __init__(self, nursery: trio.Nursery, seed: int) -> None:
        super().__init__(nursery, ("n0", "n1", "n2"), ("g",), seed)
        self.machines = {name: AdmissionMachine(self, name) for name in self.names}
        self.statistics: list[AdmissionStatistics] = []
        """The statistics of every incarnation of every replica."""

    def members(self) -> list[Member]:
        machines = [machine for machine in self.machines.values() if isinstance(machine, AdmissionMachine)]
        return [machine.member for machine in machines if machine.member is not None]

    def admitting(self) -> Member | None:
        members = [member for member in self.members() if member.admission.admitting]
        return max(members, key=lambda member: member.replicator.role.term, default=None)

    async def equal(self) -> list[Member]:
        def same() -> bool:
            ends = [member.store.dispatched for member in self.members()]
            last = [member.store.log.last.index for member in self.members()]
            return len(ends) == 3 and len({*ends, *last}) == 1

        await until(same, 20)
        return self.members()


@asynccontextmanager
async def open_state_store(fs: MemoryFileSystem) -> AsyncIterator[StateStore]:
    async with open_commit_log(fs) as log, trio.open_nursery() as nursery:
        store = StateStore(fs, log)
        nursery.start_soon(store.run)
        yield store
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def running(seed: int) -> AsyncIterator[AdmissionCluster]:
    async with trio.open_nursery() as nursery:
        cluster = AdmissionCluster(nursery, seed)
        await cluster.start()
        await until(cluster.admitting, 10)
        yield cluster
        nursery.cancel_scope.cancel()


class Producer:
    """A producer with sequence numbers and up to 16 messages in flight, which it resends every few milliseconds."""

    def __init__(self, find: Callable[[], Member | None]) -> None:
        self.find = find
        self.count = 1 << 30
        """The number of messages to send. Set it to the current count to stop the producer."""
        self.floor = 0
        self.reached = 0
        self.places: dict[int, tuple[int, int]] = {}
        """The (queue offset, position) in the acknowledgement of each sequence number."""
        self._client = Client()
        self._sent: dict[int, int] = {}

    async def run(self) -> None:
        while self.floor < self.count:
            leader = self.find()
            if leader is not None:
                self._window(leader)
            await trio.sleep(0.002)
            self._hear()

    def _window(self, leader: Member) -> None:
        for number in range(self.floor, min(self.floor + 16, self.count)):
            response = self._client.respond(is_trimq=True)
            sequence = (PID, 0, number, self.floor)
            try:
                leader.admission.sends.put(
                    message(topic=b"orders", body=b"%d" % number, sequence=sequence, uniq=b"%d" % number), response
                )
            except (Refused, NotLeading, Overloaded):
                return
            self._sent[response.opaque] = number
            self.reached = max(self.reached, number + 1)

    def _hear(self) -> None:
        for response in self._client.take():
            number = self._sent.pop(response.opaque)
            if response.code == 0:
                place = int(response.ext["queueOffset"]), parse_offset_message_id(response.ext["msgId"])[1]
                assert self.places.setdefault(number, place) == place, "a repeat is answered as the first time"
        while self.floor in self.places:
            self.floor += 1


async def commit_offsets(cluster: AdmissionCluster, reported: list[int], producer: Producer) -> None:
    """Commit offsets of acknowledged messages, and record the commits that were confirmed."""
    while True:
        await trio.sleep(0.03)
        leader = cluster.admitting()
        if leader is None or not producer.floor:
            continue
        client = Client()
        offset = producer.floor
        try:
            leader.admission.commit_offset("readers", "orders", 0, offset, response=client.respond())
        except (Refused, NotLeading, Overloaded):
            continue
        with trio.move_on_after(2):
            await client.responded()
            if client.got[0].code == 0:
                reported.append(offset)


@pytest.mark.parametrize("seed", tiered(4, in_ci=1))
@pytest.mark.parametrize("keep", [further(1.0), 0.0], ids=["kill", "power cut"])
async def test_sequenced_sends_are_stored_once_and_in_order_through_leader_changes(
    seed: int, keep: float, autojump_clock: MockClock
) -> None:
    rng = random.Random(seed)
    async with running(seed) as cluster:
        producer = Producer(cluster.admitting)
        reported: list[int] = []

        async def trouble() -> None:
            for _ in range(5):
                await trio.sleep(rng.uniform(0.05, 0.25))
                await until(cluster.admitting, 5)
                leader = cluster.admitting()
                assert leader is not None
                machine = cluster.machines[leader.replicator.node_id]
                await machine.kill(keep=keep)
                await trio.sleep(rng.uniform(0.1, 0.6))
                await machine.start()
            producer.count = producer.reached

        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit_offsets, cluster, reported, producer)
            async with trio.open_nursery() as work:
                work.start_soon(producer.run)
                work.start_soon(trouble)
            nursery.cancel_scope.cancel()

        members = await cluster.equal()
        for member in members:
            records = member.store.records()
            assert [bytes(record.body) for record in records] == [b"%d" % number for number in range(producer.count)]
            assert {number: (record.queue_offset, record.position) for number, record in enumerate(records)} == {
                **producer.places
            }
            group = member.store.state.groups.get("readers")
            topic = member.store.state.topics.get(b"orders")
            assert group is not None
            assert topic is not None
            stored = member.store.state.offsets.get(group.gid, key_of(topic.tid, 0))
            assert stored is not None
            assert stored >= max(reported)
        assert reported == sorted(reported)
        assert members[0].replicator.role.term >= 6
        assert sum(statistics.duplicates for statistics in cluster.statistics) > 0, "repeats were met"
        assert len({member.store.state.snapshot()() for member in members}) == 1, "state is a function of the log"


async def test_ops_of_a_deposed_leader_are_reported_lost_unknown_or_applied(autojump_clock: MockClock) -> None:
    async with running(9) as cluster:
        leader = cluster.admitting()
        assert leader is not None
        name = leader.replicator.node_id
        await leader.admission.apply([leader.admission.topic_op("before", read_queues=1, write_queues=1)])
        assert leader.store.state.topics.get(b"before") is not None
        cluster.net.partition(name, [other for other in cluster.names if other != name])
        with trio.fail_after(10), pytest.raises((NotLeading, OutcomeUnknown)):
            await leader.admission.apply([leader.admission.topic_op("cut", read_queues=1, write_queues=1)])

        def successor() -> bool:
            newest = cluster.admitting()
            return newest is not None and newest is not leader

        await until(successor, 10)
        assert not leader.admission.admitting, "a leader without a majority steps down"
