"""The messages that pop consumers have leased, derived from ops 32 to 36.

A `PopQueue` exists for a consumer group and queue as long as any of its messages is invisible. It holds the offset at
which the next pop starts, and the receipt handle of each message in flight. When the last one is finished, the queue's
state is just the committed consumer offset, and the `PopQueue` is removed. So consumers that keep up use no memory
between pops. The committed offset is that of the first unfinished message, unless the group has switched to pull or
ordered pop. Those continue after the popped messages, whose leases expire as usual.

An ordered consumer holds one batch per queue (`OrderedBatch`), and the queue delivers nothing else meanwhile.

The leader's view has its own copy of a queue's state, since a pop must see what the previous pop leased, committed or
not. The view keeps that copy until the queue has no leases, so only a new leader ever copies leases.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Protocol

from broker.metadata.in_flight import RELEASED, OrderedBatch, PopQueue
from broker.metadata.offsets import OffsetsView
from broker.metadata.ops import OrderTake, PopDone, PopHide, PopOp, PopTake, RequestMode
from broker.metadata.overlay import Stamp
from broker.metadata.snapshot_encoding import Rows

__all__ = ["PopOverlay", "PopTable", "PopView"]

Place = tuple[int, int]
"""Consumer group id, queue key."""


class PopView(Protocol):
    """The interface shared by the applied table and the leader's overlay."""

    def queue(self, gid: int, key: int) -> PopQueue | None:
        """Return the leases of a queue, if any. Do not modify the result."""
        ...

    def batch(self, gid: int, key: int) -> OrderedBatch | None: ...
    def mode(self, topic: str, group: str) -> tuple[str, int] | None: ...
    def places(self) -> Iterator[Place]: ...
    def batches(self) -> Iterator[Place]: ...
    def apply(self, op: PopOp, offsets: OffsetsView) -> None: ...
    def drop(self, gid: int, key: int) -> None: ...
    def drop_topic(self, tid: int) -> None: ...
    def drop_group(self, gid: int) -> None: ...


class _PopTableBase(ABC):
    """The logic for applying ops, shared by both tables. They differ only in how they access a queue."""

    __slots__ = ()

    @abstractmethod
    def _change(self, gid: int, key: int) -> PopQueue | None: ...

    @abstractmethod
    def _keep(self, gid: int, key: int, queue: PopQueue | None) -> None: ...

    @abstractmethod
    def batch(self, gid: int, key: int) -> OrderedBatch | None: ...

    @abstractmethod
    def _keep_batch(self, gid: int, key: int, batch: OrderedBatch | None) -> None: ...

    @abstractmethod
    def _keep_mode(self, op: RequestMode) -> None: ...

    def apply(self, op: PopOp, offsets: OffsetsView) -> None:
        """Apply an op to the table and to the consumer offsets that depend on it. Offsets only ever advance here."""
        match op:
            case PopTake():
                self._take(op, offsets)
            case PopDone(rows=rows):
                for gid, tid, queue, done in rows:
                    self._done(gid, tid << 16 | queue, done, offsets)
            case PopHide():
                self._hide(op)
            case OrderTake():
                self._order_take(op, offsets)
            case RequestMode():
                self._keep_mode(op)

    def _take(self, op: PopTake, offsets: OffsetsView) -> None:
        key = op.tid << 16 | op.queue
        queue = self._change(op.gid, key)
        if queue is None:
            queue = PopQueue(op.next)
        queue.next = max(queue.next, op.next)
        queue.take(op.offsets, op.pop_ms, op.until_ms)
        self._settle(op.gid, key, queue, offsets)

    def _done(self, gid: int, key: int, done: Iterable[int], offsets: OffsetsView) -> None:
        queue = self._change(gid, key)
        if queue is not None:
            queue.remove(done)
            self._settle(gid, key, queue, offsets)
        batch = self.batch(gid, key)
        if batch is not None:
            batch = replace(batch, done=batch.done.union(each for each in done if each in batch.offsets))
            _raise(offsets, gid, key, batch.floor)
            self._keep_batch(gid, key, batch if len(batch.done) < len(batch.offsets) else None)

    def _settle(self, gid: int, key: int, queue: PopQueue, offsets: OffsetsView) -> None:
        _raise(offsets, gid, key, queue.floor)
        self._keep(gid, key, queue if len(queue) else None)

    def _hide(self, op: PopHide) -> None:
        key = op.tid << 16 | op.queue
        queue = self._change(op.gid, key)
        if queue is not None and queue.lease(op.offset) is not None:
            queue.take([op.offset], op.pop_ms, op.until_ms)
            self._keep(op.gid, key, queue)
        batch = self.batch(op.gid, key)
        if batch is not None and op.offset in batch.offsets:
            released = batch.released | {op.offset} if op.pop_ms == RELEASED else batch.released - {op.offset}
            hidden = {**batch.hidden, op.offset: op.until_ms}
            self._keep_batch(op.gid, key, replace(batch, hidden=hidden, released=released))

    def _order_take(self, op: OrderTake, offsets: OffsetsView) -> None:
        key = op.tid << 16 | op.queue
        if not op.offsets:
            _raise(offsets, op.gid, key, op.next)
            self._keep_batch(op.gid, key, None)
            return
        before = self.batch(op.gid, key)
        counts = before.counted(op.offsets, op.attempt) if before is not None else {}
        _raise(offsets, op.gid, key, op.offsets[0])
        self._keep_batch(
            op.gid, key, OrderedBatch(op.pop_ms, op.until_ms, op.attempt, tuple(op.offsets), counts=counts)
        )


def _raise(offsets: OffsetsView, gid: int, key: int, offset: int) -> None:
    known = offsets.get(gid, key)
    if known is None or known < offset:
        offsets.put(gid, key, offset)


class PopTable(_PopTableBase):
    """The applied table."""

    __slots__ = ("_batches", "_modes", "_queues")

    def __init__(self) -> None:
        self._queues: dict[Place, PopQueue] = {}
        self._batches: dict[Place, OrderedBatch] = {}
        self._modes: dict[tuple[str, str], tuple[str, int]] = {}

    def queue(self, gid: int, key: int) -> PopQueue | None:
        return self._queues.get((gid, key))

    def batch(self, gid: int, key: int) -> OrderedBatch | None:
        return self._batches.get((gid, key))

    def mode(self, topic: str, group: str) -> tuple[str, int] | None:
        return self._modes.get((topic, group))

    def modes(self) -> Mapping[tuple[str, str], tuple[str, int]]:
        """Return (topic, group) → (mode, share)."""
        return self._modes

    def places(self) -> Iterator[Place]:
        return iter(self._queues)

    def batches(self) -> Iterator[Place]:
        return iter(self._batches)

    @property
    def invisible(self) -> int:
        """The number of messages in flight for unordered consumers."""
        return sum(map(len, self._queues.values()))

    def _change(self, gid: int, key: int) -> PopQueue | None:
        return self._queues.get((gid, key))

    def _keep(self, gid: int, key: int, queue: PopQueue | None) -> None:
        if queue is None:
            self._queues.pop((gid, key), None)
        else:
            self._queues[gid, key] = queue

    def _keep_batch(self, gid: int, key: int, batch: OrderedBatch | None) -> None:
        if batch is None:
            self._batches.pop((gid, key), None)
        else:
            self._batches[gid, key] = batch

    def _keep_mode(self, op: RequestMode) -> None:
        self._modes[op.topic, op.group] = (op.mode, op.share)

    def drop(self, gid: int, key: int) -> None:
        """Drop all leases of a queue, because the consumer group's offset was reset."""
        self._queues.pop((gid, key), None)
        self._batches.pop((gid, key), None)

    def drop_topic(self, tid: int) -> None:
        for place in [each for each in (*self._queues, *self._batches) if each[1] >> 16 == tid]:
            self.drop(*place)

    def drop_group(self, gid: int) -> None:
        for place in [each for each in (*self._queues, *self._batches) if each[0] == gid]:
            self.drop(*place)

    def flat(self) -> dict[str, Any]:
        return {
            "queues": {place: queue.copy() for place, queue in self._queues.items()},
            "batches": dict(self._batches),
            "modes": dict(self._modes),
        }

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "queues": [[*place, queue.next, Rows(queue.rows())] for place, queue in flat["queues"].items()],
            "batches": [
                [
                    *place,
                    each.pop_ms,
                    each.until_ms,
                    each.attempt,
                    list(each.offsets),
                    sorted(each.done),
                    dict(each.hidden),
                    dict(each.counts),
                ]
                for place, each in flat["batches"].items()
            ],
            "released": [[*place, sorted(each.released)] for place, each in flat["batches"].items() if each.released],
            "modes": [[*names, *mode] for names, mode in flat["modes"].items()],
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        self._queues = {(gid, key): PopQueue.of(following, rows) for gid, key, following, rows in data["queues"]}
        self._batches = {
            (gid, key): OrderedBatch(pop_ms, until_ms, attempt, tuple(offsets), frozenset(done), hidden, counts)
            for gid, key, pop_ms, until_ms, attempt, offsets, done, hidden, counts in data["batches"]
        }
        for gid, key, released in data.get("released", ()):  # a separate key, which earlier versions ignore
            self._batches[gid, key] = replace(self._batches[gid, key], released=frozenset(released))
        self._modes = {(topic, group): (mode, share) for topic, group, mode, share in data["modes"]}


class PopOverlay(_PopTableBase):
    """The table as it will be once everything in flight is applied: modified copies over the applied table."""

    __slots__ = ("_base", "_batches", "_log", "_modes", "_queues", "_stamp")

    def __init__(self, base: PopTable, stamp: Stamp) -> None:
        self._base = base
        self._stamp = stamp
        self._queues: dict[Place, tuple[PopQueue | None, int]] = {}
        self._batches: dict[Place, tuple[OrderedBatch | None, int]] = {}
        self._modes: dict[tuple[str, str], tuple[tuple[str, int], int]] = {}
        self._log: deque[tuple[int, Place]] = deque()

    def queue(self, gid: int, key: int) -> PopQueue | None:
        own = self._queues.get((gid, key))
        return self._base.queue(gid, key) if own is None else own[0]

    def batch(self, gid: int, key: int) -> OrderedBatch | None:
        own = self._batches.get((gid, key))
        return self._base.batch(gid, key) if own is None else own[0]

    def mode(self, topic: str, group: str) -> tuple[str, int] | None:
        own = self._modes.get((topic, group))
        return self._base.mode(topic, group) if own is None else own[0]

    def places(self) -> Iterator[Place]:
        for place in self._base.places():
            if place not in self._queues:
                yield place
        for place, (queue, _) in self._queues.items():
            if queue is not None:
                yield place

    def batches(self) -> Iterator[Place]:
        for place in self._base.batches():
            if place not in self._batches:
                yield place
        for place, (batch, _) in self._batches.items():
            if batch is not None:
                yield place

    def _change(self, gid: int, key: int) -> PopQueue | None:
        own = self._queues.get((gid, key))
        if own is not None:
            return own[0]
        found = self._base.queue(gid, key)
        return None if found is None else found.copy()

    def _keep(self, gid: int, key: int, queue: PopQueue | None) -> None:
        self._queues[gid, key] = (queue, self._stamp.index)
        self._log.append((self._stamp.index, (gid, key)))

    def _keep_batch(self, gid: int, key: int, batch: OrderedBatch | None) -> None:
        self._batches[gid, key] = (batch, self._stamp.index)
        self._log.append((self._stamp.index, (gid, key)))

    def _keep_mode(self, op: RequestMode) -> None:
        self._modes[op.topic, op.group] = ((op.mode, op.share), self._stamp.index)

    def drop(self, gid: int, key: int) -> None:
        self._keep(gid, key, None)
        self._keep_batch(gid, key, None)

    def drop_topic(self, tid: int) -> None:
        """Drop a topic's existing leases. That is enough, because topic ids are never reused."""
        for place in [each for each in (*self.places(), *self.batches()) if each[1] >> 16 == tid]:
            self.drop(*place)

    def drop_group(self, gid: int) -> None:
        for place in [each for each in (*self.places(), *self.batches()) if each[0] == gid]:
            self.drop(*place)

    def forget(self, applied: int) -> None:
        """Drop the changes of entries up to `applied`. A queue with messages in flight keeps its copy."""
        log = self._log
        while log and log[0][0] <= applied:
            place = log.popleft()[1]
            own = self._queues.get(place)
            if own is not None and own[1] <= applied and own[0] is None:
                del self._queues[place]
            batch = self._batches.get(place)
            if batch is not None and batch[1] <= applied:
                del self._batches[place]
        for names in [names for names, (_, index) in self._modes.items() if index <= applied]:
            del self._modes[names]

    def start_over(self) -> None:
        """Drop all copies. The base has advanced past the overlay, so they would miss the changes in between."""
        self._queues.clear()
        self._batches.clear()
        self._modes.clear()
        self._log.clear()
