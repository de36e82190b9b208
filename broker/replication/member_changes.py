"""Membership changes of a Raft group, one replica at a time, and leadership transfers.

**Changes** (`MemberChanges`; `changed` is the pure part). The core requires a committed entry of the leader's term, one
change in flight, one voter at a time, and that a learner has caught up. This module adds two conditions:

- *Identity.* A replica joins with the uuid of its store. Every member rejects a replica that returns under the same id
  with another store, until it is removed and added again. So a wiped replica cannot vote twice in one term.
- *Liveness.* After a removal, a majority of the voters must be responsive. Two or fewer voters are allowed only for
  maintenance, at the operator's explicit request, because such a group is unavailable if one of them fails.

A change takes effect on each replica when its entry is appended, and the call returns when it is committed. A leader
that removes itself keeps leading until then, without counting itself, and then transfers to the best successor.

**Transfers** (`LeadershipTransfer`) happen on an operator's request, on a clean shutdown, and to restore the preferred
leader.

**Preferred leaders** (`Balance`). A rank only delays campaigns. It never causes a vote to be rejected, which could
leave a group without a leader. So leadership returns to a restarted replica by a transfer: a leader transfers to a
better-ranked member that has been healthy and caught up for `STEADY_MS`. It waits for a random delay first, so that
several groups of a node do not move at once, and does not retry a failed transfer within `PAUSE_S`.

A newly formed group uses shorter delays. The first node to start leads all groups, nothing is at risk yet, and
leadership should be spread before the load arrives.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol

import trio

from broker.replication.base import (
    ChangeKind,
    KnownLeader,
    MemberChangeRefused,
    MembershipChange,
    NotLeading,
    OutcomeUnknown,
    TransferFailed,
)
from broker.replication.leadership import Leading, ProgressSignal
from broker.replication.membership import by_id
from raft.core import RaftCore
from raft.core.membership import Memberships
from raft.core.types import ChangeRefused as CoreChangeRefused
from raft.core.types import EntryId, Health, Member, Membership, NodeId, RaftRefused
from raft.core.types import NotLeader as CoreNotLeader
from raft.core.types import Role as CoreRole
from raft.group import RaftGroup
from raft.link import Address

if TYPE_CHECKING:
    from broker.replication.base import EntrySource

__all__ = ["Balance", "LeadershipTransfer", "MemberChanges", "changed"]


log = logging.getLogger(__name__)

LEARNERS_MAX = 8
FULL_STRENGTH = 3
"""The smallest number of voters that tolerates a failure."""

STEADY_MS: Final = 30_000
JITTER_S: Final = 10.0
DECLINE_S: Final = 1.0
"""How long a leader with a wrong clock tries to hand over before it serves."""
DECLINES_MAX: Final = 3
"""How often it does within `PAUSE_S`. Two replicas may each take their own clock for the wrong one."""
PAUSE_S: Final = 60.0
FRESH_TERM: Final = 2
"""The term of a group's first leader, which follows the term of its formation."""
FRESH_STEADY_MS: Final = 500
FRESH_JITTER_S: Final = 0.5

MAINTENANCE_RANK: Final = 1 << 62

FLUSH_S = 0.2
BALANCE_S = 1.0


class AppendMembership(Protocol):
    """Appends the open batch and then a membership entry, and returns that entry's index."""

    def __call__(self, core: RaftCore, membership: Membership, *, allow_two: bool) -> int: ...


class MemberChanges:
    """Performs membership changes while this replica is the leader."""

    def __init__(self, leading: Leading, moved: ProgressSignal, place: AppendMembership) -> None:
        self._leading = leading
        self._moved = moved
        self._place = place

    async def make(self, group: RaftGroup, change: MembershipChange, hint: KnownLeader) -> None:
        """Propose a change and wait until it is committed. Raises NotLeading, MemberChangeRefused or OutcomeUnknown."""
        term = self._leading.term
        results: list[EntryId | Exception] = []

        def propose(core: RaftCore, now_ms: int) -> None:
            try:
                entry = core.entry_id(self._propose(core, change))
                assert entry is not None, "it was just appended, or is the latest membership"
                results.append(entry)
            except CoreNotLeader:
                results.append(NotLeading(hint))
            except CoreChangeRefused as error:
                results.append(MemberChangeRefused(str(error), later=error.later))
            except RaftRefused as error:  # a transfer is in progress
                results.append(MemberChangeRefused(str(error), later=True))
            except MemberChangeRefused as error:
                results.append(error)
            self._moved.note()

        group.call(propose)
        while not results:
            await self._wait(term)
        if isinstance(results[0], Exception):
            raise results[0]
        entry = results[0]
        log.info(
            "membership change proposed",
            extra={
                "group": group.settings.group,
                "change": change.kind.value,
                "member": change.node_id,
                "index": entry.index,
            },
        )
        while not _committed(group, entry):
            await self._wait(term)

    async def _wait(self, term: int) -> None:
        if self._leading.term != term:
            raise OutcomeUnknown  # the next leader may have the entry
        await self._moved.wait()

    def _propose(self, core: RaftCore, change: MembershipChange) -> int:
        """Append the change, within a turn, and return its index. Raises RaftRefused or MemberChangeRefused."""
        if not self._leading.ready:
            raise MemberChangeRefused("this leader is not ready yet", later=True)
        old, alive = core.membership, _alive(core)
        assert old is not None, "a leader has a membership"
        if _is_duplicate(core.memberships, change, alive):
            return core.memberships.index
        return self._place(core, changed(old, change, alive=alive), allow_two=change.maintenance)


def _is_duplicate(known: Memberships, change: MembershipChange, alive: Collection[str]) -> bool:
    """Return whether this change produced the latest membership, so the request is a retry after a lost response."""
    try:
        return known.before is not None and changed(known.before, change, alive=alive) == known.current
    except MemberChangeRefused:
        return False


def _alive(core: RaftCore) -> frozenset[str]:
    """Return the members that are responsive and count towards a quorum, including this replica."""
    found = {core.id}
    found.update(
        peer.id
        for peer in core.status().peers
        if peer.silent_ms < core.config.election_ms and peer.health in (Health.OK, Health.FULL)
    )
    return frozenset(found)


def _committed(group: RaftGroup, entry: EntryId) -> bool:
    core = group.core
    return core is not None and core.commit >= entry.index and core.log.term_at(entry.index) == entry.term


def changed(old: Membership, change: MembershipChange, *, alive: Collection[str]) -> Membership:
    """Return the membership after a change. Raises MemberChangeRefused."""
    match change.kind:
        case ChangeKind.ADD:
            return _added(old, change)
        case ChangeKind.PROMOTE:
            return _promoted(old, change.node_id)
        case ChangeKind.REMOVE:
            return _removed(old, change, alive)


def _added(old: Membership, change: MembershipChange) -> Membership:
    node = change.node_id
    members = (*old.voters, *old.learners)
    present = old.member(node)
    if present is not None:
        what = "a voter" if node in old.voter_ids else "a learner"
        if present.uuid == change.uuid:
            raise MemberChangeRefused(f"{node} is already {what} of this group")
        raise MemberChangeRefused(
            f"{node} is {what} of this group with another store ({present.uuid[:8]}, not {change.uuid[:8]}): its "
            "disk was replaced; remove it first, then add it again"
        )
    if not node or not change.uuid:
        raise MemberChangeRefused(
            "adding a replica requires its node id and store uuid: query the replica for them (request code 9001)"
        )
    try:
        address = Address.parse(change.address)
    except ValueError as error:
        raise MemberChangeRefused(f"peer address {change.address!r}: {error}") from None
    for member in members:
        if member.address == str(address):
            raise MemberChangeRefused(f"{member.id} already uses the peer address {address}")
    if len(old.learners) >= LEARNERS_MAX:
        raise MemberChangeRefused(f"the group already has {len(old.learners)} learners: promote or remove one first")
    rank = change.rank if change.rank >= 0 else max((member.rank for member in members), default=-1) + 1
    joining = Member(node, rank, str(address), change.client_address, change.uuid)
    return replace(old, learners=by_id(*old.learners, joining))


def _promoted(old: Membership, node: str) -> Membership:
    if node in old.voter_ids:
        raise MemberChangeRefused(f"{node} is already a voter of this group")
    learner = old.member(node)
    if learner is None:
        raise MemberChangeRefused(f"{node} is not a learner of this group: add it first (members: {_names(old)})")
    return replace(old, voters=by_id(*old.voters, learner), learners=_without(old.learners, node))


def _removed(old: Membership, change: MembershipChange, alive: Collection[str]) -> Membership:
    node = change.node_id
    if old.member(node) is None:
        raise MemberChangeRefused(f"{node} is not a member of this group (members: {_names(old)})")
    new = replace(old, voters=_without(old.voters, node), learners=_without(old.learners, node))
    left = new.voter_ids
    if len(left) == len(old.voters):
        return new  # removing a learner does not affect the quorum
    if not left:
        raise MemberChangeRefused(f"cannot remove {node}: it is the last voter")
    if len(left) < FULL_STRENGTH and not change.maintenance:
        raise MemberChangeRefused(
            f"removing {node} would reduce the voters to {len(left)}, and one failure would then stop the group: "
            "add a replica first, or pass --maintenance to allow this temporarily"
        )
    responding = [voter for voter in left if voter in alive]
    if len(responding) <= len(left) // 2:
        raise MemberChangeRefused(
            f"without {node}, only {len(responding)} of {len(left)} voters would be responsive, which is not a "
            "majority",
            later=True,
        )
    return new


def _without(members: tuple[Member, ...], node: str) -> tuple[Member, ...]:
    return tuple(member for member in members if member.id != node)


def _names(membership: Membership) -> str:
    learners = [f"{node} (learner)" for node in membership.learner_ids]
    return ", ".join([*membership.voter_ids, *learners])


class Balance:
    """Decides when to transfer leadership to a preferred member, and to which."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._due: float | None = None
        self._target: NodeId = ""
        self.avoided: NodeId = ""
        """A node in maintenance. It ranks after the others, and hands over without delay."""
        self.wrong_clocks: frozenset[NodeId] = frozenset()
        """The nodes whose clocks are wrong, which are avoided likewise."""
        self.incomplete: frozenset[NodeId] = frozenset()
        """The same for those whose oldest log files were deleted."""

    @property
    def shunned(self) -> frozenset[NodeId]:
        return self.wrong_clocks | self.incomplete | {self.avoided}

    def _rank(self, member: Member) -> float:
        """Maintenance counts least: another failover is harmless, and messages that expire or are skipped are not."""
        if member.id in self.wrong_clocks or member.id in self.incomplete:
            return math.inf
        return MAINTENANCE_RANK if member.id == self.avoided else member.rank

    def tried(self, now: float) -> None:
        """Record an attempted transfer, and delay the next one by `PAUSE_S`."""
        self._due = now + PAUSE_S
        self._target = ""

    def target(self, core: RaftCore, now: float) -> NodeId:
        """Return the node that should take over leadership now, or "". Called periodically."""
        is_hurried = core.term <= FRESH_TERM or core.id in self.shunned
        best = self._better(core, FRESH_STEADY_MS if is_hurried else STEADY_MS)
        if not best:
            if self._target:
                self._target, self._due = "", None
            return ""
        if core.id in self.shunned:
            return best
        if self._due is None:
            self._due = now + self._rng.uniform(0, FRESH_JITTER_S if core.term <= FRESH_TERM else JITTER_S)
        self._target = best
        return best if now >= self._due else ""

    def successor(self, core: RaftCore) -> NodeId:
        """Return the best-ranked voter that outranks this leader and has its whole log, or ""."""
        return self._better(core, 0, core.last.index)

    def _better(self, core: RaftCore, enough_ms: int, match: int = 0) -> NodeId:
        """Return the best-ranked voter that outranks this leader and has been caught up for long enough, or ""."""
        membership = core.membership
        if core.role is not CoreRole.LEADER or core.transferring or membership is None:
            return ""
        ranks = {member.id: self._rank(member) for member in membership.voters}
        own = ranks.get(core.id)
        if own is None:
            return ""
        steady = [
            (ranks[peer.id], peer.id)
            for peer in core.status().peers
            if ranks.get(peer.id, own) < own
            and peer.health is Health.OK
            and peer.steady_ms >= enough_ms
            and peer.match >= match
        ]
        return min(steady)[1] if steady else ""


class LeadershipTransfer:
    """Performs one replica's leadership transfers."""

    def __init__(
        self, group: str, source: EntrySource, leading: Leading, moved: ProgressSignal, rng: random.Random
    ) -> None:
        self._name = group
        self._source = source
        self._leading = leading
        self._moved = moved
        self.balance = Balance(rng)
        self._next_balance = 0.0
        self._declined: list[float] = []

    async def transfer(self, group: RaftGroup, target: str | None, hint: KnownLeader) -> None:
        """Transfer leadership to `target`, or to the best replica. Raises NotLeading or TransferFailed."""
        await self._flush_source()
        if group.core is not None:
            group.core.shunned = self.balance.shunned
        try:
            ended = await group.transfer(target)
        except CoreNotLeader:
            raise NotLeading(hint) from None
        except RaftRefused as error:
            raise TransferFailed(str(error)) from error
        if not ended.done:
            raise TransferFailed(ended.reason)

    async def decline(self, group: RaftGroup) -> None:
        """Hand over leadership right after winning it. Give up if no better replica takes it, or it keeps returning."""
        now, core = trio.current_time(), group.core
        self._declined = [*(at for at in self._declined if at > now - PAUSE_S), now]
        if len(self._declined) > DECLINES_MAX or core is None:
            return
        with trio.CancelScope() as scope:
            while True:
                if core.commit == core.last.index:  # until then, it could not serve anyway
                    scope.deadline = min(scope.deadline, trio.current_time() + DECLINE_S)
                if target := self.balance.successor(core):
                    with suppress(CoreNotLeader, RaftRefused):
                        await group.transfer(target)
                await trio.sleep(DECLINE_S / 20)

    async def _flush_source(self) -> None:
        """Propose the deferred offsets while this replica is still the leader."""
        self._source.flush()
        with trio.move_on_after(FLUSH_S):
            while self._leading.admitting and self._source.in_flight.has_work():
                await self._moved.wait()

    async def leave(self, group: RaftGroup, hint: KnownLeader) -> None:
        """Transfer leadership before a clean shutdown. If no other member can lead, only log that."""
        await self._try(group, None, hint)

    async def _try(self, group: RaftGroup, target: str | None, hint: KnownLeader) -> None:
        try:
            await self.transfer(group, target, hint)
        except (TransferFailed, NotLeading) as error:
            log.info("leadership was not transferred", extra={"group": self._name, "reason": str(error)})

    def rebalance(self, nursery: trio.Nursery, group: RaftGroup, now: float, hint: KnownLeader) -> None:
        """Transfer leadership to a preferred replica once it is reliably healthy. Polled on a ready leader."""
        if now < self._next_balance or group.core is None:
            return
        group.core.shunned = self.balance.shunned  # for the core's own hand-overs
        self._next_balance = now + BALANCE_S
        target = self.balance.target(group.core, now)
        if target and group.members.connected(target):  # a replica that has just stopped still appears steady
            self.balance.tried(now)
            log.info("transferring leadership to the preferred leader", extra={"group": self._name, "target": target})
            nursery.start_soon(self._try, group, target, hint)
