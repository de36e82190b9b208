"""Whatever reads a range of a queue gets all of it or an error, also from a replica that lags."""

import pytest
import trio

import trimq
from tests.support.bugs import run_simulation
from trimq.errors import TrimqError

MESSAGES = 600


async def replay(mq, fail):
    async with mq.pull() as reader:
        return await count(reader.iterate("orders"), fail)


async def browse(mq, fail):
    async def messages():
        page = None
        while page is None or page.cursor:
            page = await mq.admin.browse("orders", limit=50, cursor=page.cursor if page else "")
            for message in page.messages:
                yield message

    return await count(messages(), fail)


async def list_dead_letters(mq, fail):
    async with mq.admin.dead_letters("billing") as letters:
        return await count(letters.read(), fail)


async def count(messages, fail):
    total = 0
    async for _ in messages:
        total += 1
        if total == 2:
            await fail()
    return total


@pytest.mark.parametrize("read", [replay, browse, list_dead_letters])
def test_a_follower_that_lags_does_not_end_it_early(read):
    topic = "%DLQ%billing" if read is list_dead_letters else "orders"

    async def scenario(sim):
        leader = sim.leader("broker-a")
        follower = next(node for node in sim.nodes if node is not leader)

        async def fail():
            sim.net.heal()
            await leader.kill()

        async with trimq.connect() as mq, mq.producer() as producer:
            await mq.admin.create_topic(topic, queues=1)
            for sent in range(0, MESSAGES, 100):
                if sent == MESSAGES // 2:
                    await trio.sleep(1)
                    sim.isolate(follower, from_clients=False)
                await producer.send_batch([trimq.Message.of(topic, "lamp") for _ in range(100)])
            try:
                assert await read(mq, fail) == MESSAGES
            except TrimqError:
                assert await read(mq, trio.lowlevel.checkpoint) == MESSAGES

    run_simulation(scenario, seed=1)
