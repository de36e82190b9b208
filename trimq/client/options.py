"""Options for producers and consumers, as frozen dataclasses that are validated on construction.

The fields of each class are the arguments of the method that opens the object (`Client.producer`, `subscribe`, `pop`,
`pull`, and their `trimq.blocking` forms). `takes` gives the method their names, types and defaults, and appends the
class's docstring to the method's. To add an option, add a field here and describe it in the docstring.
"""

from __future__ import annotations

import inspect
import json
import os
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import datetime
from functools import wraps
from math import inf
from typing import Concatenate, Literal, ParamSpec, TypedDict, TypeVar, cast

from trimq.client.model import EVERYTHING, Filter, Sql, Start, Tag
from trimq.client.transactions import Checker
from trimq.errors import BadRequest
from trimq.logs import library_log
from trimq.message.allocation import AllocationStrategy, Averagely
from trimq.message.compression import compress
from trimq.message.names import check_group, check_pattern, check_topic
from trimq.message.retry import DefaultLimit
from trimq.message.tags import EXPRESSION_BYTES_MAX, EXPRESSION_MAX

__all__ = [
    "DEFAULT_ATTEMPTS",
    "DEFAULT_PROCESS_S",
    "ConnectOptions",
    "ConsumerOptions",
    "Limits",
    "PopOptions",
    "ProducerOptions",
    "PullOptions",
    "PushOptions",
    "SendingOptions",
    "takes",
]

log = library_log(__name__)

DEFAULT_PRODUCER = "DEFAULT_PRODUCER"

SHARED_GROUPS = frozenset({DEFAULT_PRODUCER, "CLIENT_INNER_PRODUCER"})
"""Producer groups that many applications share. A transaction check for one could reach the wrong application."""

INVISIBLE_MAX_S = 12 * 3600.0
"""The longest invisible time that one request can set for a popped message."""


DEFAULT_ATTEMPTS: int = DefaultLimit(16)
"""The attempt limit, unless the consumer group's retry policy sets one."""


class _DefaultSeconds(float):
    """A time that nobody has set. Its type tells it from the same number passed explicitly."""


DEFAULT_PROCESS_S: float = _DefaultSeconds(900)


class ConnectOptions(TypedDict, total=False):
    """The keyword arguments of `trimq.connect`, for functions that pass them on."""

    default_timeout: float
    client_id: str | None
    trace: bool | str
    user: str | None
    secret: str | None
    tls: bool | str | ssl.SSLContext | None


class SendingOptions(TypedDict, total=False):
    """The keyword arguments of `Client.producer` other than `check`, for functions that pass them on."""

    idempotent: bool
    compress_over: int
    compression: Literal["zlib", "lz4", "zstd"]
    max_in_flight: int
    auto_batch: bool


@dataclass(frozen=True)
class ProducerOptions:
    """Options for a producer.

    Args:
        group: The producer group, which operators see. Transactions need a dedicated one.
        idempotent: Deduplicate the producer's internal retries. Requires trimq brokers.
        compress_over: Compress bodies of at least this many bytes.
        compression: The compression algorithm. lz4 and zstd need the package extra `compression`, and RocketMQ
            consumers before version 4.9.4 cannot read them.
        max_in_flight: Backpressure limit. `send` blocks while this many messages are unacknowledged.
        auto_batch: Batch the messages that accumulate while a request is in flight.
        check: The callback that returns the `Outcome` of a transaction of this group when a broker queries it (see
            `Transaction`). Keep such a producer open, so that brokers can reach it.
    """

    group: str = DEFAULT_PRODUCER
    _: KW_ONLY
    idempotent: bool = True
    compress_over: int = 4096
    """RocketMQ's compressMsgBodyOverHowmuch."""
    compression: Literal["zlib", "lz4", "zstd"] = "zlib"
    max_in_flight: int = 1000
    auto_batch: bool = True
    check: Checker | None = None

    def __post_init__(self) -> None:
        check_group(self.group)
        compress(b"", self.compression)  # fail early if it is unknown or its library is missing
        if self.check is not None and self.group in SHARED_GROUPS:
            raise BadRequest(f"transactions need a dedicated producer group, not {self.group!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Flow control limits for a push consumer.

        limits = trimq.Limits(messages=32, per_second=100)
        async with mq.subscribe("orders", group="billing", limits=limits) as orders:
            await orders.run(handle)

    The consumer stops fetching when it reaches `messages`, `bytes` or `span`, and resumes when there is capacity again.
    Memory use is therefore bounded, and a slow handler only slows down fetching.
    """

    messages: int = 256
    """The number of messages buffered, shared among the queues but at least 8 for each (cf. pullThresholdForQueue)."""
    bytes: int = 64 << 20
    """The total size of the buffered bodies across all queues (RocketMQ's pullThresholdSizeForQueue)."""
    span: int = 2_000
    """The largest offset distance between the first and last unfinished message of a queue.

    A stuck message blocks its queue at this distance, which limits how much is redelivered after a restart. Ordered
    consumers ignore it. This is RocketMQ's consumeConcurrentlyMaxSpan.
    """
    per_second: float = inf
    """The rate limit, in messages delivered to the application per second."""
    process_s: float = DEFAULT_PROCESS_S
    """The handler timeout in seconds (RocketMQ's consumeTimeout). Ordered and broadcast consumers have one only if
    `Client.subscribe` is given `process_s`.

    If you set it, `run` cancels an async handler after it, and the attempt has failed. Otherwise, and for a thread, the
    message fails after a grace period of the same length, but at most 60 s, and the handler's outcome is then ignored.
    """

    def __post_init__(self) -> None:
        if self.messages < 1 or self.bytes < 1 or self.span < 1 or not self.per_second > 0 or not self.process_s > 0:
            raise BadRequest(f"every limit must be positive, got {self}")


@dataclass(frozen=True)
class ConsumerOptions:
    """The options that push and pop consumers share."""

    topic: str | Sequence[str] | Mapping[str, Filter]
    _: KW_ONLY
    group: str
    filter: Filter = EVERYTHING
    ordered: bool | Literal["key"] = False
    start: Start | datetime = Start.LAST
    max_attempts: int = DEFAULT_ATTEMPTS
    strict_filter: bool = False
    topics: Mapping[str, Filter] = field(init=False)
    """The filter for each topic, derived from `topic` and `filter`."""
    patterns: Mapping[str, Filter] = field(init=False)
    """The filter for each topic pattern, which is a name that contains `*`."""

    def __post_init__(self) -> None:
        named = [self.topic] if isinstance(self.topic, str) else self.topic
        topics = dict(named) if isinstance(named, Mapping) else dict.fromkeys(named, self.filter)
        object.__setattr__(self, "topics", {name: each for name, each in topics.items() if "*" not in name})
        object.__setattr__(self, "patterns", {name: each for name, each in topics.items() if "*" in name})
        check_group(self.group)
        for topic, wanted in topics.items():
            (check_pattern if "*" in topic else check_topic)(topic)
            if not isinstance(wanted, Tag | Sql):
                raise BadRequest(f"filter={wanted!r}", advice='pass trimq.Tag("paid") or trimq.Sql("n > 1")')
            if isinstance(wanted, Tag):
                _check_length(wanted.expression)
        if isinstance(self.start, str):
            raise BadRequest(f"start={self.start!r}", advice="pass trimq.Start.FIRST, trimq.Start.LAST or a datetime")
        if isinstance(self.ordered, str) and cast(str, self.ordered) not in ("", "key"):  # released versions accept it
            log.warning('ordered=%r counts as True, which orders whole queues: pass True, or "key"', self.ordered)
        if self.strict_filter and self.patterns:
            raise BadRequest("strict_filter cannot check the filters of patterns", advice="name the topics")
        if not topics or self.max_attempts < 1:
            raise BadRequest(
                f"a consumer needs at least one topic and one attempt, got topics={sorted(topics)} and "
                f"max_attempts={self.max_attempts}"
            )

    @classmethod
    def is_default(cls, name: str, value: object) -> bool:
        """Return whether passing this option has the same effect as omitting it."""
        default = getattr(cls, name)
        if isinstance(value, Limits):
            return value == default and value.process_s is DEFAULT_PROCESS_S
        return value is default if name == "max_attempts" else bool(value == default)

    @property
    def in_queue_order(self) -> bool:
        return bool(self.ordered) and self.ordered != "key"


@dataclass(frozen=True)
class PushOptions(ConsumerOptions):
    """Options for a push consumer.

    Args:
        topic: A topic name, a sequence of names, or a mapping from names to filters. A name with `*` matches topics by
            pattern, including those that are created later.
        group: The consumer group.
        filter: A `Tag` or `Sql` filter for all topics. Ignored if `topic` is a mapping.
        ordered: Deliver the messages of each queue one at a time, in order.
        start: Where to start in a queue that the group has never read: `Start.FIRST`, `Start.LAST` or a time. A queue
            that is added later is always read from its first message.
        max_attempts: The number of failed deliveries after which a message becomes a dead letter. The group's retry
            policy overrides the default.
        strict_filter: Raise `BadRequest`, instead of logging a warning, if other members subscribe differently.
        mode: With "cluster", the members share the messages. With "broadcast", every member receives all of them.
        prefetch: Shorthand for `Limits(messages=...)`.
        process_s: Shorthand for `Limits(process_s=...)` that also applies to ordered and broadcast consumers.
        limits: Flow control; see `Limits`.
        allocation: The strategy that assigns queues to members. It must be the same for all members.
        offsets_file: The file in which a broadcast member stores its offsets between runs.
    """

    _: KW_ONLY
    mode: Literal["cluster", "broadcast"] = "cluster"
    prefetch: int | None = None
    process_s: float | None = None
    limits: Limits = Limits()
    allocation: AllocationStrategy = Averagely()  # noqa: RUF009  (frozen)
    offsets_file: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        if self.mode not in ("cluster", "broadcast"):
            raise BadRequest(f'mode must be "cluster" or "broadcast", got {self.mode!r}')
        if self.prefetch is not None:
            object.__setattr__(self, "limits", replace(self.limits, messages=self.prefetch))
        if self.process_s is not None:
            object.__setattr__(self, "limits", replace(self.limits, process_s=self.process_s))
        super().__post_init__()
        if self.ordered == "key":
            raise BadRequest('ordered="key" needs a pop consumer', advice="use mq.pop, or pop=True in App.on")
        if self.offsets_file is not None and not self.broadcast:
            raise BadRequest("offsets_file requires mode='broadcast'; in cluster mode the brokers store the offsets")

    @property
    def broadcast(self) -> bool:
        """True if every member reads every queue and tracks its own offsets."""
        return self.mode == "broadcast"

    @property
    def handler_timeout_s(self) -> float:
        """The time limit of a handler, which is infinite if there is none."""
        if self.process_s is None and (self.ordered or self.broadcast):
            return inf
        return self.limits.process_s

    @property
    def cancel_after_s(self) -> float:
        """When `run` cancels a handler. Only a limit that the application has chosen ends its work."""
        return inf if isinstance(self.handler_timeout_s, _DefaultSeconds) else self.handler_timeout_s

    @property
    def has_unused_timeout(self) -> bool:
        """Whether `Limits.process_s` was set for a mode to which it does not apply."""
        limit_s = self.limits.process_s
        return not isinstance(limit_s, _DefaultSeconds) and limit_s != self.handler_timeout_s


@dataclass(frozen=True)
class PopOptions(ConsumerOptions):
    """Options for a pop consumer.

    Args:
        topic: A topic name, a sequence of names, or a mapping from names to filters. A name with `*` matches topics by
            pattern.
        group: The consumer group.
        filter: A `Tag` or `Sql` filter for all topics. Ignored if `topic` is a mapping. All members of a group must use
            the same filters.
        ordered: Deliver the messages of each queue in order. No other member gets messages from a queue while some of
            them are in flight. With "key", only messages with the same `order_key` wait for each other.
        start: Where to start in a queue that the group has never read.
        max_attempts: The number of failed attempts after which a message becomes a dead letter. The group's retry
            policy overrides the default.
        strict_filter: Raise `BadRequest`, instead of logging a warning, if other members use a different filter.
        invisible: The visibility timeout in seconds, at most 12 hours. A message that is not acknowledged within this
            time is redelivered.
        prefetch: The most messages to fetch ahead of the handlers, or 0 for none. By default, a consumer with a backlog
            prefetches what it finishes in about 50 ms.
        process_s: The handler timeout in seconds, as `Limits.process_s`. By default there is none.
    """

    _: KW_ONLY
    start: Start = Start.LAST
    invisible: float = 60.0
    prefetch: int | None = None
    process_s: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(cast(object, self.start), datetime):
            log.warning("a pop consumer cannot start at a time, and uses Start.LAST: reset its group instead")
        if self.prefetch is not None and self.prefetch < 0:
            raise BadRequest(f"prefetch must be at least 0, got {self.prefetch}")
        if self.process_s is not None and not self.process_s > 0:
            raise BadRequest(f"process_s must be positive, got {self.process_s}")
        if not 0 < self.invisible <= INVISIBLE_MAX_S:
            raise BadRequest(f"invisible must be positive and at most {INVISIBLE_MAX_S:.0f} s, got {self.invisible}")


@dataclass(frozen=True)
class LiteOptions:
    """Options for a lite consumer.

    Args:
        topic: The parent topic, which was created with `lite=True`.
        group: The consumer group. It must consume only the lite topics of this parent.
        lite_topics: The lite topics to subscribe to initially, or `"*"` for all.
        invisible: The visibility timeout in seconds, as for `Client.pop`.
        max_attempts: The number of failed attempts after which a message becomes a dead letter.
        process_s: The handler timeout in seconds, as for `Client.pop`.
        prefetch: The most messages to fetch ahead of the handlers, as for `Client.pop`.
    """

    topic: str
    _: KW_ONLY
    group: str
    lite_topics: str | Sequence[str] = ()
    invisible: float = 60.0
    max_attempts: int = DEFAULT_ATTEMPTS
    process_s: float | None = None
    prefetch: int | None = None
    pop: PopOptions = field(init=False)

    def __post_init__(self) -> None:
        if isinstance(self.lite_topics, str):
            object.__setattr__(self, "lite_topics", (self.lite_topics,))
        topic = check_topic(self.topic)
        pop = PopOptions(
            topic,
            group=self.group,
            invisible=self.invisible,
            max_attempts=self.max_attempts,
            process_s=self.process_s,
            prefetch=self.prefetch,
        )
        object.__setattr__(self, "pop", pop)


@dataclass(frozen=True)
class PullOptions:
    """Options for a pull consumer.

    Args:
        group: The consumer group under which offsets are committed. It is not needed for reading.
    """

    group: str | None = None

    def __post_init__(self) -> None:
        if self.group is not None:
            check_group(self.group)


Arguments = ParamSpec("Arguments")
Options = TypeVar("Options")
Owner = TypeVar("Owner")
Opened = TypeVar("Opened")


def takes(
    options: Callable[Arguments, Options],
) -> Callable[[Callable[[Owner, Options], Opened]], Callable[Concatenate[Owner, Arguments], Opened]]:
    """Decorate a method that takes an options object, so that callers pass the object's fields as arguments."""
    arguments = inspect.signature(options).parameters.values()

    def decorate(method: Callable[[Owner, Options], Opened]) -> Callable[Concatenate[Owner, Arguments], Opened]:
        @wraps(method)
        def call(self: Owner, /, *args: Arguments.args, **named: Arguments.kwargs) -> Opened:
            return method(self, options(*args, **named))

        of_method = inspect.signature(method)
        owner = next(iter(of_method.parameters.values()))
        call.__signature__ = of_method.replace(parameters=[owner, *arguments])  # type: ignore[attr-defined]
        call.__doc__ = f"{inspect.getdoc(method)}\n\n{inspect.getdoc(options)}"
        return call

    return decorate


def _check_length(tags: str) -> None:
    """Raise `BadRequest` for a tag filter that would spoil every heartbeat, or every read."""
    if len(tags) > EXPRESSION_MAX:
        raise BadRequest(f"a tag filter has at most {EXPRESSION_MAX:,} characters, got {len(tags):,}")
    if (size := len(json.dumps(tags, ensure_ascii=False).encode(errors="replace"))) > EXPRESSION_BYTES_MAX:
        raise BadRequest(f"a tag filter has at most {EXPRESSION_BYTES_MAX:,} bytes as JSON, got {size:,}")
