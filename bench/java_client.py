"""Runs Apache's Java clients (`Sends.java`, `Receives.java`), in one JVM per broker that stays warm between runs."""

from __future__ import annotations

import json
import select
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.peers.java import java
from bench.thin import Refused

__all__ = ["WARM_UP_S", "JavaRun", "open_java_client"]

WARM_UP_S = 15.0
_LIBRARIES = {"Sends.java": "rocketmq-client", "Receives.java": "rocketmq-client-java"}
_ENDS_S = 90.0

JavaRun = Callable[[Sequence[object], float], dict[str, float]]
"""Runs the program with the given parameters and duration, and returns its results. Raises Refused."""


@contextmanager
def open_java_client(program: str, *arguments: str) -> Iterator[JavaRun]:
    """Start a JVM for `program`, and yield a function that performs one run. May raise Unavailable."""
    with (
        tempfile.TemporaryDirectory(prefix="trimq-bench-java-") as directory,
        open(f"{directory}/errors", "w+") as errors,
    ):
        options = ["-Xms512m", "-Xmx512m", f"-Duser.home={directory}"]
        command = java(_LIBRARIES[program], options, Path(__file__).with_name(program), *arguments)
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, bufsize=0) as process:

            def run(parameters: Sequence[object], seconds: float) -> dict[str, float]:
                assert process.stdin is not None
                assert process.stdout is not None
                process.stdin.write(f"{' '.join(map(str, parameters))} {seconds}\n".encode())
                if not select.select([process.stdout], [], [], seconds + _ENDS_S)[0]:
                    process.kill()
                    raise Refused(f"the Java client exceeded its run time by more than {_ENDS_S:g} s")
                line = process.stdout.readline().decode()
                if not line.startswith("{"):
                    raise Refused(f"the Java client failed: {line or Path(errors.name).read_text()[-300:]}")
                found: dict[str, float] = json.loads(line)
                return found

            try:
                yield run
            finally:
                process.kill()
