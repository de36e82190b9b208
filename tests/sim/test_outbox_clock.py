"""The outbox reads the simulated clock."""

import sqlite3
from contextlib import closing
from datetime import timedelta

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import simulated_tools
from trimq import Message, outbox


def test_a_delay_counts_from_the_simulated_time(tmp_path):
    @in_cluster()
    async def scenario(cluster, mq):
        await mq.admin.create_topic("pay", queues=1)
        with closing(sqlite3.connect(tmp_path / "db")) as db, db:
            outbox.create(db)
            outbox.put(db, Message.of("pay", "later", delay=timedelta(seconds=10)))
        async with outbox.open_relay(mq, tmp_path / "db") as relay:
            await relay.drain()
        async with mq.pop("pay", group="g") as jobs:
            assert not await jobs.receive(wait=7)
            assert [job.text for job in await jobs.receive(wait=7)] == ["later"]

    with simulated_tools():
        scenario()
