"""ReadIndex: linearizable reads (read *barriers*) without a log entry.

The commit index at the time of a request is a valid read index once leadership is confirmed *after* the request, by a
round of heartbeats to which a quorum responds (Raft thesis 6.4). Leader leases are not used, because link-down hints
and leadership transfers deliberately bypass leader stickiness.

Requests share rounds. A request that arrives during a round waits for the next one, which starts when the current one
ends. A leader does not know the commit index until it has committed an entry of its own term, so requests are held
until then.
"""

from __future__ import annotations

from raft.core.messages import ReadGrant

__all__ = ["ReadIndex"]


class ReadIndex:
    """The pending read requests of one leader."""

    __slots__ = ("_index", "_round", "_running", "_waiting")

    def __init__(self) -> None:
        self._waiting: list[int] = []
        self._running: list[int] = []
        self._round = 0
        self._index = 0

    def add(self, token: int) -> None:
        self._waiting.append(token)

    @property
    def wants_round(self) -> bool:
        """Whether requests are waiting and no round is in progress."""
        return bool(self._waiting) and not self._running

    @property
    def round(self) -> int:
        """The number of the round in progress, or 0."""
        return self._round if self._running else 0

    def start(self, round_number: int, commit: int) -> None:
        """Assign all waiting requests to the heartbeat round that is being sent now."""
        self._running, self._waiting = self._waiting, []
        self._round = round_number
        self._index = commit

    def confirmed(self) -> list[ReadGrant]:
        """Return the grants of the current round, to which a quorum has responded."""
        grants = [ReadGrant(token, self._index) for token in self._running]
        self._running = []
        return grants

    def lost(self) -> list[ReadGrant]:
        """Fail all pending requests, because leadership was lost."""
        grants = [ReadGrant(token, None) for token in (*self._running, *self._waiting)]
        self._running, self._waiting = [], []
        return grants
