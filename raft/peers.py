"""The members of a group as one replica sees them: their addresses, links and introductions."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from raft.core.rules import RAFT_RULES, Rules
from raft.core.types import Member, Membership, NodeId
from raft.endpoint import Mismatch
from raft.introduction import Introduction, check_identity, read_hello
from raft.link import NOWHERE, Address, PeerLink
from raft.transport import PeerTransport

__all__ = ["PeerDirectory", "RaftSettings"]


log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    """The configuration of one replica."""

    cluster: str
    group: str
    node_id: NodeId
    peers: tuple[Member, ...]
    """Id, rank and peer address of all configured replicas, including this one. Used until a membership is known."""
    client_address: str = ""
    listen_host: str | None = None
    """The host to bind. Defaults to the host of this replica's peer address."""
    rules: Rules = RAFT_RULES
    """The group's quorum rules."""
    founds: Callable[[], bool] = lambda: True
    """Returns whether this empty replica may form the group now, provided that all peers are connected."""
    joins: bool = False
    """Whether an empty replica accepts entry 1 from any member that admits it, even if its store is not listed."""

    @property
    def own_address(self) -> Address:
        """The address at which this replica listens for its peers."""
        return Address.parse(self.own.address) if self.own.address else NOWHERE

    @property
    def own(self) -> Member:
        """This replica, as configured. Without an address it cannot have peers."""
        return next(member for member in self.peers if member.id == self.node_id)


class PeerDirectory:
    """Maps node ids to addresses and links, using the latest membership and the configured peers.

    If they give a member different addresses, both are tried, so a group can move by a change of its configuration.
    """

    def __init__(self, settings: RaftSettings, transport: PeerTransport) -> None:
        self._newest = Membership(settings.peers)
        """The membership in the log, or the configured peers until `use` is called."""
        self.index = 0
        """Index of that membership's entry, or 0 if there is none."""
        self.uuid = ""
        """The uuid of this replica's store, once it is known."""
        self.removed = False
        """Whether the latest known membership, from the log or from a peer, excludes this store."""
        self.recovered = 0
        """The term of the last forced recovery, according to the log."""
        self._was_listed = False
        self._hint: tuple[int, Membership] | None = None
        """A later membership than the log has. It determines only which replicas to connect to."""
        self.introductions: dict[NodeId, Introduction] = {}
        """The introductions of the members whose link is up."""
        self._settings = settings
        self._transport = transport
        self._ids: dict[Address, NodeId] = {}
        self._configured = {Address.parse(peer.address): peer.id for peer in settings.peers if peer.address}
        self._moved: dict[Address, NodeId] = {}
        """The members that have answered at their configured address, where the log lists another."""
        self._links: dict[NodeId, PeerLink] = {}
        self._invited: dict[NodeId, Member] = {}

    def invite(self, member: Member) -> None:
        """Keep a link to `member`, even if it is not in the membership."""
        if self._invited.get(member.id) != member:
            self._invited[member.id] = member
            self._look_up()

    def use(self, membership: Membership, index: int = 0) -> None:
        """Set the membership, and keep links to its members and to configured peers that may still join."""
        self._newest = membership
        self.index = index
        self.recovered = max(self.recovered, membership.recovered)
        if self._hint is not None and self._hint[0] <= index:
            self._hint = None
        if index and self._hint is None:
            own = self.own
            listed = own is not None and own.uuid == self.uuid
            # A new replica replays memberships from before it joined. These do not mean that it was removed.
            self._note_removed(self._was_listed and not listed, index)
            self._was_listed |= listed
        self._look_up()

    def observe(self, index: int, membership: Membership) -> None:
        """Record a later membership that a peer has sent."""
        if index <= max(self.index, self._hint[0] if self._hint is not None else 0):
            return
        self._hint = (index, membership)
        own = membership.member(self._settings.node_id)
        if self.uuid:  # otherwise the hard state is lost, and with it the store's identity
            self._note_removed(own is None or own.uuid != self.uuid, index)
        self._look_up()

    def _note_removed(self, removed: bool, index: int) -> None:
        if removed != self.removed:
            self.removed = removed
            log.warning(
                "this replica was removed from the group" if removed else "this replica is a member of the group again",
                extra={"group": self._settings.group, "node": self._settings.node_id, "index": index},
            )

    def _look_up(self) -> None:
        hint = self._hint[1] if self._hint is not None else None
        later = (*hint.voters, *hint.learners) if hint is not None else ()
        addresses = {}
        for member in (*self._settings.peers, *self._invited.values(), *self.all, *later):
            if member.address:
                addresses[Address.parse(member.address)] = member.id
        addresses |= {address: node for address, node in self._moved.items() if self.member(node) is not None}
        self._ids = addresses
        own = self._settings.node_id
        links = {node: self._transport.link(address) for address, node in addresses.items() if node != own}
        self._links = links | {
            node: link
            for node, link in self._links.items()
            if addresses.get(link.address) == node and self.connected(node)
        }
        # Exclude this replica by id, because the log may list an old address of it that another node now uses.
        others = {at: None for at, node in (*addresses.items(), *self._configured.items()) if node != own}
        self._transport.set_peers(self._settings.group, list(others))

    def reintroduce(self) -> None:
        """Resend this replica's hello on every link, because it has changed."""
        self._transport.reintroduce(self._settings.group)

    @property
    def alone(self) -> bool:
        """Whether this is a single-replica group, with no other replica known or configured.

        Valid once the log's membership is in use. Always false under master-slave, where slaves may be known only to
        the name server.
        """
        return not (self._links or self._settings.joins)

    @property
    def own(self) -> Member | None:
        """This replica's record in the membership, if any."""
        return self.member(self._settings.node_id)

    @property
    def all(self) -> tuple[Member, ...]:
        """Voters and learners."""
        return self._newest.voters + self._newest.learners

    @property
    def other_voters(self) -> tuple[NodeId, ...]:
        """All voters except this replica, according to the latest membership from the log or from a peer."""
        newest = self._hint[1] if self._hint is not None else self._newest
        return tuple(node for node in newest.voter_ids if node != self._settings.node_id)

    def member(self, node: NodeId) -> Member | None:
        """Return the member with this id, or None."""
        return self._newest.member(node)

    def id_of(self, address: Address) -> NodeId | None:
        """Return the id of the member that listens at `address`, or None if the address is unknown."""
        return self._ids.get(address)

    def link(self, node: NodeId) -> PeerLink | None:
        """Return the link to a member, or None for an unknown node or this replica itself."""
        return self._links.get(node)

    def connected(self, node: NodeId) -> bool:
        """Return whether there is a session with the member in which both sides accepted this group."""
        link = self._links.get(node)
        return link is not None and link.agreed(self._settings.group)

    @property
    def connected_ids(self) -> tuple[NodeId, ...]:
        """The members whose link is up, sorted."""
        return tuple(node for node in sorted(self._links) if self.connected(node))

    def client_address(self, node: NodeId) -> str:
        """Return a member's client address, or "" if unknown. Its latest hello takes precedence over the membership."""
        if node == self._settings.node_id:
            return self._settings.client_address
        reported = self.introductions.get(node)
        if reported is not None and reported.client_address:
            return reported.client_address
        listed = self.member(node)
        return listed.client_address if listed is not None else ""

    def as_found(self, membership: Membership) -> Membership:
        """Return a membership with the present addresses of the members that have been seen to move."""

        def found(member: Member) -> Member:
            client, link = self.client_address(member.id), self.link(member.id)
            if not client or member.client_address in ("", client):
                return member
            address = str(link.address) if link is not None and self.connected(member.id) else ""
            if member.id == self._settings.node_id:
                address = next((peer.address for peer in self._settings.peers if peer.id == member.id), "")
            return replace(member, address=address, client_address=client) if address else member

        voters, learners = tuple(map(found, membership.voters)), tuple(map(found, membership.learners))
        is_same = (voters, learners) == (membership.voters, membership.learners)
        return membership if is_same else replace(membership, voters=voters, learners=learners)

    def meet(self, address: Address, hello: dict[str, Any], me: Introduction) -> Mismatch | Introduction:
        """Validate and record a peer's hello. Return its introduction or the mismatch.

        Raises CodecError or `Fenced`.
        """
        cluster, group, peer = read_hello(hello)
        expected = self._ids.get(address)
        if expected is None:
            return Mismatch("peer address", f"{address} is not a member of the group")
        has_moved = expected != peer.node_id == self._configured.get(address) and self.member(peer.node_id) is not None
        mismatch = check_identity(
            cluster=self._settings.cluster,
            group=self._settings.group,
            me=me,
            expected=peer.node_id if has_moved else expected,
            membership=self._newest,
            peer_cluster=cluster,
            peer_group=group,
            peer=peer,
        )
        if mismatch is not None:
            return mismatch
        if self.connected(peer.node_id) and (used := self._links[peer.node_id].address) != address:
            return Mismatch("node id", f"{peer.node_id} is connected at {used} too: stop one of the two")
        if has_moved:
            self._moved[address] = peer.node_id
            self._look_up()
        self.introductions[peer.node_id] = peer
        self._links[peer.node_id] = self._transport.link(address)
        return peer

    def lost(self, address: Address) -> NodeId | None:
        """Discard the introduction of a peer whose link is down, since it may be outdated. Return the peer's id."""
        node = self._ids.get(address)
        if node is not None:
            self.introductions.pop(node, None)
        return node
