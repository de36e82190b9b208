"""A replica group that is read-only or drained, and then stops."""

import dataclasses

import pytest
import trio

from broker.cluster.idempotency.placement import Placements
from broker.metadata.idempotency import PLACEMENTS
from tests.spec.catalog import in_cluster
from tests.spec.deployment import simulated_tools
from trimq import DeadLetter, Message, Queue, Start
from trimq.admin.placement import Drain, Placement
from trimq.errors import NoRoute


async def duplicates(cluster, topic="pay"):
    async with cluster.connect(timeout=10) as mq:
        return sum([(await mq.send(topic, b"x", idempotency_key=f"k{number}")).duplicate for number in range(8)])


async def drain(mq, wait_s):
    work = await Drain.of(mq.admin.session, "broker-a")
    await work.close(preview=False)
    return await work.finish(wait_s)


async def wipe(cluster, mq, a):
    assert (await cluster.command("admin", "wipeWritePerm", "-b", "broker-a")).ok


async def configure_read_only(cluster, mq, a):
    config = a.config
    a.config = lambda group: dataclasses.replace(config(group), permission=4)
    await a.stop()
    await a.boot()


async def begin_drain(cluster, mq, a):
    assert await drain(mq, 1)


async def reopen(cluster, mq, a):
    assert await drain(mq, 60) == []
    assert (await cluster.command("admin", "updateTopic", "-t", "pay", "-b", "broker-a", "-p", "6")).ok


async def begin_second_drain(cluster, mq, a):
    await reopen(cluster, mq, a)
    await begin_drain(cluster, mq, a)


async def close_by_hand(cluster, mq, a):
    for topic in "pay", "broker-a":
        assert (await cluster.command("admin", "updateTopic", "-t", topic, "-b", "broker-a", "-p", "4")).ok


async def reject_later(cluster, mq, a):
    async with mq.producer() as producer:
        await producer.send(Message(topic="pay", body=b"x"), queue=Queue("pay", "broker-a", 0))
    async with mq.pop("pay", group="early", start=Start.FIRST) as consumer:
        await (await anext(consumer)).ack()
    assert await drain(mq, 60) == []
    async with mq.pop("pay", group="late", start=Start.FIRST) as consumer, await anext(consumer):
        raise DeadLetter("declined")


async def lend_a_queue(cluster, mq, a):
    assert await drain(mq, 60) == []
    for owner in "broker-a", "broker-b":
        await (await Placement.of(mq.admin.session, "logical")).change({0: owner})


@pytest.mark.parametrize(
    "close",
    [wipe, configure_read_only, close_by_hand, begin_drain, reopen, begin_second_drain, lend_a_queue, reject_later],
)
def test_a_replica_group_is_missing_unless_its_drain_has_finished(close):
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await close(cluster, mq, a)
        await trio.sleep(3)
        await a.stop()
        assert [group.name for group in (await mq.admin.cluster()).missing] == ["broker-a"]
        with pytest.raises(NoRoute):
            await mq.admin.cancel_schedule("pay", "settle")

    with simulated_tools():
        in_cluster(scenario)()


def test_a_replica_group_is_drained_again_once_its_later_work_is_gone():
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await reject_later(cluster, mq, a)
        await trio.sleep(3)
        await mq.admin.purge_topic("%DLQ%late")
        await trio.sleep(3)
        await a.stop()
        assert not (await mq.admin.cluster()).missing

    with simulated_tools():
        in_cluster(scenario)()


@in_cluster
async def test_lists_are_not_empty_because_replica_groups_have_stopped(cluster, mq, a, b):
    await mq.admin.create_topic("pay", groups=["broker-a"])
    await mq.admin.create_savepoint("before")
    await a.stop()
    with pytest.raises(NoRoute, match="broker-a"):
        await mq.admin.topics()
    async with mq.admin.session.partial_results() as gaps:
        assert "pay" not in [topic.name for topic in await mq.admin.topics()]
    assert gaps
    with pytest.raises(NoRoute, match="broker-a is down"):
        await mq.admin.message_at(Queue("pay", "broker-a", 0), 0)
    assert [node.replicas["broker-a"].connected for node in await mq.admin.nodes() if "broker-a" in node.replicas] == [
        False
    ]
    assert [each.missing for each in await mq.admin.savepoints()] == [["broker-a"]]
    await b.stop()
    with pytest.raises(NoRoute):
        await mq.admin.savepoints()


@in_cluster
async def test_idempotency_keys_outlast_a_drain(cluster, mq, a, b):
    topics = "both", "one", "logical", "closed"
    await mq.admin.create_topic("closed", queues=2)
    await mq.admin.create_topic("both", queues=2)
    await mq.admin.create_topic("one", queues=2, groups=["broker-a"])
    await (await Placement.of(mq.admin.session, "logical")).change({0: "broker-a", 1: "broker-b"})
    for topic in topics:
        assert await duplicates(cluster, topic) == 0
        await mq.admin.purge_topic(topic)
    update = "admin", "updateTopic", "-t", "closed", "-c", "DefaultCluster", "-p"
    assert (await cluster.command(*update, "4")).ok
    assert await drain(mq, 60) == []
    await a.stop()
    assert (await cluster.command(*update, "6")).ok
    assert not (await mq.admin.cluster()).missing
    assert [await duplicates(cluster, topic) for topic in topics] == [8] * 4


@pytest.mark.parametrize("close", [wipe, configure_read_only])
def test_the_placement_of_keys_settles_beside_a_read_only_replica_group(close):
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        assert await duplicates(cluster) == 0
        await close(cluster, mq, a)
        await trio.sleep(2)
        assert await duplicates(cluster) == 8
        await trio.sleep(5)
        placed = [machine.state.rows.get(PLACEMENTS, machine.state.topics.get(b"pay").tid) for machine in (a, b)]
        assert [(each.placement.members, each.is_ready) for each in placed] == [({"broker-b"}, True)] * 2

    with simulated_tools():
        in_cluster(scenario)()


def test_a_drain_hands_over_more_topics_than_fit_in_one_request(monkeypatch):
    offer, topics = Placements._offer_keys, [f"t{number}" for number in range(6)]

    async def distant(*args):
        await trio.sleep(1)
        return await offer(*args)

    async def scenario(cluster, mq, a, b):
        for topic in topics:
            await mq.admin.create_topic(topic, queues=1, groups=["broker-a"])
            await mq.send(topic, b"x", idempotency_key="k")
            await mq.admin.purge_topic(topic)
        assert await drain(mq, 60) == []
        await a.stop()
        assert all([(await mq.send(topic, b"x", idempotency_key="k")).duplicate for topic in topics])

    monkeypatch.setattr(Placements, "_offer_keys", distant)
    with simulated_tools():
        in_cluster(scenario)()
