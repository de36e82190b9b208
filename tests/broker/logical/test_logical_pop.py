"""Pop and gRPC consumers of logical queues that move, in a simulated cluster of three replica groups."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio

from broker.metadata.ops import LEVEL_5
from tests.broker.helpers.logical_queues import A, B, C, Q, Site, run, simulated
from tests.grpc.clients import Consumer
from trimq import Message, PopConsumer, Queue, Received, Start, Tag
from trimq.admin.placement import Drain
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.message.names import LOGICAL_GROUP
from trimq.sim.cluster import NAMESRV
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.pop import QueryAssignmentRequest, QueryAssignmentResponse, SetRequestModeRequest
from trimq.wire.body.route import MappingItem
from trimq.wire.codes import RequestCode
from trimq.wire.signature import Credentials

TOPIC, GROUP = pb.Resource(name="T"), pb.Resource(name="G")


async def take(consumer: PopConsumer, count: int) -> list[Received]:
    with trio.fail_after(20):
        return [await anext(consumer) for _ in range(count)]


def numbers(messages: list[Received]) -> list[int]:
    return [int(each.body) for each in messages]


@pytest.mark.parametrize("account", [None, Credentials("inner", "s3cret-of-inner")], ids=["open", "accounts"])
def test_a_pop_reads_and_retries_what_other_replica_groups_store(account: Credentials | None) -> None:
    async def test(site: Site) -> None:
        for step, owner in enumerate((B, C, A)):
            await site.send((2 * step, 2 * step + 1))
            await site.place(owner)
        async with site.mq.pop({"T": Tag("t1")}, group="G", start=Start.FIRST) as consumer:
            first = await take(consumer, 3)
            assert [(each.offset, int(each.body)) for each in first] == [(1, 1), (3, 3), (5, 5)]
            assert await first[0].ack()
            await first[1].retry(timedelta(seconds=1))
            await first[2].dead_letter("no")
            (again,) = await take(consumer, 1)
            assert (again.body, again.attempt, again.topic) == (b"3", 2, "T")
            assert await again.ack()
            assert await consumer.receive(wait=40) == []
        async with site.mq.pull() as reader:
            assert [each.body async for each in reader.iterate("%DLQ%G")] == [b"5"]

    run(test, account=account)


@simulated
async def test_messages_in_flight_move_with_their_queue(site: Site) -> None:
    await site.send(range(4))
    async with site.mq.pop("T", group="G", start=Start.FIRST, invisible=30) as consumer:
        held = await take(consumer, 4)
        assert await held[1].ack()
        await site.place(B)
        await held[2].extend(timedelta(seconds=60))
        await site.place(C)
        await site.place(A)
        await site.place(B)
        assert await consumer.receive(wait=10) == []
        assert await held[0].ack()
        (expired,) = await consumer.receive(wait=30)
        assert (expired.body, expired.attempt) == (b"3", 2)
        assert await expired.ack()
        await site.place(C)
        assert not await held[3].ack()
        assert await held[2].ack()
        assert await consumer.receive(wait=70) == []
    assert (await site.mq.admin.lag("G")).messages == 0


@simulated
async def test_an_ordered_batch_blocks_its_queue_at_the_new_owner_and_keeps_its_attempts(site: Site) -> None:
    await site.send([0])
    async with site.mq.pop("T", group="G", start=Start.FIRST, ordered=True, invisible=30) as consumer:
        for attempt, owner in enumerate((B, C, A), 1):
            (head,) = await take(consumer, 1)
            assert (head.body, head.attempt) == (b"0", attempt)
            await site.place(owner)
            await site.send([attempt])
            assert await consumer.receive(wait=5) == []
            await head.retry(timedelta(seconds=1))
        for number in range(4):
            (message,) = await take(consumer, 1)
            assert int(message.body) == number
            assert await message.ack()


@simulated
async def test_a_waiting_retry_is_delivered_by_the_former_owner_whose_drain_waits_for_it(site: Site) -> None:
    await site.send([0])
    async with site.mq.pop("T", group="G", start=Start.FIRST) as consumer:
        await (await take(consumer, 1))[0].retry(timedelta(seconds=1))
    await trio.sleep(2)
    drain = await Drain.of(site.session, A)
    await drain.close(preview=False)
    assert any("%RETRY%G" in each for each in await drain.left())
    async with site.mq.pop("T", group="G") as consumer:
        (again,) = await take(consumer, 1)
        assert (again.attempt, await again.ack()) == (2, True)
    assert await drain.left() == []


@simulated
async def test_a_drain_waits_for_the_readers_of_the_topic_named_after_its_group(site: Site) -> None:
    await site.mq.send(A, b"read")
    async with site.mq.pop(A, group="G", start=Start.FIRST) as consumer:
        await (await take(consumer, 1))[0].ack()
    await site.mq.send(A, b"unread")
    drain = await Drain.of(site.session, A)
    await drain.close(preview=False)
    assert any(each.startswith(f"{A}: 1 message") for each in await drain.left())


@simulated
async def test_a_drain_closes_the_topic_named_after_the_cluster(site: Site) -> None:
    drain = await Drain.of(site.session, A)
    assert f"DefaultCluster: becomes read-only in {A}" in await drain.close(preview=False)
    async with site.mq.pop("DefaultCluster", group="G") as consumer:
        await consumer.receive(wait=1)
    assert any("stale routes" in each for each in await drain.finish(0))


@simulated
async def test_a_retry_at_the_new_owner_expires_with_its_message(site: Site) -> None:
    await site.mq.send("T", b"0", ttl=timedelta(seconds=10))
    await site.place(B)
    async with site.mq.pop("T", group="G", start=Start.FIRST) as consumer:
        await (await take(consumer, 1))[0].retry(timedelta(seconds=1))
    await trio.sleep(11)
    async with site.mq.pop("T", group="G") as consumer:
        assert await consumer.receive(wait=5) == []


@pytest.mark.parametrize("ordered", [False, True], ids=["unordered", "ordered"])
def test_a_pop_passes_the_gap_that_mqadmin_leaves(ordered: bool) -> None:
    async def test(site: Site) -> None:
        await site.send(range(2))
        old, new = MappingItem(bname=A), MappingItem(bname=B, gen=1, logicOffset=-1)
        for group in (B, A):
            await site.as_mqadmin(group, old, new)
        assert await site.send([2]) == [-1]
        async with site.mq.pop("T", group="G", start=Start.FIRST, ordered=ordered) as consumer:
            for offset in (0, 1, 10_000):
                if offset == 10_000:
                    await site.as_mqadmin(B, old, MappingItem(bname=B, gen=1, logicOffset=offset))
                (message,) = await take(consumer, 1)
                assert (message.offset, await message.ack()) == (offset, True)
        assert (await site.mq.admin.lag("G")).messages == 0

    run(test)


@simulated
async def test_a_pop_skips_nothing_that_it_cannot_read_and_serves_the_other_queues(site: Site) -> None:
    await site.place(A, B)
    await site.send([0])
    await site.place(B, B)
    await site.request(A, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    async with site.mq.pop("T", group="G", start=Start.FIRST) as consumer, site.mq.producer() as producer:
        for number in (1, 2):
            await producer.send(Message(topic="T", body=b"%d" % number), queue=Queue("T", LOGICAL_GROUP, 1))
            (message,) = await take(consumer, 1)
            assert (int(message.body), await message.ack()) == (number, True)
    assert await site.api.committed("G", Q) == 0


def test_the_first_pop_waits_until_every_replica_can_keep_its_leases() -> None:
    async def test(site: Site) -> None:
        await site.send([0])
        follower = next(node for node in site.sim.nodes if node is not site.sim.leader(A))
        await follower.kill()
        async with site.mq.pop("T", group="G", start=Start.FIRST) as consumer:
            assert await consumer.receive(wait=5) == []
            await site.sim.heal()
            assert numbers(await take(consumer, 1)) == [0]
        replica = site.sim.replica(follower, A)
        assert replica is not None
        assert await site.sim.until(lambda: replica.state.settings.feature_level == LEVEL_5, 5)

    run(test, nodes=3, max_feature_level=6)


@pytest.mark.parametrize("ordered", [False, True], ids=["unordered", "ordered"])
def test_a_lease_keeps_its_length_when_it_leaves_a_group_whose_clock_was_fast(ordered: bool) -> None:
    async def test(site: Site) -> None:
        clock = site.sim.nodes[0].clock
        clock.jump_ms += 900_000
        await site.send([0])
        clock.jump_ms -= 900_000
        async with site.mq.pop("T", group="G", start=Start.FIRST, ordered=ordered, invisible=10) as consumer:
            await take(consumer, 1)
            await site.place(B)
            assert await consumer.receive(wait=8) == []
            assert numbers(await consumer.receive(wait=4)) == [0]

    run(test)


def test_a_new_leader_of_the_new_owner_knows_the_handles() -> None:
    async def test(site: Site) -> None:
        await site.send(range(2))
        async with site.mq.pop("T", group="G", start=Start.FIRST, invisible=30) as consumer:
            held = await take(consumer, 2)
            await site.place(B)
            leader = site.sim.leader(B)
            assert leader is not None
            await leader.kill()
            assert await held[0].ack()
            assert numbers(await consumer.receive(wait=40)) == [1]

    run(test, nodes=3)


@simulated
async def test_pop_mode_assigns_every_replica_group_of_the_topic(site: Site) -> None:
    mode = SetRequestModeRequest(topic="T", consumerGroup="G", mode="POP", popShareQueueNum=1)
    await site.request(A, RequestCode.SET_MESSAGE_REQUEST_MODE, {}, mode.to_json())
    async with site.mq.pop("T", group="G"):
        query = QueryAssignmentRequest(topic="T", consumerGroup="G", clientId=site.mq.instance.client_id)
        response = await site.request(A, RequestCode.QUERY_ASSIGNMENT, {}, query.to_json())
    assigned = QueryAssignmentResponse.from_json(response.body).messageQueueAssignments or []
    assert [(each.messageQueue.brokerName, each.messageQueue.queueId) for each in assigned] == [
        (group, -1) for group in (A, B, C)
    ]


class TopicClient(Consumer):
    """Sends to topic T and consumes it as group G, at one address."""

    async def route(self) -> list[tuple[int, str, int]]:
        (response,) = await self.request("QueryRoute", pb.QueryRouteRequest(topic=TOPIC))
        return [(each.id, each.broker.name, each.permission) for each in response.message_queues]

    async def send(self, number: int, message_group: str) -> None:
        message = pb.Message(topic=TOPIC, body=b"%d" % number)
        message.system_properties.MergeFrom(
            pb.SystemProperties(message_id=f"{number:032}", message_group=message_group)
        )
        (response,) = await self.request("SendMessage", pb.SendMessageRequest(messages=[message]))
        assert response.status.code == Code.OK, response.status

    async def consume(self, queue: int, *, push: bool) -> list[pb.Message]:
        request = pb.ReceiveMessageRequest(
            group=GROUP,
            message_queue=pb.MessageQueue(topic=TOPIC, id=queue),
            batch_size=32,
            auto_renew=push,
            invisible_duration={"seconds": 10},
            long_polling_timeout={"seconds": 1},
        )
        call = self.call("ReceiveMessage", request.SerializeToString(), grpc_timeout="23S", **self.about)
        status, messages = await self.polled(call)
        assert status in (Code.OK, Code.MESSAGE_NOT_FOUND)
        return messages

    async def acknowledge(self, messages: list[pb.Message]) -> None:
        entries = [pb.AckMessageEntry(receipt_handle=each.system_properties.receipt_handle) for each in messages]
        (response,) = await self.request("AckMessage", pb.AckMessageRequest(group=GROUP, topic=TOPIC, entries=entries))
        assert response.status.code == Code.OK, response.status


@asynccontextmanager
async def grpc_at(site: Site, address: str) -> AsyncIterator[TopicClient]:
    host, _, port = address.partition(":")
    stream = await site.sim.clients().connect(host, int(port))
    try:
        yield TopicClient(stream, "grpc@1")
    finally:
        await stream.aclose()


@simulated
async def test_grpc_routes_list_each_queue_at_its_owner_and_other_replica_groups_for_their_retries(site: Site) -> None:
    await site.place(B, A, B)
    await trio.sleep(1)
    for address in (NAMESRV, (await site.session.leaders())[C]):
        async with grpc_at(site, address) as client:
            assert await client.route() == [
                (0, B, pb.READ_WRITE),
                (1, A, pb.READ_WRITE),
                (2, B, pb.READ_WRITE),
                (-1, C, pb.READ),
            ]


@pytest.mark.parametrize("push", [True, False], ids=["push", "simple"])
def test_a_grpc_client_with_an_old_route_keeps_fifo_order(push: bool) -> None:
    async def test(site: Site) -> None:
        await site.place(A, A, A)
        ordered = SubscriptionGroupConfig(groupName="G", consumeMessageOrderly=True).to_json()
        for group in (A, B, C):
            await site.request(group, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, ordered)
        async with grpc_at(site, (await site.session.leaders())[A]) as client:
            assert await client.consume(-1, push=False) == []
            await client.send(0, "key")
            (head,) = await client.consume(-1, push=False)
            queue = head.system_properties.queue_id
            for number, owner in enumerate((B, C), 1):
                await site.place(owner, owner, owner)
                await client.send(number, "key")
            assert await client.consume(queue, push=push) == []
            await client.acknowledge([head])
            for number in (1, 2):
                (message,) = await client.consume(queue, push=push)
                assert (int(message.body), message.system_properties.queue_offset) == (number, number)
                await client.acknowledge([message])

    run(test)


@simulated
async def test_a_grpc_consumer_acknowledges_a_retry_in_the_replica_group_that_stores_it(site: Site) -> None:
    leaders = await site.session.leaders()
    async with grpc_at(site, leaders[A]) as old, grpc_at(site, leaders[B]) as new:
        await old.send(0, "key")
        assert len(await old.consume(0, push=False)) == 1
        await trio.sleep(11)
        await site.place(B)
        await old.send(1, "key")
        assert len(await new.consume(0, push=False)) == 1
        await trio.sleep(11)
        for client, body in ((old, b"0"), (new, b"1")):
            (again,) = await client.consume(0, push=False)
            assert (again.body, again.system_properties.delivery_attempt) == (body, 2)
            await client.acknowledge([again])
            assert await old.consume(0, push=False) == []
        await trio.sleep(11)
        assert [await each.consume(0, push=False) for each in (old, new)] == [[], []]


@simulated
async def test_a_retried_acknowledgement_is_confirmed_after_a_queue_has_arrived(site: Site) -> None:
    await site.place(B)
    async with grpc_at(site, (await site.session.leaders())[B]) as client:
        await client.send(0, "key")
        (message,) = await client.consume(0, push=False)
        for _ in range(2):
            await client.acknowledge([message])
