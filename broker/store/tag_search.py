"""Search of a topic's messages by tag. The queue index has each message's tag hash, so no extra index is needed."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final

import trio

from broker.store.message_store import MessageStore
from broker.store.queue_index import UNIT_WORDS
from trimq.message.record import iter_records, unpack_record
from trimq.message.tags import tags_code

__all__ = ["SCAN_MAX", "ScanTooLong", "TagSearch"]

SCAN_MAX: Final = 10_000_000
"""The maximum number of index entries that one search examines."""
_STEP: Final = 4_096
_READ_BYTES: Final = 1 << 20


class ScanTooLong(Exception):
    """The time range holds more than `SCAN_MAX` messages, and too few of them have the tag."""


class TagSearch:
    """One search of the queues with these keys, for messages stored from `begin_ms` to `end_ms`."""

    def __init__(self, store: MessageStore, keys: Iterable[int], tag: str, begin_ms: int, end_ms: int) -> None:
        self._store = store
        self._keys = list(keys)
        self._code = tags_code(tag)
        self._begin_ms, self._end_ms = begin_ms, end_ms
        self._scanned = 0

    async def positions(self, before: int, limit: int) -> list[int]:
        """Return the highest log positions below `before` that may have the tag, descending.

        The caller compares the real tags. Raises `ScanTooLong`, `OSError` or `StoreError`.
        """
        best: list[int] = []
        for key in self._keys:
            low = await self._store.offset_by_time(key, self._begin_ms)
            high = await self._store.offset_by_time(key, self._end_ms + 1)
            while high > low:
                start = max(low, high - _STEP)
                oldest, found = await self._scan(key, start, high)
                best = heapq.nlargest(limit, [*best, *(each for each in found if each < before)])
                if len(best) == limit and oldest <= best[-1] and key not in self._store.queues.compacted:
                    break  # without compaction, lower offsets have lower positions
                high = start
            await trio.lowlevel.checkpoint()
        return best

    async def _scan(self, key: int, start: int, end: int) -> tuple[int, list[int]]:
        """Return the position of offset `start` (0 if unknown), and those in `[start, end)` with the tag hash."""
        await trio.lowlevel.checkpoint()
        self._scanned += end - start
        if self._scanned > SCAN_MAX:
            raise ScanTooLong
        if key in self._store.queues.compacted:
            return 0, await self._read(key, start, end)
        try:
            words = await self._store.queues.units(key, start, end - start)
        except LookupError:
            return 0, await self._read(key, start, end)
        pairs = zip(words[::UNIT_WORDS], words[2::UNIT_WORDS], strict=True)
        return words[0] if words else 0, [position for position, code in pairs if code == self._code]

    async def _read(self, key: int, start: int, end: int) -> list[int]:
        """Find the positions by reading the records, if compaction or retention has made the index stale."""
        positions: list[int] = []
        while start < end:
            found = await self._store.get_from_disk(key, start, end - start, _READ_BYTES, {self._code})
            positions += [
                unpack_record(part[head.at : head.at + head.size], check_body=False).position
                for part in found.parts
                for head in iter_records(part)
                if head.queue_offset < end
            ]
            start = max(found.next_offset, start + 1)
        return positions
