"""The metrics page reports lag, in messages and in time, for every consumer group that has offsets."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.store.fs_memory import MemoryFileSystem
from tests.broker.helpers.consumer_lag import commit, shown
from tests.broker.support import open_local
from trimq.wire.codes import RequestCode

MESSAGES, BYTES = "rocketmq_consumer_lag_messages", "trimq_consumer_lag_bytes"
AGE = "rocketmq_consumer_lag_latency_milliseconds"


@pytest.mark.trio
async def test_lag_counts_unfinished_messages_and_has_the_age_of_the_oldest(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        for number in range(5):
            await user.send("T", b"%d" % number)
            await trio.sleep(10)
        await commit(user, "late", 2)
        await commit(user, "done", 5)
        assert await shown(replica, MESSAGES) == {"late": 3, "done": 0}
        assert await shown(replica, BYTES) == {"late": len((await user.pull("T", 0, 2)).body), "done": 0}
        assert await shown(replica, AGE) == {"late": pytest.approx(30_000, abs=1_000), "done": 0}
        await commit(user, "late", 4)
        assert (await shown(replica, AGE))["late"] == pytest.approx(10_000, abs=1_000), "at once"


@pytest.mark.trio
async def test_lag_is_reported_per_queue_and_the_topic_takes_the_oldest_age(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        for queue in (2, 0, 0):
            await user.send("T", b"x", queue=queue)
            await trio.sleep(10)
        await commit(user, "g", 0)
        assert await shown(replica, MESSAGES, "queue_id") == {"0": 2, "1": 0, "2": 1, "3": 0}
        ages = {"0": 20_000, "1": 0, "2": 30_000, "3": 0}
        assert await shown(replica, AGE, "queue_id") == pytest.approx(ages, abs=1_000)
        assert await shown(replica, AGE) == pytest.approx({"g": 30_000}, abs=1_000)


@pytest.mark.trio
async def test_a_slow_disk_omits_lag_ages_but_does_not_block_the_metrics_page(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, world):
        await user.send("T", b"x")
        await commit(user, "g", 0)
    async with open_local(world) as (replica, _, _):
        assert isinstance(replica.store.fs, MemoryFileSystem)
        replica.store.fs.latency_s = 10
        assert (await shown(replica, MESSAGES), await shown(replica, AGE)) == ({"g": 1}, {})
        replica.store.fs.latency_s = 0
        await trio.sleep(10)
        assert "g" in await shown(replica, AGE)


@pytest.mark.trio
async def test_lag_is_reported_for_a_group_without_members_but_not_for_a_deleted_topic(
    autojump_clock: MockClock,
) -> None:
    async with open_local() as (replica, user, _):
        await user.send("T", b"x")
        await commit(user, "g", 0)
        assert await shown(replica, MESSAGES) == {"g": 1}
        await user.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        assert await shown(replica, MESSAGES) == {}


@pytest.mark.trio
async def test_the_group_that_records_redrives_is_a_system_group(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        await user.send("T", b"x")
        await commit(user, "TRIMQ_REDRIVE_g", 0)
        assert await shown(replica, MESSAGES, "is_system") == {"true": 1}
