"""A replica group that is read-only or drained, and then stops."""

import dataclasses

import pytest
import trio

from broker.cluster.idempotency.placement import Placements
from broker.metadata.idempotency import PLACEMENTS
from tests.spec.catalog import Cluster, Machine, in_cluster
from tests.spec.deployment import Setup, simulated_tools
from trimq import DeadLetter, Message, Queue, Start
from trimq.admin.placement import Drain, Placement
from trimq.errors import NoRoute
from trimq.sim import run_simulation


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
    await a_message(cluster, mq)
    assert await drain(mq, 1)


async def reopen(cluster, mq, a):
    assert await drain(mq, 60) == []
    assert (await cluster.command("admin", "updateTopic", "-t", "pay", "-b", "broker-a", "-p", "6")).ok


async def reopen_and_send(cluster, mq, a):
    await reopen(cluster, mq, a)
    await a_message(cluster, mq)


async def reopen_only_there(cluster, mq, a, elsewhere="4"):
    await reopen(cluster, mq, a)
    assert (await cluster.command("admin", "updateTopic", "-t", "pay", "-b", "broker-b", "-p", elsewhere)).ok


async def leave_readable_only_there(cluster, mq, a):
    await reopen_only_there(cluster, mq, a, elsewhere="2")


async def reopen_beside_a_wiped_group(cluster, mq, a):
    await reopen(cluster, mq, a)
    assert (await cluster.command("admin", "wipeWritePerm", "-b", "broker-b")).ok


async def close_by_hand(cluster, mq, a):
    for topic in "pay", "broker-a":
        assert (await cluster.command("admin", "updateTopic", "-t", topic, "-b", "broker-a", "-p", "4")).ok


async def reject_later(cluster, mq, a):
    await a_message(cluster, mq)
    async with mq.pop("pay", group="early", start=Start.FIRST) as consumer:
        await (await anext(consumer)).ack()
    assert await drain(mq, 60) == []
    async with mq.pop("pay", group="late", start=Start.FIRST) as consumer, await anext(consumer):
        raise DeadLetter("declined")


async def lend_a_queue(cluster, mq, a):
    assert await drain(mq, 60) == []
    await a_moved_queue(cluster, mq)


async def a_message(cluster, mq):
    async with mq.producer() as producer:
        await producer.send(Message(topic="pay", body=b"x"), queue=Queue("pay", "broker-a", 0))


async def some_keys(cluster, mq):
    """Send new keys to both replica groups. They differ in the last digit alone, so they fill every queue."""
    stem = trio.current_time()
    async with cluster.connect() as sender:
        for number in range(8):
            await sender.send("pay", b"x", idempotency_key=f"{stem}-{number}")
    await mq.admin.purge_topic("pay")


async def a_moved_queue(cluster, mq):
    await (await Placement.of(mq.admin.session, "logical")).change({0: "broker-a"})
    await mq.send("logical", b"x")
    await (await Placement.of(mq.admin.session, "logical")).change({0: "broker-b"})


async def missing(mq):
    return [group.name for group in (await mq.admin.cluster()).missing]


@pytest.mark.parametrize("work", [None, a_message, some_keys, a_moved_queue])
@pytest.mark.parametrize("close", [wipe, configure_read_only, close_by_hand])
def test_a_read_only_replica_group_is_missing_if_it_stops_with_work(close, work):
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        if work:
            await work(cluster, mq)
        await close(cluster, mq, a)
        await trio.sleep(1)
        await a.stop()
        assert await missing(mq) == (["broker-a"] if work else [])

    with simulated_tools():
        in_cluster(scenario)()


@pytest.mark.parametrize(
    "change",
    [
        begin_drain,
        reopen_and_send,
        reopen_only_there,
        leave_readable_only_there,
        reopen_beside_a_wiped_group,
        lend_a_queue,
        reject_later,
    ],
)
def test_a_replica_group_is_missing_if_its_drain_does_not_hold_when_it_stops(change):
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await change(cluster, mq, a)
        await a.stop()
        assert await missing(mq) == ["broker-a"]
        with pytest.raises(NoRoute):
            await mq.admin.cancel_schedule("pay", "settle")

    with simulated_tools():
        in_cluster(scenario)()


@in_cluster
async def test_a_drain_outlasts_an_update_of_a_topic_in_the_whole_cluster(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=2)
    assert await drain(mq, 60) == []
    assert (await cluster.command("admin", "updateTopic", "-t", "pay", "-c", "DefaultCluster", "-p", "6")).ok
    await a.stop()
    assert await missing(mq) == []
    assert (await mq.send("pay", b"x")).queue.group == "broker-b"
    await trio.sleep(61)  # until then, keys may wait for its return
    assert [await duplicates(cluster) for _ in range(2)] == [0, 8]


@in_cluster
async def test_a_recreated_topic_does_not_wait_for_a_forgotten_replica_group(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=2)
    await reopen(cluster, mq, a)
    await a.stop()
    await mq.admin.delete_topic("pay")
    await mq.admin.create_topic("pay", queues=3)
    async with cluster.connect(timeout=5) as sender:
        receipts = [await sender.send("pay", b"x", order_key=f"k{number}") for number in range(8)]
    assert {each.queue.group for each in receipts} == {"broker-b"}


@pytest.mark.parametrize("returns", [True, False])
def test_order_keys_wait_a_minute_for_a_reopened_replica_group(returns):
    async def queues(cluster):
        async with cluster.connect(timeout=20) as mq:
            return [(await mq.send("pay", b"x", order_key=f"k{number}")).queue for number in range(8)]

    async def restart(a):
        await trio.sleep(3)
        await a.boot()

    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await reopen(cluster, mq, a)
        await a.stop()
        if returns:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(restart, a)
                during = await queues(cluster)
            assert during == await queues(cluster)
        else:
            await trio.sleep(61)
            assert {queue.group for queue in await queues(cluster)} == {"broker-b"}

    with simulated_tools():
        in_cluster(scenario)()


@in_cluster
async def test_a_replica_group_is_missing_if_compacted_keys_could_change_queues(cluster, mq, a, b):
    await mq.admin.create_topic("prices", queues=2, compacted=True)
    await configure_read_only(cluster, mq, a)
    await trio.sleep(1)
    await a.stop()
    assert await missing(mq) == ["broker-a"]


@pytest.mark.parametrize("gap_s", [0, 0.005, 30])
@pytest.mark.parametrize("has_work", [False, True])
def test_the_last_leader_of_three_replicas_reports_their_work(has_work, gap_s):
    setup = Setup(nodes=3)

    async def main(sim):
        cluster, nodes, b = Cluster(sim, setup), list(sim.nodes), Machine(sim, 3)
        b.group = "broker-b"
        sim.nodes.append(b)
        await b.boot()
        await trio.sleep(2)
        async with cluster.connect() as mq:
            await mq.admin.create_topic("pay", queues=2)
            await some_keys(cluster, mq)
            await a_moved_queue(cluster, mq)
            async with mq.pop("logical", group="early", start=Start.FIRST) as consumer:
                await (await anext(consumer)).ack()
            await reject_later(cluster, mq, None)
            if not has_work:
                await mq.admin.purge_topic("%DLQ%late")
            await b.stop()
            async with trio.open_nursery() as nursery:
                while nodes:
                    nodes.sort(key=lambda node: node is sim.leader("broker-a"))
                    nursery.start_soon(nodes.pop().stop)
                    await trio.sleep(gap_s)
            await b.boot()
            await trio.sleep(1)
            assert await missing(mq) == (["broker-a"] if has_work else [])

    with simulated_tools():
        run_simulation(main, seed=1, settings=setup.settings(groups=1), limit_s=float("inf"))


@in_cluster
async def test_partial_results_browse_the_running_replica_groups(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=1)
    for _ in range(2):
        await mq.send("pay", b"x")
    cursor = (await mq.admin.browse("pay")).newest_cursor
    await a.stop()
    async with mq.admin.session.partial_results() as gaps:
        with pytest.raises(NoRoute, match="cannot continue"):
            await mq.admin.browse("pay", cursor=cursor)
        assert [each.queue.group for each in (await mq.admin.browse("pay")).messages] == ["broker-b"]
    assert "broker-a" in gaps


@pytest.mark.parametrize("work", [some_keys, a_moved_queue])
def test_a_drain_does_not_cover_what_is_stored_after_it(work):
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await work(cluster, mq)
        await mq.admin.purge_topic("pay" if work is some_keys else "logical")
        await reopen(cluster, mq, a)
        await trio.sleep(2)  # until then, senders are told to use the placement without it
        await work(cluster, mq)
        await wipe(cluster, mq, a)
        await a.stop()
        assert await missing(mq) == ["broker-a"]

    with simulated_tools():
        in_cluster(scenario)()


def test_a_hand_over_of_keys_is_outdated_once_the_write_permission_returns():
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await some_keys(cluster, mq)
        await wipe(cluster, mq, a)
        preview = await Drain.of(mq.admin.session, "broker-a")
        assert await preview.left()
        await trio.sleep(3)
        assert not await preview.left()
        assert (await cluster.command("admin", "addWritePerm", "-b", "broker-a")).ok
        await trio.sleep(3)
        await some_keys(cluster, mq)
        await wipe(cluster, mq, a)
        await a.stop()
        assert await missing(mq) == ["broker-a"]

    with simulated_tools():
        in_cluster(scenario)()


def test_the_keys_of_a_topic_that_exists_nowhere_else_are_not_handed_over():
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2, groups=["broker-a"])
        await some_keys(cluster, mq)
        await wipe(cluster, mq, a)
        await a.stop()
        assert await missing(mq) == ["broker-a"]

    with simulated_tools():
        in_cluster(scenario)()


@in_cluster
async def test_a_page_cursor_skips_only_queues_that_no_longer_exist(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=1)
    cursor = (await mq.admin.browse("pay")).newest_cursor
    update = "admin", "updateTopic", "-t", "pay", "-b", "broker-a", "-p"
    assert (await cluster.command(*update, "2")).ok
    with pytest.raises(NoRoute, match="cannot continue"):
        await mq.admin.browse("pay", cursor=cursor)
    assert (await cluster.command(*update, "6")).ok
    assert await drain(mq, 60) == []
    await a.stop()
    await trio.sleep(40)
    assert (await mq.admin.browse("pay", cursor=cursor)).cursor == ""


@in_cluster
async def test_a_drain_does_not_copy_a_closed_topic_that_another_replica_group_has(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=1)
    await cluster.add()
    await trio.sleep(3)
    await close_by_hand(cluster, mq, a)
    work = await Drain.of(mq.admin.session, "broker-a", ["broker-c"])
    assert not [step for step in await work.close(preview=True) if step.startswith("pay")]


@in_cluster
async def test_unreadable_dead_letters_are_not_reported_as_none(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=1)
    await reject_later(cluster, mq, a)
    assert (await cluster.command("admin", "updateTopic", "-t", "%DLQ%late", "-b", "broker-a", "-p", "2")).ok
    with pytest.raises(NoRoute, match="not readable"):
        await mq.admin.dead_letter_reasons("late")
    with pytest.raises(NoRoute, match="not readable"):
        await mq.admin.browse("%DLQ%late")
    assert "not readable" in (await cluster.command("dlq", "redrive", "late", "--all")).errors

    async with mq.producer() as producer:
        sent = await producer.send(Message(topic="pay", body=b"x"), queue=Queue("pay", "broker-b", 0))
    async with mq.pop("pay", group="late") as consumer, await anext(consumer):
        raise DeadLetter("declined")
    await trio.sleep(1)
    assert (await cluster.command("dlq", "redrive", "late", sent.id)).ok
    assert "not readable" in (await cluster.command("dlq", "redrive", "late", sent.id)).errors


@in_cluster
async def test_a_replica_group_that_is_down_is_no_heir_of_a_topic_that_it_lacks(cluster, mq, a, b):
    await mq.admin.create_topic("pay", queues=1, groups=["broker-a"])
    c = await cluster.add()
    await trio.sleep(3)
    await close_by_hand(cluster, mq, a)
    await c.stop()
    assert "pay: created in broker-b" in await (await Drain.of(mq.admin.session, "broker-a")).close(preview=True)


def test_a_blank_disk_at_the_last_leaders_address_is_no_sign_of_an_empty_replica_group():
    setup = Setup(nodes=3)

    async def main(sim):
        cluster = Cluster(sim, setup)
        first, second, leader = sorted(sim.nodes, key=lambda node: node is sim.leader("broker-a"))
        async with cluster.connect() as mq:
            await mq.admin.create_topic("pay", queues=2)
            await a_message(cluster, mq)
            await wipe(cluster, mq, None)
            await first.stop()
            await leader.kill()
            leader.disks["broker-a"].wipe()
            await leader.start()
            await trio.sleep(5)
            await leader.stop()
            await second.stop()
            assert await missing(mq) == ["broker-a"]

    with simulated_tools():
        run_simulation(main, seed=1, settings=setup.settings(groups=1), limit_s=float("inf"))


def test_statistics_name_the_replicas_that_they_lack():
    setup = Setup(nodes=3)

    async def main(sim):
        for node, has_leader in zip(sim.nodes[:2], [True, False], strict=True):
            await node.stop()
            await trio.sleep(10)
            output = await Cluster(sim, setup).command("broker", "stats")
            assert output.ok == has_leader
            assert (node.name if has_leader else node.ip) in output.errors

    with simulated_tools():
        run_simulation(main, seed=1, settings=setup.settings(groups=1), limit_s=float("inf"))


def test_a_replica_group_is_drained_again_once_its_later_work_is_gone():
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=2)
        await reject_later(cluster, mq, a)
        await mq.admin.purge_topic("%DLQ%late")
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
    topics = "both", "one", "logical", "closed", "closed-in-one"
    await mq.admin.create_topic("closed-in-one", queues=2, groups=["broker-a"])
    await mq.admin.create_topic("closed", queues=2)
    await mq.admin.create_topic("both", queues=2)
    await mq.admin.create_topic("one", queues=2, groups=["broker-a"])
    await (await Placement.of(mq.admin.session, "logical")).change({0: "broker-a", 1: "broker-b"})
    for topic in topics:
        assert await duplicates(cluster, topic) == 0
        await mq.admin.purge_topic(topic)

    async def permit(topic, perm, *where):
        assert (await cluster.command("admin", "updateTopic", "-t", topic, "-p", perm, *where)).ok

    await permit("closed", 4, "-c", "DefaultCluster")
    await permit("closed-in-one", 4, "-b", "broker-a")
    assert await drain(mq, 60) == []
    await a.stop()
    for topic in "closed", "closed-in-one":
        await permit(topic, 6, "-c", "DefaultCluster")
    assert not (await mq.admin.cluster()).missing
    assert [await duplicates(cluster, topic) for topic in topics] == [8] * 5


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
