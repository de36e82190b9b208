"""The directory of `trimq init`, for the commands that change a cluster's machines or replica groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from trimq.cli.output import echo
from trimq.errors import BadRequest, TrimqError

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.deploy.directory import ClusterDirectory

__all__ = ["directory_of", "directory_option", "update_targets"]

directory_option: Callable[[Any], Any] = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default="trimq-cluster",
    show_default=True,
    help="The directory that trimq init wrote.",
)


def directory_of(admin: Admin, path: Path) -> ClusterDirectory:
    """Open the directory. Raises `BadRequest` if it is missing, or belongs to another cluster."""
    from trimq.deploy.directory import ClusterDirectory

    found = ClusterDirectory(path)
    if set(found.name_servers).isdisjoint(admin.session.listed.given):
        raise BadRequest(f"{path} is for another cluster, or the address is outdated: run . {path / 'admin.env'}")
    return found


async def update_targets(admin: Admin, path: Path, *, added: Iterable[str] = (), removed: str = "") -> bool:
    """Write the replicas' metrics addresses to `prometheus.yml` and return True, or else print them.

    The name servers may not know yet of the client addresses `added`, or that the replica group `removed` is gone. This
    follows a change that has succeeded, so an error is only a warning.
    """
    from trimq.deploy.files import metrics_address

    try:
        groups = [group for group in await admin.replica_groups() if group.name != removed]
    except TrimqError as error:
        echo(f"warning: prometheus.yml was not changed, because the replicas are unknown: {error}", err=True)
        return False
    addresses = {replica.addr for group in groups for replica in (group.replicas or {}).values()}
    addresses.update(added, *(group.addresses for group in groups if not group.replicas))
    targets = sorted(metrics_address(each) for each in addresses if each)
    # A replica that is down may have no known address, and must stay monitored.
    complete = "" not in addresses and all(group.replicas for group in groups)
    try:
        if directory_of(admin, path).set_targets(targets, keep=not complete):
            return True
        reason = "it has no single list of targets"
    except (BadRequest, OSError) as error:
        reason = str(error)
    verb = "be" if complete else "include"
    echo(f"prometheus.yml was not changed ({reason}): its targets should {verb} {', '.join(targets)}", err=True)
    return False
