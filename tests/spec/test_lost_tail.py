"""Without a majority's fsync, a leader can serve messages that its successor lacks. No acknowledged message suffers."""

import sqlite3
from contextlib import closing
from functools import partial

import pytest
import trio

from broker.config import FlushDiskType
from tests.client.helpers.clusters import in_cluster, stored
from tests.spec.pairs import GROUP, check_new_messages_arrive, consuming, in_pair, master_and_slave, promote
from trimq import Message, SendStatus, outbox
from trimq.app import App
from trimq.errors import NoRoute, SendUnknown


@in_pair()
async def test_a_busy_consumer_skips_nothing_after_a_promotion(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    async with consuming(cluster, prefetch=5) as seen:
        await mq.send("pay", "first")
        await trio.sleep(6)
        await slave.kill()
        await trio.sleep(4)
        for _ in range(5):
            await mq.send("pay", "slow")
        await trio.sleep(1)
        await promote(mq, master, slave)
        await check_new_messages_arrive(mq, seen)


@in_cluster(groups=1, flush_disk_type=FlushDiskType.ASYNC_FLUSH)
async def test_a_busy_consumer_skips_nothing_after_a_power_loss(cluster, mq):
    (node,) = cluster.sim.nodes
    await mq.admin.create_topic("pay", queues=1)
    await mq.admin.set_strategy(GROUP, "async")
    async with consuming(cluster, prefetch=5) as seen:
        await mq.send("pay", "first")
        await trio.sleep(6)
        node.disks[GROUP].stall("sync", 2)
        for _ in range(5):
            await mq.send("pay", "slow")
        assert await cluster.sim.until(lambda: len(seen) == 6, 1)
        disk = node.disks[GROUP]
        disk.crash = partial(disk.crash, keep=0)
        await node.kill(power=True)
        await node.start()
        await trio.sleep(6)
        assert len(await stored(mq, "pay")) < 6
        await check_new_messages_arrive(mq, seen)


@in_pair()
async def test_a_promotion_repeats_nothing_that_was_finished_at_the_slave(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    async with consuming(cluster) as seen:
        await mq.send("pay", "first")
        await mq.send("pay", "slow")
        await trio.sleep(6)
        await master.kill()
        await trio.sleep(60)
        await mq.admin.promote_master(GROUP, slave.name)
        await master.start()
        await trio.sleep(6)
        await check_new_messages_arrive(mq, seen)
        assert seen.count("slow") == 1


@pytest.mark.parametrize("key", [None, "order-1"])
@pytest.mark.parametrize("is_promoted", [False, True])
def test_the_outbox_keeps_a_row_until_it_is_acknowledged(tmp_path, key, is_promoted):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        await slave.kill()
        await trio.sleep(6)
        with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
            outbox.create(db)
            with db:
                outbox.put(db, Message.of("pay", "order", idempotency_key=key))
            async with outbox.open_relay(mq, tmp_path / "shop.db") as relay:
                await trio.sleep(10)
                await master.stop()  # it must not take what it had committed for acknowledged
                await master.start()
                await trio.sleep(20)
                assert outbox.pending(db) == 1
                await (promote(mq, master, slave) if is_promoted else slave.start())
                await relay.drain()
        assert await stored(mq, "pay") == ["order"]

    scenario()


@in_pair()
async def test_a_job_that_no_slave_has_is_not_reported_as_sent(cluster, mq):
    _, slave = await master_and_slave(cluster, mq)
    app = App(cluster.connect)

    @app.task()
    async def bill() -> None: ...

    async with app.sending():
        await bill.send()
        await slave.kill()
        await trio.sleep(6)
        with pytest.raises(SendUnknown, match="SLAVE_NOT_AVAILABLE"):
            await bill.options(idempotency_key="k").send()
        await slave.start()
        await trio.sleep(6)
        assert (await bill.options(idempotency_key="k").send()).receipt.duplicate


@in_pair(min_in_sync_replicas=2)
async def test_an_acknowledgement_waits_for_a_slave_that_restarts(cluster, mq):
    _, slave = await master_and_slave(cluster, mq)
    async with consuming(cluster, "pop") as seen:
        await mq.send("pay", "slow")
        await trio.sleep(19)
        await slave.stop()
        await trio.sleep(15)
        await slave.start()
        await trio.sleep(90)
        assert seen == ["slow"]


@in_pair(in_sync_replicas=1, flush_disk_type=FlushDiskType.ASYNC_FLUSH)
async def test_a_master_resumes_after_a_power_loss_if_no_slave_has_more(cluster, mq):
    master, _ = await master_and_slave(cluster, mq)
    await trio.sleep(15)
    await master.kill(power=True)
    await master.start()
    await trio.sleep(15)
    assert (await mq.send("pay", "resumed")).status is SendStatus.OK


@in_pair(in_sync_replicas=1)
async def test_a_replaced_master_acknowledges_nothing_while_its_successor_is_down(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    await master.stop()
    await mq.admin.promote_master(GROUP, slave.name, force=True)
    await slave.stop()
    await master.start()
    await trio.sleep(15)
    with pytest.raises(NoRoute):
        await mq.send("pay", "alone")


@in_cluster(groups=1, flush_disk_type=FlushDiskType.ASYNC_FLUSH)
async def test_a_power_loss_that_loses_nothing_disturbs_no_consumer(cluster, mq):
    (node,) = cluster.sim.nodes
    await mq.admin.create_topic("pay", queues=1)
    await mq.admin.set_strategy(GROUP, "async")
    async with consuming(cluster) as seen, mq.pull(group="own-offsets") as reader:
        await mq.send("pay", "slow")
        queue = (await mq.send("pay", "first")).queue
        await reader.commit({queue: 1})
        await trio.sleep(10)
        await node.kill(power=True)
        await node.start()
        await trio.sleep(6)
        await check_new_messages_arrive(mq, seen)
        assert seen.count("slow") == 1
        assert len((await reader.read(queue, 2)).messages) == 8
        await reader.commit({queue: 10})
        assert await reader.committed(queue) == 10


@in_pair()
async def test_a_promotion_without_a_loss_and_the_transfer_back_repeat_nothing(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    async with consuming(cluster) as seen:
        await mq.send("pay", "first")
        await trio.sleep(6)
        await master.kill()
        await trio.sleep(5)
        await mq.admin.promote_master(GROUP, slave.name)
        await master.start()
        await trio.sleep(2)
        await mq.send("pay", "slow")
        await mq.send("pay", "quick")
        await trio.sleep(6)
        seen.remove("quick")
        await mq.admin.transfer_leader(GROUP, master.name)
        await trio.sleep(2)
        await check_new_messages_arrive(mq, seen)
        assert seen.count("slow") == 1


@pytest.mark.parametrize(
    ("meanwhile", "committed"),
    [
        ("nothing", 1),
        ("another member reads", 1),
        ("an old message is read", 1),
        ("a transfer", 1),
        ("a promotion", 1),
        ("ten minutes", 6),
    ],
)
def test_a_commit_cannot_jump_over_the_first_new_message_for_a_while(meanwhile, committed):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        queue = (await mq.send("pay", "first")).queue
        async with mq.pull(group="g") as reader:
            await reader.commit({queue: 1})
            await slave.kill()
            await promote(mq, master, slave)
            for _ in range(8):
                await mq.send("pay", "new")
            if meanwhile == "another member reads":
                async with cluster.connect() as other, other.pull(group="g") as second:
                    await second.read(queue, 1, max=1)
            elif meanwhile == "an old message is read":
                await reader.read(queue, 0, max=1)
            elif meanwhile == "a transfer":
                await mq.admin.transfer_leader(GROUP, master.name)
            elif meanwhile == "a promotion":
                await master.kill()
                await promote(mq, slave, master)
            await trio.sleep(610 if meanwhile == "ten minutes" else 1)
            await reader.commit({queue: 6})
            assert await reader.committed(queue) == committed

    scenario()
