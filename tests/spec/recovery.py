"""Random forced recoveries under load. Run a campaign with `python -m tests.spec.recovery`.

The accepted loss is exactly what the survivor lacks. Everything that it had, and everything acknowledged afterwards,
must be stored once, and running consumers must get the latter. A member that returns must be fenced, and stay so.
"""

from __future__ import annotations

import argparse
import logging
import random
import sys
from collections import Counter
from contextlib import nullcontext, suppress

import trio

from broker.env import Env
from broker.metadata.ops import key_of
from broker.replication import fence
from broker.stopped_stores import open_stopped
from tests.support.bugs import run_simulation
from trimq import Start
from trimq.errors import TrimqError, first_cause
from trimq.sim import SimNode, SimSettings, Simulation
from trimq.sim.cluster import CLIENT_IP, CLIENT_PORT, NAMESRV_IP

GROUP = "broker-a"
SETTINGS = {"beat_ms": 200, "election_ms": 800, "segment_bytes": 64 << 10, "broker": {"admin_allow": (CLIENT_IP,)}}


def env_of(node: SimNode) -> Env:
    def open_fs(root):
        return nullcontext(node.disks[root])

    return Env(
        clock=node.clock, network=node.sim.clients(), open_fs=open_fs, seed="", boot_id=f"{node.name}/{node.boots}"
    )


async def recover(node: SimNode, group: str = GROUP) -> None:
    async with open_stopped(node.config(group), env_of(node)) as survivor:
        await survivor.recover(random.Random(node.name))


def is_fenced(node: SimNode) -> bool:
    return fence.PATH in node.disks[GROUP].paths()


async def add_again(mq, node: SimNode) -> None:
    if node.up:
        await node.kill()
    node.disks[GROUP].wipe()
    await node.start()
    assert await node.sim.until(lambda: bool(node.replicas()), 10), f"{node.name} does not start with an empty store"
    await mq.admin.add_replica(GROUP, f"{node.ip}:{CLIENT_PORT}")
    await mq.admin.promote_learner(GROUP, node.name)


async def stored(mq) -> list[str]:
    found = []
    async with mq.pull() as reader:
        for queue in await reader.queues("jobs"):
            offset = 0
            while (batch := await reader.read(queue, offset)).messages:
                found += [message.text for message in batch.messages]
                offset = batch.next_offset
    return found


class Disaster:
    def __init__(self, sim: Simulation, reached: Counter[str]) -> None:
        self.sim, self.rng, self.reached = sim, sim.rng, reached
        self.acknowledged: dict[str, tuple[int, int]] = {}
        self.received: dict[str, set[str]] = {"subscribe": set(), "pop": set()}
        self.is_sending = True

    async def send(self, mq) -> None:
        for number in range(sys.maxsize):
            await trio.sleep(self.rng.choice((0.01, 0.05, 0.3)))
            if not self.is_sending:
                return
            with suppress(TrimqError):
                receipt = await mq.send("jobs", f"m{number}")
                self.acknowledged[f"m{number}"] = receipt.queue.id, receipt.offset

    async def consume(self, mq, mode: str) -> None:
        async def handle(message) -> None:
            self.received[mode].add(message.text)

        async with getattr(mq, mode)("jobs", group=mode, start=Start.FIRST) as jobs:
            await jobs.run(handle)

    async def run(self) -> None:
        sim, rng = self.sim, self.rng
        async with sim.client() as mq, trio.open_nursery() as nursery:
            await mq.admin.create_topic("jobs", queues=2)
            for mode in self.received:
                nursery.start_soon(self.consume, mq, mode)
            await trio.sleep(2)
            nursery.start_soon(self.send, mq)
            survivor = rng.choice(sim.nodes)
            kept = await self.lose_all_but(survivor)
            before = set(self.acknowledged)
            self.reached["accepted losses"] += len(before - kept)
            await self.continue_from(survivor)
            others = [node for node in sim.nodes if node is not survivor]
            returning = [node for node in others if rng.random() < 0.6]
            await self.come_back(returning, survivor)
            for node in others:
                await add_again(mq, node)
            await survivor.kill(power=rng.random() < 0.5)
            await trio.sleep(4)
            self.is_sending = False
            await trio.sleep(12)
            later, found = self.acknowledged.keys() - before, Counter(await stored(mq))
            assert len(later) > 3, "the group does not accept messages"
            assert not (missing := (kept | later) - found.keys()), f"lost {sorted(missing)}"
            assert max(found.values()) == 1, f"stored twice: {found.most_common(1)}"
            for mode, received in self.received.items():
                await sim.until(lambda received=received: kept | later <= received, 120)
                assert not (missing := (kept | later) - received), f"{mode} skipped {sorted(missing)}"
            nursery.cancel_scope.cancel()

    async def lose_all_but(self, survivor: SimNode) -> set[str]:
        """Stop every node, and return the acknowledged messages that the survivor has."""
        await trio.sleep(self.rng.uniform(0.5, 2))
        if self.rng.random() < 0.7:
            self.sim.isolate(survivor, from_clients=self.rng.random() < 0.5)
            await trio.sleep(self.rng.uniform(0.1, 8))
        (replica,) = survivor.replicas()
        tid = replica.state.topics.get(b"jobs").tid
        ends = [replica.store.queues.next_offset(key_of(tid, queue)) for queue in range(2)]
        for node in self.rng.sample(self.sim.nodes, len(self.sim.nodes)):
            await node.kill(power=self.rng.random() < 0.5)
        await trio.sleep(0.1)
        self.sim.net.heal()
        return {text for text, (queue, offset) in self.acknowledged.items() if offset < ends[queue]}

    async def continue_from(self, survivor: SimNode) -> None:
        await trio.sleep(self.rng.choice((0, 3, 70)))
        if self.rng.random() < 0.4:
            with trio.move_on_after(self.rng.uniform(0, 0.04)) as attempt:
                await recover(survivor)
            self.reached["interrupted"] += attempt.cancelled_caught
            survivor.disks[GROUP].crash()
            survivor.boots += 1
        await recover(survivor)
        await survivor.start()
        assert await self.sim.until(lambda: self.sim.leader(GROUP) is survivor, 10), "the survivor does not lead"
        await trio.sleep(self.rng.uniform(0.2, 3))

    async def come_back(self, nodes: list[SimNode], survivor: SimNode) -> None:
        """Start old members that can reach the survivor, the name server or both. Then cut them off from both."""
        sim = self.sim
        for node in nodes:
            informant, hidden = self.rng.choice((("survivor", NAMESRV_IP), ("name server", survivor.ip), ("both", "")))
            self.reached[f"fenced by {informant}"] += 1
            if hidden:
                self.cut(node, hidden)
            await node.start()
        await self.watch(nodes, 3)
        assert all(map(is_fenced, nodes)), "a member that returned is not fenced"
        votes = [node.disks[GROUP].hard_state() for node in nodes]
        for node in nodes:
            self.cut(node, NAMESRV_IP)
            self.cut(node, survivor.ip)
            if node.up:
                await node.kill(power=True)
            await node.start()
        await self.watch(nodes, 3)
        assert not any(node.replicas() for node in nodes), "a fenced member runs"
        assert votes == [node.disks[GROUP].hard_state() for node in nodes], "a fenced member has voted"
        sim.net.heal()

    def cut(self, node: SimNode, other: str) -> None:
        self.sim.net.partition(node.ip, other)
        self.sim.net.partition(other, node.ip)

    async def watch(self, nodes: list[SimNode], seconds: float) -> None:
        for _ in range(round(seconds / 0.02) if nodes else 0):
            await trio.sleep(0.02)
            replicas = [replica for node in nodes for replica in node.replicas()]
            assert not any(each.replicator.leads or each.replicator.serves_reads for each in replicas), (
                "an old member serves"
            )


def explore(seed: int, reached: Counter[str]) -> str:
    """Run one disaster. Return its violation, or ""."""
    settings = SimSettings(nodes=5 if seed % 4 == 3 else 3, **SETTINGS)
    try:
        run_simulation(lambda sim: Disaster(sim, reached).run(), seed=seed, settings=settings)
    except* AssertionError as errors:
        violation = f"seed {seed}: {first_cause(errors)}"
    else:
        violation = ""
    return violation


def campaign(explore, module: str, description: str) -> int:
    parser = argparse.ArgumentParser(prog=f"python -m tests.spec.{module}", description=description)
    parser.add_argument("--seeds", type=int, default=300, help="number of runs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)  # a killed broker logs errors
    reached, violations = Counter[str](), 0
    for seed in range(options.first, options.first + options.seeds):
        if violation := explore(seed, reached):
            violations += 1
            print(violation, flush=True)
    print(", ".join(f"{name} {count}" for name, count in sorted(reached.items())))
    print(f"runs: {options.seeds}, violations: {violations}")
    return int(violations > 0)


if __name__ == "__main__":
    sys.exit(campaign(explore, "recovery", __doc__))
