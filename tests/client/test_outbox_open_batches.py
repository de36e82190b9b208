"""A relay stops before it has the response to a batch, and the cluster changes before the next one starts."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest
import trio

from tests.client.helpers.clusters import in_cluster, restart
from tests.spec import catalog
from tests.spec.deployment import simulated_tools
from trimq import Message, Start, outbox
from trimq.admin.placement import Placement
from trimq.sim.cluster import CLIENT_IP


def put(path, topic, text, **fields):
    with closing(sqlite3.connect(path)) as db, db:
        outbox.create(db)
        outbox.put(db, Message.of(topic, text, **fields))


async def move(mq, group):
    await (await Placement.of(mq.admin.session, "pay")).change({0: group})


async def leave_open(cluster, path, **fields):
    async with cluster.connect() as mq, outbox.open_relay(mq, path) as relay:
        put(path, "pay", "settled", **fields)
        await relay.drain()
        cluster.sim.net.slow[cluster.sim.nodes[0].ip, CLIENT_IP] = 2
        put(path, "pay", "open", **fields)
        await trio.sleep(1)
    cluster.sim.net.slow.clear()
    await trio.sleep(3)


async def relay_again(cluster, path):
    async with cluster.connect() as mq, outbox.open_relay(mq, path) as relay:
        with trio.move_on_after(130):
            await relay.drain()


async def consume(cluster, topic="pay"):
    texts = []
    async with cluster.connect() as mq, mq.subscribe(topic, group=f"of_{topic}", start=Start.FIRST) as messages:
        with trio.move_on_after(15):
            async for message in messages:
                async with message:
                    texts.append(message.text)
    return texts


def test_a_removed_replica_group_does_not_stop_the_outbox(tmp_path, caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("pay", queues=1, groups=["broker-b"])
        await leave_open(cluster, tmp_path / "db")
        assert await consume(cluster) == ["settled", "open"]
        assert not (await mq.admin.drain_replica_group("broker-b")).left
        await mq.admin.remove_replica_group("broker-b")
        put(tmp_path / "db", "pay", "later")
        await relay_again(cluster, tmp_path / "db")
        assert await consume(cluster) == ["open", "later"]

    scenario()
    assert "may be duplicates" in caplog.text


@pytest.mark.parametrize("recreated", [False, True])
def test_a_deleted_logical_topic_does_not_stop_the_outbox(tmp_path, recreated):
    @in_cluster()
    async def scenario(cluster, mq):
        await move(mq, "broker-b")
        await leave_open(cluster, tmp_path / "db")
        await mq.admin.delete_topic("pay")
        if recreated:
            await mq.admin.create_topic("pay", queues=1)
        put(tmp_path / "db", "t", "later")
        await relay_again(cluster, tmp_path / "db")
        assert await consume(cluster, "t") == ["later"]
        assert await consume(cluster) == ["open"] * recreated

    scenario()


@pytest.mark.parametrize("logical", [False, True])
def test_a_batch_waits_for_a_replica_group_that_is_only_down(tmp_path, logical, caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        await (move(mq, "broker-b") if logical else mq.admin.create_topic("pay", queues=1, groups=["broker-b"]))
        await leave_open(cluster, tmp_path / "db")
        for groups in ["broker-a"], ["broker-a", "broker-b"]:
            await restart(cluster, groups=groups)
            await relay_again(cluster, tmp_path / "db")
        assert await consume(cluster) == ["settled", "open"]

    scenario()
    assert "may be duplicates" not in caplog.text


@pytest.mark.parametrize("change", ["move", "drain"])
def test_a_former_owner_without_a_mapping_item_still_finds_its_copy(tmp_path, change):
    @in_cluster()
    async def scenario(cluster, mq):
        await move(mq, "broker-b")
        await leave_open(cluster, tmp_path / "db", **({"delay_level": 3} if change == "move" else {}))
        await move(mq, "broker-a")
        texts = []
        if change == "drain":
            texts = await consume(cluster)
            assert not (await mq.admin.drain_replica_group("broker-b")).left
        put(tmp_path / "db", "pay", "later")
        await relay_again(cluster, tmp_path / "db")
        assert sorted(texts + await consume(cluster)) == ["later", "open", "settled"]

    scenario()


@pytest.mark.parametrize(("has_items", "trouble"), [(True, "read-only"), (True, "small messages"), (False, "cut off")])
def test_a_former_owner_that_could_not_store_a_row_does_not_hold_it_up(tmp_path, has_items, trouble):
    async def scenario(cluster, mq, a, b):
        await move(mq, "broker-b")
        if has_items:
            await mq.send("pay", "old")
        await move(mq, "broker-a")
        if trouble == "cut off":
            cluster.sim.net.partition(a.ip, b.ip)
        else:
            changed = {"permission": 4} if trouble == "read-only" else {"max_message_bytes": 1024}
            config = b.config
            await b.stop()
            b.config = lambda group: replace(config(group), **changed)
            await b.boot()
            await trio.sleep(3)
        put(tmp_path / "db", "pay", "x" * 2_000)
        await relay_again(cluster, tmp_path / "db")
        assert await consume(cluster) == ["old"] * has_items + ["x" * 2_000]

    with simulated_tools():
        catalog.in_cluster(scenario)()
