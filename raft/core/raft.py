"""The Raft state machine of one replica of one group, without I/O.

The inputs are messages, ticks, proposals, completed writes and storage faults. The output is one `Ready` per turn. The
driver's loop is

    drain the inbox -> step / propose / append_done for each item -> tick if one is due -> ready() -> route it

with no `await` between draining and routing. Messages in `Ready.send` may be sent immediately, even before the writes
of the same `Ready` complete, because a message that depends on a write is held back until that write is durable
(`writes.py`). The driver should keep the messages to one peer in order across turns, but only performance depends on
it.

S1 to S22 are the safety invariants listed in `docs/internals/simulation.md`. An `InvariantBroken` from any method
is fatal for this core: the group stops on this replica and is reopened from disk, never resumed from memory.

Time is logical. `_advance` follows the driver's clock, but by at most two ticks per call. So a replica that was stalled
(and drains its sockets before it ticks) does not mistake its own pause for a leader failure. Below, E is the minimum
election timeout and H is the heartbeat interval.

**Leader election** (Raft thesis 3.4, 4.2.3, 9.6).

- PreVote: a replica first requests pre-votes for term + 1, which changes no state. Only a quorum of granted pre-votes
  starts a real election.
- Leader stickiness: a voter that received a message from a leader within the last E rejects votes and pre-votes, except
  in a leadership transfer. A pre-vote that is rejected for this reason is retried after H/2, or when that voter
  campaigns in vain.
- A replica with a long apply backlog delays its campaign by one election timeout, unless its log is more up to date.
- If the leader's process is gone, the survivors do not wait for their election timeouts (`link_down`).
- When the requests of two pre-candidates cross, one of them withdraws (`_yields_to`).
- A candidate persists its term and its own vote first. Its vote requests wait for that write, so the last entry that
  they name is durable, and its own vote counts only once the write completes. A random nonce per round keeps a late
  response from counting in another round or incarnation.
- A vote is sent only when it is durable. It is kept until the term changes, regardless of role changes.
- Learners grant votes, because a learner may have been promoted by an entry that it has not received yet. Rank is never
  a reason to reject a vote.

**Followers** (thesis 3.5, with precautions against known bugs of other implementations). An append request is processed
in exactly this order:

1. Check the term, and reset the election timer on receipt, before any disk I/O.
2. Check that the entries committed here match the leader's. Equal CRCs imply equal prefixes, so one comparison is
   enough, at the last index that the request and the local committed log share. If they differ, the group continued
   without entries that were committed here, and this log has diverged: accept no entries, send no reply, and never vote
   again (`_on_conflict`). If they match and `prev` is below `commit`, acknowledge what is verified and change
   nothing.
3. If the term at `prev` differs, reject the request. The hint is the largest local (index, term) that could still
   match.
4. If the terms match but the header CRCs differ, treat the log as diverged. Never truncate.
5. Skip the entries that exist with the same term, truncate only at the first *conflicting* term, and append the rest.
   An empty request never truncates. A request that lies entirely within the log is a stale duplicate and is just
   acknowledged.
6. Set commit = min(leader's commit, last index verified by this request).

Every append reply waits for the writes queued before it: an acknowledgement promises durability, and a rejection may
depend on state that is not on disk yet. Heartbeat replies promise nothing, so they do not wait.

**Leaders**. A leader commits by counting replicas only for entries of its own term. Older entries commit indirectly
(invariant S8, figure 8 of the Raft paper). The leader counts itself like any other replica, by its durable index. So an
entry may commit on the followers' disks first, and a single-replica group commits only after its own fsync.

An append request names a range of the log, and the driver fills in the bytes. `progress.py` describes the flow control
for each follower. Requests have no timers, because heartbeats detect lost ones: a follower that responds to heartbeats
but not to its in-flight requests is sent an empty request at `next - 1`. It accepts that request if everything arrived,
and otherwise rejects it with a hint. So replication resumes even if a whole window was lost.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

from raft.core.log import RaftLog, check_chain
from raft.core.membership import Memberships, check_change
from raft.core.messages import (
    AppendReply,
    AppendRequest,
    CampaignNow,
    Heartbeat,
    HeartbeatReply,
    InstallNeeded,
    Message,
    ReadGrant,
    Ready,
    RoleChange,
    TransferEnd,
    VoteReply,
    VoteRequest,
)
from raft.core.progress import Progress
from raft.core.read_index import ReadIndex
from raft.core.rules import RAFT_RULES, Rules, VoteResult
from raft.core.types import (
    KIND_MEMBERSHIP,
    NO_NODE,
    ZERO,
    Campaign,
    ChangeRefused,
    EntryId,
    EntryLike,
    EntryMaker,
    HardState,
    Health,
    InvariantBroken,
    LogView,
    Membership,
    NodeId,
    NotLeader,
    PeerState,
    PeerStatus,
    RaftConfig,
    RaftRefused,
    Recovered,
    Role,
    Status,
    StorageFault,
    TransferRefused,
    Transferring,
)
from raft.core.writes import WriteQueue

__all__ = ["TRUST_TERMS", "RaftCore"]
_DENIALS_MAX = 3
_PROMISES = (VoteRequest, VoteReply, AppendReply)
_HAND_OVER_PAUSE_MS = 60_000
"""Minimum time between transfers caused by a slow disk, so that leadership does not flap if all disks are slow.

The limit does not apply to a hung write, because the target has just written every entry that this leader has.
"""
TRUST_TERMS = 4096
"""Number of terms to skip when an operator forces a suspect log to be trusted.

Entries of the new history then have higher terms than all abandoned entries, whichever replica returns with those.
"""


class RaftCore:
    """The Raft state machine of one replica. `now_ms` arguments are readings of any monotonic clock, in milliseconds.

    The driver may read public attributes at any time, and may set `retired`, `behind` and `alone`. All methods are
    synchronous and the core has a single owner, so it needs no locks.
    """

    def __init__(
        self,
        config: RaftConfig,
        rng: random.Random,
        log: LogView,
        maker: EntryMaker,
        recovered: Recovered,
        now_ms: int,
        rules: Rules = RAFT_RULES,
    ) -> None:
        self.config = config
        self.rules = rules
        self.id: NodeId = config.node_id
        self._rng = rng
        self._maker = maker
        self.log = RaftLog(log)
        self.memberships = Memberships(recovered.memberships)
        self.plain = rules.plain(self.memberships)
        """Whether the standard Raft rules apply until the membership changes (`Rules.plain`)."""

        hard = recovered.hard
        self.health = recovered.health
        self._suspect = hard.suspect or recovered.health == Health.SUSPECT
        if self._suspect and self.health == Health.OK:
            self.health = Health.SUSPECT
        self.term = max(hard.term, self.log.last.term)
        self.vote: NodeId = hard.vote if self.term == hard.term else NO_NODE
        self.starts = hard.starts + 1
        self.commit = recovered.commit
        if not self.commit <= self.log.last.index:
            raise InvariantBroken(
                "S10", f"recovered commit index {self.commit} is past the last index {self.log.last.index}"
            )

        self.role = Role.FOLLOWER if self._is_voter else Role.LEARNER
        self.leader: NodeId = NO_NODE
        self.noop_index = 0
        """Index of this term's no-op entry. Leader only."""
        self.writes = WriteQueue()

        # Timers.
        self._now_ms = now_ms
        self._clock_ms = 0
        self._silent_since_ms: int | None = None
        """Time of the last message from a leader that was already silent when its process was found dead."""
        self._contact_ms: int | None = None
        """Time of the last message from the leader, for leader stickiness. None if unknown or if its link is down."""
        self._deadline_ms = 0
        """Time at which this replica campaigns, unless a message from a leader arrives first."""
        self._rank_delay_ms = 0
        self._campaign_held = False
        """Whether campaigns are suspended until stalled storage recovers."""
        self.retired = False
        """Set by the driver when the latest known membership excludes this replica, which then stops campaigning."""
        self.behind = False
        """Set by the driver while many committed entries are not applied yet.

        As leader this replica would delay all clients, so it lets others campaign first, for one election timeout.
        """
        self.alone = False
        """Set by the driver if no other replica could lead. This replica then campaigns at the next tick."""
        self._no_space = False
        """Whether storage is full. No entries are accepted until it recovers."""

        # Follower state.
        self._verified = 0
        """Last index known to match the log of this term's leader (invariant S9)."""
        self.leader_commit = 0
        """Latest commit index received from a leader. Used only for status, never for decisions."""
        self.proven = self.commit == 0
        """Whether all locally committed entries have matched a leader's log in this incarnation and may be served."""
        self.divergence = ""
        """Evidence that this log has diverged from the group's history (`_on_conflict`), or "" if there is none."""
        self.diverged_at = ZERO
        """The local entry that conflicts with the group's history."""
        self._dispute: tuple[EntryId, EntryId] | None = None
        """A local entry and the leader's uncommitted one, which differ although they have one index and one term."""
        self._ack_unverified = False
        """Whether the latest acknowledgement exceeds the verified index, only to move the leader's probe forward."""
        self._clear_at = -1
        """The leader's commit index that a suspect replica must reach to be trusted again, or -1 if unknown."""

        # Candidate state.
        self._nonce = 0
        self._votes: dict[NodeId, bool] = {}
        self.outvoted_by: set[NodeId] = set()
        """Voters that rejected this candidate definitively (newer log, vote already cast), not for stickiness."""
        self._resend_ms = 0
        self.campaign = Campaign.ELECTION
        """Reason for the current campaign. Meaningful only on a candidate."""
        self.transfer_from: NodeId = NO_NODE
        """The leader that requested the campaign, in a leadership transfer."""
        self.shunned: frozenset[NodeId] = frozenset()
        """The voters that the driver does not want as a successor, unless there is no other."""
        self.gone: set[NodeId] = set()
        """Peers whose process is known to be dead (connection refused), so no response is expected from them."""
        self.unresponsive: frozenset[NodeId] = frozenset()
        """Voters that did not respond during this campaign's pre-vote."""

        # Leader state.
        self.peers: dict[NodeId, Progress] = {}
        """Replication progress of each peer, sorted by id. Empty unless this replica is the leader."""
        self.reads = ReadIndex()
        self._round = 0
        self._next_heartbeat_ms = 0
        self.transfer_to: NodeId = NO_NODE
        self._leaving = False
        """Whether this leader's removal is committed, so that it rejects proposals and drains its pending entries."""
        self.successor: NodeId = NO_NODE
        """The replica to which this leader transferred leadership after its removal."""
        self._transfer_deadline_ms = 0
        self._last_hand_over_ms: int | None = None

        self.acknowledged = self.commit if self.rules.keeps_committed(self) else 0
        """Highest index that may be acknowledged to clients. Equal to `commit` under the Raft rules."""

        # Pending output, drained by `ready`.
        self._out: list[Message] = []
        self._grants: list[ReadGrant] = []
        self._installs: list[InstallNeeded] = []
        self._transfer_end: TransferEnd | None = None
        self._rewind: EntryId | None = None
        self._reported_divergence = False
        self._reported_commit = self.commit
        self._reported_acknowledged = self.acknowledged
        self._reported_role: tuple[Role, int, NodeId, int] | None = None
        self._reported_membership: tuple[int, Membership | None] = (self.memberships.index, self.memberships.current)

        self._note_rank()
        self._persist()  # records the new incarnation, and a term that was found only in the log
        self._reset_election_timer()

    @property
    def last(self) -> EntryId:
        """The last entry of the in-memory log, durable or not. The next entry is chained to it."""
        return self.log.last

    @property
    def durable(self) -> int:
        return self.log.durable

    @property
    def membership(self) -> Membership | None:
        """The effective membership: the latest in the log, committed or not."""
        return self.memberships.current

    @property
    def _is_voter(self) -> bool:
        return self.memberships.current is not None and self.id in self.memberships.current.voter_ids

    @property
    def own_term_committed(self) -> bool:
        """Whether this leader has committed an entry of its term, so `commit` covers every acknowledged entry."""
        return self.role == Role.LEADER and 0 < self.noop_index <= self.commit

    @property
    def transferring(self) -> bool:
        """Whether this leader rejects proposals because it is transferring leadership or was removed."""
        return self.transfer_to != NO_NODE or self._leaving

    @property
    def _has_leader_contact(self) -> bool:
        """Whether leader stickiness applies: this replica leads, or received a leader's message within the last E."""
        if self.role == Role.LEADER:
            return True
        return self._contact_ms is not None and self._clock_ms - self._contact_ms < self.config.election_ms

    @property
    def silence_ms(self) -> int | None:
        """Time since the last message from the last leader.

        None if that leader transferred leadership, if its process exited, or if there was no leader.
        """
        since_ms = self._silent_since_ms if self._contact_ms is None else self._contact_ms
        if since_ms is None or self.campaign is Campaign.TRANSFER:
            return None
        return self._clock_ms - since_ms

    # -- inputs from the driver ----------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Advance the timers. Call this every `config.tick_ms`, after draining the received messages."""
        self._advance(now_ms)
        if self.role == Role.LEADER:
            self._tick_leader()
        else:
            self._tick_others()

    def step(self, message: Message, now_ms: int) -> None:
        """Process a peer's message. Stale, duplicate and misaddressed ones are harmless; InvariantBroken is fatal."""
        self._advance(now_ms)
        if message.to == self.id:
            _STEPS[type(message)](self, message)

    def append_done(self, seq: int, now_ms: int) -> None:
        """Record that all batches up to `seq` are durable and visible in the `LogView`.

        Messages that were waiting for these batches go into the next `Ready`.
        """
        self._advance(now_ms)
        if self.health == Health.IMPAIRED:
            return
        reached, released = self.writes.done(seq)
        self.log.written(reached)
        for message in released:
            if type(message) is VoteReply and not self._still_stands(message):
                continue
            if message.to == self.id:
                self.step(message, now_ms)
            elif not (type(message) is AppendReply and message.term < self.term and message.match > self.log.durable):
                self._send(message)  # the condition drops acknowledgements of entries that a later leader has replaced
        if self.role == Role.LEADER:
            self._count()
        else:
            self._maybe_clear_suspicion()

    def hard_state_done(self, seq: int, now_ms: int) -> None:
        """Record that the hard states up to batch `seq` are durable although the disk is full. Releases only votes."""
        self._advance(now_ms)
        if self.health == Health.IMPAIRED:
            return
        for message in self.writes.hard_state_done(seq):
            if type(message) is not VoteReply or self._still_stands(message):
                self._send(message)

    def _still_stands(self, reply: VoteReply) -> bool:
        """Return False for a vote if the log was found damaged or suspect while it was written (invariant S19)."""
        return not reply.granted or self.health in (Health.OK, Health.FULL)

    def storage_failed(self, fault: StorageFault, now_ms: int) -> None:
        """Handle a `StorageFault`. A leader steps down, or transfers leadership if its disk is only slow or hung."""
        self._advance(now_ms)
        match fault:
            case StorageFault.SLOW | StorageFault.HUNG:
                if self.role == Role.LEADER and not self.transferring:
                    self._try_hand_over(even_again=fault is StorageFault.HUNG)
            case StorageFault.STALLED:
                self._campaign_held = True
                self._step_down()
            case StorageFault.FULL:
                self._step_down()
                self._no_space = True
                if self.health == Health.OK:
                    self.health = Health.FULL
            case StorageFault.FAILED:
                self._step_down()
                self.health = Health.IMPAIRED
                self.writes.abandon()
                # Invariant S19: also drop the vote messages and append replies that were queued in this turn.
                self._out = [each for each in self._out if type(each) not in _PROMISES]

    def _step_down(self) -> None:
        if self.role == Role.LEADER:
            self._give_up_leading()
        elif self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self._become_follower(self.term, NO_NODE)

    def storage_recovered(self, now_ms: int) -> None:
        """Clear a FULL, SLOW, HUNG or STALLED fault. Only a new core on a reopened store clears FAILED."""
        self._advance(now_ms)
        self._campaign_held = False
        self._no_space = False
        if self.health == Health.FULL:
            self.health = Health.OK

    def link_down(self, node: NodeId, now_ms: int) -> None:
        """Record that the connection to `node` was reset and a reconnect was refused.

        This is only a hint that the node is dead. PreVote makes a wrong hint harmless.
        """
        self._advance(now_ms)
        self.gone.add(node)
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self.id in self._votes:
            self._tally()  # one voter fewer to wait for
        peer = self.peers.get(node)
        if peer is not None and peer.state == PeerState.REPLICATE:
            self._resume(peer)
            peer.paused = True  # until the link is up or a heartbeat reply arrives
        if node == self.leader and self.role in (Role.FOLLOWER, Role.LEARNER):
            config = self.config
            if self._contact_ms is not None and self._clock_ms - self._contact_ms > 2 * config.heartbeat_ms:
                self._silent_since_ms = self._contact_ms
            self._contact_ms = None
            # Two survivors that campaign at once agree on one of them (`_yields_to`). More could split the vote.
            survivors = len(self.membership.voters) - 1 if self.membership is not None else 0
            soon = self._rng.randint(0, config.link_down_ms * max(survivors - 2, 0))
            self._deadline_ms = min(self._deadline_ms, self._clock_ms + soon + self._apply_delay_ms)
            self._tick_others()

    def link_up(self, node: NodeId, now_ms: int) -> None:
        """Record that `node` has (re)connected. Requests in flight are lost, so resume from its known progress."""
        self._advance(now_ms)
        self.gone.discard(node)
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self.id in self._votes and node not in self._votes:
            self._request_votes()
        peer = self.peers.get(node)
        if peer is None:
            return
        if peer.state == PeerState.REPLICATE:
            self._resume(peer)
        peer.paused = False
        self._feed(peer)

    # -- outputs to the driver -----------------------------------------------------------------------------------------

    def ready(self) -> Ready:
        """Return the work that has accumulated since the last call. The result is falsy if there is none."""
        out = Ready(send=self._out, appends=self.writes.take(), reads=self._grants, installs=self._installs)
        self._out, self._grants, self._installs = [], [], []
        out.rewind, self._rewind = self._rewind, None
        if self.divergence and not self._reported_divergence:
            self._reported_divergence = True
            out.divergence = self.divergence
        if self.commit > self._reported_commit:
            out.committed = (self._reported_commit + 1, self.commit)
            self._reported_commit = self.commit
        if self.acknowledged > self._reported_acknowledged:
            out.acknowledged = self._reported_acknowledged = self.acknowledged
        role = (self.role, self.term, self.leader, self.noop_index)
        if role != self._reported_role:
            self._reported_role = role
            out.role = RoleChange(*role)
        if self._transfer_end is not None:
            out.transfer, self._transfer_end = self._transfer_end, None
        current = (self.memberships.index, self.memberships.current)
        if current != self._reported_membership and current[1] is not None:
            self._reported_membership = current
            out.membership = (current[0], current[1])
        return out

    def pending(self, first: int, last: int) -> list[EntryLike]:
        """Return the entries of [first, last] that are not durable yet. They are a suffix; storage has the rest."""
        return self.log.pending(first, last)

    def entry_id(self, index: int) -> EntryId | None:
        """Return the id of an entry, durable or not, or None if `index` is outside [first_index - 1, last]."""
        return self.log.entry_id(index)

    def may_install(self, end: EntryId) -> bool:
        """Return whether this log may be replaced by another replica's log that is *committed* up to `end`.

        Call this in the turn that switches logs, not when the transfer starts, because another leader may replicate to
        this replica in between. If the local log contains `end` itself (or is committed past it), it may continue with
        entries that this replica acknowledged. The switch would lose them, and is unnecessary. Otherwise, every entry
        that this replica acknowledged and that can still be committed precedes `end`.
        """
        if self.health == Health.DAMAGED:
            return False  # a diverged log is discarded only on an operator's command
        if not self.rules.keeps_committed(self):
            return self.log.entry_id(end.index) != end
        return end.index > self.commit and self.log.entry_id(end.index) != end

    def status(self) -> Status:
        """Return a snapshot of the state, for status commands, metrics and tests."""
        now = self._clock_ms
        voting = self.config.election_ms
        peers = tuple(
            PeerStatus(
                id=p.id,
                voter=p.voter,
                state=p.state,
                match=p.match,
                next=p.next,
                first_index=p.first_index,
                health=p.health,
                in_flight=len(p.in_flight),
                silent_ms=now - p.last_contact_ms,
                stalled_ms=now - p.advanced_ms,
                steady_ms=now - p.steady_from_ms if p.steady_from_ms >= 0 and now - p.last_contact_ms < voting else 0,
                losses=p.losses,
            )
            for p in self.peers.values()
        )
        return Status(
            id=self.id,
            role=self.role,
            term=self.term,
            vote=self.vote,
            leader=self.leader,
            health=self.health,
            commit=self.commit,
            durable=self.durable,
            last=self.last,
            first_index=self.log.first_index,
            noop_index=self.noop_index,
            transfer_to=self.transfer_to,
            membership=self.membership,
            membership_index=self.memberships.index,
            peers=peers,
        )

    # -- timers --------------------------------------------------------------------------------------------------------

    def _advance(self, now_ms: int) -> None:
        passed = now_ms - self._now_ms
        self._now_ms = now_ms
        if passed > 0:
            self._clock_ms += min(passed, 2 * self.config.tick_ms)

    def _reset_election_timer(self) -> None:
        """Restart the election timer with a new random timeout from [E, 2E), plus the rank and backlog delays."""
        timeout = self.config.election_ms
        self._deadline_ms = self._clock_ms + timeout + self._rng.randrange(timeout) + self._rank_delay_ms
        self._deadline_ms += self._apply_delay_ms

    @property
    def _apply_delay_ms(self) -> int:
        return self.config.election_ms if self.behind else 0

    def _note_rank(self) -> None:
        """Set the campaign delay to rank x E/8, at most E/2, so that the preferred leader campaigns first."""
        member = self.membership.member(self.id) if self.membership is not None else None
        timeout = self.config.election_ms
        self._rank_delay_ms = min(member.rank * timeout // 8, timeout // 2) if member is not None else 0

    # -- outbox -------------------------------------------------------------------------------------------------------

    def _send(self, message: Message) -> None:
        if self.health != Health.IMPAIRED:  # invariant S19
            self._out.append(message)

    def _send_after_writes(self, message: Message) -> None:
        """Send a message that depends on durable state, after all pending writes (invariants S3 and S11)."""
        if self.health == Health.IMPAIRED:
            return
        if self.writes.idle and message.to != self.id:
            self._out.append(message)
        else:
            self.writes.release(message)

    def _persist(self) -> None:
        if self.health != Health.IMPAIRED:
            self.writes.hard_state(HardState(self.term, self.vote, self._suspect, self.starts))

    # -- role, log, commit index --------------------------------------------------------------------------------------

    def _become_follower(self, term: int, leader: NodeId) -> None:
        """Become a follower in `term`, which is the current term or a later one.

        If the term is unchanged the vote is kept, because it belongs to the term and not to the role.
        """
        if term < self.term:
            raise InvariantBroken("S3", f"the term would decrease from {self.term} to {term}")
        was = self.role
        if was == Role.LEADER:
            self._stop_leading(deposed=term > self.term)
        if term > self.term:
            self.term = term
            self.vote = NO_NODE
            self._verified = 0
            self._clear_at = -1
            self._persist()
        if was == Role.LEADER:
            self._verified = 0
        self.role = Role.FOLLOWER if self._is_voter else Role.LEARNER
        self.leader = leader
        if was not in (Role.FOLLOWER, Role.LEARNER):
            self._reset_election_timer()

    def _stop_leading(self, *, deposed: bool) -> None:
        self.noop_index = 0
        self._leaving = False
        self.peers = {}
        self._grants.extend(self.reads.lost())
        if self.transfer_to:
            reason = "a new term started" if deposed else "this leader stepped down before the target was elected"
            self._end_transfer(done=deposed, reason=reason)
        self._contact_ms = self._silent_since_ms = None

    def _append(self, entries: Sequence[EntryLike], truncate_to: EntryId | None = None) -> None:
        """Append entries to the log (already truncated to `truncate_to`) and queue their write."""
        self.log.append(entries)
        self.writes.entries(entries, truncate_to)
        for entry in entries:
            if entry.kind == KIND_MEMBERSHIP:
                self.memberships.appended(entry.index, self._maker.read_membership(entry))
                self._membership_changed()

    def _truncate_after(self, index: int) -> EntryId:
        """Truncate the in-memory log. Return the new last id, for the batch that writes the replacement entries."""
        if self.role == Role.LEADER:
            raise InvariantBroken("S5", f"a leader would truncate its own log after index {index}")
        if index < self.commit:
            raise InvariantBroken(
                "S10", f"truncating after index {index} would remove committed entries (commit index {self.commit})"
            )
        if index < self._verified:
            raise InvariantBroken(
                "S9",
                f"truncating after index {index} would remove entries verified by this leader (up to {self._verified})",
            )
        kept = self.log.truncate_after(index)
        if self.memberships.truncated_after(index):
            self._membership_changed()
        return kept

    def _commit_to(self, index: int) -> None:
        """Advance the commit index. No other method changes it (invariant S10)."""
        if index < self.commit:
            raise InvariantBroken("S10", f"the commit index would decrease from {self.commit} to {index}")
        if index > self.log.last.index:
            raise InvariantBroken("S9", f"commit index {index} is past the last index {self.log.last.index}")
        self.commit = index
        if self.role == Role.LEADER:
            self.proven = True
        elif self.rules.keeps_committed(self):
            self.acknowledged = index

    # -- election: campaigning ----------------------------------------------------------------------------------------

    @property
    def _may_campaign(self) -> bool:
        """Whether this replica is a healthy voter that may campaign.

        It may also campaign while its own removal is uncommitted, but its own vote does not count then.
        """
        needed = self.memberships.is_needed(self.id, self.commit)
        return needed and self.health == Health.OK and not (self._campaign_held or self.retired)

    def _tick_others(self) -> None:
        """Check the election timer of a replica that is not the leader."""
        if self.alone or self._clock_ms >= self._deadline_ms:
            role, term = self.role, self.term
            if role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self.id in self._votes:
                self._tally(over=True)
                if (self.role, self.term) != (role, term):
                    return
            if self.role == Role.CANDIDATE and self.id not in self._votes:
                self._reset_election_timer()  # the own vote is still being written, so a new term would not be faster
            elif self._may_campaign and self.rules.elects(self):
                self._campaign(pre=True)
            else:
                if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
                    self._become_follower(self.term, NO_NODE)
                self.leader = NO_NODE
                self._reset_election_timer()
        elif self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self._clock_ms >= self._resend_ms:
            self._request_votes()

    def campaign_by_order(self, now_ms: int, *, force: bool) -> None:
        """Start a campaign on an operator's command, regardless of the election timer. `votes` shows the progress.

        Without enough votes, the replica reverts to follower after one election timeout. Raises RaftRefused if this
        replica cannot lead.
        """
        self._advance(now_ms)
        if self.role == Role.LEADER:
            return
        if not self._may_campaign:
            raise RaftRefused(f"{self.id} cannot become leader: {self._cannot_lead_reason()}")
        if force:
            self._campaign(pre=False, why=Campaign.FORCED)
        else:
            self._campaign(pre=True, why=Campaign.ORDERED)  # a pre-vote does not disrupt a live leader

    def _cannot_lead_reason(self) -> str:
        if self.health != Health.OK:
            return f"its storage is {self.health.name.lower()}"
        return "it is not a voter in its replica group" if not self._campaign_held else "its disk is stalled"

    @property
    def votes(self) -> dict[NodeId, bool]:
        """The responses that this candidate has received so far, by voter."""
        return dict(self._votes)

    def _campaign(self, *, pre: bool, why: Campaign = Campaign.ELECTION) -> None:
        self._nonce = self._rng.getrandbits(63)
        responses, self._votes = self._votes, {}
        self.outvoted_by = set()
        # Do not wait again for voters that did not respond to this campaign's pre-vote.
        self.unresponsive = frozenset()
        if self.role == Role.PRE_CANDIDATE and not pre and self.membership is not None:
            self.unresponsive = frozenset(self.membership.voter_ids).difference(responses)
        self.campaign = why
        self.leader = NO_NODE
        self._reset_election_timer()
        if pre:
            self.role = Role.PRE_CANDIDATE
            self._request_votes()
            self._on_own_vote()
            return
        self.role = Role.CANDIDATE
        self.term = self.rules.next_term(self)
        self.vote = self.id
        self._verified = 0
        self._clear_at = -1
        self._persist()
        self._request_votes()
        self._send_after_writes(VoteReply(self.term, self.id, self.id, self._nonce, False, True))

    def _request_votes(self) -> None:
        """Request votes from all voters that have not responded in this round.

        A real request, unlike a pre-vote, is sent only after this candidate's own vote is durable.
        """
        pre = self.role == Role.PRE_CANDIDATE
        self._resend_ms = self._clock_ms + self.config.election_ms // 2
        term = self.rules.next_term(self) if pre else self.term
        by_transfer = self.campaign is Campaign.TRANSFER
        resumes = self.rules.resumes(self)
        membership = self.membership
        assert membership is not None, "only a voter campaigns"
        for node in membership.voter_ids:
            if node == self.id or node in self._votes:
                continue
            request = VoteRequest(term, self.id, node, self.log.last, self._nonce, pre, by_transfer, resumes)
            if pre:
                self._send(request)
            else:
                self._send_after_writes(request)

    def _on_own_vote(self) -> None:
        self._votes[self.id] = True
        self._tally()

    def _tally(self, *, over: bool = False) -> None:
        result = self.rules.tally(self, self._votes, over=over)
        if result is VoteResult.WON:
            if self.role == Role.PRE_CANDIDATE:
                self._campaign(pre=False, why=self.campaign)
            else:
                self._start_leading()
        elif result is VoteResult.LOST:
            again_ms = self._deadline_ms
            self._become_follower(self.term, NO_NODE)
            if self.role == Role.FOLLOWER:
                self._deadline_ms = min(self._deadline_ms, again_ms)

    def _on_vote_reply(self, reply: VoteReply) -> None:
        if reply.term > self.term and not reply.granted:
            self._become_follower(reply.term, NO_NODE)
            return
        wanted = Role.PRE_CANDIDATE if reply.pre else Role.CANDIDATE
        if self.role != wanted or reply.nonce != self._nonce or reply.sender in self._votes:
            return
        self._votes[reply.sender] = reply.granted
        if not (reply.granted or reply.sticky):
            self.outvoted_by.add(reply.sender)
        if reply.sticky and reply.pre:
            # A voter that recently had contact with the leader rejects the pre-vote. If the leader is dead, that
            # stickiness expires soon. This round may stay undecided for long (a dead voter never responds), so start
            # the next one without waiting for it.
            self._deadline_ms = min(self._deadline_ms, self._clock_ms + self.config.heartbeat_ms // 2)
        self._tally()

    def _on_campaign_now(self, order: CampaignNow) -> None:
        """Campaign at once for a leadership transfer, skipping PreVote and overriding leader stickiness."""
        if order.term != self.term or self.leader not in (NO_NODE, order.sender):
            return
        if self.role in (Role.FOLLOWER, Role.LEARNER, Role.PRE_CANDIDATE) and self._may_campaign:
            self.transfer_from = order.sender
            self._campaign(pre=False, why=Campaign.TRANSFER)

    # -- election: voting ---------------------------------------------------------------------------------------------

    def _on_vote_request(self, request: VoteRequest) -> None:
        sticky = self._has_leader_contact and not request.transfer
        if request.pre:
            granted = self._would_grant(request) and not sticky
            self._send(
                VoteReply(self.term, self.id, request.sender, request.nonce, True, granted, sticky and not granted)
            )
            if granted and self.role == Role.PRE_CANDIDATE and self._yields_to(request):
                self._become_follower(self.term, NO_NODE)
            if self.behind and not (granted or sticky) and not self._is_up_to_date(request.last):
                self._deadline_ms = self._clock_ms  # campaign now despite the apply backlog: the sender's log is older
            was_sticky = self._votes.get(request.sender) is False and request.sender not in self.outvoted_by
            if was_sticky and self.role == Role.PRE_CANDIDATE and not (granted or sticky):  # it has lost the leader too
                del self._votes[request.sender]
                self._request_votes()
            return
        if request.term > self.term and not sticky:
            self._become_follower(request.term, NO_NODE)
        granted = request.term == self.term and self._would_grant(request) and not sticky
        if granted and self.vote != request.sender:
            self.vote = request.sender
            self._persist()
        if granted:
            self._reset_election_timer()
        self._send_after_writes(
            VoteReply(self.term, self.id, request.sender, request.nonce, False, granted, sticky and not granted)
        )

    def _would_grant(self, request: VoteRequest) -> bool:
        """Return whether this replica may vote for the sender, ignoring leader stickiness.

        It must be healthy (invariant S19) and must not have voted for another candidate in that term (invariant S2).
        The sender's log must be at least as up to date (invariant S6), unless `Rules.yields_tail` waives that.
        """
        if self.health not in (Health.OK, Health.FULL) or self.membership is None:
            return False
        if request.term < self.term:
            return False
        if request.term == self.term and self.vote not in (NO_NODE, request.sender):
            return False
        return self._is_up_to_date(request.last) or self.rules.yields_tail(self, request)

    def _yields_to(self, request: VoteRequest) -> bool:
        """Return whether this pre-candidate should withdraw in favour of the sender.

        Two pre-candidates whose requests cross would split the vote, so both apply the same tie-breaker: the more
        up-to-date log wins, then the preferred rank. This never causes a vote to be rejected.
        """
        own = self.log.last
        if (request.last.term, request.last.index) != (own.term, own.index):
            return True  # the pre-vote was granted, so the sender's log is more up to date
        membership = self.membership
        other = membership.member(request.sender) if membership is not None else None
        me = membership.member(self.id) if membership is not None else None
        return other is not None and me is not None and (other.rank, other.id) < (me.rank, me.id)

    def _is_up_to_date(self, last: EntryId) -> bool:
        own = self.log.last
        return (last.term, last.index) >= (own.term, own.index)

    # -- follower ------------------------------------------------------------------------------------------------------

    def _follow(self, term: int, leader: NodeId) -> None:
        """Record contact with the leader of `term`, which is the current term or a later one."""
        if term == self.term and self.leader not in ("", leader):
            raise InvariantBroken("S1", f"{self.leader} and {leader} are both leaders of term {term}")
        if term > self.term or self.leader != leader or self.role not in (Role.FOLLOWER, Role.LEARNER):
            self._become_follower(term, leader)
        self._contact_ms, self._silent_since_ms = self._clock_ms, None
        self._reset_election_timer()

    def _on_append(self, request: AppendRequest) -> None:
        if request.term < self.term:
            # Send the higher term to the stale leader, or PreVote and stickiness could lock this replica out forever.
            self._reject(request)
            return
        if (dispute := self._dispute_in(request.term)) and self.health != Health.IMPAIRED:
            self._on_conflict(*dispute, request)
            return
        self._follow(request.term, request.sender)
        self.leader_commit = request.commit
        if self.health not in (Health.OK, Health.SUSPECT) or self._no_space:
            return  # invariant S19; a full disk accepts no entries either
        if (
            request.prev.index <= self.commit
            and self.rules.keeps_committed(self)
            and self._check_committed_prefix(request)
        ):
            return
        if not self._prev_matches(request):
            if not (self.divergence or self._dispute_in(request.term)):
                self._reject(request)
            return
        check_chain(request.prev, request.entries)
        verified = request.prev.index + len(request.entries)
        if not self._take(request):
            return
        self._verify(verified)
        self._note_commit(min(request.commit, verified))
        if self.health == Health.SUSPECT and request.echo == self.starts and self._clear_at < 0:
            self._clear_at = request.commit
        self._accept(request, verified)
        self._maybe_clear_suspicion()

    def _check_committed_prefix(self, request: AppendRequest) -> bool:
        """Compare the request with the committed log (step 2 in the module docstring).

        Return True if the request needs no further processing, because it was answered or a divergence was found.
        """
        prev, shared = request.prev, min(self.commit, request.last.index)
        own = self.log.entry_id(shared)
        if own is not None:
            theirs = EntryId.of(prev if shared == prev.index else request.entries[shared - prev.index - 1])
            if own != theirs:
                self._on_conflict(own, theirs, request)
                return True
            self._verify(shared)
        if prev.index == self.commit:
            return False
        if self._verified >= self.commit:
            self._accept(request, self.commit)
        elif own is not None:
            self._accept(request, shared)
        else:
            # Retention has deleted the whole range here. This reply only moves the leader on to entries that can be
            # compared.
            self._ack_unverified = True
            self._accept(request, max(request.last.index, min(request.commit, self.commit)))
        return True

    def _verify(self, index: int) -> None:
        """Record that the local log matches the leader's up to `index`."""
        self._verified = max(self._verified, index)
        if self._verified >= self.commit:
            self.proven = True
            self._ack_unverified = False

    def _dispute_in(self, term: int) -> tuple[EntryId, EntryId] | None:
        """Return the undecided conflict with the leader of `term`, if that is the current term."""
        return self._dispute if self._dispute is not None and self._dispute[0].term == term == self.term else None

    def _on_conflict(self, own: EntryId, theirs: EntryId, request: AppendRequest) -> None:
        """Mark this log as diverged from the group's history. The replica stops appending, acknowledging and voting.

        If both entries are of the current term, either side may be wrong: the leader was rolled back to a snapshot of
        its running machine, or an old copy of a store voted again in this term. The majority decides. This replica
        stops following the leader, and has diverged only once that leader commits its entry without it.
        """
        difference = (
            f"entry {own.index} has term {own.term} here (CRC {own.crc:08x}), but on leader {request.sender} it has "
            f"term {theirs.term} (CRC {theirs.crc:08x})"
        )
        if not self.rules.keeps_committed(self):
            raise InvariantBroken("S4", difference)
        if own.term == theirs.term == self.term and request.commit < theirs.index:
            self._dispute = own, theirs
            self._contact_ms = None
            self.leader = NO_NODE
            return
        self._dispute = None
        self._follow(request.term, request.sender)
        self.divergence, self.diverged_at = difference, own
        self.health = Health.DAMAGED
        self._suspect = True
        self._persist()

    def _prev_matches(self, request: AppendRequest) -> bool:
        """Return whether the local entry at `request.prev` matches the leader's."""
        own = self.log.entry_id(request.prev.index)
        if own is None or own.term != request.prev.term:
            return False
        if own != request.prev:
            self._on_conflict(own, request.prev, request)
            return False
        return True

    def _take(self, request: AppendRequest) -> bool:
        """Append the new entries, truncating any that conflict (step 5 in the module docstring).

        Return False if the log has diverged, or if the conflicting entries may have been acknowledged, so that the
        store must be rewound (`Ready.rewind`).
        """
        entries, skip = request.entries, 0
        for entry in entries:
            own = self.log.entry_id(entry.index)
            if own is None or own.term != entry.term:
                break
            if own.crc != entry.crc:
                self._on_conflict(own, EntryId.of(entry), request)
                return False
            skip += 1
        fresh = entries[skip:]
        if not fresh:
            return True
        if fresh[-1].term > self.term:
            raise InvariantBroken(
                "S4", f"entry {fresh[-1].index} has term {fresh[-1].term}, above the current term {self.term}"
            )
        truncate_at = None
        if fresh[0].index <= self.log.last.index:
            after = fresh[0].index - 1
            if not self.rules.keeps_committed(self):  # even above `commit`, which a restart may have lowered
                self._rewind = self.log.entry_id(after)
                return False
            truncate_at = self._truncate_after(after)
        self._append(fresh, truncate_at)
        return True

    def _note_commit(self, index: int) -> None:
        """Adopt the leader's commit index, which must not exceed the index that it has verified (invariant S9)."""
        if index > self.commit:
            if index > self._verified:
                raise InvariantBroken("S9", f"commit index {index} is past the verified index {self._verified}")
            self._commit_to(index)

    def _accept(self, request: AppendRequest, match: int) -> None:
        self._respond(request, match=match)

    def _reject(self, request: AppendRequest) -> None:
        index = self.log.last_index_at_most(request.prev.index, request.prev.term)
        self._respond(request, rejected=request.prev.index, hint_index=index, hint_term=self.log.term_at(index) or 0)

    def _respond(
        self, request: AppendRequest, *, match: int = 0, rejected: int = -1, hint_index: int = 0, hint_term: int = 0
    ) -> None:
        self._send_after_writes(
            AppendReply(
                self.term,
                self.id,
                request.sender,
                match,
                rejected,
                hint_index,
                hint_term,
                self.log.first_index,
                self._reported_health,
                self.starts,
            )
        )

    @property
    def _reported_health(self) -> Health:
        """The health for replies. A leader does not count a SUSPECT peer, and keeps sending it the commit index."""
        if self._dispute_in(self.term) or (self._ack_unverified and self.health == Health.OK):
            return Health.SUSPECT
        return self.health

    def _on_heartbeat(self, heartbeat: Heartbeat) -> None:
        if heartbeat.term >= self.term and not self._dispute_in(heartbeat.term):
            self._follow(heartbeat.term, heartbeat.sender)
            self.leader_commit = heartbeat.commit
            if self.health in (Health.OK, Health.SUSPECT, Health.FULL):
                self._note_commit(min(heartbeat.commit, self._verified))
        self._send(
            HeartbeatReply(self.term, self.id, heartbeat.sender, heartbeat.round, self._reported_health, self.starts)
        )

    # -- follower: suspect log -----------------------------------------------------------------------------------------

    def _maybe_clear_suspicion(self) -> None:
        """Trust a suspect replica again once it durably holds every entry that it can ever have acknowledged.

        It must hold everything up to a commit index that meets two conditions. The leader sent it *after* it started to
        ignore replies from this replica's earlier incarnation, which it shows by echoing the current one. And it is in
        the leader's own term, so it also covers all earlier commits. No leader can have been elected with this
        replica's vote in the meantime, because a suspect replica does not vote.
        """
        if self.health != Health.SUSPECT or self._clear_at < 0:
            return
        if self.log.durable < self._clear_at or self._verified < self._clear_at:
            return
        if self.log.term_at(self._clear_at) != self.term:
            self._clear_at = -1  # a commit index in an older term proves nothing, so wait for the next one
            return
        self._trust()

    def doubt(self, starts: int, now_ms: int) -> None:
        """Mark this replica as suspect because its store is an old copy of one that was started `starts` times.

        The driver calls this when a peer remembers a later state of the store. The replica stays suspect until it has
        caught up with a leader's commit index. It switches to an unused incarnation number, so that its replies can be
        distinguished from those of the lost incarnation.
        """
        self._advance(now_ms)
        self.starts = max(self.starts, starts) + 1
        self._clear_at = -1
        self._suspect = True
        if self.health in (Health.OK, Health.FULL):
            if self.role not in (Role.FOLLOWER, Role.LEARNER):
                self._become_follower(self.term, NO_NODE)
            self.health = Health.SUSPECT
        self._persist()

    def remember(self, now_ms: int) -> None:
        """Queue a hard state write, to persist other data that is stored with it."""
        self._advance(now_ms)
        self._persist()

    def force_trust(self, now_ms: int) -> None:
        """Trust this suspect replica's log as it is, on an operator's command.

        The group may then elect a leader without the entries that this log lacks. Raises RaftRefused if the log is not
        suspect, or if there is a leader to catch up from.
        """
        self._advance(now_ms)
        if self.health != Health.SUSPECT:
            raise RaftRefused(f"the log of {self.id} is {self.health.name.lower()}, not suspect")
        if self._has_leader_contact:
            raise RaftRefused(f"{self.leader} is the leader and will bring the log of {self.id} up to date")
        # A replica that returns with the abandoned entries must not win an election with them.
        self.term += TRUST_TERMS
        self.vote = self.leader = NO_NODE
        self._verified = 0
        self._trust()

    def _trust(self) -> None:
        if not self.vote:
            self.vote = self.leader  # an old copy has no record of its vote in this term
        self.health = Health.OK
        self._suspect = False
        self._clear_at = -1
        self._persist()

    # -- leader --------------------------------------------------------------------------------------------------------

    def _start_leading(self) -> None:
        """Become the leader, and append a no-op at once so that older entries commit without waiting for traffic."""
        self.role = Role.LEADER
        self.leader = self.id
        self._sync_peers()
        entries = self._maker.noop(self.log.last, self.term, self.commit)
        if not entries or entries[-1].term != self.term:
            raise InvariantBroken("S8", "the no-op must be an entry of the new term")
        self._append(entries)
        self.noop_index = self.log.last.index
        self._send_heartbeats()
        self._feed_all()

    def _tick_leader(self) -> None:
        if not self._reaches_quorum():
            self._become_follower(self.term, NO_NODE)  # CheckQuorum: no contact with a quorum for E
            return
        if self._leaving and self._clock_ms >= self._transfer_deadline_ms:
            self._leave()
            return
        if self.transferring and self._clock_ms >= self._transfer_deadline_ms:
            self._end_transfer(done=False, reason="the target was not elected within one election timeout")
        if self._clock_ms >= self._next_heartbeat_ms:
            self._send_heartbeats()
            if self.transferring:
                self._push_transfer()

    def _reaches_quorum(self) -> bool:
        horizon = self._clock_ms - self.config.election_ms
        alive = {p.id for p in self.peers.values() if p.last_contact_ms > horizon and p.can_vote}
        alive.add(self.id)
        return self.rules.check_quorum(self, alive)

    def propose(self, entries: Sequence[EntryLike], now_ms: int) -> None:
        """Append entries of the current term that are chained to `last`. An empty sequence does nothing.

        Raises NotLeader or Transferring without changing anything, and InvariantBroken if the entries do not chain.
        """
        self._advance(now_ms)
        self._require_admission()
        for entry in entries:
            if entry.term != self.term or entry.kind == KIND_MEMBERSHIP:
                raise InvariantBroken(
                    "S17", f"entry {entry.index} (term {entry.term}, kind {entry.kind}) is not a valid proposal"
                )
        if entries:
            self._append(entries)
            self._feed_all()

    def _require_admission(self) -> None:
        if self.role != Role.LEADER:
            raise NotLeader(self.leader)
        if self.transferring:
            raise Transferring(
                "leadership is being transferred to "
                f"{self.transfer_to or 'another replica because this leader was removed'}"
            )

    def _count(self) -> None:
        """Advance `commit` to the highest index that is durable on a quorum, if that entry is of the current term."""
        reached = {p.id: p.counted for p in self.peers.values()}
        reached[self.id] = self.log.durable
        members = self.memberships.current
        if self.plain and members is not None:
            held = sorted([reached.get(node, 0) for node in members.voter_ids])
            index = held[(len(held) - 1) // 2]  # the highest index that a majority holds
        else:
            index = self.rules.committed(self, reached)
        moves = index > self.commit and self.log.term_at(index) == self.term
        if moves:
            self._check_own_term(index)
            self._commit_to(index)
        acknowledged = self.commit if self.plain else self.rules.acknowledged(self, reached)
        self.acknowledged = max(self.acknowledged, acknowledged)
        if moves:
            self._start_reads()
        if not self._is_voter and self.memberships.index <= self.commit:
            self._leave()

    def recount(self, now_ms: int) -> None:
        """Recompute the commit and acknowledged indexes after the state of the rules has changed."""
        self._advance(now_ms)
        if self.role == Role.LEADER:
            self._count()

    def _check_own_term(self, index: int) -> None:
        if self.log.term_at(index) != self.term:
            raise InvariantBroken("S8", f"entry {index} of an older term would be committed by counting replicas")

    def _leave(self) -> None:
        """Step down after this leader's removal commits: reject proposals, let pending entries commit, then transfer.

        No later leader contacts a removed replica, so it would never learn the outcome of the entries that it accepted.
        It therefore waits for them to commit, but no longer than a transfer may take.
        """
        best = self._best_successor()
        if best is not None and not self._leaving:
            self._leaving = True
            self._transfer_deadline_ms = self._clock_ms + self.config.election_ms
        if self._leaving and self.commit < self.log.last.index and self._clock_ms < self._transfer_deadline_ms:
            return
        self.successor = best.id if best is not None else NO_NODE
        if best is not None:
            self._send(CampaignNow(self.term, self.id, best.id))
        self._become_follower(self.term, NO_NODE)

    def _is_other_term(self, term: int) -> bool:
        """Return whether to ignore a reply because it is not for the term being led. Step down on a higher term."""
        if term > self.term:
            self._become_follower(term, NO_NODE)
        return term != self.term or self.role != Role.LEADER

    # -- leader: log replication ---------------------------------------------------------------------------------------

    def _feed_all(self) -> None:
        for peer in self.peers.values():
            self._feed(peer)

    def _feed(self, peer: Progress) -> None:
        """Send as many append requests as the peer's state and in-flight window allow."""
        if not peer.takes_entries:
            return
        config = self.config
        last = self.log.last.index
        if peer.state == PeerState.PROBE:
            if not peer.paused:
                self._request(peer, config.probe_bytes)
        elif peer.state == PeerState.REPLICATE:
            while peer.next <= last:
                capacity = peer.capacity(config.window_requests, config.window_bytes)
                if not capacity or not self._request(peer, min(capacity, config.request_bytes)):
                    return

    def _request(self, peer: Progress, max_bytes: int, *, empty: bool = False) -> bool:
        """Send one append request that starts at `peer.next`, and return whether it was sent.

        If the log no longer reaches back that far, request an installation for the peer instead.
        """
        prev = self.log.entry_id(peer.next - 1)
        if prev is None:
            peer.install()
            self._installs.append(InstallNeeded(peer.id, peer.next))
            return False
        end = prev
        if not empty and peer.next <= self.log.last.index:
            end = self.log.fit(prev, max_bytes)
            if peer.in_flight and end.end - prev.end > max_bytes:
                return False  # an entry that exceeds the remaining window waits until it can be sent alone
        request = AppendRequest(self.term, self.id, peer.id, prev, end, self.commit, peer.incarnation)
        self._send(request)
        if not empty or peer.state == PeerState.PROBE:
            peer.sent(end.index, end.end - prev.end, self._round)
        peer.check(self.log.last.index)
        return True

    def _step_append_reply(self, reply: AppendReply) -> None:
        peer = self.peers.get(reply.sender)
        if peer is None or self._is_other_term(reply.term):
            return
        if self._on_append_reply(reply, peer):
            if reply.match > min(self.commit, self.acknowledged):  # otherwise the reply cannot advance either index
                self._count()
            if self.transferring and self.transfer_to == peer.id:
                self._push_transfer()

    def _on_append_reply(self, reply: AppendReply, peer: Progress) -> bool:
        """Update the peer's progress, and return True if the commit index may now advance."""
        if not self._record_contact(peer, reply.health, reply.incarnation):
            return False
        peer.first_index = reply.first_index
        if reply.rejected >= 0:
            self._on_rejection(reply, peer)
            return False
        if reply.match > self.log.last.index:
            return False  # the peer has committed entries that this group lacks: ignore the reply, and keep leading
        news = peer.accepted(reply.match)
        if peer.state == PeerState.PROBE and reply.match >= peer.next - 1:
            peer.replicate()
        elif peer.state == PeerState.INSTALL and self.log.entry_id(reply.match) is not None:
            peer.next = reply.match + 1
            peer.replicate()
        peer.check(self.log.last.index)
        self._watch_catch_up(peer)
        self._feed(peer)
        return news

    def _on_rejection(self, reply: AppendReply, peer: Progress) -> None:
        if peer.is_stale_rejection(reply.rejected):
            return
        meet = self.log.last_index_at_most(min(reply.hint_index, reply.rejected), reply.hint_term)
        if peer.state == PeerState.INSTALL and self.log.entry_id(meet) is None:
            return  # the peer still needs deleted entries
        if meet < peer.match:
            self._on_denial(peer, meet)
            return
        peer.probe(min(meet + 1, self.log.last.index + 1))
        peer.check(self.log.last.index)
        self._feed(peer)

    def _on_denial(self, peer: Progress, meet: int) -> None:
        """Handle a peer's rejection of entries that it had acknowledged.

        Either the rejection is a delayed message, or the peer's storage silently lost synced data. An immediate retry
        could loop at network speed, so the next attempt waits for a heartbeat reply. After several such rejections,
        replication restarts from the position that the peer reports.
        """
        peer.probe(peer.match + 1)
        peer.paused = True
        peer.paused_round = self._round
        peer.denials += 1
        if peer.denials >= _DENIALS_MAX:
            peer.losses += 1
            peer.lost_bytes(meet + 1)
            self._feed(peer)

    def _record_contact(self, peer: Progress, health: Health, incarnation: int) -> bool:
        """Record contact with a peer. Return False for a reply from an earlier incarnation, whose data may be lost."""
        if incarnation < peer.incarnation:
            return False
        peer.last_contact_ms = self._clock_ms
        if incarnation > peer.incarnation:
            if peer.incarnation or health not in (Health.OK, Health.FULL):
                self._restarted(peer, health)
            peer.incarnation = incarnation
        peer.health = health
        return True

    def _restarted(self, peer: Progress, health: Health) -> None:
        """Handle a peer's restart. Its acknowledged entries still count, unless it reports that it lost data."""
        if health in (Health.OK, Health.FULL):
            self._resume(peer)
        else:
            peer.lost_bytes(self.log.last.index + 1)

    def _resume(self, peer: Progress) -> None:
        """Probe after the peer's match index, or at the end of this log if the match is unknown or deleted here.

        A deleted match entry does not mean that the peer lags: it may never have reported its progress to this leader,
        or may have completed an installation.
        """
        known = peer.match > 0 and self.log.entry_id(peer.match) is not None
        peer.probe(peer.match + 1 if known else self.log.last.index + 1)

    # -- leader: heartbeats --------------------------------------------------------------------------------------------

    def _send_heartbeats(self) -> None:
        """Send a round of heartbeats to all peers. Heartbeats never wait for a disk write or for bulk data."""
        self._round += 1
        self._next_heartbeat_ms = self._clock_ms + self.config.heartbeat_ms
        for peer in self.peers.values():
            commit = min(self.commit, peer.match)
            self._send(Heartbeat(self.term, self.id, peer.id, commit, self._round, peer.incarnation))

    def _step_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        peer = self.peers.get(reply.sender)
        if peer is None or self._is_other_term(reply.term):
            return
        if self._on_heartbeat_reply(reply, peer):
            self._count()
        if self.role == Role.LEADER:
            self._confirm_reads()

    def _on_heartbeat_reply(self, reply: HeartbeatReply, peer: Progress) -> bool:
        """Update the peer's progress, and return True if the commit index may now advance (the peer recovered)."""
        counted = peer.counted
        if not self._record_contact(peer, reply.health, reply.incarnation):
            return False
        if peer.can_vote:
            peer.round = max(peer.round, reply.round)
        self._watch_steadiness(peer)
        self._watch_catch_up(peer)
        if peer.takes_entries:
            self._reopen(peer, reply.round)
        return peer.counted > counted

    def _reopen(self, peer: Progress, heartbeat_round: int) -> None:
        """Resume stalled replication after a heartbeat reply, even if every in-flight request was lost.

        A peer that has acknowledged nothing since its previous heartbeat reply is sent an empty request. The reply
        shows where its log ends.
        """
        if peer.state == PeerState.PROBE:
            if heartbeat_round > peer.paused_round:
                peer.paused = False
        elif peer.state == PeerState.INSTALL:
            self._probe(peer)
            return
        elif (peer.in_flight and not peer.responded) or peer.health == Health.SUSPECT:
            # A suspect peer needs the uncapped commit index, which heartbeats do not carry.
            self._request(peer, 0, empty=True)
        peer.responded = False
        self._feed(peer)

    def _probe(self, peer: Progress) -> None:
        """Send an empty request at the end of the log, to find out whether the peer's installation has completed."""
        last = self.log.last
        self._send(AppendRequest(self.term, self.id, peer.id, last, last, self.commit, peer.incarnation))
        self._installs.append(InstallNeeded(peer.id, peer.next))

    def _watch_steadiness(self, peer: Progress) -> None:
        """Track how long the peer has continuously been healthy and at most one heartbeat interval behind."""
        if peer.health != Health.OK or peer.match < peer.steady_to:
            peer.steady_from_ms = -1
        elif peer.steady_from_ms < 0:
            peer.steady_from_ms = self._clock_ms
        peer.steady_to = self.log.last.index
        if peer.match != peer.advanced_to or peer.match == peer.steady_to:
            peer.advanced_ms, peer.advanced_to = self._clock_ms, peer.match

    def _watch_catch_up(self, peer: Progress) -> None:
        """Track a learner's catch-up rounds. A round ends at the index that was the leader's last when it started."""
        if peer.voter or peer.match < peer.catch_up_to or peer.state != PeerState.REPLICATE:
            return
        peer.catch_up_ok = self._clock_ms - peer.catch_up_from_ms <= self.config.election_ms
        peer.catch_up_to = self.log.last.index
        peer.catch_up_from_ms = self._clock_ms

    # -- leader: ReadIndex ---------------------------------------------------------------------------------------------

    def barrier(self, token: int, now_ms: int) -> None:
        """Request a read index, which is returned in `Ready.reads` with this token. Raises NotLeader."""
        self._advance(now_ms)
        if self.role != Role.LEADER:
            raise NotLeader(self.leader)
        self.reads.add(token)
        self._start_reads()

    def _start_reads(self) -> None:
        if self.reads.wants_round and self.own_term_committed:
            self._send_heartbeats()
            self.reads.start(self._round, self.commit)
            self._confirm_reads()

    def _confirm_reads(self) -> None:
        """Finish the current ReadIndex round if a quorum has responded, and start another for newer requests."""
        wanted = self.reads.round
        if not wanted:
            return
        responded = {p.id for p in self.peers.values() if p.round >= wanted}
        responded.add(self.id)
        if self.rules.confirms(self, responded):
            self._grants.extend(self.reads.confirmed())
            self._start_reads()

    # -- leader: leadership transfer -----------------------------------------------------------------------------------

    def transfer(self, target: NodeId | None, now_ms: int) -> NodeId:
        """Start a leadership transfer to `target`, or to the best follower if it is None. Return the target's id.

        Proposals are rejected during the transfer. Its result appears in `Ready.transfer` within one election timeout.
        Raises NotLeader or TransferRefused.
        """
        self._advance(now_ms)
        if self.role != Role.LEADER:
            raise NotLeader(self.leader)
        if self._leaving:
            raise TransferRefused("this leader was removed and is stepping down")
        if self.transferring:
            if target in (None, self.transfer_to):
                return self.transfer_to
            raise TransferRefused(f"a transfer to {self.transfer_to} is in progress")
        peer = self._best_successor() if target is None else self.peers.get(target)
        if target == self.id:
            raise TransferRefused(f"{target} is already the leader")
        self._check_target(peer, target)
        assert peer is not None, "checked"
        self.transfer_to = peer.id
        self._transfer_deadline_ms = self._clock_ms + self.config.election_ms
        self._push_transfer()
        return peer.id

    def _check_target(self, peer: Progress | None, target: NodeId | None) -> None:
        if peer is None:
            raise TransferRefused("no healthy follower" if target is None else f"{target} is not a member")
        if not peer.voter:
            raise TransferRefused(f"{peer.id} is a learner")
        if peer.health != Health.OK:
            raise TransferRefused(f"{peer.id} is {peer.health.name.lower()}")
        if self._clock_ms - peer.last_contact_ms >= self.config.election_ms:
            raise TransferRefused(f"{peer.id} has not responded for {self._clock_ms - peer.last_contact_ms} ms")
        held = self.log.entry_id(peer.match)
        if held is None or self.log.last.end - held.end > self.config.transfer_lag_bytes:
            raise TransferRefused(f"{peer.id} is too far behind: it is at index {peer.match} of {self.log.last.index}")

    def _push_transfer(self) -> None:
        """Send CampaignNow if the target has the whole log. Repeated with each heartbeat, since it may be lost."""
        if self._leaving:
            return  # `_leave` sends it once all pending entries are committed
        peer = self.peers.get(self.transfer_to)
        if peer is None or peer.health != Health.OK:
            self._end_transfer(done=False, reason="the target is no longer healthy")
        elif peer.match == self.log.last.index:
            self._send(CampaignNow(self.term, self.id, peer.id))

    def _best_successor(self) -> Progress | None:
        """Return the healthy, responsive voter with the highest match index, preferring the lower rank on a tie.

        One whose link is down comes last: it may have just stopped.
        """
        membership = self.membership
        assert membership is not None, "a leader has a membership"
        horizon = self._clock_ms - self.config.election_ms
        best: Progress | None = None

        def fitness(peer: Progress) -> tuple[bool, bool, int]:
            return peer.id not in self.gone, peer.id not in self.shunned, peer.match

        for member in sorted(membership.voters, key=lambda m: (m.rank, m.id)):
            peer = self.peers.get(member.id)
            if peer is None or peer.health != Health.OK or peer.last_contact_ms <= horizon:
                continue
            if best is None or fitness(peer) > fitness(best):
                best = peer
        return best

    def _end_transfer(self, *, done: bool, reason: str) -> None:
        self._transfer_end = TransferEnd(self.transfer_to, done, reason)
        self.transfer_to = NO_NODE

    def _give_up_leading(self) -> None:
        """Step down in this turn, and let the best successor campaign at once if the rules allow it."""
        best = self._best_successor() if self.rules.hands_over(self) else None
        if best is not None:
            self._send(CampaignNow(self.term, self.id, best.id))
        self._become_follower(self.term, NO_NODE)

    def _try_hand_over(self, *, even_again: bool) -> None:
        """Transfer leadership because the local disk is slow. Keep leading if no other replica can take over."""
        last = self._last_hand_over_ms
        if not even_again and last is not None and self._clock_ms - last < _HAND_OVER_PAUSE_MS:
            return
        if not self.rules.hands_over(self):
            return
        try:
            self.transfer(None, self._now_ms)
        except TransferRefused:
            return
        self._last_hand_over_ms = self._clock_ms

    # -- membership ---------------------------------------------------------------------------------------------------

    def change_membership(self, membership: Membership, now_ms: int, *, allow_two: bool = False) -> int:
        """Propose a membership, which takes effect immediately, and return the index of its entry.

        A new voter must first catch up as a learner. Raises NotLeader, Transferring or ChangeRefused.
        """
        self._advance(now_ms)
        self._require_admission()
        old = self.membership
        assert old is not None, "a leader has a membership"
        check_change(
            old,
            self.memberships.index,
            membership,
            commit=self.commit,
            own_term_committed=self.own_term_committed,
            allow_two=allow_two,
        )
        for node in membership.voter_ids:
            if node not in old.voter_ids:
                self._require_caught_up(node)
        self._append(self._maker.membership(self.log.last, self.term, self.commit, membership))
        if self.memberships.index != self.log.last.index:
            raise InvariantBroken("S17", "the membership entry was not appended")
        self._feed_all()
        self._count()
        return self.log.last.index

    def _require_caught_up(self, node: NodeId) -> None:
        peer = self.peers.get(node)
        if peer is None:
            raise ChangeRefused(f"{node} must be a learner and catch up before it becomes a voter")
        silent = self._clock_ms - peer.last_contact_ms >= self.config.election_ms
        late = self._clock_ms - peer.catch_up_from_ms > self.config.election_ms and peer.match < peer.catch_up_to
        if silent or late or not peer.catch_up_ok or peer.health != Health.OK or peer.state != PeerState.REPLICATE:
            held = f"it is at index {peer.match} of {self.log.last.index}"
            if silent:
                held += f" and has not responded for {self._clock_ms - peer.last_contact_ms} ms"
            raise ChangeRefused(f"{node} has not caught up yet: {held}", later=True)

    def _membership_changed(self) -> None:
        self.plain = self.rules.plain(self.memberships)
        self._note_rank()
        if self.role in (Role.FOLLOWER, Role.LEARNER):
            self.role = Role.FOLLOWER if self._is_voter else Role.LEARNER
        if self.role == Role.LEADER:
            self._sync_peers()
            if self.transferring and self.transfer_to not in self.peers:
                self._end_transfer(done=False, reason="the target was removed")

    def _sync_peers(self) -> None:
        membership = self.membership
        assert membership is not None, "only a member leads"
        old, self.peers = self.peers, {}
        voters = membership.voter_ids
        for node in sorted((*voters, *membership.learner_ids)):
            if node == self.id:
                continue
            peer = old.get(node)
            if peer is None:
                peer = Progress(node, node in voters, self.log.last.index + 1, self._clock_ms)
            peer.voter = node in voters
            self.peers[node] = peer


# Typed Any because each handler accepts only the message type that is its key.
_STEPS: Mapping[type[object], Callable[[RaftCore, Any], None]] = MappingProxyType(
    {
        AppendRequest: lambda core, m: core._on_append(m),
        AppendReply: lambda core, m: core._step_append_reply(m),
        Heartbeat: lambda core, m: core._on_heartbeat(m),
        HeartbeatReply: lambda core, m: core._step_heartbeat_reply(m),
        VoteRequest: lambda core, m: core._on_vote_request(m),
        VoteReply: lambda core, m: core._on_vote_reply(m),
        CampaignNow: lambda core, m: core._on_campaign_now(m),
    }
)
