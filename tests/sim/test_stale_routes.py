"""Clients whose route is out of date."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Message, Start, outbox
from trimq.errors import BadRequest
from trimq.sim import SimSettings, Simulation, simulate


@simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, groups=2))
async def test_a_popped_message_is_rejected_at_the_replica_group_that_delivered_it(sim: Simulation) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        await mq.admin.create_topic("T", queues=1, groups=["broker-a"])
        await mq.send("T", "bad")
        async with mq.pop("T", group="g", start=Start.FIRST) as jobs:
            routes = mq.instance.routes
            # The route of a deleted predecessor, whose logical queue was in the other replica group.
            routes._routes["T"] = replace(routes.known("T"), owners=("broker-b",))
            await (await anext(jobs)).dead_letter("no good")
        async with mq.admin.dead_letters("g") as letters:
            assert [(each.body, each.reason) async for each in letters.read()] == [(b"bad", "no good")]


@pytest.mark.parametrize("groups", [["broker-a"], ["broker-a", "broker-b"]])
@pytest.mark.parametrize("way", ["send", "once", "atomic", "atomic once", "outbox"])
def test_a_keyed_send_creates_a_deleted_topic_that_had_more_queues(way, groups, tmp_path):
    @in_cluster(auto_create_topic=True)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("T", queues=16, groups=groups)
        async with mq.producer() as producer:
            queues = {
                key: (await producer.send(Message(topic="T", body=b"old", order_key=key))).queue.id
                for key in "abcdefgh"
            }
            key = max(queues, key=queues.get)
            assert queues[key] >= 4
            async with cluster.connect() as operator:
                await operator.admin.delete_topic("T")
            await trio.sleep(100)
            message = Message(topic="T", body=b"new", order_key=key, idempotency_key="i" if way == "once" else None)
            if way == "outbox":
                with closing(sqlite3.connect(tmp_path / "db")) as db, db:
                    outbox.create(db)
                    outbox.put(db, message)
                async with outbox.open_relay(mq, tmp_path / "db") as relay:
                    with trio.fail_after(20):
                        await relay.drain()
            elif way == "atomic":
                with pytest.raises(BadRequest, match="out of range"):
                    await producer.send_atomic([message])
                await producer.send_atomic([message])
            elif way == "atomic once":
                await producer.send_atomic([Message(topic="u", body=b"x", order_key=key, idempotency_key="i"), message])
            else:
                await producer.send(message)
        async with cluster.connect() as fresh, fresh.pull() as reader:
            receipt = await fresh.send("T", "next", order_key=key)
            assert [each.body for each in (await reader.read(receipt.queue, 0)).messages] == [b"new", b"next"]

    scenario()
