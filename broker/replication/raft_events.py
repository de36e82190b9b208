"""Handles the events of a Raft group, within the turns of the group's loop.

`GroupTurns` is the group's host (`raft.group`). All its methods are synchronous and run between two steps of the core,
so a decision is carried out on the same state that it was based on. It starts and ends roles, and checks deadlines in a
sweep every 50 ms. Work that outlasts a turn runs as a task of one of its components. Client messages take another path
(`proposals.py`).

`Barriers` provides linearizable reads. All callers that arrive before a ReadIndex request reaches the core share one
round of heartbeats.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import trio

from broker.replication.base import NO_LEADER, KnownLeader
from broker.replication.config import (
    SWEEP_S,
    GroupConfig,
)
from broker.replication.diverged import EVERY_INDEX, DivergedMessages
from broker.replication.leadership import HistoryCheck, Leading, ProgressSignal, RoleState, end_of
from broker.replication.master_slave.master import Master
from broker.replication.master_slave.rules import RAFT, GroupRules, detail_of
from broker.replication.master_slave.suspect_log import Rewinding, Trust, advice
from broker.replication.member_changes import LeadershipTransfer
from broker.replication.membership import by_id
from broker.replication.promotion import moved
from broker.replication.proposals import Proposals
from broker.replication.repair import LogRepair
from broker.replication.storage import ReplicatedStore, StoreWatch
from broker.store.entry import StoredEntryId
from raft.core import RaftCore
from raft.core.messages import InstallNeeded, RoleChange
from raft.core.types import ChangeRefused, EntryId, Membership, RaftRefused
from raft.core.types import Role as CoreRole
from raft.group import RaftGroup

if TYPE_CHECKING:
    from broker.replication.base import EntrySource
    from broker.replication.forwarding import Forwarder
    from broker.store.fs import FileSystem

__all__ = ["Barriers", "GroupTurns"]

log = logging.getLogger(__name__)


class _Round:
    def __init__(self) -> None:
        self.responded = trio.Event()
        self.index: int | None = None

    def done(self, index: int | None) -> None:
        self.index = index
        self.responded.set()


class Barriers:
    """Batches the ReadIndex requests of one group."""

    def __init__(self) -> None:
        self._open: _Round | None = None

    async def wait(self, group: RaftGroup) -> int | None:
        """Return the index that must be dispatched to see all acknowledged writes, or None if leadership was lost."""
        waiting = self._open
        if waiting is None:
            waiting = self._open = _Round()
            group.barrier(waiting.done, requested=self._left)
        await waiting.responded.wait()
        return waiting.index

    def _left(self) -> None:
        """Close the open round once its request has reached the core. Later callers need a new one."""
        self._open = None


class GroupTurns:
    """One replica's `GroupHost`, and the components that it drives. `attach` attaches the group."""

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
        self.had_core = False
        """Whether a core has started since the store was opened."""
        self.is_unfit: Callable[[], Awaitable[bool]] | None = None
        self.on_members: list[Callable[[], None]] = []
        self.moved = ProgressSignal()
        self.role_state = RoleState(config.group, config.node_id)
        self.proof = HistoryCheck()
        self.barriers = Barriers()
        self.leading = Leading(self, store, source, self.moved)
        self.hand_over = LeadershipTransfer(config.group, source, self.leading, self.moved, rng)
        self.master = Master(config.ha, self.rules, config.group, self.place)
        self.watch = StoreWatch(config.group, store, self.wants_sync)
        self.trust = Trust(fs, config.boot_id, self.rules)
        self.proposals = Proposals(
            store,
            source.in_flight,
            self.leading,
            self.role_state,
            self.master,
            self.trust,
            self.rules,
            config.ha,
            self.moved,
            forwarder.receipts,
        )
        self.respond = self.proposals.respond
        self.advanced = self.proposals.advanced
        self.diverged = DivergedMessages(
            config.group, store.log, store.fs, forwarder, lambda: self.role_state.hint.leader_id
        )
        self.rewinding = Rewinding(config.group, store.log, fs, self.diverged)
        self._source = source
        self._forwarder = forwarder
        self._config = config
        self._repairing: LogRepair | None = None
        self._nursery: trio.Nursery | None = None
        self._next_sweep = 0.0

    def attach(self, group: RaftGroup, repair: LogRepair, nursery: trio.Nursery) -> None:
        """Attach the group before it runs. Work that outlasts a turn is started in `nursery`."""
        self.group, self._repairing, self._nursery = group, repair, nursery
        self.proposals.group = group
        self.proof.begin(trio.current_time())

    def leave(self) -> None:
        """Stop starting tasks, because the group no longer runs."""
        self._nursery = None

    def stop(self) -> None:
        """Complete all pending requests, because the group has stopped in this process."""
        self.leading.end()
        self.role_state.hint = NO_LEADER
        self.proposals.give_up(NO_LEADER)
        self.master.end()
        self._forwarder.stop()
        self.role_state.stop()
        self.moved.note()

    @property
    def core(self) -> RaftCore | None:
        return self.group.core if self.group is not None else None

    @property
    def plain(self) -> bool:
        """Whether only the Raft rules apply."""
        core = self.core
        return self.rules.raft_only(core) if core is not None else self._config.strategy == RAFT

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader, even if it is not admitting yet."""
        return self.leading.term != 0

    @property
    def gone(self) -> bool:
        """Whether this replica was removed from the group and has no leader, so that nothing can be forwarded."""
        core = self.core
        return core is not None and self.group is not None and self.group.members.removed and not core.leader

    @property
    def serves(self) -> bool:
        """Whether, under Raft, this log may be served to clients and other replicas."""
        if self.trust.has_diverged:
            return False
        return self.proof.given or self.proof.holds(self.core, trio.current_time())

    def wants_sync(self) -> bool:
        """Return whether a write counts only after an fsync."""
        core = self.core
        return self.rules.wants_sync(core) if core is not None else True

    @property
    def _running(self) -> RaftGroup:
        assert self.group is not None, "turns occur only while the group runs"
        return self.group

    # roles and entries

    def core_started(self, core: RaftCore) -> None:
        self.rules.uuid = str(self._running.hello()["uuid"])
        self.had_core = True
        self.proposals.begin(core)

    def role_changed(self, change: RoleChange) -> None:
        group = self._running
        leads = change.role is CoreRole.LEADER
        self.role_state.take_hint(group, change)
        if self.leads and (not leads or change.term != self.leading.term):
            self._stop_leading(self.role_state.hint)
        if leads and not self.leads:
            assert self._nursery is not None, "roles change only while the group runs"
            assert group.core is not None, "a leader has a core"
            self.trust.lead(group.core, change.term)
            self.master.begin(group, group.core, trio.current_time())
            self.leading.begin(self._nursery, group, change.term, change.noop_index)
            membership = group.core.membership
            for problem in self._config.overridden(detail_of(membership), membership.voters if membership else ()):
                log.warning("a setting is not in effect", extra={"group": self._config.group, "problem": problem})
        silent_ms = group.core.silence_ms if group.core is not None and not change.leader else None
        self.role_state.publish(change.role, change.term, ready=self.leading.ready, silent_ms=silent_ms or 0)
        if change.leader or self.gone:
            self._forwarder.leader_changed()

    def _stop_leading(self, leader: KnownLeader) -> None:
        self.leading.end()
        self.master.end()
        if not self.plain:  # the next master may discard entries that this one accepted
            self.proposals.give_up(leader)

    async def elected(self) -> None:
        may_hand_over = self.plain and bool(self._running.members.other_voters)
        if may_hand_over and self.is_unfit is not None and await self.is_unfit():
            await self.hand_over.decline(self._running)

    def began_admitting(self) -> None:
        self._forwarder.leader_changed()

    def became_ready(self, term: int) -> None:
        self.role_state.publish(CoreRole.LEADER, term, ready=self.leading.ready)
        if not (self._running.settings.own.address or self.plain):
            self._running.call(self._switch_to_raft)

    def _switch_to_raft(self, core: RaftCore, now_ms: int) -> None:
        """Switch a former master that now runs alone to Raft, so that it no longer waits for slaves."""
        with suppress(RaftRefused):  # no longer the leader; the next term tries again
            self.place(core, moved(core, RAFT, self._config.ha))

    def members_changed(self, membership: Membership) -> None:
        self.moved.note()
        for notify in self.on_members:
            notify()

    def ticked(self) -> None:
        self.proposals.tick()
        now = trio.current_time()
        if now < self._next_sweep:
            return
        self._next_sweep = now + SWEEP_S
        self.role_state.serving(self.serves or not self.plain)
        self.watch.check(self._running, now)
        if self.core is not None:
            self.core.behind = self.proposals.behind
        self._repairer.tick(now)
        self._sweep_master(now)
        if self.leading.ready and self.plain and not self.proposals.draining and self._nursery is not None:
            self.hand_over.rebalance(self._nursery, self._running, now, self.role_state.hint)
            if self.core is not None and self._with_moves(self.core) is not None:
                self._running.call(self._record_moves)
        self.proposals.settle(self.core, self.role_state.hint)
        self._forwarder.tick(now)
        if self.leading.admitting:
            self._forwarder.leader_changed()  # release requests that were parked during a failed transfer
        self.moved.note()

    def _sweep_master(self, now: float) -> None:
        group = self._running
        core = group.core
        if core is None or not self.leads:
            return
        if self.master.sweep(group, core, now):
            core.recount(int(now * 1000))

    def _with_moves(self, core: RaftCore) -> Membership | None:
        """Return the membership with the new addresses of the members that have moved, or None if none has."""
        old = core.membership
        if old is None or len(old.voters) < 2:  # see `_introduced`
            return None
        new = self._running.members.as_found(old)
        return None if new == old else new

    def _record_moves(self, core: RaftCore, now_ms: int) -> None:
        if self.leading.ready and (membership := self._with_moves(core)) is not None:
            with suppress(RaftRefused):  # another change or a transfer is under way, so the next sweep tries again
                self.place(core, membership)

    def place(self, core: RaftCore, membership: Membership, *, allow_two: bool = True) -> int:
        """Append a membership entry and return its index. On RaftRefused, the membership is unchanged.

        The open batch is proposed first, because its records already contain their log positions.
        """
        membership = self._introduced(core, membership)
        now_ms = int(trio.current_time() * 1000)
        self.proposals.propose_all(core, now_ms)
        before, after = detail_of(core.membership).required, detail_of(membership).required
        index = core.change_membership(membership, now_ms, allow_two=allow_two)
        absent = sorted(set(membership.voter_ids).difference(self.master.in_sync))
        if before and after and before != after:
            log.info("required replicas changed", extra={"group": self._config.group, "before": before, "now": after})
        if absent and 0 < after < before:
            log.warning(
                "fewer replicas are required now; do not promote an absent slave before it has caught up",
                extra={"group": self._config.group, "absent": ",".join(absent)},
            )
        if self.leading.admitting:
            self._source.rebase(end_of(core))  # immediately, since requests admitted in this turn must follow it
        return index

    def _introduced(self, core: RaftCore, membership: Membership) -> Membership:
        """Update a sole voter's addresses, which may be outdated or missing in the log, for joining replicas."""
        me = membership.member(core.id)
        if core.membership is None or core.membership.voter_ids != (core.id,) or me is None:
            return membership
        address, uuid = self._running.settings.own.address, self._running.store_uuid
        stays_alone = membership.voters == (me,) and not membership.learners and detail_of(membership).strategy == RAFT
        if not (address or stays_alone):
            raise ChangeRefused(
                f"{core.id} has no peer address: in its configuration, replace replicationStrategy=local with "
                f"enableDLegerCommitLog=true, dLegerSelfId={core.id} and dLegerPeers={core.id}-HOST:PORT;... "
                "listing all intended members, then restart it and try again"
            )
        others = [member for member in membership.voters if member is not me]
        me = replace(me, address=address, client_address=self._running.settings.client_address, uuid=uuid)
        return replace(membership, voters=by_id(*others, me))

    def rewind_needed(self, to: EntryId) -> None:
        if self._nursery is not None and not self.rewinding.begun:
            self.rewinding.begun = True
            self._nursery.start_soon(self.rewinding.run, self._running, to)

    def on_divergence(self, why: str) -> None:
        core = self._running.core
        assert core is not None, "only a core detects divergence"
        assert self._nursery is not None, "a core exists only while the group runs"
        group = self._running.settings.group
        log.error(
            "the log has diverged from the group's history; the replica no longer serves reads or votes",
            extra={"group": group, "node": core.id, "reason": why, "remedy": advice(group, core.id)},
        )
        at = core.diverged_at
        self._nursery.start_soon(self.trust.part(StoredEntryId(at.index, at.term, at.crc, at.end)))
        self.role_state.serving(False)

    async def save_lost(self, peers: Sequence[str]) -> bool:
        """Save what this replica may have acknowledged and the peers lack. Return whether that is done."""
        core = self.core  # a damaged log has none, and cannot tell how much was committed
        return await self.diverged.save_if_lost(core.commit if core is not None and self.plain else EVERY_INDEX, peers)

    def reopen(self, reason: str) -> None:
        self._repairer.reopen(reason)

    def replace_log(self) -> None:
        """Replace this log with a peer's."""
        self._repairer.replace_log()

    # links

    def link_changed(self, node: str, *, up: bool) -> None:
        if up and self.group is not None:
            self.role_state.link_up(self.group, node)
        if not up:
            self._repairer.link_lost(node)
        self._forwarder.link_changed(node, up=up)

    def app_frame(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        self._forwarder.on_frame(node, fields, body)

    # damage and installation

    def waiting(self) -> None:
        self._forwarder.tick(trio.current_time())

    def core_stopped(self) -> None:
        self._stop_leading(NO_LEADER)
        self.role_state.hint = NO_LEADER
        self.role_state.publish(CoreRole.FOLLOWER, self.role_state.present.term, ready=self.leading.ready)

    def log_released(self) -> None:
        if self._running.members.alone:  # without peers there is no other history, and no source for a repair
            self.proof.given = True
            self.proposals.serve_damaged_log()
        self._repairer.log_released()

    @property
    def _repairer(self) -> LogRepair:
        assert self._repairing is not None, "created before the group runs"
        return self._repairing

    def driver_message(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        self._repairer.driver_message(node, fields, body)

    def install_needed(self, need: InstallNeeded) -> None:
        log.warning("a member needs entries that were deleted here", extra={"peer": need.peer, "next": need.next})
        self._repairer.offer_now()
