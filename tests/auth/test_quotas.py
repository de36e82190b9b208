"""Quotas by account, through clients and commands in a simulated cluster."""

import json
import sqlite3
from contextlib import closing, suppress
from datetime import timedelta
from unittest.mock import patch

import pytest
import trio
import trio.lowlevel

from broker.admin.quotas import quota_metrics
from broker.metadata.state import GroupState
from tests.auth.helpers.quotas import RIGHTS, with_quotas
from tests.spec.deployment import SECRET
from tests.spec.grpc_calls import GrpcCaller
from trimq import Message, Sql, Start, outbox
from trimq.admin.accounts import rights_of
from trimq.errors import BrokerError, Denied, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.remoting.client import open_remoting_client
from trimq.sim.cluster import CLIENT_PORT
from trimq.wire.body.topic_config import CreateTopicList, TopicConfig
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.signature import Credentials


async def used(mq):
    return {use.quota: use.used for use in await mq.admin.quotas("shop")}


@with_quotas(nodes=3, topics=2, queues=10)
async def test_topics_and_queues_are_counted_until_deleted_and_across_a_failover(cluster, root, shop):
    await shop.admin.create_topic("one", queues=2)
    with pytest.raises(Denied, match="quota of 10 queues"):
        await shop.admin.create_topic("one", queues=11)
    await shop.send("two", "x")
    await cluster.sim.leader("broker-a").kill()
    with pytest.raises(Denied, match="quota of 2 topics") as refusal:
        await shop.send("three", "x")
    assert refusal.value.reason == "over_quota"
    await shop.send("jobs", "x")
    await root.admin.delete_topic("two")
    assert (await used(shop)).items() >= {("topics", 1), ("queues", 2)}
    await shop.send("three", "x")
    restored = GroupState()
    restored.restore(cluster.sim.leader("broker-a").replicas()[0].state.snapshot()())
    assert restored.progress.total(("shop", "topics")) == 2


@with_quotas(topics=3)
async def test_concurrent_requests_do_not_exceed_a_quota(cluster, root, shop):
    async def create(name):
        try:
            await shop.admin.create_topic(name)
        except Denied:
            refused.append(name)

    refused = []
    async with trio.open_nursery() as nursery:
        for name in "abcdefgh":
            nursery.start_soon(create, name)
    assert len(refused) == 5


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
@pytest.mark.parametrize("quota", ["groups", "subscriptions"])
def test_a_consumer_over_a_quota_is_told_and_the_others_keep_working(mode, quota):
    @with_quotas(topics=0, queues=0, **{quota: 1})
    async def scenario(cluster, root, shop):
        await shop.send("jobs", "x")
        async with getattr(shop, mode)("jobs", group="first", start=Start.FIRST) as jobs:
            await (await anext(jobs)).retry()
            with pytest.raises(Denied, match=f"quota of 1 {quota}"), trio.fail_after(30):
                async with getattr(shop, mode)("jobs", group="second", start=Start.FIRST) as others:
                    await anext(others)
            with trio.fail_after(30):
                await (await anext(jobs)).dead_letter("no")
        assert [queue.messages for queue in await root.admin.topic_queues("%DLQ%first")] == [1]
        await root.admin.delete_group("first")
        assert (await used(shop))[quota] == 0

    scenario()


@with_quotas(groups=1, subscriptions=1)
async def test_kept_offsets_count_until_they_are_deleted(cluster, root, shop):
    async def subscribe(group):
        async with shop.subscribe("jobs", group=group):
            await trio.sleep(1)

    await subscribe("first")
    await root.admin.delete_group("first", offsets=False)
    with pytest.raises(Denied, match=r"quota of 1 groups.*--deleted"):
        await subscribe("second")
    await subscribe("first")
    assert await root.admin.deleted_groups() == []
    await root.admin.delete_group("first", offsets=False)
    assert await shop.admin.deleted_groups() == ["first"]
    await root.admin.delete_group("first")
    assert await root.admin.deleted_groups() == []
    assert [(await used(shop))[quota] for quota in ("groups", "subscriptions")] == [0, 0]
    await subscribe("second")


@with_quotas(replica_groups=2)
async def test_kept_offsets_count_for_whoever_creates_their_group_again(cluster, root, shop):
    async def uses(account):
        return [use.used for use in await root.admin.quotas(account) if use.quota == "groups"]

    await root.admin.create_account("bank", secret=SECRET, rights=RIGHTS)
    async with cluster.connect("bank") as bank:
        for creator, expected in (shop, [1, 1, 0, 0]), (bank, [0, 0, 1, 1]), (root, [0, 0, 0, 0]):
            await creator.admin.update_group("billing", max_retries=1)
            await trio.sleep(5)
            await root.admin.delete_group("billing", offsets=False)
            assert await uses("shop") + await uses("bank") == expected


@with_quotas()
async def test_kept_offsets_count_for_the_limit_of_groups(cluster, root, shop):
    with patch("broker.log.metadata_ops.GROUPS_MAX", len(await root.admin.list_groups(system=True)) + 1):
        await shop.admin.update_group("first", max_retries=1)
        await root.admin.delete_group("first", offsets=False)
        with pytest.raises(TrimqError, match="--deleted"):
            await shop.admin.update_group("second", max_retries=1)
        await shop.admin.update_group("first", max_retries=1)


@with_quotas()
async def test_a_group_beyond_the_limit_is_refused_and_stops_no_other_consumer(cluster, root, shop):
    await shop.admin.update_group("old", max_retries=1)
    await shop.send("jobs", "x")
    async with shop.subscribe("jobs", group="deleted"):
        with patch("broker.log.metadata_ops.GROUPS_MAX", 1), trio.fail_after(60):
            await root.admin.delete_group("deleted")
            with pytest.raises(Denied, match="limit of 1 consumer groups"):
                async with shop.subscribe("jobs", group="new"):
                    pass
            async with shop.subscribe("jobs", group="old", start=Start.FIRST) as jobs:
                assert (await anext(jobs)).text == "x"


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
def test_a_full_quota_in_a_replica_group_stops_no_consumer_that_does_not_read_there(mode):
    @with_quotas(replica_groups=2, groups=1)
    async def scenario(cluster, root, shop):
        for name in "ab":
            await root.admin.create_topic(name, queues=1, groups=[f"broker-{name}"])
            async with cluster.connect("shop") as own, getattr(own, mode)(name, group=name, start=Start.FIRST) as jobs:
                await own.send(name, "x")
                await (await anext(jobs)).ack()
        for name in "ab":
            await shop.send(name, "x")
        for name in "ab":
            async with getattr(shop, mode)(name, group=name, start=Start.FIRST) as jobs:
                await (await anext(jobs)).ack()

    scenario()


@with_quotas(subscriptions=0)
async def test_a_refused_consumer_is_no_member(cluster, root, shop):
    with pytest.raises(Denied, match="quota of 0 subscriptions"):
        async with shop.subscribe("jobs", group="g"):
            pass
    await trio.sleep(2)
    assert (await root.admin.group_members("g")).members == []


@with_quotas(subscriptions=1)
async def test_a_subscription_counts_again_when_a_running_member_brings_its_group_back(cluster, root, shop):
    async with shop.subscribe("jobs", group="g", start=Start.FIRST) as jobs, trio.open_nursery() as nursery:
        nursery.start_soon(jobs.run, lambda message: None)
        for is_deleted in True, False:
            await root.send("jobs", "x")
            await trio.sleep(5)
            if is_deleted:
                await root.admin.delete_group("g")
            await trio.sleep(60)
        assert (await used(shop))["subscriptions"] == 1
        jobs.stop()


@with_quotas(replica_groups=2, groups=1)
async def test_a_group_counts_where_it_is_copied_also_beyond_the_quota(cluster, root, shop):
    await shop.admin.update_group("first", max_retries=1, broker="broker-a")
    with pytest.raises(TrimqError, match="quota of 1 groups"):
        await shop.admin.update_group("second", max_retries=1)
    await trio.sleep(5)
    assert sorted(await root.admin.group_settings("second")) == ["broker-a", "broker-b"]
    assert [use.used for use in await shop.admin.quotas("shop") if use.quota == "groups"] == [2, 1]
    await root.admin.delete_group("second")
    assert [use.used for use in await shop.admin.quotas("shop") if use.quota == "groups"] == [1, 0]


@with_quotas(replica_groups=2)
async def test_a_group_counts_where_its_topic_takes_it(cluster, root, shop):
    for group, topic, at in ("first", "a", "broker-a"), ("second", "b", "broker-b"):
        await root.admin.create_topic(topic, queues=1, groups=[at])
        async with shop.subscribe(topic, group=group):
            await trio.sleep(1)
    assert (await used(shop))["groups"] == 1
    await root.admin.create_topic("a", queues=1, groups=["broker-b"])
    await trio.sleep(5)
    assert (await used(shop))["groups"] == 2


@with_quotas(topics=2)
async def test_a_list_of_topics_over_the_quota_creates_none(cluster, root, shop):
    topics = [TopicConfig(topicName=name, readQueueNums=1, writeQueueNums=1, perm=6) for name in "abc"]
    body = CreateTopicList(topicConfigList=topics).to_json()
    with pytest.raises(Denied, match="quota of 2 topics"):
        await shop.admin.session.request("broker-a", RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, body)
    assert (await used(shop))["topics"] == 0


@with_quotas(schedules=1)
async def test_a_schedule_may_be_changed_or_replaced_at_the_quota(cluster, root, shop):
    for cron in ("0 * * * *", "1 * * * *"):
        await shop.repeat("jobs", "x", name="one", cron=cron)
    with pytest.raises(Denied, match="quota of 1 schedules"):
        await shop.repeat("jobs", "x", name="two", cron="0 * * * *")
    await shop.admin.cancel_schedule("jobs", "one")
    await shop.repeat("jobs", "x", name="two", cron="0 * * * *")


@with_quotas(send_rate=1_000)
async def test_schedules_that_exceed_the_rate_together_are_refused(cluster, root, shop):
    await shop.repeat("jobs", bytes(600), name="feed", cron="* * * * * *")
    await shop.repeat("jobs", bytes(6_000), name="report", cron="* * * * *")
    await root.repeat("jobs", bytes(600), name="other", cron="* * * * * *")
    for name in "new", "other":
        with pytest.raises(Denied, match="--send-rate"):
            await shop.repeat("jobs", bytes(600), name=name, cron="* * 3 * * *")
    await root.repeat("jobs", bytes(600), name="feed", cron="* * * * * *")
    await shop.repeat("jobs", bytes(600), name="other", cron="* * * * * *")
    assert (await used(root))["schedules"] == 2


@with_quotas(send_rate=1_000)
async def test_a_schedule_is_charged_for_its_header_and_alike_at_any_time(cluster, root, shop):
    for _ in range(6):
        await shop.repeat("jobs", bytes(1_600), name="half", cron="0-29 * * * * *")
        with pytest.raises(Denied, match="--send-rate"):
            await shop.repeat("jobs", "x", name="tiny", cron="* * * * * *")
        await trio.sleep(10)


@pytest.mark.parametrize(("mode", "topic"), [("pop", "jobs"), ("subscribe", "jobs"), ("subscribe", "logical")])
def test_the_messages_that_a_filter_skips_count_as_read(mode, topic):
    @with_quotas(read_rate=100_000)
    async def scenario(cluster, root, shop):
        assert (await cluster.command("topic", "spread", "logical", "--queues", "1", "--yes")).ok
        async with root.producer() as producer, producer.stream() as stream:
            for number in range(2_500):
                await stream.send(Message(topic=topic, body=bytes(1_000), properties={"n": str(number)}))
        began = trio.current_time()
        async with getattr(shop, mode)(topic, group="g", filter=Sql("n = 2499"), start=Start.FIRST) as jobs:
            await (await anext(jobs)).ack()
        assert 15 < trio.current_time() - began < 60
        assert (await used(root)).items() >= {("groups", 1), ("subscriptions", 1)}

    scenario()


@with_quotas()
async def test_a_shared_topic_does_not_show_another_teams_groups_and_timers(cluster, root, shop):
    await root.admin.create_account("bank", secret=SECRET, rights=rights_of(read=["jobs"], use=["bank"]))
    await shop.send("other", "x", delay=timedelta(hours=1))
    async with cluster.connect("bank") as bank, bank.subscribe("jobs", group="bank"), shop.subscribe("jobs", group="g"):
        assert await bank.admin.topic_readers("jobs") == ["bank"]
        assert await root.admin.topic_readers("jobs") == ["bank", "g"]
        timers = await bank.admin.session.request("broker-a", RequestCode.LIST_TIMERS, {"topic": "jobs"})
        assert not json.loads(timers.body).get("waiting")


@with_quotas(connections=1)
async def test_a_connection_over_the_quota_is_refused_until_another_closes(cluster, root, shop):
    async with cluster.connect("shop") as first:
        await first.send("jobs", "x")
        with pytest.raises(Denied, match="quota of 1 connections"):
            await shop.send("jobs", "x")
    await trio.sleep(2)
    await shop.send("jobs", "x")


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
def test_throttled_messages_arrive_once_and_in_order_at_the_rates(mode):
    @with_quotas(nodes=3, send_rate=20_000, read_rate=10_000)
    async def scenario(cluster, root, shop):
        began = trio.current_time()
        async with shop.producer() as producer, trio.open_nursery() as nursery:
            for number in range(150):
                nursery.start_soon(producer.send, Message(topic="jobs", body=b"%1000d" % number))
                await trio.sleep(0.005)
        assert trio.current_time() - began > 1
        async with getattr(shop, mode)("jobs", group="g", start=Start.FIRST) as jobs:
            for number in range(150):
                async with await anext(jobs) as message:
                    assert (int(message.text), message.attempt) == (number, 1)
            await root.send("jobs", "last")
            async with await anext(jobs) as message:
                assert message.text == "last"
        assert 15 < trio.current_time() - began < 40
        replica = cluster.sim.leader("broker-a").replicas()[0]
        *_, refused = await quota_metrics(replica.state, replica.parts.access.throttle)
        assert [labels["quota"] for labels, count in refused.samples if count] == ["read_rate", "send_rate"]

    scenario()


@with_quotas(send_rate=1_000)
async def test_more_connections_buy_no_more_refusals(cluster, root, shop):
    send = Command(code=RequestCode.SEND_MESSAGE_V2, ext={"b": "jobs"}, body=bytes(1_000))

    async def repeat(client):
        while True:
            await client.invoke(f"10.0.0.1:{CLIENT_PORT}", send)

    async def flood():
        async with (
            open_remoting_client(cluster.sim.clients(), credentials=Credentials("shop", SECRET)) as client,
            trio.open_nursery() as nursery,
        ):
            for _ in range(16):
                nursery.start_soon(repeat, client)

    with trio.move_on_after(5):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(flood)
    assert 1_000 < sum(use.refused for use in await root.admin.quotas("shop")) < 3_500


@with_quotas(send_rate=1_000)
async def test_a_grpc_client_is_told_to_back_off(cluster, root, shop):
    def request(message_id):
        properties = pb.SystemProperties(message_id=message_id, message_type=pb.NORMAL)
        message = pb.Message(topic=pb.Resource(name="jobs"), body=bytes(5_000), system_properties=properties)
        return pb.SendMessageRequest(messages=[message])

    queue = pb.MessageQueue(broker=pb.Broker(endpoints=pb.Endpoints(addresses=[{"host": "10.0.0.1", "port": 10911}])))
    async with GrpcCaller(cluster.sim.clients(), "grpc", "shop").channel(queue) as channel:
        await channel.call("SendMessage", request("01"))
        with pytest.raises(BrokerError, match="send_rate") as refusal:
            await channel.call("SendMessage", request("02"))
        assert refusal.value.code == Code.TOO_MANY_REQUESTS
        await trio.sleep(5)
        await channel.call("SendMessage", request("02"))
        assert (await used(root))["connections"] == 1


@with_quotas(groups=3, topics=1)
async def test_the_command_changes_only_the_named_quotas(cluster, root, shop):
    done = await cluster.command("account", "quota", "shop", "--send-rate", "1MiB/s", "--topics", "off", "--json")
    limits = {row["quota"]: row["limit"] for row in json.loads(done.stdout) if row["limit"]}
    assert limits == {"groups": 3, "send_rate": 1 << 20}
    assert "whole number" in (await cluster.command("account", "quota", "shop", "--topics", "many")).errors
    assert "cannot be an admin" in (await cluster.command("account", "quota", "root", "--topics", "1")).errors
    with pytest.raises(TrimqError, match="needs an admin"):
        await shop.admin.set_quotas("shop", {"groups": None})


@with_quotas(config={"max_feature_level": 6})
async def test_quotas_are_refused_while_a_rollback_must_stay_possible(cluster, root, shop):
    with pytest.raises(TrimqError, match="need feature level 7"):
        await root.admin.set_quotas("shop", {"topics": 1})


@with_quotas(topics=1, queues=4)
async def test_neither_a_name_nor_the_topic_of_another_account_avoids_a_quota(cluster, root, shop):
    await root.admin.create_account("other", secret=SECRET, rights=RIGHTS)
    async with cluster.connect("other") as other, other.pop("jobs", group="g"):
        await other.admin.create_topic("theirs", queues=1)
    with pytest.raises(Denied, match="quota of 4 queues"):
        await shop.admin.create_topic("theirs", queues=5)
    await shop.admin.create_topic("theirs", queues=2)
    with pytest.raises(TrimqError, match="quota of 1 topics"):
        await shop.admin.put_topic("%RETRY%g+anything", read_queues=1, write_queues=1)


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
def test_a_refused_consumer_does_not_fail_one_that_opens_beside_it(mode):
    @with_quotas(groups=1)
    async def scenario(cluster, root, shop):
        async def consume(group):
            try:
                async with getattr(shop, mode)("jobs", group=group):
                    await trio.sleep(1)
            except Denied:
                refused.append(group)

        refused = []
        await consume("old")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, "old")
            nursery.start_soon(consume, "new")
        assert refused == ["new"]

    scenario()


@with_quotas(read_rate=1_000)
async def test_reads_wait_for_the_rate_beyond_the_default_timeout(cluster, root, shop):
    await root.admin.create_topic("prices", compacted=True, queues=1)
    async with root.table("prices") as writer, cluster.connect("shop", timeout=2) as impatient:
        for key in "abcdefgh":
            await writer.put(key, "x" * 1_000)
        for _ in range(2):
            async with impatient.table("prices") as prices:
                assert len(prices) == 8
        async with impatient.pull() as reader, root.pull() as unlimited:
            (queue,) = await reader.queues("prices")
            assert (await reader.read(queue, 0)).next_offset == (await unlimited.read(queue, 0)).next_offset > 0


@with_quotas(subscriptions=0)
async def test_a_broadcast_consumer_needs_no_subscription(cluster, root, shop):
    await shop.send("jobs", "x")
    async with shop.subscribe("jobs", group="g", mode="broadcast", start=Start.FIRST) as jobs:
        await (await anext(jobs)).ack()


@with_quotas(topics=1)
async def test_doctor_reports_refusals_until_they_end_or_its_advice_is_followed(cluster, root, shop):
    async def refusals():
        return [each for each in await root.admin.diagnose() if "quota" in each.what]

    await shop.send("one", "x")
    assert await refusals() == []
    with pytest.raises(Denied):
        await shop.send("two", "x")
    (found,) = await refusals()
    assert found.what == "account shop is being refused for its quota topics"
    await cluster.command(*found.next.partition("trimq ")[2].split())
    assert await refusals() == []
    await shop.send("two", "x")
    with pytest.raises(Denied):
        await shop.send("three", "x")
    assert len(await refusals()) == 1
    await trio.sleep(301)
    assert await refusals() == []


@with_quotas(replica_groups=2, topics=1)
async def test_a_topic_counts_although_the_grpc_send_that_creates_it_was_forwarded(cluster, root, shop):
    queue = pb.MessageQueue(broker={"endpoints": {"addresses": [{"host": "10.0.0.1", "port": CLIENT_PORT}]}})
    async with GrpcCaller(cluster.sim.clients(), "client", "shop").channel(queue) as channel:
        for number in range(10):
            properties = {"message_id": f"id{number}", "message_group": "key"}
            message = pb.Message(topic={"name": f"new-{number}"}, body=b"x", system_properties=properties)
            with suppress(TrimqError):
                await channel.call("SendMessage", pb.SendMessageRequest(messages=[message]))
    await trio.sleep(1)
    created = [topic for topic in await root.admin.list_topics() if topic.name.startswith("new-")]
    assert [list(topic.brokers) for topic in created] == [["broker-a", "broker-b"]]


@with_quotas()
async def test_a_revoked_topic_holds_up_no_commit_of_another(cluster, root, shop):
    await root.admin.create_account("bank", secret=SECRET, rights=rights_of(read=["jobs", "bank*"], use=["bank*"]))
    await root.admin.create_topic("bank-loans", queues=1)
    await trio.sleep(1)
    async with cluster.connect("bank") as bank, bank.subscribe("*", group="bank") as consumer:
        await trio.sleep(3)
        await root.admin.revoke("bank", rights_of(read=["jobs"]))
        await trio.sleep(40)
        await root.send("bank-loans", "x")
        await (await anext(consumer)).ack()
        await trio.sleep(10)
        assert (await root.admin.lag("bank")).messages == 0


@with_quotas()
async def test_the_pattern_of_a_deleted_account_hides_nothing_from_its_successor(cluster, root, shop):
    async def subscribe_as(name):
        await root.admin.create_account(name, secret=SECRET, rights=rights_of(read=["bank*"], use=["bank*"]))
        async with cluster.connect(name) as bank, bank.subscribe("*", group="bank"):
            await trio.sleep(3)

    await subscribe_as("bank")
    await root.send("jobs", "x")
    await root.send("bank-loans", "x")
    await root.admin.delete_account("bank")
    assert (await root.admin.lag("bank")).messages == 2
    await subscribe_as("bank2")
    assert (await root.admin.lag("bank")).messages == 1


@pytest.mark.parametrize("has_keys", [False, True])
def test_an_outbox_sends_its_backlog_at_a_low_rate(has_keys, tmp_path):
    @with_quotas(send_rate=1_000)
    async def scenario(cluster, root, shop):
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.create(db)
            for number in range(3):
                body = cluster.sim.rng.randbytes(14_000)
                outbox.put(db, Message.of("jobs", body, idempotency_key=str(number) if has_keys else None))
        async with outbox.open_relay(shop, tmp_path / "db") as relay:
            with trio.fail_after(200):
                await relay.drain()
        assert sum(each.messages for each in await root.admin.topic_queues("jobs")) == 3

    scenario()


@with_quotas()
async def test_a_first_grpc_send_with_a_key_needs_no_right_to_the_template(cluster, root, shop):
    await root.admin.create_account("bank", secret=SECRET, rights=[("Topic:bank*", "Pub"), ("Topic:bank*", "Create")])
    properties = {"message_id": "id", "message_group": "key"}
    message = pb.Message(topic={"name": "bank-new"}, body=b"x", system_properties=properties)
    queue = pb.MessageQueue(broker={"endpoints": {"addresses": [{"host": "10.0.0.1", "port": CLIENT_PORT}]}})
    async with GrpcCaller(cluster.sim.clients(), "client", "bank").channel(queue) as channel:
        await channel.call("SendMessage", pb.SendMessageRequest(messages=[message]))
    assert sum(each.messages for each in await root.admin.topic_queues("bank-new")) == 1
    async with cluster.connect("bank") as bank:
        route = Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext={"topic": "jobs"})
        assert "may not see" in (await bank.admin.invoke(f"10.0.0.1:{CLIENT_PORT}", route)).remark


@with_quotas(send_rate=50_000)
async def test_a_redrive_proceeds_at_about_the_send_rate(cluster, root, shop):
    async with shop.subscribe("jobs", group="g") as jobs:
        for _ in range(260):
            await root.send("jobs", "x" * 1000)
            await (await anext(jobs)).dead_letter("refused")
    with trio.fail_after(20):
        async with shop.admin.dead_letters("g") as letters:
            assert [each.ok async for each in letters.redrive()] == [True] * 260
