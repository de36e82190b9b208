"""The producer: `send` waits for one event; everything that costs happens per request, not per message.

A message is checked and encoded, gets a queue (`trimq.client.partitioner`), and joins the accumulator of that queue's
replica group as soon as there is room (`InFlight`). The accumulators do the rest (`trimq.client.batcher` says how, and
why nothing is stored twice). Choosing the queue:
- sent before without a known outcome, or an explicit `queue=`: that queue, whatever happens,
- `order_key`: by hash over all queues, as Java's SelectMessageQueueByHash does;
  the queues of a group that is gone for a moment are among them,
- else the topic's current queue, which moves on with every request and every full batch: one by one that is round
  robin, under load whole batches go to one queue. A group in trouble is passed over.

A topic that does not exist yet gets its first messages on all groups, so that it exists everywhere.

`InFlight` has every message from its call until its outcome is known.

There is room for so many messages and bytes; further sends wait in a queue, in the order of the
calls, as order keys promise an order. Who has room enters the accumulator of the chosen queue's replica group. The
outcome comes from there; or nobody waits any more, and then the accumulator says what is known of the message. Default
deadlines have no timers: one task looks for those that have passed.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import anyio
import anyio.abc
import sniffio

from trimq.client.atomic import place_atomic, refresh_routes
from trimq.client.batcher import GivenUp, Slot, StoredBatch
from trimq.client.connection import Instance
from trimq.client.encoding import Outgoing, is_postponed, prepare, send_fields
from trimq.client.model import Message, Queue, Receipt
from trimq.client.options import ProducerOptions
from trimq.client.partitioner import Partitioner, Partitioners
from trimq.client.requests import BrokerApi
from trimq.client.rerouting import Rerouter
from trimq.client.sender import Sender, forget_queue
from trimq.client.telemetry import API, begin_send, sending
from trimq.client.timing import EventLoop, bounded_deadline, deadline_for
from trimq.client.tracing import TRACE_GROUP, Tracer
from trimq.client.transactions import Checks, Transaction
from trimq.errors import BadRequest, BrokerError, NoRoute, NotStored, SendUnknown, TrimqError
from trimq.message import imports
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.transaction import read_handle

__all__ = ["InFlight", "Producer", "ProducerStatistics", "SendStream", "open_producer"]


class SendStream:
    """Messages on their way whose receipts nobody waits for one by one. Made by `Producer.stream`."""

    def __init__(
        self,
        admit: Callable[[Message, Queue | None, SendStream], Awaitable[Slot]],
        give_up: Callable[[Slot, str], None],
    ) -> None:
        self._admit = admit
        self._give_up = give_up
        self._pending: dict[Slot, None] = {}
        self._idle: anyio.Event | None = None
        self._errors: list[TrimqError] = []
        self.stored = 0
        """Messages acknowledged so far."""

    async def send(self, message: Message, /, *, queue: Queue | None = None) -> None:
        """Queue one message; waits only while the producer has its `max_in_flight` in hand."""
        slot = await self._admit(message, queue, self)
        if slot.outcome is not None:
            self._count(slot)
            return
        self._pending[slot] = None
        if slot.entered:
            return
        slot.entry = anyio.Event()
        try:
            await slot.entry.wait()
        except BaseException:
            if not slot.entered:
                self._pending.pop(slot, None)
                slot.stream = None
                self._give_up(slot, "cancelled")
            raise

    async def drain(self) -> None:
        """Wait until everything queued so far is acknowledged. Raises an `ExceptionGroup` of what failed since the
        last time."""
        if self._pending:
            self._idle = anyio.Event()
            await self._idle.wait()
        else:
            await anyio.lowlevel.checkpoint()
        if self._errors:
            errors, self._errors = self._errors, []
            raise ExceptionGroup(f"{len(errors)} messages were not acknowledged", errors)

    def _settled(self, slot: Slot) -> None:
        """For the producer: this message has its outcome."""
        self._pending.pop(slot, None)
        self._count(slot)
        if not self._pending and self._idle is not None:
            self._idle.set()
            self._idle = None

    def _count(self, slot: Slot) -> None:
        outcome = slot.outcome
        if isinstance(outcome, TrimqError):
            self._errors.append(outcome)
        else:
            self.stored += 1

    def _abandon(self) -> None:
        """Leaving early: what is still on its way is given up."""
        for slot in list(self._pending):
            self._give_up(slot, "its stream was left")


NEVER_COMPRESS = 1 << 62
"""Brokers expand batches element by element and have no compressed form of them."""


@dataclass(frozen=True, slots=True)
class ProducerStatistics:
    """What one producer has done so far, and has in hand now."""

    stored: int
    duplicates: int
    not_stored: int
    unknown: int
    in_hand: int
    requests: int
    """Send requests transmitted, retries included."""

    @property
    def in_flight(self) -> int:
        """Messages without an outcome; the same as `in_hand`."""
        return self.in_hand


class Producer:
    """Sends messages. Made by `Client.producer`; any number of tasks may use it at the same time."""

    def __init__(self, instance: Instance, options: ProducerOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._instance = instance
        self._tracer = instance.tracer if options.group != TRACE_GROUP else None
        self._check = options.check
        self._compress_over = options.compress_over
        self._compression = options.compression
        self._in_flight = InFlight(instance, options, tasks, self._tracer)
        self._partitioners = self._in_flight.partitioners
        self._sink = self._in_flight.settled

    # Sending

    async def send(self, message: Message, /, *, queue: Queue | None = None) -> Receipt:
        """Store one message and return where it is.

        Ends at the caller's deadline (`move_on_after`, `fail_after`), else after the client's default timeout, with

        - `NotStored`: surely not stored; send anything again,
        - `SendUnknown`: may have been stored; send the *same* `Message` again, it is stored once,
        - `BadRequest`, `NoRoute`, `Denied`: what the message says.

        Failovers, lost connections and refusals that pass are dealt with inside. Cancelled from outside: as at the
        deadline, but what is raised is the cancellation; sending the same `Message` again is safe then, too.
        """
        operation = None
        if API in sys.modules and self.group != TRACE_GROUP:
            operation = begin_send((message,), self._instance.client_id)
        try:
            outgoing = prepare(message, self._compress_over, self._compression)
            partitioner = self._partitioners.known.get(message.topic)
            if partitioner is None:
                until = bounded_deadline(self._instance.default_timeout)
                slot = await self._in_order(message.topic, partial(self._put_in, message, queue, outgoing, until=until))
            else:
                slot = self._put_in(message, queue, outgoing, partitioner)
            await self._in_flight.wait_for(slot)
            receipt = _receipt(slot)
        except BaseException as error:
            if operation is not None:
                operation.end(error)
            raise
        if operation is not None:
            operation.end()
        return receipt

    async def send_batch(self, messages: Sequence[Message], /, *, queue: Queue | None = None) -> Sequence[Receipt]:
        """Store several messages of one topic in one queue, next to each other: all or none.

        With order keys, all must have the same. Raises as `send`; `SendUnknown.id` is the first message's.
        """
        self._in_flight.check_open()
        if not messages:
            return []
        if len(messages) == 1:
            return [await self.send(messages[0], queue=queue)]
        with sending(messages, self._instance.client_id):
            return await self._send_batch(messages, queue)

    async def _send_batch(self, messages: Sequence[Message], queue: Queue | None) -> Sequence[Receipt]:
        head = messages[0]
        if any(
            message.topic != head.topic or message.order_key != head.order_key or message.lite_topic != head.lite_topic
            for message in messages
        ):
            raise BadRequest("a batch has one topic and one order key or lite topic")
        if any(map(is_postponed, messages)):
            raise BadRequest("a batch cannot be delayed", advice="send delayed messages one by one")
        _check_no_priority(messages)
        outgoing = [prepare(message, NEVER_COMPRESS) for message in messages]
        sent_to = next((message._sent_to for message in messages if message._sent_to is not None), None)
        deadline, bounded = bounded_deadline(self._instance.default_timeout)
        again = sent_to is not None
        slots: list[Slot] = []

        def put_in(partitioner: Partitioner) -> Slot:
            target = sent_to or queue or partitioner.choose(head)
            explicit = sent_to is not None or queue is not None
            pinned = explicit or partitioner.key_of(head) is not None
            slots.extend(
                Slot(each, target, self._sink, pinned=pinned, explicit=explicit, again=again, deadline=deadline)
                for each in outgoing
            )
            return self._put_together(slots, bounded=bounded)

        await self._in_flight.wait_for(await self._in_order(head.topic, put_in))
        return [_receipt(slot) for slot in slots]

    async def send_atomic(self, messages: Sequence[Message], /) -> Sequence[Receipt]:
        """Store messages of several topics as one entry of one replica group's log: all or none, for every reader.

        All topics need queues in that group. A message with an `order_key` goes to the key's queue, and the first one
        decides the group. If a later key belongs to another group, the send is refused for a compacted or logical
        topic; in others the key picks a queue within the group, and is in order only with such atomic sends. Not for
        delayed messages, and only with trimq's brokers.
        Raises as `send`; `SendUnknown.id` is the first message's.
        """
        self._in_flight.check_open()
        if not messages:
            return []
        with sending(messages, self._instance.client_id):
            return await self._send_atomic(messages)

    async def _send_atomic(self, messages: Sequence[Message]) -> Sequence[Receipt]:
        if any(map(is_postponed, messages)):
            raise BadRequest("an atomic send cannot be delayed")
        _check_no_priority(messages)
        outgoing = [prepare(message, self._compress_over, self._compression) for message in messages]
        routes = self._instance.routes
        group, queues = await place_atomic(routes, self._partitioners, messages)
        deadline, bounded = bounded_deadline(self._instance.default_timeout)
        while True:
            again = any(message._sent_to is not None for message in messages)
            together = Queue("", group, 0)
            slots = [Slot(each, together, self._sink, pinned=True, again=again, deadline=deadline) for each in outgoing]
            for slot, queue in zip(slots, queues, strict=True):
                slot.target = queue
            await self._in_flight.wait_for(self._put_together(slots, bounded=bounded))
            outcome = slots[0].outcome
            if not isinstance(outcome, BrokerError) or outcome.code != ResponseCode.NOT_LEADER_FOR_QUEUE:
                return [_receipt(slot) for slot in slots]
            if anyio.current_time() >= deadline:
                raise NotStored(f"message {messages[0].id}: its logical queues keep moving")
            await refresh_routes(routes, queues)
            group, queues = await place_atomic(routes, self._partitioners, messages)

    async def send_oneway(self, message: Message, /, *, queue: Queue | None = None) -> None:
        """Hand a message to the connection and forget it: no answer, no repetition, no receipt.

        Raises `NoRoute` or `Disconnected` when no broker can be reached.
        """
        self._in_flight.check_open()
        outgoing = prepare(message, self._compress_over, self._compression)
        queue = queue or await self._next_queue(message)
        fields = send_fields(queue, [outgoing], self.group, self._instance.clock.wall_ms())
        command = Command(code=RequestCode.SEND_MESSAGE_V2, ext=fields, body=outgoing.body)
        with anyio.CancelScope(deadline=deadline_for(self._instance.default_timeout)):
            for addr in self._instance.targets(await self._instance.routes.find_owner(queue)):
                await self._instance.links.get(addr)
                await self._instance.remoting.oneway(addr, command)
                return
        raise NoRoute(f"no broker of {queue.group} can be reached")

    @asynccontextmanager
    async def stream(self) -> AsyncIterator[SendStream]:
        """Send without waiting for each receipt: `await s.send(m)` returns once the message is queued.

        Leaving the block waits until all are acknowledged; if some failed, an `ExceptionGroup` of their errors.
        """
        stream = SendStream(self._admit, self._in_flight.give_up)
        try:
            yield stream
            await stream.drain()
        finally:
            stream._abandon()

    async def recall(self, receipt: Receipt, /) -> bool:
        """Cancel a message with `delay` or `at`. True: it will not be delivered. False: it does not wait (any more).

        Raises `Denied` where brokers do not allow it (RocketMQ: `recallMessageEnable`), else as any call.
        """
        if not receipt.recall_handle:
            raise BadRequest(f"message {receipt.id} cannot be recalled: it was sent without `delay` and `at`")
        api = BrokerApi(self._instance)
        group = read_handle(receipt.recall_handle)[1] if receipt.queue.group == LOGICAL_GROUP else receipt.queue.group
        return await api.recall(group, receipt.queue.topic, receipt.recall_handle, self.group)

    def transaction(self, message: Message, /, *, queue: Queue | None = None) -> Transaction:
        """A message that becomes visible only when the block is left without an exception: see `trimq.Transaction`.

        The producer needs a group of its own and a `check` (`mq.producer(group, check=...)`).
        """
        self._in_flight.check_open()
        if self._check is None:
            raise BadRequest(
                f"the producer group {self.group!r} cannot say what became of its transactions",
                advice="open it with `check=`: when this process dies between the halves, a broker asks",
            )
        return Transaction(self._instance, self.group, message, partial(self._send_half, message, queue))

    async def _send_half(self, message: Message, queue: Queue | None) -> Receipt:
        with sending((message,), self._instance.client_id):
            slot = await self._admit(message, queue, half=True)
            await self._in_flight.wait_for(slot)
            return _receipt(slot)

    async def send_stored(
        self, messages: Iterable[tuple[Message, str, Queue | None]], *, keep: Collection[bytes] = ()
    ) -> list[Receipt | TrimqError]:
        """Import messages that were stored before, in their order and without waiting for each.

        Each comes with its stored property string, which replaces the fields of the `Message` that are properties.
        The broker's own properties are dropped from it, except those in `keep`.
        """
        slots: list[Slot | TrimqError] = []
        until = self._in_flight.loop.bounded_deadline(self._instance.default_timeout)
        for message, properties, queue in messages:
            try:
                raw = imports.properties_for(properties.encode(errors="replace"), message.topic, keep=keep)
                outgoing = prepare(message, self._compress_over, self._compression, stored=raw.decode())
                slots.append(await self._admit(message, queue, outgoing=outgoing, until=until))
            except TrimqError as error:
                slots.append(error)
        for slot in reversed(slots):  # when the last one has its outcome, most others have theirs
            if isinstance(slot, Slot) and slot.outcome is None:
                await self._in_flight.wait_for(slot)
        return [slot if isinstance(slot, TrimqError) else _result(slot) for slot in slots]

    async def queues(self, topic: str) -> Sequence[Queue]:
        """The queues that `send` chooses from, sorted."""
        return (await self._partitioners.find(topic)).sorted

    def statistics(self) -> ProducerStatistics:
        """A snapshot."""
        hand = self._in_flight
        return ProducerStatistics(
            hand.stored, hand.duplicates, hand.not_stored, hand.unknown, hand.count, hand.transmitted
        )

    # A message's way in

    async def _in_order(self, topic: str, put_in: Callable[[Partitioner], Slot]) -> Slot:
        """Put in as soon as the topic has a route, in the order of the calls: tasks that wait wake in any order."""
        self._in_flight.check_open()
        if topic in self._partitioners.known:
            return put_in(self._partitioners.known[topic])
        entered: list[Slot] = []

        def enter(partitioner: Partitioner) -> None:
            with suppress(Exception):  # met again below, in the task that it belongs to
                entered.append(put_in(partitioner))

        awaited = self._partitioners.awaited.setdefault(topic, {})
        awaited[enter] = None
        try:
            await self._partitioners.find(topic)
        except TrimqError:
            if not entered:
                raise
        except BaseException:
            if entered:
                self._in_flight.give_up(entered[0], "cancelled")
            raise
        finally:
            del awaited[enter]
            if not self._partitioners.awaited.get(topic):
                self._partitioners.awaited.pop(topic, None)
        return entered[0] if entered else put_in(self._partitioners.known[topic])

    async def _admit(
        self,
        message: Message,
        queue: Queue | None,
        stream: SendStream | None = None,
        *,
        half: bool = False,
        outgoing: Outgoing | None = None,
        until: tuple[float, bool] | None = None,
    ) -> Slot:
        self._in_flight.check_open()
        if outgoing is None:
            outgoing = prepare(message, self._compress_over, self._compression, half_of=self.group if half else "")
        partitioner = self._partitioners.known.get(message.topic) or await self._partitioners.find(message.topic)
        return self._put_in(message, queue, outgoing, partitioner, stream, until)

    def _put_in(
        self,
        message: Message,
        queue: Queue | None,
        outgoing: Outgoing,
        partitioner: Partitioner,
        stream: SendStream | None = None,
        until: tuple[float, bool] | None = None,
    ) -> Slot:
        target = message._sent_to or queue
        deadline, bounded = until or self._in_flight.loop.bounded_deadline(self._instance.default_timeout)
        slot = Slot(
            outgoing,
            target or partitioner.choose(message),
            self._sink,
            pinned=target is not None or (message.lite_topic or message.order_key) is not None or partitioner.compacted,
            explicit=target is not None,
            again=message._sent_to is not None,
            deadline=deadline,
            bounded=bounded,
            stream=stream,
        )
        if self._tracer is not None:
            slot.began = anyio.current_time()
        self._in_flight.submit((slot,))
        return slot

    def _put_together(self, slots: Sequence[Slot], *, bounded: bool) -> Slot:
        """One bundle: all or none. Its first slot stands for it."""
        bundle = tuple(slots)
        began = anyio.current_time() if self._tracer is not None else 0.0
        for slot in bundle:
            slot.began = began
            slot.bundle = bundle
            slot.bounded = bounded
        self._in_flight.submit(bundle)
        return bundle[0]

    async def _next_queue(self, message: Message) -> Queue:
        partitioner = await self._partitioners.find(message.topic)
        queue = partitioner.choose(message)
        self._partitioners.moved_on(queue)
        return queue


def _check_no_priority(messages: Sequence[Message]) -> None:
    if any(message.priority is not None for message in messages):
        raise BadRequest("messages with a priority cannot be stored together", advice="use send or stream")


def _receipt(slot: Slot) -> Receipt:
    outcome = slot.outcome
    if type(outcome) is StoredBatch:
        return outcome.receipt(slot)
    assert isinstance(outcome, TrimqError), "waiting ends with an outcome"
    raise outcome


def _result(slot: Slot) -> Receipt | TrimqError:
    outcome = slot.outcome
    assert outcome is not None, "waiting ends with an outcome"
    return outcome.receipt(slot) if isinstance(outcome, StoredBatch) else outcome


@asynccontextmanager
async def open_producer(instance: Instance, options: ProducerOptions) -> AsyncIterator[Producer]:
    """A producer for the length of the block; on the way out whoever still waits in `send` is told what is known."""
    async with instance.open_tasks() as tasks:
        producer = Producer(instance, options, tasks)
        instance.add_producer(options.group)
        check = options.check
        stop_checking = instance.feature(Checks).add(options.group, check) if check is not None else None
        stop_watching = instance.routes.watch(producer._in_flight.rerouter.route_changed)
        tasks.start_soon(producer._in_flight.run)
        try:
            yield producer
        finally:
            producer._in_flight.close()
            producer._partitioners.forget_topics()
            stop_watching()
            if stop_checking is not None:
                stop_checking()
            instance.remove_producer(options.group)


SWEEP_S = 0.05
"""How often messages whose default deadline has passed are looked for."""

REST_AFTER = 20
"""Looks that found nothing in hand; then the next message is waited for. An application may have many producers."""

BYTES_MAX = 64 * 1024 * 1024
"""Bodies of unsettled messages; above it `send` waits, whatever their number."""


def _event_loop() -> EventLoop:
    if sniffio.current_async_library() != "asyncio":
        return EventLoop()
    from trimq.client.asyncio_loop import AsyncioLoop  # programs under Trio need not import asyncio

    return AsyncioLoop()


class InFlight:
    """See the module docstring. `run` is its task."""

    def __init__(
        self, instance: Instance, options: ProducerOptions, tasks: anyio.abc.TaskGroup, tracer: Tracer | None
    ) -> None:
        self.partitioners = Partitioners(instance, self._is_healthy, self._is_quick)
        self._instance = instance
        self._options = options
        self._tasks = tasks
        self._pid = f"{instance.rng.getrandbits(64):016x}" if options.idempotent else None
        """The producer's id, by which brokers know what they have stored of it."""
        self._tracer = tracer
        self._drivers: dict[str | Queue, Sender] = {}
        """By replica group. A logical queue has an accumulator of its own, which follows it from group to group."""
        self._entered = 0
        self._bytes_entered = 0
        self._wait_queue: deque[tuple[Slot, ...]] = deque()
        """Messages (or explicit batches) that wait for room, in the order of their calls."""
        self._rest: anyio.Event | None = None
        """Set by the next message: nothing has been in hand for a while, and nothing is looked for."""
        self.rerouter = Rerouter(
            instance,
            self.partitioners,
            tasks,
            busy_queues=lambda: (queue for driver in self._drivers.values() for queue in driver.accumulator.queues),
            not_entered=lambda: (slot for unit in self._wait_queue for slot in unit),
            put=self._put,
        )
        self._numbered = 0
        self.loop = _event_loop()
        self._closed = False
        self.stored = self.duplicates = self.not_stored = self.unknown = 0

    @property
    def count(self) -> int:
        """Messages without an outcome, waiting ones included."""
        return self._entered + sum(map(len, self._wait_queue))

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
        """Into an accumulator, or last in the wait queue: order keys promise that no send overtakes another."""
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
        queue = unit[0].queue
        if not unit[0].pinned and (partitioner := self.partitioners.known.get(queue.topic)) is not None:
            queue = self.partitioners.take(partitioner, len(unit), self._entered)
        driver = self._drivers.get(queue.group) or self._driver(queue)
        hold = self.rerouter.held.get(queue.topic)
        for slot in unit:
            slot.queue = queue
            slot.entered = True
            slot.number = self._numbered = self._numbered + 1
            if hold is None:
                driver.accumulator.put(slot)
            else:
                hold.slots.append(slot)
            self._entered += 1
            self._bytes_entered += slot.message.size
            if slot.stream is not None:
                # Its sender waits for the place only; from here on it has the client's own time.
                slot.deadline = anyio.current_time() + self._instance.default_timeout
                if slot.entry is not None:
                    slot.entry.set()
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
        """Of a logical queue, or of a replica group that has none yet."""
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
            rehome=self._rehome,
            refused_here=self._refused_here,
            no_such_queue=self.rerouter.refused,
            loop=self.loop,
        )
        self._tasks.start_soon(driver.run)
        return driver

    def _rehome(self, driver: Sender, slots: list[Slot]) -> None:
        """A group is in trouble: what is not bound to it goes to another one, if there is one."""
        moved = False
        for slot in slots:
            partitioner = self.partitioners.known.get(slot.queue.topic)
            if partitioner is None:
                driver.accumulator.put(slot)
                continue
            if not self._is_healthy(partitioner.current) and not self.partitioners.advance(partitioner):
                driver.accumulator.put(slot)
                continue
            slot.queue = self.partitioners.take(partitioner, 1, self._entered)
            other = self._drivers.get(slot.queue.group) or self._driver(slot.queue)
            other.accumulator.put(slot)
            other.wake()
            moved = True
        if not moved:
            driver.wake()

    def _refused_here(self, slots: list[Slot], error: TrimqError) -> None:
        """Their replica group takes no messages of this topic: another one may. When none does, that is the outcome."""
        self._instance.routes.doubt(slots[0].queue.topic)
        for slot in slots:
            slot.refused_by += (slot.queue.group,)
            other = None if slot.pinned else self.partitioners.outside(slot.queue.topic, slot.refused_by)
            if other is not None:
                slot.queue = other
                self._put(slot)
            elif isinstance(error, NoRoute):  # the topic may have been recreated in other replica groups
                self.rerouter.refused([slot], error)
            else:
                slot.settle(error)

    def _put(self, slot: Slot) -> None:
        driver = self._drivers.get(slot.queue.group) or self._driver(slot.queue)
        driver.accumulator.put(slot)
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
        if isinstance(outcome, StoredBatch):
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
        if self._wait_queue:
            self._admit_waiting()

    def _trace(self, slot: Slot, tracer: Tracer) -> None:
        receipt = slot.outcome.receipt(slot) if isinstance(slot.outcome, StoredBatch) else None
        host = receipt.leader if receipt is not None else ""
        tracer.sent(slot.message.message, self._options.group, host, anyio.current_time() - slot.began, receipt)

    def give_up(self, slot: Slot, why: str) -> None:
        """Nobody waits any more: take it out, and say what is known of it."""
        if slot.outcome is not None:
            return
        known = GivenUp.NOT_STORED
        driver = self._drivers.get(slot.queue.group) or self._drivers.get(slot.queue)
        if driver is not None and slot.entered:
            known = driver.accumulator.give_up(slot)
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
                    self.give_up(slot, "no answer before the deadline")
            for slot in [each for each in self.rerouter.slots() if each.deadline <= now]:
                self.give_up(slot, "no new route before the deadline")
            while self._wait_queue and self._wait_queue[0][0].deadline <= now and self._wait_queue[0][0].stream is None:
                self.give_up(self._wait_queue[0][0], f"{self._options.max_in_flight} messages are in flight")
                self._admit_waiting()

    def close(self) -> None:
        """Nothing more is sent; whoever still waits is told what is known."""
        self._closed = True
        for unit in list(self._wait_queue):
            self.give_up(unit[0], "the producer was closed")
        self._wait_queue.clear()
        for slot in list(self.rerouter.slots()):
            self.give_up(slot, "the producer was closed")
        for driver in self._drivers.values():
            for slot in driver.accumulator.everything():
                self.give_up(slot, "the producer was closed")
