"""The messages of one producer that have no outcome yet.

`InFlight` tracks every message from the call until its outcome is known, and limits their number and total size. Sends
over the limit wait in call order, which preserves the order per key. If the caller stops waiting, the accumulator
reports whether the message may have been stored. Default deadlines need no timers: one task scans for expired ones.
"""

from __future__ import annotations

from collections import deque
from operator import attrgetter

import anyio
import anyio.abc

from trimq.client.batcher import GivenUp, Slot, StoredBatch
from trimq.client.connection import Instance
from trimq.client.key_moves import KeyMoves
from trimq.client.key_turns import KeyTurns
from trimq.client.model import Queue, Receipt
from trimq.client.options import ProducerOptions
from trimq.client.partitioner import Partitioners
from trimq.client.rerouting import Rerouter
from trimq.client.sender import Sender, forget_queue
from trimq.client.timing import EventLoop
from trimq.client.tracing import Tracer
from trimq.errors import NoRoute, NotStored, SendUnknown, TrimqError
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.reasons import Reason

__all__ = ["InFlight"]

REASON_VALID_S = 3.0
"""For how long a refusal explains a timeout. One that still applies is repeated sooner."""

SWEEP_S = 0.05
"""The interval between scans for messages whose default deadline has passed."""

REST_AFTER = 20
"""The number of empty scans after which the task sleeps until the next send, so that idle producers cost nothing."""

BYTES_MAX = 64 * 1024 * 1024
"""The limit on the total size of unacknowledged messages. At this size `send` blocks, whatever their number."""

_STORED = (StoredBatch, Receipt)


class InFlight:
    """A producer's messages, from submission until their outcome is known. `run` is its background task."""

    def __init__(
        self, instance: Instance, options: ProducerOptions, tasks: anyio.abc.TaskGroup, tracer: Tracer | None
    ) -> None:
        self.partitioners = Partitioners(instance, self._is_healthy, self._is_quick)
        self._instance = instance
        self._options = options
        self._tasks = tasks
        self._pid = f"{instance.rng.getrandbits(64):016x}" if options.idempotent else None
        """The producer id, which brokers use for deduplication."""
        self._tracer = tracer
        self._drivers: dict[str | Queue, Sender] = {}
        """The senders by replica group. A logical queue has its own, which follows it between replica groups."""
        self._entered = 0
        self._bytes_entered = 0
        self._wait_queue: deque[tuple[Slot, ...]] = deque()
        """Messages and explicit batches that wait for capacity, in call order."""
        self._rest: anyio.Event | None = None
        """The event on which `run` sleeps while the producer is idle. The next message sets it."""
        self._rerouter = Rerouter(
            instance,
            self.partitioners,
            tasks,
            busy_queues=lambda: (queue for driver in self._drivers.values() for queue in driver.accumulator.queues),
            not_entered=lambda: (slot for unit in self._wait_queue for slot in unit),
            put=self._put,
        )
        self._key_moves = KeyMoves(self.partitioners, self._put_or_hold)
        self._turns = KeyTurns(self.partitioners, self._batched, self._start)
        self._numbered = 0
        self.loop = EventLoop()
        self._closed = False
        self.stored = self.duplicates = self.not_stored = self.unknown = 0

    @property
    def count(self) -> int:
        """The number of messages without an outcome, including those that wait for capacity."""
        return self._entered + sum(map(len, self._wait_queue))

    @property
    def transmitted(self) -> int:
        """The number of send requests so far, including retries."""
        return sum(driver.transmitted for driver in self._drivers.values())

    # Admission

    def check_open(self) -> None:
        """Raise `NotStored` if the producer is closed."""
        if self._closed:
            raise NotStored("the producer is closed", advice="send inside its `async with` block")

    def submit(self, unit: tuple[Slot, ...]) -> None:
        """Add messages to an accumulator, or to the end of the wait queue, so that no send overtakes another."""
        if self._closed:
            self.check_open()
        if self._rest is not None:
            self._rest.set()
        if self._wait_queue or not self._has_capacity():
            self._wait_queue.append(unit)
        else:
            self._enter(unit)

    def _has_capacity(self) -> bool:
        return self._entered < self._options.max_in_flight and self._bytes_entered < BYTES_MAX

    def _enter(self, unit: tuple[Slot, ...]) -> None:
        head = unit[0]
        for slot in unit:
            slot.entered = True
            slot.number = self._numbered = self._numbered + 1
            self._entered += 1
            self._bytes_entered += slot.message.size
        if head.stream is not None:
            # A stream's caller waits only for admission. From here on, the default timeout applies.
            head.deadline = anyio.current_time() + self._instance.default_timeout
            if head.entry is not None:
                head.entry.set()
        if head.is_direct or self._turns.lines:
            self._turns.add(head)
        else:
            self._batch(unit)

    def _start(self, head: Slot) -> None:
        """Let a send proceed, now that no earlier one with its key is in its way."""
        if head.is_direct:
            assert head.entry is not None
            head.entry.set()
        else:
            self._key_moves.place(head)
            self._batch(head.bundle or (head,))

    def _batch(self, unit: tuple[Slot, ...]) -> None:
        queue = unit[0].queue
        if not unit[0].pinned and (partitioner := self.partitioners.known.get(queue.topic)) is not None:
            queue = self.partitioners.take(partitioner, len(unit), self._entered - len(unit))
        driver = self._drivers.get(queue.group) or self._driver(queue)
        hold = self._rerouter.held.get(queue.topic)
        held = None if hold is None else hold.slots
        if self._key_moves.blocked and self._key_moves.must_wait(unit[0]):
            held = self._key_moves.held
        for slot in unit:
            slot.queue = queue
            if held is None:
                driver.accumulator.put(slot)
            else:
                held.append(slot)
        driver.poke()

    def _admit_waiting(self) -> None:
        wait_queue = self._wait_queue
        while wait_queue and (wait_queue[0][0].outcome is not None or self._has_capacity()):
            unit = wait_queue.popleft()
            if unit[0].outcome is None:
                self._enter(unit)

    # Accumulators

    def _is_healthy(self, queue: Queue) -> bool:
        driver = self._drivers.get(queue.group) or self._drivers.get(queue)
        return driver is None or driver.healthy

    def _is_quick(self, queue: Queue) -> bool:
        driver = self._drivers.get(queue.group) or self._drivers.get(queue)
        return driver is None or (driver.healthy and driver.quick)

    def _driver(self, queue: Queue) -> Sender:
        """Return the sender of a logical queue, or of a replica group that has none yet, creating it if needed."""
        if (driver := self._drivers.get(queue)) is not None:
            return driver
        logical = queue if queue.group == LOGICAL_GROUP else None
        pid = f"{self._instance.rng.getrandbits(64):016x}" if logical and self._pid else self._pid
        driver = self._drivers[logical or queue.group] = Sender(
            self._instance,
            self._instance.routes.owner(queue),
            logical=logical,
            producer_group=self._options.group,
            pid=pid,
            batching=self._options.auto_batch,
            moved_on=self.partitioners.moved_on,
            follow_keys=self._follow_blocked_keys,
            reassign=self._reassign,
            refused_here=self._refused_here,
            no_such_queue=self._rerouter.refused,
            loop=self.loop,
        )
        self._tasks.start_soon(driver.run)
        return driver

    def _reassign(self, driver: Sender, slots: list[Slot]) -> None:
        """Move unpinned messages from an unhealthy replica group to a healthy one, if there is one."""
        staying: list[Slot] = []
        for slot in slots:
            partitioner = self.partitioners.known.get(slot.queue.topic)
            if partitioner is None or not (
                self._is_healthy(partitioner.current) or self.partitioners.advance(partitioner)
            ):
                staying.append(slot)
                continue
            slot.queue = self.partitioners.take(partitioner, 1, self._entered)
            other = self._drivers.get(slot.queue.group) or self._driver(slot.queue)
            other.accumulator.put(slot)
            other.wake()
        if staying:
            driver.accumulator.put_back(staying)
            driver.wake()

    def route_changed(self, topic: str) -> None:
        """Switch to a topic's new route."""
        before = self.partitioners.known.get(topic)
        self._rerouter.route_changed(topic)
        if self.partitioners.known.get(topic) is not before:
            for unit in self._wait_queue:
                self._key_moves.place(unit[0])
            self._follow_keys()

    def _follow_keys(self) -> None:
        self._key_moves.update((driver.accumulator for driver in self._drivers.values()), self._rerouter.slots())

    def _follow_blocked_keys(self) -> None:
        if self._key_moves.blocked:
            self._follow_keys()

    def _put_or_hold(self, slot: Slot) -> None:
        if (hold := self._rerouter.held.get(slot.queue.topic)) is None:
            self._put(slot)
        else:
            hold.slots.append(slot)

    def _held(self) -> list[Slot]:
        return [*self._turns.waiting(), *self._rerouter.slots(), *self._key_moves.held]

    def _batched(self) -> list[Slot]:
        """Return the unfinished plain sends that have had their turn, in the order of admission."""
        slots = [slot for driver in self._drivers.values() for slot in driver.accumulator.everything()]
        slots += [slot for slot in (*self._rerouter.slots(), *self._key_moves.held) if slot.outcome is None]
        return sorted(slots, key=attrgetter("number"))

    def _refused_here(self, slots: list[Slot], error: TrimqError) -> None:
        """Try other replica groups for messages whose group rejects their topic. Fail them if none is left."""
        self._instance.routes.doubt(slots[0].queue.topic)
        may_have_left = isinstance(error, NoRoute) or error.reason == Reason.READ_ONLY  # recreated, or drained
        for slot in slots:
            slot.refused_by += (slot.queue.group,)
            other = None if slot.pinned else self.partitioners.outside(slot.queue.topic, slot.refused_by)
            if other is not None:
                slot.queue = other
                self._put(slot)
            elif may_have_left and slot.target is None:  # an atomic send stays in its replica group
                self._rerouter.refused([slot], error)
            else:
                slot.settle(error)

    def _put(self, slot: Slot) -> None:
        driver = self._drivers.get(slot.queue.group) or self._driver(slot.queue)
        driver.accumulator.put(slot)
        driver.wake()

    # Completion

    async def wait_for(self, slot: Slot) -> None:
        """Wait for the message's outcome. Abandon the message at the deadline, or if the caller is cancelled."""
        try:
            if slot.outcome is not None:
                await anyio.lowlevel.checkpoint()
                return
            slot.event = self.loop.sleeper()
            if not slot.bounded:
                await slot.event.wait()  # `run` enforces the default deadline, to avoid a timer per message
            else:
                with anyio.CancelScope(deadline=slot.deadline):
                    await slot.event.wait()
                self.give_up(slot, "timed out waiting for a response")
        except BaseException:
            self.give_up(slot, "cancelled")
            raise

    async def wait_for_turn(self, slot: Slot) -> None:
        """Wait until a direct send may make its request. Raises `NotStored` if it is abandoned first."""
        assert slot.entry is not None
        if not slot.entry.is_set():
            try:
                with anyio.CancelScope(deadline=slot.deadline) as timeout:
                    await slot.entry.wait()
            except BaseException:
                self.give_up(slot, "cancelled")
                raise
            if timeout.cancelled_caught:
                self.give_up(slot, "timed out waiting for capacity, or for an earlier message with its key")
        if isinstance(slot.outcome, TrimqError):
            raise slot.outcome

    def settled(self, slot: Slot) -> None:
        """Account for a settled slot and wake its waiter. This is the `sink` of every slot."""
        if slot.entered:
            self._entered -= 1
            self._bytes_entered -= slot.message.size
        if slot.entry is not None:
            slot.entry.set()
        outcome = slot.outcome
        if self._tracer is not None:
            self._trace(slot, self._tracer)
        if isinstance(outcome, _STORED):
            self.stored += 1
            if outcome.duplicate:
                self.duplicates += 1
        elif isinstance(outcome, SendUnknown):
            self.unknown += 1
        else:
            self.not_stored += 1
        if slot.event is not None:
            slot.event.set()
        elif slot.stream is not None:
            slot.stream._settled(slot)
        if self._turns.lines:
            self._turns.settled(slot)
        if self._wait_queue:
            self._admit_waiting()

    def _trace(self, slot: Slot, tracer: Tracer) -> None:
        receipt = slot.outcome.receipt(slot) if isinstance(slot.outcome, StoredBatch) else slot.outcome
        if not isinstance(receipt, Receipt):
            receipt = None
        elif slot.is_direct and receipt.duplicate:  # the receipt is that of another message
            return
        host = receipt.leader if receipt is not None else ""
        tracer.sent(slot.message.message, self._options.group, host, anyio.current_time() - slot.began, receipt)

    def give_up(self, slot: Slot, why: str) -> None:
        """Abandon a message, and settle it with `NotStored` or `SendUnknown`."""
        if slot.outcome is not None:
            return
        known = GivenUp.NOT_STORED
        driver = self._drivers.get(slot.queue.group) or self._drivers.get(slot.queue)
        if driver is not None and slot.entered and not slot.is_direct:
            known = driver.accumulator.give_up(slot)
            driver.wake()
        last = None if driver is None else driver.last_error
        is_recent = driver is not None and anyio.current_time() - driver.failed_at < REASON_VALID_S
        cause, reason = f"; last error: {last.message}" if last else "", last.reason if last and is_recent else ""
        if (route := self._instance.routes.known(slot.queue.topic)) and slot.queue.group in route.keys.awaited:
            cause = f"; replica group {slot.queue.group} is down{cause}"
        for each in slot.bundle or (slot,):
            message = each.message.message
            error: TrimqError
            if known is GivenUp.NOT_STORED and not each.again:
                forget_queue(each)
                error = NotStored(f"message {message.id} to {each.queue}: {why}{cause}", reason=reason)
            else:
                error = SendUnknown(f"message {message.id} to {each.queue}: {why}{cause}", id=message.id, reason=reason)
            each.settle(error)

    async def run(self) -> None:
        """Detect unresponsive brokers, and abandon messages whose default deadline has passed."""
        empty = REST_AFTER
        while True:
            if self._entered or self._wait_queue:
                empty = 0
            elif empty < REST_AFTER:
                empty += 1
            else:
                self._rest = anyio.Event()
                await self._rest.wait()
                self._rest = None
            await anyio.sleep(SWEEP_S)
            now = anyio.current_time()
            for driver in tuple(self._drivers.values()):
                driver.check_at(now)
                for slot in driver.accumulator.expired(now):
                    self.give_up(slot, "timed out waiting for a response")
            for slot in self._held():
                if slot.deadline <= now:
                    self.give_up(slot, "timed out waiting for a new route, or for an earlier message with its key")
            self._follow_blocked_keys()
            while self._wait_queue and self._wait_queue[0][0].deadline <= now and self._wait_queue[0][0].stream is None:
                self.give_up(
                    self._wait_queue[0][0],
                    f"timed out waiting for capacity (max_in_flight={self._options.max_in_flight})",
                )
                self._admit_waiting()

    def close(self) -> None:
        """Stop sending, and fail all pending messages with `NotStored` or `SendUnknown`."""
        self._closed = True
        for unit in list(self._wait_queue):
            self.give_up(unit[0], "the producer was closed")
        self._wait_queue.clear()
        for slot in self._held():
            self.give_up(slot, "the producer was closed")
        for driver in self._drivers.values():
            for slot in driver.accumulator.everything():
                self.give_up(slot, "the producer was closed")
