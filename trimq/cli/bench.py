"""`trimq bench`: benchmark a running cluster, and print the results as a table or JSON."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from typing import Any

import click

from trimq.cli.output import (
    cancel_on_signal,
    echo,
    json_option,
    namesrv_option,
    print_json,
    print_table,
    progress,
    run_async,
)
from trimq.plural import plural

_topic: Callable[[Any], Any] = click.option(
    "--topic",
    help="Topic to use. An existing topic is kept, including the benchmark's messages.  [default: a temporary topic]",
)


@click.group()
def bench() -> None:
    """Benchmark a running cluster.

    Topics and consumer groups that a benchmark creates are deleted when it ends, even after Ctrl-C.
    """


def _new_topic() -> str:
    return f"trimq-bench-{random.SystemRandom().getrandbits(32):08x}"


def _run(namesrv: str, topics: Sequence[str], groups: Sequence[str], measure: Callable[[], Awaitable[None]]) -> None:
    from trimq.bench import temporary

    def warn(text: str) -> None:
        echo(f"warning: {text}", err=True)

    async def run() -> None:
        with cancel_on_signal():
            async with temporary(namesrv, topics, groups, warn):
                await measure()

    run_async(run)


@bench.command()
@namesrv_option
@_topic
@click.option("--queues", type=click.IntRange(1), default=4, show_default=True, help="Queues per replica group.")
@click.option(
    "--seconds", type=click.FloatRange(0.1), default=5.0, show_default=True, help="Duration of each workload."
)
@json_option
def produce(namesrv: str, topic: str | None, queues: int, seconds: float, as_json: bool) -> None:
    """Measure the throughput and latency of sends."""
    from trimq.bench import Figures, run

    found: list[Figures] = []
    name = topic or _new_topic()

    async def measure() -> None:
        found.extend(await run(namesrv, name, queues, seconds))

    with progress("measuring sends"):
        _run(namesrv, [name], [], measure)
    if as_json:
        rows = [
            {**asdict(row), "per_second": round(row.per_second), "mb_per_second": round(row.mb_per_second, 2)}
            for row in found
        ]
        print_json(rows)
        return
    print_table(
        ["body bytes", "workload", "messages/s", "MB/s", "p50 ms", "p99 ms"],
        [
            [
                row.workload.body_bytes, row.workload.name, round(row.per_second), f"{row.mb_per_second:.2f}",
                f"{row.p50_ms:.2f}", f"{row.p99_ms:.2f}",
            ]
            for row in found
        ],
        title=f"produce to {namesrv}, {plural(queues, 'queue')} per replica group",
    )  # fmt: skip


@bench.command()
@namesrv_option
@_topic
@click.option(
    "--rate",
    type=click.FloatRange(1),
    multiple=True,
    default=(100, 1000),
    show_default=True,
    help="Messages per second. Repeatable.",
)
@click.option("--seconds", type=click.FloatRange(0.1), default=5.0, show_default=True, help="Duration of each rate.")
@click.option("--bytes", "body_bytes", type=click.IntRange(8), default=1024, show_default=True)
@json_option
def latency(
    namesrv: str, topic: str | None, rate: tuple[float, ...], seconds: float, body_bytes: int, as_json: bool
) -> None:
    """Measure end-to-end latency at fixed rates (open loop)."""
    from trimq.bench import Latency, latency_group
    from trimq.bench import latency as measure

    found: list[Latency] = []
    name = topic or _new_topic()

    async def run() -> None:
        for each in rate:
            found.append(await measure(namesrv, name, rate=each, seconds=seconds, body_bytes=body_bytes))

    with progress("measuring latency"):
        _run(namesrv, [name], [latency_group(name)], run)
    rows = [asdict(each) for each in found]
    if as_json:
        print_json(rows)
        return
    print_table(
        [name.replace("_", " ") for name in rows[0]],
        [[f"{value:,.2f}" if isinstance(value, float) else value for value in row.values()] for row in rows],
        title=f"latency from scheduled send to consumption, {namesrv}",
    )


@bench.command()
@namesrv_option
@_topic
@click.option(
    "--messages", type=click.IntRange(256), default=50_000, show_default=True, help="Rounded down to a multiple of 256."
)
@click.option("--consumers", type=click.IntRange(1), multiple=True, default=(1,), show_default=True)
@click.option("--bytes", "body_bytes", type=click.IntRange(1), default=1024, show_default=True)
@json_option
def consume(
    namesrv: str, topic: str | None, messages: int, consumers: tuple[int, ...], body_bytes: int, as_json: bool
) -> None:
    """Measure how fast a consumer group reads a backlog."""
    from trimq.bench import Rate, catch_up

    found: list[Rate] = []
    topics = [topic or _new_topic() for _ in consumers]
    groups = [f"{name}-{count}" for name, count in zip(topics, consumers, strict=True)]

    async def run() -> None:
        for name, group, count in zip(topics, groups, consumers, strict=True):
            found.append(
                await catch_up(namesrv, name, group, messages=messages, consumers=count, body_bytes=body_bytes)
            )

    with progress("measuring consumers"):
        _run(namesrv, topics, groups, run)
    rows = [{**asdict(each), "per_second": round(each.per_second)} for each in found]
    if as_json:
        print_json(rows)
        return
    print_table(
        ["consumers", "messages", "seconds", "messages/s"],
        [[row["consumers"], row["messages"], f"{row['seconds']:.2f}", row["per_second"]] for row in rows],
        title=f"read from the beginning, {namesrv}",
    )
