"""Compare the series that rocketmq-exporter reports for Apache's brokers and for trimq's, under the same load.

    python -m tests.interop.exporter rocketmq-exporter-exec.jar

The jar is not published, so build it from source with `mvn package`. Exits with status 1 if trimq lacks a series.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import trio
from prometheus_client.parser import text_string_to_metric_families

import trimq
from tests.interop.apache import OPENED, apache
from tests.support.ports import free_port
from tests.support.processes import local_cluster
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

TASKS = ("TopicOffset", "Producer", "ConsumerOffset", "BrokerStatsTopic", "BrokerStats", "BrokerRuntimeStats")
START_S = 300
RUNS_S = 45


async def produce(mq: trimq.Client) -> None:
    """Send messages, of which some are retried and some become dead letters."""
    while True:
        for level in ("1", "-1"):
            sent = await mq.send("T", b"x" * 100)
            await trio.sleep(0.5)
            ext = {"offset": str(int(sent.offset_id[-16:], 16)), "group": "g", "delayLevel": level, "originTopic": "T"}
            ext |= {"maxReconsumeTimes": "16", "unitMode": "false"}
            await mq.instance.call(sent.queue.group, Command(code=RequestCode.CONSUMER_SEND_MSG_BACK, ext=ext))


async def consume(mq: trimq.Client) -> None:
    async with mq.subscribe("T", group="g", start=trimq.Start.FIRST) as consumer:
        async for message in consumer:
            async with message:
                pass


def scrape(port: int) -> dict[str, float]:
    """Return the largest value of each metric that has series."""
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
        families = text_string_to_metric_families(response.read().decode())
    return {each.name: max(sample.value for sample in each.samples) for each in families if each.samples}


async def filled(jar: Path, namesrv: str, home: str) -> dict[str, float]:
    port = free_port()
    line = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *OPENED, f"-Duser.home={home}", "-jar", str(jar)]
    line += ["--server.address=127.0.0.1", f"--server.port={port}", f"--rocketmq.config.namesrvAddr={namesrv}"]
    line += [f"--task.collect{task}.cron=*/10 * * * * ?" for task in TASKS]
    async with trimq.connect(namesrv) as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=2)
        nursery.start_soon(consume, mq)
        nursery.start_soon(produce, mq)
        nursery.start_soon(partial(trio.run_process, line, cwd=home, stdout=subprocess.DEVNULL))
        with trio.fail_after(START_S):
            while True:
                await trio.sleep(5)
                with suppress(OSError):
                    if await trio.to_thread.run_sync(scrape, port):
                        break
        await trio.sleep(RUNS_S)
        found = await trio.to_thread.run_sync(scrape, port)
        nursery.cancel_scope.cancel()
    return found


def main(jar: Path) -> bool:
    with tempfile.TemporaryDirectory() as home:
        with apache("server4", Path(home, "apache")) as servers:
            theirs = trio.run(filled, jar, servers.namesrv, home)
        with local_cluster(Path(home, "ours"), groups=2) as cluster:
            ours = trio.run(filled, jar, cluster.namesrv_address, home)
    missing = sorted(theirs.keys() - ours.keys())
    print(f"{len(theirs)} names at RocketMQ {servers.version}, {len(ours)} here; missing here: {missing}")
    print("0 here only:", {name: value for name, value in theirs.items() if value and ours.get(name) == 0})
    return bool(theirs) and not missing


if __name__ == "__main__":
    sys.exit(not main(Path(sys.argv[1]).resolve()))
