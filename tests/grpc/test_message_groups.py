"""The server chooses the queue of a FIFO message group, by the rule of trimq's producers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, nullcontext
from zlib import crc32

import pytest
import trio

from broker.logical import message_groups
from broker.metadata.row_kinds import HIGHEST_OLD_TOPIC
from broker.metadata.tables import Applied
from broker.replication import forwarding
from broker.server.request import Refused
from broker.topics.keys import KeyRouter, mark_old_topics
from broker.topics.owners import Owners
from tests.grpc.clients import Consumer
from trimq import Client, Queue, Start
from trimq.errors import TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.message.keys import KEYED_S
from trimq.sim import SimSettings, Simulation, simulate
from trimq.wire.body.route import QueueData, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

A, B = "broker-a", "broker-b"
KEYS = [f"order-{number}" for number in range(6)]
two_groups = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, groups=2))


@asynccontextmanager
async def producer_at(sim: Simulation, group: str) -> AsyncIterator[Consumer]:
    host, _, port = sim.replica(sim.leader(group), group).address.partition(":")
    stream = await sim.clients().connect(host, int(port))
    try:
        yield Consumer(stream, f"producer@{group}")
    finally:
        await stream.aclose()


async def send(sim: Simulation, group: str, *messages: tuple[str, str], fifo: bool = True) -> None:
    """Send (key, body) pairs in one call. Each body is also the message's id."""
    request = pb.SendMessageRequest()
    for key, body in messages:
        system = {"message_id": f"{key}/{body}", **({"message_group": key} if fifo else {"keys": [key]})}
        request.messages.add(topic={"name": "T"}, system_properties=system, body=body.encode())
    async with producer_at(sim, group) as producer:
        [response] = await producer.request("SendMessage", request)
    assert response.status.code == Code.OK, response


async def stored(mq: Client) -> dict[str, list[tuple[Queue, str]]]:
    """Return the queue and body of each key's messages."""
    found: dict[str, list[tuple[Queue, str]]] = {}
    async with mq.pull() as reader:
        async for each in reader.iterate("T"):
            found.setdefault(each.order_key, []).append((each.queue, each.body.decode()))
    return found


@pytest.mark.parametrize("created", [True, False])
@two_groups
async def test_a_message_group_has_one_queue_whichever_replica_group_is_called(sim: Simulation, created: bool) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        if created:
            await mq.admin.create_topic("T", queues=3)
        for key in KEYS:
            await send(sim, A, (key, "1"), (key, "2"), (key, "3"))
            await send(sim, B, (key, "3"), (key, "4"))  # a retry through the other replica group, and one more
        queues = {key: (await mq.send("T", "5", order_key=key)).queue for key in KEYS}
        assert await stored(mq) == {key: [(queues[key], body) for body in "12345"] for key in KEYS}
        assert len({queue.group for queue in queues.values()}) == 2


async def statuses(producer: Consumer, key: str, bodies: list[str]) -> list[int]:
    request = pb.SendMessageRequest()
    for body in bodies:
        system = {"message_id": f"{key}/{body[0]}", "message_group": key}
        request.messages.add(topic={"name": "T"}, system_properties=system, body=body.encode())
    [response] = await producer.request("SendMessage", request)
    return [entry.status.code for entry in response.entries]


@two_groups
async def test_no_message_passes_one_that_did_not_reach_the_other_replica_group(sim: Simulation) -> None:
    forward = Owners.forward

    async def lose_second(self: Owners, command: Command, *where: str) -> Command:
        if command.body == b"2":
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "no leader")
        return await forward(self, command, *where)

    async with sim.client() as mq, producer_at(sim, A) as producer:
        await trio.sleep(1)
        await mq.admin.create_topic("T", queues=1, groups=[B])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Owners, "forward", lose_second)
            assert await statuses(producer, "k", ["1", "2", "3"]) == [Code.OK, *[Code.HA_NOT_AVAILABLE] * 2]
        assert await statuses(producer, "k", ["2", "3"]) == [Code.OK] * 2
        assert [body for _, body in (await stored(mq))["k"]] == ["1", "2", "3"]


@simulate(seeds=1, settings=SimSettings(nodes=3))
async def test_no_message_passes_one_for_which_a_follower_has_no_room(sim: Simulation) -> None:
    async with sim.client() as mq:
        await trio.sleep(3)
        await mq.admin.create_topic("T", queues=1)
        follower = next(node for node in sim.nodes if node is not sim.leader(A))
        host, _, port = sim.replica(follower, A).address.partition(":")
        async with aclosing(await sim.clients().connect(host, int(port))) as stream:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(forwarding, "IN_FLIGHT_MAX_BYTES", 4_000)
                found = await statuses(Consumer(stream, "producer"), "k", ["1", "2" * 4_000, "3"])
        assert found == [Code.OK, *[Code.TOO_MANY_REQUESTS] * 2]
        assert [body for _, body in (await stored(mq))["k"]] == ["1"]


@two_groups
async def test_a_tombstone_reaches_the_queue_of_its_key(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=3, compacted=True)
        async with mq.table("T") as table:
            for key in KEYS:
                await table.put(key, "1")
            await send(sim, A, *((key, "") for key in KEYS), fifo=False)
            await table.sync()
            assert dict(table) == {}


@simulate(seeds=1, settings=SimSettings(nodes=2))
async def test_a_topic_of_an_earlier_version_keeps_its_rule_until_it_is_consumed(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("T", queues=3)
        replica = sim.replica(sim.leader(A), A)
        await replica.admission.apply([HIGHEST_OLD_TOPIC.put(replica.state.topics.highest)])
        await trio.sleep(1)
        await send(sim, A, *((key, "1") for key in KEYS))
        node = sim.leader(A)
        await node.stop()  # the next term starts like the first one after an upgrade
        await node.start()
        await trio.sleep(3 * message_groups.IDLE_S)
        await send(sim, A, *((key, "2") for key in KEYS))
        old = {key: Queue("T", A, crc32(key.encode()) % 3) for key in KEYS}
        assert await stored(mq) == {key: [(old[key], "1"), (old[key], "2")] for key in KEYS}

        async with mq.subscribe("T", group="g", start=Start.FIRST) as consumer:
            for _ in range(2 * len(KEYS)):
                async with await anext(consumer):
                    pass
        await trio.sleep(3 * message_groups.IDLE_S)
        await send(sim, A, *((key, "3") for key in KEYS))
        new = {key: rows[-1][0] for key, rows in (await stored(mq)).items() if rows[-1][1] == "3"}
        assert new == {key: (await mq.send("T", "4", order_key=key)).queue for key in KEYS} != old


def route(**groups: int) -> TopicRouteData:
    rows = [QueueData(brokerName=name, perm=6, readQueueNums=n, writeQueueNums=n) for name, n in groups.items()]
    return TopicRouteData(queueDatas=rows)


def test_a_replica_group_that_is_down_keeps_its_keys_for_a_while() -> None:
    tables = Applied()
    tables.apply(*mark_old_topics(tables), 0)
    router = KeyRouter("c", tables, 4)
    router.learn("T", route(a=2, b=2), 0)
    before = [router.choose("T", key) for key in KEYS]
    for now, moved in ((1, False), (KEYED_S, False), (KEYED_S + 1, True)):
        router.learn("T", route(a=2), now)
        assert ([router.choose("T", key) for key in KEYS] != before) == moved


@two_groups
async def test_a_read_only_replica_group_refuses_its_keys_of_a_compacted_topic(sim: Simulation) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        await mq.admin.create_topic("T", queues=2, compacted=True)
        owners = {key: (await mq.send("T", "1", keys=[key])).queue.group for key in KEYS}
        assert set(owners.values()) == {A, B}
        read_only = CreateTopicHeader(topic="T", read_queue_nums=2, write_queue_nums=2, perm=4).to_ext()
        response = await mq.instance.call(B, Command(code=RequestCode.UPDATE_AND_CREATE_TOPIC, ext=read_only))
        assert response.code == 0, response
        await trio.sleep(1)
    async with sim.client() as mq:
        for key, owner in owners.items():
            with pytest.raises(TrimqError, match="is read-only") if owner == B else nullcontext():
                await mq.send("T", "2", keys=[key])
            with pytest.raises(AssertionError, match="is read-only") if owner == B else nullcontext():
                await send(sim, A, (key, "3"), fifo=False)
