"""Keeps subscription records up to date with what consumers do, and copies them between replica groups.

A consumer group's first pull, pop or commit in a topic creates its subscription. The record holds the end offsets of
the topic's queues at that moment, so a queue without a committed offset has a defined start
(`broker.consuming.subscriptions.starts`). Changes of filter, mode and limit are written at most once per second.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import reduce
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec import structs

from broker.consuming.subscriptions.patterns import PatternMatches
from broker.hooks import Component, leader_task, on_term_end
from broker.log.charging import require_room
from broker.log.requests import Refusals, Refused
from broker.metadata.groups import PATTERNS_MAX, SINCE, GroupInfo, patterns_of, retry_policy
from broker.metadata.lite import bound_topic
from broker.metadata.ops import Op, key_of, tid_of
from broker.metadata.retry_topics import pop_retries
from broker.metadata.subscriptions import Subscription
from trimq.message import names
from trimq.message.retry import RetryPolicy
from trimq.wire.body.quotas import Quota
from trimq.wire.body.subscriptions import ConsumeMode, StartPolicy, SubscriptionRecord
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.consuming.subscriptions.surviving_ends import SurvivingEnds
    from broker.log.admission import Admission
    from broker.metadata.state import GroupState
    from broker.metadata.tables import Tables
    from broker.metadata.topics import Topic
    from broker.server.access import Access
    from broker.topics.queue import Queue
    from broker.topics.resolver import Queues

__all__ = ["SubscriptionRegistry", "Usage", "check_binding"]

FLUSH_S: Final = 1.0
OPS_MAX: Final = 64
"""The maximum number of records in one entry."""


class Usage(NamedTuple):
    """How a consumer reads a topic."""

    mode: ConsumeMode = "pull"
    expression: str | None = None
    """None if the filter is unknown, as after the consumer has left. The subscription then keeps its filter."""
    expression_type: str = "TAG"
    max_attempts: int = 0
    takes_young: bool = False
    """Whether it reads a young queue from its first message. Only the group's first consumer decides that."""

    def applied_to(self, subscription: Subscription) -> Subscription:
        if self.expression is None:
            expression, kind = subscription.expression, subscription.expression_type
        elif self.expression.strip() in ("", "*"):
            expression, kind = "", "TAG"
        else:
            expression, kind = self.expression, self.expression_type or "TAG"
        return structs.replace(
            subscription, mode=self.mode, expression=expression, expression_type=kind, max_attempts=self.max_attempts
        )


class SubscriptionRegistry(Component):
    """The subscriptions of one replica group. Methods that write raise the same errors as `Admission.put_ops`."""

    def __init__(
        self, config: BrokerConfig, admission: Admission, queues: Queues, access: Access, ends: SurvivingEnds
    ) -> None:
        self._access = access
        self._config = config
        self._admission = admission
        self._state = admission.state
        self._queues = queues
        self._ends = ends
        self.patterns = PatternMatches(self._state, self._is_readable)
        self._observed: dict[str, dict[str, Usage]] = {}
        """The latest usage by group and topic, so that a request with unchanged usage costs two lookups."""
        self._changed: dict[tuple[int, str], Usage] = {}
        self._untracked: dict[tuple[str, str], Usage] = {}
        """This term's usage of topics that get no subscription: of dead-letter topics, and of others with a limit."""
        self._wake = trio.Event()
        self.fetch_remote: Callable[[str], Awaitable[None]] | None = None
        """Copies a consumer group's subscriptions from the directory."""
        self._state.on_topics.append(self._observed.clear)
        self._state.on_groups.append(self._observed.clear)

    # --- reading

    @property
    def _tables(self) -> Tables:
        return self._admission.latest_tables

    def get(self, group: GroupInfo, topic: Topic) -> Subscription | None:
        """Return a group's subscription to a topic, whether stored or implied by its offsets."""
        if group.name == names.ANONYMOUS:
            return None
        tables = self._tables
        found = tables.subscriptions.get(group.gid, topic.name)
        if found is None:
            keys = (key_of(topic.tid, number) for number in range(topic.queue_count))
            if any(tables.offsets.get(group.gid, key) is not None for key in keys):
                return Subscription()
        return found

    def pattern_time(self, group: str, topic: Topic) -> int | None:
        """Return the time from which a group's patterns cover a topic, or None if they do not decide its start."""
        info = self._tables.groups.get(group)
        if info is None or (matched := self.by_pattern(info, topic.name)) is None:
            return None
        if (named := self.get(info, topic)) is not None and named.start != "client":
            return None
        return 0 if matched.start == "first" else matched.since_ms

    def tracked(self, group: str, topic: Topic) -> Subscription | None:
        """Like `get`, by the group's name. Retry topics and the system's groups have no subscriptions."""
        info = self._tables.groups.get(group)
        return self.get(info, topic) if info is not None and self.is_tracked(group, topic.name) else None

    def is_pulled(self, group: str, topic: str) -> bool:
        """Return whether the group last read a topic by pull. For dead letters, only this term's reads are known."""
        usage: Usage | Subscription | None
        if topic.startswith(names.DLQ_PREFIX):
            usage = self._untracked.get((group, topic))
        else:
            tables = self._admission.view.tables
            info = tables.groups.get(group)
            usage = None if info is None else tables.subscriptions.get(info.gid, topic)
        return usage is not None and usage.mode == "pull"

    def latest_mode(self, gid: int, topic: str) -> ConsumeMode | None:
        """Return how a group last read a topic, even if that is not in the log yet. None if it has no subscription."""
        latest = self._changed.get((gid, topic)) or self._tables.subscriptions.get(gid, topic)
        return None if latest is None else latest.mode

    def retry_destination(self, group: str, origin: str, source: str) -> str:
        """Return the topic for the next attempt of a message that was popped from `origin` and is now in `source`."""
        pushed = names.retry_topic(group)
        return pushed if self.is_pulled(group, origin) and source != pushed else names.retry_topic(group, origin)

    def pop_policy(self, group: GroupInfo, topic: str) -> RetryPolicy:
        """Return the retry policy for a group's popped messages of a topic, with its consumers' own limit."""
        policy, own = retry_policy(group.settings), self._max_attempts(group, topic)
        return policy.for_consumer(own) if own else policy

    def _max_attempts(self, group: GroupInfo, topic: str) -> int:
        latest = (
            self._changed.get((group.gid, topic))
            or self._untracked.get((group.name, topic))
            or self._tables.subscriptions.get(group.gid, topic)
        )
        return 0 if latest is None else latest.max_attempts

    async def adopt(self, group: str, name: str) -> None:
        """Fetch a group's subscription from the other replica groups if starting without it could skip messages."""
        topic, info = self._state.topics.get(name.encode()), self._tables.groups.get(group)
        if topic is None or self.fetch_remote is None or not self.is_tracked(group, name):
            return
        unknown = info is None or (self.get(info, topic) is None and self.by_pattern(info, name) is None)
        if unknown and any(queue.count_from(0) for queue in self._queues.served(topic)):
            await self.fetch_remote(group)

    def pattern(self, group: GroupInfo, pattern: str) -> Subscription | None:
        """Return a group's subscription to a pattern.

        Its start time is stored in the group's settings, which every release preserves.
        """
        since_ms = group.settings.get(SINCE + pattern)
        if since_ms is None:
            return None
        stored = self._state.tables.subscriptions.get(group.gid, pattern) or Subscription(start="last")
        return structs.replace(stored, since_ms=int(since_ms))

    def _patterns(self, group: GroupInfo) -> dict[str, Subscription]:
        return {name: each for name in patterns_of(group.settings) if (each := self.pattern(group, name)) is not None}

    def by_pattern(self, group: GroupInfo, topic: str) -> Subscription | None:
        """Return a subscription that covers all of the group's patterns that match a topic, since any may be used."""
        found = [record for pattern, record in self._patterns(group).items() if self._covers(pattern, record, topic)]
        return reduce(_union, sorted(found, key=lambda record: record.since_ms)) if found else None

    def _covers(self, pattern: str, record: Subscription, topic: str) -> bool:
        """Return whether a pattern's subscribers would get the messages of a topic."""
        return fnmatchcase(topic, pattern) and self._is_readable(record.readers, topic)

    def _is_readable(self, accounts: Iterable[str], topic: str) -> bool:
        return self.is_matchable(topic) and self._access.could_read(accounts, topic)

    def is_matchable(self, topic: str) -> bool:
        """Return whether patterns can match a topic."""
        config = self._config
        return names.is_users_topic(topic, config.cluster_name, config.broker_name) and topic != config.trace_topic_name

    async def topics(self, group: GroupInfo) -> list[Topic]:
        """Return the topics in which a group has a record or offsets, or that match its patterns, sorted by id."""
        topics = self._state.topics
        found = [topics.by_id.get(tid) for tid in {tid_of(key) for key in self._state.offsets.of_group(group.gid)}]
        found += [topics.get(name.encode()) for name in self._state.tables.subscriptions.topics(group.gid)]
        for pattern, record in self._patterns(group).items():
            found += await self.patterns.of(pattern, record.readers)
        by_id = {each.tid: each for each in found if each is not None}
        return [by_id[tid] for tid in sorted(by_id)]

    def subscribers(self, topic: Topic) -> list[GroupInfo]:
        """Return the consumer groups that subscribe to a topic, by name or by pattern."""
        groups = self._state.groups
        named = self._tables.subscriptions.groups(topic.name) | self._tables.offsets.readers(topic.tid)
        return [
            group
            for group in groups.among(named | groups.with_patterns)
            if (group.gid in named and self.get(group, topic)) or self.by_pattern(group, topic.name)
        ]

    @staticmethod
    def is_tracked(group: str, topic: str) -> bool:
        """Return whether such a pair gets a subscription."""
        return not (names.is_derived(topic) or names.is_system_group(group) or group == names.ANONYMOUS)

    # --- tracking consumers

    def is_known(self, group: str, topic: str) -> bool:
        """Return whether a subscription was observed in this term. If not, it may still exist."""
        return topic in self._observed.get(group, ())

    def is_current(self, group: str, topic: str, mode: ConsumeMode, expression: str, max_attempts: int = 0) -> bool:
        """Return whether these match the last observed usage."""
        topics = self._observed.get(group)
        usage = None if topics is None else topics.get(topic)
        if usage is None:
            return False
        return usage.mode == mode and usage.expression == expression and usage.max_attempts == max_attempts

    def observe(self, group: str, topic: str, usage: Usage, start: StartPolicy, *, spelled: str | None = None) -> None:
        """Record that a member reads a topic: create the subscription, or update its filter and mode.

        `spelled` is the expression in the member's requests, for a member that declares its filter in heartbeats.
        """
        self.check_unbound(group)
        self._record(group, topic, usage, start)
        self._observed.setdefault(group, {})[topic] = usage if spelled is None else usage._replace(expression=spelled)

    def observe_lite(self, group: GroupInfo, max_attempts: int) -> None:
        """Record that a member pops the lite topics that its group is bound to."""
        parent = bound_topic(group)
        if max_attempts != self._max_attempts(group, parent):
            self._record(group.name, parent, Usage("pop", "", max_attempts=max_attempts), "first")

    def _record(self, group: str, topic: str, usage: Usage, start: StartPolicy) -> None:
        if not self.is_tracked(group, topic):
            self._untracked.pop((group, topic), None)
            if usage.max_attempts or topic.startswith(names.DLQ_PREFIX):
                self._untracked[group, topic] = usage
        elif not self.ensure(group, topic, usage, start):
            key = self._admission.ensure_group(group).gid, topic
            stored = self._tables.subscriptions.get(*key)
            if key in self._changed or stored is None or usage.applied_to(stored) != stored:
                self._changed[key] = usage
                self._wake.set()

    def check_unbound(self, group: str) -> None:
        """Raise `Refused` if the group is bound to lite topics, whose order an ordinary consumer would break."""
        if group != names.ANONYMOUS and (parent := bound_topic(self._tables.groups.get(group))):
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"consumer group {group} is bound to the lite topics of {parent}: use a lite consumer or another group",
            )

    def check_quota(self, group: str, wanted: Iterable[str]) -> None:
        """Raise `OverQuota` if the current request's account could not subscribe a group to all of these topics."""
        if not self._access.on:
            return
        tables, needed = self._tables, 0
        info = tables.groups.get(group)
        for name in wanted:
            if not self.is_known(group, name) and self.is_tracked(group, name):
                topic = tables.topics.get(name.encode())
                needed += topic is not None and (info is None or self.get(info, topic) is None)
        require_room(tables, Quota.SUBSCRIPTIONS, needed)

    def forget(self, group: str) -> None:
        """Clear the cached usage of a group after a member's heartbeat has changed."""
        self._observed.pop(group, None)

    def ensure(self, group: str, name: str, usage: Usage, start: StartPolicy) -> bool:
        """Create a subscription unless the group has one. Return whether it was created."""
        topic = self._admission.view.topic(name.encode())
        if topic is None or not self.is_tracked(group, name):
            return False
        info = self._admission.ensure_group(group)
        if self.get(info, topic) is not None:
            return False
        if (matched := self.by_pattern(info, name)) is not None:
            if start == "last":
                start = "client"  # start at the time of the pattern subscription
            if usage.expression is None:
                usage = usage._replace(expression=matched.expression, expression_type=matched.expression_type)
        queues = () if start == "first" else self._queues.served(topic)
        ends = {queue: queue.bounds()[1] for queue in queues}
        takes_young = usage.takes_young and start == "last"
        created = self._starting_at(ends, Subscription(self._admission.log_time(), start, takes_young=takes_young))
        created = usage.applied_to(created)
        self._admission.put_ops([created.op(info.gid, name)])
        return True

    def _starting_at(self, ends: Mapping[Queue, int], subscription: Subscription) -> Subscription:
        """Return a subscription with these `ends`, or with earlier ones if it may replace one that was lost.

        A queue that it takes as young stays so, however the log grows.
        """
        starts = {
            queue.number: start
            for queue, end in ends.items()
            if (start := min(end, self._ends.latest_start(queue))) and not (subscription.takes_young and queue.young())
        }
        by_number = tuple(starts.get(number, 0) for number in range(max(starts, default=-1) + 1))
        return structs.replace(subscription, ends=by_number)

    @leader_task
    async def run_term(self) -> None:
        """Write changed filters and modes to the log while this replica is the leader."""
        self._observed.clear()
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            try:
                self._flush()
            finally:
                if self._changed:
                    self._wake.set()
            await trio.sleep(FLUSH_S)

    @on_term_end
    def end_term(self) -> None:
        self._observed.clear()
        self._changed.clear()
        self._untracked.clear()

    def _flush(self) -> None:
        tables = self._admission.view.tables
        for (gid, name), usage in list(self._changed.items()):
            group, topic = tables.groups.by_id.get(gid), tables.topics.get(name.encode())
            known = self.get(group, topic) if group is not None and topic is not None else None
            if known is not None and (updated := usage.applied_to(known)) != tables.subscriptions.get(gid, name):
                self._admission.put_ops([updated.op(gid, name)])
            del self._changed[gid, name]

    async def subscribe_pattern(self, group: str, pattern: str, wanted: Subscription) -> int:
        """Store a subscription to a pattern, keeping an earlier start time. Return the effective start time."""
        info, key = self._admission.ensure_group(group), SINCE + pattern
        since_ms = min(int(info.settings.get(key, wanted.since_ms)), wanted.since_ms)
        settings = {**info.settings, key: since_ms}
        if len(patterns_of(settings)) > PATTERNS_MAX:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"consumer group {group} has reached the limit of {PATTERNS_MAX} patterns: use another group",
            )
        if (stored := self._tables.subscriptions.get(info.gid, pattern)) is not None:
            wanted = _widened(wanted, stored)
        await self._admission.apply([replace(info, settings=settings), wanted.op(info.gid, pattern)])
        return since_ms

    # --- between replica groups

    def names(self, group: GroupInfo) -> list[str]:
        """Return the topics and patterns for which a group may have a `record`."""
        state = self._state
        tids = {tid_of(key) for key in state.offsets.of_group(group.gid)}
        named = {topic.name for tid in tids if (topic := state.topics.by_id.get(tid)) is not None}
        return sorted(named.union(state.tables.subscriptions.topics(group.gid), patterns_of(group.settings)))

    def records(self, group: GroupInfo) -> Iterator[SubscriptionRecord]:
        """Yield a group's subscriptions."""
        return filter(None, (self.record(group, name) for name in self.names(group)))

    def record(self, group: GroupInfo, name: str) -> SubscriptionRecord | None:
        """Return a group's subscription to a topic or a pattern, as other replica groups get it."""
        tables = self._state.tables
        if "*" in name:
            found = self.pattern(group, name)
        elif (topic := tables.topics.get(name.encode())) is not None:
            found = self.get(group, topic)
        else:
            found = tables.subscriptions.get(group.gid, name)
        if found is None or not self.is_tracked(group.name, name):
            return None
        retries = pop_retries(tables, group.name, name)
        return SubscriptionRecord(
            group=group.name,
            topic=name,
            sinceMs=found.since_ms,
            start=found.start,
            mode=found.mode,
            expression=found.expression,
            expressionType=found.expression_type,
            retryTopics=() if retries is None else (retries.name,),
            readers=found.readers,
            takesYoung=found.takes_young,
        )

    async def merge(self, records: Sequence[SubscriptionRecord]) -> None:
        """Add the subscriptions that are missing locally. If both sides have one, the older start wins.

        The topics need not exist. Raises `Refused` for an invalid name before storing anything, and for a record
        that exceeds a limit after storing the others.
        """
        for record in records:
            try:
                names.check_group(record.group)
                (names.check_pattern if "*" in record.topic else names.check_topic)(record.topic)
            except names.BadName as error:
                raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid subscription: {error}") from None
        refusals = Refusals()
        for number, record in enumerate(records, 1):
            if self.is_tracked(record.group, record.topic):
                with refusals:
                    await self._merge(record)
            if number % OPS_MAX == 0:
                await self._admission.settle()
        await self._admission.settle()
        refusals.check()

    async def _merge(self, record: SubscriptionRecord) -> None:
        if self._admission.view.group(record.group) is None:
            self._admission.put_ops(self._admission.group_ops(record.group))
        usage = Usage(record.mode, record.expression, record.expressionType)
        merged = usage.applied_to(Subscription(record.sinceMs, record.start, takes_young=record.takesYoung))
        if "*" in record.topic:
            known = self.pattern(self._admission.ensure_group(record.group), record.topic)
            merged = merged.read_by(*record.readers)
            if known is None or record.sinceMs < known.since_ms:
                await self.subscribe_pattern(record.group, record.topic, merged)
            elif (shared := _widened(known, merged)) != known:
                await self.subscribe_pattern(record.group, record.topic, shared)
            return
        if self._merged_op(record, merged) is None:
            return
        topic = self._state.topics.get(record.topic.encode())
        if topic is not None and record.start != "first":
            ends = {each: await each.offset_at(record.sinceMs) for each in self._queues.served(topic)}
            merged = self._starting_at(ends, merged)
        if (op := self._merged_op(record, merged)) is not None:
            self._admission.put_ops([op])

    def _merged_op(self, record: SubscriptionRecord, merged: Subscription) -> Op | None:
        view = self._admission.view
        group, topic = view.group(record.group), view.topic(record.topic.encode())
        if group is None:
            return None
        known = view.tables.subscriptions.get(group.gid, record.topic) if topic is None else self.get(group, topic)
        if known is None:
            return merged.op(group.gid, record.topic)
        if known.since_ms <= merged.since_ms:
            return None
        usage = Usage(known.mode, known.expression, known.expression_type, known.max_attempts)
        return usage.applied_to(merged).op(group.gid, record.topic)


def check_binding(state: GroupState, group: GroupInfo, topic: str) -> None:
    """Raise `Refused` unless a group may be bound to this parent's lite topics, or stay unbound if `topic` is ""."""
    bound = bound_topic(group)
    if topic == bound:
        return
    others = {*state.tables.subscriptions.topics(group.gid)} - {topic}
    if group.name == names.ANONYMOUS:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"{group.name} is reserved for reading without a consumer group")
    if bound:
        reason = f"is bound to the lite topics of {bound}"
    elif others or pop_retries(state.tables, group.name, topic) is not None:
        reason = f"already consumes {min(others, default=topic)} as an ordinary topic"
    else:
        return
    raise Refused(
        ResponseCode.INVALID_PARAMETER, f"consumer group {group.name} {reason}: use another group, or delete this one"
    )


def _union(older: Subscription, newer: Subscription) -> Subscription:
    """Return a subscription that gets at least the messages of both."""
    if (older.expression, older.expression_type) != (newer.expression, newer.expression_type):
        older = structs.replace(older, expression="", expression_type="TAG")
    return _widened(older, newer)


def _widened(pattern: Subscription, other: Subscription) -> Subscription:
    """Return a pattern's subscription with another's readers too, and from the first message if either starts there."""
    start = "first" if other.start == "first" else pattern.start
    return structs.replace(pattern, start=start).read_by(*other.readers)
