"""A compacted topic on three real nodes: `python -m tests.drills.compaction --help`.

A shrinking set of keys is updated and deleted, so that most current values are older than the log. Under that load the
leader is killed, and later all nodes. Then one node's disk is wiped, and it must be rebuilt by its peers and become the
leader. Prints one line of JSON, and exits with status 1 if a table has a wrong key or a store is too large.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import trio

import trimq
from broker.store.message_store import SNAPSHOT_EVERY_BYTES
from broker.topics.compaction import CREDIT_BYTES
from tests.drills.support import segments
from tests.support.processes import SEGMENT_BYTES, local_cluster
from trimq.errors import TrimqError
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import query

TOPIC, GROUP = "TABLE", "broker-a"
PATIENCE_S = 120.0
RECORD_BYTES = 250
"""The size of a record, excluding its value."""
MB = 1e6


class Drill:
    def __init__(self, cluster: LocalCluster, mq: trimq.Client) -> None:
        self.cluster, self.mq = cluster, mq
        self.newest: dict[str, bytes] = {}
        self.peak = 0

    async def write(self, updates: int, keys: int, size: int) -> None:
        rng = random.Random(0)
        async with self.mq.producer(max_in_flight=4096) as producer, producer.stream() as stream:
            for number in range(updates):
                key = f"key-{number if number < keys else rng.randrange(keys - keys * number // updates)}"
                self.newest[key] = body = b"" if rng.random() < 0.02 else b"%*d" % (size, number)
                await stream.send(trimq.Message(topic=TOPIC, body=body, keys=[key], order_key=key))
                if number == updates // 3:
                    await self.restart(await self.leader())
                elif number == updates * 2 // 3:
                    await self.restart(*self.cluster.nodes)

    async def leader(self) -> str:
        while not (node := (await trio.to_thread.run_sync(query, self.cluster))[GROUP].leader):  # noqa: ASYNC110
            await trio.sleep(0.1)
        return node

    async def restart(self, *nodes: str) -> None:
        await trio.to_thread.run_sync(self.cluster.kill, *nodes)
        await trio.to_thread.run_sync(self.cluster.start, *nodes)

    async def rebuild(self) -> None:
        """Replace a disk by the procedure in the manual."""
        leader = await self.leader()
        node = next(each for each in self.cluster.nodes if each != leader)
        await trio.to_thread.run_sync(self.cluster.kill, node)
        shutil.rmtree(self.cluster.store_path(node, GROUP))
        await self.command("remove-replica", "-r", node, "--maintenance")
        self.cluster.start(node)
        await self.command("add-replica", "-a", self.cluster.client_address(node, GROUP))
        await self.command("promote-learner", "-r", node)
        await self.command("transfer", "-t", node)
        assert await self.leader() == node

    async def command(self, name: str, *words: str) -> None:
        line = [sys.executable, "-m", "trimq.cli", "admin", "group", name, "-g", GROUP, *words]
        until = trio.current_time() + 30
        while (
            done := await trio.run_process(
                [*line, "-n", self.cluster.namesrv_address], capture_stdout=True, capture_stderr=True, check=False
            )
        ).returncode:
            assert trio.current_time() < until, done.stderr
            await trio.sleep(2)

    async def wrong_keys(self) -> int:
        with trio.fail_after(PATIENCE_S):
            while True:
                with suppress(TrimqError):  # the name server may not know the new leader yet
                    async with self.mq.table(TOPIC) as table:
                        return sum(table.get(key, b"") != self.newest.get(key) for key in {*table, *self.newest})
                await trio.sleep(0.2)

    def disk(self) -> int:
        """Return the size of the largest store in bytes."""
        sizes = dict.fromkeys(self.cluster.nodes, 0)
        for node in sizes:
            for path in self.cluster.store_path(node, GROUP).rglob("*"):
                with suppress(FileNotFoundError):
                    sizes[node] += path.stat().st_blocks * 512
        return max(sizes.values())

    async def watch_disk(self) -> None:
        while True:
            self.peak = max(self.peak, self.disk())
            await trio.sleep(0.5)


async def drill(cluster: LocalCluster, updates: int, keys: int, size: int, rebuild: bool) -> dict[str, float]:
    async with trimq.connect(cluster.namesrv_address, default_timeout=PATIENCE_S) as mq:
        work = Drill(cluster, mq)
        await mq.admin.create_topic(TOPIC, queues=4, compacted=True)
        began = trio.current_time()
        live = keys * (size + RECORD_BYTES)
        bound = 4 * live + 2 * SEGMENT_BYTES + 2 * SNAPSHOT_EVERY_BYTES
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.watch_disk)
            await work.write(updates, keys, size)
            rate = updates / (trio.current_time() - began)
            async with mq.pull() as reader:  # until every queue has been compacted
                with trio.fail_after(PATIENCE_S):
                    for queue in await reader.queues(TOPIC):
                        while not await _has_gaps(reader, queue):  # noqa: ASYNC110  (another process)
                            await trio.sleep(0.2)
            if rebuild:
                await trio.sleep(30)  # retention runs every 10 s
            nursery.cancel_scope.cancel()
        began = trio.current_time()
        wrong = await work.wrong_keys()
        figures = {"updates_per_s": rate, "table_read_s": trio.current_time() - began, "disk_mb": work.disk() / MB}
        if rebuild:
            await work.rebuild()
            wrong += await work.wrong_keys()
        await work.restart(*cluster.nodes)
        wrong += await work.wrong_keys()
        return figures | {
            "disk_peak_mb": work.peak / MB,
            "disk_bound_mb": bound / MB,
            # Twice the credit for each of: the pass's input, writes during the pass, and a repeat after a failover.
            "disk_peak_bound_mb": (5 * live + 2 * SEGMENT_BYTES + SNAPSHOT_EVERY_BYTES + 6 * CREDIT_BYTES) / MB,
            "live_mb": live / MB,
            "log_written_mb": segments(cluster, cluster.nodes[0], GROUP)[-1] / MB,
            "wrong_keys": wrong,
        }


async def _has_gaps(reader: trimq.PullConsumer, queue: trimq.Queue) -> bool:
    with suppress(TrimqError):
        batch = await reader.read(queue, 0, wait=0)
        return len(batch.messages) < batch.next_offset
    return False


def run(directory: Path, updates: int, keys: int, size: int, *, rebuild: bool) -> dict[str, float]:
    with local_cluster(directory, groups=1, deleteWhen=";".join(f"{hour:02}" for hour in range(24))) as cluster:
        return trio.run(drill, cluster, updates, keys, size, rebuild)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=1_000_000)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--size", type=int, default=1_000, help="bytes of a value")
    requested = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        figures = run(Path(directory), requested.updates, requested.keys, requested.size, rebuild=True)
    print(json.dumps({name: round(value, 2) for name, value in figures.items()}))
    over = [name for name in ("disk", "disk_peak") if figures[f"{name}_mb"] > figures[f"{name}_bound_mb"]]
    return int(bool(figures["wrong_keys"] or over))


if __name__ == "__main__":
    sys.exit(main())
