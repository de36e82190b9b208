"""Compares the clocks of a replica group, so that a minority of wrong ones deletes nothing early.

A clock that is ahead would make messages look old to its own store. So a store asks the others if it is new, or has
seen a leap (`broker.store.age_clock`). A clock that is behind would give messages early store times, which are wrong in
every store, and one that is ahead would end delays and times to live. So every replica compares regularly, and
neither kind leads. The verdict outlasts a failure of the leader, after which two clocks could not outvote each other.

The same responses show which replicas lack the start of their logs. Those lead only if no other can.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

import trio

from broker.hooks import Component, background_task
from broker.metadata.state import GroupState
from broker.peers import REQUEST_TIMEOUT_S, Peers
from broker.replication.replicator import RaftReplicator
from broker.store.age_clock import LEAP_MS, Reading
from broker.store.message_store import MessageStore
from trimq.logs import ThrottledLog
from trimq.message.record import AHEAD_MS
from trimq.wire.command import Command

__all__ = ["ClockCheck"]

log = logging.getLogger(__name__)

POLL_S: Final = 1.0
ELECTED_S: Final = 0.3
"""How long a new leader with a doubtful clock waits for the others' readings. Its predecessor may never respond."""
ATTEMPTS: Final = 10
SHORT_PAUSE_S: Final = 10.0
PAUSE_S: Final = 600.0
BEHIND_MS: Final = LEAP_MS // 2
"""The most by which a leader's clock may be behind. It allows for the time that a comparison takes."""


class ClockCheck(Component):
    def __init__(self, state: GroupState, store: MessageStore, replicator: RaftReplicator, peers: Peers) -> None:
        self._state = state
        self._store = store
        self._replicator = replicator
        self._peers = peers
        self._log = ThrottledLog(log)
        self._judged_after_ms: int | None = None
        """The store's `moved_ms` at the last comparison."""
        replicator.check_when_elected(self._is_unfit)

    @background_task
    async def confirm_leaps(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        ages, pause_s = self._store.ages, POLL_S
        ages.await_comparison()
        task_status.started()
        while True:
            if self._store.log.formed and ages.doubt_ms():
                ages.compare(list((await self._readings()).values()))
            await trio.sleep(pause_s := POLL_S if ages.awaits_comparison else min(2 * pause_s, PAUSE_S))

    async def _is_unfit(self) -> bool:
        """Return whether another replica should lead. Compare first, unless that was done since this clock moved."""
        if self._judged_after_ms != self._store.ages.moved_ms() or self._store.log.lacks_start:
            self._judge(await self._ask(ELECTED_S))
        return self._replicator.node_id in self._replicator.wrong_clocks or self._store.log.lacks_start

    def _judge(self, others: Mapping[str, Reading | None]) -> None:
        replicator, own, moved_ms = self._replicator, self._store.ages.read(), self._store.ages.moved_ms()
        if others and not any(others.values()):
            return
        self._judged_after_ms = moved_ms
        readings, before = {**others, replicator.node_id: own}, replicator.wrong_clocks
        past_ms = max(self._state.log_time, own.wall_ms - moved_ms if moved_ms < 0 else 0)
        replicator.wrong_clocks = _behind(readings, past_ms, before) | _ahead(readings, before)
        if new := replicator.wrong_clocks - before:
            log.warning("the clocks of some replicas are wrong", extra={"nodes": ", ".join(sorted(new))})

    @background_task
    async def avoid_wrong_clocks(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Compare when the leader changes, when this clock is set or a follower returns, and from time to time."""
        ages, replicator = self._store.ages, self._replicator

        def situation() -> tuple[object, ...]:
            return ages.moved_ms(), replicator.leader, [peer.connected for peer in replicator.status().peers]

        task_status.started()
        while True:
            before = situation()
            if self._store.log.formed:
                self._judge(await self._ask())
            with trio.move_on_after(SHORT_PAUSE_S):
                while situation() == before:  # nothing announces a step of the clock
                    if self._state.log_time > ages.read().wall_ms + AHEAD_MS:
                        self._store.note_arrivals()
                    await trio.sleep(POLL_S)

    async def _ask(self, timeout_s: float = REQUEST_TIMEOUT_S) -> dict[str, Reading | None]:
        """Return each other member's reading, or None for a silent one. An earlier version counts as agreeing.

        This also updates which replicas are incomplete.
        """
        responses = await self._peers.hellos(timeout_s)
        self._note_incomplete(responses)
        return {
            node: None if response is None else Reading.from_ext(response.ext) or self._store.ages.read()
            for node, response in responses.items()
        }

    def _note_incomplete(self, responses: Mapping[str, Command | None]) -> None:
        replicator = self._replicator
        found = {node: "incomplete" in response.ext for node, response in responses.items() if response is not None}
        found[replicator.node_id] = self._store.log.lacks_start
        silent = replicator.incomplete - found.keys()
        replicator.incomplete = silent.union(node for node, is_incomplete in found.items() if is_incomplete)

    async def _readings(self) -> dict[str, Reading | None]:
        """Like `_ask`, but repeat it while the group has a leader and nobody responds."""
        for _ in range(ATTEMPTS):
            readings = await self._ask()
            if any(readings.values()) or not readings or not self._replicator.leader.leader_id:
                return readings
            await trio.sleep(POLL_S)
        event = "no other replica responds at its client address, so retention relies on this clock alone"
        self._log.warning(event, self._replicator.node_id)
        return {}


def _behind(members: Mapping[str, Reading | None], past_ms: int, before: frozenset[str]) -> frozenset[str]:
    """Return the members whose clocks a majority finds behind.

    While a member is silent, `past_ms` takes its place: a time that the group has already reached. And those that were
    behind `before` count as such until they are seen to have caught up.
    """
    known = [reading for reading in members.values() if reading is not None]

    def is_behind(node: str) -> bool:
        if (own := members[node]) is None:
            return node in before
        witnesses = sum(_is_ahead(other, own) for other in known)
        if len(known) < len(members):
            if witnesses and node in before:
                return True
            witnesses += past_ms - own.wall_ms > BEHIND_MS
        return 2 * witnesses > len(members)

    return frozenset(filter(is_behind, members))


def _is_ahead(other: Reading, own: Reading) -> bool:
    """A clock's leap is no evidence against another, unless both found one at their starts, as after an outage."""
    had_outage = own.after_outage_ms > own.believed_ms
    return (other.after_outage_ms if had_outage else other.believed_ms) - own.wall_ms > BEHIND_MS


def _ahead(members: Mapping[str, Reading | None], before: frozenset[str]) -> frozenset[str]:
    """Return the members whose clocks are ahead of a majority's.

    While a member is silent, one witness is enough against a clock that has leapt without it, or was wrong `before`.
    """
    known = {node: reading for node, reading in members.items() if reading is not None}

    def is_ahead(node: str) -> bool:
        own = known[node]
        witnesses = [other for other in known.values() if own.wall_ms - other.wall_ms > LEAP_MS]
        if witnesses and len(known) < len(members):
            has_leapt = own.wall_ms > own.believed_ms and (own.leapt_ms or any(other.is_sure for other in witnesses))
            if has_leapt or node in before:
                return True
        return 2 * len(witnesses) > len(members)

    return frozenset(filter(is_ahead, known))
