"""`trimq doctor`: print the findings of `trimq.admin.doctor`."""

from __future__ import annotations

import sys
from dataclasses import asdict
from functools import partial

import click

from trimq.admin.doctor import examine
from trimq.cli.output import echo, echo_wrapped, json_option, namesrv_option, print_json, run_async

__all__ = ["doctor"]


@click.command("doctor")
@namesrv_option
@json_option
def doctor(namesrv: str, as_json: bool) -> None:
    """Check a cluster for problems and suggest fixes.

    Checks replicas, disks, tiers, clocks, certificates, versions, quotas, consumers, growing lag and new dead letters.
    Exits with status 1 if it finds a problem or a check could not run.
    """
    run_async(partial(_doctor, namesrv, as_json))


async def _doctor(namesrv: str, as_json: bool) -> None:
    findings = await examine(namesrv)
    if as_json:
        print_json([asdict(each) for each in findings])
    else:
        for each in findings:
            echo_wrapped(f"{each.state}: ", each.what)
            echo_wrapped("  ", each.seen)
            echo_wrapped("  next: ", each.next)
            echo()
        if not findings:
            echo("no problems found")
    if findings:
        sys.exit(1)
