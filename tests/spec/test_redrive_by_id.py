"""A message that has become a dead letter in two replica groups, whose clocks differ."""

import pytest
import trio

from tests.spec.catalog import in_cluster
from trimq import DeadLetter, Message, Queue, Start
from trimq.admin.dead_letters import DeadLetters


@pytest.mark.parametrize("is_indexed", [True, False])
@pytest.mark.parametrize(("first", "second"), [("broker-a", "broker-b"), ("broker-b", "broker-a")])
def test_an_id_selects_the_letter_that_is_still_open(first, second, is_indexed, monkeypatch):
    async def not_indexed(self, id):
        return None

    async def refuse(message):
        raise DeadLetter("declined")

    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("pay", queues=1)
        async with mq.producer() as producer:
            receipt = await producer.send(Message(topic="pay", body=b"x"), queue=Queue("pay", first, 0))
        assert (await cluster.command("admin", "updateTopic", "-t", "pay", "-b", first, "-p", "4")).ok
        async with mq.subscribe("pay", group="g", start=Start.FIRST) as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(consumer.run, refuse)
            await trio.sleep(40)
            async with mq.admin.dead_letters("g") as letters:
                assert len([each async for each in letters.redrive(to="topic")]) == 1
            await trio.sleep(40)
            nursery.cancel_scope.cancel()
        async with mq.admin.dead_letters("g") as letters:
            letter = await letters.find(receipt.id)
        assert (letter.queue.group, letter.redriven) == (second, False)

    if not is_indexed:
        monkeypatch.setattr(DeadLetters, "_indexed", not_indexed)
    in_cluster(scenario)()
