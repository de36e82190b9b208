"""A server gives the memory of large buffers back to the system."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import psutil
from broker.collector import quiet_collector

quiet_collector()
first = b"x" * (24 << 20)
del first
before, kept = psutil.Process().memory_info().rss, []
buffers = [(b"x" * (16 << 20), kept.append(b"y" * (1 << 20))) for _ in range(8)]
del buffers
print((psutil.Process().memory_info().rss - before) >> 20)
"""


def test_freed_buffers_do_not_stay_resident() -> None:
    grown_mib = int(subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True).stdout)
    assert grown_mib < 32
