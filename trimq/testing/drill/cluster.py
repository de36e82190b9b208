"""The cluster of a drill: opens it, and waits until it has recovered from a fault."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import trio

from trimq.remoting.client import RemotingClient
from trimq.testing import status
from trimq.testing.cluster_deletion import delete_files, holds_drill
from trimq.testing.drill import Fault
from trimq.testing.local_cluster import STATE_FILE, ClusterError, LocalCluster, node_names
from trimq.testing.namespaces import enter, open_namespaces

_SETTLED_LAG_BYTES = 1024 * 1024
_SETTLE_DEADLINE_S = 120.0
_NODES = 3


class Inconclusive(Exception):
    """The run is inconclusive. The message gives the reason."""


@contextmanager
def open_cluster(fault: Fault, directory: Path, base_port: int | None) -> Iterator[LocalCluster]:
    """Yield a ready cluster for the drill, starting any stopped nodes. If none was running, stop it on exit."""
    with ExitStack() as stack:
        port = 0 if base_port is None else base_port
        if fault is Fault.KERNEL_PARTITION:
            directory /= "namespaces"
            delete_cluster(directory)  # before `enter`: older processes are unreachable from the new namespaces
            enter()
            namespaces = stack.enter_context(open_namespaces(node_names(_NODES)))
            cluster = LocalCluster.create(directory, base_port=port, nodes=_NODES, namespaces=namespaces)
        elif fault.is_injected:
            directory /= "trouble"
            delete_cluster(directory)
            cluster = LocalCluster.create(directory, base_port=port, faulty=True)
        elif (directory / STATE_FILE).exists():
            cluster = LocalCluster.load(directory)
        else:
            cluster = LocalCluster.create(directory, base_port=port)
        if not any(cluster.running(name) for name in cluster.processes):
            stack.callback(cluster.stop)
        cluster.start()
        status.wait_ready_blocking(cluster)
        yield cluster


def delete_cluster(directory: Path) -> None:
    """Stop and delete the cluster of an earlier drill, if there is one."""
    if (directory / STATE_FILE).exists():
        if not holds_drill(directory):
            raise ClusterError(f"the drill needs {directory}, which has another cluster: wipe that, or change --dir")
        LocalCluster.load(directory).stop()
        delete_files(directory)


async def wait_settled(remoting: RemotingClient, cluster: LocalCluster, group: str | None = None) -> str:
    """Wait until every replica is healthy and within 1 MiB of its leader, then return the leader of `group`.

    With master-slave replication, the masters of other groups on the failed node must recover without a promotion.
    """
    with trio.move_on_after(_SETTLE_DEADLINE_S):
        while True:
            groups = await status.observe(remoting, cluster)
            lags = [found.lag_bytes() for found in groups.values()]
            whole = cluster.strategy == "raft" or all(
                len(found.in_sync) == len(cluster.nodes) for found in groups.values()
            )
            if whole and all(lag is not None and lag <= _SETTLED_LAG_BYTES for lag in lags):
                leader = groups[group or cluster.groups[0]].leader
                assert leader is not None
                return leader
            await trio.sleep(0.05)
    raise Inconclusive(f"the replicas did not catch up within {_SETTLE_DEADLINE_S:.0f} s")
