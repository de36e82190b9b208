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
import anyio.to_thread

from trimq.blocking.portal import Portal, call_plain, require_plain
from trimq.client.delivery import check_concurrency
from trimq.client.model import Suspend
from trimq.client.options import DEFAULT_PRODUCER, SendingOptions
from trimq.client.telemetry import Operation
from trimq.client.transactions import Outcome
from trimq.outbox import open_relay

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
from trimq.outbox import Relay as AsyncRelay
from trimq.wire.headers.pop import COUNT_MAX

if TYPE_CHECKING:
    from trimq.admin.history import Schedule


def _next_message(consumer: AsyncIterator[AsyncReceived], portal: Portal, timeout: float | None) -> Received | None:
    async def within() -> AsyncReceived | None:
        with anyio.move_on_after(timeout):
            return await anext(consumer, None)
        return None

    message = portal.call(within)
    return None if message is None else Received(message, portal)


def _required(message: Received | None) -> Received:
    if message is None:
        raise TimeoutError("no message arrived")
    return message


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
    limiter = portal.act(partial(anyio.CapacityLimiter, concurrency))

    async def in_thread(message: AsyncReceived) -> None:
        await anyio.to_thread.run_sync(call_plain, handler, Received(message, portal), limiter=limiter)

    async def serve() -> None:
        with anyio.move_on_after(timeout):
            await run(in_thread)

    future = portal.portal.start_task_soon(serve)
    try:
        future.result()
    finally:
        future.cancel()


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
        """A separate producer; options as `trimq.Client.producer`. `check` is called in a worker thread."""

        async def in_thread(message: AsyncReceived) -> Outcome:
            assert check is not None
            return await anyio.to_thread.run_sync(check, Received(message, self._portal))

        opening = self._inner.producer(group, check=None if check is None else in_thread, **options)
        return self._portal.open(opening, Producer, timeout, "producer")

    def outbox(self, path: str | Path, *, timeout: float | None = None) -> AbstractContextManager[Relay]:
        """Send the messages in a database's outbox (`trimq.outbox`) while the block runs."""
        return self._portal.open(open_relay(self._inner, path), Relay, timeout, "outbox")

    # Generated

    @explains_missing_body
    def send(
        self, topic: str, body: object, /, *, timeout: float | None = None, **fields: Unpack[MessageFields]
    ) -> Receipt:
        """Store one message; `fields` are those of `Message` (`tag=`, `keys=`, `order_key=`, ...).

        Bytes are sent as they are, text as UTF-8, and a dict, list, dataclass, or msgspec or pydantic model as JSON.
        Deadline and errors as `Producer.send`.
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
        """Have the brokers send a message at the times of a cron expression, until `Admin.cancel_schedule`.

        A topic has one schedule of each `name`: call this at every start. `cron`: minute, hour, day, month, weekday, or
        with the second before them. `zone`: whose clocks are meant, such as `Europe/Berlin`. Raises `BadRequest`.
        """
        return self._portal.call(
            partial(self._inner.repeat, topic, body, name=name, cron=cron, zone=zone, **fields), timeout
        )

    @explains_missing_body
    def request(
        self, topic: str, body: object, /, *, timeout: float | None = None, **fields: Unpack[MessageFields]
    ) -> Reply:
        """Send a message and wait for the reply of whoever consumes it (`Received.reply`).

        Ends at the caller's deadline, else after the client's default timeout, with `NoReply` (it may be processed all
        the same), or as `send` does.
        """
        return self._portal.call(partial(self._inner.request, topic, body, **fields), timeout)

    def subscribe(
        self,
        topic: str | Sequence[str] | Mapping[str, Filter],
        *,
        group: str,
        filter: Filter = EVERYTHING,
        ordered: bool = False,
        start: Start | datetime = Start.LAST,
        max_attempts: int = DEFAULT_ATTEMPTS,
        strict_filter: bool = False,
        mode: Literal["cluster", "broadcast"] = "cluster",
        prefetch: int | None = None,
        limits: Limits = Limits(),
        allocation: AllocationStrategy = Averagely(),
        offsets_file: str | os.PathLike[str] | None = None,
        timeout: float | None = None,
    ) -> AbstractContextManager[PushConsumer]:
        """Join a consumer group and be handed its messages.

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
        ordered: bool = False,
        start: Start = Start.LAST,
        max_attempts: int = DEFAULT_ATTEMPTS,
        strict_filter: bool = False,
        invisible: float = 60.0,
        timeout: float | None = None,
    ) -> AbstractContextManager[PopConsumer]:
        """Take messages one by one, shared with all others who pop for this consumer group.

        Needs trimq's brokers, or RocketMQ 5.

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
        timeout: float | None = None,
    ) -> AbstractContextManager[LiteConsumer]:
        """Consume lite topics: channels of one topic, each in order, chosen while the consumer runs.

        Needs trimq's brokers.

        Options as `trimq.Client.lite`.
        """
        return self._portal.open(
            self._inner.lite(
                topic, group=group, lite_topics=lite_topics, invisible=invisible, max_attempts=max_attempts
            ),
            LiteConsumer,
            timeout,
            "lite",
        )

    def pull(self, group: str | None = None, *, timeout: float | None = None) -> AbstractContextManager[PullConsumer]:
        """Read queues by hand.

        Options as `trimq.Client.pull`.
        """
        return self._portal.open(self._inner.pull(group), PullConsumer, timeout, "pull")

    def table(self, topic: str, *, timeout: float | None = None) -> AbstractContextManager[Table]:
        """The newest value of each key of a compacted topic: read to its end on entry, then kept up to date."""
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
        """Store one message and return where it is.

        Ends at the caller's deadline (`move_on_after`, `fail_after`), else after the client's default timeout, with

        - `NotStored`: surely not stored; send anything again,
        - `SendUnknown`: may have been stored; send the *same* `Message` again, it is stored once,
        - `BadRequest`, `NoRoute`, `Denied`: what the message says.

        Failovers, lost connections and refusals that pass are dealt with inside. Cancelled from outside: as at the
        deadline, but what is raised is the cancellation; sending the same `Message` again is safe then, too.
        """
        return self._portal.call(partial(self._inner.send, message, queue=queue), timeout)

    def send_batch(
        self, messages: Sequence[Message], /, *, queue: Queue | None = None, timeout: float | None = None
    ) -> Sequence[Receipt]:
        """Store several messages of one topic in one queue, next to each other: all or none.

        With order keys, all must have the same. Raises as `send`; `SendUnknown.id` is the first message's.
        """
        return self._portal.call(partial(self._inner.send_batch, messages, queue=queue), timeout)

    def send_atomic(self, messages: Sequence[Message], /, *, timeout: float | None = None) -> Sequence[Receipt]:
        """Store messages of several topics as one entry of one replica group's log: all or none, for every reader.

        All topics need queues in that group. A message with an `order_key` goes to the key's queue, and the first one
        decides the group. If a later key belongs to another group, the send is refused for a compacted or logical
        topic; in others the key picks a queue within the group, and is in order only with such atomic sends. Not for
        delayed messages, and only with trimq's brokers.
        Raises as `send`; `SendUnknown.id` is the first message's.
        """
        return self._portal.call(partial(self._inner.send_atomic, messages), timeout)

    def send_oneway(self, message: Message, /, *, queue: Queue | None = None, timeout: float | None = None) -> None:
        """Hand a message to the connection and forget it: no answer, no repetition, no receipt.

        Raises `NoRoute` or `Disconnected` when no broker can be reached.
        """
        self._portal.call(partial(self._inner.send_oneway, message, queue=queue), timeout)

    def stream(self, *, timeout: float | None = None) -> AbstractContextManager[SendStream]:
        """Send without waiting for each receipt: `s.send(m)` returns once the message is queued.

        Leaving the block waits until all are acknowledged; if some failed, an `ExceptionGroup` of their errors.
        """
        return self._portal.open(self._inner.stream(), SendStream, timeout, "stream")

    def recall(self, receipt: Receipt, /, *, timeout: float | None = None) -> bool:
        """Cancel a message with `delay` or `at`. True: it will not be delivered. False: it does not wait (any more).

        Raises `Denied` where brokers do not allow it (RocketMQ: `recallMessageEnable`), else as any call.
        """
        return self._portal.call(partial(self._inner.recall, receipt), timeout)

    def transaction(self, message: Message, /, *, queue: Queue | None = None) -> Transaction:
        """A message that becomes visible only when the block is left without an exception: see `trimq.Transaction`.

        The producer needs a group of its own and a `check` (`mq.producer(group, check=...)`).
        """
        return Transaction(self._portal.act(partial(self._inner.transaction, message, queue=queue)), self._portal)

    def send_stored(
        self,
        messages: Iterable[tuple[Message, str, Queue | None]],
        *,
        keep: Collection[bytes] = (),
        timeout: float | None = None,
    ) -> list[Receipt | TrimqError]:
        """Import messages that were stored before, in their order and without waiting for each.

        Each comes with its stored property string, which replaces the fields of the `Message` that are properties.
        The broker's own properties are dropped from it, except those in `keep`.
        """
        return self._portal.call(partial(self._inner.send_stored, messages, keep=keep), timeout)

    def queues(self, topic: str, *, timeout: float | None = None) -> Sequence[Queue]:
        """The queues that `send` chooses from, sorted."""
        return self._portal.call(partial(self._inner.queues, topic), timeout)

    def statistics(self) -> ProducerStatistics:
        """A snapshot."""
        return self._portal.act(self._inner.statistics)


class Received:
    """A received message; see `trimq.Received`. Leaving its `with` block acknowledges it."""

    def __init__(self, message: AsyncReceived, portal: Portal) -> None:
        self.message = self._inner = message
        """The message as the asynchronous client delivered it."""
        self._portal = portal
        self._operation: Operation | None = None

    def __enter__(self) -> Self:
        self._portal.act(partial(self._inner._home.entered, self._inner))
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
        """Where it was read; its `topic` stays the original one when it comes back through a retry queue."""
        return self._inner.queue

    @property
    def offset(self) -> int:
        """Its place in that queue."""
        return self._inner.offset

    @property
    def attempt(self) -> int:
        """1 for the first delivery, one more for each retry."""
        return self._inner.attempt

    @property
    def position(self) -> int:
        """Its place in the replica group's log."""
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
        """Every property as stored, RocketMQ's own included."""
        return self._inner.all_properties

    @property
    def born_at(self) -> datetime:
        """When the producer made it, by the producer's clock (UTC)."""
        return self._inner.born_at

    @property
    def stored_at(self) -> datetime:
        """When it was stored, by the leader's clock (UTC)."""
        return self._inner.stored_at

    @property
    def born_host(self) -> str:
        """`ip:port` of the producer as the broker saw it."""
        return self._inner.born_host

    def ack(self, *, timeout: float | None = None) -> bool:
        """This message is done with. Acknowledging twice is harmless.

        A pop consumer's acknowledgement is durable when this returns True; False says that it came too late and the
        message comes again. Of one that was acknowledged before, a leader newer than its pop says False as well: it
        cannot tell the two apart. So does one that has deleted the topic or the consumer group. Raises `TrimqError`
        when the outcome is not known.
        """
        return self._portal.call(self._inner.ack, timeout)

    def extend(self, by: timedelta, *, timeout: float | None = None) -> None:
        """Keep it for so long from now on (pop consumers: longer invisible to others). Raises `TrimqError`.

        What a push consumer holds it holds for as long as it reads the queue: there is nothing to extend.
        """
        self._portal.call(partial(self._inner.extend, by), timeout)

    def retry(self, after: timedelta | None = None, *, timeout: float | None = None) -> None:
        """Hand it back, to be delivered again later; see `Retry`. Raises `TrimqError` when the broker did not take it.

        Cancelled meanwhile: it stays unacknowledged and is delivered again.
        """
        self._portal.call(partial(self._inner.retry, after), timeout)

    def release(self, after: timedelta = timedelta(0), *, timeout: float | None = None) -> None:
        """Give it back unprocessed: it comes again after this time, as the same attempt. Raises `TrimqError`.

        A pop consumer's message then goes to any member of the group, a push consumer's to the same consumer.
        """
        self._portal.call(partial(self._inner.release, after), timeout)

    def dead_letter(self, reason: str = "", *, timeout: float | None = None) -> None:
        """Move it to the consumer group's dead letters, which keep the first 1,024 bytes of the reason."""
        self._portal.call(partial(self._inner.dead_letter, reason), timeout)

    @property
    def wants_reply(self) -> bool:
        """Whether it is a request: somebody waits for `reply`."""
        return self._inner.wants_reply

    def reply(
        self,
        body: object,
        *,
        tag: str | None = None,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Answer a request (`Client.request`): returns when the client that asked has the reply.

        Sent again until then, as long as the caller's deadline allows. Raises `BadRequest` when nobody waits for one,
        `BrokerError` when the client that asked is gone.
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
        return self._inner.tag

    @property
    def keys(self) -> Sequence[str]:
        """Business keys, each indexed for look-up. They hold no spaces."""
        return self._inner.keys

    @property
    def order_key(self) -> str | None:
        return self._inner.order_key

    @property
    def lite_topic(self) -> str | None:
        """Its channel in a topic that was created with `lite=True` (`Client.lite`). It also serves as the order key."""
        return self._inner.lite_topic

    @property
    def delay(self) -> timedelta | None:
        """Deliver it so long after the broker took it, to the millisecond (RocketMQ: from 5.0 on)."""
        return self._inner.delay

    @property
    def at(self) -> datetime | None:
        """Deliver it at this time, by the broker's clock; a time that is over means at once. An Apache broker before 5.0
        knows neither; the message is not given to it (`BadRequest`).
        """
        return self._inner.at

    @property
    def delay_level(self) -> int | None:
        """Deliver it after the time of one of the broker's delay levels (`messageDelayLevel`), from 1. All versions."""
        return self._inner.delay_level

    @property
    def priority(self) -> int | None:
        """From 0 on; pop consumers get higher ones first. For a topic that was created with `priority=True`."""
        return self._inner.priority

    @property
    def ttl(self) -> timedelta | None:
        """Time to live: so long after it was sent, brokers of ours stop delivering it. A delay is part of that time."""
        return self._inner.ttl

    @property
    def properties(self) -> Mapping[str, str]:
        """The application's own properties. Names of RocketMQ's own (`TAGS`, `KEYS`, ...) are refused."""
        return self._inner.properties

    @property
    def id(self) -> str:
        return self._inner.id

    @property
    def flag(self) -> int:
        """RocketMQ's 32-bit user flag, carried as it is."""
        return self._inner.flag

    @property
    def content_type(self) -> str | None:
        """The body's media type, if the sender gave one; `application/json` for an object."""
        return self._inner.content_type

    @property
    def text(self) -> str:
        """The body as UTF-8 text. Raises `InvalidBody`."""
        return self._inner.text

    @overload
    def json(self, type: type[T], /) -> T: ...

    @overload
    def json(self, type: Any = ..., /) -> Any: ...

    def json(self, type: Any = Any, /) -> Any:
        """Decode the body as JSON, and validate it as `type` if one is given. Raises `InvalidBody`.

        `type` is a dataclass, a `TypedDict`, a msgspec or pydantic model, or an annotation such as `list[Order]`.
        """
        return self._inner.json(type)


class Relay:
    """The blocking form of `trimq.outbox.Relay`."""

    def __init__(self, inner: AsyncRelay, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def sent(self) -> int:
        """Messages stored by this relay; those that turned out to be stored before are among them."""
        return self._inner.sent

    @property
    def duplicates(self) -> int:
        return self._inner.duplicates

    def notify(self) -> None:
        """A transaction with messages was committed: send them now, and not at the next look."""
        self._portal.act(self._inner.notify)

    def drain(self, *, timeout: float | None = None) -> None:
        """Return when nothing waited at one moment from now on. Rows that failed do not count."""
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
        """The next message, or None if none arrives within `timeout` seconds or the consumer has stopped."""
        return _next_message(self._inner, self._portal, timeout)

    def get(self, *, timeout: float | None = None) -> Received:
        """The next message. Raises `TimeoutError` if none arrives within `timeout` seconds or the consumer stops."""
        return _required(self.poll(timeout=timeout))

    def run(
        self, handler: Callable[[Received], object], *, concurrency: int = 20, timeout: float | None = None
    ) -> None:
        """Call `handler` in up to `concurrency` threads, until the consumer stops or `timeout` seconds have passed."""
        _run_in_threads(partial(self._inner.run, concurrency=concurrency), handler, concurrency, self._portal, timeout)

    # Generated

    @property
    def group(self) -> str:
        return self._inner.group

    def subscribe(self, topic: str, filter: Filter = EVERYTHING, *, timeout: float | None = None) -> None:
        """Read another topic too; what is sent to it after this returns will be delivered.

        Of what is there already, the consumer's `start` decides. All members of the group have to do the same. Raises
        `BadRequest` when the topic is read with another filter: unsubscribe first.
        """
        self._portal.call(partial(self._inner.subscribe, topic, filter), timeout)

    def unsubscribe(self, topic: str, *, timeout: float | None = None) -> None:
        """Read a topic no more: its queues are committed and left. Its messages that wait for a retry still come."""
        self._portal.call(partial(self._inner.unsubscribe, topic), timeout)

    def pause(self, *queues: Queue) -> None:
        """Stop reading these queues, or all that are held now; what was read ahead is still delivered."""
        self._portal.act(partial(self._inner.pause, *queues))

    def resume(self, *queues: Queue) -> None:
        """Undo `pause`, for these queues or for all."""
        self._portal.act(partial(self._inner.resume, *queues))

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that this consumer reads now, the group's retry queues included."""
        return self._inner.assignment

    def positions(self) -> Mapping[Queue, int]:
        """Per assigned queue: everything below this offset is finished."""
        return self._portal.act(self._inner.positions)

    def commit(self, *, timeout: float | None = None) -> None:
        """Commit now what is finished, instead of within five seconds."""
        self._portal.call(self._inner.commit, timeout)

    def changes(self, *, timeout: float | None = None) -> Iterator[Rebalance]:
        """Each change of the assignment from now on; ends when the consumer's block is left."""
        return self._portal.iterate(self._inner.changes, timeout)

    def stop(self) -> None:
        """No new messages from here on; iterations end."""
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
        """The next message, or None if none arrives within `timeout` seconds or the consumer has stopped."""
        return _next_message(self._inner, self._portal, timeout)

    def get(self, *, timeout: float | None = None) -> Received:
        """The next message. Raises `TimeoutError` if none arrives within `timeout` seconds or the consumer stops."""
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

        `extend`: keep a message invisible for as long as its handler runs.
        """
        run = partial(self._inner.run, concurrency=concurrency, extend=extend)
        _run_in_threads(run, handler, concurrency, self._portal, timeout)

    @contextmanager
    def keeping_invisible(self) -> Iterator[None]:
        """While this block runs, messages in their `with` blocks stay invisible to others, however long that takes."""
        extending = self._portal.portal.start_task_soon(self._inner.keep_invisible)
        try:
            yield
        finally:
            extending.cancel()

    # Generated

    @property
    def group(self) -> str:
        return self._inner.group

    def receive(self, *, max: int = COUNT_MAX, wait: float = HOLD_S, timeout: float | None = None) -> list[Received]:
        """Up to `max` messages, waiting up to `wait` seconds for the first one.

        One request fetches at most 1,024, from Apache's broker 32. An ordered consumer gets one message of a queue at a
        time.
        """
        return [
            Received(each, self._portal)
            for each in self._portal.call(partial(self._inner.receive, max=max, wait=wait), timeout)
        ]

    def stop(self) -> None:
        """No new messages from here on; iterations end."""
        self._portal.act(self._inner.stop)


class LiteConsumer(PopConsumer):
    """See `trimq.LiteConsumer`."""

    _inner: AsyncLiteConsumer

    # Generated

    @property
    def lite_topics(self) -> frozenset[str]:
        """Those that it subscribes to. In an exclusive group, one that another consumer takes over disappears."""
        return self._inner.lite_topics

    def subscribe(self, *lite_topics: str, start: Position | None = None, timeout: float | None = None) -> None:
        """Receive these lite topics too, whether or not they have messages yet; `"*"` stands for all.

        The consumer group continues where it is, which for a new lite topic is its first message. `start` moves it: to
        an end, a time, or the `offset` of a message. Raises `BadRequest` for a bad name, and `BrokerError` past the
        group's quota.
        """
        self._portal.call(partial(self._inner.subscribe, *lite_topics, start=start), timeout)

    def unsubscribe(self, *lite_topics: str, timeout: float | None = None) -> None:
        """Stop receiving these. Messages that have arrived are still handed out, and later ones wait for the group."""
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
        """All queues of a topic as the name server knows them now, sorted.

        Raises `NoRoute` when it does not exist, or when a replica group that has stored a message of ours is not named.
        """
        return self._portal.call(partial(self._inner.queues, topic), timeout)

    def bounds(self, queue: Queue, *, timeout: float | None = None) -> tuple[int, int]:
        """The oldest offset still kept, and one past the newest."""
        return self._portal.call(partial(self._inner.bounds, queue), timeout)

    def offset_at(self, queue: Queue, when: datetime, *, timeout: float | None = None) -> int:
        """The first message stored at or after a time."""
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
        """Read up to `max` messages from an offset on, waiting up to `wait` seconds while there are none.

        An offset outside the queue gives an empty batch whose `next_offset` is the nearest one inside. `replica` is an
        `ip:port` of the group to read through; by default the leader, or any replica that answers. A broker
        may give fewer than `max` (Apache's at most 32).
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
        timeout: float | None = None,
    ) -> Pulled:
        """As `read`, but the messages stay the records that the broker keeps: for copies of them.

        `uid`: the `Pulled.uid` that the offset belongs to, or 0 to learn it.
        """
        return self._portal.call(
            partial(
                self._inner.read_stored, queue, offset, max=max, wait=wait, filter=filter, replica=replica, uid=uid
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
        """Every message of a topic from `start` on, in the order in which a replica group stored them; those of several
        groups by store time.

        Ends at `until`, else at the end that each queue had when the iteration began. With `follow` it never ends and
        messages come as they arrive, without an order across queues, those of queues that the topic gets later too;
        its reading ends with this consumer's block.
        `key`: only messages with this business key; brokers that evaluate SQL92 send no others.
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
        """Read these queues from now on, and no others; queues that stay keep their place.

        Without positions each begins at the group's committed offset, else at its start.
        """
        self._portal.call(partial(self._inner.assign, queues, filter=filter), timeout)

    def seek(self, queue: Queue, position: Position, *, timeout: float | None = None) -> None:
        """Go on reading an assigned queue from another place."""
        self._portal.call(partial(self._inner.seek, queue, position), timeout)

    def position(self, queue: Queue) -> int:
        """The offset behind the last message that `poll` gave of this queue."""
        return self._inner.position(queue)

    @property
    def assignment(self) -> frozenset[Queue]:
        """The queues that `poll` reads."""
        return self._inner.assignment

    def poll(self, *, max: int = 32, wait: float = 15.0, timeout: float | None = None) -> list[AsyncReceived]:
        """Up to `max` messages of the assigned queues, waiting up to `wait` seconds while there are none."""
        return self._portal.call(partial(self._inner.poll, max=max, wait=wait), timeout)

    def follow(
        self, topic: str, position: Position, *, filter: Filter = EVERYTHING, timeout: float | None = None
    ) -> None:
        """Assign all queues of a topic, and from now on each that it gets, from its first message on."""
        self._portal.call(partial(self._inner.follow, topic, position, filter=filter), timeout)

    def committed(self, queue: Queue, *, timeout: float | None = None) -> int | None:
        """The consumer group's committed offset, None when there is none: never lower than an answer before."""
        return self._portal.call(partial(self._inner.committed, queue), timeout)

    def commit(self, offsets: Mapping[Queue, int] | None = None, *, timeout: float | None = None) -> None:
        """Commit offsets for the consumer group, by default those that `poll` has reached. Durable when it returns.

        A lower offset than before is taken too: that is a deliberate seek.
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
        """Store a value and return when this table has it. Text is sent as UTF-8. Raises as `send` and `sync`."""
        return self._portal.call(partial(self._inner.put, key, value), timeout)

    def delete(self, key: str, *, timeout: float | None = None) -> None:
        """Delete a key, whether it exists or not, and return when this table knows that. Raises as `put`."""
        self._portal.call(partial(self._inner.delete, key), timeout)

    def sync(self, *, timeout: float | None = None) -> None:
        """Return when the table has all that was acknowledged, to anybody, before this call.

        Raises what keeps it from reading, when it has not got on for the client's default timeout.
        """
        self._portal.call(self._inner.sync, timeout)

    def changes(self, *, timeout: float | None = None) -> Iterator[tuple[str, bytes | None]]:
        """`for key, value in table.changes()`: what changes from now on; None for a key that was deleted."""
        return self._portal.iterate(self._inner.changes, timeout)


class SendStream:
    """The blocking form of `trimq.client.producer.SendStream`."""

    def __init__(self, inner: AsyncSendStream, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def stored(self) -> int:
        """Messages acknowledged so far."""
        return self._inner.stored

    def send(self, message: Message, /, *, queue: Queue | None = None, timeout: float | None = None) -> None:
        """Queue one message; waits only while the producer has its `max_in_flight` in hand."""
        self._portal.call(partial(self._inner.send, message, queue=queue), timeout)

    def drain(self, *, timeout: float | None = None) -> None:
        """Wait until everything queued so far is acknowledged. Raises an `ExceptionGroup` of what failed since the
        last time.
        """
        self._portal.call(self._inner.drain, timeout)


class Transaction:
    """The blocking form of `trimq.client.transactions.Transaction`."""

    def __init__(self, inner: AsyncTransaction, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def receipt(self) -> Receipt | None:
        """Where the message lies, once it is committed (in plain queues of our brokers; else None)."""
        return self._inner.receipt

    @property
    def id(self) -> str:
        """The message's unique id: keep it with the work, it is what `check` will be asked about."""
        return self._inner.id

    @property
    def outcome(self) -> Outcome | None:
        """What was decided here; None while nothing was."""
        return self._inner.outcome

    def begin(self, *, timeout: float | None = None) -> None:
        """Store the half message; entering the block does it. Raises as `Producer.send`."""
        self._portal.call(self._inner.begin, timeout)

    def commit(self, *, timeout: float | None = None) -> None:
        """Make the message visible.

        Raises `SendUnknown` when no broker confirmed it before the deadline: then it is decided by `check`.
        """
        self._portal.call(self._inner.commit, timeout)

    def rollback(self, *, timeout: float | None = None) -> None:
        """Drop the message."""
        self._portal.call(self._inner.rollback, timeout)

    def unknown(self) -> None:
        """Decide nothing here: the broker will ask `check`."""
        self._portal.act(self._inner.unknown)

    def __enter__(self) -> Self:
        self._portal.call(self._inner.__aenter__)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        return self._portal.call(partial(self._inner.__aexit__, kind, error, trace))
