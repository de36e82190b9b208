"""What a program waits for. Every wait must end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf

import trio

from tests.twins.journal import Journal
from trimq.sim import Simulation

STALLED_AFTER_S = 200.0
"""A wait has failed if nothing has happened for this long. It exceeds every delay that a program asks for."""
RUNS_MAX = 40
"""A job that has run this often will never end."""


class Stalled(Exception):
    """The program waits for something that does not come."""


class Waits:
    def __init__(self, sim: Simulation, journal: Journal, nursery: trio.Nursery) -> None:
        self._sim = sim
        self._journal = journal
        self._nursery = nursery
        self._open: Counter[str] = Counter()

    @contextmanager
    def waiting_for(self, what: str) -> Iterator[None]:
        self._open[what] += 1
        try:
            yield
        finally:
            self._open[what] -= 1

    def in_background(self, what: str, function: Callable[..., Awaitable[object]], *arguments: object) -> None:
        async def run() -> None:
            await function(*arguments)
            self._open[what] -= 1

        self._open[what] += 1
        self._nursery.start_soon(run)

    async def until(self, what: str, holds: Callable[[], bool]) -> None:
        with self.waiting_for(what):
            await self._sim.until(holds, inf)

    async def until_done(self, *prefixes: str) -> None:
        """Wait for the work in the background whose description starts with one of these."""
        await self._sim.until(lambda: not any(what.startswith(prefixes) for what in +self._open), inf)

    async def watch(self) -> None:
        journal = self._journal
        while True:
            await trio.sleep(10)
            goes_round = any(len(job.all_runs) > RUNS_MAX for job in journal.jobs.values())
            if goes_round or trio.current_time() - journal.last_progress > STALLED_AFTER_S:
                raise Stalled("; ".join(+self._open))
