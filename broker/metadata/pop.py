"""The messages that pop consumers have leased, derived from ops 32 to 36, 61 and 62.

A `LeaseTable` exists for a consumer group and queue as long as any popped message is unfinished. When the last one is
finished, the queue's state is just the committed consumer offset, and the table is removed. So consumers that keep up
use no memory between pops. The committed offset is that of the first unfinished message, unless the group has switched
to pull, which continues after the popped messages.

The leader's view has its own copy of a queue's table, since a pop must see what the previous pop leased, committed or
not. The view keeps that copy until the queue has no leases, so only a new leader ever copies leases.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import Any, Final

from msgspec import convert
from msgspec.structs import replace

from broker.metadata import legacy
from broker.metadata.leases import Lease, LeaseTable
from broker.metadata.offsets import OffsetsView
from broker.metadata.ops import LeasePut, OrderTake, PopCopied, PopDone, PopHide, PopOp, PopTake, RequestMode
from broker.metadata.overlay import OverlayDict, Stamp
from broker.metadata.places import Place, PlaceIndex
from broker.metadata.snapshot_encoding import Rows

__all__ = ["CopiedDeliveries", "Place", "PopOverlay", "PopTable", "PopView"]

COPIED_MAX: Final = 16_384


class CopiedDeliveries:
    """The latest deliveries that ended in a copy. They tell a late acknowledgement from a repeated one."""

    __slots__ = ("pop_times", "since_ms")

    def __init__(self, pop_times: MutableMapping[tuple[int, int, int], int] | None = None, since_ms: int = 0) -> None:
        self.pop_times = OrderedDict() if pop_times is None else pop_times
        """(consumer group id, queue key, offset) → pop time, oldest first."""
        self.since_ms = since_ms
        """Deliveries that were popped at or before this time may be missing."""

    def add(self, gid: int, key: int, offset: int, pop_ms: int) -> None:
        self.pop_times[gid, key, offset] = pop_ms

    def forget_oldest(self) -> None:
        """Keep at most `COPIED_MAX` deliveries."""
        while len(self.pop_times) > COPIED_MAX:
            self.since_ms = max(self.since_ms, self.pop_times.pop(next(iter(self.pop_times))))

    def may_include(self, gid: int, key: int, offset: int, pop_ms: int) -> bool:
        return pop_ms <= max(self.since_ms, self.pop_times.get((gid, key, offset), 0))


class PopView(ABC):
    """The logic that the applied table and the leader's overlay share. They differ only in how they access a queue."""

    __slots__ = ()

    @abstractmethod
    def queue(self, gid: int, key: int) -> LeaseTable | None:
        """Return the leases of a queue, if any. Do not modify the result."""

    @abstractmethod
    def places(self) -> Iterator[Place]: ...

    @abstractmethod
    def mode(self, topic: str, group: str) -> tuple[str, int] | None: ...

    @property
    @abstractmethod
    def copied(self) -> CopiedDeliveries: ...

    @abstractmethod
    def _indexes(self) -> list[PlaceIndex]:
        """Return indexes that together have every place with leases."""

    @abstractmethod
    def _change(self, gid: int, key: int) -> LeaseTable | None: ...

    @abstractmethod
    def _keep(self, gid: int, key: int, table: LeaseTable | None) -> None: ...

    @abstractmethod
    def _keep_mode(self, op: RequestMode) -> None: ...

    def apply(self, op: PopOp, offsets: OffsetsView) -> None:
        """Apply an op to the table and to the consumer offsets that depend on it. Offsets only ever advance here."""
        match op:
            case LeasePut():
                self._put(op, offsets)
            case PopDone(rows=rows):
                for gid, tid, queue, done in rows:
                    self._remove(gid, tid << 16 | queue, done, offsets)
            case PopCopied(rows=rows):
                for gid, tid, queue, done in rows:
                    self._note_copies(gid, tid << 16 | queue, done)
                    self._remove(gid, tid << 16 | queue, done, offsets)
            case PopTake() | PopHide() | OrderTake():
                for newer in legacy.newer_ops(op, self.queue(op.gid, op.tid << 16 | op.queue)):
                    self.apply(newer, offsets)
            case RequestMode():
                self._keep_mode(op)

    def set_failures(self, gid: int, key: int, offset: int, count: int) -> None:
        """Copy a row of `LITE_FAILURES` into the lease of its message, if that has one."""
        table = self._change(gid, key)
        if table is not None and (lease := table.lease(offset)) is not None:
            table.put([offset], replace(lease, failures=count))
            self._keep(gid, key, table)

    def _put(self, op: LeasePut, offsets: OffsetsView) -> None:
        key = op.tid << 16 | op.queue
        table = self._change(op.gid, key) or LeaseTable(op.next)
        table.next = max(table.next, op.next)
        table.put(op.offsets, op.lease)
        self._settle(op.gid, key, table, offsets)

    def _note_copies(self, gid: int, key: int, copied: Iterable[int]) -> None:
        table = self.queue(gid, key)
        for offset in copied:
            if table is not None and (lease := table.lease(offset)) is not None:
                self.copied.add(gid, key, offset, lease.pop_ms)

    def _remove(self, gid: int, key: int, done: Iterable[int], offsets: OffsetsView) -> None:
        table = self._change(gid, key)
        if table is not None:
            table.remove(done)
            self._settle(gid, key, table, offsets)

    def _settle(self, gid: int, key: int, table: LeaseTable, offsets: OffsetsView) -> None:
        known, floor = offsets.get(gid, key), table.floor
        if known is None or known < floor:
            offsets.put(gid, key, floor)
        self._keep(gid, key, table or None)

    def drop(self, gid: int, key: int) -> None:
        """Drop all leases of a queue, because the consumer group's offset was reset."""
        self._keep(gid, key, None)

    def drop_topic(self, tid: int) -> None:
        for place in [place for index in self._indexes() for place in index.by_topic.get(tid)]:
            self.drop(*place)

    def drop_group(self, gid: int) -> None:
        for place in self.places_of(gid):
            self.drop(*place)

    def places_of(self, gid: int) -> list[Place]:
        """Return the places in which a consumer group has leases."""
        places = dict.fromkeys(place for index in self._indexes() for place in index.by_group.get(gid))
        return [place for place in places if self.queue(*place) is not None]


class PopTable(PopView):
    """The applied table."""

    __slots__ = ("_copied", "_index", "_modes", "_queues")

    def __init__(self) -> None:
        self._queues: dict[Place, LeaseTable] = {}
        self._index = PlaceIndex()
        self._modes: dict[tuple[str, str], tuple[str, int]] = {}
        self._copied = CopiedDeliveries()

    def queue(self, gid: int, key: int) -> LeaseTable | None:
        return self._queues.get((gid, key))

    def places(self) -> Iterator[Place]:
        return iter(self._queues)

    def mode(self, topic: str, group: str) -> tuple[str, int] | None:
        return self._modes.get((topic, group))

    def modes(self) -> Mapping[tuple[str, str], tuple[str, int]]:
        """Return (topic, group) → (mode, share)."""
        return self._modes

    @property
    def copied(self) -> CopiedDeliveries:
        return self._copied

    @property
    def invisible(self) -> int:
        """The number of popped messages that are neither finished nor ready."""
        return sum(len(table) - table.ready for table in self._queues.values())

    def _change(self, gid: int, key: int) -> LeaseTable | None:
        return self._queues.get((gid, key))

    def _keep(self, gid: int, key: int, table: LeaseTable | None) -> None:
        place = gid, key
        if table is not None:
            if place not in self._queues:
                self._index.add(place)
            self._queues[place] = table
        elif self._queues.pop(place, None) is not None:
            self._index.discard(place)

    def _indexes(self) -> list[PlaceIndex]:
        return [self._index]

    def _keep_mode(self, op: RequestMode) -> None:
        self._modes[op.topic, op.group] = (op.mode, op.share)

    def _note_copies(self, gid: int, key: int, copied: Iterable[int]) -> None:
        super()._note_copies(gid, key, copied)
        self._copied.forget_oldest()

    def flat(self, *, for_older: bool = False) -> dict[str, Any]:
        return {
            "queues": {place: table.copy() for place, table in self._queues.items()},
            "modes": dict(self._modes),
            "copied": dict(self._copied.pop_times),
            "copied_since": self._copied.since_ms,
            "for_older": for_older,
        }

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        modes = [[*names, *mode] for names, mode in flat["modes"].items()]
        if flat["for_older"]:
            return {**legacy.encode_tables(flat["queues"]), "modes": modes}
        return {
            "leases": [[*place, table.next, Rows(_encoded_rows(table))] for place, table in flat["queues"].items()],
            "modes": modes,
            "copied": [[*message, pop_ms] for message, pop_ms in flat["copied"].items()],
            "copied_since": flat["copied_since"],
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        if "leases" in data:
            self._queues = {
                (gid, key): LeaseTable.of(following, ((convert(lease, Lease), offsets) for lease, offsets in rows))
                for gid, key, following, rows in data["leases"]
            }
        else:
            self._queues = legacy.decode_tables(data)
        self._index = PlaceIndex(self._queues)
        self._modes = {(topic, group): (mode, share) for topic, group, mode, share in data["modes"]}
        self._copied.pop_times.clear()
        self._copied.since_ms = data.get("copied_since", 0)
        for row in data.get("copied", ()):
            self._copied.add(*row)


def _encoded_rows(table: LeaseTable) -> Iterator[tuple[list[Any], list[int]]]:
    for lease, offsets in table.rows():
        yield lease.fields(), offsets


class PopOverlay(PopView):
    """The table as it will be once everything in flight is applied: modified copies over the applied table."""

    __slots__ = ("_base", "_copied", "_index", "_log", "_modes", "_pop_times", "_queues", "_stamp")

    def __init__(self, base: PopTable, stamp: Stamp) -> None:
        self._base = base
        self._stamp = stamp
        self._queues: dict[Place, tuple[LeaseTable | None, int]] = {}
        self._index = PlaceIndex()
        self._modes: dict[tuple[str, str], tuple[tuple[str, int], int]] = {}
        self._log: deque[tuple[int, Place]] = deque()
        self._pop_times = OverlayDict(base.copied.pop_times, stamp)
        self._copied = CopiedDeliveries(self._pop_times)

    def queue(self, gid: int, key: int) -> LeaseTable | None:
        own = self._queues.get((gid, key))
        return self._base.queue(gid, key) if own is None else own[0]

    def places(self) -> Iterator[Place]:
        for place in self._base.places():
            if place not in self._queues:
                yield place
        for place, (table, _) in self._queues.items():
            if table is not None:
                yield place

    def mode(self, topic: str, group: str) -> tuple[str, int] | None:
        own = self._modes.get((topic, group))
        return self._base.mode(topic, group) if own is None else own[0]

    @property
    def copied(self) -> CopiedDeliveries:
        self._copied.since_ms = max(self._copied.since_ms, self._base.copied.since_ms)
        return self._copied

    def _change(self, gid: int, key: int) -> LeaseTable | None:
        own = self._queues.get((gid, key))
        if own is not None:
            return own[0]
        found = self._base.queue(gid, key)
        return None if found is None else found.copy()

    def _keep(self, gid: int, key: int, table: LeaseTable | None) -> None:
        place = gid, key
        if place not in self._queues:
            self._index.add(place)
        self._queues[place] = (table, self._stamp.index)
        self._log.append((self._stamp.index, place))

    def _indexes(self) -> list[PlaceIndex]:
        return [*self._base._indexes(), self._index]

    def _keep_mode(self, op: RequestMode) -> None:
        self._modes[op.topic, op.group] = ((op.mode, op.share), self._stamp.index)

    def forget(self, applied: int) -> None:
        """Drop the changes of entries up to `applied`. A queue that has leases keeps its copy."""
        log = self._log
        while log and log[0][0] <= applied:
            place = log.popleft()[1]
            own = self._queues.get(place)
            if own is not None and own[1] <= applied and own[0] is None:
                del self._queues[place]
                self._index.discard(place)
        for names in [names for names, (_, index) in self._modes.items() if index <= applied]:
            del self._modes[names]
        if self._pop_times.log:
            self._pop_times.forget(applied)

    def start_over(self) -> None:
        """Drop all copies. The base has advanced past the overlay, so they would miss the changes in between."""
        self._queues.clear()
        self._index = PlaceIndex()
        self._modes.clear()
        self._log.clear()
