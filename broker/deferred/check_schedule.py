"""The order in which the leader visits undecided transactions. It is kept in memory and rebuilt in every term.

Each half message is either scheduled or parked. *Scheduled* ones are in a heap ordered by the time of their next check.
*Parked* ones became due while no producer was reachable. They wait in one heap per audience, oldest first, and only the
oldest is retried. The cost of a pass therefore depends on the work that is due, not on the number of transactions.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Container, Iterable, Mapping
from itertools import islice
from typing import Final

__all__ = ["Audience", "CheckSchedule"]

Audience = tuple[str, str]
"""A producer group and a topic. To receive a check, a member of the group needs the right to send to the topic."""

_OFFSET_BITS: Final = 63
_OFFSET_MASK: Final = (1 << _OFFSET_BITS) - 1
_SLACK: Final = 4096
"""The number of decided transactions that may accumulate before the heaps are pruned."""


class CheckSchedule:
    """The offsets of the half messages to check. Some may have been decided since they were added."""

    def __init__(self) -> None:
        self._scheduled: list[int] = []
        self._parked: OrderedDict[Audience, list[int]] = OrderedDict()
        self._topics: dict[str, dict[str, None]] = {}
        """Producer group → topics of its parked audiences."""
        self._size = 0

    def add(self, offset: int, due_ms: int) -> None:
        heapq.heappush(self._scheduled, due_ms << _OFFSET_BITS | offset)
        self._size += 1

    def take_due(self, now_ms: int, count: int) -> list[int]:
        """Remove and return up to `count` scheduled offsets that are due."""
        heap, taken = self._scheduled, list[int]()
        while heap and len(taken) < count and heap[0] >> _OFFSET_BITS <= now_ms:
            taken.append(heapq.heappop(heap) & _OFFSET_MASK)
        self._size -= len(taken)
        return taken

    def park(self, audience: Audience, offsets: Iterable[int]) -> None:
        heap = self._parked.setdefault(audience, [])
        self._topics.setdefault(audience[0], {})[audience[1]] = None
        for offset in offsets:
            heapq.heappush(heap, offset)
            self._size += 1

    def take_parked(self, audience: Audience, count: int) -> list[int]:
        """Remove and return the oldest `count` offsets of an audience."""
        heap = self._parked.get(audience)
        if heap is None:
            return []
        taken = [heapq.heappop(heap) for _ in range(min(count, len(heap)))]
        self._size -= len(taken)
        if not heap:
            group, topic = audience
            del self._parked[audience], self._topics[group][topic]
            if not self._topics[group]:
                del self._topics[group]
        return taken

    def audiences_to_retry(self, connected: Iterable[str], count: int) -> list[Audience]:
        """Return the parked audiences of the `connected` producer groups, plus `count` others, round robin."""
        rotated = list(islice(self._parked, count))
        for audience in rotated:
            self._parked.move_to_end(audience)
        present = [(group, topic) for group in connected for topic in self._topics.get(group, ())]
        return list(dict.fromkeys([*present, *rotated]))

    def prune(self, undecided: Mapping[int, object]) -> None:
        """Drop decided transactions once they are the majority."""
        if self._size > 2 * len(undecided) + _SLACK:
            self._scheduled = _kept(self._scheduled, undecided)
            self._size = len(self._scheduled)
            for heap in self._parked.values():
                heap[:] = _kept(heap, undecided)
                self._size += len(heap)


def _kept(heap: list[int], undecided: Container[int]) -> list[int]:
    kept = [each for each in heap if each & _OFFSET_MASK in undecided]
    heapq.heapify(kept)
    return kept
