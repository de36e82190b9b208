"""Helpers that `test_run.py` shares with other tests."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def running(folder: Path, *arguments: str, command: str = "run"):
    words = [Path(sys.executable).with_name("trimq"), command, *arguments]
    with subprocess.Popen(words, cwd=folder, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def ready(process: subprocess.Popen, what: str = r"orders \(group billing\)") -> int:
    """Return the process id in the next startup line."""
    for line in process.stderr:
        if found := re.fullmatch(rf"trimq: consuming {what} from \S+ \[asyncio, pid (\d+)\]\n", line):
            return int(found[1])
    raise AssertionError("no worker started")
