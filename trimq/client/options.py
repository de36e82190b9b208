"""What a producer or a consumer is told when it is opened: one frozen value, made once and handed on as it is.

The fields of a value are the arguments of the method that makes it (`Client.producer`, `subscribe`, `pop`, `pull`, and
those of `trimq.blocking`): `takes` gives the method their names, types and defaults. So a new option is a field here,
with its words in the docstring, and a line where it is used.

Values that make no sense are refused when the options are made.
"""

from __future__ import annotations

import inspect
import os
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import datetime
from functools import wraps
from math import inf
from typing import Concatenate, Literal, ParamSpec, TypedDict, TypeVar

from trimq.client.model import EVERYTHING, Filter, Sql, Start, Tag
from trimq.client.transactions import Checker
from trimq.errors import BadRequest
from trimq.message.allocation import AllocationStrategy, Averagely
from trimq.message.compression import compress
from trimq.message.names import check_group, check_pattern, check_topic

__all__ = [
    "DEFAULT_ATTEMPTS",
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

DEFAULT_PRODUCER = "DEFAULT_PRODUCER"

SHARED_GROUPS = frozenset({DEFAULT_PRODUCER, "CLIENT_INNER_PRODUCER"})
"""Everybody's: a broker that asks one of them about a transaction asks the wrong application."""

INVISIBLE_MAX_S = 12 * 3600.0
"""How long a popped message may be kept from others at a time."""


class _DefaultLimit(int):
    """A default that can be told from the same number given as an argument."""


DEFAULT_ATTEMPTS: int = _DefaultLimit(16)
"""Applies unless the consumer group has a limit of its own."""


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
    """`idempotent`: repetitions inside are stored once (brokers of ours). `compress_over`: bodies of at least so
    many bytes are compressed. `compression`: how; consumers from before RocketMQ 5 read zlib only, lz4 and zstd
    need the extra `compression`. `max_in_flight`: messages without an outcome; above it `send` waits.
    `auto_batch`: messages that queue up while a request is in flight travel together. `check`: says what became of
    a transaction of this group (`Producer.transaction`) when a broker asks; keep such a producer open, so that
    there is somebody to ask.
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
        compress(b"", self.compression)  # unknown, or its library is missing: say so now
        if self.check is not None and self.group in SHARED_GROUPS:
            raise BadRequest(f"transactions need a producer group of their own, not {self.group!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How much a push consumer takes on at once: RocketMQ's flow control, in one value.

    Reading stops at whichever bound is reached first and goes on when there is room again, so memory is bounded and a
    slow handler holds back the reads and nothing else.
    """

    messages: int = 256
    """Messages held in memory, all queues together (RocketMQ's pullThresholdForQueue, 1000 for each there)."""
    bytes: int = 64 << 20
    """Their bodies, all queues together (pullThresholdSizeForQueue)."""
    span: int = 2_000
    """Offsets between the first and the last unfinished message of a queue (consumeConcurrentlyMaxSpan): one message
    that hangs stops its queue here, so that a restart repeats no more than that. Not for ordered consumers."""
    per_second: float = inf
    """Messages handed out, at most."""
    process_s: float = 900.0
    """A message that is in a handler for longer comes again elsewhere, and what the handler says then counts no more
    (RocketMQ's consumeTimeout). Not for ordered consumers."""

    def __post_init__(self) -> None:
        if self.messages < 1 or self.bytes < 1 or self.span < 1 or not self.per_second > 0 or not self.process_s > 0:
            raise BadRequest(f"{self}: every limit has to be above 0")


@dataclass(frozen=True)
class ConsumerOptions:
    """What push and pop consumers have in common."""

    topic: str | Sequence[str] | Mapping[str, Filter]
    _: KW_ONLY
    group: str
    filter: Filter = EVERYTHING
    ordered: bool = False
    start: Start | datetime = Start.LAST
    max_attempts: int = DEFAULT_ATTEMPTS
    strict_filter: bool = False
    topics: Mapping[str, Filter] = field(init=False)
    """`topic` and `filter` in one: what is wanted of each topic."""
    patterns: Mapping[str, Filter] = field(init=False)
    """The same for the names that have a `*` in them."""

    def __post_init__(self) -> None:
        named = [self.topic] if isinstance(self.topic, str) else self.topic
        topics = dict(named) if isinstance(named, Mapping) else dict.fromkeys(named, self.filter)
        object.__setattr__(self, "topics", {name: each for name, each in topics.items() if "*" not in name})
        object.__setattr__(self, "patterns", {name: each for name, each in topics.items() if "*" in name})
        check_group(self.group)
        for topic, wanted in topics.items():
            (check_pattern if "*" in topic else check_topic)(topic)
            if not isinstance(wanted, Tag | Sql):
                raise BadRequest(f"filter={wanted!r}", advice='say which kind: trimq.Tag("paid"), trimq.Sql("n > 1")')
        if isinstance(self.start, str):
            raise BadRequest(f"start={self.start!r}", advice="pass trimq.Start.FIRST, trimq.Start.LAST or a datetime")
        if self.strict_filter and self.patterns:
            raise BadRequest("strict_filter cannot check the filters of patterns", advice="name the topics")
        if not topics or self.max_attempts < 1:
            raise BadRequest(f"topics {sorted(topics)}, max_attempts {self.max_attempts}: one at least")


@dataclass(frozen=True)
class PushOptions(ConsumerOptions):
    """`topic` is a name, several, or each with a filter. `mode`: the members of a cluster share the messages; with
    broadcast each gets all, and keeps its place in `offsets_file` if it has one. `ordered`: each queue's messages
    one at a time, in order. `start` (an end of the queue, or a time) counts for queues that this group has never
    read; a queue that appears later is always read from its first message. `limits`: how much it takes on at once
    (`prefetch` is short for `Limits(messages=...)`). `max_attempts`: after so many failed deliveries a message
    goes to the dead letters. `allocation`: how the members share the queues, the same for all members.
    `strict_filter`: refuse to join members that subscribe differently, instead of warning.
    A name with `*` stands for all topics that match, also those that are created later.
    """

    _: KW_ONLY
    mode: Literal["cluster", "broadcast"] = "cluster"
    prefetch: int | None = None
    limits: Limits = Limits()
    allocation: AllocationStrategy = Averagely()  # noqa: RUF009  (frozen)
    offsets_file: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        if self.mode not in ("cluster", "broadcast"):
            raise BadRequest(f'mode={self.mode!r}; there are "cluster" and "broadcast"')
        if self.prefetch is not None:
            object.__setattr__(self, "limits", replace(self.limits, messages=self.prefetch))
        super().__post_init__()
        if self.offsets_file is not None and not self.broadcast:
            raise BadRequest("offsets_file is for mode='broadcast'; in a cluster the brokers keep the offsets")

    @property
    def broadcast(self) -> bool:
        """Every member reads every queue, and keeps its own offsets."""
        return self.mode == "broadcast"


@dataclass(frozen=True)
class PopOptions(ConsumerOptions):
    """`topic` is a name, several, or each with a filter; the filters of one group have to be equal. `invisible`:
    seconds for which a message is nobody else's. `ordered`: the messages of one queue in order, nothing else of
    that queue meanwhile. `start` counts for queues that this group has never read. `max_attempts`: after so many
    failed attempts a message goes to the dead letters. A name with `*` stands for all topics that match.
    `strict_filter`: refuse to join members with another filter, instead of warning.
    """

    _: KW_ONLY
    start: Start = Start.LAST
    invisible: float = 60.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 < self.invisible <= INVISIBLE_MAX_S:
            raise BadRequest(f"invisible {self.invisible} s: above 0, and up to {INVISIBLE_MAX_S:.0f} s")


@dataclass(frozen=True)
class LiteOptions:
    """`topic` is the parent, created with `lite=True`. `lite_topics`: those to subscribe to at once, or `"*"` for all.
    `invisible` and `max_attempts` are as for `pop`. The group consumes nothing but this topic's lite topics.
    """

    topic: str
    _: KW_ONLY
    group: str
    lite_topics: str | Sequence[str] = ()
    invisible: float = 60.0
    max_attempts: int = DEFAULT_ATTEMPTS
    pop: PopOptions = field(init=False)

    def __post_init__(self) -> None:
        if isinstance(self.lite_topics, str):
            object.__setattr__(self, "lite_topics", (self.lite_topics,))
        topic = check_topic(self.topic)
        pop = PopOptions(topic, group=self.group, invisible=self.invisible, max_attempts=self.max_attempts)
        object.__setattr__(self, "pop", pop)


@dataclass(frozen=True)
class PullOptions:
    """`group`: the consumer group whose positions can be committed."""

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
    """For a method that works with an options value: its callers write the value's fields as arguments."""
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
