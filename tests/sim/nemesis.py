"""The fault injector. It draws faults from the plan until the fault phase ends, then heals the cluster.

Each fault reverts itself after a while, and `heal` reverts the rest. Faults may overlap, except where that would void
the guarantees: only one node's disks are ever corrupted, and a full or failing disk affects one node of a replica group
at a time.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import trio

from broker.replica import Replica
from broker.replication.base import ChangeKind, MembershipChange, ReplicatorError, StorageHealth
from broker.replication.membership import seal_chain
from broker.replication.replicator import RaftReplicator
from broker.store.commit_log import open_commit_log
from broker.store.entry import EntryKind
from broker.store.fs_memory import MemoryFileSystem
from raft.hard_state import BLOCK_BYTES, SLOT_BYTES
from tests.replication.raft_cluster import bring_back, copy_of
from tests.sim.world import CLIENT_IP, SimNode, World
from trimq.sim.cluster import HARD_STATE, SimDisk

__all__ = ["Nemesis"]

LASTS_S = (0.2, 1.0, 3.0)
ROOMY_BYTES = 1 << 40
REPLACED_WITHIN_S = 90.0
"""Time after healing within which a node replacement must complete."""

OPERATOR_S = 20.0
"""How long a replica group must wait before the simulated operator intervenes."""


class Nemesis:
    """Injects the faults of one run, within the limits of its plan. `heal` reverts them all."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = random.Random(f"{world.plan.seed}/nemesis")
        self.done: list[str] = []
        self._reached = world.oracle.reached
        self._replacing = False
        self._healed = False
        """Stops long-running faults, such as flapping links."""
        self._actions: dict[str, Callable[[], Awaitable[None]]] = {
            "kill": partial(self._fell, power=False),
            "power": partial(self._fell, power=True),
            "kill all": partial(self._fell_many, power=False, count=3),
            "power all": partial(self._fell_many, power=True, count=3),
            "kill majority": partial(self._fell_many, power=False, count=2),
            "kill in turn": self._kill_in_turn,
            "stop": self._stop,
            "rolling": self._rolling,
            "replace": self._replace,
            "pause": self._pause,
            "clock jump": self._clock_jump,
            "isolate": self._isolate,
            "one way": self._one_way,
            "pair": self._pair,
            "clients cut": self._clients_cut,
            "flap": self._flap,
            "slow link": self._slow_link,
            "thin link": self._thin_link,
            "resets": self._resets,
            "slow disk": self._slow_disk,
            "hung disk": self._hung_disk,
            "sync error": partial(self._disk_error, "sync"),
            "write error": partial(self._disk_error, "write"),
            "read error": partial(self._disk_error, "pread"),
            "full disk": self._full_disk,
            "rot": self._rot,
            "old copy": self._old_copy,
            "other history": self._other_history,
            "transfer": self._transfer,
        }

    async def run(self) -> None:
        """Inject faults for `fault_s` seconds, then heal."""
        plan = self.world.plan
        end = trio.current_time() + plan.fault_s
        while True:
            await trio.sleep(self.rng.expovariate(1 / plan.fault_every_s) + 0.05)
            if trio.current_time() >= end:
                break
            if len(self.done) >= plan.faults_max:
                await trio.sleep_until(end)
                break
            fault = self.rng.choice(plan.faults)
            self.world.trace("fault", fault)
            self.done.append(fault)
            self._reached[fault] += 1
            await self._actions[fault]()
        await self.heal()

    async def heal(self) -> None:
        """Restore links, disks and machines, and wait until any node being replaced is a voter again."""
        world = self.world
        world.trace("heal")
        self._healed = True
        for node in world.nodes:
            for disk in node.disks.values():
                disk.capacity = ROOMY_BYTES
        await world.heal()
        await world.until(lambda: not self._replacing, REPLACED_WITHIN_S)

    # -- machines -------------------------------------------------------------------------------------------------

    def _victim(self) -> SimNode | None:
        """Choose a running machine, usually a leader."""
        up = [node for node in self.world.nodes if node.up]
        if not up:
            return None
        if self.rng.random() < 0.6:
            leader = self.world.leader(self.rng.choice(self.world.groups))
            if leader is not None:
                return leader
        return self.rng.choice(up)

    async def _fell(self, *, power: bool) -> None:
        victim = self._victim()
        if victim is not None:
            self._note(victim.name)
            await self._down(victim, power=power)
            self.world.nursery.start_soon(self._return, victim, self.rng.uniform(0.1, 3.0))

    async def _kill_in_turn(self) -> None:
        """Kill the leader between two of its network writes. Other kills only hit it while it is idle."""
        victim = self.world.leader(self.world.groups[0])
        if victim is None:
            return
        self._note(victim.name)
        incarnation = victim.lives
        with trio.move_on_after(1.0):
            await self.world.net.mute_after(victim.ip, self.rng.randrange(1, 60))
        if self.world.net.is_muted(victim.ip) and victim.up and victim.lives == incarnation:
            self._reached["killed within a turn"] += 1
            await self._down(victim, power=False)
            self.world.nursery.start_soon(self._return, victim, self.rng.uniform(0.1, 3.0))

    async def _fell_many(self, *, power: bool, count: int) -> None:
        victims = self.rng.sample(self.world.nodes, count)
        async with trio.open_nursery() as falling:
            for node in victims:
                if node.up:
                    falling.start_soon(partial(self._down, node, power=power))
        for node in victims:
            self.world.nursery.start_soon(self._return, node, self.rng.uniform(0.1, 1.5))

    async def _down(self, node: SimNode, *, power: bool) -> None:
        self.world.kills += 1
        self.world.deaths.append((trio.current_time(), node.name, power))
        self._reached["power cut" if power else "kill -9"] += 1
        await node.kill(power=power)

    async def _return(self, node: SimNode, after_s: float) -> None:
        await trio.sleep(after_s)
        self.world.trace("return", node.name)
        await node.start()

    async def _stop(self) -> None:
        victim = self._victim()
        if victim is not None:
            self._note(victim.name)
            self.world.nursery.start_soon(self._restart, victim)

    async def _restart(self, node: SimNode) -> None:
        if await node.stop():
            self._reached["stopped cleanly"] += 1
        await trio.sleep(self.rng.uniform(0.05, 1.0))
        await node.start()

    async def _rolling(self) -> None:
        """Restart each machine in turn, waiting in between until every replica group has a leader."""

        async def roll() -> None:
            for node in self.world.nodes:
                if self._healed:
                    return
                await self._restart(node)
                await self.world.until(self._all_lead, 5.0)

        self.world.nursery.start_soon(roll)

    async def _replace(self) -> None:
        """Wipe a machine's disks, then remove it from each replica group, add it as a learner and promote it.

        This is always the machine whose disks may be corrupted, because no log survives data loss on two of three.
        """
        node = self.world.nodes[self.world.plan.rotten]
        if self._replacing or not node.up:
            return
        self._replacing = True
        self._note(node.name)
        await self._down(node, power=True)
        for disk in node.disks.values():
            disk.wipe()
            disk.corrupted = False
        self.world.oracle.wiped(node.name)
        await node.start()

        async def rejoin() -> None:
            for group in self.world.groups:
                async with trio.open_nursery() as operator:
                    operator.start_soon(self._trust_intact_logs, node)
                    await self._change(
                        group, lambda: MembershipChange(kind=ChangeKind.REMOVE, node_id=node.name, maintenance=True)
                    )
                    operator.cancel_scope.cancel()
                await self._change(group, partial(self._joining, node, group))
                await self._change(group, lambda: MembershipChange(kind=ChangeKind.PROMOTE, node_id=node.name))
            self._reached["replaced"] += 1
            self._replacing = False

        self.world.nursery.start_soon(rejoin)

    async def _trust_intact_logs(self, wiped: SimNode) -> None:
        """Act as the operator who trusts the log of a suspect replica.

        A replica cannot distinguish a torn write from corruption. While another node is wiped, it needs an operator.
        """
        while True:
            await trio.sleep(OPERATOR_S)
            for replica in [each for node in self.world.nodes if node is not wiped for each in node.replicas()]:
                leaderless = self.world.leader(replica.config.broker_name) is None
                if leaderless and replica.replicator.status().health is StorageHealth.SUSPECT:
                    assert isinstance(replica.replicator, RaftReplicator)
                    with trio.move_on_after(2.0), suppress(ReplicatorError):
                        await replica.replicator.trust_log(accept_loss=True)
                        self._reached["intact log trusted"] += 1

    def _joining(self, node: SimNode, group: str) -> MembershipChange | None:
        replica = self.world.replica(node, group)
        if replica is None:
            return None
        status = replica.replicator.status()
        return MembershipChange(
            kind=ChangeKind.ADD,
            node_id=node.name,
            address=status.peer_address,
            client_address=replica.address,
            uuid=status.store_uuid,
        )

    async def _change(self, group: str, wanted: Callable[[], MembershipChange | None]) -> None:
        """Retry a membership change on the current leader until it is done, as an operator would."""
        while True:
            await trio.sleep(0.2)
            leader = self.world.leader(group)
            replica = self.world.replica(leader, group) if leader is not None else None
            change = wanted()
            if replica is None or change is None:
                continue
            if self._is_done(replica, change):
                return
            with trio.move_on_after(5.0):
                try:
                    await replica.replicator.change(change)
                except ReplicatorError as error:
                    self.world.trace("change refused", change.kind, type(error).__name__, str(error))

    @staticmethod
    def _is_done(replica: Replica, change: MembershipChange) -> bool:
        known = replica.replicator.replicas
        voters = [node for node, _ in known.voters]
        learners = [node for node, _ in known.learners]
        if change.kind is ChangeKind.REMOVE:
            return change.node_id not in voters and change.node_id not in learners
        if change.kind is ChangeKind.ADD:
            return change.node_id in voters or change.node_id in learners
        return change.node_id in voters

    def _all_lead(self) -> bool:
        return all(self.world.leader(group) is not None for group in self.world.groups)

    async def _pause(self) -> None:
        victim = self._victim()
        if victim is None:
            return
        self._note(victim.name)
        victim.pause()
        lasts = self.rng.choice((0.1, 0.5, 2.0, 6.0))

        async def go_on() -> None:
            await trio.sleep(lasts)
            victim.resume()

        self.world.nursery.start_soon(go_on)

    async def _clock_jump(self) -> None:
        """Step one machine's wall clock forward or back."""
        node = self.rng.choice(self.world.nodes)
        self._note(node.name)
        self.world.clock_steps.append(trio.current_time())
        node.clock.jump_ms += self.rng.choice((-3_600_000, -5_000, 5_000, 900_000))

    # -- links ----------------------------------------------------------------------------------------------------

    def _later_repair(self, links: Sequence[tuple[str, str]], lasts: Sequence[float] = LASTS_S) -> None:
        seconds = self.rng.choice(lasts)

        async def repair() -> None:
            await trio.sleep(seconds)
            self.world.net.heal_links(links)

        self._reached["cut"] += 1
        self.world.nursery.start_soon(repair)

    def _cut(self, links: Sequence[tuple[str, str]], lasts: Sequence[float] = LASTS_S) -> None:
        for source, target in links:
            self.world.net.partition(source, target)
        self._later_repair(links, lasts)

    async def _isolate(self) -> None:
        """Partition one node from its peers, and sometimes from the clients too."""
        victim = self._victim()
        if victim is not None:
            self._note(victim.name)
            others = [node.ip for node in self.world.nodes if node is not victim]
            if self.rng.random() < 0.3:
                others.append(CLIENT_IP)
            self._cut([pair for other in others for pair in _both(victim.ip, other)])

    async def _one_way(self) -> None:
        source, target = self.rng.sample(self.world.nodes, 2)
        self._note(source.name, target.name)
        self._cut([(source.ip, target.ip)])

    async def _pair(self) -> None:
        """Partition two nodes from each other, while the third still reaches both."""
        one, other = self.rng.sample(self.world.nodes, 2)
        self._note(one.name, other.name)
        self._cut(_both(one.ip, other.ip))

    async def _clients_cut(self) -> None:
        node = self.rng.choice(self.world.nodes)
        self._note(node.name)
        self._cut(_both(node.ip, CLIENT_IP), (0.5, 2.0, 20.0))

    async def _flap(self) -> None:
        victim = self._victim()
        if victim is None:
            return
        links = [pair for other in self.world.nodes if other is not victim for pair in _both(victim.ip, other.ip)]
        self._note(victim.name)
        rounds, rng = self.rng.randrange(3, 10), random.Random(self.rng.getrandbits(64))

        async def flap() -> None:
            for _ in range(rounds):
                if self._healed:
                    return
                for source, target in links:
                    self.world.net.partition(source, target)
                await trio.sleep(rng.uniform(0.05, 0.7))
                self.world.net.heal_links(links)
                await trio.sleep(rng.uniform(0.05, 0.7))

        self._reached["cut"] += 1
        self.world.nursery.start_soon(flap)

    async def _slow_link(self) -> None:
        one, other = self.rng.sample(self.world.nodes, 2)
        self.world.net.slow[one.ip, other.ip] = self.rng.choice((0.02, 0.1, 0.3))
        self._later_repair([(one.ip, other.ip)])

    async def _thin_link(self) -> None:
        one, other = self.rng.sample(self.world.nodes, 2)
        self.world.net.thin[one.ip, other.ip] = self.rng.choice((2_000.0, 20_000.0))
        self._later_repair([(one.ip, other.ip)])

    async def _resets(self) -> None:
        one = self.rng.choice(self.world.nodes)
        other = self.rng.choice([CLIENT_IP, *(node.ip for node in self.world.nodes if node is not one)])
        self._note(one.name, other)
        self.world.net.reset(one.ip, other)

    # -- disks ----------------------------------------------------------------------------------------------------

    async def _slow_disk(self) -> None:
        node = self.rng.choice(self.world.nodes)
        self._note(node.name)
        for disk in node.disks.values():
            disk.stall("sync", self.rng.choice((0.05, 0.3)), times=self.rng.choice((1, 5, 20)))

    async def _hung_disk(self) -> None:
        node = self._victim()
        if node is not None:
            self._note(node.name)
            for disk in node.disks.values():
                disk.stall("sync", self.rng.choice((2.0, 8.0)), times=1)

    async def _disk_error(self, kind: str) -> None:
        node = self._victim()
        if node is not None:
            self._note(node.name)
            node.disks[self.rng.choice(self.world.groups)].fail(kind, times=1)

    async def _full_disk(self) -> None:
        node = self._victim()
        if node is None:
            return
        self._note(node.name)
        disk = node.disks[self.rng.choice(self.world.groups)]
        disk.capacity = disk._used() + self.rng.choice((0, 0, 700, 20_000))
        lasts = self.rng.choice((0.5, 2.0, 5.0))

        async def room() -> None:
            await trio.sleep(lasts)
            disk.capacity = ROOMY_BYTES

        self.world.nursery.start_soon(room)

    async def _rot(self) -> None:
        """Flip bits on one node's disk. The node detects this when it reads them, at the latest on restart."""
        node = self.world.nodes[self.world.plan.rotten]
        disk = node.disks[self.rng.choice(self.world.groups)]
        if self.rng.random() < 0.2 and node.up and disk.hard_state().term:
            await self._rot_hard_state(node, disk)
        else:
            self._note(node.name, disk.corrupt(self.rng))

    async def _rot_hard_state(self, node: SimNode, disk: SimDisk) -> None:
        """Corrupt one copy in each slot and restart. A random bit rarely hits a record, and the next save hides it."""
        self._note(node.name, HARD_STATE)
        await self._down(node, power=False)
        at = self.rng.randrange(2) * BLOCK_BYTES + self.rng.randrange(20)
        for slot in (0, 1):
            disk.flip(HARD_STATE, slot * SLOT_BYTES + at)
        self.world.nursery.start_soon(self._return, node, self.rng.uniform(0.1, 3.0))

    async def _old_copy(self) -> None:
        """Restore an old copy of a node's disks, then kill the witness, which has the entries acknowledged since.

        The third machine was down meanwhile, and it must not elect a leader together with the old copy. The restored
        node is always the one whose disks may be corrupted. The copy is always from before a restart, because the very
        last writes leave no trace on other nodes, and the witness must have recorded that restart on disk. Otherwise
        the disks could be identical to those of two machines that simply lost power, which must be able to elect a
        leader.
        """
        world = self.world
        node = world.nodes[world.plan.rotten]
        third, witness = self.rng.sample([other for other in world.nodes if other is not node], 2)
        if self._replacing or not all(each.up for each in world.nodes) or not self._all_lead():
            return
        self._replacing = True
        self._note(node.name, third.name)
        copies = {group: copy_of(disk) for group, disk in node.disks.items()}
        await self._down(node, power=False)
        starts = {group: disk.hard_state().starts for group, disk in node.disks.items()}
        await node.start()
        await world.until(lambda: self._all_meet(node, witness), 5.0)
        if third.up:
            await self._down(third, power=False)
        await trio.sleep(self.rng.uniform(0.5, 2.0))
        seen = all(disk.starts_of(node.name) > starts[group] for group, disk in witness.disks.items())
        if seen and node.up and witness.up and self._all_lead():
            await self._down(node, power=True)
            for group, disk in node.disks.items():
                bring_back(disk, copies[group])
            world.oracle.restored(node.name)
            self._reached["old copy returned"] += 1
            await node.start()
            if await world.until(lambda: self._all_meet(node, witness), 10.0) and witness.up:
                await self._down(witness, power=False)
                world.nursery.start_soon(self._return, witness, self.rng.uniform(1.0, 4.0))
        world.nursery.start_soon(self._return, third, 0.05)
        self._replacing = False

    def _all_meet(self, node: SimNode, other: SimNode) -> bool:
        """Return whether the two nodes have completed the peer handshake for every replica group."""
        replicas = node.replicas()
        return len(replicas) == len(self.world.groups) and all(
            isinstance(each.replicator, RaftReplicator) and each.replicator.reachable(other.name) for each in replicas
        )

    async def _other_history(self) -> None:
        """Restart a machine with committed entries that conflict with its group's, then have an operator discard them.

        By then the other replicas have a later term, as they would after an accepted data loss.
        """
        world = self.world
        node = world.nodes[world.plan.rotten]
        if self._replacing or not all(each.up for each in world.nodes):
            return
        self._replacing = True
        self._note(node.name)
        ends = {each.config.broker_name: each.replicator.status().last for each in node.replicas()}
        await self._down(node, power=False)

        async def part() -> None:
            for group in world.groups:
                await self._next_term(group, ends.get(group, 0))
            for group, disk in node.disks.items():
                grafted = None if disk.corrupted else await graft(copy_of(disk))
                if grafted is not None and not node.up:  # healing restarts any node that is down
                    bring_back(disk, grafted)
                    world.oracle.diverged.add((world.lineage(group), node.name))
            await node.start()
            for group in world.groups:
                if (world.lineage(group), node.name) in world.oracle.diverged:
                    await self._give_up(node, group)
                    self._reached["other history given up"] += 1
            self._replacing = False

        world.nursery.start_soon(part)

    async def _next_term(self, group: str, end: int) -> None:
        """Wait until the other two replicas have committed past index `end`, in a term that the third never saw."""
        first: int | None = None
        while True:
            await trio.sleep(0.1)
            leader = self.world.leader(group)
            replica = self.world.replica(leader, group) if leader is not None else None
            if replica is None:
                continue
            status = replica.replicator.status()
            first = status.term if first is None else first
            if status.term > first and status.commit > end:
                return
            with trio.move_on_after(2.0), suppress(ReplicatorError):
                await replica.replicator.transfer(None)

    async def _give_up(self, node: SimNode, group: str) -> None:
        """Wait until the diverged replica stops serving, then tell it to adopt the group's log."""
        while True:
            await trio.sleep(0.2)
            replica = self.world.replica(node, group)
            if replica is None or not isinstance(replica.replicator, RaftReplicator):
                continue
            health = replica.replicator.status().health
            if health is StorageHealth.DAMAGED and replica.replicator._turns.trust.has_diverged:
                with trio.move_on_after(2.0), suppress(ReplicatorError):
                    await replica.replicator.trust_log(accept_loss=True)
            elif (
                health is StorageHealth.OK and replica.replicator.serves_reads and replica.replicator._turns.proof.given
            ):
                return  # without a leader it serves before its log is verified, and may still turn out to diverge

    # -- leadership -----------------------------------------------------------------------------------------------

    async def _transfer(self) -> None:
        group = self.rng.choice(self.world.groups)
        leader = self.world.leader(group)
        replica = self.world.replica(leader, group) if leader is not None else None
        if replica is None:
            return
        target = self.rng.choice((None, *(node.name for node in self.world.nodes)))
        with trio.move_on_after(2.0):
            try:
                await replica.replicator.transfer(target)
            except ReplicatorError as error:
                self.world.trace("transfer refused", type(error).__name__)

    def _note(self, *what: str) -> None:
        self.world.trace("at", *what)


async def graft(files: dict[str, bytes]) -> dict[str, bytes] | None:
    """Return a store's files with two entries appended, the second of which marks the first as committed."""
    scratch = MemoryFileSystem(random.Random(0))
    bring_back(scratch, files)
    async with open_commit_log(scratch, clean_on_exit=False) as log:
        if log.fault is not None or not log.formed or log.suspect:
            return None
        for _ in range(2):
            entries = seal_chain(
                kind=EntryKind.NOOP,
                prev=log.last,
                term=log.last.term,
                lineage=log.lineage,
                commit_hint=log.last.index,
                segment_bytes=log.segment_bytes,
                control=b"",
            )
            await log.append(entries)
    return copy_of(scratch)


def _both(one: str, other: str) -> list[tuple[str, str]]:
    return [(one, other), (other, one)]
