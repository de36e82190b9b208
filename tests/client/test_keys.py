"""One rule maps a key to its queue, however the message is sent."""

from __future__ import annotations

import pytest
import trio

from broker.metadata.row_kinds import HIGHEST_OLD_TOPIC
from tests.client.helpers.clusters import in_cluster
from tests.client.helpers.outages import restart_with
from trimq import Message
from trimq.admin.new_topic import new_topic
from trimq.errors import BadRequest
from trimq.message.keys import pick_by_key
from trimq.sim import SimSettings, Simulation, simulate
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

A, B = "broker-a", "broker-b"
KEYS = [f"k{number}" for number in range(8)]
two_groups = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, groups=2))


@two_groups
async def test_a_tombstone_follows_its_value_however_both_are_sent(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("prices", queues=3, compacted=True)
        await mq.admin.create_topic("events", queues=1)
        async with mq.table("prices") as table:
            for key in KEYS:
                await table.put(key, "1")
                await table.put(f"atomic-{key}", "1")
                await mq.send("prices", b"", keys=[key])
                tombstone = Message(topic="prices", body=b"", keys=[f"atomic-{key}"])
                await producer.send_atomic([Message(topic="events", body=b"deleted"), tombstone])
            await table.sync()
            assert dict(table) == {}


@two_groups
async def test_an_atomic_send_that_cannot_reach_a_keys_queue_is_refused_for_a_compacted_topic(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await mq.admin.create_topic("prices", queues=2, compacted=True)
        await mq.admin.create_topic("orders", queues=2)
        await mq.admin.create_topic("events", queues=1, groups=[A])
        event = Message(topic="events", body=b"x")
        for key in KEYS:
            queue = (await mq.send("prices", "1", keys=[key], order_key=key)).queue
            both = [Message(topic="events", body=b"x"), Message(topic="prices", body=b"", keys=[key], order_key=key)]
            if queue.group == A:
                assert (await producer.send_atomic(both))[1].queue == queue
            else:
                with pytest.raises(BadRequest, match=f"belongs to the replica group {B}"):
                    await producer.send_atomic(both)
        receipts = await producer.send_atomic([event, Message(topic="orders", body=b"x", order_key="k1")])
        assert receipts[1].queue.group == A


@two_groups
async def test_atomic_sends_without_an_order_key_keep_their_queue_in_an_older_topic(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await trio.sleep(1)
        await sim.replica(sim.leader(A), A).admission.apply([HIGHEST_OLD_TOPIC.put(1 << 20)])
        await mq.admin.create_topic("prices", queues=3, compacted=True, groups=[A])
        receipts = await producer.send_atomic([Message(topic="prices", body=b"", keys=[key]) for key in KEYS])
        assert {each.queue.id for each in receipts} == {pick_by_key(range(3), "prices")}


@two_groups
async def test_a_compacted_topic_with_messages_stays_in_its_replica_groups(sim: Simulation) -> None:
    async with sim.client() as mq:
        for name in ("empty", "prices"):
            await mq.admin.create_topic(name, queues=2, compacted=True, groups=[A])
        await mq.send("prices", "1", keys=["k"])
        await trio.sleep(1)
        assert set((await mq.admin.create_topic("empty", queues=2, compacted=True)).queues) == {A, B}
        assert set((await mq.admin.create_topic("prices", queues=2, compacted=True)).queues) == {A}
        with pytest.raises(BadRequest, match=f"cannot move out of {A}"):
            await mq.admin.create_topic("prices", queues=2, compacted=True, groups=[A, B])
        with pytest.raises(BadRequest, match="change it with trimq topic update"):  # `topic extend` would refuse
            await new_topic(mq.admin, "prices", 2, {})


@pytest.mark.parametrize("attributes", ["+cleanup.policy=COMPACTION", ""])
@two_groups
async def test_a_broker_does_not_join_a_compacted_topic_with_messages(sim: Simulation, attributes: str) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("prices", queues=2, compacted=True, groups=[A])
        await mq.send("prices", "1", keys=["k"])
        await mq.instance.routes.learn_cluster()
        await trio.sleep(35)
        header = CreateTopicHeader(topic="prices", read_queue_nums=2, write_queue_nums=2, perm=6, attributes=attributes)
        response = await mq.instance.call(B, Command(code=RequestCode.UPDATE_AND_CREATE_TOPIC, ext=header.to_ext()))
        assert f"its keys in {A} must stay" in response.remark


@in_cluster()
async def test_sends_with_an_idempotency_key_move_no_order_key_in_a_long_outage(cluster, mq):
    async def queues():
        return {key: (await mq.send("t", "x", order_key=key)).queue for key in KEYS}

    before = await queues()
    key_at = {queue.group: key for key, queue in before.items()}
    for key in KEYS:
        await mq.send("t", "x", order_key=key, idempotency_key=key)
    await restart_with(cluster.sim, A)
    await trio.sleep(130)
    await mq.send("t", "x", order_key=key_at[A], idempotency_key="during")
    await restart_with(cluster.sim, A, B)
    await mq.send("t", "x", order_key=key_at[B], idempotency_key="after")
    assert await queues() == before
