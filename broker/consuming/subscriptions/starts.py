"""Where a consumer group starts in a queue in which it has no offset.

Pops, offset queries, lag, resets, clones, drains and retention all ask `Starts.known`, so a group gets what its lag has
counted. The answer rests on the stored subscription, unless the topic names that group. The offset 0 stands for
the oldest retained message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from trimq.wire.body.topic_config import KEEP_FOR_GROUP

if TYPE_CHECKING:
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.consuming.subscriptions.surviving_ends import SurvivingEnds
    from broker.topics.queue import Queue

__all__ = ["StartUnknown", "Starts"]

SEARCHES_MAX: Final = 65_536


class StartUnknown(Exception):
    """The start depends on a part of the queue that is not in memory. `Starts.find` reads it."""

    def __init__(self, queue: Queue, since_ms: int | None = None) -> None:
        super().__init__(queue.key)
        self.queue = queue
        self.since_ms = since_ms
        """The time to search for, or None if the queue's age is needed."""


class Starts:
    def __init__(self, subscriptions: SubscriptionRegistry, ends: SurvivingEnds) -> None:
        self._subscriptions = subscriptions
        self._ends = ends
        self._searches: dict[tuple[int, int], int] = {}
        """The offsets that were found, by queue key and time."""

    def known(self, group: str, queue: Queue, *, takes_young: bool = False) -> int | None:
        """Return the start, or None if no subscription decides it, so that the consumer chooses. Raises `StartUnknown`.

        A consumer that `takes_young` has already chosen to read a young queue from its first message.
        """
        if queue.topic.attributes.get(KEEP_FOR_GROUP) == group:
            return 0
        subscription = self._subscriptions.tracked(group, queue.topic)
        start = None if subscription is None else subscription.start_of(queue.number)
        if subscription is not None and start is not None:
            takes_young = subscription.takes_young and start > 0
        elif (since_ms := self._subscriptions.pattern_time(group, queue.topic)) is not None:
            return self._at_pattern(queue, since_ms)
        if not takes_young:
            return start
        is_young = queue.young()
        if is_young is None:
            raise StartUnknown(queue)
        return 0 if is_young else start

    async def find(self, group: str, queue: Queue, *, takes_young: bool = False) -> int | None:
        """Like `known`, but read what it needs. Raises the errors of `Queue.offset_at` and `Queue.is_young`."""
        while True:
            try:
                return self.known(group, queue, takes_young=takes_young)
            except StartUnknown as unknown:
                if unknown.since_ms is not None:
                    await self._search(queue, unknown.since_ms)
                elif await queue.is_young(group):
                    return 0

    def at_worst(self, group: str, queue: Queue, *, takes_young: bool = False) -> int | None:
        """Like `known`, for a caller that cannot wait. An unknown start is 0, which skips no message."""
        try:
            return self.known(group, queue, takes_young=takes_young)
        except StartUnknown:
            return 0

    def after_loss(self, group: str, queue: Queue) -> int | None:
        """Return the latest start of a consumer that chooses, while a recovery may have lost its subscription."""
        if self._ends.losses and self._subscriptions.is_tracked(group, queue.topic.name):
            return self._ends.latest_start(queue)
        return None

    def _at_pattern(self, queue: Queue, since_ms: int) -> int:
        if not since_ms or not queue.count_from(0):
            return 0
        start = self._searches.get((queue.key, since_ms))
        if start is None:
            raise StartUnknown(queue, since_ms)
        if self._ends.losses:  # the pattern's first time may have been lost
            return min(start, self._ends.latest_start(queue))
        return start

    async def _search(self, queue: Queue, since_ms: int) -> None:
        start = await queue.offset_at(since_ms)
        if len(self._searches) >= SEARCHES_MAX:
            self._searches.clear()
        self._searches[queue.key, since_ms] = start
