"""What clients are told while a slave or one of a topic's replica groups is out of service."""

from functools import partial

import pytest
import trio

from tests.client.helpers.clusters import in_cluster, restart, stored
from tests.client.helpers.outages import restart_with
from tests.spec.deployment import SECRET, Setup
from trimq import Message, Queue, SendStatus
from trimq.admin.accounts import rights_of
from trimq.admin.placement import Placement, remove_group
from trimq.client.pull_consumer import known_queue
from trimq.errors import BadRequest, NoRoute, NotStored
from trimq.message.keys import KEYED_S
from trimq.message.permissions import PERM_READ, PERM_WRITE

KEYS = "abcdefgh"


async def make_sync(cluster, mq):
    await mq.admin.set_strategy("broker-a", "sync")
    await trio.sleep(2)
    return next(node for node in cluster.sim.nodes if node is not cluster.sim.leader("broker-a"))


@pytest.mark.parametrize("key", [None, "k"])
def test_a_stream_warns_once_of_messages_that_no_slave_has(key, caplog):
    @in_cluster(Setup(nodes=2), groups=1)
    async def scenario(cluster, mq):
        await (await make_sync(cluster, mq)).kill()
        await trio.sleep(5)
        async with mq.producer() as producer, producer.stream() as stream:
            for _ in range(3):
                await stream.send(Message.of("t", "x", idempotency_key=key))
                await stream.drain()
        (warning,) = (each for each in caplog.records if "not flushed or replicated" in each.getMessage())
        assert stream.stored == stream.unacknowledged == 3
        assert warning.status == "SLAVE_NOT_AVAILABLE"

    scenario()


@pytest.mark.parametrize(("key", "atomic"), [(None, False), ("k", False), (None, True)])
def test_a_repeated_send_is_not_acknowledged_before_a_slave_has_it(key, atomic):
    @in_cluster(Setup(nodes=2), groups=1)
    async def scenario(cluster, mq):
        await (slave := await make_sync(cluster, mq)).kill()
        await trio.sleep(5)
        message = Message.of("t", "x", idempotency_key=key)
        async with mq.producer() as producer:

            async def send():
                return (await producer.send_atomic([message]))[0] if atomic else await producer.send(message)

            receipts = [await send() for _ in range(2)]
            await slave.start()
            await trio.sleep(10)
            receipts.append(await send())
        short = SendStatus.SLAVE_NOT_AVAILABLE
        assert [(it.status, it.duplicate) for it in receipts] == [(short, False), (short, True), (SendStatus.OK, True)]

    scenario()


def test_a_slave_with_a_full_disk_hides_no_messages_and_returns_when_it_has_space():
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        disk = (await make_sync(cluster, mq)).disks["broker-a"]
        capacity, disk.capacity = disk.capacity, disk._used() + 1000
        for _ in range(8):
            assert (await mq.send("t", cluster.sim.rng.randbytes(30_000).hex())).status is SendStatus.OK
        await trio.sleep(5)
        assert len(await stored(mq)) == 8
        disk.capacity = capacity
        await trio.sleep(30)
        master = cluster.sim.replica(cluster.sim.leader("broker-a"), "broker-a")
        assert len(master.replicator.in_sync) == 3

    scenario()


@pytest.mark.parametrize("name_server_restarts", [False, True])
def test_the_keys_of_a_compacted_topic_wait_for_their_replica_group(name_server_restarts):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, compacted=True)
        groups = {key: (await mq.send("table", "old", keys=[key])).queue.group for key in KEYS}
        here, away = (next(key for key in KEYS if groups[key] == name) for name in ("broker-a", "broker-b"))
        await restart(cluster, groups=["broker-a"])
        if name_server_restarts:
            await cluster.sim.restart_name_server()
        await trio.sleep(3 * KEYED_S)
        async with cluster.connect() as late, late.table("table") as table:
            await table.put(here, "new")
            for change in (table.sync(), table.delete(away), table.put(away, "new")):
                with pytest.raises(NoRoute):
                    await change
            for client in (mq, late):
                with trio.move_on_after(10), pytest.raises((NotStored, NoRoute)):
                    await client.send("table", b"", keys=[away])
        await restart(cluster, groups=["broker-a", "broker-b"])
        await mq.send("table", b"", keys=[away])
        async with cluster.connect() as late, late.table("table") as table:
            assert table.copy() == {key: b"new" if key == here else b"old" for key in KEYS if key != away}

    scenario()


async def move_from_b_to_a(mq):
    for group in ("broker-b", "broker-a"):
        await (await Placement.of(mq.admin.session, "moved")).change({0: group})
        await trio.sleep(0.3)
        await mq.send("moved", group)


def test_a_topic_whose_parts_depend_on_each_other_is_deleted_only_as_a_whole():
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, compacted=True)
        await move_from_b_to_a(mq)
        for topic in ("table", "moved"):
            for group in cluster.sim.groups:
                with pytest.raises(BadRequest, match="in all replica groups"):
                    await mq.admin.delete_topic(topic, broker=group)
            assert all(outcome.error is None for outcome in await mq.admin.delete_topic(topic))

    scenario()


def test_a_logical_queue_stops_waiting_for_a_former_owner_that_is_removed_by_force():
    @in_cluster()
    async def scenario(cluster, mq):
        await move_from_b_to_a(mq)
        await restart(cluster, groups=["broker-a"])
        removed = await remove_group(mq.admin.session, "broker-b", force=True)
        assert "moved: up to 1 message of queues now in broker-a" in removed[1]
        assert await stored(mq, "moved") == ["broker-a"]

    scenario()


def test_a_forced_removal_asks_to_be_repeated_for_an_owner_that_is_down():
    @in_cluster(groups=3)
    async def scenario(cluster, mq):
        remove = partial(remove_group, mq.admin.session, "broker-b", force=True)
        await move_from_b_to_a(mq)
        await restart(cluster, groups=["broker-c"])
        assert (await remove())[1].startswith("broker-a cannot be asked (it is down)")
        with pytest.raises(NoRoute, match="repeat this command once these can be asked: broker-a"):
            await remove()
        await restart(cluster, groups=["broker-a", "broker-c"])
        await remove()
        assert await stored(mq, "moved") == ["broker-a"]

    scenario()


def test_a_forced_removal_names_the_logical_queues_that_are_lost_and_their_topic_can_be_deleted():
    @in_cluster()
    async def scenario(cluster, mq):
        await (await Placement.of(mq.admin.session, "spread")).change({0: "broker-a", 1: "broker-b"})
        await restart(cluster, groups=["broker-a"])
        removed = await remove_group(mq.admin.session, "broker-b", force=True)
        assert "spread: no other replica group owns queue 1" in removed[1]
        assert [outcome.error for outcome in await mq.admin.delete_topic("spread")] == [None]

    scenario()


def test_a_forced_removal_blames_no_queue_of_another_stopped_replica_group():
    @in_cluster(groups=3)
    async def scenario(cluster, mq):
        await (await Placement.of(mq.admin.session, "spread")).change({0: "broker-a", 1: "broker-c"})
        await restart(cluster, groups=["broker-a"])
        with pytest.raises(NoRoute, match="does not exist"):
            await remove_group(mq.admin.session, "mistyped", force=True)
        report = "\n".join(await remove_group(mq.admin.session, "broker-b", force=True))
        assert "cannot locate queue 1, which may be in broker-c" in report
        assert "delete" not in report

    scenario()


def test_a_forced_removal_of_a_mistyped_name_fails_while_a_replica_group_has_no_leader():
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        for node in cluster.sim.nodes[1:]:
            await node.stop()
        await trio.sleep(8)
        with pytest.raises(NoRoute, match="does not exist"):
            await remove_group(mq.admin.session, "mistyped", force=True)

    scenario()


def test_a_sync_does_not_succeed_without_a_replica_group_that_returns_while_it_waits():
    @in_cluster()
    async def scenario(cluster, mq):
        async def start_all():
            await trio.sleep(2)
            cluster.sim.groups = ["broker-a", "broker-b"]
            for node in cluster.sim.nodes:
                await node.start()

        await mq.admin.create_topic("table", queues=1, compacted=True)
        for key in KEYS:
            await mq.send("table", "v", keys=[key])
        await restart(cluster, groups=["broker-a"])
        await trio.sleep(5)
        async with cluster.connect() as late, late.table("table") as table:
            for node in cluster.sim.nodes:
                await node.stop()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(start_all)
                with pytest.raises(NoRoute):
                    await table.sync()
            await cluster.wait_ready(cluster.sim.groups)
            await table.sync()
            assert sorted(table) == list(KEYS)

    scenario()


def test_a_sync_notices_a_replica_group_that_joined_the_topic_and_stopped():
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, groups=["broker-a"])
        async with cluster.connect() as reader, reader.table("table") as table:
            await trio.sleep(70)
            await mq.admin.create_topic("table", queues=1, groups=["broker-b"])
            await trio.sleep(1)
            await restart(cluster, groups=["broker-a"])
            with pytest.raises(NoRoute, match="broker-b"):
                await table.sync()

    scenario()


@pytest.mark.parametrize("state", ["down", "write-only", "closed"])
def test_a_sync_misses_no_replica_group_of_a_topic_that_does_not_pin_its_keys(state):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1)
        for key in KEYS:
            await mq.send("table", "v", keys=[key])
        if state == "down":
            await restart(cluster, groups=["broker-a"])
        else:
            await mq.admin.update_topic("table", perm=0 if state == "closed" else PERM_WRITE, broker="broker-b")
        await trio.sleep(3 * KEYED_S)
        async with cluster.connect() as late, late.table("table") as table:
            with pytest.raises(NoRoute, match="broker-b"):
                await table.sync()
            if state == "down":
                await restart(cluster, groups=["broker-a", "broker-b"])
            else:
                await mq.admin.update_topic("table", perm=PERM_READ | PERM_WRITE)
            await table.sync()
            assert sorted(table) == list(KEYS)

    scenario()


def test_a_table_outlasts_a_connection_quota():
    @in_cluster(Setup(accounts=True), groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, compacted=True)
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(read=["table"]))
        async with (
            cluster.connect("shop") as a,
            cluster.connect("shop") as b,
            a.table("table") as one,
            b.table("table") as two,
        ):
            await mq.admin.set_quotas("shop", {"connections": 1})
            await restart(cluster)
            await trio.sleep(10)
            await mq.admin.set_quotas("shop", {"connections": None})
            await mq.send("table", "new", keys=["k"])
            await trio.sleep(10)
            assert one.copy() == two.copy() == {"k": b"new"}

    scenario()


def test_a_table_neither_syncs_nor_misplaces_keys_that_it_cannot_read():
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, compacted=True)
        groups = {(await mq.send("table", "old", keys=[key])).queue.group: key for key in KEYS}
        await mq.admin.update_topic("table", perm=2, broker="broker-b")
        async with cluster.connect() as late, late.table("table") as table:
            for call in (table.sync, partial(table.put, groups["broker-b"], "new")):
                with pytest.raises(NoRoute, match="not readable"):
                    await call()

    scenario()


@pytest.mark.parametrize("groups", [["broker-a"], ["broker-b"]])
def test_a_running_producer_maps_the_keys_of_a_recreated_compacted_topic_like_a_new_one(groups):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, compacted=True, groups=["broker-a"])
        await mq.send("table", "old", keys=["a"])
        await mq.admin.delete_topic("table")
        await mq.admin.create_topic("table", queues=2, compacted=True, groups=groups)
        await trio.sleep(35)
        async with cluster.connect() as new:
            for key in KEYS:
                running, fresh = [await client.send("table", "x", keys=[key]) for client in (mq, new)]
                assert running.queue == fresh.queue

    scenario()


@in_cluster()
async def test_a_drain_names_the_replica_group_that_is_down(cluster, mq):
    await restart_with(cluster.sim, "broker-a")
    for group, to in ("broker-b", ()), ("broker-a", ["broker-b"]), ("broker-a", ()):
        with pytest.raises(NoRoute, match="broker-b is down"):
            await mq.admin.drain_replica_group(group, to)


def test_a_pull_consumer_warns_of_the_queues_that_it_omits_and_follows_them_later(caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=2)
        sent = {(await mq.send("t", "x", order_key=key)).id for key in KEYS}
        await restart_with(cluster.sim, "broker-a")
        async with mq.pull() as reader:
            assert {queue.group for queue in await reader.queues("t")} == {"broker-a"}
            (warning,) = (each for each in caplog.records if "are omitted" in each.getMessage())
            assert (warning.topic, warning.down) == ("t", "broker-b")
            caplog.clear()
            with pytest.raises(NoRoute, match="broker-b is down"):
                await known_queue(reader, Queue("t", "broker-b", 0))
            following = reader.iterate("t", follow=True)
            sent.remove((await anext(following)).id)
            await restart_with(cluster.sim, "broker-a", "broker-b")
            with trio.fail_after(60):
                while sent:
                    sent.remove((await anext(following)).id)
            assert len(await reader.queues("t")) == 4
            assert "are omitted" not in caplog.text

    scenario()
