"""A held pop's lease shares the entry that stores its message, and an acknowledgement shares the next write's."""

from contextlib import asynccontextmanager

import pytest
import trio

from broker.log.leader_term import LINGER_S
from tests.broker.helpers.pop import committed, send
from tests.broker.machines import open_cluster
from tests.broker.pop_user import PopUser
from tests.broker.support import open_user
from trimq.message.properties import PRIORITY
from trimq.wire.codes import RequestCode
from trimq.wire.pop import ack_request

pytestmark = pytest.mark.trio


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
async def staged(attributes=""):
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user, trio.open_nursery() as nursery:
            topic = {"topic": "T", "readQueueNums": "4", "writeQueueNums": "4", "perm": "6", "attributes": attributes}
            assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, topic)).code == 0
            stage = Stage(cluster, leader, user, nursery)
            assert await stage.consumer.pop() == []
            await trio.sleep(5)
            yield stage


async def test_a_message_and_its_lease_are_one_entry(autojump_clock):
    async with staged() as stage:
        await stage.hold()
        before = stage.entries
        await send(stage.consumer, 1)
        await trio.sleep(0.1)
        assert (stage.bodies, stage.entries - before) == ([b"0"], 1)
        assert await stage.consumer.pop() == []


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


async def test_nothing_is_delivered_before_its_commit(autojump_clock):
    async with staged() as stage:
        await stage.hold()
        for node in stage.cluster.followers():
            await node.kill()
        assert (await stage.user.send("T", b"0")).code != 0
    assert stage.bodies == []


async def test_a_lease_that_ends_before_its_message_can_be_read_loses_nothing(autojump_clock):
    async with staged() as stage:
        await stage.hold(invisible_ms=1)
        stage.delay_a_sync(stage.leader)
        await send(stage.consumer, 1)
        assert stage.bodies == [], "its followers have committed it, but the leader cannot serve it yet"
        await trio.sleep(15)
        assert stage.bodies == [b"0"]
        assert [each.body for each in await stage.consumer.pop()] == [b"0"]


async def test_a_filter_applies(autojump_clock):
    async with staged() as stage:
        await stage.hold(exp="wanted", exp_type="TAG")
        await send(stage.consumer, 1, queues=1, tag="other")
        await trio.sleep(0.1)
        before = stage.entries
        await send(stage.consumer, 1, queues=1, first=1, tag="wanted")
        await trio.sleep(0.1)
        assert (stage.bodies, stage.entries - before) == ([b"1"], 1)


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
async def test_an_acknowledgement_that_a_lane_waits_for_does_not(autojump_clock, order):
    async with staged() as stage:
        await send(stage.consumer, 1)
        (popped,) = await stage.consumer.pop(**order)
        assert await stage.ack(popped, may_wait=True) < LINGER_S / 2
