"""Savepoints, past offsets of a consumer group, and replay from either."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta

import pytest
import trio

from broker.admin import history
from broker.metadata.ops import key_of
from broker.store.retention import RetentionConfig
from tests.broker.helpers.cron_schedules import CALM
from tests.broker.helpers.logical_queues import A, B, Q, Site, run
from tests.broker.pop_user import PopUser
from tests.broker.support import open_local
from trimq import Message, Queue
from trimq.client.model import from_ms
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest
from trimq.sim import Simulation, simulate
from trimq.sim.cluster import SimClock
from trimq.wire.body.history import Places
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command


async def moment() -> datetime:
    """Return a timestamp that is clear of all other events."""
    await trio.sleep(0.1)
    now = from_ms(SimClock().wall_ms())
    await trio.sleep(0.1)
    return now


@pytest.mark.trio
@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize("way", ["commit", "pop", "ordered pop"])
async def test_past_offsets_from_the_log_match_the_committed_offsets_at_every_time(
    way, resets, autojump_clock, monkeypatch
) -> None:
    monkeypatch.setattr(history, "READ_BYTES", 2_000)
    monkeypatch.setattr(history, "WORK_S", 0)
    rng = random.Random(f"{way} {resets}")
    async with open_local() as (replica, user, _world):
        for number in range(60):
            await user.send("T", b"x", queue=number % 2)
        popper, held, declared = PopUser(user, "g", "T"), [], {}
        for _ in range(50):
            dice, place = rng.random(), {"topic": "T", "queueId": str(rng.randrange(2))}
            offset = str(rng.randrange(30))
            if resets and dice < 0.1:
                reset = {**place, "group": "g", "timestamp": "0", "isForce": "true", "offset": offset}
                await user.request(Code.INVOKE_BROKER_TO_RESET_OFFSET, reset)
                held.clear()
            elif way == "commit":
                await user.request(Code.UPDATE_CONSUMER_OFFSET, {**place, "consumerGroup": "g", "commitOffset": offset})
            elif dice < 0.35 or not held:
                held += await popper.pop(2, invisible_ms=1_000, order=way != "pop")
            elif dice < 0.45:
                await popper.hide(held.pop(), 500)
            else:
                await popper.ack(held.pop(rng.randrange(len(held))))
            await trio.sleep(0.0503)
            state = replica.state
            if (group := state.groups.get("g")) is not None:
                found = {n: state.offsets.get(group.gid, key_of(state.topics.get(b"T").tid, n)) for n in range(4)}
                declared[replica.store.clock.wall_ms()] = {n: at for n, at in found.items() if at is not None}
            await trio.sleep(0.02)
        assert len({str(each) for each in declared.values()}) > 5
        for time_ms, offsets in declared.items():
            ext = {"consumerGroup": "g", "timestamp": str(time_ms)}
            while (places := Places.from_json((await user.request(Code.QUERY_PAST_OFFSETS, ext)).body)).more:
                pass
            assert {queue: offset for _, _, queue, offset in places.offsets} == offsets


@simulate(seeds=1, settings=CALM(groups=2))
async def test_a_savepoint_under_load_splits_no_atomic_send_and_survives_a_failover(sim: Simulation) -> None:
    async with sim.client() as mq, mq.producer() as producer:
        await trio.sleep(1)
        for topic in "ab":
            await mq.admin.create_topic(topic, queues=2)

        async def send(first: int) -> None:
            for n in range(first, first + 40):
                await producer.send_atomic([Message(topic=t, body=b"%d" % n, order_key=str(n)) for t in "ab"])

        async with trio.open_nursery() as nursery:
            for first in (0, 40, 80):
                nursery.start_soon(send, first)
            cut = await mq.admin.create_savepoint("noon")
        await mq.send("later", b"new")
        await sim.leader(A).kill(power=True)
        assert await mq.admin.savepoints() == [cut]
        offsets = await mq.admin.savepoint_offsets("noon")
        assert 0 < sum(offsets.values()) < 240
        for _ in range(2):
            await mq.admin.replay("again", offsets)
        began, got = await moment(), Counter()
        async with mq.subscribe(["a", "b", "later"], group="again") as consumer:
            for _ in range(241 - sum(offsets.values())):
                async with await anext(consumer) as message:
                    assert message.offset >= offsets[message.queue]
                    got[message.body] += 1
        assert (got.pop(b"new"), set(got.values())) == (1, {2})

        await sim.heal()
        await trio.sleep(3)
        await sim.leader(B).kill()
        assert await mq.admin.offsets_at("again", began) == offsets
        with pytest.raises(BadRequest, match="use a new group name"):
            await mq.admin.replay("again", offsets)
        with pytest.raises(BadRequest, match="already"):
            await mq.admin.create_savepoint("noon")
        await mq.instance.call(B, Command(code=Code.DELETE_CUT, ext={"name": "noon"}))
        with pytest.raises(BadRequest, match="is missing from broker-b"):
            await mq.admin.savepoint_offsets("noon")
        assert await mq.admin.delete_savepoint("noon")
        with pytest.raises(BadRequest, match="savepoint noon does not exist"):
            await mq.admin.savepoint_offsets("noon")


@simulate(seeds=1, settings=CALM(nodes=1))
async def test_history_deleted_by_retention_is_refused(sim: Simulation) -> None:
    async with sim.client() as mq:
        await trio.sleep(1)
        api, store = BrokerApi(mq.instance), sim.replica(sim.nodes[0], A).store
        idle, busy, young = (Queue(name, A, 0) for name in ("idle", "busy", "young"))
        for queue in (idle, busy, young):
            await mq.admin.create_topic(queue.topic, queues=1)
        for queue in (idle, busy):
            await mq.send(queue.topic, b"x")
            await api.commit("g", queue, 1)
        await mq.admin.create_savepoint("old")
        old = await moment()
        for _ in range(10):
            await mq.send("busy", sim.rng.randbytes(100_000))
            await store.snapshot()
        store.config = replace(store.config, retention=RetentionConfig(reserved_ms=1))
        assert await store.retain(any_hour=True)
        recent = await moment()
        await mq.send("young", b"x")
        await api.commit("g", young, 1)
        assert await mq.admin.offsets_at("g", recent) == {idle: 1, busy: 1, young: 0}
        await api.commit("g", busy, 11)
        assert await mq.admin.offsets_at("g", recent, "idle") == {idle: 1}
        for group, at, declared in (
            ("g", old, "the log for that time was deleted"),
            ("g", recent, "the offset of g in queue 0 of topic busy"),
            ("g", recent + timedelta(hours=1), "in the future"),
            ("nobody", recent, "had no offsets"),
        ):
            with pytest.raises(BadRequest, match=declared):
                await mq.admin.offsets_at(group, at)
        with pytest.raises(BadRequest, match=r"cannot replay busy@broker-a:0: it no longer has the first \d+ messages"):
            await mq.admin.replay("again", await mq.admin.savepoint_offsets("old"))
        assert not (await mq.admin.lag("again")).queues


def test_logical_queues_that_move() -> None:
    async def test(site: Site) -> None:
        admin = site.mq.admin
        await site.send(range(3))
        await site.api.commit("g", Q, 2)
        await admin.create_savepoint("before")
        before = await moment()
        await site.place(B)
        await site.send(range(2))
        await admin.create_savepoint("after")
        after = await moment()
        await site.api.commit("g", Q, 5)
        assert [await admin.savepoint_offsets(name) for name in ("before", "after")] == [{Q: 3}, {Q: 5}]
        await admin.replay("again", await admin.offsets_at("g", after))
        async with site.mq.subscribe("T", group="again") as consumer:
            assert [(await anext(consumer)).offset for _ in range(3)] == [2, 3, 4]
        with pytest.raises(BadRequest, match="logical queues of topic T have changed"):
            await admin.offsets_at("g", before)

    run(test)
