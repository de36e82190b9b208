"""Consumer offset commits on the leader: validation, buffering, and deciding when they need an entry.

This is part of admission, which owns one `CommitBuffer` per term.

Most updates are soon superseded, so the leader keeps only the latest per (consumer group, queue) as *pending*. Every
entry that closes includes up to 4,096 of them.

An update is checked in this order:

1. A negative offset is ignored.
2. An offset past the end of the queue is rejected.
3. While the fence of a reset is in place, the update is ignored.
4. An offset below the stored one is accepted only from the connection that made the latest pull of that queue, or if
   the client is seeking. Otherwise it is a late commit of a former owner, and is ignored and counted.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from broker.log.requests import Refused, Response, plain_ok, responding
from broker.metadata.offsets import FENCE_MS
from broker.metadata.ops import GroupDel, OffsetsPut, Op, Reset, TopicDel, encode_op, key_of, queue_of, tid_of
from broker.replication.base import OK, Settled, WriteOutcome
from trimq.remoting.server import Replies
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.log.leader_view import LeaderView

__all__ = [
    "ROWS_MAX",
    "ROW_BYTES",
    "CommitBuffer",
    "OffsetCounters",
    "OffsetResult",
    "PendingOffsets",
    "ProvisionalOffsets",
    "notify_all",
    "validate_offset",
]

ROWS_MAX: Final = 4096
"""The maximum number of offsets in one entry."""
ROW_BYTES: Final = 24
"""Upper bound on one row in op 5: four integers, with five bytes for each id, three for a queue, nine for an offset."""


@dataclass(slots=True)
class OffsetCounters:
    """Counts of offset updates by result, since the process started."""

    taken: int = 0
    ignored_negative: int = 0
    ignored_lower: int = 0
    """Late commits of consumers that lost the queue."""
    ignored_fenced: int = 0
    """Commits of the old offset after a reset."""
    refused_beyond: int = 0


class CommitBuffer:
    """Pending offsets of one term."""

    def __init__(self, view: LeaderView, counters: OffsetCounters) -> None:
        self._view = view
        self._counters = counters
        self._pending = PendingOffsets()
        self._lifted: set[tuple[int, int]] = set()  # membership only, never iterated
        """(gid, key) of the fences lifted by a pop, or by a pull at the reset offset. A new reset restores its fence.
        """
        self.due = False
        """Whether the pending offsets need an entry now, even if there is no other write."""

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def wants_entry(self) -> bool:
        return self.due and len(self._pending) > 0

    # --- updates

    def known(self, gid: int, key: int) -> int | None:
        """Return the latest accepted offset, whether pending, in flight or stored."""
        pending = self._pending.get(gid, key)
        return self._view.offset(gid, key) if pending is None else pending

    def commit(
        self,
        gid: int,
        key: int,
        offset: int,
        now_ms: int,
        *,
        newest_puller: bool,
        forced: bool,
        response: Response | None,
        first_poll: bool = False,
        end: int | None = None,
    ) -> bool:
        """Validate an update and return whether it became pending. Raises `Refused` if it is past the queue's end.

        Pass `end` for a logical queue, whose end is not in the index.
        """
        pending, counters = self._pending, self._counters
        stored = self.known(gid, key)
        end = self._view.next_offset(key) if end is None else end
        result = validate_offset(
            offset,
            stored=stored,
            end=end,
            newest_puller=newest_puller,
            forced=forced,
            fence=self._fence(gid, key),
            now_ms=now_ms,
            first_poll=first_poll,
        )
        wanted = response is not None and not response.oneway
        if result is OffsetResult.SAME and wanted and self._view.state.offsets.get(gid, key) != offset:
            # The offset is not applied yet. The response must wait until it is, so write it again with the response.
            result = OffsetResult.TAKE
        if result is OffsetResult.TAKE:
            counters.taken += 1
            pending.put(gid, key, offset, responding(response) if response is not None and wanted else None)
            self.due = self.due or wanted
            return True
        if result is OffsetResult.BEYOND:
            counters.refused_beyond += 1
            raise Refused(
                ResponseCode.SYSTEM_ERROR, f"not stored: offset {offset} is beyond the end of the queue ({end})"
            )
        if result is OffsetResult.NEGATIVE:
            counters.ignored_negative += 1
        elif result is OffsetResult.LOWER:
            counters.ignored_lower += 1
        elif result is OffsetResult.FENCED:
            counters.ignored_fenced += 1
        if response is not None and wanted:
            response.reply.send(plain_ok(response))
        return False

    # --- resets

    @property
    def fenced(self) -> bool:
        """Whether any reset is waiting for a pull. If so, report pulls with `saw_pull`."""
        return self._view.tables.offsets.any_fence

    def saw_pull(self, gid: int, key: int, offset: int) -> None:
        """Record a pull. A pull at the offset of a reset shows that the consumer has followed it.

        The offset must match exactly: after a forward reset, which skips a backlog, late pulls have lower offsets.
        """
        fence = self._view.tables.offsets.fence(gid, key)
        if fence is not None and offset == fence[0]:
            self._lifted.add((gid, key))

    def saw_pop(self, gid: int, key: int) -> None:
        """Record a pop that leased messages. A pop continues at the committed offset, so it has followed any reset."""
        if self._view.tables.offsets.fence(gid, key) is not None:
            self._lifted.add((gid, key))

    def moved_to(self, gid: int, key: int, now_ms: int) -> int | None:
        """Return the offset to which a reset redirects this consumer group, until it has pulled from there."""
        fence = self._fence(gid, key)
        return None if fence is None or now_ms - fence[1] >= FENCE_MS else fence[0]

    def _fence(self, gid: int, key: int) -> tuple[int, int] | None:
        fence = self._view.tables.pending_fence(gid, key)
        if fence is None or (gid, key) in self._lifted:
            return None
        return (fence[0], sys.maxsize) if self._view.tables.is_rewound(gid, key) else fence

    # --- writing to entries

    def overtaken_by(self, op: Op) -> list[Settled]:
        """Drop the pending rows that `op`, which is about to be written, supersedes. Return their waiters."""
        match op:
            case Reset(gid=gid, offsets=rows):
                keys = [key_of(tid, queue) for tid, queue, _ in rows]
                self._lifted.difference_update((gid, key) for key in keys)
                return [waiter for key in keys for waiter in self._pending.drop(gid, key)]
            case TopicDel(tid=deleted):
                return self._pending.drop_where(lambda _, key: tid_of(key) == deleted)
            case GroupDel(gid=deleted):
                return self._pending.drop_where(lambda gid, _: gid == deleted)
            case _:
                return []

    def take(self, capacity_bytes: int) -> tuple[bytes, list[Settled]]:
        """Remove the pending rows that fit in a closing batch. Return their encoded op, if any, and their waiters."""
        rows, waiting = self._pending.take(capacity_bytes)
        if not len(self._pending):
            self.due = False
        if not rows:
            return b"", []
        op = OffsetsPut(rows)
        self._view.apply(op)
        return encode_op(op), waiting

    def drop(self, outcome: WriteOutcome, replies: Replies) -> list[tuple[int, int, int]]:
        """Fail the waiting requests at the end of a term. Return the unconfirmed rows as (gid, key, offset)."""
        rows = self._pending.rows()
        for waiter in self._pending.waiters():
            waiter(outcome, replies)
        self._pending = PendingOffsets()
        return rows


def notify_all(waiting: list[Settled]) -> None:
    """Report success for updates that a reset or a deletion superseded, as if they had taken effect just before it."""
    replies = Replies()
    for waiter in waiting:
        waiter(OK, replies)
    replies.flush()


class OffsetResult(enum.Enum):
    TAKE = enum.auto()
    SAME = enum.auto()
    """The offset is already stored or in flight."""
    NEGATIVE = enum.auto()
    BEYOND = enum.auto()
    FENCED = enum.auto()
    LOWER = enum.auto()


def validate_offset(
    offset: int,
    *,
    stored: int | None,
    end: int,
    newest_puller: bool,
    forced: bool,
    fence: tuple[int, int] | None,
    now_ms: int,
    first_poll: bool = False,
) -> OffsetResult:
    """Decide what to do with one offset update.

    `fence` is the (offset, log time) of the last reset that no pull has followed yet. `first_poll` means that a
    consumer started reading at this offset and did not commit it. It is stored only if no offset was committed before.
    """
    if offset < 0:
        return OffsetResult.NEGATIVE
    if offset > end:
        return OffsetResult.BEYOND
    if first_poll and stored is not None:
        return OffsetResult.SAME
    if fence is not None and now_ms - fence[1] < FENCE_MS:
        return OffsetResult.FENCED
    if stored is None or offset > stored:
        return OffsetResult.TAKE
    if offset == stored:
        return OffsetResult.SAME
    return OffsetResult.TAKE if newest_puller or forced else OffsetResult.LOWER


@dataclass(slots=True)
class _Row:
    offset: int
    waiting: list[Settled] = field(default_factory=list)


class PendingOffsets:
    """Offsets waiting for an entry: (consumer group id, queue key) → offset, oldest change first."""

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[tuple[int, int], _Row] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, gid: int, key: int) -> int | None:
        row = self._rows.get((gid, key))
        return None if row is None else row.offset

    def put(self, gid: int, key: int, offset: int, waiter: Settled | None) -> None:
        """Set a row, replacing its pending value. All of its waiters get a response when it is applied."""
        row = self._rows.get((gid, key))
        if row is None:
            row = self._rows[gid, key] = _Row(offset)
        else:
            row.offset = offset
        if waiter is not None:
            row.waiting.append(waiter)

    def drop(self, gid: int, key: int) -> list[Settled]:
        """Drop a row that a reset superseded, and return its waiters."""
        row = self._rows.pop((gid, key), None)
        return [] if row is None else row.waiting

    def drop_where(self, unwanted: Callable[[int, int], bool]) -> list[Settled]:
        """Drop the rows of a deleted topic or consumer group, and return their waiters."""
        waiting: list[Settled] = []
        for gid, key in [each for each in self._rows if unwanted(*each)]:
            waiting += self.drop(gid, key)
        return waiting

    def take(self, capacity_bytes: int) -> tuple[list[tuple[int, int, int, int]], list[Settled]]:
        """Remove rows for one op 5. Return them as `(gid, tid, queue, offset)`, with their waiters."""
        count = min(len(self._rows), ROWS_MAX, capacity_bytes // ROW_BYTES)
        if count <= 0:
            return [], []
        keys = list(self._rows)[:count] if count < len(self._rows) else list(self._rows)
        rows: list[tuple[int, int, int, int]] = []
        waiting: list[Settled] = []
        for gid, key in keys:
            row = self._rows.pop((gid, key))
            rows.append((gid, tid_of(key), queue_of(key), row.offset))
            waiting += row.waiting
        return rows, waiting

    def rows(self) -> list[tuple[int, int, int]]:
        """Return (consumer group id, queue key, offset) of every pending row."""
        return [(gid, key, row.offset) for (gid, key), row in self._rows.items()]

    def waiters(self) -> list[Settled]:
        return [waiter for row in self._rows.values() for waiter in row.waiting]


class ProvisionalOffsets:
    """Offsets that a replica received while it knew no leader. They are keyed by name, and the highest value wins.

    Query responses based on them are marked provisional. Once there is a leader, the rows are forwarded to it. They
    survive a restart in the marks file, which stores `rows()`.
    """

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[tuple[str, str, int], int] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def put(self, group: str, topic: str, queue: int, offset: int) -> None:
        if offset >= 0 and offset >= self._rows.get((group, topic, queue), 0):
            self._rows[group, topic, queue] = offset

    def get(self, group: str, topic: str, queue: int, applied: int | None) -> int | None:
        """Return max(applied, provisional), or None if neither is known."""
        reported = self._rows.get((group, topic, queue))
        if reported is None or applied is None:
            return applied if reported is None else reported
        return max(reported, applied)

    def rows(self) -> list[tuple[str, str, int, int]]:
        """Return (consumer group, topic, queue, offset) of every row, oldest first."""
        return [(*key, offset) for key, offset in self._rows.items()]

    def take(self) -> list[tuple[str, str, int, int]]:
        """Remove and return all rows."""
        rows = self.rows()
        self._rows.clear()
        return rows
