"""Measure the cost of a metrics scrape on a broker with 10,000 queues, in each of which a consumer group lags.

    python -m tests.drills.scrape [TOPICS]

Prints the duration of each scrape, the broker's CPU time for it, and the largest error in the reported ages. Then it
does the same after a restart, when everything must be read from disk.
"""

# ruff: noqa: TID251  (it measures real processes by the real clock)

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from urllib.request import urlopen

import psutil
import trio
from prometheus_client.parser import text_string_to_metric_families

import trimq
from tests.support.processes import local_cluster
from trimq.client.timing import map_concurrently
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import wait_ready_blocking

QUEUES = 10_000


async def fill(namesrv: str, topics: int) -> dict[str, float]:
    """Fill the topics, and return the time at which each one's first message was acknowledged."""
    first: dict[str, float] = {}
    async with trimq.connect(namesrv) as mq, mq.producer() as producer, mq.pull("late") as reader:

        async def one(topic: str) -> None:
            await mq.admin.create_topic(topic, queues=QUEUES // topics)
            queues = await reader.queues(topic)
            for queue in queues:
                await producer.send(trimq.Message(topic=topic, body=bytes(100)), queue=queue)
                first.setdefault(topic, time.time())
            await reader.commit(dict.fromkeys(queues, 0))

        await map_concurrently(one, [f"t{number}" for number in range(topics)], most=32)
    return first


def scrape(cluster: LocalCluster, first: dict[str, float]) -> None:
    host, port = cluster.client_address("n0", "broker-a").split(":")
    broker = next(each for each in psutil.Process().children() if "broker-a" in " ".join(each.cmdline()))
    for _ in range(4):
        begun, used = time.time(), sum(broker.cpu_times()[:2])
        with urlopen(f"http://{host}:{int(port) + 8}/metrics", timeout=10) as response:
            page = response.read().decode()
        took, used = time.time() - begun, sum(broker.cpu_times()[:2]) - used
        found = {family.name: family.samples for family in text_string_to_metric_families(page)}
        assert sum(each.value for each in found["rocketmq_consumer_lag_messages"]) == QUEUES
        ages = [each for each in found["rocketmq_consumer_lag_latency_milliseconds"] if each.labels["topic"] in first]
        off = max((abs(begun - first[each.labels["topic"]] - each.value / 1000) for each in ages), default=0)
        print(
            f"{took * 1000:5.0f} ms, processor {used * 1000:5.0f} ms, {len(page) >> 10} KiB,"
            f" {found['trimq_series_left_out'][0].value:.0f} left out, {len(ages)} ages off by {off:.2f} s at most"
        )
        time.sleep(5)


def main(topics: int = 1_250) -> None:
    with tempfile.TemporaryDirectory() as folder, local_cluster(Path(folder), groups=1, nodes=1) as cluster:
        first = trio.run(fill, cluster.namesrv_address, topics)
        scrape(cluster, first)
        cluster.stop("n0")
        cluster.start("n0")
        wait_ready_blocking(cluster)
        print("after a restart")
        scrape(cluster, first)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
