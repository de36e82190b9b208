"""One consumer group that is bound to a parent topic: its scanning task, its members' subscriptions and their seeks.

A delivery is an ordinary pop, so `broker.consuming.pop` holds the requests and leases the messages, and handles
acknowledgements, renewals, timeouts and dead letters.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from broker.config import BrokerConfig
from broker.consuming.cursor import Cursors
from broker.consuming.lite.backlog import OPS_MAX, READ_ERRORS, WAITING_MAX, LiteBacklog, Subqueue
from broker.consuming.lite.directory import LiteDirectory
from broker.consuming.lite.members import ConnectionCounts, LiteMembers, Member
from broker.consuming.lite.selector import LiteSelector
from broker.consuming.pop.subscription import Subscription
from broker.consuming.pop.waits import PopWaking
from broker.index import Index
from broker.log.admission import Admission
from broker.log.requests import Refused
from broker.metadata.groups import GroupInfo
from broker.metadata.lite import LiteSettings, bound_topic
from broker.replication.base import Overloaded
from broker.replication.replicator import RaftReplicator
from broker.store.errors import StoreError
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.logs import ThrottledLog
from trimq.message.lite import QUOTA
from trimq.message.names import retry_topic
from trimq.wire.body.lite import EARLIEST, LATEST, LiteSubscription, OffsetOption
from trimq.wire.codes import ResponseCode

__all__ = ["LiteGroup", "LiteTerm"]

log = logging.getLogger(__name__)

AGAIN_S: Final = 0.2
"""The pause after a failed read or write."""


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
    is_wanted: bool = False
    """Whether a pop waits for a scan that is requested or running."""
    wake: trio.Event = field(default_factory=trio.Event)

    def request(self) -> bool:
        if self.is_outdated and not self.is_wanted:
            self.is_wanted = True
            self.wake.set()
        return self.is_wanted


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
        self._is_sweep_due = True
        self._log = ThrottledLog(log)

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
                self.loaded.set()
                for topic in self._topics:
                    self._term.up_to_date.discard(topic, self)

    async def _load(self) -> None:
        """Read the subscriptions that earlier leaders stored."""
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
        if not (self._demand.is_wanted or (self._demand.is_outdated and backlog.expiration_ms)):
            return False
        self._demand.is_outdated = False
        for topic in self._topics:
            self._term.up_to_date.add(topic, self)
        if await backlog.scan():
            self._demand.is_outdated = True
        if backlog.failure is not None:
            self._warn_of(backlog.failure)
        if backlog.full:
            event = (
                f"one queue has reached the limit of {WAITING_MAX} waiting lite topic messages: consume them, or let "
                "them expire"
            )
            self._log.warning(event, backlog.group, group=backlog.group, topic=backlog.topic)
        if self._demand.is_wanted:
            self._demand.is_wanted = False
            self.wake_pops()  # if one still waits, it requests the next scan
        return self._demand.is_outdated and bool(backlog.expiration_ms)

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

    async def change(self, change: LiteSubscription, peer: str) -> int:
        """Change a client's subscriptions. Return the time of a takeover, or 0.

        A seek comes first, so that nothing is delivered from the old position.
        """
        settings, names = self.backlog.settings, set(change.liteTopicSet)
        member, taken_ms = self.members.seen(change.clientId), 0
        if change.action == "COMPLETE_REMOVE":
            self.members.remove(member)
        elif change.action == "PARTIAL_REMOVE":
            left = names & member.names
            self._unsubscribe(member, left)
            if settings.rewind_on_unsubscribe:
                await self._seek(left, EARLIEST)
        elif change.action == "COMPLETE_ADD":
            self._check_quota(member, peer, len(names), settings)
            lost = [name for name in names - member.names if settings.exclusive and self.members.of(name)]
            member.evicted.update(dict.fromkeys(sorted(lost)))
            self._unsubscribe(member, member.names - names)
            self._subscribe(member, names - member.names - member.evicted.keys())
        else:
            self._check_quota(member, peer, len(member.names) + len(names - member.names), settings)
            taken_ms = await self._add(change, names - member.names, settings)
        self.wake_pops()
        return taken_ms

    async def _add(self, change: LiteSubscription, new: set[str], settings: LiteSettings) -> int:
        """Add subscriptions. In an exclusive group that is a takeover, and of two takeovers the later one stands."""
        names = set(change.liteTopicSet)
        if settings.exclusive and change.takenMs:
            names = {name for name in names if self.members.taken_ms(name) < change.takenMs}
        if change.offsetOption:
            await self._seek(names, change.offsetOption)
        elif settings.exclusive and settings.rewind_on_takeover:
            await self._seek([name for name in names & new if self.members.of(name)], EARLIEST)
        member, taken_ms = self.members.seen(change.clientId), 0
        if settings.exclusive:
            earlier_ms = max(map(self.members.taken_ms, names), default=0)
            taken_ms = change.takenMs or max(self._admission.log_time(), earlier_ms + 1)
        for name in sorted(names) if settings.exclusive else ():
            for other in self.members.of(name):
                if other is not member:
                    self._unsubscribe(other, [name])
                    other.evicted[name] = None
        self._subscribe(member, names, taken_ms)
        return taken_ms

    def _check_quota(self, member: Member, peer: str, count: int, settings: LiteSettings) -> None:
        if count > settings.quota:
            raise Refused(
                ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
                f"a client may subscribe to at most {settings.quota} lite topics: unsubscribe from some, or raise "
                f"the group's {QUOTA}",
            )
        self.members.count_for(member, peer, count)

    def _subscribe(self, member: Member, names: Collection[str], taken_ms: int = 0) -> None:
        try:
            self.members.change(member, names, subscribed=True, taken_ms=taken_ms)
        finally:
            self._sync_ready(member, names)

    def _unsubscribe(self, member: Member, names: Collection[str]) -> None:
        try:
            self.members.change(member, names, subscribed=False)
        finally:
            self._sync_ready(member, names)

    def _sync_ready(self, member: Member, names: Collection[str]) -> None:
        for name in sorted(names):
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
        while await self.backlog.scan() and not all(self.backlog.has_scanned(*each) for each in ends):
            await self._replicator.capacity()
            await trio.lowlevel.checkpoint()
        if self.backlog.failure is not None:
            raise self._cannot_read(self.backlog.failure)

    async def _seek(self, names: Collection[str], option: OffsetOption) -> None:
        if not names or (option.type == "POLICY" and option not in (EARLIEST, LATEST)):
            return
        parent = [queue for queue in self.backlog.queues() if not queue.topic.holds_copies]
        # the slow part runs outside the lock, so that new messages are still scanned
        try:
            for queue in parent if option != LATEST else ():
                await self._directory.subqueues(queue, self._clock.wall_ms())
        except (OSError, StoreError) as error:
            raise self._cannot_read(error) from error
        async with self._lock:
            await self._scan_all()
            if any(map(self.backlog.unreadable.is_incomplete, names)):
                raise self._cannot_read()
            for name in sorted(names):
                for queue in parent:
                    await self._seek_in(queue, name, option)

    async def _seek_in(self, queue: Queue, name: str, option: OffsetOption) -> None:
        stored = None if option == LATEST else await self._directory.find(queue, name, self._clock.wall_ms())
        if stored is None:
            if option == LATEST:
                self.backlog.restart_at(queue, name, (), 0)
            return
        if option.type == "TAIL_N":
            start = max(0, len(stored.offsets) - option.value)
        elif option.type == "TIMESTAMP":
            start = bisect_left(stored.offsets, await queue.offset_at(option.value))
        else:
            start = bisect_left(stored.offsets, option.value if option.type == "OFFSET" else 0)
        self.backlog.restart_at(queue, name, stored.offsets[start:], stored.last_ms)
