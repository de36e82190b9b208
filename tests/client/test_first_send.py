"""A client's first use of a topic: all producers agree on the queues of its keys, and mistakes are reported."""

from contextlib import AsyncExitStack

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import SECRET, Setup
from trimq import Message, Tag
from trimq.admin.accounts import rights_of
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, Denied, NoRoute
from trimq.message.keys import KEYED_S


async def queues_by_key(mq):
    return [(await mq.send("new", "", order_key=key)).queue for key in "abcdefghijkl"]


@pytest.mark.parametrize("accounts", [False, True])
def test_a_second_producer_maps_keys_as_the_one_that_created_the_topic(accounts):
    @in_cluster(Setup(accounts=accounts), groups=3, auto_create_topic=True)
    async def scenario(cluster, mq):
        if accounts:
            await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["new"]))
        async with cluster.connect("shop") as first, cluster.connect("shop") as second:
            await first.send("new", "", order_key="a")
            await trio.sleep(1)
            assert await queues_by_key(second) == await queues_by_key(first)

    scenario()


def test_a_producer_that_could_not_create_the_topic_everywhere_gives_up_its_guess(monkeypatch):
    async def as_on_rocketmq(*_):
        return False

    monkeypatch.setattr(BrokerApi, "create_as_needed", as_on_rocketmq)

    @in_cluster(groups=3, auto_create_topic=True)
    async def scenario(cluster, mq):
        for _ in range(3):
            await mq.send("new", "", order_key="a")
            await trio.sleep(KEYED_S + 1)
        async with cluster.connect() as second:
            assert await queues_by_key(second) == await queues_by_key(mq)

    scenario()


def test_listing_the_queues_of_a_missing_topic_does_not_create_it():
    @in_cluster(auto_create_topic=True)
    async def scenario(cluster, mq):
        async with mq.producer() as producer, mq.pull() as reader:
            assert len(await producer.queues("new")) == 8
            with pytest.raises(NoRoute):
                await reader.queues("new")

    scenario()


def test_the_right_to_send_configures_no_topic():
    @in_cluster(Setup(accounts=True), auto_create_topic=True)
    async def scenario(cluster, mq):
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["new"]))
        async with cluster.connect("shop") as shop:
            with pytest.raises(Denied):
                await shop.admin.create_topic("new", queues=16)
            with pytest.raises(Denied):
                await shop.send("other", "")
        assert {"new", "other"}.isdisjoint(topic.name for topic in await mq.admin.topics())

    scenario()


def test_an_atomic_send_warns_once_of_a_key_that_it_takes_from_its_replica_group(caplog):
    @in_cluster()
    async def scenario(cluster, mq):
        keys = {(await mq.send("t", "", order_key=key)).queue.group: key for key in "abcd"}
        async with mq.producer() as producer:
            for _ in range(2):
                await producer.send_atomic([Message.of("t", "", order_key=key) for key in keys.values()])

    scenario()
    assert caplog.text.count("is not in order with its plain sends") == 1


def test_an_oversized_tag_filter_is_refused_before_it_reaches_a_heartbeat():
    @in_cluster()
    async def scenario(cluster, mq):
        with pytest.raises(BadRequest, match="at most 64,512 bytes"):
            async with mq.pop("orders", group="g", filter=Tag("付" * 22_000)):
                pass
        with pytest.raises(BadRequest, match="at most 32,768 characters"):
            async with mq.subscribe("t", group="g", filter=Tag("x" * 40_000)):
                pass

    scenario()


def test_a_rejected_heartbeat_is_logged_once_per_broker(caplog):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await mq.send("t", "")
        async with AsyncExitStack() as stack:
            for number in range(9):
                await stack.enter_async_context(mq.subscribe("t", group=f"g{number}", filter=Tag("x" * 32_000)))
            await trio.sleep(60)
            assert caplog.text.count("rejected this client's heartbeat") == len(cluster.sim.nodes)

    scenario()
