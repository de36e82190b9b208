"""A master's duties: maintaining the in-sync set, admitting slaves, and determining put statuses.

All work is synchronous, and runs in the group's turns and sweeps.

**Membership entries** are appended one at a time, each after the previous one is committed. First come the master's own
id and settings, then slaves that request to join (as learners), then learners that have caught up (as voters, whose
votes and acknowledgements count).

The **in-sync set** (`InSyncTracker`, which the master updates once per sweep) contains the slaves that are connected,
responsive and not too far behind. A slave enters when it has every committed entry, so that adding it hides nothing
that consumers could already see. It leaves when its link has been down briefly, when it stops responding, or when it
lags by more than `haMaxGapNotInSync`. This set alone determines whether the master waits for a slave.

**Put statuses** (`put_status`) are RocketMQ's responses to producers:

| condition | status |
|---|---|
| the local flush policy is met and, under `sync`, the `required` replicas have the entry | OK |
| stored locally, but too few slaves were in sync at admission | SLAVE_NOT_AVAILABLE |
| stored locally, but not replicated within `slaveTimeout` | FLUSH_SLAVE_TIMEOUT |
| not on the local disk within `syncFlushTimeout` | FLUSH_DISK_TIMEOUT |
| the replica stopped being the master first | UNKNOWN |

Entries are settled in order, so a waiting entry delays later ones, but never for longer than its own timeout.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from broker.replication.base import EntryFate, KnownLeader, ProposedEntry, ReplicatorError, Shortfall, WriteOutcome
from broker.replication.master_slave.rules import RAFT, GroupRules, HaConfig, detail_of
from broker.replication.membership import by_id
from raft.core import RaftCore
from raft.core.types import Health, Member, Membership, PeerState, RaftRefused
from raft.group import RaftGroup

__all__ = ["LINK_GRACE_S", "SILENT_S", "InSyncTracker", "JoinRefused", "Master", "SlaveView", "put_status"]


log = logging.getLogger(__name__)

LINK_GRACE_S: Final = 0.5
SILENT_S: Final = 3.0

Place = Callable[[RaftCore, Membership], object]
"""Appends the open batch and then a membership entry. Raises `raft.core.types.RaftRefused`."""


@dataclass(frozen=True, slots=True)
class SlaveView:
    """The master's current view of one voting slave."""

    id: str
    connected: bool
    healthy: bool
    match: int
    """Index of the last entry that the slave is known to have."""
    lag_bytes: int
    silent_s: float


class InSyncTracker:
    """The in-sync set during one term as master."""

    def __init__(self, me: str, slaves: Iterable[SlaveView], now: float) -> None:
        """A slave that is connected at the start of the term counts as in sync until it is found to lag."""
        self._me = me
        self._members: dict[str, float] = {slave.id: now for slave in slaves if slave.connected}
        """The in-sync slaves, each with the time at which its link was last seen up."""

    @property
    def members(self) -> tuple[str, ...]:
        """The in-sync replicas, sorted, including the master."""
        return tuple(sorted((self._me, *self._members)))

    def update(self, slaves: Iterable[SlaveView], *, confirmed: int, gap_bytes: int, now: float) -> bool:
        """Update the set from the state of all voters except the master. Return whether it changed."""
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
    config: HaConfig,
    entry: ProposedEntry,
    term: int,
    acknowledged: int,
    durable: int,
    now: float,
    leader: KnownLeader,
    too_few: Shortfall = Shortfall.SLAVE_NOT_AVAILABLE,
) -> WriteOutcome | None:
    """Return the outcome to report to an entry's producers, or None if they must keep waiting.

    `acknowledged` is the last entry that enough replicas have, and `durable` the last one that this replica has.
    `too_few` is what to report if too few slaves were in sync.
    """
    if entry.term != term:
        return WriteOutcome(EntryFate.UNKNOWN, leader)
    if entry.index <= acknowledged:
        return WriteOutcome(EntryFate.OK, leader)
    waited_s = now - entry.taken_s
    if entry.index > durable:
        shortfall = Shortfall.FLUSH_DISK_TIMEOUT if waited_s >= config.flush_timeout_s else None
    elif entry.short:
        shortfall = too_few
    else:
        shortfall = Shortfall.FLUSH_SLAVE_TIMEOUT if waited_s >= config.slave_timeout_s else None
    return None if shortfall is None else WriteOutcome(EntryFate.SHORT, leader, shortfall)


class JoinRefused(ReplicatorError):
    """The slave cannot join this group. The message gives the reason."""


class Master:
    """A replica's state as master. One instance serves all terms."""

    def __init__(self, config: HaConfig, rules: GroupRules, group: str, place: Place) -> None:
        self._config = config
        self._rules = rules
        self._name = group
        self._place = place
        self._in_sync: InSyncTracker | None = None
        self._refusing = False
        self._joining: dict[str, Member] = {}
        """Slaves that have requested to join and are not in the membership yet."""

    @property
    def in_sync(self) -> tuple[str, ...]:
        """The in-sync replicas, or an empty tuple if this replica is not the master."""
        return self._in_sync.members if self._in_sync is not None else ()

    @property
    def takes(self) -> bool:
        """Whether at least `minInSyncReplicas` replicas are in sync."""
        return not self._refusing

    @property
    def shortage(self) -> str:
        """The error message while too few replicas are in sync, and otherwise ""."""
        if self.takes:
            return ""
        members = self.in_sync
        return (
            f"in-sync replicas not enough: {len(members)} ({', '.join(members)}) of minInSyncReplicas "
            f"{self._config.least}, nothing was stored: restore the slaves, or lower minInSyncReplicas"
        )

    def begin(self, group: RaftGroup, core: RaftCore, now: float) -> None:
        """Start a term as leader."""
        self._in_sync = InSyncTracker(core.id, self._slaves(group, core), now)
        self._update_rules(core)

    def end(self) -> None:
        """End the term as leader."""
        self._in_sync = None
        self._refusing = False
        self._joining.clear()

    def sweep(self, group: RaftGroup, core: RaftCore, now: float) -> bool:
        """Update the in-sync set and the membership. Return True if the commit index must be recomputed."""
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
            changed |= self._update_wanted(core)
        return changed

    def _update_wanted(self, core: RaftCore) -> bool:
        """Set how many replicas an acknowledgement needs, even before the log says so. Return whether it changed."""
        config, before = self._config, self._rules.wanted
        if config.lowers:
            self._rules.wanted = max(config.least, min(config.wanted, len(self.in_sync)))
        else:
            detail = detail_of(core.membership)
            required = config.applied(detail, core.id).required
            self._rules.wanted = required if required != detail.required else 0
        return self._rules.wanted != before

    def _update_rules(self, core: RaftCore) -> None:
        config, members = self._config, self.in_sync
        self._rules.in_sync = members
        self._update_wanted(core)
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
                    healthy=peer.health == Health.OK,
                    match=peer.match,
                    lag_bytes=core.last.end - (held.end if held is not None else 0),
                    silent_s=peer.silent_ms / 1000,
                )
            )
        return found

    # members

    def admit(self, group: RaftGroup, member: Member, strategy: str) -> str:
        """Accept a slave's request to join, and return the peer address that it should follow. Raises JoinRefused."""
        if strategy == RAFT:
            raise JoinRefused("the replica group uses raft: change its members with `trimq broker`")
        there = group.members.introductions.get(member.id)
        if member.id == group.node_id or (there is not None and there.store_uuid != member.uuid):
            raise JoinRefused(f"{member.id} is already in use: every replica of a group needs a unique brokerId")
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
                log.debug("membership change refused", extra={"group": self._name, "reason": str(error)})

    def _next_membership(self, core: RaftCore, now: Membership) -> Membership | None:
        own = self._config.applied(detail_of(now), core.id)
        if own != detail_of(now):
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
                log.info("slave has caught up and is now a voter", extra={"group": self._name, "slave": learner.id})
                learners = tuple(each for each in now.learners if each is not learner)
                return replace(now, voters=by_id(*now.voters, learner), learners=learners)
        return None

    def _joined(self, now: Membership, member: Member, listed: Member | None) -> Membership:
        others = tuple(each for each in now.voters if each.id != member.id)
        learners = tuple(each for each in now.learners if each.id != member.id)
        if listed is None:
            log.info("slave is joining", extra={"group": self._name, "slave": member.id, "address": member.address})
            return replace(now, learners=by_id(*learners, member))
        if listed.uuid != member.uuid:
            log.warning("slave returned with an empty disk", extra={"group": self._name, "slave": member.id})
            return replace(now, voters=others, learners=learners)
        if listed in now.voters:
            return replace(now, voters=by_id(*others, member))
        return replace(now, learners=by_id(*learners, member))
