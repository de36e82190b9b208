"""Random histories of one consumer group that keeps changing its mode while messages are unfinished.

The programs of the specification rarely change a mode more than twice. These histories do nothing else, so they are
cheap. Every message must be finished exactly once, each delivery must have the right attempt number, and no message
may overtake one that has failed in an ordered consumer.
"""

from __future__ import annotations

import argparse
import gc
import logging
import random
import sys
from collections import Counter
from datetime import timedelta
from itertools import cycle
from typing import NamedTuple

import trio

from tests.client.helpers.jobs import ONE, fill, opening
from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.support.bugs import run_simulation
from trimq import Client, Received
from trimq.errors import BrokerError, first_cause
from trimq.sim import SimSettings, Simulation

MODES = ("pop", "ordered pop", "push", "ordered push", "keyed pop")
OUTCOMES = ("ack", "retry", "retry", "retry late", "release", "release late", "hold", "hold")
"""A message on "hold" is released when its consumer closes."""
SOON, LATE = timedelta(seconds=1), timedelta(seconds=5)


class Phase(NamedTuple):
    """A consumer gives these outcomes to its first messages and closes. The next one starts after the pause."""

    mode: str
    outcomes: tuple[str, ...]
    pause_s: float = 0
    then_moves: bool = False
    """Whether the queue, which is then a logical one, moves to the other replica group before the pause."""


def draw(seed: int) -> tuple[int, list[Phase], str]:
    """Return the arguments of `check`."""
    rng = random.Random(seed)
    phases = [
        Phase(rng.choice(MODES), tuple(rng.choices(OUTCOMES, k=rng.randint(1, 4))), rng.choice((0, 0, 3)))
        for _ in range(rng.randint(2, 5))
    ]
    count, last = rng.choice((1, 2, 3, 4, 6)), rng.choice((*MODES, "lite"))
    if last != "lite" and rng.random() < 0.3:
        phases = [phase._replace(then_moves=rng.random() < 0.5) for phase in phases]
    return count, phases, last


def check(count: int, phases: list[Phase], last: str, settings: SimSettings = ONE) -> list[str]:
    """Send `count` messages, run the phases, and let a consumer of the mode `last` finish the rest.

    Returns the messages in the order in which they were finished. A history with moves has its own `settings`.
    """
    finished: list[str] = []
    is_logical = any(phase.then_moves for phase in phases)

    async def scenario(sim: Simulation) -> None:
        async with sim.client() as mq:
            if is_logical:
                queue = _LogicalQueue(sim)
                await queue.fill(mq, count)
            else:
                await fill(mq, count, lite=last == "lite")
            group = _Group(mq, finished)
            for phase in phases:
                await group.run(phase)
                if phase.then_moves:
                    await queue.move()
                await trio.sleep(phase.pause_s)
            try:
                await group.run(Phase(last, ("ack",) * (count + 1)), wait_s=LATE.seconds + 3)
            except BrokerError as error:
                if last != "lite" or "as an ordinary topic" not in error.message:  # it has pop retries
                    raise
                await group.run(Phase("pop", ("ack",) * (count + 1)), wait_s=LATE.seconds + 3)
            await trio.sleep(0.5)
            assert len(finished) == count, f"only {finished} were delivered"
            assert (await mq.admin.lag("g")).messages == 0, "a lag remains"

    with simulated_tools():
        run_simulation(scenario, seed=1, settings=Setup().settings() if is_logical else settings)
    return finished


class _LogicalQueue:
    def __init__(self, sim: Simulation) -> None:
        self._cluster = Deployment(sim, Setup())
        self._groups = sim.groups
        self._owners = cycle(sim.groups)

    async def fill(self, mq: Client, count: int) -> None:
        await self._cluster.wait_ready(self._groups)
        await self._command(f"topic spread jobs --queues 1 --on {next(self._owners)} --yes")
        await trio.sleep(0.5)
        for number in range(count):
            await mq.send("jobs", str(number))

    async def move(self) -> None:
        await self._command(f"topic move jobs 0 --to {next(self._owners)} --yes")

    async def _command(self, line: str) -> None:
        output = await self._cluster.command(*line.split())
        assert output.ok, output


class _Group:
    def __init__(self, mq: Client, finished: list[str]) -> None:
        self._finished = finished
        self._mq = mq
        self._failures = Counter[str]()
        self._copied: set[str] = set()
        """The messages that an unordered consumer has seen, and that may therefore come from a retry topic."""
        self._blocking: set[str] = set()
        """The others that have failed."""

    async def run(self, phase: Phase, wait_s: float = 0.5) -> None:
        held: list[Received] = []
        async with opening(self._mq, phase.mode) as jobs:
            for outcome in phase.outcomes:
                with trio.move_on_after(wait_s) as waiting:
                    message = await anext(jobs)
                if waiting.cancelled_caught:
                    break
                assert message.text not in self._finished, f"{phase.mode} repeats {message.text}"
                attempt = self._failures[message.text] + 1
                assert message.attempt == attempt, f"{phase.mode} gets attempt {message.attempt}, not {attempt}"
                self._check_order(phase.mode, message.text, outcome)
                if outcome == "hold":
                    held.append(message)
                else:
                    await self._settle(message, outcome)
            for message in held:
                await message.release()

    def _check_order(self, mode: str, text: str, outcome: str) -> None:
        self._blocking.discard(text)
        if mode in ("pop", "push"):
            self._copied.add(text)
            self._blocking.clear()
        elif text not in self._copied:
            assert not self._blocking, f"{mode} gets {text} before {self._blocking}"
            if outcome.startswith("retry"):
                self._blocking.add(text)

    async def _settle(self, message: Received, outcome: str) -> None:
        if outcome == "ack":
            self._finished.append(message.text)
            await message.ack()
        elif outcome.startswith("retry"):
            self._failures[message.text] += 1
            await message.retry(LATE if outcome.endswith("late") else SOON)
        else:
            await message.release(LATE if outcome.endswith("late") else timedelta())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.spec.mode_changes", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    gc.freeze()  # each run starts with a full collection
    differences = 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            check(*draw(seed))
        except Exception as error:
            differences += 1
            print(f"seed {seed}: {first_cause(error)}\ncheck{draw(seed)}", flush=True)
    print(f"{options.seeds} histories: {differences} differences")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
