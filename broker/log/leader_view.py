"""The leader's view: the applied state plus all later changes, committed or not.

A leader must base its decisions on the state that its log *will* produce. A queue offset assigned to an uncommitted
message is taken, a topic that was just created exists, and a sequence number in flight is not new. So the view adds
overlays to the applied tables for the entries in (applied, last] and for the batches that are still open. Changes leave
the overlays as they are applied, so the overlays hold only what is in flight.

The view exists only while this replica is the leader. A new leader builds it by scanning (applied, last] with `absorb`,
which uses the same code that applies entries. A second code path that assigned offsets, or counters read before that
scan, would lose or duplicate messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from typing import Final, Protocol

from broker.metadata import ops
from broker.metadata.groups import GroupInfo
from broker.metadata.id_window import id_key
from broker.metadata.ops import key_of
from broker.metadata.overlay import OverlayDict, Stamp
from broker.metadata.producers import ProducerState, SequenceRun, advance
from broker.metadata.state import UNIQ_KEY, GroupState, run_of, uncovered
from broker.metadata.tables import Overlaid
from broker.metadata.topics import Topic
from broker.store.entry import Entry, EntryKind
from trimq.message.properties import get as get_property
from trimq.message.record import RecordHead, iter_records

__all__ = ["SLICE_BYTES", "LeaderView", "QueueEnds"]

SLICE_BYTES: Final = 256 << 10
"""A scan yields to other tasks after this many bytes of records."""


class QueueEnds(Protocol):
    """The applied ends of the queues (the store's queue index)."""

    def next_offset(self, key: int) -> int:
        """Return the offset of a queue's next dispatched message, or 0 for an unknown queue."""
        ...


class LeaderView:
    """The applied state with the uncommitted and unapplied changes laid over it."""

    def __init__(self, state: GroupState, queues: QueueEnds) -> None:
        self.state = state
        self._queues = queues
        self._stamp = Stamp()
        self._position = 0
        self.tables = Overlaid(state.tables, self._stamp)
        self.producers: OverlayDict[int, ProducerState] = OverlayDict(state.producers, self._stamp)
        self._ids: dict[int, int] = {}
        """Id key → position of the newest unapplied record with that key."""
        self._ids_added: deque[tuple[int, dict[int, int]]] = deque()
        """The items of `_ids`, grouped by the index of the entry that added them."""
        self.earlier: dict[int, list[int]] = {}
        """Id key → positions of scanned messages with the same id that precede the newest."""
        self.next: dict[int, int] = {}
        """Queue key → next offset, for every queue written in this term. Absolute, so dispatching does not affect it.
        """
        self.log_time = state.log_time
        """Log time of the newest entry or record, in milliseconds."""

    # --- queries

    def topic(self, name: bytes) -> Topic | None:
        return self.tables.topic_names.find(name)

    def group(self, name: str) -> GroupInfo | None:
        return self.tables.groups.get(name)

    def next_offset(self, key: int) -> int:
        """Return the offset that the next message of a queue will get."""
        known = self.next.get(key)
        return self._queues.next_offset(key) if known is None else known

    def offset(self, gid: int, key: int) -> int | None:
        """Return the consumer offset as it will be once everything in flight is applied."""
        return self.tables.offsets.get(gid, key)

    def find_id(self, key: int) -> int | None:
        """Return the position of a record with this id key, from the overlay or the window."""
        found = self._ids.get(key)
        return self.state.id_window.get(key) if found is None else found

    def has_any_id(self, keys: Collection[int | None]) -> bool:
        return not self._ids.keys().isdisjoint(keys) or self.state.id_window.has_any(keys)

    # --- additions: admission reports what it adds to the open batch

    def at_entry(self, index: int, position: int) -> None:
        """Attribute the following changes to the entry that will have this index and position."""
        self._stamp.index = index
        self._position = position

    def apply(self, op: ops.Op) -> None:
        if type(op) is ops.TopicDel and (topic := self.tables.topics.by_id.get(op.tid)) is not None:
            for key in topic.keys():  # noqa: SIM118  (no dict)
                self.next.pop(key, None)
        self.tables.apply(op, self.log_time, self._position)

    def add_run(self, pid: int, epoch: int, run: SequenceRun, floor: int) -> None:
        state = self.producers.find(pid)
        if state is not None and state.runs and state.runs[-1].position >= run.position:
            return  # it was applied during the scan, so the applied state already has it
        self.producers[pid] = advance(state, epoch, run, floor)

    def add_ids(self, positions: dict[int, int]) -> None:
        """Add the id key → position of new records. The view takes ownership of the dictionary."""
        self._ids |= positions
        added, index = self._ids_added, self._stamp.index
        if added and added[-1][0] == index:
            added[-1][1].update(positions)
        else:
            added.append((index, positions))

    # --- removals

    def forget(self, applied: int) -> None:
        """Drop the changes of entries up to `applied`, which are now in the applied state."""
        self.tables.forget(applied)
        self.producers.forget(applied)
        ids, added = self._ids, self._ids_added
        while added and added[0][0] <= applied:
            for key, position in added.popleft()[1].items():
                if ids.get(key) == position:  # otherwise a later record has the same id
                    del ids[key]

    # --- scanning

    def absorb(self, entry: Entry) -> Iterator[None]:
        """Add one unapplied entry to the view. The generator yields where other tasks may run.

        The slow work comes first and changes nothing. The view is then updated in one step, unless the entry was
        applied meanwhile, in which case everything scanned before it was applied too.
        """
        log_time, changes = _control_of(entry)
        heads: list[RecordHead] = []
        ids: list[tuple[int, int]] = []
        if entry.kind == EntryKind.MESSAGES:
            seen = 0
            for head in iter_records(entry.records):
                heads.append(head)
                if head.at - seen >= SLICE_BYTES:
                    seen = head.at
                    yield
            yield
            runs, own = _runs_and_own(changes)
            if self.state.id_window.enabled:
                for count, head in enumerate(uncovered(heads, runs, own)):
                    uniq = get_property(head.properties, UNIQ_KEY)
                    if uniq:
                        ids.append((id_key(head.topic, uniq, head.reconsume_times), head.position))
                    if count % 256 == 255:
                        yield
        yield
        if heads and not changes:
            log_time = heads[-1].store_ms
        self.log_time = max(self.log_time, log_time)
        if entry.index > self.state.applied_index:
            self._take_in(entry, changes, heads, ids)
        else:
            self.next.clear()
            self.tables.pop.start_over()
            self.catch_up()

    def catch_up(self) -> None:
        """Refresh the view's counters after entries were applied that it has not seen."""
        self.tables.catch_up()
        self.log_time = max(self.log_time, self.state.log_time)

    def _take_in(
        self, entry: Entry, changes: list[ops.Op], heads: list[RecordHead], ids: list[tuple[int, int]]
    ) -> None:
        self.at_entry(entry.index, entry.position)
        for op in changes:
            self.apply(op)
        for head in heads:
            info = self.topic(head.topic)
            if info is None:
                raise KeyError(f"entry {entry.index} contains a record of unknown topic {head.topic!r}")
            self.next[key_of(info.tid, head.queue_id)] = head.queue_offset + 1
        runs, _ = _runs_and_own(changes)
        for each in runs:
            named = heads[each.ordinal : each.ordinal + each.size]
            run = run_of(each, named[0].queue_id, named[0].queue_offset, [head.position for head in named])
            self.add_run(each.pid, each.epoch, run, each.floor)
        for key, position in ids:
            known = self._ids.get(key)
            if known is not None:
                self.earlier.setdefault(key, []).append(known)
            self.add_ids({key: position})


def _control_of(entry: Entry) -> tuple[int, list[ops.Op]]:
    payload = entry.control
    if not payload:
        return 0, []
    if entry.kind == EntryKind.MEMBERSHIP:
        return ops.log_time_of(payload), []
    return ops.decode_payload(payload)


def _runs_and_own(changes: list[ops.Op]) -> tuple[list[ops.ProducerRun], list[tuple[int, int]]]:
    runs: list[ops.ProducerRun] = []
    own: list[tuple[int, int]] = []
    for op in changes:
        if type(op) is ops.ProducersPut:
            runs.extend(op.runs)
        elif type(op) is ops.OwnRecords:
            own.extend(op.ranges)
    return runs, own
