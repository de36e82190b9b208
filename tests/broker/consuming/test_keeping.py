"""Topics that are kept until done, in a log whose segments expire after a few seconds."""

from datetime import timedelta

import pytest
import trio

from tests.client.helpers.outages import turn_the_log_over
from trimq import DeadLetter, Retry, RetryPolicy, Start
from trimq.errors import TrimqError
from trimq.sim import SimSettings, simulate
from trimq.sim.cluster import CLIENT_IP

GROUP, SEGMENT = "broker-a", 64 << 10
BROKER = {"admin_allow": (CLIENT_IP,)}


def in_cluster(nodes=1, retention_s=5):
    settings = SimSettings(
        nodes=nodes, segment_bytes=SEGMENT, retention_s=retention_s, beat_ms=500, election_ms=2000, broker=BROKER
    )
    return simulate(seeds=1, settings=settings)


async def received(mq, mode="pop", group="g"):
    found = []
    async with getattr(mq, mode)("jobs", group=group, start=Start.FIRST) as jobs:
        while True:
            with trio.move_on_after(8) as idle:
                message = await anext(jobs)
            if idle.cancelled_caught:
                return found
            found.append(message.text)
            await message.ack()


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
@in_cluster(nodes=3)
async def test_messages_wait_for_their_first_consumer_through_restarts(sim, mode):
    sent = [f"{number:03}" + "." * 200 for number in range(60)]
    async with sim.client() as mq:
        await trio.sleep(5)
        await mq.admin.create_topic("jobs", queues=2, until_done=True)
        for text in sent:
            await mq.send("jobs", text)
        await turn_the_log_over(sim, mq)
        for node in sim.nodes:
            await node.kill(power=True)
        await sim.heal()
        await turn_the_log_over(sim, mq)
        assert sorted(await received(mq, mode)) == sent
        await trio.sleep(11)
        assert [node.replicas()[0].state.compacted for node in sim.nodes] == [{}] * 3


@in_cluster()
async def test_a_message_in_flight_holds_neither_the_log_nor_its_finished_neighbours(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1, until_done=True)
        async with mq.pop("jobs", group="g", start=Start.FIRST, invisible=3600) as jobs:
            stuck = []
            for round_ in range(2):
                for number in range(5):
                    await mq.send("jobs", f"{round_}.{number}")
                    message = await anext(jobs)
                    if number == 1:
                        stuck.append(message)
                    else:
                        await message.ack()
                await turn_the_log_over(sim, mq)
            assert await received(mq, group="late") == ["0.1", "1.1"]
            await stuck[0].ack()
            await turn_the_log_over(sim, mq)
            await stuck[1].retry(after=timedelta(seconds=1))
            again = await anext(jobs)
            assert (again.text, again.attempt) == ("1.1", 2)


@in_cluster()
async def test_retries_and_open_dead_letters_are_kept(sim):
    async def fail(message):
        raise DeadLetter("no") if message.text == "dead" else ValueError

    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1, until_done=True)
        await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=5, delays=[3]))
        for text in "dead", "retried":
            await mq.send("jobs", text)
        async with mq.pop("jobs", group="g", start=Start.FIRST) as jobs:
            with trio.move_on_after(2):
                await jobs.run(fail)
        await turn_the_log_over(sim, mq)
        await turn_the_log_over(sim, mq)
        async with mq.admin.dead_letters("g") as letters:
            assert len([each async for each in letters.redrive()]) == 1
        await turn_the_log_over(sim, mq)
        assert sorted(await received(mq)) == ["dead", "retried"]
        await trio.sleep(11)
        assert sim.nodes[0].replicas()[0].state.compacted == {}


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
@pytest.mark.parametrize("error", [DeadLetter("no"), Retry(after=timedelta(seconds=1))], ids=["dead letter", "retry"])
@in_cluster()
async def test_a_message_can_fail_after_it_was_rewritten_during_its_handler(sim, mode, error):
    attempts, turned = [], trio.Event()

    async def handle(message):
        attempts.append(message.attempt)
        if len(attempts) == 1:
            await turn_the_log_over(sim, mq)
            turned.set()
            raise error

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("jobs", queues=1, until_done=True)
        await mq.send("jobs", "slow")
        async with getattr(mq, mode)("jobs", group="g", start=Start.FIRST) as jobs:
            await nursery.start(jobs.run, handle)
            await turned.wait()
            await trio.sleep(40)
            jobs.stop()
        async with mq.admin.dead_letters("g") as letters:
            reasons = [letter.reason async for letter in letters.read()]
    assert (attempts, reasons) == (([1], ["no"]) if isinstance(error, DeadLetter) else ([1, 2], []))


@in_cluster()
async def test_a_stuck_message_of_a_push_consumer_holds_only_its_own_space(sim):
    async def handle(message):
        if message.text == "stuck":
            await trio.sleep_forever()

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("jobs", queues=1, until_done=True)
        async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
            await nursery.start(jobs.run, handle)
            await mq.send("jobs", "stuck")
            for _ in range(40):
                await mq.send("jobs", sim.rng.randbytes(5_000).hex())
            await trio.sleep(6)
            await turn_the_log_over(sim, mq)
            assert sim.nodes[0].replicas()[0].store.kept.size < 1_000
            nursery.cancel_scope.cancel()
    async with sim.client() as mq:
        assert await received(mq, "subscribe") == ["stuck"]


@pytest.mark.parametrize("how", ["turned off", "purged", "group deleted", "topic deleted"])
@in_cluster()
async def test_kept_messages_are_released(sim, how):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1, until_done=True)
        assert await received(mq, group="idle") == []
        await mq.send("jobs", "old")
        assert await received(mq) == ["old"]
        await turn_the_log_over(sim, mq)
        state = sim.nodes[0].replicas()[0].state
        assert state.compacted
        await {
            "turned off": lambda: mq.admin.set_retention("jobs", until_done=False),
            "purged": lambda: mq.admin.purge_topic("jobs"),
            "group deleted": lambda: mq.admin.delete_group("idle"),
            "topic deleted": lambda: mq.admin.delete_topic("jobs"),
        }[how]()
        await trio.sleep(11)
        assert not state.compacted


@in_cluster(retention_s=0)
async def test_a_disk_that_fills_refuses_sends_and_deletes_nothing(sim):
    sent = 0
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1, until_done=True)
        assert await received(mq) == []
        disk = sim.nodes[0].disks[GROUP]
        free, total = await disk.space()
        disk.capacity = total - free + 60 * SEGMENT
        with pytest.raises(TrimqError, match="nearly full"):  # noqa: PT012
            while True:
                with trio.fail_after(3):
                    await mq.send("jobs", sim.rng.randbytes(15_000).hex())
                sent += 1
                await trio.sleep(0.5)
        await trio.sleep(11)
        assert sim.nodes[0].replicas()[0].store.kept.holder == "consumer group g in topic jobs"
        assert len(await received(mq)) == sent
        await trio.sleep(200)
        await mq.send("jobs", "accepted again")


@in_cluster()
async def test_a_limit_cannot_be_combined_with_it(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", until_done=True)
        with pytest.raises(TrimqError, match="cannot be kept until done and have an age"):
            await mq.admin.set_retention("jobs", age="1s")
        with pytest.raises(TrimqError, match="an age such as 2d"):
            await mq.admin.set_retention("jobs", age=60)
        assert (await mq.admin.topic_info("jobs")).retention.until_done


@pytest.mark.parametrize("end", ["ack", "reset", "delete"])
@in_cluster(retention_s=86_400)
async def test_a_purge_frees_the_log_once_no_message_is_in_flight(sim, end):
    async def first_index():
        await trio.sleep(1)
        store = sim.nodes[0].replicas()[0].store
        await store.retain(removable=store.dispatched, any_hour=True)
        return store.log.first_index

    async with sim.client() as mq:
        for _ in range(8):
            await mq.send("jobs", sim.rng.randbytes(SEGMENT // 2))
        async with mq.pop("jobs", group="g", start=Start.FIRST, invisible=3600) as jobs:
            held = [await anext(jobs) for _ in range(8)]
            await mq.admin.purge_topic("jobs")
            assert await first_index() == 1
            if end == "ack":
                for message in held:
                    await message.ack()
            elif end == "reset":
                await mq.admin.reset("g", "jobs", to=Start.LAST)
            else:
                await mq.admin.delete_group("g")
            assert await first_index() > 1
