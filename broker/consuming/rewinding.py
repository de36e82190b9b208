"""Sends running consumers back to their committed offsets after a forced recovery, or another accepted loss.

A consumer may have read messages that the surviving store lacks. New messages take those offsets, and it would skip
them. A reset redirects it, and fences its commits. Pop consumers keep no position of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from broker.consuming.cursor import Cursors
from broker.consuming.recovered_ends import RecoveredEnds
from broker.consuming.starts import Starts
from broker.consuming.subscriptions import SubscriptionRegistry, Usage
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.groups import GroupInfo
from broker.metadata.holds import HOLDS
from broker.metadata.lite import bound_topic
from broker.metadata.ops import Op, Reset, key_of
from broker.metadata.row_kinds import DOUBTED_FOR, REWOUND, REWOUND_FOR
from broker.metadata.topics import Topic
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from broker.topics.queue import Queue
from broker.topics.resolver import Queues

__all__ = ["RecoveryRewind"]

ROWS_MAX: Final = 250


def _rewind_ops(gid: int, rows: list[tuple[int, int, int]]) -> list[Op]:
    return [Reset(gid, rows, "recovered"), *(REWOUND.put((gid, key_of(tid, queue)), True) for tid, queue, _ in rows)]


class RecoveryRewind(Component):
    def __init__(
        self,
        admission: Admission,
        replicator: RaftReplicator,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        starts: Starts,
        cursors: Cursors,
        ends: RecoveredEnds,
    ) -> None:
        self._admission = admission
        self._state = admission.state
        self._replicator = replicator
        self._subscriptions = subscriptions
        self._starts = starts
        self._cursors = cursors
        self._queues = queues
        self.ends = ends

    @leader_task
    async def rewind(self) -> None:
        recovered = self._admission.view.tables.rows.single(DOUBTED_FOR) or 0
        if recovered <= (self._state.rows.single(REWOUND_FOR) or 0):
            return
        groups = self._groups()
        offsets = {group.gid: dict(self._state.offsets.of_group(group.gid)) for group in groups}
        async for group in Sliced(groups, 16):
            for topic in await self._subscriptions.topics(group):
                if not topic.renumbers:
                    queues = range(topic.queue_count)
                    await self._reset(group, self._positions(group, topic, queues, offsets[group.gid]))
        await self._admission.settle()
        await self._admission.apply([REWOUND_FOR.put(recovered)])

    async def rewind_queues(self, topic: Topic, queues: Sequence[int]) -> None:
        """Do the same for logical queues in doubt, before they resume."""
        self.ends.restart_wait()
        async for group in Sliced(self._groups(), 64):
            await self._reset(group, self._positions(group, topic, queues, self._state.offsets.of_group(group.gid)))
        await self._admission.settle()

    def _groups(self) -> list[GroupInfo]:
        """Return all groups with offsets. A deleted one may have been created again in the lost entries."""
        groups = self._state.groups
        return [*groups.all(), *(GroupInfo(gid, name, {}) for name, gid in groups.retired.items())]

    def rewind_unknown(
        self, place: tuple[str, str, int], offset: int, *, pulled_from: int | None = None, is_commit: bool = True
    ) -> None:
        """Do the same for a consumer that commits or pulls at `offset` soon after, if its group has no offset there.

        `place` is its group, topic and queue, and `pulled_from` the offset of its first pull from this process.
        Raises the errors of `Admission.put_ops`.
        """
        group, topic, number = place
        info = self._admission.view.topic(topic.encode()) if self.ends.apply else None
        if info is None or not 0 <= number < info.queue_count:
            return
        queue, gid = self._queues.find(key_of(info.tid, number)), self._admission.ensure_group(group).gid
        if queue is None or self._admission.committed(gid, queue.key) is not None:
            return
        self._subscriptions.ensure(group, topic, Usage(), "client")
        end = self.ends.of(queue)
        is_held = self._admission.view.tables.rows.get(HOLDS, (gid, queue.key)) is not None
        if is_held or (pulled_from is not None and pulled_from <= end):
            return  # it has started in this store, and has read nothing that was lost
        if not is_commit:
            offset = self._start_of(group, queue, default=end)  # it may have finished none of what it has pulled
        target = max(queue.bounds()[0], min(offset, end))
        self._admission.put_ops(_rewind_ops(gid, [(info.tid, number, target)]))

    def send_back(self, group: str, gid: int, queue: Queue) -> None:
        """Do the same for one group in one queue. Raises the errors of `Admission.put_ops`."""
        if (target := self._admission.committed(gid, queue.key)) is None:
            target = self._start_of(group, queue, default=self.ends.of(queue))
        self._admission.put_ops(_rewind_ops(gid, [(queue.topic.tid, queue.number, target)]))

    def _start_of(self, group: str, queue: Queue, default: int) -> int:
        start = self._starts.at_worst(group, queue, takes_young=True)
        return default if start is None else start

    async def _reset(self, group: GroupInfo, rows: list[tuple[int, int, int]]) -> None:
        for at in range(0, len(rows), ROWS_MAX):
            await self._replicator.capacity()
            if self._admission.view.tables.groups.offsets_id(group.name) == group.gid:
                self._admission.put_ops(_rewind_ops(group.gid, rows[at : at + ROWS_MAX]))

    def _positions(
        self, group: GroupInfo, topic: Topic, queues: Iterable[int], offsets: Mapping[int, int]
    ) -> list[tuple[int, int, int]]:
        found = self._subscriptions.get(group, topic)
        if (found is not None and found.mode != "pull") or bound_topic(group):
            return []
        rows = []
        for queue in queues:
            key = key_of(topic.tid, queue)
            offset = offsets.get(key, None if found is None else found.start_of(queue))
            if offset is not None and not self._cursors.is_popped(group.gid, key):
                rows.append((topic.tid, queue, offset))
        return rows
