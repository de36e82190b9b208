"""Pop consumers of logical queues that move. This is part of the `Moves` feature.

One consumer group pops the ordered topic in order, and another pops the burst topic. Both fail or abandon some messages
and hold others for seconds, so that queues move with messages in flight and retries pending.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import timedelta

import trio

from tests.sim.features.base import Feature
from trimq import Received, Start
from trimq.errors import TrimqError

__all__ = ["MovingPops"]

INVISIBLE_S = 6.0
MEMBERS = 2


class MovingPops:
    """The members of one consumer group, and their history."""

    def __init__(self, feature: Feature, topic: str, *, ordered: bool) -> None:
        self._feature = feature
        self._topic = topic
        self._ordered = ordered
        self._group = "sim-pop-ordered" if ordered else "sim-pop"
        self._rng = feature.rng(self._group)
        self._seen: set[bytes] = set()  # membership only
        self._acknowledged: dict[bytes, int] = {}
        """The attempt whose acknowledgement was confirmed."""
        self._processed: set[bytes] = set()  # membership only
        self._next: Counter[str] = Counter()
        """The lowest unprocessed number for each order key."""
        self._returned: list[bytes] = []
        self._overtaking: list[bytes] = []

    def start(self, readers: trio.Nursery) -> None:
        for _ in range(MEMBERS):
            readers.start_soon(self._member)

    async def _member(self) -> None:
        while True:
            try:
                async with (
                    self._feature.connect() as client,
                    client.pop(
                        self._topic, group=self._group, ordered=self._ordered, start=Start.FIRST, invisible=INVISIBLE_S
                    ) as consumer,
                    trio.open_nursery() as handlers,
                ):
                    while True:
                        for message in await consumer.receive(max=4):
                            handlers.start_soon(self._handle, message)
            except TrimqError:  # it could not join the group
                await trio.sleep(0.5)

    async def _handle(self, message: Received) -> None:
        body, luck = message.body, self._rng.random()
        first = body not in self._seen
        self._seen.add(body)
        if message.attempt > self._acknowledged.get(body, message.attempt):
            self._returned.append(body)
        if self._ordered:
            key, number = body.decode().split(":")
            if int(number) > self._next[key]:
                self._overtaking.append(body)
        if first and luck < 0.05:
            self._feature.reached("popped message abandoned")
            return
        if first and luck < 0.15:
            await self._feature.tried(message.retry, after=timedelta(seconds=0.5))
            return
        await trio.sleep(2.0 if luck > 0.85 else 0.02)
        self._processed.add(body)
        if self._ordered:
            self._next[key] = max(self._next[key], int(number) + 1)
        if await self._feature.tried(message.ack):
            self._acknowledged[body] = max(message.attempt, self._acknowledged.get(body, 0))

    def missing(self, owed: Iterable[bytes]) -> list[bytes]:
        return [body for body in owed if body not in self._processed]

    def validate(self, owed: Iterable[bytes]) -> list[str]:
        report = self._feature.missing
        return [
            *report("unprocessed", self.missing(owed), f"messages that {self._group} did not get"),
            *report("left out", self._overtaking, f"messages that {self._group} got before their predecessors"),
            *report("twice", self._returned, f"messages that came back to {self._group} after their acknowledgement"),
        ]
