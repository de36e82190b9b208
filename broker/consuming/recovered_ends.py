"""Where the queues ended when a loss was accepted, for the consumers whose subscriptions were lost too.

The broker cannot tell those from new consumers. So for a while, every consumer group without an offset starts no later
than there, and misses nothing that was sent between the recovery and its return.
"""

from __future__ import annotations

import logging
from typing import Final

import trio

from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.row_kinds import RECOVERED_AT
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.topics.queue import Queue
from broker.topics.resolver import Queues

__all__ = ["RecoveredEnds"]

log = logging.getLogger(__name__)

RETURN_MS: Final = 600_000
"""How long after a recovery running consumers are expected back. RocketMQ's clients need about a minute."""


class RecoveredEnds(Component):
    def __init__(self, admission: Admission, queues: Queues) -> None:
        self._admission = admission
        self._queues = queues
        self._ends: dict[int, int] | None = None
        """By queue key. None if no consumers are expected back."""
        self._highest_topic = 0

    @property
    def is_recent(self) -> bool:
        return self._ends is not None

    def of(self, queue: Queue) -> int:
        """Return a queue's end at a recent recovery, or else its current end. Logical queues are rewound separately."""
        first, end = queue.bounds()
        if self._ends is None or queue.topic.renumbers:
            return end
        return first if queue.topic.tid > self._highest_topic else max(first, self._ends.get(queue.key, end))

    @leader_task
    async def run_term(self) -> None:
        tables = self._admission.view.tables
        recovered_ms = tables.rows.single(RECOVERED_AT)
        if recovered_ms is None or (left_ms := recovered_ms + RETURN_MS - self._admission.log_time()) <= 0:
            return
        self._ends, self._highest_topic = {}, tables.topics.highest
        try:
            with trio.move_on_after(left_ms / 1000):
                await self._find(self._ends, recovered_ms)
                await trio.sleep_forever()
        finally:
            self._ends = None

    async def _find(self, ends: dict[int, int], recovered_ms: int) -> None:
        async for topic in Sliced(self._admission.state.topics.all(), 16):
            async for queue in Sliced(() if topic.renumbers else self._queues.served(topic), 16):
                try:
                    ends[queue.key] = await queue.offset_at(recovered_ms)
                except (LookupError, OSError, StoreError) as error:
                    log.warning("cannot find where a queue ended", extra={"topic": topic.name, "error": str(error)})
                    ends[queue.key] = 0
