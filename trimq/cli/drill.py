"""`trimq cluster drill`, also named `trimq drill`: inject faults under load, and check that nothing was lost."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from trimq.cli.output import INTERRUPTED, echo
from trimq.testing.drill import FAULTS


@click.command()
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(".run3"),
    show_default=True,
    help="Directory with the cluster's configuration, data and logs.",
)
@click.option("--base-port", type=int, help="Name server port for a new cluster.  [default: a free port]")
@click.option("--rounds", type=click.IntRange(1), default=20, show_default=True, help="Number of faults to inject.")
@click.option(
    "--fault",
    type=click.Choice(FAULTS),
    default="kill",
    show_default=True,
    metavar="FAULT",
    help=f"One of {', '.join(FAULTS)}.",
)
@click.option("--rate", type=click.IntRange(1), default=2000, show_default=True, help="Total messages per second.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the timing of the faults.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
def drill(directory: Path, base_port: int | None, rounds: int, fault: str, rate: int, seed: int, as_json: bool) -> None:
    """Inject faults under load and check for lost messages.

    Starts a local cluster if none is running. Exits with status 0 if all checks passed, 1 if a message was lost,
    duplicated or reordered, and 2 if the run was inconclusive.
    """
    from trimq.testing.drill.runner import run_drill
    from trimq.testing.local_cluster import ClusterError

    try:
        status = run_drill(
            directory, base_port=base_port, rounds=rounds, fault=fault, rate=rate, seed=seed, as_json=as_json
        )
    except ClusterError as error:
        echo(*f"trimq: {error}".splitlines(), err=True)  # may end with log lines
        status = 2
    except KeyboardInterrupt:
        status = INTERRUPTED
    sys.exit(status)
