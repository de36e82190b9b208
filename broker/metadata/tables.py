"""All tables that ops change, and the one function that applies an op to them.

The applied state and the leader's view have the same set of tables, the view with overlays, and `apply` changes both.
Producer sequences and message ids are kept elsewhere, because they also depend on the entry's records.
"""

from __future__ import annotations

from typing import Any

from broker.metadata.accounts import AccountDel, AccountPut, Accounts, Audited
from broker.metadata.charges import amounts_of
from broker.metadata.groups import Groups
from broker.metadata.holds import HOLDS
from broker.metadata.lite import MANY_ROWS, bound_topic
from broker.metadata.locks import Locks, Members
from broker.metadata.offsets import Offsets, OffsetsOverlay, OffsetsView
from broker.metadata.ops import (
    LEVEL_7,
    Compacted,
    ConfigPut,
    FeatureLevel,
    GroupDel,
    GroupPut,
    InSyncPut,
    LeasePut,
    LocksPut,
    MembersPut,
    OffsetsPut,
    Op,
    OrderTake,
    OwnRecords,
    PopCopied,
    PopDone,
    PopHide,
    PopTake,
    ProducersPut,
    ProgressDel,
    ProgressPut,
    RequestMode,
    Reset,
    TopicDel,
    TopicPut,
    Trim,
    key_of,
)
from broker.metadata.overlay import OverlayDict, Stamp
from broker.metadata.pop import PopOverlay, PopTable, PopView
from broker.metadata.progress import Progress, ProgressOverlay, ProgressTable
from broker.metadata.row_kinds import LITE_DELETED, LITE_FAILURES, REWOUND, owners_of
from broker.metadata.rows import Rows
from broker.metadata.settings import SettingsTable
from broker.metadata.subscriptions import SubscriptionTable
from broker.metadata.timers import TimerCancel, TimerDone, Timers
from broker.metadata.topics import Topic, Topics
from broker.metadata.transactions import Half, HalfChecked, HalfEnd, Transactions

__all__ = ["Applied", "Overlaid", "Tables"]


class Tables:
    """One set of tables."""

    __slots__ = (
        "accounts",
        "groups",
        "locks",
        "members",
        "offsets",
        "pop",
        "progress",
        "rows",
        "settings",
        "subscriptions",
        "timers",
        "topics",
        "transactions",
    )

    accounts: Accounts
    topics: Topics
    groups: Groups
    offsets: OffsetsView
    members: Members
    locks: Locks
    pop: PopView
    progress: Progress
    rows: Rows
    settings: SettingsTable
    subscriptions: SubscriptionTable
    timers: Timers
    transactions: Transactions

    def apply(self, op: Op, log_time: int, position: int = 0) -> None:
        """Apply an op of the entry at `position`. Ops are validated before they are written, so none is rejected."""
        match op:
            case Half() | HalfEnd() | HalfChecked():  # matched first, because every transaction has two
                self.transactions.apply(op, log_time)
            case LeasePut() | PopDone():
                self.pop.apply(op, self.offsets)
            case OffsetsPut(offsets=rows):
                for gid, tid, queue, offset in rows:
                    self.offsets.put(gid, key_of(tid, queue), offset)
            case TopicPut():
                self.topics.put(op)
            case TopicDel(tid=tid):
                if (topic := self.topics.by_id.get(tid)) is not None:
                    self._drop_rows_of_topic(topic)
                self.topics.delete(tid, position)
                self.offsets.drop_topic(tid)
                self.locks.drop_topic(tid)
                self.pop.drop_topic(tid)
            case GroupPut():
                self.groups.put(op)
            case GroupDel(gid=gid, drop_offsets=drop):
                self._drop_rows_of_group(gid, drop_offsets=drop)
                self.groups.delete(gid, drop_offsets=drop)
                self.members.drop_group(gid)
                self.locks.drop_group(gid)
                self.pop.drop_group(gid)
                if drop:
                    self.offsets.drop_group(gid)
            case Reset(gid=gid, offsets=resets):
                self.offsets.expire(log_time, self.is_rewound)
                for tid, queue, offset in resets:
                    self._reset(gid, key_of(tid, queue), offset, log_time)
            case MembersPut(gid=gid, clients=clients):
                self.members.put(gid, clients)
            case LocksPut(gid=gid, client=client, queues=queues):
                self.locks.put(gid, client, [key_of(tid, queue) for tid, queue in queues])
            case ProgressPut(kind=kind, key=key, value=value):
                self.progress.put(kind, key, value)
                if kind == LITE_FAILURES.name:
                    self.pop.set_failures(*LITE_FAILURES.decode_key(key), int(value))
            case ProgressDel(kind=kind, key=key):
                self.progress.delete(kind, key)
                if kind == LITE_FAILURES.name:
                    self.pop.set_failures(*LITE_FAILURES.decode_key(key), 0)
            case ConfigPut(key=name, value=text):
                self.settings.put(name, text)
            case InSyncPut():
                self.settings.put_in_sync(op)
            case FeatureLevel(level=level):
                if self.settings.feature_level < LEVEL_7 <= level:
                    self._convert_to_level_7(log_time)
                self.settings.raise_feature(level)
            case TimerDone() | TimerCancel():
                self.timers.apply(op)
            case PopCopied() | PopTake() | PopHide() | OrderTake() | RequestMode():
                self.pop.apply(op, self.offsets)
            case AccountPut() | AccountDel() | Audited():
                self.accounts.apply(op, log_time)
            case ProducersPut() | OwnRecords():
                pass  # applied with the entry's records
            case Trim() | Compacted():
                pass  # the queue index holds the bounds (`GroupState.on_trimmed`)

    def _reset(self, gid: int, key: int, offset: int, log_time: int) -> None:
        if self.is_rewound(gid, key) and self.pending_fence(gid, key) is None:
            self.apply(REWOUND.delete((gid, key)), log_time)
        self.offsets.reset(gid, key, offset, log_time)
        self.pop.drop(gid, key)
        if (hold := self.rows.get(HOLDS, (gid, key))) is not None:
            self.apply(HOLDS.put((gid, key), hold.after_reset()), log_time)

    def is_rewound(self, gid: int, key: int) -> bool:
        """Return whether this queue's fence, if it is pending, protects against a position from before a loss."""
        return bool(self.rows.get(REWOUND, (gid, key)))

    def pending_fence(self, gid: int, key: int) -> tuple[int, int] | None:
        """Return the last reset as (offset, log time), unless the log shows that the group has followed it."""
        fence = self.offsets.fence(gid, key)
        # No commit passes a fence, so a different stored offset means that a leader has lifted it.
        if fence is None or self.offsets.get(gid, key) not in (None, fence[0]):
            return None
        hold = self.rows.get(HOLDS, (gid, key))
        return fence if hold is None or hold.reset_pending else None

    def _convert_to_level_7(self, log_time: int) -> None:
        self.rows.drop_orphans(self.topics, self.groups)
        for row in self.rows.all(LITE_FAILURES):
            self.rows.drop(LITE_FAILURES, row)
        self.pop.copied.since_ms = log_time

    # Below level 7, a replica of an earlier release may apply the same ops, and deletes only subscriptions.

    def _drop_rows_of_topic(self, topic: Topic) -> None:
        if self.settings.feature_level >= LEVEL_7:
            self.rows.drop_topic(topic)
        else:
            self.subscriptions.drop_topic(topic.name, [*self.groups.by_id, *self.groups.retired.values()])

    def _drop_rows_of_group(self, gid: int, *, drop_offsets: bool) -> None:
        if self.settings.feature_level >= LEVEL_7:
            self.rows.drop_group(gid, drop_offsets=drop_offsets, but=MANY_ROWS)
            if bound_topic(self.groups.by_id.get(gid)):
                self.apply(LITE_DELETED.put(gid, True), 0)
        elif drop_offsets:
            self.subscriptions.drop_group(gid)


class Applied(Tables):
    """The tables of the applied state."""

    __slots__ = ()

    offsets: Offsets
    pop: PopTable
    progress: ProgressTable

    def __init__(self) -> None:
        self.accounts = Accounts()
        self.topics = Topics()
        self.groups = Groups()
        self.offsets = Offsets()
        self.members = Members()
        self.locks = Locks()
        self.pop = PopTable()
        self.progress = ProgressTable(owners_of, amounts_of)
        self.rows = Rows(self.progress)
        self.subscriptions = SubscriptionTable(self.rows)
        self.settings = SettingsTable()
        self.timers = Timers()
        self.transactions = Transactions()


class Overlaid(Tables):
    """`base` plus the changes of later entries. The stamp identifies the entry of each change."""

    __slots__ = ("_base", "_overlays", "topic_names")

    offsets: OffsetsOverlay
    pop: PopOverlay

    def __init__(self, base: Applied, stamp: Stamp) -> None:
        topics, groups = base.topics, base.groups
        self._base = base
        names = self.topic_names = OverlayDict(topics.by_name, stamp)
        ids = OverlayDict(topics.by_id, stamp)
        deleted = OverlayDict(topics.deleted, stamp)
        self.topics = Topics(names, ids, topics.highest, deleted, topics)
        group_names = OverlayDict(groups.by_name, stamp)
        group_ids = OverlayDict(groups.by_id, stamp)
        retired = OverlayDict(groups.retired, stamp)
        self.groups = Groups(group_names, group_ids, retired, groups.highest)
        self.offsets = OffsetsOverlay(base.offsets, stamp)
        members = OverlayDict(base.members.sets, stamp)
        self.members = Members(members)
        owners = OverlayDict(base.locks.owners, stamp)
        self.locks = Locks(owners, base.locks)
        self.pop = PopOverlay(base.pop, stamp)
        progress = self.progress = ProgressOverlay(base.progress, stamp)
        self.rows = Rows(progress)
        self.subscriptions = SubscriptionTable(self.rows)
        settings = OverlayDict(base.settings.values, stamp)
        self.settings = SettingsTable(settings)
        halves = OverlayDict(base.transactions.open, stamp)
        ended = OverlayDict(base.transactions.ended, stamp)
        self.transactions = Transactions(halves, ended)
        wheel = OverlayDict(base.timers.queues, stamp)
        cancelled = OverlayDict(base.timers.cancelled, stamp)
        self.timers = Timers(wheel, cancelled)
        accounts = OverlayDict(base.accounts.by_name, stamp)
        self.accounts = Accounts(accounts)  # its audit trail is unused
        self._overlays: list[OverlayDict[Any, Any]] = [  # Any: the key and value types differ
            names, ids, group_names, group_ids, retired, members, owners, progress.values, settings, halves, ended,
            wheel, cancelled, accounts, deleted,
        ]  # fmt: skip

    def catch_up(self) -> None:
        """Refresh the id counters after the base applied entries that never passed through the overlay."""
        self.topics.highest = max(self.topics.highest, self._base.topics.highest)
        self.groups.highest = max(self.groups.highest, self._base.groups.highest)

    def forget(self, applied: int) -> None:
        """Drop the changes of entries up to `applied`, which are now in the base."""
        for overlay in self._overlays:
            if overlay.log:
                overlay.forget(applied)
        self.offsets.forget(applied)
        self.pop.forget(applied)
