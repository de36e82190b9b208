"""The unfinished messages of one queue that one consumer group has popped.

    STARTED ─── timeout: one attempt ──────────────┐
    FAILED ──── its delay ends: one attempt ───────┼──► READY, a copy in a retry topic, or a dead letter
    RELEASED ── its delay ends ────────────────────┤
    FETCHED ─── timeout: one crash ────────────────┘

An acknowledgement removes the lease in any state. `broker.consuming.position.cursor` makes all of these changes.

`LeaseTable` keeps one `Lease` per pop, with a bit for each message. Leases are filed under blocks of 64 offsets, so a
lookup or an acknowledgement costs the same however many messages are in flight.
"""

from __future__ import annotations

import heapq
from collections.abc import Container, Iterable, Iterator
from enum import IntEnum
from operator import attrgetter
from typing import Final, TypeAlias

from msgspec import Struct

from broker.metadata.op_fields import Natural, Raw

__all__ = ["Lease", "LeaseRow", "LeaseState", "LeaseTable"]

_SHIFT: Final = 6
_LOW: Final = (1 << _SHIFT) - 1


class LeaseState(IntEnum):
    """What a popped message is waiting for. The numbers are stored."""

    STARTED = 0
    """A consumer holds it, and a handler may have started."""
    FETCHED = 1
    """A consumer holds it, and reports it as started if a timeout is to use an attempt."""
    FAILED = 2
    """Its handler failed, and it waits out the retry delay."""
    RELEASED = 3
    """It was returned unprocessed, and waits out the delay that its consumer chose."""
    READY = 4
    """It waits in its queue for the next pop, and has no deadline."""


class Lease(Struct, frozen=True, order=True, array_like=True, gc=False):
    """The state of a popped message. Not tracked by the garbage collector, since there may be a million."""

    state: LeaseState
    pop_ms: Natural
    """With the offset, this identifies the latest delivery. It is the same in all handles of that delivery."""
    until_ms: Natural
    failures: Natural = 0
    """The attempts that failed while the message stayed in this queue, which its record does not count."""
    suspect: bool = False
    """Whether it has met so many crashes that it may be what kills its consumers."""
    ordered: bool = False
    """Whether the queue delivers nothing else until this message is finished or ready."""
    request: str = ""
    """The id of an ordered pop. A consumer that repeats its request with this id gets the same messages again."""
    lite_topic: Natural = 0
    """A hash of the message's lite topic, or 0 if it is not recorded (`broker.consuming.lite.unreadable`)."""
    keyed: bool = False
    """Whether an ordered lease holds up only the messages with its order key (`broker.consuming.pop.keys`)."""
    crashes: Natural = 0
    """How many consumers have gone silent with it since its last failure. Counted from feature level 8 on."""

    @property
    def is_in_batch(self) -> bool:
        """Whether it is one of the leases that hold up their whole queue, and expire together."""
        return self.ordered and not self.keyed

    @property
    def is_held(self) -> bool:
        """Whether its delivery is in progress."""
        return self.state <= LeaseState.FETCHED

    @property
    def is_released(self) -> bool:
        """Whether it is ready, or will be without using an attempt."""
        return self.state >= LeaseState.RELEASED

    @property
    def is_ready(self) -> bool:
        return self.state is LeaseState.READY

    def fields(self) -> list[Raw]:
        fields = [int(self.state), self.pop_ms, self.until_ms, self.failures, self.suspect, self.ordered, self.request]
        if self.crashes:
            return [*fields, self.lite_topic, self.keyed, self.crashes]
        if self.keyed:
            return [*fields, self.lite_topic, True]
        return [*fields, self.lite_topic] if self.lite_topic else fields


LeaseRow: TypeAlias = tuple[Lease, list[int]]
"""A lease, and the ascending offsets that are under it."""


class _Run(Struct, frozen=True, gc=False):
    """The messages of one block that are under one lease."""

    lease: Lease
    bits: int


class LeaseTable:
    """The leases of one consumer group in one queue."""

    __slots__ = ("_blocks", "_count", "_order", "blocking", "failed", "held", "keyed", "next", "ordered", "ready")

    def __init__(self, following: int) -> None:
        self.next = following
        """The offset after everything that was popped or did not match the filter."""
        self.held = 0
        """The number of messages whose deliveries are in progress."""
        self.ready = 0
        """The number of messages that are ready."""
        self.failed = 0
        """The number of messages that wait out a retry delay."""
        self.ordered = 0
        """The number of messages under ordered leases, in any state."""
        self.blocking = self.keyed = 0
        """The number of those that are not ready, and hold up their queue or only their key."""
        self._blocks: dict[int, tuple[_Run, ...]] = {}
        self._order: list[int] = []
        """A heap of block numbers, which may include blocks that are gone."""
        self._count = 0

    def __len__(self) -> int:
        return self._count

    @property
    def floor(self) -> int:
        """The lowest offset that is not finished."""
        order, blocks = self._order, self._blocks
        while order and order[0] not in blocks:
            heapq.heappop(order)
        return next(_offsets(order[0], _union(blocks[order[0]]))) if order else self.next

    def lease(self, offset: int) -> Lease | None:
        """Return the lease of a message, or None if it is finished or was never popped."""
        bit = 1 << (offset & _LOW)
        for run in self._blocks.get(offset >> _SHIFT, ()):
            if run.bits & bit:
                return run.lease
        return None

    def leased(self, lease: Lease, first: int, last: int) -> list[int]:
        """Return the offsets from `first` to `last`, inclusive, that are under this lease, ascending."""
        return [
            offset
            for block in range(first >> _SHIFT, (last >> _SHIFT) + 1)
            if (runs := self._blocks.get(block))
            for offset in _offsets(block, _union(run for run in runs if run.lease == lease))
            if first <= offset <= last
        ]

    def offsets(self) -> Iterator[int]:
        """Yield the offsets of all messages, ascending."""
        for block in sorted(self._blocks):
            yield from _offsets(block, _union(self._blocks[block]))

    def ready_offsets(self) -> Iterator[int]:
        """Yield the offsets of the ready messages, ascending."""
        for block in sorted(self._blocks) if self.ready else ():
            yield from _offsets(block, _union(run for run in self._blocks[block] if run.lease.is_ready))

    def waiting_offsets(self) -> Iterator[int]:
        """Yield the offsets of the messages that no consumer holds, ascending."""
        for block in sorted(self._blocks):
            yield from _offsets(block, _union(run for run in self._blocks[block] if not run.lease.is_held))

    def offsets_in(self, states: Container[LeaseState], start: int) -> Iterator[int]:
        """Yield the offsets from `start` on whose leases have one of these states, ascending."""
        for block in sorted(block for block in self._blocks if block >= start >> _SHIFT):
            bits = _union(run for run in self._blocks[block] if run.lease.state in states)
            yield from (offset for offset in _offsets(block, bits) if offset >= start)

    def without_lease(self, first: int, end: int) -> Iterator[int]:
        """Yield the offsets from `first` to before `end` that have no lease, descending."""
        for block in range((end - 1) >> _SHIFT, (first >> _SHIFT) - 1, -1):
            free = ~_union(self._blocks.get(block, ())) & (2 << _LOW) - 1
            yield from (offset for offset in reversed([*_offsets(block, free)]) if first <= offset < end)

    def rows(self) -> Iterator[LeaseRow]:
        """Yield the leases block by block, in an order that depends only on the content."""
        for block in sorted(self._blocks):
            merged: dict[Lease, int] = {}
            for run in self._blocks[block]:
                merged[run.lease] = merged.get(run.lease, 0) | run.bits
            for lease, bits in sorted(merged.items()):
                yield lease, list(_offsets(block, bits))

    def batch(self) -> dict[int, Lease]:
        """Return the ordered leases by ascending offset."""
        if not self.ordered:
            return {}
        return dict(sorted((offset, lease) for lease, offsets in self.rows() if lease.ordered for offset in offsets))

    def blocking_span(self) -> tuple[Lease, int, int] | None:
        """Of the leases that hold up the queue, return the one that ends last, and their first and last offsets."""
        spans = [
            (_highest(block, run.bits & -run.bits), _highest(block, run.bits), run.lease)
            for block, runs in (self._blocks.items() if self.blocking else ())
            for run in runs
            if run.lease.is_in_batch and not run.lease.is_ready
        ]
        if not spans:
            return None
        spans.sort()
        latest = max([lease for _, _, lease in spans], key=attrgetter("until_ms"))
        return latest, spans[0][0], max([last for _, last, _ in spans])

    def first_ordered(self) -> int | None:
        for block in sorted(self._blocks) if self.ordered else ():
            if bits := _union(run for run in self._blocks[block] if run.lease.ordered):
                return next(_offsets(block, bits))
        return None

    def put(self, offsets: Iterable[int], lease: Lease) -> None:
        """Put messages under a lease, whether or not they had one."""
        for block, bits in _by_block(offsets).items():
            if block not in self._blocks:
                heapq.heappush(self._order, block)
            self._blocks[block] = (*self._without(block, bits), _Run(lease, bits))
            self._add(lease, bits.bit_count())
        if len(self._order) > 2 * len(self._blocks) + 64:  # one old message keeps the heap from draining
            self._order = sorted(self._blocks)

    def remove(self, offsets: Iterable[int]) -> None:
        """End the leases of these messages. Offsets without one are ignored."""
        for block, bits in _by_block(offsets).items():
            if rest := self._without(block, bits):
                self._blocks[block] = tuple(rest)
            else:
                self._blocks.pop(block, None)

    def _without(self, block: int, bits: int) -> list[_Run]:
        """Return a block's runs without these messages, and subtract them from the counts."""
        rest: list[_Run] = []
        for run in self._blocks.get(block, ()):
            common = run.bits & bits
            if not common:
                rest.append(run)
                continue
            self._add(run.lease, -common.bit_count())
            if common != run.bits:
                rest.append(_Run(run.lease, run.bits ^ common))
        return rest

    def _add(self, lease: Lease, count: int) -> None:
        self._count += count
        if lease.state is LeaseState.READY:
            self.ready += count
        elif lease.state <= LeaseState.FETCHED:
            self.held += count
        elif lease.state is LeaseState.FAILED:
            self.failed += count
        if lease.ordered:
            self.ordered += count
            if lease.state is not LeaseState.READY:
                self.keyed += count * lease.keyed
                self.blocking += count * (not lease.keyed)

    def copy(self) -> LeaseTable:
        """Return a copy that shares the leases, which are immutable."""
        other = LeaseTable(self.next)
        other._blocks, other._order = dict(self._blocks), list(self._order)
        other._count, other.held, other.ready, other.ordered = self._count, self.held, self.ready, self.ordered
        other.blocking, other.keyed, other.failed = self.blocking, self.keyed, self.failed
        return other

    @classmethod
    def of(cls, following: int, rows: Iterable[tuple[Lease, Iterable[int]]]) -> LeaseTable:
        """Build a table from the output of `rows`."""
        table = cls(following)
        for lease, offsets in rows:
            table.put(offsets, lease)
        return table

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LeaseTable) and (self.next, list(self.rows())) == (other.next, list(other.rows()))

    __hash__ = None  # type: ignore[assignment]


def _by_block(offsets: Iterable[int]) -> dict[int, int]:
    blocks: dict[int, int] = {}
    for offset in offsets:
        block = offset >> _SHIFT
        blocks[block] = blocks.get(block, 0) | 1 << (offset & _LOW)
    return blocks


def _union(runs: Iterable[_Run]) -> int:
    bits = 0
    for run in runs:
        bits |= run.bits
    return bits


def _highest(block: int, bits: int) -> int:
    return (block << _SHIFT) + bits.bit_length() - 1


def _offsets(block: int, bits: int) -> Iterator[int]:
    while bits:
        lowest = bits & -bits
        yield (block << _SHIFT) + lowest.bit_length() - 1
        bits ^= lowest
