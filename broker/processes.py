"""Runs a node's replica groups in several processes, so that it uses several cores.

This process starts one broker for each value of `nodeProcess`, and restarts any that exits. They share its log. Each
reports on its standard output that its event loop runs and that it is ready, and dies when its standard input closes,
so that none outlives a node that is killed.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import trio

from broker.supervisor import BACKOFF_RESET_S, REOPEN_MAX_S, StartError

__all__ = ["READY", "die_with_parent", "report", "report_running", "run_processes"]

log = logging.getLogger(__name__)

RUNNING, READY = "trimq:started", "trimq:ready"
REPORT_S: Final = 1.0
RESTART_S: Final = 0.2
"""The first pause before a restart. It doubles while the process keeps exiting."""
STOP_S: Final = 50.0
"""After this long, a process that was told to stop is killed. The systemd unit waits a little longer."""


def report(event: str, detail: str = "") -> None:
    with suppress(OSError):  # the node has been killed
        print(f"\n{event} {detail}", flush=True)  # an extension may have left a line unfinished


async def report_running() -> None:
    """Report that the stores are open, and repeat that for as long as this event loop runs."""
    while True:
        report(RUNNING)
        await trio.sleep(REPORT_S)


def die_with_parent() -> None:
    """Exit as in a crash when standard input closes. A graceful stop would keep the stores from the next start."""

    def wait() -> None:
        while os.read(0, 1):
            pass
        os._exit(1)

    threading.Thread(target=wait, name="parent", daemon=True).start()


async def run_processes(
    arguments: Mapping[int, Sequence[str]],
    on_started: Callable[[], None],
    on_ready: Callable[[str], None],
    *,
    hang_s: float,
) -> None:
    """Keep a broker running for each of the numbered command lines until cancelled, and then stop them gracefully.

    `on_started` is called when all have opened their stores, and then `on_ready`, with the replicas of all processes.
    One that has started is killed if it then hangs for `hang_s`. Raises `StartError` if one fails at its first start.
    """
    children = [_Child(arguments[number], number, hang_s) for number in sorted(arguments)]
    async with trio.open_nursery() as nursery:
        for child in children:
            nursery.start_soon(child.keep_running)
        for child in children:
            await child.started.wait()
        on_started()
        for child in children:
            await child.ready.wait()
        on_ready(", ".join(child.replicas for child in children))


class _Child:
    def __init__(self, arguments: Sequence[str], number: int, hang_s: float) -> None:
        self.started = trio.Event()
        self.ready = trio.Event()
        self.replicas = ""
        self._command = [sys.executable, "-P", "-m", "trimq.servers", "broker", *arguments]
        self._number = number
        self._hang_s = hang_s

    async def keep_running(self) -> None:
        pause_s = RESTART_S
        while True:
            began = trio.current_time()
            try:
                status: int | str = await self._run()
            except OSError as error:
                status = str(error)
            was_stopped = isinstance(status, int) and status <= 0
            if not (self.started.is_set() or was_stopped):
                raise StartError(f"process {self._number} cannot start (status {status}): see the lines above")
            if trio.current_time() - began > BACKOFF_RESET_S:
                pause_s = RESTART_S
            facts = {"nodeProcess": self._number, "status": status, "pause_s": pause_s}
            log.error("a broker process has exited, restarting it", extra=facts)
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, REOPEN_MAX_S)

    async def _run(self) -> int:
        """Run the process once, and return its exit status. In its own session, it gets signals only from us."""
        path = os.pathsep.join(map(os.path.abspath, sys.path))
        process = await trio.lowlevel.open_process(
            self._command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": path},
            start_new_session=True,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        log.info("broker process started", extra={"nodeProcess": self._number, "pid": process.pid})
        try:
            async with trio.open_nursery() as nursery:
                with trio.CancelScope(shield=True) as reading:  # so that its output never blocks its shutdown
                    watchdog = trio.CancelScope()
                    nursery.start_soon(self._wait, process, watchdog, reading)
                    await self._read(process.stdout, watchdog)
        finally:
            with trio.CancelScope(shield=True):
                await process.stdin.aclose()
                await process.stdout.aclose()
        return await process.wait()

    async def _wait(self, process: trio.Process, watchdog: trio.CancelScope, reading: trio.CancelScope) -> None:
        try:
            with watchdog:
                await process.wait()
            if watchdog.cancelled_caught:
                log.error("a broker process hangs, killing it", extra={"nodeProcess": self._number})
                process.kill()
        finally:
            process.terminate()
            with trio.move_on_after(STOP_S, shield=True):
                await process.wait()
            process.kill()
            reading.deadline = trio.current_time() + RESTART_S  # an extension's subprocess may hold the pipe open

    async def _read(self, output: trio.abc.ReceiveStream, watchdog: trio.CancelScope) -> None:
        rest = b""
        async for data in output:
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                event, _, detail = line.decode(errors="replace").partition(" ")
                if event == RUNNING:
                    watchdog.deadline = trio.current_time() + REPORT_S + self._hang_s
                    self.started.set()
                elif event == READY:
                    self.replicas = detail
                    self.ready.set()
                elif line:  # an extension has printed it
                    print(line.decode(errors="replace"), flush=True)
