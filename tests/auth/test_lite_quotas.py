"""Lite topics in a cluster that several accounts share."""

import json
from contextlib import suppress

import pytest
import trio

from tests.auth.helpers.quotas import with_quotas
from tests.spec.deployment import SECRET
from tests.spec.grpc_calls import GrpcCaller
from trimq import Message, Start
from trimq.admin.accounts import rights_of
from trimq.errors import Denied, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.wire.codes import RequestCode


async def used(mq, quota="lite_subscriptions"):
    return sum(use.used for use in await mq.admin.quotas("shop") if use.quota == quota)


@with_quotas(nodes=3, lite_subscriptions=1_000)
async def test_the_subscriptions_of_all_clients_count_until_they_end(cluster, root, shop):
    await root.admin.create_topic("chat", queues=1, lite=True)
    async with shop.lite("chat", group="g", lite_topics=[*"abc"]) as first, shop.lite("chat", group="h") as second:
        await cluster.sim.leader("broker-a").kill()
        await trio.sleep(5)
        with pytest.raises(Denied, match="--lite-subscriptions"):
            await second.subscribe(*map(str, range(998)))
        assert await used(root) == 3
        await first.unsubscribe("a")
        await second.subscribe(*map(str, range(998)))
        assert await used(root) == 1_000
    assert await used(root) == 0


@with_quotas(lite_subscriptions=2)
async def test_a_takeover_needs_no_room_and_deleting_the_group_frees_it(cluster, root, shop):
    await root.admin.create_topic("chat", queues=1, lite=True)
    await cluster.command("admin", "updateSubGroup", "-g", "g", "--attributes", "+lite.sub.model=Exclusive")
    async with shop.lite("chat", group="g", lite_topics=[*"ab"]), shop.lite("chat", group="g", lite_topics=[*"ab"]):
        assert await used(root) == 2
        await root.admin.delete_group("g")
        await trio.sleep(0.1)
        assert await used(root) == 0


@with_quotas()
async def test_queries_show_nothing_of_another_teams_groups_and_parents(cluster, root, shop):
    async def seen(mq):
        request = mq.admin.session.request
        parent = json.loads((await request("broker-a", RequestCode.GET_PARENT_TOPIC_INFO, {"topic": "chat"})).body)
        found = await request("broker-a", RequestCode.GET_LITE_TOPIC_INFO, {"parentTopic": "chat", "liteTopic": "a"})
        return parent["groups"], [each["group"] for each in json.loads(found.body)["subscriber"]], parent["lmqNum"]

    await root.admin.create_account("bank", secret=SECRET, rights=rights_of(read=["chat"], use=["bank"]))
    for topic in "chat", "private":
        await root.admin.create_topic(topic, queues=1, lite=True)
        await shop.send(topic, "x", lite_topic="a")
    async with (
        cluster.connect("bank") as bank,
        bank.lite("chat", group="bank", lite_topics="a"),
        shop.lite("chat", group="g", lite_topics="a"),
    ):
        assert await seen(bank) == (["bank"], ["bank"], 1)
        assert await seen(root) == (["bank", "g"], ["bank", "g"], 1)


@pytest.mark.parametrize("start", [None, Start.LAST])
def test_the_messages_that_a_scan_passes_over_count_as_read(start):
    @with_quotas(read_rate=100_000)
    async def scenario(cluster, root, shop):
        await root.admin.create_topic("chat", queues=1, lite=True)
        async with root.producer() as producer, producer.stream() as stream:
            for _ in range(600):
                await stream.send(Message.of("chat", bytes(4_000), lite_topic="other"))
        began = trio.current_time()
        async with shop.lite("chat", group="g") as chat:
            await chat.subscribe("a", start=start)
            await trio.sleep(1)
            await root.send("chat", "x", lite_topic="a")
            await (await anext(chat)).ack()
        assert 15 < trio.current_time() - began < 60

    scenario()


@pytest.mark.parametrize("quota", ["groups", "subscriptions", "lite_subscriptions"])
def test_a_change_counts_in_the_replica_groups_that_it_is_spread_to(quota):
    @with_quotas(replica_groups=2, **{quota: 1})
    async def scenario(cluster, root, shop):
        await root.admin.create_topic("chat", queues=1, lite=True, groups=["broker-b"])
        await trio.sleep(1)
        caller = GrpcCaller(cluster.sim.clients(), "client", "shop")
        queue = next(each for each in await caller.route("jobs", pb.READ) if each.broker.name == "broker-a")

        async def subscribe(group):
            names = {"topic": pb.Resource(name="chat"), "group": pb.Resource(name=group), "lite_topic_set": ["a"]}
            await channel.call("SyncLiteSubscription", pb.SyncLiteSubscriptionRequest(action=pb.PARTIAL_ADD, **names))

        async with caller.channel(queue) as channel:
            channel._http.about["x_mq_language"] = "GOLANG"
            await subscribe("first")
            with pytest.raises(TrimqError, match=f"quota of 1 {quota}"):
                await subscribe("second")
        uses = {use.broker: (use.used, use.refused) for use in await root.admin.quotas("shop") if use.quota == quota}
        assert uses == {"broker-a": (0, 1), "broker-b": (1, 0)}

    scenario()


EXCLUSIVE = "admin", "updateSubGroup", "-g", "g", "--attributes", "+lite.sub.model=Exclusive"


@with_quotas(lite_subscriptions=600)
async def test_a_refused_takeover_neither_seeks_nor_evicts(cluster, root, shop):
    names = [f"n{number:04}" for number in range(1_000)]
    await root.admin.create_topic("chat", queues=1, lite=True)
    await cluster.command(*EXCLUSIVE)
    async with root.lite("chat", group="g", lite_topics=names) as old, shop.lite("chat", group="g") as new:
        await root.send("chat", "waiting", lite_topic=names[0])
        with pytest.raises(Denied, match="--lite-subscriptions"):
            await new.subscribe(*names, start=Start.LAST)
        with trio.fail_after(30):
            assert (await anext(old)).text == "waiting"
        assert len(old.lite_topics) == 1_000


@with_quotas(replica_groups=2, lite_subscriptions=4)
async def test_a_takeover_for_which_one_replica_group_has_no_room_happens_in_none(cluster, root, shop):
    await root.admin.create_topic("chat", queues=1, lite=True)
    await root.admin.create_topic("other", queues=1, lite=True, groups=["broker-b"])
    await cluster.command(*EXCLUSIVE)
    async with (
        shop.lite("other", group="h", lite_topics=[*"xy"]),
        shop.lite("chat", group="g", lite_topics=[*"ab"]) as old,
        shop.lite("chat", group="g") as new,
    ):
        with pytest.raises(Denied, match="--lite-subscriptions"):
            await new.subscribe(*"abc")
        await root.send("chat", "still ours", lite_topic="a")
        with trio.fail_after(30):
            assert (await anext(old)).text == "still ours"
        assert set(old.lite_topics) == {"a", "b"}


@pytest.mark.long
@with_quotas(nodes=3, lite_subscriptions=1_000)
async def test_a_group_that_a_busy_consumer_creates_again_stores_its_subscriptions(cluster, root, shop):
    async def work(consumer, got):
        async for message in consumer:
            got.append(message)
            with suppress(TrimqError):
                await message.ack()

    for number in range(6):
        topic, got = f"chat{number}", []
        await root.admin.create_topic(topic, queues=1, lite=True)
        async with shop.lite(topic, group=topic, lite_topics=[*"abcd"]) as consumer, trio.open_nursery() as nursery:
            for name in "abcd" * 15:
                await root.send(topic, "x", lite_topic=name)
            for _ in range(4):
                nursery.start_soon(work, consumer, got)
            while len(got) < 20:  # noqa: ASYNC110
                await trio.sleep(0.001)
            await trio.sleep(number * 0.0005)
            await root.admin.delete_group(topic, offsets=False)
            await trio.sleep(45)
            assert await used(root) == 4
            nursery.cancel_scope.cancel()
