"""The `Replicator` for all strategies, built on a Raft group's core and driver (package `raft`).

Package `raft` implements consensus, and `master_slave` contains the differences for master-slave groups.
`RaftReplicator` exposes the replica's state, runs the group, and delegates requests to these per-replica components:

- `raft_events` is the group's host. It handles the events of the group's loop, and read barriers.
- `proposals` turns batches into entries, and sends their responses.
- `leadership` takes a leader from elected to ready, and publishes the current leader.
- `member_changes` and `promotion` append the membership entries that an operator requests. `member_changes` also
  transfers leadership.
- `storage`, `repair` and `master_slave.suspect_log` manage the store. Corruption in the log stops the core (no votes,
  no acknowledgements) but not the replica. The missing entries are fetched from peers, and then a new core starts.

`open_group` opens a replica in a fixed order. The log comes first, because it determines whether the store may
participate at all. Then comes the hard state, which only an empty store may lack, and then the check whether the last
shutdown may have lost entries. The listener comes last, because a replica counts as soon as its peers can reach it.

**Failure domain**: a broken invariant, a bug or a permanent disk failure ends `run` with GroupFailed, for this group
only. Its pending requests get UNKNOWN, and the broker process reopens the store with verification.
"""

from __future__ import annotations

import logging
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, cast

import trio

from broker.histogram import DISK_S, LATE_S, Histogram
from broker.replication.base import (
    GroupFailed,
    KnownLeader,
    MemberChangeRefused,
    MembershipChange,
    NotLeading,
    ReopenPlanned,
    Replicas,
    ReplicatorStatus,
    RoleEvent,
    StorageHealth,
)
from broker.replication.config import GroupConfig, RaftPeer
from broker.replication.fence import fenced_from, refusal, store_fence
from broker.replication.forwarding import Forwarder
from broker.replication.leadership import group_replicas, has_no_peer, replica_status
from broker.replication.master_slave.rules import RAFT, GroupRules, detail_of
from broker.replication.master_slave.suspect_log import Trust, TrustRefused, trust_log
from broker.replication.member_changes import MemberChanges
from broker.replication.membership import FORMING_TERM, GroupDetail
from broker.replication.promotion import Promotion, StrategyChanges, promote
from broker.replication.raft_events import GroupTurns
from broker.replication.repair import LogRepair
from broker.replication.storage import RaftStorage, ReplicatedStore, open_raft_storage
from broker.store.commit_mark import open_commit_mark
from broker.store.entry import Entry
from broker.store.errors import StoreError, StoreRefused
from broker.store.fs import FileSystem
from broker.store.recovery import Damage
from raft.core import RaftCore
from raft.core.types import Member, Membership
from raft.group import GroupHost, RaftGroup, RaftSettings
from raft.hard_state import HardStateFile
from raft.introduction import APP_0_3, Fenced, Introduction
from raft.node import RaftNode
from trimq.errors import first_cause

if TYPE_CHECKING:
    from broker.replication.base import EntrySource

__all__ = ["HARD_STATE_PATH", "GroupConfig", "RaftPeer", "RaftReplicator", "open_group"]


log = logging.getLogger(__name__)

HARD_STATE_PATH = "hard-state"
LINGER_S = 0.2
"""Time that a stopping replica waits for the leader to serve the requests that it has forwarded."""
LONE_START_S = 1.0
"""Time that startup waits for a single-replica group to be ready, so that its first clients find a leader."""


@asynccontextmanager
async def open_group(
    node: RaftNode,
    store: ReplicatedStore,
    fs: FileSystem,
    config: GroupConfig,
    rules: GroupRules,
    trust: Trust,
    host: GroupHost,
    rng: random.Random,
    *,
    founds: Callable[[], bool],
    commit: Callable[[], int],
    serves: Callable[[], bool],
    save_lost: Callable[[Sequence[str]], Awaitable[bool]],
    took: Callable[[float], None],
) -> AsyncIterator[tuple[RaftGroup, LogRepair]]:
    """Open a group and its `LogRepair`, without running them. Raises OSError or StoreRefused.

    `founds` returns whether an empty store may form the group, and `commit` the commit index. `serves` and `save_lost`
    are those of `LogRepair`. `took` receives the duration of each write and its fsync, in seconds.
    """
    if await fenced_from(fs) is not None:
        raise refusal()
    members = config.members()
    own = next(member for member in members if member.id == config.node_id)
    storage = await open_raft_storage(
        store.log,
        fs,
        own,
        _detail(config),
        wall_ms=store.clock.wall_ms,
        # covers commits of an earlier core that are not dispatched yet
        committed=lambda: max(store.dispatched, commit()),
    )
    # If later entries share the term of entry 1, no vote has been cast yet (`storage.py`).
    last = store.log.last
    voted = store.log.formed and not (last.term == FORMING_TERM and last.index > 1)
    hard = await HardStateFile.open(fs, HARD_STATE_PATH, store_empty=not voted)
    try:
        if not own.address:
            _check_alone(storage.membership, own, hard.state.store_uuid)
        await trust.validate(store.log)
        storage.has_diverged = trust.has_diverged
        settings = RaftSettings(
            cluster=config.cluster,
            group=config.group,
            node_id=config.node_id,
            peers=members,
            client_address=config.client_addr,
            listen_host=config.listen_host,
            rules=rules,
            founds=founds,
            joins=config.strategy != RAFT,
        )
        transport = await node.transport(settings.own_address, settings.listen_host)
        incarnation = rng.getrandbits(48)
        group = RaftGroup(node, transport, settings, storage, hard, host, rng, incarnation, took)
        repair = LogRepair(group, storage, hard, store, commit, serves, save_lost, incarnation)
        store.log.on_fault = lambda _fault: group.wake()  # any task may find a fault, and the loop must handle it
        yield group, repair
    finally:
        store.log.on_fault = None
        with trio.CancelScope(shield=True):  # waits only for the disk
            await hard.aclose()


def _check_alone(found: Membership | None, own: Member, uuid: str) -> None:
    """Raise StoreRefused unless this replica, which has no peer address, is the only member that the log lists.

    Other members may have continued without this replica, which it could not detect.
    """
    members = (*found.voters, *found.learners) if found is not None else (own,)
    ids = [member.id for member in members]
    if ids == [own.id]:
        return
    me = next((member for member in members if uuid and member.uuid == uuid), own)
    detail = detail_of(found)
    if len(ids) == 1:
        remedy = f"set dLegerSelfId={ids[0]}"
    elif detail.strategy == RAFT:
        peers = ";".join(f"{member.id}-{member.address}" for member in members)
        remedy = f"replace that key with enableDLegerCommitLog=true, dLegerSelfId={me.id} and dLegerPeers={peers}"
    elif detail.master == me.id:
        remedy = f"replace that key with brokerRole={detail.strategy.upper()}_MASTER"
    else:
        remedy = f"replace that key with brokerRole=SLAVE and brokerId={me.rank}"
    if len(ids) > 1:
        remedy = f"if they are gone for good, run trimq broker recover with this configuration; otherwise {remedy}"
    raise StoreRefused(
        f"this store's replica group has the members {', '.join(ids)}, but replicationStrategy=local would run "
        f"{own.id} alone, without messages that the others may have accepted since: {remedy}"
    )


def _detail(config: GroupConfig) -> GroupDetail:
    """Return the settings of a group that this replica forms."""
    detail = GroupDetail(strategy=config.strategy, segment_bytes=config.segment_bytes)
    return detail if config.strategy == RAFT else config.ha.applied(detail, config.node_id)


class RaftReplicator:
    """The `Replicator` of a Raft group, and the `ForwardHost` of its forwarder."""

    def __init__(
        self,
        node: RaftNode,
        store: ReplicatedStore,
        source: EntrySource,
        config: GroupConfig,
        fs: FileSystem,
        rng: random.Random,
    ) -> None:
        self.node_id = config.node_id
        self.config = config
        self.forwarder = Forwarder(self, node.config.election_ms)
        self.failed = trio.Event()
        """Set when this group stopped because of a broken invariant or a bug."""
        self.may_found = config.strategy == RAFT
        """Whether an empty store may form the group. `broker.cluster.joining` sets this."""
        self.disk_writes, self.late = Histogram(DISK_S), Histogram(LATE_S)
        """Histograms, in seconds, of each write with its fsync and of the delay of each tick."""
        self._node = node
        self._store = store
        self._source = source
        self._fs = fs
        self._rng = rng
        self._failure = ""
        self._turns = turns = GroupTurns(config, store, source, self.forwarder, fs, rng)
        self._role_state = turns.role_state
        self._leading = turns.leading
        self.proposals = turns.proposals
        self._master = turns.master
        self._moved = turns.moved
        self._changes = MemberChanges(self._leading, self._moved, turns.place)
        self._moves = StrategyChanges(config.ha, self._leading, self._moved, turns.place, lambda: self.proposals.commit)
        source.attach(self.proposals)

    # state

    @property
    def strategy(self) -> str:
        """The strategy in the latest membership entry, or the configured one if there is no entry yet."""
        core = self._core
        return detail_of(core.membership).strategy if core is not None and core.membership else self.config.strategy

    @property
    def detail(self) -> GroupDetail:
        core = self._core
        return detail_of(core.membership) if core is not None and core.membership else _detail(self.config)

    def on_members_changed(self, callback: Callable[[], None]) -> None:
        self._turns.on_members.append(callback)

    @property
    def in_sync(self) -> tuple[str, ...]:
        """On a master, the in-sync replicas, including itself."""
        return self._master.in_sync if not self._turns.plain else ()

    @property
    def role(self) -> RoleEvent:
        return self._role_state.present

    @property
    def is_ready(self) -> bool:
        return self._leading.ready

    @property
    def admitting(self) -> bool:
        return self.proposals.admitting

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader, even if it is not admitting yet (`ForwardHost`)."""
        return self._turns.leads

    @property
    def gone(self) -> bool:
        """Whether this replica was removed and has no leader, so that nothing can be forwarded (`ForwardHost`)."""
        return self._turns.gone

    @property
    def has_capacity(self) -> bool:
        return self.proposals.has_capacity

    @property
    def serves_reads(self) -> bool:
        if self._turns.plain:
            return self._turns.serves and not self.gone  # it would never hear of a revoked account
        core = self._core
        if core is None:
            return self._turns.had_core and not self._turns.rewinding.begun
        if self.leads:
            return True
        # The next master's first entry names that master, and no entry after it has been abandoned.
        return detail_of(core.membership).master != self.node_id

    @property
    def leader(self) -> KnownLeader:
        return self._role_state.hint

    @property
    def replicas(self) -> Replicas:
        return group_replicas(self._group, self.config, strategy=self.strategy, in_sync=self.in_sync)

    @property
    def _group(self) -> RaftGroup | None:
        return self._turns.group

    @property
    def _core(self) -> RaftCore | None:
        return self._turns.core

    @property
    def avoided(self) -> str:
        return self._turns.hand_over.balance.avoided

    @avoided.setter
    def avoided(self, node: str) -> None:
        self._turns.hand_over.balance.avoided = node

    @property
    def wrong_clocks(self) -> frozenset[str]:
        """The nodes that lead only if no other can, because their clocks are wrong."""
        return self._turns.hand_over.balance.wrong_clocks

    @wrong_clocks.setter
    def wrong_clocks(self, nodes: frozenset[str]) -> None:
        self._turns.hand_over.balance.wrong_clocks = nodes

    @property
    def incomplete(self) -> frozenset[str]:
        """Likewise, because their oldest log files were deleted."""
        return self._turns.hand_over.balance.incomplete

    @incomplete.setter
    def incomplete(self, nodes: frozenset[str]) -> None:
        self._turns.hand_over.balance.incomplete = nodes

    def check_when_elected(self, is_unfit: Callable[[], Awaitable[bool]]) -> None:
        """Let each term begin with this check. If it is true, the replica hands over before it accepts anything."""
        self._turns.is_unfit = is_unfit

    def check_expired_entries(self, was_lost: Callable[[int, int], bool]) -> None:
        """Use this function of a term and an end position when a replica asks about an entry that has expired here."""
        self._turns.diverged.was_lost = was_lost

    @property
    def unlinked_voters(self) -> Sequence[str]:
        if self._group is None or self.strategy != RAFT:
            return ()
        members = self._group.members
        return [node for node in members.other_voters if not members.connected(node)]

    @property
    def identity(self) -> Introduction:
        return self._group.introduction if self._group is not None else Introduction(self.node_id, "", "", 0, 0)

    @property
    def accepted_loss(self) -> int:
        """The last term that began with a log of which an operator accepted that it may lack entries, or 0."""
        return max(self.identity.recovered, self._turns.trust.accepted_in)

    @property
    def lost_tail(self) -> int:
        """The last term that began with a promotion or a power loss that may have taken served entries, or 0."""
        return self._turns.trust.lost_tail_in

    def allow_founding(self, *, allowed: bool) -> None:
        self.may_found = allowed
        if self._group is not None:
            self._group.wake()

    def learn_of_recovery(self, lineage: int, term: int) -> None:
        if self._group is not None and self.identity.predates(lineage, term):
            self._group.fail(Fenced(term))

    def visible(self) -> int:
        return self.proposals.visible

    def subscribe(self) -> AsyncIterator[RoleEvent]:
        return self._role_state.subscribe()

    def status(self) -> ReplicatorStatus:
        return replica_status(
            group=self._group,
            store=self._store,
            node_id=self.node_id,
            present=self._role_state.present,
            history=self._role_state.history,
            leader=self.leader,
            commit=self.proposals.commit,
            visible=self.visible(),
            failure=self._failure,
            has_diverged=self._turns.trust.has_diverged,
            diverged=self._turns.diverged.files,
            strategy=self.strategy,
        )

    # operations

    async def capacity(self) -> None:
        while True:
            if not self.admitting:
                raise NotLeading(self.leader)
            if self.has_capacity:
                break
            await self._moved.wait()
        await trio.lowlevel.checkpoint()

    async def barrier(self) -> int:
        if not self._leading.ready or self._group is None:
            raise NotLeading(self.leader)
        index = await self._turns.barriers.wait(self._group)
        if index is None:
            raise NotLeading(self.leader)
        await self._store.wait_dispatched(index)
        return self._store.dispatched_end

    async def transfer(self, target: str | None = None) -> None:
        group = self._group
        if group is None or not self.leads:
            raise NotLeading(self.leader)
        await self._turns.hand_over.transfer(group, target, self.leader)

    async def change(self, change: MembershipChange) -> None:
        if self._group is None or not self.leads:
            raise NotLeading(self.leader)
        if not self._turns.plain:
            raise MemberChangeRefused(
                f"the group uses the {self.strategy} strategy: its slaves join automatically when they start"
            )
        await self._changes.make(self._group, change, self.leader)

    async def drain(self) -> None:
        """Stop admitting, wait until all entries are settled, and transfer leadership if another replica can lead.

        Then wait for the forwarded requests: a pop's messages would otherwise stay hidden for their whole lease.
        """
        self.proposals.draining = True
        while self._leading.admitting and (self._source.in_flight.unsettled or self._source.in_flight.has_work()):
            await self._moved.wait()
        if self._group is not None and self.leads and self._turns.plain and len(self.replicas.voters) > 1:
            await self._turns.hand_over.leave(self._group, self.leader)
        with trio.move_on_after(LINGER_S):
            while not self.leads and (self.forwarder.parked_bytes or self.forwarder.in_flight_bytes):
                await self._moved.wait()
        await trio.lowlevel.checkpoint()

    # running

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Participate in the group until cancelled.

        Calls `started()` once the peer listener is bound; readiness is reported later, as a role event. Before
        `started`, raises the error that prevents participation (OSError, WrongStore). Afterwards raises GroupFailed:
        the group has stopped in this process, its pending requests are completed, and the store must be reopened.
        """
        started = False

        def note_started() -> None:
            nonlocal started
            started = True
            task_status.started()

        try:
            await self._run(note_started)
        except Exception as error:
            if isinstance(fenced := first_cause(error), Fenced):
                self._failure = str(fenced)
                with trio.CancelScope(shield=True):  # waits only for the disk
                    await store_fence(self._fs, fenced.term)
                raise refusal() from None
            if isinstance(refused := first_cause(error), StoreRefused):
                self._failure = str(refused)
                raise refused from None
            if not started:
                raise
            planned = first_cause(error)
            if isinstance(planned, ReopenPlanned):
                log.info(
                    "stopping the group to reopen its store", extra={"group": self.config.group, "reason": str(planned)}
                )
                self._failure = str(planned)
                raise planned from None
            self._fail(error)
            if self._store.failure is not None and self._store.log.fault is None:
                raise self._store.failure from error  # the caller reopens the store and needs this cause
            raise GroupFailed(self._failure) from error
        finally:
            self._turns.stop()

    async def _run(self, started: Callable[[], None]) -> None:
        turns = self._turns
        opened = open_group(
            self._node,
            self._store,
            self._fs,
            self.config,
            turns.rules,
            turns.trust,
            turns,
            self._rng,
            founds=lambda: self.may_found,
            commit=lambda: max(self.proposals.commit, self.proposals.mark.index),
            serves=lambda: turns.serves or not turns.plain,
            save_lost=turns.save_lost,
            took=self.disk_writes.add,
        )
        async with open_commit_mark(self._fs, self._store.log) as self.proposals.mark, opened as (group, repair):
            self._node.on_late.append(self.late.add)
            try:
                async with trio.open_nursery() as nursery:
                    turns.attach(group, repair, nursery)
                    nursery.start_soon(repair.run)
                    nursery.start_soon(turns.watch.flush)
                    await nursery.start(self.proposals.run)
                    await nursery.start(group.run)
                    nursery.start_soon(self.forwarder.run)
                    nursery.start_soon(turns.diverged.run, lambda: turns.trust.has_diverged)
                    if group.members.alone and self._store.log.fault is None and (self.formed or self.may_found):
                        with trio.move_on_after(LONE_START_S):
                            await self._until_ready()
                    started()
            finally:
                self._node.on_late.remove(self.late.add)
                turns.leave()

    async def _until_ready(self) -> None:
        async for event in self.subscribe():
            if event.ready:
                return

    def _fail(self, error: BaseException) -> None:
        cause = first_cause(error)
        self._failure = f"{type(cause).__name__}: {cause}"
        log.error(
            "group failed and was stopped; the process keeps running",
            extra={"group": self.config.group, "node": self.node_id, "error": self._failure},
            exc_info=error,
        )
        self.failed.set()

    def _check_alive(self) -> RaftGroup:
        if self._group is None or self._failure:
            raise GroupFailed(self._failure or "the group is not running")
        return self._group

    # master-slave

    async def set_strategy(self, strategy: str, *, required: int = 0) -> int:
        """Change the group's strategy online, and return the index of the entry once it is committed.

        Producers and consumers are not interrupted. Until the entry is committed, the old and the new rules both apply.
        Raises NotLeading or MoveRefused.
        """
        group = self._check_alive()
        if not self.leads:
            raise NotLeading(self.leader)
        return await self._moves.make(group, strategy, required, self._master.in_sync)

    async def promote(self, *, force: bool = False) -> Promotion:
        """Make this replica the master, on an operator's command. Raises PromotionRefused."""
        return await promote(self._check_alive(), self._turns.rules, force=force)

    async def trust_log(self, *, accept_loss: bool) -> str:
        """On an operator's command, trust this suspect replica's log, or replace a diverged log with a peer's.

        Returns a description of what may be lost. Raises TrustRefused.
        """
        turns = self._turns
        if self._store.log.lacks_start and self.status().health is StorageHealth.OK:
            return await self._accept_start(accept_loss=accept_loss)
        unsaved = accept_loss and turns.trust.has_diverged and not await self._save_diverged()
        lost = await trust_log(self._check_alive(), turns.trust, turns.replace_log, accept_loss=accept_loss)
        if unsaved:
            lost += ". They were not saved: the leader runs an earlier version"
        log.warning("an operator accepted data loss", extra={"group": self.config.group, "may_lose": lost})
        return lost

    @property
    def lone_damage(self) -> Damage | None:
        """The damage of a log that no other replica has."""
        fault = self._store.log.fault
        return fault.damage if fault is not None and has_no_peer(self._check_alive()) else None

    def founding_entry(self) -> Entry | None:
        return cast(RaftStorage, self._check_alive().storage).founding_entry()

    async def give_up_tail(self, position: int) -> None:
        """Before the log is cut, save its messages, and note that consumers may have read further. Raises OSError."""
        await self._turns.diverged.save_from(position)
        await self._turns.trust.accept()

    def reopen(self, reason: str) -> None:
        self._turns.reopen(reason)

    async def _accept_start(self, *, accept_loss: bool) -> str:
        lost = (
            f"consumers skip the messages in the deleted log files whenever {self.node_id} leads, and its log replaces "
            "that of a replica that is too far behind"
        )
        if not accept_loss:
            raise TrustRefused(f"{lost}. To accept the loss, pass --accept-loss")
        await self._store.log.accept_start()
        log.warning("an operator accepted data loss", extra={"group": self.config.group, "may_lose": lost})
        return lost

    async def _save_diverged(self) -> bool:
        """Save a diverged log's messages. Return False if the leader's version is too old. Raises TrustRefused."""
        try:
            if await self._turns.diverged.save_fork():
                return True
        except (OSError, StoreError) as error:
            raise TrustRefused(f"cannot save the messages that only {self.node_id} has: {error}") from None
        leader = self.leader.leader_id
        if leader and self.reachable(leader) and leader not in self.peers_from(APP_0_3):
            return False
        raise TrustRefused(
            f"{self.node_id} needs a leader to determine which messages only it has: try again. If too few other "
            "replicas remain to elect one, continue from one of them with trimq broker recover"
        )

    def admit_slave(self, member: Member) -> str:
        """On the master, admit a slave and return the peer address to follow. Raises NotLeading or JoinRefused."""
        group = self._check_alive()
        if not self._leading.ready:
            raise NotLeading(self.leader)
        return self._master.admit(group, member, self.strategy)

    def follow(self, member: Member) -> None:
        """Connect to a member that is not in the log yet: a slave's master, or a peer of an empty replica."""
        self._check_alive().members.invite(member)

    def introduction(self) -> Member:
        """Return the member record with which this replica requests to join."""
        group = self._check_alive()
        hello = group.hello()
        return Member(
            id=self.node_id,
            rank=self.config.ha.rank,
            address=str(group.settings.own_address),
            client_address=self.config.client_addr,
            uuid=str(hello["uuid"]),
        )

    @property
    def formed(self) -> bool:
        """Whether the store already belongs to a group."""
        return self._store.log.formed

    # links (ForwardHost)

    def reachable(self, node_id: str) -> bool:
        return self._group is not None and self._group.members.connected(node_id)

    def peers_from(self, app_version: int) -> list[str]:
        if self._group is None:
            return []
        introductions = self._group.members.introductions
        return sorted(node for node, each in introductions.items() if each.app >= app_version and self.reachable(node))

    def send_app(self, node_id: str, fields: Sequence[Any], body: Sequence[bytes | memoryview]) -> bool:
        link = self._group.members.link(node_id) if self._group is not None else None
        return link is not None and link.send_data(self.config.group, fields, body, app=True)
