"""Headers for managing replica groups: codes 9002 to 9008, trimq extensions (docs/internals/protocol.md 5.5, 5.6).

Operators send all of these except 9007, with which a slave joins its group.
"""

from __future__ import annotations

from trimq.wire.headers.base import I32, Header

__all__ = [
    "ChangeMembersHeader",
    "CreateGroupHeader",
    "JoinGroupHeader",
    "JoinGroupResponse",
    "PromoteMasterHeader",
    "RemoveGroupHeader",
    "SetStrategyHeader",
    "TransferLeaderHeader",
    "TrustLogHeader",
]


class JoinGroupHeader(Header, frozen=True, kw_only=True):
    """Code 9007: a slave identifies itself to its master."""

    cluster: str
    group: str
    node: str
    """The node id, which is `n` followed by the brokerId."""
    rank: I32
    """The brokerId."""
    peer_addr: str
    """The address of its replication listener (haListenPort)."""
    client_addr: str
    store_uuid: str


class JoinGroupResponse(Header, frozen=True, kw_only=True):
    """The master to follow."""

    node: str
    peer_addr: str


class ChangeMembersHeader(Header, frozen=True, kw_only=True):
    """Code 9002: one membership change of a replica group."""

    group: str
    action: str
    """`add` (as a learner), `promote` (a learner to a voter) or `remove`."""
    node: str
    """The node id of the affected replica."""
    peer_addr: str = ""
    """For `add`, the address of its peer listener."""
    client_addr: str = ""
    """For `add`, its client address."""
    store_uuid: str = ""
    """For `add`, the uuid of its store, as that replica reports it in 9001."""
    rank: I32 = -1
    """For `add`, its rank among the preferred leaders, starting at 0. -1 ranks it after all others."""
    maintenance: bool = False
    """For `remove`, allow two or fewer voters to remain, although one failure then makes the group unavailable."""


class TransferLeaderHeader(Header, frozen=True, kw_only=True):
    """Code 9003: transfer leadership."""

    group: str
    node: str = ""
    """The new leader. If empty, the best replica is chosen."""


class RemoveGroupHeader(Header, frozen=True, kw_only=True):
    """Code 9034: make this broker process close its replica of a group."""

    group: str
    preview: bool = False
    pause: bool = False
    """Pause deliveries to gRPC consumers, and report how many are in flight."""


class CreateGroupHeader(Header, frozen=True, kw_only=True):
    """Code 9004: make this broker process host a replica of a new group. Other settings come from its configuration."""

    group: str
    """The name of the new replica group (brokerName)."""
    node: str
    """The node id of this process's replica (`dLegerSelfId`)."""
    peers: str
    """The `dLegerPeers` of the new group, including this node: `n0-host:port;n1-host:port;...`."""
    preferred: str = ""
    """`preferredLeaderId`."""
    port: I32 = 0
    """The client port. If 0, the broker finds a free one."""


class SetStrategyHeader(Header, frozen=True, kw_only=True):
    """Code 9005: switch a running replica group to another replication strategy."""

    group: str
    strategy: str
    """`raft`, `sync` or `async`."""
    required: I32 = 0
    """For `sync`, the number of replicas, including the master, that must have an entry. 0 means the default."""


class PromoteMasterHeader(Header, frozen=True, kw_only=True):
    """Code 9006: make a slave of a master-slave group its master."""

    group: str
    node: str
    force: bool = False
    """Promote even without enough grants to prove that the slave has every acknowledged entry."""


class TrustLogHeader(Header, frozen=True, kw_only=True):
    """Code 9008, sent to the replica itself: let a suspect replica vote and lead with its current log."""

    group: str
    node: str
    accept_loss: bool = False
    """If false, the request fails with a description of the data that may be lost."""
