"""The hello in which a replica identifies itself to a peer, and the check that admits or rejects it.

These must match: cluster, group, lineage (once both are formed), the node id that belongs to the peer's address, and
the store uuid that the membership lists for it. A member whose log has a *later* membership entry is trusted about its
store uuid. Its store may have been replaced by an entry that this replica has not received yet, and it may be the peer
that delivers that entry. Client address, term, feature level and start count are reported but not compared. A mismatch
is reported with the name of the field, once per peer.

After a forced recovery, every member's term is at least the term of that recovery. A store of the same lineage with a
lower term is from before it, and may have other entries at the same indexes. It is refused, and fences itself.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raft.codec import CodecError
from raft.core.types import Member, Membership, NodeId
from raft.endpoint import Mismatch

__all__ = ["APP_0_3", "APP_0_4", "Fenced", "Introduction", "check_identity", "hello_fields", "read_hello"]


APP_0_3 = 1
APP_0_4 = 2
APP_VERSION = APP_0_4
"""Increase this when the host adds a kind of application frame, because a peer closes the link on an unknown kind."""


@dataclass(frozen=True, slots=True)
class Introduction:
    """The identity that a replica sends when a link comes up."""

    node_id: NodeId
    store_uuid: str
    client_address: str
    lineage: int
    """The random id of the group's log, or 0 if the replica is unformed."""
    term: int
    """The replica's durable term."""
    feature: int = 1
    members: int = 0
    """Index of the latest membership entry in the replica's log."""
    starts: int = 0
    """The store's start count, including this start, or 0 if it was not sent."""
    incarnation: int = 0
    """A random number, generated when the process opened the store."""
    app: int = APP_VERSION
    """The version of the application frames that the replica supports, or 0 if it was not sent."""
    recovered: int = 0
    """The term of the last forced recovery that the replica knows of, or 0."""

    @property
    def formed(self) -> bool:
        return self.lineage != 0

    def predates(self, lineage: int, recovered: int) -> bool:
        """Return whether this store was left behind when the group of that lineage was recovered in that term."""
        return self.formed and self.lineage == lineage and self.term < recovered


class Fenced(Exception):
    """The group was recovered without this store."""

    def __init__(self, term: int) -> None:
        super().__init__(f"the replica group was recovered without this store, in term {term}")
        self.term = term


def hello_fields(cluster: str, group: str, me: Introduction, known: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hello of one group. `known` is this replica's record of its peers' stores (`raft.witness`)."""
    return {
        "cluster": cluster,
        "group": group,
        "id": me.node_id,
        "uuid": me.store_uuid,
        "client": me.client_address,
        "lineage": me.lineage,
        "term": me.term,
        "feature": me.feature,
        "members": me.members,
        "starts": me.starts,
        "life": me.incarnation,
        "app": me.app,
        "recovered": me.recovered,
        "known": known,
    }


def read_hello(fields: dict[str, Any]) -> tuple[str, str, Introduction]:
    """Decode a hello into cluster, group and the peer's introduction. Raises CodecError."""
    texts = [fields.get(name) for name in ("cluster", "group", "id", "uuid", "client")]
    numbers = [fields.get(name) for name in ("lineage", "term", "feature", "members")]
    numbers += [fields.get(name, 0) for name in ("starts", "life", "app", "recovered")]  # earlier versions omit these
    if not all(isinstance(text, str) for text in texts):
        raise CodecError("a hello has a missing or invalid cluster, group, id, uuid or client")
    if not all(type(number) is int and 0 <= number < 1 << 64 for number in numbers):
        raise CodecError(
            "a hello has a missing or invalid lineage, term, feature, members, starts, life, app or recovered"
        )
    cluster, group, node_id, uuid, client = (str(text) for text in texts)
    lineage, term, feature, members, starts, incarnation, app, recovered = (int(number or 0) for number in numbers)
    return (
        cluster,
        group,
        Introduction(node_id, uuid, client, lineage, term, feature, members, starts, incarnation, app, recovered),
    )


def check_identity(
    *,
    cluster: str,
    group: str,
    me: Introduction,
    expected: NodeId,
    membership: Membership | None,
    peer_cluster: str,
    peer_group: str,
    peer: Introduction,
) -> Mismatch | None:
    """Return the first mismatch, or None if the peer may participate. Raises `Fenced`."""
    for field, local, remote in (
        ("cluster", cluster, peer_cluster),
        ("group", group, peer_group),
        ("node id", expected, peer.node_id),
    ):
        if local != remote:
            return Mismatch(field, f"expected {local!r}, got {remote!r}")
    if me.formed and peer.formed and me.lineage != peer.lineage:
        return Mismatch(
            "lineage",
            f"expected {me.lineage:016x}, got {peer.lineage:016x}: the stores belong to two different groups",
        )
    if me.predates(peer.lineage, peer.recovered):
        raise Fenced(peer.recovered)
    if peer.predates(me.lineage, me.recovered):
        return Mismatch("recovery", f"the group was recovered without the store of {peer.node_id}")
    listed = _listed(membership, peer.node_id)
    knows_later = me.formed and peer.formed and peer.members > me.members
    if not knows_later and listed is not None and listed.uuid and listed.uuid != peer.store_uuid:
        return Mismatch(
            "store uuid",
            f"expected store {listed.uuid[:8]}, got {peer.store_uuid[:8]}: the disk of {peer.node_id} was "
            "replaced; remove the replica from the group and add it again",
        )
    return None


def _listed(membership: Membership | None, node_id: NodeId) -> Member | None:
    return membership.member(node_id) if membership is not None else None
