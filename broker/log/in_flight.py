"""Entries in flight: taken by the replicator and not applied yet, with the requests that wait for them.

An entry is taken, *settled* when its fate is known, and applied. One table serves all terms of this replica: what it
proposed as the leader may still be committed after it was deposed, and its clients then hear so.

`Inherited` has requests that wait for entries which another leader wrote.

What admission counts and times since the process started is here too: an entry that is acknowledged ends its time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from broker.histogram import COMMIT_S, COUNTS, Histogram
from broker.log.offset_commits import OffsetCounters
from broker.log.requests import Answer, failure_frame, settle
from broker.replication.base import OK, EntryFate, Outcome, Replies

if TYPE_CHECKING:
    from broker.log.batch import OpenBatch
    from broker.metadata.state import GroupState
    from broker.replication.base import Fate
    from trimq.env import Clock

__all__ = ["InFlight", "Inherited", "IntakeStatistics", "PutTimes"]
TIME_CLASSES: Final = {
    "<=0ms": 1, "0~10ms": 10, "10~50ms": 50, "50~100ms": 100, "100~200ms": 200, "200~500ms": 500, "500ms~1s": 1_000,
    "1~2s": 2_000, "2~3s": 3_000, "3~4s": 4_000, "4~5s": 5_000, "5~10s": 10_000, "10s~": 1 << 63,
}  # fmt: skip
"""RocketMQ's names of how long a message took to be stored → below so many milliseconds."""
_BOUNDS: Final = tuple(TIME_CLASSES.values())


class InFlight:
    """All entries of one replica that are on their way, in the order in which they were taken."""

    def __init__(self, state: GroupState, clock: Clock, put_times: PutTimes) -> None:
        self._state = state
        self._clock = clock
        self._put_times = put_times
        self._taken: deque[OpenBatch] = deque()
        self._settled: deque[OpenBatch] = deque()
        """Surely stored, and not applied here yet."""

    @property
    def unsettled(self) -> bool:
        return bool(self._taken)

    def of_term(self, term: int) -> Iterator[OpenBatch]:
        """What was taken in a term, the oldest first."""
        for batch in (*self._settled, *self._taken):
            if batch.term == term:
                yield batch

    def take(self, batch: OpenBatch, now_s: float, *, short: bool) -> None:
        """The batch is an entry now."""
        batch.taken_s, batch.short = now_s, short
        self._taken.append(batch)

    def settle(self, fate: Fate) -> None:
        """See `EntrySource.settle`."""
        taken, replies = self._taken, Replies()
        while taken and (outcome := fate(taken[0])) is not None:
            self.tell(taken.popleft(), outcome, replies)
        replies.flush()

    def tell(self, batch: OpenBatch, outcome: Outcome, replies: Replies) -> None:
        """Answer everybody who waits to hear that the batch is stored, or that it is not."""
        now = self._clock.wall_ms()
        answers, batch.answers = batch.answers, []
        settle(answers, outcome, replies, now)
        for callback in batch.callbacks:
            callback(outcome, replies)
        if outcome.verdict in (EntryFate.OK, EntryFate.SHORT):
            batch.settled = True
            if batch.records:
                self._put_times.add(len(batch.records), now - batch.opened_ms, now)
            if batch.index > self._state.applied_index:
                self._settled.append(batch)
                return
            outcome = OK
        for callback in batch.when_applied:
            callback(outcome, replies)

    def applied(self, index: int) -> None:
        """Entries up to `index` are applied."""
        settled, replies = self._settled, Replies()
        while settled and settled[0].index <= index:
            for callback in settled.popleft().when_applied:
                callback(OK, replies)
        replies.flush()


class Inherited:
    """Repeats of messages whose first copy stands in an uncommitted entry that another leader wrote.

    Nobody here will hear the fate of such an entry. The repeat is answered when the entry is applied, never earlier;
    when that takes longer than one to two sweeps, or when this leadership ends first, its outcome is unknown.
    """

    __slots__ = ("_fresh", "_old")

    def __init__(self) -> None:
        self._fresh: list[tuple[int, Answer, bytes]] = []
        self._old: list[tuple[int, Answer, bytes]] = []

    def add(self, position: int, answer: Answer, frame: bytes) -> None:
        self._fresh.append((position, answer, frame))

    def applied(self, end: int, now_ms: int) -> None:
        """Everything before `end` is applied."""
        if not self._fresh and not self._old:
            return
        replies = Replies()
        for waiting in (self._old, self._fresh):
            for position, answer, frame in waiting:
                if position < end:
                    answer.told_ms = now_ms
                    replies.add(answer.reply, frame)
        replies.flush()
        self._old = [each for each in self._old if each[0] >= end]
        self._fresh = [each for each in self._fresh if each[0] >= end]

    def sweep(self, unknown: Outcome, replies: Replies) -> None:
        """Give up those that were here at the sweep before."""
        for _, answer, _ in self._old:
            answer.told_ms = -1
            replies.add(answer.reply, failure_frame(answer, unknown))
        self._old, self._fresh = self._fresh, []


class PutTimes:
    """How long messages took until their entry was acknowledged."""

    def __init__(self) -> None:
        self.longest_ms = 0
        self.commits, self.batches = Histogram(COMMIT_S), Histogram(COUNTS)
        """Seconds from a batch's first message until it was acknowledged, and its messages."""
        self._minute = 0
        self._counts = self._before = [0] * len(_BOUNDS)

    def add(self, count: int, took_ms: int, now_ms: int) -> None:
        """One batch: its messages, and milliseconds since it was opened."""
        self.commits.add(took_ms / 1000)
        self.batches.add(count)
        self._turn(now_ms)
        self._counts[bisect_right(_BOUNDS, took_ms)] += count
        self.longest_ms = max(self.longest_ms, took_ms)

    def last_minute(self, now_ms: int) -> dict[str, int]:
        """Messages by class, of the last minute that is over."""
        self._turn(now_ms)
        return dict(zip(TIME_CLASSES, self._before, strict=True))

    def _turn(self, now_ms: int) -> None:
        minute = now_ms // 60_000
        if minute != self._minute:
            nothing = [0] * len(_BOUNDS)
            self._before = self._counts if minute == self._minute + 1 else nothing
            self._counts, self._minute = nothing.copy(), minute


@dataclass(slots=True)
class IntakeStatistics:
    """Take a copy."""

    stored: int = 0
    duplicates: int = 0
    same_ids: int = 0
    """Messages stored although one with the same unique id was stored shortly before."""
    stale: int = 0
    out_of_sequence: int = 0
    offsets: OffsetCounters = field(default_factory=OffsetCounters)
    put_times: PutTimes = field(default_factory=PutTimes)
