"""A handler that exceeds its time limit is stopped, and its attempt has failed."""

import logging
import threading

import anyio
import pytest
import trio

from trimq import Limits, Received, RetryPolicy, Start, connect
from trimq.sim import SimSettings, Simulation, simulate

one_node = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))
ORDERED = pytest.mark.parametrize("ordered", [False, True])


@pytest.mark.long
@one_node
async def test_an_ordered_handler_has_no_limit_by_default(sim: Simulation) -> None:
    ended = []

    async def handle(message: Received) -> None:
        await trio.sleep(1_000)
        ended.append(message.attempt)

    async with sim.client() as mq, trio.open_nursery() as nursery:
        async with mq.subscribe("t", group="g", ordered=True, prefetch=10) as consumer:
            await nursery.start(consumer.run, handle)
            await mq.send("t", "slow")
            await trio.sleep(1_010)
        assert ended == [1]


@pytest.mark.long
@one_node
async def test_the_default_limit_redelivers_a_message_but_lets_its_handler_finish(sim: Simulation) -> None:
    ended = []

    async def handle(message: Received) -> None:
        await trio.sleep(1_100 if message.attempt == 1 else 0)
        ended.append(message.attempt)

    async with sim.client() as mq, trio.open_nursery() as nursery:
        async with mq.subscribe("t", group="g") as consumer:
            await nursery.start(consumer.run, handle)
            await mq.send("t", "slow")
            await trio.sleep(1_110)
        assert ended == [2, 1]


@one_node
async def test_the_limit_is_no_deadline_for_the_calls_of_a_handler(sim: Simulation) -> None:
    deadlines = []

    async def handle(_: Received) -> None:
        deadlines.append(trio.current_effective_deadline())

    async with sim.client() as mq, trio.open_nursery() as nursery, mq.subscribe("t", group="g") as consumer:
        before = trio.current_effective_deadline()
        await nursery.start(consumer.run, handle)
        await mq.send("t", "x")
        assert await sim.until(lambda: deadlines == [before], 5)


@ORDERED
@one_node
async def test_a_handler_that_cannot_be_stopped_has_a_grace_period(sim: Simulation, ordered: bool) -> None:
    started = []

    async def handle(message: Received) -> None:
        started.append((message.text, message.attempt))
        if message.attempt == 1:
            with trio.CancelScope(shield=True):
                await trio.sleep(float(message.text))
            if message.text == "30":
                raise ValueError("too late to matter")

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("t", queues=1)
        await mq.admin.set_retry_policy("g", RetryPolicy(delays=[1]))
        async with mq.subscribe("t", group="g", ordered=ordered, process_s=4) as consumer:
            await nursery.start(consumer.run, handle)
            await mq.send("t", "7")
            await trio.sleep(10)
            await mq.send("t", "30")
            await trio.sleep(7.9)
            assert started == [("7", 1), ("30", 1)]
            await trio.sleep(60)
        assert started == [("7", 1), ("30", 1), ("30", 2)]
        assert (await mq.admin.lag("g")).messages == 0


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("plain", [False, True])
def test_a_stuck_handler_loses_its_message(namesrv: str, fresh, caplog, backend: str, plain: bool) -> None:
    topic, group = fresh("t"), fresh("g")
    redelivered = threading.Event()

    def in_thread(message: Received) -> None:
        if message.attempt > 1:
            redelivered.set()
        redelivered.wait()

    async def on_loop(message: Received) -> None:
        if message.attempt == 1:
            await anyio.sleep_forever()
        redelivered.set()

    async def main() -> None:
        options = {"group": group, "start": Start.FIRST, "ordered": True, "process_s": 0.1}
        async with connect(namesrv) as mq, anyio.create_task_group() as tasks:
            await mq.send(topic, b"x")
            async with mq.subscribe(topic, **options) as consumer:
                await tasks.start(consumer.run, in_thread if plain else on_loop)
                await anyio.to_thread.run_sync(redelivered.wait)

    with caplog.at_level(logging.WARNING):
        anyio.run(main, backend=backend)
    assert ("cannot be stopped" in caplog.text) == plain


@pytest.mark.parametrize("mode", [{"ordered": True}, {"mode": "broadcast"}])
@one_node
async def test_the_timeout_in_limits_does_not_stop_an_ordered_or_broadcast_handler(sim: Simulation, mode, caplog):
    ended = []

    async def handle(message: Received) -> None:
        await trio.sleep(30)
        ended.append(message.attempt)

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("t", queues=1)
        async with mq.subscribe("t", group="g", limits=Limits(process_s=2), **mode) as consumer:
            await nursery.start(consumer.run, handle)
            await mq.send("t", "slow")
            await trio.sleep(60)
    assert ended == [1]
    assert "pass process_s itself" in caplog.text


@one_node
async def test_a_hand_over_outlasts_the_timeout_in_limits_where_that_does_not_apply(sim: Simulation) -> None:
    started = []

    async def handle(message: Received) -> None:
        started.append(message.id)
        await trio.sleep(60)

    options = {"group": "g", "ordered": True, "limits": Limits(process_s=2)}
    async with sim.client() as mq, sim.client() as other, trio.open_nursery() as nursery:
        await mq.admin.create_topic("t", queues=2)
        async with mq.subscribe("t", **options) as first:
            await nursery.start(first.run, handle)
            await mq.send("t", "one")
            await mq.send("t", "two")
            await trio.sleep(1)
            async with other.subscribe("t", **options) as second:
                await nursery.start(second.run, handle)
                await trio.sleep(200)
    assert len(started) == len(set(started)) == 2
