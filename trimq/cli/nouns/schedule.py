"""`trimq schedule`: messages that brokers send on a cron schedule."""

from __future__ import annotations

from typing import Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.nouns.common import common_options, confirm_on_cluster, invoke
from trimq.cli.output import yes_option

__all__ = ["command"]


@click.group("schedule", cls=OrderedGroup)
def command() -> None:
    """Messages that brokers send on a cron schedule.

    For a single delayed message, see `trimq send --delay` and `trimq message delayed`.
    """


@command.command("list")
@click.argument("topic", required=False)
@common_options
def list_schedules(**options: Any) -> None:
    """List schedules and their next due times."""
    from trimq.cli.admin.message import schedule_list

    invoke(schedule_list, **options)


@command.command()
@click.argument("topic")
@click.argument("name")
@click.option("--cron", required=True, help="[second] minute hour day month weekday, such as '30 6 * * MON-FRI'.")
@click.option("--body", required=True, help="Message body.")
@click.option("--tag", help="Message tag.")
@click.option("--zone", default="UTC", show_default=True, help="Time zone, such as Europe/Berlin.")
@common_options
def create(**options: Any) -> None:
    """Create or replace a schedule."""
    from trimq.cli.admin.message import schedule_set

    invoke(schedule_set, **options)


@command.command()
@click.argument("topic")
@click.argument("name")
@yes_option
@common_options
def delete(topic: str, name: str, yes: bool, **options: Any) -> None:
    """Delete a schedule."""
    from trimq.cli.admin.message import schedule_cancel

    if not yes:
        confirm_on_cluster(f"Delete schedule {name} of {topic}")
    invoke(schedule_cancel, topic=topic, name=name, **options)
