"""The message counts, lag and rates of all topics and consumer groups, fetched once for all pages.

Every list, total and chart comes from the same `Snapshot`, so they are consistent. Rates are computed from offsets: the
produce rate from a topic's end offsets, and the consume rate from a consumer group's progress.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import TypeVar

import trio

from trimq.admin.api import Admin
from trimq.admin.consumers import Lag, is_internal_group
from trimq.admin.session import in_parallel, note_gap, optional
from trimq.admin.topics import TopicInfo, TopicTotal
from trimq.console.arguments import Arguments, Row, integer
from trimq.console.feeds import READ_S, Notifier, outcome
from trimq.console.history import SERIES_MAX, History, Key, Sample
from trimq.errors import Denied, TrimqError
from trimq.message.names import is_derived

__all__ = ["CLUSTER", "Snapshot", "Traffic", "total"]

WATCHED_S = 5.0
IDLE_S = 30.0
"""Snapshot intervals while a browser is open, and while none is."""
FRESH_S = 4.0
LIST_S = 20.0
"""The list of topics is large and rarely changes, so it is cached for this long."""
RATE_S = 30.0
"""Current rates are averaged over this window, because consumers commit offsets only every few seconds."""
CLUSTER: Key = ("cluster", "")

T = TypeVar("T")


@dataclass(slots=True)
class Snapshot:
    """The cluster's offsets at one time. `gaps` has the reasons for missing data, by replica group or subject."""

    at: float
    topics: Mapping[str, TopicInfo]
    totals: Mapping[str, TopicTotal]
    groups: Mapping[str, Lag]
    gaps: Mapping[str, str]
    lag: Counter[Key] = field(default_factory=Counter)
    readers: dict[str, list[str]] = field(default_factory=dict)
    progress: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of messages processed or deleted, by (consumer group, topic)."""
    deleted: Counter[tuple[str, str]] = field(default_factory=Counter)
    """How many of them were deleted ahead of the committed offsets."""

    def __post_init__(self) -> None:
        for group, lag in self.groups.items():
            topics = lag.topics
            self.lag["group", group] = lag.messages
            for each in lag.queues:
                if not is_derived(each.queue.topic):
                    self.progress[group, each.queue.topic] += each.end_offset - each.messages
                    self.deleted[group, each.queue.topic] += each.deleted
            if is_internal_group(group):
                continue
            self.lag[CLUSTER] += lag.messages
            for topic in topics:
                self.readers.setdefault(topic, []).append(group)
            for each in lag.queues:
                topic = each.origin or each.queue.topic
                self.lag["topic", topics[0] if is_derived(topic) and len(topics) == 1 else topic] += each.messages


@dataclass(slots=True)
class _Interval:
    """Message counts between two complete snapshots: produced by topic, and consumed by (consumer group, topic)."""

    seconds: float = 0.0
    produced: Counter[str] = field(default_factory=Counter)
    consumed: Counter[tuple[str, str]] = field(default_factory=Counter)

    def rolled_up(self, now: Snapshot) -> tuple[Counter[Key], Counter[Key]]:
        """Return the produced and consumed counts by series. A subscription is named by group, tab and topic."""
        produced, consumed = Counter[Key](), Counter[Key]()
        for topic, count in self.produced.items():
            produced["topic", topic] = count
            produced[CLUSTER] += count if topic in now.topics and not now.topics[topic].kind else 0
        for group, topic in now.progress:
            produced["group", group] += self.produced[topic]
        for (group, topic), count in self.consumed.items():
            keys = [("group", group), ("subscription", f"{group}\t{topic}")]
            for key in keys if is_internal_group(group) else [*keys, ("topic", topic), CLUSTER]:
                consumed[key] += count
        return produced, consumed


def _between(before: Snapshot, now: Snapshot) -> _Interval:
    """Return the counts between two snapshots. Offsets that moved back and new subscriptions count as zero."""
    received = [Counter({name: it.received for name, it in each.totals.items()}) for each in (before, now)]
    consumed = Counter({key: done - before.progress.get(key, done) for key, done in now.progress.items()})
    return _Interval(now.at - before.at, received[1] - received[0], consumed - (now.deleted - before.deleted))


def _tenths_per_second(counts: Counter[T], seconds: float) -> Counter[T]:
    """Convert counts to tenths of a message per second, rounded so that a table's rows add up to its total."""
    bounds = [round(10 * so_far / seconds) for so_far in accumulate(counts.values(), initial=0)]
    return Counter({key: end - start for key, (start, end) in zip(counts, pairwise(bounds), strict=True)})


def total(rows: Iterable[Row], name: str) -> float | None:
    """Return the sum of a column, or None if any value is unknown."""
    values = [row[name] for row in rows]
    return None if None in values else sum(values)


class Traffic:
    """The traffic of one cluster, as visible to one account. `run` records the history even when no page is open."""

    def __init__(self, admin: Admin) -> None:
        self.watched: Callable[[], bool] = lambda: False
        self.news = Notifier()
        """Notified when a new snapshot is available or due."""
        self._admin = admin
        self._lock = trio.Lock()
        self._last: Snapshot | None = None
        self._fresh_until = self._listed_until = float("-inf")
        self._changes = 0
        self._baseline: Snapshot | None = None
        self._recent: deque[_Interval] = deque()
        self._history: History | None = None

    async def run(self) -> None:
        while True:
            result: Mapping[str, object] = {}
            with trio.move_on_after(READ_S):
                result = await outcome("snapshot", self.current())
            if "snapshot" not in result:  # the pages report the error
                self._recent.clear()
            due = trio.current_time() + IDLE_S
            await trio.sleep(WATCHED_S)
            while not self.watched() and trio.current_time() < due:  # noqa: ASYNC110
                await trio.sleep(WATCHED_S)

    def invalidate(self) -> None:
        """Discard the cached snapshot, so that pages show the console's own changes immediately."""
        self._changes += 1
        self._fresh_until = self._listed_until = float("-inf")
        self.news.notify()

    def offsets_moved(self, group: str, topic: str) -> None:
        """Exclude an offset reset from the consume rate."""
        if self._baseline is not None:
            self._baseline.progress.pop((group, topic), None)

    async def current(self) -> Snapshot:
        """Return a recent snapshot, and report its gaps to the caller's `partial_results`. May raise `TrimqError`."""
        async with self._lock:
            if self._last is None or trio.current_time() >= self._fresh_until:
                began, changes = trio.current_time(), self._changes
                self._last = await self._read()
                if changes == self._changes:  # a large cluster is polled less often
                    self._fresh_until = began + min(IDLE_S / 2, max(FRESH_S, 10 * (self._last.at - began)))
                else:
                    self._listed_until = float("-inf")
                self._record(self._last)
                self.news.notify()
            for subject, reason in self._last.gaps.items():
                note_gap(subject, TrimqError(reason, advice=""))
            return self._last

    async def _read(self) -> Snapshot:
        admin, last = self._admin, self._last
        async with admin.session.partial_results() as gaps:
            totals, groups = await self._totals(), dict[str, Lag]()
            with optional("lag"):
                groups = await admin.all_lags()
            if (
                last
                and not last.gaps
                and trio.current_time() < self._listed_until
                and totals.keys() <= set(last.topics)
            ):
                topics = last.topics
            else:
                topics = {each.name: each for each in await admin.list_topics(system=True)}
                self._listed_until = trio.current_time() + LIST_S
        return Snapshot(trio.current_time(), topics, totals, groups, gaps)

    async def _totals(self) -> dict[str, TopicTotal]:
        """Return the message counts by topic. An account that may not monitor the cluster gets only its own topics."""

        async def of(name: str) -> TopicTotal:
            queues = await self._admin.topic_queues(name)
            return TopicTotal(sum(each.messages for each in queues), sum(each.end for each in queues))

        with suppress(Denied):
            return await self._admin.topic_totals()
        names = [each.name for each in await self._admin.list_topics()]
        return dict(zip(names, await in_parallel(names, of), strict=True))

    def _record(self, now: Snapshot) -> None:
        if now.gaps:  # a missing replica group would look like a drop in lag, and its return like a burst
            self._recent.clear()
            return
        before, self._baseline = self._baseline, now
        if before is None or now.at <= before.at:
            return
        interval = _between(before, now)
        self._recent.append(interval)
        while sum(each.seconds for each in self._recent) - self._recent[0].seconds >= RATE_S:
            self._recent.popleft()
        produced, consumed = interval.rolled_up(now)
        samples = {key: Sample(produced[key], consumed[key], now.lag[key]) for key in (CLUSTER, *now.lag, *produced)}
        self._history = self._history or History(before.at)
        self._history.record(now.at, samples)

    def rates(self) -> Callable[[Key], Row]:
        """Return a function from a key to its current `produced` and `consumed` rates, which are None while unknown."""
        window = _Interval()
        for each in self._recent:
            window.seconds += each.seconds
            window.produced.update(each.produced)
            window.consumed.update(each.consumed)
        if self._baseline is None or window.seconds < FRESH_S:
            return lambda _: {"produced": None, "consumed": None}
        window.produced = _tenths_per_second(window.produced, window.seconds)
        window.consumed = _tenths_per_second(window.consumed, window.seconds)
        produced, consumed = window.rolled_up(self._baseline)
        return lambda key: {"produced": produced[key] / 10, "consumed": consumed[key] / 10}

    async def summary(self, _: Arguments) -> Row:
        """Return the current rates and lag of the whole cluster."""
        now = await self.current()
        return {**self.rates()(CLUSTER), "lag": None if now.gaps else now.lag[CLUSTER]}

    async def history(self, arguments: Arguments) -> Row:
        """Return the chart points for a `kind` and `name`. Each is [age in ms, produced/s, consumed/s, lag]."""
        seconds, now = integer(arguments, "seconds", 60, 86_400, default=900), trio.current_time()
        await self.current()
        if self._history is None:
            return {"points": [], "recorded": 0}
        points = self._history.points((arguments.get("kind", "cluster"), arguments.get("name", "")), now, seconds)
        if points is None:
            return {"full": SERIES_MAX}
        return {
            "points": [it and [round(1000 * (now - it.at)), *(round(value, 3) for value in it[1:])] for it in points],
            "recorded": round(1000 * (now - self._history.start)),
        }
