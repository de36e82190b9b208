"""Helpers for tests in which a replica returns with messages that its group has lost."""

import trio

from broker.store.fs import read_whole
from tests.broker.support import open_user
from trimq.message.record import unpack_records


async def expire_log(cluster, node):
    """Write and wait until retention has deleted the entries that the node has now, and the next ten."""
    store = node.replica().store
    last = store.log.last.index + 10
    while store.log.first_index <= last:
        async with open_user(cluster.world, node.replica().address) as user:
            for _ in range(6):
                await user.send("T", bytes(1 << 20))
        await store.snapshot()
        await trio.sleep(35)


async def saved_by(cluster, node):
    disk = cluster.world.disk(f"n{node.number}/broker-a")
    files = [await read_whole(disk, path) for path, _ in node.replica().replicator.status().diverged]
    return [[bytes(record.body) for record in unpack_records(each)] for each in files]
