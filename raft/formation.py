"""Forms a group exactly once.

An empty replica has generated a store uuid and is *unformed*: it neither votes nor counts. When **all** configured
peers have introduced themselves as unformed, the one with the lowest id generates the lineage (the random id of the
group's log) and writes entry 1, which lists every peer with its uuid. The others adopt entry 1 if it lists *their*
uuid. So one set of empty stores can never form two groups, and a replica that lost its disk cannot return under its old
id and vote. `Formation` only makes the decisions; the group's driver sends, writes and logs.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft.core.types import Member, Membership, NodeId
from raft.introduction import Introduction

__all__ = ["Formation"]


class Formation:
    """An unformed replica's view of its peers."""

    def __init__(self, me: Introduction, peers: Sequence[Member]) -> None:
        """`peers` lists all configured replicas, including this one, without uuids and client addresses."""
        assert any(peer.id == me.node_id for peer in peers), "the replica is one of the configured peers"
        self._me = me
        self._peers = tuple(sorted(peers, key=lambda peer: peer.id))
        self._known: dict[NodeId, Introduction] = {me.node_id: me}

    def hello(self, peer: Introduction) -> None:
        """Record a peer's hello, replacing any earlier one."""
        self._known[peer.node_id] = peer

    def lost(self, node_id: NodeId) -> None:
        """Discard the hello of a peer whose link is down, since it may be outdated."""
        if node_id != self._me.node_id:
            self._known.pop(node_id, None)

    @property
    def missing(self) -> tuple[NodeId, ...]:
        """The peers whose hello has not been received."""
        return tuple(peer.id for peer in self._peers if peer.id not in self._known)

    @property
    def formed_peers(self) -> tuple[NodeId, ...]:
        """The peers that already belong to a group. One of them must send its entry 1."""
        return tuple(peer.id for peer in self._peers if peer.id in self._known and self._known[peer.id].formed)

    def membership(self) -> Membership | None:
        """Return the initial membership if this replica should form the group now, or None.

        It should if all peers are connected, none is formed, and it has the lowest id.
        """
        if self.missing or self.formed_peers or self._peers[0].id != self._me.node_id:
            return None
        voters = []
        for peer in self._peers:
            declared = self._known[peer.id]
            voters.append(
                Member(
                    id=peer.id,
                    rank=peer.rank,
                    address=peer.address,
                    client_address=declared.client_address,
                    uuid=declared.store_uuid,
                )
            )
        return Membership(tuple(voters))

    def refusal(self, membership: Membership) -> str | None:
        """Return the reason not to join a group with this membership, or None if it lists this store."""
        member = membership.member(self._me.node_id)
        if member is None:
            return f"it does not list {self._me.node_id}"
        if member.uuid != self._me.store_uuid:
            return (
                f"it lists {self._me.node_id} with store {member.uuid[:8]}, but this store is "
                f"{self._me.store_uuid[:8]}: the disk was replaced; remove the replica from the group and add it "
                "again"
            )
        return None
