"""Sends with and without an idempotency key share a producer's order, limit and counters."""

import random

import pytest
import trio

from tests.directory.site import A, B, run
from trimq import Message
from trimq.errors import NotStored, TrimqError

KEYS = "abc"


def message(number, key, is_idempotent):
    return Message.of("orders", str(number), order_key=key, idempotency_key=str(number) if is_idempotent else None)


async def in_call_order(nursery, call, *arguments):
    nursery.start_soon(call, *arguments)
    await trio.sleep(0.000_01)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_the_concurrent_sends_of_a_key_are_stored_in_call_order(seed):
    """Some callers give up, and with an odd seed a replica group restarts meanwhile."""
    rng, acknowledged, unplaced = random.Random(seed), set(), set()

    async def send(producer, numbers, key, is_idempotent, patience_s):
        batch = [message(number, key, is_idempotent and number == numbers[0]) for number in numbers]
        with trio.move_on_after(patience_s):
            try:
                await producer.send_batch(batch)
            except TrimqError:
                assert patience_s < 1
            else:
                acknowledged.update(numbers)
        if "orders" not in producer._partitioners.known:  # it gave up before it had a queue
            unplaced.update(numbers)

    async def restart(machine):
        await machine.kill()
        await trio.sleep(1)
        await machine.start()

    async def scenario(cluster):
        async with cluster.sim.client() as mq, mq.producer(max_in_flight=rng.choice([1, 8, 1000])) as producer:
            await mq.admin.create_topic("orders", queues=2)
            sent = 0
            async with trio.open_nursery() as nursery:
                for call in range(150):
                    if call == 50 and seed % 2:
                        nursery.start_soon(restart, cluster.machines[rng.choice([A, B])][0])
                    numbers = range(sent, sent := sent + rng.choice([1, 1, 3]))
                    patience_s = rng.choice([30] * 9 + [0.002])
                    await in_call_order(
                        nursery, send, producer, numbers, rng.choice(KEYS), rng.random() < 0.4, patience_s
                    )
                    await trio.sleep(rng.choice([0] * 9 + [0.01]))
            counts = producer.statistics()
            assert (counts.in_flight, counts.stored + counts.not_stored + counts.unknown) == (0, sent - len(unplaced))
            assert not producer._in_flight._turns.lines
            async with mq.pull() as reader:
                return [(each.order_key, int(each.text)) async for each in reader.iterate("orders")]

    stored = run(scenario)
    assert len(stored) == len(set(stored))
    assert acknowledged <= {number for _, number in stored}
    for key in KEYS:
        numbers = [number for each, number in stored if each == key and number in acknowledged]
        assert numbers == sorted(numbers)


@pytest.mark.parametrize("is_idempotent", [False, True])
def test_a_send_waits_for_capacity_and_fails_when_the_producer_closes(is_idempotent):
    failures = []

    async def send(producer, number):
        try:
            await producer.send(message(number, "a", is_idempotent))
        except TrimqError as error:
            failures.append((number, error))

    async def scenario(cluster):
        async with cluster.sim.client() as mq, trio.open_nursery() as nursery:
            await mq.admin.create_topic("orders", queues=1, groups=[B])
            async with mq.producer(max_in_flight=2) as producer:
                await send(producer, 0)
                await cluster.machines[B][0].kill()
                for number in range(1, 5):
                    await in_call_order(nursery, send, producer, number)
                await trio.sleep(1)
                assert producer.statistics().in_flight == 4

    run(scenario)
    closed = {number for number, error in failures if isinstance(error, NotStored) and "was closed" in str(error)}
    assert closed >= {2, 3, 4}
