"""A topic's key map: the queues over which its order keys are hashed, as far as routes show them.

A replica group that is down stays in the map, so that no other group's keys move. Producers, the outbox and the gRPC
server all place keys by it, with `trimq.message.keys.place_key`. Times are seconds on the caller's monotonic clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from trimq.message.keys import KEYED_S, takes_keys
from trimq.wire.body.route import TopicRouteData

__all__ = ["KeyMap"]


@dataclass(frozen=True, slots=True)
class KeyMap:
    shares: Mapping[str, int] = field(default_factory=dict)
    """The number of queues that take keys, by replica group."""
    awaited: frozenset[str] = frozenset()
    """The replica groups that are down, and whose keys wait for them."""
    vacated: frozenset[str] = frozenset()
    """Those that have been down for so long that their keys go to the others."""
    unknown: tuple[str, ...] = ()
    """Those that are down, and whose queues no route has shown. Without them, no key can be placed."""
    unlisted: frozenset[str] = field(default=frozenset(), compare=False)
    """The awaited groups that the name server does not mention. They may be down, or may have left the topic."""
    lists_down: bool = field(default=False, compare=False)
    """Whether the name server names every group that has just gone down. One that it omits lacks the topic."""
    is_recorded: bool = field(default=False, compare=False)
    """Whether the directory has named the replica groups. Otherwise a new topic may still appear in further ones."""
    from_directory: frozenset[str] = field(default=frozenset(), compare=False)
    """The awaited and vacated groups that get the topic from the directory if they have missed its creation.

    A waiting send can reach one first, so it names the template `FROM_DIRECTORY`.
    """
    deadlines: Mapping[str, float] = field(default_factory=dict, compare=False)
    """For each group that is down, the time until which its keys wait."""

    @classmethod
    def of(cls, route: TopicRouteData, now: float) -> KeyMap:
        """Return what one route shows."""
        running = {each.brokerName: each for each in route.queueDatas}
        down = [
            each
            for each in (*(route.missingQueues or ()), *(route.vacatedQueues or ()))
            if each.brokerName not in running
        ]
        known = [each for each in down if each.writeQueueNums]
        shares = {each.brokerName: each.writeQueueNums for each in known}
        for name, each in running.items():
            shares[name] = each.writeQueueNums if takes_keys(each.perm, each.topicSysFlag) else 0
        return cls(
            shares,
            awaited=frozenset(each.brokerName for each in known if each.waitMs),
            vacated=frozenset(each.brokerName for each in known if not each.waitMs),
            unknown=tuple(each.brokerName for each in down if not each.writeQueueNums),
            lists_down=route.listsDown is True or route.isRecorded is True,
            is_recorded=route.isRecorded is True,
            from_directory=frozenset(each.brokerName for each in known if route.fromDirectory),
            deadlines={each.brokerName: now + each.waitMs / 1000 for each in down},
        )

    def after(self, before: KeyMap, now: float) -> KeyMap:
        """Return this map, completed with the replica groups that `before` had and its route lacks.

        A name server that has restarted names a group without its queues, and Apache's does not name it at all. Such a
        group stays for as long as keys wait, and no longer, because a client that starts now cannot know of it.
        """
        if before.unknown or not before.shares:
            return self
        has_changed = any(count != before.shares.get(group, 0) for group, count in self.shares.items())
        deadlines, kept = dict(self.deadlines), {}
        for group, count in before.shares.items():
            if group in self.shares or not count:
                continue
            if group not in self.unknown:
                if self.lists_down or has_changed:  # other queues move the keys anyway
                    continue
                deadlines[group] = before.deadlines.get(group, now + KEYED_S)
            if now < deadlines[group]:
                kept[group] = count
        vacated = before.vacated.intersection(kept)
        return KeyMap(
            {**self.shares, **kept},
            awaited=self.awaited.union(kept.keys() - vacated),
            vacated=self.vacated | vacated,
            unlisted=frozenset(kept).difference(self.unknown),
            lists_down=self.lists_down,
            is_recorded=self.is_recorded,
            from_directory=self.from_directory,
            deadlines={group: at for group, at in deadlines.items() if group in kept or group in self.shares},
        )

    def without(self, group: str) -> KeyMap:
        """Return the map after an unlisted replica group has said that it does not have the topic."""
        shares = {name: count for name, count in self.shares.items() if name != group}
        return replace(self, shares=shares, awaited=self.awaited - {group}, unlisted=self.unlisted - {group})

    def queues(self) -> list[tuple[str, int]]:
        """Return the replica group and number of every queue, sorted."""
        return [(group, number) for group, count in sorted(self.shares.items()) for number in range(count)]

    def substitutes(self) -> list[tuple[str, int]]:
        """Return the queues that take the keys of the vacated groups, or none if no group is vacated."""
        return [queue for queue in self.queues() if queue[0] not in self.vacated] if self.vacated else []
