"""Subscriptions: where a group starts in queues without an offset, and how records reach other replica groups."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.metadata.new_topics import NEW_MS
from broker.metadata.ops import OffsetsPut, tid_of
from broker.metadata.state import GroupState
from tests.broker.helpers.cron_schedules import CALM
from tests.broker.helpers.first_offset import reported
from tests.broker.helpers.pop import create
from tests.broker.helpers.wildcards import bodies
from tests.broker.support import User, World, open_local
from trimq import Queue
from trimq.sim import Simulation, simulate
from trimq.wire.codes import RequestCode


async def fill(user: User, queues: range, count: int = 2) -> None:
    for queue in queues:
        for number in range(count):
            assert (await user.send("T", b"%d" % number, queue=queue)).code == 0


@simulate(seeds=1, settings=CALM())
async def test_a_queue_that_is_added_while_a_group_is_offline_is_read_from_its_first_message(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("orders", queues=1)
        await mq.send("orders", "before the group")
        await trio.sleep(1)
        async with sim.client() as app, app.subscribe("orders", group="g"):
            pass
        await mq.admin.create_topic("orders", queues=2)
        await sim.leader("broker-a").kill()
    async with sim.client() as mq:
        for number in range(4):
            await mq.send("orders", str(number))
        async with mq.pull(group="g") as reader:
            assert await reader.committed(Queue("orders", "broker-a", 1)) is None
        async with mq.subscribe("orders", group="g") as consumer:
            assert await bodies(consumer, 3) == ["0", "1", "2", "3"]


@simulate(seeds=1, settings=CALM())
async def test_a_purged_queue_is_young_only_while_its_topic_is_new(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("orders", queues=1)
        await mq.send("orders", "purged")
        await mq.admin.purge_topic("orders")
        await mq.send("orders", "kept")
        state, restored = sim.leader("broker-a").replicas()[0].state, GroupState()
        restored.restore(state.snapshot()())
        assert restored.new_topics.position(state.topics.get(b"orders").tid, state.log_time) is not None
        await sim.leader("broker-a").kill()
        async with mq.pop("orders", group="early") as consumer:
            assert await bodies(consumer, 3) == ["kept"]
        for node in sim.nodes:
            node.clock.jump_ms += NEW_MS
        async with mq.pop("orders", group="late") as consumer:
            assert await bodies(consumer, 3) == []


@pytest.mark.trio
async def test_rocketmq_clients_start_where_the_subscription_does(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.topics.queue.YOUNG_BYTES", 0)
    world = World()
    async with open_local(world) as (_, user, _):
        await create(user, "T", 2)
        await fill(user, range(2))
        await user.heartbeat("c", "g", {"T": "*"})
        assert await reported(user, "T") is None
        await user.pull("T", 0, 2)
        await create(user, "T", 3)
        await fill(user, range(3))
        await trio.sleep(2)
    async with open_local(world) as (_, user, _):
        assert [await reported(user, "T", queue) for queue in range(3)] == [2, 2, 0]
        assert [await reported(user, "T", queue, default=False) for queue in range(3)] == [2, None, 0]
        assert await reported(user, "T", 2, group="other") is None


@pytest.mark.trio
async def test_offsets_without_a_record_imply_a_subscription(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        await create(user, "T", 2)
        await fill(user, range(2))
        gid, topic = replica.admission.ensure_group("g").gid, replica.state.topics.get(b"T")
        assert await reported(user, "T", 1, default=False) is None
        await replica.admission.apply([OffsetsPut([(gid, topic.tid, 0, 2)])])  # all that an earlier release stores
        assert await reported(user, "T", 1, default=False) == 0
        await user.heartbeat("c", "g", {"T": "paid"})
        await user.pull("T", 0, 2, own=False)
        await trio.sleep(2)
        stored = replica.state.tables.subscriptions.get(gid, "T")
        assert (stored.expression, stored.start_of(1)) == ("paid", 0)


@pytest.mark.trio
async def test_a_clone_gets_the_backlog_of_queues_that_its_source_has_not_started(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        await create(user, "T", 1)
        await user.heartbeat("c", "g", {"T": "*"})
        await user.pull("T", 0, 0)
        await create(user, "T", 2)
        await fill(user, range(2))
        await trio.sleep(2)
        assert (await user.request(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "g", "destGroup": "h"})).code == 0
        assert [await reported(user, "T", queue, group="h", default=False) for queue in range(2)] == [0, 0]


@pytest.mark.trio
async def test_a_clone_does_not_read_the_retry_topics_of_its_source(autojump_clock: MockClock) -> None:
    own, deliberate = ["%RETRY%g", "%RETRY%g+T", "%RETRY%g_T"], ["T", "%DLQ%g", "%RETRY%other"]
    async with open_local() as (replica, user, _):
        admission, state = replica.admission, replica.state
        for name in own + deliberate:
            await admission.apply([admission.topic_op(name, read_queues=1, write_queues=1)])
        gid = admission.ensure_group("g").gid
        await admission.apply([OffsetsPut([(gid, state.topics.get(n.encode()).tid, 0, 0) for n in own + deliberate])])
        assert (await user.request(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "g", "destGroup": "h"})).code == 0
        cloned = state.offsets.of_group(state.groups.get("h").gid)
        assert {state.topics.by_id[tid_of(key)].name for key in cloned} == set(deliberate)
