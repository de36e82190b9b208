"""The offsets that queues had when consumer groups subscribed to their patterns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from broker.topics.queue import Queue

__all__ = ["PatternStarts"]

STARTS_MAX: Final = 65_536


class PatternStarts:
    """A cache of searches by time. The time 0 and the offset 0 both stand for the oldest retained message."""

    def __init__(self) -> None:
        self._found: dict[tuple[int, int], int] = {}

    def known(self, queue: Queue, since_ms: int) -> int | None:
        """Return the offset, or None if `find` is needed."""
        return self._found.get((queue.key, since_ms)) if since_ms and queue.count_from(0) else 0

    async def find(self, queue: Queue, since_ms: int) -> int:
        """Return the offset. Raises the errors of `Queue.offset_at`."""
        if (offset := self.known(queue, since_ms)) is None:
            if len(self._found) >= STARTS_MAX:
                self._found.clear()
            offset = self._found[queue.key, since_ms] = await queue.offset_at(since_ms)
        return offset
