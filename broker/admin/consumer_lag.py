"""Consumer lag for the metrics pages: in messages, in bytes, and as the age of the oldest message.

The leader reports the backlog of every subscription, even one without members, since that is when lag matters most.

Everything is computed on demand. That may need the disk, so a separate task does it, and a scrape falls back to what is
in memory if that task is late. A hung disk must not take down the metrics that would reveal it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import trio

from broker.admin.task_metrics import task_families
from broker.consuming.backlog.filter_counts import ScanBudget
from broker.consuming.backlog.lag import Backlog, QueueBacklog
from broker.consuming.jobs.counting import JobCounts
from broker.consuming.jobs.states import Reader
from broker.hooks import Component, background_task
from broker.log.requests import Refused
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from trimq.env import Clock
from trimq.message.imports import REDRIVE_PREFIX
from trimq.message.names import is_retry, is_system_group, is_system_topic
from trimq.prometheus import Family, gauge
from trimq.wire.body.jobs import TaskRow

__all__ = ["ConsumerLag"]

READ_S = 2.0
"""How long a scrape waits for ages and sizes."""
PAGES_MAX = 4
"""The maximum number of queued scrapes."""
SERIES_MAX = 5_000
"""The maximum number of group and topic pairs to report. Those with the largest lag are kept."""
KNOWN_MAX = 100_000
"""The maximum number of cached read results."""
SLICE = 256
"""The number of queues to process before yielding to other tasks."""


class _Unread(NamedTuple):
    """A range of offsets in one queue."""

    key: int
    start: int
    end: int


@dataclass(slots=True)
class _Span:
    """The messages from some offset of each queue to its end."""

    unread: Sequence[_Unread]
    age_ms: int | None
    """The age of the oldest message. Like `size`, it is None until it has been read."""
    size: int | None

    @classmethod
    def of(cls, starts: Iterable[tuple[QueueBacklog, int]]) -> _Span:
        unread = list[_Unread]()
        for row, start in starts:
            if start < row.end:
                oldest, tail = row.queue.stored_at(start), row.queue.tail
                # for messages stored before a move, only the count is known
                if oldest is None or oldest[0] != tail.key:
                    return cls((), None, None)
                unread.append(_Unread(*oldest, tail.bounds()[1]))
        known = None if unread else 0
        return cls(unread, known, known)


@dataclass(slots=True)
class _Lag:
    labels: dict[str, str]
    messages: int
    in_flight: int
    unfinished: _Span
    ready: _Span
    """The messages that have not been delivered yet."""

    @classmethod
    def of(cls, labels: dict[str, str], rows: Sequence[tuple[QueueBacklog, int]]) -> _Lag:
        """Sum up backlog rows, each paired with the offset up to which its queue has been pulled."""
        in_flight = sum(row.in_flight(pulled) for row, pulled in rows)
        ready = ((row, row.next_ready(pulled)) for row, pulled in rows)
        unfinished = _Span.of((row, row.oldest) for row, _ in rows)
        messages = sum(row.pending for row, _ in rows)
        return cls(labels, messages, in_flight, unfinished, _Span.of(ready) if in_flight else unfinished)


@dataclass(slots=True)
class _Scrape:
    queues_of: str
    done: trio.Event
    lags: list[_Lag] | None = None
    tasks: Sequence[TaskRow] = ()


class ConsumerLag(Component):
    """Computes the lag metrics of one replica."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        replicator: RaftReplicator,
        clock: Clock,
        backlog: Backlog,
        jobs: JobCounts,
        pulled_to: Callable[[str, str, int], int],
    ) -> None:
        """`pulled_to(group, topic, queue)` returns the offset up to which the group has received messages."""
        self._state = state
        self._store = store
        self._replicator = replicator
        self._clock = clock
        self._pulled_to = pulled_to
        self._backlog = backlog
        self._jobs = jobs
        self._invoke, self._requested = trio.open_memory_channel[_Scrape](PAGES_MAX)
        self._known: dict[tuple[object, ...], int] = {}
        self._scanned = 0

    async def families(self, queues_of: str = "") -> list[Family]:
        """Return the lag by group and topic, or by queue for the topic `queues_of`. Empty except on the leader."""
        if not self._replicator.is_ready:
            return []
        scrape = _Scrape(queues_of, trio.Event())
        with suppress(trio.WouldBlock), trio.move_on_after(READ_S):
            self._invoke.send_nowait(scrape)
            await scrape.done.wait()
        lags = await self._lags(queues_of, ScanBudget(reads=False)) if scrape.lags is None else scrape.lags
        reported = lags[:SERIES_MAX]
        return [
            Family(
                "rocketmq_consumer_lag_messages",
                "gauge",
                "Messages that a consumer group has not finished.",
                [(lag.labels, lag.messages) for lag in reported],
            ),
            Family(
                "trimq_consumer_lag_bytes",
                "gauge",
                "Stored size of a consumer group's queues, from the oldest unfinished message on.",
                [(lag.labels, size) for lag in reported if (size := lag.unfinished.size) is not None],
            ),
            Family(
                "rocketmq_consumer_lag_latency_milliseconds",
                "gauge",
                "Age of the oldest message that a consumer group has not finished.",
                [(lag.labels, age_ms) for lag in reported if (age_ms := lag.unfinished.age_ms) is not None],
            ),
            Family(
                "rocketmq_consumer_inflight_messages",
                "gauge",
                "Messages delivered to a consumer group but not finished yet.",
                [(lag.labels, lag.in_flight) for lag in reported],
            ),
            Family(
                "rocketmq_consumer_ready_messages",
                "gauge",
                "Messages not yet delivered to a consumer group.",
                [(lag.labels, lag.messages - lag.in_flight) for lag in reported],
            ),
            Family(
                "rocketmq_consumer_queueing_latency_milliseconds",
                "gauge",
                "Age of the oldest message not yet delivered to a consumer group.",
                [(lag.labels, age_ms) for lag in reported if (age_ms := lag.ready.age_ms) is not None],
            ),
            gauge(
                "trimq_series_left_out",
                f"Lag series omitted because they are not among the {SERIES_MAX} largest, or their age or size "
                "was not read in time.",
                len(lags) - sum(None not in (lag.unfinished.age_ms, lag.unfinished.size) for lag in reported),
            ),
            *task_families(scrape.tasks[:SERIES_MAX], self._clock.wall_ms()),
        ]

    async def _lags(self, queues_of: str, budget: ScanBudget) -> list[_Lag]:
        """Return the lags, largest first."""
        lags: list[_Lag] = []
        for group in list(self._state.groups.all()):
            await self._share(4)
            # The group that records redrives never has a consumer, so its lag must not raise an alert.
            internal = is_system_group(group.name) or group.name.startswith(REDRIVE_PREFIX)
            for topic in await self._backlog.topics(group):
                if queues_of not in ("", topic.name):
                    continue
                labels = {
                    "consumer_group": group.name,
                    "topic": topic.name,
                    "is_retry": str(is_retry(topic.name)).lower(),
                    "is_system": str(internal or is_system_topic(topic.name)).lower(),
                }
                rows = [
                    (row, self._pulled_to(group.name, topic.name, row.queue.number))
                    for row in await self._backlog.of(group, topic, budget)
                ]
                if queues_of:
                    lags += [_Lag.of({**labels, "queue_id": str(row[0].queue.number)}, [row]) for row in rows]
                else:
                    lags.append(_Lag.of(labels, rows))
                await self._share(4 + len(rows))
        return sorted(lags, key=lambda lag: -lag.messages)

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve scrapes until cancelled."""
        task_status.started()
        async for scrape in self._requested:
            with suppress(Refused, StoreError, OSError):
                scrape.lags = await self._lags(scrape.queues_of, await self._backlog.begin())
                await self._read_details(scrape.lags[:SERIES_MAX])
                if not scrape.queues_of:
                    scrape.tasks, _ = await self._jobs.rows(self._is_task)
            scrape.done.set()

    def _is_task(self, reader: Reader) -> bool:
        topic = self._state.topics.get(reader.topic.encode())
        return topic is not None and topic.is_kept

    async def _read_details(self, lags: Sequence[_Lag]) -> None:
        """Fill in ages and sizes. Read the ages first, because alerts depend on them."""
        now_ms = self._clock.wall_ms()
        unfinished = [lag.unfinished for lag in lags if lag.unfinished.unread]
        for span in [*unfinished, *(lag.ready for lag in lags if lag.in_flight and lag.ready.unread)]:
            with suppress(LookupError, StoreError, OSError):  # deleted in the meantime, or corrupt
                # Store times increase with the log position, so reading one record is enough.
                _, oldest = min([(await self._once(self._position, *each[:2]), each) for each in span.unread])
                if stored_ms := await self._once(self._waiting_since, oldest.key, oldest.start):
                    span.age_ms = max(0, now_ms - stored_ms)
        for span in unfinished:
            with suppress(LookupError, StoreError, OSError):
                span.size = sum([await self._once(self._store.queues.size, *each) for each in span.unread])

    async def _waiting_since(self, key: int, offset: int) -> int:
        return await self._store.store_time(key, offset, now_ms=self._clock.wall_ms())

    async def _position(self, key: int, offset: int) -> int:
        if self._store.queues.in_block(key, offset):
            return 0
        return (await self._store.queues.units(key, offset, 1))[0]

    async def _once(self, read: Callable[..., Awaitable[int]], *place: int) -> int:
        """Read through a cache. Stored data never changes, so a group that makes no progress costs no reads."""
        await self._share(1)
        key = (read.__name__, *place)
        if not (found := self._known.get(key)):
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            found = self._known[key] = await read(*place)
        return found

    async def _share(self, queues: int) -> None:
        self._scanned += queues
        if self._scanned >= SLICE:
            self._scanned = 0
            await trio.lowlevel.checkpoint()
