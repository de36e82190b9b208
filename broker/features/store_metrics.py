"""The leader's metrics that need reads from the store: pending timer messages, and the age of the oldest message.

A background task does the reading, and a scrape goes without these metrics if it is late: a hung disk must not take
down the page that shows it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from broker.features.delay_routing import TIMER_TOPIC
from broker.features.feature import Feature, ReplicaContext
from broker.features.timer import UNIT_WORDS, TimerService
from broker.histogram import Histogram
from broker.hooks import background_task
from broker.metadata.ops import key_of
from broker.server.metrics import Family, gauge
from broker.store.errors import StoreError

__all__ = ["StoreMetrics"]

READ_TIMEOUT_S: Final = 2.0
TIMERS_MAX: Final = 1_000_000
"""With more index entries of timers, a scrape does not read their due times."""
SLICE: Final = 4_096
DUE_WITHIN_S: Final = (0, 5, 60, 300, 900, 3_600, 14_400, 28_800, 86_400)
"""Zero for those that are overdue; the other bounds are RocketMQ's."""


class StoreMetrics(Feature):
    """One per replica."""

    def __init__(self, replica: ReplicaContext, timers: TimerService) -> None:
        super().__init__(replica)
        self._timers = timers
        self._request, self._requests = trio.open_memory_channel[tuple[list[Family], trio.Event]](1)

    async def families(self) -> list[Family]:
        """Nothing where this replica does not lead."""
        found, done = list[Family](), trio.Event()
        if self._replicator.is_ready:
            with suppress(trio.WouldBlock), trio.move_on_after(READ_TIMEOUT_S):
                self._request.send_nowait((found, done))
                await done.wait()
        return found.copy()

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve scrapes until cancelled."""
        task_status.started()
        async for found, done in self._requests:
            with suppress(LookupError, StoreError, OSError):  # deleted meanwhile, or damaged
                found += await self._retention()
                found += await self._timer_families()
            done.set()

    async def _retention(self) -> list[Family]:
        if (stored_ms := await self._store.earliest_time()) < 0:
            return []
        age_ms = max(0, self._clock.wall_ms() - stored_ms)
        return [gauge("rocketmq_storage_message_reserve_time_milliseconds", "Age of the oldest message.", age_ms)]

    async def _timer_families(self) -> list[Family]:
        topic, waiting = self._state.topics.get(TIMER_TOPIC.encode()), self._timers.waiting()
        keys = [] if topic is None else [key_of(topic.tid, queue) for queue in range(topic.write_queues)]
        enqueued = sum(map(self._store.queues.next_offset, keys))
        admitted = sum(map(self._admission.view.next_offset, keys)) if self._replicator.is_ready else enqueued
        families = [
            Family("rocketmq_timer_enqueue_total", "counter", "Timer messages ever stored.", [({}, enqueued)]),
            gauge("rocketmq_timer_enqueue_lag", "Timer messages accepted and not indexed yet.", admitted - enqueued),
        ]
        if sum(end - start for start, end in waiting.values()) > TIMERS_MAX:
            return families
        now_ms, remaining, overdue_ms = self._clock.wall_ms(), Histogram(DUE_WITHIN_S), 0
        for queue, (start, end) in waiting.items():
            for first in range(start, end, SLICE):
                words = await self._store.queues.units(keys[queue], first, min(SLICE, end - first))
                dues = enumerate(words[2::UNIT_WORDS], first)
                pending = [due - now_ms for offset, due in dues if self._state.timers.waits(queue, due, offset)]
                remaining.add_all([each / 1000 for each in pending])
                overdue_ms = max(overdue_ms, -min(pending, default=0))
                await trio.lowlevel.checkpoint()
        bounded = zip(DUE_WITHIN_S[1:], remaining.counts[1:], strict=False)
        return [
            *families,
            gauge("rocketmq_timing_messages", "Timer messages that are not delivered yet.", sum(remaining.counts)),
            gauge("rocketmq_timer_dequeue_lag", "Timer messages that are overdue.", remaining.counts[0]),
            gauge("rocketmq_timer_dequeue_latency_milliseconds", "How overdue the first of them is.", overdue_ms),
            Family(
                "rocketmq_timer_message_snapshot",
                "gauge",
                "Timer messages that are due within the bound, and after the bound before it.",
                [({"timer_bound_s": str(bound)}, count) for bound, count in bounded],
            ),
        ]
