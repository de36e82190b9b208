"""Which client has which popped messages. A new leader learns that from the extensions of their leases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from broker.hooks import Component, on_term_end
from broker.server.request import client_of

if TYPE_CHECKING:
    from broker.consuming.position.cursor import Cursor, Cursors
    from trimq.remoting.server import ReplyTo

__all__ = ["Workers", "worker_of"]

PRUNE_AT: Final = 2_048


def worker_of(reply: ReplyTo) -> str:
    """Return the id of the client that has sent a request, or else its address."""
    identity = client_of(reply)
    return reply.peer if identity is None else identity.client_id


class Workers(Component):
    def __init__(self, cursors: Cursors) -> None:
        self._cursors = cursors
        self._pops: dict[tuple[int, int, int], dict[str, Sequence[int]]] = {}
        """By consumer group id, queue key and pop time: the offsets that each client has."""
        self._prune_at = PRUNE_AT

    def note(self, cursor: Cursor, pop_ms: int, offsets: Sequence[int], reply: ReplyTo) -> None:
        """Note that a client has these messages. Their leases must be in the leader's view."""
        holders, worker = self._pops.setdefault((cursor.gid, cursor.key, pop_ms), {}), worker_of(reply)
        if worker not in holders:
            holders[worker] = offsets
        elif offsets[0] not in holders[worker]:
            holders[worker] = [*holders[worker], *offsets]
        if len(self._pops) > self._prune_at:
            self._prune()

    def of(self, cursor: Cursor, pop_ms: int, offset: int) -> str:
        holders = self._pops.get((cursor.gid, cursor.key, pop_ms), {})
        return next((worker for worker, offsets in holders.items() if offset in offsets), "")

    def _prune(self) -> None:
        """Forget the pops from before the oldest lease of their queue, and those whose leases have all ended."""
        floors: dict[tuple[int, int], tuple[Cursor, int]] = {}
        kept = {}
        for pop, holders in self._pops.items():
            place = pop[:2]
            if place not in floors:
                cursor = self._cursors.at(*place)
                floors[place] = cursor, cursor.floor if cursor.held else 1 << 62
            cursor, floor = floors[place]
            for offsets in holders.values():
                if offsets[-1] >= floor and any(map(cursor.lookup(), offsets)):
                    kept[pop] = holders
        self._pops, self._prune_at = kept, max(PRUNE_AT, 2 * len(kept))

    @on_term_end
    def end_term(self) -> None:
        self._pops = {}
