"""Runs `trimq drill` on a cluster that is started for it, never on the one that the console shows."""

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

from trimq.console.feeds import News
from trimq.errors import BadRequest

__all__ = ["Drills", "Report"]

FAULTS = ("kill", "pause", "restart", "partition", "disk-full", "disk-error")
RATE = 300
"""Messages a second: the machine has other work."""
END_S = 5.0
_ROUND = re.compile(r"round \d+/\d+: .* at (.+), leader of (\S+): next OK after (\d+) ms")


@dataclass(slots=True)
class Report:
    """A drill as far as it has come."""

    fault: str
    planned: int
    state: str = "running"
    """Then `held`, `violated`, `invalid` (it proves nothing) or `stopped`."""
    rounds: list[tuple[str, str, int]] = field(default_factory=list)
    """Who was hit, the leader of which group, and milliseconds to the next acknowledgement."""
    result: dict[str, object] | None = None
    last_words: str = ""

    def hear(self, line: str) -> None:
        """Take a line that the command printed."""
        if found := _ROUND.match(line):
            self.rounds.append((found[1], found[2], int(found[3])))
        elif line.startswith('{"rounds"'):
            self.result = msgspec.json.decode(line)
        elif line:
            self.last_words = line


class Drills:
    """One at a time, for all browsers; it goes on when the browser that began it leaves."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.last: Report | None = None
        self.news = News()
        self._nursery = nursery
        self._scope = trio.CancelScope()

    def start(self, fault: str, rounds: int) -> None:
        """Raises `BadRequest` while another runs."""
        if fault not in FAULTS:
            raise BadRequest(f"there is no fault {fault!r}", advice=f"there are {', '.join(FAULTS)}")
        if self.last is not None and self.last.state == "running":
            raise BadRequest("a drill is under way", advice="wait for it, or stop it")
        self.last, self._scope = Report(fault, rounds), trio.CancelScope()
        self._nursery.start_soon(self._run, self.last)
        self.news.notify()

    def stop(self) -> None:
        self._scope.cancel()

    async def _run(self, report: Report) -> None:
        state = "stopped"
        try:
            home = tempfile.TemporaryDirectory(prefix="trimq-drill-")
            try:
                with self._scope:
                    status = await self._follow(report, home.name)
                    state = {0: "held", 1: "violated"}.get(status, "invalid") if report.result else "invalid"
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(_clear, home)
        except* OSError as failed:
            state, report.last_words = "invalid", str(failed.exceptions[0])
        report.state = state
        self.news.notify()

    async def _follow(self, report: Report, home: str) -> int:
        options = f"--base-port 0 --json --fault {report.fault} --rounds {report.planned} --rate {RATE}"
        run = partial(
            trio.run_process,
            [sys.executable, "-m", "trimq.cli", "drill", "--dir", f"{home}/cluster", *options.split()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
            deliver_cancel=_interrupt,
            # Addresses and accounts in the environment belong to the cluster that is shown.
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
                        report.hear(line.decode(errors="replace"))
                    self.news.notify()
        return await process.wait()


async def _interrupt(process: trio.Process) -> None:
    process.send_signal(signal.SIGINT)
    await trio.sleep(END_S)
    process.kill()


def _clear(home: tempfile.TemporaryDirectory[str]) -> None:
    """End the brokers that a killed drill left, and delete their data."""
    from trimq.testing.local_cluster import STATE_FILE, LocalCluster

    with home:
        for state in Path(home.name).rglob(STATE_FILE):
            LocalCluster.load(state.parent).stop()
