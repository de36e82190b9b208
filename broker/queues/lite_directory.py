"""The stored messages of each lite topic, finished or not: for seeks, and for operators' queries.

Delivery does not need this. So the leader builds a queue's directory on first use, by reading the queue, extends it on
each later use, and drops it when it has not been used for a while.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

import trio

from broker.queues.lite import Lane, read_names
from broker.queues.queue import Queue

__all__ = ["LiteDirectory"]

KEEP_S: Final = 600.0


@dataclass(slots=True)
class _Listing:
    position: int = 0
    used_s: float = 0.0
    lanes: OrderedDict[str, Lane] = field(default_factory=OrderedDict)
    """By the offset of their newest message."""
    lock: trio.Lock = field(default_factory=trio.Lock)


class LiteDirectory:
    """One per replica. A call that is cancelled keeps its progress."""

    def __init__(self) -> None:
        self._listings: dict[int, _Listing] = {}

    async def lanes(self, queue: Queue, now_ms: int) -> OrderedDict[str, Lane]:
        """The lite topics of a queue that have not expired. Their offsets may begin before the queue does."""
        listing = self._listings.setdefault(queue.key, _Listing())
        lanes, expiration_ms, end = listing.lanes, queue.topic.lite_expiration_ms, queue.bounds()[1]
        async with listing.lock:
            listing.used_s = trio.current_time()
            while (start := max(listing.position, queue.bounds()[0])) < end:
                messages, following = await read_names(queue, start)
                for name, offset, store_ms in messages:
                    lane = lanes.pop(name, None)
                    if lane is None or 0 < expiration_ms < store_ms - lane.last_ms:
                        lane = Lane(name, queue.key, array("q"), store_ms)
                    lane.offsets.append(offset)
                    lane.last_ms, lanes[name] = store_ms, lane
                listing.position = max(following, start + 1)
                await trio.lowlevel.checkpoint()
        lanes.pop("", None)
        first = queue.bounds()[0]
        while lanes:
            oldest = next(iter(lanes.values()))
            if oldest.offsets[-1] >= first and not 0 < expiration_ms < now_ms - oldest.last_ms:
                break
            del lanes[oldest.name]
        return lanes

    async def find(self, queue: Queue, name: str, now_ms: int) -> Lane | None:
        """The messages of one lite topic that a queue still has."""
        lane = (await self.lanes(queue, now_ms)).get(name)
        if lane is not None:
            del lane.offsets[: bisect_left(lane.offsets, queue.bounds()[0])]
        return lane

    def drop_unused(self) -> None:
        now = trio.current_time()
        self._listings = {key: each for key, each in self._listings.items() if now - each.used_s < KEEP_S}

    def clear(self) -> None:
        self._listings.clear()
