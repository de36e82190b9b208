"""Whoever has subscribed a group, and whoever reads it later, it gets what its lag has counted."""

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.position.consumers import MODES, drain
from trimq import Start


async def send(mq, text):
    for number in range(8):
        await mq.send("t", text, order_key=str(number))
    await trio.sleep(1)


@pytest.mark.parametrize("then", MODES)
@pytest.mark.parametrize("source", ["t", "t*"])
@pytest.mark.parametrize("first", ["subscribe", "pop"])
@pytest.mark.parametrize("is_cloned", [False, True])
def test_a_group_gets_its_lag(is_cloned, first, source, then):
    @in_cluster()
    async def scenario(cluster, mq):
        await send(mq, "before")
        async with getattr(mq, first)(source, group="g", start=Start.LAST) as consumer:
            if (first, source) == ("pop", "t"):  # only a pop subscribes it
                for message in await consumer.receive(wait=0.5):
                    await message.release()
        await trio.sleep(1)
        await send(mq, "after")
        lag, group = (await mq.admin.lag("g")).messages, "g"
        if is_cloned and lag:
            await mq.admin.clone("g", group := "copy", "t")
        texts = [each.text for each in await drain(mq, then, group=group)]
        assert texts.count("after") == 8
        assert len(texts) == lag
        assert (await mq.admin.lag(group)).messages == 0

    scenario()


@pytest.mark.parametrize("mode", MODES)
def test_the_group_that_a_topic_is_kept_for_starts_at_its_first_message(mode):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.update_topic("t", attributes="+reserve.until.done=true,+reserve.for.group=g")
        await send(mq, "before")
        assert len(await drain(mq, mode, start=Start.LAST)) == 8

    scenario()
