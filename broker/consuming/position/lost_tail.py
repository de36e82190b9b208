"""Keeps consumer groups from skipping the messages that take the offsets of a lost tail.

The rule: a connection may not jump over the offset at which a queue's surviving messages end. If it does, its group is
reset to its committed offset, behind a fence that does not expire. A connection has come as far as its group's
position, or as this leader has told it.
The pulls and holds of a reader that names its epoch are checked by that (`epochs.py`).

A promotion or a power loss usually loses nothing, so the leader waits for a jump while consumers are expected back.
After a loss that an operator has accepted, it takes the jump for granted, since a consumer may return much later.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import trio

from broker.consuming.position.cursor import Cursors
from broker.consuming.position.epochs import is_known
from broker.consuming.position.hold_rules import reached_by
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.consuming.subscriptions.starts import Starts
from broker.consuming.subscriptions.surviving_ends import SurvivingEnds
from broker.hooks import Component, leader_task, on_term_end
from broker.log.admission import Admission
from broker.metadata.groups import GroupInfo
from broker.metadata.holds import HOLDS
from broker.metadata.lite import bound_topic
from broker.metadata.ops import LEVEL_7, Reset, key_of
from broker.metadata.row_kinds import DOUBTED_FOR, RESOLVED_FOR, REWOUND, REWOUND_FOR
from broker.metadata.topics import Topic
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from broker.topics.queue import Queue
from broker.topics.resolver import Queues

__all__ = ["LostTail", "Place"]

log = logging.getLogger(__name__)

RETURN_S: Final = 600.0
"""How long after a loss running consumers are expected back. RocketMQ's clients need about a minute."""
ROWS_MAX: Final = 250

Place: TypeAlias = tuple[str, str, int]
"""A consumer group, a topic and a queue."""


class _Step(NamedTuple):
    """A pull or commit beyond the offset that its connection had reached."""

    place: Place
    gid: int
    passed: range
    committed: int | None
    """The group's offset before it."""


class LostTail(Component):
    def __init__(
        self,
        admission: Admission,
        replicator: RaftReplicator,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        starts: Starts,
        cursors: Cursors,
        ends: SurvivingEnds,
    ) -> None:
        self._admission = admission
        self._replicator = replicator
        self._queues = queues
        self._subscriptions = subscriptions
        self._starts = starts
        self._cursors = cursors
        self._ends = ends
        self.recent = ends.losses
        """While this is empty, no method has an effect."""
        self._allowed: dict[tuple[Place, str], int] = {}
        """By connection, how far it has come in this leader's log."""
        self._jumped: set[tuple[Place, str]] = set()  # membership only
        """The connections that have jumped while their group had no position."""
        self._sent_back: set[Place] = set()  # membership only
        self._unchecked: list[_Step] = []
        """The steps that were taken before the ends at earlier terms' losses were known."""
        self._until_s = 0.0

    def allow(self, place: Place, peer: str, offset: int = sys.maxsize) -> None:
        """Note that this leader has told a connection to continue at `offset`, or by default to start anew."""
        if self.recent and (place, peer) not in self._jumped:
            self._allowed[place, peer] = max(offset, self._allowed.get((place, peer), 0))

    def has_epoch(self, epoch: int | None) -> bool:
        """Return whether a reader's offset is checked by its epoch instead. Below level 7, a loss begins none."""
        return is_known(epoch) and self._admission.latest_tables.settings.feature_level >= LEVEL_7

    def check(self, place: Place, offset: int, peer: str = "") -> None:
        """Apply the rule to a pull or commit at `offset`. Raises the errors of `Admission.put_ops`."""
        allowed = self._allowed.get((place, peer), 0) if self.recent else offset
        if offset <= allowed or place in self._sent_back or (queue := self._find(place)) is None:
            return
        gid = self._admission.view.tables.groups.offsets_id(place[0])
        reached = None if gid is None else self._reached(gid, queue)
        passed = range(max(allowed, reached or 0), offset)
        if gid is None or reached is None:  # perhaps a tool
            if self._is_jump(queue, passed):
                self._jumped.add((place, peer))
        elif passed:
            step = _Step(place, gid, passed, self._admission.committed(gid, queue.key))
            self._undo_jump(step)
            if self._ends.is_looking_up:
                self._unchecked.append(step)

    def _is_jump(self, queue: Queue, passed: range) -> bool:
        return any(end in passed for end in self._ends.of(queue))

    def _undo_jump(self, step: _Step) -> None:
        place, gid, passed, committed = step
        if place in self._sent_back or (queue := self._find(place)) is None or not self._is_jump(queue, passed):
            return
        target = self._start_of(place[0], queue) if committed is None else committed
        self._send_back(gid, [(queue.topic.tid, queue.number, target)])
        self._sent_back.add(place)
        log.warning(
            "a consumer may have read messages that were lost: its group must continue at its committed offset",
            extra={"group": place[0], "topic": place[1], "queue": place[2], "offset": passed.stop, "committed": target},
        )

    def _still_counts(self, step: _Step) -> bool:
        """Return False if the group was deleted since, or has a reset that no consumer has followed yet."""
        group, queue = step.place[0], self._find(step.place)
        is_same_group = self._admission.view.tables.groups.offsets_id(group) == step.gid
        return is_same_group and queue is not None and self._admission.moved_to(group, queue.key) is None

    def restore_position(self, place: Place, offset: int, *, is_finished: bool = True) -> None:
        """Give a group whose position may have been lost one that skips nothing. Raises like `commit_offset`.

        Call this before `check`, for an offset that is about to be committed. A first pull's is not finished.
        """
        if not self.recent or (queue := self._find(place)) is None:
            return
        if self._reached(self._admission.ensure_group(place[0]).gid, queue) is None:
            latest = self._ends.latest_start(queue) if is_finished else self._start_of(place[0], queue)
            self._admission.commit_offset(*place, min(offset, latest))

    def _find(self, place: Place) -> Queue | None:
        _, name, number = place
        topic = self._admission.view.topic(name.encode()) if self._admission.admitting else None
        if topic is None or not 0 <= number < topic.queue_count:
            return None
        return self._queues.find(key_of(topic.tid, number))

    def _reached(self, gid: int, queue: Queue) -> int | None:
        """Return how far a group has come in this log, or None if it has no position."""
        committed = self._admission.committed(gid, queue.key)
        hold = self._admission.view.tables.rows.get(HOLDS, (gid, queue.key))
        return committed if hold is None else max(committed or 0, reached_by(hold))

    def _start_of(self, group: str, queue: Queue) -> int:
        start = self._starts.at_worst(group, queue, takes_young=True)
        return self._ends.latest_start(queue) if start is None else max(start, queue.bounds()[0])

    def _send_back(self, gid: int, rows: list[tuple[int, int, int]]) -> None:
        marks = [REWOUND.put((gid, key_of(tid, number)), True) for tid, number, _ in rows]
        self._admission.put_ops([Reset(gid, rows, "recovered"), *marks])

    @leader_task
    async def wait_for_consumers(self) -> None:
        if not self.recent:
            return
        self._until_s = trio.current_time() + RETURN_S
        await self._ends.look_up()
        async for step in Sliced(self._unchecked, 64):
            await self._replicator.capacity()
            if self._still_counts(step):
                self._undo_jump(step)
        while trio.current_time() < self._until_s:
            await trio.sleep_until(self._until_s)
            if self._has_queues_in_doubt():
                self._until_s = trio.current_time() + RETURN_S
        await self._ends.forget()
        self.forget_connections()

    def _has_queues_in_doubt(self) -> bool:
        rows = self._admission.view.tables.rows
        is_resolved = (rows.single(RESOLVED_FOR) or 0) >= (rows.single(DOUBTED_FOR) or 0)
        return not is_resolved and any(topic.renumbers for topic in self._admission.state.topics.all())

    @on_term_end
    def forget_connections(self) -> None:
        self._allowed.clear()
        self._jumped.clear()
        self._sent_back.clear()
        self._unchecked.clear()

    # --- an accepted loss

    @leader_task
    async def send_all_back(self) -> None:
        """Send every group back once. Logical queues follow when their owners are known."""
        loss = self._admission.view.tables.rows.single(DOUBTED_FOR) or 0
        if loss <= (self._admission.state.rows.single(REWOUND_FOR) or 0):
            return
        async for group in Sliced(self._groups(), 16):
            for topic in await self._subscriptions.topics(group):
                if not topic.renumbers:
                    await self._send_group_back(group, topic, range(topic.queue_count))
        await self._admission.settle()
        await self._admission.apply([REWOUND_FOR.put(loss)])

    async def send_back_in(self, topic: Topic, numbers: Sequence[int]) -> None:
        """Send every group back in logical queues that are about to resume."""
        self._until_s = trio.current_time() + RETURN_S
        async for group in Sliced(self._groups(), 64):
            await self._send_group_back(group, topic, numbers)
        await self._admission.settle()

    def _groups(self) -> list[GroupInfo]:
        """Return all groups with offsets. A deleted one may have been created again in the lost entries."""
        groups = self._admission.state.groups
        return [*groups.all(), *(GroupInfo(gid, name, {}) for name, gid in groups.retired.items())]

    async def _send_group_back(self, group: GroupInfo, topic: Topic, numbers: Iterable[int]) -> None:
        found = self._subscriptions.get(group, topic)
        if (found is not None and found.mode != "pull") or bound_topic(group):
            return  # pop consumers keep no position of their own
        rows = []
        for number in numbers:
            key = key_of(topic.tid, number)
            offset = self._admission.committed(group.gid, key)
            if offset is None and found is not None:
                offset = found.start_of(number)
            if offset is not None and not self._cursors.is_popped(group.gid, key):
                rows.append((topic.tid, number, offset))
        for at in range(0, len(rows), ROWS_MAX):
            await self._replicator.capacity()
            if self._admission.view.tables.groups.offsets_id(group.name) == group.gid:
                self._send_back(group.gid, rows[at : at + ROWS_MAX])
