"""Keeps the sends of one order key in call order, when some of them have an idempotency key.

Plain sends stay in order because they share a queue and its accumulator. A send with an idempotency key makes a request
of its own (`trimq.client.once`). So it waits for the earlier sends with its order key, and the later ones wait for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from trimq.client.batcher import Slot
from trimq.client.key_moves import Key
from trimq.client.partitioner import Partitioners

__all__ = ["KeyTurns"]


@dataclass(slots=True)
class Line:
    """The unfinished sends of one key. An explicit batch is represented by its first message."""

    started: deque[Slot]
    """Either plain sends, or one with an idempotency key."""
    waiting: deque[Slot] = field(default_factory=deque)


class KeyTurns:
    """A key has a line only while one of its unfinished sends has an idempotency key, or waits behind such a one."""

    def __init__(
        self, partitioners: Partitioners, batched: Callable[[], Iterable[Slot]], start: Callable[[Slot], None]
    ) -> None:
        """`batched` lists the unfinished plain sends that are in no line. `start` is called at a send's turn."""
        self._known = partitioners.known
        self._batched = batched
        self._start = start
        self.lines: dict[Key, Line] = {}
        self._keys: dict[Slot, Key] = {}
        """The line of each send, because a new route may change what counts as a message's key."""

    def waiting(self) -> Iterator[Slot]:
        return (slot for line in self.lines.values() for slot in line.waiting)

    def add(self, slot: Slot) -> None:
        """Start a send now, or when the earlier ones with its key allow."""
        key = self._key_of(slot)
        if key is None or (key not in self.lines and not slot.is_direct):
            self._start(slot)
            return
        if key not in self.lines:
            earlier = deque(each for each in self._batched() if each.pinned and self._key_of(each) == key)
            self._keys.update(dict.fromkeys(earlier, key))
            self.lines[key] = Line(earlier)
        self._keys[slot] = key
        self.lines[key].waiting.append(slot)
        self._advance(key)

    def settled(self, slot: Slot) -> None:
        if (key := self._keys.pop(slot, None)) is not None:
            self._advance(key)

    def _advance(self, key: Key) -> None:
        line = self.lines[key]
        while line.started and line.started[0].outcome is not None:
            line.started.popleft()
        while line.waiting:
            slot = line.waiting[0]
            if slot.outcome is None and line.started and (slot.is_direct or line.started[0].is_direct):
                return
            line.waiting.popleft()
            if slot.outcome is None:
                line.started.append(slot)
                self._start(slot)
        is_needed = line.started and line.started[0].is_direct
        if not is_needed and self.lines.get(key) is line:  # a send may fail as it starts, and have ended the line
            for slot in self.lines.pop(key).started:
                self._keys.pop(slot, None)

    def _key_of(self, slot: Slot) -> Key | None:
        message = slot.message.placed_as or slot.message.message
        partitioner = self._known.get(message.topic)
        key = None if partitioner is None else partitioner.key_of(message)
        return None if key is None else (message.topic, key)
