"""The applied state of a replica group: every table that is derived from the log.

The store's dispatcher feeds it committed entries in log order, identically on every replica
(`broker.store.dispatch.StateMachine`). For each entry it calls `apply_control` (if there is a payload), then
`apply_records` (if there are records), then `entry_applied`. Nothing here blocks, makes decisions or rejects an op,
because the log is authoritative. An unknown op stops the replica group.

Listeners are plain lists of callables, which are called synchronously in order of registration: `on_touched` (long
polls), `on_applied` (waiters for an entry, and the leader's view), `on_topics` (registration), `on_topic_removed` and
`on_trimmed` (the queue index), `on_groups`, `on_group_put`, `on_reset`, `on_deleted`, `on_members`, `on_settings`
and `on_accounts`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from broker.metadata import ops
from broker.metadata.accounts import AccountDel, AccountPut, Accounts, Audited
from broker.metadata.change_times import TIMED_OPS, ChangeTimes
from broker.metadata.groups import Groups
from broker.metadata.id_window import COUNT_MAX, PERIOD_MS, IdWindow
from broker.metadata.locks import Locks, Members
from broker.metadata.new_topics import NewTopics
from broker.metadata.offsets import Offsets
from broker.metadata.pop import PopTable
from broker.metadata.producers import Producers, SequenceRun, pack_positions
from broker.metadata.progress import ProgressTable
from broker.metadata.row_kinds import CLOCK_SHIFT, LITE_FAILURES
from broker.metadata.rows import Rows
from broker.metadata.settings import SettingsTable
from broker.metadata.snapshot_encoding import decode_snapshot, encode_snapshot
from broker.metadata.tables import Applied
from broker.metadata.timers import Timers
from broker.metadata.topics import Topics
from broker.metadata.transactions import Half, HalfEnd, Transactions
from broker.store.dispatch import Columns
from broker.store.entry import Entry, EntryKind
from broker.store.queue_index import Block, Blocks

if TYPE_CHECKING:
    from trimq.message.record import RecordHead

__all__ = ["SNAPSHOT_FORMAT", "UNIQ_KEY", "Deleted", "GroupState", "run_of", "uncovered"]

SNAPSHOT_FORMAT = 1
SNAPSHOT_WITH_ACCOUNTS = 2
"""A version without accounts must reject such a snapshot, or it would run without authentication."""
SNAPSHOT_WITH_LOGICAL_QUEUES = 3
SNAPSHOT_OF_LEVEL_4 = 4
SNAPSHOT_OF_LEVEL_7 = 5
UNIQ_KEY = b"UNIQ_KEY"
_TOPIC_OPS = (ops.TopicPut, ops.TopicDel)
_GROUP_OPS = (ops.GroupPut, ops.GroupDel)
_ACCOUNT_OPS = (AccountPut, AccountDel)
_PER_MESSAGE_OPS = frozenset({ops.LeasePut, ops.PopDone, ops.OffsetsPut, Half, HalfEnd})
"""The frequent ops, which have no listeners."""


class Deleted(NamedTuple):
    """The names and ids of what one entry has deleted."""

    topics: dict[str, int]
    groups: dict[str, int]


class GroupState:
    """All tables of one replica group at `applied_index`."""

    def __init__(self, *, window_ms: int = PERIOD_MS, window_count: int = COUNT_MAX) -> None:
        self.tables = Applied()
        self.producers = Producers()
        self.id_window = IdWindow(period_ms=window_ms, count_max=window_count)
        self.change_times = ChangeTimes()
        self.new_topics = NewTopics()
        self.compacted: dict[int, Blocks] = {}
        """Queue key → blocks, for each queue of a compacted topic, and those with rewritten unfinished messages.

        The queue index reads the same dict.
        """
        self.membership_payload = b""
        """The payload of the newest applied membership entry. Snapshots include it."""
        self.applied_index = 0
        self.applied_end = 0
        """Position after the last applied entry."""
        self.applied_term = 0
        """The term of the last applied entry. This and its `commit_hint` are 0 after a snapshot was loaded."""
        self.commit_hint = 0
        self.log_time = 0
        """Log time of the last applied entry that has one, in milliseconds."""
        self.topics_changed = 0
        """Index of the last entry that changed a topic. Registration uses it as the counter of its data version."""

        self.on_touched: list[Callable[[Mapping[int, int]], None]] = []
        """Called with queue key → new next offset."""
        self.on_applied: list[Callable[[int, int], None]] = []
        """Called with the entry's index and end position."""
        self.on_topics: list[Callable[[], None]] = []
        self.on_topic_removed: list[Callable[[int], None]] = []
        self.on_trimmed: list[Callable[[int, int], None]] = []
        """Called with a queue key and its new first offset."""
        self.on_groups: list[Callable[[], None]] = []
        self.on_group_put: list[Callable[[ops.GroupPut], None]] = []
        self.on_reset: list[Callable[[ops.Reset], None]] = []
        self.on_deleted: list[Callable[[Deleted], None]] = []
        self.on_members: list[Callable[[int], None]] = []
        self.on_settings: list[Callable[[], None]] = []
        self.on_accounts: list[Callable[[], None]] = []
        self.on_row_changed: dict[str, list[Callable[[int | str], None]]] = {}
        """By the name of a kind of row. Called with the stored key."""
        self.on_restored: list[Callable[[], None]] = []

        self._runs: Sequence[ops.ProducerRun] = ()
        self._own: Sequence[tuple[int, int]] = ()
        self._callbacks: list[Callable[[], None]] = []

    # --- the tables by name

    @property
    def accounts(self) -> Accounts:
        return self.tables.accounts

    @property
    def topics(self) -> Topics:
        return self.tables.topics

    @property
    def groups(self) -> Groups:
        return self.tables.groups

    @property
    def offsets(self) -> Offsets:
        return self.tables.offsets

    @property
    def members(self) -> Members:
        return self.tables.members

    @property
    def locks(self) -> Locks:
        return self.tables.locks

    @property
    def pop(self) -> PopTable:
        return self.tables.pop

    @property
    def progress(self) -> ProgressTable:
        return self.tables.progress

    @property
    def rows(self) -> Rows:
        return self.tables.rows

    @property
    def settings(self) -> SettingsTable:
        return self.tables.settings

    @property
    def timers(self) -> Timers:
        return self.tables.timers

    @property
    def transactions(self) -> Transactions:
        return self.tables.transactions

    # --- called by the dispatcher

    def _wall_time(self, log_time: int) -> int:
        """Return the leader's wall clock, to a second. It is behind a log time that a corrected leap has stopped."""
        row = self.rows.single(CLOCK_SHIFT)
        return log_time if row is None or log_time > row.log_ms else min(log_time, row.steady_ms - row.shift_ms)

    def apply_control(self, entry: Entry, payload: bytes) -> None:
        """Apply an entry's control payload. Raises `ops.NewerVersion` or `ops.ControlError`, which stop the group."""
        if entry.kind == EntryKind.MEMBERSHIP:
            self.log_time = max(self.log_time, ops.log_time_of(payload))
            self.membership_payload = bytes(payload)
            return
        log_time, changes = ops.decode_payload(payload)
        self.log_time = max(self.log_time, log_time)
        deleted: Deleted | None = None
        audited: tuple[Audited, ...] = ()
        for op in changes:
            if type(op) is ops.ProducersPut:
                self._runs = op.runs
            elif type(op) is ops.OwnRecords:
                self._own = op.ranges
            elif isinstance(op, ops.Compacted):
                self._enter_block(entry, op)
            elif type(op) is Audited:
                audited += (op,)
            else:
                if type(op) in TIMED_OPS:
                    self.change_times.apply(op, self.tables, log_time)
                if type(op) is ops.TopicDel or type(op) is ops.GroupDel:
                    deleted = deleted or Deleted({}, {})
                    self._note_deletion(op, deleted)
                elif isinstance(op, ops.TopicPut) and op.tid not in self.topics.by_id:
                    self.new_topics.add(op.tid, self.log_time, entry.position)
                self.tables.apply(op, log_time, entry.position)
                if type(op) not in _PER_MESSAGE_OPS:
                    self._note(entry, op)
        for op in audited:  # last, because the entry may end with the time
            self.tables.apply(op, self._wall_time(log_time))
        if deleted is not None:
            self._callbacks.extend(partial(callback, deleted) for callback in self.on_deleted)

    def _note_deletion(self, op: ops.TopicDel | ops.GroupDel, deleted: Deleted) -> None:
        if isinstance(op, ops.GroupDel):
            if (group := self.groups.by_id.get(op.gid)) is not None:
                deleted.groups[group.name] = op.gid
        elif (topic := self.topics.by_id.get(op.tid)) is not None:
            deleted.topics[topic.name] = op.tid

    def _enter_block(self, entry: Entry, op: ops.Compacted) -> None:
        key = ops.key_of(op.tid, op.queue)
        if isinstance(op, ops.Kept) and op.tid in self.topics.by_id:
            self.compacted.setdefault(key, Blocks(first=op.first, is_kept=True))
        if (blocks := self.compacted.get(key)) is not None:  # otherwise the topic was deleted meanwhile
            blocks.put(op.first, Block(op.end, entry.position + entry.data.index(op.records), len(op.records)))
            self._callbacks.extend(partial(callback, key, op.end) for callback in self.on_trimmed)

    def _trim_blocks(self, key: int, first: int) -> None:
        if (blocks := self.compacted.get(key)) is not None and blocks.is_kept:
            blocks.drop_below(first)
            if not blocks.rows:
                del self.compacted[key]

    def topic_name(self, tid: int) -> str:
        return self.tables.topics.by_id[tid].name

    def topic_id(self, topic: bytes) -> int:
        """Return the id of a record's topic. Raises `KeyError` for an unknown topic, which means a corrupt log."""
        info = self.tables.topics.by_name.get(topic)
        if info is None:
            raise KeyError(topic.decode(errors="replace"))
        return info.tid

    def apply_records(self, entry: Entry, found: Columns) -> None:
        """Record the producer runs and message ids of an entry's records. Called once per messages entry."""
        runs, own = self._runs, self._own
        self._runs, self._own = (), ()
        self.log_time = max(self.log_time, found.last_store_ms)
        apply_run = self.producers.apply
        positions = found.positions
        for each in runs:
            at = each.ordinal
            run = run_of(each, found.queue_ids[at], found.queue_offsets[at], positions[at : at + each.size])
            apply_run(each.pid, each.epoch, run, each.floor)
        window = self.id_window
        if not window.enabled:
            return
        window.turn(self.log_time)
        covered = _covered(len(positions), runs, own) if runs or own else bytes(len(positions))
        if covered is None:
            return
        window.enter_all(found, covered)

    def entry_applied(self, entry: Entry, touched: Mapping[int, int]) -> None:
        """Finish applying an entry, whose messages are now readable, and call the listeners."""
        assert not self._runs, f"entry {entry.index} has producer runs but no records"
        assert not self._own, f"entry {entry.index} marks records as the broker's own but has none"
        self.applied_index = entry.index
        self.applied_end = entry.end
        self.applied_term, self.commit_hint = entry.term, entry.commit_hint
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback()
        for applied in self.on_applied:
            applied(entry.index, entry.end)
        if touched:
            for touch in self.on_touched:
                touch(touched)

    def _note(self, entry: Entry, op: ops.Op) -> None:
        """Note which listeners to call once the entry is applied."""
        if isinstance(op, _TOPIC_OPS):
            self.topics_changed = entry.index
            if isinstance(op, ops.TopicDel):
                self.topics.forget_old_deletions()
                self.new_topics.remove(op.tid)
                self._callbacks.extend(partial(callback, op.tid) for callback in self.on_topic_removed)
                for key in [key for key in self.compacted if ops.tid_of(key) == op.tid]:
                    del self.compacted[key]
            elif isinstance(op, ops.CompactedTopicPut):
                for queue in range(max(op.read_queues, op.write_queues)):
                    self.compacted.setdefault(ops.key_of(op.tid, queue), Blocks())
            self._once(self.on_topics)
        elif isinstance(op, ops.Trim):
            for queue, first in op.firsts:
                self._trim_blocks(ops.key_of(op.tid, queue), first)
                self._callbacks.extend(
                    partial(callback, ops.key_of(op.tid, queue), first) for callback in self.on_trimmed
                )
        elif isinstance(op, _GROUP_OPS):
            self._once(self.on_groups)
            if isinstance(op, ops.GroupPut):
                self._callbacks.extend(partial(callback, op) for callback in self.on_group_put)
        elif isinstance(op, ops.Reset):
            self._callbacks.extend(partial(callback, op) for callback in self.on_reset)
        elif isinstance(op, ops.ConfigPut):
            self._once(self.on_settings)
        elif isinstance(op, _ACCOUNT_OPS):
            self._once(self.on_accounts)
        elif isinstance(op, ops.ProgressPut | ops.ProgressDel):
            self._callbacks.extend(partial(callback, op.key) for callback in self.on_row_changed.get(op.kind, ()))
        elif isinstance(op, ops.MembersPut):
            self._callbacks.extend(partial(callback, op.gid) for callback in self.on_members)

    def _once(self, listeners: Sequence[Callable[[], None]]) -> None:
        for callback in listeners:
            if callback not in self._callbacks:
                self._callbacks.append(callback)

    # --- snapshot

    def snapshot(self) -> Callable[[], bytes]:
        """Take a flat copy of the state. Return a function that encodes it, which may run in a thread."""
        flat: dict[str, Any] = {  # Any: plain data of every table
            "topics": self.topics.flat(),
            "groups": self.groups.flat(),
            "offsets": self.offsets.flat(),
            "members": self.members.flat(),
            "locks": self.locks.flat(),
            "pop": self.pop.flat(for_older=self.settings.feature_level < ops.LEVEL_7),
            "progress": self.progress.flat(),
            "settings": self.settings.flat(),
            "timers": self.timers.flat(),
            "transactions": self.transactions.flat(),
            "producers": self.producers.flat(),
            "ids": self.id_window.flat(),
            "change_times": self.change_times.flat(),
            "new_topics": self.new_topics.flat(),
        }
        with_accounts = self.settings.feature_level >= ops.ACCOUNTS_LEVEL
        if with_accounts:
            flat["accounts"] = self.accounts.flat()
        head = {
            "format": SNAPSHOT_WITH_ACCOUNTS if with_accounts else SNAPSHOT_FORMAT,
            "index": self.applied_index,
            "end": self.applied_end,
            "log_time": self.log_time,
            "topics_changed": self.topics_changed,
            "membership": self.membership_payload,
        }
        if self.compacted:
            head["compacted"] = {key: list(blocks.rows) for key, blocks in self.compacted.items()}
        if kept := {key: blocks.first for key, blocks in self.compacted.items() if blocks.is_kept}:
            head["kept"] = kept
        if self.topics.logical:
            head["format"] = SNAPSHOT_WITH_LOGICAL_QUEUES
        if self.settings.feature_level >= ops.LEVEL_4:
            head["format"] = SNAPSHOT_OF_LEVEL_4
        if self.settings.feature_level >= ops.LEVEL_7:
            head["format"] = SNAPSHOT_OF_LEVEL_7
        return partial(_encode, head, flat)

    def restore(self, data: bytes) -> None:
        """Restore the state from a snapshot.

        Raises `ops.NewerVersion` or `ops.ControlError`, after which the state is undefined.
        """
        try:
            raw = decode_snapshot(data)
            version = raw["format"]
        except Exception as problem:
            raise ops.ControlError(f"state snapshot of {len(data)} bytes is malformed: {problem!r}") from problem
        if version not in range(SNAPSHOT_FORMAT, SNAPSHOT_OF_LEVEL_7 + 1):
            raise ops.NewerVersion(f"state snapshot version {version!r} was written by a newer version of trimq")
        try:
            for name, table in self._by_name().items():
                table.restore(raw[name])
            for (gid, key, offset), count in self.rows.all(LITE_FAILURES).items():
                self.pop.set_failures(gid, key, offset, count)
            self.accounts.restore(raw.get("accounts", {"accounts": [], "trail": []}))
            self.change_times.restore(raw.get("change_times", {}))
            self.new_topics.restore(raw.get("new_topics", {}))
            self.compacted.clear()
            for key, rows in raw.get("compacted", {}).items():
                self.compacted[key] = Blocks([Block(*row) for row in rows])
            for key, first in raw.get("kept", {}).items():
                self.compacted[key] = Blocks(self.compacted[key].rows, first, is_kept=True)
            self.applied_index = raw["index"]
            self.applied_end = raw["end"]
            self.applied_term = self.commit_hint = 0
            self.log_time = raw["log_time"]
            self.topics_changed = raw["topics_changed"]
            self.membership_payload = raw["membership"]
        except (KeyError, TypeError, ValueError) as problem:
            raise ops.ControlError(f"state snapshot is malformed: {problem!r}") from problem
        self._runs, self._own, self._callbacks = (), (), []
        for callback in (*self.on_restored, *self.on_topics, *self.on_groups, *self.on_accounts):
            callback()

    def _by_name(self) -> dict[str, Any]:  # Any: tables share `restore` only
        return {
            "topics": self.topics,
            "groups": self.groups,
            "offsets": self.offsets,
            "members": self.members,
            "locks": self.locks,
            "pop": self.pop,
            "progress": self.progress,
            "settings": self.settings,
            "timers": self.timers,
            "transactions": self.transactions,
            "producers": self.producers,
            "ids": self.id_window,
        }


_ENCODERS: Mapping[str, Callable[[Mapping[str, Any]], dict[str, Any]]] = {
    "accounts": Accounts.encode,
    "topics": Topics.encode,
    "groups": Groups.encode,
    "offsets": Offsets.encode,
    "members": Members.encode,
    "locks": Locks.encode,
    "pop": PopTable.encode,
    "progress": ProgressTable.encode,
    "settings": SettingsTable.encode,
    "timers": Timers.encode,
    "transactions": Transactions.encode,
    "producers": Producers.encode,
    "change_times": ChangeTimes.encode,
    "new_topics": NewTopics.encode,
    "ids": IdWindow.encode,
}


def _encode(head: Mapping[str, Any], flat: Mapping[str, Any]) -> bytes:
    return encode_snapshot({**head, **{name: _ENCODERS[name](flat[name]) for name in flat}})


def run_of(op: ops.ProducerRun, queue_id: int, offset: int, positions: Sequence[int]) -> SequenceRun:
    """Build the `SequenceRun` for a run of op 7, from its first queue offset and the positions of its records."""
    return SequenceRun(op.first, op.size, queue_id, offset, positions[0], pack_positions(positions[1:]))


def _covered(count: int, runs: Sequence[ops.ProducerRun], own: Sequence[tuple[int, int]]) -> bytearray | None:
    """Return a byte per record: 1 if it has a producer sequence or is the broker's own. None if all are 1."""
    marks = bytearray(count)
    for run in runs:
        marks[run.ordinal : run.ordinal + run.size] = b"\x01" * run.size
    for first, length in own:
        marks[first : first + length] = b"\x01" * length
    return marks if 0 in marks else None


def uncovered(
    heads: Sequence[RecordHead], runs: Sequence[ops.ProducerRun], own: Sequence[tuple[int, int]]
) -> Sequence[RecordHead]:
    """Return the records that belong in the id window."""
    if not runs and not own:
        return heads
    marks = _covered(len(heads), runs, own)
    return () if marks is None else [head for head, mark in zip(heads, marks, strict=True) if not mark]
