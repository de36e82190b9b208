"""Consumer group progress as operators see it: the backlog, and the messages in flight."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from broker.store.retention import RetentionConfig
from tests.broker.helpers.resets import commit
from tests.broker.support import User, open_local, open_user
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.stats import ConsumeStats, OffsetWrapper
from trimq.wire.codes import RequestCode

pytestmark = pytest.mark.trio


async def progress(user: User) -> OffsetWrapper:
    response = await user.request(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g", "topic": "T"})
    return ConsumeStats.from_json(response.body).offsetTable[MQ(brokerName="broker-a", queueId=0, topic="T")]


async def topics_behind(user: User) -> set[str]:
    """Return the topics that count towards the group's lag, and check that both stats requests agree."""
    one = ConsumeStats.from_json((await user.request(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g"})).body)
    (every,) = json.loads((await user.request(RequestCode.GET_BROKER_CONSUME_STATS)).body)["consumeStatsList"]
    found = {json.loads(queue)["topic"] for table in every["g"] for queue in table["offsetTable"]}
    assert found == {queue.topic for queue in one.offsetTable}
    return found


async def test_fetched_but_unfinished_messages_are_in_flight(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, world):
        for _ in range(10):
            await user.send("T", b"x")
        async with open_user(world, replica.address) as member:
            await member.heartbeat("c1", "g", {"T": "*"})
            await member.pull("T", 0, 0, count=6)
            seen = await progress(user)
            assert (seen.brokerOffset, seen.consumerOffset, seen.pullOffset) == (10, 0, 6)
            await member.pull("T", 0, 6, commit=4)
            await trio.sleep(1)  # commits are batched
            seen = await progress(user)
            assert (seen.brokerOffset, seen.consumerOffset, seen.pullOffset) == (10, 4, 10)
        seen = await progress(user)
        assert (seen.consumerOffset, seen.pullOffset) == (4, 4), "who left has nothing any more"


async def test_messages_deleted_by_retention_are_not_lag(autojump_clock: MockClock) -> None:
    async with open_local(segment_bytes=1 << 20) as (replica, user, _world):
        for _ in range(8):
            await user.send("T", b"x" * 700_000)
            await replica.store.snapshot()
        await user.pull("T", 0, 0)
        await commit(user, 1)
        await trio.sleep(2)
        retention = RetentionConfig(reserved_ms=1_000, delete_hours=frozenset(range(24)))
        replica.store.config = replace(replica.store.config, retention=retention)
        assert await replica.store.retain() > 0
        bounds = await user.request(RequestCode.GET_MIN_OFFSET, {"topic": "T", "queueId": "0"})
        seen = await progress(user)
        assert seen.consumerOffset == seen.pullOffset == int(bounds.ext["offset"]) > 1
        assert seen.brokerOffset == 8


async def test_topics_that_members_no_longer_read_do_not_count(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, world):
        for topic in ("old", "T"):
            await user.send(topic, b"x")
        async with open_user(world, replica.address) as member:
            await member.heartbeat("c1", "g", {"old": "*", "T": "*"})
            for topic in ("old", "T"):
                await member.pull(topic, 0, 0)
            await trio.sleep(1)  # wait until the start offset is committed
            assert await topics_behind(user) == {"old", "T"}
            await member.heartbeat("c1", "g", {"T": "*"}, version=2)
            assert await topics_behind(user) == {"T"}
        assert await topics_behind(user) == {"old", "T"}, "nobody is there to say what is read"
