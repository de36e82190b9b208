"""All queue allocation strategies match RocketMQ 5.3.3's results on 210 cases (java/Allocations.java).

`python -m tests.compat.test_allocations` prints the cases in that program's input format. Its output, one line per
case, is stored as the data file's `responses`.
"""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from pathlib import Path

import pytest

from trimq.client.model import Queue
from trimq.client.shares import allocate
from trimq.errors import BadRequest
from trimq.message.allocation import (
    AllocationStrategy,
    Averagely,
    AveragelyByCircle,
    ByConfig,
    ByMachineRoom,
    ConsistentHash,
    MachineRoomNearby,
    QueueLike,
)

FILE = Path(__file__).with_name("allocations.json")
NAMES = (
    "AVG",
    "AVG_BY_CIRCLE",
    "CONFIG",
    "MACHINE_ROOM",
    "MACHINE_ROOM_NEARBY-AVG",
    "MACHINE_ROOM_NEARBY-AVG_BY_CIRCLE",
    "CONSISTENT_HASH",
)
COUNT = 210
ROOMS = ("east", "north", "south", "west")


@dataclass(frozen=True)
class Case:
    name: str
    me: str
    members: list[str]
    queues: list[Queue]
    rooms: list[str]

    def line(self) -> str:
        queues = ",".join(f"{queue.topic}|{queue.group}|{queue.id}" for queue in self.queues)
        return "\t".join((self.name, self.me, ",".join(self.members), queues, ",".join(self.rooms)))

    @property
    def strategy(self) -> AllocationStrategy:
        match self.name:
            case "AVG":
                return Averagely()
            case "AVG_BY_CIRCLE":
                return AveragelyByCircle()
            case "CONFIG":
                chosen = [self.queues[int(each)] for each in self.rooms]
                return ByConfig([(queue.topic, queue.group, queue.id) for queue in chosen])
            case "MACHINE_ROOM":
                return ByMachineRoom(self.rooms)
            case "CONSISTENT_HASH":
                return ConsistentHash()
        inner = AveragelyByCircle() if self.name.endswith("CIRCLE") else Averagely()
        return MachineRoomNearby(room_of_queue, room_of_member, inner)


def room_of_queue(queue: QueueLike) -> str:
    return queue.group.split("@")[0]


def room_of_member(member: str) -> str:
    return member.split("@")[0]


def case(number: int) -> Case:
    rng = random.Random(f"allocation/{number}")
    name = NAMES[number % len(NAMES)]
    groups = sorted({f"{rng.choice(ROOMS)}@b{rng.randrange(5)}" for _ in range(rng.randrange(1, 6))})
    if name == "MACHINE_ROOM" and rng.random() < 0.3:
        groups.append("zone")  # has no machine room, so it is skipped
    queues = sorted(Queue("orders", group, at) for group in groups for at in range(rng.randrange(1, 9)))
    members = sorted(
        {f"{rng.choice(ROOMS)}@10.0.{rng.randrange(9)}.{rng.randrange(99)}" for _ in range(rng.randrange(1, 12))}
    )
    rooms = sorted(rng.sample(ROOMS, rng.randrange(1, 4)))
    if name == "CONFIG":
        rooms = [str(each) for each in rng.sample(range(len(queues)), rng.randrange(1, len(queues) + 1))]
    return Case(name, rng.choice(members), members, queues, rooms)


RESPONSES: list[str] = json.loads(FILE.read_text())["answers"] if FILE.exists() else []


@pytest.mark.parametrize("number", range(COUNT))
def test_equal_to_rocketmq(number: int) -> None:
    given = case(number)
    mine = allocate(given.strategy, reversed(given.queues), reversed(given.members), given.me)
    assert given.strategy.name == given.name
    assert ",".join(str(given.queues.index(queue)) for queue in mine) == RESPONSES[number], given


def test_the_cases_are_not_trivial() -> None:
    assert len(RESPONSES) == COUNT
    for at in range(len(NAMES)):
        responses = RESPONSES[at :: len(NAMES)]
        assert len(set(responses)) > 10, NAMES[at]


def test_a_non_member_gets_nothing_and_every_queue_has_one_owner() -> None:
    for number in range(COUNT):
        given = case(number)
        if given.name == "CONFIG":
            continue
        assert list(allocate(given.strategy, given.queues, given.members, "stranger")) == []
        owned = [
            queue for member in given.members for queue in allocate(given.strategy, given.queues, given.members, member)
        ]
        assert len(owned) == len(set(owned))
        if given.name != "MACHINE_ROOM":
            assert sorted(owned) == given.queues


def test_a_fixed_list_may_hold_queues_and_tuples() -> None:
    queues = [Queue("t", "b", number) for number in range(3)]
    assert ByConfig([queues[0], ("t", "b", 2), Queue("t", "b", 3)]).allocate(queues, ["m"], "m") == queues[::2]


def test_an_unknown_machine_room_is_a_clear_error() -> None:
    nearby = MachineRoomNearby(lambda queue: "", lambda member: "east")
    with pytest.raises(BadRequest, match="cannot determine the machine room"):
        nearby.allocate([Queue("t", "b", 0)], ["m"], "m")


if __name__ == "__main__":
    print("\n".join(case(number).line() for number in range(COUNT)))
