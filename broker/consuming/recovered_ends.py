"""Where the queues ended when a loss was accepted, for the consumers whose subscriptions were lost too.

The broker cannot tell those from new consumers. So for a while, every consumer group without an offset starts no later
than there, and misses nothing that was sent between the recovery and its return.
"""

from __future__ import annotations

import logging
from typing import Final

from broker.hooks import Component, leader_task, on_term_end
from broker.log.admission import Admission
from broker.log.requests import Refused
from broker.metadata.row_kinds import RECOVERED_AT, REWOUND_AT
from broker.metadata.topics import Topic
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
        self.by_key: dict[int, int] = {}
        """A queue that is not listed is newer than the recovery, or has not been looked up yet."""

    def apply_to(self, topic: Topic) -> bool:
        """Return whether a topic's consumers are still expected back. Logical queues resume some time later."""
        since_ms = self._admission.view.tables.rows.single(REWOUND_AT if topic.renumbers else RECOVERED_AT)
        return since_ms is not None and self._admission.log_time() < since_ms + RETURN_MS

    def of(self, queue: Queue) -> int:
        """Return a queue's end at the recovery, or its first offset if that is unknown."""
        return max(queue.bounds()[0], self.by_key.get(queue.key, 0))

    @leader_task
    async def find_all(self) -> None:
        recovered_ms = self._admission.view.tables.rows.single(RECOVERED_AT)
        if recovered_ms is None:
            return
        async for topic in Sliced(self._admission.state.topics.all(), 64):
            async for queue in Sliced(self._queues.served(topic) if self.apply_to(topic) else (), 16):
                try:
                    self.by_key[queue.key] = await queue.offset_at(recovered_ms)
                except (LookupError, OSError, Refused, StoreError) as error:
                    log.warning("cannot find where a queue ended", extra={"topic": topic.name, "error": str(error)})

    @on_term_end
    def end_term(self) -> None:
        self.by_key.clear()
