"""Deleting a topic or a consumer group leaves none of its rows behind, except the group's tombstone."""

from datetime import timedelta

import trio

import trimq
from broker.metadata.catalog_versions import VERSIONS
from broker.metadata.row_kinds import KINDS, SINGLE_ROWS
from trimq.sim import SimSettings, simulate
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

SETTINGS = SimSettings(nodes=1, broker={"admin_allow": ("10.0.2.1",)})
COUNT = 50


def kinds_stored(replica):
    single = {(row.name, row.key) for row in SINGLE_ROWS}
    return {kind for kind, key in replica.state.progress.values if (kind, key) not in single}


async def use_every_feature(mq, number):
    topic, group = f"jobs-{number}", f"workers-{number}"
    await mq.repeat(topic, "tick", name="daily", cron="@daily")
    async with mq.pop(topic, group=group, start=trimq.Start.FIRST) as jobs:
        await mq.send(topic, "job", ttl=timedelta(hours=1))
        await (await anext(jobs)).dead_letter("not now")
    await trio.sleep(2)
    async with mq.admin.dead_letters(group) as letters:
        found = [letter async for letter in letters.read()]
        assert [done.ok async for done in letters.redrive(found, mark=True)] == [True]
    drain = {"topic": topic, "readQueueNums": "1", "writeQueueNums": "1", "perm": "4", "grace": "true"}
    await mq.instance.call("broker-a", Command(code=RequestCode.UPDATE_AND_CREATE_TOPIC, ext=drain))


@simulate(seeds=1, settings=SETTINGS)
async def test_no_row_remains_of_deleted_topics_and_groups(sim):
    (replica,) = sim.nodes[0].replicas()
    async with sim.client() as mq:
        for number in range(COUNT):
            await mq.admin.create_topic(f"jobs-{number}", queues=1)
        await mq.admin.create_topic("chat", queues=1, lite=True)
        await trio.sleep(0.5)
        async with trio.open_nursery() as nursery:
            for number in range(COUNT):
                nursery.start_soon(use_every_feature, mq, number)
        async with mq.lite("chat", group="web", lite_topics="room") as chat:
            await mq.send("chat", "hello", lite_topic="room")
            await (await anext(chat)).retry(timedelta(seconds=0.1))
            await anext(chat)
        used = {"expiring", "redriven", "schedule", "schedule due", "subscription", "writable until"}
        assert used <= kinds_stored(replica) & {kind.name for kind in KINDS}

        for number in range(COUNT):
            await mq.admin.delete_topic(f"jobs-{number}")
            await mq.admin.delete_group(f"workers-{number}")
        await mq.admin.delete_group("web")
        await mq.admin.delete_topic("chat")
        await trio.sleep(1)
        assert kinds_stored(replica) == {VERSIONS.name}
        tombstones = {name for _, name in replica.state.rows.keys(VERSIONS)}
        assert tombstones == {"web", *(f"workers-{number}" for number in range(COUNT))}
