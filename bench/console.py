"""Measure the cost of 20 browsers using the console: `python -m bench.console cpu` or `python -m bench.console memory`.

The three nodes, the console and the simulated browsers run in separate processes. The browsers cycle through all pages.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import linear_regression, median

import click
import psutil
import trio
from trio_websocket import open_websocket_url

import trimq
from bench.loads import ROOT, Load, take
from bench.peers.trimq import Trimq, opener
from bench.thin import drive
from broker.store.commit_log import RECENT_BYTES
from broker.store.queue_index import HOT_UNITS

READERS = 20
PAGES: tuple[tuple[str, dict[str, str]], ...] = (
    *((name, {}) for name in ("cluster", "topics", "groups", "waiting", "dead", "health", "accounts", "settings")),
    ("topic", {"name": "bench"}),
    ("group", {"name": "bench"}),
    ("messages", {"topic": "bench"}),
    ("history", {"kind": "topic", "name": "bench"}),
)
VISIT_S = 120.0
"""Time after which a reader reconnects and opens the next page."""


@click.group(help=__doc__)
def main() -> None: ...


@main.command(hidden=True)
@click.argument("url")
def readers(url: str) -> None:
    """Run the simulated browsers. Prints its ready line first, so that the initial page loads are measured.

    Exits if the console stops responding.
    """
    click.echo("reading")

    async def read(number: int) -> None:
        for what, arguments in itertools.islice(itertools.cycle(PAGES), number, None):
            async with open_websocket_url(f"{url.replace('http', 'ws')}live") as socket:
                for watch, header in enumerate(("pulse", "health", "traffic"), 3):
                    await socket.send_message(json.dumps({"watch": watch, "what": header}))
                await socket.send_message(json.dumps({"watch": 2, "what": what, "arguments": arguments}))
                with trio.move_on_after(VISIT_S + number):
                    while True:
                        with trio.fail_after(30):
                            declared = json.loads(await socket.get_message())
                        if error := declared.get("reading", declared).get("error"):
                            click.echo(f"{what}: {error}", err=True)

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(READERS):
                nursery.start_soon(read, number)

    trio.run(run)


@contextmanager
def _process(*words: str) -> Iterator[tuple[int, str]]:
    """Run a module for the duration of the block. Yield its pid and its first line of output."""
    with subprocess.Popen([sys.executable, "-m", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.pid, process.stdout.readline()
            if process.poll() is not None:
                raise click.ClickException(f"{' '.join(words)} exited early, so the run is invalid")
        finally:
            process.kill()


@contextmanager
def _watched(peer: Trimq) -> Iterator[int]:
    """Run the console and its readers, and yield the console's pid."""
    with (
        _process("trimq.cli", "console", "--port", "0", "-n", peer.cluster.namesrv_address) as (pid, line),
        _process("bench.console", "readers", line.split()[1]),
    ):
        yield pid


@contextmanager
def _cluster() -> Iterator[Trimq]:
    """Yield a cluster with a topic and a consumer group. A short retention keeps the log from growing."""
    keys = {"fileReservedSeconds": "60", "mappedFileSizeCommitLog": str(64 << 20)}
    with (
        tempfile.TemporaryDirectory(prefix="trimq-bench-") as directory,
        opener(extra=keys)(Path(directory) / "0") as peer,
    ):
        assert isinstance(peer, Trimq)
        trio.run(_paced, peer, 50, 2.0)
        yield peer


async def _paced(peer: Trimq, rate: int, seconds: float, skip: bool = False) -> None:
    """Send and consume `rate` messages of 1 KiB per second. With `skip`, skip the existing backlog first."""
    async with trimq.connect(peer.cluster.namesrv_address) as mq, trio.open_nursery() as nursery:

        async def consume() -> None:
            async with mq.subscribe("bench", group="bench", start=trimq.Start.FIRST) as messages:
                async for message in messages:
                    async with message:
                        pass

        if skip:
            await mq.admin.skip("bench", "bench")
        nursery.start_soon(consume)
        begun = trio.current_time()
        for tick in range(round(seconds * 5)):
            await trio.sleep_until(begun + tick / 5)
            async with trio.open_nursery() as sends:
                for _ in range(rate // 5):
                    sends.start_soon(mq.send, "bench", bytes(1024))
        nursery.cancel_scope.cancel()


@main.command()
@click.option("--rounds", default=10, show_default=True)
@click.option("--seconds", default=6.0, show_default=True, help="Duration of each half of a round.")
def cpu(rounds: int, seconds: float) -> None:
    """Compare the brokers' CPU time per message under full load, with and without a console in use."""
    ratios = []
    with _cluster() as peer:
        take(peer, Load(), seconds)
        for number in range(rounds):
            spent = {}
            for watched in (False, True)[:: -1 if number % 2 else 1]:
                with _watched(peer) if watched else nullcontext():
                    figure = take(peer, Load(), seconds)
                spent[watched] = figure.nodes_cpu_ms
                click.echo(f"{number + 1:2} {'with   ' if watched else 'without'} {figure}")
            ratios.append(spent[True] / spent[False])
    click.echo(f"with ÷ without: median {median(ratios):.3f}, from {min(ratios):.3f} to {max(ratios):.3f}")


@main.command()
@click.option("--minutes", default=60, show_default=True, type=click.IntRange(4))
@click.option("--rate", default=200, show_default=True, help="Messages per second.")
def memory(minutes: int, rate: int) -> None:
    """Print the resident MiB of the console and brokers every minute, after a burst that fills the brokers' caches."""
    with _cluster() as peer, _watched(peer) as console:
        drive(*peer.sends(16, batch=32), window=16, messages=HOT_UNITS)
        drive(*peer.sends(1024), window=64, messages=2 * RECENT_BYTES // 1024)
        pids = {"console": console, **peer.processes()}
        seen: dict[str, list[float]] = {name: [] for name in pids}

        async def run() -> None:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_paced, peer, rate, minutes * 60.0, True)
                for minute in range(1, minutes + 1):
                    await trio.sleep(60)
                    for name, pid in pids.items():
                        seen[name].append(psutil.Process(pid).memory_info().rss / 2**20)
                    click.echo(f"{minute:3} " + "  ".join(f"{name} {mib[-1]:.1f}" for name, mib in seen.items()))

        trio.run(run)
    for name, mib in seen.items():
        late = mib[minutes // 2 :]
        slope = linear_regression(range(len(late)), late).slope * 60
        click.echo(f"{name}: {mib[0]:.1f} to {mib[-1]:.1f} MiB, at most {max(mib):.1f}; second half {slope:+.1f} MiB/h")


if __name__ == "__main__":
    main()
