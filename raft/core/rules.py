"""Quorum rules: when an entry is committed or acknowledged, which replicas campaign, and how elections are won.

The core handles entries, terms and votes, and delegates policy decisions to the rules. `Rules` implements standard
Raft, which requires a majority for everything. A host with another replication strategy passes a subclass
(`broker.replication.master_slave.rules`). A group can change its strategy at run time, because the core consults the
rules for every decision or, while they are `plain`, after every membership change.

The core's own guarantees hold under any rules: one vote per term, terms never decrease, logs match by (index, term),
and an entry is only ever replaced by an entry of a later term.

A quorum is a tuple of voter sets, and a decision needs a majority in *every* set. Single-server changes need only one
set. Joint consensus would use two, without any change to the callers.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from enum import Enum
from typing import Protocol, TypeAlias

from raft.core.membership import Memberships
from raft.core.messages import Message, VoteRequest
from raft.core.types import Campaign, EntryId, Membership, NodeId, Role

__all__ = [
    "RAFT_RULES",
    "CoreView",
    "Quorum",
    "Rules",
    "VoteResult",
    "agreed",
    "holds",
    "majority",
    "quorum_of",
    "tally",
]


Quorum: TypeAlias = tuple[tuple[NodeId, ...], ...]
"""Voter sets, each sorted. An empty set never has a majority."""


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def quorum_of(membership: Membership | None) -> Quorum:
    return ((),) if membership is None else (membership.voter_ids,)


def majority(size: int) -> int:
    """Return the smallest number that is more than half of `size`."""
    return size // 2 + 1


def tally(quorum: Quorum, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return WON if every set has a majority of grants, LOST if some set no longer can, and otherwise PENDING."""
    result = VoteResult.WON
    for voters in quorum:
        need = majority(len(voters))
        yes = sum(1 for v in voters if votes.get(v) is True)
        no = sum(1 for v in voters if votes.get(v) is False)
        if len(voters) - no < need:
            return VoteResult.LOST
        if yes < need:
            result = VoteResult.PENDING
    return result


def agreed(quorum: Quorum, reached: Mapping[NodeId, int]) -> int:
    """Return the largest value that a majority of every set has reached. A missing member counts as 0."""
    lowest: int | None = None
    for voters in quorum:
        if not voters:
            return 0
        value = sorted([reached.get(v, 0) for v in voters])[-majority(len(voters))]
        lowest = value if lowest is None else min(lowest, value)
    return lowest or 0


def holds(quorum: Quorum, nodes: Container[NodeId]) -> bool:
    """Return whether `nodes` contains a majority of every set."""
    return all(sum(1 for v in voters if v in nodes) >= majority(len(voters)) for voters in quorum)


class CoreView(Protocol):
    """The state of the core that rules may read."""

    id: NodeId
    role: Role
    term: int
    vote: NodeId
    commit: int
    memberships: Memberships
    plain: bool
    campaign: Campaign
    transfer_from: NodeId
    gone: set[NodeId]
    unresponsive: frozenset[NodeId]

    @property
    def last(self) -> EntryId: ...

    @property
    def durable(self) -> int: ...

    @property
    def membership(self) -> Membership | None: ...


class Rules:
    """The standard Raft rules. The core calls them synchronously, and they never modify it."""

    def plain(self, memberships: Memberships) -> bool:
        """Return whether standard Raft applies until the membership changes, so the core can skip per-entry calls."""
        return True

    def wants_sync(self, core: CoreView) -> bool:
        """Return whether a write counts only after an fsync."""
        return True

    def elects(self, core: CoreView) -> bool:
        """Return whether this replica may campaign when its election timer expires."""
        return True

    def resumes(self, core: CoreView) -> bool:
        """Return whether this candidate has every acknowledged or committed entry of its last entry's term."""
        return False

    def yields_tail(self, core: CoreView, request: VoteRequest) -> bool:
        """Return whether to vote for the sender although the local log is longer. The extra tail is then truncated."""
        return False

    def next_term(self, core: CoreView) -> int:
        """Return the term in which to campaign."""
        return core.term + 1

    def tally(self, core: CoreView, votes: Mapping[NodeId, bool], *, over: bool) -> VoteResult:
        """Return the state of the current vote, whose kind is `core.campaign`. `over` means that it has timed out."""
        return tally(_quorum(core), votes)

    def committed(self, core: CoreView, reached: Mapping[NodeId, int]) -> int:
        """Return the commit index, given the index that each replica (including this one) has reached."""
        return agreed(_quorum(core), reached)

    def acknowledged(self, core: CoreView, reached: Mapping[NodeId, int]) -> int:
        """Return the highest index that may be acknowledged to clients. Called after `core.commit` is updated."""
        return core.commit

    def check_quorum(self, core: CoreView, alive: set[NodeId]) -> bool:
        """Return whether a leader in contact with `alive` (which includes itself) stays leader (CheckQuorum)."""
        return holds(_quorum(core), alive)

    def confirms(self, core: CoreView, responded: set[NodeId]) -> bool:
        """Return whether these responses to a heartbeat round prove that there is no other leader (ReadIndex)."""
        return holds(_quorum(core), responded)

    def hands_over(self, core: CoreView) -> bool:
        """Return whether a leader with a storage fault may transfer leadership without an operator's command."""
        return True

    def refuses(self, core: CoreView, message: Message) -> str:
        """Return the reason to reject a peer's message and close its link, or "" to accept it.

        Raft trusts its members, so an impossible message indicates a bug and stops the group.
        """
        return ""

    def keeps_committed(self, core: CoreView) -> bool:
        """Return whether Leader Completeness holds: every later leader has the entries that are committed here.

        This fails if a single replica acknowledged an entry and another was then promoted to master. The core then
        handles every conflict with the leader's log by requesting a `Ready.rewind`.
        """
        return True


def _quorum(core: CoreView) -> Quorum:
    return quorum_of(core.memberships.current)


RAFT_RULES = Rules()
