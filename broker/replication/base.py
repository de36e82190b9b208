"""The interfaces of a replication strategy (`Replicator`) and of the component that builds entries (`EntrySource`).

A broker replica owns one log. A strategy, which implements `Replicator`, determines *how* the log is replicated:
`raft`, or master-slave (`sync`, `async`). Request handlers and services depend only on this module. The strategy gets
its entries from an `EntrySource` (the admission), which collects requests in an open batch. The strategy decides when
the batch closes.

The hot path is deliberately synchronous. Nothing is awaited between admitting a request and fixing its order, and all
responses for an entry are produced at once.

Every strategy guarantees the following:

- Each entry that it takes is settled (given an outcome) exactly once, in log order, on the loop that owns the group.
- The outcome is `EntryFate.OK` only if the strategy's acknowledgement rule holds for exactly that entry (index *and*
  term).
- The outcome is `EntryFate.LOST` only if the entry is certainly in no log and never will be.
- Otherwise the outcome is `EntryFate.UNKNOWN`: the entry may or may not have been stored.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct

from broker.replication.errors import Overloaded, ReplicatorError
from trimq.remoting.server import Replies

if TYPE_CHECKING:
    from broker.replication.membership import GroupDetail
    from broker.replication.receipts import Receipts
    from broker.store.entry import Entry, StoredEntryId
    from raft.introduction import Introduction

__all__ = [
    "NO_LEADER",
    "OK",
    "Batches",
    "ChangeKind",
    "EntryFate",
    "EntrySource",
    "Fate",
    "FollowerStatus",
    "GroupFailed",
    "KnownLeader",
    "MemberChangeRefused",
    "MembershipChange",
    "NotLeading",
    "OutcomeUnknown",
    "Overloaded",
    "PastRole",
    "ProposedEntry",
    "ReopenPlanned",
    "ReplicaRole",
    "Replicas",
    "Replicator",
    "ReplicatorError",
    "ReplicatorStatus",
    "RoleEvent",
    "Settled",
    "Shortfall",
    "SourceOwner",
    "StorageHealth",
    "TooFewInSync",
    "TransferFailed",
    "WriteOutcome",
]


class ReplicaRole(enum.Enum):
    """A replica's current role. Only a *ready* leader serves leader-only reads (`RoleEvent.ready`)."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


class StorageHealth(enum.Enum):
    """The condition of a replica's own storage."""

    OK = "ok"
    UNFORMED = "unformed"
    """The store is empty and is waiting for its peers to form the group. Nothing is served."""
    SUSPECT = "suspect"
    """Acknowledged data may be lost. The replica follows, but neither votes nor counts until it has caught up."""
    DAMAGED = "damaged"
    """The log has a hole that must be fetched from a peer. The replica neither votes nor acknowledges."""
    IMPAIRED = "impaired"
    """A write or fsync failed. This lasts until the log is reopened; committed reads are still served."""
    FAILED = "failed"
    """An invariant was violated. This group is stopped in this process, and the other groups continue."""


@dataclass(frozen=True, slots=True)
class KnownLeader:
    """This replica's view of the leader. `addr` is its *client* address, `host:port`, or "" if unknown."""

    leader_id: str = ""
    addr: str = ""
    term: int = 0


NO_LEADER = KnownLeader()


class EntryFate(enum.Enum):
    """The outcome of a proposed entry."""

    OK = "ok"
    SHORT = "short"
    """Stored, but with less durability than required (master-slave only). See `WriteOutcome.shortfall`."""
    LOST = "lost"
    """Definitely not stored. It is safe to retry on any broker."""
    UNKNOWN = "unknown"
    """Possibly stored. Retry only where the retry is deduplicated."""


class Shortfall(enum.Enum):
    """The reason why a stored entry is not fully acknowledged (RocketMQ's put statuses)."""

    NONE = "none"
    FLUSH_DISK_TIMEOUT = "flush_disk_timeout"
    FLUSH_SLAVE_TIMEOUT = "flush_slave_timeout"
    SLAVE_NOT_AVAILABLE = "slave_not_available"
    NO_SLAVES = "no_slaves"
    """The same status, from a master that is its group's only member. No promotion can lose the entry."""


class WriteOutcome(Struct, frozen=True, gc=False):
    """The outcome of a write, with the details that a client needs to continue."""

    result: EntryFate
    leader: KnownLeader = NO_LEADER
    shortfall: Shortfall = Shortfall.NONE

    @property
    def ok(self) -> bool:
        """Whether the write is fully acknowledged."""
        return self.result is EntryFate.OK


OK = WriteOutcome(EntryFate.OK)


Settled = Callable[[WriteOutcome, Replies], None]
"""Turns the outcome of an entry into responses. Must not raise, block or await."""


class ProposedEntry(Protocol):
    """An entry that the replicator took from its source, as seen by the acknowledgement rules."""

    @property
    def index(self) -> int: ...

    @property
    def term(self) -> int: ...

    @property
    def taken_s(self) -> float:
        """`trio.current_time()` at which it was taken."""
        ...

    @property
    def short(self) -> bool:
        """Whether too few replicas were in sync when it was taken (master-slave only)."""
        ...


Fate = Callable[[ProposedEntry], WriteOutcome | None]
"""Returns the outcome of an entry, or None if it is not known yet."""


class NotLeading(ReplicatorError):
    """This replica is not, or is no longer, the leader. `hint` is the probable leader."""

    def __init__(self, hint: KnownLeader = NO_LEADER) -> None:
        super().__init__(f"not the leader; leader is {hint.addr or 'unknown'} (term {hint.term})")
        self.hint = hint


class OutcomeUnknown(ReplicatorError):
    """The change may or may not be in the log. `hint` names the leader, which may know."""

    def __init__(self, hint: KnownLeader = NO_LEADER) -> None:
        super().__init__("leadership ended before the change was committed: it may or may not take effect")
        self.hint = hint


class TooFewInSync(Overloaded):
    """Fewer than minInSyncReplicas replicas are in sync. The message gives the numbers."""


class TransferFailed(ReplicatorError):
    """Leadership was not transferred. This replica is still the leader, unless another was elected independently."""


class MemberChangeRefused(ReplicatorError):
    """A membership change was rejected, and nothing was changed. The message gives the reason."""

    def __init__(self, reason: str, *, later: bool = False) -> None:
        super().__init__(reason)
        self.later = later
        """Whether a retry may succeed soon, after a learner catches up or the previous change commits."""


class GroupFailed(ReplicatorError):
    """The replica group has stopped in this process. The message gives the reason."""


class ChangeKind(enum.Enum):
    """The kind of a membership change."""

    ADD = "add"
    """Add a learner, which receives entries but never counts towards a quorum."""
    PROMOTE = "promote"
    """Make a learner that has caught up a voter."""
    REMOVE = "remove"
    """Remove a voter or a learner."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipChange:
    """A membership change, which affects exactly one replica."""

    kind: ChangeKind
    node_id: str
    address: str = ""
    """For ADD, the peer address, host:port."""
    client_address: str = ""
    uuid: str = ""
    """For ADD, the uuid of the joining store. It changes when a replica's disk is replaced."""
    rank: int = -1
    """For ADD, the rank: 0 is the preferred leader, and -1 ranks after all other members."""
    maintenance: bool = False
    """For REMOVE, whether to allow a group of two or fewer voters."""


class ReopenPlanned(GroupFailed):
    """The store must be reopened because its files were replaced or rewound. This is not a failure."""


@dataclass(frozen=True, slots=True)
class RoleEvent:
    """A change of role. Only the latest event matters, and handlers recheck the term before every side effect."""

    role: ReplicaRole
    term: int
    leader: KnownLeader
    ready: bool
    """Whether this is a leader whose no-op is committed and dispatched, and whose leader view is complete."""
    serves: bool = True
    """Whether this replica serves reads (`Replicator.serves_reads`)."""


@dataclass(frozen=True, slots=True)
class PastRole:
    """A past role event, kept for operators."""

    at: float
    """`trio.current_time()` of the event."""
    event: RoleEvent
    silent_ms: int = 0
    """Time since the previous leader's last message, or 0 if it handed over or its process exited."""


@dataclass(frozen=True, slots=True)
class FollowerStatus:
    """The leader's view of another replica. Only a leader reports these."""

    node_id: str
    match: int
    """Index of the last entry known to be on that replica's disk."""
    lag_bytes: int
    connected: bool
    state: str = ""
    """probe, replicate or install."""
    is_storing: bool = True
    """False if its store is full or damaged, or it has stopped storing entries."""


@dataclass(frozen=True, slots=True)
class ReplicatorStatus:
    """An immutable snapshot for operators, metrics and tests. `first` to `dispatched` are entry indexes."""

    strategy: str
    node_id: str
    role: ReplicaRole
    term: int
    ready: bool
    leader: KnownLeader
    health: StorageHealth
    detail: str
    first: int
    last: int
    durable: int
    commit: int
    dispatched: int
    visible: int
    """Byte position up to which the log is visible to consumers."""
    peers: tuple[FollowerStatus, ...] = field(default=())
    store_uuid: str = ""
    """The identity of the store, or "" if the group has not been opened yet."""
    peer_address: str = ""
    rank: int = -1
    """The replica's rank as preferred leader, according to its own configuration, or -1 if it has none."""
    history: tuple[PastRole, ...] = ()
    """The most recent role events, oldest first."""
    leader_commit: int = 0
    """The latest commit index that this replica received from a leader."""
    diverged: tuple[tuple[str, int], ...] = ()
    """(path, message count) of each file in the store with messages that only this replica had."""
    removed: bool = False
    """Whether it is no longer a member of its group."""
    disk_hangs: bool = False


@dataclass(frozen=True, slots=True)
class Replicas:
    """The members of a replica group as (id, client address) pairs, sorted by id. An unknown address is ""."""

    voters: tuple[tuple[str, str], ...]
    learners: tuple[tuple[str, str], ...] = ()
    numbers: tuple[tuple[str, int], ...] = ()
    """The configured brokerId of each member (master-slave only)."""
    in_sync: tuple[str, ...] = ()
    """On a master, the replicas that have all messages visible to consumers, including the master."""

    def broker_id(self, node_id: str, leader_id: str) -> int:
        """Return the broker id under which a replica other than the ready leader registers. It is unique and never 0.

        Under master-slave this is its brokerId. The replica whose brokerId is 0 uses the brokerId of the current
        master.
        """
        numbers = dict(self.numbers)
        if node_id not in numbers:
            return self.rank(node_id) + 1
        own = numbers[node_id]
        if own:
            return own
        return numbers.get(leader_id, 0) or 256  # above every configurable id

    def rank(self, node_id: str) -> int:
        """Return the position among the sorted voters, followed by the learners. It determines the broker id."""
        members = (*self.voters, *self.learners)
        for position, (member, _addr) in enumerate(members):
            if member == node_id:
                return position
        return len(members)

    def __contains__(self, node_id: str) -> bool:
        """Return whether the node is a voter or a learner."""
        return any(member == node_id for member, _addr in (*self.voters, *self.learners))


class SourceOwner(Protocol):
    """The replicator, as seen by its `EntrySource`. All members are synchronous and callable from any handler."""

    def wake(self) -> None:
        """Signal that the open batch has work. This is cheap, but call it once per pass, not per request."""
        ...

    @property
    def commit(self) -> int:
        """The index of the newest entry that is known to be committed."""
        ...

    @property
    def has_capacity(self) -> bool:
        """False while too much data is uncommitted or undispatched. New requests must then get SYSTEM_BUSY."""
        ...

    @property
    def next_shortfall(self) -> Shortfall:
        """The shortfall that an entry proposed now would have, as far as that is known in advance."""
        ...

    @property
    def shortage(self) -> str:
        """The reason for the lack of capacity if too few replicas are in sync, and otherwise ""."""
        ...

    def shortfall(self, position: int) -> Shortfall:
        """Return what a stored message lacks to be acknowledged. Under Raft, a committed one lacks nothing."""
        ...

    @property
    def leader(self) -> KnownLeader:
        """The last known leader."""
        ...

    @property
    def silence_ms(self) -> int | None:
        """On a new leader, the time since the previous leader's last message.

        None if the previous leader is known to have handed over, or its process to have exited.
        """
        ...

    @property
    def receipts(self) -> Receipts:
        """The delivery receipts, which show whether clients of other replicas received their responses."""
        ...


class Gate(Protocol):
    """The part of the replicator that is called for every read of requests from a connection."""

    draining: bool
    """Whether this replica is stopping, and will soon close its connections."""

    @property
    def admitting(self) -> bool: ...

    def gather(self) -> None:
        """Delay new entries until `form`, while requests that arrived together are being admitted."""
        ...

    def form(self) -> None:
        """End `gather`, so that an entry can be proposed.

        If messages arrive one at a time, it is proposed immediately. Otherwise it is proposed in the next scheduler
        pass, together with the other requests of this pass.
        """
        ...


class Batches(Protocol):
    """A source's open batch and its entries in flight. All members are synchronous."""

    def has_work(self) -> bool:
        """Return whether the open batch contains anything."""
        ...

    def is_due(self) -> bool:
        """Like `has_work`, but return False while that work may wait for more."""
        ...

    @property
    def full(self) -> bool:
        """Whether the open batch has reached its limit (1 MiB or 1,024 records)."""
        ...

    def take(self, prev: StoredEntryId, commit: int, now_s: float, *, short: bool) -> Sequence[Entry]:
        """Close the open batch and return its entry, chained to `prev` and preceded by a filler if necessary.

        `prev` is the entry on which the batch was opened, and `commit` becomes the commit hint. The next batch opens on
        the last entry returned. `now_s` and `short` are stored in the `ProposedEntry`.
        """
        ...

    @property
    def unsettled(self) -> bool:
        """Whether any entry has been taken whose outcome is not known yet."""
        ...

    def settle(self, fate: Fate) -> None:
        """Respond to the requests of each entry in flight for which `fate` returns an outcome.

        Entries are checked oldest first, including those of earlier terms, up to the first one without an outcome.
        """
        ...


class EntrySource(Protocol):
    """Builds entries from requests. The admission implements it, and the replicator's loop calls it synchronously.

    In each term as leader, the calls are: `scan` (to completion), `begin_term`, any number of `take` and `rebase`, and
    `end_term`. `end_term` is called exactly once per started scan, at any time after the scan started, even if
    `begin_term` was never called. A cancelled `scan` needs no cleanup other than `end_term`.
    """

    @property
    def in_flight(self) -> Batches: ...

    def attach(self, owner: SourceOwner) -> None:
        """Set the owner. Called once, before any other method."""
        ...

    async def scan(self, term: int, entries: AsyncIterator[Entry]) -> None:
        """Build the leader view from all entries that are not applied yet, (dispatched, last], in order.

        The iterator starts after the entry that is the last dispatched one when it is first advanced. Dispatch
        continues during the scan, so store absolute values (a record's queue offset + 1), never increments. The scan is
        cancelled if leadership is lost.
        """
        ...

    def begin_term(self, term: int, last: StoredEntryId) -> None:
        """Start admitting requests, with the open batch chained to `last`. This term's no-op is at or before it."""
        ...

    def end_term(self) -> None:
        """Drop the leader view and the open batch, whose requests are LOST. Entries in flight keep waiting."""
        ...

    def flush(self) -> None:
        """Add deferred changes (offsets, member sets) to the open batch, before a leadership transfer."""
        ...

    def rebase(self, prev: StoredEntryId) -> None:
        """Chain the empty open batch to `prev`, after the replicator has appended its own (membership) entry."""
        ...


class Replicator(Protocol):
    """The replication strategy of one replica."""

    @property
    def strategy(self) -> str:
        """raft, sync or async."""
        ...

    @property
    def detail(self) -> GroupDetail:
        """The group's settings in the latest membership entry, or the configured ones if there is no entry yet."""
        ...

    def on_members_changed(self, callback: Callable[[], None]) -> None:
        """Call `callback` after every change of the members or of `detail`."""
        ...

    @property
    def node_id(self) -> str: ...

    def status(self) -> ReplicatorStatus: ...

    @property
    def unlinked_voters(self) -> Sequence[str]:
        """The other Raft voters to which this replica has no link. An election may need any of those links."""
        ...

    @property
    def avoided(self) -> str:
        """The node that leads only while no other can, or ""."""
        ...

    @property
    def identity(self) -> Introduction:
        """The store's lineage and term, and the last forced recovery that it knows of."""
        ...

    def learn_of_recovery(self, lineage: int, term: int) -> None:
        """Stop and fence this store if it is from before this forced recovery."""
        ...

    @property
    def role(self) -> RoleEvent:
        """The latest role event. Cheap enough to read for every request."""
        ...

    @property
    def is_ready(self) -> bool:
        """Whether this replica is a ready leader, which serves all requests."""
        ...

    @property
    def admitting(self) -> bool:
        """Whether this replica is a leader with a complete view, which accepts writes even before it is ready."""
        ...

    @property
    def has_capacity(self) -> bool: ...

    @property
    def serves_reads(self) -> bool:
        """Whether this replica may serve reads.

        False on a former master until it leads again or follows another master, because entries that only it has may be
        discarded. Under Raft, false after startup until this log is known to match the group's.
        """
        ...

    @property
    def leader(self) -> KnownLeader: ...

    @property
    def replicas(self) -> Replicas: ...

    @property
    def proposals(self) -> Gate: ...

    def visible(self) -> int:
        """Return the byte position up to which the log is visible to consumers: min(commit, dispatched)."""
        ...

    async def capacity(self) -> None:
        """Wait until `has_capacity` is true. Raises NotLeading if leadership ends first."""
        ...

    async def barrier(self) -> int:
        """Wait for a linearizable read point, and return the position up to which this replica's state is applied.

        Leadership is confirmed by one round of heartbeats, which all waiters share. Raises NotLeading.
        """
        ...

    def subscribe(self) -> AsyncIterator[RoleEvent]:
        """Yield the current role event, then every change. A slow reader sees only the latest."""
        ...

    async def transfer(self, target: str | None = None) -> None:
        """Transfer leadership to `target`, or to the best replica. Raises NotLeading or TransferFailed."""
        ...

    async def change(self, change: MembershipChange) -> None:
        """Change the membership, and return when the change is committed.

        Raises MemberChangeRefused if nothing was changed, or NotLeading. After a cancellation or OutcomeUnknown, it may
        still take effect; check `replicas`.
        """
        ...

    async def drain(self) -> None:
        """Stop admitting, wait until no entry is in flight, then transfer leadership if another replica can lead."""
        ...

    async def run(self, *, task_status: Any = ...) -> None:  # Any: trio.TaskStatus[None], whose default differs
        """Run until cancelled. Calls `started()` once the replica participates, and raises if the group fails."""
        ...
