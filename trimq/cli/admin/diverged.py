"""`trimq admin diverged`: list and resend the messages that a replica saved after its replica group lost them."""

from __future__ import annotations

from pathlib import Path

import click

from trimq.cli.output import json_option, namesrv_option
from trimq.cli.shared import diverged as shared

__all__ = ["diverged"]


@click.group("diverged")
def diverged() -> None:
    """List and resend messages that a replica saved after its replica group lost them."""


@diverged.command("list")
@shared.file_argument
@json_option
def list_messages(file: Path, as_json: bool) -> None:
    """List the messages in FILE.

    FILE is in the diverged/ directory of a broker's store.
    """
    shared.list_messages(file, as_json)


@diverged.command("resend")
@shared.file_argument
@namesrv_option
@click.option("-g", "--group", required=True, help="Replica group whose store contains FILE.")
@json_option
def resend(file: Path, namesrv: str, group: str, as_json: bool) -> None:
    """Resend the messages in FILE to their queues.

    Messages keep their ids. They are not deduplicated, so each run stores them again.
    """
    shared.resend(namesrv, file, group, as_json)
