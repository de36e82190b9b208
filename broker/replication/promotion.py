"""Operator commands for a master-slave group: changing the replication strategy, and promoting a slave.

**Changing the strategy** (`StrategyChanges`) appends a membership entry and waits for it to commit. The log, its terms
and its members are unaffected. Until the entry is committed, the old and the new rules both apply (`rules`). The
replica that leads when it commits remains the leader, and under master-slave is the master.

**Promoting a slave** (`Promotion`) is an election that an operator starts instead of a timeout. The candidate starts an
epoch, requests a vote from every voter, and wins with n - required + 1 of them. It waits for every voter that can
respond, and a single rejection (from a voter with a longer log, or in contact with a live master) ends the attempt.
With `force` it needs no votes, and the result describes what may be lost.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Final

import trio

from broker.replication.base import ReplicatorError
from broker.replication.leadership import Leading, ProgressSignal
from broker.replication.master_slave.rules import RAFT, SYNC, GroupRules, HaConfig, detail_of, grants_needed
from raft.core import RaftCore
from raft.core.types import ChangeRefused, Membership, NodeId, RaftRefused, Role
from raft.group import RaftGroup

__all__ = ["MOVES", "MoveRefused", "Promotion", "PromotionRefused", "StrategyChanges", "moved", "promote"]


log = logging.getLogger(__name__)

MOVES: Final = ("raft", "sync", "async")

PROMOTION_S: Final = 2.0
_POLL_S: Final = 0.02
_PAUSE_S: Final = 0.05


class MoveRefused(ReplicatorError):
    """The strategy was not changed, or the outcome is unknown. The message gives the reason."""


class StrategyChanges:
    """Performs strategy changes while this replica is the leader.

    `place` appends the open batch and then a membership entry, and returns that entry's index. `commit` returns the
    commit index.
    """

    def __init__(
        self,
        config: HaConfig,
        leading: Leading,
        progress: ProgressSignal,
        place: Callable[[RaftCore, Membership], int],
        commit: Callable[[], int],
    ) -> None:
        self._config = config
        self._leading = leading
        self._progress = progress
        self._place = place
        self._commit = commit

    async def make(self, group: RaftGroup, strategy: str, required: int, in_sync: Collection[str]) -> int:
        """Change the strategy, and return the index of the entry once it is committed. Raises MoveRefused."""

        def place(core: RaftCore, _now_ms: int) -> int:
            membership = moved(core, strategy, self._config, required)
            missing = [node for node in membership.voter_ids if node not in in_sync]
            if strategy == RAFT and 2 * len(missing) >= len(membership.voters):  # nothing could be committed any more
                raise ChangeRefused(
                    f"raft needs a majority of the replicas in sync: first restore {', '.join(missing)}"
                )
            return self._place(core, membership)

        term = self._leading.term
        try:
            placed = await group.request(place)
        except RaftRefused as error:
            raise MoveRefused(str(error)) from None
        while self._commit() < placed:
            await self._progress.wait()
            if self._leading.term != term:
                raise MoveRefused(
                    "leadership changed before the strategy change was committed: check which strategy is in effect"
                )
        log.info("strategy changed", extra={"group": group.settings.group, "strategy": strategy, "index": placed})
        return placed


def moved(core: RaftCore, strategy: str, config: HaConfig, required: int = 0) -> Membership:
    """Return the membership for a new strategy. `required` 0 means the configured value. Raises ChangeRefused."""
    now = core.membership
    assert now is not None, "a leader has a membership"
    detail = detail_of(now)
    if strategy not in MOVES:
        raise ChangeRefused(f"unknown strategy {strategy!r}: must be one of {', '.join(MOVES)}")
    if strategy == detail.strategy and required in (0, detail.required):
        raise ChangeRefused(f"the group already uses {strategy}")
    if strategy == RAFT:
        if now.learners:
            raise ChangeRefused(f"{', '.join(now.learner_ids)} has not caught up yet: wait until it has")
        return replace(now, detail=detail.as_raft())
    if not 0 <= required <= len(now.voters):
        raise ChangeRefused(f"required must be between 0 and the number of voters ({len(now.voters)}), got {required}")
    if strategy == SYNC and config.lowers and required not in (0, config.required):
        raise ChangeRefused(
            f"with enableAutoInSyncReplicas, the master requires minInSyncReplicas ({config.required}) replicas: "
            "change these keys in its file, and restart it"
        )
    return replace(now, detail=config.applied(replace(detail.as_raft(), strategy=strategy, required=required), core.id))


class PromotionRefused(ReplicatorError):
    """This replica did not become the master. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Promotion:
    """The result of a promotion."""

    epoch: int
    granted: tuple[NodeId, ...]
    silent: tuple[NodeId, ...]
    needed: int
    forced: bool

    @property
    def may_lose(self) -> str:
        """A description of what a forced promotion may have lost, or "" if it had enough votes."""
        if len(self.granted) >= self.needed:
            return ""
        return (
            f"got {len(self.granted)} of the {self.needed} votes needed to rule out data loss: messages "
            f"acknowledged by {', '.join(self.silent) or 'others'} that had not reached {', '.join(self.granted)} "
            "are lost"
        )


async def promote(group: RaftGroup, rules: GroupRules, *, force: bool) -> Promotion:
    """Make this replica the master, and return once it leads. Raises PromotionRefused, which lists missing votes."""
    core = group.core
    if core is None or core.membership is None:
        raise PromotionRefused(f"this replica is waiting for {group.waiting_for or 'its group'}")
    if rules.raft_only(core):
        raise PromotionRefused("the group elects its own leader (strategy raft): transfer leadership instead")
    deadline = trio.current_time() + _patience_s(core)
    while True:
        epoch = core.term
        votes = await _invoke(group, core, force)
        if core.role is Role.LEADER:
            return _report(core, votes, force)
        refused = any(granted is False for granted in votes.values()) and not core.outvoted_by
        was_stale = core.term > epoch and core.vote != core.id  # a reply from a later epoch is not counted as a vote
        if not (refused or was_stale) or core is not group.core or trio.current_time() > deadline:
            raise PromotionRefused(_missing(core, votes))
        await trio.sleep(_PAUSE_S)  # leader stickiness for the old master expires soon


def _patience_s(core: RaftCore) -> float:
    """A pre-vote waits for a silent replica for up to two election timeouts."""
    return PROMOTION_S + 2 * core.config.election_ms / 1000


async def _invoke(group: RaftGroup, core: RaftCore, force: bool) -> dict[NodeId, bool]:
    """Run one campaign and return the votes received. Raises PromotionRefused if this replica cannot lead."""
    try:
        with trio.move_on_after(_patience_s(core)):
            await group.request(lambda core, now_ms: core.campaign_by_order(now_ms, force=force))
            while core is group.core and core.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):  # noqa: ASYNC110  # the core has no event to wait for
                await trio.sleep(_POLL_S)
    except RaftRefused as error:
        raise PromotionRefused(str(error)) from None
    return core.votes


def _report(core: RaftCore, votes: dict[NodeId, bool], force: bool) -> Promotion:
    membership = core.membership
    assert membership is not None, "a leader has a membership"
    granted = tuple(node for node in membership.voter_ids if votes.get(node))
    silent = tuple(node for node in membership.voter_ids if node not in votes)
    return Promotion(core.term, granted, silent, grants_needed(membership), force)


def _missing(core: RaftCore, votes: dict[NodeId, bool]) -> str:
    membership = core.membership
    assert membership is not None, "checked before"
    needed, detail = grants_needed(membership), detail_of(membership)
    granted = [node for node in membership.voter_ids if votes.get(node)]
    refused = [node for node in membership.voter_ids if votes.get(node) is False]
    silent = [node for node in membership.voter_ids if node not in votes]
    if core.leader and not refused:  # the master's next append ended the campaign before its refusal arrived
        return f"its master {core.leader} is running; use trimq broker transfer"
    words = [f"{len(granted)} of {needed} votes ({needed - len(granted)} missing, {detail.strategy})"]
    if refused:
        words.append(
            f"{', '.join(refused)} refused: it is in contact with a master, has a newer log (promote it instead), "
            "or is suspect (see trimq broker show)"
        )
        words.append("if the master is running, use trimq broker transfer")
    elif silent:
        words.append(f"no response from {', '.join(silent)}")
    if not refused:
        words.append("restore them, or pass --force and lose the messages that only they have")
    return "; ".join(words)
