"""The blocking client, producers and consumers.

In each class, the members after the comment "Generated" come from the asynchronous class of the same name: do not edit
them, but run `python -m tests.client.generate_blocking`. Members before it are written by hand, and take precedence.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self, Unpack

import anyio

from trimq.blocking.portal import Portal, call_plain, require_plain
from trimq.client.handlers import check_concurrency
from trimq.client.mistakes import Block
from trimq.client.model import Suspend
from trimq.client.options import DEFAULT_PRODUCER, SendingOptions
from trimq.client.telemetry import Operation
from trimq.client.timing import interrupt_in
from trimq.client.transactions import CHECKS_AT_ONCE, Outcome
from trimq.outbox import open_relay
from trimq.threads import expecting_handlers, handler_threads

if TYPE_CHECKING:
    from trimq.blocking.admin import Admin

# isort: split
import os
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, Literal, overload

from trimq.client.client import Client as AsyncClient
from trimq.client.lite_consumer import LiteConsumer as AsyncLiteConsumer
from trimq.client.mistakes import explains_missing_body
from trimq.client.model import (
    EVERYTHING,
    Batch,
    Filter,
    Message,
    MessageFields,
    Position,
    Queue,
    Rebalance,
    Receipt,
    Start,
    T,
)
from trimq.client.model import Received as AsyncReceived
from trimq.client.options import DEFAULT_ATTEMPTS, Limits
from trimq.client.pop_consumer import HOLD_S
from trimq.client.pop_consumer import PopConsumer as AsyncPopConsumer
from trimq.client.producer import Producer as AsyncProducer
from trimq.client.producer import ProducerStatistics
from trimq.client.producer import SendStream as AsyncSendStream
from trimq.client.pull_consumer import PullConsumer as AsyncPullConsumer
from trimq.client.push_consumer import PushConsumer as AsyncPushConsumer
from trimq.client.request_reply import Reply
from trimq.client.requests import Pulled
from trimq.client.table import Table as AsyncTable
from trimq.client.transactions import Transaction as AsyncTransaction
from trimq.errors import TrimqError
from trimq.message.allocation import AllocationStrategy, Averagely
from trimq.outbox.relay import Relay as AsyncRelay
from trimq.wire.headers.pop import COUNT_MAX

if TYPE_CHECKING:
    from trimq.admin.history import Schedule


def _next_message(consumer: AsyncIterator[AsyncReceived], portal: Portal, timeout: float | None) -> Received | None:
    async def within() -> AsyncReceived | None:
        # A shorter wait could end before it has taken a ready message, or has had a pop consumer request one.
        with anyio.move_on_after(None if timeout is None else max(timeout, 0.005)):
            return await anext(consumer, None)
        return None

    message = portal.call(within)
    return None if message is None else Received(message, portal)


def _required(message: Received | None) -> Received:
    if message is None:
        raise TimeoutError("no message arrived")
    return message


def _in_threads(
    function: Callable[[Received], T], concurrency: int, portal: Portal
) -> Callable[[AsyncReceived], Awaitable[T]]:
    """Wrap a callback for the asynchronous client."""
    limiter = portal.act(partial(anyio.CapacityLimiter, concurrency))
    call_in_thread: Callable[[Callable[[], T]], Awaitable[T]] = handler_threads(limiter)

    async def in_thread(message: AsyncReceived) -> T:
        return await call_in_thread(partial(function, Received(message, portal)))

    return in_thread


def _run_in_threads(
    run: Callable[[Callable[[AsyncReceived], Awaitable[None]]], Awaitable[None]],
    handler: Callable[[Received], object],
    concurrency: int,
    portal: Portal,
    timeout: float | None,
) -> None:
    """Wait for a consumer's `run`, and cancel it if this thread is interrupted."""
    require_plain(handler)
    check_concurrency(concurrency)
    in_thread = _in_threads(partial(call_plain, handler), concurrency, portal)

    async def serve() -> BaseException | None:
        exiting = None
        try:
            with anyio.move_on_after(timeout):
                await run(in_thread)
        except* SystemExit as exits:  # it would stop the event loop, which has yet to close the consumer
            exiting = interrupt_in(exits)
        return exiting

    if exiting := portal.call(serve):
        raise exiting


class Client:
    """A client of one cluster; see `trimq.Client`. Any thread may use it."""

    def __init__(self, inner: AsyncClient, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @cached_property
    def admin(self) -> Admin:
        """Topics, consumer groups and the cluster."""
        from trimq.blocking.admin import Admin

        return Admin(self._inner.admin, self._portal)

    def producer(
        self,
        group: str = DEFAULT_PRODUCER,
        *,
        check: Callable[[Received], Outcome] | None = None,
        timeout: float | None = None,
        **options: Unpack[SendingOptions],
    ) -> AbstractContextManager[Producer]:
        """Open a `Producer`, with the options of `trimq.Client.producer`. `check` is called in a worker thread.

        For example:

            with mq.producer(compress_over=1024) as producer:
                producer.send(trimq.Message.of("orders", {"id": 42, "amount": 30}))
        """
        in_thread = None if check is None else _in_threads(check, CHECKS_AT_ONCE, self._portal)
        opening = self._inner.producer(group, check=in_thread, **options)
        block = self._portal.open(opening, Producer, timeout, "producer")
        return block if check is None else Block(expecting_handlers(block), "producer", "...")

    def outbox(self, path: str | Path, *, timeout: float | None = None) -> AbstractContextManager[Relay]:
        """Send the messages in a database's outbox (`trimq.outbox`) while the block runs.

        For example:

            with mq.outbox("shop.db") as relay:
                relay.drain()
        """
        return self._portal.open(open_relay(self._inner, path), Relay, timeout, "outbox")

    # Generated

    @explains_missing_body
    def send(
        self, topic: str, body: object, /, *, timeout: float | None = None, **fields: Unpack[MessageFields]
    ) -> Receipt:
        """Send one message, and return its receipt once it is stored.

            receipt = mq.send("orders", {"id": 42, "amount": 30}, tag="paid", keys=["42"])
            mq.send("reminders", "order 42 is unpaid", delay=timedelta(days=3))

        Timeouts, retries and errors are the same as for `Producer.send`.

        Args:
            topic: The topic to send to.
            body: Bytes are sent unchanged and text as UTF-8. A dict, list, dataclass, or msgspec or pydantic model is
                sent as JSON.
            fields: The optional fields of `Message`, such as `tag`, `keys` and `order_key`, and `content_type`.
        """
        return self._portal.call(partial(self._inner.send, topic, body, **fields), timeout)

    def repeat(
        self,
        topic: str,
        body: object,
        /,
        *,
        name: str,
        cron: str,
        zone: str = "UTC",
        timeout: float | None = None,
        **fields: Unpack[MessageFields],
    ) -> Schedule:
        """Create a cron schedule, on which the brokers send a message until `Admin.cancel_schedule` is called.

            mq.repeat("reports", "sales", name="morning", cron="30 6 * * MON-FRI", zone="Europe/Berlin")

        A topic has one schedule for each `name`, so it is safe to call this at every startup. Calling it with other
        times or another message replaces the schedule. `body` and `fields` are the same as for `send`.

        Args:
            name: The name of the schedule within the topic.
            cron: A cron expression of minute, hour, day, month and weekday, optionally preceded by the second.
            zone: The time zone of the expression, such as `Europe/Berlin`.

        Raises:
            BadRequest: if the schedule or the message is invalid.
        """
        return self._portal.call(
            partial(self._inner.repeat, topic, body, name=name, cron=cron, zone=zone, **fields), timeout
        )

    @explains_missing_body
    def request(
        self, topic: str, body: object, /, *, timeout: float | None = None, **fields: Unpack[MessageFields]
    ) -> Reply:
        """Send a message as a request, and return the reply that its consumer sends with `Received.reply`.

            reply = mq.request("quotes", {"item": "lamp"})
            print(reply.json()["price"])

        Takes the same arguments as `send`. Waits until the caller's deadline, or for the client's default timeout if
        there is none.

        Raises:
            NoReply: if the request was stored but no reply arrived in time. It may still be processed.
            TrimqError: if the request could not be sent, as for `Producer.send`.
        """
        return self._portal.call(partial(self._inner.request, topic, body, **fields), timeout)

    def subscribe(
        self,
        topic: str | Sequence[str] | Mapping[str, Filter],
        *,
        group: str,
        filter: Filter = EVERYTHING,
        ordered: bool | Literal["key"] = False,
        start: Start | datetime = Start.LAST,
        max_attempts: int = DEFAULT_ATTEMPTS,
        strict_filter: bool = False,
        mode: Literal["cluster", "broadcast"] = "cluster",
        prefetch: int | None = None,
        process_s: float | None = None,
        limits: Limits = Limits(),
        allocation: AllocationStrategy = Averagely(),
        offsets_file: str | os.PathLike[str] | None = None,
        timeout: float | None = None,
    ) -> AbstractContextManager[PushConsumer]:
        """Join a consumer group as a `PushConsumer`. Each queue is read by one member of the group.

            with mq.subscribe("orders", group="billing", start=trimq.Start.FIRST) as orders:
                for message in orders:
                    with message:  # acknowledges it, or has it retried after an exception
                        print(message.json())

        A new consumer group skips existing messages, unless you pass `start=Start.FIRST`.

        Options as `trimq.Client.subscribe`.
        """
        return self._portal.open(
            self._inner.subscribe(
                topic,
                group=group,
                filter=filter,
                ordered=ordered,
                start=start,
                max_attempts=max_attempts,
                strict_filter=strict_filter,
                mode=mode,
                prefetch=prefetch,
                process_s=process_s,
                limits=limits,
                allocation=allocation,
                offsets_file=offsets_file,
            ),
            PushConsumer,
            timeout,
            "subscribe",
        )

    def pop(
        self,
        topic: str | Sequence[str] | Mapping[str, Filter],
        *,
        group: str,
        filter: Filter = EVERYTHING,
        ordered: bool | Literal["key"] = False,
        start: Start = Start.LAST,
        max_attempts: int = DEFAULT_ATTEMPTS,
        strict_filter: bool = False,
        invisible: float = 60.0,
        prefetch: int | None = None,
        process_s: float | None = None,
        timeout: float | None = None,
    ) -> AbstractContextManager[PopConsumer]:
        """Join a consumer group as a `PopConsumer`. Any member can take messages from any queue.

            with mq.pop("orders", group="shipping", start=trimq.Start.FIRST) as orders:
                for message in orders:
                    with message:  # acknowledges it, or has it retried after an exception
                        print(message.json())

        Requires trimq or RocketMQ 5 brokers.

        Options as `trimq.Client.pop`.
        """
        return self._portal.open(
            self._inner.pop(
                topic,
                group=group,
                filter=filter,
                ordered=ordered,
                start=start,
                max_attempts=max_attempts,
                strict_filter=strict_filter,
                invisible=invisible,
                prefetch=prefetch,
                process_s=process_s,
            ),
            PopConsumer,
            timeout,
            "pop",
        )

    def lite(
        self,
        topic: str,
        *,
        group: str,
        lite_topics: str | Sequence[str] = (),
        invisible: float = 60.0,
        max_attempts: int = DEFAULT_ATTEMPTS,
        process_s: float | None = None,
        prefetch: int | None = None,
        timeout: float | None = None,
    ) -> AbstractContextManager[LiteConsumer]:
        """Open a `LiteConsumer`, which reads lite topics: ordered channels within one parent topic.

            mq.admin.create_topic("chats", lite=True)
            mq.send("chats", "where is my lamp?", lite_topic="customer-7")
            with mq.lite("chats", group="support", lite_topics=["customer-7"]) as chats:
                for message in chats:
                    with message:
                        print(message.lite_topic, message.text)

        The lite topics can be changed while the consumer runs. Requires trimq brokers.

        Options as `trimq.Client.lite`.
        """
        return self._portal.open(
            self._inner.lite(
                topic,
                group=group,
                lite_topics=lite_topics,
                invisible=invisible,
                max_attempts=max_attempts,
                process_s=process_s,
                prefetch=prefetch,
            ),
            LiteConsumer,
            timeout,
            "lite",
        )

    def pull(self, group: str | None = None, *, timeout: float | None = None) -> AbstractContextManager[PullConsumer]:
        """Open a `PullConsumer`, which reads the queues and offsets that you choose.

        For example:

            with mq.pull() as reader:
                for message in reader.iterate("orders"):
                    print(message.offset, message.json())

        Options as `trimq.Client.pull`.
        """
        return self._portal.open(self._inner.pull(group), PullConsumer, timeout, "pull")

    def table(self, topic: str, *, timeout: float | None = None) -> AbstractContextManager[Table]:
        """Open a compacted topic as a `Table`, which holds the latest value of each key.

            mq.admin.create_topic("prices", compacted=True)
            with mq.table("prices") as prices:
                prices.put("lamp", "30")
                print(prices["lamp"])

        Entering the block reads the topic to its end. The table is then kept up to date in the background.
        """
        return self._portal.open(self._inner.table(topic), Table, timeout, "table")


class Producer:
    """The blocking form of `trimq.client.producer.Producer`."""

    def __init__(self, inner: AsyncProducer, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def group(self) -> str:
        return self._inner.group

    def send(self, message: Message, /, *, queue: Queue | None = None, timeout: float | None = None) -> Receipt:
        """Send one message, and return its receipt once it is stored.

            receipt = producer.send(trimq.Message.of("orders", {"id": 42, "amount": 30}, tag="paid"))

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
        return self._portal.call(partial(self._inner.send, message, queue=queue), timeout)

    def send_batch(
        self, messages: Sequence[Message], /, *, queue: Queue | None = None, timeout: float | None = None
    ) -> Sequence[Receipt]:
        """Store several messages atomically, at consecutive offsets of one queue, and return their receipts.

            producer.send_batch([trimq.Message.of("orders", item) for item in ("a lamp", "a bulb")])

        All messages must have the same topic, order key and lite topic, and none may have a delay or priority. Raises
        the same errors as `send`; `SendUnknown.id` is the id of the first message.
        """
        return self._portal.call(partial(self._inner.send_batch, messages, queue=queue), timeout)

    def send_atomic(self, messages: Sequence[Message], /, *, timeout: float | None = None) -> Sequence[Receipt]:
        """Store messages of several topics atomically, and return their receipts.

            producer.send_atomic([trimq.Message.of("orders", "a lamp"), trimq.Message.of("bills", "30 euros")])

        The messages become one entry in the log of one replica group, so consumers see all of them or none. Every topic
        must have queues in that replica group. No message may have a delay or priority. Requires trimq brokers.

        A message with an `order_key` goes to the key's queue, and the first key determines the replica group. If a
        later key belongs to another replica group, the send is rejected for a compacted or logical topic. For other
        topics the key selects a queue within the chosen group, and is then ordered only with similar atomic sends.
        With an `idempotency_key`, the first message determines the replica group, even if it has no order key.

        Raises the same errors as `send`; `SendUnknown.id` is the id of the first message.
        """
        return self._portal.call(partial(self._inner.send_atomic, messages), timeout)

    def send_oneway(self, message: Message, /, *, queue: Queue | None = None, timeout: float | None = None) -> None:
        """Send a message without waiting for a response. It is not retried, and may be lost.

        Raises:
            BadRequest: if the message or its topic's name is invalid.
            NoRoute, Disconnected: if no broker can be reached.
        """
        self._portal.call(partial(self._inner.send_oneway, message, queue=queue), timeout)

    def stream(self, *, timeout: float | None = None) -> AbstractContextManager[SendStream]:
        """Open a `SendStream`, for high throughput from one task.

            with producer.stream() as stream:
                for number in range(100):
                    stream.send(trimq.Message.of("orders", {"id": number, "amount": 30}))

        The stream's `send` returns as soon as the message is queued. Leaving the block waits for all acknowledgements,
        and raises an `ExceptionGroup` of the errors if any send failed. An exception or cancellation that leaves the
        block abandons the messages that are still queued.
        """
        return self._portal.open(self._inner.stream(), SendStream, timeout, "stream")

    def recall(self, receipt: Receipt, /, *, timeout: float | None = None) -> bool:
        """Cancel a message that was sent with `delay` or `at`.

            receipt = producer.send(trimq.Message.of("reminders", "order 42 is unpaid", delay=timedelta(days=3)))
            producer.recall(receipt)

        Returns:
            True if the message will not be delivered, or False if it is no longer pending.

        Raises:
            BadRequest: if the message was sent without `delay` or `at`.
            Denied: if the broker does not allow recalls (RocketMQ's `recallMessageEnable`).
        """
        return self._portal.call(partial(self._inner.recall, receipt), timeout)

    def transaction(self, message: Message, /, *, queue: Queue | None = None) -> Transaction:
        """Return a `Transaction`, a block whose message becomes visible only if it exits without an exception.

            with mq.producer("checkout", check=check) as producer:
                with producer.transaction(trimq.Message.of("orders", "a lamp")) as tx:
                    saved.add(tx.id)  # your own work, which `check` can look up

        The producer must have a dedicated group and a `check` callback: `mq.producer(group, check=...)`.
        """
        return Transaction(self._portal.act(partial(self._inner.transaction, message, queue=queue)), self._portal)

    def send_stored(
        self,
        messages: Iterable[tuple[Message, str, Queue | None]],
        *,
        keep: Collection[bytes] = (),
        used_attempts: Iterable[int] = (),
        timeout: float | None = None,
    ) -> list[Receipt | TrimqError]:
        """Import previously stored messages in order, and return a receipt or an error for each.

        The sends are pipelined. Each item is a message, its stored property string, and its queue or None. The property
        string replaces the `Message` fields that are stored as properties. Properties that a broker added are dropped
        from it, except those in `keep`. Without a queue, the message's keys select one, or else the stored keys do.
        For retries, `used_attempts` has each message's count.
        """
        return self._portal.call(
            partial(self._inner.send_stored, messages, keep=keep, used_attempts=used_attempts), timeout
        )

    def queues(self, topic: str, *, timeout: float | None = None) -> Sequence[Queue]:
        """Return the queues of a topic that `send` chooses from, sorted."""
        return self._portal.call(partial(self._inner.queues, topic), timeout)

    def statistics(self) -> ProducerStatistics:
        """Return a snapshot of the producer's counters."""
        return self._portal.act(self._inner.statistics)


class Received:
    """A received message; see `trimq.Received`. Leaving its `with` block acknowledges it."""

    def __init__(self, message: AsyncReceived, portal: Portal) -> None:
        self.message = self._inner = message
        """The message as the asynchronous client delivered it."""
        self._portal = portal
        self._operation: Operation | None = None

    def __enter__(self) -> Self:
        self._portal.act(self._inner._home.entered)
        self._operation = self._inner._begin_operation()  # in this thread, where the block runs
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        operation, self._operation = self._operation, None
        try:
            return self._portal.call(partial(self._inner.__aexit__, kind, error, trace))
        finally:
            if operation is not None:
                operation.end(None if isinstance(error, Suspend) else error)

    def __repr__(self) -> str:
        return repr(self._inner)

    # Generated

    @property
    def queue(self) -> Queue:
        """The queue that the message was read from. Even if it is a retry queue, `topic` is the original topic."""
        return self._inner.queue

    @property
    def offset(self) -> int:
        """The message's offset in `queue`."""
        return self._inner.offset

    @property
    def attempt(self) -> int:
        """The delivery attempt: 1 for the first delivery, and one more for each retry."""
        return self._inner.attempt

    @property
    def position(self) -> int:
        """The message's position in the replica group's log."""
        return self._inner.position

    @property
    def born_ms(self) -> int:
        return self._inner.born_ms

    @property
    def stored_ms(self) -> int:
        return self._inner.stored_ms

    @property
    def born_host_bytes(self) -> bytes:
        return self._inner.born_host_bytes

    @property
    def offset_id(self) -> str:
        """RocketMQ's offset message id."""
        return self._inner.offset_id

    @property
    def all_properties(self) -> dict[str, str]:
        """All stored properties, including RocketMQ's system properties."""
        return self._inner.all_properties

    @property
    def born_at(self) -> datetime:
        """The time at which the producer sent the message, by the producer's clock, in UTC."""
        return self._inner.born_at

    @property
    def stored_at(self) -> datetime:
        """The time at which the message was stored, by the leader's clock, in UTC."""
        return self._inner.stored_at

    @property
    def born_host(self) -> str:
        """The producer's `ip:port`, as seen by the broker."""
        return self._inner.born_host

    def ack(self, *, timeout: float | None = None) -> bool:
        """Acknowledge the message, which marks it as processed. Acknowledging twice is harmless.

            was_in_time = message.ack()

        Returns:
            For a pop consumer, True once the acknowledgement is durable, and False if it came too late, so that the
            message will be redelivered. The result is also False if the topic or consumer group was deleted.
            For a push consumer, False if the queue was revoked or its offset was reset since the delivery.
            False, and no effect, after the message has failed or was released.

        Raises:
            TrimqError: if the outcome is unknown.
        """
        return self._portal.call(self._inner.ack, timeout)

    def extend(self, by: timedelta, *, timeout: float | None = None) -> None:
        """Keep a popped message invisible to other consumers until `by` from now.

            message.extend(timedelta(minutes=10))

        This does nothing for a push consumer, which holds its messages for as long as it owns their queue.

        Raises:
            BadRequest: if the invisible time has already expired, or `by` is not between 0 and 12 hours.
            TrimqError: if the request fails.
        """
        self._portal.call(partial(self._inner.extend, by), timeout)

    def retry(self, after: timedelta | None = None, *, timeout: float | None = None) -> None:
        """Count this attempt as failed, and have the message redelivered later. See `Retry` for `after`.

            message.retry(after=timedelta(minutes=5))

        Only the first outcome of a delivery counts. If the call is cancelled, the message is still redelivered.

        Raises:
            TrimqError: if the broker did not accept the request.
        """
        self._portal.call(partial(self._inner.retry, after), timeout)

    def release(self, after: timedelta = timedelta(0), *, timeout: float | None = None) -> None:
        """Return the message unprocessed. It is redelivered after the delay `after`, without using an attempt.

            message.release(after=timedelta(seconds=30))

        A popped message may then go to any member of the group. A push consumer's message goes to the same consumer.

        Raises:
            TrimqError: if the request fails.
        """
        self._portal.call(partial(self._inner.release, after), timeout)

    def dead_letter(self, reason: str = "", *, timeout: float | None = None) -> None:
        """Move the message to the consumer group's dead-letter queue, with the first 1,024 bytes of `reason`.

            message.dead_letter("no such customer")

        This also works after `ack`, for a message that must not run twice.
        """
        self._portal.call(partial(self._inner.dead_letter, reason), timeout)

    @property
    def wants_reply(self) -> bool:
        """True if the message is a request, whose sender expects a `reply`."""
        return self._inner.wants_reply

    def reply(
        self,
        body: object,
        *,
        tag: str | None = None,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Reply to a request from `Client.request`, and wait until the requesting client has received the reply.

            with request:
                request.reply({"price": 30})

        `body` is encoded as in `Client.send`. The reply is retried until the caller's deadline.

        Raises:
            BadRequest: if the message is not a request.
            BrokerError: if the requesting client has disconnected.
        """
        self._portal.call(partial(self._inner.reply, body, tag=tag, properties=properties), timeout)

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def body(self) -> bytes:
        return self._inner.body

    @property
    def tag(self) -> str | None:
        """A label that consumers can filter by; see `Tag`."""
        return self._inner.tag

    @property
    def keys(self) -> Sequence[str]:
        """Values for finding the message later, such as an order number. Each is indexed, and must not contain spaces."""
        return self._inner.keys

    @property
    def order_key(self) -> str | None:
        """Messages with the same order key go to the same queue, and so stay in order."""
        return self._inner.order_key

    @property
    def lite_topic(self) -> str | None:
        """The message's channel in a topic created with `lite=True` (see `Client.lite`). It also acts as the order key."""
        return self._inner.lite_topic

    @property
    def delay(self) -> timedelta | None:
        """Deliver the message this long after the broker accepts it, with millisecond precision."""
        return self._inner.delay

    @property
    def at(self) -> datetime | None:
        """Deliver the message at this time, by the broker's clock, or immediately if the time is in the past.

        RocketMQ brokers before 5.0 support neither `at` nor `delay`, and a send to them raises `BadRequest`.
        """
        return self._inner.at

    @property
    def delay_level(self) -> int | None:
        """Deliver the message after one of the broker's `messageDelayLevel` delays, numbered from 1.

        All RocketMQ versions support this.
        """
        return self._inner.delay_level

    @property
    def priority(self) -> int | None:
        """The priority, 0 or higher, in a topic created with `priority=True`. Pop consumers get higher ones first."""
        return self._inner.priority

    @property
    def ttl(self) -> timedelta | None:
        """The time to live, counted from the send and including any delay. trimq brokers do not deliver it afterwards."""
        return self._inner.ttl

    @property
    def properties(self) -> Mapping[str, str]:
        """Application-defined headers. RocketMQ's system property names (`TAGS`, `KEYS`, ...) are rejected."""
        return self._inner.properties

    @property
    def id(self) -> str:
        """The message's unique id, which is generated by default."""
        return self._inner.id

    @property
    def flag(self) -> int:
        """RocketMQ's 32-bit application flag, which is passed through unchanged."""
        return self._inner.flag

    @property
    def idempotency_key(self) -> str | None:
        """Within the topic's window, a later send with this key stores nothing, and returns the first one's receipt."""
        return self._inner.idempotency_key

    @property
    def require_same_body(self) -> bool:
        """Raise `BadRequest` if this repeats an idempotency key, unless the broker confirms that the body is the same."""
        return self._inner.require_same_body

    @property
    def content_type(self) -> str | None:
        """The body's media type, or None if the sender set none. Objects are sent as `application/json`."""
        return self._inner.content_type

    @property
    def text(self) -> str:
        """The body, decoded as UTF-8. Raises `InvalidBody` if it is not valid UTF-8."""
        return self._inner.text

    @overload
    def json(self, type: type[T], /) -> T: ...

    @overload
    def json(self, type: Any = ..., /) -> Any: ...

    def json(self, type: Any = Any, /) -> Any:
        """Decode the body as JSON, and validate it against `type` if one is given.

            order = message.json(Order)
            amount = message.json()["amount"]

        `type` can be a dataclass, a `TypedDict`, a msgspec or pydantic model, or an annotation such as `list[Order]`.

        Raises:
            InvalidBody: if the body is not valid JSON, or does not match `type`.
        """
        return self._inner.json(type)


class Relay:
    """The blocking form of `trimq.outbox.relay.Relay`."""

    def __init__(self, inner: AsyncRelay, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def sent(self) -> int:
        """The number of messages that this relay has sent, including those that the broker deduplicated."""
        return self._inner.sent

    @property
    def duplicates(self) -> int:
        return self._inner.duplicates

    def notify(self) -> None:
        """Wake the relay after a commit, so that it sends the new rows now instead of at its next poll.

        For example:

            with db:
                outbox.put(db, trimq.Message.of("orders", {"id": 42, "amount": 30}))
            relay.notify()
        """
        self._portal.act(self._inner.notify)

    def drain(self, *, timeout: float | None = None) -> None:
        """Wait until the outbox has been empty at some point after this call. Failed rows are ignored."""
        self._portal.call(self._inner.drain, timeout)


class PushConsumer:
    """See `trimq.PushConsumer`. Several threads may iterate over it at the same time."""

    def __init__(self, inner: AsyncPushConsumer, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    def __iter__(self) -> Iterator[Received]:
        return self

    def __next__(self) -> Received:
        """Wait for the next message. Iteration ends when the consumer stops."""
        message = self.poll(None)
        if message is None:
            raise StopIteration
        return message

    def poll(self, timeout: float | None) -> Received | None:
        """The next message, or None if none arrives within `timeout` seconds or the consumer has stopped.

        For example:

            if message := consumer.poll(timeout=10):
                with message:
                    print(message.json())
        """
        return _next_message(self._inner, self._portal, timeout)

    def get(self, *, timeout: float | None = None) -> Received:
        """The next message. Raises `TimeoutError` if none arrives within `timeout` seconds or the consumer stops.

        For example:

            with consumer.get(timeout=10) as message:
                print(message.json())
        """
        return _required(self.poll(timeout=timeout))

    def run(
        self, handler: Callable[[Received], object], *, concurrency: int = 20, timeout: float | None = None
    ) -> None:
        """Call `handler` in up to `concurrency` threads, until the consumer stops or `timeout` seconds have passed.

        For example:

            consumer.run(lambda message: print(message.json()), concurrency=4)
        """
        _run_in_threads(partial(self._inner.run, concurrency=concurrency), handler, concurrency, self._portal, timeout)

    # Generated

    @property
    def group(self) -> str:
        return self._inner.group

    def subscribe(self, topic: str, filter: Filter = EVERYTHING, *, timeout: float | None = None) -> None:
        """Subscribe to another topic. Messages that are sent to it after this returns will be delivered.

            consumer.subscribe("refunds", trimq.Tag("approved"))

        The consumer's `start` option determines whether existing messages are delivered too. All members of the group
        must subscribe to the same topics.

        Raises:
            BadRequest: if the topic is already subscribed with a different filter. Unsubscribe first.
        """
        self._portal.call(partial(self._inner.subscribe, topic, filter), timeout)

    def unsubscribe(self, topic: str, *, timeout: float | None = None) -> None:
        """Unsubscribe from a topic, and commit and release its queues. Its pending retries are still delivered.

        Raises:
            BadRequest: if the topic is not subscribed, or is subscribed through a pattern.
        """
        self._portal.call(partial(self._inner.unsubscribe, topic), timeout)

    def pause(self, *queues: Queue) -> None:
        """Stop fetching from the given queues, or by default from all, including those that are assigned later.

            consumer.pause()  # while the database is down
            consumer.resume()

        Messages that were already prefetched are still delivered.
        """
        self._portal.act(partial(self._inner.pause, *queues))

    def resume(self, *queues: Queue) -> None:
        """Resume fetching from the given queues, or by default from all paused queues."""
        self._portal.act(partial(self._inner.resume, *queues))

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that are currently assigned to this consumer, including the group's retry queues."""
        return self._inner.assignment

    def positions(self) -> Mapping[Queue, int]:
        """Return, for each assigned queue, the offset below which all messages are finished."""
        return self._portal.act(self._inner.positions)

    def commit(self, *, timeout: float | None = None) -> bool:
        """Commit the offsets now, instead of at the next automatic commit within five seconds.

        Returns:
            False if some could not be stored. They are then retried in the background.
        """
        return self._portal.call(self._inner.commit, timeout)

    def changes(self, *, timeout: float | None = None) -> Iterator[Rebalance]:
        """Iterate over future changes of the assignment. Iteration ends when the consumer stops."""
        return self._portal.iterate(self._inner.changes, timeout)

    def stop(self) -> None:
        """Stop delivering messages, which ends `run` and all iteration."""
        self._portal.act(self._inner.stop)


class PopConsumer:
    """See `trimq.PopConsumer`. Several threads may iterate over it at the same time."""

    def __init__(self, inner: AsyncPopConsumer, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    def __iter__(self) -> Iterator[Received]:
        """Messages as they arrive. Iteration ends when the consumer stops."""
        while (message := self.poll(timeout=None)) is not None:
            yield message

    def poll(self, *, timeout: float | None = 15.0) -> Received | None:
        """The next message, or None if none arrives within `timeout` seconds or the consumer has stopped.

        For example:

            if message := consumer.poll(timeout=10):
                with message:
                    print(message.json())
        """
        if timeout is not None and self._inner._has_missed:
            timeout = self._portal.act(partial(self._inner._poll_wait, timeout))
        return _next_message(self._inner, self._portal, timeout)

    def get(self, *, timeout: float | None = None) -> Received:
        """The next message. Raises `TimeoutError` if none arrives within `timeout` seconds or the consumer stops.

        For example:

            with consumer.get(timeout=10) as message:
                print(message.json())
        """
        return _required(self.poll(timeout=timeout))

    def run(
        self,
        handler: Callable[[Received], object],
        *,
        concurrency: int = 20,
        extend: bool = True,
        timeout: float | None = None,
    ) -> None:
        """Call `handler` in up to `concurrency` threads, until the consumer stops or `timeout` seconds have passed.

            consumer.run(lambda message: print(message.json()), concurrency=4)

        `extend`: keep a message invisible for as long as its handler runs.
        """
        run = partial(self._inner.run, concurrency=concurrency, extend=extend)
        _run_in_threads(run, handler, concurrency, self._portal, timeout)

    @contextmanager
    def keeping_invisible(self) -> Iterator[None]:
        """While this block runs, messages in their `with` blocks stay invisible to others, however long that takes.

        For example:

            with consumer.keeping_invisible():
                for message in consumer:
                    with message:
                        print(message.json())
        """
        extending = self._portal.start(self._inner.keep_invisible)
        try:
            yield
        finally:
            self._portal.cancel(extending)

    # Generated

    @property
    def group(self) -> str:
        return self._inner.group

    def receive(self, *, max: int = COUNT_MAX, wait: float = HOLD_S, timeout: float | None = None) -> list[Received]:
        """Return up to `max` messages, or an empty list if none arrives in `wait` seconds or the consumer stops.

            for message in consumer.receive(max=10):
                with message:
                    print(message.text)

        One request fetches at most 1,024 messages, or 32 from a RocketMQ broker. An ordered consumer gets one message
        per queue at a time.

        Once one of the messages has had its block or an outcome, those after it count as not started, and use no
        attempt if the consumer closes. `keep_invisible` extends them while one of the blocks runs.
        """
        return [
            Received(each, self._portal)
            for each in self._portal.call(partial(self._inner.receive, max=max, wait=wait), timeout)
        ]

    def stop(self) -> None:
        """Stop fetching messages, which ends `run` and all iteration."""
        self._portal.act(self._inner.stop)


class LiteConsumer(PopConsumer):
    """See `trimq.LiteConsumer`."""

    _inner: AsyncLiteConsumer

    # Generated

    @property
    def lite_topics(self) -> frozenset[str]:
        """The subscribed lite topics. In an exclusive group, one is removed when another consumer takes it over."""
        return self._inner.lite_topics

    def subscribe(self, *lite_topics: str, start: Position | None = None, timeout: float | None = None) -> None:
        """Subscribe to more lite topics, which need not have any messages yet. `"*"` subscribes to all.

            chats.subscribe("customer-7", "customer-8", start=trimq.Start.LAST)

        By default the consumer group continues at its current position, or at the first message of a new lite topic.
        `start` moves it to `Start.FIRST`, `Start.LAST`, a time, or the `offset` of a message.

        Raises:
            BadRequest: if a name is invalid.
            BrokerError: if the consumer group's quota is exceeded.
            NoRoute: if `start` is given and a replica group of the parent topic is down.
        """
        self._portal.call(partial(self._inner.subscribe, *lite_topics, start=start), timeout)

    def unsubscribe(self, *lite_topics: str, timeout: float | None = None) -> None:
        """Unsubscribe from lite topics.

        Messages that were already fetched are still delivered. Later ones stay on the broker for the consumer group.
        """
        self._portal.call(partial(self._inner.unsubscribe, *lite_topics), timeout)


class PullConsumer:
    """The blocking form of `trimq.client.pull_consumer.PullConsumer`."""

    def __init__(self, inner: AsyncPullConsumer, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def group(self) -> str | None:
        return self._inner.group

    def queues(self, topic: str, *, timeout: float | None = None) -> Sequence[Queue]:
        """Return a topic's queues, sorted, from a fresh name server query.

        It omits those of a replica group that is down, with a warning unless the name server is Apache's. To get them
        when it returns, use `follow` instead of `assign`.

        Raises:
            NoRoute: if the topic does not exist, or if this client's sends have just created it in a replica group
                that its route still lacks.
        """
        return self._portal.call(partial(self._inner.queues, topic), timeout)

    def bounds(self, queue: Queue, *, timeout: float | None = None) -> tuple[int, int]:
        """Return a queue's oldest retained offset, and the offset after its newest message."""
        return self._portal.call(partial(self._inner.bounds, queue), timeout)

    def offset_at(self, queue: Queue, when: datetime, *, timeout: float | None = None) -> int:
        """Return the offset of the first message that was stored at or after `when`."""
        return self._portal.call(partial(self._inner.offset_at, queue, when), timeout)

    def read(
        self,
        queue: Queue,
        offset: Position,
        *,
        max: int = 32,
        wait: float = 15.0,
        filter: Filter = EVERYTHING,
        replica: str | None = None,
        timeout: float | None = None,
    ) -> Batch:
        """Read a batch of messages from one queue.

            queues = reader.queues("orders")
            batch = reader.read(queues[0], trimq.Start.FIRST, max=10, wait=0)
            print(len(batch.messages), "messages; continue at", batch.next_offset)

        An offset outside the queue returns an empty batch, whose `next_offset` is the nearest valid offset. If a trimq
        broker has lost messages that this consumer read, continuing at a `next_offset` leads back to the first of them.

        Args:
            queue: The queue to read.
            offset: An offset, `Start.FIRST`, `Start.LAST` or a time.
            max: The maximum number of messages. A broker may return fewer; RocketMQ returns at most 32.
            wait: The number of seconds to wait if there are no messages (long polling).
            filter: A `Tag` or `Sql` filter.
            replica: The `ip:port` of the replica to read from. Defaults to the leader, or else any replica that
                responds.
        """
        return self._portal.call(
            partial(self._inner.read, queue, offset, max=max, wait=wait, filter=filter, replica=replica), timeout
        )

    def read_stored(
        self,
        queue: Queue,
        offset: Position,
        *,
        max: int = 32,
        wait: float = 15.0,
        filter: Filter = EVERYTHING,
        replica: str | None = None,
        uid: int | None = None,
        inspect: bool = False,
        known_end: int = 0,
        timeout: float | None = None,
    ) -> Pulled:
        """Like `read`, but return the records as the broker stores them, for copying.

        `uid` is the `Pulled.uid` of the queue that the offset refers to. Pass 0 to find it out. With `inspect`, a
        trimq broker also serves a queue that is closed to consumers. Below `known_end`, a read is repeated until the
        client's timeout if its broker restarts, or a lagging replica answers it with nothing.
        """
        return self._portal.call(
            partial(
                self._inner.read_stored,
                queue,
                offset,
                max=max,
                wait=wait,
                filter=filter,
                replica=replica,
                uid=uid,
                inspect=inspect,
                known_end=known_end,
            ),
            timeout,
        )

    def iterate(
        self,
        topic: str,
        *,
        start: Position = Start.FIRST,
        until: datetime | None = None,
        follow: bool = False,
        filter: Filter = EVERYTHING,
        key: str | None = None,
        timeout: float | None = None,
    ) -> Iterator[AsyncReceived]:
        """Iterate over the messages of a topic.

            for message in reader.iterate("orders", start=datetime.now(UTC) - timedelta(hours=1)):
                print(message.stored_at, message.json())

        Messages of one replica group come in the order in which it stored them, and replica groups are merged by store
        time.

        Args:
            topic: The topic to read.
            start: Where to start in each queue: an offset, `Start.FIRST`, `Start.LAST` or a time.
            until: Stop at this time. By default, stop at the end that each queue had when the iteration started.
            follow: Keep yielding new messages, also from queues that are added later. There is then no order across
                queues. Fetching stops when this consumer is closed. Cannot be combined with `until`.
            filter: A `Tag` or `Sql` filter.
            key: Yield only messages that have this key. Brokers that support SQL92 filter by it.
        """
        return self._portal.iterate(
            partial(self._inner.iterate, topic, start=start, until=until, follow=follow, filter=filter, key=key),
            timeout,
        )

    def assign(
        self,
        queues: Mapping[Queue, Position] | Iterable[Queue],
        *,
        filter: Filter = EVERYTHING,
        timeout: float | None = None,
    ) -> None:
        """Set the queues that `poll` reads, replacing the previous assignment.

            queues = reader.queues("orders")
            reader.assign({queues[0]: trimq.Start.FIRST})

        `queues` can map each queue to its start position. Without a position, a queue that is already assigned
        continues where it is, and a new one starts at the group's committed offset, or else at its first message.
        """
        self._portal.call(partial(self._inner.assign, queues, filter=filter), timeout)

    def seek(self, queue: Queue, position: Position, *, timeout: float | None = None) -> None:
        """Move the read position of an assigned queue, and discard its prefetched messages."""
        self._portal.call(partial(self._inner.seek, queue, position), timeout)

    def position(self, queue: Queue) -> int:
        """Return the offset after the last message that `poll` returned from an assigned queue."""
        return self._inner.position(queue)

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that `poll` reads."""
        return self._inner.assignment

    def poll(self, *, max: int = 32, wait: float = 15.0, timeout: float | None = None) -> list[AsyncReceived]:
        """Return up to `max` messages from the assigned queues, or an empty list if none arrives in `wait` seconds.

        For example:

            with mq.pull("audit") as reader:
                reader.assign(reader.queues("orders"))
                for message in reader.poll():
                    print(message.json())
                reader.commit()
        """
        return self._portal.call(partial(self._inner.poll, max=max, wait=wait), timeout)

    def follow(
        self, topic: str, position: Position, *, filter: Filter = EVERYTHING, timeout: float | None = None
    ) -> None:
        """Assign all queues of a topic at `position`. Queues that are added later are assigned from their start."""
        self._portal.call(partial(self._inner.follow, topic, position, filter=filter), timeout)

    def committed(self, queue: Queue, *, timeout: float | None = None) -> int | None:
        """Return the consumer group's committed offset, or None if it has none.

        The result is never older than that of an earlier call.
        """
        return self._portal.call(partial(self._inner.committed, queue), timeout)

    def commit(self, offsets: Mapping[Queue, int] | None = None, *, timeout: float | None = None) -> None:
        """Commit offsets for the consumer group, and wait until they are durable.

        `offsets` defaults to the positions that `poll` has reached. An offset lower than the committed one is accepted,
        and rewinds the group. A reset takes precedence over commits until the group has read from its offset.
        """
        self._portal.call(partial(self._inner.commit, offsets), timeout)


class Table(Mapping[str, bytes]):
    """See `trimq.Table`. Another thread updates it: `copy`, `items` and `values` return a snapshot."""

    def __init__(self, inner: AsyncTable, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    def __getitem__(self, key: str) -> bytes:
        return self._inner[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __len__(self) -> int:
        return len(self._inner)

    def __repr__(self) -> str:
        return repr(self._inner)

    def copy(self) -> dict[str, bytes]:
        """The table as it is now."""
        return self._inner.copy()

    def items(self) -> ItemsView[str, bytes]:
        return self.copy().items()

    def values(self) -> ValuesView[bytes]:
        return self.copy().values()

    # Generated

    @property
    def topic(self) -> str:
        return self._inner.topic

    def put(self, key: str, value: bytes | str, *, timeout: float | None = None) -> Receipt:
        """Store a value, and wait until it is visible in this table. Text is encoded as UTF-8.

            prices.put("lamp", "30")

        Raises `BadRequest` for an empty value, and otherwise the same errors as `Producer.send` and `sync`.
        """
        return self._portal.call(partial(self._inner.put, key, value), timeout)

    def delete(self, key: str, *, timeout: float | None = None) -> None:
        """Delete a key if it exists, and wait until it is gone from this table. Raises the same errors as `put`."""
        self._portal.call(partial(self._inner.delete, key), timeout)

    def sync(self, *, timeout: float | None = None) -> None:
        """Wait until the table includes every write, by any client, that was acknowledged before this call.

            mq.send("prices", "35", keys=["lamp"])
            prices.sync()
            assert prices["lamp"] == b"35"

        If reading makes no progress for the client's default timeout, raises the error that is blocking it. Raises
        `NoRoute` while a replica group that the table has not read yet is down or not readable.
        """
        self._portal.call(self._inner.sync, timeout)

    def changes(self, *, timeout: float | None = None) -> Iterator[tuple[str, bytes | None]]:
        """Iterate over future changes, as `(key, value)` pairs. The value is None for a deleted key.

            changes = prices.changes()
            prices.put("lamp", "35")
            for item, price in changes:
                print(item, price)
                break

        A slow loop skips intermediate values, and gets only the current value of each changed key.
        """
        return self._portal.iterate(self._inner.changes, timeout)


class SendStream:
    """The blocking form of `trimq.client.producer.SendStream`."""

    def __init__(self, inner: AsyncSendStream, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def stored(self) -> int:
        """The number of messages stored so far."""
        return self._inner.stored

    @property
    def unacknowledged(self) -> int:
        """How many of them were not flushed or replicated as configured (see `SendStatus`). Always 0 with Raft."""
        return self._inner.unacknowledged

    def send(self, message: Message, /, *, queue: Queue | None = None, timeout: float | None = None) -> None:
        """Queue one message, without waiting for it to be stored.

        Blocks while the producer has `max_in_flight` unacknowledged messages. If the message is queued but then fails,
        the error is raised by `drain` or at the end of the stream's block. If it cannot be queued, this call waits for
        the earlier ones and then raises. A message with an idempotency key is not queued either: the call waits for it
        and for all earlier ones.
        """
        self._portal.call(partial(self._inner.send, message, queue=queue), timeout)

    def drain(self, *, timeout: float | None = None) -> None:
        """Wait until every message queued so far has been acknowledged or has failed.

        Raises:
            ExceptionGroup: with the error of each send that failed since the last call.
        """
        self._portal.call(self._inner.drain, timeout)


class Transaction:
    """The blocking form of `trimq.client.transactions.Transaction`."""

    def __init__(self, inner: AsyncTransaction, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def receipt(self) -> Receipt | None:
        """The receipt of the committed message, or None. Only trimq brokers return one, and not after a move."""
        return self._inner.receipt

    @property
    def id(self) -> str:
        """The message's unique id. Store it with your local work, so that `check` can look it up."""
        return self._inner.id

    @property
    def outcome(self) -> Outcome | None:
        """The outcome that was chosen through this object, or None if none was chosen yet."""
        return self._inner.outcome

    def begin(self, *, timeout: float | None = None) -> None:
        """Store the half message. Entering the block calls this. Raises the same errors as `Producer.send`.

        Raises `NotStored` if a master lacks its slaves: a promotion could lose the message after the local work.
        """
        self._portal.call(self._inner.begin, timeout)

    def commit(self, *, timeout: float | None = None) -> None:
        """Commit the transaction, which makes the message visible to consumers.

        Raises:
            SendUnknown: if no broker confirmed the commit before the deadline. `check` then determines the outcome.
            NotStored: if a `check` or its topic's deletion has rolled the transaction back, or the broker has given up.
        """
        self._portal.call(self._inner.commit, timeout)

    def rollback(self, *, timeout: float | None = None) -> None:
        """Roll back the transaction, which discards the message. Raises `SendUnknown` as `commit` does."""
        self._portal.call(self._inner.rollback, timeout)

    def unknown(self) -> None:
        """Leave the transaction open, so that the broker resolves it by calling `check`."""
        self._portal.act(self._inner.unknown)

    def __enter__(self) -> Self:
        self._portal.call(self._inner.__aenter__)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        return self._portal.call(partial(self._inner.__aexit__, kind, error, trace))
