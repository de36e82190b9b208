"""The workers, and the service manager that keeps them running."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from tests.twins.application import Application, Release
from tests.twins.journal import Span
from trimq.sim import SimProcess

if TYPE_CHECKING:
    from tests.twins.stage import Stage

RESTART_AFTER_S = 1.0


class Fleet:
    def __init__(self, stage: Stage) -> None:
        self.release = Release(stage.program.services)
        self.size = 1
        self.workers: list[SimProcess] = []
        """Those that were started and not told to stop."""
        self.changing = trio.StrictFIFOLock()
        """Held while workers start or are stopped, so that an old release never starts after a newer one."""
        self._stage = stage

    def worker(self, number: int) -> SimProcess | None:
        return self.workers[number % len(self.workers)] if self.workers else None

    async def fill(self) -> None:
        """Start the workers that are missing. The caller holds `changing`."""
        stage = self._stage
        while len(self.workers) < self.size:
            worker = await stage.spawn("worker", lambda: Application(stage, self.release).worker())
            stage.journal.starts.append(trio.current_time())
            if worker.up:
                self.workers.append(worker)

    async def replace(self) -> None:
        """Start new workers, and then tell the old ones to stop. The caller holds `changing`."""
        old, self.workers = self.workers, []
        await self.fill()
        for worker in old:
            self._stage.waits.in_background(f"the stop of {worker.ip}", self._stop, worker)

    async def stop(self) -> None:
        """Stop all workers, and wait for them. The caller holds `changing`."""
        old, self.workers = self.workers, []
        async with trio.open_nursery() as nursery:
            for worker in old:
                nursery.start_soon(self._stop, worker)

    async def _stop(self, worker: SimProcess) -> None:
        stop = Span()
        await worker.stop()
        stop.end = trio.current_time()
        self._stage.journal.progress(f"{worker.ip} has exited")
        self._stage.journal.stops.append((worker.ip, stop))

    async def kill(self, host: str, *, power: bool = False) -> None:
        (worker,) = (each for each in self._stage.sim.processes if each.ip == host)
        if worker.up:
            self._stage.journal.progress(f"{host} is killed")
            self._stage.journal.kills.append((host, trio.current_time()))
            self.workers = [each for each in self.workers if each is not worker]
            self._stage.waits.in_background("the restart of a worker", self._restart)
        await worker.kill(power=power)

    async def _restart(self) -> None:
        await trio.sleep(RESTART_AFTER_S)
        async with self.changing:
            await self.fill()
