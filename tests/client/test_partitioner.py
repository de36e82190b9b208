"""The mapping of order keys to queues while replica groups leave the route and return."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from trimq import Message, Queue
from trimq.client.partitioner import Partitioner
from trimq.client.routes import GroupRoute, Route
from trimq.message.keys import KEYED_S

pytestmark = pytest.mark.trio

KEYS = [f"k{number}" for number in range(40)]
READ, READ_WRITE = 4, 6


def route(**groups: int | tuple[int, int]) -> Route:
    """Build a route from each group's number of queues, or (queues, permission). `a` stands for broker-a."""
    listed = []
    for name, declared in groups.items():
        count, perm = declared if isinstance(declared, tuple) else (declared, READ_WRITE)
        listed.append(GroupRoute(f"broker-{name}", "C", {0: f"{name}:1"}, count, count, perm))
    return Route("T", tuple(listed))


def chosen(partitioner: Partitioner) -> list[Queue]:
    return [partitioner.choose(Message(topic="T", body=b"x", order_key=key)) for key in KEYS]


def queues(group: str, count: int) -> set[Queue]:
    return {Queue("T", group, number) for number in range(count)}


def whole() -> Partitioner:
    return Partitioner(route(a=4, b=4).write_queues, start=0)


async def test_a_group_that_is_gone_for_a_moment_keeps_its_keys(autojump_clock: MockClock) -> None:
    """While all replicas of a group restart, the name server drops it from the route."""
    before = chosen(whole())
    assert set(before) == queues("broker-a", 4) | queues("broker-b", 4)
    short = whole().renewed(route(a=4))
    assert chosen(short) == before
    assert {queue.group for queue in short.queues} == {"broker-a"}, "what may go anywhere does not wait"
    await trio.sleep(KEYED_S - 1)
    assert chosen(short.renewed(route(a=4, b=4))) == before
    assert chosen(short.renewed(route(a=2))) != before, "the queues of a group that is there are what it says"


async def test_a_group_that_stays_away_loses_its_keys(autojump_clock: MockClock) -> None:
    short = whole().renewed(route(a=4))
    await trio.sleep(KEYED_S / 2)
    short = short.renewed(route(a=3))
    await trio.sleep(KEYED_S / 2)
    assert set(chosen(short)) == queues("broker-a", 3)


async def test_an_idle_producer_moves_no_key_for_a_group_that_has_returned(autojump_clock: MockClock) -> None:
    short = whole().renewed(route(a=4))
    await trio.sleep(KEYED_S + 1)
    assert chosen(short.renewed(route(a=4, b=4))) == chosen(whole())


async def test_groups_that_return_one_by_one_move_keys_only_if_one_is_placed_between(autojump_clock: MockClock) -> None:
    three = route(a=4, b=4, c=4)
    short = Partitioner(three.write_queues, start=0).renewed(route(a=4))
    await trio.sleep(KEYED_S + 1)
    two = short.renewed(route(a=4, b=4))
    assert chosen(two.renewed(three)) == chosen(Partitioner(three.write_queues, start=0))
    assert chosen(two) == chosen(whole())


async def test_the_return_of_one_group_does_not_shorten_the_wait_for_another(autojump_clock: MockClock) -> None:
    three = Partitioner(route(a=4, b=4, c=4).write_queues, start=0)
    short = three.renewed(route(a=4, c=4))
    await trio.sleep(KEYED_S - 5)
    short = short.renewed(route(a=4)).renewed(route(a=4, b=4))
    await trio.sleep(10)
    assert chosen(short) == chosen(three)


async def test_a_group_that_takes_no_writes_any_more_loses_its_keys_at_once(autojump_clock: MockClock) -> None:
    """An operator removed its write permission, so sends to it would be refused indefinitely."""
    assert set(chosen(whole().renewed(route(a=4, b=(4, READ))))) == queues("broker-a", 4)
    gone = whole().renewed(route(a=4))
    assert set(chosen(gone.renewed(route(a=4, b=(4, READ))))) == queues("broker-a", 4)


async def test_a_group_that_appears_gets_keys_only_after_a_while(autojump_clock: MockClock) -> None:
    """Otherwise a key's later messages could go to the new group and overtake its first ones."""
    lone = Partitioner(route(a=4).write_queues, start=0)
    before = chosen(lone)
    both = lone.renewed(route(a=4, b=4))
    assert chosen(both) == before
    assert {queue.group for queue in both.queues} == {"broker-a", "broker-b"}, "what may go anywhere does not wait"
    await trio.sleep(KEYED_S - 1)
    assert chosen(both) == before
    third = both.renewed(route(a=4, b=4, c=4))
    await trio.sleep(KEYED_S - 1)
    assert chosen(third) == before, "the newest one counts"
    await trio.sleep(1)
    assert chosen(third) == chosen(Partitioner(route(a=4, b=4, c=4).write_queues, start=0))


async def test_keys_follow_the_route_when_all_their_queues_are_gone(autojump_clock: MockClock) -> None:
    moved = Partitioner(route(a=4).write_queues, start=0).renewed(route(a=(4, READ), b=4))
    assert set(chosen(moved)) <= queues("broker-b", 4)
