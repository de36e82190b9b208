"""Proposes batches as entries of the Raft group, and reports their outcomes to the producers.

A message crosses the boundary between `broker` and `raft` three times:

1. **Propose**: `Proposals` closes the batch and calls `RaftGroup.propose`.
2. **Write**: the group's writer calls `CommitLog.begin_append`, and is called back when the write completes.
3. **Commit**: the group calls `Proposals.respond` and then `Proposals.advanced`, which proposes the requests that
   arrived in the meantime and lets dispatch proceed.

Responses are sent before the commit index reaches a peer or the disk. The next leader relies on this order to
distinguish a retry from a deliberate resend (`broker.log.resends.TermTails`).

Under Raft, an entry is acknowledged in the turn in which the commit index passes it. Its term must match too, because
after a leader change another entry may have its index. A periodic sweep reports entries that are still uncommitted
after 3 s as UNKNOWN. Under master-slave, `master_slave.master.put_status` determines the outcome.

Admission pauses while too much data is uncommitted or undispatched, which bounds what a new leader has to scan.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, cast

import trio

from broker.replication.base import Batches, EntryFate, KnownLeader, ProposedEntry, Shortfall, WriteOutcome
from broker.replication.config import (
    ACK_DEADLINE_S,
    BACKLOG_ENTRIES,
    UNCOMMITTED_MAX_BYTES,
    UNDISPATCHED_MAX_BYTES,
)
from broker.replication.leadership import LeaderStage, Leading, ProgressSignal, RoleState, end_of
from broker.replication.master_slave.master import Master, put_status
from broker.replication.master_slave.rules import SYNC, GroupRules, HaConfig, detail_of
from broker.replication.master_slave.suspect_log import Trust
from broker.replication.storage import ReplicatedStore
from broker.store.commit_mark import CommitMark
from raft.core import RaftCore
from raft.core.types import EntryLike
from raft.core.types import Role as CoreRole
from raft.env import Signal
from raft.group import RaftGroup

if TYPE_CHECKING:
    from broker.replication.base import Fate
    from broker.replication.receipts import Receipts

__all__ = ["Proposals", "by_commit"]


class Proposals:
    """One replica's proposal pipeline, across all terms, and the `SourceOwner` of its source. `run` is its task."""

    def __init__(
        self,
        store: ReplicatedStore,
        batches: Batches,
        leading: Leading,
        role_state: RoleState,
        master: Master,
        trust: Trust,
        rules: GroupRules,
        config: HaConfig,
        moved: ProgressSignal,
        receipts: Receipts,
    ) -> None:
        self.receipts = receipts
        self.group: RaftGroup | None = None
        self.mark = CommitMark()
        self.draining = False
        self.commit = 0
        """Index of the newest entry that is known to be committed."""
        self._commit_end = 0
        self._responded = 0
        """Under master-slave, the index up to which all producers have been sent their responses."""
        self._store = store
        self._batches = batches
        self._leading = leading
        self._role_state = role_state
        self._master = master
        self._trust = trust
        self._rules = rules
        self._config = config
        self._moved = moved
        self._tasks: trio.Nursery | None = None
        self._wake = Signal()
        self._gathering = self._due = False
        self._alone = False
        """Whether the last entry had at most one message, so that waiting to batch is unlikely to pay off."""

    @property
    def core(self) -> RaftCore | None:
        return self.group.core if self.group is not None else None

    @property
    def leader(self) -> KnownLeader:
        return self._role_state.hint

    @property
    def silence_ms(self) -> int | None:
        core = self.core
        return core.silence_ms if core is not None else None

    @property
    def admitting(self) -> bool:
        core = self.core
        return (
            self._leading.step >= LeaderStage.ADMITTING
            and not self.draining
            and core is not None
            and not core.transferring
        )

    @property
    def shortage(self) -> str:
        core = self.core
        return "" if core is None or core.plain or self._rules.raft_only(core) else self._master.shortage

    def shortfall(self, position: int) -> Shortfall:
        core = self.core
        if core is None or core.plain or self._rules.raft_only(core):
            return Shortfall.NONE
        acknowledged, durable = core.entry_id(core.acknowledged), core.entry_id(core.durable)
        if acknowledged is not None and position < acknowledged.end:
            return Shortfall.NONE
        if durable is not None and position >= durable.end:
            return Shortfall.FLUSH_DISK_TIMEOUT
        return _too_few(core) if self._rules.short(core) else Shortfall.FLUSH_SLAVE_TIMEOUT

    @property
    def next_shortfall(self) -> Shortfall:
        core = self.core
        if core is None or core.plain or self._rules.raft_only(core) or not self._rules.short(core):
            return Shortfall.NONE
        return _too_few(core)

    @property
    def acknowledges_early(self) -> bool:
        """Whether a single failure can lose an acknowledged entry: a promotion, or the only replica's power loss."""
        core = self.core
        if core is None:
            return False
        if _too_few(core) is Shortfall.NO_SLAVES:
            return not self._rules.wants_sync(core)
        if core.plain or self._rules.raft_only(core):
            return False
        detail = detail_of(core.membership)
        return detail.strategy != SYNC or detail.required < 2

    def is_safe(self, position: int) -> bool:
        """Return whether a position is acknowledged and, if that happens early, flushed and on all slaves."""
        core = self.core
        if core is None or self.shortfall(position) not in (Shortfall.NONE, Shortfall.NO_SLAVES):
            return False
        if not self.acknowledges_early:
            return True
        reached = [core.entry_id(peer.match) for peer in core.status().peers]
        return position < self._store.log.durable.end and all(
            entry is not None and position < entry.end for entry in reached
        )

    @property
    def visible(self) -> int:
        """Byte position up to which the log is visible to consumers."""
        return min(self._commit_end, self._store.dispatched_end)

    @property
    def behind(self) -> bool:
        """Whether more than `BACKLOG_ENTRIES` entries are committed but not dispatched."""
        return self.commit - self._store.dispatched > BACKLOG_ENTRIES

    @property
    def has_capacity(self) -> bool:
        core = self.core
        return (
            core is not None
            and not self.draining
            and (core.plain or not self.shortage)
            and core.log.last.end - self._commit_end <= UNCOMMITTED_MAX_BYTES
            and self._commit_end - self._store.dispatched_end <= UNDISPATCHED_MAX_BYTES
        )

    # proposing

    def wake(self) -> None:
        if self._gathering:
            self._due = True
        elif self.group is not None and self.group.may_form(full=self._batches.full):
            self._wake.set()

    def gather(self) -> None:
        self._gathering = True

    def form(self) -> None:
        self._gathering = False
        if self._due:
            self._due = False
            group, core = self.group, self.core
            if group is None or core is None or not self._alone or group.turning or core.commit != core.log.last.index:
                self.wake()
                return
            try:
                self._propose(group, core)
            except Exception as error:  # fail the group, not the connection that delivered the message
                group.fail(error)

    def tick(self) -> None:
        """Retry a blocked proposal. The obstacle, such as a transfer, may have ended without a write."""
        if self._batches.is_due():
            self.wake()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Propose the requests of each scheduler pass, until cancelled."""
        async with trio.open_nursery() as self._tasks:
            task_status.started()
            try:
                while True:
                    await self._wake.wait()
                    if self.group is not None and self.group.core is not None:
                        self._propose(self.group, self.group.core)
            finally:
                self._tasks = None

    def _propose(self, group: RaftGroup, core: RaftCore) -> None:
        batches = self._batches
        while batches.is_due() and group.may_form(full=batches.full):
            group.propose(self._take(core))

    def propose_all(self, core: RaftCore, now_ms: int) -> None:
        """Propose the open batch within a turn, before an entry of another kind.

        A batch cannot be put back, so it is taken only if the core will accept it.
        """
        while self._batches.has_work() and core.role is CoreRole.LEADER and not core.transferring:
            core.propose(self._take(core), now_ms)

    def _take(self, core: RaftCore) -> Sequence[EntryLike]:
        hint = min(core.commit, self._store.log.durable.index)  # the hint is taken as proof that the entry was durable
        if not core.plain and self._batches.unsettled:
            hint = min(hint, self._responded)  # a master commits entries whose producers still wait for a slave
        entries = self._batches.take(
            end_of(core),
            hint,
            trio.current_time(),
            short=not core.plain and self._rules.short(core),
        )
        self._alone = entries[-1].record_count <= 1
        return cast("Sequence[EntryLike]", entries)

    # responding

    def advanced(self, core: RaftCore) -> None:
        """Respond, propose and dispatch after the core's commit, acknowledged or durable index has advanced."""
        self.respond(core)
        if self._leading.term and self.group is not None:
            self._propose(self.group, core)
        self.allow_dispatch(core)

    def respond(self, core: RaftCore) -> None:
        """Send the responses for the entries that are now committed or acknowledged."""
        self._mark_commit(core)
        committed = core.commit != self.commit
        if committed or not core.plain:
            self._note_commit(core)
            self.settle(core, self._role_state.hint)
            self._moved.note()
            settled = min(self.commit, core.acknowledged) if self._batches.unsettled else self.commit
            self._responded = max(self._responded, settled)
        if (
            committed
            and not self._trust.whole
            and core.log.term_at(core.commit) == core.term
            and self._tasks is not None
        ):
            self._tasks.start_soon(self._trust.prove())

    def _mark_commit(self, core: RaftCore) -> None:
        index = min(core.commit, core.log.durable)
        if index > self.mark.index and not core.alone and core.rules.keeps_committed(core):
            entry = core.entry_id(index)
            if entry is not None:
                self.mark.advance(index, entry.term, entry.crc)

    def begin(self, core: RaftCore) -> None:
        """Adopt the commit index of a core that has just started. No responses are due."""
        self._note_commit(core)
        self.allow_dispatch(core)

    def _note_commit(self, core: RaftCore) -> None:
        if core.commit != self.commit:
            entry = core.entry_id(core.commit)
            assert entry is not None, "the committed entry is in the log"
            self.commit, self._commit_end = core.commit, entry.end

    def serve_damaged_log(self) -> None:
        """Serve the whole readable log of a single-replica group whose log is damaged."""
        last = self._store.log.last
        self.commit, self._commit_end = last.index, last.end
        self._store.allow(last.index)

    def allow_dispatch(self, core: RaftCore) -> None:
        """Allow dispatch up to min(commit, durable).

        `durable` must be *the core's*, because the file may still have a tail that a queued truncation will remove.
        """
        allowed = min(self.commit, core.log.durable)
        if self._store.dispatched < allowed:
            self._store.allow(allowed)

    def settle(self, core: RaftCore | None, hint: KnownLeader) -> None:
        """Send the responses for all entries whose outcome is known."""
        if not self._batches.unsettled:
            return
        now = trio.current_time()
        if core is None:
            self._batches.settle(by_commit(lambda _: None, 0, now, hint))
        elif core.plain or self._rules.raft_only(core):
            self._batches.settle(by_commit(core.log.term_at, self.commit, now, hint))
        else:
            marks, too_few = (core.acknowledged, core.durable), _too_few(core)
            self._batches.settle(lambda entry: put_status(self._config, entry, core.term, *marks, now, hint, too_few))

    def give_up(self, hint: KnownLeader) -> None:
        """Settle all entries in flight as UNKNOWN, because this replica can no longer learn their outcome."""
        unknown = WriteOutcome(EntryFate.UNKNOWN, hint)
        self._batches.settle(lambda _: unknown)


def _too_few(core: RaftCore) -> Shortfall:
    members = core.membership
    is_alone = members is not None and len(members.voters) + len(members.learners) == 1
    return Shortfall.NO_SLAVES if is_alone else Shortfall.SLAVE_NOT_AVAILABLE


def by_commit(term_at: Callable[[int], int | None], commit: int, now: float, leader: KnownLeader) -> Fate:
    """Return the function that determines an entry's outcome under Raft. `term_at` returns None for no entry."""
    newest = term_at(commit)

    def fate(entry: ProposedEntry) -> WriteOutcome | None:
        if entry.index <= commit:
            there = term_at(entry.index)
            if there is None:  # the log was replaced by one that starts later
                return WriteOutcome(EntryFate.UNKNOWN, leader)
            return WriteOutcome(EntryFate.OK if there == entry.term else EntryFate.LOST, leader)
        if newest is not None and entry.term < newest:
            return WriteOutcome(EntryFate.LOST, leader)  # terms never decrease along a log, so it can never commit
        return WriteOutcome(EntryFate.UNKNOWN, leader) if now - entry.taken_s >= ACK_DEADLINE_S else None

    return fate
