"""A server gives the memory of large buffers back to the system."""

from __future__ import annotations

import socket
import subprocess
import sys
import tracemalloc

from trimq.remoting import system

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


def test_a_small_read_allocates_no_large_block() -> None:
    near, far = socket.socketpair()
    with near, far:
        far.send(b"first")
        first = system._read(near.fileno(), 1 << 19)
        far.send(b"other")
        tracemalloc.start()
        try:
            assert (first, system._read(near.fileno(), 1 << 19)) == (b"first", b"other")
            assert tracemalloc.get_traced_memory()[1] < 1 << 18
        finally:
            tracemalloc.stop()
