"""`python -m tests.drills.rolling_upgrade OLD_PYTHON`: upgrade three nodes to this version under load.

OLD_PYTHON is the interpreter of an environment with the older version installed. It also runs the application
(`upgrade_client`) throughout, which keeps popped, retried, delayed and half messages pending. For each workload, the
drill prints the numbers of messages acknowledged, lost and processed twice, and the longest time without an
acknowledgement. It exits with status 1 if a message was lost.

Run it whenever the format of log entries, peer frames or stored files changes (docs/reference/upgrade.md).
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import trio

from tests.drills import upgrade_client
from trimq.remoting.client import open_remoting_client
from trimq.remoting.system import AnyioNetwork
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import wait_ready

SETTLE_S = 3.0
"""Time under load before the next node is upgraded."""
FINISH_S = 240
"""Time for delays, retries and checks after the last send. A transaction's n-th check can take n intervals of 30 s."""


@dataclass
class MixedCluster(LocalCluster):
    """A cluster whose nodes run different versions."""

    pythons: dict[str, str] = field(default_factory=dict)

    def command(self, process: str) -> list[str]:
        """Return the usual command, with the process's own interpreter and a module name that every version has."""
        words = [word for word in super().command(process)[1:] if word != "trimq.servers"]
        return [self.pythons.get(process, sys.executable), *words]


async def ready(cluster: LocalCluster) -> None:
    async with open_remoting_client(AnyioNetwork()) as client:
        with trio.fail_after(120):
            await wait_ready(client, cluster, all_replicas=True)


def outcome(folder: Path, workload: str) -> dict[str, float]:
    sent = [line.split() for line in (folder / f"{workload}.sent").read_text().split("\n")[:-1]]
    processed = Counter((folder / f"{workload}.processed").read_text().split("\n")[:-1])
    return {
        "acknowledged": len(sent),
        "lost": sum(number not in processed for _, number in sent),
        "twice": sum(count > 1 for count in processed.values()),
        "longest_pause_s": round(max((float(b[0]) - float(a[0]) for a, b in pairwise(sent)), default=0.0), 2),
    }


async def upgrade(cluster: MixedCluster, old: str, folder: Path) -> int:
    cluster.pythons = dict.fromkeys(cluster.processes, old)
    cluster.start()
    await ready(cluster)
    command = [old, "-I", upgrade_client.__file__, cluster.namesrv_address, str(folder)]
    client = await trio.lowlevel.open_process(command, cwd=folder)
    try:
        await trio.sleep(3 * SETTLE_S)
        for process in reversed(cluster.processes):
            cluster.stop(process)
            del cluster.pythons[process]
            cluster.start(process)
            await ready(cluster)
            print(f"{process} runs this version", flush=True)
            await trio.sleep(SETTLE_S)
        (folder / "upgraded").touch()
        for _ in range(FINISH_S):
            await trio.sleep(1)
            outcomes = {each.name: outcome(folder, each.name) for each in upgrade_client.WORKLOADS}
            complete = all(each["acknowledged"] and not each["lost"] for each in outcomes.values())
            if complete or client.returncode is not None:
                break
        survived = client.returncode is None
    finally:
        client.kill()
        await client.wait()
    for workload, figures in outcomes.items():
        print(f"{workload:10}", json.dumps(figures))
    return 0 if complete and survived else 1


def main() -> int:
    if len(sys.argv) != 2:
        print(__doc__, file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="trimq-upgrade-") as folder:
        cluster = MixedCluster.create(Path(folder) / "cluster", base_port=0, groups=2)
        assert isinstance(cluster, MixedCluster), "`create` makes what it is called on"
        try:
            return trio.run(upgrade, cluster, sys.argv[1], Path(folder))
        finally:
            cluster.stop()


if __name__ == "__main__":
    sys.exit(main())
