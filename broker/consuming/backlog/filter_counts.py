"""Counts the messages in a queue that match a filter, examining each message once.

Results are cached as one bit per message, starting at the subscription's offset. `ScanBudget` limits how much one
request examines. The rest is assumed to match until a later request examines it, so a count is never too low.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.log.requests import Refused
from broker.store.errors import StoreError
from broker.store.queue_index import UNIT_WORDS
from broker.topics.queue import LocalQueue, Queue
from trimq.errors import RecordError
from trimq.message import properties
from trimq.message.record import RecordHead, iter_records
from trimq.message.tags import tags_code

if TYPE_CHECKING:
    from broker.store.queue_index import QueueIndex

__all__ = ["FilterCount", "FilterCounts", "RecordFilter", "ScanBudget"]

WINDOW_MAX: Final = 4 << 20
"""The maximum number of cached results for one queue."""
TOTAL_MAX: Final = 256 << 20
"""The maximum number of cached results for all queues together (32 MB)."""
WINDOWS_MAX: Final = 65_536
UNITS_PER_STEP: Final = 16_384
RECORDS_PER_STEP: Final = 256
BYTES_PER_STEP: Final = 256 << 10


@dataclass(slots=True)
class ScanBudget:
    """The reads that one request may still spend on counting. Each takes about a millisecond."""

    steps: int = 64
    reads: bool = True
    """Whether the request may wait for the disk at all."""
    remote_s: float = 0.0
    """How long it may still wait for the former owners of logical queues."""
    first_offsets: dict[int, int] = field(default_factory=dict)
    """The first offsets that those have reported, by queue key."""

    def spend(self) -> bool:
        self.steps -= 1
        return self.reads and self.steps >= 0


class RecordFilter(NamedTuple):
    """A filter that always gives the same result for a message. Filters with equal names are equal."""

    name: str
    codes: frozenset[int] | None
    """The tag hashes that match, or None for all."""
    test: Callable[[RecordHead], bool] | None


class FilterCount(NamedTuple):
    messages: int
    first: int
    """The offset of the first matching message."""


class _Window(NamedTuple):
    start: int
    end: int
    bits: int
    """Bit n is set if the message at `start + n` matches."""


class FilterCounts:
    """An LRU cache of filter results for one replica's subscriptions."""

    def __init__(self, index: QueueIndex) -> None:
        self._index = index
        self._windows: dict[tuple[str, int, str], _Window] = {}
        self._total = 0

    async def count(
        self, group: str, queue: Queue, wanted: RecordFilter, start: int, end: int, budget: ScanBudget
    ) -> FilterCount:
        """Count the matching messages at offsets `[start, end)`."""
        _, at, bits = await self._examine(group, queue, wanted, start, end, budget)
        if at > end:
            bits &= (1 << max(0, end - start)) - 1
        unexamined = max(0, queue.count_from(at) - queue.count_from(end))
        first = start + (bits & -bits).bit_length() - 1 if bits else min(at, end)
        return FilterCount(bits.bit_count() + unexamined, first)

    async def select(
        self, group: str, queue: Queue, wanted: RecordFilter, offsets: Sequence[int], budget: ScanBudget
    ) -> list[int]:
        """Return those of the ascending offsets whose messages match."""
        wanted = wanted._replace(name=f"selected: {wanted.name}")  # its window starts before that of `count`
        start, at, bits = await self._examine(group, queue, wanted, offsets[0], offsets[-1] + 1, budget)
        matches = f"{bits:0{at - start}b}"[::-1]
        return [offset for offset in offsets if offset >= at or matches[offset - start] == "1"]

    async def _examine(
        self, group: str, queue: Queue, wanted: RecordFilter, start: int, end: int, budget: ScanBudget
    ) -> _Window:
        key = (group, queue.key, wanted.name)
        known = self._windows.get(key)
        at, bits = start, 0
        if known is not None and known.start <= start <= known.end:
            at, bits = known.end, known.bits >> (start - known.start)
        # unreadable messages are assumed to match
        with suppress(OSError, LookupError, StoreError, RecordError, Refused):
            while at < min(end, start + WINDOW_MAX) and budget.spend():
                following, found = await self._scan(group, queue, wanted, at)
                if following <= at:
                    break
                at, bits = following, bits | found << (at - start)
                await trio.lowlevel.checkpoint()
        window = _Window(start, at, bits)
        self._keep(key, window)
        return window

    async def _scan(self, group: str, queue: Queue, wanted: RecordFilter, start: int) -> tuple[int, int]:
        """Examine a batch of messages. Return the next offset and their result bits."""
        codes, test = wanted.codes, wanted.test
        indexed = isinstance(queue, LocalQueue) and start >= self._index.first_unit(queue.key)
        if indexed and codes is not None and test is None:
            tags = (await self._index.units(queue.key, start, UNITS_PER_STEP))[2::UNIT_WORDS]
            return start + len(tags), int("0" + "".join(["1" if tag in codes else "0" for tag in reversed(tags)]), 2)
        found, bits = await queue.fetch_stored(group, start, RECORDS_PER_STEP, BYTES_PER_STEP), 0
        for head in (head for part in found.parts for head in iter_records(part)):
            tagged = codes is None or tags_code(properties.get(head.properties, b"TAGS")) in codes
            if tagged and (test is None or test(head)):
                bits |= 1 << (head.queue_offset - start)
        return found.next_offset, bits

    def _keep(self, key: tuple[str, int, str], window: _Window) -> None:
        self._drop(key)
        self._windows[key] = window
        self._total += window.end - window.start
        while self._total > TOTAL_MAX or len(self._windows) > WINDOWS_MAX:
            self._drop(next(iter(self._windows)))

    def _drop(self, key: tuple[str, int, str]) -> None:
        if (window := self._windows.pop(key, None)) is not None:
            self._total -= window.end - window.start
