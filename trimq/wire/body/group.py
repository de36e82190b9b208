"""Bodies of two trimq extensions: feature negotiation (HELLO, 9000) and replica group status (GROUP_STATUS, 9001)."""

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)
from __future__ import annotations

from typing import Final, Self

from trimq.wire.body.base import I32, I64, Body

__all__ = [
    "CANCEL_POP",
    "DAMAGED_ALONE",
    "DIVERGED",
    "FEATURES",
    "FEATURE_OF_LEVEL",
    "INCOMPLETE",
    "KEY_RULE",
    "PORT_STRIDE",
    "RECENT_MS",
    "ROUTE_NOTICES",
    "DirectoryStatus",
    "GroupStatus",
    "Hello",
    "ReplicaStatus",
    "RoleChangeRow",
    "features_up_to",
]

PORT_STRIDE: Final = 20
"""The distance between the client ports of a machine's replica groups."""
RECENT_MS: Final = 15 * 60_000
"""For how long a replica's crashes and elections are reported. The alerts use the same period."""
DAMAGED_ALONE: Final = "no other replica has the damaged range"
"""In the detail of a replica whose operator must give that up."""
DIVERGED: Final = "diverged from its replica group"
"""How the `detail` of a diverged replica starts."""
INCOMPLETE: Final = "its oldest log files were deleted"
"""The `detail` of a replica that is `incomplete`, unless it has another fault."""

KEY_RULE: Final = "key-rule"
"""The broker chooses the queue of a FIFO message group among all replica groups."""
CANCEL_POP: Final = "cancel-pop"
"""The broker ends a held pop at its consumer's request."""
ROUTE_NOTICES: Final = "route-notices"
"""The broker tells the client when a topic has changed."""
FEATURES: Final = (
    "cbor",
    "sequences",
    "leader-hints",
    "accounts",
    "level-3",
    "level-4",
    KEY_RULE,
    "level-5",
    "level-6",
    "level-7",
    CANCEL_POP,
    "level-8",
    ROUTE_NOTICES,
)
"""The features of this release.

The first four are CBOR headers; numbered sends (`pid pe ps pf`) and response codes from 9100; following `leaderAddr`;
and, for a broker, accounts in its log.
"""

FEATURE_OF_LEVEL: Final = {2: "accounts", **{level: f"level-{level}" for level in range(3, 9)}}
"""The feature by which a broker declares support for each feature level."""


def features_up_to(level: int) -> list[str]:
    """Return the features of a broker that is held at this feature level."""
    withheld = [feature for needed, feature in FEATURE_OF_LEVEL.items() if needed > level]
    return [feature for feature in FEATURES if feature not in withheld]


class Hello(Body, frozen=True, kw_only=True):
    """The request and response of 9000. A peer that never sends it receives only what Apache RocketMQ would send."""

    clientId: str = ""
    clusterName: str = ""
    features: list[str] = []
    group: str = ""
    """A broker's replica group (brokerName)."""
    nodeId: str = ""
    product: str = "trimq"
    protocol: I32 = 1
    """Incremented for changes that `features` cannot express."""

    @classmethod
    def of_trimq(cls, client_id: str = "", *, group: str = "") -> Self:
        """Return a hello with all features of this release."""
        return cls(clientId=client_id, features=list(FEATURES), group=group)


class RoleChangeRow(Body, frozen=True, kw_only=True):
    """A recent role change of a replica."""

    ago: I64 = 0
    """The age of the event in milliseconds, which avoids comparing clocks."""
    leader: str = ""
    """The node id of the leader known at that time."""
    ready: bool = False
    role: str = ""
    silent: I64 = 0
    """The milliseconds for which the previous leader had been silent. 0 if it stepped down, or its process exited."""
    term: I64 = 0


class ReplicaStatus(Body, frozen=True, kw_only=True):
    addr: str = ""
    """The `ip:port` for clients."""
    awaitsAccounts: bool = False
    """Whether it refuses clients until its replica group has the cluster's accounts. Self-reported only."""
    commit: I64 = 0
    """A log index, as are `last` (written) and `dispatched`."""
    connected: bool = True
    """Whether the leader has a link to it. Reported only by the leader."""
    detail: str = ""
    """The replica's problem, if any, and the remedy. Reported only by the replica itself."""
    dispatched: I64 = 0
    durable: I64 = 0
    """The last synced log index; `first` is the oldest retained. Self-reported only, like `inSync` and `visible`."""
    failovers: I32 = 0
    """How many leaders the group has lost within `RECENT_MS`, according to this replica's log. Self-reported only."""
    first: I64 = 0
    gave: I64 = 0
    """Messages delivered to consumers since the replica started; `took` counts those received. Self-reported only."""
    inSync: list[str] = []
    """In a master-slave group, the replicas that the master considers in sync."""
    last: I64 = 0
    lastPosition: I64 = 0
    """The end of the log in bytes, the unit of replication lag."""
    lastTerm: I64 = 0
    """The term of its last entry. Self-reported only, like `onReserve`."""
    incomplete: bool = False
    """Whether its oldest log files were deleted. Self-reported only."""
    onReserve: bool = False
    """Whether its disk is so full that it cannot take more messages for long."""
    learner: bool = False
    """Whether the replica receives the log but does not count towards a quorum."""
    overridden: list[str] = []
    """The settings that were changed at run time, for the whole group. Self-reported only."""
    peer: str = ""
    """The `host:port` of the peer listener. Self-reported only, like `uuid`."""
    pid: I64 = 0
    """The process id, or 0 if unknown."""
    rank: I32 = -1
    """The replica's rank among the preferred leaders in its own configuration, starting at 0."""
    ready: bool = False
    roles: list[RoleChangeRow] = []
    """The recent role changes, oldest first. Self-reported only."""
    role: str = "unknown"
    """`leader`, `follower`, `candidate`, `learner`, `unformed`, `impaired`, ..., or `unknown` if it is silent."""
    settings: dict[str, str] = {}
    """The effective values of the settings that should be the same on all replicas. Self-reported only."""
    suspect: bool = False
    """Whether its log may lack entries that it acknowledged. It does not vote until a leader has repaired the log."""
    term: I64 = 0
    took: I64 = 0
    uuid: str = ""
    """The identity of the store, generated at random when it was created."""
    version: str = ""
    """The release and commit. Empty before 0.3, and in another replica's response."""
    visible: I64 = 0
    """The log position up to which consumers can read."""

    @property
    def is_empty(self) -> bool:
        """Whether its store belongs to no group yet."""
        return self.role == "unformed"

    @property
    def problem(self) -> str:
        """What to show an operator: `detail`, which is about replication, or else why it refuses clients."""
        return self.detail or ("it refuses clients until it has the cluster's accounts" if self.awaitsAccounts else "")


class DirectoryStatus(Body, frozen=True, kw_only=True):
    """One replica group's copy of the directory."""

    home: str
    generation: I64
    """Rises when another replica group becomes the home."""
    revision: I64
    unreported: I64 = 0
    """On a leader, the number of its replica group's changes that the home has not recorded."""


class GroupStatus(Body, frozen=True, kw_only=True):
    """The response to 9001: the state of a replica group, as seen by the responding replica."""

    answeredBy: str = ""
    """The node id of the responding replica."""
    cluster: str = ""
    configured: I32 = 0
    """The number of members in its configuration."""
    directory: DirectoryStatus | None = None
    """None in a cluster of one replica group, and before 0.5."""
    group: str
    leader: str | None = None
    """The node id of the leader, or None if no leader is known."""
    lineage: str = ""
    """The random id of its log. Empty if its store is, and before 0.4."""
    maintenance: str = ""
    """The node that is in maintenance, if any."""
    replicas: dict[str, ReplicaStatus] = {}
    strategy: str = "raft"
    term: I64 = 0
