"""A send that repeats an idempotency key with another body."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import msgspec
import pytest
import trio

from broker.metadata.idempotency import KEYS
from tests.client.helpers.clusters import in_cluster, stored
from tests.spec.deployment import Setup
from trimq import Message, outbox
from trimq.app import App
from trimq.errors import BadRequest

DIFFERS = "an idempotency key is repeated with another body, which is not stored"


def one(body, topic="t", **fields):
    return Message.of(topic, body, **fields)


SENDS = {
    "single": lambda mq, body, **key: mq.send(one(body, **key)),
    "long": lambda mq, body, **key: mq.send(one("x" * 10_000 + body, **key)),
    "delayed": lambda mq, body, **key: mq.send(one(body, delay=timedelta(hours=1), **key)),
    "batch": lambda mq, body, **key: mq.send_batch([one("head", **key), one(body)]),
    "boundary": lambda mq, body, **key: mq.send_batch([one("a" * len(body), **key), one("a" * (9 - len(body)))]),
    "count": lambda mq, body, **key: mq.send_batch([one("a", **key), *(one("a") for _ in body)]),
    "atomic": lambda mq, body, **key: mq.send_atomic([one("head", **key), one("x" * 10_000 + body, "other")]),
}


def differences(receipts):
    return {each.body_differs for each in (receipts if isinstance(receipts, list) else [receipts])}


def test_every_kind_of_send_is_compared_after_a_failover_and_with_other_compression(caplog):
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("other")
        async with mq.producer() as producer:
            for key, send in SENDS.items():
                assert differences(await send(producer, "10", idempotency_key=key, require_same_body=True)) == {None}
        before = await stored(mq)
        await cluster.sim.leader("broker-a").kill(power=True)
        for compress_over in 1, 1 << 20:
            async with cluster.connect() as other, other.producer(compress_over=compress_over) as producer:
                for key, send in SENDS.items():
                    strict = {"idempotency_key": key, "require_same_body": True}
                    assert differences(await send(producer, "10", **strict)) == {False}
                    assert differences(await send(producer, "9999", idempotency_key=key)) == {True}
                    with pytest.raises(BadRequest, match="with another body") as refusal:
                        await send(producer, "9999", **strict)
                    assert refusal.value.reason == "body_differs"
        assert await stored(mq) == before

    scenario()
    assert [record.key for record in caplog.records if DIFFERS in record.getMessage()] == 2 * list(SENDS)


@in_cluster(groups=1)
async def test_a_repeat_is_compared_while_the_first_is_in_flight(cluster, mq):
    async def send(body):
        receipts.append(await mq.send("t", body, idempotency_key="key"))

    receipts = []
    await mq.send("t", "ready", idempotency_key="other")
    async with trio.open_nursery() as nursery:
        for body in "abc":
            nursery.start_soon(send, body)
    assert sorted(str(each.body_differs) for each in receipts) == ["None", "True", "True"]


@in_cluster()
async def test_keys_that_move_to_another_replica_group_are_still_compared(cluster, mq):
    await mq.admin.create_topic("grows", groups=["broker-a"])
    for key in "abcdefgh":
        await mq.send("grows", key, idempotency_key=key)
    await mq.admin.create_topic("grows")
    await trio.sleep(60)
    async with cluster.connect() as other:
        assert {(await other.send("grows", "x", idempotency_key=key)).body_differs for key in "abcdefgh"} == {True}
        assert {(await other.send("grows", key, idempotency_key=key)).body_differs for key in "abcdefgh"} == {False}
    assert cluster.sim.leader("broker-b").replicas()[1].state.rows.count(KEYS) == 8


def test_below_level_8_nothing_is_claimed_or_stored_and_the_option_says_so(caplog):
    @in_cluster(groups=1, max_feature_level=7)
    async def scenario(cluster, mq):
        await mq.send("t", "10", idempotency_key="key", require_same_body=True)
        for body in "10", "9999":
            assert (await mq.send("t", body, idempotency_key="key")).body_differs is None
            with pytest.raises(BadRequest, match="feature level 8") as refusal:
                await mq.send("t", body, idempotency_key="key", require_same_body=True)
            assert refusal.value.reason == "body_unknown"
        rows = cluster.sim.nodes[0].replicas()[0].state.progress.values
        assert [len(msgspec.msgpack.decode(row)) for (kind, _), row in rows.items() if kind == KEYS.name] == [3]

    scenario()
    assert caplog.text.count("cannot compare bodies") == 1


@in_cluster(groups=1)
async def test_the_option_needs_a_key(cluster, mq):
    with pytest.raises(BadRequest, match="needs an idempotency_key"):
        await mq.send("t", "x", require_same_body=True)


def test_the_relay_logs_a_row_with_another_body(caplog, tmp_path):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.create(db)
            for body in "10", "10", "9999":
                outbox.put(db, one(body, idempotency_key="key"))
        async with outbox.open_relay(mq, tmp_path / "db") as relay:
            await relay.drain()
        assert await stored(mq) == ["10"]

    scenario()
    assert caplog.text.count(DIFFERS) == 1


@in_cluster(groups=1)
async def test_a_task_can_refuse_other_arguments(cluster, mq):
    app = App(cluster.connect)

    @app.task
    async def capture(amount: int) -> None: ...

    keyed = capture.options(idempotency_key="order-7")
    async with app.sending():
        first = await keyed.send(10)
        assert (await keyed.send(9999)).receipt.body_differs
        assert (await keyed.options(require_same_body=True).send(10)).id == first.id
        with pytest.raises(BadRequest, match="with another body"):
            await keyed.options(require_same_body=True).send(9999)
