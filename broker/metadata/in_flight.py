"""The messages of one queue that one consumer group has in flight.

`PopQueue` keeps one `Lease` per pop, with a bit for each message. Leases are filed under blocks of 64 offsets, so a
lookup or an acknowledgement costs the same however many messages are in flight; a pop that crosses a block boundary
has a lease in each block. An ordered consumer has one `OrderedBatch` per queue instead.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

__all__ = ["RELEASED", "Lease", "OrderedBatch", "PopQueue"]

RELEASED: Final = 0
"""A pop time that means that the consumer released the message, so its redelivery uses no attempt."""

_SHIFT: Final = 6
_LOW: Final = (1 << _SHIFT) - 1


class Lease(Struct, frozen=True, gc=False):
    """Messages of one block that were popped together. Not tracked by the GC, since there may be a million."""

    pop_ms: int
    """With the offset, this is each message's receipt handle."""
    until_ms: int
    bits: int


class PopQueue:
    """The leases of an unordered consumer group in one queue."""

    __slots__ = ("_blocks", "_count", "_order", "next")

    def __init__(self, following: int) -> None:
        self.next = following
        """The offset at which the next pop starts."""
        self._blocks: dict[int, tuple[Lease, ...]] = {}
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
        """Return the lease of a message, or None if it is not in flight."""
        bit = 1 << (offset & _LOW)
        for lease in self._blocks.get(offset >> _SHIFT, ()):
            if lease.bits & bit:
                return lease
        return None

    def leased(self, pop_ms: int, until_ms: int, first: int, last: int) -> list[int]:
        """Return the offsets from `first` to `last`, inclusive, that are leased with these times, ascending."""
        return [
            offset
            for block in range(first >> _SHIFT, (last >> _SHIFT) + 1)
            if (leases := self._blocks.get(block))
            for offset in _offsets(block, _union(it for it in leases if (it.pop_ms, it.until_ms) == (pop_ms, until_ms)))
            if first <= offset <= last
        ]

    def offsets(self) -> Iterator[int]:
        """Yield all offsets in flight, ascending."""
        for block in sorted(self._blocks):
            yield from _offsets(block, _union(self._blocks[block]))

    def rows(self) -> Iterator[tuple[int, int, list[int]]]:
        """Yield (pop_ms, until_ms, offsets) of each lease, in an order that depends only on the content."""
        for block in sorted(self._blocks):
            merged: dict[tuple[int, int], int] = {}
            for lease in self._blocks[block]:
                times = lease.pop_ms, lease.until_ms
                merged[times] = merged.get(times, 0) | lease.bits
            for (pop_ms, until_ms), bits in sorted(merged.items()):
                yield pop_ms, until_ms, list(_offsets(block, bits))

    def take(self, offsets: Iterable[int], pop_ms: int, until_ms: int) -> None:
        """Put messages under a new lease, whether or not they had one."""
        for block, bits in _by_block(offsets).items():
            if block not in self._blocks:
                heapq.heappush(self._order, block)
            self._blocks[block] = (*self._without(block, bits), Lease(pop_ms, until_ms, bits))
            self._count += bits.bit_count()
        if len(self._order) > 2 * len(self._blocks) + 64:  # one old message keeps the heap from draining
            self._order = sorted(self._blocks)

    def remove(self, offsets: Iterable[int]) -> None:
        """End the leases of these messages. Offsets that are not in flight are ignored."""
        for block, bits in _by_block(offsets).items():
            if rest := self._without(block, bits):
                self._blocks[block] = tuple(rest)
            else:
                self._blocks.pop(block, None)

    def _without(self, block: int, bits: int) -> list[Lease]:
        """Return a block's leases without these messages, and subtract them from the count."""
        rest: list[Lease] = []
        for lease in self._blocks.get(block, ()):
            common = lease.bits & bits
            self._count -= common.bit_count()
            if common != lease.bits:
                rest.append(Lease(lease.pop_ms, lease.until_ms, lease.bits ^ common) if common else lease)
        return rest

    def copy(self) -> PopQueue:
        """Return a copy that shares the leases, which are immutable."""
        other = PopQueue(self.next)
        other._blocks, other._order, other._count = dict(self._blocks), list(self._order), self._count
        return other

    @classmethod
    def of(cls, following: int, rows: Iterable[tuple[int, int, Iterable[int]]]) -> PopQueue:
        """Build a queue from the output of `rows`."""
        queue = cls(following)
        for pop_ms, until_ms, offsets in rows:
            queue.take(offsets, pop_ms, until_ms)
        return queue

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PopQueue) and (self.next, list(self.rows())) == (other.next, list(other.rows()))

    __hash__ = None  # type: ignore[assignment]


def _by_block(offsets: Iterable[int]) -> dict[int, int]:
    blocks: dict[int, int] = {}
    for offset in offsets:
        block = offset >> _SHIFT
        blocks[block] = blocks.get(block, 0) | 1 << (offset & _LOW)
    return blocks


def _union(leases: Iterable[Lease]) -> int:
    bits = 0
    for lease in leases:
        bits |= lease.bits
    return bits


def _offsets(block: int, bits: int) -> Iterator[int]:
    while bits:
        lowest = bits & -bits
        yield (block << _SHIFT) + lowest.bit_length() - 1
        bits ^= lowest


@dataclass(frozen=True, slots=True)
class OrderedBatch:
    """The messages of one queue that an ordered consumer has in flight."""

    pop_ms: int
    until_ms: int
    attempt: str
    offsets: tuple[int, ...]
    done: frozenset[int] = frozenset()
    hidden: Mapping[int, int] = field(default_factory=dict)
    """Offset → time at which it becomes visible again, if that differs from `until_ms`."""
    counts: Mapping[int, int] = field(default_factory=dict)
    """Offset → attempts that failed before this batch."""
    released: frozenset[int] = frozenset()

    @property
    def floor(self) -> int:
        """The lowest offset that is not finished."""
        for offset in self.offsets:
            if offset not in self.done:
                return offset
        return self.offsets[-1] + 1

    @property
    def blocked_until(self) -> int:
        """The log time until which the queue delivers nothing else."""
        return max((self.hidden.get(each, self.until_ms) for each in self.offsets if each not in self.done), default=0)

    def counted(self, offsets: Iterable[int], attempt: str) -> dict[int, int]:
        """Return the failure counts for a batch that replaces this one, for the `offsets` that both contain.

        Only the first unfinished message has failed, because the others could not be processed before it.
        """
        if attempt and attempt == self.attempt:
            return dict(self.counts)
        failed = None if self.floor in self.released else self.floor
        return {each: self.counts.get(each, 0) + (each == failed) for each in offsets if each in self.offsets}
