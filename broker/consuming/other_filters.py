"""Messages that one member's filter drops, and that of another live member accepts, as in a rolling deployment.

A read for one of trimq's consumers ends before such a message. Its queue goes on when the other member takes it, or has
left. RocketMQ's consumers skip it, as they do on Apache's brokers, and it is counted.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

import trio

from broker.filter.selection import ALL, FilterCache, FilterError, Selection, accepts
from broker.server.request import client_of
from broker.store.pulls import Found
from trimq.message.record import RecordHead, iter_records
from trimq.message.tags import TagFilter
from trimq.plural import plural

if TYPE_CHECKING:
    from broker.metadata.clients import ClientTable
    from broker.server.metrics import Counters
    from trimq.remoting.server import ReplyTo

__all__ = ["Claim", "Contest", "OtherFilters"]

log = logging.getLogger(__name__)

REPORTED_S: Final = 3_600.0
"""For how long `warnings` mentions skipped messages. Nothing tells the broker that an operator has seen them."""


class Claim(Enum):
    """What a read does with a message."""

    TAKE = auto()
    SKIP = auto()
    STOP = auto()


@dataclass(slots=True)
class _Loss:
    """The messages that one consumer group has skipped in one topic."""

    ends: dict[int, int]
    """By queue key, the offset after the last one, because a read may be repeated."""
    count: int = 0
    last_at: float = 0.0


class OtherFilters:
    """Compares a read's filter with those that the group's other members have declared to this replica."""

    def __init__(self, clients: ClientTable, counters: Counters) -> None:
        self._clients = clients
        self._counters = counters
        self._filters = FilterCache()
        self._losses: dict[str, dict[str, _Loss]] = {}

    def contest(self, group: str, topic: str, link: ReplyTo, own: Selection) -> Contest | None:
        """Return None unless the read is by a member that shares messages with others whose filters differ."""
        found = self._clients.consumer_group(group)
        member = None if found is None else found.members.get(link)
        if found is None or member is None or member.message_model == "BROADCASTING" or own is ALL:
            return None
        declared = (each.subscriptions.get(topic) for each in found.members.values() if each is not member)
        others: list[Selection] = []
        for expression, kind in sorted({(each.expression, each.expression_type) for each in declared if each}):
            with suppress(FilterError):  # such a member gets nothing
                if expression != own.expression:
                    others.append(self._filters.known(expression, kind) or self._filters.compile(expression, kind))
        return Contest(self, group, topic, own, others, client_of(link) is not None) if others else None

    def note_skipped(self, group: str, topic: str, key: int, offset: int) -> None:
        self._forget_old()
        loss = self._losses.setdefault(group, {}).setdefault(topic, _Loss({}))
        if offset < loss.ends.get(key, 0):
            return
        if not loss.count:
            log.warning(
                "a consumer skips messages that another member of its group subscribes to: reset the group to get them",
                extra={"group": group, "topic": topic},
            )
        loss.ends[key] = offset + 1
        loss.count += 1
        loss.last_at = trio.current_time()
        self._counters.skipped_by_other_filter += 1

    def warnings(self, group: str) -> list[str]:
        """Return a sentence for each topic in which the group has recently lost messages."""
        self._forget_old()
        return [
            f"members have skipped {plural(loss.count, 'message')} of {topic} that other members subscribed to"
            for topic, loss in sorted(self._losses.get(group, {}).items())
        ]

    def _forget_old(self) -> None:
        since = trio.current_time() - REPORTED_S
        for group, losses in list(self._losses.items()):
            if all(loss.last_at < since for loss in losses.values()):
                del self._losses[group]


@dataclass(frozen=True, slots=True)
class Contest:
    """The filters that decide about the messages of one read."""

    owner: OtherFilters
    group: str
    topic: str
    own: Selection
    others: Sequence[Selection]
    waits: bool
    """Whether the reader stops before another member's message, instead of skipping it."""

    @property
    def union(self) -> TagFilter:
        """The filter to read with. It accepts at least what any of the members does."""
        filters = [self.own, *self.others]
        if not all(isinstance(each, TagFilter) and each.codes is not None for each in filters):
            return ALL
        tags = tuple(sorted({tag for each in filters if isinstance(each, TagFilter) for tag in each.tags}))
        return TagFilter(" || ".join(tags), tags, frozenset(code for each in filters for code in each.codes or ()))

    def claim(self, key: int, head: RecordHead) -> Claim:
        if accepts(self.own, head.properties):
            return Claim.TAKE
        if any(accepts(other, head.properties) for other in self.others):
            if self.waits:
                return Claim.STOP
            self.owner.note_skipped(self.group, self.topic, key, head.queue_offset)
        return Claim.SKIP

    def share(self, key: int, found: Found) -> tuple[Found, bool]:
        """Return the reader's part of what `union` has found, and whether it ends before another member's message."""
        data, taken = b"".join(found.parts), list[bytes]()
        for head in iter_records(data):
            claim = self.claim(key, head)
            if claim is Claim.STOP:
                return Found(head.queue_offset, len(taken), taken), True
            if claim is Claim.TAKE:
                taken.append(data[head.at : head.at + head.size])
        return Found(found.next_offset, len(taken), taken, len(data) - sum(map(len, taken))), False
