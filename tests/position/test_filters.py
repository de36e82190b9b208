"""What one live member's filter accepts is not finished by another's."""

from datetime import timedelta
from functools import partial

import pytest
import trio

from broker.topics.queue import Queue
from tests.broker.support import User
from tests.client.helpers.clusters import in_cluster, restart
from tests.position.consumers import MODES, drain, running
from tests.spec.deployment import Setup
from trimq import Retry, Sql, Start, Tag
from trimq.remoting.client import open_remoting_client

FILTERS = {
    "tags": (Tag("paid"), Tag("paid || refunded")),
    "everything": (Tag("paid"), Tag()),
    "equal hashes": (Tag("paid || sFfunded"), Tag("paid || refunded")),
    "conditions": (Sql("kind = 'paid'"), Sql("kind <> 'viewed'")),
}


@pytest.mark.parametrize("filters", FILTERS)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("widens", [True, False])
def test_a_rolling_deployment_loses_nothing(widens, mode, filters):
    narrow, wide = FILTERS[filters]
    at_narrow, at_wide = [], []

    def member(mq, wanted, got):
        async def take(message):
            got.append(message.text)

        return running(mq, mode, take, filter=wanted, start=Start.FIRST)

    async def send(mq):
        for number in range(12):
            for kind in "viewed", "refunded", "paid":
                await mq.send("t", f"{kind} {number}", tag=kind, properties={"kind": kind}, order_key=str(number))
        await trio.sleep(30)

    @in_cluster(property_filter=True)
    async def scenario(cluster, mq):
        members = [(narrow, at_narrow), (wide, at_wide)]
        old, new = members if widens else reversed(members)
        async with cluster.connect() as other, member(mq, *new):
            async with member(other, *old):
                await trio.sleep(25)
                await send(mq)
            await trio.sleep(45)
            assert (await mq.admin.lag("g")).messages == 0

    scenario()
    assert all(text.startswith("paid") for text in at_narrow)
    counts = {kind: sum(text.startswith(kind) for text in at_narrow + at_wide) for kind in ("paid", "refunded")}
    assert counts["paid"] == 12
    assert counts["refunded"] == 12 or not widens


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("event", ["nothing", "restart", "retries"])
def test_what_only_one_member_accepts_is_owed_until_it_has_run(event, mode):
    finished = []

    async def take(message):
        if event == "retries" and message.attempt == 1:
            raise Retry(after=timedelta(seconds=2))
        finished.append(message.text)

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        narrow, wide = FILTERS["tags"]
        async with cluster.connect() as other, running(mq, mode, take, filter=wide, start=Start.FIRST):
            async with running(other, mode, take, filter=narrow, start=Start.FIRST):
                await mq.send("t", "first", tag="viewed")
                await trio.sleep(25)
                for number in range(12):
                    await mq.send("t", str(number), tag="refunded", order_key=str(number))
                for _ in range(4 * (event == "restart")):
                    await cluster.sim.nodes[0].stop()
                    await cluster.sim.nodes[0].start()
                    await trio.sleep(5)
                await trio.sleep(30)
                assert (await mq.admin.lag("g")).messages == 12 - len(finished)
            await trio.sleep(45)

    scenario()
    assert sorted(finished, key=int) == [str(number) for number in range(12)]


@pytest.mark.parametrize("mode", ["push", "pop"])
@pytest.mark.parametrize("lacks", ["the tag", "the topic"])
def test_a_retry_goes_to_a_member_that_accepts_it(lacks, mode):
    at_old, finished = [], []

    async def old_handler(message):
        at_old.append(message.text)

    async def new_handler(message):
        if message.attempt == 1:
            raise Retry(after=timedelta(seconds=20))
        finished.append(message.text)

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        narrow, wide = FILTERS["tags"]
        await mq.admin.create_topic("other", queues=1)
        topic = "t" if lacks == "the tag" else "other"
        async with cluster.connect() as later, running(later, mode, new_handler, filter=wide, start=Start.FIRST):
            await mq.send("t", "text", tag="refunded")
            await trio.sleep(5)
            async with running(mq, mode, old_handler, topic, filter=narrow):  # its id gets the retry queue
                await trio.sleep(40)
            await trio.sleep(45)

    scenario()
    assert (at_old, finished) == ([], ["text"])


@pytest.mark.parametrize("mode", MODES)
def test_what_differing_conditions_have_skipped_is_there_after_a_reset(mode):
    async def ignore(message):
        pass

    @in_cluster(groups=1, property_filter=True)
    async def scenario(cluster, mq):
        narrow, wide = FILTERS["conditions"]
        async with (
            cluster.connect() as other,
            running(mq, mode, ignore, filter=wide, start=Start.FIRST),
            running(other, mode, ignore, filter=narrow, start=Start.FIRST),
        ):
            await trio.sleep(5)
            await mq.send("t", "text", properties={"kind": "viewed"})
            await trio.sleep(35)
        await mq.admin.reset("g", "t", to=Start.FIRST)
        assert [message.text for message in await drain(mq, mode)] == ["text"]

    scenario()


@pytest.mark.parametrize("mode", MODES)
def test_reads_that_the_former_leader_forwards_skip_nothing(mode):
    finished = []

    async def take(message):
        finished.append(int(message.text))

    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        narrow, wide = FILTERS["tags"]
        async with cluster.connect() as other, running(mq, mode, take, filter=wide, start=Start.FIRST):
            async with running(other, mode, take, filter=narrow, start=Start.FIRST), trio.open_nursery() as nursery:
                await trio.sleep(5)
                for number in range(100):
                    if number % 40 == 10:
                        nursery.start_soon(mq.admin.transfer_leader, "broker-a")
                    tag = "refunded" if number % 2 else "paid"
                    nursery.start_soon(partial(mq.send, "t", str(number), tag=tag, order_key=str(number)))
                    await trio.sleep(0.005 if number % 40 else 1)
            await trio.sleep(25)

    scenario()
    assert set(finished) == set(range(100))


@pytest.mark.parametrize("mode", MODES)
def test_a_member_that_waits_at_a_message_on_disk_does_not_spin(mode, monkeypatch):
    reads = []
    fetch = Queue.fetch
    monkeypatch.setattr(Queue, "fetch", lambda *given, **named: reads.append(1) or fetch(*given, **named))

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=1)
        async with open_remoting_client(cluster.sim.clients()) as client:
            wide = User(client, f"{cluster.sim.nodes[0].ip}:10911")
            await wide.heartbeat("~wide", "g", {"t": "paid || refunded"})
            await mq.send("t", "text", tag="refunded")
            await restart(cluster)
            await wide.heartbeat("~wide", "g", {"t": "paid || refunded"})
            assert not await drain(mq, mode, 5, filter=Tag("paid"), start=Start.FIRST)

    scenario()
    assert 0 < len(reads) < 20


@in_cluster(groups=1)
async def test_nothing_waits_for_a_stopped_pop_member_or_stops_a_tool(cluster, mq):
    narrow, wide = FILTERS["tags"]
    got = []

    async def take(message):
        got.append(message.text)

    await mq.admin.create_topic("t", queues=1)
    async with (
        cluster.connect() as other,
        cluster.connect() as tool,
        running(mq, "pop", take, filter=wide) as old,
        running(other, "pop", take, filter=narrow),
        tool.pull(group="g") as reader,
    ):
        await trio.sleep(5)
        await mq.send("t", "taken", tag="refunded")
        queue = (await mq.send("t", "unwanted", tag="viewed")).queue
        assert len((await reader.read(queue, 0, filter=Tag("viewed"))).messages) == 1
        await trio.sleep(5)
        old.stop()
        await trio.sleep(40)  # its last poll has ended
        for tag in "refunded", "paid":
            await mq.send("t", tag, tag=tag)
        await trio.sleep(5)
        assert got == ["taken", "paid"]
