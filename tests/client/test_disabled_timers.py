"""A broker without timers refuses a delayed message with a code that usually means an unknown outcome."""

from datetime import timedelta

import pytest

import trimq
from trimq.errors import BadRequest


@pytest.mark.trio
@pytest.mark.trimq(broker={"timers": False})
async def test_a_delayed_message_is_rejected_and_the_next_one_stored(mq):
    async with trimq.connect(mq.namesrv) as client:
        await client.admin.create_topic("orders", queues=1)
        with pytest.raises(BadRequest, match="timerWheelEnable"):
            await client.send("orders", b"later", delay=timedelta(seconds=7))
        assert (await client.send("orders", b"now")).offset == 0
