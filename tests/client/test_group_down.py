"""A route lacks the replica groups that are down. Clients must not take it for the whole topic."""

import sqlite3
from contextlib import closing, suppress
from datetime import timedelta
from itertools import product

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with
from tests.spec.deployment import simulated_tools
from tests.spec.grpc_calls import GrpcCaller
from trimq import DeadLetter, Message, Queue, Start, outbox
from trimq.admin.placement import Placement
from trimq.errors import NoRoute, NotStored, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.message.keys import KEYED_S, pick_by_key
from trimq.message.names import LOGICAL_GROUP
from trimq.sim import SimSettings, simulate
from trimq.sim.cluster import CLIENT_IP, CLIENT_PORT
from trimq.tasks.topics import DeclaredTopic, TopicSpec

A, B = "broker-a", "broker-b"
QUEUES = [Queue("t", group, number) for group in (A, B) for number in range(2)]
KEYS = [f"k{number}" for number in range(8)]
two_groups = simulate(seeds=1, settings=SimSettings(nodes=1, groups=2, broker={"admin_allow": (CLIENT_IP,)}))


async def by_producer(sim, mq, key, folder):
    await mq.send("t", key, order_key=key)


async def by_idempotent_send(sim, mq, key, folder):
    await mq.send("t", key, order_key=key, idempotency_key=key)


async def by_atomic_send(sim, mq, key, folder):
    async with mq.producer() as producer:
        await producer.send_atomic([Message.of("t", key, order_key=key)])


async def by_outbox(sim, mq, key, folder):
    with closing(sqlite3.connect(folder / key)) as db:
        outbox.create(db)
        with db:
            outbox.put(db, Message.of("t", "no key"))
            outbox.put(db, Message.of("t", key, order_key=key))
    async with outbox.open_relay(mq, folder / key) as relay:
        await relay.drain()


async def by_grpc(sim, mq, key, folder):
    message = pb.Message(topic=pb.Resource(name="t"), body=key.encode())
    system = message.system_properties
    system.message_id, system.message_group, system.message_type = key.encode().hex().zfill(32), key, pb.FIFO
    while True:
        with suppress(TrimqError):
            return await GrpcCaller(sim.clients(), "producer", "").send(message, 0)
        await trio.sleep(1)


@pytest.mark.parametrize("send", [by_producer, by_atomic_send, by_outbox, by_grpc])
@two_groups
async def test_a_sender_that_starts_during_an_outage_keeps_keys_in_their_queues(sim, send, tmp_path):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        await trio.sleep(0.5)
    await restart_with(sim, A)
    with simulated_tools():
        async with sim.client() as mq, trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(send, sim, mq, key, tmp_path)
            await restart_with(sim, A, B, after=3)
    async with sim.client() as mq, mq.pull() as reader:
        found = {message.text: message.queue async for message in reader.iterate("t") if message.text in KEYS}
    assert found == {key: pick_by_key(QUEUES, key) for key in KEYS}


async def forget_a_replica_group(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        await trio.sleep(5)
    await restart_with(sim, A)
    await sim.restart_name_server()
    await trio.sleep(8)


@pytest.mark.parametrize("send", [by_producer, by_atomic_send, by_outbox, by_grpc])
@two_groups
async def test_so_it_does_after_a_restart_of_the_name_server(sim, send, tmp_path):
    async def insist(key):
        while True:
            with suppress(NoRoute):
                return await send(sim, mq, key, tmp_path)
            await trio.sleep(1)

    await forget_a_replica_group(sim)
    with simulated_tools():
        async with sim.client() as mq, trio.open_nursery() as nursery:
            await mq.send("t", "no key")
            for key in KEYS:
                nursery.start_soon(insist, key)
            await restart_with(sim, A, B, after=3)
    async with sim.client() as mq, mq.pull() as reader:
        found = {message.text: message.queue async for message in reader.iterate("t") if message.text in KEYS}
    assert found == {key: pick_by_key(QUEUES, key) for key in KEYS}


@pytest.mark.parametrize("send", [by_producer, by_outbox, by_grpc])
@two_groups
async def test_a_topic_whose_only_replica_group_is_down_is_not_created_again(sim, send, tmp_path):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2, groups=[B])
        await trio.sleep(5)
    await restart_with(sim, A)
    with simulated_tools():
        async with sim.client() as mq, trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(send, sim, mq, key, tmp_path)
            await restart_with(sim, A, B, after=5)
    async with sim.client() as mq, mq.pull() as reader:
        found = {message.text: message.queue async for message in reader.iterate("t") if message.text in KEYS}
    assert found == {key: pick_by_key(QUEUES[2:], key) for key in KEYS}


@pytest.mark.parametrize(
    ("send", "fate"),
    [
        *product([by_producer, by_idempotent_send, by_grpc], ["had it", "never had it"]),
        *product([by_producer, by_grpc], ["stays down"]),
    ],
)
@two_groups
async def test_a_key_waits_for_a_group_whose_topics_a_restarted_name_server_does_not_know(sim, send, fate, tmp_path):
    async def insist(key):
        while True:
            with suppress(NoRoute):
                return await send(sim, mq, key, tmp_path)
            await trio.sleep(1)

    async with sim.client() as mq:
        await mq.admin.create_topic("t" if fate == "had it" else "other", queues=2, groups=[B])
        await trio.sleep(5)
    await restart_with(sim, A)
    await sim.restart_name_server()
    await trio.sleep(8)
    with simulated_tools(), trio.fail_after(KEYED_S if fate == "stays down" else 25):
        async with sim.client() as mq, mq.subscribe("t", group="g"), trio.open_nursery() as nursery:
            await mq.send("new", "no key")
            for key in KEYS:
                nursery.start_soon(insist, key)
            if fate != "stays down":
                await restart_with(sim, A, B, after=5)
    await restart_with(sim, A, B)
    async with sim.client() as mq, mq.pull() as reader:
        found = {message.text: message.queue async for message in reader.iterate("t")}
    assert sorted(found) == KEYS
    if fate == "had it":
        assert found == {key: pick_by_key(QUEUES[2:], key) for key in KEYS}


@two_groups
async def test_a_pattern_is_popped_from_the_logical_queues_that_are_up(sim):
    with simulated_tools():
        async with sim.client() as mq:
            await (await Placement.of(mq.admin.session, "t")).change({0: A, 1: B})
            async with mq.pop("t*", group="g") as jobs, mq.producer() as producer:
                await trio.sleep(5)
                await restart_with(sim, A)
                await trio.sleep(15)
                await producer.send(Message.of("t", "x"), queue=Queue("t", LOGICAL_GROUP, 0))
                with trio.fail_after(30):
                    assert (await anext(jobs)).text == "x"


async def subscribe(sim, mq):
    async with mq.subscribe("t", group="g"):
        await trio.sleep(5)


async def schedule(sim, mq):
    with pytest.raises(NoRoute, match="broker-b, which is down"):
        await mq.repeat("t", "x", name="daily", cron="0 0 * * *")


async def declare_task(sim, mq):
    with pytest.raises(NoRoute, match="broker-b, which is down"):
        await DeclaredTopic(mq, TopicSpec("t")).declare()


async def query_route(sim, mq):
    queue = pb.MessageQueue(broker={"endpoints": {"addresses": [{"host": "10.0.0.1", "port": CLIENT_PORT}]}})
    async with GrpcCaller(sim.clients(), "producer", "").channel(queue) as channel:
        with pytest.raises(TrimqError, match="broker-b, which is down"):
            await channel.call("QueryRoute", pb.QueryRouteRequest(topic={"name": "t"}))


async def send_without_a_key(sim, mq):
    with pytest.raises(NoRoute), trio.fail_after(5):
        await mq.send("t", "x")


@pytest.mark.parametrize("use", [subscribe, schedule, declare_task, query_route, send_without_a_key])
@two_groups
async def test_no_use_creates_such_a_topic_even_if_it_was_read_only(sim, use):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2, groups=[B])
        await trio.sleep(0.5)
        await mq.admin.update_topic("t", perm=4)
        await trio.sleep(0.5)
    await restart_with(sim, A)
    async with sim.client() as mq:
        with simulated_tools():
            await use(sim, mq)
        await restart_with(sim, A, B)
        assert [group.name for group in (await mq.admin.route("t")).groups] == [B]


@two_groups
async def test_such_a_topic_is_not_created_elsewhere_after_a_minute(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2, groups=[B])
        await trio.sleep(0.5)
    await restart_with(sim, A)
    async with sim.client() as mq:
        with pytest.raises(NoRoute, match="'t' may exist in replica group broker-b, which is down"), trio.fail_after(9):
            await mq.send("t", "x")
        assert (await mq.send("another", "x")).queue.group == A
        await trio.sleep(KEYED_S)
        with pytest.raises(NoRoute, match="'t' is stored in replica group broker-b"):
            await mq.send("t", "x")


@two_groups
async def test_a_replica_group_that_the_name_server_has_never_seen_holds_up_its_keys_for_a_minute(sim):
    await forget_a_replica_group(sim)
    async with sim.client() as mq:
        with pytest.raises(NotStored, match=r"t@broker-b.*replica group broker-b is down"):
            await mq.send("t", "x", order_key="k")
        await trio.sleep(KEYED_S)
        assert (await mq.send("t", "x", order_key="k")).queue.group == A


@two_groups
async def test_half_a_topic_is_neither_iterated_nor_replaced(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        await mq.admin.create_topic("q", queues=2, groups=[B])
        await trio.sleep(0.5)
    await restart_with(sim, A)
    async with sim.client() as mq, mq.pull() as reader:
        with pytest.raises(NoRoute, match="broker-b is down"):
            await anext(aiter(reader.iterate("t")))
        with pytest.raises(NoRoute, match="broker-b is down"):
            await Placement.of(mq.admin.session, "q")


@two_groups
async def test_the_outbox_keeps_the_keys_of_a_compacted_topic_in_their_queues(sim, tmp_path):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2, compacted=True)
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.create(db)
            for key in KEYS:
                outbox.put(db, Message.of("t", key, keys=[key]))
        with simulated_tools():
            async with outbox.open_relay(mq, tmp_path / "db") as relay:
                await relay.drain()
        async with mq.pull() as reader:
            found = {message.text: message.queue async for message in reader.iterate("t")}
    assert found == {key: pick_by_key(QUEUES, key) for key in KEYS}


@two_groups
async def test_keys_wait_only_for_a_minute_after_the_outage_began(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        await trio.sleep(0.5)
    await restart_with(sim, A)
    await trio.sleep(KEYED_S)
    async with sim.client() as mq:
        began = trio.current_time()
        assert {(await mq.send("t", key, order_key=key)).queue.group for key in KEYS} == {A}
        assert trio.current_time() - began < 1


@two_groups
async def test_an_atomic_send_may_use_a_replica_group_that_has_just_joined_the_route(sim):
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=1, groups=[A])
        await producer.send(Message.of("t", "first"))
        await mq.admin.create_topic("t", queues=1)
        await trio.sleep(35)
        used = set()
        for _ in range(4):
            await producer.send(Message.of("t", "turn"))
            receipts = await producer.send_atomic([Message.of("t", "a"), Message.of("t", "b")])
            used |= {receipt.queue.group for receipt in receipts}
        assert B in used


@two_groups
async def test_a_dead_letter_waits_for_the_replica_group_that_stores_its_logical_message(sim):
    calls = []

    async def handle(message):
        calls.append(message.attempt)
        await restart_with(sim, A)
        await trio.sleep(35)  # until the route names no owner
        raise DeadLetter("no")

    async with sim.client() as mq:
        await (await Placement.of(mq.admin.session, "t")).change({0: A, 1: B})
        await trio.sleep(1)
        async with mq.producer() as producer:
            await producer.send(Message.of("t", "x"), queue=(await producer.queues("t"))[1])
        async with mq.subscribe("t", group="g", start=Start.FIRST) as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(consumer.run, handle)
            await restart_with(sim, A, B, after=45)
            await trio.sleep(35)
            consumer.stop()
        async with mq.admin.dead_letters("g") as letters:
            assert [letter.body async for letter in letters.read()] == [b"x"]
    assert calls == [1]


@two_groups
async def test_a_loop_goes_on_while_an_acknowledgement_waits_for_another_replica_group(sim):
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=1)
        await trio.sleep(0.5)
        await producer.send(Message.of("t", "b"), queue=Queue("t", B, 0))
        async with mq.pop("t", group="g", start=Start.FIRST, invisible=600) as jobs:
            with trio.CancelScope(shield=True):  # the client would take the simulation's limit for its deadline
                async with await anext(jobs):
                    await restart_with(sim, A)
                    began = trio.current_time()
            assert trio.current_time() - began < 30
            await restart_with(sim, A, B)
            await trio.sleep(15)
            assert (await mq.admin.lag("g")).messages == 0


@two_groups
async def test_an_unsubscribe_reaches_a_replica_group_that_has_just_returned(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1, lite=True)
        await trio.sleep(0.5)
        async with mq.lite("t", group="g", lite_topics=KEYS) as jobs, trio.open_nursery() as nursery:
            got = []
            nursery.start_soon(jobs.run, got.append)
            await restart_with(sim, A, after=1)
            await restart_with(sim, A, B, after=17)
            await trio.sleep(1.5)
            await jobs.unsubscribe(*KEYS)
            async with sim.client() as other:
                for key in KEYS:
                    await other.send("t", key, lite_topic=key)
            await trio.sleep(2)
            jobs.stop()
    assert got == []


@pytest.mark.parametrize("outages", [[(0, 56)], [(0, 37), (41, 90)]], ids=["late return", "second outage"])
@two_groups
async def test_keys_stay_with_a_replica_group_that_was_never_down_for_a_minute(sim, outages):
    async def fail(began):
        for down, up in outages:
            await restart_with(sim, A, after=max(began + down - trio.current_time(), 0))
            await restart_with(sim, A, B, after=began + up - trio.current_time())

    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=2)
        await trio.sleep(0.5)
        key = next(key for key in KEYS if pick_by_key(QUEUES, key).group == B)
        before = await producer.send(Message.of("t", "before", order_key=key))
        await trio.sleep(10)  # no periodic refresh falls between the group's return and the end of the minute
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail, trio.current_time())
            await trio.sleep(3)
            await producer._instance.routes.refresh("t")
            await trio.sleep(61)
            with trio.fail_after(60):
                after = await producer.send(Message.of("t", "after", order_key=key))
    assert after.queue == before.queue


@two_groups
async def test_keys_stay_with_a_replica_group_that_returns_from_an_outage_of_all(sim):
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=2)
        await trio.sleep(0.5)
        key = next(key for key in KEYS if pick_by_key(QUEUES, key).group == B)
        before = await producer.send(Message.of("t", "before", order_key=key))
        await restart_with(sim, A)
        await producer._instance.routes.refresh("t")
        await restart_with(sim, A, B, down_s=KEYED_S + 5)
        after = await producer.send(Message.of("t", "after", order_key=key))
    assert after.queue == before.queue


@pytest.mark.parametrize("ordered", [False, True])
@two_groups
async def test_a_paused_queue_stays_paused_through_an_outage(sim, ordered):
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=2)
        async with mq.subscribe("t", group="g", ordered=ordered) as consumer:
            consumer.pause(QUEUES[2])
            await producer.send(Message.of("t", "waits"), queue=QUEUES[2])
            await restart_with(sim, A)
            await restart_with(sim, A, B, after=100)
            with trio.move_on_after(60):
                pytest.fail(f"got {await anext(consumer)}")
            consumer.resume()
            assert (await anext(consumer)).text == "waits"


@pytest.mark.parametrize("mode", ["cluster", "broadcast"])
@two_groups
async def test_a_new_group_also_skips_the_history_of_a_replica_group_that_is_down(sim, mode):
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=2)
        await producer.send(Message.of("t", "old"), queue=QUEUES[2])
    await restart_with(sim, A)
    async with sim.client() as mq, mq.subscribe("t", group="g", mode=mode) as consumer:
        await restart_with(sim, A, B, after=5)
        async with sim.client() as other, other.producer() as producer:
            await producer.send(Message.of("t", "new"), queue=QUEUES[2])
        assert (await anext(consumer)).text == "new"


@two_groups
async def test_commits_go_on_while_another_replica_group_is_down(sim):
    async with sim.client() as mq, mq.producer() as producer, mq.pull(group="g") as reader:
        await mq.admin.create_topic("t", queues=2)
        async with mq.subscribe("t", group="g") as consumer:
            await producer.send(Message.of("t", "x"), queue=QUEUES[2])
            message = await anext(consumer)
            await restart_with(sim, A)
            await message.ack()
            for offset in range(8):
                await producer.send(Message.of("t", "x"), queue=QUEUES[0])
                await (await anext(consumer)).ack()
                await trio.sleep(5.5)
                assert await reader.committed(QUEUES[0]) == offset + 1


@two_groups
async def test_resuming_the_available_queues_by_name_resumes_no_other(sim):
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("t", queues=2)
        async with mq.subscribe("t", group="g") as consumer:
            consumer.pause()
            await producer.send(Message.of("t", "waits"), queue=QUEUES[2])
            await restart_with(sim, A)
            await trio.sleep(60)
            consumer.resume(*consumer.assignment)
            await restart_with(sim, A, B)
            with trio.move_on_after(60):
                pytest.fail(f"got {await anext(consumer)}")
            assert QUEUES[2] in consumer.assignment


@two_groups
async def test_a_failure_counts_although_the_popped_topic_was_logical_in_the_cached_route(sim):
    async with sim.client() as mq, sim.client() as other:
        await (await Placement.of(mq.admin.session, "t")).change({0: A, 1: B})
        await trio.sleep(1)
        async with mq.pop("t", group="g", start=Start.FIRST) as consumer:
            await trio.sleep(31)
            await other.admin.delete_topic("t")
            await other.admin.create_topic("t", queues=1, groups=[A])
            await other.send("t", "x")
            message = await anext(consumer)
            await consumer._instance.routes.refresh("t")
            await message.retry(after=timedelta(seconds=1))
            assert (await anext(consumer)).attempt == 2


@pytest.mark.parametrize("groups", [[A, B], [B], "logical"])
@two_groups
async def test_a_row_for_a_group_that_has_just_failed_holds_up_no_other_topic(sim, tmp_path, groups):
    key = next(key for key in KEYS if pick_by_key(QUEUES, key).group == B)
    async with sim.client() as mq:
        if groups == "logical":
            await (await Placement.of(mq.admin.session, "t")).change({0: B})
        else:
            await mq.admin.create_topic("t", queues=2, groups=groups)
        await mq.admin.create_topic("other", groups=[A])
        await trio.sleep(5)
    with closing(sqlite3.connect(tmp_path / "db")) as db, simulated_tools():
        with db:
            outbox.create(db)
            outbox.put(db, Message.of("t", "before", order_key=key))
        async with sim.client() as mq, outbox.open_relay(mq, tmp_path / "db") as relay:
            await relay.drain()
            await trio.sleep(60)
            await restart_with(sim, A)
            with db:
                outbox.put(db, Message.of("t", "waits", order_key=key))
                outbox.put(db, Message.of("other", "proceeds"))
            await trio.sleep(10)
            assert (relay.sent, outbox.pending(db)) == (2, 1)
            await restart_with(sim, A, B)
            await relay.drain()
            assert relay.sent == 3


@in_cluster()
async def test_idempotent_sends_leave_a_group_that_is_deleted_while_it_is_down(cluster, mq):
    async def stored():
        found = []
        for key in KEYS:
            with suppress(TrimqError):
                found.append(await mq.send("t", key, idempotency_key=key))
        return len(found)

    assert await stored() == len(KEYS)
    await restart_with(cluster.sim, A)
    await trio.sleep(200)
    assert await stored() < len(KEYS)
    assert (await cluster.command("admin", "group", "remove", "-g", B, "--force", "--yes")).ok
    await trio.sleep(60)
    assert await stored() >= len(KEYS) - 1  # one send may fail before the producer notices
    assert await stored() == len(KEYS)
