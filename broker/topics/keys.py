"""Queue selection by order key, for clients that leave it to the server (gRPC's FIFO message groups).

The rule is the one that trimq's producers use (`trimq.message.keys`). It covers the queues of all replica groups, so
the broker needs the topic's route. This module is sans-I/O: the caller fetches routes.

Earlier versions chose by CRC-32 among the queues of whichever replica group the client had picked. Moving a key to
another queue while older messages are pending would break its order, so a topic from those versions keeps the old rule
until `broker.logical.message_groups` finds it idle and fully consumed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final
from zlib import crc32

from broker.metadata.directory import HEADER, RECORDS, Member, Share, first_shares
from broker.metadata.ops import Op
from broker.metadata.row_kinds import ADOPTED_KEY_RULE, HIGHEST_OLD_TOPIC, PAUSED_UNTIL
from broker.metadata.state import GroupState
from broker.metadata.tables import Tables
from broker.metadata.topics import LogicalTopic, Origin, Topic
from trimq.errors import keys_are_unplaced
from trimq.message.keys import COMPACTED_FLAG, OLD_KEYS_FLAG, STRICT_FLAG, pick_by_key, place_key, takes_keys
from trimq.message.names import DEFAULT_TOPIC, FROM_DIRECTORY
from trimq.message.permissions import PERM_WRITE
from trimq.wire.body.catalog import TOPIC
from trimq.wire.body.route import TopicRouteData
from trimq.wire.key_map import KeyMap

__all__ = [
    "KeyRouter",
    "adopt_key_rule",
    "has_old_key_rule",
    "implied_key",
    "key_map",
    "mark_old_topics",
    "may_adopt_key_rule",
    "route_flags",
    "unrecorded_origin",
]

REFRESH_S: Final = 1.0
"""A route of this age is refreshed in the background."""
EXPIRED_S: Final = 5.0
"""A route of this age is not used: the send waits for a new one."""
REMEMBERED_S: Final = 30.0
"""A replica group in an older route may have been drained and removed since. The name server lists it if it is down."""
ROUTES_MAX: Final = 4_096


def mark_old_topics(tables: Tables) -> list[Op]:
    """Return the op that records which topics use the old rule, unless it is already in the log."""
    if tables.rows.single(HIGHEST_OLD_TOPIC) is not None:
        return []
    return [HIGHEST_OLD_TOPIC.put(tables.topics.highest)]


def is_old_topic(tables: Tables, topic: Topic | None) -> bool:
    """Return whether a version with the old rules created the topic. Pass None for a topic that does not exist yet."""
    highest = tables.rows.single(HIGHEST_OLD_TOPIC)
    return highest is None or (topic is not None and topic.tid <= highest)


def has_old_key_rule(tables: Tables, topic: Topic | None) -> bool:
    """Return whether the topic's message groups are still placed by CRC-32.

    A logical topic never uses the old rule, because it accepted no gRPC sends in those versions.
    """
    if isinstance(topic, LogicalTopic) or not is_old_topic(tables, topic):
        return False
    return topic is None or not tables.rows.get(ADOPTED_KEY_RULE, topic.tid)


def may_adopt_key_rule(tables: Tables, topic: Topic) -> bool:
    """Return whether the topic may switch to the new rule. The keys of a compacted topic never change queues."""
    return not topic.compacted and has_old_key_rule(tables, topic)


def route_flags(tables: Tables, topic: Topic) -> int:
    """Return the system flags for a topic's route, from which producers derive how keys map to queues."""
    flags = topic.sys_flag & ~(COMPACTED_FLAG | OLD_KEYS_FLAG | STRICT_FLAG)
    if topic.is_strict:
        flags |= STRICT_FLAG
    if topic.compacted:
        flags |= COMPACTED_FLAG | (OLD_KEYS_FLAG if is_old_topic(tables, topic) else 0)
    return flags


def key_map(state: GroupState, topic: Topic) -> dict[str, int]:
    """Return the directory's key map. For a topic that the home has yet to record, it is what that will be."""
    if topic.renumbers or (header := state.rows.single(HEADER)) is None:
        return {}
    members, shares = header.members, _recorded_shares(state, topic)
    if origin := unrecorded_origin(state, topic):
        own = Share(topic.read_queues, topic.write_queues, topic.perm, attributes=topic.attributes)
        shares = first_shares(own, origin, members)
    return {group: share.key_queues(members.get(group, Member())) for group, share in sorted(shares.items())}


def unrecorded_origin(state: GroupState, topic: Topic) -> Origin | None:
    """Return what has created a topic that the home has yet to give to the other replica groups."""
    origin = state.topics.spreading.get(topic.name)
    return origin if origin and len(_recorded_shares(state, topic)) <= 1 else None


def _recorded_shares(state: GroupState, topic: Topic) -> dict[str, Share]:
    record = state.rows.get(RECORDS, (TOPIC, topic.name))
    return record.shares if record is not None else {}


def implied_key(topic: Topic | None, keys: Sequence[str]) -> str | None:
    """Return the default order key. In a compacted topic it is the message's keys, so each key stays in one queue."""
    return " ".join(keys) if keys and topic is not None and topic.compacted else None


def adopt_key_rule(topic: Topic) -> Op:
    return ADOPTED_KEY_RULE.put(topic.tid, True)


@dataclass(slots=True)
class _Placement:
    """The cached route of one topic."""

    tid: int = 0
    """The topic's local id when the route was fetched, or 0 if this replica group did not have the topic."""
    local: Topic | None = None
    """The topic in this replica group. Any update, even to equal values, may accompany a change in other groups."""
    paused_until: int | None = None
    """The end of the topic's last pause of keys. It is set again after the change that the pause was for."""
    requested: float = -math.inf
    learned: float = -math.inf
    keys: KeyMap = field(default_factory=KeyMap)
    queues: Sequence[tuple[str, int]] = ()
    """The queues of the key map, valid while this replica group has `own` queues."""
    substitutes: Sequence[tuple[str, int]] = ()
    own: int | None = None


class KeyRouter:
    """Maps order keys to queues, for one replica. Times are in seconds on a monotonic clock."""

    def __init__(self, broker_name: str, tables: Tables, queues_of_new: int) -> None:
        """`queues_of_new` is the queue count of an auto-created topic, capped at that of the template topic."""
        self._name = broker_name
        self._tables = tables
        self._queues_of_new = queues_of_new
        self._placements: dict[str, _Placement] = {}

    def needs_route(self, name: str, now: float) -> bool:
        """Return whether `learn` must be called before `choose`."""
        placement = self._placements.get(name)
        return (placement is None or self._is_outdated(name, placement, now)) and self._uses_route(name)

    def _is_outdated(self, name: str, placement: _Placement, now: float) -> bool:
        local = self._local(name)
        has_changed = placement.local is not local or placement.paused_until != self._paused_until(local)
        return has_changed or now - placement.learned >= EXPIRED_S or bool(placement.keys.unknown)

    def _paused_until(self, topic: Topic | None) -> int | None:
        return None if topic is None else self._tables.rows.get(PAUSED_UNTIL, topic.tid)

    def _local(self, name: str) -> Topic | None:
        return self._tables.topics.get(name.encode())

    def claim_refresh(self, name: str, now: float) -> bool:
        """Return whether the caller should refresh the route in the background. True at most once per `REFRESH_S`."""
        placement = self._placements.get(name)
        if placement is None or now - placement.requested < REFRESH_S or not self._uses_route(name):
            return False
        placement.requested = now
        return True

    def _uses_route(self, name: str) -> bool:
        return not isinstance(self._tables.topics.get(name.encode()), LogicalTopic)

    def learn(self, name: str, route: TopicRouteData, now: float) -> None:
        """Cache a fetched route."""
        known = self._placements.get(name) or _Placement()
        is_current = now - known.learned < REMEMBERED_S or bool(known.keys.awaited)
        placement = self._placement(name, now)
        tid = 0 if placement.local is None else placement.local.tid
        before = placement.keys if is_current and placement.tid in (0, tid) else KeyMap()
        placement.keys, placement.tid, placement.own = KeyMap.of(route, now).after(before, now), tid, None

    def learn_unknown(self, name: str, template: TopicRouteData, now: float) -> None:
        """Record that no replica group has the topic.

        Its first FIFO message creates it in one replica group, which every broker chooses in the same way.
        """
        unknown = [down for down in template.missingQueues or () if not down.writeQueueNums]
        self.learn(name, TopicRouteData(missingQueues=unknown), now)
        placement = self._placements[name]
        creators = sorted(
            (each.brokerName, each.writeQueueNums) for each in template.queueDatas if each.perm & PERM_WRITE
        )
        if creators and not (placement.keys.shares or placement.tid or unknown):
            group, count = pick_by_key(creators, name)
            placement.keys = KeyMap({group: min(count, self._queues_of_new)})

    def keep(self, name: str, now: float) -> bool:
        """Keep using the cached route when no name server responds. Return False if there is none."""
        if name not in self._placements:
            return False
        self._placement(name, now)
        return True

    def _placement(self, name: str, now: float) -> _Placement:
        placement = self._placements[name] = self._placements.pop(name, _Placement())
        placement.requested = placement.learned = now
        placement.local = self._local(name)
        placement.paused_until = self._paused_until(placement.local)
        if len(self._placements) > ROUTES_MAX:
            del self._placements[next(iter(self._placements))]
        return placement

    def choose(self, name: str, key: str) -> tuple[str, int]:
        """Return the replica group and the queue for an order key. Raises `NoRoute`."""
        topic = self._tables.topics.get(name.encode())
        if isinstance(topic, LogicalTopic):
            return self._name, pick_by_key(range(topic.write_count), key)  # sends are forwarded to the queue's owner
        placement = self._placements.get(name) or _Placement()
        if placement.keys.unknown:
            raise keys_are_unplaced(name, *placement.keys.unknown)
        # Prefer the local queue count, because the route lags behind local changes.
        own = None if topic is None else topic.write_count if self._takes_keys(topic) else 0
        if own is None or own != placement.own:
            keys = placement.keys
            if own is not None:
                keys = replace(keys, shares={**keys.shares, self._name: own}, vacated=keys.vacated - {self._name})
            placement.queues, placement.substitutes, placement.own = keys.queues(), keys.substitutes(), own
        if not placement.queues:
            return self._name, pick_by_key(range(self._local_count(topic)), key)
        return place_key(placement.queues, placement.substitutes, key)

    def template_for(self, name: str, group: str) -> str:
        """Return the template that a send to the replica group from `choose` names."""
        placement = self._placements.get(name) or _Placement()
        return FROM_DIRECTORY if group in placement.keys.from_directory else DEFAULT_TOPIC

    def _takes_keys(self, topic: Topic) -> bool:
        return takes_keys(topic.perm, route_flags(self._tables, topic))

    def by_old_rule(self, name: str, message_group: str) -> int | None:
        """Return the queue in this replica group if the topic uses the old rule, else None."""
        topic = self._tables.topics.get(name.encode())
        if not has_old_key_rule(self._tables, topic):
            return None
        return crc32(message_group.encode()) % self._local_count(topic)

    def _local_count(self, topic: Topic | None) -> int:
        if topic is not None:
            return max(1, topic.write_count)
        template = self._tables.topics.get(DEFAULT_TOPIC.encode())
        return max(1, min(self._queues_of_new, self._queues_of_new if template is None else template.write_count))
