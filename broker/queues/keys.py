"""Chooses the queue of an order key for clients that leave the choice to the server: gRPC's FIFO message groups.

The rule is that of trimq's producers (`trimq.message.keys`), over the queues of all replica groups, so the broker needs
the topic's route. This module is sans-I/O: its caller fetches routes.

Earlier versions chose by CRC-32 among the queues of whichever replica group the client had picked. A key that changed
its queue while older messages wait would lose its order, so a topic from those versions keeps that rule until
`broker.features.message_groups` has seen it idle and fully consumed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from zlib import crc32

from broker.metadata.ops import Op, ProgressPut
from broker.metadata.tables import Tables
from broker.metadata.topics import LogicalTopic, Topic
from trimq.message.keys import COMPACTED_FLAG, KEYED_S, OLD_KEYS_FLAG, pick_by_key, pins_keys
from trimq.message.names import DEFAULT_TOPIC
from trimq.wire.body.route import TopicRouteData

__all__ = [
    "KeyRouter",
    "adopt_key_rule",
    "has_old_key_rule",
    "implied_key",
    "mark_old_topics",
    "may_adopt_key_rule",
    "route_flags",
]

REFRESH_S: Final = 1.0
"""A route of this age is refreshed in the background."""
EXPIRED_S: Final = 5.0
"""A send waits for a new route instead of using one of this age."""
ROUTES_MAX: Final = 4_096

_RULE: Final = "key rule"
"""The kind of progress (op 11): `_HIGHEST`, and the ids of older topics that have adopted the rule."""
_HIGHEST: Final = "highest"
"""The highest topic id that a version with the old rule has assigned."""
_WRITE: Final = 2


def mark_old_topics(tables: Tables) -> list[Op]:
    """The op that notes which topics have the old rule, unless the log has it."""
    return [ProgressPut(_RULE, _HIGHEST, tables.topics.highest)] if tables.progress.get(_RULE, _HIGHEST) is None else []


def is_old_topic(tables: Tables, topic: Topic | None) -> bool:
    """Whether a version with the old rules has created the topic; None is one that is yet to be created."""
    highest = tables.progress.get(_RULE, _HIGHEST)
    return highest is None or (topic is not None and topic.tid <= int(highest))


def has_old_key_rule(tables: Tables, topic: Topic | None) -> bool:
    """Whether its message groups still go by CRC-32. Logical topics took no gRPC sends in those versions."""
    if isinstance(topic, LogicalTopic) or not is_old_topic(tables, topic):
        return False
    return topic is None or tables.progress.get(_RULE, topic.tid) is None


def may_adopt_key_rule(tables: Tables, topic: Topic) -> bool:
    """A compacted topic never does: its keys stay in their queues for good."""
    return not topic.compacted and has_old_key_rule(tables, topic)


def route_flags(tables: Tables, topic: Topic) -> int:
    """A topic's system flags in its route, which tell producers how its keys choose a queue."""
    flags = topic.sys_flag & ~(COMPACTED_FLAG | OLD_KEYS_FLAG)
    if topic.compacted:
        flags |= COMPACTED_FLAG | (OLD_KEYS_FLAG if is_old_topic(tables, topic) else 0)
    return flags


def implied_key(topic: Topic | None, keys: Sequence[str]) -> str | None:
    """The order key of a message that names none: its keys, where the values of a key have to stay in one queue."""
    return " ".join(keys) if keys and topic is not None and topic.compacted else None


def adopt_key_rule(topic: Topic) -> Op:
    return ProgressPut(_RULE, topic.tid, 1)


@dataclass(slots=True)
class _Placement:
    """What the name server has said of one topic."""

    tid: int = 0
    """The topic's id here when it said so; 0: this replica group did not have it."""
    local: tuple[int, int, int] = (0, 0, 0)
    """The topic's id, writable queues and permission here. When they change, the other groups' usually do too."""
    requested: float = -math.inf
    learned: float = -math.inf
    groups: dict[str, tuple[int, float]] = field(default_factory=dict)
    """Replica group → its writable queues, and since when it is missing from the route (infinite: it is there)."""
    queues: Sequence[tuple[str, int]] = ()
    """The sorted candidates, for `own` queues in this replica group."""
    own: int | None = None


class KeyRouter:
    """One per replica. Times are seconds of a monotonic clock."""

    def __init__(self, broker_name: str, tables: Tables, queues_of_new: int) -> None:
        """`queues_of_new`: of a topic that its first message creates, if the template has so many."""
        self._name = broker_name
        self._tables = tables
        self._queues_of_new = queues_of_new
        self._placements: dict[str, _Placement] = {}

    def needs_route(self, name: str, now: float) -> bool:
        """Whether `learn` has to be called before `choose`."""
        placement = self._placements.get(name)
        outdated = placement is None or now - placement.learned >= EXPIRED_S or placement.local != self._local(name)
        return outdated and self._uses_route(name)

    def _local(self, name: str) -> tuple[int, int, int]:
        topic = self._tables.topics.get(name.encode())
        return (0, 0, 0) if topic is None else (topic.tid, topic.write_count, topic.perm)

    def claim_refresh(self, name: str, now: float) -> bool:
        """Whether the caller should fetch the route in the background; true for one caller per `REFRESH_S`."""
        placement = self._placements.get(name)
        if placement is None or now - placement.requested < REFRESH_S or not self._uses_route(name):
            return False
        placement.requested = now
        return True

    def _uses_route(self, name: str) -> bool:
        return not isinstance(self._tables.topics.get(name.encode()), LogicalTopic)

    def learn(self, name: str, route: TopicRouteData, now: float) -> None:
        """A replica group that has vanished keeps its keys for a while, as with trimq's producers."""
        placement = self._placement(name, now)
        if placement.tid not in (0, tid := placement.local[0]):
            placement.groups = {}  # it was deleted
        placement.tid = tid
        there = {
            each.brokerName: each.writeQueueNums if each.perm & _WRITE or pins_keys(each.topicSysFlag) else 0
            for each in route.queueDatas
        }
        missing = {group: (count, min(since, now)) for group, (count, since) in placement.groups.items()}
        placement.groups = {group: row for group, row in missing.items() if now - row[1] < KEYED_S}
        placement.groups |= {group: (count, math.inf) for group, count in there.items()}
        placement.own = None

    def learn_unknown(self, name: str, template: TopicRouteData, now: float) -> None:
        """No replica group has the topic. Its first FIFO message creates it in one, on which all brokers agree."""
        self.learn(name, TopicRouteData(), now)
        placement = self._placements[name]
        creators = sorted((each.brokerName, each.writeQueueNums) for each in template.queueDatas if each.perm & _WRITE)
        if creators and not placement.groups and not placement.tid:
            group, count = pick_by_key(creators, name)
            placement.groups[group] = min(count, self._queues_of_new), math.inf

    def keep(self, name: str, now: float) -> bool:
        """No name server responds: go on with the last route. False if there is none."""
        if name not in self._placements:
            return False
        self._placement(name, now)
        return True

    def _placement(self, name: str, now: float) -> _Placement:
        placement = self._placements[name] = self._placements.pop(name, _Placement())
        placement.requested = placement.learned = now
        placement.local = self._local(name)
        if len(self._placements) > ROUTES_MAX:
            del self._placements[next(iter(self._placements))]
        return placement

    def choose(self, name: str, key: str) -> tuple[str, int]:
        """The replica group to send to, and the queue."""
        topic = self._tables.topics.get(name.encode())
        if isinstance(topic, LogicalTopic):
            return self._name, pick_by_key(range(topic.write_count), key)  # sends find the queue's owner
        placement = self._placements.get(name) or _Placement()
        # The name server learns of a change here a moment later.
        own = None if topic is None else topic.write_count if self._takes_keys(topic) else 0
        if own is None or own != placement.own:
            counts = {group: count for group, (count, _) in placement.groups.items()}
            counts |= {} if own is None else {self._name: own}
            placement.queues = [(group, number) for group, count in sorted(counts.items()) for number in range(count)]
            placement.own = own
        if not placement.queues:
            return self._name, pick_by_key(range(self._local_count(topic)), key)
        return pick_by_key(placement.queues, key)

    def _takes_keys(self, topic: Topic) -> bool:
        return bool(topic.perm & _WRITE) or pins_keys(route_flags(self._tables, topic))

    def by_old_rule(self, name: str, message_group: str) -> int | None:
        """The queue in this replica group, if the topic has the old rule."""
        topic = self._tables.topics.get(name.encode())
        if not has_old_key_rule(self._tables, topic):
            return None
        return crc32(message_group.encode()) % self._local_count(topic)

    def _local_count(self, topic: Topic | None) -> int:
        if topic is not None:
            return max(1, topic.write_count)
        template = self._tables.topics.get(DEFAULT_TOPIC.encode())
        return max(1, min(self._queues_of_new, self._queues_of_new if template is None else template.write_count))
