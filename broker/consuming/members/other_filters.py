"""Messages that one member's filter drops, and that of another live member accepts, as in a rolling deployment.

A read for one of trimq's consumers ends before such a message. Its queue goes on when the other member takes it, or has
left. RocketMQ's consumers skip it, as they do on Apache's brokers, and it is counted.

The leader logs filters that differ, so that they also count at a replica which a member has not reached yet.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

import trio

from broker.filter.selection import ALL, FilterCache, FilterError, Selection, accepts
from broker.hooks import Component, leader_task
from broker.metadata.member_filters import MEMBER_FILTERS, MemberFilter
from broker.metadata.ops import LEVEL_8
from broker.server.request import client_of
from broker.slices import Sliced
from broker.store.pulls import Found
from trimq.message.record import RecordHead, iter_records
from trimq.message.tags import TagFilter
from trimq.plural import plural

if TYPE_CHECKING:
    from broker.consuming.members.groups import GroupMembers
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.metadata.subscriptions import Subscription
    from broker.metadata.tables import Tables
    from broker.server.metrics import Counters
    from trimq.remoting.server import ReplyTo

__all__ = ["Claim", "Contest", "OtherFilters", "filters_of"]

log = logging.getLogger(__name__)

LOG_EVERY_S: Final = 1.0
REPORTED_S: Final = 3_600.0
"""For how long `warnings` mentions skipped messages. Nothing tells the broker that an operator has seen them."""


def filters_of(tables: Tables, gid: int, topic: str, subscription: Subscription, cache: FilterCache) -> list[Selection]:
    """Return the valid filters with which a group reads a topic. It is owed what any of them accepts."""
    logged = tables.rows.get(MEMBER_FILTERS, (gid, topic))
    return _compiled(logged or [MemberFilter(subscription.expression, subscription.expression_type, "")], cache)


def _compiled(filters: Iterable[MemberFilter], cache: FilterCache) -> list[Selection]:
    found: list[Selection] = []
    for expression, kind, _ in filters:
        with suppress(FilterError):  # such a member gets nothing
            found.append(cache.known(expression, kind) or cache.compile(expression, kind))
    return found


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


class OtherFilters(Component):
    """Compares a read's filter with those of the group's other members."""

    def __init__(self, admission: Admission, clients: ClientTable, members: GroupMembers, counters: Counters) -> None:
        self._admission = admission
        self._clients = clients
        self._members = members
        self._counters = counters
        self._filters = FilterCache()
        self._losses: dict[str, dict[str, _Loss]] = {}
        members.other_warnings = self.warnings

    def contest(self, group: str, topic: str, link: ReplyTo, own: Selection, *, waits: bool = False) -> Contest | None:
        """Return None unless the group's members share messages, and some accept what this read's filter drops.

        `waits` means that the request shows itself to be from a member of trimq's, as a forwarded one has to.
        """
        if own is ALL or not (in_use := self._in_use(group, topic)) or not (waits or self._is_member(group, link)):
            return None
        others = _compiled((each for each in in_use if each.expression != own.expression), self._filters)
        return Contest(self, group, topic, own, others, waits or client_of(link) is not None) if others else None

    def _is_member(self, group: str, link: ReplyTo) -> bool:
        """After a reconnection, a member of trimq's may read before its heartbeat has arrived."""
        live, info = self._clients.consumer_group(group), self._admission.state.groups.get(group)
        if live is not None and link in live.members:
            return True
        logged = None if info is None else self._admission.state.members.get(info.gid)
        return (client := client_of(link)) is not None and client.client_id in (logged or ())

    def _in_use(self, group: str, topic: str) -> tuple[MemberFilter, ...]:
        """Return the filters of the members, connected here or not, if they differ."""
        tables = self._admission.latest_tables
        info = tables.groups.get(group)
        logged = None if info is None else tables.rows.get(MEMBER_FILTERS, (info.gid, topic))
        if logged is None and group not in self._members.in_conflict:
            return ()
        live = self._clients.consumer_group(group)
        connected = [] if live is None else [each for each in live.members.values() if each.declared]
        here = {member.client_id for member in connected}
        found = [each for each in logged or () if each.client not in here and self._may_be_alive(group, each.client)]
        found += [
            MemberFilter(wanted.expression, wanted.expression_type, member.client_id)
            for member in connected
            if member.message_model != "BROADCASTING" and not member.is_stopped
            if (wanted := member.subscriptions.get(topic)) is not None
        ]
        distinct = {each[:2]: each for each in sorted(found)}
        return tuple(distinct.values()) if len(distinct) > 1 else ()

    def _may_be_alive(self, group: str, client: str) -> bool:
        """Only the leader knows who has left."""
        return not self._members.is_complete or self._members.is_alive(group, client)

    @leader_task
    async def log_filters(self) -> None:
        while True:
            tables = self._admission.view.tables
            places = set(tables.rows.all(MEMBER_FILTERS))
            for group, topics in self._members.conflicts.items():
                if (info := tables.groups.get(group)) is not None:
                    places.update((info.gid, topic) for topic in topics)
            async for gid, topic in Sliced(sorted(places)):
                self._log(gid, topic)
            if places:
                await trio.sleep(LOG_EVERY_S)
            else:
                await self._members.next_conflict()

    def _log(self, gid: int, topic: str) -> None:
        tables = self._admission.view.tables
        group = tables.groups.by_id.get(gid)
        if group is None or tables.topics.get(topic.encode()) is None or tables.settings.feature_level < LEVEL_8:
            return
        in_use, place = self._in_use(group.name, topic), (gid, topic)
        if in_use != (tables.rows.get(MEMBER_FILTERS, place) or ()):
            self._admission.put_ops([MEMBER_FILTERS.put(place, in_use) if in_use else MEMBER_FILTERS.delete(place)])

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
