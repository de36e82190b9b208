"""Whatever part of a lone broker's log is damaged, one command lets it go on, and only what that names is lost."""

import random
import re
from dataclasses import replace
from datetime import timedelta

import pytest
import trio

from broker.config import Strategy
from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.timer import TIMER_TOPIC
from broker.store.scrub import scrub_once
from broker.store.segment import HEADER_BLOCK_BYTES, segment_path
from tests.client.helpers.jobs import ADMIN, ONE
from tests.support.bugs import run_simulation
from tests.support.seeds import further, tiered
from trimq import Message, Outcome, Start
from trimq.errors import BrokerError
from trimq.sim.cluster import SimNode

GROUP, SEGMENT_BYTES, COUNT = "broker-a", 64 << 10, 120
WITHOUT_RAFT = {"dleger": False, "peers": (), "preferred_leader": ""}
KINDS = {"raft": {}, "master": {**WITHOUT_RAFT, "strategy": Strategy.AUTO}}


async def received(opening, seconds):
    found = []
    async with opening as consumer:
        with trio.move_on_after(seconds):
            async for message in consumer:
                async with message:
                    found.append(int(message.text))
    return found


async def abandon_transaction(mq, body):
    async with mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer:
        with trio.CancelScope() as crash:
            async with producer.transaction(Message.of("later", body)):
                crash.cancel()
                await trio.lowlevel.checkpoint()


async def scenario(sim, when, size, caplog):
    node, rng = sim.nodes[0], random.Random(sim.rng.random())
    async with sim.client() as mq:
        for topic in ("orders", "later"):
            await mq.admin.create_topic(topic, queues=2)
        orders, later = {}, set()
        for number in range(COUNT):
            body = f"{number:01000}"
            if number % 2:
                orders[number] = await mq.send("orders", body)
            elif number % 10:
                await mq.send("later", body, delay=timedelta(seconds=rng.choice([120, 121])))
                later.add(number)
            else:
                await abandon_transaction(mq, body)
            if number == COUNT // 2:  # leases that are in flight while their messages are lost
                async with mq.pop("orders", group="pop", start=Start.FIRST, invisible=60) as jobs:
                    await jobs.receive(max=32)
    await trio.sleep(2)
    store = sim.replica(node, GROUP).parts.store
    first = store.log.position_of(2)
    position = rng.randrange(first, store.log.last.end - size)
    position -= max(0, position % SEGMENT_BYTES + size - SEGMENT_BYTES + 2000)  # not in the unused end of a file
    if when != "running":
        await (node.stop() if when == "stopped" else node.kill())
    (disk,) = node.disks.values()
    for at in range(position, position + size):
        disk.flip(
            segment_path(at - at % SEGMENT_BYTES),
            HEADER_BLOCK_BYTES + at % SEGMENT_BYTES,
            rng.randrange(1, 256) if size > 1 else 4,
        )
    if when != "running":
        await node.start()
        await trio.sleep(3)
    await scrub_once(sim.replica(node, GROUP).parts.store.log, waits=False)
    await trio.sleep(1)

    async with sim.client() as mq:
        trust = lambda **options: mq.admin.trust_log(GROUP, node.name, address=f"{node.ip}:10911", **options)  # noqa: E731
        with pytest.raises(BrokerError, match="--accept-loss"):
            await trust()
        lost = await trust(accept_loss=True)
        await trio.sleep(3)
        await mq.admin.create_topic("new", queues=1)
        await mq.send("new", "1")
        await node.stop()
        await node.start()
        async with mq.producer("shop", check=lambda _: Outcome.ROLLBACK):
            await trio.sleep(125)
        assert not sim.replica(node, GROUP).parts.state.transactions.open
        assert (await mq.admin.replica_groups(GROUP))[0].leader == node.name
        if "the log is cut" in lost:
            assert when == "killed"
            assert await received(mq.pop("new", group="g", start=Start.FIRST), 5) == [1]
            return
        named = re.findall(r"(\S+) queue (\d+), offsets (\d+) to (\d+)", lost)
        named += [
            (each.topic, each.queue, each.first, each.last)
            for each in caplog.records
            if hasattr(each, "last") and hasattr(each, "queue")
        ]
        gone = {
            (topic, int(queue), offset)
            for topic, queue, low, high in named
            for offset in range(int(low), int(high) + 1)
        }
        assert len(gone) <= (size > 1) * (size // 1000 + 2)
        expected = sorted(
            number for number, each in orders.items() if ("orders", each.queue.id, each.offset) not in gone
        )
        for group, opening in (("pop", mq.pop), ("push", mq.subscribe)):
            assert sorted(await received(opening("orders", group=group, start=Start.FIRST), 15)) == expected
            assert (await mq.admin.lag(group)).messages == 0
        delivered = await received(mq.pop("later", group="g", start=Start.FIRST), 5)
        assert set(delivered) <= later
        assert len(delivered) == len(later) - sum(topic in (TIMER_TOPIC, DELAY_TOPIC) for topic, _, _ in gone)


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(8, in_ci=1))
@pytest.mark.parametrize("size", [1, further(8), 4096])
@pytest.mark.parametrize("when", ["running", "stopped", "killed"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_lone_broker_goes_on_after_damage(kind, when, size, seed, caplog):
    settings = replace(ONE, segment_bytes=SEGMENT_BYTES, broker={**ADMIN, **KINDS[kind]})
    run_simulation(lambda sim: scenario(sim, when, size, caplog), seed=seed, settings=settings, limit_s=2000)


def lone(settings=ONE):
    """Turn `scenario(sim, mq, messages, damage)` into a test. `damage` corrupts a position, and gives that up."""

    def decorate(steps):
        async def main(sim):
            node = sim.nodes[0]

            async def damage(*positions):
                for at in (position + step for position in positions for step in range(8)):
                    node.disks[GROUP].flip(segment_path(0), HEADER_BLOCK_BYTES + at, 255)
                await scrub_once(sim.replica(node, GROUP).parts.store.log, waits=False)
                lost = await mq.admin.trust_log(GROUP, node.name, address=f"{node.ip}:10911", accept_loss=True)
                await trio.sleep(5)
                return lost

            async with sim.client() as mq:
                await mq.admin.create_topic("orders", queues=1)
                await trio.sleep(1)
                messages = []
                for number in range(20):
                    receipt = await mq.send("orders", f"{number:0500}")
                    messages.append(await mq.admin.message_at(receipt.queue, receipt.offset))
                await steps(sim, mq, messages, damage)

        def test():
            run_simulation(main, seed=1, settings=replace(settings, segment_bytes=SEGMENT_BYTES))

        return test

    return decorate


ALL_BUT_10 = [*range(10), *range(11, 20)]


@lone(replace(ONE, broker={**ADMIN, **WITHOUT_RAFT, "strategy": Strategy.LOCAL}))
async def test_a_start_by_time_skips_nothing_else_also_if_the_log_was_not_flushed(sim, mq, messages, damage):
    assert "offsets 10 to 10" in await damage(messages[10].position + 200)
    start = messages[0].stored_at - timedelta(milliseconds=1)
    assert sorted(await received(mq.subscribe("orders", group="g", start=start), 5)) == ALL_BUT_10


@lone()
async def test_the_entry_that_founds_the_group_is_restored(sim, mq, messages, damage):
    assert (await damage(100)).startswith("nothing is lost")
    await mq.send("orders", "20")
    assert sorted(await received(mq.pop("orders", group="g", start=Start.FIRST), 5)) == list(range(21))


@lone()
async def test_damage_across_the_snapshot_loses_nothing_before_it(sim, mq, messages, damage):
    await damage(messages[10].position + 200)
    later = [await mq.send("orders", f"{number:0500}") for number in (20, 21)]
    position = (await mq.admin.message_at(later[0].queue, later[0].offset)).position
    node = sim.nodes[0]
    await trio.sleep(2)
    await node.kill()
    for at in range(messages[19].position + 200, position + 200):
        node.disks[GROUP].flip(segment_path(0), HEADER_BLOCK_BYTES + at, 255)
    await node.start()
    await trio.sleep(3)
    assert "the log is cut" in await damage()
    assert sorted(await received(mq.pop("orders", group="g", start=Start.FIRST), 5)) == ALL_BUT_10[:-1]


@lone()
async def test_replicas_that_are_added_later_get_the_state_that_the_log_lacks(sim, mq, messages, damage):
    store = sim.replica(sim.nodes[0], GROUP).parts.store
    created_at = store.log.last.end
    await mq.admin.create_topic("other", queues=1)
    await mq.send("other", "1")
    await damage(messages[10].position + 200, created_at + 66)
    sim.settings = replace(sim.settings, nodes=3)
    await sim.nodes[0].stop()
    await sim.nodes[0].start()
    for number in (1, 2):
        sim.nodes.append(node := SimNode(sim, number))
        await node.start()
        await trio.sleep(5)
        await mq.admin.add_replica(GROUP, f"{node.ip}:10911")
        await trio.sleep(30)
        await mq.admin.promote_learner(GROUP, node.name)
    await sim.nodes[0].kill()
    await trio.sleep(15)
    assert sorted(await received(mq.pop("orders", group="g", start=Start.FIRST), 5)) == ALL_BUT_10
    assert await received(mq.pop("other", group="h", start=Start.FIRST), 5) == [1]
