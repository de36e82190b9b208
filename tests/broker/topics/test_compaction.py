"""Compacted topics and tables, on three simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest
import trio

from broker import peers
from broker.metadata.ops import TopicPut
from broker.replica import Replica
from broker.store.message_store import RETENTION_EVERY_S
from broker.topics import compaction
from trimq import Client, Message, Queue, Sql, Start, Tag
from trimq.errors import BadRequest, TrimqError
from trimq.sim.cluster import CLIENT_IP, SimSettings, Simulation, simulate
from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

GROUP = "broker-a"
QUEUE = Queue("T", GROUP, 0)
SEGMENT = 64 << 10
SETTINGS = SimSettings(
    segment_bytes=SEGMENT, retention_s=4, broker={"admin_allow": (CLIENT_IP,), "property_filter": True}
)
AT_LEVEL_1 = replace(SETTINGS, broker={**SETTINGS.broker, "max_feature_level": 6})
POLICY = "+cleanup.policy=COMPACTION"


@pytest.fixture(autouse=True)
def quick_passes() -> Iterator[None]:
    with patch.object(compaction, "POLL_INTERVAL_S", 0.2):
        yield


def leader(sim: Simulation) -> Replica:
    node = sim.leader(GROUP)
    assert node is not None
    return node.replicas()[0]


async def compacted(sim: Simulation) -> None:
    replica = leader(sim)
    ends = replica.store.queues.next_offset
    assert await sim.until(lambda: all(each.end == ends(key) for key, each in replica.state.compacted.items()), 10)


async def outlive_the_log(sim: Simulation, mq: Client, rounds: int = 80) -> None:
    """Write until retention has deleted all current segments on every running node."""
    end = leader(sim).store.dispatched_end
    stores = [replica.store for node in sim.nodes for replica in node.replicas()]
    while any(store.log.first_position < end for store in stores):
        if (rounds := rounds - 1) < 0:
            raise TimeoutError
        await mq.send("other", sim.rng.randbytes(SEGMENT * 3 // 4))
        await trio.sleep(0.7)
        for store in stores:
            await store.snapshot()
            await store.retain()


async def update(mq: Client, topic: str, attributes: str, queues: int = 1) -> Command:
    header = CreateTopicHeader(
        topic=topic, read_queue_nums=queues, write_queue_nums=queues, perm=6, attributes=attributes
    )
    await mq.admin.cluster()
    return await mq.instance.call(GROUP, Command(code=RequestCode.UPDATE_AND_CREATE_TOPIC, ext=header.to_ext()))


@simulate(1, settings=SETTINGS)
async def test_consumers_get_the_newest_messages_at_their_offsets(sim: Simulation) -> None:
    async with sim.client() as mq, mq.pull() as reader:
        await mq.admin.create_topic("T", queues=1, compacted=True)
        for number, keys in enumerate(["a", "b", "a", "a b", "a", "c"]):
            await mq.send("T", f"v{number}", keys=keys.split(), tag=f"t{number}", properties={"n": str(number)})
        before = (await reader.read(QUEUE, 0)).messages
        await outlive_the_log(sim, mq)

        async def read(offset: int, **options: Any) -> tuple[list[int], int]:
            batch = await reader.read(QUEUE, offset, wait=0, **options)
            for each in batch.messages:
                was = before[each.offset]
                assert (each.id, each.body, each.stored_ms) == (was.id, was.body, was.stored_ms)
            return [each.offset for each in batch.messages], batch.next_offset

        assert await read(0) == ([1, 3, 4, 5], 6)
        assert await read(2, max=1) == ([3], 4)
        assert await read(0, filter=Tag("t0 || t3")) == ([3], 6)
        assert await read(0, filter=Sql("n < 3")) == ([1], 6)
        assert await reader.bounds(QUEUE) == (0, 6)
        by_tag = {"topic": "T", "indexType": "T", "maxNum": "9", "beginTimestamp": "0", "endTimestamp": str(1 << 60)}
        for tag, code in (("t0", ResponseCode.QUERY_NOT_FOUND), ("t3", ResponseCode.SUCCESS)):
            query = Command(code=RequestCode.QUERY_MESSAGE, ext={**by_tag, "key": tag})
            assert (await mq.instance.remoting.invoke(leader(sim).address, query)).code == code
        assert await reader.offset_at(QUEUE, before[4].stored_at) == 4
        async with mq.pop("T", group="popping", start=Start.FIRST) as popping:
            assert [(await anext(popping)).offset for _ in range(4)] == [1, 3, 4, 5]
        kept = (await reader.read(QUEUE, 3)).messages[0]
        by_position = await mq.admin.message(kept.offset_id)  # as a consumer's send-back refers to it
        assert by_position is not None
        assert by_position.body == b"v3"


@simulate(1, settings=SETTINGS)
async def test_a_table_survives_retention_power_loss_and_an_installation(sim: Simulation) -> None:
    values = {f"key {number}": sim.rng.randbytes(600) for number in range(40)}
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=2, compacted=True)
        away = next(node for node in sim.nodes if node is not sim.leader(GROUP))
        await away.kill(power=True)
        async with mq.table("T") as table:
            await table.put("gone", "soon")
            await table.delete("gone")
            for key, value in values.items():
                await table.put(key, value)
        await outlive_the_log(sim, mq)
        for node in sim.nodes:
            if node.up:
                await node.kill(power=True)
        await sim.heal()
        assert await sim.until(lambda: any(each.store.log.first_index > 1 for each in away.replicas()), 30)
        assert await sim.until(lambda: sim.leader(GROUP) is not None, 30)
        await outlive_the_log(sim, mq)
        async with mq.table("T") as table, mq.pull() as reader:
            assert table == values
            found: dict[str, bytes] = {}
            address = f"{away.ip}:{away.config(GROUP).listen_port}"
            for queue in await reader.queues("T"):
                at = 0
                while (batch := await reader.read(queue, at, wait=0, replica=address)).messages:
                    found |= {" ".join(each.keys): each.body for each in batch.messages}
                    at = batch.next_offset
            assert found == values, "without the tombstone"


@simulate(1, settings=SETTINGS)
async def test_retention_waits_while_compaction_is_stalled(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=1, compacted=True)
        await mq.send("T", "kept", keys=["a"])
        for _ in ("as it was sent", "in a block"):
            with patch.object(compaction.Compaction, "_is_due", side_effect=OSError), pytest.raises(TimeoutError):
                await outlive_the_log(sim, mq, rounds=12)
            await outlive_the_log(sim, mq)
        async with mq.table("T") as table:
            assert table == {"a": b"kept"}


@simulate(1, settings=SETTINGS)
async def test_a_table_follows_other_writers_and_reports_changes(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=2, compacted=True)
        async with mq.table("T") as table:
            changes = table.changes()
            for queue in await producer.queues("T"):
                await producer.send(Message(topic="T", body=b"in %d" % queue.id, keys=["stray"]), queue=queue)
            await table.sync()
            assert await anext(changes) == ("stray", b"in 1")
            await table.delete("stray")
            assert await anext(changes) == ("stray", None)
            await mq.send("T", "later", keys=["timed"], delay=timedelta(seconds=1))
            assert await anext(changes) == ("timed", b"later")
            with pytest.raises(BadRequest, match="would delete"):
                await table.put("timed", "")
        assert [each async for each in changes] == []
        assert table == {"timed": b"later"}
        with pytest.raises(BadRequest, match="closed"):
            await table.put("a", "b")


@simulate(1, settings=SimSettings(groups=2))
async def test_a_table_picks_up_the_queues_of_another_replica_group(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1, groups=[GROUP], compacted=True)
        async with mq.table("T") as table:
            await mq.admin.create_topic("T", queues=1, compacted=True)
            await producer.send(Message(topic="T", body=b"b", keys=["a"]), queue=Queue("T", "broker-b", 0))
            await table.sync()
            assert table == {"a": b"b"}


@simulate(1, settings=SETTINGS)
async def test_operations_that_would_lose_a_keys_value_are_refused(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1, compacted=True)
        for send in (producer.send_batch, producer.send_atomic):
            with pytest.raises(BadRequest, match="Required message key is missing"):
                await send([Message(topic="T", body=b"x", keys=["a"]), Message(topic="T", body=b"x")])
        with pytest.raises(BadRequest, match="Required message key is missing"):
            await mq.send("T", "x")
        with pytest.raises(BadRequest, match="older value"):
            await mq.send("T", "x", keys=["a"], ttl=timedelta(hours=1))
        assert "unchangeable" in (await update(mq, "T", "-cleanup.policy")).remark
        assert "stay in its queue" in (await update(mq, "T", "", queues=2)).remark
        assert "is compacted" in (await update(mq, "T", "+reserve.bytes=100")).remark
        assert "is compacted" in (await update(mq, "new", f"{POLICY},+reserve.time=2s")).remark
        purge = await mq.instance.call(GROUP, Command(code=RequestCode.PURGE_TOPIC, ext={"topic": "T"}))
        assert "is compacted" in purge.remark
        assert (await update(mq, "T", POLICY)).code == ResponseCode.SUCCESS
        assert (await mq.send("T", "x", keys=["a"])).offset == 0
        await compacted(sim)
        await mq.instance.call(GROUP, Command(code=RequestCode.DELETE_TOPIC_IN_BROKER, ext={"topic": "T"}))
        assert leader(sim).state.compacted == {}


@simulate(1, settings=AT_LEVEL_1)
async def test_the_attribute_of_an_early_version_compacts_nothing(sim: Simulation) -> None:
    replica = leader(sim)
    async with sim.client() as mq:
        await mq.send("other", "x")
        tid = replica.state.topics.highest + 1
        await replica.admission.apply([TopicPut(tid, "T", 1, 1, attributes={"cleanup.policy": "COMPACTION"})])
        shown = await mq.instance.call(GROUP, Command(code=RequestCode.GET_TOPIC_CONFIG, ext={"topic": "T"}))
        assert TopicConfig.from_json(shown.body).attributes == {"cleanup.policy": "DELETE"}
        assert "unchangeable" in (await update(mq, "T", POLICY)).remark
        assert (await update(mq, "T", "", queues=2)).code == ResponseCode.SUCCESS
        await mq.send("T", "without a key")
        assert (replica.state.compacted, replica.state.settings.feature_level) == ({}, 1)


@simulate(1, settings=AT_LEVEL_1)
async def test_every_replica_must_support_compaction(sim: Simulation) -> None:
    async with sim.client() as mq:
        with (
            patch.dict(peers.FEATURE_OF_LEVEL, {4: "unheard of"}),
            pytest.raises(TrimqError, match="without compaction"),
        ):
            await mq.admin.create_topic("T", compacted=True)
        assert leader(sim).state.topics.get(b"T") is None


@simulate(1, settings=SETTINGS)
async def test_slow_compaction_applies_backpressure_to_producers(sim: Simulation) -> None:
    replica, backlog = leader(sim), 0
    read = replica.store.get_from_disk

    async def slowly(key: int, at: int, count: int, *more: Any) -> Any:
        await trio.sleep(0.05)
        return await read(key, at, min(count, 4), *more)

    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=1, compacted=True)
        (blocks,) = replica.state.compacted.values()
        with patch.object(compaction, "CREDIT_BYTES", 20_000), patch.object(replica.store, "get_from_disk", slowly):
            await trio.sleep(1)
            for number in range(300):
                receipt = await mq.send("T", b"%1000d" % number, keys=[str(number % 3)])
                assert receipt.offset == number
                backlog = max(backlog, number - blocks.end)
        assert backlog < 4 * 20
        assert replica.parts.counters.compaction_refusals
        async with mq.table("T") as table:
            assert sorted(map(int, table.values())) == [297, 298, 299]


@simulate(1, settings=SETTINGS)
async def test_retention_runs_early_after_heavy_writes(sim: Simulation) -> None:
    store = leader(sim).store
    store.config = replace(store.config, snapshot_every_bytes=SEGMENT)
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=1, compacted=True)
        while not store.log.first_position:
            assert trio.current_time() < RETENTION_EVERY_S
            await mq.send("T", sim.rng.randbytes(4_000), keys=["k"])
            await trio.sleep(0.03)
