"""Detects that a store was restored from an old copy.

A restored backup or an old snapshot of a virtual machine has a complete, healthy log that lacks everything acknowledged
since. The copy itself shows no sign of this, but the other members keep a record. Each hello carries the store's start
count, a random number for the current incarnation, and the sender's record of the receiver. A store is an old copy if
it already reached the same start count in another incarnation, or if it acknowledged more entries than it has. The
replica detects this itself, before it sends anything else to that member, and is *suspect* from then on.

The start count is durable before a hello reports it. The record of other stores is written shortly afterwards, with the
hard state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from raft.codec import CodecError
from raft.core import RaftCore
from raft.core.messages import AppendRequest
from raft.core.types import NodeId, Role
from raft.hard_state import HardStateFile
from raft.introduction import Introduction

__all__ = ["OldCopyDetector", "OldCopyEvidence"]


@dataclass(frozen=True, slots=True)
class OldCopyEvidence:
    """Evidence from a member that this store is an old copy."""

    starts: int
    """The store's start count according to that member."""
    reason: str


class OldCopyDetector:
    """One replica's record of its peers' stores."""

    def __init__(self, hard: HardStateFile) -> None:
        self._hard = hard
        self._held: dict[NodeId, int] = {}
        """For each member, an index up to which it is known to have had the committed entries."""
        self._keeps = False

    def check(self, core: RaftCore) -> None:
        """On a leader, record each peer's committed index. Called on every tick; the record outlives the leadership."""
        self._keeps = core.rules.keeps_committed(core)
        if core.role is Role.LEADER and self._keeps:
            for peer in core.peers.values():
                self._hold(peer.id, min(peer.counted, core.commit))

    def _hold(self, node: NodeId, index: int) -> None:
        if index > self._held.get(node, 0):
            self._held[node] = index

    def observe(self, request: AppendRequest) -> None:
        """Record the leader's committed and durable index from the commit hint in its entries."""
        if request.entries and self._keeps:
            self._hold(request.sender, request.entries[-1].commit_hint)

    def note(self, peer: Introduction, members: Collection[NodeId]) -> bool:
        """Record a member's hello, unless it is from an old copy. Return True if the record must be persisted."""
        if not peer.starts:
            return False
        known = self._hard.peers.get(peer.node_id)
        if known is not None and known[0] == peer.store_uuid and known[1] >= peer.starts:
            return False
        if known is not None and known[0] != peer.store_uuid:
            self._held.pop(peer.node_id, None)
        kept = {node: incarnation for node, incarnation in self._hard.peers.items() if node in members}
        self._hard.peers = {**kept, peer.node_id: (peer.store_uuid, peer.starts, peer.incarnation)}
        return True

    def notify(self) -> dict[NodeId, list[Any]]:
        """Return each member's uuid, start count, incarnation and known committed index, for a hello."""
        return {node: [*incarnation, self._held.get(node, 0)] for node, incarnation in sorted(self._hard.peers.items())}

    @staticmethod
    def objection(
        hello: Mapping[str, Any], me: Introduction, first_starts: int, last: int | None
    ) -> OldCopyEvidence | None:
        """Return the evidence in a member's hello that this store is an old copy, or None. Raises CodecError.

        `first_starts` is the store's start count when this process started, and `last` is its last index, if known.
        """
        known = hello.get("known", {})
        if not isinstance(known, dict):
            raise CodecError("a hello has a malformed record of known stores")
        reported = known.get(me.node_id)
        if reported is None:
            return None
        if not (isinstance(reported, list) and len(reported) >= 4 and isinstance(reported[0], str)):
            raise CodecError("a hello has a malformed record of known stores")
        starts, incarnation, held = reported[1:4]
        if not all(type(number) is int and 0 <= number < 1 << 64 for number in (starts, incarnation, held)):
            raise CodecError("a hello has a malformed record of known stores")
        if reported[0] != me.store_uuid:
            return None
        if incarnation != me.incarnation and starts >= first_starts:
            return OldCopyEvidence(starts, f"it was started {starts} times before, but this is start {first_starts}")
        if last is not None and held > last:
            return OldCopyEvidence(starts, f"it had acknowledged entry {held}, but its log ends at {last}")
        return None
