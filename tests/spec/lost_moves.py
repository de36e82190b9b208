"""Random losses of the moves of logical queues. Run a campaign with `python -m tests.spec.lost_moves`.

Queues are created and moved under load. Then some replica groups are recovered from copies of their stores that were
taken at different times. The accepted loss is what such a group stored after its copy was taken. Every queue must get
one owner again, and running consumers must receive everything else.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import suppress

import trio

from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.spec.recovery import campaign, recover
from tests.support.bugs import run_simulation
from trimq import Start
from trimq.admin.placement import Placement
from trimq.errors import TrimqError, first_cause
from trimq.sim import Simulation

TOPIC = "orders"


def copy_of(sim: Simulation, group: str) -> dict[str, bytes]:
    disk = sim.nodes[0].disks[group]
    return {path: disk.content(path) for path in disk.paths()}


async def recover_from(sim: Simulation, copies: dict[str, dict[str, bytes]]) -> None:
    (node,) = sim.nodes
    await node.kill()
    for group, files in copies.items():
        disk = node.disks[group]
        for path in disk.paths():
            disk.remove(path)
        for path, content in files.items():
            disk.replace(path, content)
        await recover(node, group)
    await node.start()


class LostMoves:
    def __init__(self, sim: Simulation, reached: Counter[str]) -> None:
        self.sim, self.rng, self.reached = sim, sim.rng, reached
        self.cluster = Deployment(sim, Setup())
        self.copies: dict[str, dict[str, bytes]] = {}
        self.is_recovered = False
        self.sent = 0
        self.required: list[str] = []
        self.finished: dict[str, set[str]] = {"subscribe": set(), "pop": set()}

    async def send(self, mq, owners: dict[int, str]) -> None:
        for _ in range(self.rng.randint(1, 6)):
            self.sent += 1
            with suppress(TrimqError):
                queue = (await mq.send(TOPIC, f"m{self.sent}", order_key=str(self.rng.random()))).queue.id
                if self.is_recovered or owners[queue] not in self.copies:
                    self.required.append(f"m{self.sent}")

    async def consume(self, mq, mode: str) -> None:
        async def handle(message) -> None:
            self.finished[mode].add(message.text)

        async with getattr(mq, mode)(TOPIC, group=mode, start=Start.FIRST) as orders:
            await orders.run(handle)

    async def run(self) -> None:
        sim, rng = self.sim, self.rng
        await self.cluster.wait_ready(sim.groups)
        steps = rng.randint(2, 6)
        copied_before = {group: rng.randrange(steps + 1) for group in rng.sample(sim.groups, rng.randint(1, 3))}
        if len(copied_before) == len(sim.groups):
            copied_before[sim.groups[0]] = steps  # somebody must remember the topic
        owners: dict[int, str] = {}
        async with self.cluster.connect(timeout=5) as mq, trio.open_nursery() as nursery:
            for step in range(steps + 1):
                self.copies |= {group: copy_of(sim, group) for group, at in copied_before.items() if at == step}
                if step < steps:
                    total = len(owners) + (rng.random() < 0.3) or 2
                    owners = {queue: rng.choice(sim.groups) for queue in range(total)}
                    await (await Placement.of(mq.admin.session, TOPIC)).change(owners)
                    for mode in self.finished if step == 0 else ():
                        nursery.start_soon(self.consume, mq, mode)
                    await self.send(mq, owners)
                    await trio.sleep(rng.choice((0, 0.5, 6)))
            await recover_from(sim, self.copies)
            self.is_recovered = True
            await self.cluster.wait_ready(sim.groups)
            await self.send(mq, owners)
            if rng.random() < 0.3:
                await trio.sleep(rng.uniform(0, 12))
                await sim.nodes[0].kill()
                await sim.nodes[0].start()
            await trio.sleep(20)
            await self.verify(mq)
            nursery.cancel_scope.cancel()

    async def verify(self, mq) -> None:
        placement = await Placement.of(mq.admin.session, TOPIC)
        if not placement.chains:
            self.reached["topic lost"] += 1
            assert not self.required, f"lost {self.required}"
            return
        for moves in range(2):
            before = len(self.required)
            await self.send(mq, placement.owners)
            assert len(self.required) > before, "the topic does not accept messages"
            if not moves:
                await placement.change({queue: self.rng.choice(self.sim.groups) for queue in placement.owners})
        found = []
        async with mq.pull() as reader:
            for queue in await reader.queues(TOPIC):
                offset, end = await reader.bounds(queue)
                while offset < end:
                    batch = await reader.read(queue, offset)
                    assert batch.next_offset > offset, f"queue {queue.id} is stuck at {offset}"
                    found += [message.text for message in batch.messages]
                    offset = batch.next_offset
        assert not (missing := set(self.required) - set(found)), f"lost {sorted(missing)}"
        assert len(found) == len(set(found)), "stored twice"
        self.reached["accepted losses"] += self.sent - len(self.required)
        for mode, finished in self.finished.items():
            await self.sim.until(lambda finished=finished: finished >= set(self.required), 120)
            assert not (missing := set(self.required) - finished), f"{mode} skipped {sorted(missing)}"


def explore(seed: int, reached: Counter[str]) -> str:
    """Run one disaster. Return its violation, or ""."""
    violation = ""
    try:
        with simulated_tools():
            run_simulation(lambda sim: LostMoves(sim, reached).run(), seed=seed, settings=Setup().settings(groups=3))
    except* (AssertionError, TrimqError, trio.TooSlowError) as errors:
        violation = f"seed {seed}: {first_cause(errors)!r}"
    return violation


if __name__ == "__main__":
    sys.exit(campaign(explore, "lost_moves", __doc__))
