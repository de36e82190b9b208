"""`trimq doctor`: print the findings of `trimq.admin.doctor`."""

from __future__ import annotations

import sys
from dataclasses import asdict
from functools import partial

import click

from trimq.admin.doctor import examine
from trimq.cli.output import echo, json_option, namesrv_option, print_json, run_async

__all__ = ["doctor"]


@click.command("doctor")
@namesrv_option
@json_option
def doctor(namesrv: str, as_json: bool) -> None:
    """Find problems in a cluster, and suggest what to do.

    It checks replicas, disks, clocks, versions, consumers, growing lag and new dead letters. The exit status is 1 if it
    finds a problem, or if a check could not be made.
    """
    run_async(partial(_doctor, namesrv, as_json))


async def _doctor(namesrv: str, as_json: bool) -> None:
    findings = await examine(namesrv)
    if as_json:
        print_json([asdict(each) for each in findings])
    else:
        for each in findings:
            echo(f"{each.state}: {each.what}", f"  {each.seen}", f"  next: {each.next}", "")
        if not findings:
            echo("nothing is wrong")
    if findings:
        sys.exit(1)
