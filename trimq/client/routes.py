"""What the client knows about a topic's queues and a replica group's leader.

A *route* is a name server's response for one topic: its replica groups, their addresses, and their numbers of queues. A
*group view* combines what routes and the leader hints in responses (`leaderAddr`, `leaderTerm`) report about one
replica group. A hint is trusted only if its term is at least the newest one seen, because a deposed leader may still
name itself. A route is always trusted, since the name server already rejects stale leaders.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import or_

from trimq.client.model import Queue
from trimq.message.keys import COMPACTED_FLAG, pins_keys
from trimq.message.names import LOGICAL_GROUP
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.wire.body.route import TopicRouteData
from trimq.wire.key_map import KeyMap

__all__ = [
    "CREATE_OR_SEND",
    "LEADER_ID",
    "ROUTE_REFRESH_S",
    "GroupRoute",
    "GroupView",
    "Route",
    "interleave",
    "read_route",
]

LEADER_ID = 0
"""The broker id under which a master, or the ready leader of a Raft group, is registered."""

CREATE_OR_SEND = "create it, or send to it if auto-creation is enabled"
"""The advice for a missing topic. It suits only callers that need a plain one."""

ROUTE_REFRESH_S = 30.0
"""RocketMQ's pollNameServerInterval."""


@dataclass(frozen=True, slots=True)
class GroupRoute:
    """One replica group in a route."""

    name: str
    cluster: str
    addresses: Mapping[int, str]
    """The `ip:port` of each broker id. Id 0 is the leader, and the others follow in order of their ids."""
    read_queues: int
    write_queues: int
    perm: int
    sys_flag: int = 0

    @property
    def leader(self) -> str | None:
        return self.addresses.get(LEADER_ID)


@dataclass(frozen=True, slots=True)
class Route:
    """The replica groups of one topic, sorted by name."""

    topic: str
    groups: tuple[GroupRoute, ...]
    owners: tuple[str, ...] = ()
    """For a topic with logical queues, the replica group that owns each. Any group of the topic forwards requests."""
    keys: KeyMap = field(default_factory=KeyMap)
    """Empty for a topic with logical queues, whose keys depend on no replica group."""
    down: tuple[str, ...] = field(default=(), compare=False)
    """The replica groups that may have messages of the topic and are down, however long ago they stopped."""
    unowned: frozenset[int] = frozenset()
    """The logical queues that are moving or whose owner is down. For those, `owners` names a group that forwards."""

    def group(self, name: str) -> GroupRoute | None:
        return next((group for group in self.groups if group.name == name), None)

    @property
    def missing(self) -> tuple[Queue, ...]:
        """The queues of the replica groups that have just gone down. Order keys stay with them."""
        if not self.keys.awaited:
            return ()
        return tuple(queue for queue in self.key_queues if queue.group in self.keys.awaited)

    @property
    def unknown(self) -> tuple[str, ...]:
        """The replica groups that are down, and whose queues no route has shown."""
        return self.keys.unknown

    @property
    def is_settled(self) -> bool:
        """Whether its keys will not move because further replica groups create the topic."""
        return bool(self.owners) or self.keys.is_recorded

    @property
    def sys_flag(self) -> int:
        """The union of the replica groups' system flags."""
        return reduce(or_, (group.sys_flag for group in self.groups), 0)

    @property
    def compacted(self) -> bool:
        """Whether the topic is compacted. Older brokers do not report this."""
        return bool(self.sys_flag & COMPACTED_FLAG)

    @property
    def has_leaders(self) -> bool:
        """Whether every replica group that is known to have the topic is up, and has a leader."""
        return not (self.keys.awaited or self.unknown) and all(group.leader for group in self.groups)

    def has_queues_of(self, other: Route) -> bool:
        """Return whether both routes have the same queues in the same groups, ignoring addresses and leaders."""
        mine, its = (
            {group.name: (group.read_queues, group.write_queues, group.perm) for group in route.groups}
            for route in (self, other)
        )
        return mine == its and self.owners == other.owners

    @property
    def read_queues(self) -> tuple[Queue, ...]:
        """All readable queues, sorted."""
        if self.owners:
            return self._logical(PERM_READ)
        return tuple(
            Queue(self.topic, group.name, number)
            for group in self.groups
            if group.perm & PERM_READ
            for number in range(group.read_queues)
        )

    @property
    def write_queues(self) -> tuple[Queue, ...]:
        """All writable queues, sorted."""
        if self.owners:
            return self._logical(PERM_WRITE)
        everywhere = pins_keys(self.sys_flag) and any(group.perm & PERM_WRITE for group in self.groups)
        return tuple(
            Queue(self.topic, group.name, number)
            for group in self.groups
            if everywhere or group.perm & PERM_WRITE
            for number in range(group.write_queues)
        )

    @property
    def key_queues(self) -> tuple[Queue, ...]:
        """The queues onto which order keys are mapped, sorted."""
        return tuple(Queue(self.topic, *each) for each in self.keys.queues()) or self.write_queues

    @property
    def substitutes(self) -> tuple[Queue, ...]:
        """The queues for the keys of the replica groups that have been down for long. Empty if there are none."""
        return tuple(Queue(self.topic, *each) for each in self.keys.substitutes())

    def _logical(self, perm: int) -> tuple[Queue, ...]:
        """Return all logical queues or none, so that an order key keeps its queue whatever happens to a group."""
        allowed = any(group.perm & perm for group in self.groups)
        return tuple(Queue(self.topic, LOGICAL_GROUP, number) for number in range(len(self.owners)) if allowed)

    def provisional(self, topic: str, queues: int) -> Route:
        """Return the route that `topic` will have once these groups have created it with up to `queues` queues."""
        return Route(
            topic,
            tuple(
                GroupRoute(
                    group.name,
                    group.cluster,
                    group.addresses,
                    min(queues, group.write_queues),
                    min(queues, group.write_queues),
                    group.perm,
                )
                for group in self.groups
            ),
            keys=KeyMap(unknown=self.unknown),
        )


def read_route(topic: str, data: TopicRouteData, now: float = 0.0) -> Route:
    """Convert a name server's response to a `Route`, omitting replica groups that have no addresses."""
    brokers = {broker.brokerName: broker for broker in data.brokerDatas}
    groups = []
    for queues in sorted(data.queueDatas, key=lambda queue_data: queue_data.brokerName):
        broker = brokers.get(queues.brokerName)
        if broker is None or not broker.brokerAddrs:
            continue
        addresses = {int(key): addr for key, addr in sorted(broker.brokerAddrs.items(), key=lambda item: int(item[0]))}
        groups.append(
            GroupRoute(
                queues.brokerName,
                broker.cluster,
                addresses,
                queues.readQueueNums,
                queues.writeQueueNums,
                queues.perm,
                queues.topicSysFlag,
            )
        )
    owners, anyone = data.owners(), min(data.topicQueueMappingByBroker or ("",))
    if data.logical_queues:
        numbers = range(data.logical_queues)
        listed = tuple(owners.get(number, anyone) for number in numbers)
        return Route(topic, tuple(groups), listed, unowned=frozenset(numbers).difference(owners))
    return Route(topic, tuple(groups), keys=KeyMap.of(data, now), down=tuple(data.downGroups or ()))


def interleave(queues: Iterable[Queue]) -> list[Queue]:
    """Order queues to alternate between replica groups, so that even a short run of messages uses all of them."""
    return sorted(queues, key=lambda queue: (queue.id, queue.group))


@dataclass(slots=True)
class GroupView:
    """The client's view of one replica group: its addresses, leader and term."""

    name: str
    addresses: dict[int, str] = field(default_factory=dict)
    leader: str | None = None
    term: int = 0
    """The newest term seen in a response from this group, or 0 if its brokers have no terms."""

    def routed(self, addresses: Mapping[int, str]) -> None:
        """Update the view from a route. The previous leader is kept only if it is still listed and no other leads."""
        self.addresses = dict(addresses)
        leader = addresses.get(LEADER_ID)
        if leader is not None or self.leader not in addresses.values():
            self.leader = leader

    def hinted(self, leader: str, term: int) -> bool:
        """Apply a response's hint about the leader of `term`, and return whether the leader changed."""
        if term < self.term or not leader:
            return False
        news = leader != self.leader
        self.term = term
        self.leader = leader
        return news

    def targets(self, *, replicas: bool) -> list[str]:
        """Return the addresses to try, leader first. `replicas` adds the others, which forward to the leader."""
        order = [self.leader] if self.leader else []
        if replicas:
            order += [addr for _, addr in sorted(self.addresses.items())]
        return list(dict.fromkeys(order))

    @property
    def all_addresses(self) -> list[str]:
        return [addr for _, addr in sorted(self.addresses.items())]
