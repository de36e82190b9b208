"""Acknowledgements: how far a replica's entries have come, and what this allows.

In: what is committed and what is durable. Out: dispatch, and the fate of each entry that was taken from the source,
which answers its producers.

Under Raft an entry is acknowledged in the turn in which commit passes it. Only the very entry that was proposed counts:
after a change of leader another one may stand at its index. What is overdue after 3 s is UNKNOWN; that is looked at in
sweeps. Under master-slave `master_slave.master.put_status` decides.

What is uncommitted or undispatched is bounded: admission pauses beyond it, so that what a new leader has to scan stays
small.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from broker.replication.base import EntryFate, LeaderHint, Outcome, Taken
from broker.replication.config import ACK_DEADLINE_S, BEHIND_ENTRIES, UNCOMMITTED_MAX_BYTES, UNDISPATCHED_MAX_BYTES
from broker.replication.leadership import Moved
from broker.replication.master_slave.master import put_status
from broker.replication.master_slave.rules import GroupRules, HaConfig
from broker.replication.storage import ReplicatedStore
from raft.core import RaftCore

if TYPE_CHECKING:
    from broker.replication.base import EntrySource, Fate

__all__ = ["Settling", "by_commit"]


class Settling:
    """One per replica, for all its terms. `hint`: the leader that an answer names."""

    def __init__(
        self, store: ReplicatedStore, source: EntrySource, rules: GroupRules, config: HaConfig, moved: Moved
    ) -> None:
        self.commit = 0
        """Index of the newest entry that is known to be committed."""
        self._commit_end = 0
        self._store = store
        self._source = source
        self._rules = rules
        self._config = config
        self._moved = moved

    @property
    def visible(self) -> int:
        """Position up to which consumers may see."""
        return min(self._commit_end, self._store.dispatched_end)

    @property
    def behind(self) -> bool:
        """Is much committed that is not dispatched yet?"""
        return self.commit - self._store.dispatched > BEHIND_ENTRIES

    def has_room(self, core: RaftCore) -> bool:
        """Is little enough uncommitted and undispatched to take more?"""
        return (
            core.last.end - self._commit_end <= UNCOMMITTED_MAX_BYTES
            and self._commit_end - self._store.dispatched_end <= UNDISPATCHED_MAX_BYTES
        )

    def advance(self, core: RaftCore, hint: LeaderHint) -> bool:
        """The core's marks moved. Returns whether commit is one of them."""
        committed = core.commit != self.commit
        self._note_commit(core)
        if committed or not self._rules.raft_only(core):
            self.settle(core, hint)
            self._moved.note()
        self.allow_dispatch(core)  # after the answers: somebody waits for these
        return committed

    def begin(self, core: RaftCore) -> None:
        """A core began its work; no answer is due."""
        self._note_commit(core)
        self.allow_dispatch(core)

    def _note_commit(self, core: RaftCore) -> None:
        if core.commit != self.commit:
            entry = core.entry_id(core.commit)
            assert entry is not None, "what is committed is in the log"
            self.commit, self._commit_end = core.commit, entry.end

    def show_log(self) -> None:
        """A group of one whose log is damaged: it is read as far as it goes."""
        last = self._store.log.last
        self.commit, self._commit_end = last.index, last.end
        self._store.allow(last.index)

    def allow_dispatch(self, core: RaftCore) -> None:
        """Up to min(commit, durable) *as the core sees it*: the file may show a tail that a queued cut is to remove."""
        allowed = min(self.commit, core.durable)
        if self._store.dispatched < allowed:
            self._store.allow(allowed)

    def settle(self, core: RaftCore | None, hint: LeaderHint) -> None:
        """Answer for all entries whose fate is known by now."""
        if not self._source.unsettled:
            return
        now = trio.current_time()
        if core is None:
            self._source.settle(by_commit(lambda _: None, 0, now, hint))
        elif self._rules.raft_only(core):
            self._source.settle(by_commit(core.log.term_at, self.commit, now, hint))
        else:
            marks = core.acknowledged, core.durable
            self._source.settle(lambda entry: put_status(self._config, entry, core.term, *marks, now, hint))

    def give_up(self, hint: LeaderHint) -> None:
        """Nobody will learn any more what became of the entries."""
        unknown = Outcome(EntryFate.UNKNOWN, hint)
        self._source.settle(lambda _: unknown)


def by_commit(term_at: Callable[[int], int | None], commit: int, now: float, leader: LeaderHint) -> Fate:
    """Raft's answer to what became of an entry. `term_at`: the terms in the log, None where it has no entry."""
    newest = term_at(commit)

    def fate(entry: Taken) -> Outcome | None:
        if entry.index <= commit:
            there = term_at(entry.index)
            if there is None:  # the log was replaced by one that begins later
                return Outcome(EntryFate.UNKNOWN, leader)
            return Outcome(EntryFate.OK if there == entry.term else EntryFate.LOST, leader)
        if newest is not None and entry.term < newest:
            return Outcome(EntryFate.LOST, leader)  # terms never fall along a log: it cannot follow what is committed
        return Outcome(EntryFate.UNKNOWN, leader) if now - entry.taken_s >= ACK_DEADLINE_S else None

    return fate
