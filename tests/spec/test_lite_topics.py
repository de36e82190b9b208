"""Lite topic cases that the random programs do not cover, on a simulated cluster."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest
import trio

import trimq
from broker.metadata.lite import bound_topic
from tests.spec.deployment import SECRET, Deployment, Setup, simulated_tools
from tests.spec.grpc_calls import GrpcCaller
from trimq.admin.doctor import examine_with
from trimq.backup.cluster import set_offsets
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.sim import run_simulation
from trimq.sim.cluster import SimClock


def simulated(**options):
    """Run the test with a cluster, a client, and the parent topic `chat`."""

    def decorate(test):
        def run():
            async def scenario(sim):
                cluster = Deployment(sim, setup)
                await trio.sleep(0.3)
                async with cluster.connect() as mq:
                    await mq.admin.create_topic("chat", queues=2, lite=True)
                    await trio.sleep(0.1)
                    await test(cluster, mq)

            setup = Setup(**options)
            with simulated_tools():
                run_simulation(scenario, seed=0, settings=setup.settings())

        return run

    return decorate


async def send(mq, *bodies, **fields):
    """Send each body to the lite topic named by its first letter."""
    return [await mq.send("chat", body, lite_topic=body[0], **fields) for body in bodies]


async def drain(consumer):
    bodies = []
    while messages := await consumer.receive(wait=0.7):
        for message in messages:
            assert message.lite_topic == message.body.decode()[0]
            bodies.append(message.body.decode())
            assert await message.ack()
    return sorted(bodies, key=lambda body: body[0])


async def admin(cluster, line):
    output = await cluster.command("admin", *line.split(), "--json")
    assert output.ok, output.errors
    return json.loads(output.stdout)


def parents_of(cluster, group):
    states = [cluster.sim.replica(cluster.sim.leader(name), name).state for name in cluster.sim.groups]
    return {bound_topic(state.groups.get(group)) for state in states} - {""}


def lite_rows(cluster):
    replicas = [cluster.sim.replica(node, group) for node in cluster.sim.nodes for group in cluster.sim.groups]
    return [key for each in replicas for key in each.state.progress.values if key[0].startswith("lite")]


@simulated()
async def test_a_failed_message_holds_up_only_its_own_lite_topic(cluster, mq):
    await send(mq, "a1", "a2", "e1", "e2", "z1")  # a and e share a queue
    async with mq.lite("chat", group="web", lite_topics="a") as consumer:
        await (await anext(consumer)).retry(timedelta(seconds=3))
        await consumer.subscribe("e")
        assert await drain(consumer) == ["e1", "e2"]
        again = await anext(consumer)
        assert (again.body, again.attempt) == (b"a1", 2)
        await again.ack()
        assert await drain(consumer) == ["a2"]
        assert (await mq.admin.lag("web")).messages == 1
    await trio.sleep(6)
    assert not lite_rows(cluster)


@simulated(nodes=3)
async def test_subscriptions_leases_and_attempts_survive_a_failover(cluster, mq):
    receipt, *_ = await send(mq, "a1", "a2", "e1")
    async with mq.lite("chat", group="web", lite_topics="a") as consumer:
        await (await anext(consumer)).retry(timedelta(seconds=0.1))
        held = await anext(consumer)
        await cluster.sim.leader(receipt.queue.group).kill()
        assert not await consumer.receive(wait=8)
        await held.retry(timedelta(seconds=0.1))
        again = await anext(consumer)
        assert (again.body, again.attempt) == (b"a1", 3)
        await again.ack()
        assert await drain(consumer) == ["a2"]


@simulated()
async def test_seeks(cluster, mq):
    _, second, _ = await send(mq, "a1", "a2", "e1")
    await trio.sleep(1)
    between = datetime.fromtimestamp(SimClock().wall_ms() / 1000, UTC)
    await send(mq, "a3")
    async with mq.lite("chat", group="web") as consumer:
        for start, expected in [
            (trimq.Start.LAST, []),
            (trimq.Start.FIRST, ["a1", "a2", "a3"]),
            (second.offset, ["a2", "a3"]),
            (between, ["a3"]),
        ]:
            await consumer.subscribe("a", start=start)
            assert await drain(consumer) == expected
        await consumer.subscribe("*")
        assert await drain(consumer) == ["e1"]
    assert (await mq.admin.lag("web")).messages == 0


@simulated()
async def test_an_idle_lite_topic_expires_and_an_active_one_does_not(cluster, mq):
    await admin(cluster, "updateTopic -t chat -r 2 -w 2 -a +lite.topic.expiration=1")
    await admin(cluster, "updateSubGroup -g web --attributes +lite.bind.topic=chat")
    await send(mq, "a1", "e1", "i1")
    await trio.sleep(40)
    await send(mq, "e2")
    await trio.sleep(30)
    await send(mq, "i2")
    await trio.sleep(0.1)
    assert sum(each["liteTopicCount"] for each in (await admin(cluster, "getParentTopicInfo -p chat")).values()) == 2
    for group in ("web", "late"):
        async with mq.lite("chat", group=group, lite_topics="*") as consumer:
            assert await drain(consumer) == ["e1", "e2", "i2"]
    assert (await mq.admin.lag("web")).messages == 0


@simulated()
async def test_purged_and_expired_messages_are_not_backlog(cluster, mq):
    async with mq.lite("chat", group="web", lite_topics="b") as consumer:
        await send(mq, "a1", "e1")
        assert await drain(consumer) == []
        await admin(cluster, "purgeTopic -t chat --yes")
        await send(mq, "a2", ttl=timedelta(seconds=1))
        await send(mq, "a3")
        await trio.sleep(6)
        await consumer.subscribe("a")
        assert await drain(consumer) == ["a3"]
    assert sum(each["offsetTableSize"] for each in (await admin(cluster, "getBrokerLiteInfo")).values()) == 0


@simulated()
async def test_an_exclusive_subscription_is_taken_over(cluster, mq):
    attributes = "+lite.sub.model=Exclusive,+lite.sub.reset.offset.exclusive=true,+lite.sub.client.quota=2"
    await admin(cluster, f"updateSubGroup -g web --attributes {attributes}")
    await send(mq, "a1")
    async with mq.lite("chat", group="web", lite_topics=["a", "b"]) as first:
        assert await drain(first) == ["a1"]
        with pytest.raises(BrokerError, match="may subscribe to at most 2"):
            await first.subscribe("c")
        async with mq.lite("chat", group="web", lite_topics="a") as second:
            await send(mq, "a2")
            assert await drain(first) == []
            assert first.lite_topics == {"b"}
            assert await drain(second) == ["a1", "a2"]


@simulated()
async def test_operators_see_subscribers_and_lag(cluster, mq):
    async with mq.lite("chat", group="web", lite_topics="a"):
        receipt, *_ = await send(mq, "a1", "a2", "e1")
        owner = receipt.queue.group
        topic = (await admin(cluster, "getLiteTopicInfo -p chat -l a"))[owner]
        assert (topic["messageCount"], topic["topicOffset"]["maxOffset"]) == (2, 2)
        client_id = topic["subscriber"][0]["clientId"]
        client = await admin(cluster, f"getLiteClientInfo -p chat -g web -c {client_id}")
        assert client[owner]["liteTopicSet"] == ["a"]
        group = (await admin(cluster, "getLiteGroupInfo -p chat -g web -k 1"))[owner]
        assert group["totalLagCount"] == 3
        assert [(each["liteTopic"], each["lagCount"]) for each in group["lagCountTopK"]] == [("a", 2)]
        assert (await admin(cluster, "triggerLiteDispatch -p chat -g web"))[owner] == 2
        for line, row in [
            ("getLiteGroupInfo -p chat -g web", f"{owner} 3 a:2 e:1"),
            ("getParentTopicInfo -p chat", f"{owner} 2 never web"),
        ]:
            assert row in " ".join((await cluster.command("admin", *line.split())).stdout.split())
        totals = (await admin(cluster, "getBrokerLiteInfo"))[owner]
        assert (totals["currentLmqNum"], totals["liteSubscriptionCount"]) == (2, 1)
        await admin(cluster, "deleteSubGroup -g web --yes")
        await trio.sleep(0.1)
        assert not lite_rows(cluster)


@simulated()
async def test_a_change_of_attributes_reports_those_that_stay(cluster, mq):
    async with mq.lite("chat", group="web"):
        pass
    bound, model = {"lite.bind.topic": "chat"}, {"lite.sub.model": "Exclusive"}
    for change, reported in [
        (model, {"attributes": (bound, bound | model)}),
        (model, {}),
        ({"-lite.sub.model": ""}, {"attributes": (bound | model, bound)}),
    ]:
        outcomes = await mq.admin.update_group("web", settings={"attributes": change})
        assert outcomes[0].changes == reported


@simulated(accounts=True)
async def test_refusals(cluster, mq):
    await mq.admin.create_topic("plain", queues=1)
    await mq.admin.create_topic("other", queues=1, lite=True)
    await cluster.command("account", "add", "worker", "--secret", SECRET, "--read", "other", "--use", "*")
    await send(mq, "a1")
    async with mq.lite("chat", group="web"):
        pass
    async with cluster.connect("worker") as worker:
        for client, topic, group, error, text in [
            (mq, "missing", "new", NoRoute, "does not exist"),
            (mq, "plain", "new", BrokerError, "has no lite topics"),
            (mq, "other", "web", BrokerError, "is bound to"),
            (worker, "chat", "web", Denied, "chat"),
        ]:
            with pytest.raises(error, match=text):
                async with client.lite(topic, group=group):
                    pass
    for fields in ({"lite_topic": "a b"}, {"lite_topic": ""}, {"lite_topic": "a", "order_key": "k"}):
        with pytest.raises(BadRequest):
            await mq.send("chat", "x", **fields)
    for line, text in [
        ("updateTopic -t chat -r 2 -w 2 -a +message.type=NORMAL", "must stay LITE"),
        ("updateTopic -t chat -r 2 -w 2 -a +lite.topic.expiration=soon", "minutes"),
        ("updateTopic -t plain -r 1 -w 1 -a +lite.topic.expiration=5", "requires message.type=LITE"),
        ("updateTopic -t new -a +message.type=LITE,+cleanup.policy=COMPACTION", "is compacted"),
        ("updateSubGroup -g web --attributes -lite.bind.topic", "is bound to"),
        ("updateSubGroup -g web --attributes +lite.sub.model=Mine", "Shared or Exclusive"),
    ]:
        output = await cluster.command("admin", *line.split())
        assert not output.ok
        assert text in output.stdout + output.errors
    async with mq.pop("chat", group="web", start=trimq.Start.FIRST) as ordinary:
        assert not await ordinary.receive(wait=1)
    async with mq.subscribe("chat", group="web", start=trimq.Start.FIRST) as ordinary:
        with trio.move_on_after(2):
            pytest.fail(f"an ordinary consumer of the group got {await anext(ordinary)}")


@simulated(accounts=True)
async def test_a_grpc_simple_consumer_reaches_all_replica_groups_through_the_first(cluster, mq):
    receipts = await send(mq, "a1", "b1", "c1", "d1", "c2")
    assert len({each.queue.group for each in receipts}) == 2
    await admin(cluster, "updateSubGroup -g web --attributes +lite.bind.topic=chat,+lite.sub.wildcard=true")
    caller = GrpcCaller(cluster.sim.clients(), "java", "root")
    queue, *_ = await caller.route("chat", pb.READ)
    target = {"group": pb.Resource(name="web"), "topic": queue.topic}
    request = pb.ReceiveMessageRequest(group=target["group"], message_queue=queue, batch_size=8)
    request.invisible_duration.seconds, request.long_polling_timeout.seconds = 30, 1
    got = []
    async with caller.channel(queue) as channel:
        for _ in range(4):
            for each in await channel.call("ReceiveMessage", request, also_ok=Code.MESSAGE_NOT_FOUND):
                if each.HasField("message"):
                    system = each.message.system_properties
                    got.append((system.lite_topic, each.message.body))
                    entry = pb.AckMessageEntry(receipt_handle=system.receipt_handle)
                    await channel.call("AckMessage", pb.AckMessageRequest(**target, entries=[entry]))
    assert sorted(got) == [("a", b"a1"), ("b", b"b1"), ("c", b"c1"), ("c", b"c2"), ("d", b"d1")]
    assert (await mq.admin.lag("web")).messages == 0


@simulated()
async def test_expiring_lite_topics_continue_at_the_offsets_that_a_restore_or_mirror_commits(cluster, mq):
    await admin(cluster, "updateTopic -t chat -r 2 -w 2 -a +lite.topic.expiration=60")
    await admin(cluster, "updateSubGroup -g web --attributes +lite.bind.topic=chat")
    receipts = [await mq.send("chat", text, lite_topic="a") for text in ("a1", "a2", "a3")]
    await trio.sleep(10)
    await set_offsets(mq, {("web", receipts[0].queue): 2}, lambda *_: False)
    async with mq.lite("chat", group="web", lite_topics="a") as consumer:
        assert await drain(consumer) == ["a3"]
        await trio.sleep(10)
    assert (await mq.admin.lag("web")).messages == 0


@simulated()
async def test_a_binding_that_one_replica_group_refuses_is_made_in_none(cluster, mq):
    async with mq.pop("chat", group="web") as ordinary:
        await send(mq, "a0")
        await (await anext(ordinary)).retry()
        await (await anext(ordinary)).ack()
        with pytest.raises(BrokerError, match="already consumes chat"):
            async with mq.lite("chat", group="web"):
                pass
        bind = "admin updateSubGroup -g web --attributes +lite.bind.topic=chat"
        assert not (await cluster.command(*bind.split())).ok
        bodies = [f"{name}1" for name in "abcdefgh"]
        assert len({receipt.queue.group for receipt in await send(mq, *bodies)}) == 2
        assert await drain(ordinary) == bodies


@simulated(nodes=3)
async def test_consumers_of_two_parents_never_split_their_group(cluster, mq):
    async def join(parent, group):
        with suppress(BrokerError):
            async with cluster.connect() as own, own.lite(parent, group=group):
                pass

    await mq.admin.create_topic("other", queues=2, lite=True)
    await trio.sleep(1)
    for group in (f"g{number}" for number in range(20)):
        async with trio.open_nursery() as nursery:
            for parent in "chat", "other":
                nursery.start_soon(join, parent, group)
        await trio.sleep(0.1)
        assert len(parents_of(cluster, group)) <= 1


@simulated()
async def test_a_refused_binding_to_a_plain_topic_is_made_nowhere(cluster, mq):
    await mq.admin.create_topic("plain", queues=2, groups=["broker-b"])
    async with mq.pop("plain", group="web") as ordinary:
        await mq.send("plain", "x")
        await (await anext(ordinary)).retry()
        await (await anext(ordinary)).ack()
    await trio.sleep(0.2)
    for where in "", "-b broker-a", "-b broker-b":
        bind = f"admin updateSubGroup -g web --attributes +lite.bind.topic=plain {where}"
        assert not (await cluster.command(*bind.split())).ok
    for topic in "plain", "missing":
        with pytest.raises(TrimqError, match="already consumes"):
            await mq.admin.update_group("web", settings={"attributes": {"lite.bind.topic": topic}}, broker="broker-a")
    assert parents_of(cluster, "web") == set()
    await mq.admin.delete_topic("%RETRY%web")
    with pytest.raises(TrimqError, match="already consumes"):
        await mq.admin.update_group("web", settings={"attributes": {"lite.bind.topic": "plain"}}, broker="broker-a")


@simulated()
async def test_doctor_reports_a_binding_to_which_a_replica_group_did_not_object_in_time(cluster, mq):
    async def splits():
        findings = await examine_with(mq.admin.session, SimClock())
        return {each.what.split()[0]: each.seen for each in findings if "only some" in each.what}

    await mq.admin.create_topic("plain", queues=1, groups=["broker-b"])
    await mq.admin.create_topic("rooms", queues=1, groups=["broker-b"], lite=True)
    await mq.admin.create_topic("local", queues=1, groups=["broker-a"], lite=True)
    await trio.sleep(1)
    (receipt,) = await send(mq, "b1")
    assert receipt.queue.group == "broker-b"
    async with mq.pop("chat", group="retried", start=trimq.Start.FIRST) as consumer:
        await (await anext(consumer)).retry()
        await (await anext(consumer)).ack()
    for consumer in (
        mq.pop("plain", group="mixed"),
        mq.pop("plain", group="apart"),
        mq.lite("rooms", group="twice"),
        mq.lite("chat", group="sound"),
    ):
        async with consumer as opened:
            await opened.receive(wait=0.5)
    assert await splits() == {}

    parents = {"retried": "chat", "mixed": "chat", "twice": "chat", "apart": "local", "new": "chat"}
    with patch("broker.directory.bindings.BindingCheck._check"):
        for group, parent in parents.items():
            await admin(cluster, f"updateSubGroup -g {group} -b broker-a --attributes +lite.bind.topic={parent}")
    assert await splits() == {
        "retried": "it reads the lite topics of chat in broker-a, but chat as an ordinary topic in broker-b",
        "mixed": "it reads the lite topics of chat in broker-a, but plain as an ordinary topic in broker-b",
        "twice": "it reads the lite topics of chat in broker-a, but those of rooms in broker-b",
    }
    for group in "retried", "mixed", "twice":
        await mq.admin.delete_group(group)
    assert await splits() == {}


@simulated()
async def test_a_message_that_is_purged_behind_another_is_gone_like_any_purged_job(cluster, mq):
    _, second = await send(mq, "a1", "a2")
    async with mq.lite("chat", group="gateway", lite_topics="*") as consumer:
        (first,) = await consumer.receive(wait=1)
        await mq.admin.purge_topic("chat")
        await first.ack()
        assert await drain(consumer) == []
        await trio.sleep(15)
    status = await mq.admin.job("chat", second.id, group="gateway")
    assert (status.state, status.reason, status.body) == ("gone", "purged", None)
