"""The leader's metrics that need reads from the store: pending timer messages, and the age of the oldest message.

A background task does the reading, and a scrape omits these metrics if that task is late. A hung disk must not take
down the page that would reveal it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from broker.deferred.delay_routing import TIMER_TOPIC
from broker.deferred.timer import UNIT_WORDS, TimerService
from broker.histogram import Histogram
from broker.hooks import Component, background_task
from broker.log.admission import Admission
from broker.log.steady_time import stored_shift_ms
from broker.metadata.ops import key_of
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from trimq.env import Clock
from trimq.prometheus import Family, gauge

__all__ = ["StoreMetrics"]

READ_TIMEOUT_S: Final = 2.0
TIMERS_MAX: Final = 1_000_000
"""If there are more timer index entries than this, a scrape does not read their due times."""
SLICE: Final = 4_096
DUE_WITHIN_S: Final = (0, 5, 60, 300, 900, 3_600, 14_400, 28_800, 86_400)
"""The bucket bounds. Zero is for overdue messages, and the others are RocketMQ's."""


class StoreMetrics(Component):
    """Computes the store metrics of one replica."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        timers: TimerService,
    ) -> None:
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._timers = timers
        self._request, self._requests = trio.open_memory_channel[tuple[list[Family], trio.Event]](1)

    async def families(self) -> list[Family]:
        """Return the metrics. The list is empty except on the leader."""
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
            with suppress(LookupError, StoreError, OSError):  # deleted in the meantime, or corrupt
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
            Family("rocketmq_timer_enqueue_total", "counter", "Total timer messages stored.", [({}, enqueued)]),
            gauge("rocketmq_timer_enqueue_lag", "Timer messages accepted but not yet indexed.", admitted - enqueued),
        ]
        if sum(end - start for start, end in waiting.values()) > TIMERS_MAX:
            return families
        now_ms = self._clock.wall_ms() + stored_shift_ms(self._state.tables)
        remaining, overdue_ms = Histogram(DUE_WITHIN_S), 0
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
            gauge("rocketmq_timing_messages", "Timer messages not yet delivered.", sum(remaining.counts)),
            gauge("rocketmq_timer_dequeue_lag", "Timer messages that are overdue.", remaining.counts[0]),
            gauge(
                "rocketmq_timer_dequeue_latency_milliseconds",
                "Time by which the oldest overdue timer message is late.",
                overdue_ms,
            ),
            Family(
                "rocketmq_timer_message_snapshot",
                "gauge",
                "Timer messages due after the previous bound and within this one.",
                [({"timer_bound_s": str(bound)}, count) for bound, count in bounded],
            ),
        ]
