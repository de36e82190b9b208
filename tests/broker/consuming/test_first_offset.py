"""A consumer group's start offset is the same before and after a restart, whatever the brokers have in memory."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from tests.broker.helpers.first_offset import reported
from tests.broker.helpers.pop import create, send
from tests.broker.pop_user import PopUser
from tests.broker.support import World, open_local, open_user

pytestmark = pytest.mark.trio

LAST = 1
"""The default `initMode` of a pop, in RocketMQ's clients and trimq's."""


async def popped(consumer: PopUser) -> list[int]:
    """Pop everything with default settings. A pop that reads from disk returns only one queue at a time."""
    found: list[int] = []
    while some := await consumer.pop(init_mode=LAST, hold_ms=2_000):
        found += [int(each.body) for each in some]
    return sorted(found)


async def test_expired_pop_leases_are_redelivered_after_a_restart(autojump_clock: MockClock) -> None:
    world = World()
    async with open_local(world) as (_, user, _):
        await create(user, "T", 1)
        consumer = PopUser(user, "g", "T")
        await send(consumer, 10, queues=1)
        assert len(await consumer.pop(init_mode=LAST, invisible_ms=3_000)) == 10
        await trio.sleep(5)
    async with open_local(world) as (_, user, _):
        consumer = PopUser(user, "g", "T")
        assert await popped(consumer) == list(range(10))


@pytest.mark.parametrize("queue", [-1, 0])
async def test_messages_sent_after_an_empty_pop_are_popped_after_a_restart(
    autojump_clock: MockClock, queue: int
) -> None:
    world = World()
    async with open_local(world) as (_, user, _):
        await create(user, "T", 4)
        consumer = PopUser(user, "g", "T")
        assert await consumer.pop(init_mode=LAST, queue_id=queue) == []
        assert await reported(user, "T", default=False) == 0, "the position in an empty queue is one too"
        await send(consumer, 8)
    async with open_local(world) as (_, user, _):
        assert await popped(PopUser(user, "g", "T")) == list(range(8))


async def test_a_full_pop_sets_the_start_offset_of_the_other_queues_too(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        await create(user, "T", 4)
        consumer = PopUser(user, "g", "T")
        await send(consumer, 8)
        assert len(await consumer.pop(1, init_mode=LAST)) == 1
        assert [await reported(user, "T", queue, default=False) for queue in range(4)] == [0, 0, 0, 0]


async def test_a_new_queue_starts_at_zero_whether_or_not_its_index_is_in_memory(autojump_clock: MockClock) -> None:
    world = World()
    async with open_local(world) as (_, user, _):
        await create(user, "T", 2)
        await send(PopUser(user, "g", "T"), 6, queues=2)
        assert await reported(user, "T", group="pull") == 0
    async with open_local(world) as (_, user, _):
        assert await reported(user, "T", group="pull") == 0
        assert await popped(PopUser(user, "pop", "T")) == list(range(6))


async def test_a_members_first_pull_offset_is_committed(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        await create(user, "T", 2)
        await send(PopUser(user, "g", "T"), 6, queues=2)
        await user.pull("T", 0, 3, group="g")
        await trio.sleep(1)
        assert await reported(user, "T", default=False) is None, "who is no member may read anywhere"
        await user.heartbeat("member", "g", {"T": "*"})
        await user.pull("T", 1, 3, group="g")
        await user.pull("T", 1, 2, group="g")
        await trio.sleep(1)
        assert await reported(user, "T", 1, default=False) == 3
        assert await reported(user, "T", 0, default=False) is None


async def test_the_first_pull_of_a_connection_moves_no_offset(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, world):
        await create(user, "T", 1)
        await send(PopUser(user, "g", "T"), 6, queues=1)
        await user.heartbeat("member", "g", {"T": "*"})
        await user.pull("T", 0, 2, group="g")
        async with open_user(world, replica.address, host="10.0.9.2") as other:
            await other.heartbeat("other", "g", {"T": "*"})
            await other.pull("T", 0, 5, group="g")
        await trio.sleep(1)
        assert await reported(user, "T", default=False) == 2
