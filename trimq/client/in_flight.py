"""What a producer has in hand: every message from its call until its outcome is known.

There is room for so many messages and bytes; who comes when there is none waits in the lobby, in the order of the
calls, as order keys promise an order. Who has room enters the lane of the chosen queue's replica group. The outcome
comes from there; or nobody waits any more, and then the lane says what is known of the message. Default deadlines have
no timers: one task looks for those that have passed.
"""

from __future__ import annotations

from collections import deque

import anyio
import anyio.abc

from trimq.client.batcher import GivenUp, Slot, Stored
from trimq.client.connection import Instance
from trimq.client.model import Queue
from trimq.client.options import ProducerOptions
from trimq.client.partitioner import Spreads
from trimq.client.sender import LaneDriver, forget_queue
from trimq.client.timing import EventLoop
from trimq.client.tracing import Tracer
from trimq.errors import NotStored, SendUnknown, TrimqError
from trimq.message.names import LOGICAL_GROUP

__all__ = ["InHand"]

SWEEP_S = 0.05
"""How often messages whose default deadline has passed are looked for."""

REST_AFTER = 20
"""Looks that found nothing in hand; then the next message is waited for. An application may have many producers."""

BYTES_MAX = 64 * 1024 * 1024
"""Bodies of unsettled messages; above it `send` waits, whatever their number."""


class InHand:
    """See the module docstring. `run` is its task."""

    def __init__(
        self, instance: Instance, options: ProducerOptions, tasks: anyio.abc.TaskGroup, tracer: Tracer | None
    ) -> None:
        self.spreads = Spreads(instance, self._is_healthy, self._is_quick)
        self._instance = instance
        self._options = options
        self._tasks = tasks
        self._pid = f"{instance.rng.getrandbits(64):016x}" if options.idempotent else None
        """The producer's id, by which brokers know what they have stored of it."""
        self._tracer = tracer
        self._drivers: dict[str | Queue, LaneDriver] = {}
        """By replica group. A logical queue has a lane of its own, which follows it from group to group."""
        self._entered = 0
        self._bytes_entered = 0
        self._lobby: deque[tuple[Slot, ...]] = deque()
        """Messages (or explicit batches) that wait for room, in the order of their calls."""
        self._rest: anyio.Event | None = None
        """Set by the next message: nothing has been in hand for a while, and nothing is looked for."""
        self.loop = EventLoop()
        self._closed = False
        self.stored = self.duplicates = self.not_stored = self.unknown = 0

    @property
    def count(self) -> int:
        """Messages without an outcome, waiting ones included."""
        return self._entered + sum(map(len, self._lobby))

    @property
    def transmitted(self) -> int:
        """Send requests so far, repetitions included."""
        return sum(driver.transmitted for driver in self._drivers.values())

    # The way in

    def check_open(self) -> None:
        """Raises `NotStored` when the producer's block was left."""
        if self._closed:
            raise NotStored("the producer is closed", advice="send inside its `async with` block")

    def submit(self, unit: tuple[Slot, ...]) -> None:
        """Into a lane, or behind those that wait for room: nobody overtakes, since order keys promise an order."""
        if self._closed:
            self.check_open()
        if self._rest is not None:
            self._rest.set()
        if self._lobby or not self._has_room():
            self._lobby.append(unit)
        else:
            self._enter(unit)

    def _has_room(self) -> bool:
        return self._entered < self._options.max_in_flight and self._bytes_entered < BYTES_MAX

    def _enter(self, unit: tuple[Slot, ...]) -> None:
        queue = unit[0].queue
        if not unit[0].pinned and (spread := self.spreads.known.get(queue.topic)) is not None:
            queue = self.spreads.take(spread, len(unit), self._entered)
        driver = self._drivers.get(queue.group) or self._driver(queue)
        for slot in unit:
            slot.queue = queue
            slot.entered = True
            driver.lane.put(slot)
            self._entered += 1
            self._bytes_entered += slot.message.size
            if slot.stream is not None:
                # Its sender waits for the place only; from here on it has the client's own time.
                slot.deadline = anyio.current_time() + self._instance.default_timeout
                if slot.entry is not None:
                    slot.entry.set()
        driver.poke()

    def _admit_waiting(self) -> None:
        lobby = self._lobby
        while lobby and (lobby[0][0].outcome is not None or self._has_room()):
            unit = lobby.popleft()
            if unit[0].outcome is None:
                self._enter(unit)

    # Lanes

    def _is_healthy(self, queue: Queue) -> bool:
        driver = self._drivers.get(queue.group) or self._drivers.get(queue)
        return driver is None or driver.healthy

    def _is_quick(self, queue: Queue) -> bool:
        driver = self._drivers.get(queue.group) or self._drivers.get(queue)
        return driver is None or (driver.healthy and driver.quick)

    def _driver(self, queue: Queue) -> LaneDriver:
        """Of a logical queue, or of a replica group that has none yet."""
        if (driver := self._drivers.get(queue)) is not None:
            return driver
        logical = queue if queue.group == LOGICAL_GROUP else None
        pid = f"{self._instance.rng.getrandbits(64):016x}" if logical and self._pid else self._pid
        driver = self._drivers[logical or queue.group] = LaneDriver(
            self._instance,
            self._instance.routes.home(queue),
            logical=logical,
            producer_group=self._options.group,
            pid=pid,
            batching=self._options.auto_batch,
            moved_on=self.spreads.moved_on,
            rehome=self._rehome,
            refused_here=self._refused_here,
            loop=self.loop,
        )
        self._tasks.start_soon(driver.run)
        return driver

    def _rehome(self, driver: LaneDriver, slots: list[Slot]) -> None:
        """A group is in trouble: what is not bound to it goes to another one, if there is one."""
        moved = False
        for slot in slots:
            spread = self.spreads.known.get(slot.queue.topic)
            if spread is None:
                driver.lane.put(slot)
                continue
            if not self._is_healthy(spread.current) and not self.spreads.advance(spread):
                driver.lane.put(slot)
                continue
            slot.queue = self.spreads.take(spread, 1, self._entered)
            other = self._drivers.get(slot.queue.group) or self._driver(slot.queue)
            other.lane.put(slot)
            other.wake()
            moved = True
        if not moved:
            driver.wake()

    def _refused_here(self, slots: list[Slot], error: TrimqError) -> None:
        """Their replica group takes no messages of this topic: another one may. When none does, that is the outcome."""
        self._instance.routes.doubt(slots[0].queue.topic)
        for slot in slots:
            slot.refused_by += (slot.queue.group,)
            other = None if slot.pinned else self.spreads.outside(slot.queue.topic, slot.refused_by)
            if other is None:
                slot.settle(error)
                continue
            slot.queue = other
            driver = self._drivers.get(other.group) or self._driver(other)
            driver.lane.put(slot)
            driver.wake()

    # The way out

    async def wait_for(self, slot: Slot) -> None:
        """Until the outcome is known; decides it when the deadline passes or the caller is cancelled."""
        try:
            if slot.outcome is not None:
                await anyio.lowlevel.checkpoint()
                return
            slot.event = self.loop.sleeper()
            if not slot.bounded:
                await slot.event.wait()  # the sweep watches the default deadline: no timer per message
            else:
                with anyio.CancelScope(deadline=slot.deadline):
                    await slot.event.wait()
                self.give_up(slot, "no answer before the deadline")
        except BaseException:
            self.give_up(slot, "cancelled")
            raise

    def settled(self, slot: Slot) -> None:
        """The sink of all slots."""
        if slot.entered:
            self._entered -= 1
            self._bytes_entered -= slot.message.size
        elif slot.entry is not None:
            slot.entry.set()
        outcome = slot.outcome
        if self._tracer is not None:
            self._trace(slot, self._tracer)
        if isinstance(outcome, Stored):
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
        if self._lobby:
            self._admit_waiting()

    def _trace(self, slot: Slot, tracer: Tracer) -> None:
        receipt = slot.outcome.receipt(slot) if isinstance(slot.outcome, Stored) else None
        host = receipt.leader if receipt is not None else ""
        tracer.sent(slot.message.message, self._options.group, host, anyio.current_time() - slot.began, receipt)

    def give_up(self, slot: Slot, why: str) -> None:
        """Nobody waits any more: take it out, and say what is known of it."""
        if slot.outcome is not None:
            return
        known = GivenUp.NOT_STORED
        driver = self._drivers.get(slot.queue.group) or self._drivers.get(slot.queue)
        if driver is not None and slot.entered:
            known = driver.lane.give_up(slot)
            driver.wake()
        reason = f"; last: {driver.last_error.message}" if driver is not None and driver.last_error else ""
        for each in slot.bundle or (slot,):
            message = each.message.message
            error: TrimqError
            if known is GivenUp.NOT_STORED:
                if not each.again:
                    forget_queue(each)
                error = NotStored(f"message {message.id} to {each.queue}: {why}{reason}")
            else:
                error = SendUnknown(f"message {message.id} to {each.queue}: {why}{reason}", id=message.id)
            each.settle(error)

    async def run(self) -> None:
        """Notice silence, and give up what ran out of its default time: one task instead of many timers."""
        empty = REST_AFTER
        while True:
            if self._entered or self._lobby:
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
                driver.look_at(now)
                for slot in driver.lane.expired(now):
                    self.give_up(slot, "no answer before the deadline")
            while self._lobby and self._lobby[0][0].deadline <= now and self._lobby[0][0].stream is None:
                self.give_up(self._lobby[0][0], f"{self._options.max_in_flight} messages are in flight")
                self._admit_waiting()

    def close(self) -> None:
        """Nothing more is sent; whoever still waits is told what is known."""
        self._closed = True
        for unit in list(self._lobby):
            self.give_up(unit[0], "the producer was closed")
        self._lobby.clear()
        for driver in self._drivers.values():
            for slot in driver.lane.everything():
                self.give_up(slot, "the producer was closed")
