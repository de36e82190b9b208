"""Values, protocols and errors that the consensus core shares with its driver.

The core (`raft/core`) is a pure, synchronous state machine, with no `await`, clock, I/O or global randomness. This
module defines its dependencies. Entries are opaque (`EntryLike`: header attributes and a buffer). Stable storage
provides positions and terms (`LogView`). The package that owns the entry format encodes the few entries that the core
appends itself (`EntryMaker`).

Positions are byte offsets in the log, and times are milliseconds on any monotonic clock. Index ranges are inclusive
unless a name ends in `_end`.

`InvariantBroken` means that this replica's state is inconsistent. The group stops, its driver reports an unknown
outcome to pending requests, and the replica restarts only from disk, with full verification. All other errors
(`RaftRefused`) reject a request without changing anything.

The algorithm follows the Raft thesis, chapters 3, 4 and 6 and section 9.6. The interface (effects as output,
asynchronous storage writes) follows etcd's raft library.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from typing import Protocol

from msgspec import Struct

__all__ = [
    "KIND_MEMBERSHIP",
    "KIND_NOOP",
    "NO_NODE",
    "ZERO",
    "Campaign",
    "ChangeRefused",
    "EntryId",
    "EntryIdLike",
    "EntryLike",
    "EntryMaker",
    "HardState",
    "Health",
    "InvariantBroken",
    "LogView",
    "Member",
    "Membership",
    "NodeId",
    "NotLeader",
    "PeerState",
    "PeerStatus",
    "RaftConfig",
    "RaftRefused",
    "Recovered",
    "Role",
    "Status",
    "StorageFault",
    "TransferRefused",
    "Transferring",
]


class InvariantBroken(Exception):
    """A safety invariant was violated. Fatal for the group on this replica, and never caught inside the core."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        """The invariant's label in `docs/internals/simulation.md`, `S1` to `S22`."""


class RaftRefused(Exception):
    """The request cannot be served now. Nothing was changed."""


class NotLeader(RaftRefused):
    def __init__(self, leader: NodeId) -> None:
        super().__init__(f"not the leader; known leader: {leader or 'none'}")
        self.leader = leader


class Transferring(RaftRefused):
    """A leadership transfer is in progress. Proposals are rejected until it ends, for at most one election timeout."""


class TransferRefused(RaftRefused):
    """The target cannot take over: it is unknown, a learner, unhealthy, unresponsive or too far behind."""


class ChangeRefused(RaftRefused):
    """A membership change was rejected because it does not meet one of the conditions."""

    def __init__(self, reason: str, *, later: bool = False) -> None:
        super().__init__(reason)
        self.later = later
        """Whether a retry may succeed, after an entry has committed or a learner has caught up."""


NodeId = str
"""A replica's id within its group, as in `dLegerSelfId` (`n0`). Peers are always iterated in sorted order."""

NO_NODE: NodeId = ""
"""The node id that means no vote or no known leader."""

KIND_MEMBERSHIP = 3
"""The kind of a membership entry in the on-disk format. The core must recognise it because it changes the quorum."""

KIND_NOOP = 4
"""The kind of the entry that a new leader appends first."""


class EntryIdLike(Protocol):
    """The identity of a log entry. Equal (index, term) on two replicas implies equal entries and equal prefixes."""

    @property
    def index(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def crc(self) -> int:
        """CRC of the entry's header. It covers the previous header's CRC, so equal CRCs imply equal prefixes."""
        ...

    @property
    def end(self) -> int:
        """The first byte position after the entry."""
        ...


class EntryLike(EntryIdLike, Protocol):
    """An encoded entry. The core reads its header attributes and never its bytes."""

    @property
    def kind(self) -> int: ...
    @property
    def commit_hint(self) -> int:
        """An index that was committed, and durable on the leader, when the leader created this entry."""
        ...

    @property
    def prev_crc(self) -> int: ...
    @property
    def position(self) -> int:
        """Byte position of the entry, which is the `end` of the previous entry."""
        ...

    @property
    def size(self) -> int:
        """Size in the log, in bytes: `end - position`."""
        ...

    @property
    def data(self) -> bytes:
        """The bytes that are sent and written. For a filler, only its header."""
        ...


class EntryId(Struct, frozen=True, gc=False):
    """The core's implementation of `EntryIdLike`. `ZERO` precedes the first entry of every log."""

    index: int
    term: int
    crc: int
    end: int

    @staticmethod
    def of(entry: EntryIdLike) -> EntryId:
        """Convert an entry or another package's id to an `EntryId`, so that ids can be compared."""
        if type(entry) is EntryId:
            return entry
        return EntryId(entry.index, entry.term, entry.crc, entry.end)


ZERO = EntryId(0, 0, 0, 0)


class Role(IntEnum):
    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3
    LEARNER = 4
    """Replicates the log, but never counts or campaigns. It grants votes, since it may be unaware of its promotion."""


class Campaign(Enum):
    """The reason for a campaign."""

    ELECTION = "election"
    """The election timer expired."""
    TRANSFER = "transfer"
    """The leader is transferring leadership to this replica."""
    ORDERED = "ordered"
    """An operator's command. The rules determine how many votes it needs."""
    FORCED = "forced"
    """An operator's command that overrides the rules. Acknowledged entries may be lost."""


class Health(IntEnum):
    """The condition of a replica's storage. Replies carry it, so that the leader can decide which replicas count."""

    OK = 0
    SUSPECT = 1
    """Acknowledged data may be lost. The replica follows, but neither votes nor counts until it has caught up."""
    DAMAGED = 2
    """The driver must repair the log. The replica does not accept entries, vote or campaign."""
    IMPAIRED = 3
    """A write or fsync failed. Permanent for this incarnation: only a new core on a reopened store recovers."""
    FULL = 4
    """The disk is full. The replica neither accepts entries nor leads, but still votes and responds to heartbeats."""


class StorageFault(Enum):
    """A fault that the driver reports through `RaftCore.storage_failed`."""

    FAILED = "failed"
    """A write or fsync failed. Permanent: a leader steps down, and no acknowledgement or vote is sent again."""
    FULL = "full"
    """No space for entries, but the hard state is writable. A leader hands over and steps down. Recoverable."""
    SLOW = "slow"
    """The oldest pending write is older than 2 E. A leader tries a transfer, and stays if that fails. Recoverable."""
    HUNG = "hung"
    """It is older than 3 E. A leader tries a transfer even if it recently made one for a slow disk. Recoverable."""
    STALLED = "stalled"
    """It is older than 5 s. A leader steps down, and the replica does not campaign until `storage_recovered`."""


class PeerState(IntEnum):
    """The leader's replication mode for a peer."""

    PROBE = 0
    """The match index is unknown, so one request is sent at a time."""
    REPLICATE = 1
    """Requests are pipelined within a window."""
    INSTALL = 2
    """The peer's next entry is no longer in the leader's log, so the driver sends segments."""


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that must be durable before any message that depends on it is sent. It is written atomically."""

    term: int = 0
    """The current term. It never decreases."""
    vote: NodeId = NO_NODE
    """The candidate that this replica voted for in `term`. Kept until the term changes, regardless of role."""
    suspect: bool = False
    """See `Health.SUSPECT`. The flag survives restarts, and only the core clears it."""
    starts: int = 0
    """The incarnation: the number of times a core was started on this store. The core's first batch increments it."""


@dataclass(frozen=True, slots=True)
class Member:
    """One replica, as listed in a membership entry. The core uses only `id` and `rank`."""

    id: NodeId
    rank: int = 0
    """0 is the preferred leader. A higher rank waits longer before it campaigns. Rank never affects granting a vote."""
    address: str = ""
    """Peer address, host:port."""
    client_address: str = ""
    uuid: str = ""
    """The store's uuid, generated when the store was first formatted."""


@dataclass(frozen=True, slots=True)
class Membership:
    """The voters and learners of a group. It takes effect when its entry is appended, and is reverted on truncation."""

    voters: tuple[Member, ...]
    """Sorted by id."""
    learners: tuple[Member, ...] = ()
    """Sorted by id; disjoint from voters."""
    detail: object = None
    """The rest of the membership entry (lineage, strategy, segment size, ...), which is opaque to the core."""
    recovered: int = 0
    """The term in which an operator last made one store the whole group, or 0. Only the driver reads it."""
    voter_ids: tuple[NodeId, ...] = field(init=False, repr=False, compare=False)
    """Precomputed, because it is read several times per message."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "voter_ids", tuple(m.id for m in self.voters))

    @property
    def learner_ids(self) -> tuple[NodeId, ...]:
        return tuple(m.id for m in self.learners)

    def member(self, node: NodeId) -> Member | None:
        for m in self.voters:
            if m.id == node:
                return m
        for m in self.learners:
            if m.id == node:
                return m
        return None


class LogView(Protocol):
    """The core's read access to stable storage. Calls are synchronous and frequent, so they are served from memory.

    The view shows what is *on disk*. It changes only when the write of an `AppendBatch` has completed, before the
    driver calls `append_done`. The core never looks up an index above its own `durable`, so it does not matter whether
    the view still shows a tail that a queued batch truncates.
    """

    @property
    def first_index(self) -> int:
        """Index of the oldest stored entry, or `last.index + 1` if there is none. It never decreases."""
        ...

    @property
    def last(self) -> EntryIdLike:
        """The last entry on disk."""
        ...

    def entry_id(self, index: int) -> EntryIdLike | None:
        """Return an entry's id, or None outside [first_index - 1, last.index]. Index 0, if in range, is `ZERO`."""
        ...

    def last_index_at_most(self, term: int) -> int:
        """Return the largest index with a term <= `term`, or at most `first_index - 1` if there is none."""
        ...


class EntryMaker(Protocol):
    """Encodes the entries that the core appends itself. At the end of a segment, a filler entry may come first."""

    def noop(self, prev: EntryId, term: int, commit: int) -> Sequence[EntryLike]:
        """Return a new leader's no-op entry, chained to `prev` and preceded by a filler if necessary."""
        ...

    def membership(self, prev: EntryId, term: int, commit: int, membership: Membership) -> Sequence[EntryLike]:
        """Return a membership entry, chained to `prev` and preceded by a filler if necessary."""
        ...

    def read_membership(self, entry: EntryLike) -> Membership:
        """Decode an entry of kind `KIND_MEMBERSHIP`."""
        ...


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state that recovery found, apart from the log itself (`LogView`)."""

    hard: HardState
    commit: int
    """A lower bound of the commit index (from snapshot, marks and commit hints), at most `LogView.last.index`."""
    memberships: Sequence[tuple[int, Membership]]
    """(index, membership) of the latest membership entries in the log, oldest first.

    The last two are used, and one is enough if it is at or below `commit`. If there are none, the group is not formed
    and the core sends nothing.
    """
    health: Health = Health.OK
    """The result of recovery: OK, SUSPECT or DAMAGED. `hard.suspect` turns OK into SUSPECT."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """Timeouts and flow control limits.

    H must be at most E/4. A round trip plus an fsync should take much less than H, and the longest stall of the event
    loop less than E - 2H.
    """

    node_id: NodeId
    heartbeat_ms: int = 100
    """The heartbeat interval, H."""
    election_ms: int = 400
    """The minimum election timeout, E. Every reset draws a new timeout from [E, 2E).

    E is also the period of leader stickiness and CheckQuorum, and the time limit of a leadership transfer.
    """
    tick_ms: int = 20
    """The interval between the driver's ticks.

    A late tick or message advances time by at most two ticks, so a stalled replica does not mistake its own pause for a
    leader failure.
    """
    link_down_ms: int = 60
    """When the leader's node refuses a reconnect, the longest delay of a campaign for each survivor beyond two."""
    window_requests: int = 2
    window_bytes: int = 4 << 20
    """In-flight limits per peer. A larger entry is allowed if it is the only one in flight."""
    request_bytes: int = 2 << 20
    """Maximum size of the entries in one append request, unless its first entry alone is larger."""
    probe_bytes: int = 64 << 10
    """Like `request_bytes`, for a peer that is being probed."""
    transfer_lag_bytes: int = 8 << 20
    """Maximum lag of the target of a leadership transfer."""

    def __post_init__(self) -> None:
        if self.heartbeat_ms * 4 > self.election_ms:
            raise ValueError(
                f"heartbeat interval {self.heartbeat_ms} ms must be at most a quarter of the election timeout "
                f"{self.election_ms} ms"
            )
        if self.window_requests < 1 or self.request_bytes > self.window_bytes:
            raise ValueError("the window must hold at least one request")


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The leader's view of one peer."""

    id: NodeId
    voter: bool
    state: PeerState
    match: int
    next: int
    first_index: int
    """Oldest entry that the peer still stores, as it last reported."""
    health: Health
    in_flight: int
    silent_ms: int
    """Time since the peer's last reply in this term."""
    steady_ms: int
    """How long the peer has continuously been healthy and caught up. Leader rebalancing waits for 30 s."""
    losses: int
    """Number of times that the peer silently lost acknowledged entries, which means its storage is unreliable."""
    stalled_ms: int = 0
    """How long the peer has been silent, or has stored none of the entries that it lacks."""


@dataclass(frozen=True, slots=True)
class Status:
    """A snapshot of the core's state, for status commands, metrics and tests."""

    id: NodeId
    role: Role
    term: int
    vote: NodeId
    leader: NodeId
    health: Health
    commit: int
    durable: int
    last: EntryId
    first_index: int
    noop_index: int
    """Index of the leader's no-op, or 0 in other roles. The leader is *ready* once it is committed and dispatched."""
    transfer_to: NodeId
    membership: Membership | None
    membership_index: int
    peers: tuple[PeerStatus, ...] = field(default=())
    """Sorted by id. Empty unless this replica is the leader."""
