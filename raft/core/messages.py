"""Messages between the replicas of a group, and `Ready`, the core's output to its driver.

Every message has `term`, `sender` and `to`. The transport checks cluster, group and lineage, and drops mismatched
frames before they reach the core. There are two priorities: all messages except `AppendRequest` are small, and are sent
ahead of bulk data (`is_bulk`). Requests to one peer should stay in order for performance, but safety never depends on
it. Any message may be lost, duplicated, delayed or reordered.

Heartbeats of all groups between two nodes are coalesced. The driver collects those that one tick of all its cores
produces for a node, and sends (group, term, commit, round, echo) of each in one frame. The receiver passes them to its
cores one by one, and the `HeartbeatReply` messages return in the same way. A core sends heartbeats to all its peers in
the same tick, so a driver that ticks all cores together sends one frame per node and interval.

The driver calls `RaftCore.ready()` once after each turn of `step`, `tick`, `propose` and `append_done` calls, and
carries out the result. The call clears the pending output. Unlike in etcd there is no `advance`: each completed write
is reported through `append_done`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from msgspec import Struct

from raft.core.types import EntryId, EntryLike, HardState, Health, Membership, NodeId, Role

__all__ = [
    "AppendBatch",
    "AppendReply",
    "AppendRequest",
    "CampaignNow",
    "Heartbeat",
    "HeartbeatReply",
    "InstallNeeded",
    "Message",
    "ReadGrant",
    "Ready",
    "RoleChange",
    "TransferEnd",
    "VoteReply",
    "VoteRequest",
    "is_bulk",
]


class VoteRequest(Struct, frozen=True, gc=False):
    """RequestVote, or PreVote if `pre` is set. A pre-vote changes no persistent state on either side."""

    term: int
    """The term of the election. For a pre-vote, the sender's term + 1."""
    sender: NodeId
    to: NodeId
    last: EntryId
    """The sender's last entry. It is durable before a real vote request is sent."""
    nonce: int
    """Random for each round and echoed in the reply, so that no reply counts in another round or incarnation."""
    pre: bool
    transfer: bool = False
    """Whether the leader requested this election, which overrides leader stickiness."""
    resumes: bool = False
    """Whether the sender has every acknowledged or committed entry of its last entry's term.

    This is an extension to Raft (`Rules.resumes`).
    """


class VoteReply(Struct, frozen=True, gc=False):
    """A granted or rejected vote. A granted vote is durable before it is sent, unless `pre` is set."""

    term: int
    """The voter's term after it processed the request."""
    sender: NodeId
    to: NodeId
    nonce: int
    pre: bool
    granted: bool
    sticky: bool = False
    """Whether the vote was rejected while leader stickiness applied, so that a retry may soon succeed."""


class AppendRequest(Struct, frozen=True, gc=False):
    """AppendEntries for the range (prev.index, last.index], which may be empty.

    The core emits it with empty `entries`. The driver fills in the range: from `RaftCore.pending` for entries that are
    not durable yet, and from the log's cache or disk for the rest. If the entries read do not end with `last` (index,
    term and CRC), leadership was lost in the meantime, and the driver drops the request as if the network had lost it.
    """

    term: int
    sender: NodeId
    to: NodeId
    prev: EntryId
    last: EntryId
    """The last entry of the range. Equal to `prev` if the request is empty."""
    commit: int
    echo: int
    """The receiver's latest incarnation that the leader has seen, or 0 if none."""
    entries: Sequence[EntryLike] = ()


class AppendReply(Struct, frozen=True, gc=False):
    """The reply to an `AppendRequest`: either the verified, durable prefix, or a rejection with a hint."""

    term: int
    sender: NodeId
    to: NodeId
    match: int
    """Index up to which the log matches the leader's and is durable, or 0 in a rejection."""
    rejected: int
    """The `prev.index` that did not match, or -1 if the request was accepted."""
    hint_index: int
    """In a rejection, the sender's largest index <= prev.index whose term is <= prev.term."""
    hint_term: int
    """In a rejection, the term of the entry at `hint_index`."""
    first_index: int
    """The oldest entry that the sender still stores."""
    health: Health
    """The sender's health. Unless it is OK or FULL, `match` is used only for flow control and not for commitment."""
    incarnation: int
    """The sender's `HardState.starts`. The leader ignores replies from earlier incarnations."""


class Heartbeat(Struct, frozen=True, gc=False):
    """A leader's heartbeat. It never waits for a disk write or for bulk data."""

    term: int
    sender: NodeId
    to: NodeId
    commit: int
    """The leader's commit index, capped at the receiver's match index."""
    round: int
    """Increases with each round of heartbeats in a term. Replies echo it, which confirms leadership for reads."""
    echo: int


class HeartbeatReply(Struct, frozen=True, gc=False):
    term: int
    sender: NodeId
    to: NodeId
    round: int
    health: Health
    incarnation: int


class CampaignNow(Struct, frozen=True, gc=False):
    """TimeoutNow: in a leadership transfer, makes an up-to-date voter campaign immediately, without PreVote."""

    term: int
    sender: NodeId
    to: NodeId


Message: TypeAlias = VoteRequest | VoteReply | AppendRequest | AppendReply | Heartbeat | HeartbeatReply | CampaignNow


def is_bulk(message: Message) -> bool:
    """Return whether the message is bulk data. All other messages are sent ahead of it."""
    return type(message) is AppendRequest


@dataclass(slots=True)
class AppendBatch:
    """One storage write. Batches are processed strictly in order of `seq`.

    The writer saves the hard state, then truncates, then appends the entries, and makes each step durable before the
    next. It may merge several batches into one write and one fsync, provided that hard states and truncations keep
    their order, and then reports the last `seq`. A batch with none of the three writes nothing, but is still reported
    in order.

    `release` lists the messages that wait for this write, for inspection only. The driver must not send them: the
    **core** adds them to the next `Ready.send` after `append_done(seq)`.
    """

    seq: int
    """Increases by one within an incarnation."""
    hard_state: HardState | None = None
    truncate_to: EntryId | None = None
    """If set, durably truncate the log after this entry before appending."""
    entries: list[EntryLike] = field(default_factory=list)
    release: list[Message] = field(default_factory=list)

    @property
    def sync(self) -> bool:
        """Whether the batch has anything to make durable before `append_done`."""
        return bool(self.entries) or self.hard_state is not None or self.truncate_to is not None


@dataclass(frozen=True, slots=True)
class RoleChange:
    """A change of role, term or known leader. A new leader is not *ready* yet (see `Status.noop_index`)."""

    role: Role
    term: int
    leader: NodeId
    noop_index: int
    """Index of the leader's no-op entry, which a filler may precede. 0 in other roles."""


@dataclass(frozen=True, slots=True)
class ReadGrant:
    """The result of a read barrier. Once `index` is dispatched, reads see all previously acknowledged writes."""

    token: int
    index: int | None
    """The read index, or None if leadership was lost and the read must be retried on another replica."""


@dataclass(frozen=True, slots=True)
class InstallNeeded:
    """A request to send segments to a peer that needs entries which this leader has deleted.

    It is emitted on detection, and again after every heartbeat reply until the peer has caught up. The driver ignores
    duplicates for an installation that is in progress.
    """

    peer: NodeId
    next: int
    """The first index that the peer is believed to lack."""


@dataclass(frozen=True, slots=True)
class TransferEnd:
    """The result of a leadership transfer. After an aborted transfer, the leader accepts proposals again."""

    target: NodeId
    done: bool
    reason: str


class Ready(Struct):
    """The work that the driver must carry out after one turn."""

    send: Sequence[Message] = ()
    """Messages that may be sent immediately. The driver must fill in the entries of each `AppendRequest`."""
    appends: Sequence[AppendBatch] = ()
    committed: tuple[int, int] | None = None
    """The inclusive range (first, last) of newly committed entries. They may not be durable locally yet."""
    role: RoleChange | None = None
    reads: Sequence[ReadGrant] = ()
    installs: Sequence[InstallNeeded] = ()
    transfer: TransferEnd | None = None
    acknowledged: int = 0
    """Highest index that may now be acknowledged to clients, or 0 if it is unchanged."""
    rewind: EntryId | None = None
    """If set, the host must rewind the store to this entry, after which its log conflicts with the leader's.

    Reported once. The core accepts no more entries from that leader until it is restarted.
    """
    divergence: str = ""
    """Evidence that this log has diverged from the group's history. Reported once; the core stops participating."""
    membership: tuple[int, Membership] | None = None
    """The new effective (index, membership), if an append or a truncation changed it."""

    def __bool__(self) -> bool:
        return bool(
            self.send
            or self.appends
            or self.committed
            or self.role
            or self.reads
            or self.installs
            or self.transfer
            or self.acknowledged
            or self.rewind
            or self.divergence
            or self.membership
        )
