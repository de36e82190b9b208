"""One consumer group in one topic, as the leader serves its pops (decision 0030).

All kinds of pops are validated, held, leased and answered alike (`broker.consuming.pop.server`). They differ in their
subscription's strategy, which decides which messages come next.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from broker.consuming.long_poll import HeldRequest
from broker.consuming.pop.parts import Gathered, Part
from trimq.message.pop import ANY_QUEUE
from trimq.wire.headers.pop import INIT_MIN

__all__ = ["Pair", "PopWait", "Strategy", "Subscription"]

Pair = tuple[str, str]
"""A consumer group and a topic."""


class Strategy(Protocol):
    """Decides which messages come next: `PopSelector` by queue, and `LiteSelector` by lite topic."""

    def gather(self, wait: PopWait) -> Gathered:
        """Select the messages that are available now, without leasing them. Raises `Refused`."""

    def taken(self, wait: PopWait, parts: Sequence[Part]) -> None:
        """Note that gathered parts were leased."""

    def alike(self, wait: PopWait) -> Hashable:
        """Return an equivalence key. If one pop finds nothing, neither will another with an equal key."""


@dataclass(slots=True, eq=False)
class Subscription:
    """The leader's state in memory. Its names are valid, and a group that is created again gets a new one."""

    gid: int
    group: str
    topic: str
    strategy: Strategy
    turn: int = 0
    """The number of selections so far, by which the queues take turns."""
    reading: set[Hashable] = field(default_factory=set)  # membership only
    """What the running fetches have reserved."""


@dataclass(slots=True, eq=False, kw_only=True)
class PopWait(HeldRequest):
    """A long-polling pop request, or a notification request if `query_only` is set."""

    subscription: Subscription
    queue: int = ANY_QUEUE
    count: int = 1
    invisible_ms: int = 0
    ordered: bool = False
    by_key: bool = False
    """Whether it is ordered per key, instead of `ordered`."""
    attempt: str = ""
    init: int = INIT_MIN
    client_id: str = ""
    """The member whose lite topics are popped."""
    own: frozenset[int] | None = None
    """The queues of the topic to pop from, or None for all."""
    own_retries: frozenset[int] | None = None
    """The same for the group's retry topic. None means all, unless a member pulls that topic."""
    forwarded: bool = False
    """Whether another replica group forwarded the pop. It gets no retries from here, since its acks arrive there."""
    large: bool = False
    """Whether the request sets `count_max`."""
    expanded_max: int = -1
    """The limit on the response's decompressed size, or -1 to count compressed bodies at their stored size."""
    reports_starts: bool = False
    """Whether the consumer reports when a timeout is to use an attempt, and the log can store that."""
    poller: str = ""
    """The id by which the consumer can cancel the request."""
    stopped: tuple[tuple[int, int], ...] = ()
    """The queue keys and offsets at which a read from disk has met another member's message, and is not repeated."""
    query_only: bool = False
    by_priority: bool = False
    """Whether the last attempt read the queues from the highest priority down."""
    unacknowledged: int = 0
    """The in-flight count of a queue that the last attempt skipped for being at the limit, or 0."""

    unwritten: Mapping[int, Mapping[int, bytes]] | None = None
    """During an attempt to lease early: the records of the open batch, by queue key and offset."""

    @property
    def may_lease_early(self) -> bool:
        """Whether it may get a message in the entry that stores it. An order would need to read that one again."""
        return not (self.query_only or self.ordered or self.by_key or self.client_id)

    @property
    def pair(self) -> Pair:
        return self.group, self.topic

    @property
    def key(self) -> Pair:
        return self.pair
