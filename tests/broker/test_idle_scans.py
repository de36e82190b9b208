"""Background tasks neither scan unchanged state nor block the event loop."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.consuming.position import cursor, lease_timers
from broker.metadata.leases import Lease, LeaseState, LeaseTable
from broker.server import statistics
from broker.server.statistics import SAMPLE_S, Statistics
from tests.broker.support import START_MS, open_local
from trimq.wire.body.stats import BrokerStatsData
from trimq.wire.codes import RequestCode

pytestmark = pytest.mark.trio


async def test_statistics_skip_idle_offsets(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_local() as (_, user, _world):

        async def consume(offset: int) -> None:
            await user.send("T", b"x")
            ext = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": str(offset)}
            assert (await user.request(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0
            await trio.sleep(SAMPLE_S + 1)

        await consume(1)
        by_topic, walked = Statistics._by_topic, list[int]()
        monkeypatch.setattr(Statistics, "_by_topic", lambda self, gid: walked.append(gid) or by_topic(self, gid))
        await trio.sleep(2 * SAMPLE_S)
        assert not walked
        await consume(2)
        ext = {"statsName": "GROUP_GET_NUMS", "statsKey": "T@g"}
        response = await user.request(RequestCode.VIEW_BROKER_STATS_DATA, ext)
        assert BrokerStatsData.from_json(response.body).statsMinute.sum == 2


async def test_idle_topics_are_not_sampled_and_their_windows_still_advance(autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr(statistics, "_WINDOWS", ((0.0, 7), (30.0, 7), (100.0, 25)))
    monkeypatch.setattr(statistics, "_MARKS_MAX", 12)
    async with open_local() as (_, user, _world):

        async def sums() -> list[int]:
            ext = {"statsName": "TOPIC_PUT_NUMS", "statsKey": "T"}
            data = BrokerStatsData.from_json((await user.request(RequestCode.VIEW_BROKER_STATS_DATA, ext)).body)
            return [data.statsMinute.sum, data.statsHour.sum, data.statsDay.sum]

        await trio.sleep(SAMPLE_S / 2)
        for _ in range(20):
            await user.send("T", b"x")
            await trio.sleep(SAMPLE_S)
        assert await sums() == [6, 20, 20]
        monkeypatch.setattr(Statistics, "_count", None)
        await trio.sleep(70)
        assert await sums() == [0, 11, 20]


async def test_the_first_messages_of_an_old_topic_and_the_first_commit_in_a_queue_count(autojump_clock) -> None:
    async with open_local() as (_, user, _world):

        async def minute(name, key):
            await trio.sleep(SAMPLE_S)
            response = await user.request(RequestCode.VIEW_BROKER_STATS_DATA, {"statsName": name, "statsKey": key})
            return BrokerStatsData.from_json(response.body).statsMinute

        async def commit(queue, offset):
            ext = {"consumerGroup": "g", "topic": "T", "queueId": str(queue), "commitOffset": str(offset)}
            assert (await user.request(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0

        ext = {"topic": "T", "readQueueNums": "2", "writeQueueNums": "2", "perm": "6"}
        assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)).code == 0
        await commit(1, 0)
        await trio.sleep(75)
        for _ in range(6):
            await user.send("T", b"x")
        assert (await minute("TOPIC_PUT_NUMS", "T")).tps == pytest.approx(0.1)
        await commit(0, 6)
        assert (await minute("GROUP_GET_NUMS", "T@g")).sum == 6


async def test_lease_timers_are_rebuilt_in_slices(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    count, timers = 3 * 512, lease_timers.LeaseTimers()
    monkeypatch.setattr(cursor, "LeaseTimers", lambda: timers)
    async with open_local() as (replica, _user, _world):
        leases = [(Lease(LeaseState.STARTED, START_MS + n, START_MS + 10**6), [n]) for n in range(count)]
        replica.state.pop._keep(1, 1 << 16, LeaseTable.of(count, leases))
        sizes = set[int]()
        timers._started = lease_timers.STALE_MAX + 1
        timers._wake.set()
        for _ in range(10):
            await trio.lowlevel.checkpoint()
            sizes.add(len(timers))
        assert {0, count} < sizes | {0}, "another task saw a partial heap"
