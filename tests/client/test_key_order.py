"""`ordered="key"`: the keys of one queue run concurrently, each in order."""

from dataclasses import replace
from datetime import timedelta
from unittest.mock import patch

import pytest
import trio

from broker.consuming.lite.backlog import LiteBacklog
from broker.consuming.pop import selector
from broker.logical.handover import MovedInFlight
from broker.logical.moves import IN_FLIGHT_BYTES_MAX
from broker.metadata.leases import Lease, LeaseState, LeaseTable
from tests.client.helpers.jobs import ADMIN, ONE
from tests.spec.key_order import check
from tests.support.seeds import tiered
from trimq import Message, Start
from trimq.errors import BadRequest
from trimq.sim import SimSettings, run_simulation, simulate

LATER = timedelta(seconds=30)


async def fill(mq, keys):
    await mq.admin.create_topic("jobs", queues=1)
    await trio.sleep(0.5)
    for number, key in enumerate(keys):
        await mq.send("jobs", f"{key}{number}", order_key=None if key == "-" else key)


async def sender(mq, mode):
    await mq.admin.create_topic("jobs", queues=1, lite=mode == "lite")
    await trio.sleep(0.5)
    return lambda text, key: mq.send("jobs", text, **{"lite_topic" if mode == "lite" else "order_key": key})


def opening(mq, ordered="key", lite_topics="*"):
    if ordered == "lite":
        return mq.lite("jobs", group="g", lite_topics=lite_topics)
    return mq.pop("jobs", group="g", start=Start.FIRST, ordered=ordered)


async def available(jobs):
    found = {}
    while batch := await jobs.receive(wait=3):
        found |= {message.text: message for message in batch}
    return found


@pytest.mark.parametrize("seed", tiered(8, in_ci=2))
def test_a_random_history(seed):
    check(seed)


@simulate(seeds=1, settings=ONE)
async def test_only_the_first_message_of_each_key_is_delivered(sim):
    async with sim.client() as mq:
        await fill(mq, "aab--ba")
        async with opening(mq) as jobs:
            first = await available(jobs)
            assert list(first) == ["a0", "b2", "-3"]
            await first["a0"].retry(LATER)
            await first["b2"].dead_letter("rejected")
            await first["-3"].ack()
            assert sorted(await available(jobs)) == ["-4", "b5"]
            assert (await mq.admin.lag("g")).messages == 5
            await trio.sleep(LATER.seconds - 6)
            again = await available(jobs)
            assert {text: message.attempt for text, message in again.items()} == {"a0": 2}


@simulate(seeds=1, settings=SimSettings(groups=1))
async def test_a_new_leader_knows_which_keys_are_in_flight(sim):
    async with sim.client() as mq:
        await fill(mq, "aabb")
        async with opening(mq) as jobs:
            first = await available(jobs)
            await first["b2"].ack()
            second = await available(jobs)
            await sim.leader("broker-a").kill()
            await mq.send("jobs", "a4", order_key="a")
            await mq.send("jobs", "c5", order_key="c")
            assert (list(second), list(await available(jobs))) == (["b3"], ["c5"])
            await first["a0"].ack()
            assert list(await available(jobs)) == ["a1"]


def test_a_full_window_holds_up_the_later_keys(monkeypatch):
    async def scenario(sim):
        async with sim.client() as mq:
            await fill(mq, "aaab")
            async with opening(mq) as jobs:
                first = await available(jobs)
                assert list(first) == ["a0"]
                await first["a0"].ack()
                assert list(await available(jobs)) == ["a1", "b3"]

    monkeypatch.setattr(selector, "WINDOW", 3)
    run_simulation(scenario, seed=1, settings=ONE)


@simulate(seeds=1, settings=ONE)
async def test_a_key_continues_after_a_purge_and_a_reset(sim):
    async with sim.client() as mq:
        await fill(mq, "aaa")
        async with opening(mq) as jobs:
            await (await anext(jobs)).retry(LATER)
            await available(jobs)
            await mq.admin.purge_topic("jobs")
            await mq.send("jobs", "a3", order_key="a")
            await mq.send("jobs", "a4", order_key="a")
            for _ in range(2):
                assert list(await available(jobs)) == ["a3"]
                await mq.admin.reset("g", "jobs", to=Start.FIRST)


@pytest.mark.parametrize("mode", ["key", "lite"])
@simulate(seeds=1, settings=ONE)
async def test_a_key_in_flight_continues_after_a_skip(sim, mode):
    async with sim.client() as mq:
        send = await sender(mq, mode)
        await send("0", "a")
        await send("1", "a")
        async with opening(mq, mode) as jobs:
            assert list(await available(jobs)) == ["0"]
            await mq.admin.reset("g", "jobs", to=Start.LAST)
            await send("2", "a")
            assert list(await available(jobs)) == ["2"]


@pytest.mark.parametrize(
    ("mode", "how"), [("key", "reset"), ("lite", "reset"), ("lite", "seek"), ("lite", "unsubscribe")]
)
@simulate(seeds=1, settings=ONE)
async def test_prefetched_messages_do_not_start_after_a_skip(sim, mode, how):
    async with sim.client() as mq:
        send, keys = await sender(mq, mode), [f"k{number}" for number in range(200)]
        async with trio.open_nursery() as nursery:
            for key in keys * 3:
                nursery.start_soon(send, "x", key)
        async with opening(mq, mode, keys) as jobs:
            for _ in range(8):
                async with trio.open_nursery() as nursery:
                    for message in await jobs.receive(max=20):
                        nursery.start_soon(message.ack)
            assert len(jobs._engine.runner.waiting) > 5
            if how == "reset":
                await mq.admin.reset("g", "jobs", to=Start.LAST)
            else:
                await (jobs.subscribe(*keys, start=Start.LAST) if how == "seek" else jobs.unsubscribe(*keys))
            assert await jobs.receive(wait=1) == []


@pytest.mark.parametrize("mode", ["key", "lite"])
@simulate(seeds=1, settings=SimSettings(groups=1, broker=ADMIN))
async def test_a_new_leader_knows_the_key_of_a_purged_message_in_flight(sim, mode):
    async with sim.client() as mq:
        send = await sender(mq, mode)
        await send("a0", "a")
        await send("purged", "a")
        async with opening(mq) if mode == "key" else mq.lite("jobs", group="g", lite_topics=["a", "b"]) as jobs:
            held = await anext(jobs)
            await mq.admin.purge_topic("jobs")
            await mq.admin.transfer_leader("broker-a")
            await send("a1", "a")
            await send("b2", "b")
            assert list(await available(jobs)) == ["b2"]
            await held.ack()
            assert list(await available(jobs)) == ["a1"]


@simulate(seeds=1, settings=ONE)
async def test_push_consumers_continue_the_attempts_of_all_keys_and_end_their_delays(sim):
    async with sim.client() as mq:
        await fill(mq, "ab")
        async with opening(mq) as jobs:
            for message in (await available(jobs)).values():
                await message.retry(timedelta(seconds=10 if message.text == "a0" else 600))
        async with mq.subscribe("jobs", group="g", ordered=True) as jobs:
            for _ in range(2):
                async with await anext(jobs) as message:
                    assert message.attempt == 2
        await mq.send("jobs", "b2", order_key="b")
        async with opening(mq) as jobs:
            assert list(await available(jobs)) == ["b2"]


def test_parked_messages_take_little_room_in_a_move():
    parked = Lease(LeaseState.READY, 0, 0, ordered=True, keyed=True)
    moved = MovedInFlight.of(LeaseTable.of(selector.WINDOW, [(parked, range(selector.WINDOW))]), 0)
    assert moved.op_bytes < IN_FLIGHT_BYTES_MAX / 10
    assert moved.table(0).lease(7).keyed
    assert (moved.next, moved.leases, moved.batch) == (0, [], None)  # what an earlier release reads


def test_an_earlier_feature_level_keeps_the_queue_in_order_with_a_warning(caplog):
    async def scenario(sim):
        async with sim.client() as mq:
            await fill(mq, "ab")
            async with opening(mq) as jobs:
                first = await available(jobs)
                assert list(first) == ["a0"]
                await first["a0"].ack()
                assert list(await available(jobs)) == ["b1"]

    run_simulation(scenario, seed=1, settings=replace(ONE, broker={**ADMIN, "max_feature_level": 6}))
    assert caplog.text.count("keeps whole queues in order") == 1


@simulate(seeds=1, settings=ONE)
async def test_push_consumers_are_refused(sim):
    async with sim.client() as mq:
        with pytest.raises(BadRequest, match="a pop consumer"):
            mq.subscribe("jobs", group="g", ordered="key")


@simulate(seeds=1, settings=ONE)
async def test_a_backlog_of_many_keys_takes_few_entries(sim):
    """The speed of both kinds rests on large pops and batched acknowledgements."""
    log = sim.nodes[0].replicas
    async with sim.client() as mq:
        for topic, field, opened in (
            ("keys", "order_key", lambda: mq.pop("keys", group="g", start=Start.FIRST, ordered="key")),
            ("lite", "lite_topic", lambda: mq.lite("lite", group="l", lite_topics="*")),
        ):
            await mq.admin.create_topic(topic, queues=2, lite=topic == "lite")
            await trio.sleep(0.5)
            async with trio.open_nursery() as nursery:
                for number in range(1_500):
                    nursery.start_soon(lambda t=topic, f={field: f"k{number % 300}"}: mq.send(t, b"x", **f))
            before, left = log()[0].store.log.last.index, [1_500]
            async with opened() as jobs:

                async def handle(_, left=left, jobs=jobs):
                    left[0] -= 1
                    if not left[0]:
                        jobs.stop()

                await jobs.run(handle, concurrency=64)
            assert log()[0].store.log.last.index - before < 60


@simulate(seeds=1, settings=ONE)
async def test_the_scan_of_a_lite_backlog_stays_ahead_of_its_consumer(sim):
    """A consumer whose pops run out of messages stands still until the next scan is committed."""
    count, handled, waiting, scan = 6_000, [], [], LiteBacklog.scan

    async def noting(backlog, on_read):
        if len(handled) < count // 2:
            waiting.append(sum(len(each.offsets) for each in backlog.subqueues()) - backlog.in_flight)
        return await scan(backlog, on_read)

    async def handle(message):
        handled.append(message.offset)
        if len(handled) == count // 2:
            jobs.stop()

    async with sim.client() as mq:
        await mq.admin.create_topic("lite", queues=4, lite=True)
        async with mq.producer("lite") as producer, producer.stream() as stream:
            for number in range(count):
                await stream.send(Message(topic="lite", body=b"x", lite_topic=f"k{number % 1_000}"))
        with patch.object(LiteBacklog, "scan", noting):
            async with mq.lite("lite", group="g", lite_topics="*") as jobs:
                await jobs.run(handle, concurrency=64)
    assert min(waiting[1:]) > 0, "only the first scan is waited for"


@simulate(seeds=1, settings=ONE)
async def test_other_text_for_ordered_keeps_the_queue_in_order_with_a_warning(sim, caplog):
    async with sim.client() as mq:
        await fill(mq, "ab")
        async with mq.pop("jobs", group="g", start=Start.FIRST, ordered="true") as jobs:
            assert list(await available(jobs)) == ["a0"]
    assert "ordered='true' counts as True" in caplog.text


@pytest.mark.parametrize("ordered", [True, "key"])
@simulate(seeds=1, settings=ONE)
async def test_a_cancellation_during_an_acknowledgement_holds_up_no_later_message(sim, ordered):
    async def cancel_soon():
        await trio.sleep(0.0005)
        nursery.cancel_scope.cancel()

    async def handle(job):
        if job.text == "a1":
            nursery.start_soon(cancel_soon)

    async with sim.client() as mq:
        await fill(mq, "aaaa")
        async with (
            trio.open_nursery() as nursery,
            mq.pop("jobs", group="g", ordered=ordered, start=Start.FIRST) as jobs,
        ):
            await jobs.run(handle)
        async with mq.pop("jobs", group="g", ordered=ordered) as jobs:
            assert [(job.text, job.attempt) for job in await jobs.receive(wait=5)] == [("a2", 1)]
