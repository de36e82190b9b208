"""`trimq admin dlq`: list, show, edit and redrive a consumer group's dead letters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import click

from trimq.admin.api import Admin
from trimq.admin.dead_letters import DeadLetterMessage, require_group
from trimq.cli.admin.common import with_admin
from trimq.cli.output import json_option, namesrv_option, print_json, print_table
from trimq.cli.shared import dead_letters as shared

__all__ = ["dlq"]

group_option: Callable[[Any], Any] = click.option("-g", "--group", required=True, help="Consumer group.")
CAUSE_WIDTH = 60
TO = click.Choice(["group", "topic"])


@click.group("dlq")
def dlq() -> None:
    """Dead letters: list, show, redrive, edit."""


@dlq.command("list")
@namesrv_option
@group_option
@click.option("--open", "only_open", is_flag=True, help="Omit dead letters that were redriven.")
@click.option(
    "-c", "--count", type=click.IntRange(1), default=100, show_default=True, help="Maximum number of dead letters."
)
@json_option
@with_admin
async def list_letters(admin: Admin, group: str, only_open: bool, count: int, as_json: bool) -> None:
    """List a consumer group's dead letters, oldest first."""
    found: list[DeadLetterMessage] = []
    async with admin.dead_letters(group) as letters:
        async for letter in letters.read(again=not only_open):
            if len(found) == count:
                break
            found.append(letter)
        if not found:
            await require_group(admin, group)
    if as_json:
        print_json([shared.letter_fields(letter) for letter in found])
        return
    print_table(
        ["broker", "offset", "failed (UTC)", "topic", "id", "tag", "keys", "attempts", "bytes", "redriven", "reason"],
        [
            [
                each.queue.group, each.offset, f"{each.dead_lettered_at:%Y-%m-%d %H:%M:%S}", each.topic, each.id,
                each.tag, " ".join(each.keys), each.attempts, len(each.body), "yes" if each.redriven else "",
                _cause(each),
            ]
            for each in found
        ],
    )  # fmt: skip


@dlq.command("show")
@namesrv_option
@group_option
@click.option("-i", "--id", "wanted", required=True, help="Unique id of the message.")
@json_option
@with_admin
async def show_letter(admin: Admin, group: str, wanted: str, as_json: bool) -> None:
    """Show a dead letter with its properties and body."""
    await shared.show(admin, group, wanted, as_json)


@dlq.command("redrive")
@namesrv_option
@group_option
@click.option("--all", "everything", is_flag=True, help="Redrive all dead letters that were not redriven before.")
@click.option("-i", "--id", "ids", multiple=True, help="Redrive the dead letter with this id. Repeatable.")
@click.option(
    "--to",
    type=TO,
    default="group",
    show_default=True,
    help="Send to this consumer group only, or to the original topic.",
)
@json_option
@with_admin
async def redrive_letters(
    admin: Admin, group: str, everything: bool, ids: tuple[str, ...], to: Literal["group", "topic"], as_json: bool
) -> None:
    """Redrive dead letters.

    Prints one result per dead letter. Exits with status 1 if any could not be sent.
    """
    if everything == bool(ids):
        raise click.UsageError("specify either --all or -i ID")
    await shared.redrive(admin, group, ids, to, None, as_json)


@dlq.command("edit")
@namesrv_option
@group_option
@click.option("-i", "--id", "wanted", required=True, help="Unique id of the message.")
@click.option("--body", help="New body: text, or @FILE, or - for standard input.")
@click.option("--tag", help="New tag. An empty value removes it.")
@click.option("--key", "keys", multiple=True, help="Replace all keys. Repeatable.")
@click.option(
    "--set", "changes", multiple=True, metavar="NAME=VALUE", help="Set a property. An empty value removes it."
)
@click.option(
    "--to",
    type=TO,
    default="group",
    show_default=True,
    help="Send to this consumer group only, or to the original topic.",
)
@json_option
@with_admin
async def edit_letter(
    admin: Admin,
    group: str,
    wanted: str,
    body: str | None,
    tag: str | None,
    keys: tuple[str, ...],
    changes: tuple[str, ...],
    to: Literal["group", "topic"],
    as_json: bool,
) -> None:
    """Redrive an edited copy of a dead letter.

    If the body changes, the copy gets a new id, and the property ORIGIN_MESSAGE_ID holds the old one.
    """
    await shared.edit(admin, group, wanted, body, tag, keys, changes, to, as_json)


def _cause(letter: DeadLetterMessage) -> str:
    """Return a dead letter's cause, shortened for a table."""
    text = ": ".join(filter(None, (letter.error_type, letter.reason)))
    return text if len(text) <= CAUSE_WIDTH else f"{text[: CAUSE_WIDTH - 3]}..."
