"""Keeps the subscription records in step with what consumers do, and carries them between replica groups.

A subscription is created by a group's first pull, pop or commit in a topic. It notes where the topic's queues end at
that moment, so a queue without a committed offset has a defined start: that end, or its first message if it was added
later. The filter and the mode follow the consumers, with at most one write a second.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec import structs

from broker.hooks import Component, leader_task, on_term_end
from broker.log.requests import Refused
from broker.metadata.groups import PATTERNS_MAX, SINCE, GroupInfo, patterns_of
from broker.metadata.lite import bound_topic
from broker.metadata.ops import Op, key_of, tid_of
from broker.metadata.retry_topics import pop_retries
from broker.metadata.subscriptions import Subscription
from trimq.message import names
from trimq.wire.body.subscriptions import ConsumeMode, StartPolicy, SubscriptionRecord
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.log.admission import Admission
    from broker.metadata.state import GroupState
    from broker.metadata.tables import Tables
    from broker.metadata.topics import Topic
    from broker.queues.resolver import Queues

__all__ = ["SubscriptionRegistry", "Usage", "check_binding"]

FLUSH_S: Final = 1.0
OPS_MAX: Final = 64
"""Records in one entry."""


class Usage(NamedTuple):
    """How a consumer reads a topic."""

    mode: ConsumeMode = "pull"
    expression: str = ""
    expression_type: str = "TAG"

    def applied_to(self, subscription: Subscription) -> Subscription:
        everything = self.expression.strip() in ("", "*")
        expression, kind = ("", "TAG") if everything else (self.expression, self.expression_type or "TAG")
        return structs.replace(subscription, mode=self.mode, expression=expression, expression_type=kind)


class SubscriptionRegistry(Component):
    """The subscriptions of one replica group. Methods that write raise as `Admission.put_ops`."""

    def __init__(self, config: BrokerConfig, admission: Admission, queues: Queues) -> None:
        self._config = config
        self._admission = admission
        self._state = admission.state
        self._queues = queues
        self._observed: dict[str, dict[str, Usage]] = {}
        """The latest usage by group and topic, so that a request like the one before costs two lookups."""
        self._changed: dict[tuple[int, str], Usage] = {}
        self._wake = trio.Event()
        self.look_elsewhere: Callable[[str], Awaitable[None]] | None = None
        """Copies a topic's subscriptions from the other replica groups."""
        self._state.on_topics.append(self._observed.clear)
        self._state.on_groups.append(self._observed.clear)

    # --- reading

    @property
    def _tables(self) -> Tables:
        return self._admission.view.tables if self._admission.admitting else self._state.tables

    def get(self, group: GroupInfo, topic: Topic) -> Subscription | None:
        """A group's subscription to a topic, stored or implied by its offsets."""
        tables = self._tables
        found = tables.subscriptions.get(group.gid, topic.name)
        if found is None:
            keys = (key_of(topic.tid, number) for number in range(topic.queue_count))
            if any(tables.offsets.get(group.gid, key) is not None for key in keys):
                return Subscription()
        return found

    def start(self, group: str, topic: Topic, queue: int) -> int | None:
        """Where a group starts in a queue without a committed offset; 0 stands for the first message that is kept.

        None if the group has no subscription, or leaves the choice to its client.
        """
        info = self._tables.groups.get(group)
        found = self.get(info, topic) if info is not None and self._is_tracked(group, topic.name) else None
        return None if found is None else found.start_of(queue)

    async def adopt(self, group: str, name: str) -> None:
        """Get a group's subscription from the other replica groups, if starting without it could skip messages."""
        topic, info = self._state.topics.get(name.encode()), self._tables.groups.get(group)
        if topic is None or self.look_elsewhere is None or not self._is_tracked(group, name):
            return
        unknown = info is None or (self.get(info, topic) is None and self.by_pattern(info, name) is None)
        if unknown and any(queue.count_from(0) for queue in self._queues.served(topic)):
            await self.look_elsewhere(name)

    def pattern(self, group: GroupInfo, pattern: str) -> Subscription | None:
        """A group's subscription to a pattern. Its time is among the group's settings, where all releases keep it."""
        since_ms = group.settings.get(SINCE + pattern)
        if since_ms is None:
            return None
        stored = self._state.tables.subscriptions.get(group.gid, pattern) or Subscription(start="last")
        return structs.replace(stored, since_ms=int(since_ms))

    def _patterns(self, group: GroupInfo) -> dict[str, Subscription]:
        return {name: each for name in patterns_of(group.settings) if (each := self.pattern(group, name)) is not None}

    def by_pattern(self, group: GroupInfo, topic: str) -> Subscription | None:
        """The group's oldest subscription to a pattern that matches a topic."""
        found = [each for pattern, each in self._patterns(group).items() if fnmatchcase(topic, pattern)]
        return min(found, key=lambda each: each.since_ms) if found and self.is_matchable(topic) else None

    def is_matchable(self, topic: str) -> bool:
        """Whether patterns apply to a topic."""
        config = self._config
        return names.is_users_topic(topic, config.cluster_name, config.broker_name) and topic != config.trace_topic_name

    def topics(self, group: GroupInfo) -> list[Topic]:
        """The topics in which a group has a record or offsets, or that match one of its patterns; by id."""
        topics = self._state.topics
        found = [topics.by_id.get(tid) for tid in {tid_of(key) for key in self._state.offsets.of_group(group.gid)}]
        found += [topics.get(name.encode()) for name in self._state.tables.subscriptions.topics(group.gid)]
        for pattern in patterns_of(group.settings):
            found += [each for each in topics.all() if fnmatchcase(each.name, pattern) and self.is_matchable(each.name)]
        by_id = {each.tid: each for each in found if each is not None}
        return [by_id[tid] for tid in sorted(by_id)]

    def subscribers(self, topic: Topic) -> list[GroupInfo]:
        """The consumer groups that subscribe to a topic, by name or by a pattern."""
        return [
            group
            for group in self._state.groups.all()
            if self.get(group, topic) is not None or self.by_pattern(group, topic.name) is not None
        ]

    @staticmethod
    def _is_tracked(group: str, topic: str) -> bool:
        return not (names.is_derived(topic) or names.is_system_group(group))

    # --- following consumers

    def is_known(self, group: str, topic: str) -> bool:
        """Whether a subscription was observed in this term; if not, it may exist all the same."""
        return topic in self._observed.get(group, ())

    def is_current(self, group: str, topic: str, mode: ConsumeMode, expression: str) -> bool:
        """Whether this is the usage that was last observed."""
        topics = self._observed.get(group)
        usage = None if topics is None else topics.get(topic)
        return usage is not None and usage.mode == mode and usage.expression == expression

    def observe(self, group: str, topic: str, usage: Usage, start: StartPolicy, *, spelled: str | None = None) -> None:
        """A member reads a topic: create the subscription, or update its filter and mode.

        `spelled` is the expression in the member's requests, if it leaves the filter to its heartbeats.
        """
        self.check_unbound(group)
        if self._is_tracked(group, topic) and not self.ensure(group, topic, usage, start):
            self._changed[self._admission.ensure_group(group).gid, topic] = usage
            self._wake.set()
        self._observed.setdefault(group, {})[topic] = usage if spelled is None else usage._replace(expression=spelled)

    def check_unbound(self, group: str) -> None:
        """Raise `Refused` for an ordinary consumer of a group that consumes lite topics: it would break their order."""
        if parent := bound_topic(self._tables.groups.get(group)):
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"consumer group {group} consumes the lite topics of {parent}: use a lite consumer, or another group",
            )

    def forget(self, group: str) -> None:
        """A member's heartbeat changed: observe the group's next requests again."""
        self._observed.pop(group, None)

    def ensure(self, group: str, name: str, usage: Usage, start: StartPolicy) -> bool:
        """Create a subscription unless the group has one; returns whether it did."""
        topic = self._admission.view.topic(name.encode())
        if topic is None or not self._is_tracked(group, name):
            return False
        info = self._admission.ensure_group(group)
        if self.get(info, topic) is not None:
            return False
        if start == "last" and self.by_pattern(info, name) is not None:
            start = "client"  # it starts at the pattern's time
        ends = {} if start == "first" else {each.number: each.bounds()[1] for each in self._queues.served(topic)}
        created = usage.applied_to(Subscription(self._admission.log_time(), start, _by_number(ends)))
        self._admission.put_ops([created.op(info.gid, name)])
        return True

    @leader_task
    async def run_term(self) -> None:
        """Log changed filters and modes while this replica leads."""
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

    def _flush(self) -> None:
        tables = self._admission.view.tables
        for (gid, name), usage in list(self._changed.items()):
            group, topic = tables.groups.by_id.get(gid), tables.topics.get(name.encode())
            known = self.get(group, topic) if group is not None and topic is not None else None
            if known is not None and (updated := usage.applied_to(known)) != tables.subscriptions.get(gid, name):
                self._admission.put_ops([updated.op(gid, name)])
            del self._changed[gid, name]

    async def subscribe_pattern(self, group: str, pattern: str, wanted: Subscription) -> int:
        """Store a subscription to a pattern, unless an older one stays. Returns the time since which it counts."""
        info, key = self._admission.ensure_group(group), SINCE + pattern
        since_ms = min(int(info.settings.get(key, wanted.since_ms)), wanted.since_ms)
        settings = {**info.settings, key: since_ms}
        if len(patterns_of(settings)) > PATTERNS_MAX:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"consumer group {group} has used {PATTERNS_MAX} patterns, the limit: take another group",
            )
        await self._admission.apply([replace(info, settings=settings), wanted.op(info.gid, pattern)])
        return since_ms

    # --- between replica groups

    def records(self, group: GroupInfo) -> Iterator[SubscriptionRecord]:
        """A group's subscriptions, in no order."""
        state = self._state
        tids = {tid_of(key) for key in state.offsets.of_group(group.gid)}
        named = {topic.name for tid in tids if (topic := state.topics.by_id.get(tid)) is not None}
        named.update(name for name in state.tables.subscriptions.topics(group.gid) if "*" not in name)
        found = {name: state.tables.subscriptions.get(group.gid, name) or Subscription() for name in named}
        for name, each in (found | self._patterns(group)).items():
            if self._is_tracked(group.name, name):
                retries = pop_retries(state.tables, group.name, name)
                yield SubscriptionRecord(
                    group=group.name,
                    topic=name,
                    sinceMs=each.since_ms,
                    start=each.start,
                    mode=each.mode,
                    expression=each.expression,
                    expressionType=each.expression_type,
                    retryTopics=() if retries is None else (retries.name,),
                )

    async def merge(self, records: Sequence[SubscriptionRecord]) -> None:
        """Add the subscriptions that are missing here; of two, the start of the older one counts.

        Their topics need not exist. Raises `Refused` for a bad name before it stores anything.
        """
        for record in records:
            try:
                names.check_group(record.group)
                (names.check_pattern if "*" in record.topic else names.check_topic)(record.topic)
            except names.BadName as error:
                raise Refused(ResponseCode.INVALID_PARAMETER, f"bad subscription: {error}") from None
        for number, record in enumerate(records, 1):
            if self._is_tracked(record.group, record.topic):
                await self._merge(record)
            if number % OPS_MAX == 0:
                await self._admission.settle()
        await self._admission.settle()

    async def _merge(self, record: SubscriptionRecord) -> None:
        if self._admission.view.group(record.group) is None:
            self._admission.put_ops(self._admission.group_ops(record.group))
        usage = Usage(record.mode, record.expression, record.expressionType)
        merged = usage.applied_to(Subscription(record.sinceMs, record.start))
        if "*" in record.topic:
            known = self.pattern(self._admission.ensure_group(record.group), record.topic)
            if known is None or record.sinceMs < known.since_ms:
                await self.subscribe_pattern(record.group, record.topic, merged)
            return
        if self._merged_op(record, merged) is None:
            return
        topic = self._state.topics.get(record.topic.encode())
        if topic is not None and record.start != "first":
            ends = {each.number: await each.offset_at(record.sinceMs) for each in self._queues.served(topic)}
            merged = structs.replace(merged, ends=_by_number(ends))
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
        return Usage(known.mode, known.expression, known.expression_type).applied_to(merged).op(group.gid, record.topic)


def check_binding(state: GroupState, group: GroupInfo, topic: str) -> None:
    """Raise `Refused` unless a group may be bound to the lite topics of this parent, or with "" stay unbound."""
    bound = bound_topic(group)
    if topic == bound:
        return
    others = {*state.tables.subscriptions.topics(group.gid)} - {topic}
    if bound:
        reason = f"is bound to the lite topics of {bound}"
    elif others or pop_retries(state.tables, group.name, topic) is not None:
        reason = f"is an ordinary consumer of {min(others, default=topic)}"
    else:
        return
    raise Refused(ResponseCode.INVALID_PARAMETER, f"consumer group {group.name} {reason}: use another, or delete it")


def _by_number(ends: dict[int, int]) -> tuple[int, ...]:
    count = max((number + 1 for number, end in ends.items() if end), default=0)
    return tuple(ends.get(number, 0) for number in range(count))
