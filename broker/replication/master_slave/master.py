"""A master's duties: the in-sync set, and admitting slaves.

Work is done in the group's turns and in its sweeps; nothing here waits.

**Membership entries** are placed one after the other, each when the one before is committed: the master's own name and
settings first, then slaves that ask to join (as learners), then learners that have caught up (as voters, whose grants
and acknowledgements count).

**In sync** (`InSyncTracker`, pure: the master asks once per sweep and says what it sees) are slaves that are connected,
heard from, and not too far back. A slave enters when it holds everything up to the confirmed end, so that adding it
takes nothing back from consumers; it leaves when its link has been down for a moment, when it has been silent, or when
it lacks more than `haMaxGapNotInSync`. Whether the master waits for a slave depends on nothing else.

**Put statuses** (`put_status`) are RocketMQ's answers to producers:

| | answer |
|---|---|
| acknowledged: own flush policy and, under `sync`, the `required` replicas | OK |
| stored here while too few slaves were in sync at admission | SLAVE_NOT_AVAILABLE |
| stored here, but the slaves did not follow within `slaveTimeout` | FLUSH_SLAVE_TIMEOUT |
| not on the own disk within `syncFlushTimeout` | FLUSH_DISK_TIMEOUT |
| the mastership ended before | UNKNOWN |

Entries wait in order, so one that has to wait holds up those after it, never longer than its own time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from broker.replication.base import EntryFate, KnownLeader, ProposedEntry, ReplicatorError, Shortfall, WriteOutcome
from broker.replication.master_slave.rules import RAFT, SYNC, GroupRules, HaConfig, detail_of
from broker.replication.membership import by_id
from raft.core import RaftCore
from raft.core.types import Health, Member, Membership, PeerState, RaftRefused
from raft.group import RaftGroup

__all__ = ["LINK_GRACE_S", "SILENT_S", "InSyncTracker", "JoinRefused", "Master", "SlaveView", "put_status"]


log = logging.getLogger(__name__)

LINK_GRACE_S: Final = 0.5
SILENT_S: Final = 3.0

Place = Callable[[RaftCore, Membership], object]
"""Append a membership entry, the open batch before it. Raises `raft.core.types.RaftRefused`."""


@dataclass(frozen=True, slots=True)
class SlaveView:
    """One voter, as the master sees it now."""

    id: str
    connected: bool
    healthy: bool
    match: int
    """Last entry that it is known to hold."""
    lag_bytes: int
    silent_s: float


class InSyncTracker:
    """The set of one mastership."""

    def __init__(self, me: str, slaves: Iterable[SlaveView], now: float) -> None:
        """A slave that is connected when the mastership begins is waited for until it turns out to lag."""
        self._me = me
        self._members: dict[str, float] = {slave.id: now for slave in slaves if slave.connected}
        """In sync, with the time when its link was last seen up."""

    @property
    def members(self) -> tuple[str, ...]:
        """Sorted, the master included."""
        return tuple(sorted((self._me, *self._members)))

    def update(self, slaves: Iterable[SlaveView], *, confirmed: int, gap_bytes: int, now: float) -> bool:
        """Look at all voters but the master; True when the set changed."""
        before = self.members
        seen = {slave.id: slave for slave in slaves}
        for node in [node for node in self._members if node not in seen]:
            del self._members[node]
        for node, slave in seen.items():
            if node in self._members:
                if slave.connected:
                    self._members[node] = now
                down = now - self._members[node] >= LINK_GRACE_S
                if down or not slave.healthy or slave.silent_s >= SILENT_S or slave.lag_bytes > gap_bytes:
                    del self._members[node]
            elif (
                slave.connected
                and slave.healthy
                and slave.silent_s < SILENT_S
                and slave.match >= max(1, confirmed)
                and slave.lag_bytes <= gap_bytes
            ):
                self._members[node] = now
        return self.members != before


def put_status(
    config: HaConfig, entry: ProposedEntry, term: int, acknowledged: int, durable: int, now: float, leader: KnownLeader
) -> WriteOutcome | None:
    """What a master's producers are told of an entry; None: not yet.

    `acknowledged`, `durable`: the newest entry that enough replicas hold, and that this one does.
    """
    if entry.term != term:
        return WriteOutcome(EntryFate.UNKNOWN, leader)
    if entry.index <= acknowledged:
        return WriteOutcome(EntryFate.OK, leader)
    waited_s = now - entry.taken_s
    if entry.index > durable:
        shortfall = Shortfall.FLUSH_DISK_TIMEOUT if waited_s >= config.flush_timeout_s else None
    elif entry.short:
        shortfall = Shortfall.SLAVE_NOT_AVAILABLE
    else:
        shortfall = Shortfall.FLUSH_SLAVE_TIMEOUT if waited_s >= config.slave_timeout_s else None
    return None if shortfall is None else WriteOutcome(EntryFate.SHORT, leader, shortfall)


class JoinRefused(ReplicatorError):
    """This slave cannot follow here; the message says why."""


class Master:
    """One per replica, for all its masterships."""

    def __init__(self, config: HaConfig, rules: GroupRules, group: str, place: Place) -> None:
        self._config = config
        self._rules = rules
        self._name = group
        self._place = place
        self._in_sync: InSyncTracker | None = None
        self._refusing = False
        self._joining: dict[str, Member] = {}
        """Slaves that asked to join and are not listed yet."""

    @property
    def in_sync(self) -> tuple[str, ...]:
        """The replicas in sync, as the master sees them; empty elsewhere."""
        return self._in_sync.members if self._in_sync is not None else ()

    @property
    def takes(self) -> bool:
        """Are at least `minInSyncReplicas` in sync?"""
        return not self._refusing

    @property
    def shortage(self) -> str:
        """What is missing, in words; "" while messages are taken."""
        if self.takes:
            return ""
        members = self.in_sync
        return (
            f"in-sync replicas not enough: {len(members)} ({', '.join(members)}) of minInSyncReplicas"
            f" {self._config.least}, nothing was stored: bring slaves back, or lower minInSyncReplicas"
        )

    def begin(self, group: RaftGroup, core: RaftCore, now: float) -> None:
        """This replica leads."""
        self._in_sync = InSyncTracker(core.id, self._slaves(group, core), now)
        self._update_rules(core)

    def end(self) -> None:
        """It does not any more."""
        self._in_sync = None
        self._refusing = False
        self._joining.clear()

    def sweep(self, group: RaftGroup, core: RaftCore, now: float) -> bool:
        """Now and then, and when links change. True: what counts may have moved, count again."""
        if self._in_sync is None:
            return False
        confirmed = core.commit
        changed = self._in_sync.update(
            self._slaves(group, core), confirmed=confirmed, gap_bytes=self._config.gap_bytes, now=now
        )
        if changed:
            self._update_rules(core)
        if RAFT not in self._rules.strategies(core):
            self._keep_members(core)
        return changed

    def _update_rules(self, core: RaftCore) -> None:
        config, members = self._config, self.in_sync
        self._rules.in_sync = members
        self._rules.wanted = max(config.least, min(config.wanted, len(members))) if config.lowers else 0
        if self._rules.raft_only(core):
            return
        log.info("replicas in sync", extra={"group": self._name, "in_sync": ",".join(members)})
        refusing = len(members) < config.least
        if refusing != self._refusing:
            self._refusing = refusing
            log.warning(
                "too few replicas in sync (minInSyncReplicas): messages are refused"
                if refusing
                else "enough replicas are in sync again",
                extra={"group": self._name, "in_sync": ",".join(members), "least": config.least},
            )

    @staticmethod
    def _slaves(group: RaftGroup, core: RaftCore) -> list[SlaveView]:
        found = []
        for peer in core.status().peers:
            if not peer.voter:
                continue
            held = core.entry_id(peer.match)
            found.append(
                SlaveView(
                    id=peer.id,
                    connected=group.members.connected(peer.id),
                    healthy=peer.health in (Health.OK, Health.FULL),
                    match=peer.match,
                    lag_bytes=core.last.end - (held.end if held is not None else 0),
                    silent_s=peer.silent_ms / 1000,
                )
            )
        return found

    # members

    def admit(self, group: RaftGroup, member: Member, strategy: str) -> str:
        """A slave asks to join; returns the peer address to follow. Raises JoinRefused."""
        if strategy == RAFT:
            raise JoinRefused("the group is under raft: its members are changed with `trimq broker`")
        there = group.members.introductions.get(member.id)
        if member.id == group.node_id or (there is not None and there.store_uuid != member.uuid):
            raise JoinRefused(f"{member.id} is here already: every replica of a group needs a brokerId of its own")
        self._joining[member.id] = member
        return str(group.settings.own_address)

    def _keep_members(self, core: RaftCore) -> None:
        if core.memberships.index > core.commit or not core.own_term_committed or core.membership is None:
            return
        wanted = self._next_membership(core, core.membership)
        if wanted is not None:
            try:
                self._place(core, wanted)
            except RaftRefused as error:
                log.debug("membership stays as it is", extra={"group": self._name, "reason": str(error)})

    def _next_membership(self, core: RaftCore, now: Membership) -> Membership | None:
        detail = detail_of(now)
        own = replace(
            detail,
            master=core.id,
            required=detail.required or (self._config.required if detail.strategy == SYNC else 1),
            flush_sync=self._config.flush_sync,
        )
        if own != detail:
            return replace(now, detail=own)
        for member in list(self._joining.values()):
            listed = now.member(member.id)
            if listed is not None and listed.uuid == member.uuid and listed.address == member.address:
                del self._joining[member.id]
            else:
                return self._joined(now, member, listed)
        for learner in now.learners:
            peer = core.peers.get(learner.id)
            if peer is not None and peer.catch_up_ok and peer.state is PeerState.REPLICATE:
                log.info("slave has caught up and counts", extra={"group": self._name, "slave": learner.id})
                learners = tuple(each for each in now.learners if each is not learner)
                return replace(now, voters=by_id(*now.voters, learner), learners=learners)
        return None

    def _joined(self, now: Membership, member: Member, listed: Member | None) -> Membership:
        others = tuple(each for each in now.voters if each.id != member.id)
        learners = tuple(each for each in now.learners if each.id != member.id)
        if listed is None:
            log.info("slave joins", extra={"group": self._name, "slave": member.id, "address": member.address})
            return replace(now, learners=by_id(*learners, member))
        if listed.uuid != member.uuid:
            log.warning("slave comes back with an empty disk", extra={"group": self._name, "slave": member.id})
            return replace(now, voters=others, learners=learners)
        if listed in now.voters:
            return replace(now, voters=by_id(*others, member))
        return replace(now, learners=by_id(*learners, member))
