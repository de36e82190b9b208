"""Keeps the worker processes of `trimq run` running.

A worker stops when its standard input closes. That works on every platform, and also when the supervisor is killed.
"""

from __future__ import annotations

import faulthandler
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from trimq.cli.output import echo
from trimq.cli.workers.pages import STALLED_S, Status, WorkerStatus
from trimq.cli.workers.report import Jobs, Report, crowded_flag, read_report
from trimq.systemd import Systemd

__all__ = ["CANNOT_START", "Supervisor", "print_stacks_on_request"]

POLL_S: Final = 0.25
RESTART_POLLS: Final = 4
"""The number of polls to wait before replacing a dead worker."""
LINGER_S: Final = 10.0
"""How long a worker may take to exit after `sys.exit` or a signal, before its successor starts."""
EXIT_S: Final = 30.0
"""The time that a worker at its limit gets to exit after its last job. A thread may keep it from ever doing so."""
PAUSED_S: Final = 2.0
"""After a longer time between two polls the supervisor was paused, and its workers probably with it."""
CANNOT_START: Final = 3
"""A worker's exit status if it failed before it started consuming."""
UNWATCHED: Final = {"__pycache__", "node_modules", "site-packages"}


def _say(text: str) -> None:
    with suppress(OSError):  # a closed pipe or a full disk must not stop the workers
        echo(f"trimq: {text}", err=True)


class _Worker:
    def __init__(
        self,
        command: Sequence[str],
        target: str,
        path: Path,
        cwd: Path | None = None,
        max_stall_s: float | None = None,
    ) -> None:
        self.path = path
        self._report: Report | None = None
        arguments = [*command, "--supervised", str(path), "--", target]
        self.process = subprocess.Popen(arguments, stdin=subprocess.PIPE, cwd=cwd)  # noqa: S603  (runs this same program)
        self.is_replaced = False
        """Whether it has reached a limit, and has a successor."""
        self._limited_at = math.inf
        self.age_s = 0.0
        """For how long its report has not changed."""
        self._modified = 0
        self._polled_at = time.monotonic()  # noqa: TID251  (the supervisor has no event loop)
        self._max_stall_s = max_stall_s
        self.was_stalled = False

    @property
    def report(self) -> Report | None:
        """Its last report, even if temporary files have been cleaned up since."""
        self._report = read_report(self.path) or self._report
        return self._report

    def _note_age(self) -> None:
        now = time.monotonic()  # noqa: TID251
        self.age_s += min(now - self._polled_at, PAUSED_S)
        self._polled_at = now
        with suppress(OSError):
            if (modified := self.path.stat().st_mtime_ns) != self._modified:
                self._modified, self.age_s = modified, 0.0

    def needs_successor(self, report: Report) -> bool:
        """One that is exiting needs it early only if it lingers, because a thread has yet to end."""
        now = time.monotonic()  # noqa: TID251
        if report.leaves_for:
            self._limited_at = min(self._limited_at, now)
        lingers = self.process.returncode is None and now - self._limited_at > LINGER_S
        return bool(report.leaves_for) and not self.is_replaced and (report.leaves_for != "exit" or lingers)

    def poll(self, start_limit_s: float = math.inf) -> int | None:
        """Return the exit status, or None. Kill a worker that is stalled, or has finished and does not exit."""
        self._note_age()
        report = self.report
        if self.process.poll() is not None:
            return self.process.returncode
        if report is None:
            if self.age_s > start_limit_s:
                self._kill_stalled(f"worker {self.process.pid} has not started after {self.age_s:.0f} s")
        elif report.is_done:
            if self.age_s > EXIT_S:
                _say(f"worker {self.process.pid} does not exit, killing it")
                self._kill()
        elif self.age_s > self.stall_limit_s(report) and (report.is_busy or not report.is_stopping):
            self._kill_stalled(f"the event loop of worker {self.process.pid} has been blocked for {self.age_s:.0f} s")
        return self.process.poll()

    def stall_limit_s(self, report: Report) -> float:
        return self._max_stall_s or max(STALLED_S, report.longest_timeout_s)

    def _kill_stalled(self, reason: str) -> None:
        _say(f"{reason}, killing it")
        self.was_stalled = True
        self._ask_for_stacks()
        self._kill()

    def _ask_for_stacks(self) -> None:
        if sys.platform != "win32":
            self.process.send_signal(signal.SIGQUIT)
            time.sleep(POLL_S)  # noqa: TID251

    def _kill(self) -> None:
        self.process.kill()
        self.process.wait()


def print_stacks_on_request() -> None:
    """In a worker, let the supervisor show where the event loop is blocked."""
    if sys.platform != "win32":
        faulthandler.register(signal.SIGQUIT, file=2)


class Supervisor:
    def __init__(self, command: Sequence[str], target: str, folder: Path, max_stall_s: float | None = None) -> None:
        self._max_stall_s = max_stall_s
        self._systemd = Systemd()
        self._began: float | None = time.monotonic()  # noqa: TID251
        self._start_limit_s = math.inf
        """How long a worker may take to start. That is unknown until the first one has."""
        self._command = command
        self._target = target
        self._cwd = Path.cwd()
        """By name, because a deployment may replace the directory."""
        self._crowded = crowded_flag(folder)
        self._reports = (folder / f"{number}.json" for number in count())
        self._workers: list[_Worker] = []
        self._signals = self._missing = 0
        self._ended: dict[str, Jobs] = {}
        self._restarts = dict.fromkeys(("exit", "jobs", "memory", "timeout", "stall"), 0)
        self._lock = threading.Lock()
        """Keeps `status`, which other threads call, from counting a worker twice or not at all."""

    def status(self) -> Status:
        with self._lock:
            workers = [WorkerStatus(each.process.pid, each.report, each.age_s) for each in self._workers]
            jobs: dict[str, Jobs] = {}
            for groups in (self._ended, *(worker.report.groups for worker in workers if worker.report is not None)):
                for name, more in groups.items():
                    jobs.setdefault(name, Jobs()).add(more)
            return Status(workers, jobs, dict(self._restarts), is_stopping=self._signals > 0)

    def run(self, wanted: int, *, reload: bool) -> int:
        """Keep this many workers running until a signal arrives, and return the exit status."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._signalled)
        sources, has_replaced = _sources() if reload else {}, False
        try:
            self._start(wanted)
            while self._pause():
                self._systemd.alive()
                self._note_first_start()
                if reload and (changed := _sources()) != sources:
                    path, _ = min(changed.items() ^ sources.items())
                    _say(f"{path} changed, restarting")
                    sources = changed
                    self._stop(self._workers)
                    self._start(wanted - self._missing)
                for worker in list(self._workers):
                    code, report = worker.poll(self._start_limit_s), worker.report
                    if report is not None and not code and worker.needs_successor(report):
                        self._replace(worker, report.leaves_for)
                        worker.is_replaced = has_replaced = True
                    if code is None:
                        continue
                    self._stop([worker])
                    if worker.is_replaced:
                        continue
                    cannot_start = code == CANNOT_START and report is None  # else a handler has called sys.exit
                    if cannot_start and reload:
                        if not self._workers:
                            _say("waiting for a file to change")
                    elif cannot_start and not has_replaced:  # a later failure must not stop healthy workers
                        return 1
                    else:
                        self._replace(worker, "")
                        has_replaced = True
                if self._missing and self._pause(RESTART_POLLS):
                    has_replaced |= any(worker.report is not None for worker in self._workers)
                    self._start(0)
                with suppress(OSError):  # a worker's next report creates the folder again, if that is missing
                    self._limit_overlap(wanted)
        finally:
            is_clean = self._stop(self._workers)
        return 0 if is_clean else 1

    def _limit_overlap(self, most: int) -> None:
        """Suspend the limits while `most` replaced workers have jobs. Those may wait for jobs that others must run."""
        reports = [worker.report for worker in self._workers if worker.is_replaced]
        if sum(report is not None and report.is_busy and report.leaves_for != "exit" for report in reports) >= most:
            self._crowded.touch()
        else:
            self._crowded.unlink(missing_ok=True)

    def _replace(self, worker: _Worker, limit: str) -> None:
        if not self._pause(0 if limit else RESTART_POLLS):
            return
        if worker.was_stalled:
            limit, event = "stall", "was blocked"
        elif limit == "exit":
            event = "is slow to exit"
        elif limit:
            event = f"has reached its limit on {limit}"
        else:
            event = f"exited with status {worker.process.returncode}"
        _say(f"worker {worker.process.pid} {event}, restarting")
        self._restarts[limit or "exit"] += 1
        self._start(1)

    def _note_first_start(self) -> None:
        for worker in self._workers:
            if self._began is not None and (report := worker.report) is not None:
                took_s = time.monotonic() - self._began  # noqa: TID251
                self._began, self._start_limit_s = None, 2 * took_s + worker.stall_limit_s(report)
                self._systemd.ready()

    def _signalled(self, *_: object) -> None:
        self._signals += 1
        for worker in self._workers if self._signals > 1 else ():
            worker.process.kill()

    def _pause(self, polls: int = 1) -> bool:
        """Sleep for this many polls. Returns False once a signal has arrived."""
        for _ in range(polls):
            time.sleep(0 if self._signals else POLL_S)  # noqa: TID251
        return not self._signals

    def _start(self, more: int) -> None:
        """Start these workers, and those that could not be started before."""
        self._missing += more
        while self._missing:
            cwd = self._cwd if os.path.isdir(self._cwd) else None
            try:
                self._workers.append(_Worker(self._command, self._target, next(self._reports), cwd, self._max_stall_s))
            except OSError as error:  # such as too little memory, or an environment that is being rebuilt
                _say(f"cannot start a worker, will retry: {error}")
                return
            self._missing -= 1

    def _stop(self, workers: Sequence[_Worker]) -> bool:
        """Wait for workers to end, and keep their counts. Return whether all have exited with status 0."""
        workers = list(workers)
        for worker in workers:
            assert worker.process.stdin is not None
            worker.process.stdin.close()
        for worker in workers:
            while worker.poll(self._start_limit_s) is None:
                self._systemd.alive()
                with suppress(subprocess.TimeoutExpired):
                    worker.process.wait(POLL_S)
            with self._lock:
                self._workers.remove(worker)
                for name, jobs in report.groups.items() if (report := worker.report) else ():
                    jobs.running = 0
                    self._ended.setdefault(name, Jobs()).add(jobs)
            with suppress(OSError):
                worker.path.unlink()
        return not any(worker.process.returncode for worker in workers)


def _sources() -> dict[str, int]:
    """Return the modification times of the Python files under the current directory."""
    found = {}
    for folder, folders, files in os.walk("."):
        folders[:] = [name for name in folders if not name.startswith(".") and name not in UNWATCHED]
        for path in (Path(folder, name) for name in files if name.endswith(".py")):
            try:
                found[str(path)] = path.stat().st_mtime_ns
            except OSError:  # an editor is replacing it
                continue
    return found
