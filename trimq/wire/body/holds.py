"""Bodies of HOLD_QUEUES (9094), by which trimq's push consumers take, keep and release queues.

`broker.consuming.hold_rules` has the rules. Every change is safe to repeat.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter
from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta

from trimq.wire.body.base import Body
from trimq.wire.body.heartbeat import MQ

__all__ = [
    "CHANGES_MAX",
    "NO_PROGRESS",
    "PAIRS_MAX",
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
PAIRS_MAX: Final = 1_024
"""The most finished ranges and attempts in one request, and so in one queue."""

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

    @property
    def pairs(self) -> int:
        return len(self.finished) + len(self.attempts)


NO_PROGRESS: Final = QueueProgress()


class HoldChange(Body, frozen=True, kw_only=True, omit_defaults=True):
    mq: MQ
    action: Literal["take", "keep", "release"]
    serial: _Natural
    """Orders the changes of one consumer, so that a delayed request cannot undo a later one."""
    uid: str = ""
    """The uid of the queue that the offsets refer to, if known. It has more than 64 bits, so it is in decimal."""
    resets: _Natural | None = None
    """The `resets` of the result that the consumer has followed. None if it has been reading without a hold."""
    confirmed: _Natural = 0
    """The last offset that the broker confirmed."""
    offset: _Natural | None = None
    """The offset to commit. None in a take, and in the release of a queue that was never read."""
    progress: QueueProgress = NO_PROGRESS
    stamps: Stamps = ()


class HoldRequest(Body, frozen=True, kw_only=True):
    consumerGroup: _Name
    clientId: Annotated[str, Meta(min_length=1)]
    token: _Name
    """Tells the consumer from an earlier process with the same client id."""
    changes: Annotated[list[HoldChange], Meta(max_length=CHANGES_MAX)]
    """Without any, the request announces that earlier processes with this client id have ended."""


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
