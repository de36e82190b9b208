"""What happens to a producer's pending messages when a new route gives their order key another queue.

Those that are certainly not stored follow the key. One that may be stored must stay where it is, and so must an atomic
send. Until it has an outcome, the later messages with its key are held, so that none of them overtakes it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import TypeAlias

from trimq.client.batcher import Accumulator, Slot
from trimq.client.model import Queue
from trimq.client.partitioner import Partitioners

__all__ = ["KeyMoves"]

Key: TypeAlias = tuple[str, str]
"""A topic and an order key."""


class KeyMoves:
    """The messages that wait for an earlier one in their key's former queue. They are in no accumulator."""

    def __init__(self, partitioners: Partitioners, put: Callable[[Slot], None]) -> None:
        """`put` passes on a message that need not wait any longer."""
        self._known = partitioners.known
        self._put = put
        self.held: list[Slot] = []
        self.blocked: dict[Key, int] = {}
        """For each key with messages that must stay in its former queue, the number of the last one."""

    def must_wait(self, slot: Slot) -> bool:
        return not slot.explicit and any(key in self.blocked for key, _, _ in self._keys(slot))

    def place(self, slot: Slot) -> None:
        """Give a message that is in no accumulator the present queue of its key."""
        if _may_move(slot):
            for _, _, wanted in self._keys(slot):
                slot.queue = wanted

    def update(self, accumulators: Iterable[Accumulator], elsewhere: Iterable[Slot]) -> None:
        """Move what can move now. Call this after a change of queues, and then for as long as a key is `blocked`.

        The messages `elsewhere` cannot be moved from here.
        """
        accumulators = list(accumulators)
        fixed = [slot for each in accumulators for slot in each.everything() if not _may_move(slot)]
        self.blocked = {
            key: slot.number
            for slot in sorted((*fixed, *elsewhere), key=attrgetter("number"))
            for key in self._moved_keys(slot)
        }
        taken = [slot for each in accumulators for slot in each.take(self._follows_its_key)]
        waiting, self.held = sorted((*self.held, *taken), key=attrgetter("number")), []
        for slot in (each for each in waiting if each.outcome is None):
            if self.must_wait(slot):
                self.held.append(slot)
            else:
                self.place(slot)
                self._put(slot)

    def _follows_its_key(self, slot: Slot) -> bool:
        return _may_move(slot) and any(slot.number > self.blocked.get(key, 0) for key in self._moved_keys(slot))

    def _moved_keys(self, slot: Slot) -> list[Key]:
        if slot.outcome is not None or (slot.explicit and not slot.again):
            return []
        return [key for key, queue, wanted in self._keys(slot) if queue != wanted]

    def _keys(self, slot: Slot) -> Iterator[tuple[Key, Queue, Queue]]:
        """Yield each key that places a message, with the queue that it had then and the one that it has now."""
        bundle = slot.bundle or (slot,)
        for each in bundle if slot.target else bundle[:1]:
            queue, message = each.target or slot.queue, each.message.placed_as or each.message.message
            partitioner = self._known.get(queue.topic)
            if partitioner and not partitioner.unknown and (key := partitioner.key_of(message)) is not None:
                yield (queue.topic, key), queue, partitioner.choose(message)


def _may_move(slot: Slot) -> bool:
    return slot.request is None and slot.target is None and not (slot.explicit or slot.again)
