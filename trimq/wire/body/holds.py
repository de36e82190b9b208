"""Bodies of HOLD_QUEUES (9094), by which trimq's push consumers take, keep and release queues.

`broker.consuming.position.hold_rules` has the rules. Every change is safe to repeat.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from operator import itemgetter
from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta
from msgspec.structs import replace

from trimq.wire.body.base import Body
from trimq.wire.body.heartbeat import MQ

__all__ = [
    "CHANGES_MAX",
    "COPIED_PAIRS_MAX",
    "LOAN_S",
    "NO_PROGRESS",
    "PAIRS_MAX",
    "RENEW_S",
    "STARTED_MAX",
    "Delay",
    "HoldChange",
    "HoldRequest",
    "HoldResponse",
    "HoldResult",
    "QueueProgress",
    "Ranges",
    "Stamps",
    "includes",
    "union",
]

CHANGES_MAX: Final = 128
"""The most queues in one request, which becomes one entry."""
STARTED_MAX: Final = 256
PAIRS_MAX: Final = 1_024
"""The most finished ranges and attempts in one request, and so in one queue."""
COPIED_PAIRS_MAX: Final = 20_480
"""The most in a position that is copied. That is enough for all that a pop group can have in flight."""
RENEW_S: Final = 20.0
"""How often a consumer mentions a hold or a loan if nothing has changed. So it also learns that it has lost one."""
LOAN_S: Final = 3 * RENEW_S
"""The timeout of a loan. Its consumer may have left the group."""

_Natural: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 62)]
_Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=255)]
Ranges: TypeAlias = tuple[tuple[_Natural, _Natural], ...]
"""Ascending, disjoint ranges of offsets, each as `(first, end)`."""
Stamps: TypeAlias = Annotated[tuple[tuple[_Name, _Natural], ...], Meta(max_length=PAIRS_MAX)]
"""The stamps of the send-backs on which an offset and its progress depend, each with its highest position."""


def includes(ranges: Ranges, offset: int) -> bool:
    after = bisect_right(ranges, offset, key=itemgetter(0))
    return after > 0 and offset < ranges[after - 1][1]


class Delay(Body, frozen=True, kw_only=True):
    offset: _Natural
    due_ms: _Natural
    length_ms: _Natural
    """The whole delay. It limits the wait of a consumer whose clock is behind."""

    def left_s(self, now_ms: int) -> float:
        return min(max(self.due_ms - now_ms, 0), self.length_ms) / 1000


class QueueProgress(Body, frozen=True, kw_only=True, omit_defaults=True):
    """What a consumer group knows about the messages from its committed offset on."""

    finished: Ranges = ()
    attempts: tuple[tuple[_Natural, _Natural], ...] = ()
    """(offset, number of its next attempt) of messages that have used attempts. Only those in this queue count."""
    probation: _Natural = 0
    """The end of the queue at the last crash. A message below it starts only once `window` includes it."""
    window: _Natural = 0
    """On probation, the offset below which messages may be in handlers."""
    suspects: _Natural = 0
    """The unfinished messages below this offset were in the window at a crash, so each runs alone."""
    running: _Natural | None = None
    """The suspect that may be in a handler. It is listed in `attempts`."""
    blamed: _Natural | None = None
    """The last suspect that was running at a crash."""
    delayed: Delay | None = None
    """The message of an ordered consumer that waits for its retry."""
    lent: tuple[_Natural, ...] = ()
    """The messages that still run at a consumer that has released the queue. In a change, those of its sender."""

    @property
    def pairs(self) -> int:
        return len(self.finished) + len(self.attempts) + len(self.lent)

    @property
    def is_ascending(self) -> bool:
        bounds = [bound for pair in self.finished for bound in pair]
        return bounds == sorted(set(bounds))

    @property
    def end(self) -> int:
        """The offset after the last message that is finished or has used attempts."""
        return max(self.finished[-1][1] if self.finished else 0, self.attempts[-1][0] + 1 if self.attempts else 0)

    @property
    def bounds(self) -> list[int]:
        """The offsets for which `translated` calls its function."""
        singles = [offset + step for offset, _ in self.attempts for step in (0, 1)]
        return [*(bound for pair in self.finished for bound in pair), *singles]

    def below(self, end: int) -> QueueProgress:
        """Return this without the messages from `end` on, whose offsets new ones take after a lost tail.

        The bounds of a probation stay, so the first new messages start as carefully as after a crash.
        """
        return replace(
            self,
            finished=tuple((low, min(high, end)) for low, high in self.finished if low < end),
            attempts=tuple(pair for pair in self.attempts if pair[0] < end),
            running=self.running if self.running is not None and self.running < end else None,
            blamed=self.blamed if self.blamed is not None and self.blamed < end else None,
            delayed=self.delayed if self.delayed is not None and self.delayed.offset < end else None,
        )

    def translated(self, place: Callable[[int], int]) -> QueueProgress:
        """Return the finished messages and attempts for a copy of the queue.

        `place` maps an offset to that of the first copy at or after it. A range that has grown has other messages too.
        """
        ranges = ((end - first, place(first), place(end)) for first, end in self.finished)
        finished = union([(first, end) for length, first, end in ranges if 0 < end - first <= length])
        attempts = tuple((place(at), attempt) for at, attempt in self.attempts if place(at + 1) == place(at) + 1)
        return QueueProgress(finished=finished, attempts=attempts)


NO_PROGRESS: Final = QueueProgress()


class HoldChange(Body, frozen=True, kw_only=True, omit_defaults=True):
    mq: MQ
    action: Literal["take", "keep", "release", "settle"]
    serial: _Natural
    """Orders the changes of one consumer, so that a delayed request cannot undo a later one.

    In a settle, it is that of the release which began the loan.
    """
    uid: str = ""
    """The uid of the queue that the offsets refer to, if known. It has more than 64 bits, so it is in decimal."""
    resets: _Natural | None = None
    """The `resets` of the result that the consumer has followed. None if it has been reading without a hold."""
    confirmed: _Natural = 0
    """The last offset that the broker confirmed."""
    epoch: int | None = None
    """The log's epoch in which the offset and the progress are known to be valid."""
    offset: _Natural | None = None
    """The offset to commit. None in a take, and in the release of a queue that was never read."""
    progress: QueueProgress = NO_PROGRESS
    stamps: Stamps = ()
    started: Annotated[tuple[_Natural, ...], Meta(max_length=STARTED_MAX)] = ()
    """In a keep, the messages that are in handlers. They are only shown, as the states of jobs."""
    fetched: _Natural = 0
    """In a keep, the offset up to which the consumer has read. One with a full buffer makes no pull that would tell."""


class HoldRequest(Body, frozen=True, kw_only=True):
    consumerGroup: _Name
    clientId: Annotated[str, Meta(min_length=1)]
    token: _Name
    """Tells the consumer from an earlier process with the same client id."""
    changes: Annotated[list[HoldChange], Meta(max_length=CHANGES_MAX)]
    """Without any, the request announces that earlier processes with this client id have ended."""
    borrows: bool = False
    """Whether the consumer can take a queue that has lent messages."""


class HoldResult(Body, frozen=True, kw_only=True, omit_defaults=True):
    mq: MQ
    status: Literal["held", "released", "moved", "refused", "missing", "retry"]
    """With "moved" the consumer holds the queue, but must continue at `offset`. "refused" means that another consumer
    holds it or has held it since, and "missing" that it does not exist, was recreated, or has moved to a replica group
    without holds.
    """
    holder: str = ""
    """If refused, the client id of the holder."""
    resets: _Natural = 0
    """The number of resets that the hold has seen."""
    offset: _Natural | None = None
    """Where to read, after a take or a move. None if QUERY_CONSUMER_OFFSET decides that."""
    progress: QueueProgress = NO_PROGRESS
    stamps: Stamps = ()
    safe: bool = False
    """Whether the change's `stamps` are no longer needed."""
    lends: bool = False
    """Whether a release may lend messages."""


class HoldResponse(Body, frozen=True, kw_only=True):
    results: list[HoldResult]


def union(ranges: list[tuple[int, int]]) -> Ranges:
    """Return the same offsets as ascending, disjoint ranges."""
    merged: list[tuple[int, int]] = []
    for first, end in sorted(ranges):
        if merged and first <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        else:
            merged.append((first, end))
    return tuple(merged)
