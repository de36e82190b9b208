"""Records when leaders place messages in their logs, in simulated time, which no clock fault affects."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

import trio

from broker.log.sends import Sends
from tests.sim.world import World
from trimq import Received

__all__ = ["Placements"]


class Placements:
    def __init__(self, world: World) -> None:
        self._world = world
        self._times: dict[int, dict[tuple[int, int], float]] = {}

    def watching(self) -> AbstractContextManager[object]:
        original = Sends._place

        def place(sends: Sends, term: Any, *given: Any, **named: Any) -> Any:
            places = original(sends, term, *given, **named)
            times = self._times.setdefault(sends.leader_term.log.lineage, {})
            times.update({(term.term, position): trio.current_time() for _, _, position in places})
            return places

        return patch.object(Sends, "_place", place)

    def times(self, group: str) -> dict[tuple[int, int], float]:
        """Return when each message of a replica group was placed, by term and position, even if it was lost."""
        return self._times.get(self._world.lineage(group), {})

    def term_at(self, group: str, position: int) -> int:
        """Return the term of the committed entry at a position."""
        committed = self._world.oracle.committed[self._world.lineage(group)]
        return next(entry.term for entry in committed if position < entry.end)

    def time_of(self, message: Received) -> float:
        group = message.queue.group
        return self.times(group)[self.term_at(group, message.position), message.position]
