"""Producers, consumers and tables while their topic is deleted and created again."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from tests.broker.helpers.logical_queues import A, B, Site
from tests.client.helpers.clusters import in_cluster, stored
from trimq import Client, Message, Received, Start
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.sim import SimSettings, Simulation, simulate
from trimq.sim.cluster import CLIENT_IP
from trimq.wire.codes import RequestCode

simulated = simulate(
    seeds=1,
    settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, groups=2, broker={"admin_allow": (CLIENT_IP,)}),
)


async def create(site: Site, owner: str | None = None, **kind: bool) -> None:
    """Create T, after deleting it. With an `owner` it has a logical queue."""
    for group in (A, B):
        await site.request(group, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    await (site.place(owner) if owner else site.mq.admin.create_topic("T", queues=1, groups=[A], **kind))
    await site.mq.instance.routes.refresh("T")


async def send(mq: Client, body: str, count: int) -> None:
    for number in range(count):
        await mq.send("T", f"{body}{number}")


async def take(consumer: AsyncIterator[Received]) -> list[str]:
    """Return the bodies that arrive until there is a pause."""
    bodies = []
    while True:
        with trio.move_on_after(4) as pause:
            message = await anext(consumer)
        if pause.cancelled_caught:
            return bodies
        async with message:
            bodies.append(message.body.decode())


NEW = [f"new{number}" for number in range(4)]


@pytest.mark.parametrize("mode", ["push", "ordered", "broadcast", "pop", "follow"])
@simulated
async def test_a_running_consumer_gets_all_messages_of_the_successor(sim: Simulation, mode: str) -> None:
    async with sim.client() as mq, mq.pull() as reader:
        site = Site(sim, mq, None)
        await create(site)
        options = {"ordered": {"ordered": True}, "broadcast": {"mode": "broadcast"}}.get(mode, {})
        async with (mq.pop if mode == "pop" else mq.subscribe)("T", group="g", **options) as opened:
            consumer = reader.iterate("T", follow=True) if mode == "follow" else opened
            await send(mq, "old", 2)
            assert await take(consumer) == ["old0", "old1"]
            await create(site)
            await send(mq, "new", 4)  # more than before, so that the old offset lies inside the new queue
            assert await take(consumer) == NEW


@simulated
async def test_a_logical_queue_keeps_its_identity_through_a_move_but_not_through_a_deletion(sim: Simulation) -> None:
    async with sim.client() as mq:
        site = Site(sim, mq, None)
        await create(site, A)
        async with mq.subscribe("T", group="g", mode="broadcast", start=Start.FIRST) as consumer:
            await send(mq, "old", 1)
            assert await take(consumer) == ["old0"]
            await site.place(B)
            await send(mq, "moved", 1)
            assert await take(consumer) == ["moved0"]
            await create(site, B)
            async with sim.client() as other:
                await send(other, "new", 4)
            assert await take(consumer) == NEW


@simulated
async def test_an_offsets_file_does_not_skip_messages_of_the_successor(
    sim: Simulation, tmp_path: Path, monkeypatch
) -> None:
    async def inline(function, *args, **_options):  # the simulated clock would not wait for a thread
        return function(*args)

    monkeypatch.setattr("anyio.to_thread.run_sync", inline)
    options = {"group": "g", "mode": "broadcast", "start": Start.FIRST, "offsets_file": tmp_path / "offsets"}
    async with sim.client() as mq:
        site = Site(sim, mq, None)
        for body, count in (("old", 2), ("new", 4)):
            await create(site)
            await send(mq, body, count)
            async with mq.subscribe("T", **options) as consumer:
                assert len(await take(consumer)) == count


@simulated
async def test_a_position_in_the_deleted_topic_is_not_committed(sim: Simulation) -> None:
    async with sim.client() as mq, mq.pull(group="g") as reader:
        site = Site(sim, mq, None)
        await create(site)
        await send(mq, "old", 2)
        (queue,) = await reader.queues("T")
        uid = (await reader.read_stored(queue, 0, uid=0)).uid
        await create(site)
        await send(mq, "new", 4)
        with pytest.raises(TrimqError, match="earlier, deleted topic"):
            await site.api.commit("g", queue, 2, uid=uid)
        assert await reader.committed(queue) is None


@pytest.mark.parametrize("call", ["sync", "put"])
@simulated
async def test_a_table_raises_instead_of_mixing_two_topics(sim: Simulation, call: str) -> None:
    async with sim.client() as mq:
        site = Site(sim, mq, None)
        await create(site, compacted=True)
        async with mq.table("T") as table:
            await table.put("old", "1")
            await create(site, compacted=True)
            await mq.send("T", "1", keys=["new"])
            with pytest.raises(BadRequest, match=r"the topic of .* was deleted and recreated"):
                await (table.sync() if call == "sync" else table.put("more", "1"))
            assert dict(table) == {"old": b"1"}


@simulated
async def test_a_running_producer_goes_on_when_the_successor_has_fewer_queues(sim: Simulation) -> None:
    async with sim.client() as mq, sim.client() as operator:
        await operator.admin.create_topic("T", queues=4, groups=[A])
        await send(mq, "old", 4)
        await trio.sleep(65)  # its route is no longer refreshed often
        await create(Site(sim, operator, None))
        assert [(await mq.send("T", "new")).offset for _ in range(4)] == [0, 1, 2, 3]
        await trio.sleep(1)
        assert {(await mq.send("T", "new", order_key=key)).queue.id for key in "abcd"} == {0}


async def recreate_as(site: Site, logical: bool, queues: int) -> None:
    for group in (A, B):
        await site.request(group, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    await (site.place(*[A] * queues) if logical else site.mq.admin.create_topic("T", queues=queues, groups=[A]))


@pytest.mark.parametrize(("before", "after"), [(False, True), (True, False), (False, False), (True, True)])
@simulated
async def test_a_running_producer_reroutes_refused_messages_once_and_in_order(
    sim: Simulation, before: bool, after: bool
) -> None:
    async with sim.client() as mq, mq.producer(max_in_flight=20) as producer, sim.client() as operator:
        site = Site(sim, operator, None)
        await recreate_as(site, before, 4)
        await producer.send(Message(topic="T", body=b"old"))
        await trio.sleep(65)  # its route is no longer refreshed often
        await recreate_as(site, after, 2)
        async with producer.stream() as stream:
            for number in range(120):
                key = f"key{number % 12}" if number % 12 else None
                await stream.send(Message(topic="T", body=b"%d" % number, order_key=key))
        async with sim.client() as other, other.pull() as reader:
            stored = [(int(each.body), each.queue) async for each in reader.iterate("T")]
        assert sorted(number for number, _ in stored) == list(range(120))
        for key in range(1, 12):
            numbers, queues = zip(*(each for each in stored if each[0] % 12 == key), strict=True)
            assert (list(numbers), len(set(queues))) == (sorted(numbers), 1)


@simulated
async def test_a_batch_is_rerouted_whole_and_an_explicit_queue_is_not(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer, sim.client() as operator:
        site = Site(sim, operator, None)
        await recreate_as(site, False, 1)
        old = (await producer.send(Message(topic="T", body=b"old"))).queue
        await trio.sleep(65)
        await recreate_as(site, True, 2)
        receipts = await producer.send_batch([Message(topic="T", body=b"new") for _ in range(3)])
        assert [(each.queue, each.offset) for each in receipts] == [(receipts[0].queue, n) for n in range(3)]
        with pytest.raises(BadRequest, match="has logical queues"):
            await producer.send(Message(topic="T", body=b"new"), queue=old)


@pytest.mark.parametrize("kind", ["idempotency key", "atomic"])
def test_keys_do_not_wait_for_a_replica_group_that_no_longer_has_the_topic(kind):
    @in_cluster()
    async def scenario(cluster, mq):
        async def send(key):
            if kind == "atomic":
                await producer.send_atomic([Message.of("t", key, order_key=key)])
            else:
                await producer.send(Message.of("t", key, idempotency_key=key))

        async with cluster.connect() as other, other.producer() as producer:
            await send("0")
            await mq.admin.delete_topic("t")
            with pytest.raises(NoRoute):
                await send("0")
            await mq.admin.create_topic("t", queues=2, groups=[B])
            await trio.sleep(1)
            for key in "01234567":
                await send(key)
        assert await stored(mq) == list("01234567")

    scenario()
