"""Where the queues ended when a loss was accepted, for the consumers whose subscriptions were lost too.

The broker cannot tell those from new consumers. So for a while, every consumer group without an offset starts no later
than there, and misses nothing that was sent between the recovery and its return.
"""

from __future__ import annotations

import logging
from typing import Final

import trio

from broker.hooks import Component, leader_task, on_term_end
from broker.log.admission import Admission
from broker.log.requests import Refused
from broker.metadata.row_kinds import RECOVERED_AT, REWOUND_AT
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
        self._term_began: tuple[int, float] | None = None
        """In log time and on the monotonic clock, so that a clock that leaps forward does not end the wait."""

    @property
    def apply(self) -> bool:
        """Whether consumers are still expected back. The time counts from when the last logical queue has resumed."""
        rows, now_ms = self._admission.view.tables.rows, self._admission.log_time()
        if (recovered_ms := rows.single(RECOVERED_AT)) is None:
            return False
        if self._term_began is not None:
            now_ms = min(now_ms, self._term_began[0] + round((trio.current_time() - self._term_began[1]) * 1000))
        return now_ms < max(recovered_ms, rows.single(REWOUND_AT) or 0) + RETURN_MS

    def of(self, queue: Queue) -> int:
        """Return a queue's end at the recovery, or its first offset if that is unknown."""
        return max(queue.bounds()[0], self.by_key.get(queue.key, 0))

    @leader_task
    async def find_all(self) -> None:
        recovered_ms = self._admission.view.tables.rows.single(RECOVERED_AT)
        if recovered_ms is None:
            return
        self._term_began = self._admission.log_time(), trio.current_time()
        async for topic in Sliced(self._admission.state.topics.all() if self.apply else (), 64):
            async for queue in Sliced(self._queues.served(topic), 16):
                try:
                    self.by_key[queue.key] = await queue.offset_at(recovered_ms)
                except (LookupError, OSError, Refused, StoreError) as error:
                    log.warning("cannot find where a queue ended", extra={"topic": topic.name, "error": str(error)})

    @on_term_end
    def end_term(self) -> None:
        self.by_key.clear()
        self._term_began = None
