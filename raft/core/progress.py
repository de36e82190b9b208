"""The leader's replication progress for one follower: where the logs match, and which entries to send next.

- PROBE: the match index is unknown. One request is in flight at a time, and the peer's hints move `next` down.
- REPLICATE: `match` is known. Requests are pipelined within a small window, and `next` advances optimistically.
- INSTALL: the next entry is no longer in the leader's log. The driver sends segments until the peer's replies connect
  to that log again.

`match < next` always holds, and `match` only increases, through acknowledgements in the current term (invariant S22).
The one exception is a peer that returns after losing data. It is counted like a new replica, starting at 0.
"""

from __future__ import annotations

from collections import deque

from raft.core.types import Health, InvariantBroken, NodeId, PeerState

__all__ = ["Progress"]

_COUNTED = (Health.OK, Health.FULL)
_TAKING = (Health.OK, Health.SUSPECT)


class Progress:
    """The state of one peer, as tracked by the leader of one term."""

    __slots__ = (
        "advanced_ms",
        "advanced_to",
        "catch_up_from_ms",
        "catch_up_ok",
        "catch_up_to",
        "denials",
        "first_index",
        "health",
        "id",
        "in_flight",
        "in_flight_bytes",
        "incarnation",
        "last_contact_ms",
        "losses",
        "match",
        "next",
        "paused",
        "paused_round",
        "responded",
        "round",
        "state",
        "steady_from_ms",
        "steady_to",
        "voter",
    )

    def __init__(self, node: NodeId, voter: bool, next_index: int, now_ms: int) -> None:
        self.id = node
        self.voter = voter
        self.state = PeerState.PROBE
        self.match = 0
        self.next = next_index
        self.in_flight: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each unacknowledged request, oldest first."""
        self.in_flight_bytes = 0
        self.paused = False
        """Whether probing is paused, normally because a probe is in flight."""
        self.paused_round = 0
        """The last heartbeat round before that probe. A reply to a later round means that the probe was lost."""
        self.responded = True
        """Whether an acknowledgement has arrived since the last heartbeat reply, so replication is not stalled."""
        self.last_contact_ms = now_ms
        self.health = Health.OK
        self.incarnation = 0
        self.first_index = 1
        self.denials = 0
        """Number of consecutive rejections of entries that the peer had acknowledged."""
        self.losses = 0
        """Number of times that the peer silently lost acknowledged entries, which means its storage is unreliable."""
        self.round = 0
        """The latest heartbeat round to which the peer has responded."""
        self.steady_from_ms = -1
        """Time since which the peer has been healthy and caught up, or -1 if it is not."""
        self.steady_to = 0
        self.advanced_ms = now_ms
        """Time of the last heartbeat reply by which the peer had stored further entries, or lacked none."""
        self.advanced_to = 0
        self.catch_up_to = 0
        """The target of a learner's current catch-up round: the leader's last index when the round started."""
        self.catch_up_from_ms = now_ms
        """Start time of the current catch-up round."""
        self.catch_up_ok = False
        """Whether the previous catch-up round completed within one election timeout."""

    @property
    def counted(self) -> int:
        """The index up to which this peer counts towards commitment."""
        return self.match if self.health in _COUNTED else 0

    @property
    def can_vote(self) -> bool:
        return self.health in _COUNTED

    @property
    def takes_entries(self) -> bool:
        return self.health in _TAKING

    def probe(self, next_index: int) -> None:
        self.state = PeerState.PROBE
        self.next = max(self.match + 1, next_index)
        self._reset_in_flight()

    def replicate(self) -> None:
        self.state = PeerState.REPLICATE
        self.next = max(self.next, self.match + 1)
        self._reset_in_flight()

    def install(self) -> None:
        self.state = PeerState.INSTALL
        self._reset_in_flight()

    def lost_bytes(self, next_index: int) -> None:
        """Discard all progress, because the peer may have lost entries that it acknowledged."""
        self.match = 0
        self.denials = 0
        self.probe(next_index)

    def sent(self, last: int, size: int, heartbeat_round: int) -> None:
        """Record a request that ends at index `last` and was sent after the given heartbeat round."""
        if self.state == PeerState.PROBE:
            self.paused = True
            self.paused_round = heartbeat_round
            return
        self.in_flight.append((last, size))
        self.in_flight_bytes += size
        self.next = last + 1

    def capacity(self, requests: int, window_bytes: int) -> int:
        """Return the number of bytes that may be sent now, or 0 if the window is full."""
        if len(self.in_flight) >= requests:
            return 0
        return max(0, window_bytes - self.in_flight_bytes)

    def accepted(self, match: int) -> bool:
        """Process an acknowledgement, and return whether it advanced `match`."""
        self.denials = 0
        while self.in_flight and self.in_flight[0][0] <= match:
            self.in_flight_bytes -= self.in_flight.popleft()[1]
        if match <= self.match:
            return False
        self.match = match
        self.next = max(self.next, match + 1)
        self.responded = True
        return True

    def is_stale_rejection(self, rejected: int) -> bool:
        """Return whether a rejection belongs to a request that newer information has superseded."""
        if self.state == PeerState.PROBE:
            return rejected != self.next - 1
        if self.state == PeerState.REPLICATE:
            return rejected <= self.match
        return False

    def check(self, last: int) -> None:
        """Check invariant S22. Called after each change of `match` or `next`."""
        if not self.match < self.next <= last + 1:
            raise InvariantBroken(
                "S22", f"peer {self.id}: match {self.match}, next {self.next}, leader's last index {last}"
            )

    def _reset_in_flight(self) -> None:
        self.in_flight.clear()
        self.in_flight_bytes = 0
        self.paused = False
        self.responded = True
