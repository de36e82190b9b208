"""No rejection or outage changes the order of a queue's messages, stores one twice, or fails a valid one."""

from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest
import trio

from trimq import Message
from trimq.errors import BadRequest, SendUnknown
from trimq.sim import SimSettings, Simulation, run_simulation, simulate


def price(number: int) -> Message:
    return Message(topic="prices", body=b"%d" % number, keys=[f"item-{number}"])


def invalid_price() -> Message:
    """A message that only the broker rejects: a compacted topic allows no time to live."""
    return Message(topic="prices", body=b"invalid", keys=["other"], ttl=timedelta(hours=1))


async def stream_prices(mq, count: int, invalid_at: set[int], *, in_failover: bool = False) -> None:
    with pytest.raises(ExceptionGroup) as failed:  # noqa: PT012
        async with mq.producer() as producer, producer.stream() as stream:
            for number in range(count):
                if number in invalid_at:
                    await stream.send(invalid_price())
                await stream.send(price(number))
    assert len(failed.value.exceptions) == len(invalid_at)
    for error in failed.value.exceptions:
        # A rejection of the second attempt does not show what became of the first.
        first_was_lost = in_failover and "an attempt got no response, then" in str(error)
        assert type(error) is (SendUnknown if first_was_lost else BadRequest)
        assert "time to live" in str(error)


async def stored_numbers(mq, topic: str) -> list[int]:
    async with mq.pull() as reader:
        return [int(message.text) async for message in reader.iterate(topic)]


@pytest.mark.parametrize("invalid_at", [{5}, {5, 140}, {0, 1, 127, 128, 300, 399}, set(range(400))], ids=len)
@simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))
async def test_the_valid_messages_of_a_rejected_batch_are_not_overtaken(sim: Simulation, invalid_at: set[int]) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("prices", queues=1, compacted=True)
        await stream_prices(mq, 400, invalid_at)
        assert await stored_numbers(mq, "prices") == list(range(400))


@pytest.mark.parametrize("kill_after_ms", [1, 2, 3, 5, 8])
@simulate(seeds=1)
async def test_a_rejection_during_a_failover_keeps_the_order(sim: Simulation, kill_after_ms: int) -> None:
    async with sim.client(default_timeout=60) as mq:
        await mq.admin.create_topic("prices", queues=1, compacted=True)
        await mq.send("prices", "-1", keys=["first"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(stream_prices, mq, 400, {70, 200, 390}, in_failover=True))
            await trio.sleep(kill_after_ms / 1000)
            await sim.leader("broker-a").kill()
        assert await stored_numbers(mq, "prices") == list(range(-1, 400))


@simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))
async def test_messages_with_and_without_a_key_keep_their_order_through_an_outage(sim: Simulation) -> None:
    async with sim.client(default_timeout=60) as mq:
        await mq.admin.create_topic("events", queues=1)
        await mq.send("events", "-1")
        (node,) = sim.nodes
        await node.kill()
        await trio.sleep(1)
        async with mq.producer() as producer, producer.stream() as stream:
            for number in range(20):
                await stream.send(Message(topic="events", body=b"%d" % number, order_key="k" if number % 2 else None))
            await trio.sleep(2)
            await node.start()
        assert await stored_numbers(mq, "events") == list(range(-1, 20))


@pytest.mark.parametrize("groups", [1, 2])
def test_a_refusal_after_a_lost_response_leaves_the_outcome_unknown(groups: int) -> None:
    async def scenario(sim: Simulation) -> None:
        (node,) = sim.nodes
        async with sim.client() as mq, sim.worker(1)[1] as shop, shop.producer() as producer:
            await mq.admin.create_topic("orders", queues=1)
            for _ in range(groups):
                await producer.send(Message.of("orders", "1"))

            async def make_the_holder_read_only() -> None:
                await trio.sleep(0.1)
                async with mq.pull() as reader:
                    (holder,) = [found.queue.group async for found in reader.iterate("orders") if found.text == "2"]
                await node.kill()
                config = node.config
                node.config = lambda group: replace(config(group), permission=4) if group == holder else config(group)
                sim.net.reset("10.0.3.1", node.ip)
                await sim.heal()

            sim.net.partition(node.ip, "10.0.3.1")  # only responses are lost
            async with trio.open_nursery() as nursery:
                nursery.start_soon(make_the_holder_read_only)
                with pytest.raises(SendUnknown, match="no response, then"):
                    await producer.send(Message.of("orders", "2"))
            assert (await stored_numbers(mq, "orders")).count(2) == 1

    run_simulation(scenario, seed=0, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, groups=groups))


@simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))
async def test_a_batch_that_is_rejected_after_a_lost_response_leaves_its_outcomes_unknown(sim: Simulation) -> None:
    (node,) = sim.nodes
    async with sim.client() as mq, sim.worker(1)[1] as shop, shop.producer() as producer:
        await mq.admin.create_topic("orders", queues=1)
        for body in ("-2", "-1"):
            await producer.send(Message.of("orders", body))
        async with trio.open_nursery() as warm_up:  # after a burst, the producer batches from the first message
            for _ in range(3):
                warm_up.start_soon(producer.send, Message.of("orders", "0"))

        async def send(number: int) -> None:
            with pytest.raises(SendUnknown, match="no response, then"):
                await producer.send(Message.of("orders", str(number) * 2000))

        sim.net.partition(node.ip, "10.0.3.1")  # only responses are lost
        async with trio.open_nursery() as nursery:
            for number in (1, 2, 3):
                nursery.start_soon(send, number)
            await trio.sleep(0.1)
            await node.kill()
            config = node.config
            node.config = lambda group: replace(config(group), max_message_bytes=1024)
            sim.net.reset("10.0.3.1", node.ip)
            await sim.heal()
        assert len(await stored_numbers(mq, "orders")) == 8
