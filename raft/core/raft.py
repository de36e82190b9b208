"""The consensus core: one replica's share of one group, as a pure state machine.

In: messages, ticks, proposals, finished writes, faults. Out: one `Ready` per pass. The driver's loop is

    drain the inbox -> step / propose / append_done for each thing in it -> tick if it is time -> ready() -> route it

with no `await` between draining and routing. Messages in `Ready.send` may leave at once, also before the writes of the
same `Ready` are done: a message that may not leave before a write rides on that write (`writes.py`). Keep the messages
of two Readies to one peer in order; nothing depends on it but speed.

An `InvariantBroken` that comes out of a method ends this core: the group stops on this replica and is reopened from
disk, never continued from memory.

Time is logical: `_advance` adds what the driver's clock moved, but two ticks at most in one step, so a replica that was
stalled (and drains its sockets before it ticks) does not take its own pause for the death of the leader.

**Election** (Raft thesis 3.4, 4.2.3, 9.6): PreVote, votes, and what keeps elections rare.

- PreVote (L1): ask at term + 1 without changing anything; only a quorum of pre-grants starts a real election.
- Stickiness (L3): a voter that heard a leader within E refuses; a transfer overrides. A pre-vote refused for this
  reason is asked again after H/2.
- A replica with a long apply backlog delays its campaign by one election timeout, unless its log is newer.
- Of two pre-candidates that meet, one gives way: see `_yields_to`.
- A candidate persists its term and own vote first: the requests ride on that write, with the durable end of its log,
  and its own vote counts when the write is done. A random nonce per round keeps late answers away from other rounds
  and lives.
- A grant leaves when the vote is durable. The vote stays until the term changes, whatever happens to the role.
- Learners, and replicas that may have been promoted without knowing it, grant votes (L11). Rank never refuses one.

**Following** (3.5, with the lessons of others' bugs): an append request is judged in exactly this order.

1. Term; reset the election timer on receipt, before any disk work.
2. What is committed here must be what the leader has there. One place proves it, since equal CRCs mean equal prefixes:
   the last one that the request and our committed log share. If it differs, the group went on without entries that were
   committed here, and this log is of another history: take nothing, say nothing, never vote again (`_part`).
   If it agrees and `prev` lies below `commit`: acknowledge what is proven and touch nothing.
3. The term at `prev` differs: reject with the largest own (index, term) that could still agree.
4. Terms agree but the header CRC does not: as another history. Never truncate.
5. Skip what is there with the same term; truncate only at the first *differing* term; append the rest. An empty request
   never truncates; one that lies wholly inside the log is acknowledged as the old duplicate that it is.
6. commit = min(leader's commit, last index verified by this request).

All answers wait for the writes before them: an acknowledgement says "durable", and a rejection may depend on state
that is not on disk yet. Answers to heartbeats do not wait: they promise nothing.

**Leading**. Entries are committed only by counting those of the leader's own term; older ones follow implicitly (S8,
figure 8 of the paper). The leader counts itself like any other replica, by what its own disk has finished, so an entry
may commit on the followers' disks first, and a group of one commits only after its own sync.

Append requests name a range of the log, and the driver fills in the bytes; `progress.py` describes the pipeline of a
follower. Heartbeats find whatever was lost: a follower that answers them and leaves requests unanswered gets an empty
request at `next - 1`, which it accepts if everything arrived and rejects with a hint if not (L10). No timer per request
exists.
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
    NOBODY,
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
"""At most one hand-over because of a slow disk in this time: a cluster that is slow everywhere must not flap.

A write that hangs is another matter: whoever takes over has just written everything that this leader has.
"""
TRUST_TERMS = 4096
"""An order to trust a log skips so many terms: the entries of the history that begins with it are newer than any that
it gives up, on whatever replica these return."""


class RaftCore:
    """One replica's share of consensus. `now_ms` is any monotonic clock in milliseconds.

    The driver may read what has no underscore at any time, and write `retired`, `behind` and `alone`. Everything runs
    synchronously in one owner's hands; nothing is locked because nothing else can run.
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
        """Nothing but Raft's own rules can be in force."""

        hard = recovered.hard
        self.health = recovered.health
        self._suspect = hard.suspect or recovered.health == Health.SUSPECT
        if self._suspect and self.health == Health.OK:
            self.health = Health.SUSPECT
        self.term = max(hard.term, self.log.last.term)
        self.vote: NodeId = hard.vote if self.term == hard.term else NOBODY
        self.starts = hard.starts + 1
        self.commit = recovered.commit
        if not self.commit <= self.log.last.index:
            raise InvariantBroken(
                "S10", f"recovered commit {self.commit} lies behind the log's end {self.log.last.index}"
            )

        self.role = Role.FOLLOWER if self._is_voter else Role.LEARNER
        self.leader: NodeId = NOBODY
        self.noop_index = 0
        """Leader: the index of this term's no-op."""
        self.writes = WriteQueue()

        # Time.
        self._now_ms = now_ms
        self._clock_ms = 0
        self._silent_since_ms: int | None = None
        """The last contact with a leader that fell silent before its process was found gone."""
        self._contact_ms: int | None = None
        """When the leader was last heard, for stickiness; None: not, or its link is known to be down."""
        self._deadline_ms = 0
        """When this replica campaigns, unless it hears from a leader before."""
        self._rank_delay_ms = 0
        self._campaign_held = False
        """Storage is stalled: no campaign until it recovers."""
        self.retired = False
        """Set by the driver: a peer told of a later membership without this replica. It does not campaign any more."""
        self.behind = False
        """Set by the driver: much of what is committed is not applied here yet. As leader it would keep everybody
        waiting, so it lets others campaign first, for one election timeout."""
        self.alone = False
        """Set by the driver: there is no other replica that could lead, so this one campaigns at the next tick."""
        self._no_space = False
        """Storage is full: no entries are taken until it recovers."""

        # Following.
        self._verified = 0
        """The last index that the leader of this term has verified here (S9)."""
        self.leader_commit = 0
        """The commit index that a leader last announced. For status only: no decision depends on it."""
        self.proven = self.commit == 0
        """A leader's log has agreed with all that is committed here, in this life: it may be shown."""
        self.parted = ""
        """What shows that this log is of another history than the group's (`_part`); "" nothing."""
        self.parted_at = ZERO
        """Our entry in whose place the group has another."""
        self._shunned = -1
        """A term whose leader contradicted itself."""
        self._steered = False
        """The newest acknowledgement names more than is proven, to show the leader where to go on."""
        self._clear_at = -1
        """Suspect: the leader's commit index up to which the log must be whole again; -1: not known."""

        # Campaigning.
        self._nonce = 0
        self._votes: dict[NodeId, bool] = {}
        self.outvoted_by: set[NodeId] = set()
        """Candidate: who refused for good (a newer log, its vote given away), not because it hears a leader."""
        self._resend_ms = 0
        self.campaign = Campaign.ELECTION
        """Why this replica is a candidate, while it is one."""
        self.transfer_from: NodeId = NOBODY
        """Campaign by transfer: the leader that asked for it."""
        self.gone: set[NodeId] = set()
        """Whose process is known to have died (its port refuses): there is no answer to wait for."""
        self.unheard: frozenset[NodeId] = frozenset()
        """Candidate: who let the whole pre-vote pass without an answer."""

        # Leading.
        self.peers: dict[NodeId, Progress] = {}
        """Sorted by id; empty unless leader."""
        self.reads = ReadIndex()
        self._round = 0
        self._next_heartbeat_ms = 0
        self.transfer_to: NodeId = NOBODY
        self._leaving = False
        """The removal of this leader is committed: it takes nothing more, and goes when all it took is committed."""
        self.successor: NodeId = NOBODY
        """The replica to which a removed leader handed leadership."""
        self._transfer_deadline_ms = 0
        self._last_hand_over_ms: int | None = None

        self.acknowledged = self.commit
        """Clients may be told "stored" up to here; under Raft the same as `commit`."""

        # Outbox, emptied by `ready`.
        self._out: list[Message] = []
        self._grants: list[ReadGrant] = []
        self._installs: list[InstallNeeded] = []
        self._transfer_end: TransferEnd | None = None
        self._rewind: EntryId | None = None
        self._reported_parted = False
        self._reported_commit = self.commit
        self._reported_acknowledged = self.acknowledged
        self._reported_role: tuple[Role, int, NodeId, int] | None = None
        self._reported_membership: tuple[int, Membership | None] = (self.memberships.index, self.memberships.current)

        self._note_rank()
        self._persist()  # a new incarnation; also settles a term that only the log remembers
        self._reset_election_timer()

    @property
    def last(self) -> EntryId:
        """The end of the log in memory, durable or not: what the next entry is sealed onto."""
        return self.log.last

    @property
    def durable(self) -> int:
        return self.log.durable

    @property
    def membership(self) -> Membership | None:
        """The membership in force: the newest in the log, committed or not."""
        return self.memberships.current

    @property
    def _is_voter(self) -> bool:
        return self.memberships.current is not None and self.id in self.memberships.current.voter_ids

    @property
    def own_term_committed(self) -> bool:
        """Leader: an entry of this term is committed, so `commit` is as new as anything ever acknowledged."""
        return self.role == Role.LEADER and 0 < self.noop_index <= self.commit

    @property
    def transferring(self) -> bool:
        """Leader: it takes nothing more, and goes."""
        return self.transfer_to != NOBODY or self._leaving

    @property
    def _hears_leader(self) -> bool:
        """Stickiness (L3): a leader was heard within the minimum election timeout, or this is it."""
        if self.role == Role.LEADER:
            return True
        return self._contact_ms is not None and self._clock_ms - self._contact_ms < self.config.election_ms

    @property
    def silence_ms(self) -> int | None:
        """For how long the last leader has been silent; None: it went by a transfer, its process ended, or there was
        none."""
        since_ms = self._silent_since_ms if self._contact_ms is None else self._contact_ms
        if since_ms is None or self.campaign is Campaign.TRANSFER:
            return None
        return self._clock_ms - since_ms

    # -- what the driver reports --------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Time passes: call every `config.tick_ms`, after draining what has arrived."""
        self._advance(now_ms)
        if self.role == Role.LEADER:
            self._tick_leader()
        else:
            self._tick_others()

    def step(self, message: Message, now_ms: int) -> None:
        """Take a message of a peer. Old, doubled and foreign ones do no harm; InvariantBroken is fatal."""
        self._advance(now_ms)
        if message.to == self.id:
            _STEPS[type(message)](self, message)

    def append_done(self, seq: int, now_ms: int) -> None:
        """All batches up to `seq` are durable, and the `LogView` shows them. What they made true leaves with
        `ready`."""
        self._advance(now_ms)
        if self.health == Health.IMPAIRED:
            return
        reached, released = self.writes.done(seq)
        self.log.written(reached)
        for message in released:
            if message.to == self.id:
                self.step(message, now_ms)
            elif not (type(message) is AppendReply and message.term < self.term and message.match > self.log.durable):
                self._send(message)  # but no acknowledgement of entries that a later leader has replaced meanwhile
        if self.role == Role.LEADER:
            self._count()
        else:
            self._maybe_clear_suspicion()

    def hard_state_done(self, seq: int, now_ms: int) -> None:
        """The disk is full, but the hard states up to batch `seq` are durable: votes leave, nothing else."""
        self._advance(now_ms)
        if self.health == Health.IMPAIRED:
            return
        for message in self.writes.hard_state_done(seq):
            self._send(message)

    def storage_failed(self, fault: StorageFault, now_ms: int) -> None:
        """Storage cannot do its part, see `StorageFault`: a leader stops leading, at once or by transfer (L6)."""
        self._advance(now_ms)
        match fault:
            case StorageFault.SLOW | StorageFault.HUNG:
                if self.role == Role.LEADER and not self.transferring:
                    self._try_hand_over(even_again=fault is StorageFault.HUNG)
            case StorageFault.STALLED:
                self._campaign_held = True
                self._stand_aside()
            case StorageFault.FULL:
                self._stand_aside()
                self._no_space = True
                if self.health == Health.OK:
                    self.health = Health.FULL
            case StorageFault.FAILED:
                self._stand_aside()
                self.health = Health.IMPAIRED
                self.writes.abandon()
                self._out = [each for each in self._out if type(each) not in _PROMISES]  # S19: also of this turn

    def _stand_aside(self) -> None:
        if self.role == Role.LEADER:
            self._give_up_leading()
        elif self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self._become_follower(self.term, NOBODY)

    def storage_recovered(self, now_ms: int) -> None:
        """The end of FULL, SLOW, HUNG or STALLED. Nothing ends FAILED but a new core on a reopened store."""
        self._advance(now_ms)
        self._campaign_held = False
        self._no_space = False
        if self.health == Health.FULL:
            self.health = Health.OK

    def link_down(self, node: NodeId, now_ms: int) -> None:
        """The connection to the node was reset and a reconnect refused: a hint, which PreVote keeps harmless."""
        self._advance(now_ms)
        self.gone.add(node)
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self.id in self._votes:
            self._tally()  # one voter less to wait for
        peer = self.peers.get(node)
        if peer is not None and peer.state == PeerState.REPLICATE:
            self._resume(peer)
            peer.paused = True  # until the link is up or a beat is answered
        if node == self.leader and self.role in (Role.FOLLOWER, Role.LEARNER):
            config = self.config
            if self._contact_ms is not None and self._clock_ms - self._contact_ms > 2 * config.beat_ms:
                self._silent_since_ms = self._contact_ms
            self._contact_ms = None
            soon = self._rng.randint(config.link_down_min_ms, config.link_down_max_ms)
            self._deadline_ms = min(self._deadline_ms, self._clock_ms + soon + self._apply_delay_ms)

    def link_up(self, node: NodeId, now_ms: int) -> None:
        """Connected (again): what was in flight is lost, go on from what is known."""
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

    # -- what the driver takes ----------------------------------------------------------------------------------------

    def ready(self) -> Ready:
        """Everything to do since the last call. Falsy if there is nothing."""
        out = Ready(send=self._out, appends=self.writes.take(), reads=self._grants, installs=self._installs)
        self._out, self._grants, self._installs = [], [], []
        out.rewind, self._rewind = self._rewind, None
        if self.parted and not self._reported_parted:
            self._reported_parted = True
            out.parted = self.parted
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
        """The entries of [first, last] that are not durable here yet: a suffix of the range, the rest is in the log."""
        return self.log.pending(first, last)

    def entry_id(self, index: int) -> EntryId | None:
        """Id of an entry of the in-memory log, durable or not; None outside [first - 1, last]."""
        return self.log.entry_id(index)

    def may_install(self, end: EntryId) -> bool:
        """Whether this log may be replaced by another replica's, of which everything up to `end` is *committed*.

        Asked in the turn that switches, not when the shipping begins: meanwhile another leader may have fed this
        replica. If our log holds that very `end` (or has committed beyond it), it may go on after it with entries
        that we acknowledged: the switch would lose them, and is not needed. If it does not, all that we acknowledged
        and that can be committed lies before `end`.
        """
        if self.health == Health.DAMAGED:
            return False  # of another history: that is given up by an operator's word only
        if not self.rules.keeps_committed(self):
            return self.log.entry_id(end.index) != end
        return end.index > self.commit and self.log.entry_id(end.index) != end

    def status(self) -> Status:
        """A picture for status commands, metrics and tests."""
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
                silent_ms=now - p.heard_ms,
                steady_ms=now - p.steady_from_ms if p.steady_from_ms >= 0 and now - p.heard_ms < voting else 0,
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

    # -- time ---------------------------------------------------------------------------------------------------------

    def _advance(self, now_ms: int) -> None:
        passed = now_ms - self._now_ms
        self._now_ms = now_ms
        self._clock_ms += max(0, min(passed, 2 * self.config.tick_ms))

    def _reset_election_timer(self) -> None:
        """Draw a new timeout from [E, 2E) (L4), plus the delay of our rank."""
        timeout = self.config.election_ms
        self._deadline_ms = self._clock_ms + timeout + self._rng.randrange(timeout) + self._rank_delay_ms
        self._deadline_ms += self._apply_delay_ms

    @property
    def _apply_delay_ms(self) -> int:
        return self.config.election_ms if self.behind else 0

    def _note_rank(self) -> None:
        """The preferred replica campaigns first: the delay is rank x E/8, at most E/2."""
        member = self.membership.member(self.id) if self.membership is not None else None
        timeout = self.config.election_ms
        self._rank_delay_ms = min(member.rank * timeout // 8, timeout // 2) if member is not None else 0

    # -- outbox -------------------------------------------------------------------------------------------------------

    def _send(self, message: Message) -> None:
        if self.health != Health.IMPAIRED:  # S19
            self._out.append(message)

    def _send_after_writes(self, message: Message) -> None:
        """Send a message that promises or depends on state: after all writes that are under way (S3, S11)."""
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
        """Follow in `term`, which is this one or a later one. The vote of this term stays (it is per term, not
        role)."""
        if term < self.term:
            raise InvariantBroken("S3", f"the term would go back from {self.term} to {term}")
        was = self.role
        if was == Role.LEADER:
            self._stop_leading(deposed=term > self.term)
        if term > self.term:
            self.term = term
            self.vote = NOBODY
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
            reason = "another term began" if deposed else "this leader stepped down before the target was elected"
            self._end_transfer(done=deposed, reason=reason)
        self._contact_ms = self._silent_since_ms = None

    def _append(self, entries: Sequence[EntryLike], truncate_to: EntryId | None = None) -> None:
        """Put entries after the log's end (already cut to `truncate_to`) and queue their write."""
        self.log.append(entries)
        self.writes.entries(entries, truncate_to)
        for entry in entries:
            if entry.kind == KIND_MEMBERSHIP:
                self.memberships.appended(entry.index, self._maker.read_membership(entry))
                self._membership_changed()

    def _truncate_after(self, index: int) -> EntryId:
        """Cut the log in memory; the returned id goes into the batch that brings what follows."""
        if self.role == Role.LEADER:
            raise InvariantBroken("S5", f"a leader would cut its own log after {index}")
        if index < self.commit:
            raise InvariantBroken("S10", f"a cut after {index} would remove committed entries (commit {self.commit})")
        if index < self._verified:
            raise InvariantBroken(
                "S9", f"a cut after {index} would remove what this leader verified ({self._verified})"
            )
        kept = self.log.truncate_after(index)
        if self.memberships.truncated_after(index):
            self._membership_changed()
        return kept

    def _commit_to(self, index: int) -> None:
        """The one place where `commit` moves (S10)."""
        if index < self.commit:
            raise InvariantBroken("S10", f"commit would go back from {self.commit} to {index}")
        if index > self.log.last.index:
            raise InvariantBroken("S9", f"commit {index} behind the log's end {self.log.last.index}")
        self.commit = index
        if self.role == Role.LEADER:
            self.proven = True
        elif self.rules.keeps_committed(self):
            self.acknowledged = index

    # -- election: campaigning ----------------------------------------------------------------------------------------

    @property
    def _may_campaign(self) -> bool:
        """Healthy, and a voter, also while its own removal is not committed (its vote does not count then)."""
        needed = self.memberships.is_needed(self.id, self.commit)
        return needed and self.health == Health.OK and not (self._campaign_held or self.retired)

    def _tick_others(self) -> None:
        """Follower or candidate: has the timer run out?"""
        if self.alone or self._clock_ms >= self._deadline_ms:
            role, term = self.role, self.term
            if role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self.id in self._votes:
                self._tally(over=True)
                if (self.role, self.term) != (role, term):
                    return
            if self.role == Role.CANDIDATE and self.id not in self._votes:
                self._reset_election_timer()  # our own vote is still being written: another term would not be faster
            elif self._may_campaign and self.rules.elects(self):
                self._campaign(pre=True)
            else:
                if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
                    self._become_follower(self.term, NOBODY)
                self.leader = NOBODY
                self._reset_election_timer()
        elif self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and self._clock_ms >= self._resend_ms:
            self._request_votes()

    def campaign_by_order(self, now_ms: int, *, force: bool) -> None:
        """An operator makes this replica ask for leadership, whatever its timer says; `votes` shows how it goes.

        Raises Refused where this replica cannot lead. Without enough grants it is a follower again after one timeout.
        """
        self._advance(now_ms)
        if self.role == Role.LEADER:
            return
        if not self._may_campaign:
            raise RaftRefused(f"{self.id} cannot lead: {self._why_not()}")
        if force:
            self._campaign(pre=False, why=Campaign.FORCED)
        else:
            self._campaign(pre=True, why=Campaign.ORDERED)  # a living leader is not disturbed by asking

    def _why_not(self) -> str:
        if self.health != Health.OK:
            return f"its storage is {self.health.name.lower()}"
        return "it has no vote in its group" if not self._campaign_held else "its disk is stalled"

    @property
    def votes(self) -> dict[NodeId, bool]:
        """Candidate: the answers so far, by voter."""
        return dict(self._votes)

    def _campaign(self, *, pre: bool, why: Campaign = Campaign.ELECTION) -> None:
        self._nonce = self._rng.getrandbits(63)
        heard, self._votes = self._votes, {}
        self.outvoted_by = set()
        # Whoever let the pre-vote of this very campaign pass is not waited for again.
        self.unheard = frozenset()
        if self.role == Role.PRE_CANDIDATE and not pre and self.membership is not None:
            self.unheard = frozenset(self.membership.voter_ids).difference(heard)
        self.campaign = why
        self.leader = NOBODY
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
        """Ask all voters that have not answered this round. A real request waits until our own vote is durable."""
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
            self._become_follower(self.term, NOBODY)
            if self.role == Role.FOLLOWER:
                self._deadline_ms = min(self._deadline_ms, again_ms)

    def _on_vote_reply(self, reply: VoteReply) -> None:
        if reply.term > self.term and not reply.granted:
            self._become_follower(reply.term, NOBODY)
            return
        wanted = Role.PRE_CANDIDATE if reply.pre else Role.CANDIDATE
        if self.role != wanted or reply.nonce != self._nonce or reply.sender in self._votes:
            return
        self._votes[reply.sender] = reply.granted
        if not (reply.granted or reply.sticky):
            self.outvoted_by.add(reply.sender)
        if reply.sticky and reply.pre:
            # Whoever heard the leader lately refuses; if the leader is dead, that passes soon. The vote may stay open
            # for long (a dead voter never answers), so the next round does not wait for its end.
            self._deadline_ms = min(self._deadline_ms, self._clock_ms + self.config.beat_ms // 2)
        self._tally()

    def _on_campaign_now(self, order: CampaignNow) -> None:
        """The leader hands over to us: no pre-vote, and the others' stickiness does not count."""
        if order.term != self.term or self.leader not in (NOBODY, order.sender):
            return
        if self.role in (Role.FOLLOWER, Role.LEARNER, Role.PRE_CANDIDATE) and self._may_campaign:
            self.transfer_from = order.sender
            self._campaign(pre=False, why=Campaign.TRANSFER)

    # -- election: voting ---------------------------------------------------------------------------------------------

    def _on_vote_request(self, request: VoteRequest) -> None:
        sticky = self._hears_leader and not request.transfer
        if request.pre:
            granted = self._would_grant(request) and not sticky
            self._send(
                VoteReply(self.term, self.id, request.sender, request.nonce, True, granted, sticky and not granted)
            )
            if granted and self.role == Role.PRE_CANDIDATE and self._yields_to(request):
                self._become_follower(self.term, NOBODY)
            if self.behind and not (granted or sticky) and not self._is_up_to_date(request.last):
                self._deadline_ms = self._clock_ms  # nobody can lead before this one, however much it has to apply
            return
        if request.term > self.term and not sticky:
            self._become_follower(request.term, NOBODY)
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
        """Health (S19), one vote per term (S2), and a log at least as new as ours (S6), or the rules' word for it."""
        if self.health not in (Health.OK, Health.FULL) or self.membership is None:
            return False
        if request.term < self.term:
            return False
        if request.term == self.term and self.vote not in (NOBODY, request.sender):
            return False
        return self._is_up_to_date(request.last) or self.rules.yields_tail(self, request)

    def _yields_to(self, request: VoteRequest) -> bool:
        """Two pre-candidates whose requests cross would split the vote: one of them steps back, both agree which.

        The newer log goes first, then the preferred rank. Nothing is refused by it.
        """
        own = self.log.last
        if (request.last.term, request.last.index) != (own.term, own.index):
            return True  # we have granted it, so its log is the newer one
        membership = self.membership
        other = membership.member(request.sender) if membership is not None else None
        me = membership.member(self.id) if membership is not None else None
        return other is not None and me is not None and (other.rank, other.id) < (me.rank, me.id)

    def _is_up_to_date(self, last: EntryId) -> bool:
        own = self.log.last
        return (last.term, last.index) >= (own.term, own.index)

    # -- following ----------------------------------------------------------------------------------------------------

    def _follow(self, term: int, leader: NodeId) -> None:
        """A message of the leader of `term` (this or a newer one) arrived."""
        if term == self.term and self.leader not in ("", leader):
            raise InvariantBroken("S1", f"{self.leader} and {leader} both lead term {term}")
        if term > self.term or self.leader != leader or self.role not in (Role.FOLLOWER, Role.LEARNER):
            self._become_follower(term, leader)
        self._contact_ms, self._silent_since_ms = self._clock_ms, None
        self._reset_election_timer()

    def _on_append(self, request: AppendRequest) -> None:
        if request.term < self.term:
            self._reject(request)  # L5: it learns our term from the answer
            return
        if request.term == self._shunned:
            return
        self._follow(request.term, request.sender)
        self.leader_commit = request.commit
        if self.health not in (Health.OK, Health.SUSPECT) or self._no_space:
            return  # S19; a full disk takes no entries either
        if request.prev.index <= self.commit and self.rules.keeps_committed(self) and self._knows(request):
            return
        if not self._agrees(request):
            if not self.parted and request.term != self._shunned:
                self._reject(request)
            return
        check_chain(request.prev, request.entries)
        verified = request.prev.index + len(request.entries)
        if not self._take(request.entries):
            return
        self._verify(verified)
        self._note_commit(min(request.commit, verified))
        if self.health == Health.SUSPECT and request.echo == self.starts and self._clear_at < 0:
            self._clear_at = request.commit
        self._accept(request, verified)
        self._maybe_clear_suspicion()

    def _knows(self, request: AppendRequest) -> bool:
        """Rule 2. True: answered, or another history; nothing is left to do."""
        prev, shared = request.prev, min(self.commit, request.last.index)
        own = self.log.entry_id(shared)
        if own is not None:
            theirs = EntryId.of(prev if shared == prev.index else request.entries[shared - prev.index - 1])
            if own != theirs:
                self._part(own, theirs, request.sender)
                return True
            self._verify(shared)
        if prev.index == self.commit:
            return False
        if self._verified >= self.commit:
            self._accept(request, self.commit)
        elif own is not None:
            self._accept(request, shared)
        else:
            # All of it is gone here by retention. This answer only steers the leader to what can be compared.
            self._steered = True
            self._accept(request, max(request.last.index, min(request.commit, self.commit)))
        return True

    def _verify(self, index: int) -> None:
        """Up to here our log is the leader's."""
        self._verified = max(self._verified, index)
        if self._verified >= self.commit:
            self.proven = True
            self._steered = False

    def _part(self, own: EntryId, theirs: EntryId, leader: NodeId) -> None:
        """This log is of another history than the group's. From here on it neither takes, answers nor votes.

        Unless the leader contradicts what it wrote itself in this very term: then it is the one that went back (a
        snapshot of its running machine), and is followed no more.
        """
        difference = (
            f"entry {own.index} is of term {own.term} here (CRC {own.crc:08x}), on leader {leader} of term"
            f" {theirs.term} ({theirs.crc:08x})"
        )
        if not self.rules.keeps_committed(self):
            raise InvariantBroken("S4", difference)
        if own.term == theirs.term == self.term:
            self._shunned = self.term
            self._contact_ms = None
            self.leader = NOBODY
            return
        self.parted, self.parted_at = difference, own
        self.health = Health.DAMAGED
        self._suspect = True
        self._persist()

    def _agrees(self, request: AppendRequest) -> bool:
        """Whether our entry at `prev` is the leader's."""
        own = self.log.entry_id(request.prev.index)
        if own is None or own.term != request.prev.term:
            return False
        if own != request.prev:
            self._part(own, request.prev, request.sender)
            return False
        return True

    def _take(self, entries: Sequence[EntryLike]) -> bool:
        """Rule 5. False: another history; or a conflict below `commit`, for which the store has to be taken back
        (`Ready.rewind`)."""
        skip = 0
        for entry in entries:
            own = self.log.entry_id(entry.index)
            if own is None or own.term != entry.term:
                break
            if own.crc != entry.crc:
                self._part(own, EntryId.of(entry), self.leader)
                return False
            skip += 1
        fresh = entries[skip:]
        if not fresh:
            return True
        if fresh[-1].term > self.term:
            raise InvariantBroken("S4", f"entry {fresh[-1].index} of term {fresh[-1].term} in term {self.term}")
        truncate_at = None
        if fresh[0].index <= self.log.last.index:
            after = fresh[0].index - 1
            if after < self.commit and not self.rules.keeps_committed(self):
                self._rewind = self.log.entry_id(after)
                return False
            truncate_at = self._truncate_after(after)
        self._append(fresh, truncate_at)
        return True

    def _note_commit(self, index: int) -> None:
        """Take over what the leader knows, never beyond what this leader has verified here (S9)."""
        if index > self.commit:
            if index > self._verified:
                raise InvariantBroken("S9", f"commit {index} beyond the verified index {self._verified}")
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
        """Not counted while the newest acknowledgement only steers."""
        return Health.SUSPECT if self._steered and self.health == Health.OK else self.health

    def _on_heartbeat(self, beat: Heartbeat) -> None:
        if beat.term == self._shunned:
            return
        if beat.term >= self.term:
            self._follow(beat.term, beat.sender)
            self.leader_commit = beat.commit
            if self.health in (Health.OK, Health.SUSPECT, Health.FULL):
                self._note_commit(min(beat.commit, self._verified))
        self._send(HeartbeatReply(self.term, self.id, beat.sender, beat.round, self._reported_health, self.starts))

    # -- following: a log in doubt ------------------------------------------------------------------------------------

    def _maybe_clear_suspicion(self) -> None:
        """A suspect replica is trusted again once it durably holds all that it can ever have acknowledged.

        That is everything up to a commit index that the leader told *after* it had begun to ignore what the earlier
        life of this replica said (it echoes our incarnation), and that lies in the leader's own term (so it covers
        all older commitments too). No leader can have been elected with our vote meanwhile: a suspect grants none.
        """
        if self.health != Health.SUSPECT or self._clear_at < 0:
            return
        if self.log.durable < self._clear_at or self._verified < self._clear_at:
            return
        if self.log.term_at(self._clear_at) != self.term:
            self._clear_at = -1  # a commit of an older term proves nothing: wait for the next one
            return
        self._trust()

    def doubt(self, starts: int, now_ms: int) -> None:
        """A member remembers more of this replica than it holds: its store is an old copy, once started `starts` times.

        It is suspect until a leader has shown it what is committed. With a number of starts that was never used, its
        answers are told from those of the life that is gone.
        """
        self._advance(now_ms)
        self.starts = max(self.starts, starts) + 1
        self._clear_at = -1
        self._suspect = True
        if self.health in (Health.OK, Health.FULL):
            if self.role not in (Role.FOLLOWER, Role.LEARNER):
                self._become_follower(self.term, NOBODY)
            self.health = Health.SUSPECT
        self._persist()

    def remember(self, now_ms: int) -> None:
        """Something is to be written with the hard state."""
        self._advance(now_ms)
        self._persist()

    def trust_by_order(self, now_ms: int) -> None:
        """An operator takes this suspect replica's log as it is: whatever it lacks, the group may elect without.

        Raises Refused where that is not needed.
        """
        self._advance(now_ms)
        if self.health != Health.SUSPECT:
            raise RaftRefused(f"the log of {self.id} is {self.health.name.lower()}, not suspect")
        if self._hears_leader:
            raise RaftRefused(f"{self.leader} leads, and makes the log of {self.id} good")
        # Whoever returns with entries that are given up by this must not win an election with them.
        self.term += TRUST_TERMS
        self.vote = self.leader = NOBODY
        self._verified = 0
        self._trust()

    def _trust(self) -> None:
        if not self.vote:
            self.vote = self.leader  # an old copy does not know for whom it voted in this term
        self.health = Health.OK
        self._suspect = False
        self._clear_at = -1
        self._persist()

    # -- leading ------------------------------------------------------------------------------------------------------

    def _start_leading(self) -> None:
        """The vote is won. The no-op goes out at once: older entries commit with it (L8)."""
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
            self._become_follower(self.term, NOBODY)  # L2: CheckQuorum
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
        alive = {p.id for p in self.peers.values() if p.heard_ms > horizon and p.can_vote}
        alive.add(self.id)
        return self.rules.leads_on(self, alive)

    def propose(self, entries: Sequence[EntryLike], now_ms: int) -> None:
        """Append entries that were sealed onto `last` in this term; an empty sequence does nothing.

        Raises NotLeader, Transferring (nothing was changed), InvariantBroken (they do not chain).
        """
        self._advance(now_ms)
        self._require_admission()
        for entry in entries:
            if entry.term != self.term or entry.kind == KIND_MEMBERSHIP:
                raise InvariantBroken(
                    "S17", f"entry {entry.index} of term {entry.term}, kind {entry.kind} is no proposal"
                )
        if entries:
            self._append(entries)
            self._feed_all()

    def _require_admission(self) -> None:
        if self.role != Role.LEADER:
            raise NotLeader(self.leader)
        if self.transferring:
            raise Transferring(f"leadership is going to {self.transfer_to or 'another: this leader was removed'}")

    def _count(self) -> None:
        """Advance `commit` to what a quorum holds on disk, if that is an entry of this term."""
        reached = {p.id: p.counted for p in self.peers.values()}
        reached[self.id] = self.log.durable
        members = self.memberships.current
        if self.plain and members is not None:
            held = sorted([reached.get(node, 0) for node in members.voter_ids])
            index = held[(len(held) - 1) // 2]  # a majority holds at least so much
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
        """The rules may see it differently now."""
        self._advance(now_ms)
        if self.role == Role.LEADER:
            self._count()

    def _check_own_term(self, index: int) -> None:
        if self.log.term_at(index) != self.term:
            raise InvariantBroken("S8", f"entry {index} of an older term would be committed by counting")

    def _leave(self) -> None:
        """This leader's own removal is committed: take nothing more, let what was taken commit, hand over and go.

        Nobody would tell it afterwards what became of entries that it took: no later leader speaks to it. So it stays
        for them, but not longer than a transfer may last.
        """
        best = self._best_successor()
        if best is not None and not self._leaving:
            self._leaving = True
            self._transfer_deadline_ms = self._clock_ms + self.config.election_ms
        if self._leaving and self.commit < self.log.last.index and self._clock_ms < self._transfer_deadline_ms:
            return
        self.successor = best.id if best is not None else NOBODY
        if best is not None:
            self._send(CampaignNow(self.term, self.id, best.id))
        self._become_follower(self.term, NOBODY)

    def _is_implausible_term(self, term: int) -> bool:
        """An answer of another term than the one led: a newer one ends the leadership, an older one says nothing."""
        if term > self.term:
            self._become_follower(term, NOBODY)
        return term != self.term or self.role != Role.LEADER

    # -- leading: feeding followers -----------------------------------------------------------------------------------

    def _feed_all(self) -> None:
        for peer in self.peers.values():
            self._feed(peer)

    def _feed(self, peer: Progress) -> None:
        """Send what the peer's state and window allow."""
        if not peer.takes_entries:
            return
        config = self.config
        last = self.log.last.index
        if peer.state == PeerState.PROBE:
            if not peer.paused:
                self._request(peer, config.probe_bytes)
        elif peer.state == PeerState.REPLICATE:
            while peer.next <= last:
                room = peer.capacity(config.window_requests, config.window_bytes)
                if not room or not self._request(peer, min(room, config.request_bytes)):
                    return

    def _request(self, peer: Progress, max_bytes: int, *, empty: bool = False) -> bool:
        """One request from `next` on. False if the log does not reach back that far: the peer needs an install."""
        prev = self.log.entry_id(peer.next - 1)
        if prev is None:
            peer.install()
            self._installs.append(InstallNeeded(peer.id, peer.next))
            return False
        end = prev
        if not empty and peer.next <= self.log.last.index:
            end = self.log.fit(prev, max_bytes)
            if peer.in_flight and end.end - prev.end > max_bytes:
                return False  # an entry larger than the rest of the window waits until it can go alone
        request = AppendRequest(self.term, self.id, peer.id, prev, end, self.commit, peer.incarnation)
        self._send(request)
        if not empty or peer.state == PeerState.PROBE:
            peer.sent(end.index, end.end - prev.end, self._round)
        peer.check(self.log.last.index)
        return True

    def _step_append_reply(self, reply: AppendReply) -> None:
        peer = self.peers.get(reply.sender)
        if peer is None or self._is_implausible_term(reply.term):
            return
        if self._on_append_reply(reply, peer):
            if reply.match > min(self.commit, self.acknowledged):  # else it was the slower half, and changes nothing
                self._count()
            if self.transferring and self.transfer_to == peer.id:
                self._push_transfer()

    def _on_append_reply(self, reply: AppendReply, peer: Progress) -> bool:
        """True if more may be committed now."""
        if not self._heard(peer, reply.health, reply.incarnation):
            return False
        peer.first_index = reply.first_index
        if reply.rejected >= 0:
            self._on_rejection(reply, peer)
            return False
        if reply.match > self.log.last.index:
            return False  # what it holds for committed this group does not: it counts for nothing, and stops nobody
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
            return  # still needs what is gone
        if meet < peer.match:
            self._on_denial(peer, meet)
            return
        peer.probe(min(meet + 1, self.log.last.index + 1))
        peer.check(self.log.last.index)
        self._feed(peer)

    def _on_denial(self, peer: Progress, meet: int) -> None:
        """It rejects what it acknowledged: an old message that comes late, or storage that lost synced bytes unnoticed.

        Going on at once could repeat itself at the speed of the link, so the next try waits for a beat; after several
        it is fed from where it really is.
        """
        peer.probe(peer.match + 1)
        peer.paused = True
        peer.paused_round = self._round
        peer.denials += 1
        if peer.denials >= _DENIALS_MAX:
            peer.losses += 1
            peer.lost_bytes(meet + 1)
            self._feed(peer)

    def _heard(self, peer: Progress, health: Health, incarnation: int) -> bool:
        """Note a sign of life. False for what an earlier life of the peer said: it may have lost that since."""
        if incarnation < peer.incarnation:
            return False
        peer.heard_ms = self._clock_ms
        if incarnation > peer.incarnation:
            if peer.incarnation or health not in (Health.OK, Health.FULL):
                self._restarted(peer, health)
            peer.incarnation = incarnation
        peer.health = health
        return True

    def _restarted(self, peer: Progress, health: Health) -> None:
        """What was in flight is lost; what it acknowledged is there, unless it says that it lost bytes."""
        if health in (Health.OK, Health.FULL):
            self._resume(peer)
        else:
            peer.lost_bytes(self.log.last.index + 1)

    def _resume(self, peer: Progress) -> None:
        """Probe after the peer's last acknowledged entry; where there is none, or it is gone here, at this log's end.

        Gone says nothing about the peer: it may never have told this leader how much it has, or have been installed.
        """
        known = peer.match > 0 and self.log.entry_id(peer.match) is not None
        peer.probe(peer.match + 1 if known else self.log.last.index + 1)

    # -- leading: heartbeats ------------------------------------------------------------------------------------------

    def _send_heartbeats(self) -> None:
        """One round of beats to every peer. Nothing on the way to it waits for a disk (L9)."""
        self._round += 1
        self._next_heartbeat_ms = self._clock_ms + self.config.beat_ms
        for peer in self.peers.values():
            commit = min(self.commit, peer.match)
            self._send(Heartbeat(self.term, self.id, peer.id, commit, self._round, peer.incarnation))

    def _step_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        peer = self.peers.get(reply.sender)
        if peer is None or self._is_implausible_term(reply.term):
            return
        if self._on_heartbeat_reply(reply, peer):
            self._count()
        if self.role == Role.LEADER:
            self._confirm_reads()

    def _on_heartbeat_reply(self, reply: HeartbeatReply, peer: Progress) -> bool:
        """True if more may be committed now (the peer's health returned)."""
        counted = peer.counted
        if not self._heard(peer, reply.health, reply.incarnation):
            return False
        if peer.can_vote:
            peer.round = max(peer.round, reply.round)
        self._watch_steadiness(peer)
        self._watch_catch_up(peer)
        if peer.takes_entries:
            self._reopen(peer, reply.round)
        return peer.counted > counted

    def _reopen(self, peer: Progress, heartbeat_round: int) -> None:
        """L10: a flow without an answer since the last beat gets an empty request, which tells where it stands."""
        if peer.state == PeerState.PROBE:
            if heartbeat_round > peer.paused_round:
                peer.paused = False
        elif peer.state == PeerState.INSTALL:
            self._probe(peer)
            return
        elif (peer.in_flight and not peer.responded) or peer.health == Health.SUSPECT:
            # A suspect peer needs to hear the uncapped commit index, which beats do not carry.
            self._request(peer, 0, empty=True)
        peer.responded = False
        self._feed(peer)

    def _probe(self, peer: Progress) -> None:
        """An empty request at our end: the answer shows whether an install has connected the peer's log to ours."""
        last = self.log.last
        self._send(AppendRequest(self.term, self.id, peer.id, last, last, self.commit, peer.incarnation))
        self._installs.append(InstallNeeded(peer.id, peer.next))

    def _watch_steadiness(self, peer: Progress) -> None:
        """Healthy and at least at our end of one beat ago: how long without a break."""
        if peer.health != Health.OK or peer.match < peer.steady_to:
            peer.steady_from_ms = -1
        elif peer.steady_from_ms < 0:
            peer.steady_from_ms = self._clock_ms
        peer.steady_to = self.log.last.index

    def _watch_catch_up(self, peer: Progress) -> None:
        """A learner's rounds: each one must reach our end as it was when the round began."""
        if peer.voter or peer.match < peer.catch_up_to or peer.state != PeerState.REPLICATE:
            return
        peer.catch_up_ok = self._clock_ms - peer.catch_up_from_ms <= self.config.election_ms
        peer.catch_up_to = self.log.last.index
        peer.catch_up_from_ms = self._clock_ms

    # -- leading: reads -----------------------------------------------------------------------------------------------

    def barrier(self, token: int, now_ms: int) -> None:
        """Ask for a read point; it comes in `Ready.reads` under this token. Raises NotLeader."""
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
        """Finish the current ReadIndex round once a quorum has answered; start one for requests that arrived since."""
        wanted = self.reads.round
        if not wanted:
            return
        responded = {p.id for p in self.peers.values() if p.round >= wanted}
        responded.add(self.id)
        if self.rules.confirms(self, responded):
            self._grants.extend(self.reads.confirmed())
            self._start_reads()

    # -- leading: transfer --------------------------------------------------------------------------------------------

    def transfer(self, target: NodeId | None, now_ms: int) -> NodeId:
        """Hand leadership to `target`, or to the best follower. Returns its id; ends in `Ready.transfer` within E.

        Proposals are refused meanwhile. Raises NotLeader, TransferRefused.
        """
        self._advance(now_ms)
        if self.role != Role.LEADER:
            raise NotLeader(self.leader)
        if self._leaving:
            raise TransferRefused("this leader was removed and is going")
        if self.transferring:
            if target in (None, self.transfer_to):
                return self.transfer_to
            raise TransferRefused(f"a transfer to {self.transfer_to} is under way")
        peer = self._best_successor() if target is None else self.peers.get(target)
        if target == self.id:
            raise TransferRefused(f"{target} leads already")
        self._check_target(peer, target)
        assert peer is not None, "checked"
        self.transfer_to = peer.id
        self._transfer_deadline_ms = self._clock_ms + self.config.election_ms
        self._push_transfer()
        return peer.id

    def _check_target(self, peer: Progress | None, target: NodeId | None) -> None:
        if peer is None:
            raise TransferRefused("no healthy follower" if target is None else f"{target} is no member")
        if not peer.voter:
            raise TransferRefused(f"{peer.id} is a learner")
        if peer.health != Health.OK:
            raise TransferRefused(f"{peer.id} is {peer.health.name.lower()}")
        if self._clock_ms - peer.heard_ms >= self.config.election_ms:
            raise TransferRefused(f"{peer.id} has been silent for {self._clock_ms - peer.heard_ms} ms")
        held = self.log.entry_id(peer.match)
        if held is None or self.log.last.end - held.end > self.config.transfer_lag_bytes:
            raise TransferRefused(f"{peer.id} is too far behind: it holds {peer.match} of {self.log.last.index}")

    def _push_transfer(self) -> None:
        """Tell the target to campaign as soon as it holds everything; repeated with the beats, since it may get
        lost."""
        if self._leaving:
            return  # it is told when everything taken is committed
        peer = self.peers.get(self.transfer_to)
        if peer is None or peer.health != Health.OK:
            self._end_transfer(done=False, reason="the target is not able any more")
        elif peer.match == self.log.last.index:
            self._send(CampaignNow(self.term, self.id, peer.id))

    def _best_successor(self) -> Progress | None:
        """The healthy voter that holds most, the preferred one among equals."""
        membership = self.membership
        assert membership is not None, "a leader has a membership"
        horizon = self._clock_ms - self.config.election_ms
        best: Progress | None = None
        for member in sorted(membership.voters, key=lambda m: (m.rank, m.id)):
            peer = self.peers.get(member.id)
            if peer is None or peer.health != Health.OK or peer.heard_ms <= horizon:
                continue
            if best is None or peer.match > best.match:
                best = peer
        return best

    def _end_transfer(self, *, done: bool, reason: str) -> None:
        self._transfer_end = TransferEnd(self.transfer_to, done, reason)
        self.transfer_to = NOBODY

    def _give_up_leading(self) -> None:
        """Stop leading in this very turn; the best placed follower may campaign at once."""
        best = self._best_successor() if self.rules.hands_over(self) else None
        if best is not None:
            self._send(CampaignNow(self.term, self.id, best.id))
        self._become_follower(self.term, NOBODY)

    def _try_hand_over(self, *, even_again: bool) -> None:
        """The own disk is slow: hand over if another replica can take over, else go on."""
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
        """Propose a membership; it is in force at once. Returns the index of its entry.

        A voter that was no member before has to be a learner first. Raises NotLeader, Transferring, ChangeRefused.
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
        silent = self._clock_ms - peer.heard_ms >= self.config.election_ms
        late = self._clock_ms - peer.catch_up_from_ms > self.config.election_ms and peer.match < peer.catch_up_to
        if silent or late or not peer.catch_up_ok or peer.health != Health.OK or peer.state != PeerState.REPLICATE:
            held = f"it holds {peer.match} of {self.log.last.index}"
            if silent:
                held += f" and has been silent for {self._clock_ms - peer.heard_ms} ms"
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


# Any: each function takes exactly the message type it is listed under.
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
