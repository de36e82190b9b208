"""`bench/run.sh`: benchmark trimq and other brokers side by side, and update docs/reference/performance.md."""

from __future__ import annotations

import os
import platform
import signal
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import click
import trio

from bench import compare as comparing
from bench import quiet, scale, tenants
from bench.goals import BROKERS, GOALS, HEADLINE, Goal, estimate, publish, report, table
from bench.growth import measure as growing
from bench.growth.churn import churn
from bench.growth.kinds import KINDS
from bench.loads import LOADS, ROOT, SideBySide, side_by_side

_PAGE = ROOT / "docs/reference/performance.md"
_COMPARED = ("1 KiB, 256 in flight", "1 KiB, one by one")


@click.command()
@click.option("--all", "everything", is_flag=True, help="Run every row and update docs/reference/performance.md.")
@click.option("--row", multiple=True, metavar="WORDS", help="Run only rows whose load name contains WORDS.")
@click.option(
    "--peer", multiple=True, metavar="WORDS", help="Run only rows that compare with a broker whose name contains WORDS."
)
@click.option(
    "--scale", "at_scale", is_flag=True, help="Measure memory and latency with a large backlog. Included in --all."
)
@click.option(
    "--quiet", "at_rest", is_flag=True, help="Count a job's entries, and measure an idle node. Included in --all."
)
@click.option(
    "--growth",
    is_flag=True,
    help="Measure costs with ten times the usual objects; update docs/reference/performance.md.",
)
@click.option("--kind", multiple=True, type=click.Choice(list(KINDS)), help="With --growth: only print these kinds.")
@click.option(
    "--churn",
    "minutes",
    type=click.FloatRange(0.1),
    metavar="MINUTES",
    help="Measure memory while objects come and go.",
)
@click.option("--tenants", "shared", is_flag=True, help="Measure latency beside an account that ignores its quotas.")
@click.option(
    "--compare",
    nargs=2,
    metavar="A B",
    help="Compare two commits (`.` is the working tree), or two settings as key=value.",
)
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True)
@click.option(
    "--seconds", type=click.FloatRange(0.2), default=2.5, show_default=True, help="Duration of each run of a load."
)
def main(
    everything: bool,
    row: tuple[str, ...],
    peer: tuple[str, ...],
    at_scale: bool,
    at_rest: bool,
    growth: bool,
    kind: tuple[str, ...],
    minutes: float | None,
    shared: bool,
    compare: tuple[str, str] | None,
    rounds: int,
    seconds: float,
) -> None:
    """Run the benchmarks, and print each row's results, its ratio and whether it meets its goal."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that cleanup code stops every server
    if compare:
        brokers = {f"{side}: {text}": comparing.broker(text) for side, text in zip("AB", compare, strict=True)}
        loads = [load for load in LOADS if _has(load, row)] if row else _COMPARED
        click.echo(comparing.table(list(brokers), side_by_side(brokers, loads, rounds=rounds, seconds=seconds)))
        return
    if growth:
        sys.exit(not _measure_growth(_facts(), kind))
    if minutes:
        text, is_level = trio.run(churn, minutes)
        click.echo(text)
        sys.exit(not is_level)
    if shared:
        text, is_isolated = trio.run(tenants.measure, rounds, seconds)
        click.echo(text)
        sys.exit(not is_isolated)
    if at_rest:
        _measure_quiet(_facts())
        return
    if at_scale:
        click.echo(_measure_scale(_facts()))
        return
    if not (everything or row or peer):
        raise click.UsageError("pass --all, --row, --peer, --scale, --quiet, --growth, --churn, --tenants or --compare")
    goals = [goal for goal in GOALS if _has(goal.load, row) and _has(goal.peer, peer)]
    if not goals:
        raise click.UsageError(f"no row matches; loads: {'; '.join(LOADS)}; brokers: {'; '.join(BROKERS)}")
    facts = _facts()
    results = {}
    for together in dict.fromkeys(goal.brokers for goal in goals):
        results[together] = _measure(together, goals, rounds, seconds)
    method = f"{facts} {rounds} rounds of {seconds:g} s.\n\n"
    click.echo(method + report(goals, results))
    if everything and len(goals) == len(GOALS):
        publish(_PAGE, table(HEADLINE, results, with_goals=False), "headline")
        publish(_PAGE, method + report([goal for goal in goals if goal not in HEADLINE], results, with_goals=False))
        publish(_PAGE, estimate(results), "estimate")
        click.echo(text := _measure_scale(facts))
        publish(_PAGE, text, "scale")
        _measure_quiet(facts)


def _measure_quiet(facts: str) -> None:
    click.echo(text := f"{facts}\n\n{quiet.table()}\n\n{quiet.idle()}")
    publish(_PAGE, text, "quiet")


def _measure_scale(facts: str) -> str:
    rows = []
    for name, result in scale.measure():
        print(f"  {name}: {result}", file=sys.stderr)
        rows.append((name, result))
    return f"{facts}\n\n{scale.table(rows)}"


def _measure_growth(facts: str, kinds: tuple[str, ...]) -> bool:
    """Return whether all figures are within their bounds."""
    results = {kind: trio.run(growing.measure, kind) for kind in kinds or KINDS}
    click.echo(text := f"{facts}\n\n{growing.report(results)}")
    if not kinds:
        publish(_PAGE, text, "growth")
    return not any(growing.misses(results))


def _has(name: str, words: tuple[str, ...]) -> bool:
    return not words or any(each.lower() in name.lower() for each in words)


def _measure(together: tuple[str, ...], goals: list[Goal], rounds: int, seconds: float) -> SideBySide:
    print(f"== {' beside '.join(together)}", file=sys.stderr)
    chosen = [goal for goal in goals if goal.brokers == together]
    loads = list(dict.fromkeys(load for goal in chosen for load in (goal.baseline, goal.load) if load))
    return side_by_side({name: BROKERS[name] for name in together}, loads, rounds=rounds, seconds=seconds)


def _facts() -> str:
    """Describe the date, commit and machine. Call this before the benchmark, because it reads the load average."""
    now = datetime.now(UTC)
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True).stdout
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    model = models[0].partition(": ")[2] if models else platform.machine()
    return (
        f"{now.day} {now:%B %Y}, commit {commit.strip()}. {len(os.sched_getaffinity(0))} cores ({model}), "
        f"{platform.system()} {platform.release()}, Python {platform.python_version()}; load average "
        f"{os.getloadavg()[0]:.1f}."
    )


if __name__ == "__main__":
    main()
