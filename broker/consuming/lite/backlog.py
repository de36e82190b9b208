"""A consumer group's unfinished messages in a parent topic, sorted into one ordered subqueue per lite topic.

A lite topic is a name in the `__LITE_TOPIC` property of its messages, which are stored in the parent's queues like any
others. It has no queue, index or offset of its own, so it costs nothing once its messages are acknowledged. Retention,
backups, lag and resets see an ordinary topic with ordinary pop leases (`broker.metadata.lite`).

The leader reads each queue once per consumer group, puts a ready lease on every message, and appends the offset to
the message's subqueue. Only the first message of a subqueue is ever in flight. Subqueues are derived state: a new
leader rebuilds them from the leases, and `refresh` updates one after a lease has ended for any reason. Redriven dead
letters arrive in the group's retry topic, whose queues are split in the same way.
"""

from __future__ import annotations

import logging
from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import trio

from broker.consuming.lite.unreadable import Unreadable, name_hash
from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursors, LeaseOf
from broker.log.requests import Refused
from broker.metadata import lite
from broker.metadata.leases import Lease
from broker.slices import Sliced
from broker.store.errors import StoreError
from trimq.logs import ThrottledLog
from trimq.message import names, properties
from trimq.message.record import Buffer, unpack_records
from trimq.wire.body.holds import includes

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.metadata.groups import GroupInfo
    from broker.topics.queue import Queue
    from broker.topics.resolver import Queues

__all__ = [
    "OPS_MAX",
    "READ_ERRORS",
    "SCAN_COUNT",
    "WAITING_MAX",
    "LiteBacklog",
    "NamedMessage",
    "Subqueue",
    "read_names",
]

log = logging.getLogger(__name__)

SCAN_COUNT: Final = 256
SCAN_BYTES: Final = 1 << 20
RESERVE: Final = 2 * SCAN_COUNT
"""With fewer messages scanned and waiting in a queue, pops would run out before the next scan has finished."""
OPS_MAX: Final = 1_024
"""The maximum number of messages or rows that one write changes."""
WAITING_MAX: Final = 1_000_000
"""The limit on one consumer group's unfinished messages in one queue. Scanning pauses until some are finished."""
READ_ERRORS: Final = (OSError, StoreError, Refused)
_LITE_TOPIC: Final = properties.LITE_TOPIC.encode()


class NamedMessage(NamedTuple):
    name: str
    """The lite topic, or "" if the message has none."""
    offset: int
    store_ms: int
    size: int


OnRead: TypeAlias = Callable[[Sequence[NamedMessage]], None]
"""Is called with the messages that a group has scanned for the first time."""


async def read_names(queue: Queue, start: int) -> tuple[list[NamedMessage], int]:
    """Read a batch of messages from `start`. Return their lite topics and the next offset to read."""
    found = await queue.fetch_stored("", start, SCAN_COUNT, SCAN_BYTES)
    return _named(found.parts), found.next_offset


def _named(parts: Iterable[Buffer]) -> list[NamedMessage]:
    return [
        NamedMessage(
            (properties.get(record.properties, _LITE_TOPIC) or b"").decode(errors="replace"),
            record.queue_offset,
            record.store_ms,
            record.size,
        )
        for part in parts
        for record in unpack_records(part)
    ]


@dataclass(slots=True, eq=False)
class Subqueue:
    """The unfinished messages of one lite topic in one queue."""

    name: str
    key: int
    offsets: array[int]
    last_ms: int
    """The store time of the lite topic's newest message, in any queue."""


@dataclass(slots=True)
class _Scan:
    """The progress of scanning one queue."""

    inherited: array[int]
    """The offsets that had leases when the scan started. Below the first unread message, only these are read again."""
    position: int = 0
    subqueues: OrderedDict[str, Subqueue] = field(default_factory=OrderedDict)
    """Ordered by the offset of each subqueue's newest message, so the next to expire comes first."""
    in_flight: dict[int, Subqueue] = field(default_factory=dict)


class LiteBacklog:
    """The subqueues of one bound consumer group, for one leader term.

    Methods that write raise the same errors as `Admission.put_ops`. Only one task at a time may scan or retry.
    """

    def __init__(
        self,
        group: GroupInfo,
        admission: Admission,
        queues: Queues,
        cursors: Cursors,
        on_ready: Callable[[Subqueue, bool], None],
        *,
        has_tier: bool,
    ) -> None:
        """`on_ready` is called when a subqueue enters or leaves `ready`."""
        self.gid = group.gid
        self.group = group.name
        self.topic = lite.bound_topic(group)
        self.ready: OrderedDict[Subqueue, None] = OrderedDict()
        """The subqueues whose first message can be delivered, longest waiting first."""
        self.full = False
        """Whether a queue has reached `WAITING_MAX`."""
        self.failure: Exception | None = None
        """Why the last scan could not continue in some queue."""
        self.unreadable = Unreadable()
        self._has_tier = has_tier
        self._log = ThrottledLog(log)
        self._admission = admission
        self._queues = queues
        self._cursors = cursors
        self._on_ready = on_ready
        self._scans: dict[int, _Scan] = {}
        self._scanned_expiration_ms = 0
        self._settings_from: GroupInfo | None = group
        self._settings = lite.LiteSettings.of(group.settings)

    # --- queries

    def queues(self) -> list[Queue]:
        """Return the queues of the parent topic and of the group's retry topic."""
        view = self._admission.view
        topics = (view.topic(name.encode()) for name in (self.topic, names.retry_topic(self.group)))
        return [queue for topic in topics if topic is not None for queue in self._queues.served(topic)]

    @property
    def settings(self) -> lite.LiteSettings:
        group = self._admission.view.tables.groups.by_id.get(self.gid)
        if group is not self._settings_from:
            self._settings_from = group
            self._settings = lite.LiteSettings.of({} if group is None else group.settings)
        return self._settings

    @property
    def is_empty(self) -> bool:
        """Whether the group has neither subqueues nor leases."""
        return not (any(scan.subqueues for scan in self._scans.values()) or self._cursors.has_leases(self.gid))

    @property
    def expiration_ms(self) -> int:
        """The idle time after which a lite topic expires, or 0 for never."""
        topic = self._admission.view.topic(self.topic.encode())
        return 0 if topic is None else topic.lite_expiration_ms

    def subqueues(self, name: str | None = None) -> list[Subqueue]:
        """Return the subqueues of one lite topic, or of all if `name` is None."""
        if name is None:
            return [subqueue for scan in self._scans.values() for subqueue in scan.subqueues.values()]
        return [scan.subqueues[name] for scan in self._scans.values() if name in scan.subqueues]

    @property
    def in_flight(self) -> int:
        return sum(len(scan.in_flight) for scan in self._scans.values())

    def behind(self) -> list[Queue]:
        """Return the queues that need more than one further scan."""
        return [queue for queue in self.queues() if not self.has_scanned(queue, queue.bounds()[1] - SCAN_COUNT)]

    def has_reserve(self) -> bool:
        """Return whether each of those has `RESERVE` scanned messages that are not in flight."""
        return all(self._cursors.at(self.gid, queue.key).ready >= RESERVE for queue in self.behind())

    def _lease(self, key: int, offset: int) -> Lease | None:
        """Return a message's lease, or None if it is finished or `sweep` will finish it."""
        return self._lookup(key)(offset)

    def _lookup(self, key: int) -> LeaseOf:
        return self._cursors.at(self.gid, key).lite_lookup()

    def _unread(self, queue: Queue) -> int:
        """Return the first offset that the group has neither leased nor consumed."""
        return max(queue.bounds()[0], self._cursors.at(self.gid, queue.key).next)

    def _is_expired(self, subqueue: Subqueue, now_ms: int) -> bool:
        """Redriven messages do not expire, because a new leader cannot tell when their lite topic was last used."""
        if not 0 < self.expiration_ms < now_ms - subqueue.last_ms:
            return False
        queue = self._queues.find(subqueue.key)
        if queue is None:
            return True
        return not queue.topic.holds_copies and self.expiration_ms < queue.believed_ms() - subqueue.last_ms

    # --- tracking leases

    def refresh(self, subqueue: Subqueue) -> int | None:
        """Drop a subqueue's finished messages. Return the offset of its first message if that can be delivered."""
        return self._refresh(subqueue, self._lookup(subqueue.key), self._may_wait)

    def heads(self, subqueues: Sequence[Subqueue]) -> list[int | None]:
        """Return the result of `refresh` for each subqueue."""
        lookups, may_wait = {key: self._lookup(key) for key in {each.key for each in subqueues}}, self._may_wait
        return [self._refresh(subqueue, lookups[subqueue.key], may_wait) for subqueue in subqueues]

    @property
    def _may_wait(self) -> bool:
        return bool(self.unreadable.heads) or self.expiration_ms > 0

    def _refresh(self, subqueue: Subqueue, lease_of: LeaseOf, may_wait: bool) -> int | None:
        scan, offsets, lease = self._scans.get(subqueue.key), subqueue.offsets, None
        if scan is None or scan.subqueues.get(subqueue.name) is not subqueue:
            return None
        finished = 0
        for offset in offsets:
            scan.in_flight.pop(offset, None)
            if (lease := lease_of(offset)) is not None:
                break
            finished += 1
        del offsets[:finished]
        if lease is None:
            del scan.subqueues[subqueue.name]
        elif not lease.is_ready:
            scan.in_flight[offsets[0]] = subqueue
        elif not (may_wait and self._must_wait(subqueue)):
            self._set_ready(subqueue, True)
            return offsets[0]
        self._set_ready(subqueue, False)
        return None

    def _must_wait(self, subqueue: Subqueue) -> bool:
        """Return whether a first message that is ready cannot be delivered."""
        if (subqueue.key, subqueue.offsets[0]) in self.unreadable.heads:
            return True
        return self._is_expired(subqueue, self._admission.log_time())

    def _set_ready(self, subqueue: Subqueue, ready: bool) -> None:
        if ready != (subqueue in self.ready):
            if ready:
                self.ready[subqueue] = None
            else:
                del self.ready[subqueue]
            self._on_ready(subqueue, ready)

    def recall(self, names: Iterable[str]) -> None:
        """Have the members give up what they have prefetched, if one of these lite topics is in flight."""
        subqueues = (subqueue for name in names for subqueue in self.subqueues(name))
        if any(each.offsets and each.offsets[0] in self._scans[each.key].in_flight for each in subqueues):
            self._cursors.recall(self.gid, self.topic)

    def taken(self, subqueues: Iterable[Subqueue]) -> None:
        """Note that the first messages of these subqueues have just been leased."""
        for subqueue in subqueues:
            self._scans[subqueue.key].in_flight[subqueue.offsets[0]] = subqueue
            self._set_ready(subqueue, False)

    def left_flight(self, key: int, offsets: Iterable[int]) -> None:
        """Update the subqueues after messages were acknowledged, dead-lettered or set to wait for another attempt."""
        if (scan := self._scans.get(key)) is not None:
            self.heads([subqueue for offset in offsets if (subqueue := scan.in_flight.get(offset)) is not None])

    def finish(self, key: int, offsets: Iterable[int]) -> None:
        """End the leases of messages that will not be delivered."""
        offsets = list(offsets)  # a subqueue's own offsets change meanwhile
        queue = self._queues.find(key)
        first = 0 if queue is None else queue.bounds()[0]
        for at in range(0, len(offsets), OPS_MAX):
            change = Change()
            self._cursors.at(self.gid, key).drop(change, offsets[at : at + OPS_MAX], first)
            self._cursors.write(change)

    def _enqueue(self, key: int, names_by_offset: Mapping[int, str], following: int) -> None:
        """Without a tier, the leases do not name their lite topics, so that a batch of messages can share one."""
        if self._has_tier:
            hashes = {offset: name_hash(name) for offset, name in names_by_offset.items()}
        else:
            hashes = dict.fromkeys(names_by_offset, 0)
        change = Change()
        self._cursors.at(self.gid, key).enqueue(change, hashes, following)
        self._cursors.write(change)

    # --- unreadable messages

    def set_aside(self, subqueue: Subqueue, offset: int, error: Exception) -> None:
        """Make a lite topic wait, because its first message cannot be read."""
        self.unreadable.add_head(subqueue.key, offset)
        self._warn_unreadable(offset, error)
        self.refresh(subqueue)

    def _warn_unreadable(self, offset: int, error: Exception) -> None:
        event = "cannot read a message, so its lite topic waits"
        self._log.warning(event, self.group, group=self.group, topic=self.topic, offset=offset, error=str(error))

    async def _pass_over(self, queue: Queue, scan: _Scan, error: Exception) -> bool:
        """Scan past inherited messages that cannot be read. Return False if their lite topics are unknown."""
        offsets = scan.inherited[:SCAN_COUNT]
        with suppress(*READ_ERRORS):
            await queue.fetch_stored("", offsets[-1], 1, 1)
            del offsets[1:]  # the readable ones begin somewhere in this batch
        hashes = {at: lease.lite_topic for at in offsets if (lease := self._lease(queue.key, at)) is not None}
        if not all(hashes.values()):
            return False
        if hashes:
            self.unreadable.add_passed_over(queue.key, min(hashes), list(hashes.values()))
            self._warn_unreadable(min(hashes), error)
        scan.position = offsets[-1] + 1
        return True

    async def retry_unreadable(self) -> None:
        """Let the waiting lite topics continue if an unreadable message can be read now, or was skipped."""
        key, offset = self.unreadable.next_place()
        if (queue := self._queues.find(key)) is not None and self._lease(key, offset) is not None:
            try:
                await read_names(queue, max(offset, queue.bounds()[0]))
            except READ_ERRORS:
                return
        for scanned in list(self._scans) if self.unreadable.hashes else ():
            self.drop(scanned)
        self.unreadable.clear()
        async for subqueue in Sliced(self.subqueues()):
            self.refresh(subqueue)

    # --- scanning the queues

    async def scan(self, on_read: OnRead) -> bool:
        """Scan the next batch of each queue. Return whether there may be more."""
        if self._scanned_expiration_ms != self.expiration_ms:
            self._scanned_expiration_ms = self.expiration_ms
            async for subqueue in Sliced(self.subqueues()):
                self.refresh(subqueue)
        queues = self.queues()
        for key in self._scans.keys() - {queue.key for queue in queues}:
            self.drop(key)
        self.full, self.failure = False, None
        return any([await self._scan(queue, on_read) for queue in queues])

    def drop(self, key: int) -> None:
        """Forget a queue's subqueues. The next scan rebuilds them from the leases."""
        scan = self._scans.pop(key, None)
        for subqueue in () if scan is None else scan.subqueues.values():
            self._set_ready(subqueue, False)

    async def _scan(self, queue: Queue, on_read: OnRead) -> bool:
        key, unread, cursor = queue.key, self._unread(queue), self._cursors.at(self.gid, queue.key)
        if key in self._scans and unread < self._scans[key].position:  # an operator reset the group's offsets
            self.drop(key)
        if (scan := self._scans.get(key)) is None:
            cursor.finish_pushed(change := Change())
            if change:
                self._cursors.write(change)
            scan = self._scans[key] = _Scan(array("q", cursor.offsets()))
        first, end = queue.bounds()
        del scan.inherited[: bisect_left(scan.inherited, scan.position)]
        if scan.inherited and scan.inherited[0] < first:
            try:
                await self._enter_deleted(queue, scan, first)
            except READ_ERRORS as error:
                self.failure = error
                return False
            return True
        start = min(scan.inherited[0], unread) if scan.inherited else unread
        if start >= end:
            scan.position = unread
            return False
        if start == unread and cursor.unfinished >= WAITING_MAX:
            scan.position, self.full = unread, True
            return False
        try:
            messages, following = await read_names(queue, start)
        except READ_ERRORS as error:  # the other queues continue
            if start < unread and await self._pass_over(queue, scan, error):
                return True
            self.failure = error
            return False
        if self._scans.get(key) is scan and self._queues.find(key) is not None and self._unread(queue) == unread:
            self._enter(queue, scan, messages, unread, following)
            on_read([message for message in messages if message.offset >= unread])
        if len(messages) >= SCAN_COUNT // 8:  # reading from the cache lets no other task run
            await trio.lowlevel.checkpoint()
        return True

    async def _enter_deleted(self, queue: Queue, scan: _Scan, first: int) -> None:
        """Pass the inherited messages before `first`. One that is still in a handler holds up its lite topic."""
        async for offset in Sliced(scan.inherited[: bisect_left(scan.inherited, first)]):
            if (lease := self._lease(queue.key, offset)) is not None and lease.is_held:
                found = await queue.fetch_delivered("", offset, 1, SCAN_BYTES)
                for message in _named(found.parts):
                    if message.offset == offset and self._scans.get(queue.key) is scan:
                        self._append(queue.key, scan, message)
            scan.position = offset + 1

    def _enter(self, queue: Queue, scan: _Scan, messages: Sequence[NamedMessage], unread: int, following: int) -> None:
        key = queue.key
        if following > unread:
            finished = self._cursors.at(self.gid, key).pushed.finished
            wanted = [
                message
                for message in messages
                if (message.name or queue.topic.holds_copies) and not (finished and includes(finished, message.offset))
            ]
            self._enqueue(
                key, {message.offset: message.name for message in wanted if message.offset >= unread}, following
            )
        lease_of, expires = self._lookup(key), self.expiration_ms > 0
        extended: dict[Subqueue, None] = {}
        try:
            for message in messages:
                if lease_of(message.offset) is None or self.unreadable.is_incomplete(message.name):
                    continue
                if expires or (known := scan.subqueues.get(message.name)) is None:
                    self._append(key, scan, message)
                    lease_of = self._lookup(key)  # that may have finished expired messages
                else:
                    extended[known] = None
                    known.offsets.append(message.offset)
                    known.last_ms = max(known.last_ms, message.store_ms)
                    scan.subqueues.move_to_end(message.name)
            for subqueue in extended:
                if lease_of(subqueue.offsets[0]) is None:  # a reset has ended it
                    self.refresh(subqueue)
        except BaseException:
            self.drop(key)  # the remaining messages have leases but no subqueue, so rebuild from the leases
            raise
        scan.position = max(scan.position, following)

    def _append(self, key: int, scan: _Scan, message: NamedMessage) -> None:
        known = scan.subqueues.get(message.name)
        if known is not None and self._is_expired(known, message.store_ms):
            self.finish(key, known.offsets)
        subqueue = scan.subqueues.get(message.name)
        if subqueue is None:
            subqueue = scan.subqueues[message.name] = Subqueue(message.name, key, array("q"), message.store_ms)
        subqueue.offsets.append(message.offset)
        parts = self.subqueues(message.name)  # redriven messages are in another queue
        last_ms = max(message.store_ms, *(part.last_ms for part in parts))
        for part in parts:
            if part is subqueue or not self._is_expired(part, message.store_ms):
                part.last_ms = last_ms
                self._scans[part.key].subqueues.move_to_end(part.name)
                self.refresh(part)

    def has_scanned(self, queue: Queue, end: int) -> bool:
        scan = self._scans.get(queue.key)
        return scan is not None and scan.position >= end

    # --- seeking and expiry

    def restart_at(self, queue: Queue, name: str, offsets: Sequence[int], last_ms: int) -> None:
        """Replace a lite topic's unfinished messages with `offsets`, up to the position that the scan has reached."""
        key, scan = queue.key, self._scans.get(queue.key)
        if scan is None or not (offsets or name in scan.subqueues):
            return
        wanted = offsets[: bisect_left(offsets, scan.position)]
        subqueue = scan.subqueues.setdefault(name, Subqueue(name, key, array("q"), last_ms))
        known = subqueue.offsets
        if known and scan.in_flight.pop(known[0], None) is not None:
            self._cursors.recall(self.gid, self.topic)
        try:
            # Write the newest part first, so that the subqueue has no gap if a write is rejected.
            for end in range(len(wanted), 0, -OPS_MAX):
                self._enqueue(key, dict.fromkeys(wanted[max(0, end - OPS_MAX) : end], name), self._unread(queue))
            self.finish(key, known[: bisect_left(known, wanted[0])] if wanted else known)
        finally:
            subqueue.offsets = array("q", sorted({*known, *wanted}))
            self.refresh(subqueue)

    def sweep(self) -> bool:
        """Finish a batch of expired or deleted messages. Return whether there may be more."""
        queues = self.queues()
        is_complete = all(self.has_scanned(queue, queue.bounds()[1]) for queue in queues)
        return True in [self._sweep(queue, may_expire=is_complete) for queue in queues]

    def _sweep(self, queue: Queue, *, may_expire: bool) -> bool:
        key, first, now = queue.key, queue.bounds()[0], self._admission.log_time()
        if deleted := self._cursors.at(self.gid, key).obsolete(first, 16 * OPS_MAX):
            self.finish(key, deleted)
            return True
        if (scan := self._scans.get(key)) is None:
            return False
        for _ in range(SCAN_COUNT):
            subqueue = next(iter(scan.subqueues.values()), None)
            if subqueue is None:
                return False
            if self._lease(key, subqueue.offsets[-1]) is not None:
                if not (may_expire and self._is_expired(subqueue, now)) or self.unreadable.is_incomplete(subqueue.name):
                    return False
                self.finish(key, subqueue.offsets)
            self.refresh(subqueue)
            if subqueue.offsets:
                return False
        return True

    async def unfinished(self, name: str | None = None) -> Sliced[Subqueue]:
        """Refresh and return the subqueues of one lite topic, or of all. Some may become empty while it is iterated."""
        async for subqueue in Sliced(self.subqueues(name)):
            self.refresh(subqueue)
        return Sliced(self.subqueues(name))
