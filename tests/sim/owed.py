"""The last check of a run: pending messages are delivered after a restart of the whole cluster.

Messages are left pending in every possible way: popped but not acknowledged, failed and waiting for a retry, and sent
(with or without a delay) to consumer groups that have only polled an empty topic. Then all machines go down together,
cleanly or not, with their indexes sealed as they would be after a minute. Consumers with default settings must then
receive all of these messages.
"""

from __future__ import annotations

from datetime import timedelta

import trio

from broker.store.queue_index import INDEX_DIR
from tests.sim.features.base import DONE_WITHIN_S, Feature
from trimq import Client, Message, Queue, Received, Retry, Start

__all__ = ["Owed"]

WORK = 2
"""Messages per queue. For the idle consumer groups, every second message is delayed."""
INVISIBLE_S = 1.0
AGAIN = timedelta(seconds=1)
READY_WITHIN_S = 45.0
POPPED, WAITED, FAILED, SUBSCRIBED = "owed-popped", "owed-waited", "owed-failed", "owed-subscribed"


class Owed(Feature):
    """Not drawn like other features. It runs with every seed whose plan has no retention."""

    name = "owed"

    async def check(self) -> list[str]:
        """Run the check on the healed cluster and return all violations."""
        self.catch_up()
        async with self.connect() as mq:
            busy, idle = await self.create(mq), await self.create(mq, self._idle)
            await self._only_wait(mq)
            await self._send(mq, busy, None)
            await self._take_and_fail(mq, WORK * len(busy))
            await self._send(mq, idle, AGAIN)
        await self._restart()
        self.catch_up()
        wanted = {group: set(self._bodies(busy if group in (POPPED, FAILED) else idle)) for group in self._groups}
        async with self.connect() as mq, trio.open_nursery() as nursery:
            for group, missing in wanted.items():
                nursery.start_soon(self._collect, mq, group, missing)
        return [
            f"owed: {group} did not get {len(missing)} of its messages after everything restarted: {min(missing)}"
            for group, missing in wanted.items()
            if missing
        ]

    _groups = (POPPED, WAITED, FAILED, SUBSCRIBED)

    @property
    def _idle(self) -> str:
        return f"{self.topic}-idle"

    @staticmethod
    def _bodies(queues: list[Queue]) -> list[str]:
        return [f"{queue} {number}" for queue in queues for number in range(WORK)]

    async def _send(self, mq: Client, queues: list[Queue], later: timedelta | None) -> None:
        async with mq.producer(self.name) as producer:
            for queue in queues:
                for number in range(WORK):
                    body = f"{queue} {number}".encode()
                    delay = later if number % 2 else None
                    await self.store(producer, Message(topic=queue.topic, body=body, delay=delay), queue)

    async def _only_wait(self, mq: Client) -> None:
        # A pop that the broker still holds may lease a message after its client left, so keep the lease short.
        async with mq.pop(self._idle, group=WAITED, invisible=INVISIBLE_S) as jobs:
            await jobs.receive(wait=0.5)
        async with mq.subscribe(self._idle, group=SUBSCRIBED):
            pass

    async def _take_and_fail(self, mq: Client, count: int) -> None:
        taken: set[bytes] = set()  # membership only
        failed: set[bytes] = set()  # membership only

        async def fail(message: Received) -> None:
            failed.add(message.body)
            raise Retry(after=AGAIN)

        async with mq.pop(self.topic, group=POPPED, invisible=INVISIBLE_S, start=Start.FIRST) as jobs:
            with trio.move_on_after(DONE_WITHIN_S):
                while len(taken) < count:
                    taken.add((await anext(jobs)).body)
        async with (
            mq.subscribe(self.topic, group=FAILED, start=Start.FIRST) as consumer,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(consumer.run, fail)
            await self.until(lambda: len(failed) == count)
            consumer.stop()
        await trio.sleep(2 * INVISIBLE_S)  # by now the messages are in the retry topics

    async def _restart(self) -> None:
        """Restart all machines at once, after a clean stop, a kill or a power loss."""
        world = self.world
        for node in world.nodes:
            for disk in node.disks.values():
                disk.capacity = 1 << 40  # a full disk may outlast the other faults, and would refuse this snapshot
            for replica in node.replicas():
                await replica.store.snapshot()
        how = self.rng("restart").choice(("stop", "kill", "power"))
        world.trace("everything restarts", how)
        self.reached(f"everything restarted: {how}")
        async with trio.open_nursery() as nursery:
            for node in world.nodes:
                if how == "stop":
                    nursery.start_soon(node.stop)
                else:
                    await node.kill(power=how == "power")
        if "rot" in world.plan.faults:
            self._rot_indexes()
        for node in world.nodes:
            await node.start()
        await world.until(lambda: all(world.leader(group) is not None for group in world.groups), READY_WITHIN_S)

    def _rot_indexes(self) -> None:
        """Flip a bit in each index file of one machine. In a run this short, they are read only after a restart."""
        rng = self.rng("rot")
        for disk in self.world.nodes[self.world.plan.rotten].disks.values():
            for path in disk.paths():
                if path.startswith(INDEX_DIR + "/") and (size := len(disk.content(path))):
                    disk.flip(path, rng.randrange(size), 1 << rng.randrange(8))

    async def _collect(self, mq: Client, group: str, missing: set[str]) -> None:
        """Consume with default settings until nothing is missing or the wait times out."""

        async def handle(message: Received) -> None:
            missing.discard(message.body.decode())

        topic = self.topic if group in (POPPED, FAILED) else self._idle
        opened = mq.pop(topic, group=group) if group in (POPPED, WAITED) else mq.subscribe(topic, group=group)
        async with opened as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(consumer.run, handle)
            await self.until(lambda: not missing)
            consumer.stop()
