"""The producer: `send` waits for one event; everything that costs happens per request, not per message.

A message is checked and encoded, gets a queue (`trimq.client.partitioner`), and joins the lane of that queue's replica
group as soon as there is room (`trimq.client.in_flight`). The lanes do the rest (`trimq.client.batcher` says how, and
why nothing is stored twice). Choosing the queue:
- sent before without a known outcome, or an explicit `queue=`: that queue, whatever happens,
- `order_key`: by hash over all queues, as Java's SelectMessageQueueByHash does;
  the queues of a group that is gone for a moment are among them,
- else the topic's current queue, which moves on with every request and every full batch: one by one that is round
  robin, under load whole batches go to one queue. A group in trouble is passed over.

A topic that does not exist yet gets its first messages on all groups, so that it exists everywhere.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import anyio
import anyio.abc

from trimq.client.batcher import Slot, Stored
from trimq.client.connection import Instance
from trimq.client.encoding import Outgoing, is_postponed, prepare, send_fields
from trimq.client.in_flight import InHand
from trimq.client.model import Message, Queue, Receipt
from trimq.client.options import ProducerOptions
from trimq.client.partitioner import Spread
from trimq.client.requests import BrokerApi
from trimq.client.timing import bounded_deadline, deadline_for
from trimq.client.tracing import TRACE_GROUP
from trimq.client.transactions import Checks, Transaction
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.transaction import read_handle

__all__ = ["Producer", "ProducerStatistics", "SendStream", "open_producer"]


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
    """Send requests transmitted, repetitions included."""


class Producer:
    """Sends messages. Made by `Client.producer`; any number of tasks may use it at the same time."""

    def __init__(self, instance: Instance, options: ProducerOptions, tasks: anyio.abc.TaskGroup) -> None:
        self.group = options.group
        self._instance = instance
        self._tracer = instance.tracer if options.group != TRACE_GROUP else None
        self._check = options.check
        self._compress_over = options.compress_over
        self._compression = options.compression
        self._in_hand = InHand(instance, options, tasks, self._tracer)
        self._spreads = self._in_hand.spreads
        self._sink = self._in_hand.settled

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
        outgoing = prepare(message, self._compress_over, self._compression)
        spread = self._spreads.known.get(message.topic)
        if spread is None:
            until = bounded_deadline(self._instance.default_timeout)
            slot = await self._in_order(message.topic, partial(self._put_in, message, queue, outgoing, until=until))
        else:
            slot = self._put_in(message, queue, outgoing, spread)
        await self._in_hand.wait_for(slot)
        return _receipt(slot)

    async def send_batch(self, messages: Sequence[Message], /, *, queue: Queue | None = None) -> Sequence[Receipt]:
        """Store several messages of one topic in one queue, next to each other: all or none.

        With order keys, all must have the same. Raises as `send`; `SendUnknown.id` is the first message's.
        """
        self._in_hand.check_open()
        if not messages:
            return []
        if len(messages) == 1:
            return [await self.send(messages[0], queue=queue)]
        head = messages[0]
        if any(message.topic != head.topic or message.order_key != head.order_key for message in messages):
            raise BadRequest("a batch has one topic and one order key")
        if any(map(is_postponed, messages)):
            raise BadRequest("a batch cannot be delayed", advice="send delayed messages one by one")
        _check_no_priority(messages)
        outgoing = [prepare(message, NEVER_COMPRESS) for message in messages]
        sent_to = next((message._sent_to for message in messages if message._sent_to is not None), None)
        pinned = sent_to is not None or queue is not None or head.order_key is not None
        deadline, bounded = bounded_deadline(self._instance.default_timeout)
        again = sent_to is not None
        slots: list[Slot] = []

        def put_in(spread: Spread) -> Slot:
            target = sent_to or queue or spread.choose(head)
            slots.extend(
                Slot(each, target, self._sink, pinned=pinned, again=again, deadline=deadline) for each in outgoing
            )
            return self._put_together(slots, bounded=bounded)

        await self._in_hand.wait_for(await self._in_order(head.topic, put_in))
        return [_receipt(slot) for slot in slots]

    async def send_atomic(self, messages: Sequence[Message], /) -> Sequence[Receipt]:
        """Store messages of several topics as one entry of one replica group's log: all or none, for every reader.

        The group is that of the first message's queue; all topics need queues there. Within it an `order_key` picks the
        queue, so keep the keys of ordered topics to atomic sends, or to topics with one group. Not for delayed
        messages, and only with brokers of ours. Raises as `send`; `SendUnknown.id` is the first message's.
        """
        self._in_hand.check_open()
        if not messages:
            return []
        if any(map(is_postponed, messages)):
            raise BadRequest("an atomic send cannot be delayed")
        _check_no_priority(messages)
        outgoing = [prepare(message, self._compress_over, self._compression) for message in messages]
        sent_to = next((message._sent_to for message in messages if message._sent_to is not None), None)
        first = sent_to or (await self._spreads.find(messages[0].topic)).choose(messages[0])
        deadline, bounded = bounded_deadline(self._instance.default_timeout)
        if first.group == LOGICAL_GROUP:
            raise BadRequest(f"{first.topic!r} has logical queues, which take no atomic sends", advice="use send_batch")
        together = Queue("", first.group, 0)
        slots: list[Slot] = []
        for each, message in zip(outgoing, messages, strict=True):
            target = message._sent_to or (await self._spreads.find(message.topic)).within(message, first.group)
            slot = Slot(each, together, self._sink, pinned=True, again=sent_to is not None, deadline=deadline)
            slot.target = target
            slots.append(slot)
        await self._in_hand.wait_for(self._put_together(slots, bounded=bounded))
        return [_receipt(slot) for slot in slots]

    async def send_oneway(self, message: Message, /, *, queue: Queue | None = None) -> None:
        """Hand a message to the connection and forget it: no answer, no repetition, no receipt.

        Raises `NoRoute` or `Disconnected` when no broker can be reached.
        """
        self._in_hand.check_open()
        outgoing = prepare(message, self._compress_over, self._compression)
        queue = queue or await self._next_queue(message)
        fields = send_fields(queue, [outgoing], self.group, self._instance.clock.wall_ms())
        command = Command(code=RequestCode.SEND_MESSAGE_V2, ext=fields, body=outgoing.body)
        with anyio.CancelScope(deadline=deadline_for(self._instance.default_timeout)):
            for addr in self._instance.targets(await self._instance.routes.find_home(queue)):
                await self._instance.links.get(addr)
                await self._instance.remoting.oneway(addr, command)
                return
        raise NoRoute(f"no broker of {queue.group} can be reached")

    @asynccontextmanager
    async def stream(self) -> AsyncIterator[SendStream]:
        """Send without waiting for each receipt: `await s.send(m)` returns once the message is queued.

        Leaving the block waits until all are acknowledged; if some failed, an `ExceptionGroup` of their errors.
        """
        stream = SendStream(self._admit, self._in_hand.give_up)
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
        self._in_hand.check_open()
        if self._check is None:
            raise BadRequest(
                f"the producer group {self.group!r} cannot say what became of its transactions",
                advice="open it with `check=`: when this process dies between the halves, a broker asks",
            )
        return Transaction(self._instance, self.group, message, partial(self._send_half, message, queue))

    async def _send_half(self, message: Message, queue: Queue | None) -> Receipt:
        slot = await self._admit(message, queue, half=True)
        await self._in_hand.wait_for(slot)
        return _receipt(slot)

    async def send_stored(self, messages: Iterable[tuple[Message, str, Queue | None]]) -> list[Receipt | TrimqError]:
        """Send, in their order and without waiting for each, what was stored before and has its property string.

        For copies: fields of the `Message` that are properties do not count, the string does.
        """
        slots: list[Slot | TrimqError] = []
        until = self._in_hand.loop.bounded_deadline(self._instance.default_timeout)
        for message, properties, queue in messages:
            try:
                outgoing = prepare(message, self._compress_over, self._compression, stored=properties)
                slots.append(await self._admit(message, queue, outgoing=outgoing, until=until))
            except TrimqError as error:
                slots.append(error)
        for slot in reversed(slots):  # when the last one has its outcome, most others have theirs
            if isinstance(slot, Slot) and slot.outcome is None:
                await self._in_hand.wait_for(slot)
        return [slot if isinstance(slot, TrimqError) else _result(slot) for slot in slots]

    async def queues(self, topic: str) -> Sequence[Queue]:
        """The queues that `send` chooses from, sorted."""
        return (await self._spreads.find(topic)).sorted

    def statistics(self) -> ProducerStatistics:
        """A snapshot."""
        hand = self._in_hand
        return ProducerStatistics(
            hand.stored, hand.duplicates, hand.not_stored, hand.unknown, hand.count, hand.transmitted
        )

    # A message's way in

    async def _in_order(self, topic: str, put_in: Callable[[Spread], Slot]) -> Slot:
        """Put in as soon as the topic has a route, in the order of the calls: tasks that wait wake in any order."""
        self._in_hand.check_open()
        if topic in self._spreads.known:
            return put_in(self._spreads.known[topic])
        entered: list[Slot] = []

        def enter(spread: Spread) -> None:
            with suppress(Exception):  # met again below, in the task that it belongs to
                entered.append(put_in(spread))

        awaited = self._spreads.awaited.setdefault(topic, {})
        awaited[enter] = None
        try:
            await self._spreads.find(topic)
        except TrimqError:
            if not entered:
                raise
        except BaseException:
            if entered:
                self._in_hand.give_up(entered[0], "cancelled")
            raise
        finally:
            del awaited[enter]
            if not self._spreads.awaited.get(topic):
                self._spreads.awaited.pop(topic, None)
        return entered[0] if entered else put_in(self._spreads.known[topic])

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
        self._in_hand.check_open()
        if outgoing is None:
            outgoing = prepare(message, self._compress_over, self._compression, half_of=self.group if half else "")
        spread = self._spreads.known.get(message.topic) or await self._spreads.find(message.topic)
        return self._put_in(message, queue, outgoing, spread, stream, until)

    def _put_in(
        self,
        message: Message,
        queue: Queue | None,
        outgoing: Outgoing,
        spread: Spread,
        stream: SendStream | None = None,
        until: tuple[float, bool] | None = None,
    ) -> Slot:
        target = message._sent_to or queue
        deadline, bounded = until or self._in_hand.loop.bounded_deadline(self._instance.default_timeout)
        slot = Slot(
            outgoing,
            target or spread.choose(message),
            self._sink,
            pinned=target is not None or message.order_key is not None,
            again=message._sent_to is not None,
            deadline=deadline,
            bounded=bounded,
            stream=stream,
        )
        if self._tracer is not None:
            slot.began = anyio.current_time()
        self._in_hand.submit((slot,))
        return slot

    def _put_together(self, slots: Sequence[Slot], *, bounded: bool) -> Slot:
        """One bundle: all or none. Its first slot stands for it."""
        bundle = tuple(slots)
        began = anyio.current_time() if self._tracer is not None else 0.0
        for slot in bundle:
            slot.began = began
            slot.bundle = bundle
            slot.bounded = bounded
        self._in_hand.submit(bundle)
        return bundle[0]

    async def _next_queue(self, message: Message) -> Queue:
        spread = await self._spreads.find(message.topic)
        queue = spread.choose(message)
        self._spreads.moved_on(queue)
        return queue


def _check_no_priority(messages: Sequence[Message]) -> None:
    if any(message.priority is not None for message in messages):
        raise BadRequest("messages with a priority cannot be stored together", advice="use send or stream")


def _receipt(slot: Slot) -> Receipt:
    outcome = slot.outcome
    if type(outcome) is Stored:
        return outcome.receipt(slot)
    assert isinstance(outcome, TrimqError), "waiting ends with an outcome"
    raise outcome


def _result(slot: Slot) -> Receipt | TrimqError:
    outcome = slot.outcome
    assert outcome is not None, "waiting ends with an outcome"
    return outcome.receipt(slot) if isinstance(outcome, Stored) else outcome


@asynccontextmanager
async def open_producer(instance: Instance, options: ProducerOptions) -> AsyncIterator[Producer]:
    """A producer for the length of the block; on the way out whoever still waits in `send` is told what is known."""
    async with instance.open_tasks() as tasks:
        producer = Producer(instance, options, tasks)
        instance.add_producer(options.group)
        check = options.check
        stop_checking = instance.feature(Checks).add(options.group, check) if check is not None else None
        stop_watching = instance.routes.watch(producer._spreads.route_changed)
        tasks.start_soon(producer._in_hand.run)
        try:
            yield producer
        finally:
            producer._in_hand.close()
            producer._spreads.forget_topics()
            stop_watching()
            if stop_checking is not None:
                stop_checking()
            instance.remove_producer(options.group)
