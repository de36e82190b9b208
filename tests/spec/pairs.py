"""A simulated master with one slave, and a consumer of their topic."""

from contextlib import asynccontextmanager
from functools import partial

import trio

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq import SendStatus, Start

GROUP = "broker-a"
in_pair = partial(in_cluster, Setup(nodes=2, master_slave=True), groups=1)


async def master_and_slave(cluster, mq, **topic):
    await mq.admin.create_topic("pay", queues=1, **topic)
    await mq.admin.set_strategy(GROUP, "sync")
    await trio.sleep(3)
    master = cluster.sim.leader(GROUP)
    return master, next(node for node in cluster.sim.nodes if node is not master)


async def promote(mq, master, slave, *, force=False):
    """Replace the master with a slave that has been down."""
    await master.kill()
    await slave.start()
    await trio.sleep(3)
    await mq.admin.promote_master(GROUP, slave.name, force=force)
    await master.start()
    await trio.sleep(6)


@asynccontextmanager
async def consuming(cluster, kind="subscribe", **options):
    """Yield the bodies that reach a handler. It takes 25 s for those that start with "slow"."""
    seen = []

    async def handle(message):
        seen.append(message.text)
        await trio.sleep(25 * message.text.startswith("slow"))

    async with (
        cluster.connect() as mq,
        getattr(mq, kind)("pay", group="g", start=Start.FIRST, **options) as consumer,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(partial(consumer.run, handle, concurrency=5))
        yield seen
        nursery.cancel_scope.cancel()


async def check_new_messages_arrive(mq, seen):
    new = [f"new {number}" for number in range(8)]
    assert {(await mq.send("pay", body)).status for body in new} == {SendStatus.OK}
    await trio.sleep(70)
    assert sorted(body for body in seen if not body.startswith("slow")) == ["first", *new]
