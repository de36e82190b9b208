"""Sends with an idempotency key, in simulated clusters."""

import sqlite3
from contextlib import closing
from datetime import timedelta
from functools import partial

import pytest
import trio

from broker.metadata.idempotency import KEYS
from tests.client.helpers.clusters import in_cluster, stored
from tests.client.helpers.outages import restart_with
from tests.spec.deployment import SECRET, Setup
from trimq import Message, outbox
from trimq.admin.accounts import rights_of
from trimq.admin.placement import Placement
from trimq.client.model import from_ms
from trimq.errors import BadRequest, Denied, NotStored, TrimqError
from trimq.message.keys import KEYED_S, pick_by_key

FIRST, SECOND = "broker-a", "broker-b"


async def send_all(mq, keys, topic="t"):
    return [await mq.send(topic, key, idempotency_key=key) for key in keys]


def same(receipts):
    return [(each.id, each.queue, each.offset, each.offset_id, each.recall_handle) for each in receipts]


SOME = [f"order-{number:02}" for number in range(12)]


@in_cluster(Setup(nodes=3))
async def test_a_second_send_gets_the_first_receipt_from_another_client_and_leader(cluster, mq):
    await trio.sleep(3)
    first = await send_all(mq, SOME)
    assert {each.queue.group for each in first} == {FIRST, SECOND}
    await cluster.sim.leader(FIRST).kill(power=True)
    async with cluster.connect() as other:
        second = await send_all(other, SOME)
    assert same(second) == same(first)
    assert ({each.duplicate for each in first}, {each.duplicate for each in second}) == ({False}, {True})
    assert await stored(mq) == SOME


@in_cluster()
async def test_concurrent_sends_while_a_topic_is_being_created_are_stored_once(cluster, mq):
    async def send():
        async with cluster.connect() as own:
            await send_all(own, SOME, "new")

    await mq.admin.create_topic("new", groups=[FIRST])
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(send)
            await trio.sleep(0.01)
        await mq.admin.create_topic("new")
        nursery.start_soon(send)
    assert await stored(mq, "new") == SOME


@in_cluster(auto_create_topic=True)
async def test_a_send_creates_its_topic(cluster, mq):
    async def send():
        async with cluster.connect() as own:
            await send_all(own, SOME, "new")

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(send)
    assert await stored(mq, "new") == SOME


@in_cluster()
async def test_keys_survive_changes_of_the_topics_queues(cluster, mq):
    await mq.admin.create_topic("grows", queues=1, groups=[FIRST])
    first = await send_all(mq, SOME, "grows")
    for change, make in {
        "extended": partial(mq.admin.extend_topic, "grows", [SECOND]),
        "resized": partial(mq.admin.update_topic, "grows", queues=3),
        "drained": partial(mq.admin.update_topic, "grows", perm=4, broker=FIRST),
    }.items():
        await make()
        async with cluster.connect() as fresh:
            assert same(await send_all(fresh, SOME, "grows")) == same(first), change
            await send_all(fresh, [change], "grows")
        assert same(await send_all(mq, SOME, "grows")) == same(first), change
    assert {each.queue.group for each in await send_all(mq, "abcd", "grows")} == {SECOND}


@in_cluster()
async def test_keys_survive_the_move_of_a_logical_queue(cluster, mq):
    async def place(group):
        await (await Placement.of(mq.admin.session, "moves")).change({0: group, 1: FIRST})

    await place(FIRST)
    first = await send_all(mq, SOME, "moves")
    await place(SECOND)
    assert same(await send_all(mq, SOME, "moves")) == same(first)
    await send_all(mq, ["x", "y"], "moves")
    assert await stored(mq, "moves") == [*SOME, "x", "y"]


@in_cluster()
async def test_a_key_waits_for_its_replica_group_however_long_that_is_down(cluster, mq):
    first = await send_all(mq, SOME)
    keys = {receipt.queue.group: key for key, receipt in zip(SOME, first, strict=True)}
    await restart_with(cluster.sim, FIRST)
    await trio.sleep(2 * KEYED_S)
    async with cluster.connect() as fresh:
        assert (await fresh.send("t", "again", idempotency_key=keys[FIRST])).duplicate
        with trio.fail_after(5), pytest.raises(NotStored, match=f"{SECOND}, which its idem.*same idempotency key"):
            await fresh.send("t", "again", idempotency_key=keys[SECOND])
        await restart_with(cluster.sim, FIRST, SECOND)
        assert same(await send_all(fresh, SOME)) == same(first)


@in_cluster(Setup(accounts=True))
async def test_keys_belong_to_an_account_and_a_topic(cluster, mq):
    await mq.admin.create_topic("u")
    await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["t"], look=False))
    async with cluster.connect("shop") as shop:
        receipts = [
            await client.send(topic, "x", idempotency_key="k") for client, topic in ((mq, "t"), (shop, "t"), (mq, "u"))
        ]
        assert not any(each.duplicate for each in receipts)
        assert (await shop.send("t", "x", idempotency_key="k")).id == receipts[1].id
        with pytest.raises(Denied):
            await shop.send("u", "x", idempotency_key="k")


@in_cluster(groups=1, idempotency_keys_max=6)
async def test_keys_are_refused_when_there_is_no_room_and_forgotten_after_their_window(cluster, mq):
    (changed,) = await mq.admin.update_topic("t", attributes="+idempotency.window=30s")
    assert changed.changes == {"idempotency.window": ("10m", "30s")}
    with pytest.raises(TrimqError, match="not between 1s and 1d"):
        await mq.admin.update_topic("t", attributes="+idempotency.window=2d")
    await send_all(mq, "abc")
    with trio.fail_after(5), pytest.raises(NotStored, match="no room for more idempotency keys"):
        await send_all(mq, "d")
    node = cluster.sim.nodes[0]
    node.clock.jump_ms += 3_600_000
    await trio.sleep(2)
    assert all(each.duplicate for each in await send_all(mq, "abc"))
    node.clock.jump_ms -= 3_600_000
    await trio.sleep(25)
    assert node.replicas()[0].state.rows.count(KEYS) == 0
    assert not any(each.duplicate for each in await send_all(mq, "acd"))


@in_cluster(groups=1, idempotency_keys_max=16)
async def test_busy_topics_leave_room_for_the_keys_of_another(cluster, mq):
    for topic in "u", "v":
        await mq.admin.create_topic(topic)
    for topic in "t", "u":
        with trio.fail_after(5), pytest.raises(NotStored, match="no room"):
            await send_all(mq, SOME, topic)
    await send_all(mq, "ab", "v")


@in_cluster()
async def test_every_kind_of_send(cluster, mq):
    await mq.admin.create_topic("u", queues=2)
    await mq.admin.create_topic("ranked", queues=3, priority=True)

    async def send_each_kind():
        async with mq.producer() as producer:
            delayed = await producer.send(Message.of("t", "late", delay=timedelta(seconds=2), idempotency_key="1"))
            ranked = await producer.send(Message.of("ranked", "high", priority=2, idempotency_key="2"))
            batch = await producer.send_batch([Message.of("t", "b1", idempotency_key="3"), Message.of("t", "b2")])
            atomic = await producer.send_atomic([Message.of("t", "a1", idempotency_key="4"), Message.of("u", "a2")])
            async with producer.stream() as stream:
                await stream.send(Message.of("t", "streamed", idempotency_key="5"))
            return [delayed, ranked, *batch, *atomic]

    first = await send_each_kind()
    assert same(await send_each_kind()) == same(first)
    assert (bool(first[0].recall_handle), first[1].queue.id, first[3].offset - first[2].offset) == (True, 2, 1)
    await trio.sleep(3)
    assert await stored(mq) + await stored(mq, "u") == ["a1", "b1", "b2", "late", "streamed", "a2"]


@in_cluster()
async def test_concurrent_sends_of_one_order_key_keep_their_order_and_their_queue(cluster, mq):
    plain = await mq.send("t", "plain", order_key="customer")
    receipts = {}

    async def send(key):
        receipts[key] = await mq.send("t", key, order_key="customer", idempotency_key=key)

    async with trio.open_nursery() as nursery:
        for key in SOME:
            nursery.start_soon(send, key)
            await trio.sleep(0.0001)
    assert [(receipts[key].queue, receipts[key].offset) for key in SOME] == [(plain.queue, n + 1) for n in range(12)]


@in_cluster()
async def test_a_key_is_refused_where_it_would_be_ignored(cluster, mq):
    message = Message.of("t", "x", idempotency_key="k")
    async with mq.producer("p", check=lambda _: None) as producer:

        async def transact():
            async with producer.transaction(message):
                pass

        for call in (
            transact,
            partial(producer.send_oneway, message),
            partial(producer.send_batch, [Message.of("t", "y"), message]),
            partial(mq.request, "t", "x", idempotency_key="k"),
            partial(mq.repeat, "t", "x", name="n", cron="* * * * *", idempotency_key="k"),
            partial(mq.send, "t", "x", idempotency_key=""),
            partial(mq.send, "t", "x", idempotency_key=42),
        ):
            with pytest.raises(BadRequest, match=r"idempotency.key"):
                await call()
    assert await stored(mq) == []


@in_cluster(groups=1, max_feature_level=6)
async def test_a_replica_group_below_level_7_refuses_keys(cluster, mq):
    with trio.fail_after(5), pytest.raises(NotStored, match="level 7 is needed"):
        await send_all(mq, "a")


def test_the_outbox_keeps_a_key(tmp_path):
    @in_cluster()
    async def relay(cluster, mq):
        with closing(sqlite3.connect(tmp_path / "db")) as db:
            outbox.create(db)
            with db:
                for text, key in ("a", "1"), ("plain", None), ("again", "1"), ("b", "2"):
                    outbox.put(db, Message.of("t", text, idempotency_key=key))
        async with outbox.open_relay(mq, tmp_path / "db") as sending:
            await sending.drain()
        assert (await stored(mq), sending.sent, sending.duplicates) == (["a", "b", "plain"], 4, 1)

    relay()


@pytest.mark.parametrize("delay_s", [None, 10, 100])
def test_a_keyed_row_is_stored_once_although_its_relay_returns_after_the_window(tmp_path, delay_s, monkeypatch):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.update_topic("t", attributes="+idempotency.window=5s")
        at = delay_s and from_ms(mq.instance.clock.wall_ms() + delay_s * 1000)
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.create(db)
            for key in SOME:
                outbox.put(db, Message.of("t", key, idempotency_key=key, at=at))
        with monkeypatch.context() as patch:
            patch.setattr(outbox.batches, "end_rows", lambda db, ended: None)  # it stops before it has deleted the row
            async with outbox.open_relay(mq, tmp_path / "db") as relay:
                assert await cluster.sim.until(lambda: relay.sent >= len(SOME), 30)
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.put(db, Message.of("t", "lost on its way", idempotency_key="2"))
            db.execute("update trimq_outbox set alone = 1 where number > ?", [len(SOME)])
        await mq.admin.update_topic("t", queues=5)  # the keys now select other replica groups
        await trio.sleep(KEYED_S + 31)
        async with outbox.open_relay(mq, tmp_path / "db") as relay:
            await relay.drain()
        await trio.sleep(15)
        assert (await stored(mq), relay.duplicates) == (["lost on its way", *SOME], len(SOME))

    scenario()


@in_cluster(groups=1)
async def test_a_wrong_clock_neither_shortens_nor_ends_the_window(cluster, mq):
    (node,) = cluster.sim.nodes
    await send_all(mq, ["k"])
    for jump_ms, is_known in ((900_000, True), (-900_000, True), (0, False)):
        await trio.sleep(230)
        node.clock.jump_ms = jump_ms
        await restart_with(cluster.sim, FIRST)
        await trio.sleep(2 if is_known else 60)
        assert (await send_all(mq, ["k"]))[0].duplicate is is_known


@in_cluster()
async def test_the_first_key_of_a_topic_prepares_every_replica_group(cluster, mq):
    (first,) = await send_all(mq, ["k"])
    await trio.sleep(1)
    (other,) = {FIRST, SECOND} - {first.queue.group}
    await restart_with(cluster.sim, other)
    key = next(key for key in map(str, range(99)) if pick_by_key([FIRST, FIRST, SECOND, SECOND], key) == other)
    assert (await send_all(mq, [key]))[0].queue.group == other


@in_cluster()
async def test_an_order_key_moves_to_added_queues_at_the_same_time_with_and_without_a_key(cluster, mq):
    for step, pause_s in enumerate((0, 1, 40, 90)):
        await trio.sleep(pause_s)
        for key in "abcdef":
            plain = await mq.send("t", "x", order_key=key)
            assert (await mq.send("t", "x", order_key=key, idempotency_key=f"{key}{step}")).queue == plain.queue
        if not step:
            await mq.admin.update_topic("t", queues=5)


@in_cluster(idempotency_keys_max=100)
async def test_keys_that_are_handed_over_take_no_room_from_new_ones(cluster, mq):
    await send_all(mq, map(str, range(60)))
    await mq.admin.update_topic("t", queues=8)
    await trio.sleep(KEYED_S + 31)
    receipts = await send_all(mq, map(str, range(70)))
    assert [each.duplicate for each in receipts] == [True] * 60 + [False] * 10


def test_a_key_without_room_holds_up_no_other_topic_of_the_outbox(tmp_path):
    @in_cluster(groups=1, idempotency_keys_max=2)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("u")
        await send_all(mq, ["first"])
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.create(db)
            outbox.put(db, Message.of("t", "waits", idempotency_key="second"))
            outbox.put(db, Message.of("u", "passes"))
        async with outbox.open_relay(mq, tmp_path / "db"):
            await trio.sleep(20)
        assert (await stored(mq), await stored(mq, "u")) == (["first"], ["passes"])

    scenario()
