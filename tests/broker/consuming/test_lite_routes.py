"""A change of lite subscriptions reaches the replica groups that the route lacks, at once or when they return."""

import pytest
import trio

from tests.spec.catalog import Machine
from trimq import Start
from trimq.errors import NoRoute
from trimq.message.lite import QUOTA, REWIND_ON_UNSUBSCRIBE, SUBSCRIPTION_MODEL
from trimq.sim import SimSettings, simulate
from trimq.sim.cluster import CLIENT_IP

SETTINGS = SimSettings(nodes=1, groups=2, broker={"admin_allow": (CLIENT_IP,)})


async def restart_with(sim, *groups):
    """Restart the only machine, and its name server, with these replica groups."""
    node = sim.nodes[0]
    await node.kill()
    sim.groups[:] = "broker-a", "broker-b"
    node.config = {group: node.config(group) for group in sim.groups}.get  # a group keeps its port
    sim.groups[:] = groups
    await node.start()
    assert await sim.until(lambda: all(map(sim.leader, groups)), 60)
    await trio.sleep(2)


async def lose_a_replica_group(sim, attributes=None):
    """Store a message in `broker-b`, take that group out of the route, and return the message's lite topic."""
    async with sim.client() as mq:
        await mq.admin.create_topic("chats", queues=1, lite=True)
        await trio.sleep(0.5)
        receipts = {name: await mq.send("chats", "history", lite_topic=name) for name in "ab"}
        for replica in sim.nodes[0].replicas():
            await replica.admission.apply(replica.admission.group_ops("web", attributes))
    await restart_with(sim, "broker-a")
    return next(name for name, receipt in receipts.items() if receipt.queue.group == "broker-b")


@simulate(seeds=1, settings=SETTINGS)
async def test_a_seek_fails_while_a_replica_group_is_missing_but_a_subscription_catches_up(sim):
    name = await lose_a_replica_group(sim)
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics="other") as chats:
        with pytest.raises(NoRoute, match="broker-b is down"):
            await chats.subscribe(name, start=Start.FIRST)
        assert chats.lite_topics == {"other"}
        await chats.unsubscribe("other")
        await chats.subscribe(name)
        await restart_with(sim, "broker-a", "broker-b")
        assert [message.body for message in await chats.receive(wait=120)] == [b"history"]


@simulate(seeds=1, settings=SETTINGS)
async def test_a_replica_group_that_was_missing_gets_a_takeover_when_it_returns(sim):
    name = await lose_a_replica_group(sim, {SUBSCRIPTION_MODEL: "Exclusive"})
    await restart_with(sim, "broker-a", "broker-b")
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics=name):  # it holds on, and never polls
        await restart_with(sim, "broker-a")
        async with sim.client() as other, other.lite("chats", group="web", lite_topics=name) as chats:
            await restart_with(sim, "broker-a", "broker-b")
            assert [message.body for message in await chats.receive(wait=90)] == [b"history"]


@simulate(seeds=1, settings=SETTINGS)
async def test_a_takeover_that_was_replaced_during_the_outage_has_no_effect_later(sim):
    name = await lose_a_replica_group(sim, {SUBSCRIPTION_MODEL: "Exclusive"})
    async with (
        sim.client() as mq,
        mq.lite("chats", group="web", lite_topics=name) as earlier,
        mq.lite("chats", group="web", lite_topics=name) as later,
    ):
        await restart_with(sim, "broker-a", "broker-b")
        (message,) = await later.receive(wait=90)
        await message.ack()
        assert await earlier.receive(wait=40) == []
        await mq.send("chats", "new", lite_topic=name)
        assert [message.body for message in await later.receive(wait=40)] == [b"new"]
        assert (earlier.lite_topics, later.lite_topics) == (set(), {name})


@simulate(seeds=1, settings=SETTINGS)
async def test_the_later_takeover_stands_in_a_replica_group_that_returns_alone(sim, caplog):
    name = await lose_a_replica_group(sim, {SUBSCRIPTION_MODEL: "Exclusive"})
    async with (
        sim.client() as mq,
        mq.lite("chats", group="web", lite_topics=name) as earlier,
        mq.lite("chats", group="web", lite_topics=name) as later,
    ):
        assert "may not rewind" in caplog.text
        await restart_with(sim, "broker-b")
        (message,) = await later.receive(wait=90)
        await message.ack()
        await mq.send("chats", "new", lite_topic=name)
        assert await earlier.receive(wait=40) == []
        await restart_with(sim, "broker-a", "broker-b")
        assert await earlier.receive(wait=70) == []
        assert [message.body for message in await later.receive(wait=40)] == [b"new"]
        assert (earlier.lite_topics, later.lite_topics) == (set(), {name})


@simulate(seeds=1, settings=SETTINGS)
async def test_the_later_takeover_stands_after_opposite_outages(sim):
    name = await lose_a_replica_group(sim, {SUBSCRIPTION_MODEL: "Exclusive"})
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics=name) as earlier:
        await restart_with(sim, "broker-b")
        async with sim.client() as other, other.lite("chats", group="web", lite_topics=name) as later:
            (message,) = await later.receive(wait=40)
            await message.ack()
            await restart_with(sim, "broker-a", "broker-b")
            assert await earlier.receive(wait=70) == []
            await other.send("chats", "new", lite_topic=name)
            assert [message.body for message in await later.receive(wait=40)] == [b"new"]
            assert (earlier.lite_topics, later.lite_topics) == (set(), {name})


@simulate(seeds=1, settings=SETTINGS)
async def test_takeovers_that_different_replica_groups_have_missed_reach_both(sim):
    await lose_a_replica_group(sim, {SUBSCRIPTION_MODEL: "Exclusive"})
    await restart_with(sim, "broker-a", "broker-b")
    async with (
        sim.client() as mq,
        mq.lite("chats", group="web", lite_topics=["a", "b"]),  # it holds on, and never polls
        mq.lite("chats", group="web") as chats,
    ):
        for name, group in (("a", "broker-a"), ("b", "broker-b")):
            await restart_with(sim, group)
            await trio.sleep(35)  # until the route is refreshed
            await chats.subscribe(name)
        await restart_with(sim, "broker-a", "broker-b")
        await trio.sleep(35)
        got = [message.lite_topic for _ in "ab" for message in await chats.receive(max=1, wait=20)]
        assert sorted(got) == sorted(chats.lite_topics) == ["a", "b"]


@simulate(seeds=1, settings=SETTINGS)
async def test_a_lite_topic_can_be_taken_back_while_a_replica_group_is_missing(sim):
    name = await lose_a_replica_group(sim, {SUBSCRIPTION_MODEL: "Exclusive"})
    await restart_with(sim, "broker-a", "broker-b")
    async with (
        sim.client() as mq,
        mq.lite("chats", group="web", lite_topics=name) as chats,
        mq.lite("chats", group="web", lite_topics=name),
    ):
        await restart_with(sim, "broker-a")
        await trio.sleep(35)  # until the route is refreshed
        await chats.subscribe(name)
        await restart_with(sim, "broker-a", "broker-b")
        assert [message.body for message in await chats.receive(wait=90)] == [b"history"]


@simulate(seeds=1, settings=SETTINGS)
async def test_an_unsubscription_warns_that_a_missing_replica_group_does_not_rewind(sim, caplog):
    name = await lose_a_replica_group(sim, {REWIND_ON_UNSUBSCRIBE: "true"})
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics=name) as chats:
        await chats.unsubscribe(name)
        assert not chats.lite_topics
    assert "does not rewind" in caplog.text


@simulate(seeds=1, settings=SETTINGS)
async def test_a_replica_group_that_has_deleted_the_parent_does_not_fail_a_change(sim):
    async with sim.client() as mq, sim.client() as operator:
        await operator.admin.create_topic("chats", queues=1, lite=True)
        await trio.sleep(0.5)
        async with mq.lite("chats", group="web") as chats:
            await trio.sleep(60)
            await operator.admin.delete_topic("chats", broker="broker-b")
            await chats.subscribe("a")
            await operator.send("chats", "hello", lite_topic="a")
            assert [message.body for message in await chats.receive(wait=5)] == [b"hello"]


@simulate(seeds=1, settings=SimSettings(nodes=1, groups=1, broker=SETTINGS.broker))
async def test_the_later_takeover_stands_although_the_missing_replica_group_has_a_fast_clock(sim):
    await sim.nodes.pop().kill()
    sim.nodes[:] = _, fast = Machine(sim, 0), Machine(sim, 1)
    fast.clock.jump_ms = 60_000
    for node in sim.nodes:
        await node.boot()
    await trio.sleep(1)
    async with sim.client() as mq:
        await mq.admin.create_topic("chats", lite=True)
        for (replica,) in (node.replicas() for node in sim.nodes):
            await replica.admission.apply(replica.admission.group_ops("web", {SUBSCRIPTION_MODEL: "Exclusive"}))
        async with mq.lite("chats", group="web", lite_topics=["a"]) as earlier, mq.lite("chats", group="web") as later:
            await fast.kill()
            await trio.sleep(40)
            await later.subscribe("a")
            await fast.boot()
            assert await later.receive(wait=45) == await earlier.receive(wait=70) == []
            await mq.send("chats", "new", lite_topic="a")
            assert [message.text for message in await later.receive(wait=70)] == ["new"]
            assert await later.receive(wait=1) == []
            assert (earlier.lite_topics, later.lite_topics) == (set(), {"a"})


@pytest.mark.parametrize("count", [2, 3])
@simulate(seeds=2, settings=SETTINGS)
async def test_exactly_one_of_concurrent_takeovers_stands(sim, count):
    names, got = [f"chat-{number}" for number in range(20)], []

    async def handle(message):
        got.append(message.lite_topic)

    async def member(task_status):
        async with sim.client() as own, own.lite("chats", group="web") as consumer:
            task_status.started(consumer)
            await consumer.run(handle)

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("chats", lite=True)
        for replica in sim.nodes[0].replicas():
            await replica.admission.apply(replica.admission.group_ops("web", {SUBSCRIPTION_MODEL: "Exclusive"}))
        members = [await nursery.start(member) for _ in range(count)]
        for name in names:
            async with trio.open_nursery() as race:
                for each in members:
                    race.start_soon(each.subscribe, name)
        await trio.sleep(1)
        assert sum(len(each.lite_topics) for each in members) == len(names)
        await trio.sleep(70)  # complete sets change nothing
        for name in names:
            await mq.send("chats", "new", lite_topic=name)
        await trio.sleep(1)
        assert sorted(got) == sorted(name for each in members for name in each.lite_topics) == sorted(names)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("released", [False, True])
@simulate(seeds=1, settings=SETTINGS)
async def test_lost_lite_topics_do_not_stop_a_consumer_at_its_quota(sim, released, caplog):
    async with sim.client() as mq:
        await mq.admin.create_topic("chats", lite=True)
        for replica in sim.nodes[0].replicas():
            settings = {SUBSCRIPTION_MODEL: "Exclusive", QUOTA: "1"}
            await replica.admission.apply(replica.admission.group_ops("web", settings))
        async with (
            mq.lite("chats", group="web", lite_topics="a") as chats,
            mq.lite("chats", group="web", lite_topics="a") as taker,
        ):
            await chats.subscribe("b")
            if released:
                await taker.unsubscribe("a")
            await restart_with(sim, "broker-a", "broker-b")  # the notice of the takeover is lost
            await mq.send("chats", "new", lite_topic="b")
            assert [message.text for message in await chats.receive(wait=20)] == ["new"]
            assert ("over a quota" in caplog.text) == released


@simulate(seeds=1, settings=SETTINGS)
async def test_a_complete_set_that_is_over_the_quota_still_ends_subscriptions(sim):
    name = await lose_a_replica_group(sim, {QUOTA: "1"})
    await restart_with(sim, "broker-a", "broker-b")
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics=name) as chats:
        await restart_with(sim, "broker-a")
        (replica,) = sim.nodes[0].replicas()
        await replica.admission.apply(replica.admission.group_ops("web", {QUOTA: "2"}))
        await trio.sleep(35)  # until the route is refreshed
        await chats.unsubscribe(name)
        await chats.subscribe("x", "y")
        await restart_with(sim, "broker-a", "broker-b")
        assert await chats.receive(wait=90) == []
