"""The mapping from source queues to queues in the destination cluster of a restore or mirror.

Broker names are paired. Topics keep their names, except for the retry topics of pop consumers: trimq calls them
`%RETRY%group+topic`, while Apache RocketMQ and earlier versions of trimq read only `%RETRY%group_topic`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

import trimq
from trimq.admin.catalog import catalog_at
from trimq.admin.replica_groups import is_trimq
from trimq.backup.cluster import BrokerLayout, replica_groups
from trimq.errors import BadRequest
from trimq.message.names import (
    DEFAULT_TOPIC,
    LOGICAL_GROUP,
    group_of_retry,
    legacy_retry_topic,
    pop_retry_owners,
    popped_topic,
    retry_topic,
)
from trimq.wire.body.catalog import SUBSCRIPTION, CatalogEntry
from trimq.wire.body.subscriptions import SubscriptionRecord

__all__ = ["Destination", "pair"]


def pair(source: Sequence[str], there: Sequence[str], chosen: Mapping[str, str]) -> dict[str, str]:
    """Map each source broker to a destination broker: as in `chosen`, else by equal name, else in name order.

    Raises `BadRequest` if a source broker is left without its own destination.
    """
    if LOGICAL_GROUP in source:
        return {**pair([name for name in source if name != LOGICAL_GROUP], there, chosen), LOGICAL_GROUP: LOGICAL_GROUP}
    pairs = {name: chosen.get(name, name) for name in source}
    if not chosen and not set(source) & set(there):
        pairs = dict(zip(sorted(source), sorted(there), strict=False))
    takers = [pairs.get(name) for name in source]
    left = [name for name in sorted(source) if pairs.get(name) not in there or takers.count(pairs[name]) > 1]
    if left:
        advice = "map each one with --broker OLD=NEW"
        if len(there) < len(source):
            advice = (
                f"replica groups cannot be merged, so the destination needs {len(source)}: add more with trimq broker "
                "create"
            )
        raise BadRequest(
            f"no destination broker for {', '.join(left)}; available: {', '.join(sorted(there)) or 'none'}",
            advice=advice,
        )
    return pairs


@dataclass(slots=True)
class Destination:
    """The destination cluster and its mapping. `plan` fills it in, and may be called again when the source changes."""

    mq: trimq.Client
    chosen: Mapping[str, str]
    """The broker pairs specified by the operator."""
    pairs: dict[str, str] = field(default_factory=dict)
    """Source broker name → destination broker name."""
    layouts: dict[str, BrokerLayout] = field(default_factory=dict)
    """Destination broker name → the topics and consumer groups that it needs."""
    subscriptions: list[CatalogEntry] = field(default_factory=list)
    """Subscriptions that mark consumer groups as pop consumers, for pop retries from a source that has none."""
    _renamed: dict[tuple[str, str], str] = field(default_factory=dict)

    async def plan(self, brokers: Mapping[str, BrokerLayout]) -> None:
        """Pair each source broker with a destination broker, and compute the topics and groups that it needs.

        Raises `BadRequest` if a source broker has no counterpart, and `NoRoute` if a destination broker is down.
        """
        if not self.pairs.keys() >= brokers.keys():
            self.pairs = pair(sorted(brokers), [group.name for group in await replica_groups(self.mq)], self.chosen)
        self.subscriptions = []
        for name, broker in brokers.items():
            self.layouts[self.pairs[name]] = await self._with_pop_retries(name, _with_retry_groups(broker))

    def queue(self, source: trimq.Queue) -> trimq.Queue:
        topic = self._renamed.get((source.group, source.topic), source.topic)
        return trimq.Queue(topic, self.pairs[source.group], source.id)

    async def _with_pop_retries(self, name: str, broker: BrokerLayout) -> BrokerLayout:
        owners = {topic: owner for topic in broker.topics if (owner := _pop_owner(topic, broker))}
        if not owners:
            return broker
        here, topics, groups = self.pairs[name], dict(broker.topics), dict(broker.groups)
        has_subscriptions = await catalog_at(self.mq.admin.session, here, topics=[DEFAULT_TOPIC]) is not None
        needs_groups = not has_subscriptions and await is_trimq(self.mq.admin.session, here)
        for old, (group, topic) in owners.items():
            new = retry_topic(group, topic) if has_subscriptions else legacy_retry_topic(group, topic)
            if new != old and new in topics:  # an upgraded cluster may have both
                new = old
            self._renamed[name, old] = new
            topics[new] = replace(topics.pop(old), topicName=new)
            groups.setdefault(group, {"groupName": group})
            # An older trimq accepts a send to a retry topic only if a consumer group of that full name exists.
            if needs_groups and (helper := group_of_retry(new)):
                groups.setdefault(helper, {"groupName": helper, "retryQueueNums": 0})
            elif has_subscriptions and not popped_topic(old):
                record = SubscriptionRecord(group=group, topic=topic, mode="pop")
                self.subscriptions.append(CatalogEntry.of(SUBSCRIPTION, group, record, topic=topic))
        return replace(broker, topics=topics, groups=groups)


def _with_retry_groups(broker: BrokerLayout) -> BrokerLayout:
    """Add the consumer groups that left a retry topic behind, since brokers accept no retries without their group."""
    known = sorted({*broker.groups, *broker.offsets})
    owners = [group_of_retry(topic) for topic in broker.topics if not pop_retry_owners(topic, known)]
    added = {group: {"groupName": group} for group in owners if group}
    return replace(broker, groups=added | broker.groups)


def _pop_owner(topic: str, broker: BrokerLayout) -> tuple[str, str] | None:
    """Return the consumer group and topic whose pop retries a topic holds, or None if it is not a pop retry topic."""
    readings = pop_retry_owners(topic, sorted(broker.offsets))
    if popped_topic(topic):
        return readings[0] if readings else None
    if group_of_retry(topic) in broker.groups:
        return None
    # The name is ambiguous. The owner has offsets in this topic or, if it has not popped since, in the original one.
    found = [each for each in readings if topic in broker.offsets[each[0]]]
    found = found or [(group, origin) for group, origin in readings if origin in broker.offsets[group]]
    return found[0] if found else None
