"""Pop consumers while leaders are killed, on three real nodes: `python -m tests.drills.pop_failover --help`.

Two replica groups with accounts on hold an ordinary topic and one with logical queues. Messages are sent in bursts, so
the consumers prefetch and acknowledge in the background when a leader dies. Prints one line of JSON, and ends with
status 1 if an acknowledged send was never handled, or if the consumer group is left with lag.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

import trio

import trimq
from tests.support.processes import local_cluster
from trimq.admin.placement import Placement, even_shares
from trimq.admin.session import open_session
from trimq.errors import TrimqError
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster

TOPICS, GROUP, QUEUES, BURST = ("JOBS", "LOGICAL-JOBS"), "workers", 4, 1_000
USER, SECRET = "drill", "s3cret-of-the-drill"


async def create_logical_topic(cluster: LocalCluster) -> None:
    """Waits until the second replica group has copied the accounts."""
    async with open_session(cluster.namesrv_address) as session:
        with trio.fail_after(60):
            while True:
                try:
                    placement = await Placement.of(session, TOPICS[1])
                    return await placement.change(even_shares({}, QUEUES, cluster.groups))
                except TrimqError:
                    await trio.sleep(0.2)


async def drill(cluster: LocalCluster, kills: int, rng: random.Random) -> dict[str, int]:
    handled: Counter[int] = Counter()
    sent = 0

    async def handle(message: trimq.Received) -> None:
        handled[int(message.body)] += 1

    async def consume(task_status: trio.TaskStatus[None]) -> None:
        async with (
            trimq.connect(cluster.namesrv_address) as own,
            own.pop(list(TOPICS), group=GROUP, start=trimq.Start.FIRST, invisible=3) as consumer,
        ):
            await consumer.run(handle, concurrency=64, task_status=task_status)

    async def send_burst(first: int) -> None:
        async with producer.stream() as stream:
            for number in range(first, first + BURST):
                await stream.send(trimq.Message(topic=TOPICS[number % 2], body=b"%100d" % number))

    await create_logical_topic(cluster)
    async with trimq.connect(cluster.namesrv_address) as mq, mq.producer() as producer, trio.open_nursery() as workers:
        await mq.admin.create_topic(TOPICS[0], queues=QUEUES)
        for _ in range(2):
            await workers.start(consume)
        for number in range(kills):
            await trio.to_thread.run_sync(status.wait_ready_blocking, cluster)
            victim = (await trio.to_thread.run_sync(status.query, cluster))[cluster.groups[number % 2]].leader
            async with trio.open_nursery() as load:
                load.start_soon(send_burst, sent)
                kill_at = len(handled) + rng.randrange(1, BURST // 2)
                with trio.fail_after(60):
                    while len(handled) < kill_at:  # noqa: ASYNC110  (a count, changed by many handlers)
                        await trio.sleep(0.001)
                await trio.to_thread.run_sync(cluster.kill, victim)
            sent += BURST
            await trio.to_thread.run_sync(cluster.start, victim)
        lag = sent
        with trio.move_on_after(90):
            while (lag := (await mq.admin.lag(GROUP)).messages) or len(handled) < sent:  # noqa: ASYNC110
                await trio.sleep(0.5)
        workers.cancel_scope.cancel()
    lost = len(set(range(sent)) - handled.keys())
    return {"kills": kills, "sent": sent, "lost": lost, "redelivered": handled.total() - len(handled), "lag": lag}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    requested = parser.parse_args()
    logging.getLogger("trimq").setLevel(logging.ERROR)
    os.environ |= {"TRIMQ_USER": USER, "TRIMQ_SECRET": SECRET}
    account = json.dumps({"username": USER, "password": SECRET})
    with (
        tempfile.TemporaryDirectory() as directory,
        local_cluster(
            Path(directory),
            groups=2,
            initAuthenticationUser=account,
            innerClientAuthenticationCredentials=json.dumps({"accessKey": USER, "secretKey": SECRET}),
        ) as cluster,
    ):
        figures = trio.run(drill, cluster, requested.kills, random.Random(requested.seed))
    print(json.dumps(figures))
    return int(bool(figures["lost"] or figures["lag"]))


if __name__ == "__main__":
    sys.exit(main())
