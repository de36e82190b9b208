"""`trimq admin topic`, `group drain` and `group remove`, the commands for `trimq.admin.placement`."""

from __future__ import annotations

from collections.abc import Sequence

import click

from trimq.admin.api import Admin
from trimq.cli.admin.common import cluster_option, with_admin
from trimq.cli.output import json_option, move_keys_option, namesrv_option
from trimq.cli.shared import broker
from trimq.cli.shared import topics as shared
from trimq.wire.body.topic_config import LOGICAL_QUEUES_MAX

__all__ = ["drain", "remove", "topic"]

_yes = click.option("--yes", is_flag=True, help="Apply the changes. Without this, only show them.")


@click.group("topic")
def topic() -> None:
    """Manage logical queues, which move between replica groups without copying messages."""


@topic.command("spread")
@namesrv_option
@click.option("-t", "--topic", "name", required=True)
@click.option(
    "-q",
    "--queues",
    type=click.IntRange(1, LOGICAL_QUEUES_MAX),
    help="Total number of queues, to create the topic or add queues.",
)
@click.option(
    "-g",
    "--group",
    "groups",
    multiple=True,
    help="Replica group to use. Repeatable.  [default: all that are not drained]",
)
@cluster_option
@_yes
@json_option
@with_admin
async def spread(
    admin: Admin, name: str, queues: int | None, groups: Sequence[str], cluster: str | None, yes: bool, as_json: bool
) -> None:
    """Create logical queues, or rebalance them evenly.

    Rebalancing moves as few queues as possible.
    """
    await shared.spread(admin, name, queues, groups, cluster, yes, as_json)


@topic.command("move")
@namesrv_option
@click.option("-t", "--topic", "name", required=True)
@click.option("-q", "--queue", type=click.IntRange(0), required=True)
@click.option("--to", required=True, metavar="GROUP")
@_yes
@json_option
@with_admin
async def move(admin: Admin, name: str, queue: int, to: str, yes: bool, as_json: bool) -> None:
    """Move one logical queue to another replica group."""
    await shared.move(admin, name, queue, to, yes, as_json)


@click.command("drain")
@namesrv_option
@click.option("-g", "--group", required=True, metavar="NAME", help="Replica group (brokerName) to drain.")
@click.option(
    "--to",
    multiple=True,
    metavar="GROUP",
    help="Replica group that takes over. Repeatable.  [default: all others in the cluster]",
)
@click.option(
    "--wait",
    type=click.FloatRange(0),
    default=600.0,
    show_default=True,
    help="Seconds to wait for consumers to catch up.",
)
@move_keys_option
@_yes
@json_option
@with_admin
async def drain(
    admin: Admin, group: str, to: Sequence[str], wait: float, force: bool, yes: bool, as_json: bool
) -> None:
    """Drain a replica group so that it can be removed.

    New messages go to the other replica groups. Once every consumer group has consumed this group's messages, logical
    queues release them, and they cannot be read again. Exits with status 1 if the drain is incomplete. Run it again to
    continue.
    """
    await broker.drain(admin, group, to, wait, force, yes, as_json)


@click.command("remove")
@namesrv_option
@click.option("-g", "--group", required=True, metavar="NAME", help="Replica group (brokerName).")
@click.option(
    "--force",
    is_flag=True,
    help="Skip the check that it is drained. Use this for a group that is permanently down, or for replicas that an "
    "earlier removal missed.",
)
@_yes
@json_option
@with_admin
async def remove(admin: Admin, group: str, force: bool, yes: bool, as_json: bool) -> None:
    """Remove a drained replica group.

    Its processes keep serving their other replica groups, and no files are deleted. If the group has plain topics, the
    command first waits until they have been idle for 35 s.
    """
    await broker.remove(admin, group, force, yes, as_json)
