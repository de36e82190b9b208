"""What a quiet cluster costs: the entries of a job whose worker is waiting, and the CPU time of an idle node."""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import trio

from bench.loads import cpu_s
from bench.peers.trimq import opener
from trimq.app import App
from trimq.sim import Simulation, run_simulation

__all__ = ["RATES", "Count", "count", "idle", "table"]

RATES = 30, 200
JOBS = 400
IDLE_S = 20.0


@dataclass(frozen=True, slots=True)
class Count:
    entries: float
    """For each job."""
    start_ms: float
    """The median time from a job's send until its handler starts."""
    send_ms: float
    """The median time of a send."""


def count(rate: float, *, is_steady: bool, jobs: int = JOBS) -> Count:
    """Run jobs without results, which arrive at equal or at random intervals."""
    app, rng = App(name="bench"), random.Random(0)
    starts, sends, indexes = list[float](), list[float](), list[int]()

    @app.task
    async def job(sent: float) -> None:
        starts.append(trio.current_time() - sent)

    async def send() -> None:
        await job.send(began := trio.current_time())
        sends.append(trio.current_time() - began)

    @asynccontextmanager
    async def working(sim: Simulation) -> AsyncIterator[None]:
        async with app.open():
            for number in 1, jobs:  # the first job opens the connections
                async with trio.open_nursery() as nursery:
                    for _ in range(number):
                        nursery.start_soon(send)
                        await trio.sleep(1 / rate if is_steady else rng.expovariate(rate))
                await trio.sleep(2)
                indexes.append(max(replica.state.applied_index for node in sim.nodes for replica in node.replicas()))
            yield

    async def scenario(sim: Simulation) -> None:
        await sim.spawn(lambda: working(sim))

    run_simulation(scenario, seed=0)
    assert len(starts) == jobs + 1, "a job has not run, or has run twice"
    return Count((indexes[1] - indexes[0]) / jobs, median(starts) * 1000, median(sends) * 1000)


def table() -> str:
    """Count at each rate, and return a Markdown table."""
    lines = [
        "| jobs a second | intervals | entries for a job | send | send to handler |",
        "| ---: | --- | ---: | ---: | ---: |",
    ]
    for rate in RATES:
        for is_steady in True, False:
            found = count(rate, is_steady=is_steady)
            intervals = "equal" if is_steady else "random"
            lines.append(
                f"| {rate} | {intervals} | {found.entries:.2f} | {found.send_ms:.1f} ms | {found.start_ms:.1f} ms |"
            )
    return "\n".join(lines)


def idle() -> str:
    """Measure three real nodes with one replica group, and return a sentence."""
    with tempfile.TemporaryDirectory(prefix="trimq-bench-") as directory, opener()(Path(directory) / "0") as peer:
        peer.namesrv("bench-idle")
        time.sleep(IDLE_S / 4)
        before = cpu_s(peer)
        time.sleep(IDLE_S)
        leader, *followers = ((used - before[node]) / IDLE_S for node, used in cpu_s(peer).items())
    return f"An idle leader uses {leader:.1%} of a core, and a follower {median(followers):.1%}.".replace("%", " %")
