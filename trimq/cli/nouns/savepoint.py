"""`trimq savepoint`: named positions in the log, from which a new consumer group can replay."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.nouns.common import call, common_options, confirm_on_cluster
from trimq.cli.output import yes_option
from trimq.cli.shared import offsets as shared

if TYPE_CHECKING:
    from trimq.admin.api import Admin

__all__ = ["command"]

_name: Callable[[Any], Any] = click.argument("name")
_topics: Callable[[Any], Any] = click.option(
    "-t", "--topic", "topics", multiple=True, help="Only this topic. Repeatable."
)


@click.group("savepoint", cls=OrderedGroup)
def command() -> None:
    """Savepoints: named positions in the log, across all topics.

    \b
    Example:
      trimq savepoint create before-release
      trimq savepoint replay before-release billing-again -t orders
    """


@command.command()
@_name
@common_options
@with_admin
async def create(admin: Admin, name: str, as_json: bool) -> None:
    """Create a savepoint at the current end of all queues."""
    shared.print_savepoints([await admin.create_savepoint(name)], as_json)


@command.command("list")
@common_options
@with_admin
async def list_savepoints(admin: Admin, as_json: bool) -> None:
    """List savepoints, oldest first."""
    await shared.list_savepoints(admin, as_json)


@command.command()
@_name
@_topics
@common_options
@with_admin
async def show(admin: Admin, name: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Show the first offset after a savepoint in each queue."""
    shared.print_offsets(await admin.savepoint_offsets(name, *topics), as_json)


@command.command()
@_name
@click.argument("group")
@_topics
@common_options
@with_admin
async def replay(admin: Admin, name: str, group: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Start a new consumer group at a savepoint."""
    await shared.replay(admin, group, await admin.savepoint_offsets(name, *topics), as_json)


@command.command()
@_name
@yes_option
@common_options
def delete(name: str, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete a savepoint. No messages are deleted."""
    if not yes:
        confirm_on_cluster(f"Delete savepoint {name}")
    call(namesrv, lambda admin: shared.delete_savepoint(admin, name, as_json))
