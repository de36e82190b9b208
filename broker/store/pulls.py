"""Reading messages from a queue: index units give positions, and adjacent records become one slice of the log.

Slices come from memory or from disk. Records are never decoded here, except that their properties are extracted for a
filter that needs them. A read that finds everything in memory never waits, so a whole pass of pulls can be served in
one step. The cost of one read is therefore bounded in units, in bytes read and in filter work.

The compacted part of a queue has no units. A read there scans one block and returns the next remaining records. Each
record carries the position of its copy in the block, so that a consumer can send it back after the original is gone.
"""

from __future__ import annotations

import errno
from array import array
from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

from msgspec import Struct

from broker.store.commit_log import CommitLog
from broker.store.errors import EntryDamaged, GivenUp
from broker.store.queue_index import UNIT_WORDS, Block, QueueIndex
from trimq.errors import RecordError
from trimq.message import properties
from trimq.message.record import iter_records, properties_of, with_position
from trimq.message.tags import tags_code

__all__ = ["Found", "NeedDisk", "PropertyTest", "Pulls"]

SCAN_UNITS: Final = 800
"""The number of units that one filtered read scans (RocketMQ's 16,000 bytes of index)."""


TEST_BYTES: Final = 256 << 10
"""The bytes of properties that a filter may scan in one read, which takes a few milliseconds of the event loop."""
READ_BYTES: Final = 256 << 10
"""The maximum size of the adjacent records that are read from disk at once for a filter."""
SCAN_BYTES: Final = 4 << 20
"""The limit on the bytes that one filtered read takes from disk."""


class PropertyTest(Protocol):
    """A filter on the properties of each message."""

    @property
    def cost(self) -> int:
        """The maximum number of passes that it makes over the properties."""
        ...

    def __call__(self, raw: bytes, /) -> bool: ...


class Found(Struct, frozen=True, gc=False):
    """The result of a read. The concatenated `parts` are `count` whole records."""

    next_offset: int
    """The offset of the next read, which is also past any messages that the filter dropped."""
    count: int
    parts: Sequence[bytes | memoryview]
    """A view keeps its whole entry in memory, so copy anything that must be retained."""
    skipped_bytes: int = 0
    """The size of the records that were read, and dropped by a filter on their properties."""


@dataclass(frozen=True, slots=True)
class NeedDisk:
    """The result of a read whose data is not all in memory."""


_NEED_DISK: Final = NeedDisk()


class Pulls:
    """Reads queues of one store."""

    def __init__(self, log: CommitLog, queues: QueueIndex) -> None:
        self._log = log
        self._queues = queues

    def get(
        self,
        key: int,
        offset: int,
        max_count: int,
        max_bytes: int,
        wanted: Container[int] | None,
        test: PropertyTest | None = None,
    ) -> Found | NeedDisk:
        if key in self._queues.compacted and offset < self._queues.first_unit(key):
            return _NEED_DISK
        if test is not None:
            return self._get_tested(key, offset, max_count, max_bytes, test)
        words = self._queues.hot(key, offset, max(max_count, SCAN_UNITS) if wanted is not None else max_count)
        if words is None:
            return _NEED_DISK
        next_offset, count, ranges = _choose(words, offset, max_count, max_bytes, wanted)
        parts: list[memoryview] = []
        for position, size in ranges:
            view = self._log.cached_bytes(position, size)
            if view is None:
                return _NEED_DISK
            parts.append(view)
        return Found(next_offset, count, parts)

    def _get_tested(
        self, key: int, offset: int, max_count: int, max_bytes: int, test: PropertyTest
    ) -> Found | NeedDisk:
        words = self._queues.hot(key, offset, SCAN_UNITS)
        if words is None:
            return _NEED_DISK
        picked = _Picked(test, max_count, max_bytes)
        for at in range(0, len(words), UNIT_WORDS):
            if picked.is_full(words[at + 1]):
                break
            view = self._log.cached_bytes(words[at], words[at + 1])
            if view is None:
                if picked.scanned:
                    break  # return what was scanned so far, and leave the rest to the next read
                return _NEED_DISK
            picked.check(view)
        return picked.found(offset)

    async def get_from_disk(
        self,
        key: int,
        offset: int,
        max_count: int,
        max_bytes: int,
        wanted: Container[int] | None,
        test: PropertyTest | None = None,
    ) -> Found:
        offset = max(offset, self._queues.first_offset(key))
        blocks = self._queues.compacted.get(key)
        block = blocks.find(offset) if blocks is not None else None
        if block is None and blocks is not None and blocks.is_kept:
            offset = max(offset, self._queues.first_unit(key))
        try:
            if block is not None:
                data = await self._log.read_bytes(block.position, block.size) if block.size else b""
                return _from_block(block, data, offset, wanted, _Picked(test, max_count, max_bytes))
            if test is not None:
                return await self._read_tested(key, offset, _Picked(test, max_count, max_bytes))
            count_max = max(max_count, SCAN_UNITS) if wanted is not None else max_count
            words = await self._queues.units(key, offset, count_max)
            next_offset, count, ranges = _choose(words, offset, max_count, max_bytes, wanted)
            parts = [await self._log.read_bytes(position, size) for position, size in ranges]
        except GivenUp:
            if block is not None:
                return Found(block.end, 0, [])
            return await self._read_singly(key, offset, wanted, _Picked(test, max_count, max_bytes))
        except LookupError:
            if blocks is not None:  # nothing expires in a compacted queue, so nothing may be skipped
                has_expired = blocks.is_kept and block is None and offset < self._queues.first_unit(key)
                if has_expired or blocks.find(offset) != block:
                    return await self.get_from_disk(key, offset, max_count, max_bytes, wanted, test)
                raise OSError(errno.EAGAIN, f"this replica does not have the location of offset {offset} yet") from None
            # Retention removed the data during the read. The caller checks the bounds again.
            return Found(self._queues.first_offset(key), 0, [])
        except EntryDamaged as error:
            raise OSError(errno.EIO, str(error)) from error
        return Found(next_offset, count, parts)

    async def _read_singly(self, key: int, offset: int, wanted: Container[int] | None, picked: _Picked) -> Found:
        """Read one record at a time, and skip those that were given up."""
        try:
            words = await self._queues.units(key, offset, SCAN_UNITS)
            for at in range(0, len(words), UNIT_WORDS):
                position, size, code = words[at : at + UNIT_WORDS]
                if picked.is_full(size):
                    break
                with suppress(GivenUp):
                    if wanted is None or code in wanted:
                        picked.check(memoryview(await self._log.read_bytes(position, size)))
                offset += 1
        except (LookupError, EntryDamaged) as error:  # the next read finds out more
            raise OSError(errno.EIO, str(error)) from error
        return picked.up_to(offset)

    async def kept_record(self, position: int) -> bytes | None:
        """Return the record that starts at a position in a block, or None. Raises like `CommitLog.read_bytes`."""
        rows = (block for blocks in self._queues.compacted.values() for block in blocks.rows)
        block = next((each for each in rows if 0 <= position - each.position < each.size), None)
        if block is not None:
            data = await self._log.read_bytes(block.position, block.size)
            for head in iter_records(data):
                if block.position + head.at == position:
                    return with_position(data[head.at : head.at + head.size], position)
        return None

    async def _read_tested(self, key: int, offset: int, picked: _Picked) -> Found:
        words = await self._queues.units(key, offset, SCAN_UNITS)
        read = 0
        for position, sizes in _runs(words):
            if read > SCAN_BYTES:
                break
            data = memoryview(await self._log.read_bytes(position, sum(sizes)))
            read += len(data)
            at = 0
            for size in sizes:
                if picked.is_full(size):
                    return picked.found(offset)
                picked.check(data[at : at + size])
                at += size
        return picked.found(offset)


class _Picked:
    """The records that have passed a property filter, in queue order."""

    __slots__ = ("_bytes", "_left", "_max_bytes", "_max_count", "_parts", "_skipped", "_test", "scanned")

    def __init__(self, test: PropertyTest | None, max_count: int, max_bytes: int) -> None:
        self._test = test
        self._max_count = max_count
        self._max_bytes = max_bytes
        self._parts: list[bytes] = []
        self._bytes = self._skipped = 0
        self._left = TEST_BYTES
        self.scanned = 0
        """The number of messages checked."""

    def is_full(self, size: int) -> bool:
        """Return whether the next message, of `size` bytes, must be left for another read."""
        if self._left <= 0:
            return True
        return bool(self._parts) and (len(self._parts) >= self._max_count or self._bytes + size > self._max_bytes)

    def check(self, record: memoryview) -> None:
        self.scanned += 1
        try:
            raw = properties_of(record)
        except RecordError as error:
            raise OSError(errno.EIO, str(error)) from error
        if self._test is not None:
            self._left -= (len(raw) + 1) * self._test.cost
            if not self._test(raw):
                self._skipped += len(record)
                return
        self._parts.append(bytes(record))
        self._bytes += len(record)

    def found(self, offset: int) -> Found:
        return self.up_to(offset + self.scanned)

    def up_to(self, next_offset: int) -> Found:
        return Found(next_offset, len(self._parts), self._parts, self._skipped)


def _from_block(block: Block, data: bytes, offset: int, wanted: Container[int] | None, picked: _Picked) -> Found:
    for head in iter_records(data):
        if head.queue_offset < offset:
            continue
        if picked.is_full(head.size):
            return picked.up_to(offset)
        offset = head.queue_offset + 1
        if wanted is None or tags_code(properties.get(head.properties, b"TAGS") or b"") in wanted:
            picked.check(memoryview(with_position(data[head.at : head.at + head.size], block.position + head.at)))
    return picked.up_to(block.end)


def _runs(words: array[int]) -> list[tuple[int, list[int]]]:
    """Group units into runs that are adjacent in the log: (position of the first, size of each)."""
    runs: list[tuple[int, list[int]]] = []
    end = total = 0
    for at in range(0, len(words), UNIT_WORDS):
        position, size = words[at], words[at + 1]
        if runs and position == end and total + size <= READ_BYTES:
            runs[-1][1].append(size)
            total += size
        else:
            runs.append((position, [size]))
            total = size
        end = position + size
    return runs


def _choose(
    words: array[int], offset: int, max_count: int, max_bytes: int, wanted: Container[int] | None
) -> tuple[int, int, list[tuple[int, int]]]:
    """Pick units within the limits, but at least one, and merge records that are adjacent in the log.

    A merged range never spans two entries, because an entry header separates them.
    """
    if wanted is None and 0 < (count := len(words) // UNIT_WORDS) <= max_count:
        total = sum(words[1::UNIT_WORDS])
        if total <= max_bytes and words[0] + total == words[-UNIT_WORDS] + words[1 - UNIT_WORDS]:
            return offset + count, count, [(words[0], total)]  # positions ascend, so the records are contiguous
    ranges: list[tuple[int, int]] = []
    start = end = count = total = 0
    at = 0
    for at in range(0, len(words), UNIT_WORDS):
        if wanted is not None and words[at + 2] not in wanted:
            continue
        size = words[at + 1]
        if count and (count >= max_count or total + size > max_bytes):
            break
        position = words[at]
        if position == end and count:
            end += size
        else:
            if count:
                ranges.append((start, end - start))
            start, end = position, position + size
        count += 1
        total += size
    else:
        at = len(words)
    if count:
        ranges.append((start, end - start))
    return offset + at // UNIT_WORDS, count, ranges
