"""What still waits in a replica group that its queues have left."""

from datetime import timedelta

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Message, Outcome
from trimq.admin.placement import Placement
from trimq.errors import TrimqError


async def move(mq, group):
    await (await Placement.of(mq.admin.session, "pay")).change({0: group})


async def undecided(message):
    return Outcome.UNKNOWN


@pytest.mark.parametrize("waiting", ["timer", "level", "schedule", "transaction"])
def test_a_topic_is_deleted_in_a_former_owner_only_when_nothing_waits_for_it_there(waiting):
    @in_cluster(delay_levels_ms=(8_000,))
    async def scenario(cluster, mq):
        async def move_and_try():
            await move(mq, "broker-a")
            with pytest.raises(TrimqError, match="drain broker-b first"):
                await mq.admin.delete_topic("pay", broker="broker-b")

        await move(mq, "broker-b")
        await mq.admin.create_topic("other", queues=1, groups=["broker-b"])
        await mq.send("other", "unrelated", delay=timedelta(hours=1))
        if waiting == "transaction":
            async with mq.producer("p", check=undecided) as producer, producer.transaction(Message.of("pay", "x")):
                await move_and_try()
        elif waiting == "schedule":
            await mq.repeat("pay", "x", name="often", cron="*/10 * * * * *")
            await move_and_try()
        else:
            await mq.send("pay", "x", **({"delay_level": 1} if waiting == "level" else {"delay": timedelta(seconds=8)}))
            await move_and_try()
        await trio.sleep(11)
        await mq.admin.cancel_schedule("pay", "often")
        await mq.admin.delete_topic("pay", broker="broker-b")
        async with mq.pull() as reader:
            assert [message.text async for message in reader.iterate("pay")] == ["x"]

    scenario()


def test_a_drain_warns_of_the_transactions_that_were_given_up(caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        await move(mq, "broker-b")
        async with mq.producer("p", check=undecided) as producer:
            async with producer.transaction(Message.of("pay", "x")) as transaction:
                transaction.unknown()
            assert not (await mq.admin.drain_replica_group("broker-b")).left

    scenario()
    assert "only broker-b has 1 transaction that no producer decided" in caplog.text


def test_an_atomic_send_follows_its_queue_away_from_a_full_replica_group():
    @in_cluster()
    async def scenario(cluster, mq):
        await move(mq, "broker-b")
        async with cluster.connect(timeout=3) as app, app.producer() as producer:
            await producer.send_atomic([Message.of("pay", "old")])
            await trio.sleep(62)  # the route is no longer refreshed often
            await move(mq, "broker-a")
            (node,) = cluster.sim.nodes
            node.disks["broker-b"].capacity = 100_000  # less than its files take already
            assert await cluster.sim.until(lambda: cluster.sim.replica(node, "broker-b").store.closed_to_producers, 15)
            assert [receipt.offset for receipt in await producer.send_atomic([Message.of("pay", "new")])] == [1]

    scenario()


@in_cluster()
async def test_a_new_queue_stays_young_when_its_purged_first_item_is_dropped(cluster, mq):
    await move(mq, "broker-a")
    await mq.send("pay", "purged")
    await move(mq, "broker-b")
    await mq.admin.purge_topic("pay")
    await mq.send("pay", "kept")
    await trio.sleep(25)
    async with mq.pop("pay", group="g") as jobs:
        assert [job.text for job in await jobs.receive(wait=5)] == ["kept"]
