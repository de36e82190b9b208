"""`trimq admin group sync`, the command for `trimq.admin.catalog`."""

from __future__ import annotations

import click

from trimq.admin.api import Admin
from trimq.admin.catalog import copy_catalog, summary
from trimq.admin.session import leaders
from trimq.cli.admin.common import (
    cluster_option,
    with_admin,
)
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json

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
    groups = await leaders(admin.session, cluster, None)
    added = await copy_catalog(admin.session, groups, groups)
    if as_json:
        print_json({group: None if new is None else [str(each) for each in new] for group, new in added.items()})
    else:
        echo(*(f"{group}: added {summary(new) or 'nothing'}" for group, new in added.items() if new is not None))
    if older := [group for group, new in added.items() if new is None]:
        fail(f"the version of {', '.join(older)} does not support the catalog: upgrade it")
