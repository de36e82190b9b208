"""Write more data to three nodes than their disks hold and read it all back, killing the leader in each phase.

    python -m tests.drills.tiering [--mebibytes 10240] [--disk 1024] [KEY=VALUE ...]

Each store is on a file system of `--disk` MiB, which needs root and loop devices. The tier is a temporary folder,
unless the keys name a bucket.
"""

from __future__ import annotations

import argparse
import random
import shutil
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import trio

import trimq
from tests.drills.full_disk import GROUP, NODES, QUEUE, until
from tests.drills.loop_disk import loop_disk
from tests.support.processes import local_cluster
from trimq.errors import TrimqError
from trimq.testing.local_cluster import LocalCluster

NOISE = random.Random(0).randbytes(2 << 20)


def body(number: int) -> bytes:
    return NOISE[number : number + (1 << 20)]


async def kill_leader(cluster: LocalCluster, mq: trimq.Client) -> None:
    address = (await mq.admin.cluster()).groups[0].addresses.get(0)
    node = min(NODES, key=lambda node: cluster.client_address(node, GROUP) != address)
    await trio.to_thread.run_sync(cluster.kill, node)
    await trio.to_thread.run_sync(cluster.start, node)


async def drill(cluster: LocalCluster, count: int) -> str:
    """Send messages of 1 MiB, and check that they are read back once, in order and unchanged."""
    begun, fullest, refused, read = trio.current_time(), 0, 0, 0
    stores = [cluster.store_path(node, GROUP) for node in NODES]
    async with trimq.connect(cluster.namesrv_address) as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.producer(compress_over=len(NOISE)) as producer, trio.open_nursery() as nursery:
            for number in range(count):
                if number == count // 2:
                    nursery.start_soon(kill_leader, cluster, mq)
                message = trimq.Message(topic="T", body=body(number))
                with trio.fail_after(240):
                    while True:
                        with suppress(TrimqError):
                            await producer.send(message)
                            break
                        refused += 1
                        await trio.sleep(0.5)
                fullest = max(fullest, *(shutil.disk_usage(store).used for store in stores))
        await until(lambda: all(any(store.glob("commitlog/*.tier")) for store in stores))
        written = trio.current_time()
        async with mq.pull() as reader, trio.open_nursery() as nursery:
            assert await reader.bounds(QUEUE) == (0, count)
            with trio.fail_after(120 + count):
                while read < count:
                    for found in (await reader.read(QUEUE, read)).messages:
                        assert found.body == body(read), f"message {read} is another"
                        read += 1
                        if read == count // 2:
                            nursery.start_soon(kill_leader, cluster, mq)
    return (
        f"{count} MiB written in {written - begun:.0f} s ({refused} sends failed and were repeated), all read back in"
        f" {trio.current_time() - written:.0f} s; the fullest disk held {fullest >> 20} MiB"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mebibytes", type=int, default=10_240)
    parser.add_argument("--disk", type=int, default=1024)
    parser.add_argument("keys", nargs="*")
    given = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        mounts = {node: stack.enter_context(loop_disk(folder / node, megabytes=given.disk)).mount for node in NODES}

        class OnDisks(LocalCluster):
            def store_path(self, node: str, group: str) -> Path:
                return mounts[node] / group

        keys = {
            "tierLocation": str(folder),
            "tierLocalBytes": f"{given.disk // 4}MiB",
            "mapedFileSizeCommitLog": f"{given.disk // 16}MiB",
            **dict(each.split("=", 1) for each in given.keys),
        }
        with local_cluster(folder / "cluster", groups=1, kind=OnDisks, **keys) as cluster:
            print(trio.run(drill, cluster, given.mebibytes))


if __name__ == "__main__":
    main()
