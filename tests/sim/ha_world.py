"""Deterministic simulation of master-slave replication under faults, with whole brokers and a name server.

`python -m tests.sim.ha_world --seeds 50` prints the states reached for each strategy, and exits with status 1 on a
violation.

The faults are process crashes, power loss and network partitions. Between them an operator promotes replicas (sometimes
by force, but only under `async`) and switches the group to another strategy. After healing, with one master, the run
checks that:

- all replicas hold the same messages at the same offsets, with no duplicates and none that was never sent;
- under `sync` with SYNC_FLUSH, every acknowledged message (code 0) is stored, whatever the faults;
- under `async` the same holds unless a promotion was forced, which may lose the messages acknowledged since the
  promoted replica was last in sync; those must have been saved as diverged messages;
- a new message is acknowledged with code 0.
"""

from __future__ import annotations

import argparse
import logging
import random
import sys
from collections import Counter
from dataclasses import dataclass, field

import trio

from broker.config import FlushDiskType, Strategy
from broker.replication.promotion import PromotionRefused
from broker.replication.replicator import RaftReplicator
from broker.store.fs import read_whole
from broker.store.segment import HEADER_BLOCK_BYTES, segment_path
from tests.broker.machines import Cluster, Node, in_sync, node_ip, open_master_slave, until
from tests.broker.support import drained, open_user
from trimq.errors import TrimqError
from trimq.message.record import unpack_records
from trimq.sim.deterministic import VirtualClock, run_deterministic
from trimq.wire.codes import ResponseCode

FAULTS = 8
FAULT_KINDS = (
    *("kill", "kill", "power", "cut", "heal", "start", "start"),
    *("promote", "move", "takeover", "takeover", "die writing", "die writing", "lag"),
)
SENDERS = 3


@dataclass
class Run:
    """One seed of one strategy."""

    seed: int
    strategy: Strategy
    sent: dict[bytes, bool] = field(default_factory=dict)
    """Whether each body was acknowledged."""
    reached: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    forced: bool = False
    takeovers: int = 0
    """If nonzero, replaces random faults with this many rounds of isolating, killing and replacing the master."""
    corrupts: bool = False
    """Whether a bit flips in one of the last entries of each master that is killed in a takeover."""
    destroyed: set[bytes] = field(default_factory=set)
    """The bodies in those entries."""

    def __post_init__(self) -> None:
        self.rng = random.Random(f"ha/{self.strategy.value}/{self.seed}")

    async def run(self, clock: VirtualClock) -> None:
        async with open_master_slave(self.strategy, flush_disk_type=FlushDiskType.SYNC_FLUSH) as cluster:
            async with trio.open_nursery() as nursery:
                for number in range(SENDERS):
                    nursery.start_soon(self._send, cluster, number)
                for _ in range(0 if self.takeovers else FAULTS):
                    await trio.sleep(self.rng.uniform(0.1, 1.5))
                    await self._fault(cluster)
                for _ in range(self.takeovers):
                    await trio.sleep(self.rng.uniform(0.1, 0.5))
                    await self._take_over(cluster)
                    await self._heal(cluster)
                nursery.cancel_scope.cancel()
            await self._heal(cluster)
            await self._validate(cluster)

    async def _send(self, cluster: Cluster, number: int) -> None:
        rng = random.Random(f"{self.seed}/{number}")
        for count in range(1_000_000):
            body = b"%d/%d" % (number, count)
            node = rng.choice(cluster.nodes)
            if node.broker is not None and node.broker.replicas:
                self.sent[body] = False
                with trio.move_on_after(8):
                    try:
                        async with open_user(cluster.world, node.replica().address) as user:
                            response = await user.send("T", body, props={"UNIQ_KEY": body.decode()})
                    except TrimqError:
                        continue
                    if response.code == ResponseCode.SUCCESS:
                        self.sent[body] = True
                    self.reached[ResponseCode(response.code).name.lower()] += 1
            await trio.sleep(rng.uniform(0.01, 0.1))

    # faults and the operator

    async def _fault(self, cluster: Cluster) -> None:
        up = [node for node in cluster.nodes if node.broker is not None]
        down = [node for node in cluster.nodes if node.broker is None]
        choice = self.rng.choice(FAULT_KINDS)
        if choice in ("kill", "power") and len(up) > 1:
            await self.rng.choice(up).kill(keep=1.0 if choice == "kill" else 0.0)
        elif choice == "cut" and up:
            number = self.rng.choice(up).number
            others = [node_ip(node.number) for node in cluster.nodes if node.number != number]
            cluster.world.network.partition(node_ip(number), others)
        elif choice == "heal":
            cluster.world.network.heal()
        elif choice == "start" and down:
            await self.rng.choice(down).start()
        elif choice == "promote" and up:
            await self._promote(self.rng.choice(up), force=self.strategy is Strategy.ASYNC and self.rng.random() < 0.3)
        elif choice == "move":
            await self._move(cluster)
        elif choice == "takeover":
            await self._take_over(cluster)
        elif choice == "die writing":
            await self._die_writing(cluster)
        elif choice == "lag":
            await self._lag(cluster)
        else:
            return
        self.reached[choice] += 1

    async def _take_over(self, cluster: Cluster) -> None:
        """Partition the master from its slaves while producers send to it, kill it, and promote a slave."""
        master = cluster.leader()
        if master is None:
            return
        others = [node for node in cluster.nodes if node is not master]
        cluster.world.network.partition(node_ip(master.number), [node_ip(node.number) for node in others])
        await trio.sleep(self.rng.uniform(0.2, 1.5))
        log = master.replica().store.log
        entries = await log.read(max(1, log.durable.index - self.rng.randrange(60)), 1) if self.corrupts else []
        await master.kill(keep=self.rng.choice((0.0, 1.0)))
        for entry in entries:
            at = HEADER_BLOCK_BYTES + self.rng.randrange(entry.position, entry.end)
            cluster.world.disk(f"n{master.number}/broker-a").flip(segment_path(0), at)
            self.destroyed |= {bytes(record.body) for record in unpack_records(bytes(entry.records))}
        cluster.world.network.heal()
        await trio.sleep(self.rng.uniform(0.5, 1.5))
        for node in others:
            if await self._promote(node, force=False):
                self.reached["master replaced"] += 1
                return
        if self.strategy is Strategy.ASYNC:
            await self._promote(others[0], force=True)

    async def _lag(self, cluster: Cluster) -> None:
        """Partition one slave until it lags, kill the master, and try to promote the lagging slave first."""
        master = cluster.leader()
        slaves = [node for node in cluster.nodes if node is not master and node.broker is not None]
        if master is None or len(slaves) < 2:
            return
        self.rng.shuffle(slaves)
        lags = slaves[0]
        cluster.world.network.partition(
            node_ip(lags.number), [node_ip(n.number) for n in cluster.nodes if n is not lags]
        )
        await trio.sleep(self.rng.uniform(0.3, 1.5))
        await master.kill(keep=self.rng.choice((0.0, 1.0)))
        cluster.world.network.heal()
        await trio.sleep(self.rng.uniform(0.5, 1.5))
        for node in slaves:
            if await self._promote(node, force=False):
                self.reached["shorter log leads" if node is lags else "shorter log refused"] += 1
                return

    async def _die_writing(self, cluster: Cluster) -> None:
        """Kill the master while its writes hang, so that its slaves have entries that it lacks, then restart it."""
        master = cluster.leader()
        if master is None:
            return
        disk = cluster.world.disk(f"n{master.number}/broker-a")
        disk.stall("write", 1.0)
        await trio.sleep(self.rng.uniform(0.05, 0.5))
        await master.kill(keep=self.rng.choice((0.0, 1.0)))
        disk.heal()
        await trio.sleep(self.rng.uniform(0.1, 1.0))
        await master.start()
        await trio.sleep(2)
        if cluster.leader() is master:
            self.reached["master came back"] += 1

    async def _promote(self, node: Node, *, force: bool) -> bool:
        found = replicator(node)
        if found is None or not found.formed or found.is_ready:
            return False
        self.forced |= force
        with trio.move_on_after(10):
            try:
                await found.promote(force=force)
            except PromotionRefused:
                self.reached["promotion refused"] += 1
                return False
            except Exception as error:  # the replica is being reopened
                self.reached[type(error).__name__] += 1
                return False
            self.reached["forced" if force else "promoted"] += 1
            return True
        return False

    async def _move(self, cluster: Cluster) -> None:
        """Switch to Raft and straight back, so that most of the run uses the strategy under test."""
        for strategy in ("raft", self.strategy.value):
            master = cluster.leader()
            found = replicator(master) if master is not None else None
            if found is None:
                return
            with trio.move_on_after(1):
                try:
                    await found.set_strategy(strategy)
                    self.reached[f"moved to {strategy}"] += 1
                except Exception as error:  # a refusal or lost leadership is not a violation
                    self.reached[type(error).__name__] += 1

    async def _heal(self, cluster: Cluster) -> None:
        cluster.world.network.heal()
        for node in cluster.nodes:
            if node.broker is None:
                await node.start()
        with trio.move_on_after(60):
            while True:
                await trio.sleep(3)
                master = cluster.leader()
                found = replicator(master) if master is not None else None
                if found is not None and found.strategy == "raft":
                    await self._back(found)
                elif len(in_sync(cluster)) == len(cluster.nodes):
                    return
                elif master is None:
                    for node in cluster.nodes:
                        if await self._promote(node, force=False):
                            break
        self.violations.append("after healing the group is not whole within 60 s")

    async def _back(self, found: RaftReplicator) -> None:
        with trio.move_on_after(2):
            try:
                await found.set_strategy(self.strategy.value)
            except Exception as error:
                self.reached[type(error).__name__] += 1

    # validation

    async def _validate(self, cluster: Cluster) -> None:
        if self.violations:
            return
        master = cluster.leader()
        assert master is not None
        async with open_user(cluster.world, master.replica().address) as user:
            response = await user.send("T", b"fresh")
        if response.code != ResponseCode.SUCCESS:
            self.violations.append(f"a fresh message is answered {response.code} after healing")
        await until(lambda: len({node.replica().store.dispatched for node in cluster.nodes}) == 1, 30)
        readings: list[list[bytes]] = []
        for node in cluster.nodes:
            async with open_user(cluster.world, node.replica().address) as user:
                topic = node.replica().state.topics.get(b"T")
                assert topic is not None
                end = node.replica().store.queues.next_offset(topic.tid << 16)
                readings.append([message.body for message in await drained(user, "T", 0, end)])
        if any(reading != readings[0] for reading in readings):
            self.violations.append("the replicas differ")
        stored = Counter(readings[0])
        doubled = [body for body, count in stored.items() if count > 1]
        if doubled:
            self.violations.append(f"stored twice: {doubled[:3]}")
        unknown = [body for body in stored if body not in self.sent and body != b"fresh"]
        if unknown:
            self.violations.append(f"nobody sent {unknown[:3]}")
        lost = [body for body, acked in self.sent.items() if acked and body not in stored]
        if lost and not (self.strategy is Strategy.ASYNC and self.forced):
            self.violations.append(f"acknowledged and lost: {lost[:3]} and {len(lost)} in all")
        elif unsaved := sorted(set(lost) - self.destroyed - await saved_bodies(cluster)):
            self.violations.append(f"lost by force and not saved: {unsaved[:3]} and {len(unsaved)} in all")
        self.reached["acked"] += sum(self.sent.values())
        self.reached["lost by force"] += len(lost)


async def saved_bodies(cluster: Cluster) -> set[bytes]:
    """Return the bodies of the diverged messages that the replicas report."""
    bodies: set[bytes] = set()
    for node in cluster.nodes:
        for path, _ in node.replica().replicator.status().diverged:
            saved = await read_whole(cluster.world.disk(f"n{node.number}/broker-a"), path)
            bodies |= {bytes(record.body) for record in unpack_records(saved)}
    return bodies


def replicator(node: Node) -> RaftReplicator | None:
    """Return the node's replicator, or None if its replica is not running."""
    if node.broker is None or not node.broker.replicas:
        return None
    found = node.replica().replicator
    assert isinstance(found, RaftReplicator)
    return found


def simulate(seed: int, strategy: Strategy, *, takeovers: int = 0, corrupts: bool = False) -> Run:
    """Run and validate one seed."""
    run = Run(seed, strategy, takeovers=takeovers, corrupts=corrupts)
    try:
        run_deterministic(run.run, seed)
    except BaseException as error:
        run.violations.append(f"{type(error).__name__}: {error}")
    return run


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests.sim.ha_world")
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--takeovers", type=int, default=0, help="rounds of kill and promotion in each run")
    parser.add_argument("--corrupt", action="store_true", help="also corrupt the log of each master that is replaced")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    failed = 0
    for strategy in (Strategy.SYNC, Strategy.ASYNC):
        reached: Counter[str] = Counter()
        for seed in range(arguments.first_seed, arguments.first_seed + arguments.seeds):
            run = simulate(seed, strategy, takeovers=arguments.takeovers, corrupts=arguments.corrupt)
            reached += run.reached
            for violation in run.violations:
                failed += 1
                print(f"{strategy.value} seed {seed}: {violation}", flush=True)
        print(f"{strategy.value}: seeds={arguments.seeds} {dict(sorted(reached.items()))}", flush=True)
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
