"""`trimq init`: generate the files for a secure cluster on separate machines."""

from __future__ import annotations

import shlex
from pathlib import Path

import click

from trimq.cli.output import echo, fail
from trimq.deploy.certificates import VALID_DAYS
from trimq.deploy.files import write_cluster
from trimq.deploy.kubernetes import Pods
from trimq.errors import BadRequest

__all__ = ["init"]


@click.command("init")
@click.argument("hosts", nargs=-1, metavar="HOST HOST HOST")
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
@click.option(
    "--kubernetes", "namespace", metavar="NAMESPACE", help="Write manifests for this namespace. Takes no HOST."
)
@click.option("--image", help="With --kubernetes: the image that you built from deploy/Dockerfile.")
def init(
    hosts: tuple[str, ...],
    directory: Path,
    groups: int,
    processes: int | None,
    namespace: str | None,
    image: str | None,
) -> None:
    """Generate the files for a secure three-machine cluster.

    Each HOST is the name or IP address that clients and the other machines use to reach a machine. The cluster
    replicates with Raft, and requires TLS and authentication. Nothing is started, and no machine is contacted.
    """
    if (namespace is None) != (image is None):
        raise click.UsageError("--kubernetes and --image go together")
    if namespace is None and not hosts:
        raise click.UsageError("give three hosts, or --kubernetes")
    if namespace is not None and (hosts or processes is not None):
        raise click.UsageError("--kubernetes takes no HOST and no --processes: it runs three pods")
    try:
        pods = None if namespace is None or image is None else Pods(namespace, image)
        machines = write_cluster(directory, pods or hosts, groups, processes)
    except BadRequest as error:
        fail(str(error), 2)
    except OSError as error:
        fail(str(error))
    if pods:
        _explain_pods(directory, pods.namespace)
    else:
        _explain_machines(directory, machines)


def _explain_pods(directory: Path, namespace: str) -> None:
    echo(
        *f"""\
Wrote {directory}. It holds secrets, so keep it private.
  *.yaml        three nodes, the console, and a nightly backup
  HOST/         a pod's configuration and certificate
  admin.env     the login of the account admin
  prometheus/   scrape configuration and alert rules, for a Prometheus in the cluster
  ca/           the certificate authority; certificates last {VALID_DAYS} days

1. Start it. Each of the three pods needs a machine of its own:
     kubectl create namespace {namespace}
     kubectl apply -k {shlex.quote(str(directory))}
     kubectl -n {namespace} wait --for=condition=Ready --timeout=10m pod/trimq-0 pod/trimq-1 pod/trimq-2
2. Check the cluster:
     kubectl -n {namespace} exec deployment/trimq-console -- trimq doctor
3. Open the console at http://127.0.0.1:9881/:
     kubectl -n {namespace} port-forward deployment/trimq-console 9881""".split("\n")
    )


def _explain_machines(directory: Path, machines: list[str]) -> None:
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
