"""`trimq init`: generate the files for a secure cluster on separate machines."""

from __future__ import annotations

import shlex
from pathlib import Path

import click

from trimq.cli.output import echo, fail
from trimq.deploy.certificates import VALID_DAYS
from trimq.deploy.files import write_cluster
from trimq.errors import BadRequest

__all__ = ["init"]


@click.command("init")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST HOST HOST")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default="trimq-cluster",
    show_default=True,
    help="Output directory. Must be new or empty.",
)
@click.option("--groups", default=1, show_default=True, help="Replica groups. Each can use one core of every machine.")
@click.option("--processes", type=int, help="Broker processes on each machine.  [default: one for each group]")
def init(hosts: tuple[str, ...], directory: Path, groups: int, processes: int | None) -> None:
    """Generate the files for a secure three-machine cluster.

    Each HOST is the name or IP address that clients and the other machines use to reach a machine. The cluster
    replicates with Raft, and requires TLS and authentication. Nothing is started, and no machine is contacted.
    """
    try:
        machines = write_cluster(directory, hosts, groups, processes)
    except BadRequest as error:
        fail(str(error), 2)
    except OSError as error:
        fail(str(error))

    def path(name: str) -> str:
        return shlex.quote(str(directory / name))

    echo(
        *f"""\
Wrote {directory}. It holds secrets, so keep it private.
  HOST/         a machine's configuration, certificate and systemd unit
  admin.env     the cluster's address, and the login of the account admin
  prometheus/   scrape configuration and alert rules
  ca/           the certificate authority; certificates last {VALID_DAYS} days

1. Copy each machine's directory to it, and start the node there:""".split("\n"),
        *(f"     trimq node {path(host)}" for host in machines),
        *f"""\
   Or as a service, with trimq installed in /opt/trimq:
     sudo useradd --system trimq
     sudo cp -rT {path("HOST")} /var/lib/trimq
     sudo cp /var/lib/trimq/trimq.service /etc/systemd/system
     sudo systemctl enable --now trimq
2. When all nodes are running, log in and check the cluster:
     . {path("admin.env")}
     trimq doctor
3. Monitor it:
     prometheus --config.file={path("prometheus/prometheus.yml")}""".split("\n"),
    )
