"""Per-topic retention limits, purging, and the reserve of a disk that is filling up."""

from __future__ import annotations

import pytest
import trio

from broker.metadata.ops import key_of
from broker.replica import Replica
from broker.store.fs_memory import MemoryFileSystem
from broker.store.queue_index import QueueIndex
from tests.broker.machines import open_cluster, until
from tests.broker.support import LoopClock, User, World, messages, open_local, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.offset import UpdateOffsetHeader

pytestmark = pytest.mark.trio
OPERATORS = ("10.0.9.0/24",)


async def limit(user: User, attributes: str, topic: str = "T") -> Command:
    ext = {"topic": topic, "readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "attributes": attributes}
    return await user.request(Code.UPDATE_AND_CREATE_TOPIC, ext)


def bounds(replica: Replica, topic: str = "T") -> tuple[int, int]:
    info = replica.state.topics.get(topic.encode())
    key = key_of(info.tid if info else 0, 0)
    return replica.store.queues.first_offset(key), replica.store.queues.next_offset(key)


async def test_messages_expire_by_the_retention_age_of_their_own_topic(autojump_clock: object) -> None:
    async with open_local(admin_allow=OPERATORS) as (replica, user, _):
        assert (await limit(user, "+reserve.time=40s")).code == 0
        for topic in ("T", "T", "other"):
            await user.send(topic, b"old", props={"KEYS": "k"})
        await trio.sleep(39)
        await user.send("T", b"new", props={"KEYS": "k"})
        assert bounds(replica) == (0, 3)
        await trio.sleep(12)
        assert (bounds(replica), bounds(replica, "other")) == ((2, 3), (0, 1))
        moved = await user.pull("T", 0, 0)
        assert (moved.code, moved.ext["nextBeginOffset"]) == (ResponseCode.PULL_OFFSET_MOVED, "2")
        query = {"topic": "T", "key": "k", "maxNum": "9", "beginTimestamp": "0", "endTimestamp": str(1 << 60)}
        assert [each.body for each in messages(await user.request(Code.QUERY_MESSAGE, query))] == [b"new"]
        assert (await limit(user, "-reserve.time")).code == 0
        await trio.sleep(60)
        assert bounds(replica) == (2, 3)


async def test_a_queue_keeps_the_newest_messages_that_fit_and_one_at_least(autojump_clock: object) -> None:
    async with open_local(admin_allow=OPERATORS) as (replica, user, _):
        assert (await limit(user, "+reserve.bytes=35KiB")).code == 0
        for sizes, kept in (([10_000] * 10, (7, 10)), ([50_000], (10, 11))):
            for size in sizes:
                await user.send("T", bytes(size))
            await trio.sleep(11)
            assert bounds(replica) == kept


async def test_sizes_are_exact_across_blocks_also_when_they_are_remembered() -> None:
    index, sizes = QueueIndex(MemoryFileSystem()), [100 + n % 37 for n in range(13_000)]
    for offset, size in enumerate(sizes):
        index.append(1, offset, offset * 200, size, 0)
    for start in (0, 1, 4095, 4096, 4097, 9000, 12_998, 0):
        assert await index.size(1, start, 13_000) == sum(sizes[start:])
        assert await index.offset_by_size(1, sum(sizes[start:])) == start
        assert await index.offset_by_size(1, sum(sizes[start:]) - 1) == start + 1


async def test_a_message_with_an_unreadable_time_is_not_treated_as_expired(autojump_clock: object) -> None:
    world = World()
    async with open_local(world) as (_, user, _):
        await user.send("T", b"x")
    async with open_local(world, admin_allow=OPERATORS) as (replica, user, _):
        assert isinstance(replica.store.fs, MemoryFileSystem)
        replica.store.fs.fail("*", "queues/*")
        refused = await user.request(Code.PURGE_TOPIC, {"topic": "T", "before": "1"})
        assert ("nothing was deleted" in refused.remark, bounds(replica)) == (True, (0, 1))


async def test_invalid_or_unauthorized_retention_limits_are_refused(autojump_clock: object) -> None:
    async with open_local(admin_allow=OPERATORS) as (_, user, _):
        assert "raise fileReservedTime" in (await limit(user, "+reserve.time=73")).remark
        for wrong in ("+reserve.time=0", "+reserve.bytes=0", "+reserve.bytes=much", "+reserve.time=-5h"):
            assert ": expected a" in (await limit(user, wrong)).remark
        assert "is a system topic" in (await user.request(Code.PURGE_TOPIC, {"topic": "SCHEDULE_TOPIC_XXXX"})).remark
    async with open_local(admin_allow=()) as (_, unknown, _):
        assert (await limit(unknown, "+reserve.time=-1")).code == 0
        assert "adminAllowFrom" in (await limit(unknown, "+reserve.time=1s")).remark
        assert "adminAllowFrom" in (await unknown.request(Code.PURGE_TOPIC, {"topic": "T"})).remark


async def test_a_purge_holds_on_every_replica_through_crashes_and_restarts(autojump_clock: object) -> None:
    async with open_cluster(admin_allow=OPERATORS, max_feature_level=6) as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user:
            for _ in range(3):
                await trio.sleep(1)
                await user.send("T", b"x")
            ext = {"topic": "T", "before": str(LoopClock().wall_ms() - 500)}
            away = cluster.followers()[0]
            await away.kill()
            assert "is down or runs a version without" in (await user.request(Code.PURGE_TOPIC, ext)).remark
            await away.start()
            await trio.sleep(5)
            assert (await user.request(Code.PURGE_TOPIC, ext)).ext == {"deleted": "2"}
        for end in ("kill", "stop"):  # the log is replayed; a snapshot is read
            for node in cluster.nodes:
                await getattr(node, end)()
            for node in cluster.nodes:
                await node.start()
            await cluster.ready()
            await until(lambda: all(bounds(node.replica()) == (2, 3) for node in cluster.nodes))


async def test_on_a_nearly_full_disk_consumers_continue_and_a_purge_unblocks_producers(autojump_clock: object) -> None:
    async with open_local(admin_allow=OPERATORS, segment_bytes=1 << 20, clean_forcibly=False) as (replica, user, _):
        assert isinstance(replica.store.fs, MemoryFileSystem)
        replica.store.fs.capacity = 48 << 20
        sent = 0
        while (response := await user.send("kept" if sent == 20 else "T", bytes(700_000))).code == 0:
            sent += 1
            await trio.sleep(1)
        assert (response.code, "nearly full" in response.remark) == (ResponseCode.SERVICE_NOT_AVAILABLE, True)
        assert len(messages(await user.pull("T", 0, 0, count=1))) == 1
        commit = UpdateOffsetHeader(consumer_group="g", topic="T", queue_id=0, commit_offset=1)
        assert (await user.request(Code.UPDATE_CONSUMER_OFFSET, commit.to_ext())).code == 0
        assert (await user.request(Code.PURGE_TOPIC, {"topic": "T"})).ext == {"deleted": str(sent - 1)}
        await until(lambda: not replica.store.closed_to_producers, 130)
        assert (await user.send("T", b"again")).code == 0
        await trio.sleep(130)
        assert len(messages(await user.pull("kept", 0, 0))) == 1, "its segment stays"


async def test_a_fast_producer_does_not_use_up_the_reserve(autojump_clock: object) -> None:
    async with open_local(admin_allow=OPERATORS, segment_bytes=1 << 20, clean_forcibly=False) as (replica, user, _):
        replica.store.fs.capacity = 48 << 20
        await trio.sleep(2)
        while (response := await user.send("T", bytes(100_000))).code == 0:
            pass
        assert "nearly full" in response.remark
        assert (await replica.store.fs.space())[0] > 0
        assert (await user.request(Code.PURGE_TOPIC, {"topic": "T"})).code == 0


async def test_a_disk_that_fills_between_two_snapshots_is_freed_without_another_write(autojump_clock: object) -> None:
    async with open_local(segment_bytes=1 << 20) as (replica, user, _):
        replica.store.fs.capacity = 16 << 20
        for _ in range(2):
            await user.send("T", b"x")
            await trio.sleep(65)
        while not replica.store.closed_to_producers:
            await user.send("T", bytes(50_000))
            await trio.sleep(0.1)
        await until(lambda: not replica.store.closed_to_producers, 140)
        last = replica.store.log.last
        await trio.sleep(200)
        assert replica.store.log.last == last, "an idle log does not keep growing"
        assert (await user.send("T", b"again")).code == 0


async def test_a_leader_refuses_only_when_no_majority_has_free_space_without_it(autojump_clock: object) -> None:
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        follower = cluster.followers()[0]
        async with open_user(cluster.world, leader.replica().address) as user:
            for node, share, code in ((leader, 0.99, 0), (follower, 0.99, 14), (leader, 0.1, 0)):
                disk = node.replica().store.fs
                assert isinstance(disk, MemoryFileSystem)
                free, total = await disk.space()
                disk.capacity = int((total - free) / share)
                await trio.sleep(3)
                assert (await user.send("T", b"x")).code == code


async def test_a_silent_follower_does_not_delay_the_refusal(autojump_clock: object) -> None:
    async with open_cluster(segment_bytes=1 << 20, clean_forcibly=False) as cluster:
        leader = await cluster.ready()
        silent, other = cluster.followers()
        cluster.world.at(silent.ip)._net.partition(silent.ip, [leader.ip, other.ip])
        leader.replica().store.fs.capacity = 48 << 20
        await trio.sleep(30)
        async with open_user(cluster.world, leader.replica().address) as user:
            while (response := await user.send("T", bytes(100_000))).code == 0:  # noqa: ASYNC110  (paces sends)
                await trio.sleep(0.01)
        assert "nearly full" in response.remark


async def test_a_connected_follower_that_does_not_report_its_space_does_not_count(autojump_clock: object) -> None:
    async with open_cluster(segment_bytes=1 << 20, clean_forcibly=False) as cluster:
        leader = await cluster.ready()
        silent, other = cluster.followers()
        store = leader.replica().store
        free, total = await store.fs.space()
        store.fs.capacity = int((total - free) / 0.97)
        await trio.sleep(3)
        assert (store.on_reserve, store.closed_to_producers) == (True, False)
        cluster.world.at(silent.ip)._net.partition(silent.ip, [leader.ip, other.ip])
        await trio.sleep(3)  # the next measurement, and one timeout
        assert store.closed_to_producers
