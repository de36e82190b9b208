"""The deliveries that this replica may have relayed to gRPC consumers from other replica groups.

A gRPC consumer acknowledges a message where it received it. Removing a drained replica group would therefore repeat
messages that it does not store. So the removal first pauses deliveries, and waits for those in flight.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import Final

import trio

__all__ = ["RelayedDeliveries"]

PAUSE_S: Final = 10.0
"""How long a pause lasts unless it is repeated, so that deliveries resume after an interrupted removal."""


class RelayedDeliveries:
    """The deliveries in flight. One that is settled through another replica counts until its invisible time ends."""

    def __init__(self, count_renewed: Callable[[], int]) -> None:
        self._count_renewed = count_renewed
        """Counts the deliveries to push consumers, which lease renewal tracks. Only the others are added here."""
        self._until: dict[tuple[str, str], float] = {}
        """The end of the invisible time, by consumer group and message id."""
        self._prune_above = 0
        self._paused_until = -inf

    @property
    def is_paused(self) -> bool:
        return trio.current_time() < self._paused_until

    def pause(self) -> int:
        """Pause deliveries, and return the number that are in flight."""
        self._paused_until = trio.current_time() + PAUSE_S
        self._prune()
        return len(self._until) + self._count_renewed()

    def add(self, group: str, ids: Iterable[str], invisible_ms: int) -> None:
        until = trio.current_time() + invisible_ms / 1000
        self._until.update(((group, each), until) for each in ids)
        if len(self._until) > self._prune_above:
            self._prune()

    def change_invisible(self, group: str, message_id: str, invisible_ms: int) -> None:
        if (group, message_id) in self._until:
            self.add(group, [message_id], invisible_ms)

    def settled(self, group: str, message_id: str) -> None:
        self._until.pop((group, message_id), None)

    def _prune(self) -> None:
        now = trio.current_time()
        self._until = {key: until for key, until in self._until.items() if until > now}
        self._prune_above = 2 * len(self._until)
