"""The producer. Each `send` waits for one event; the expensive work is done per request, not per message.

A message is validated, encoded and assigned a queue (`trimq.client.partitioner`). It then enters the accumulator of
that queue's replica group, which batches, retries and deduplicates (`trimq.client.batcher`). The queue is chosen as
follows:

- A message with an explicit `queue=`, or whose earlier send has an unknown outcome, always goes to that queue.
- An `order_key` is hashed over all queues, as in Java's SelectMessageQueueByHash. These include the queues of a replica
  group that is down (`trimq.wire.key_map`).
- Any other message goes to the topic's current queue, which advances with every request and every full batch. Single
  sends therefore go round-robin, and under load whole batches go to one queue. Unhealthy replica groups are skipped.

The first messages for a topic that does not exist yet go to all replica groups, so that each of them creates it.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, cycle, repeat

import anyio
import anyio.abc

from trimq.client.atomic import place_atomic, refresh_routes, renew_stale_routes
from trimq.client.batcher import Slot, StoredBatch
from trimq.client.connection import Instance
from trimq.client.encoding import Outgoing, is_postponed, prepare, send_fields, with_stored_keys
from trimq.client.in_flight import InFlight
from trimq.client.model import Message, Queue, Receipt, SendStatus
from trimq.client.once import OnceSender, check_key, idempotency_key_of
from trimq.client.options import ProducerOptions
from trimq.client.partitioner import Partitioner
from trimq.client.requests import BrokerApi
from trimq.client.telemetry import API, begin_send, sending
from trimq.client.timing import bounded_deadline, deadline_for
from trimq.client.tracing import TRACE_GROUP
from trimq.client.transactions import Checks, Transaction
from trimq.errors import BadRequest, BrokerError, Busy, NoRoute, NotStored, SendUnknown, TrimqError
from trimq.message import imports
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.transaction import read_handle
from trimq.wire.reasons import Reason

__all__ = ["Producer", "ProducerStatistics", "SendStream", "open_producer"]


class SendStream:
    """A stream of sends that does not wait for each receipt. Use `Producer.stream` to open one.

    For example:

        async with producer.stream() as stream:
            await stream.send(trimq.Message(topic="orders", body=b"a lamp"))
        print(stream.stored)
    """

    def __init__(
        self,
        admit: Callable[[Message, Queue | None, SendStream], Awaitable[Slot]],
        give_up: Callable[[Slot, str], None],
        send: Callable[..., Awaitable[Receipt]] | None = None,
    ) -> None:
        self._send = send
        self._admit = admit
        self._give_up = give_up
        self._pending: dict[Slot, None] = {}
        self._idle: anyio.Event | None = None
        self._errors: list[TrimqError] = []
        self.stored = 0
        """The number of messages stored so far."""
        self.unacknowledged = 0
        """How many of them were not flushed or replicated as configured (see `SendStatus`). Always 0 with Raft."""

    async def send(self, message: Message, /, *, queue: Queue | None = None) -> None:
        """Queue one message, without waiting for it to be stored.

        Blocks while the producer has `max_in_flight` unacknowledged messages. If the message is queued but then fails,
        the error is raised by `drain` or at the end of the stream's block. If it cannot be queued, this call waits for
        the earlier ones and then raises. A message with an idempotency key is not queued either: the call waits for it
        and for all earlier ones.
        """
        if message.idempotency_key is not None and self._send is not None:
            await self._wait_idle()
            try:
                receipt = await self._send(message, queue=queue)
            except (NotStored, SendUnknown) as error:
                self._errors.append(error)
            else:
                self.stored += 1
                self.unacknowledged += receipt.status is not SendStatus.OK
            return
        try:
            slot = await self._admit(message, queue, self)
        except TrimqError as error:
            await self._wait_idle()  # the error may leave the block, which would abandon the earlier messages
            if self._errors:
                error.add_note(f"{len(self._errors)} of the stream's earlier messages failed: {self._errors[0]}")
            raise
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
        """Wait until every message queued so far has been acknowledged or has failed.

        Raises:
            ExceptionGroup: with the error of each send that failed since the last call.
        """
        await self._wait_idle()
        if self._errors:
            errors, self._errors = self._errors, []
            raise ExceptionGroup(f"{len(errors)} of the stream's messages failed", errors)

    async def _wait_idle(self) -> None:
        if self._pending:
            self._idle = self._idle or anyio.Event()
            await self._idle.wait()
        else:
            await anyio.lowlevel.checkpoint()

    def _settled(self, slot: Slot) -> None:
        """Record a message's outcome. Called by the producer."""
        self._pending.pop(slot, None)
        self._count(slot)
        if not self._pending and self._idle is not None:
            self._idle.set()
            self._idle = None

    def _count(self, slot: Slot) -> None:
        outcome = slot.outcome
        if isinstance(outcome, TrimqError):
            self._errors.append(outcome)
        elif outcome is not None:
            self.stored += 1
            self.unacknowledged += outcome.status is not SendStatus.OK

    def _abandon(self) -> None:
        """Abandon the pending messages, because the block is exiting early."""
        for slot in list(self._pending):
            self._give_up(slot, "the stream was closed")


NEVER_COMPRESS = 1 << 62
"""A compression threshold that is never reached. Brokers unpack batches by element, and have no compressed form."""


@dataclass(frozen=True, slots=True)
class ProducerStatistics:
    """A snapshot of a producer's counters. All but `requests` count messages."""

    stored: int
    duplicates: int
    not_stored: int
    unknown: int
    in_hand: int
    requests: int
    """The number of send requests transmitted, including retries."""

    @property
    def in_flight(self) -> int:
        """The number of messages whose outcome is not known yet. The same as `in_hand`."""
        return self.in_hand


class Producer:
    """A sender of messages. Use `Client.producer` to open one.

        async with mq.producer() as producer:
            await producer.send(trimq.Message(topic="orders", body=b"a lamp"))

    Any number of tasks may use a producer concurrently, and concurrent sends are batched automatically.
    """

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
        self._once = OnceSender(instance, options.group, self._partitioners)

    # Sending

    async def send(self, message: Message, /, *, queue: Queue | None = None) -> Receipt:
        """Send one message, and return its receipt once it is stored.

            receipt = await producer.send(trimq.Message.of("orders", {"id": 42, "amount": 30}, tag="paid"))

        Failovers, lost connections and transient errors are retried until the caller's deadline (a cancel scope, or
        `timeout` in the blocking API), or for the client's default timeout if there is none. If the call is cancelled,
        the message may have been stored, and it is safe to send the same `Message` again.

        Args:
            message: The message to send.
            queue: The queue to send to. By default it is chosen by the order key, or else in rotation.

        Raises:
            NotStored: if the message was definitely not stored. It can be sent again.
            SendUnknown: if the message may have been stored. Send the *same* `Message` again; it is stored once.
            BadRequest: if the message is invalid.
            NoRoute: if no broker is available for the topic.
            Denied: if the account or the topic does not permit the send.
        """
        if message.idempotency_key is not None:
            with sending((message,), self._instance.client_id):
                return (await self._send_once([message], queue))[0]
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

    async def _send_once(
        self,
        messages: Sequence[Message],
        queue: Queue | None,
        *,
        is_batch: bool = False,
        again: bool = False,
        sequence: Mapping[str, str] | None = None,
    ) -> list[Receipt]:
        self._in_flight.check_open()
        self._instance.loop.require_current()
        outgoing = [prepare(message, self._compress_over, self._compression, once=True) for message in messages]
        check_key(messages[0].idempotency_key)
        receipts = await self._once.look_up(outgoing, sequence or {}) if again else None
        deadline, bounded = bounded_deadline(self._instance.default_timeout)
        unplaced = Queue(messages[0].topic, "", 0)
        slots = [
            Slot(each, unplaced, self._sink, explicit=True, is_direct=True, deadline=deadline) for each in outgoing
        ]
        slots[0].entry = anyio.Event()
        head = await self._in_order(unplaced.topic, lambda _: self._put_together(slots, bounded=bounded))
        await self._in_flight.wait_for_turn(head)
        try:
            receipts = receipts or await self._once.send(outgoing, queue, deadline, sequence or {}, is_batch=is_batch)
        except BaseException as error:
            outcome = error if isinstance(error, TrimqError) else SendUnknown("cancelled", id=messages[0].id)
            for slot in slots:
                slot.settle(outcome)
            raise
        for slot, receipt in zip(slots, cycle(receipts)):  # the first send of a key may have had fewer messages
            slot.settle(receipt)
        return receipts

    async def send_batch(self, messages: Sequence[Message], /, *, queue: Queue | None = None) -> Sequence[Receipt]:
        """Store several messages atomically, at consecutive offsets of one queue, and return their receipts.

            await producer.send_batch([trimq.Message.of("orders", item) for item in ("a lamp", "a bulb")])

        All messages must have the same topic, order key and lite topic, and none may have a delay or priority. Raises
        the same errors as `send`; `SendUnknown.id` is the id of the first message.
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
            raise BadRequest("all messages of a batch must have the same topic, order key and lite topic")
        if any(map(is_postponed, messages)):
            raise BadRequest("a batch cannot be delayed", advice="send delayed messages one by one")
        _check_no_priority(messages)
        if idempotency_key_of(messages) is not None:
            return await self._send_once(messages, queue, is_batch=True)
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
        """Store messages of several topics atomically, and return their receipts.

            await producer.send_atomic([trimq.Message.of("orders", "a lamp"), trimq.Message.of("bills", "30 euros")])

        The messages become one entry in the log of one replica group, so consumers see all of them or none. Every topic
        must have queues in that replica group. No message may have a delay or priority. Requires trimq brokers.

        A message with an `order_key` goes to the key's queue, and the first key determines the replica group. If a
        later key belongs to another replica group, the send is rejected for a compacted or logical topic. For other
        topics the key selects a queue within the chosen group, and is then ordered only with similar atomic sends.
        With an `idempotency_key`, the first message determines the replica group, even if it has no order key.

        Raises the same errors as `send`; `SendUnknown.id` is the id of the first message.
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
        if idempotency_key_of(messages) is not None:
            return await self._send_once(messages, None)
        outgoing = [prepare(message, self._compress_over, self._compression) for message in messages]
        routes = self._instance.routes
        self._instance.loop.require_current()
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
            if isinstance(outcome, BadRequest) and outcome.reason == Reason.NO_SUCH_QUEUE:
                await renew_stale_routes(self._instance, queues)
            elif isinstance(outcome, NoRoute):
                await self._partitioners.leave(queues)
            has_moved = isinstance(outcome, BrokerError) and outcome.code == ResponseCode.NOT_LEADER_FOR_QUEUE
            if not (has_moved or (isinstance(outcome, Busy) and outcome.reason == Reason.KEYS_MOVING)):
                return [_receipt(slot) for slot in slots]
            if anyio.current_time() >= deadline:
                raise NotStored(f"message {messages[0].id}: its queues keep moving")
            await refresh_routes(routes, queues)
            group, queues = await place_atomic(routes, self._partitioners, messages)

    async def send_oneway(self, message: Message, /, *, queue: Queue | None = None) -> None:
        """Send a message without waiting for a response. It is not retried, and may be lost.

        Raises:
            BadRequest: if the message or its topic's name is invalid.
            NoRoute, Disconnected: if no broker can be reached.
        """
        self._in_flight.check_open()
        outgoing = prepare(message, self._compress_over, self._compression)
        queue = queue or await self._next_queue(message)
        routes = self._instance.routes
        fields = send_fields(
            queue, [outgoing], self.group, self._instance.clock.wall_ms(), routes.template_for([queue])
        )
        command = Command(code=RequestCode.SEND_MESSAGE_V2, ext=fields, body=outgoing.body)
        with anyio.CancelScope(deadline=deadline_for(self._instance.default_timeout)):
            if not self._instance.targets(await routes.find_owner(queue)):
                await self._partitioners.find(queue.topic)
            for addr in self._instance.targets(routes.owner(queue)):
                await self._instance.links.get(addr)
                await self._instance.remoting.oneway(addr, command)
                return
        raise NoRoute(f"cannot reach any broker of {queue.group}")

    @asynccontextmanager
    async def stream(self) -> AsyncIterator[SendStream]:
        """Open a `SendStream`, for high throughput from one task.

            async with producer.stream() as stream:
                for number in range(100):
                    await stream.send(trimq.Message.of("orders", {"id": number, "amount": 30}))

        The stream's `send` returns as soon as the message is queued. Leaving the block waits for all acknowledgements,
        and raises an `ExceptionGroup` of the errors if any send failed. An exception or cancellation that leaves the
        block abandons the messages that are still queued.
        """
        stream = SendStream(self._admit, self._in_flight.give_up, self.send)
        try:
            yield stream
            await stream.drain()
        finally:
            stream._abandon()

    async def recall(self, receipt: Receipt, /) -> bool:
        """Cancel a message that was sent with `delay` or `at`.

            receipt = await producer.send(trimq.Message.of("reminders", "order 42 is unpaid", delay=timedelta(days=3)))
            await producer.recall(receipt)

        Returns:
            True if the message will not be delivered, or False if it is no longer pending.

        Raises:
            BadRequest: if the message was sent without `delay` or `at`.
            Denied: if the broker does not allow recalls (RocketMQ's `recallMessageEnable`).
        """
        if not receipt.recall_handle:
            raise BadRequest(
                f"cannot recall message {receipt.id}: it was sent without `delay` or `at`, or was due at once"
            )
        api = BrokerApi(self._instance)
        group = read_handle(receipt.recall_handle)[1] if receipt.queue.group == LOGICAL_GROUP else receipt.queue.group
        return await api.recall(group, receipt.queue.topic, receipt.recall_handle, self.group)

    def transaction(self, message: Message, /, *, queue: Queue | None = None) -> Transaction:
        """Return a `Transaction`, a block whose message becomes visible only if it exits without an exception.

            async with mq.producer("checkout", check=check) as producer:
                async with producer.transaction(trimq.Message.of("orders", "a lamp")) as tx:
                    saved.add(tx.id)  # your own work, which `check` can look up

        The producer must have a dedicated group and a `check` callback: `mq.producer(group, check=...)`.
        """
        self._in_flight.check_open()
        if self._check is None:
            raise BadRequest(
                f"the producer of group {self.group!r} has no transaction check",
                advice="open it with `check=`, which brokers call for a transaction that stays open",
            )
        send_half, checks = partial(self._send_half, message, queue), self._instance.feature(Checks)
        return Transaction(self._instance, self.group, message, send_half, checks.in_block)

    async def _send_half(self, message: Message, queue: Queue | None) -> Receipt:
        with sending((message,), self._instance.client_id):
            slot = await self._admit(message, queue, half=True)
            await self._in_flight.wait_for(slot)
            return _receipt(slot)

    async def send_stored(
        self,
        messages: Iterable[tuple[Message, str, Queue | None]],
        *,
        keep: Collection[bytes] = (),
        used_attempts: Iterable[int] = (),
    ) -> list[Receipt | TrimqError]:
        """Import previously stored messages in order, and return a receipt or an error for each.

        The sends are pipelined. Each item is a message, its stored property string, and its queue or None. The property
        string replaces the `Message` fields that are stored as properties. Properties that a broker added are dropped
        from it, except those in `keep`. Without a queue, the message's keys select one, or else the stored keys do.
        For retries, `used_attempts` has each message's count.
        """
        slots: list[Slot | TrimqError] = []
        until = self._in_flight.loop.bounded_deadline(self._instance.default_timeout)
        for (message, properties, queue), attempts in zip(messages, chain(used_attempts, repeat(0)), strict=False):
            try:
                raw = imports.properties_for(properties.encode(errors="replace"), message.topic, keep=keep)
                outgoing = prepare(message, self._compress_over, self._compression, stored=raw.decode())
                if attempts:
                    outgoing.used_attempts, outgoing.alone = attempts, True
                if queue is None:
                    outgoing.placed_as = with_stored_keys(message, raw)
                slots.append(await self._admit(message, queue, outgoing=outgoing, until=until))
            except TrimqError as error:
                slots.append(error)
        for slot in reversed(slots):  # once the last one has an outcome, most others have too
            if isinstance(slot, Slot) and slot.outcome is None:
                await self._in_flight.wait_for(slot)
        return [slot if isinstance(slot, TrimqError) else _result(slot) for slot in slots]

    async def queues(self, topic: str) -> Sequence[Queue]:
        """Return the queues of a topic that `send` chooses from, sorted."""
        return await self._partitioners.queues(topic)

    def statistics(self) -> ProducerStatistics:
        """Return a snapshot of the producer's counters."""
        hand = self._in_flight
        return ProducerStatistics(
            hand.stored, hand.duplicates, hand.not_stored, hand.unknown, hand.count, hand.transmitted
        )

    # Submitting messages

    async def _in_order(self, topic: str, put_in: Callable[[Partitioner], Slot]) -> Slot:
        """Call `put_in` once the topic has a route, preserving call order although tasks wake in any order."""
        self._instance.loop.require_current()
        self._in_flight.check_open()
        if topic in self._partitioners.known:
            return put_in(self._partitioners.known[topic])
        entered: list[Slot] = []

        def enter(partitioner: Partitioner) -> None:
            with suppress(Exception):  # raised again below, in the task that it belongs to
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
        self._instance.loop.require_current()
        target = message._sent_to or queue
        deadline, bounded = until or self._in_flight.loop.bounded_deadline(self._instance.default_timeout)
        placed = outgoing.placed_as or message
        pinned = target is not None or partitioner.key_of(placed) is not None
        slot = Slot(
            outgoing,
            target or (partitioner.choose(placed) if pinned else partitioner.current),
            self._sink,
            pinned=pinned,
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
        """Submit the slots as one atomic bundle, and return the first, which represents it."""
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
        raise BadRequest(
            "messages with a priority cannot be sent in a batch or an atomic send", advice="use send or stream"
        )


def _receipt(slot: Slot) -> Receipt:
    outcome = slot.outcome
    if type(outcome) is StoredBatch:
        return outcome.receipt(slot)
    assert isinstance(outcome, TrimqError), "a slot has an outcome after waiting"
    raise outcome


def _result(slot: Slot) -> Receipt | TrimqError:
    outcome = slot.outcome
    assert outcome is not None, "a slot has an outcome after waiting"
    return outcome.receipt(slot) if isinstance(outcome, StoredBatch) else outcome


@asynccontextmanager
async def open_producer(instance: Instance, options: ProducerOptions) -> AsyncIterator[Producer]:
    """Open a producer for the duration of the block. On exit, pending sends fail with `NotStored` or `SendUnknown`."""
    async with instance.open_tasks() as tasks:
        producer = Producer(instance, options, tasks)
        instance.add_producer(options.group)
        check = options.check
        stop_checking = instance.feature(Checks).add(options.group, check) if check is not None else None
        stop_watching = instance.routes.watch(producer._in_flight.route_changed)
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
