"""Runs a node's replica groups in several processes, so that it uses several cores.

This process starts one broker for each value of `nodeProcess`, and restarts any that exits. They share its log. Each
reports on its standard output that it has started and that it is ready, and dies when its standard input closes, so
that none outlives a node that is killed.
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

__all__ = ["READY", "STARTED", "die_with_parent", "report", "run_processes"]

log = logging.getLogger(__name__)

STARTED, READY = "trimq:started", "trimq:ready"
RESTART_S: Final = 0.2
"""The first pause before a restart. It doubles while the process keeps exiting."""
STOP_S: Final = 50.0
"""After this long, a process that was told to stop is killed. The systemd unit waits a little longer."""


def report(event: str, detail: str = "") -> None:
    with suppress(OSError):  # the node has been killed
        print(f"\n{event} {detail}", flush=True)  # an extension may have left a line unfinished


def die_with_parent() -> None:
    """Exit as in a crash when standard input closes. A graceful stop would keep the stores from the next start."""

    def wait() -> None:
        while os.read(0, 1):
            pass
        os._exit(1)

    threading.Thread(target=wait, name="parent", daemon=True).start()


async def run_processes(arguments: Mapping[int, Sequence[str]], on_ready: Callable[[str], None]) -> None:
    """Keep a broker running for each of the numbered command lines until cancelled, and then stop them gracefully.

    `on_ready` is called once, with the replicas of all processes. Raises `StartError` if one fails at its first start.
    """
    ready: dict[int, str] = {}

    def note_ready(number: int, replicas: str) -> None:
        is_new = number not in ready
        ready[number] = replicas
        if is_new and len(ready) == len(arguments):
            on_ready(", ".join(ready[each] for each in sorted(ready)))

    async with trio.open_nursery() as nursery:
        for number in sorted(arguments):
            nursery.start_soon(_Child(arguments[number], number, note_ready).keep_running)


class _Child:
    def __init__(self, arguments: Sequence[str], number: int, on_ready: Callable[[int, str], None]) -> None:
        self._command = [sys.executable, "-P", "-m", "trimq.servers", "broker", *arguments]
        self._number = number
        self._on_ready = on_ready
        self._has_started = False

    async def keep_running(self) -> None:
        pause_s = RESTART_S
        while True:
            began = trio.current_time()
            try:
                status: int | str = await self._run()
            except OSError as error:
                status = str(error)
            was_stopped = isinstance(status, int) and status <= 0
            if not (self._has_started or was_stopped):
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
                    nursery.start_soon(self._wait, process, reading)
                    await self._read(process.stdout)
        finally:
            with trio.CancelScope(shield=True):
                await process.stdin.aclose()
                await process.stdout.aclose()
        return await process.wait()

    async def _wait(self, process: trio.Process, reading: trio.CancelScope) -> None:
        try:
            await process.wait()
        finally:
            process.terminate()
            with trio.move_on_after(STOP_S, shield=True):
                await process.wait()
            process.kill()
            reading.deadline = trio.current_time() + RESTART_S  # an extension's subprocess may hold the pipe open

    async def _read(self, output: trio.abc.ReceiveStream) -> None:
        rest = b""
        async for data in output:
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                event, _, detail = line.decode(errors="replace").partition(" ")
                if event == STARTED:
                    self._has_started = True
                elif event == READY:
                    self._on_ready(self._number, detail)
                elif line:  # an extension has printed it
                    print(line.decode(errors="replace"), flush=True)
