"""A held pop's lease shares the entry that stores its message, and an acknowledgement shares the next write's."""

import random
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from broker.config import Strategy
from broker.log.leader_term import LINGER_S
from tests.broker.helpers.pop import committed, send
from tests.broker.machines import open_cluster, open_master_slave
from tests.broker.pop_user import PopUser
from tests.broker.support import open_user
from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq.message.properties import PRIORITY
from trimq.wire.codes import RequestCode
from trimq.wire.pop import ack_request, hide_request


class Stage:
    def __init__(self, cluster, leader, user, nursery):
        self.cluster, self.leader, self.user, self.nursery = cluster, leader, user, nursery
        self.consumer, self.popped = PopUser(user, "g", "T"), []

    @property
    def entries(self):
        return self.leader.replica().state.applied_index

    @property
    def bodies(self):
        return [each.body for each in self.popped]

    def delay_a_sync(self, node):
        self.cluster.world.disk(f"n{node.number}/broker-a").stall("sync", 0.25, times=1)

    async def hold(self, count=32, **fields):
        async def pop():
            response = await self.consumer.request(count, hold_ms=2_500, **fields)
            self.popped += self.consumer.taken(response) if response.code == 0 else []

        self.nursery.start_soon(pop)
        await trio.sleep(0.1)

    async def ack(self, popped, *, may_wait):
        request, began = ack_request("g", "T", popped.handle, may_wait=may_wait), trio.current_time()
        assert (await self.user.request(request.code, request.ext)).code == 0
        return trio.current_time() - began


@asynccontextmanager
async def staged(attributes="", opened=open_cluster):
    async with opened() as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user, trio.open_nursery() as nursery:
            topic = {"topic": "T", "readQueueNums": "4", "writeQueueNums": "4", "perm": "6", "attributes": attributes}
            assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, topic)).code == 0
            stage = Stage(cluster, leader, user, nursery)
            assert await stage.consumer.pop() == []
            await trio.sleep(5)
            yield stage


@pytest.mark.trio
async def test_a_message_and_its_lease_are_one_entry(autojump_clock):
    async with staged() as stage:
        await stage.hold()
        before = stage.entries
        await send(stage.consumer, 1)
        await trio.sleep(0.1)
        assert (stage.bodies, stage.entries - before) == ([b"0"], 1)
        assert await stage.consumer.pop() == []


@pytest.mark.trio
async def test_the_lease_outlasts_its_leader(autojump_clock):
    async with staged() as stage:
        await stage.hold()
        await send(stage.consumer, 1)
        await trio.sleep(0.1)
        await stage.leader.kill()
        async with open_user(stage.cluster.world, (await stage.cluster.ready()).replica().address) as user:
            consumer = PopUser(user, "g", "T")
            assert await consumer.pop() == []
            assert await consumer.ack(stage.popped[0]) == 0
            await trio.sleep(0.1)
            assert await committed(consumer, 0) == 1


@pytest.mark.trio
async def test_nothing_is_delivered_before_its_commit(autojump_clock):
    async with staged() as stage:
        await stage.hold()
        for node in stage.cluster.followers():
            await node.kill()
        assert (await stage.user.send("T", b"0")).code != 0
    assert stage.bodies == []


@pytest.mark.trio
async def test_a_lease_that_ends_before_its_message_can_be_read_loses_nothing(autojump_clock):
    async with staged() as stage:
        await stage.hold(invisible_ms=1)
        stage.delay_a_sync(stage.leader)
        await send(stage.consumer, 1)
        await trio.sleep(15)
        assert stage.bodies == [b"0"]
        assert [each.body for each in await stage.consumer.pop()] == [b"0"]


@pytest.mark.trio
@pytest.mark.parametrize("is_released", [False, True])
async def test_the_leaders_disk_delays_no_delivery(autojump_clock, is_released):
    async with staged() as stage:
        await stage.hold()
        stage.delay_a_sync(stage.leader)
        await send(stage.consumer, 1)
        await trio.sleep(0.01)
        (popped,) = stage.popped
        request = (
            hide_request("g", "T", popped.handle, 0, release=True)
            if is_released
            else ack_request("g", "T", popped.handle)
        )
        assert (await stage.user.request(request.code, request.ext)).code == 0
        assert [each.body for each in await stage.consumer.pop(hold_ms=2_000)] == [b"0"] * is_released


@pytest.mark.trio
async def test_a_master_delivers_only_what_all_slaves_in_sync_have(autojump_clock):
    async with staged(opened=partial(open_master_slave, Strategy.SYNC)) as stage:
        await stage.hold()
        stage.cluster.world.disk("n2/broker-a").stall("write", 0.25, times=1)
        await send(stage.consumer, 1)
        await trio.sleep(0.1)
        assert stage.bodies == []
        await trio.sleep(0.5)
        assert stage.bodies == [b"0"]


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("handlers", [4, 7])
def test_two_pops_take_no_more_than_the_free_handlers(handlers, seed):
    started, rng = [], random.Random(seed)

    async def work(message):
        started.append(message.text)
        await trio.sleep(5)

    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        async with (
            cluster.connect() as other,
            trio.open_nursery() as nursery,
            mq.pop("t", group="g") as first,
            other.pop("t", group="g") as second,
        ):
            for consumer in first, second:
                nursery.start_soon(partial(consumer.run, work, concurrency=handlers))
            await trio.sleep(1)
            for number in range(2 * handlers):
                nursery.start_soon(mq.send, "t", str(number))
                await trio.sleep(rng.expovariate(200))
            await trio.sleep(0.1)
            assert len(started) == 2 * handlers

    scenario()


@pytest.mark.trio
@pytest.mark.parametrize("timestamp", [-1, 1 << 50])
async def test_a_skip_passes_what_is_leased_but_not_visible(autojump_clock, timestamp):
    async with staged() as stage:
        await stage.hold()
        stage.delay_a_sync(stage.leader)
        await send(stage.consumer, 1)
        skip = {"group": "g", "topic": "T", "timestamp": str(timestamp), "isForce": "true"}
        assert (await stage.user.request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, skip)).code == 0
        assert await stage.consumer.pop() == []


@pytest.mark.trio
async def test_a_reset_to_a_time_passes_what_is_leased_but_not_visible(autojump_clock):
    async with staged() as stage:
        await stage.hold()
        stage.delay_a_sync(stage.leader)
        await send(stage.consumer, 1)
        await trio.sleep(0.02)
        between = stage.leader.replica().admission.view.log_time + 10
        stage.nursery.start_soon(partial(send, stage.consumer, 1, first=1))
        await trio.sleep(0.01)
        reset = {"group": "g", "topic": "T", "timestamp": str(between), "isForce": "true"}
        assert (await stage.user.request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == 0
        await trio.sleep(1)
        assert [each.body for each in await stage.consumer.pop()] == [b"1"]


@pytest.mark.trio
async def test_a_filter_applies(autojump_clock):
    async with staged() as stage:
        await stage.hold(exp="wanted", exp_type="TAG")
        await send(stage.consumer, 1, queues=1, tag="other")
        await trio.sleep(0.1)
        before = stage.entries
        await send(stage.consumer, 1, queues=1, first=1, tag="wanted")
        await trio.sleep(0.1)
        assert (stage.bodies, stage.entries - before) == ([b"1"], 1)


@pytest.mark.trio
async def test_no_message_overtakes_an_uncommitted_one_of_a_higher_priority(autojump_clock):
    async with staged("+message.type=PRIORITY") as stage:

        async def send_with(priority):
            assert (await stage.user.send("T", b"%d" % priority, props={PRIORITY: str(priority)})).code == 0

        for node in stage.cluster.followers():
            stage.delay_a_sync(node)
        stage.nursery.start_soon(send_with, 3)
        await trio.sleep(0.05)
        await stage.hold(1)
        await send_with(0)
        await trio.sleep(0.1)
        assert stage.bodies == [b"3"]


@pytest.mark.trio
async def test_an_acknowledgement_waits_briefly_for_another_write(autojump_clock):
    async with staged() as stage:
        await send(stage.consumer, 3)
        first, second, third = await stage.consumer.pop()
        assert await stage.ack(first, may_wait=False) < LINGER_S / 2
        assert await stage.ack(second, may_wait=True) == pytest.approx(LINGER_S)
        await trio.sleep(0.1)
        before = stage.entries
        stage.nursery.start_soon(lambda: stage.ack(third, may_wait=True))
        await trio.sleep(LINGER_S / 2)
        await send(stage.consumer, 1, first=3)
        await trio.sleep(0.1)
        assert await committed(stage.consumer, third.handle.queue) == 1
        assert stage.entries - before == 1


@pytest.mark.parametrize("order", [{"order": True}, {"order": True, "by_key": True}])
@pytest.mark.trio
async def test_an_acknowledgement_that_a_lane_waits_for_does_not(autojump_clock, order):
    async with staged() as stage:
        await send(stage.consumer, 1)
        (popped,) = await stage.consumer.pop(**order)
        assert await stage.ack(popped, may_wait=True) < LINGER_S / 2
