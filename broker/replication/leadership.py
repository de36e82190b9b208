"""The stages of a replica's term as leader, and the publication of its role.

The stages follow each other in order, and each can fall back to `FOLLOWER`:

| stage | reached when | effect |
|---|---|---|
| `ELECTED` | the core wins the election | the source scans all undispatched entries, in order (`LogTail`) |
| `ADMITTING` | the scan is complete | requests are accepted, and their entries follow the no-op |
| `READY` | the no-op is committed and dispatched | a role event enables leader-only reads and the leader's tasks |
| `FOLLOWER` | a turn detects that the term has ended | the source drops its view and its open batch |

Other components learn the replica's role and leader from role events; clients, operators and metrics use its status.
The core reports the leader only by id. `RoleState` adds the leader's client address, which may become known later (when
its link comes up), and whether the leader is ready.

`HistoryCheck` decides whether this replica's data may be served, since the group may have continued without it.

Role events are published on a `RoleBoard`, which keeps only the latest. So a slow subscriber never blocks the group's
loop, and never sees a stale event after a newer one. Recent events are also kept with their times for operators,
because an election ends too quickly to be observed by polling.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol, cast

import trio

from broker.replication.base import (
    NO_LEADER,
    FollowerStatus,
    KnownLeader,
    PastRole,
    ReplicaRole,
    Replicas,
    ReplicatorStatus,
    RoleEvent,
    StorageHealth,
)
from broker.replication.config import GroupConfig
from broker.replication.master_slave.rules import RAFT
from broker.replication.master_slave.suspect_log import advice
from broker.replication.storage import ReplicatedStore
from broker.store.entry import StoredEntryId
from raft.core import RaftCore
from raft.core.messages import RoleChange
from raft.core.types import EntryLike, Member, StorageFault
from raft.core.types import Health as CoreHealth
from raft.core.types import Role as CoreRole
from raft.group import RaftGroup
from raft.log_writer import STALLED_S
from raft.storage import LogStorage, StorageDamaged
from trimq.wire.body.group import DAMAGED_ALONE, DIVERGED, INCOMPLETE

if TYPE_CHECKING:
    from broker.replication.base import EntrySource
    from broker.store.entry import Entry

__all__ = [
    "ROLES",
    "HistoryCheck",
    "LeaderStage",
    "Leading",
    "LeadingHost",
    "LogTail",
    "ProgressSignal",
    "RoleBoard",
    "RoleState",
    "end_of",
    "group_replicas",
    "has_no_peer",
    "replica_status",
]

log = logging.getLogger(__name__)


SLICE_BYTES = 256 << 10
"""Number of bytes to scan before yielding to the event loop."""


class LogTail:
    """Iterates over the entries (dispatched, last]. `dispatched` is read when the first entry is requested.

    Raises StorageDamaged or OSError.
    """

    def __init__(self, core: RaftCore, storage: LogStorage, store: ReplicatedStore) -> None:
        self.count = 0
        self._core = core
        self._storage = storage
        self._store = store
        self._last = core.last.index
        self._next = 0
        self._ready: list[EntryLike] = []
        self._at = 0
        self._unyielded = 0

    def __aiter__(self) -> AsyncIterator[Entry]:
        return self

    async def __anext__(self) -> Entry:
        if self._next == 0:
            self._next = self._store.dispatched + 1
        if self._at == len(self._ready):
            await self._fill()
        entry = self._ready[self._at]
        self._at += 1
        self.count += 1
        self._unyielded += len(entry.data)
        if self._unyielded > SLICE_BYTES:
            self._unyielded = 0
            await trio.lowlevel.checkpoint()
        return cast("Entry", entry)

    async def _fill(self) -> None:
        if self._next > self._last:
            await trio.lowlevel.checkpoint()
            raise StopAsyncIteration
        pending = self._core.pending(self._next, self._last)
        stable_last = pending[0].index - 1 if pending else self._last
        if self._next <= stable_last:
            self._ready = list(self._storage.cached(self._next, stable_last) or await self._read(stable_last))
            if not self._ready:
                raise OSError(f"cannot read entry {self._next}")
        else:
            self._ready = list(pending)
        self._at = 0
        self._next = self._ready[-1].index + 1

    async def _read(self, last: int) -> Sequence[EntryLike]:
        try:
            return await self._storage.read(self._next, last)
        finally:
            # The read's thread finishes even if the term has ended. By then the log may be damaged, truncated or
            # replaced.
            await trio.lowlevel.checkpoint_if_cancelled()


class ProgressSignal:
    """Wakes all tasks that wait for any progress of a replica. It costs nothing while there are no waiters."""

    def __init__(self) -> None:
        self._event: trio.Event | None = None

    async def wait(self) -> None:
        """Wait for the next `note`."""
        if self._event is None:
            self._event = trio.Event()
        await self._event.wait()

    def note(self) -> None:
        """Signal a change of the commit index, the role or the capacity."""
        if self._event is not None:
            self._event.set()
            self._event = None


class LeaderStage(enum.IntEnum):
    """A replica's stage as leader."""

    FOLLOWER = 0
    ELECTED = 1
    ADMITTING = 2
    READY = 3


class LeadingHost(Protocol):
    """Callbacks for the stages of a leader's term."""

    async def elected(self) -> None:
        """Called before anything is scanned or accepted. It may hand over leadership, which cancels it."""
        ...

    def began_admitting(self) -> None:
        """Called when the leader view is complete and requests are accepted."""
        ...

    def became_ready(self, term: int) -> None:
        """Called when the term's no-op is committed and dispatched."""
        ...


class Leading:
    """Takes a replica through the leader stages. One instance serves all terms."""

    def __init__(self, host: LeadingHost, store: ReplicatedStore, source: EntrySource, moved: ProgressSignal) -> None:
        self.term = 0
        """The term in which this replica is the leader, or 0 if it is not."""
        self.step = LeaderStage.FOLLOWER
        self._host = host
        self._store = store
        self._source = source
        self._moved = moved
        self._scope = trio.CancelScope()

    @property
    def admitting(self) -> bool:
        """Whether requests are accepted."""
        return self.step >= LeaderStage.ADMITTING

    @property
    def ready(self) -> bool:
        return self.step is LeaderStage.READY

    def begin(self, nursery: trio.Nursery, group: RaftGroup, term: int, noop_index: int) -> None:
        """Start a term in which this replica was elected."""
        self.term, self.step = term, LeaderStage.ELECTED
        self._scope = trio.CancelScope()
        assert group.core is not None, "a leader has a core"
        nursery.start_soon(self._lead, group, group.core, term, noop_index, self._scope)

    async def _lead(
        self, group: RaftGroup, core: RaftCore, term: int, noop_index: int, scope: trio.CancelScope
    ) -> None:
        """Advance from ELECTED to READY. The core may stop at any time. A read error (OSError) fails the group."""
        with scope:
            began = trio.current_time()
            await self._host.elected()
            if self._superseded(term, scope):
                return
            tail = LogTail(core, group.storage, self._store)
            try:
                await self._source.scan(term, tail)
            except StorageDamaged:
                return  # the group's loop will stop the core first
            if self._superseded(term, scope):
                return
            self._source.begin_term(term, end_of(core))
            self.step = LeaderStage.ADMITTING
            self._host.began_admitting()
            await self._store.wait_dispatched(noop_index)
            if self._superseded(term, scope):
                return
            self.step = LeaderStage.READY
            self._host.became_ready(term)
            log.info(
                "leader is ready",
                extra={
                    "group": group.settings.group,
                    "node": group.node_id,
                    "term": term,
                    "scanned": tail.count,
                    "took_ms": round((trio.current_time() - began) * 1000, 1),
                },
            )

    def _superseded(self, term: int, scope: trio.CancelScope) -> bool:
        """Return whether the term ended during a wait. The cancellation may not have been delivered yet."""
        return scope.cancel_called or self.term != term

    def end(self) -> None:
        """End the term, dropping the leader view and the open batch. Services notice through `ready` and the role."""
        if not self.term:
            return
        self.term, self.step = 0, LeaderStage.FOLLOWER
        self._scope.cancel()
        self._source.end_term()
        self._moved.note()


def end_of(core: RaftCore) -> StoredEntryId:
    """Return the core's last entry as a `StoredEntryId`."""
    last = core.last
    return StoredEntryId(last.index, last.term, last.crc, last.end)


HISTORY: Final = 64
"""Number of role events that are kept for operators."""

LEADERLESS_S: Final = 5.0
"""An unverified log is served only after this long without a leader, counted from startup or the last leader."""

ROLES = {
    CoreRole.FOLLOWER: ReplicaRole.FOLLOWER,
    CoreRole.PRE_CANDIDATE: ReplicaRole.CANDIDATE,
    CoreRole.CANDIDATE: ReplicaRole.CANDIDATE,
    CoreRole.LEADER: ReplicaRole.LEADER,
    CoreRole.LEARNER: ReplicaRole.LEARNER,
}
_HEALTH = {
    CoreHealth.OK: StorageHealth.OK,
    CoreHealth.SUSPECT: StorageHealth.SUSPECT,
    CoreHealth.DAMAGED: StorageHealth.DAMAGED,
    CoreHealth.IMPAIRED: StorageHealth.IMPAIRED,
    CoreHealth.FULL: StorageHealth.IMPAIRED,
}


class RoleBoard:
    """Holds the current role event, and wakes all waiters when it changes."""

    def __init__(self) -> None:
        self.present = RoleEvent(ReplicaRole.FOLLOWER, 0, NO_LEADER, False)
        self.history: tuple[PastRole, ...] = ()
        self._serial = 0
        self._changed = trio.Event()

    def publish(self, event: RoleEvent, silent_ms: int = 0) -> None:
        """Make `event` the current event, unless it equals the current one."""
        if event == self.present:
            return
        self.present = event
        self.history = (*self.history[1 - HISTORY :], PastRole(trio.current_time(), event, silent_ms))
        self._serial += 1
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait until a different event is published."""
        await self._changed.wait()

    def subscribe(self) -> AsyncIterator[RoleEvent]:
        """Yield the current event, then newer ones. A slow reader may skip some."""
        return _Subscription(self)


class _Subscription:
    def __init__(self, board: RoleBoard) -> None:
        self._board = board
        self._seen = -1

    def __aiter__(self) -> AsyncIterator[RoleEvent]:
        return self

    async def __anext__(self) -> RoleEvent:
        board = self._board
        while self._seen == board._serial:
            await board.changed()
        await trio.lowlevel.checkpoint_if_cancelled()
        self._seen = board._serial
        return board.present


class HistoryCheck:
    """Decides whether a Raft replica's data may be served, since the group may have continued without it.

    The data is verified, once per process run, when a leader's log matches everything that is committed here. If there
    is no leader for `LEADERLESS_S`, no other history is being served, so reads continue although a majority is down.
    """

    def __init__(self) -> None:
        self.given = False
        self._led_at = float("inf")

    def begin(self, now: float) -> None:
        """Start the timer when the replica starts."""
        self._led_at = now

    def holds(self, core: RaftCore | None, now: float) -> bool:
        """Return whether the data may be served."""
        if self.given:
            return True
        if core is not None:
            self.given = core.proven
            if core.leader:
                self._led_at = now
        return self.given or now - self._led_at >= LEADERLESS_S


class RoleState:
    """Publishes one replica's role, leader and readiness."""

    def __init__(self, group: str, node_id: str) -> None:
        self.hint = NO_LEADER
        self.serves = False
        """Whether this replica serves reads. Published with the next event."""
        self._labels = {"group": group, "node": node_id}
        self._board = RoleBoard()

    @property
    def present(self) -> RoleEvent:
        return self._board.present

    @property
    def history(self) -> tuple[PastRole, ...]:
        """The most recent events, oldest first."""
        return self._board.history

    def subscribe(self) -> AsyncIterator[RoleEvent]:
        return self._board.subscribe()

    def take_hint(self, group: RaftGroup, change: RoleChange) -> None:
        """Record the leader for the next `publish`. On a leader that was removed, record its successor."""
        leader = change.leader
        if not leader and group.members.removed and group.core is not None:
            leader = group.core.successor
        self.hint = KnownLeader(leader, group.members.client_address(leader) if leader else "", change.term)

    def publish(self, role: CoreRole, term: int, *, ready: bool, silent_ms: int = 0) -> None:
        """Publish and log the role, if anything has changed."""
        before = self._board.present
        self._board.publish(RoleEvent(ROLES[role], term, self.hint, ready, self.serves), silent_ms)
        present = self._board.present
        if present is not before:
            log.info(
                "role changed",
                extra={
                    **self._labels,
                    "role": present.role.value,
                    "term": present.term,
                    "leader": present.leader.leader_id,
                    "ready": present.ready,
                },
            )

    def serving(self, serves: bool) -> None:
        """Publish a change in whether reads are served, for the components that hold reads back."""
        if serves != self.serves:
            self.serves = serves
            self._board.publish(replace(self._board.present, serves=serves))

    def link_up(self, group: RaftGroup, node: str) -> None:
        """Refresh the leader's client address after its link came up, since its hello may contain a new one."""
        if self.hint.leader_id != node:
            return
        addr = group.members.client_address(node)
        if addr != self.hint.addr:
            self.hint = KnownLeader(node, addr, self.hint.term)
            present = self._board.present
            self._board.publish(RoleEvent(present.role, present.term, self.hint, present.ready, self.serves))

    def stop(self) -> None:
        """Publish a final event, without logging it, when the group stops in this process."""
        self._board.publish(RoleEvent(ReplicaRole.FOLLOWER, self._board.present.term, NO_LEADER, False))


def replica_status(
    *,
    group: RaftGroup | None,
    store: ReplicatedStore,
    node_id: str,
    present: RoleEvent,
    history: tuple[PastRole, ...],
    leader: KnownLeader,
    commit: int,
    visible: int,
    failure: str,
    has_diverged: bool,
    diverged: Mapping[str, int],
    strategy: str,
) -> ReplicatorStatus:
    """Assemble a replica's status from its components."""
    core = group.core if group is not None else None
    health, detail = _health(group, store, failure)
    if has_diverged and group is not None and not failure:
        health = StorageHealth.DAMAGED
        detail = (
            f"{DIVERGED}; to replace its log with the group's, run {advice(group.settings.group, node_id)}"
            if leader.leader_id
            else f"{DIVERGED}, and has no leader to copy a log from"
        )
    return ReplicatorStatus(
        strategy=strategy,
        node_id=node_id,
        role=present.role,
        term=present.term,
        ready=present.ready,
        leader=leader,
        health=health,
        detail=detail,
        first=store.log.first_index,
        last=core.last.index if core is not None else store.log.last.index,
        durable=core.durable if core is not None else store.log.durable.index,
        commit=commit,
        dispatched=store.dispatched,
        visible=visible,
        peers=_peers(group),
        store_uuid=group.store_uuid if group is not None else "",
        peer_address=group.settings.own.address if group is not None else "",
        rank=group.settings.own.rank if group is not None else -1,
        history=history,
        leader_commit=core.leader_commit if core is not None else 0,
        diverged=tuple(sorted(diverged.items())),
        removed=group is not None and group.members.removed,
        disk_hangs=group is not None and group.fault[0] is StorageFault.STALLED,
    )


def has_no_peer(group: RaftGroup) -> bool:
    """Return whether no other replica can have the log. A master's slaves are members once they have joined."""
    members = group.members
    return members.alone or (members.own is not None and len(members.all) == 1 and not members.connected_ids)


def _health(group: RaftGroup | None, store: ReplicatedStore, failure: str) -> tuple[StorageHealth, str]:
    if failure:
        return StorageHealth.FAILED, failure
    fault = store.log.fault
    if group is None or group.core is None:
        if fault is not None and group is not None and has_no_peer(group):
            command = advice(group.settings.group, group.node_id)
            return StorageHealth.DAMAGED, f"{fault.detail}; {DAMAGED_ALONE}: to give it up, run {command}"
        if fault is not None:
            return StorageHealth.DAMAGED, fault.detail
        waiting = group.waiting_for if group is not None else "startup to finish"
        return StorageHealth.SUSPECT if store.log.formed else StorageHealth.UNFORMED, f"waiting for {waiting}"
    disk, detail = group.fault
    if group.members.removed:
        return _HEALTH[group.core.health], "removed from the group: stop this replica, or add it again"
    if disk is StorageFault.FULL:
        detail = f"disk full: {detail}"
    elif not detail and fault is not None:
        detail = fault.detail
    elif not detail and group.core.health is CoreHealth.SUSPECT:
        why = f"the store is an old copy: {group.old_copy}" if group.old_copy else "acknowledged entries may be missing"
        command = advice(group.settings.group, group.node_id)
        chosen = "elected without it" if group.core.plain else "promoted with trimq admin group promote"
        detail = f"{why}; it will catch up from a leader"
        if not group.core.leader:
            detail += f". If none can be {chosen}, run {command}"
    elif not detail and store.log.lacks_start:
        detail = INCOMPLETE
    return _HEALTH[group.core.health], detail


def _peers(group: RaftGroup | None) -> tuple[FollowerStatus, ...]:
    core = group.core if group is not None else None
    if group is None or core is None or core.role is not CoreRole.LEADER:
        return ()
    peers = []
    for peer in core.status().peers:
        matched = core.entry_id(peer.match)
        lag = core.last.end - (matched.end if matched is not None else 0)
        connected = group.members.connected(peer.id)
        is_storing = peer.health == CoreHealth.OK and peer.stalled_ms < STALLED_S * 1000
        peers.append(FollowerStatus(peer.id, peer.match, lag, connected, peer.state.name.lower(), is_storing))
    return tuple(peers)


def group_replicas(
    group: RaftGroup | None, config: GroupConfig, *, strategy: str, in_sync: tuple[str, ...]
) -> Replicas:
    """Return the members of the group, with their client addresses where known."""
    if group is None:
        return Replicas(tuple((member.id, "") for member in config.members()))
    membership = group.core.membership if group.core is not None else None
    voters = membership.voters if membership is not None else group.members.all
    learners = membership.learners if membership is not None else ()
    gone = config.node_id if group.members.removed else ""  # reported by a peer, but not in the log yet
    return Replicas(
        tuple((member.id, group.members.client_address(member.id)) for member in voters if member.id != gone),
        tuple((member.id, group.members.client_address(member.id)) for member in learners if member.id != gone),
        () if strategy == RAFT else _numbers(config, (*voters, *learners)),
        in_sync,
    )


def _numbers(config: GroupConfig, members: Sequence[Member]) -> tuple[tuple[str, int], ...]:
    numbers = {member.id: member.rank for member in members}
    numbers.setdefault(config.node_id, config.ha.rank)  # not listed yet
    return tuple(sorted(numbers.items()))
