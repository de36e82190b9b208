"""Messages that one member's filter drops, and that of another live member accepts, as in a rolling deployment.

A read ends before such a message, where Apache's brokers skip it. Its queue goes on when the other member takes it, or
has left.

A member's filter is the one in its last pop if it uses gRPC, and otherwise the one in its heartbeat. The leader logs
filters that differ, so that they also count at a replica which a member has not reached yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

import trio

from broker.consuming.members.groups import INHERIT_S, warn_of_conflict
from broker.consuming.members.pollers import Pollers
from broker.filter.selection import ALL, FilterCache, FilterError, Selection, accepts
from broker.hooks import Component, leader_task, on_term_begin, on_term_end
from broker.metadata.clients import normalised
from broker.metadata.member_filters import MEMBER_FILTERS, MemberFilter, described
from broker.metadata.ops import LEVEL_8
from broker.metadata.topics import retried_topic
from broker.server.request import client_of
from broker.slices import Sliced
from broker.store.pulls import Found
from trimq.message.names import retry_topic
from trimq.message.record import RecordHead, iter_records
from trimq.message.tags import TagFilter

if TYPE_CHECKING:
    from broker.consuming.members.groups import GroupMembers
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable, Consumer
    from broker.metadata.subscriptions import Subscription
    from broker.metadata.tables import Tables
    from trimq.remoting.server import ReplyTo

__all__ = ["Claim", "Contest", "OtherFilters", "filters_of"]

LOG_EVERY_S: Final = 1.0
_NOTHING: Final = TagFilter("", (), frozenset())


def filters_of(tables: Tables, gid: int, topic: str, subscription: Subscription, cache: FilterCache) -> list[Selection]:
    """Return the valid filters with which a group reads a topic. It is owed what any of them accepts."""
    logged = tables.rows.get(MEMBER_FILTERS, (gid, topic))
    return _compiled(logged or [MemberFilter(subscription.expression, subscription.expression_type, "")], cache)


def _filter_of(member: Consumer, topic: str) -> list[MemberFilter]:
    """Return the filter in a member's heartbeat, or none if it does not read the topic."""
    wanted = member.subscriptions.get(topic)
    return [] if wanted is None else [MemberFilter(wanted.expression, wanted.expression_type, member.client_id)]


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


class OtherFilters(Component):
    """Compares a read's filter with those of the group's other members."""

    def __init__(self, admission: Admission, clients: ClientTable, members: GroupMembers) -> None:
        self._admission = admission
        self._clients = clients
        self._members = members
        self._filters = FilterCache()
        self._pollers = Pollers()
        self._wake = trio.Event()
        members.on_conflict.append(lambda: self._wake.set())
        members.on_left.append(lambda group, client: self._pollers.left(group, client))

    def contest(self, group: str, topic: str, own: Selection) -> Contest | None:
        """Return None unless the group's members share messages, and some accept what this read's filter drops."""
        if own is ALL or not (in_use := self._in_use(group, topic, own.expression)):
            return None
        others = _compiled((each for each in in_use if each.expression != own.expression), self._filters)
        return Contest(own, others) if others else None

    def contest_of_pull(self, group: str, topic: str, own: Selection, puller: ReplyTo) -> Contest | None:
        """Like `contest`. In the retry topic, the filters for each message's original topic decide."""
        if topic == retry_topic(group):
            return self._contest_of_retries(group, puller)
        contest = self.contest(group, topic, own)
        return None if contest is None or self._only_looks(group, puller) else contest

    def _contest_of_retries(self, group: str, puller: ReplyTo) -> Contest | None:
        live = self._clients.consumer_group(group)
        member = None if live is None else live.members.get(puller)
        if member is None or not member.declared:
            return None
        by_topic = {}
        for topic in self._members.differences(group):
            own = _compiled(_filter_of(member, topic), self._filters) or [_NOTHING]
            others = self._of_members(group, topic, self._logged(group, topic) or ())
            by_topic[topic.encode()] = Contest(own[0], _compiled(others, self._filters))
        return _RetryContest(ALL, (), by_topic) if by_topic else None

    def differ(self, group: str, topic: str) -> bool:
        return bool(self._in_use(group, topic))

    def note_pop(self, group: str, topic: str, used: MemberFilter, deadline: float) -> None:
        """Count a gRPC consumer's filter for as long after its pop as a heartbeat would."""
        if self._pollers.note(group, topic, used, max(deadline, trio.current_time()) + INHERIT_S):
            self._wake.set()
            self._log(group, topic)

    def _only_looks(self, group: str, link: ReplyTo) -> bool:
        """Return whether a puller is known to be no member. After a reconnection, one may read before its heartbeat."""
        live, info = self._clients.consumer_group(group), self._admission.state.groups.get(group)
        if (client := client_of(link)) is None or (live is not None and link in live.members):
            return False
        return info is None or client.client_id not in (self._admission.state.members.get(info.gid) or ())

    def _logged(self, group: str, topic: str) -> tuple[MemberFilter, ...] | None:
        tables = self._admission.latest_tables
        info = tables.groups.get(group)
        return None if info is None else tables.rows.get(MEMBER_FILTERS, (info.gid, topic))

    def _in_use(self, group: str, topic: str, own: str = "") -> tuple[MemberFilter, ...]:
        """Like `_differing`, but quick if nothing suggests another filter than the reader's `own`."""
        logged = self._logged(group, topic)
        if logged is None and group not in self._members.in_conflict and self._pollers.all_use(group, topic, own):
            return ()
        return self._differing(group, topic, logged or ())

    def _differing(self, group: str, topic: str, logged: Iterable[MemberFilter]) -> tuple[MemberFilter, ...]:
        """Return each filter of the members, if there are several."""
        spellings = {each[:2]: each for each in sorted(self._of_members(group, topic, logged))}
        distinct = {normalised(*spelling): each for spelling, each in spellings.items()}
        return tuple(distinct.values()) if len(distinct) > 1 else ()

    def _of_members(self, group: str, topic: str, logged: Iterable[MemberFilter]) -> list[MemberFilter]:
        """Return the filters of the members, connected here or not."""
        live = self._clients.consumer_group(group)
        connected = [] if live is None else [each for each in live.members.values() if each.declared]
        found = self._pollers.filters(group, topic)
        known = {each.client for each in found}
        for member in connected:
            if member.client_id not in known and member.message_model != "BROADCASTING" and not member.is_stopped:
                found += _filter_of(member, topic)
        known.update(member.client_id for member in connected)
        return found + [each for each in logged if each.client not in known and self._may_be_alive(group, each.client)]

    def _may_be_alive(self, group: str, client: str) -> bool:
        """Only the leader knows who has left."""
        return not self._members.is_complete or self._members.is_alive(group, client)

    def _logged_places(self) -> list[tuple[str, str]]:
        tables = self._admission.view.tables
        groups = tables.groups.by_id
        return [(group.name, topic) for gid, topic in tables.rows.all(MEMBER_FILTERS) if (group := groups.get(gid))]

    @on_term_begin
    def inherit_pollers(self) -> None:
        """Keep the logged filters that only pops can confirm, until those have had time to arrive."""
        tables = self._admission.view.tables
        for (gid, topic), filters in tables.rows.all(MEMBER_FILTERS).items():
            if (group := tables.groups.by_id.get(gid)) is not None:
                for each in sorted({*filters} - {*self._of_members(group.name, topic, filters)}):
                    self._pollers.note(group.name, topic, each, trio.current_time() + INHERIT_S)

    @on_term_end
    def forget_pollers(self) -> None:
        self._pollers = Pollers()

    @leader_task
    async def log_filters(self) -> None:
        while True:
            self._wake = trio.Event()
            places = {*self._logged_places(), *self._pollers.places()}
            places.update((group, topic) for group, topics in self._members.conflicts.items() for topic in topics)
            async for group, topic in Sliced(sorted(places)):
                self._pollers.expire(group, topic, trio.current_time())
                self._log(group, topic)
            if places:
                await trio.sleep(LOG_EVERY_S)
            else:
                await self._wake.wait()

    def _log(self, name: str, topic: str) -> None:
        tables = self._admission.view.tables
        group = tables.groups.get(name)
        if group is None or tables.topics.get(topic.encode()) is None or tables.settings.feature_level < LEVEL_8:
            return
        place = group.gid, topic
        logged = tables.rows.get(MEMBER_FILTERS, place) or ()
        if (in_use := self._differing(name, topic, logged)) != logged:
            self._admission.put_ops([MEMBER_FILTERS.put(place, in_use) if in_use else MEMBER_FILTERS.delete(place)])
            if in_use and name not in self._members.in_conflict:  # otherwise their heartbeats have shown it
                warn_of_conflict(name, {topic: described(in_use)})


@dataclass(frozen=True, slots=True)
class Contest:
    """The filters that decide about the messages of one read."""

    own: Selection
    others: Sequence[Selection]

    @property
    def union(self) -> TagFilter:
        """The filter to read with. It accepts at least what any of the members does."""
        filters = [self.own, *self.others]
        if not all(isinstance(each, TagFilter) and each.codes is not None for each in filters):
            return ALL
        tags = tuple(sorted({tag for each in filters if isinstance(each, TagFilter) for tag in each.tags}))
        return TagFilter(" || ".join(tags), tags, frozenset(code for each in filters for code in each.codes or ()))

    def claim(self, head: RecordHead) -> Claim:
        if accepts(self.own, head.properties):
            return Claim.TAKE
        return Claim.STOP if any(accepts(other, head.properties) for other in self.others) else Claim.SKIP

    def share(self, found: Found) -> tuple[Found, bool]:
        """Return the reader's part of what `union` has found, and whether it ends before another member's message."""
        data, taken = b"".join(found.parts), list[bytes]()
        for head in iter_records(data):
            claim = self.claim(head)
            if claim is Claim.STOP:
                return Found(head.queue_offset, len(taken), taken), True
            if claim is Claim.TAKE:
                taken.append(data[head.at : head.at + head.size])
        return Found(found.next_offset, len(taken), taken, len(data) - sum(map(len, taken))), False


@dataclass(frozen=True, slots=True)
class _RetryContest(Contest):
    """A retry has matched before, so it is never skipped. It waits if only another member has its handler."""

    by_topic: Mapping[bytes, Contest]

    def claim(self, head: RecordHead) -> Claim:
        contest = self.by_topic.get(retried_topic(head))
        return Claim.STOP if contest is not None and contest.claim(head) is Claim.STOP else Claim.TAKE
