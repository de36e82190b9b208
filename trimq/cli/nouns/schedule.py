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
    """List schedules, and when each is due next."""
    from trimq.cli.admin.message import schedule_list

    invoke(schedule_list, **options)


@command.command()
@click.argument("topic")
@click.argument("name")
@click.option("--cron", required=True, help="[Second] minute hour day month weekday, as in '30 6 * * MON-FRI'.")
@click.option("--body", required=True, help="The message's body.")
@click.option("--tag", help="The message's tag.")
@click.option("--zone", default="UTC", show_default=True, help="Time zone, as in Europe/Berlin.")
@common_options
def create(**options: Any) -> None:
    """Create a schedule, or replace the one with this name."""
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
        confirm_on_cluster(f"Delete the schedule {name} of {topic}")
    invoke(schedule_cancel, topic=topic, name=name, **options)
