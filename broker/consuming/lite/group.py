"""One consumer group that is bound to a parent topic: its scanning task, its members' subscriptions and their seeks.

A delivery is an ordinary pop, so `broker.consuming.pop` holds the requests and leases the messages, and handles
acknowledgements, renewals, timeouts and dead letters.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Final, NamedTuple

import trio

from broker.config import BrokerConfig
from broker.consuming.lite.backlog import (
    OPS_MAX,
    READ_ERRORS,
    WAITING_MAX,
    LiteBacklog,
    NamedMessage,
    Subqueue,
)
from broker.consuming.lite.directory import LiteDirectory
from broker.consuming.lite.members import ConnectionCounts, LiteMembers, Member
from broker.consuming.lite.proposals import RecentProposals
from broker.consuming.lite.selector import LiteSelector
from broker.consuming.pop.subscription import PopWait, Subscription
from broker.consuming.pop.waits import PopWaking
from broker.consuming.position.cursor import Cursors
from broker.index import Index
from broker.log.admission import Admission
from broker.log.charging import current_payer
from broker.log.requests import Refused
from broker.metadata.groups import GroupInfo
from broker.metadata.lite import bound_topic
from broker.metadata.row_kinds import LITE_DELETED
from broker.replication.base import Overloaded
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.logs import ThrottledLog
from trimq.message.lite import ALL_LITE_TOPICS, QUOTA
from trimq.message.names import retry_topic
from trimq.wire.body.lite import CURRENT, EARLIEST, LATEST, LiteSubscription, OffsetOption
from trimq.wire.codes import ResponseCode

__all__ = ["AGAIN_S", "LiteGroup", "LiteTerm"]

log = logging.getLogger(__name__)

AGAIN_S: Final = 0.2
"""The pause after a failed read or write."""
AHEAD_S: Final = 0.25
"""The pause between the scans of a backlog while enough messages wait. Scanning further ahead would only slow them."""
SLICE: Final = 512
"""The number of lite topics that a change handles in one pass of the loop."""
FEW: Final = 16
"""A change of up to this many lite topics does not take turns with the long work of other groups."""
SEEK_COST_MAX: Final = 4_096
"""Ends a slice of a seek. Each queue to look in and each message costs 1, and each write `WRITE_COST`."""
WRITE_COST: Final = 32


class _Target(NamedTuple):
    """Where a seek leads in one queue."""

    queue: Queue
    stored: Mapping[str, Subqueue]
    first: int
    """The lowest offset to deliver."""


@dataclass(slots=True)
class LiteTerm:
    """What the groups of one leader term share."""

    bulk_work: trio.Lock = field(default_factory=trio.Lock)
    """Lets only one group run a slice of long work in a pass of the loop."""
    counts: ConnectionCounts = field(default_factory=ConnectionCounts)
    up_to_date: Index[str, LiteGroup] = field(default_factory=Index)
    """By topic, the groups that have begun a scan since its queues last changed. The others need not be told again."""


@dataclass(slots=True)
class _ScanDemand:
    is_outdated: bool = True
    """Whether the queues may have changed since the last scan began."""
    wanted_by: PopWait | None = None
    """The pop for which a scan is requested or running. Its account pays for that."""
    wake: trio.Event = field(default_factory=trio.Event)
    paused_until: float = 0.0
    """Until then, the scan of a backlog continues only if pops are running out of messages."""

    def request(self, wait: PopWait, backlog: LiteBacklog, is_served: bool) -> bool:
        may_pause = is_served and trio.current_time() < self.paused_until
        if self.is_outdated and self.wanted_by is None and not (may_pause and backlog.has_reserve()):
            self.wanted_by = wait
            self.wake.set()
        return self.wanted_by is not None


def _on_ready(members: LiteMembers, wake_pops: Callable[[], None], subqueue: Subqueue, ready: bool) -> None:
    members.on_ready(subqueue, ready)
    if ready:
        wake_pops()


class LiteGroup:
    """The lite topics of one consumer group. It lasts until the group is deleted or the leader's term ends."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        queues: Queues,
        cursors: Cursors,
        waking: PopWaking,
        directory: LiteDirectory,
        term: LiteTerm,
        group: GroupInfo,
    ) -> None:
        self.members = LiteMembers(group.gid, admission, term.counts)
        self.wake_pops = partial(waking.wake, group.name, bound_topic(group))
        self._demand = _ScanDemand()
        # No part refers back to the group, so that it is freed without a full garbage collection.
        on_ready = partial(_on_ready, self.members, self.wake_pops)
        self.backlog = LiteBacklog(group, admission, queues, cursors, on_ready, has_tier=bool(config.tier))
        selector = LiteSelector(config, clock, queues, cursors, self.backlog, self.members, self._demand.request)
        self.subscription = Subscription(group.gid, group.name, self.backlog.topic, selector)
        self._scope = trio.CancelScope()
        self.loaded = trio.Event()
        """Set once the group's rows are read, or its task has ended before that."""
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._directory = directory
        self._term = term
        self._topics = self.backlog.topic, retry_topic(group.name)
        self._lock = trio.Lock()
        """Held while the backlog is scanned or changed across an `await`."""
        self._changing = trio.Lock()
        """Held for a whole change of subscriptions. It is taken before `_lock`, and that before `bulk_work`."""
        self._is_sweep_due = True
        self._proposals = RecentProposals()
        self._log = ThrottledLog(log)

    @property
    def is_deleted(self) -> bool:
        """Whether the group is gone, or has the id of one whose subscriptions are still being deleted."""
        tables, gid = self._admission.view.tables, self.backlog.gid
        return gid not in tables.groups.by_id or tables.rows.get(LITE_DELETED, gid) is not None

    def close(self) -> None:
        """Stop serving a group that was deleted."""
        self._scope.cancel()
        self.members.close()
        self.wake_pops()

    def sweep_soon(self) -> None:
        """Have the periodic work done. An idle group has none for its task."""
        backlog = self.backlog
        if self.members.needs_sweep or backlog.unreadable or backlog.expiration_ms or not backlog.is_empty:
            self._is_sweep_due = True
            self._demand.wake.set()
        else:
            self.queues_changed()

    def queues_changed(self) -> None:
        """Note new messages or offsets. They are scanned when a pop wants them, or at the next sweep if they expire."""
        self._demand.is_outdated = True
        self.wake_pops()

    def left_flight(self, key: int, offsets: Iterable[int]) -> None:
        self.backlog.left_flight(key, offsets)
        if self.backlog.full:
            self.queues_changed()

    # --- the task

    async def run(self) -> None:
        """Serve until cancelled. Raises `NotLeading`."""
        with self._scope:
            try:
                await self._load()
                self.loaded.set()
                await self._scan_forever()
            finally:
                self._scope.cancel()
                self.loaded.set()
                for topic in self._topics:
                    self._term.up_to_date.discard(topic, self)

    async def _load(self) -> None:
        """Read the subscriptions that earlier leaders stored."""
        while self.is_deleted:  # noqa: ASYNC110  (only a group that is created again at once waits here)
            await trio.sleep(AGAIN_S)
        async with self._term.bulk_work:
            for number, _ in enumerate(self.members.load(), 1):
                if number % OPS_MAX == 0:
                    await trio.lowlevel.checkpoint()

    async def _remove_silent(self) -> bool:
        """Delete a slice of the subscriptions of silent clients. Return whether there may be more."""
        self.members.log_silence()
        if not self.members.silent():
            return False
        async with self._term.bulk_work:
            self.members.remove_silent()
            await self._admission.settle()
        return True

    async def _scan_forever(self) -> None:
        while True:
            self._demand.wake = trio.Event()
            try:
                async with self._lock:
                    more = await self._scan()
                    if self._is_sweep_due:
                        if await self._sweep():
                            more = True
                        else:
                            self._is_sweep_due = False
            except (*READ_ERRORS, Overloaded) as error:
                self._demand.is_outdated = True
                self._warn_of(error)
                await trio.sleep(AGAIN_S)
                continue
            if more:
                await self._replicator.capacity()
                await trio.lowlevel.checkpoint()
            else:
                await self._demand.wake.wait()

    async def _scan(self) -> bool:
        """Scan further if pops or expiration need it. Return whether there is more to scan."""
        backlog = self.backlog
        if not (self._demand.wanted_by or (self._demand.is_outdated and backlog.expiration_ms)):
            return False
        self._demand.is_outdated = False
        for topic in self._topics:
            self._term.up_to_date.add(topic, self)
        if await backlog.scan(self._charge_pop):
            self._demand.is_outdated = True
            if backlog.behind():
                self._demand.paused_until = trio.current_time() + AHEAD_S
        if backlog.failure is not None:
            self._warn_of(backlog.failure)
        if backlog.full:
            event = (
                f"one queue has reached the limit of {WAITING_MAX} waiting lite topic messages: consume them, or let "
                "them expire"
            )
            self._log.warning(event, backlog.group, group=backlog.group, topic=backlog.topic)
        if self._demand.wanted_by is not None:
            self._demand.wanted_by = None
            self.wake_pops()  # if one still waits, it requests the next scan
        return self._demand.is_outdated and bool(backlog.expiration_ms)

    def _skipped_bytes(self, messages: Sequence[NamedMessage]) -> int:
        """Return the size of the messages without a subscriber. The others count as read when they are delivered."""
        is_all = self.backlog.settings.wildcard or self.members.subscribed([ALL_LITE_TOPICS])
        names = {message.name for message in messages} - {""}
        wanted = names if is_all else self.members.subscribed(names)
        return sum(message.size for message in messages if message.name not in wanted)

    def _charge_pop(self, messages: Sequence[NamedMessage]) -> None:
        if (wait := self._demand.wanted_by) is not None and wait.payer is not None:
            wait.pay_for_skipped(self._skipped_bytes(messages))

    def _charge_request(self, messages: Sequence[NamedMessage]) -> None:
        if (payer := current_payer()) is not None:
            payer.scanned(payer.account(), self._skipped_bytes(messages))

    async def _sweep(self) -> bool:
        """Do a slice of the periodic work. Return whether there is more."""
        if self.backlog.unreadable:
            await self.backlog.retry_unreadable()
        removed = await self._remove_silent()
        more = self.backlog.sweep() or removed
        self.queues_changed()  # so a scan that has failed or was dropped is repeated
        return more

    def _warn_of(self, error: Exception) -> None:
        group = self.backlog.group
        self._log.warning("cannot serve lite topics, will retry", group, group=group, error=str(error))

    # --- subscriptions

    def is_takeover(self, change: LiteSubscription) -> bool:
        return change.action == "PARTIAL_ADD" and self.backlog.settings.exclusive

    async def propose(self, change: LiteSubscription, peer: str) -> int:
        """Return a time with which a takeover would succeed here. Raises `Refused` if it is over a quota.

        The takeover is then made with the latest proposal of all replica groups, so they agree on who wins a race.
        """
        member, names = self.members.seen(change.clientId), {*change.liteTopicSet, *(change.intended or ())}
        self._check_quota(member, peer, names - member.names)
        time_ms = await self._next_takeover_ms(names)
        if not change.via:
            return time_ms
        takeover = hash((change.clientId, frozenset(names)))  # the names may take megabytes
        return self._proposals.share(takeover, change.via, time_ms, trio.current_time())

    async def _next_takeover_ms(self, names: Collection[str]) -> int:
        earlier = [self.members.takeover(name)[0] async for name in Sliced(names)]
        return max(self._admission.log_time(), max(earlier, default=0) + 1)

    async def change(self, change: LiteSubscription, peer: str) -> None:
        """Change a client's subscriptions.

        Changes take turns, and a large one is written in slices. If it fails, its earlier slices stand.
        """
        settings, names = self.backlog.settings, set(change.liteTopicSet)
        member, left = self.members.seen(change.clientId), list[str]()
        if change.action == "PARTIAL_ADD":
            self._check_quota(member, peer, names.union(change.intended or ()) - member.names)
            option, sought = self._seek_of(change, names)
            if sought:
                await self._prepare_seek(option)
        async with self._changing:
            self._check_served()
            member = self.members.seen(change.clientId)
            if change.action == "COMPLETE_REMOVE":
                await self._in_slices(sorted(member.names), partial(self._unsubscribe, change.clientId))
                self.members.remove(self.members.seen(change.clientId))
            elif change.action == "PARTIAL_REMOVE":
                left = sorted(names & member.names)
                await self._in_slices(left, partial(self._unsubscribe, change.clientId))
            elif change.action == "COMPLETE_ADD":
                new, dropped = names - member.names - member.evicted.keys(), member.names - names
                try:
                    self._check_quota(member, peer, new, len(dropped), takes_over=False)
                finally:  # the client polls on after a refusal, and must not get what it has left
                    await self._in_slices(sorted(dropped), partial(self._unsubscribe, change.clientId))
                await self._in_slices(sorted(new), partial(self._restore, change.clientId))
            else:
                self._check_quota(member, peer, names - member.names)
                await self._add(change, sorted(names))
        if left and settings.rewind_on_unsubscribe:
            await self._prepare_seek(EARLIEST)
            await self._seek(left, EARLIEST, set(left))
        self.wake_pops()

    def _check_served(self) -> None:
        """Raise `Refused` if the group was deleted, or the term has ended, while a request waited."""
        if self._scope.cancel_called or self.is_deleted:
            raise Refused(ResponseCode.SYSTEM_BUSY, "the leader or the consumer group has just changed: try again")

    @asynccontextmanager
    async def _slice(self, total: int) -> AsyncIterator[None]:
        """Run one slice of a change of `total` names. It is applied before the next, so followers get them singly."""
        async with self._term.bulk_work if total > FEW else nullcontext():
            self._check_served()
            yield
            self.wake_pops()
            if total > FEW:
                await self._admission.settle()

    async def _in_slices(self, names: Sequence[str], write: Callable[[Sequence[str]], None]) -> None:
        for at in range(0, len(names), SLICE):
            async with self._slice(len(names)):
                write(names[at : at + SLICE])

    async def _add(self, change: LiteSubscription, names: list[str]) -> None:
        """Add subscriptions. In an exclusive group that is a takeover, and of two takeovers the later one stands."""
        taken_ms = 0
        if self.is_takeover(change):
            taken_ms = change.takenMs or await self._next_takeover_ms(names)
            later = {name async for name in Sliced(names) if self.members.takeover(name) >= (taken_ms, change.clientId)}
            names = [name for name in names if name not in later]
            member = self.members.seen(change.clientId)
            member.evicted.update(dict.fromkeys(sorted(later - member.names)))
        subscribe = partial(self._subscribe, change.clientId, taken_ms=taken_ms)
        option, sought = self._seek_of(change, set(names))
        check = partial(self._check_slice, change.clientId)
        await (self._seek(names, option, sought, check, subscribe) if sought else self._in_slices(names, subscribe))

    def _seek_of(self, change: LiteSubscription, names: set[str]) -> tuple[OffsetOption, set[str]]:
        """Return where an addition of these lite topics moves the group, and in which of them."""
        settings = self.backlog.settings
        if change.offsetOption:
            return change.offsetOption, set() if change.offsetOption == CURRENT else names
        if settings.exclusive and settings.rewind_on_takeover:
            return EARLIEST, self.members.subscribed(names) - self.members.seen(change.clientId).names
        return CURRENT, set()

    def _check_quota(
        self, member: Member, peer: str, new: set[str], dropped: int = 0, *, takes_over: bool = True
    ) -> None:
        """Refuse additions before their first slice. A client keeps what it had under a higher quota."""
        held = self.members.subscribed(new) if self.backlog.settings.exclusive else set()
        more = len(new) - dropped - (0 if takes_over else len(held))
        count = len(member.names) + more
        if count > (quota := self.backlog.settings.quota) and count > len(member.names):
            raise Refused(
                ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
                f"a client may subscribe to at most {quota} lite topics: unsubscribe from some, or raise "
                f"the group's {QUOTA}",
            )
        self.members.count_for(member, peer, count)
        self.members.check_room(member, more, held if takes_over else ())

    def _check_slice(self, client_id: str, names: Sequence[str]) -> None:
        member = self.members.seen(client_id)
        new = set(names) - member.names
        self.members.check_room(member, len(new), new if self.backlog.settings.exclusive else ())

    def _restore(self, client_id: str, names: Sequence[str]) -> None:
        """Subscribe to the names of a complete set, which takes none over."""
        lost = self.members.subscribed(names) if self.backlog.settings.exclusive else set()
        self.members.seen(client_id).evicted.update(dict.fromkeys(sorted(lost)))
        self._subscribe(client_id, [name for name in names if name not in lost])

    def _subscribe(self, client_id: str, names: Sequence[str], taken_ms: int = 0) -> None:
        member = self.members.seen(client_id)
        for other, lost in self.members.change(member, names, subscribed=True, taken_ms=taken_ms).items():
            other.evicted.update(dict.fromkeys(lost))
            self._sync_ready(other, lost)
            self.backlog.recall(lost)
        self._sync_ready(member, names)

    def _unsubscribe(self, client_id: str, names: Sequence[str]) -> None:
        member = self.members.seen(client_id)
        self.members.change(member, names, subscribed=False)
        self._sync_ready(member, names)

    def _sync_ready(self, member: Member, names: Iterable[str]) -> None:
        for name in names:
            for subqueue in self.backlog.subqueues(name):
                if name in member.names and subqueue in self.backlog.ready:
                    member.ready[subqueue] = None
                else:
                    member.ready.pop(subqueue, None)

    # --- seeking

    async def scan_all(self) -> None:
        """Scan the queues to their ends, so that the subqueues are complete. Raises `Refused` if they cannot be."""
        async with self._lock:
            await self._scan_all()
            if self.backlog.unreadable.hashes:
                raise self._cannot_read()

    def _cannot_read(self, cause: object = "see the broker's log") -> Refused:
        return Refused(ResponseCode.SYSTEM_ERROR, f"cannot read all messages of topic {self.backlog.topic}: {cause}")

    async def _scan_all(self) -> None:
        ends = [(queue, queue.bounds()[1]) for queue in self.backlog.queues()]
        if self.backlog.unreadable.hashes:
            await self.backlog.retry_unreadable()
        while await self.backlog.scan(self._charge_request) and not all(
            self.backlog.has_scanned(*each) for each in ends
        ):
            await self._replicator.capacity()
            await trio.lowlevel.checkpoint()
        if self.backlog.failure is not None:
            raise self._cannot_read(self.backlog.failure)

    def _parent_queues(self) -> list[Queue]:
        return [queue for queue in self.backlog.queues() if not queue.topic.holds_copies]

    async def _prepare_seek(self, option: OffsetOption) -> None:
        """Do the slow part of a seek, so that other changes need not wait for it."""
        await self._targets(option)
        async with self._lock:
            await self._scan_all()

    async def _targets(self, option: OffsetOption) -> list[_Target]:
        targets = []
        try:
            for queue in self._parent_queues():
                stored = {} if option == LATEST else await self._directory.subqueues(queue, self._clock.wall_ms())
                if option.type == "TIMESTAMP":
                    first = await queue.offset_at(option.value)
                else:
                    first = option.value if option.type == "OFFSET" else 0
                targets.append(_Target(queue, stored, max(first, queue.bounds()[0])))
        except (OSError, StoreError) as error:
            raise self._cannot_read(error) from error
        return targets

    async def _seek(
        self,
        names: Sequence[str],
        option: OffsetOption,
        sought: set[str],
        check: Callable[[Sequence[str]], None] = lambda _: None,
        then: Callable[[Sequence[str]], None] = lambda _: None,
    ) -> None:
        """Move the group in those of `names` that are `sought`, and pass each slice to `check` before and `then` after.

        No pop is served in between, so a new subscriber gets nothing from the old position, and one that is replaced
        gets nothing from the new one.
        """
        at = 0
        while at < len(names):
            async with self._lock:
                await self._scan_all()
                targets = await self._targets(option)
                async with self._slice(len(names)):
                    part = self._affordable(names[at : at + SLICE], sought, targets)
                    moved = [name for name in part if name in sought]
                    if any(map(self.backlog.unreadable.is_incomplete, moved)):
                        raise self._cannot_read()
                    check(part)
                    for name, target in product(moved, targets):
                        self._seek_in(target, name, option)
                    then(part)
            at += len(part)

    def _affordable(self, names: Sequence[str], sought: set[str], targets: Sequence[_Target]) -> Sequence[str]:
        """Return as many of the first names as one slice can move, and at least one."""
        cost = 0
        for count, name in enumerate(names, 1):
            if name in sought:
                stored = [target.stored[name] for target in targets if name in target.stored]
                cost += len(targets) + sum(WRITE_COST + len(each.offsets) for each in stored)
                cost += sum(WRITE_COST + len(each.offsets) for each in self.backlog.subqueues(name))
            if cost >= SEEK_COST_MAX:
                return names[:count]
        return names

    def _seek_in(self, target: _Target, name: str, option: OffsetOption) -> None:
        if option == LATEST:
            self.backlog.restart_at(target.queue, name, (), 0)
        elif (stored := target.stored.get(name)) is not None:
            start = bisect_left(stored.offsets, target.first)
            if option.type == "TAIL_N":
                start = max(start, len(stored.offsets) - option.value)
            self.backlog.restart_at(target.queue, name, stored.offsets[start:], stored.last_ms)
