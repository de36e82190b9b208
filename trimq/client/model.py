"""The value types of the client library: messages, queues, receipts, filters and received messages.

A `Message` gets its unique id (RocketMQ's UNIQ_KEY) when it is created, and records the queue that it was first sent
to. This makes it safe to send the same object again: the retry goes to the same replica group, which looks up the id
before it stores anything.

This module does no I/O. A `Received` message passes its outcome to its `MessageOwner`, the consumer that delivered it.
"""

from __future__ import annotations

import random
import sys
from codecs import BOM_UTF8
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from datetime import UTC, datetime, timedelta
from enum import Enum, IntEnum
from functools import wraps
from operator import attrgetter
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Protocol,
    Self,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    overload,
)

from trimq.client import tracebacks
from trimq.client.bodies import CONTENT_TYPE, decoder, encode, explain
from trimq.client.callbacks import report_failure, report_recovery
from trimq.client.outcomes import DONE, Ending, Outcome
from trimq.client.telemetry import API, Operation, begin_processing
from trimq.errors import BadRequest
from trimq.logs import library_log
from trimq.message.ids import IdSource, host_text, new_message_id, set_default_source
from trimq.message.names import RESULTS_SUFFIX, dlq_topic
from trimq.message.properties import CORRELATION_ID, REPLY_TO_CLIENT
from trimq.message.retry import Failure
from trimq.message.tags import tags_in
from trimq.remoting.system import SystemClock

__all__ = [
    "OUTCOMES",
    "Batch",
    "BodyReader",
    "DeadLetter",
    "Filter",
    "InvalidBody",
    "Message",
    "MessageFields",
    "MessageOwner",
    "Position",
    "Queue",
    "Rebalance",
    "Receipt",
    "Received",
    "Retry",
    "SendStatus",
    "Sql",
    "Start",
    "Suspend",
    "Tag",
    "Timed",
    "draft_class",
    "quick_init",
    "raise_if_outcome",
]

log = library_log(__name__)

T = TypeVar("T")


def draft_class(made: type) -> Callable[[], Any]:
    """Return a mutable subclass of a dataclass with `frozen` and `slots`. Its objects start with the plain defaults.

    Assign the other fields, and then `__class__`. With many fields, that is several times as fast as passing keywords.
    """
    defaults = {each.name: each.default for each in fields(made) if each.default is not MISSING}
    lines = ["def __init__(self):", *(f" self.{name} = {name}" for name in defaults)]
    exec("\n".join(lines), known := dict(defaults))  # noqa: S102  names of fields only
    mutable = {"__slots__": (), "__setattr__": object.__setattr__, "__delattr__": object.__delattr__}
    return type(made.__name__, (made,), {**mutable, "__init__": known["__init__"]})


def quick_init(made: type[T]) -> type[T]:
    """Give a dataclass with `frozen` and `slots` a constructor that is three times as fast.

    A frozen dataclass sets each field through `object.__setattr__`, which would be a fifth of the cost of sending a
    message and more of consuming one. Here the new object belongs to a mutable subclass until its fields are set by
    plain assignment. The constructor is generated for each class, as in `dataclasses`, because a generic one that
    forwards its arguments would double the cost. Subclasses keep the constructor that they have.
    """
    known: dict[str, Any] = {"MADE": made, "OPENED": draft_class(made), "SET": object.__setattr__, "ABSENT": MISSING}
    given: list[str] = []
    values: dict[str, str] = {}
    for each in fields(made):  # type: ignore[arg-type]
        name = value = each.name
        default = ""
        if each.default_factory is not MISSING:
            known[f"MAKE_{name}"], default = each.default_factory, "=ABSENT"
            value = f"MAKE_{name}() if {name} is ABSENT else {name}"
        elif each.default is not MISSING:
            known[f"DEFAULT_{name}"], default = each.default, f"=DEFAULT_{name}"
        if not each.init:
            value = default[1:]
        else:
            given += ["*"] if each.kw_only and "*" not in given else []
            given.append(name + default)
        values[name] = value
    lines = [
        f"def __init__(self, {', '.join(given)}):",
        " if type(self) is not MADE:",
        *(f"  SET(self, {name!r}, {value})" for name, value in values.items()),
        "  return",
        " SET(self, '__class__', OPENED)",
        " try:",
        *(f"  self.{name} = {value}" for name, value in values.items()),
        " finally:",
        "  self.__class__ = MADE",
    ]
    exec("\n".join(lines), known)  # noqa: S102  names of fields only
    made.__init__ = wraps(made.__init__)(known["__init__"])  # type: ignore[method-assign]
    return made


set_default_source(IdSource(random.Random(), SystemClock()))
"""Importing this module lets `Message(...)` generate its id. A simulator's `ID_SOURCE` overrides this default."""


@dataclass(frozen=True, slots=True, order=True)
class Queue:
    """A partition of a topic: the unit of ordering, and of assignment to consumers.

    Queues sort by topic, replica group and id.

        queues = await producer.queues("orders")
        await producer.send(trimq.Message(topic="orders", body=b"a lamp"), queue=queues[0])
    """

    topic: str
    group: str
    """The replica group that stores the queue (RocketMQ's brokerName)."""
    id: int
    """The queue's number within the replica group, starting from 0."""

    @property
    def replica_group(self) -> str:
        """The same as `group`, under a name that cannot be mistaken for a consumer group."""
        return self.group

    def __str__(self) -> str:
        return f"{self.topic}@{self.group}:{self.id}"


class SendStatus(IntEnum):
    """The durability of a stored message.

    Every status means that the message was stored, but only `OK` means that it was flushed and replicated as
    configured. A Raft group returns `OK` or an error, never another status. The values are RocketMQ's response codes.
    """

    OK = 0
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12


@quick_init
@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a successful send: where the message is stored."""

    id: str
    """The message's unique id (UNIQ_KEY)."""
    queue: Queue
    offset: int
    """The message's offset in the queue, or -1 for a duplicate whose first copy has expired from the log."""
    status: SendStatus
    duplicate: bool
    """True if the message was already stored, so that this send was deduplicated."""
    at: datetime
    """The time at which the response arrived, by the client's clock."""
    offset_id: str = ""
    """RocketMQ's offset message id (broker address and log position), as returned by the broker."""
    leader: str = ""
    """The `ip:port` of the broker that responded."""
    recall_handle: str = ""
    """The handle that `Producer.recall` uses to cancel a message that was sent with `delay` or `at`."""
    body_differs: bool | None = None
    """For the repeat of an idempotency key, whether its body differs from the one that is stored.

    None for other sends, and if the broker cannot tell. A batch or an atomic send is compared as a whole.
    """


class BodyReader:
    """A mixin that decodes the `body` attribute as text or JSON."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def _bytes(self) -> bytes: ...

    else:
        _bytes = property(attrgetter("body"))

    @property
    def text(self) -> str:
        """The body, decoded as UTF-8. Raises `InvalidBody` if it is not valid UTF-8."""
        try:
            return self._bytes.decode()
        except UnicodeDecodeError as error:
            raise InvalidBody(f"the body is not valid UTF-8: {error}") from error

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
        decode = decoder(type)
        try:
            return decode(self._bytes.removeprefix(BOM_UTF8))
        except (ValueError, RecursionError) as error:
            wanted = "JSON" if type is Any else f"{getattr(type, '__name__', type)}"
            raise InvalidBody(f"cannot decode the body as {wanted}: {explain(error)}") from error


class MessageFields(TypedDict, total=False):
    """The keyword arguments of `Client.send`: the optional fields of `Message`, and a content type."""

    tag: str | None
    keys: Sequence[str]
    order_key: str | None
    lite_topic: str | None
    delay: timedelta | None
    at: datetime | None
    delay_level: int | None
    priority: int | None
    ttl: timedelta | None
    properties: Mapping[str, str]
    id: str
    flag: int
    idempotency_key: str | None
    require_same_body: bool
    content_type: str | None


@quick_init
@dataclass(frozen=True, slots=True, kw_only=True)
class Message(BodyReader):
    """An immutable message to send.

        message = trimq.Message(topic="orders", body=b"a lamp", tag="paid", order_key="customer-7")
        await producer.send(message)

    The body must be bytes; use `Message.of` for text and objects. Set at most one of `delay`, `at` and `delay_level`. A
    delayed message is never delivered early.

    Each `Message` has a unique `id`. If a send ends with `SendUnknown`, send the *same object* again: its replica group
    deduplicates it, so it is stored once.
    """

    topic: str
    body: bytes
    tag: str | None = None
    """A label that consumers can filter by; see `Tag`."""
    keys: Sequence[str] = ()
    """Values for finding the message later, such as an order number. Each is indexed, and must not contain spaces."""
    order_key: str | None = None
    """Messages with the same order key go to the same queue, and so stay in order."""
    lite_topic: str | None = None
    """The message's channel in a topic created with `lite=True` (see `Client.lite`). It also acts as the order key."""
    delay: timedelta | None = None
    """Deliver the message this long after the broker accepts it, with millisecond precision."""
    at: datetime | None = None
    """Deliver the message at this time, by the broker's clock, or immediately if the time is in the past.

    RocketMQ brokers before 5.0 support neither `at` nor `delay`, and a send to them raises `BadRequest`.
    """
    delay_level: int | None = None
    """Deliver the message after one of the broker's `messageDelayLevel` delays, numbered from 1.

    All RocketMQ versions support this.
    """
    priority: int | None = None
    """The priority, 0 or higher, in a topic created with `priority=True`. Pop consumers get higher ones first."""
    ttl: timedelta | None = None
    """The time to live, counted from the send and including any delay. trimq brokers do not deliver it afterwards."""
    properties: Mapping[str, str] = field(default_factory=dict)
    """Application-defined headers. RocketMQ's system property names (`TAGS`, `KEYS`, ...) are rejected."""
    id: str = field(default_factory=new_message_id)
    """The message's unique id, which is generated by default."""
    flag: int = 0
    """RocketMQ's 32-bit application flag, which is passed through unchanged."""
    idempotency_key: str | None = None
    """Within the topic's window, a later send with this key stores nothing, and returns the first one's receipt."""
    require_same_body: bool = False
    """Raise `BadRequest` if this repeats an idempotency key, unless the broker confirms that the body is the same."""
    _sent_to: Queue | None = field(default=None, init=False, repr=False, compare=False)
    """The queue to which the message was first transmitted. Set by the producer."""
    _sent_through: str = field(default="", init=False, repr=False, compare=False)
    """The replica group of the last atomic send, which a logical queue in `_sent_to` does not identify."""
    _carried: Mapping[str, str] | None = field(default=None, init=False, repr=False, compare=False)
    """System properties that the library adds, such as a request's correlation id."""

    @staticmethod
    def of(topic: str, body: object, /, **fields: Unpack[MessageFields]) -> Message:
        """Create a message from any body that `Client.send` accepts: bytes, text (as UTF-8) or an object (as JSON).

        For example:

            message = trimq.Message.of("orders", {"id": 42, "amount": 30}, tag="paid")
        """
        given: object = topic
        if isinstance(given, Message) or isinstance(body, Message):
            raise BadRequest(
                "this call takes a topic and a body, not a Message",
                advice='write mq.send("orders", body, tag=...), or pass the Message to a producer from mq.producer()',
            )
        data, content_type = encode(body)
        rest: dict[str, Any] = {**fields}
        properties = rest.get("properties", {})
        if explicit := rest.pop("content_type", None):
            rest["properties"] = {**properties, CONTENT_TYPE: explicit}
        elif content_type is not None:
            rest["properties"] = {CONTENT_TYPE: content_type, **properties}
        return Message(topic=topic, body=data, **rest)

    @property
    def content_type(self) -> str | None:
        """The body's media type, or None if the sender set none. Objects are sent as `application/json`."""
        return self.properties.get(CONTENT_TYPE)


@dataclass(frozen=True, slots=True)
class Tag:
    """A filter that selects messages by tag: `Tag("paid")`, `Tag("paid || cancelled")`, or `Tag("*")` for all.

    For example:

        async with mq.subscribe("orders", group="billing", filter=trimq.Tag("paid || cancelled")) as orders:
            await orders.run(handle)
    """

    expression: str = "*"

    @property
    def names(self) -> frozenset[str]:
        """The tags in the expression. Empty if it matches all messages."""
        return frozenset(tags_in(self.expression))


@dataclass(frozen=True, slots=True)
class Sql:
    """A SQL92 filter on message properties, evaluated by the broker: `Sql("price > 10 AND colour = 'red'")`.

    For example:

        await mq.send("orders", {"id": 42, "amount": 30}, properties={"country": "PT"})
        iberian = trimq.Sql("country IN ('PT', 'ES')")
        async with mq.subscribe("orders", group="iberia", filter=iberian, start=trimq.Start.FIRST) as orders:
            await orders.run(handle)
    """

    expression: str


Filter: TypeAlias = "Tag | Sql"
"""What a consumer selects messages by."""

EVERYTHING = Tag("*")
"""The filter that matches every message."""


class Start(Enum):
    """The position at which a consumer group starts in a queue that it has never read.

    For example:

        async with mq.subscribe("orders", group="audit", start=trimq.Start.FIRST) as orders:
            await orders.run(handle)
    """

    FIRST = "first"
    """Start at the oldest retained message."""
    LAST = "last"
    """Start after the newest message, which skips all existing messages."""


Position: TypeAlias = "int | Start | datetime"
"""A position in a queue: an offset, the start or end, or the first message stored at or after a time."""


def _pause(after: object) -> timedelta:
    """Validate a delay early, so that a bad one fails a single handler and not the whole consumer."""
    if not isinstance(after, timedelta):
        raise BadRequest(f"after must be a timedelta, got {type(after).__name__}", advice="pass timedelta(seconds=...)")
    return max(after, timedelta(0))  # `deadline - now` may have passed


class Retry(Exception):
    """Raise this in a handler, or in a message's `async with` block, to retry the message later.

        async with message:
            raise trimq.Retry("the bank is busy", after=timedelta(minutes=5))

    The delivery counts as a failed attempt.

    Args:
        reason: Why the attempt failed.
        after: The delay before the retry. By default the consumer group's retry policy applies, which backs off from 10
            s to 2 h unless it was changed. For a push consumer it is at most 2 h, and a RocketMQ broker rounds it up to
            a delay level (1 s, 5 s, 10 s, 30 s, 1 min, ...).
    """

    after: timedelta | None = None  # for a subclass that does not call this constructor

    def __init__(self, reason: str = "", *, after: timedelta | None = None) -> None:
        super().__init__(reason)
        self.after = None if after is None else _pause(after)


class Suspend(Exception):
    """Raise this in a handler, or in a message's `async with` block, to postpone the message without using an attempt.

        async with message:
            raise trimq.Suspend("the warehouse is closed", after=timedelta(minutes=30))

    The message is redelivered after the delay `after`. An ordered consumer pauses the whole queue meanwhile, like
    RocketMQ's SUSPEND_CURRENT_QUEUE_A_MOMENT.
    """

    after = timedelta(seconds=1)

    def __init__(self, reason: str = "", *, after: timedelta = timedelta(seconds=1)) -> None:
        super().__init__(reason)
        self.after = _pause(after)


class DeadLetter(Exception):
    """Raise this in a handler, or in a message's `async with` block, if the message can never be processed.

        async with message:
            raise trimq.DeadLetter("no such customer")

    The message moves to the consumer group's dead-letter queue, with `reason`, and is not retried.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason


class InvalidBody(DeadLetter, ValueError):
    """Raised when a message body cannot be decoded as requested.

        try:
            orders = message.json(list[Order])
        except trimq.InvalidBody as error:
            print("not a list of orders:", error)

    A retry cannot help, so the message becomes a dead letter if the handler does not catch this.
    """


OUTCOMES = Retry, Suspend, DeadLetter


def raise_if_outcome(result: object) -> object:
    """Return a handler's result, but raise it if it is a `Retry`, `Suspend` or `DeadLetter`, or such a class.

    Otherwise `return Retry()` would acknowledge the message.
    """
    if isinstance(result, OUTCOMES):
        raise result
    if isinstance(result, type) and issubclass(result, OUTCOMES):
        raise result
    return result


def outcome_of(error: Exception) -> Outcome:
    """Return what a handler asks for by raising this."""
    is_decision = isinstance(error, OUTCOMES) and not (error.__cause__ or error.__context__)
    cause = Failure.of(error, "" if is_decision else tracebacks.text_of(error))
    if isinstance(error, DeadLetter):
        return Outcome(Ending.DEAD, cause)
    if isinstance(error, Suspend):
        return Outcome(Ending.RELEASE, cause, error.after.total_seconds())
    return _retry(cause, error.after if isinstance(error, Retry) else None)


def _retry(cause: Failure, after: timedelta | None) -> Outcome:
    if after is None:
        return Outcome(Ending.RETRY, cause)
    return Outcome(Ending.RETRY, cause, _pause(after).total_seconds(), has_own_delay=True)


class MessageOwner(Protocol):
    """The delivery of a message, which acts on its outcome. See `trimq.client.attempt.Attempt`."""

    @property
    def consumer_group(self) -> str: ...

    @property
    def is_returned(self) -> bool: ...

    def entered(self) -> None: ...

    async def settle(self, message: Received, outcome: Outcome) -> bool: ...

    async def leave(self, message: Received, outcome: Outcome | None, *, is_stated: bool) -> None: ...

    async def extend(self, message: Received, by: timedelta) -> None: ...

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None: ...


@quick_init
@dataclass(frozen=True, slots=True, kw_only=True)
class Received(Message):
    """A message that was read from a queue.

    Process it in an `async with` block:

        async for message in consumer:
            async with message:
                print(message.json())

    The way that the block ends determines what happens to the message:

    - Normal exit: it is acknowledged.
    - `Retry`, `Suspend` or `DeadLetter`: it is retried, postponed or dead-lettered.
    - Any other exception: the exception is logged, and the message is retried. After the last attempt it becomes a dead
      letter.
    - Cancellation: it stays unacknowledged, and is redelivered to this consumer or another.

    The block suppresses these exceptions, but not cancellation. It does not raise if the broker is unavailable: a
    popped message's block retries until the invisible time ends, and then logs a warning.

    Instead of using a block, you can call `ack`, `retry`, `release` or `dead_letter`.
    """

    queue: Queue
    """The queue that the message was read from. Even if it is a retry queue, `topic` is the original topic.
    """
    offset: int
    """The message's offset in `queue`."""
    attempt: int
    """The delivery attempt: 1 for the first delivery, and one more for each retry."""
    position: int
    """The message's position in the replica group's log."""
    born_ms: int
    stored_ms: int
    born_host_bytes: bytes
    offset_id: str
    """RocketMQ's offset message id."""
    all_properties: dict[str, str] = field(repr=False)
    """All stored properties, including RocketMQ's system properties."""
    _home: MessageOwner = field(repr=False, compare=False)
    _operation: Operation | None = field(default=None, init=False, repr=False, compare=False)
    """The telemetry context and span, while the message's block runs."""

    @property
    def born_at(self) -> datetime:
        """The time at which the producer sent the message, by the producer's clock, in UTC."""
        return from_ms(self.born_ms)

    @property
    def stored_at(self) -> datetime:
        """The time at which the message was stored, by the leader's clock, in UTC."""
        return from_ms(self.stored_ms)

    @property
    def born_host(self) -> str:
        """The producer's `ip:port`, as seen by the broker."""
        return host_text(self.born_host_bytes)

    async def ack(self) -> bool:
        """Acknowledge the message, which marks it as processed. Acknowledging twice is harmless.

            was_in_time = await message.ack()

        Returns:
            For a pop consumer, True once the acknowledgement is durable, and False if it came too late, so that the
            message will be redelivered. The result is also False if the topic or consumer group was deleted.
            For a push consumer, False if the queue was revoked or its offset was reset since the delivery.
            False, and no effect, after the message has failed or was released.

        Raises:
            TrimqError: if the outcome is unknown.
        """
        if self.attempt > 1 and not self._home.is_returned:
            self._report_recovery()
        return await self._home.settle(self, DONE)

    def _report_recovery(self) -> None:
        """Report that the application has this message again, unless a worker only stores it as a job's result."""
        group = self._home.consumer_group
        if not (group.endswith(RESULTS_SUFFIX) and self.queue.topic == dlq_topic(group.removesuffix(RESULTS_SUFFIX))):
            report_recovery(self.id)

    async def extend(self, by: timedelta) -> None:
        """Keep a popped message invisible to other consumers until `by` from now.

            await message.extend(timedelta(minutes=10))

        This does nothing for a push consumer, which holds its messages for as long as it owns their queue.

        Raises:
            BadRequest: if the invisible time has already expired, or `by` is not between 0 and 12 hours.
            TrimqError: if the request fails.
        """
        await self._home.extend(self, by)

    async def retry(self, after: timedelta | None = None) -> None:
        """Count this attempt as failed, and have the message redelivered later. See `Retry` for `after`.

            await message.retry(after=timedelta(minutes=5))

        Only the first outcome of a delivery counts. If the call is cancelled, the message is still redelivered.

        Raises:
            TrimqError: if the broker did not accept the request.
        """
        await self._home.settle(self, _retry(Failure(), after))

    async def release(self, after: timedelta = timedelta(0)) -> None:
        """Return the message unprocessed. It is redelivered after the delay `after`, without using an attempt.

            await message.release(after=timedelta(seconds=30))

        A popped message may then go to any member of the group. A push consumer's message goes to the same consumer.

        Raises:
            TrimqError: if the request fails.
        """
        await self._home.settle(self, Outcome(Ending.RELEASE, delay_s=_pause(after).total_seconds()))

    async def dead_letter(self, reason: str = "") -> None:
        """Move the message to the consumer group's dead-letter queue, with the first 1,024 bytes of `reason`.

            await message.dead_letter("no such customer")

        This also works after `ack`, for a message that must not run twice.
        """
        await self._home.settle(self, Outcome(Ending.DEAD, Failure(reason)))

    @property
    def wants_reply(self) -> bool:
        """True if the message is a request, whose sender expects a `reply`."""
        return CORRELATION_ID in self.all_properties and REPLY_TO_CLIENT in self.all_properties

    async def reply(self, body: object, *, tag: str | None = None, properties: Mapping[str, str] | None = None) -> None:
        """Reply to a request from `Client.request`, and wait until the requesting client has received the reply.

            async with request:
                await request.reply({"price": 30})

        `body` is encoded as in `Client.send`. The reply is retried until the caller's deadline.

        Raises:
            BadRequest: if the message is not a request.
            BrokerError: if the requesting client has disconnected.
        """
        reply = Message.of(self.topic, body, properties=properties or {})
        await self._home.reply(self, reply.body, tag, reply.properties)

    def _begin_operation(self) -> Operation | None:
        if API not in sys.modules:
            return None
        return begin_processing(self, self.all_properties, self._home.consumer_group, self.queue.id)

    async def __aenter__(self) -> Self:
        self._home.entered()
        if API in sys.modules:
            object.__setattr__(self, "_operation", self._begin_operation())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        outcome, is_stated = None, False  # as if it is cancelled, or the process is exiting
        try:
            if error is None:
                outcome = DONE
                if self.attempt > 1 and not self._home.is_returned:
                    self._report_recovery()
            elif isinstance(error, Exception):
                outcome, is_stated = outcome_of(error), isinstance(error, OUTCOMES)
                if not is_stated:
                    self._report_failure(error)
        finally:
            try:
                await self._home.leave(self, outcome, is_stated=is_stated)
            finally:
                if self._operation is not None:
                    self._operation.end(None if isinstance(error, Suspend) else error)
                    object.__setattr__(self, "_operation", None)
        return error is not None and outcome is not None

    def _report_failure(self, error: Exception) -> None:
        report_failure(error, self.id)
        log.warning(
            "handler failed, the message will be retried or dead-lettered",
            extra={"topic": self.topic, "id": self.id, "queue": str(self.queue), "attempt": self.attempt},
            exc_info=tracebacks.exc_info_of(error),
        )


@dataclass(frozen=True, slots=True)
class Batch:
    """The result of one read from a queue."""

    messages: Sequence[Received]
    next_offset: int
    """The offset to read next. It can be well past the last message, if the filter skipped some."""
    first_offset: int
    """The oldest retained offset of the queue."""
    end_offset: int
    """The offset after the newest message of the queue."""


@dataclass(frozen=True, slots=True)
class Rebalance:
    """A change in the queues that are assigned to a consumer."""

    gained: frozenset[Queue]
    lost: frozenset[Queue]
    assignment: frozenset[Queue]
    """All queues that are assigned after the change."""


@dataclass(frozen=True, slots=True)
class Timed:
    """A delayed message that has not been delivered yet."""

    id: str
    topic: str
    group: str
    """The replica group that stores it."""
    queue: int
    """The id of the queue that it will be delivered to."""
    due: datetime
    keys: tuple[str, ...]
    tag: str | None
    sent: datetime
    """The time at which it was sent, by the producer's clock."""
    body_bytes: int
    rolled: int
    """The number of times that it was rolled over, which happens to messages that wait for more than 36 hours."""
    recall_handle: str


_LATEST_MS = 32_503_680_000_000
"""The year 3000, which every platform can convert."""


def from_ms(ms: int) -> datetime:
    """Convert Unix milliseconds to a UTC datetime. The value is clamped, since a producer can send any timestamp."""
    return datetime.fromtimestamp(min(max(ms, 0), _LATEST_MS) / 1000, tz=UTC)


def to_ms(when: datetime) -> int:
    """Convert a datetime to Unix milliseconds. A naive datetime is local time, as in `datetime.timestamp`."""
    return round(when.timestamp() * 1000)
