"""Every mode of consuming, behind one call."""

from contextlib import asynccontextmanager

import trio

MODES = {
    "push": ("subscribe", {}),
    "ordered push": ("subscribe", {"ordered": True}),
    "pop": ("pop", {}),
    "ordered pop": ("pop", {"ordered": True}),
    "pop by key": ("pop", {"ordered": "key"}),
}


@asynccontextmanager
async def running(mq, mode, handler, topic="t", group="g", **options):
    """Run a consumer during the block, and then stop it gracefully."""
    method, of_mode = MODES[mode]
    async with getattr(mq, method)(topic, group=group, **of_mode, **options) as consumer, trio.open_nursery() as tasks:
        await tasks.start(consumer.run, handler)
        yield consumer
        consumer.stop()


async def drain(mq, mode, seconds=8, **options):
    """Return the messages that a consumer gets in this time."""
    got = []

    async def take(message):
        got.append(message)

    async with running(mq, mode, take, **options):
        await trio.sleep(seconds)
    return got
