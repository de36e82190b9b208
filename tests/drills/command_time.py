"""Measure how much longer commands take than a bare interpreter, and what starting a broker costs.

    python -m tests.drills.command_time

Bytecode is compiled first, as in an installation. Results are medians of 11 interleaved runs.
"""

# ruff: noqa: TID251  (it measures real processes by the real clock)

from __future__ import annotations

import compileall
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import trimq
from tests.cli.helpers.standalone import standalone
from tests.support.processes import local_cluster

LINES = ("sendMessage T x -k k", "clusterList", "topicStatus T", "consumerProgress", "queryMsgByKey T k", "printMsg T")


def clocks() -> tuple[float, float]:
    return time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def timed(*arguments: str) -> list[float]:
    before = clocks()
    subprocess.run([sys.executable, *arguments], check=True, capture_output=True)
    return [1000 * (now - then) for now, then in zip(clocks(), before, strict=True)]


def start_and_stop_ms() -> float:
    """Return the processor time of `trimq standalone`, from its start until it has stopped."""
    _, before = clocks()
    with tempfile.TemporaryDirectory() as folder, standalone(Path(folder)):
        pass
    return 1000 * (clocks()[1] - before)


if __name__ == "__main__":
    compileall.compile_dir(Path(trimq.__file__).parent, quiet=1)
    with tempfile.TemporaryDirectory() as folder, local_cluster(Path(folder), groups=1, nodes=1) as cluster:
        for line in LINES:
            words = ("-m", "trimq.cli", "admin", *line.split(), "-n", cluster.namesrv_address)
            runs = [(timed(*words), timed("-c", "")) for _ in range(11)]
            wall, used = (median(ours[at] - bare[at] for ours, bare in runs) for at in (0, 1))
            print(f"{line:22} {wall:5.0f} ms more, processor {used:4.0f} ms more")
    print(f"{'standalone':22} processor {median(start_and_stop_ms() for _ in range(11)):4.0f} ms to start and stop")
