"""`trimq cluster drill --jobs`: starts a cluster, runs the job drill on it, and prints the result."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path

import click
import msgspec
import trio
from rich.table import Table

from trimq.testing.cluster_deletion import JOB_DRILL_MARKER
from trimq.testing.drill import Fault
from trimq.testing.drill.cluster import delete_cluster, open_cluster
from trimq.testing.drill.jobs.history import JobHistory
from trimq.testing.drill.jobs.runner import Plan, open_job_drill
from trimq.testing.drill.jobs.validation import VIOLATIONS, JobResult, validate
from trimq.testing.drill.jobs.worker import Mode
from trimq.testing.drill.report import plain_interrupt, print_report
from trimq.testing.local_cluster import LocalCluster


def run_job_drill(directory: Path, plan: Plan, *, base_port: int | None, seed: int, as_json: bool) -> int:
    """Run the drill on a new cluster in `directory`/jobs, and return `JobResult.exit_status`."""
    directory /= "jobs"
    delete_cluster(directory)
    LocalCluster.create(directory, base_port=base_port or 0)
    (directory / JOB_DRILL_MARKER).touch()
    with plain_interrupt(), open_cluster(Fault.KILL, directory, base_port) as cluster:
        rng = random.Random(f"{seed}/jobs")
        history, invalid = trio.run(
            _run,
            cluster,
            plan,
            rng,
            lambda line: click.echo(line, err=as_json),
            restrict_keyboard_interrupt_to_checkpoints=True,
        )
    (directory / "history.json").write_bytes(msgspec.json.encode(history))
    result = validate(history, plan.disruptions())
    result.invalid = invalid or result.invalid
    if as_json:
        click.echo(json.dumps(result.as_json()))
    else:
        print_report(tabulate(result), result, passed="no job was lost or reordered, and none repeated without a crash")
    return result.exit_status


async def _run(
    cluster: LocalCluster, plan: Plan, rng: random.Random, progress: Callable[[str], None]
) -> tuple[JobHistory, str]:
    async with open_job_drill(cluster, plan, rng, progress) as drill:
        invalid = await drill.run()
    return drill.history, invalid


def tabulate(result: JobResult) -> Table:
    disruptions = [f"{name}: {count}" for name, count in result.disruptions.items()]
    caption = " · ".join([*disruptions, f"bad_exits: {result.bad_exits}"])
    table = Table("phase", "count", *(mode.value for mode in Mode), caption=caption)
    for phase, modes in result.counts.items():
        for name in modes[Mode.PUSH.value]:
            cells = [_cell(name, counts[name]) for counts in modes.values()]
            table.add_row(phase, name, *cells)
        table.add_section()
    return table


def _cell(name: str, count: int) -> str:
    return f"[bold red]{count:,}[/]" if count and name in VIOLATIONS else f"{count:,}"
