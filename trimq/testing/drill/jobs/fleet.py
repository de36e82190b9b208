"""The worker processes of the job drill. Each has a directory with the application, its journal and its log."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import trio

from trimq.testing.drill.cluster import Inconclusive
from trimq.testing.drill.jobs import worker as application
from trimq.testing.drill.jobs.history import Attempt, Ending, JobHistory
from trimq.testing.drill.jobs.worker import JOURNAL, now

_LOG = "log"
_READY = b"trimq: consuming"
_LOOPS = ("asyncio", "trio")
_START_DEADLINE_S = 60.0
_STOP_DEADLINE_S = 30.0
_POLL_S = 0.05


@dataclass(slots=True)
class Journal:
    """Reads a worker's journal while it grows."""

    path: Path
    worker: str
    _position: int = 0
    _running: dict[int, Attempt] = field(default_factory=dict)

    def read(self) -> list[Attempt]:
        """Return the attempts that have started since the last call, and complete those that have ended."""
        started = []
        for line in self._new_lines():
            entry = json.loads(line)
            if entry["event"] == "started":
                attempt = Attempt(job=entry["job"], worker=self.worker, number=entry["number"], started_at=entry["at"])
                self._running[entry["run"]] = attempt
                started.append(attempt)
            else:
                attempt = self._running.pop(entry["run"])
                attempt.ending = Ending(entry["event"])
                attempt.ended_at = entry["at"]
        return started

    def _new_lines(self) -> list[bytes]:
        with self.path.open("rb") as file:
            file.seek(self._position)
            lines = [line for line in file if line.endswith(b"\n")]
        self._position += sum(map(len, lines))
        return lines


@dataclass(slots=True, eq=False)
class Worker:
    name: str
    directory: Path
    process: trio.Process
    journal: Journal

    @property
    def is_ready(self) -> bool:
        return _READY in (self.directory / _LOG).read_bytes()


class Fleet:
    """Starts, stops and kills workers, and records what they did. Use `open_fleet` to get one."""

    def __init__(self, directory: Path, namesrv: str, history: JobHistory, nursery: trio.Nursery) -> None:
        self.running: list[Worker] = []
        """The workers that have not been signalled and have not exited, oldest first."""
        self.started: list[Worker] = []
        self._directory = directory
        self._namesrv = namesrv
        self._history = history
        self._nursery = nursery

    async def start(self, python: str = sys.executable) -> None:
        """Start a worker without waiting until it consumes. The workers take turns with the event loops."""
        name = f"w{len(self.started)}"
        loop = _LOOPS[len(self.started) % len(_LOOPS)]
        directory = self._directory / name
        directory.mkdir(parents=True)
        shutil.copy(application.__file__, directory / "worker.py")
        (directory / JOURNAL).touch()
        command = [python, "-m", "trimq", "run", "worker:app", "--namesrv", self._namesrv, "--loop", loop]
        with (directory / _LOG).open("wb") as log:
            process = await trio.lowlevel.open_process(
                command, cwd=directory, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
            )
        worker = Worker(name, directory, process, Journal(directory / JOURNAL, name))
        self.started.append(worker)
        self.running.append(worker)
        self._nursery.start_soon(self._watch, worker)

    async def _watch(self, worker: Worker) -> None:
        status = await worker.process.wait()
        if worker in self.running:
            self.running.remove(worker)
            self._note_bad_exit(worker, f"exited by itself with status {status}")

    def _note_bad_exit(self, worker: Worker, what: str) -> None:
        self._history.bad_exits.append(f"worker {worker.name} {what}: see {worker.directory / _LOG}")

    async def fill(self, count: int) -> None:
        """Start workers until `count` are running, and wait until all of them consume."""
        for _ in range(count - len(self.running)):
            await self.start()
        with trio.move_on_after(_START_DEADLINE_S) as waiting:
            while not all(worker.is_ready for worker in self.running):  # noqa: ASYNC110 - polls a file
                await trio.sleep(_POLL_S)
        if waiting.cancelled_caught:
            raise Inconclusive(f"a worker did not start within {_START_DEADLINE_S:.0f} s")
        if not self.running:
            raise Inconclusive("no worker is running")

    async def stop(self, workers: Sequence[Worker]) -> None:
        """Send SIGTERM to these workers, and wait for them to exit."""
        stopping = [worker for worker in self.running if worker in workers]
        for worker in stopping:
            self.running.remove(worker)
            worker.process.terminate()
        deadline = trio.current_time() + _STOP_DEADLINE_S
        for worker in stopping:
            with trio.move_on_at(deadline):
                await worker.process.wait()
            if worker.process.returncode is None:
                self._note_bad_exit(worker, f"was still running {_STOP_DEADLINE_S:.0f} s after SIGTERM")
                worker.process.kill()
            elif worker.process.returncode:
                self._note_bad_exit(worker, f"exited with status {worker.process.returncode} on SIGTERM")

    async def kill(self, worker: Worker) -> None:
        """Send SIGKILL to a running worker, and wait for it to exit."""
        self.running.remove(worker)
        self._history.killed_at[worker.name] = now()
        worker.process.kill()
        await worker.process.wait()

    def read_journals(self) -> None:
        """Bring the history's attempts up to date."""
        for worker in self.started:
            self._history.attempts += worker.journal.read()


@asynccontextmanager
async def open_fleet(directory: Path, namesrv: str, history: JobHistory) -> AsyncIterator[Fleet]:
    """Open a fleet without workers. Those that remain when the block exits are killed."""
    async with trio.open_nursery() as nursery:
        fleet = Fleet(directory, namesrv, history, nursery)
        try:
            yield fleet
        finally:
            fleet.running.clear()
            for worker in fleet.started:
                worker.process.kill()
