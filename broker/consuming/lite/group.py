"""Serves one consumer group that is bound to a parent topic: its held pops, subscriptions and seeks.

One task per group reads the queues and responds to the pops. A delivery is an ordinary pop lease, so
`broker.consuming.pop` handles acknowledgements, renewals, timeouts and dead letters.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

import trio

from broker.consuming.cursor import Cursors
from broker.consuming.lite.backlog import OPS_MAX, WAITING_MAX, LiteBacklog, Subqueue
from broker.consuming.lite.directory import LiteDirectory
from broker.consuming.lite.members import LiteMembers, Member
from broker.consuming.long_poll import HeldRequests
from broker.consuming.pop.checks import check_permissions
from broker.consuming.pop.leasing import Leasing
from broker.consuming.pop.responses import PopResponses
from broker.consuming.pop.selector import Part, expanded_size
from broker.consuming.pop.waits import PopWait
from broker.feature import Feature, ReplicaContext
from broker.filter.selection import ALL
from broker.log.requests import Refused
from broker.metadata.groups import GroupInfo
from broker.metadata.lite import LiteSettings
from broker.replication.base import Overloaded
from broker.store.errors import StoreError
from broker.topics.queue import Queue
from trimq.logs import ThrottledLog
from trimq.message.lite import ALL_LITE_TOPICS, QUOTA
from trimq.message.pop import GROUP_RETRY, NORMAL
from trimq.message.record import iter_records
from trimq.wire.body.lite import EARLIEST, LATEST, LiteSubscription, OffsetOption
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.lite import UNSUBSCRIBED

__all__ = ["LiteGroup", "LiteWait"]

log = logging.getLogger(__name__)

SWEEP_S: Final = 5.0
AGAIN_S: Final = 0.2
"""The pause after a failed read or write."""
EVICTED_MAX: Final = 128
"""The maximum number of taken-over lite topics listed in one response."""


@dataclass(slots=True, eq=False, kw_only=True)
class LiteWait(PopWait):
    client_id: str


class LiteGroup(Feature):
    """The lite topic service of one consumer group. It lasts until the group is deleted or the leader's term ends."""

    def __init__(
        self,
        replica: ReplicaContext,
        group: GroupInfo,
        waits: HeldRequests[LiteWait],
        cursors: Cursors,
        directory: LiteDirectory,
        bulk_work: trio.Lock,
    ) -> None:
        """All groups share `bulk_work`, so that only one of them runs a slice of long work in a pass of the loop."""
        super().__init__(replica)
        self.members = LiteMembers(group.gid, self._admission)
        self.backlog = LiteBacklog(group, self._admission, self._queues, cursors, self.members.on_ready)
        self.scope = trio.CancelScope()
        self.loaded = trio.Event()
        """Set once the group's rows are read, or its task has ended before that."""
        self._bulk_work = bulk_work
        self._waits = waits
        self._cursors = cursors
        self._directory = directory
        self._responses = PopResponses(self._config.broker_name, self._clock)
        self._leasing = Leasing(cursors, self._responses, self._counters)
        self._lock = trio.Lock()
        """Held while the backlog is read or changed across an `await`."""
        self._wake = trio.Event()
        self._log = ThrottledLog(log)

    @property
    def settings(self) -> LiteSettings:
        group = self._admission.view.tables.groups.by_id.get(self.backlog.gid)
        return LiteSettings.of({} if group is None else group.settings)

    def wake(self) -> None:
        self._wake.set()

    def left_flight(self, key: int, offsets: Iterable[int]) -> None:
        self.backlog.left_flight(key, offsets)
        self._wake.set()

    # --- the task

    async def run(self) -> None:
        """Serve until cancelled. Raises `NotLeading`."""
        with self.scope:
            try:
                await self._load()
            finally:
                self.loaded.set()
            await self._serve_forever()

    async def _load(self) -> None:
        """Read the subscriptions that earlier leaders stored."""
        async with self._bulk_work:
            for number, _ in enumerate(self.members.load(), 1):
                if number % OPS_MAX == 0:
                    await trio.lowlevel.checkpoint()

    async def _remove_silent(self) -> bool:
        """Delete a slice of the subscriptions of silent clients. Return whether there may be more."""
        self.members.log_silence()
        if not self.members.silent():
            return False
        async with self._bulk_work:
            self.members.remove_silent()
            await self._admission.settle()
        return True

    async def _serve_forever(self) -> None:
        sweep_at = 0.0
        while True:
            self._wake = trio.Event()
            try:
                async with self._lock:
                    more = await self._step()
                    if trio.current_time() >= sweep_at:
                        removed = await self._remove_silent()
                        if self.backlog.sweep() or removed:
                            more = True
                        else:
                            sweep_at = trio.current_time() + SWEEP_S
            except (OSError, StoreError, Refused, Overloaded) as error:
                group = self.backlog.group
                self._log.warning("cannot serve lite topics, will retry", group, group=group, error=str(error))
                await trio.sleep(AGAIN_S)
                continue
            if more:
                await self._replicator.capacity()
            else:
                with trio.move_on_at(sweep_at):
                    await self._wake.wait()

    async def _step(self) -> bool:
        """Scan further and respond to pops. Return whether there is more to do."""
        backlog = self.backlog
        pair = backlog.group, backlog.topic
        if pair not in self._waits and not backlog.expiration_ms:
            return False
        more = await backlog.scan()
        if backlog.full:
            event = (
                f"one queue has reached the limit of {WAITING_MAX} waiting lite topic messages: consume them, or let "
                "them expire"
            )
            self._log.warning(event, backlog.group, group=backlog.group, topic=backlog.topic)
        for wait in self._waits.waiting(pair):
            member = self.members.by_id.get(wait.client_id)
            if wait.reply.closed:
                self._waits.release(wait)
            elif member is not None and wait.active:
                more |= await self._serve(wait, member)
        for wait in () if more else self._waits.waiting(pair):
            if wait.deadline <= trio.current_time():
                self.respond(wait, ResponseCode.POLLING_TIMEOUT, "NO_MESSAGE_IN_QUEUE")
        return more

    def respond(self, wait: LiteWait, code: int, remark: str, ext: dict[str, str] | None = None) -> None:
        """Send a response without messages."""
        self._waits.release(wait)
        wait.reply.send(self._responses.empty(wait, code, remark, ext))

    async def _serve(self, wait: LiteWait, member: Member) -> bool:
        """Respond to a pop if anything is available for it. Return whether another attempt may succeed."""
        if member.evicted:
            names = list(islice(member.evicted, EVICTED_MAX))
            self.respond(wait, ResponseCode.POLLING_TIMEOUT, "taken over", {UNSUBSCRIBED: ",".join(names)})
            for name in names:
                del member.evicted[name]
            return False
        ready = self.backlog.ready if ALL_LITE_TOPICS in member.names or self.settings.wildcard else member.ready
        if not ready:
            return False
        try:
            check_permissions(self._config, self._admission, wait)
        except Refused as error:
            self.respond(wait, error.code, error.remark)
            return False
        read: list[tuple[Subqueue, int, bytes]] = []
        budget = self._config.hot_bytes if wait.expanded_max < 0 else wait.expanded_max
        refusal = None
        for subqueue in list(islice(ready, wait.count)):
            try:
                offset, record = await self._read_first(wait, subqueue)
            except Refused as error:  # an extension's error must not block the other lite topics
                refusal = error
                if subqueue in ready:
                    ready.move_to_end(subqueue)
                continue
            if record:
                budget -= len(record) if wait.expanded_max < 0 else expanded_size(record, budget)
                if read and budget < 0:
                    break
                read.append((subqueue, offset, record))
        read = [each for each in read if each[0] in ready and self.backlog.refresh(each[0]) == each[1]]
        if wait.active and read:
            self._deliver(wait, read)
            member.consumed_ms = self._clock.wall_ms()
        elif wait.active and refusal is not None:
            self.respond(wait, refusal.code, refusal.remark)
        return wait.active

    async def _read_first(self, wait: LiteWait, subqueue: Subqueue) -> tuple[int, bytes]:
        """Return the offset and record of a subqueue's first message. The record is empty if none is deliverable."""
        offset, queue = self.backlog.refresh(subqueue), self._queues.find(subqueue.key)
        if offset is None or queue is None:
            return 0, b""
        if offset >= queue.bounds()[0]:
            found = queue.read(wait, ALL, offset, 1, 1, counted=False)
            if found is None:
                found = await queue.fetch(wait, ALL, offset, 1, 1, counted=False)
            for raw in found.parts:
                for head in iter_records(raw):
                    if head.queue_offset == offset:
                        return offset, bytes(raw[head.at : head.at + head.size])
            if found.next_offset <= offset:
                raise OSError(f"cannot read offset {offset} of topic {queue.topic.name}")
        self.backlog.finish(subqueue.key, [offset])  # deleted, past its time to live, or dropped by an extension
        self.backlog.refresh(subqueue)
        return 0, b""

    def _deliver(self, wait: LiteWait, read: Sequence[tuple[Subqueue, int, bytes]]) -> None:
        by_key: dict[int, Part] = {}
        for subqueue, offset, record in sorted(read, key=lambda message: message[1]):
            if (part := by_key.get(subqueue.key)) is None:
                queue, cursor = self._queues.find(subqueue.key), self._cursors.at(self.backlog.gid, subqueue.key)
                assert queue is not None, "its message has a lease"
                flag = GROUP_RETRY if queue.topic.holds_copies else NORMAL
                part = by_key[subqueue.key] = Part(flag, cursor, queue, offset, offset)
                part.returned = part.offsets
            part.records.append(record)
            part.offsets.append(offset)
        self._leasing.lease(wait, list(by_key.values()), 0)
        self._waits.release(wait)
        for subqueue, _, _ in read:
            self.backlog.refresh(subqueue)

    # --- subscriptions

    async def change(self, change: LiteSubscription) -> None:
        """Change a client's subscriptions. Seek first, so that nothing is delivered from the old position."""
        settings, names = self.settings, set(change.liteTopicSet)
        member = self.members.seen(change.clientId)
        if change.action == "COMPLETE_REMOVE":
            self.members.remove(member)
        elif change.action == "PARTIAL_REMOVE":
            left = names & member.names
            self._unsubscribe(member, left)
            if settings.rewind_on_unsubscribe:
                await self._seek(left, EARLIEST)
        elif change.action == "COMPLETE_ADD":
            self._check_quota(len(names), settings)
            lost = [name for name in names - member.names if settings.exclusive and self.members.of(name)]
            member.evicted.update(dict.fromkeys(sorted(lost)))
            self._unsubscribe(member, member.names - names)
            self._subscribe(member, names - member.names - member.evicted.keys())
        else:
            self._check_quota(len(member.names) + len(names - member.names), settings)
            if change.offsetOption:
                await self._seek(names, change.offsetOption)
            elif settings.exclusive and settings.rewind_on_takeover:
                await self._seek([name for name in names - member.names if self.members.of(name)], EARLIEST)
            for name in sorted(names) if settings.exclusive else ():
                for other in self.members.of(name):
                    if other is not member:
                        self._unsubscribe(other, [name])
                        other.evicted[name] = None
            self._subscribe(self.members.seen(change.clientId), names)
        self._wake.set()

    @staticmethod
    def _check_quota(count: int, settings: LiteSettings) -> None:
        if count > settings.quota:
            raise Refused(
                ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
                f"a client may subscribe to at most {settings.quota} lite topics: unsubscribe from some, or raise "
                f"the group's {QUOTA}",
            )

    def _subscribe(self, member: Member, names: Collection[str]) -> None:
        try:
            self.members.change(member, names, subscribed=True)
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
        """Scan the queues to their ends, so that the subqueues are complete."""
        async with self._lock:
            await self._scan_all()

    async def _scan_all(self) -> None:
        ends = [(queue, queue.bounds()[1]) for queue in self.backlog.queues()]
        while await self.backlog.scan() and not all(self.backlog.has_scanned(*each) for each in ends):
            await self._replicator.capacity()
            await trio.lowlevel.checkpoint()

    async def _seek(self, names: Collection[str], option: OffsetOption) -> None:
        if not names or (option.type == "POLICY" and option not in (EARLIEST, LATEST)):
            return
        parent = [queue for queue in self.backlog.queues() if not queue.topic.holds_copies]
        # the slow part runs outside the lock, so pops are still served
        for queue in parent if option != LATEST else ():
            await self._directory.subqueues(queue, self._clock.wall_ms())
        async with self._lock:
            await self._scan_all()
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
