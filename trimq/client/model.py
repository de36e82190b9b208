"""The words of the client library: messages, queues, receipts, filters, and a message that came.

A `Message` carries its unique id (RocketMQ's UNIQ_KEY) from the moment it is made, and remembers where it was first
sent. That is what makes "send the same Message again" safe: the second attempt goes to the same replica group and
asks it to look the id up before storing anything.

A `Received` message is acknowledged by leaving its block:

    async for message in consumer:
        async with message:
            ...                       # leaving normally acknowledges

Raising `Retry` asks for it again later, `DeadLetter` puts it aside for good, any other exception counts as a failed
attempt (logged, delivered again later, after `max_attempts` dead-lettered). Cancellation does nothing: the message
is delivered again to whoever reads the queue next.

Nothing here opens a connection: a `Received` hands its outcome to its `MessageOwner`, the consumer that it came from.

`quick_init` makes these values three times as fast.
A frozen dataclass sets each field through a call that goes round its own lock. That was a fifth of what a message cost
its sender, and more of what it cost its consumer. Here a new object belongs to an open subclass until its fields are
set, and they are set as those of any other object. The constructor is written for its class, as `dataclasses` writes
its own: one that takes any arguments and hands them on costs as much again.
"""

from __future__ import annotations

import random
import sys
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from datetime import UTC, datetime, timedelta
from enum import Enum, IntEnum
from functools import wraps
from operator import attrgetter
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeAlias, TypedDict, TypeVar, Unpack, overload

from trimq.client.bodies import CONTENT_TYPE, decoder, encode
from trimq.client.callbacks import report_failure, report_recovery
from trimq.client.telemetry import API, Operation, begin_processing
from trimq.errors import BadRequest
from trimq.logs import library_log
from trimq.message.ids import IdSource, host_text, new_message_id, set_default_source
from trimq.message.properties import CORRELATION_ID, REPLY_TO_CLIENT
from trimq.message.retry import Failure
from trimq.remoting.system import SystemClock

__all__ = [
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
    "quick_init",
]

log = library_log(__name__)

T = TypeVar("T")


def quick_init(made: type[T]) -> type[T]:
    """Decorate a dataclass with `frozen` and `slots`. Its subclasses keep the constructor that they have."""
    lock_free = {"__slots__": (), "__setattr__": object.__setattr__, "__delattr__": object.__delattr__}
    opened = type(made.__name__, (made,), lock_free)
    known: dict[str, Any] = {"MADE": made, "OPENED": opened, "SET": object.__setattr__, "ABSENT": MISSING}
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
"""Importing this module makes `Message(...)` work without an id. A simulator's `ID_SOURCE` goes before this default."""


@dataclass(frozen=True, slots=True, order=True)
class Queue:
    """One queue: the unit of order and of assignment. Sorts by topic, replica group, number."""

    topic: str
    group: str
    """The replica group that holds it (RocketMQ's brokerName)."""
    id: int
    """Its number inside the group, from 0."""

    def __str__(self) -> str:
        return f"{self.topic}@{self.group}:{self.id}"


class SendStatus(IntEnum):
    """How safe a stored message is. Everything here means *stored*; only `OK` means replicated as configured.

    The values are RocketMQ's response codes. A Raft group answers `OK` or an error, never one of the others.
    """

    OK = 0
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12


@quick_init
@dataclass(frozen=True, slots=True)
class Receipt:
    """A stored message: where it is."""

    id: str
    """The message's unique id (UNIQ_KEY)."""
    queue: Queue
    offset: int
    """Its place in the queue; -1 when a duplicate's first copy has expired from the log."""
    status: SendStatus
    duplicate: bool
    """True when this send found the message already stored, and stored nothing."""
    at: datetime
    """When the answer came, by this machine's clock."""
    offset_id: str = ""
    """RocketMQ's offset message id (broker address and log position), as the broker gave it."""
    leader: str = ""
    """`ip:port` of the broker that answered."""
    recall_handle: str = ""
    """Of a message with `delay` or `at`: what `Producer.recall` needs to cancel it."""


class BodyReader:
    """Decodes the `body` of the class that inherits it."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def _bytes(self) -> bytes: ...

    else:
        _bytes = property(attrgetter("body"))

    @property
    def text(self) -> str:
        """The body as UTF-8 text. Raises `InvalidBody`."""
        try:
            return self._bytes.decode()
        except UnicodeDecodeError as error:
            raise InvalidBody(f"not a str: {error}") from error

    @overload
    def json(self, type: type[T], /) -> T: ...

    @overload
    def json(self, type: Any = ..., /) -> Any: ...

    def json(self, type: Any = Any, /) -> Any:
        """Decode the body as JSON, and validate it as `type` if one is given. Raises `InvalidBody`.

        `type` is a dataclass, a `TypedDict`, a msgspec or pydantic model, or an annotation such as `list[Order]`.
        """
        decode = decoder(type)
        try:
            return decode(self._bytes.removeprefix(BOM_UTF8))
        except (ValueError, RecursionError) as error:
            wanted = "JSON" if type is Any else f"a {getattr(type, '__name__', type)}"
            raise InvalidBody(f"not {wanted}: {error}") from error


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
    content_type: str | None


@quick_init
@dataclass(frozen=True, slots=True, kw_only=True)
class Message(BodyReader):
    """One message to send. Immutable; sending the *same object* twice stores it once (inside one replica group).

    `order_key`: messages with the same key go to the same queue and keep their order. At most one of `delay`, `at` and
    `delay_level` says when it is delivered; nothing is delivered before its time.
    """

    topic: str
    body: bytes
    tag: str | None = None
    keys: Sequence[str] = ()
    """Business keys, each indexed for look-up. They hold no spaces."""
    order_key: str | None = None
    lite_topic: str | None = None
    """Its channel in a topic that was created with `lite=True` (`Client.lite`). It also serves as the order key."""
    delay: timedelta | None = None
    """Deliver it so long after the broker took it, to the millisecond (RocketMQ: from 5.0 on)."""
    at: datetime | None = None
    """Deliver it at this time, by the broker's clock; a time that is over means at once. An Apache broker before 5.0
    knows neither; the message is not given to it (`BadRequest`)."""
    delay_level: int | None = None
    """Deliver it after the time of one of the broker's delay levels (`messageDelayLevel`), from 1. All versions."""
    priority: int | None = None
    """From 0 on; pop consumers get higher ones first. For a topic that was created with `priority=True`."""
    ttl: timedelta | None = None
    """Time to live: so long after it was sent, brokers of ours stop delivering it. A delay is part of that time."""
    properties: Mapping[str, str] = field(default_factory=dict)
    """The application's own properties. Names of RocketMQ's own (`TAGS`, `KEYS`, ...) are refused."""
    id: str = field(default_factory=new_message_id)
    flag: int = 0
    """RocketMQ's 32-bit user flag, carried as it is."""
    _sent_to: Queue | None = field(default=None, init=False, repr=False, compare=False)
    """Where it was first handed to the wire. Set by the producer, once."""
    _sent_through: str = field(default="", init=False, repr=False, compare=False)
    """The replica group of its last atomic send, which a logical `_sent_to` does not name."""
    _carried: Mapping[str, str] | None = field(default=None, init=False, repr=False, compare=False)
    """Properties of RocketMQ's own that the library sends along (a request's number, say)."""

    @staticmethod
    def of(topic: str, body: object, /, **fields: Unpack[MessageFields]) -> Message:
        """A message with any body that `Client.send` takes: bytes, text as UTF-8, or an object as JSON."""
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
        """The body's media type, if the sender gave one; `application/json` for an object."""
        return self.properties.get(CONTENT_TYPE)


@dataclass(frozen=True, slots=True)
class Tag:
    """Select by tag: `Tag("paid")`, `Tag("paid || cancelled")`, `Tag("*")` for everything."""

    expression: str = "*"

    @property
    def names(self) -> frozenset[str]:
        """The tags named; empty means all."""
        if self.expression.strip() in ("", "*"):
            return frozenset()
        return frozenset(part.strip() for part in self.expression.split("||") if part.strip())


@dataclass(frozen=True, slots=True)
class Sql:
    """Select by a SQL92 condition over properties, evaluated by the broker: `Sql("price > 10 AND colour = 'red'")`."""

    expression: str


Filter: TypeAlias = "Tag | Sql"

EVERYTHING = Tag("*")
"""The filter that drops nothing."""


class Start(Enum):
    """Where to begin in a queue that this consumer group has never read."""

    FIRST = "first"
    """The oldest message still kept."""
    LAST = "last"
    """Behind the newest message there is now: only what comes from here on."""


Position: TypeAlias = "int | Start | datetime"
"""An offset, an end of the queue, or the first message stored at or after a time."""


def _pause(after: object) -> timedelta:
    """Refused where it is raised, a wrong pause fails one handler; where it is used, it would end the consumer."""
    if not isinstance(after, timedelta):
        raise BadRequest(f"after is {type(after).__name__}, not timedelta", advice="pass timedelta(seconds=...)")
    return after


class Retry(Exception):
    """Raise it in a message's block: deliver this message again, after a while.

    `after` is rounded up to one of the broker's delay levels (1 s, 5 s, 10 s, 30 s, 1 min, ...); without it the group's
    retry policy decides, by default from 10 s to 2 h.
    """

    def __init__(self, reason: str = "", *, after: timedelta | None = None) -> None:
        super().__init__(reason)
        self.after = None if after is None else _pause(after)


class Suspend(Exception):
    """Raise it in a message's block: not now. The message comes again after a while, as the same attempt.

    For an ordered consumer the whole queue rests meanwhile (RocketMQ's SUSPEND_CURRENT_QUEUE_A_MOMENT, one second).
    """

    def __init__(self, reason: str = "", *, after: timedelta = timedelta(seconds=1)) -> None:
        super().__init__(reason)
        self.after = _pause(after)


class DeadLetter(Exception):
    """Raise it in a message's block: this message can never be processed; move it to the group's dead letters."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason


class InvalidBody(DeadLetter, ValueError):
    """A body cannot be decoded as requested. No retry can change that, so if uncaught it makes a dead letter."""


class MessageOwner(Protocol):
    """Where a message came from and goes back to: the consumer that handed it out."""

    def entered(self, message: Received) -> None: ...

    def left(self, message: Received) -> None: ...

    async def acknowledge(self, message: Received) -> bool: ...

    async def extend(self, message: Received, by: timedelta) -> None: ...

    async def send_back(self, message: Received, after: timedelta | None, cause: Failure) -> None: ...

    async def put_aside(self, message: Received, cause: Failure) -> None: ...

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None: ...

    async def suspend(self, message: Received, after: timedelta) -> None: ...


@quick_init
@dataclass(frozen=True, slots=True, kw_only=True)
class Received(Message):
    """A message as it was stored."""

    queue: Queue
    """Where it was read; its `topic` stays the original one when it comes back through a retry queue."""
    offset: int
    """Its place in that queue."""
    attempt: int
    """1 for the first delivery, one more for each retry."""
    position: int
    """Its place in the replica group's log."""
    born_ms: int
    stored_ms: int
    born_host_bytes: bytes
    offset_id: str
    """RocketMQ's offset message id."""
    all_properties: dict[str, str] = field(repr=False)
    """Every property as stored, RocketMQ's own included."""
    _home: MessageOwner = field(repr=False, compare=False)
    _operation: Operation | None = field(default=None, init=False, repr=False, compare=False)
    """The telemetry context and span, while the message's block runs."""
    _returned: bool = field(default=False, init=False, repr=False, compare=False)
    """It was retried, released or rejected, so the end of its block does not acknowledge it."""

    @property
    def born_at(self) -> datetime:
        """When the producer made it, by the producer's clock (UTC)."""
        return from_ms(self.born_ms)

    @property
    def stored_at(self) -> datetime:
        """When it was stored, by the leader's clock (UTC)."""
        return from_ms(self.stored_ms)

    @property
    def born_host(self) -> str:
        """`ip:port` of the producer as the broker saw it."""
        return host_text(self.born_host_bytes)

    async def ack(self) -> bool:
        """This message is done with. Acknowledging twice is harmless.

        A pop consumer's acknowledgement is durable when this returns True; False says that it came too late and the
        message comes again. Of one that was acknowledged before, a leader newer than its pop says False as well: it
        cannot tell the two apart. So does one that has deleted the topic or the consumer group. Raises `TrimqError`
        when the outcome is not known.
        """
        if self.attempt > 1:
            report_recovery(self.id)
        return await self._home.acknowledge(self)

    async def extend(self, by: timedelta) -> None:
        """Keep it for so long from now on (pop consumers: longer invisible to others). Raises `TrimqError`.

        What a push consumer holds it holds for as long as it reads the queue: there is nothing to extend.
        """
        await self._home.extend(self, by)

    async def retry(self, after: timedelta | None = None) -> None:
        """Hand it back, to be delivered again later; see `Retry`. Raises `TrimqError` when the broker did not take it.

        Cancelled meanwhile: it stays unacknowledged and is delivered again.
        """
        await self._home.send_back(self, after, Failure())
        object.__setattr__(self, "_returned", True)

    async def release(self, after: timedelta = timedelta(0)) -> None:
        """Give it back unprocessed: it comes again after this time, as the same attempt. Raises `TrimqError`.

        A pop consumer's message then goes to any member of the group, a push consumer's to the same consumer.
        """
        await self._home.suspend(self, _pause(after))
        object.__setattr__(self, "_returned", True)

    async def dead_letter(self, reason: str = "") -> None:
        """Move it to the consumer group's dead letters, which keep the first 1,024 bytes of the reason."""
        await self._home.put_aside(self, Failure(reason))
        object.__setattr__(self, "_returned", True)

    @property
    def wants_reply(self) -> bool:
        """Whether it is a request: somebody waits for `reply`."""
        return CORRELATION_ID in self.all_properties and REPLY_TO_CLIENT in self.all_properties

    async def reply(self, body: object, *, tag: str | None = None, properties: Mapping[str, str] | None = None) -> None:
        """Answer a request (`Client.request`): returns when the client that asked has the reply.

        Sent again until then, as long as the caller's deadline allows. Raises `BadRequest` when nobody waits for one,
        `BrokerError` when the client that asked is gone.
        """
        reply = Message.of(self.topic, body, properties=properties or {})
        await self._home.reply(self, reply.body, tag, reply.properties)

    def _begin_operation(self) -> Operation | None:
        if API not in sys.modules:
            return None
        return begin_processing(self, self.all_properties, getattr(self._home, "consumer_group", ""), self.queue.id)

    async def __aenter__(self) -> Self:
        self._home.entered(self)
        if API in sys.modules:
            object.__setattr__(self, "_operation", self._begin_operation())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        owner = self._home
        try:
            if error is None:
                if self._returned:
                    return False
                if self.attempt > 1:
                    report_recovery(self.id)
                await owner.acknowledge(self)
                return False
            if isinstance(error, DeadLetter):
                await owner.put_aside(self, Failure.of(error))
            elif isinstance(error, Suspend):
                await owner.suspend(self, error.after)
            elif isinstance(error, Retry):
                await owner.send_back(self, error.after, Failure.of(error))
            elif isinstance(error, Exception):
                report_failure(error, self.id)
                log.warning(
                    "handler failed, message is delivered again later",
                    extra={"topic": self.topic, "id": self.id, "queue": str(self.queue), "attempt": self.attempt},
                    exc_info=error,
                )
                await owner.send_back(self, None, Failure.of(error))
            else:
                return False  # cancelled, or the process is going down
            return True
        finally:
            if self._operation is not None:
                self._operation.end(None if isinstance(error, Suspend) else error)
                object.__setattr__(self, "_operation", None)
            owner.left(self)


@dataclass(frozen=True, slots=True)
class Batch:
    """What one read of a queue gave."""

    messages: Sequence[Received]
    next_offset: int
    """Read on from here. It may be past the last message when the filter dropped some."""
    first_offset: int
    """The oldest offset still kept."""
    end_offset: int
    """One past the newest."""


@dataclass(frozen=True, slots=True)
class Rebalance:
    """A change of the queues that a consumer holds."""

    gained: frozenset[Queue]
    lost: frozenset[Queue]
    assignment: frozenset[Queue]
    """All queues held after the change."""


@dataclass(frozen=True, slots=True)
class Timed:
    """A message that waits for its time."""

    id: str
    topic: str
    group: str
    """The replica group that holds it."""
    queue: int
    """Where it goes."""
    due: datetime
    keys: tuple[str, ...]
    tag: str | None
    sent: datetime
    """When its producer made it, by the producer's clock."""
    body_bytes: int
    rolled: int
    """How often it was placed anew: messages that wait for more than 36 hours are."""
    recall_handle: str


_LATEST_MS = 32_503_680_000_000
"""The year 3000, which every platform can convert."""


def from_ms(ms: int) -> datetime:
    """Milliseconds since 1970 as an aware UTC time. A producer may claim any birth time, so it is clamped."""
    return datetime.fromtimestamp(min(max(ms, 0), _LATEST_MS) / 1000, tz=UTC)


def to_ms(when: datetime) -> int:
    """Milliseconds since 1970; a naive time is taken as local time, as `datetime.timestamp` does."""
    return round(when.timestamp() * 1000)
