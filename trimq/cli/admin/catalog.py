"""`trimq admin group sync`, the command for `trimq.admin.catalog`."""

from __future__ import annotations

import click

from trimq.admin.api import Admin
from trimq.cli.admin.common import cluster_option, with_admin
from trimq.cli.output import json_option, namesrv_option
from trimq.cli.shared import broker as shared

__all__ = ["sync"]


@click.command("sync")
@namesrv_option
@cluster_option
@json_option
@with_admin
async def sync(admin: Admin, cluster: str | None, as_json: bool) -> None:
    """Copy missing accounts, consumer group settings and subscriptions between replica groups.

    Nothing is overwritten or deleted, and entries that any replica group has deleted are not copied. All replica groups
    must be up.
    """
    await shared.sync(admin, cluster, as_json)
