"""Switch a replica group from async to sync to raft to sync under load, and measure losses and the longest pause.

`python -m tests.drills.moves DIR` starts its own cluster of three nodes and one group, and prints one JSON object.
"""

from __future__ import annotations

import itertools
import json
import sys
from pathlib import Path

import trio

import trimq
from tests.support.processes import local_cluster
from trimq.remoting.client import open_remoting_client
from trimq.remoting.system import AnyioNetwork
from trimq.testing import status
from trimq.testing.drill.load import DrillHistory, DrillProducer, read_everything, run_sender, warm_up
from trimq.testing.drill.validation import DrillResult, validate
from trimq.testing.local_cluster import LocalCluster
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.group import SetStrategyHeader

MOVES = ("sync", "raft", "sync")
PRODUCERS = 4
RATE_EACH = 200.0
BETWEEN_S = 2.0


async def move_under_load(cluster: LocalCluster) -> tuple[DrillResult, dict[str, float]]:
    """Switch strategies under load. Return the result and, for each switch, its duration and longest pause in ms."""
    history = DrillHistory()
    figures: dict[str, float] = {}
    (group,) = cluster.groups
    stop = trio.Event()
    async with trimq.connect(cluster.namesrv_address) as client, open_remoting_client(AnyioNetwork()) as remoting:
        queues = await warm_up(client, "moves", cluster.groups, 4)

        async def produce(number: int) -> None:
            async with client.producer(f"moves-{number}") as producer:
                sender = DrillProducer(number, producer, queues, history)
                await sender.send_one()
                await run_sender(sender, RATE_EACH, stop)

        async with trio.open_nursery() as nursery:
            for number in range(PRODUCERS):
                nursery.start_soon(produce, number)
            await trio.sleep(BETWEEN_S)
            for at, strategy in enumerate(MOVES, 1):
                leader = (await status.observe(remoting, cluster))[group].leader
                assert leader is not None
                header = SetStrategyHeader(group=group, strategy=strategy)
                command = Command(code=RequestCode.SET_GROUP_STRATEGY, ext=header.to_ext())
                began = trio.current_time()
                response = await remoting.invoke(cluster.client_address(leader, group), command)
                assert response.code == ResponseCode.SUCCESS, response.remark
                figures[f"{at} to {strategy}: committed after ms"] = round((trio.current_time() - began) * 1000, 1)
                await trio.sleep(BETWEEN_S)
                times = sorted(when for when in history.acked_at.values() if when >= began - 0.5)
                pause = max(later - earlier for earlier, later in itertools.pairwise(times))
                figures[f"{at} to {strategy}: longest pause ms"] = round(pause * 1000, 1)
            stop.set()
        await read_everything(client, cluster, queues, history)
    return validate(history), figures


def main() -> None:
    with local_cluster(Path(sys.argv[1]), groups=1, strategy="async") as cluster:
        result, figures = trio.run(move_under_load, cluster)
    names = ("acked", "lost", "duplicates", "reordered", "phantom", "disagree", "unknown", "short", "client_errors")
    print(json.dumps({**figures, **{name: getattr(result, name) for name in names}, "examples": result.examples}))
    sys.exit(result.violations > 0)


if __name__ == "__main__":
    main()
