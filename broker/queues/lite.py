"""Lite topics: a consumer group's unfinished messages of a parent topic, in one ordered lane per lite topic.

A lite topic is a name in the property `__LITE_TOPIC` of its messages, which are stored in the parent's queues like any
others. It has no queue, index or offset of its own, so it costs nothing once its messages are acknowledged, and
retention, backups, lag and resets see an ordinary topic with ordinary pop leases (`broker.metadata.lite`).

The leader reads each queue once for a group, puts a waiting lease on every message, and appends its offset to its lane.
Only the first message of a lane is ever in flight. Lanes are derived: a new leader rebuilds them from the leases, and
`refresh` brings one up to date with whatever has ended a lease. Redriven dead letters arrive in the group's retry
topic, whose queues get lanes in the same way.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.metadata import lite
from broker.metadata.in_flight import Lease
from broker.metadata.ops import OffsetsPut, Op, PopDone, queue_of, tid_of
from trimq.message import names, properties
from trimq.message.record import unpack_records

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.metadata.groups import GroupInfo
    from broker.queues.queue import Queue
    from broker.queues.resolver import Queues

__all__ = ["OPS_MAX", "WAITING_MAX", "Lane", "LiteBacklog", "read_names"]

SCAN_COUNT: Final = 256
SCAN_BYTES: Final = 1 << 20
OPS_MAX: Final = 1_024
"""Messages or rows that one write changes."""
WAITING_MAX: Final = 1_000_000
"""Unfinished messages of one group in one queue. The queue is read on when some are finished."""
_LITE_TOPIC: Final = properties.LITE_TOPIC.encode()


class NamedMessage(NamedTuple):
    name: str
    """Empty if it belongs to no lite topic."""
    offset: int
    store_ms: int


async def read_names(queue: Queue, start: int) -> tuple[list[NamedMessage], int]:
    """The lite topics of some messages from `start` on, and the offset after them."""
    found = await queue.fetch_stored("", start, SCAN_COUNT, SCAN_BYTES)
    return [
        NamedMessage(
            (properties.get(record.properties, _LITE_TOPIC) or b"").decode(errors="replace"),
            record.queue_offset,
            record.store_ms,
        )
        for part in found.parts
        for record in unpack_records(part)
    ], found.next_offset


@dataclass(slots=True, eq=False)
class Lane:
    """The unfinished messages of one lite topic in one queue."""

    name: str
    key: int
    offsets: array[int]
    last_ms: int
    """The store time of the newest."""


@dataclass(slots=True)
class _Scan:
    """How far one queue has been read."""

    inherited: array[int]
    """The offsets that had leases when the scan began. Only those are read again."""
    position: int = 0
    lanes: OrderedDict[str, Lane] = field(default_factory=OrderedDict)
    """By the offset of their newest message, so that those to expire come first."""
    in_flight: dict[int, Lane] = field(default_factory=dict)


class LiteBacklog:
    """The lanes of one bound consumer group, for one leader's term. Methods that write raise as `Admission.put_ops`.

    One task at a time may call the coroutines.
    """

    def __init__(
        self, group: GroupInfo, admission: Admission, queues: Queues, on_ready: Callable[[Lane, bool], None]
    ) -> None:
        """`on_ready` is told when a lane enters or leaves `ready`."""
        self.gid = group.gid
        self.group = group.name
        self.topic = lite.bound_topic(group)
        self.ready: OrderedDict[Lane, None] = OrderedDict()
        """The lanes whose first message can be delivered, longest waiting first."""
        self.full = False
        """A queue has reached `WAITING_MAX`."""
        self._admission = admission
        self._queues = queues
        self._on_ready = on_ready
        self._scans: dict[int, _Scan] = {}
        self._scanned_expiration_ms = 0
        self._failed = set(lite.failed_messages(admission.view.tables, group.gid))

    # --- looking

    def queues(self) -> list[Queue]:
        """The parent's queues, and those of the group's retry topic."""
        view = self._admission.view
        topics = (view.topic(name.encode()) for name in (self.topic, names.retry_topic(self.group)))
        return [queue for topic in topics if topic is not None for queue in self._queues.served(topic)]

    @property
    def expiration_ms(self) -> int:
        """0: lite topics do not expire."""
        topic = self._admission.view.topic(self.topic.encode())
        return 0 if topic is None else topic.lite_expiration_ms

    def lanes(self, name: str | None = None) -> list[Lane]:
        """Those of one lite topic, or all."""
        if name is None:
            return [lane for scan in self._scans.values() for lane in scan.lanes.values()]
        return [scan.lanes[name] for scan in self._scans.values() if name in scan.lanes]

    @property
    def in_flight(self) -> int:
        return sum(len(scan.in_flight) for scan in self._scans.values())

    def failures(self, key: int, offset: int) -> int:
        if (key, offset) not in self._failed:
            return 0
        return lite.failures(self._admission.view.tables, self.gid, key, offset)

    def _lease(self, key: int, offset: int) -> Lease | None:
        leases = self._admission.view.tables.pop.queue(self.gid, key)
        return None if leases is None else leases.lease(offset)

    def _cursor(self, queue: Queue) -> int:
        """The first offset that the group has not seen."""
        view = self._admission.view
        leases = view.tables.pop.queue(self.gid, queue.key)
        return max(queue.bounds()[0], view.offset(self.gid, queue.key) or 0, 0 if leases is None else leases.next)

    def _is_expired(self, lane: Lane, now_ms: int) -> bool:
        return 0 < self.expiration_ms < now_ms - lane.last_ms

    # --- following the leases

    def refresh(self, lane: Lane) -> int | None:
        """Drop the lane's finished messages. Returns the offset of its first one if that can be delivered."""
        scan, offsets, lease = self._scans.get(lane.key), lane.offsets, None
        if scan is None or scan.lanes.get(lane.name) is not lane:
            return None
        finished = 0
        for offset in offsets:
            scan.in_flight.pop(offset, None)
            if (lease := self._lease(lane.key, offset)) is not None:
                break
            finished += 1
        del offsets[:finished]
        if lease is None:
            del scan.lanes[lane.name]
        elif lease.until_ms != lite.WAITING:
            scan.in_flight[offsets[0]] = lane
        elif not self._is_expired(lane, self._admission.log_time()):
            self._set_ready(lane, True)
            return offsets[0]
        self._set_ready(lane, False)
        return None

    def _set_ready(self, lane: Lane, ready: bool) -> None:
        if ready != (lane in self.ready):
            if ready:
                self.ready[lane] = None
            else:
                del self.ready[lane]
            self._on_ready(lane, ready)

    def left_flight(self, key: int, offsets: Iterable[int]) -> None:
        """These messages were acknowledged, became dead letters, or wait for another attempt."""
        scan, tables = self._scans.get(key), self._admission.view.tables
        for offset in offsets:
            if lite.failures(tables, self.gid, key, offset):
                self._failed.add((key, offset))
            if scan is not None and (lane := scan.in_flight.get(offset)) is not None:
                self.refresh(lane)

    def finish(self, key: int, offsets: Sequence[int]) -> None:
        """End the leases of messages that will not be delivered."""
        for at in range(0, len(offsets), OPS_MAX):
            self._admission.put_ops([PopDone([(self.gid, tid_of(key), queue_of(key), [*offsets[at : at + OPS_MAX]])])])

    # --- reading the queues

    async def scan(self) -> bool:
        """Read a little further in each queue. Returns whether there may be more."""
        queues = self.queues()
        for key in self._scans.keys() - {queue.key for queue in queues}:
            self._drop(key)
        if self._scanned_expiration_ms != self.expiration_ms:
            self._scanned_expiration_ms = self.expiration_ms
            for lane in self.lanes():
                self.refresh(lane)
        self.full = False
        return any([await self._scan(queue) for queue in queues])

    def _drop(self, key: int) -> None:
        for lane in self._scans.pop(key).lanes.values():
            self._set_ready(lane, False)

    async def _scan(self, queue: Queue) -> bool:
        key, cursor = queue.key, self._cursor(queue)
        leases = self._admission.view.tables.pop.queue(self.gid, key)
        if key in self._scans and cursor < self._scans[key].position:  # an operator has reset the group
            self._drop(key)
        if (scan := self._scans.get(key)) is None:
            scan = self._scans[key] = _Scan(array("q", leases.offsets() if leases else ()))
        first, end = queue.bounds()
        del scan.inherited[: bisect_left(scan.inherited, max(scan.position, first))]
        start = min(scan.inherited[0], cursor) if scan.inherited else cursor
        if start >= end:
            scan.position = cursor
            return False
        if start == cursor and leases is not None and len(leases) >= WAITING_MAX:
            scan.position, self.full = cursor, True
            return False
        messages, following = await read_names(queue, start)
        if self._queues.find(key) is not None and self._cursor(queue) == cursor:
            self._enter(queue, scan, messages, cursor, following)
        return True

    def _enter(self, queue: Queue, scan: _Scan, messages: Sequence[NamedMessage], cursor: int, following: int) -> None:
        key = queue.key
        if following > cursor:
            new = [
                each.offset for each in messages if each.offset >= cursor and (each.name or queue.topic.holds_copies)
            ]
            self._admission.put_ops([lite.wait_op(self.gid, key, following, new), *self._forgotten(key, new)])
            if self._admission.fenced:
                self._admission.leader_term.leading.commits.saw_pop(self.gid, key)
        try:
            for message in messages:
                if self._lease(key, message.offset) is not None:
                    self._append(key, scan, message)
        except BaseException:
            self._drop(key)  # the rest has leases and no lanes: start again from the leases
            raise
        scan.position = max(scan.position, following)

    def _append(self, key: int, scan: _Scan, message: NamedMessage) -> None:
        lane = scan.lanes.get(message.name)
        if lane is None:
            lane = scan.lanes[message.name] = Lane(message.name, key, array("q"), message.store_ms)
        elif self._is_expired(lane, message.store_ms):
            self.finish(key, lane.offsets)
        lane.offsets.append(message.offset)
        lane.last_ms = message.store_ms
        scan.lanes.move_to_end(lane.name)
        self.refresh(lane)

    def _forgotten(self, key: int, offsets: Iterable[int]) -> list[Op]:
        """The ops that let these messages start with their first attempt."""
        return [lite.forget_failures(self.gid, key, each) for each in offsets if (key, each) in self._failed]

    def has_scanned(self, queue: Queue, end: int) -> bool:
        scan = self._scans.get(queue.key)
        return scan is not None and scan.position >= end

    # --- seeking and expiry

    def restart_at(self, queue: Queue, name: str, offsets: Sequence[int], last_ms: int) -> None:
        """Make these the unfinished messages of a lite topic, as far as the queue has been scanned."""
        key, scan = queue.key, self._scans.get(queue.key)
        if scan is None:
            return
        wanted = offsets[: bisect_left(offsets, scan.position)]
        lane = scan.lanes.setdefault(name, Lane(name, key, array("q"), last_ms))
        known = lane.offsets
        for offset in known[:1]:
            scan.in_flight.pop(offset, None)
        try:
            # From the newest back, so that a lane has no gap if the log refuses a part.
            for end in range(len(wanted), 0, -OPS_MAX):
                part = list(wanted[max(0, end - OPS_MAX) : end])
                ops = [lite.wait_op(self.gid, key, self._cursor(queue), part), *self._forgotten(key, part)]
                if part[0] < (self._admission.view.offset(self.gid, key) or 0):
                    ops.append(OffsetsPut([(self.gid, tid_of(key), queue_of(key), part[0])]))
                self._admission.put_ops(ops)
            self.finish(key, known[: bisect_left(known, wanted[0])] if wanted else known)
        finally:
            lane.offsets = array("q", sorted({*known, *wanted}))
            self.refresh(lane)

    def sweep(self) -> bool:
        """Finish some messages that have expired or were deleted. Returns whether there may be more."""
        more = False
        for queue in self.queues():
            more |= self._sweep(queue)
        finished = list(islice((each for each in self._failed if self._lease(*each) is None), OPS_MAX))
        if finished:
            self._admission.put_ops([lite.forget_failures(self.gid, *each) for each in finished])
            self._failed.difference_update(finished)
        return more

    def _sweep(self, queue: Queue) -> bool:
        key, first, now = queue.key, queue.bounds()[0], self._admission.log_time()
        leases = self._admission.view.tables.pop.queue(self.gid, key)
        if leases is not None and leases.floor < first:
            self.finish(key, list(takewhile(lambda offset: offset < first, islice(leases.offsets(), 16 * OPS_MAX))))
            return True
        if (scan := self._scans.get(key)) is None:
            return False
        for _ in range(SCAN_COUNT):
            lane = next(iter(scan.lanes.values()), None)
            if lane is None:
                return False
            if self._lease(key, lane.offsets[-1]) is not None:
                if not (self._is_expired(lane, now) and self.has_scanned(queue, queue.bounds()[1])):
                    return False
                self.finish(key, lane.offsets)
            self.refresh(lane)
            if lane.offsets:
                return False
        return True

    def unfinished(self, name: str | None = None) -> Iterator[Lane]:
        """The same as `lanes`, refreshed."""
        for lane in self.lanes(name):
            self.refresh(lane)
            if lane.offsets:
                yield lane
