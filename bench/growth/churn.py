"""Creates and deletes clients, topics and consumer groups, and reports whether the servers' memory levels off."""

from __future__ import annotations

import sys
from statistics import median

import trio

import trimq
from bench.growth.cluster import Cluster, open_cluster

__all__ = ["churn"]

ROUNDS_PER_S = 2
GROWTH_MAX = 0.05
_SCRAPE_S = 15
_LEVEL_OVER_S = 60
"""A level is the median of this time, because a snapshot's buffers stay for up to 20 s."""


async def churn(minutes: float) -> tuple[str, bool]:
    """Return a Markdown report, and whether each process grew by less than `GROWTH_MAX` in the last third."""
    async with open_cluster() as cluster:
        samples: dict[str, list[float]] = {process: [] for process in cluster.processes.processes}
        began, rounds = trio.current_time(), int(minutes * 60 * ROUNDS_PER_S)
        async with trio.open_nursery() as nursery:
            for number in range(rounds):
                await trio.sleep_until(began + number / ROUNDS_PER_S)
                nursery.start_soon(_round, cluster, number)
                for process, sizes in samples.items():
                    sizes.append(cluster.memory(process) / 1e6)
                if number % (_SCRAPE_S * ROUNDS_PER_S) == 0:
                    await cluster.scrape()
                    print(f"  round {number}:", *(f"{sizes[-1]:.1f} MB" for sizes in samples.values()), file=sys.stderr)
    lines = [
        f"{rounds:,} rounds in {minutes:g} minutes. The leader is {cluster.leader}.\n",
        "| process | start | after a third | after two thirds | end | growth in the last third |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    growths = []
    for process, sizes in samples.items():
        thirds = [
            sizes[0],
            *(median(sizes[: rounds * part // 3][-_LEVEL_OVER_S * ROUNDS_PER_S :]) for part in (1, 2, 3)),
        ]
        growths.append(thirds[3] / thirds[2] - 1)
        lines.append(f"| {process} | {' | '.join(f'{size:.1f} MB' for size in thirds)} | {growths[-1] * 100:.1f} % |")
    return "\n".join(lines), max(growths) < GROWTH_MAX


async def _round(cluster: Cluster, number: int) -> None:
    """A new client sends to a new topic, consumes in a new group by push, pop or lite topic, and deletes both."""
    topic, group, is_lite = f"topic-{number}", f"group-{number}", number % 3 == 2
    async with trimq.connect(cluster.processes.namesrv_address, default_timeout=60) as mq:
        await mq.admin.create_topic(topic, queues=4, lite=is_lite)
        await mq.send(topic, bytes(100), lite_topic="chat" if is_lite else None)
        if is_lite:
            opening = mq.lite(topic, group=group, lite_topics="chat")
        else:
            opening = (mq.pop if number % 3 else mq.subscribe)(topic, group=group, start=trimq.Start.FIRST)
        handled = trio.Event()

        async def handle(message: trimq.Received) -> None:
            handled.set()

        async with opening as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(consumer.run, handle)
            with trio.fail_after(60):
                await handled.wait()
            nursery.cancel_scope.cancel()
        await mq.admin.delete_group(group)
        await mq.admin.delete_topic(topic)
