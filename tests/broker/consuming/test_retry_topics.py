"""A subscription owns its retries: no other receives them, they are deleted with it, and they follow its mode."""

from __future__ import annotations

from datetime import timedelta
from itertools import permutations

import pytest
import trio
from trio.testing import MockClock

from broker.log.requests import PutMessage
from broker.metadata.ops import OffsetsPut, PopTake, TopicPut
from broker.replica import Replica
from tests.broker.helpers.cron_schedules import CALM
from tests.broker.helpers.pop import create
from tests.broker.helpers.wildcards import bodies
from tests.broker.pop_user import PopUser
from tests.broker.support import START_MS, User, World, open_local
from tests.spec.catalog import SECRET, in_cluster
from trimq import Client, DeadLetter, Retry, Start, Suspend
from trimq.admin.accounts import rights_of
from trimq.message import pop, properties
from trimq.sim import Simulation, simulate
from trimq.wire.codes import RequestCode
from trimq.wire.headers.pop import AckHeader

LEGACY = "%RETRY%billing_eu_orders"


async def leave_a_retry(user: User, group: str, topic: str) -> PopUser:
    await create(user, topic, 1)
    await user.send(topic, topic.encode())
    consumer = PopUser(user, group, topic)
    assert len(await consumer.pop(invisible_ms=1_000)) == 1
    await trio.sleep(2)
    return consumer


@pytest.mark.trio
async def test_subscriptions_whose_names_join_alike_keep_their_retries_apart(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        owner = await leave_a_retry(user, "billing", "eu_orders")
        await create(user, "orders", 1)
        assert not await PopUser(user, "billing_eu", "orders").pop()
        await user.heartbeat("c", "billing_eu_orders", {"orders": "*"})
        assert not (await user.pull(LEGACY, 0, 0, group="billing_eu_orders")).body
        [retry] = await owner.pop()
        assert (retry.body, retry.handle.retry, retry.topic) == (b"eu_orders", pop.RETRY, LEGACY)
        assert await owner.ack(retry) == 0
        assert not await owner.pop(hold_ms=25_000)


@pytest.mark.trio
@pytest.mark.parametrize(
    ("code", "fields"),
    [(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"}), (RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})],
)
async def test_retries_are_deleted_with_their_group_and_with_their_topic(
    autojump_clock: MockClock, code: int, fields: dict[str, str]
) -> None:
    async with open_local() as (replica, user, _):
        deleted, other = await leave_a_retry(user, "g", "T"), await leave_a_retry(user, "h", "U")
        assert (await user.request(code, fields)).code == 0
        assert [each.name for each in replica.state.topics.all() if "+" in each.name] == ["%RETRY%h+U"]
        await create(user, "T", 1)
        assert (await deleted.pop(), len(await other.pop())) == ([], 1)


def consume(mq: Client, way: str, group: str):
    options = {"group": group, "start": Start.FIRST, "ordered": way.startswith("ordered")}
    return (mq.pop if way.endswith("pop") else mq.subscribe)("jobs", **options)


@simulate(seeds=1, settings=CALM(nodes=1))
async def test_a_retry_arrives_after_any_change_of_the_way_to_consume(sim: Simulation) -> None:
    async def change(before: str, after: str) -> None:
        group = f"{before}-to-{after}".replace(" ", "-")
        async with sim.client() as mq, consume(mq, before, group) as jobs, await anext(jobs):
            raise Retry(after=timedelta(seconds=5))
        await trio.sleep(12)
        async with sim.client() as mq:
            assert (await mq.admin.lag(group)).messages == 1, group
            async with consume(mq, after, group) as jobs:
                with trio.fail_after(5):
                    async with await anext(jobs) as job:
                        assert (job.body, job.topic) == (b"job", "jobs"), group
                assert await bodies(jobs, 2) == [], group
            assert (await mq.admin.lag(group)).messages == 0, group

    async with sim.client() as admin:
        await admin.admin.create_topic("jobs", queues=1)
        await admin.send("jobs", "job")
    async with trio.open_nursery() as nursery:
        for before, after in permutations(("pop", "ordered pop", "subscribe"), 2):
            nursery.start_soon(change, before, after)
        nursery.start_soon(change, "pop", "ordered subscribe")


@pytest.mark.parametrize("after", ["subscribe", "ordered subscribe", "ordered pop"])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_after_a_change_from_pop_only_the_retry_comes_again(sim: Simulation, after: str) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        for number in range(4):
            await mq.send("jobs", b"%d" % number)
        async with consume(mq, "pop", "g") as jobs:
            for _ in range(4):
                async with await anext(jobs) as job:
                    if job.body == b"0":
                        raise Retry(after=timedelta(seconds=20))
        await mq.send("jobs", b"new")
    async with sim.client() as mq, consume(mq, after, "g") as jobs:
        assert await bodies(jobs, 7) == ["new"]
        [row] = (await mq.admin.lag("g")).queues
        assert (row.messages, row.consumer_offset) == (1, 0), "a backup takes this offset"
        with trio.fail_after(20):
            async with await anext(jobs) as job:
                assert (job.body, job.attempt) == (b"0", 2)
        assert await bodies(jobs, 7) == []
        assert (await mq.admin.lag("g")).messages == 0


async def store_as_before(replica: Replica, user: User, subscriptions: dict[str, str], extra: bytes = b"") -> None:
    """Store an earlier release's state: offsets without subscription records, and retries in one shared topic."""
    admission = replica.admission
    if admission.view.topic(LEGACY.encode()) is None:
        await admission.apply([TopicPut(admission.view.tables.topics.highest + 1, LEGACY, 1, 1)])
    for group, topic in subscriptions.items():
        await create(user, topic, 1)
        await user.send(topic, topic.encode(), props={"UNIQ_KEY": topic})
        raw = b"UNIQ_KEY\x01%s\x021ST_POP_TIME\x011\x02" % topic.encode() + extra
        retry = PutMessage(LEGACY.encode(), 0, topic.encode(), raw, 0, 0, START_MS, bytes(8), 1, own=True)
        offsets = OffsetsPut([(admission.ensure_group(group).gid, admission.view.topic(topic.encode()).tid, 0, 1)])
        admission.put_batch([retry], ops=[offsets])
        await admission.settle()


@pytest.mark.trio
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    "extra", [b"", b"RETRY_TOPIC\x01other\x02__FIRST_FAILURE_MS\x011\x02"], ids=["plain", "restored"]
)
async def test_retries_under_the_legacy_name_reach_their_owners(autojump_clock, count, extra):
    subscriptions = dict([("billing", "eu_orders"), ("billing_eu", "orders")][:count])
    world = World()
    async with open_local(world) as (replica, user, _):
        await store_as_before(replica, user, subscriptions, extra)
    for expected in (1, 0):
        async with open_local(world) as (_, user, _):
            await trio.sleep(1)
            for group, topic in subscriptions.items():
                consumer = PopUser(user, group, topic)
                found = await consumer.pop()
                assert [(each.body, each.message.reconsume_times) for each in found] == [(topic.encode(), 1)] * expected
                assert [await consumer.ack(each) for each in found] == [0] * expected


@pytest.mark.trio
async def test_a_legacy_retry_is_found_behind_many_retries_of_a_deleted_group(autojump_clock):
    async with open_local() as (replica, user, _):
        await user.heartbeat("c", "billing_eu_orders", {"other": "*"})
        raw = b"RETRY_TOPIC\x01other\x02"
        own = [PutMessage(LEGACY.encode(), 0, b"own", raw, 0, 0, START_MS, bytes(8), 1, own=True) for _ in range(200)]
        replica.admission.put_batch(own)
        assert (await user.request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "billing_eu_orders"})).code == 0
        await store_as_before(replica, user, {"billing": "eu_orders"})
        await trio.sleep(2)
        assert [each.body for each in await PopUser(user, "billing", "eu_orders").pop()] == [b"eu_orders"]


@pytest.mark.trio
async def test_a_legacy_retry_that_is_in_flight_can_be_acknowledged(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        await store_as_before(replica, user, {"billing": "eu_orders"})
        now, view = replica.admission.log_time(), replica.admission.view
        gid, tid = view.group("billing").gid, view.topic(LEGACY.encode()).tid
        await replica.admission.apply([PopTake(gid, tid, 0, 1, now, now + 60_000, [0])])
        await user.send("eu_orders", b"new")
        consumer = PopUser(user, "billing", "eu_orders")
        await consumer.pop(invisible_ms=1_000)
        await trio.sleep(2)
        [new] = await consumer.pop()
        handle = pop.Handle(0, now, 60_000, 0, pop.RETRY, "broker-a", 0, 0)
        ack = AckHeader(consumer_group="billing", topic=LEGACY, queue_id=0, extra_info=str(handle), offset=0)
        assert (await user.request(RequestCode.ACK_MESSAGE, ack.to_ext())).code == 0
        assert (new.handle.offset, replica.state.pop.invisible) == (0, 1)
        assert (await consumer.ack(new), replica.state.pop.invisible) == (0, 0)


@pytest.mark.parametrize("outcome", [Retry, Suspend])
@pytest.mark.parametrize("idle_s", [0, 12])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_a_reader_of_dead_letters_gets_its_retry_after_a_change_to_push(sim, outcome, idle_s):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "job")
        async with consume(mq, "pop", "g") as jobs, await anext(jobs):
            raise DeadLetter("no")
        async with mq.pop("%DLQ%g", group="reader", start=Start.FIRST) as letters, await anext(letters):
            raise outcome(after=timedelta(seconds=5))
        await trio.sleep(idle_s)
        async with mq.subscribe("%DLQ%g", group="reader", max_attempts=1) as letters:
            assert len(await bodies(letters, 30)) == 1
        assert (await mq.admin.lag("reader")).messages == 0


@simulate(seeds=1, settings=CALM(nodes=1))
async def test_a_push_consumer_dead_letters_a_retry_whose_last_pop_timed_out(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "job")
        async with mq.pop("jobs", group="g", start=Start.FIRST, invisible=2, max_attempts=1) as jobs:
            await anext(jobs)
            await trio.sleep(4)
        async with mq.subscribe("jobs", group="g", max_attempts=1) as jobs:
            assert await bodies(jobs, 10) == []
        async with mq.admin.dead_letters("g") as letters:
            assert [letter.attempts async for letter in letters.read()] == [1]


@pytest.mark.parametrize("before", ["subscribe", "pop"])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_a_reader_of_dead_letters_gets_its_retry_and_a_redrive_after_a_change_to_pop(sim, before):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "job")
        async with consume(mq, "pop", "g") as jobs, await anext(jobs):
            raise DeadLetter("no")
        async with getattr(mq, before)("%DLQ%g", group="reader", start=Start.FIRST) as letters, await anext(letters):
            raise Retry(after=timedelta(seconds=5))
        async with mq.subscribe("%DLQ%g", group="reader") as letters:
            assert await bodies(letters, 2) == []
        await trio.sleep(6)
        assert (await mq.admin.lag("reader", "%DLQ%g")).messages == 1
        async with mq.pop("%DLQ%g", group="reader") as letters:
            with trio.fail_after(30):
                async with await anext(letters):
                    raise DeadLetter("not this time")
            async with mq.admin.dead_letters("reader") as own:
                assert [done.error async for done in own.redrive()] == [None]
            assert len(await bodies(letters, 30)) == 1


@in_cluster
async def test_a_push_readers_redrive_needs_neither_the_first_group_nor_its_topic(cluster, mq, a, b):
    async def redrive(client):
        async with client.admin.dead_letters("reader") as letters:
            assert [done.error async for done in letters.redrive([each async for each in letters.read()])] == [None]

    async def delivered():
        async with mq.subscribe("other", group="reader") as letters:
            return len(await bodies(letters, 5))

    for topic in "jobs", "other":
        await mq.admin.create_topic(topic, queues=1)
    await mq.admin.create_account("ops", secret=SECRET, rights=rights_of(read=["jobs"], use=["reader"]))
    await mq.send("jobs", "job")
    async with consume(mq, "pop", "first") as jobs, await anext(jobs):
        raise DeadLetter("no")
    async with mq.subscribe("%DLQ%first", group="reader", start=Start.FIRST) as letters, await anext(letters):
        raise DeadLetter("not this time")
    await trio.sleep(2)
    async with cluster.connect("ops") as limited:
        await redrive(limited)
        assert await delivered() == 1
        await mq.admin.delete_group("first")
        await redrive(limited)
        assert await delivered() == 1
    await redrive(mq)
    await mq.admin.delete_topic("jobs")
    assert await delivered() == 1


@pytest.mark.parametrize(("claimed", "topic"), [(b"%DLQ%g", b"%DLQ%g"), (b"payments", b"own")])
def test_a_retry_can_claim_only_a_dead_letter_topic_beside_its_origin(claimed, topic):
    assert properties.read_from(b"RETRY_TOPIC\x01own\x02__RETRIED_DLQ\x01%b\x02" % claimed) == topic


@pytest.mark.parametrize(
    ("before", "outcome"), [("subscribe", Retry), ("pop", Retry), ("pop", Suspend), ("ordered pop", Retry)]
)
@pytest.mark.parametrize("clean", ["true", "false"])
@pytest.mark.parametrize("joins_first", [True, False])
@simulate(seeds=1, settings=CALM(nodes=1))
async def test_a_deleted_groups_retries_do_not_pass_for_legacy_retries(sim, before, outcome, clean, joins_first):
    async def billed():
        async with consume(mq, "subscribe", "billing") as jobs:
            return await bodies(jobs, 30)

    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "job")
        earlier = await billed() if joins_first else []
        async with consume(mq, before, "billing_jobs") as failing, await anext(failing):
            raise outcome(after=timedelta(seconds=1))
        async with consume(mq, "subscribe", "billing_jobs") as failing, await anext(failing):
            raise Retry(after=timedelta(seconds=10))
        ext = {"groupName": "billing_jobs", "cleanOffset": clean}
        await mq.admin.session.request("broker-a", RequestCode.DELETE_SUBSCRIPTIONGROUP, ext)
        assert earlier + await billed() == ["job"]


@in_cluster
async def test_a_groups_retry_topic_passes_to_no_other_account_at_any_stage_of_its_deletion(cluster, mq, a, b):
    for account, topic, group in ("one", "jobs", "billing"), ("two", "pay", "billing_jobs"):
        await mq.admin.create_topic(topic, queues=1)
        await mq.admin.create_account(account, secret=SECRET, rights=rights_of(read=[topic], use=[group]))
    await mq.send("pay", "private")
    options = {"group": "billing_jobs", "start": Start.FIRST}
    async with cluster.connect("one") as one, cluster.connect("two") as two, consume(one, "pop", "billing") as jobs:
        for way, ordered in (two.pop, True), (two.pop, False), (two.subscribe, False):
            async with way("pay", ordered=ordered, **options) as failing, await anext(failing):
                raise Retry(after=timedelta(seconds=1))
        for clean in "false", "true":
            for target in "broker-a", "broker-b":
                ext = {"groupName": "billing_jobs", "cleanOffset": clean}
                await mq.admin.session.request(target, RequestCode.DELETE_SUBSCRIPTIONGROUP, ext)
            assert await bodies(jobs, 10) == []
        assert await mq.admin.session.route("%RETRY%billing_jobs") is None
        async with two.subscribe("pay", **options) as again:
            assert await bodies(again, 10) == ["private"]
