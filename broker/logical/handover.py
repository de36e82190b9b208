"""Moves a logical queue's leases together with the queue.

Receipt handles therefore stay valid, and ordered leases keep blocking their queue. The new owner stores them in the
entry in which the queue arrives. The replica groups' log times may differ by any amount, so a lease is transferred with
its remaining time. The new owner may run an earlier release, so the leases are sent in its format too.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from broker.metadata import legacy
from broker.metadata.leases import Lease, LeaseTable
from broker.metadata.op_fields import I64_MAX
from trimq.wire.body.base import Body

__all__ = ["MovedInFlight"]

_OP_BYTES: Final = 64
_OFFSET_BYTES: Final = 9

_Number = Annotated[int, msgspec.Meta(ge=0, le=I64_MAX - 1)]
_Duration = Annotated[int, msgspec.Meta(ge=0, le=I64_MAX // 2)]
_Offsets = Annotated[list[_Number], msgspec.Meta(min_length=1)]


class _MovedBatch(Body, frozen=True, kw_only=True):
    """A `legacy.OrderedBatch` in transfer."""

    popMs: _Number
    leftMs: _Duration
    attempt: str
    offsets: _Offsets
    done: list[_Number]
    hidden: dict[_Number, _Duration]
    released: list[_Number]
    failures: Annotated[int, msgspec.Meta(ge=0, le=legacy.ATTEMPTS_MAX)]
    """The number of failed attempts of the batch's first unfinished message."""

    @classmethod
    def of(cls, batch: legacy.OrderedBatch) -> _MovedBatch:
        return cls(
            popMs=batch.pop_ms,
            leftMs=batch.until_ms,
            attempt=batch.attempt,
            offsets=list(batch.offsets),
            done=list(batch.done),
            hidden=dict(batch.hidden),
            released=list(batch.released),
            failures=min(batch.counts.get(batch.offsets[0], 0), legacy.ATTEMPTS_MAX),
        )

    def read(self) -> legacy.OrderedBatch:
        unfinished = sorted(set(self.offsets).difference(self.done))
        counts = dict.fromkeys(unfinished[:1], self.failures)
        return legacy.OrderedBatch(
            self.popMs, self.leftMs, self.attempt, self.offsets, self.done, self.hidden, counts, self.released
        )


class MovedInFlight(Body, frozen=True, kw_only=True):
    """One consumer group's leases in one queue."""

    next: _Number
    following: _Number = 0
    """The offset after all popped messages. For earlier releases, `next` is that of an ordered batch instead."""
    rows: list[tuple[Lease, _Offsets]] | None = None
    """The leases, with the remaining time in place of the deadline. None from an earlier release."""
    leases: list[tuple[_Number, _Duration, _Offsets]]
    """For earlier releases, each unordered lease's pop time, remaining invisible time and offsets."""
    batch: _MovedBatch | None
    """For earlier releases, the ordered leases."""

    @classmethod
    def of(cls, table: LeaseTable, now_ms: int) -> MovedInFlight:
        rows = [(replace(lease, until_ms=max(0, lease.until_ms - now_ms)), offsets) for lease, offsets in table.rows()]
        if any(lease.keyed for lease, _ in rows):  # an earlier release starts again at the first, which keeps the order
            return cls(next=table.floor, following=table.next, rows=rows, leases=[], batch=None)
        unordered, batch = legacy.split(LeaseTable.of(table.next, rows))
        return cls(
            next=table.next if batch is None else batch.offsets[0],
            following=table.next,
            rows=rows,
            leases=[(pop_ms, left_ms, list(offsets)) for pop_ms, left_ms, offsets in unordered],
            batch=None if batch is None else _MovedBatch.of(batch),
        )

    def table(self, now_ms: int) -> LeaseTable:
        """Return the leases, with deadlines in the new owner's log time."""
        moved = legacy.joined(self.next, self.leases, None if self.batch is None else self.batch.read())
        table = LeaseTable(max(moved.next, self.following))
        for lease, offsets in moved.rows() if self.rows is None else self.rows:
            table.put(offsets, replace(lease, until_ms=1 if lease.is_ready else now_ms + lease.until_ms))
        return table

    @property
    def op_bytes(self) -> int:
        """An upper bound on the size of the ops that rebuild this state, in any release."""
        if not self.leases and self.batch is None:
            return sum(_OP_BYTES + _OFFSET_BYTES * len(offsets) for _, offsets in self.rows or ())
        size = sum(_OP_BYTES + _OFFSET_BYTES * len(offsets) for _, _, offsets in self.leases)
        if (batch := self.batch) is not None:
            size += (2 + batch.failures + len(batch.offsets)) * (
                _OP_BYTES + _OFFSET_BYTES + len(batch.attempt.encode())
            )
        return size
