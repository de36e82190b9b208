"""PRIORITY topics: the queue that a message goes to, and the order in which pops deliver."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest
import trio

from broker.metadata.ops import queue_of
from broker.store.message_store import NeedDisk
from tests.broker.pop_user import PopUser
from tests.broker.support import User, open_local
from tests.grpc.clients import consumer_of
from trimq import Message, Start, connect, outbox
from trimq.errors import BadRequest
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code as Status
from trimq.message.properties import PRIORITY
from trimq.sim import Simulation, simulate
from trimq.standalone import open_standalone
from trimq.wire.codes import RequestCode as Code


async def fill(user: User, *priorities: object) -> list[int]:
    """Send to queue 0 of four, as a client unaware of the topic's type does. Return the queues actually used."""
    topic = {"topic": "t", "readQueueNums": "4", "writeQueueNums": "4", "perm": "6"}
    assert (
        await user.request(Code.UPDATE_AND_CREATE_TOPIC, {**topic, "attributes": "+message.type=PRIORITY"})
    ).code == 0
    sent = [await user.send("t", str(each).encode(), props={PRIORITY: str(each)}) for each in priorities]
    return [int(response.ext["queueId"]) for response in sent]


async def popped(user: User, times: int, count: int = 1, **fields: object) -> list[int]:
    popper = PopUser(user, "g", "t")
    return [int(each.body) for _ in range(times) for each in await popper.pop(count, **fields)]


@pytest.mark.trio
async def test_the_broker_chooses_the_queue_in_such_topics_only(autojump_clock):
    async with open_local() as (_, user, _world):
        assert await fill(user, 2, 0, 1, 3, 99, -1, "high", "²") == [2, 0, 1, 3, 3, 0, 0, 0]
        assert (await user.send("t", b"x", props={PRIORITY: "2", "__SHARDINGKEY": "k"})).ext["queueId"] == "0"
        assert (await user.send("plain", b"x", props={PRIORITY: "2"})).ext["queueId"] == "0"


@pytest.mark.trio
async def test_messages_in_memory_do_not_overtake_messages_on_disk(autojump_clock, monkeypatch):
    async with open_local() as (replica, user, _world):
        await fill(user, 2, 2, 0, 1, 3)
        get = replica.store.get
        monkeypatch.setattr(replica.store, "get", lambda key, *a: NeedDisk() if queue_of(key) == 2 else get(key, *a))
        assert await popped(user, 3, 32) == [3, 2, 2, 1, 0]


@pytest.mark.trio
async def test_retries_come_last(autojump_clock):
    async with open_local() as (_, user, _world):
        await fill(user, 3, *[0] * 6)
        assert await popped(user, 1, invisible_ms=1000) == [3]
        await trio.sleep(5)
        assert await popped(user, 7) == [0] * 6 + [3]


@pytest.mark.trio
async def test_the_factor_gives_every_priority_a_share(autojump_clock):
    async with open_local() as (_, user, _world):
        await fill(user, *[3] * 16, *[0, 1, 2] * 4)
        for config in ({"attributes": {"+priority.factor": "75"}}, {"retryMaxTimes": 3}):
            body = json.dumps({"groupName": "g", **config}).encode()
            assert (await user.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, body)).code == 0
        reported = await user.request(Code.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": "g"})
        assert json.loads(reported.body)["attributes"] == {"priority.factor": "75"}
        assert sorted(await popped(user, 16)) == [0, 1, 2] + [3] * 13


@pytest.mark.trio
async def test_over_grpc(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as client:
        await fill(user)
        for priority in (1, 7, 0, None, 2):
            declared = {"message_id": f"id-{priority}", "priority": priority}
            message = pb.Message(topic={"name": "t"}, system_properties=declared, body=b"x")
            [response] = await client.request("SendMessage", pb.SendMessageRequest(messages=[message]))
            assert response.status.code == (
                Status.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE if priority is None else Status.OK
            )
        got = []
        while len(got) < 4:
            got += (await client.receive())[1]
        assert [each.system_properties.priority for each in got] == [7, 2, 1, 0]


@simulate(seeds=1)
async def test_trimq_client_through_a_failover(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await trio.sleep(1)
        await mq.admin.create_topic("t", queues=3, priority=True)
        async with producer.stream() as stream:
            for number in range(30):
                await stream.send(Message(topic="t", body=b"x", priority=number % 3))
        assert (await mq.send("t", b"x", priority=2, delay=timedelta(seconds=1))).queue.id == 2
        await trio.sleep(2)
        got = []
        async with mq.pop("t", group="g", start=Start.FIRST) as jobs:
            while len(got) < 31:
                async with await anext(jobs) as job:
                    got.append(job.priority)
                if len(got) == 5:
                    await sim.leader("broker-a").kill()
        assert got == [2] * 11 + [1] * 10 + [0] * 10

        for wrong in ({"priority": -1}, {"priority": "2"}, {"priority": 1, "order_key": "k"}):
            with pytest.raises(BadRequest, match="priority"):
                await mq.send("t", b"x", **wrong)
        for together in (producer.send_batch, producer.send_atomic):
            with pytest.raises(BadRequest, match="priority"):
                await together([Message(topic="t", body=b"x", priority=n) for n in range(2)])


@pytest.mark.trio
async def test_an_outbox_keeps_priorities(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as db, db:
        outbox.create(db)
        for priority in range(3):
            outbox.put(db, Message(topic="t", body=b"x", priority=priority))
    async with open_standalone(tmp_path / "store") as server, connect(server.namesrv) as mq, mq.pull() as reader:
        await mq.admin.create_topic("t", queues=3, priority=True)
        async with outbox.open_relay(mq, tmp_path / "db") as relay:
            await relay.drain()
        found = [await reader.read(queue, 0) for queue in await reader.queues("t")]
        assert [[each.priority for each in batch.messages] for batch in found] == [[0], [1], [2]]
