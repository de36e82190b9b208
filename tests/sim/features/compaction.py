"""Keys of a compacted topic are set and deleted while compaction passes are interrupted and retention runs.

A single task writes and retries each message until it is acknowledged, so the latest value of each key is known. At the
end, every replica must serve exactly these values, each at the offset in its receipt. A table that followed the topic
throughout must hold the same values.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import ClassVar
from unittest.mock import patch

import trio

from broker.topics import compaction
from tests.sim.features.base import READ_WITHIN_S, Feature
from tests.sim.world import World
from trimq import Message, PullConsumer, Queue, Received

__all__ = ["Compaction"]

KEYS = 12


class Compaction(Feature):
    name: ClassVar[str] = "compaction"
    states: ClassVar[tuple[str, ...]] = ("value compacted away", "key deleted")
    rare: ClassVar[tuple[str, ...]] = ("value outlived its segment", "tombstone forgotten")
    pause_s: ClassVar[float] = 0.3

    def __init__(self, world: World, stack: AsyncExitStack) -> None:
        super().__init__(world, stack)
        self._sent: dict[int, Message] = {}
        self._newest: dict[str, bytes] = {}
        """The latest value of each key. An empty value is a tombstone."""
        self._positions: dict[str, int] = {}

    async def open(self) -> None:
        self.stack.enter_context(
            patch.multiple(
                compaction,
                POLL_INTERVAL_S=self.rng("pace").choice((0.5, 0.5, 0.5, 12.0)),  # 12.0 makes retention wait
                NEW_BYTES_MIN=1,
                BLOCK_BYTES=2_000,
                BLOCKS_IN_FLIGHT=2,
                READ_COUNT=3,
                KEYS_MAX=self.rng("pass").choice((4, 100)),
            )
        )
        self.mq = await self.client()
        self._queue = Queue(self.topic, self.world.groups[0], 0)
        await self.firmly(self.mq.admin.create_topic, self.topic, queues=1, groups=[self._queue.group], compacted=True)
        self._table = await self.stack.enter_async_context(self.mq.table(self.topic))

    async def run(self, readers: trio.Nursery) -> None:
        rng = self.rng("writes")
        async with self.mq.producer("sim-compaction") as producer:
            while len(self._sent) < KEYS or await self.pause(rng):
                # Write each key once, then favour low keys so that the values of high keys age.
                key = f"k{len(self._sent) if len(self._sent) < KEYS else int(KEYS * rng.random() ** 3)}"
                body = b"" if rng.random() < 0.2 else rng.randbytes(rng.choice((8, 300, 2_500)))
                message = Message(topic=self.topic, body=body, keys=[key])
                receipt = await self.store(producer, message, self._queue)
                self._sent[len(self._sent) if receipt.offset < 0 else receipt.offset] = message
                self._newest[key], self._positions[key] = body, int(receipt.offset_id[-16:], 16)
                self.reached("key deleted", not body)

    async def finish(self) -> None:
        await self.firmly(self._table.sync)
        # If tombstones are kept for only seconds, a partitioned reader may miss one.
        known = {
            key: value for key, value in self._table.items() if self._newest[key] or not self.world.plan.retention_s
        }
        self._compare("the table that followed", known)
        async with self.mq.pull() as reader:
            for node in self.world.nodes:
                if (replica := self.world.replica(node, self._queue.group)) is None:
                    continue
                found = await self._read(reader, f"{node.ip}:{replica.config.listen_port}")
                values = {each.keys[0]: each.body for each in found}
                self._compare(node.name, values)
                moved = [each.offset for each in found if self._sent.get(each.offset, each).id != each.id]
                self.violations += self.missing("swap", moved, f"offsets of {node.name} have another message")
                first = replica.store.log.first_position
                self.reached("value compacted away", len(self._sent) - len(found))
                self.reached("tombstone forgotten", len(self._newest) - len(values))
                self.reached("value outlived its segment", sum(self._positions[key] < first for key in values))

    async def _read(self, reader: PullConsumer, address: str) -> list[Received]:
        found: list[Received] = []
        at = 0
        with trio.fail_after(READ_WITHIN_S):
            while at <= max(self._sent):
                batch = await self.firmly(reader.read, self._queue, at, max=256, wait=0.5, replica=address)
                found += batch.messages
                at = batch.next_offset
        return found

    def _compare(self, who: str, values: dict[str, bytes]) -> None:
        wrong = [key for key, body in self._newest.items() if values.get(key, b"") != body]
        self.violations += self.missing("lost", wrong, f"keys do not have their newest value at {who}")

    def validate(self) -> list[str]:
        return self.violations
