"""The process harness: a name server and broker nodes as real processes, each cluster in its own block of ports."""

from __future__ import annotations

import itertools
import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from trimq.testing.local_cluster import BLOCK_PORTS, Layout, LocalCluster, taken_port
from trimq.testing.status import wait_ready_blocking

SEGMENT_BYTES = 8 << 20
"""The smallest segment size that a broker accepts."""


@contextmanager
def block_of_ports() -> Iterator[int]:
    """Reserve a block of ports and yield the first. The reservation holds even while the cluster is down.

    The blocks are below the range that `--base-port 0` chooses from.
    """
    bases = list(range(2_000, 12_000, BLOCK_PORTS))
    random.Random().shuffle(bases)
    for base in bases:
        try:
            mark = socket.create_server(("127.0.0.1", base + BLOCK_PORTS - 1))
        except OSError:
            continue
        with mark:
            if taken_port(Layout(base_port=base, nodes=5)) is None:
                yield base
                return
    raise AssertionError("no free block of ports")


@contextmanager
def local_cluster(
    directory: Path,
    *,
    groups: int,
    nodes: int = 3,
    founders: int | None = None,
    strategy: str = "raft",
    flush: str = "sync",
    faulty: bool = False,
    preferred_leaders: bool = False,
    small_segments: bool = True,
    kind: type[LocalCluster] = LocalCluster,
    **extra: str,
) -> Iterator[LocalCluster]:
    """Start a cluster of real processes, wait until it is ready, and stop it when the block exits.

    With `founders`, only that many nodes are started, and the rest are configured to join. `extra` sets broker
    configuration keys.
    """
    settings = {"mapedFileSizeCommitLog": str(SEGMENT_BYTES), **extra} if small_segments else extra
    if not preferred_leaders:
        settings["preferredLeaderId"] = ""
    with block_of_ports() as base_port:
        cluster = kind.create(
            directory,
            base_port=base_port,
            groups=groups,
            nodes=nodes,
            strategy=strategy,
            flush=flush,
            extra=settings,
            faulty=faulty,
        )
        present = cluster.nodes[:founders]
        for node, group in itertools.product(present, cluster.groups):
            path = cluster.configuration_path(node, group)
            lines = path.read_text().splitlines(keepends=True)
            path.write_text("".join(_only(line, len(present)) for line in lines))
        try:
            cluster.start("namesrv", *present)
            wait_ready_blocking(cluster, all_replicas=len(present) == nodes)
            yield cluster
        except BaseException:
            for process in cluster.processes:
                print(f"--- {process}\n{cluster.last_words(process, lines=60)}")
            raise
        finally:
            cluster.stop()


def _only(line: str, founders: int) -> str:
    """Return a configuration line, keeping only the first `founders` peers if it is the peer list."""
    key, _, value = line.partition("=")
    return f"{key}={';'.join(value.strip().split(';')[:founders])}\n" if key == "dLegerPeers" else line
