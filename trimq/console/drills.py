"""Runs `trimq drill` on a temporary cluster, never on the one that the console shows."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec
import trio

from trimq.console.feeds import Notifier
from trimq.errors import BadRequest

__all__ = ["Drills", "Report"]

FAULTS = ("kill", "pause", "restart", "partition", "disk-full", "disk-error")
RATE = 300
"""Messages per second. Kept low, because the machine has other work."""
END_S = 5.0
_ROUND = re.compile(r"round \d+/\d+: .* at (.+), leader of (\S+): recovered in (\d+) ms")


@dataclass(slots=True)
class Report:
    """The progress and result of a drill."""

    fault: str
    planned: int
    state: str = "running"
    """When finished: `held` (passed), `violated` (failed), `invalid` (inconclusive) or `stopped`."""
    rounds: list[tuple[str, str, int]] = field(default_factory=list)
    """For each round: the victim, its replica group, and the recovery time in milliseconds."""
    result: dict[str, object] | None = None
    last_words: str = ""

    def parse_line(self, line: str) -> None:
        """Parse one line of the command's output."""
        if found := _ROUND.match(line):
            self.rounds.append((found[1], found[2], int(found[3])))
        elif line.startswith('{"rounds"'):
            self.result = msgspec.json.decode(line)
        elif line:
            self.last_words = line


class Drills:
    """Runs one drill at a time, visible to all browsers. It continues if the browser that started it disconnects."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.last: Report | None = None
        self.news = Notifier()
        self._nursery = nursery
        self._scope = trio.CancelScope()

    def start(self, fault: str, rounds: int) -> None:
        """Start a drill. Raise `BadRequest` if the fault is unknown or a drill is already running."""
        if fault not in FAULTS:
            raise BadRequest(f"unknown fault {fault!r}", advice=f"choose one of {', '.join(FAULTS)}")
        if self.last is not None and self.last.state == "running":
            raise BadRequest("a drill is already running", advice="wait for it, or stop it")
        self.last, self._scope = Report(fault, rounds), trio.CancelScope()
        self._nursery.start_soon(self._run, self.last)
        self.news.notify()

    def stop(self) -> None:
        self._scope.cancel()

    async def _run(self, report: Report) -> None:
        state = "stopped"
        try:
            directory = tempfile.TemporaryDirectory(prefix="trimq-drill-")
            try:
                with self._scope:
                    status = await self._follow(report, directory.name)
                    state = {0: "held", 1: "violated"}.get(status, "invalid") if report.result else "invalid"
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(_clear, directory)
        except* OSError as failed:
            state, report.last_words = "invalid", str(failed.exceptions[0])
        report.state = state
        self.news.notify()

    async def _follow(self, report: Report, directory: str) -> int:
        options = f"--base-port 0 --json --fault {report.fault} --rounds {report.planned} --rate {RATE}"
        run = partial(
            trio.run_process,
            [sys.executable, "-m", "trimq.cli", "drill", "--dir", f"{directory}/cluster", *options.split()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
            deliver_cancel=_interrupt,
            # Addresses and credentials in the environment belong to the real cluster.
            env={key: value for key, value in os.environ.items() if not key.startswith(("TRIMQ_", "NAMESRV_"))},
        )
        async with trio.open_nursery() as nursery:
            process: trio.Process = await nursery.start(run)
            assert process.stdout is not None
            rest = b""
            async with process.stdout:
                async for data in process.stdout:
                    *lines, rest = (rest + data).split(b"\n")
                    for line in lines:
                        report.parse_line(line.decode(errors="replace"))
                    self.news.notify()
        return await process.wait()


async def _interrupt(process: trio.Process) -> None:
    process.send_signal(signal.SIGINT)
    await trio.sleep(END_S)
    process.kill()


def _clear(directory: tempfile.TemporaryDirectory[str]) -> None:
    """Stop any brokers left by a killed drill, and delete their data."""
    from trimq.testing.local_cluster import STATE_FILE, LocalCluster

    with directory:
        for state in Path(directory.name).rglob(STATE_FILE):
            LocalCluster.load(state.parent).stop()
