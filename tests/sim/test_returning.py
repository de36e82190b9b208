"""A replica rejoins with a diverged or rolled-back disk, in five scenarios, while clients send and read.

With *another history*, it has committed entries that an operator told its group to discard. With *an old copy*, its
disk is from before a restart and lacks entries that it has acknowledged since. In every scenario, no reader sees two
versions of an offset, no acknowledged message is lost, and two healthy replicas keep serving.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from broker.replication.base import StorageHealth
from broker.replication.replicator import RaftReplicator
from broker.store.segment import HEADER_BLOCK_BYTES, segment_path
from tests.replication.raft_cluster import bring_back, copy_of
from tests.support.seeds import further
from trimq.client.client import Client
from trimq.client.model import Queue
from trimq.errors import TrimqError
from trimq.sim import SimSettings, Simulation, run_simulation
from trimq.sim.cluster import SimNode

pytestmark = pytest.mark.slow

SETTINGS = SimSettings(segment_bytes=64 << 10)
PAUSE_MAX_S = 2.0
"""The longest that a send may take while two healthy replicas are up. An election takes less than 1 s."""


class Returning:
    """A cluster in which `node` rejoins with a diverged or old disk. Of the other two nodes, `third` is also down."""

    def __init__(self, sim: Simulation, mq: Client, queue: Queue) -> None:
        self.sim, self.mq, self.queue = sim, mq, queue
        self.group = sim.groups[0]
        self.acked: set[bytes] = set()
        self.copy: dict[str, bytes] = {}
        """The contents of the node's disk when it rejoins, or empty to leave the disk unchanged."""
        self.node, self.knows, self.third = self.nodes_by_role()

    def nodes_by_role(self) -> tuple[SimNode, SimNode, SimNode]:
        leader = self.leader()
        first, second = (node for node in self.sim.nodes if node is not leader)
        return leader, first, second

    def leader(self) -> SimNode:
        found = self.sim.leader(self.group)
        assert found is not None
        return found

    def replicator(self, node: SimNode) -> RaftReplicator | None:
        replica = self.sim.replica(node, self.group)
        if replica is None:
            return None
        assert isinstance(replica.replicator, RaftReplicator)
        return replica.replicator

    def health(self, node: SimNode) -> StorageHealth | None:
        replicator = self.replicator(node)
        return None if replicator is None else replicator.status().health

    async def until(self, holds: Callable[[], bool], seconds: float = 20.0) -> None:
        assert await self.sim.until(holds, seconds)

    async def send(self, *bodies: bytes) -> None:
        for body in bodies:
            with trio.fail_after(PAUSE_MAX_S):
                await self.mq.send("t", body)
            self.acked.add(body)

    async def lead(self, *nodes: SimNode) -> None:
        """Start these nodes, then wait until there is a leader and all running replicas have the same log."""
        for node in nodes:
            await node.start()
        await self.until(lambda: self.sim.leader(self.group) is not None and self.are_equal())

    async def two_go_on(self) -> None:
        """Bring the other two nodes up and in sync, then take `node` down if it is still running."""
        await self.lead(self.third)
        await self.fall()
        await self.lead()  # the node may have been the leader

    async def fall(self) -> None:
        if self.copy:
            await self.node.kill(power=True)
            bring_back(self.node.disks[self.group], self.copy)

    def are_equal(self) -> bool:
        up = [node for node in self.sim.nodes if node.up]
        replicas = [replica for node in up if (replica := self.sim.replica(node, self.group)) is not None]
        ends = {replica.store.log.last for replica in replicas}
        return len(replicas) == len(up) and len(ends) == 1 == len({replica.store.dispatched for replica in replicas})

    async def read(self, node: SimNode) -> dict[int, bytes]:
        """Return all messages that a node serves, by offset."""
        found: dict[int, bytes] = {}
        replica = self.sim.replica(node, self.group)
        if replica is None:
            return found
        async with self.mq.pull() as consumer:
            offset, more = 0, True
            while more:
                try:
                    batch = await consumer.read(self.queue, offset, wait=0, replica=replica.address)
                except TrimqError:
                    break
                found.update((message.offset, message.body) for message in batch.messages)
                following = max(batch.next_offset, batch.first_offset)
                offset, more = following, following > offset
        return found

    async def watch(self, node: SimNode, seen: dict[int, bytes]) -> None:
        """Keep checking that no node ever serves a second version of an offset."""
        while True:
            for offset, body in (await self.read(node)).items():
                assert seen.setdefault(offset, body) == body, (
                    f"two versions of offset {offset}, one of them at {node.name}"
                )
            await trio.sleep(0.1)


# -- disk states ------------------------------------------------------------------------------------------------------


async def another_history(r: Returning) -> None:
    """Leave the old leader with three messages that the other replicas have discarded and overwritten."""
    old, a, b = r.node, r.knows, r.third
    await a.kill()
    replica = r.sim.replica(old, r.group)
    assert replica is not None
    end = replica.store.log.last.end
    b.disks[r.group].stall("sync", 0.1, "commitlog/*", times=1)  # so no entry marks its predecessor committed

    async def send(body: bytes) -> None:
        async with r.sim.client() as mq:  # a shared client would wait for its first response
            await mq.send("t", body + bytes(2000))

    async with trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(send, b"given up %d" % number)
    await replica.store.snapshot()
    await old.kill()
    await b.kill()
    b.disks[r.group].flip(segment_path(0), HEADER_BLOCK_BYTES + end + 1000)
    await a.start()
    await b.start()
    await r.until(lambda: r.health(b) is StorageHealth.SUSPECT)
    trusting = r.replicator(b)
    assert trusting is not None
    await trusting.trust_log(accept_loss=True)
    await r.lead()
    await r.send(b"new 1", b"new 2", b"new 3")
    await r.lead()
    await b.kill()


async def an_old_copy(r: Returning) -> None:
    """Leave the latest messages on only the leader and one follower, whose disk will be rolled back."""
    r.knows, r.node = r.node, r.knows
    r.copy = copy_of(r.node.disks[r.group])
    await r.node.kill()
    await r.lead(r.node)
    await trio.sleep(1)  # let the peers complete the handshake and record it
    await r.third.kill()
    await r.send(b"later 1", b"later 2", b"later 3")


# -- ways to rejoin ---------------------------------------------------------------------------------------------------


async def as_a_follower(r: Returning) -> None:
    await r.two_go_on()
    await r.node.start()


async def as_the_only_link_to_a_majority(r: Returning) -> None:
    """The only other running node lacks the latest acknowledged messages, or needs this one for a quorum."""
    await r.fall()
    await r.knows.kill()
    await r.third.start()
    await r.node.start()
    await trio.sleep(10)
    assert r.sim.leader(r.group) is None
    await r.knows.start()


async def during_an_election(r: Returning) -> None:
    await r.two_go_on()
    leader = r.leader()
    await leader.kill()
    await r.node.start()
    await trio.sleep(0.3)
    await leader.start()


async def under_load(r: Returning) -> None:
    await r.two_go_on()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(r.node.start)
        for sender in range(4):
            nursery.start_soon(r.send, *(b"load %d %d" % (sender, number) for number in range(50)))


async def after_retention(r: Returning) -> None:
    """Retention on the other nodes has deleted the entries that its log could be compared with."""
    await r.two_go_on()
    await r.send(*(r.sim.rng.randbytes(30_000) for _ in range(12)))  # incompressible
    await r.lead()
    for node in (r.knows, r.third):
        replica = r.sim.replica(node, r.group)
        assert replica is not None
        await replica.store.snapshot()
        await replica.store.log.drop_first_segments(len(replica.store.log.sealed_segments()))
        await replica.store.forget_removed()
        assert replica.store.log.first_index > 12
    r.acked.clear()
    await r.node.start()


# -- checks -----------------------------------------------------------------------------------------------------------


async def check_healed(r: Returning, *, stands_aside: bool) -> None:
    """Check that the group keeps serving and the replica converges, after operator action if `stands_aside`."""
    await r.until(lambda: r.sim.leader(r.group) is not None)
    for number in range(10):
        await r.send(b"after %d" % number)
        await trio.sleep(0.3)
    if stands_aside:
        await r.until(lambda: r.health(r.node) is StorageHealth.DAMAGED)
        assert await r.read(r.node) == {}
        returned = r.replicator(r.node)
        assert returned is not None
        await returned.trust_log(accept_loss=True)
    await r.until(lambda: r.health(r.node) is StorageHealth.OK)
    await r.lead()
    shown = [await r.read(node) for node in r.sim.nodes]
    assert shown[0] == shown[1] == shown[2]
    assert r.acked <= set(shown[0].values())
    assert not any(body.startswith(b"given up") for body in shown[0].values())


@pytest.mark.parametrize(
    "way", [as_a_follower, as_the_only_link_to_a_majority, during_an_election, under_load, after_retention]
)
@pytest.mark.parametrize("past", [another_history, further(an_old_copy)])
def test_a_node_returns_with_an_outdated_or_diverged_store(
    past: Callable[[Returning], Awaitable[None]], way: Callable[[Returning], Awaitable[None]]
) -> None:
    async def scenario(sim: Simulation) -> None:
        async with sim.client() as mq, trio.open_nursery() as watching:
            await mq.admin.create_topic("t", queues=1)
            async with mq.pull() as consumer:
                [queue] = await consumer.queues("t")
            r = Returning(sim, mq, queue)
            await r.send(b"one")
            await trio.sleep(1)
            await past(r)
            seen: dict[int, bytes] = {}
            for node in sim.nodes:
                watching.start_soon(r.watch, node, seen)
            await way(r)
            await check_healed(r, stands_aside=past is another_history and way is not after_retention)
            watching.cancel_scope.cancel()

    run_simulation(scenario, seed=3, settings=SETTINGS)
