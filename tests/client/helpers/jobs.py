"""One simulated node with the topic `jobs`, which the group `g` consumes."""

import trio

from trimq import Start
from trimq.sim import SimSettings
from trimq.sim.cluster import CLIENT_IP

ADMIN = {"admin_allow": (CLIENT_IP,)}
ONE = SimSettings(nodes=1, beat_ms=500, election_ms=2_000, broker=ADMIN)


async def fill(mq, count, **options):
    await mq.admin.create_topic("jobs", queues=1, **options)
    await trio.sleep(0.5)
    lite = {"lite_topic": "a"} if options else {}
    for number in range(count):
        await mq.send("jobs", str(number), **lite)


def opening(mq, mode):
    if mode == "lite":
        return mq.lite("jobs", group="g", lite_topics="a")
    open_consumer = mq.pop if mode.endswith("pop") else mq.subscribe
    ordered = "key" if mode == "keyed pop" else mode.startswith("ordered")
    return open_consumer("jobs", group="g", start=Start.FIRST, ordered=ordered)


async def letters(mq):
    async with mq.admin.dead_letters("g") as dead:
        return [(letter.body, letter.attempts) async for letter in dead.read()]
