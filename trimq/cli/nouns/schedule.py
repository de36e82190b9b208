"""`trimq schedule`: messages that brokers send on a cron schedule."""

from __future__ import annotations

import click

from trimq.cli import OrderedGroup
from trimq.cli.nouns.common import call, common_options, confirm_on_cluster
from trimq.cli.output import yes_option
from trimq.cli.shared import schedules

__all__ = ["command"]


@click.group("schedule", cls=OrderedGroup)
def command() -> None:
    """Messages that brokers send on a cron schedule.

    For a single delayed message, see `trimq send --delay` and `trimq message delayed`.
    """


@command.command("list")
@click.argument("topic", required=False)
@common_options
def list_schedules(topic: str | None, namesrv: str, as_json: bool) -> None:
    """List schedules and their next due times."""
    schedules.print_schedules(call(namesrv, lambda admin: admin.schedules(topic)), as_json)


@command.command()
@click.argument("topic")
@click.argument("name")
@click.option("--cron", required=True, help="[second] minute hour day month weekday, such as '30 6 * * MON-FRI'.")
@click.option("--body", required=True, help="Message body.")
@click.option("--tag", help="Message tag.")
@click.option("--zone", default="UTC", show_default=True, help="Time zone, such as Europe/Berlin.")
@common_options
def create(
    topic: str, name: str, cron: str, body: str, tag: str | None, zone: str, namesrv: str, as_json: bool
) -> None:
    """Create or replace a schedule."""
    schedules.create(namesrv, topic, name, cron, body, zone, tag, as_json)


@command.command()
@click.argument("topic")
@click.argument("name")
@yes_option
@common_options
def delete(topic: str, name: str, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete a schedule."""
    if not yes:
        confirm_on_cluster(f"Delete schedule {name} of {topic}")
    call(namesrv, lambda admin: schedules.delete(admin, topic, name, as_json))
