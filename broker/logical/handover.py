"""Moves a logical queue's in-flight messages together with the queue.

Receipt handles therefore stay valid, and an ordered batch keeps blocking its queue. The new owner rebuilds the state
with the ordinary pop ops, in the entry in which the queue arrives. The replica groups' log times may differ by any
amount, so a lease is transferred as its remaining time.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from broker.metadata.in_flight import RELEASED, OrderedBatch
from broker.metadata.op_fields import I64_MAX
from broker.metadata.ops import Op, OrderTake, PopDone, PopHide, PopTake, queue_of, tid_of
from broker.metadata.pop import PopView
from trimq.wire.body.base import Body

__all__ = ["MovedInFlight", "export_in_flight", "forget_in_flight", "import_in_flight"]

ATTEMPTS_MAX: Final = 256
"""The maximum number of an ordered message's failed attempts that are transferred. Each needs one op."""
_OP_BYTES: Final = 56
_OFFSET_BYTES: Final = 9

_Number = Annotated[int, msgspec.Meta(ge=0, le=I64_MAX - 1)]
_Duration = Annotated[int, msgspec.Meta(ge=0, le=I64_MAX // 2)]
_Offsets = Annotated[list[_Number], msgspec.Meta(min_length=1)]


class _MovedBatch(Body, frozen=True, kw_only=True):
    """An `OrderedBatch` in transfer."""

    popMs: _Number
    leftMs: _Duration
    attempt: str
    offsets: _Offsets
    done: list[_Number]
    hidden: dict[_Number, _Duration]
    released: list[_Number]
    failures: Annotated[int, msgspec.Meta(ge=0, le=ATTEMPTS_MAX)]
    """The number of failed attempts of the batch's first unfinished message."""


class MovedInFlight(Body, frozen=True, kw_only=True):
    """One consumer group's in-flight messages in one queue."""

    next: _Number
    leases: list[tuple[_Number, _Duration, _Offsets]]
    """Each lease's pop time, remaining invisible time and offsets."""
    batch: _MovedBatch | None

    @property
    def op_bytes(self) -> int:
        """An upper bound on the size of the ops that rebuild this state."""
        size = sum(_OP_BYTES + _OFFSET_BYTES * len(offsets) for _, _, offsets in self.leases)
        if (batch := self.batch) is not None:
            size += (2 + batch.failures + len(batch.hidden)) * _OP_BYTES + len(batch.attempt.encode())
            size += _OFFSET_BYTES * (len(batch.offsets) + len(batch.done) + batch.failures)
        return size


def export_in_flight(pop: PopView, gid: int, key: int, now_ms: int) -> MovedInFlight | None:
    """Export a consumer group's in-flight messages in a queue, or return None if there are none."""
    queue, batch = pop.queue(gid, key), pop.batch(gid, key)
    if queue is None and batch is None:
        return None
    moved = None if batch is None else _export_batch(batch, now_ms)
    if queue is None:
        return MovedInFlight(next=0, leases=[], batch=moved)
    leases = [(pop_ms, max(0, until_ms - now_ms), offsets) for pop_ms, until_ms, offsets in queue.rows()]
    return MovedInFlight(next=queue.next, leases=leases, batch=moved)


def _export_batch(batch: OrderedBatch, now_ms: int) -> _MovedBatch:
    return _MovedBatch(
        popMs=batch.pop_ms,
        leftMs=max(0, batch.until_ms - now_ms),
        attempt=batch.attempt,
        offsets=list(batch.offsets),
        done=sorted(batch.done),
        hidden={offset: max(0, until_ms - now_ms) for offset, until_ms in batch.hidden.items()},
        released=sorted(batch.released),
        failures=min(batch.counts.get(batch.floor, 0), ATTEMPTS_MAX),
    )


def forget_in_flight(pop: PopView, gid: int, key: int) -> list[Op]:
    """Return the ops that end the local leases of a queue. They may advance the committed offset."""
    queue, batch = pop.queue(gid, key), pop.batch(gid, key)
    offsets = sorted({*(queue.offsets() if queue is not None else ()), *(batch.offsets if batch is not None else ())})
    return [PopDone([(gid, tid_of(key), queue_of(key), offsets)])] if offsets else []


def import_in_flight(moved: MovedInFlight, gid: int, key: int, now_ms: int) -> list[Op]:
    """Return the ops that rebuild the in-flight messages in a queue that has none.

    They must follow the op that sets the offset.
    """
    place = gid, tid_of(key), queue_of(key)
    # These ops never move an offset backwards, so the lease with the lowest offset must come first.
    leases = sorted((sorted(offsets), pop_ms, now_ms + left_ms) for pop_ms, left_ms, offsets in moved.leases)
    ops: list[Op] = [PopTake(*place, moved.next, pop_ms, until_ms, offsets) for offsets, pop_ms, until_ms in leases]
    batch = moved.batch
    head = None if batch is None else next((each for each in batch.offsets if each not in batch.done), None)
    if batch is None or head is None:
        return ops
    following, until_ms = batch.offsets[-1] + 1, now_ms + batch.leftMs
    # Each batch that replaces another counts as one failure of its first message.
    ops += [OrderTake(*place, head + 1, batch.popMs, until_ms, "", [head])] * batch.failures
    ops.append(OrderTake(*place, following, batch.popMs, until_ms, batch.attempt, batch.offsets))
    if batch.done:
        ops.append(PopDone([(*place, batch.done)]))
    for offset, left_ms in batch.hidden.items():
        ops.append(PopHide(*place, offset, RELEASED if offset in batch.released else batch.popMs, now_ms + left_ms))
    return ops
