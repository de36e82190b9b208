"""The outbox keeps a key's order, whichever way each row is sent and whatever happens to its topic."""

import sqlite3
from contextlib import closing, suppress

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with
from tests.spec.deployment import SECRET, Setup
from trimq import Message, outbox
from trimq.admin.accounts import rights_of
from trimq.errors import BadRequest, Disconnected, TrimqError
from trimq.message.keys import KEYED_S


def put(path, numbers, topic, *, every, **fields):
    """Add a row for each number. Those that are multiples of `every` have an idempotency key."""
    with closing(sqlite3.connect(path)) as db:
        outbox.create(db)
        with db:
            for number in numbers:
                key = None if number % every else f"key-{number}"
                outbox.put(db, Message.of(topic, str(number), idempotency_key=key, **fields))


async def by_queue(mq, topic):
    found = {}
    async with mq.pull() as reader:
        async for message in reader.iterate(topic):
            found.setdefault(message.queue, []).append(int(message.text))
    return sorted(found.values())


@pytest.mark.parametrize("relayed", [True, False])
def test_the_values_of_a_compacted_key_stay_in_order(tmp_path, relayed):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("table", queues=1, compacted=True)
        if relayed:
            put(tmp_path / "db", range(8), "table", every=1, keys=["k"])
            async with outbox.open_relay(mq, tmp_path / "db") as relay:
                await relay.drain()
        else:

            async def send(number):
                await trio.sleep(number / 1e6)
                await mq.send("table", str(number), keys=["k"], idempotency_key=str(number))

            async with trio.open_nursery() as nursery:
                for number in range(8):
                    nursery.start_soon(send, number)
        assert await by_queue(mq, "table") == [[*range(8)]]

    scenario()


def test_a_row_with_an_idempotency_key_does_not_overtake_the_batch_of_another_relay(tmp_path):
    @in_cluster(Setup(nodes=3))
    async def scenario(cluster, mq):
        put(path := tmp_path / "db", range(60), "t", every=3, order_key="k")
        async with cluster.connect() as other, outbox.open_relay(other, path), outbox.open_relay(mq, path) as relay:
            await relay.drain()
        assert await by_queue(mq, "t") == [[*range(60)]]

    scenario()


def test_a_key_moves_once_after_queues_are_added(tmp_path):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        async with outbox.open_relay(mq, tmp_path / "db") as relay:
            for number in range(0, 16, 2):
                put(tmp_path / "db", [number, number + 1], "t", every=2, order_key="g")
                await relay.drain()
                if not number:
                    await mq.admin.update_topic("t", queues=8)
                await trio.sleep(KEYED_S / 4)
        before, after = await by_queue(mq, "t")
        assert before + after == [*range(16)]

    scenario()


@pytest.mark.parametrize("every", [1, 100])
@pytest.mark.parametrize("change", ["read-only", "deleted"])
def test_rows_wait_for_a_topic_that_the_relay_still_has_a_route_to(tmp_path, change, every):
    @in_cluster(groups=1, auto_create_topic=False)
    async def scenario(cluster, mq):
        async with cluster.connect() as operator, outbox.open_relay(mq, path := tmp_path / "db") as relay:
            put(path, [1], "t", every=every, order_key="k")
            await relay.drain()
            admin = operator.admin
            await (admin.delete_topic("t") if change == "deleted" else admin.update_topic("t", perm=4))
            put(path, [2, 3, 4], "t", every=every, order_key="k")
            await trio.sleep(5)
            await (admin.create_topic("t", queues=1) if change == "deleted" else admin.update_topic("t", perm=6))
            await relay.drain()
            assert await by_queue(operator, "t") == [[2, 3, 4] if change == "deleted" else [1, 2, 3, 4]]

    scenario()


@pytest.mark.parametrize("every", [1, 100])
def test_a_row_with_an_invalid_topic_name_holds_up_no_other(tmp_path, every):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        with pytest.raises(BadRequest):
            put(tmp_path / "db", [1], "a b", every=every)
        put(tmp_path / "db", [1, 2], "t", every=every, order_key="k")
        with closing(sqlite3.connect(tmp_path / "db")) as db:
            with db:
                db.execute("UPDATE trimq_outbox SET topic = 'a b' WHERE number = 1")  # as an earlier release stored it
            async with outbox.open_relay(mq, tmp_path / "db") as relay:
                with trio.fail_after(10):
                    await relay.drain()
            assert ([row.topic for row in outbox.failed(db)], await by_queue(mq, "t")) == (["a b"], [[2]])

    scenario()


def test_the_relay_follows_the_route_of_a_topic_that_its_first_row_has_created(tmp_path):
    @in_cluster(auto_create_topic=True)
    async def scenario(cluster, mq):
        async with cluster.connect() as other, outbox.open_relay(mq, path := tmp_path / "db") as relay:
            put(path, [1], "new", every=100)
            await relay.drain()
            await trio.sleep(2 * KEYED_S + 10)
            for number, key in zip(range(2, 18, 2), "abcdefgh", strict=True):
                await other.send("new", str(number), order_key=key)
                put(path, [number + 1], "new", every=100, order_key=key)
                await relay.drain()
            for numbers in await by_queue(other, "new"):
                assert all(number + 1 in numbers for number in numbers if number % 2 == 0)

    scenario()


def test_rows_wait_while_their_account_is_disabled(tmp_path):
    @in_cluster(Setup(accounts=True))
    async def scenario(cluster, mq):
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["t"]))
        async with cluster.connect("shop") as shop, outbox.open_relay(shop, path := tmp_path / "db") as relay:
            put(path, [1], "t", every=3, order_key="k")
            await relay.drain()
            await mq.admin.enable_account("shop", False)
            put(path, [2, 3, 4], "t", every=3, order_key="k")
            with trio.move_on_after(3), suppress(TrimqError):
                await relay.drain()
            await mq.admin.enable_account("shop", True)
            put(path, [5], "t", every=3, order_key="k")
            await relay.drain()
        assert await by_queue(mq, "t") == [[1, 2, 3, 4, 5]]

    scenario()


def test_a_batch_whose_response_is_lost_and_whose_retry_is_denied_is_stored_once(tmp_path, monkeypatch):
    @in_cluster(Setup(accounts=True), groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["t"]))
        async with cluster.connect("shop") as shop, outbox.open_relay(shop, path := tmp_path / "db") as relay:
            request, losses = relay._request, []

            async def losing(*arguments, **options):
                response = await request(*arguments, **options)
                if losses and not response.code:
                    await mq.admin.enable_account("shop", False)
                    raise losses.pop()
                return response

            monkeypatch.setattr(relay, "_request", losing)
            for first in range(1, 19, 3):
                losses.append(Disconnected("the response was lost"))
                put(path, range(first, first + 3), "t", every=100, order_key="k")
                await trio.sleep(3)
                await mq.admin.enable_account("shop", True)
                await relay.drain()
        assert await by_queue(mq, "t") == [[*range(1, 19)]]

    scenario()


@pytest.mark.parametrize("tags", ["aa", "ab"])
def test_two_outboxes_that_start_with_the_same_message_both_send_it(tmp_path, tags):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=1)
        for name, tag in zip("12", tags, strict=True):
            with closing(sqlite3.connect(tmp_path / name)) as db:
                outbox.create(db)
                with db:
                    outbox.put(db, Message(topic="t", body=b"1", id="order-1", tag=tag))
            async with outbox.open_relay(mq, tmp_path / name) as relay:
                await relay.drain()
        assert await by_queue(mq, "t") == [[1, 1]]

    scenario()


def test_a_flag_beyond_32_bits_is_refused_and_holds_up_no_other_message(tmp_path):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        with pytest.raises(BadRequest, match="32-bit"):
            await mq.send("t", "0", flag=1 << 31)
        with pytest.raises(BadRequest, match="32-bit"):
            put(tmp_path / "db", [1], "t", every=7, flag=1 << 31)
        await mq.admin.create_topic("other", queues=1)
        for released in (None, "1"):
            await mq.send("other", "0", flag=released)
        put(tmp_path / "db", [1, 2, 3], "t", every=7, flag=-(1 << 31), order_key="k")
        with closing(sqlite3.connect(tmp_path / "db")) as db:
            with db:  # as 0.3 stored it
                db.execute("UPDATE trimq_outbox SET fields = json_set(fields, '$.flag', 1 << 31) WHERE number = 2")
            async with outbox.open_relay(mq, tmp_path / "db") as relay:
                await relay.drain()
            assert [row.body for row in outbox.failed(db)] == [b"2"]
        assert await by_queue(mq, "t") == [[1, 3]]

    scenario()


def test_the_first_row_with_an_idempotency_key_is_the_one_stored(tmp_path):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("pay", queues=1)
        with closing(sqlite3.connect(tmp_path / "db")) as db:
            outbox.create(db)
            with db:
                for number in range(40):
                    outbox.put(db, Message.of("pay", str(number), idempotency_key=f"key-{number // 4}"))
            async with outbox.open_relay(mq, tmp_path / "db"):
                await trio.sleep(20)
            assert not outbox.pending(db)
        assert sorted(number for queue in await by_queue(mq, "pay") for number in queue) == list(range(0, 40, 4))

    scenario()


def test_rows_behind_one_with_an_idempotency_key_keep_their_queue_through_a_long_outage(tmp_path):
    @in_cluster()
    async def scenario(cluster, mq):
        key_at = {(await mq.send("t", "0", order_key=key, idempotency_key=key)).queue.group: key for key in "abcdefgh"}
        async with outbox.open_relay(mq, path := tmp_path / "db") as relay, trio.open_nursery() as nursery:
            put(path, [1], "t", every=2, order_key=key_at["broker-b"])
            await relay.drain()
            await restart_with(cluster.sim, "broker-a")
            put(path, range(2, 8), "t", every=2, order_key=key_at["broker-b"])
            nursery.start_soon(relay.run)
            await trio.sleep(2 * KEYED_S + 10)
            await restart_with(cluster.sim, "broker-a", "broker-b")
            await trio.sleep(40)
            nursery.cancel_scope.cancel()
        assert [[*filter(None, numbers)] for numbers in await by_queue(mq, "t") if any(numbers)] == [[*range(1, 8)]]

    scenario()
