"""An index of each lite topic's stored messages, finished or not, for seeks and operators' queries.

Delivery does not need it, so it is built lazily. The leader reads a queue on first use, extends its directory on each
later use, and drops the directory after `KEEP_S` without use.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

import trio

from broker.consuming.lite.backlog import Subqueue, read_names
from broker.topics.queue import Queue

__all__ = ["LiteDirectory"]

KEEP_S: Final = 600.0


@dataclass(slots=True)
class _Listing:
    position: int = 0
    used_s: float = 0.0
    subqueues: OrderedDict[str, Subqueue] = field(default_factory=OrderedDict)
    """Ordered by the offset of each subqueue's newest message."""
    lock: trio.Lock = field(default_factory=trio.Lock)


class LiteDirectory:
    """The directories of one replica's queues. A cancelled call keeps its progress."""

    def __init__(self) -> None:
        self._listings: dict[int, _Listing] = {}

    async def subqueues(self, queue: Queue, now_ms: int) -> OrderedDict[str, Subqueue]:
        """Return a queue's unexpired lite topics. They may include offsets that retention has deleted."""
        listing = self._listings.setdefault(queue.key, _Listing())
        subqueues, expiration_ms, end = listing.subqueues, queue.topic.lite_expiration_ms, queue.bounds()[1]
        async with listing.lock:
            listing.used_s = trio.current_time()
            while (start := max(listing.position, queue.bounds()[0])) < end:
                messages, following = await read_names(queue, start)
                believed_ms = queue.believed_ms()
                for name, offset, store_ms, _ in messages:
                    subqueue = subqueues.pop(name, None)
                    if subqueue is None or 0 < expiration_ms < min(store_ms, believed_ms) - subqueue.last_ms:
                        subqueue = Subqueue(name, queue.key, array("q"), store_ms)
                    subqueue.offsets.append(offset)
                    subqueue.last_ms, subqueues[name] = store_ms, subqueue
                listing.position = max(following, start + 1)
                await trio.lowlevel.checkpoint()
        subqueues.pop("", None)
        first, now_ms = queue.bounds()[0], min(now_ms, queue.believed_ms())
        while subqueues:
            oldest = next(iter(subqueues.values()))
            if oldest.offsets[-1] >= first and not 0 < expiration_ms < now_ms - oldest.last_ms:
                break
            del subqueues[oldest.name]
        return subqueues

    async def find(self, queue: Queue, name: str, now_ms: int) -> Subqueue | None:
        """Return the messages of one lite topic that a queue still holds, or None."""
        subqueue = (await self.subqueues(queue, now_ms)).get(name)
        if subqueue is not None:
            del subqueue.offsets[: bisect_left(subqueue.offsets, queue.bounds()[0])]
        return subqueue

    def drop_unused(self) -> None:
        now = trio.current_time()
        self._listings = {key: each for key, each in self._listings.items() if now - each.used_s < KEEP_S}

    def clear(self) -> None:
        self._listings.clear()
