"""Handles the events of a Raft group: what this replica does in the turns of the group's loop.

`GroupTurns` is the group's host (`raft.group`). Everything in it is synchronous and runs between two steps of the core,
so what is decided from the core's state is carried out on that state. Entries form, commit moves, producers are
answered, roles begin and end, and every 50 ms the sweep looks at whatever has a deadline. What lasts longer than a turn
is a task of one of the objects that it owns.

`Barriers` are read points: all callers that arrive before the question leaves share one round of heartbeats.

**Acknowledgements** follow from how far a replica's entries have come.
In: what is committed and what is durable. Out: dispatch, and the fate of each entry that was taken from the source,
which answers its producers.

Under Raft an entry is acknowledged in the turn in which commit passes it. Only the very entry that was proposed counts:
after a change of leader another one may stand at its index. What is overdue after 3 s is UNKNOWN; that is looked at in
sweeps. Under master-slave `master_slave.master.put_status` decides.

What is uncommitted or undispatched is bounded: admission pauses beyond it, so that what a new leader has to scan stays
small.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import trio

from broker.replication.base import NO_LEADER, EntryFate, LeaderHint, Outcome, Taken
from broker.replication.config import (
    ACK_DEADLINE_S,
    BEHIND_ENTRIES,
    SWEEP_S,
    UNCOMMITTED_MAX_BYTES,
    UNDISPATCHED_MAX_BYTES,
    GroupConfig,
)
from broker.replication.leadership import Leading, Moved, Proof, Standing, end_of
from broker.replication.master_slave.master import Master, put_status
from broker.replication.master_slave.promotion import moved
from broker.replication.master_slave.rules import RAFT, GroupRules, HaConfig, detail_of
from broker.replication.master_slave.suspect_log import Rewinding, Trust, advice
from broker.replication.member_changes import HandOver
from broker.replication.membership import by_id
from broker.replication.repair import Mending
from broker.replication.storage import ReplicatedStore, StoreWatch
from broker.store.entry import EntryId as StoredId
from raft.core import RaftCore
from raft.core.messages import InstallNeeded, RoleChange
from raft.core.types import ChangeRefused, EntryId, Membership, Refused
from raft.core.types import Role as CoreRole
from raft.group import RaftGroup

if TYPE_CHECKING:
    from broker.replication.base import EntrySource, Fate
    from broker.replication.forwarding import Forwarder
    from broker.store.fs import FileSystem

__all__ = ["Barriers", "GroupTurns", "Settling", "by_commit"]

log = logging.getLogger(__name__)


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
        if not self._source.in_flight.unsettled:
            return
        now = trio.current_time()
        if core is None:
            self._source.in_flight.settle(by_commit(lambda _: None, 0, now, hint))
        elif self._rules.raft_only(core):
            self._source.in_flight.settle(by_commit(core.log.term_at, self.commit, now, hint))
        else:
            marks = core.acknowledged, core.durable
            self._source.in_flight.settle(lambda entry: put_status(self._config, entry, core.term, *marks, now, hint))

    def give_up(self, hint: LeaderHint) -> None:
        """Nobody will learn any more what became of the entries."""
        unknown = Outcome(EntryFate.UNKNOWN, hint)
        self._source.in_flight.settle(lambda _: unknown)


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


class _Round:
    def __init__(self) -> None:
        self.answered = trio.Event()
        self.index: int | None = None

    def done(self, index: int | None) -> None:
        self.index = index
        self.answered.set()


class Barriers:
    """The rounds of one group."""

    def __init__(self) -> None:
        self._open: _Round | None = None

    async def wait(self, group: RaftGroup) -> int | None:
        """The index that has to be dispatched to see everything acknowledged before; None: leadership was lost."""
        waiting = self._open
        if waiting is None:
            waiting = self._open = _Round()
            group.barrier(waiting.done, asked=self._left)
        await waiting.answered.wait()
        return waiting.index

    def _left(self) -> None:
        """The question is on its way: later callers need the next one."""
        self._open = None


class GroupTurns:
    """One per replica, with the objects that it moves. `take_part` gives it the group."""

    def __init__(
        self,
        config: GroupConfig,
        store: ReplicatedStore,
        source: EntrySource,
        forwarder: Forwarder,
        fs: FileSystem,
        rng: random.Random,
    ) -> None:
        self.group: RaftGroup | None = None
        self.rules = GroupRules()
        self.rules.unsafe_flush = config.unsafe_async_flush
        self.rules.lone_async_flush = config.lone_async_flush
        self.draining = False
        self.had_core = False
        """Did this replica ever take part since its store was opened?"""
        self.moved = Moved()
        self.standing = Standing(config.group, config.node_id)
        self.proof = Proof()
        self.barriers = Barriers()
        self.leading = Leading(self, store, source, self.moved)
        self.hand_over = HandOver(config.group, source, self.leading, self.moved, rng)
        self.master = Master(config.ha, self.rules, config.group, self.place)
        self.settling = Settling(store, source, self.rules, config.ha, self.moved)
        self.watch = StoreWatch(config.group, store, self.wants_sync)
        self.trust = Trust(fs, config.boot_id, self.rules)
        self.rewinding = Rewinding(config.group, store.log, fs)
        self._source = source
        self._forwarder = forwarder
        self._configured = config.strategy
        self._ha = config.ha
        self._mending: Mending | None = None
        self._nursery: trio.Nursery | None = None
        self._next_sweep = 0.0

    def take_part(self, group: RaftGroup, mending: Mending, nursery: trio.Nursery) -> None:
        """The group is about to run; what lasts longer than a turn becomes a task of `nursery`."""
        self.group, self._mending, self._nursery = group, mending, nursery
        self.proof.begin(trio.current_time())

    def leave(self) -> None:
        """The group does not run any more: nothing new begins."""
        self._nursery = None

    def stop(self) -> None:
        """The group is over in this process: answer all waiters."""
        self.leading.end()
        self.standing.hint = NO_LEADER
        self.settling.give_up(NO_LEADER)
        self.master.end()
        self._forwarder.stop()
        self.standing.stop()
        self.moved.note()

    @property
    def core(self) -> RaftCore | None:
        return self.group.core if self.group is not None else None

    @property
    def plain(self) -> bool:
        """Raft's rules alone are in force."""
        core = self.core
        return self.rules.raft_only(core) if core is not None else self._configured == RAFT

    @property
    def leads(self) -> bool:
        """Leader, perhaps not admitting yet."""
        return self.leading.term != 0

    @property
    def gone(self) -> bool:
        """Removed from the group: no leader will speak to this replica, nothing can be forwarded."""
        core = self.core
        return core is not None and self.group is not None and self.group.members.removed and not core.leader

    @property
    def serves(self) -> bool:
        """Raft: may what this log holds be shown, and given to other replicas?"""
        if self.trust.parted:
            return False
        return self.proof.given or self.proof.holds(self.core, trio.current_time())

    def wants_sync(self) -> bool:
        """Does a write count only when it is on the disk?"""
        core = self.core
        return self.rules.wants_sync(core) if core is not None else True

    @property
    def _running(self) -> RaftGroup:
        assert self.group is not None, "turns come while the group runs"
        return self.group

    # roles and entries

    def core_started(self, core: RaftCore) -> None:
        self.rules.uuid = str(self._running.hello()["uuid"])
        self.had_core = True
        self.settling.begin(core)

    def form_entries(self) -> None:
        self._form()

    def _form(self, *, all_of_it: bool = False) -> None:
        group, rules = self._running, self.rules
        short = group.core is not None and not rules.raft_only(group.core) and rules.short(group.core)
        self.leading.form_entries(group, short=short, all_of_it=all_of_it)

    def role_changed(self, change: RoleChange) -> None:
        group = self._running
        leads = change.role is CoreRole.LEADER
        self.standing.take_hint(group, change)
        if self.leads and (not leads or change.term != self.leading.term):
            self._stop_leading(self.standing.hint)
        if leads and not self.leads:
            assert self._nursery is not None, "roles change while the group runs"
            assert group.core is not None, "a leader has a core"
            self.master.begin(group, group.core, trio.current_time())
            self.leading.begin(self._nursery, group, change.term, change.noop_index)
        silent_ms = group.core.silence_ms if group.core is not None and not change.leader else None
        self.standing.publish(change.role, change.term, ready=self.leading.ready, silent_ms=silent_ms or 0)
        if change.leader or self.gone:
            self._forwarder.leader_changed()

    def _stop_leading(self, leader: LeaderHint) -> None:
        self.leading.end()
        self.master.end()
        if not self.plain:  # the next master may give up what this one took
            self.settling.give_up(leader)

    def began_admitting(self) -> None:
        self._forwarder.leader_changed()

    def became_ready(self, term: int) -> None:
        self.standing.publish(CoreRole.LEADER, term, ready=self.leading.ready)
        if not (self._running.settings.own.address or self.plain):
            self._running.call(self._part_from_slaves)

    def _part_from_slaves(self, core: RaftCore, now_ms: int) -> None:
        """A former master goes on alone: it waits for no slave any more."""
        with suppress(Refused):  # it leads no more: the next term comes here again
            self.place(core, moved(core, RAFT, self._ha))

    def advanced(self, core: RaftCore) -> None:
        committed = self.settling.advance(core, self.standing.hint)
        if committed and not self.trust.whole and core.log.term_at(core.commit) == core.term:
            assert self._nursery is not None, "commit moves while the group runs"
            self._nursery.start_soon(self.trust.prove())

    def members_changed(self, membership: Membership) -> None:
        self.moved.note()

    def ticked(self) -> None:
        now = trio.current_time()
        if now < self._next_sweep:
            return
        self._next_sweep = now + SWEEP_S
        self.standing.serving(self.serves or not self.plain)
        self.watch.look(self._running, now)
        if self.core is not None:
            self.core.behind = self.settling.behind
        self._mender.tick(now)
        self._sweep_master(now)
        if self.leading.ready and self.plain and not self.draining and self._nursery is not None:
            self.hand_over.rebalance(self._nursery, self._running, now, self.standing.hint)
        self.settling.settle(self.core, self.standing.hint)
        self._forwarder.tick(now)
        if self.leading.admitting:
            self._forwarder.leader_changed()  # what was parked while a transfer was tried
        self.moved.note()

    def _sweep_master(self, now: float) -> None:
        group = self._running
        core = group.core
        if core is None or not self.leads:
            return
        if self.master.sweep(group, core, now):
            core.recount(int(now * 1000))

    def place(self, core: RaftCore, membership: Membership, *, allow_two: bool = True) -> int:
        """Append a membership entry; what is open goes before it, since records carry their positions.

        Returns its index. Raises what the core raises; nothing has changed then.
        """
        membership = self._introduced(core, membership)
        self._form(all_of_it=True)
        index = core.change_membership(membership, int(trio.current_time() * 1000), allow_two=allow_two)
        if self.leading.admitting:
            self._source.rebase(end_of(core))  # at once: requests of this very turn come after it
        return index

    def _introduced(self, core: RaftCore, membership: Membership) -> Membership:
        """A group of one may have another peer address than its log says, or none: whoever joins has to know it."""
        me = membership.member(core.id)
        if core.membership is None or core.membership.voter_ids != (core.id,) or me is None:
            return membership
        address, uuid = self._running.settings.own.address, self._running.store_uuid
        stays_alone = membership.voters == (me,) and not membership.learners and detail_of(membership).strategy == RAFT
        if not (address or stays_alone):
            raise ChangeRefused(
                f"{core.id} listens for no other replica: in its configuration replace replicationStrategy=local by"
                f" enableDLegerCommitLog=true, dLegerSelfId={core.id} and dLegerPeers={core.id}-HOST:PORT;... with all"
                " members that it is to have, restart it, and ask again"
            )
        others = [member for member in membership.voters if member is not me]
        return replace(membership, voters=by_id(*others, replace(me, address=address, uuid=uuid)))

    def rewind_needed(self, to: EntryId) -> None:
        if self._nursery is not None and not self.rewinding.begun:
            self.rewinding.begun = True
            self._nursery.start_soon(self.rewinding.run, self._running, to)

    def parted(self, why: str) -> None:
        core = self._running.core
        assert core is not None, "a core found it"
        assert self._nursery is not None, "a core works while the group runs"
        group = self._running.settings.group
        log.error(
            "this log is of another history than the group's: the replica serves and votes no more",
            extra={"group": group, "node": core.id, "reason": why, "mended by": advice(group, core.id)},
        )
        at = core.parted_at
        self._nursery.start_soon(self.trust.part(StoredId(at.index, at.term, at.crc, at.end)))
        self.standing.serving(False)

    def replace_log(self) -> None:
        """Take a peer's log instead of this one."""
        self._mender.replace_log()

    # links

    def link_changed(self, node: str, *, up: bool) -> None:
        if up and self.group is not None:
            self.standing.link_came(self.group, node)
        if not up:
            self._mender.link_lost(node)
        self._forwarder.link_changed(node, up=up)

    def app_frame(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        self._forwarder.on_frame(node, fields, body)

    # damage and installation

    def core_stopped(self) -> None:
        self._stop_leading(NO_LEADER)
        self.standing.hint = NO_LEADER
        self.standing.publish(CoreRole.FOLLOWER, self.standing.present.term, ready=self.leading.ready)

    def log_released(self) -> None:
        if self._running.members.alone:  # nobody has another history, and nobody can mend this one
            self.proof.given = True
            self.settling.show_log()
        self._mender.log_released()

    @property
    def _mender(self) -> Mending:
        assert self._mending is not None, "made before the group runs"
        return self._mending

    def driver_message(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        self._mender.driver_message(node, fields, body)

    def install_needed(self, need: InstallNeeded) -> None:
        log.warning("a member needs entries that are gone here", extra={"peer": need.peer, "next": need.next})
        self._mender.offer_now()
