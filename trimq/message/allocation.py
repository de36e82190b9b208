"""Queue allocation within a consumer group: RocketMQ's six strategies.

Every member of a consumer group computes its own assignment from the same two sorted lists, without coordination. All
members must get the same result, so these strategies match Java's exactly, and trimq's consumers can share a group with
Java's. This includes the edge cases: with fewer queues than members, `Averagely` gives no queues to the members at the
end of the list. All strategies are pure functions. Brokers use them too, for members that request server-side
assignment (QUERY_ASSIGNMENT).

All members of a consumer group must use the same strategy. Otherwise, a queue may have no reader, or two.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from trimq.errors import BadRequest

__all__ = [
    "AllocationStrategy",
    "Averagely",
    "AveragelyByCircle",
    "ByConfig",
    "ByMachineRoom",
    "ConsistentHash",
    "MachineRoomNearby",
    "QueueLike",
]


class QueueLike(Protocol):
    """The attributes of a queue that allocation strategies use."""

    @property
    def topic(self) -> str: ...
    @property
    def group(self) -> str:
        """The replica group that stores the queue (RocketMQ's brokerName)."""
        ...

    @property
    def id(self) -> int: ...


Q = TypeVar("Q", bound=QueueLike)


class AllocationStrategy(Protocol):
    """The interface of a strategy that divides queues among the members of a consumer group."""

    @property
    def name(self) -> str:
        """The strategy's name in RocketMQ."""
        ...

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        """Return the queues assigned to the member `me`.

        `queues` and `members` are sorted. If `me` is not in `members`, it gets no queues.
        """
        ...


@dataclass(frozen=True, slots=True)
class Averagely:
    """Assigns each member a contiguous range of queues. Any remainder goes to the first members, one each.

    This is the default.

        async with mq.subscribe("orders", group="billing", allocation=trimq.Averagely()) as orders:
            await orders.run(handle)
    """

    @property
    def name(self) -> str:
        return "AVG"

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        if me not in members or not queues:
            return ()
        index = members.index(me)
        share, rest = divmod(len(queues), len(members))
        if len(queues) <= len(members):
            share, rest = 1, 0
            start = index
        elif index < rest:
            share += 1
            start = index * share
        else:
            start = index * share + rest
        return queues[start : start + share]


@dataclass(frozen=True, slots=True)
class AveragelyByCircle:
    """Assigns the queues to the members in round-robin order.

    For example:

        async with mq.subscribe("orders", group="billing", allocation=trimq.AveragelyByCircle()) as orders:
            await orders.run(handle)
    """

    @property
    def name(self) -> str:
        return "AVG_BY_CIRCLE"

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        return queues[members.index(me) :: len(members)] if me in members else ()


@dataclass(frozen=True, slots=True)
class ByConfig:
    """Assigns a fixed list of queues, regardless of the other members.

    The application must ensure that each queue has exactly one reader.

        mine = trimq.ByConfig([("orders", "broker-a", 0), ("orders", "broker-a", 1)])
        async with mq.subscribe("orders", group="billing", allocation=mine) as orders:
            await orders.run(handle)
    """

    queues: Sequence[QueueLike | tuple[str, str, int]]
    """The queues, as `Queue` objects or (topic, replica group, queue id) tuples."""

    @property
    def name(self) -> str:
        return "CONFIG"

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        # Java returns its list unfiltered, but it never reads a queue that does not exist either.
        known = {_identity(queue): queue for queue in queues}
        return [known[wanted] for wanted in map(_identity, self.queues) if wanted in known]


def _identity(queue: QueueLike | tuple[str, str, int]) -> tuple[str, str, int]:
    return queue if isinstance(queue, tuple) else (queue.topic, queue.group, queue.id)


@dataclass(frozen=True, slots=True)
class ByMachineRoom:
    """Divides the queues of the given machine rooms (data centres) among all members.

    A queue is in a room if its replica group is named `room@name`. Other queues are not assigned.

        async with mq.subscribe("orders", group="billing", allocation=trimq.ByMachineRoom(["lisbon"])) as orders:
            print(orders.assignment)  # of replica groups such as lisbon@broker-a
    """

    rooms: Collection[str]

    @property
    def name(self) -> str:
        return "MACHINE_ROOM"

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        if me not in members:
            return ()
        near = [queue for queue in queues if len(room := queue.group.split("@")) == 2 and room[0] in self.rooms]
        index = members.index(me)
        share, rest = divmod(len(near), len(members))
        mine = near[index * share : (index + 1) * share]
        return [*mine, near[index + share * len(members)]] if index < rest else mine


@dataclass(frozen=True, slots=True)
class MachineRoomNearby:
    """Assigns queues to the members in the same machine room (data centre).

    The queues of a room without members are divided among all members. `room_of_queue` and `room_of_member` must return
    a non-empty room name, or `allocate` raises `BadRequest`.

        nearby = trimq.MachineRoomNearby(
            room_of_queue=lambda queue: queue.group.partition("-")[0],  # replica group lisbon-a
            room_of_member=lambda client_id: client_id.partition("-")[0],  # client lisbon-web-1
        )
        async with mq.subscribe("orders", group="billing", allocation=nearby) as orders:
            await orders.run(handle)
    """

    room_of_queue: Callable[[QueueLike], str]
    room_of_member: Callable[[str], str]
    inner: AllocationStrategy = field(default_factory=Averagely)
    """The strategy that divides a room's queues among the eligible members."""

    @property
    def name(self) -> str:
        return f"MACHINE_ROOM_NEARBY-{self.inner.name}"

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        if me not in members:
            return ()
        rooms: dict[str, list[Q]] = {}
        for queue in queues:
            rooms.setdefault(_room(self.room_of_queue(queue), queue), []).append(queue)
        residents: dict[str, list[str]] = {}
        for member in members:
            residents.setdefault(_room(self.room_of_member(member), member), []).append(member)
        here = self.room_of_member(me)
        mine = list(self.inner.allocate(rooms.pop(here, []), residents[here], me))
        for room in sorted(rooms):
            if room not in residents:
                mine += self.inner.allocate(rooms[room], members, me)
        return mine


def _room(room: str, of: object) -> str:
    if not room:
        raise BadRequest(
            f"cannot determine the machine room of {of}",
            advice="the resolver must return a room for every queue and member",
        )
    return room


@dataclass(frozen=True, slots=True)
class ConsistentHash:
    """Assigns queues by consistent hashing, so that few queues move when a member joins or leaves.

    Each member has `virtual_nodes` positions on the hash ring.

        async with mq.subscribe("orders", group="billing", allocation=trimq.ConsistentHash()) as orders:
            await orders.run(handle)
    """

    virtual_nodes: int = 10

    @property
    def name(self) -> str:
        return "CONSISTENT_HASH"

    def allocate(self, queues: Sequence[Q], members: Sequence[str], me: str) -> Sequence[Q]:
        if me not in members:
            return ()
        ring = {_hash(f"{member}-{number}"): member for member in members for number in range(self.virtual_nodes)}
        places = sorted(ring)
        if not places:
            return ()
        mine: list[Q] = []
        for queue in queues:
            text = f"MessageQueue [topic={queue.topic}, brokerName={queue.group}, queueId={queue.id}]"
            at = bisect_left(places, _hash(text))
            if ring[places[at % len(places)]] == me:
                mine.append(queue)
        return mine


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.md5(text.encode(), usedforsecurity=False).digest()[:4], "big")
