"""Leases as releases up to 0.3 store them, translated in both directions.

Stores of those releases are read through this module. Below feature level 7 it also produces what their replicas can
apply, and take over as leaders.

Their lease has only a pop time and a deadline. A pop time of 0 means released, and a deadline of 0 means that a lite
topic's message waits for delivery. An ordered consumer has an `OrderedBatch` instead, and the failed attempts of lite
topics' messages are progress rows. A deadline of 1 marks any other ready message: to them, it has simply expired.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from broker.metadata import snapshot_encoding
from broker.metadata.leases import Lease, LeaseState, LeaseTable
from broker.metadata.ops import (
    LeasePut,
    Op,
    OrderTake,
    PopDone,
    PopHide,
    PopTake,
    queue_of,
    tid_of,
)
from broker.metadata.row_kinds import LITE_FAILURES
from broker.metadata.rows import Rows

__all__ = [
    "ATTEMPTS_MAX",
    "OlderRow",
    "OrderedBatch",
    "change_ops",
    "decode_tables",
    "encode_tables",
    "failure_row_ops",
    "joined",
    "newer_ops",
    "rebuild_ops",
    "split",
    "take_ops",
]

ATTEMPTS_MAX: Final = 256
"""The maximum number of an ordered message's failed attempts that move with its queue. Each needs one op."""
_RELEASED: Final = 0
_WAITING: Final = 0
_EXPIRED: Final = 1

OlderRow: TypeAlias = tuple[int, int, Sequence[int]]
"""A pop time, a deadline and offsets."""


class OrderedBatch(NamedTuple):
    """The messages of one queue that an ordered consumer has in flight."""

    pop_ms: int
    until_ms: int
    attempt: str
    offsets: Sequence[int]
    done: Sequence[int]
    hidden: Mapping[int, int]
    """Offset → deadline, if that differs from `until_ms`."""
    counts: Mapping[int, int]
    """Offset → attempts that failed before this batch."""
    released: Sequence[int]


def _state(pop_ms: int, until_ms: int) -> LeaseState:
    if pop_ms != _RELEASED:
        return LeaseState.STARTED
    return LeaseState.READY if until_ms <= _EXPIRED else LeaseState.RELEASED


def _pop_ms(lease: Lease) -> int:
    return _RELEASED if lease.is_released else lease.pop_ms


# --- applying their ops


def newer_ops(op: PopTake | PopHide | OrderTake, table: LeaseTable | None) -> list[LeasePut | PopDone]:
    """Return the ops that have the effect of an older one on a queue's table."""
    table = table or LeaseTable(0)
    match op:
        case PopTake():
            lease = Lease(_state(op.pop_ms, op.until_ms), op.pop_ms, op.until_ms)
            if not table.ready and not table.ordered:
                return [LeasePut(op.gid, op.tid, op.queue, op.next, lease, op.offsets)]
            leases = {offset: replace(lease, failures=_failures(table, offset)) for offset in op.offsets}
            return [*_puts(op, op.next, leases)]
        case PopHide():
            known = table.lease(op.offset)
            return [] if known is None else [*_puts(op, 0, {op.offset: _hidden(known, op)})]
        case OrderTake():
            return _order_take(op, table.batch())


def _failures(table: LeaseTable, offset: int) -> int:
    known = table.lease(offset)
    return 0 if known is None else known.failures


def _hidden(known: Lease, op: PopHide) -> Lease:
    if op.pop_ms == _RELEASED:
        return replace(known, state=_state(op.pop_ms, op.until_ms), until_ms=op.until_ms)
    if known.ordered and op.until_ms == _EXPIRED:
        return replace(known, state=LeaseState.READY, until_ms=_EXPIRED, failures=known.failures + 1)
    return replace(known, state=LeaseState.STARTED, pop_ms=op.pop_ms, until_ms=op.until_ms)


def _order_take(op: OrderTake, before: Mapping[int, Lease]) -> list[LeasePut | PopDone]:
    """A batch replaces the one before it. Only the first message of that one has failed, unless it was released."""
    failures = {offset: lease.failures for offset, lease in before.items()}
    if before:
        head, lease = next(iter(before.items()))
        is_repeat = op.attempt and op.attempt == lease.request
        if lease.state is LeaseState.STARTED and not is_repeat:
            failures[head] += 1
    following = op.offsets[-1] + 1 if op.offsets else op.next
    leases = {
        offset: Lease(LeaseState.STARTED, op.pop_ms, op.until_ms, failures.get(offset, 0), False, True, op.attempt)
        for offset in op.offsets
    }
    skipped = [offset for offset in before if offset < following and offset not in leases]
    for offset, lease in before.items():
        if offset >= following:
            leases[offset] = replace(lease, state=LeaseState.READY, until_ms=_EXPIRED)
    return [*_puts(op, following, leases), PopDone([(op.gid, op.tid, op.queue, skipped)])]


def _puts(op: PopTake | PopHide | OrderTake, following: int, leases: Mapping[int, Lease]) -> list[LeasePut]:
    if not leases:
        return [LeasePut(op.gid, op.tid, op.queue, following, Lease(LeaseState.READY, 0, 0), ())]
    return LeasePut.grouped(op.gid, op.tid << 16 | op.queue, following, leases)


# --- writing their ops


def take_ops(puts: Sequence[LeasePut]) -> list[Op]:
    """Translate the ops that lease messages of one queue, whether or not they had a lease."""
    first = puts[0]
    place, lease = (first.gid, first.tid, first.queue), first.lease
    offsets = sorted(offset for put in puts for offset in put.offsets)
    if lease.ordered and offsets:
        return [OrderTake(*place, offsets[-1] + 1, lease.pop_ms, lease.until_ms, lease.request, offsets)]
    return [PopTake(*place, first.next, _pop_ms(lease), lease.until_ms, offsets)]


def change_ops(gid: int, key: int, leases: Mapping[int, Lease], table: LeaseTable, *, is_lite: bool) -> list[PopHide]:
    """Return the ops that change the leases of messages which have one in `table`."""
    ops: list[PopHide] = []
    for offset, lease in leases.items():
        pop_ms, until_ms = _pop_ms(lease), lease.until_ms
        if lease.is_ready:
            until_ms = _WAITING if is_lite and not lease.ordered else _EXPIRED
            if lease.ordered and lease.failures > _failures(table, offset):
                pop_ms = lease.pop_ms
        ops.append(PopHide(gid, tid_of(key), queue_of(key), offset, pop_ms, until_ms))
    return ops


def failure_row_ops(rows: Rows, gid: int, key: int, counts: Mapping[int, int]) -> list[Op]:
    """Return the ops that store the failed attempts of lite topics' messages, by offset."""
    ops: list[Op] = []
    for offset, count in counts.items():
        row = gid, key, offset
        if count != (rows.get(LITE_FAILURES, row) or 0):
            ops.append(LITE_FAILURES.put(row, count) if count else LITE_FAILURES.delete(row))
    return ops


def rebuild_ops(gid: int, key: int, table: LeaseTable) -> list[Op]:
    """Return the ops that build a table in a queue that has none."""
    place, (rows, batch) = (gid, tid_of(key), queue_of(key)), split(table)
    # These ops never move an offset backwards, so the lease with the lowest offset must come first.
    ops: list[Op] = [
        PopTake(*place, table.next, pop_ms, until_ms, offsets)
        for pop_ms, until_ms, offsets in sorted(rows, key=lambda row: row[2][0])
    ]
    if batch is None:
        return ops
    head = batch.offsets[0]
    failures = min(batch.counts.get(head, 0), ATTEMPTS_MAX)
    # Each batch that replaces another counts as one failure of its first message.
    ops += [OrderTake(*place, head + 1, batch.pop_ms, batch.until_ms, "", [head])] * failures
    ops.append(OrderTake(*place, batch.offsets[-1] + 1, batch.pop_ms, batch.until_ms, batch.attempt, batch.offsets))
    for offset, until_ms in batch.hidden.items():
        ops.append(PopHide(*place, offset, _RELEASED if offset in batch.released else batch.pop_ms, until_ms))
    return ops


# --- their snapshots, and the leases that move with a logical queue


def split(table: LeaseTable) -> tuple[Iterator[OlderRow], OrderedBatch | None]:
    """Return a table's unordered leases, and its ordered ones."""
    rows = ((_pop_ms(lease), lease.until_ms, offsets) for lease, offsets in table.rows() if not lease.ordered)
    leases = table.batch()
    if not leases:
        return rows, None
    newest = max(leases.values(), key=lambda lease: lease.pop_ms)
    released = [offset for offset, lease in leases.items() if _pop_ms(lease) == _RELEASED]
    hidden = {
        offset: lease.until_ms
        for offset, lease in leases.items()
        if lease.until_ms != newest.until_ms or offset in released
    }
    counts = {offset: lease.failures for offset, lease in leases.items() if lease.failures}
    return rows, OrderedBatch(newest.pop_ms, newest.until_ms, newest.request, [*leases], [], hidden, counts, released)


def joined(following: int, rows: Iterable[OlderRow], batch: OrderedBatch | None) -> LeaseTable:
    """Build a table from unordered leases and an ordered batch."""
    table = LeaseTable(following)
    if batch is not None:
        table.next = max(following, batch.offsets[-1] + 1)
        for offset in set(batch.offsets).difference(batch.done):
            until_ms = batch.hidden.get(offset, batch.until_ms)
            state = _state(_RELEASED, until_ms) if offset in batch.released else LeaseState.STARTED
            failures = batch.counts.get(offset, 0)
            table.put([offset], Lease(state, batch.pop_ms, until_ms, failures, False, True, batch.attempt))
    for pop_ms, until_ms, offsets in rows:
        table.put(offsets, Lease(_state(pop_ms, until_ms), pop_ms, until_ms))
        table.next = max(table.next, offsets[-1] + 1)
    return table


def encode_tables(tables: Mapping[tuple[int, int], LeaseTable]) -> dict[str, Any]:
    """Return the tables' part of a snapshot."""
    encoded: dict[str, list[Any]] = {"queues": [], "batches": [], "released": []}
    for place, table in tables.items():
        rows, batch = split(table)
        if len(table) > table.ordered:
            following = table.next if batch is None else batch.offsets[0]  # they continue an expired batch from here
            encoded["queues"].append([*place, following, snapshot_encoding.Rows(rows)])
        if batch is not None:
            encoded["batches"].append([*place, *batch[:-1]])
            if batch.released:
                encoded["released"].append([*place, batch.released])
            if table.next > batch.offsets[-1] + 1:
                encoded.setdefault("next", []).append([*place, table.next])  # they ignore this key
    return encoded


def decode_tables(data: Mapping[str, Any]) -> dict[tuple[int, int], LeaseTable]:
    """Read the output of `encode_tables`."""
    queues = {(gid, key): (following, rows) for gid, key, following, rows in data["queues"]}
    released = {(gid, key): offsets for gid, key, offsets in data.get("released", ())}  # 0.3 added this key
    batches = {
        (gid, key): OrderedBatch._make([*fields, released.get((gid, key), ())]) for gid, key, *fields in data["batches"]
    }
    tables: dict[tuple[int, int], LeaseTable] = {}
    for place in {**queues, **batches}:
        following, rows = queues.get(place, (0, ()))
        tables[place] = joined(following, rows, batches.get(place))
    for gid, key, following in data.get("next", ()):
        tables[gid, key].next = following
    return tables
