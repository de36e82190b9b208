"""`trimq admin dlq`: list, show, edit and redrive a consumer group's dead letters."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from trimq.admin.api import Admin
from trimq.admin.dead_letters import DeadLetterMessage, Edit
from trimq.cli.admin.common import (
    with_admin,
)
from trimq.cli.output import (
    body_fields,
    echo,
    fail,
    json_option,
    namesrv_option,
    print_json,
    print_table,
    progress,
    read_properties,
)
from trimq.errors import BadRequest
from trimq.message.names import QUARANTINE_GROUP
from trimq.plural import plural
from trimq.typed_text import decode

__all__ = ["dlq", "letter_fields"]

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
            await _require_group(admin, group)
    if as_json:
        print_json([letter_fields(letter) for letter in found])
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
    async with admin.dead_letters(group) as letters:
        (letter,) = await letters.find_all([wanted])
    if as_json:
        print_json(
            {
                **letter_fields(letter),
                **body_fields(letter.body),
                "body": _text(letter.body),
                "properties": dict(letter.properties),
            }
        )
        return
    for name, value in letter_fields(letter).items():
        echo(f"{'dead_lettered' if name == 'buried' else name}: {value}")
    for name, value in sorted(letter.properties.items()):
        echo(f"  {name} = {value}")
    echo(_text(letter.body))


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
    admin: Admin, group: str, everything: bool, ids: tuple[str, ...], to: str, as_json: bool
) -> None:
    """Redrive dead letters.

    Prints one result per dead letter. Exits with status 1 if any could not be sent.
    """
    if everything == bool(ids):
        raise click.UsageError("specify either --all or -i ID")
    await _redrive(admin, group, ids, to, None, as_json)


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
    to: str,
    as_json: bool,
) -> None:
    """Redrive an edited copy of a dead letter.

    If the body changes, the copy gets a new id, and the property ORIGIN_MESSAGE_ID holds the old one.
    """
    if body is None and tag is None and not keys and not changes:
        raise click.UsageError("nothing to change: pass --body, --tag, --key or --set, or use redrive")
    content = None if body is None else _content(body)
    pairs = read_properties(changes, "--set")

    def edit(letter: DeadLetterMessage) -> DeadLetterMessage:
        properties = {**letter.properties, **pairs}
        return replace(
            letter,
            body=letter.body if content is None else content,
            tag=letter.tag if tag is None else tag,
            keys=keys or letter.keys,
            properties={name: value for name, value in properties.items() if value},
        )

    await _redrive(admin, group, (wanted,), to, edit, as_json)


async def _redrive(
    admin: Admin, group: str, ids: Sequence[str], to: Any, edit: Edit | None, as_json: bool
) -> None:  # Any: one of TO
    results: list[dict[str, object]] = []
    # A progress bar would interfere with results that are printed to the terminal as they arrive.
    silent = as_json or not sys.stdout.isatty()
    with progress("redriving", len(ids) or None, shown=silent) as moved:
        async with admin.dead_letters(group) as letters:
            chosen = await letters.find_all(ids) if ids else None
            async for done in letters.redrive(chosen, to=to, edit=edit, mark=True):
                moved(1)
                place = {"queue": str(done.receipt.queue), "offset": done.receipt.offset} if done.receipt else {}
                error = {"error": done.error.message} if done.error else {}
                results.append({"id": done.letter.id, "ok": done.ok, **place, **error})
                if not as_json:
                    what = (
                        f"stored at {place['queue']}, offset {place['offset']}"
                        if place
                        else f"failed: {error['error']}"
                    )
                    echo(f"{done.letter.id}: {what}")
            if not results:
                await _require_group(admin, group)
    if as_json:
        print_json(results)
    elif not results:
        echo(f"{group} has no dead letters to redrive")
    failed = sum(not result["ok"] for result in results)
    if failed:
        fail(f"failed to redrive {failed} of {plural(len(results), 'dead letter')}")


async def _require_group(admin: Admin, group: str) -> None:
    """Raise `NoRoute` for an unknown group, so that a typo is not mistaken for a group without dead letters."""
    if group != QUARANTINE_GROUP:
        with suppress(BadRequest):  # the group exists, but its policy differs between replica groups
            await admin.retry_policy(group)


def _cause(letter: DeadLetterMessage) -> str:
    """Return a dead letter's cause, shortened for a table."""
    text = ": ".join(filter(None, (letter.error_type, letter.reason)))
    return text if len(text) <= CAUSE_WIDTH else f"{text[: CAUSE_WIDTH - 3]}..."


def _content(text: str) -> bytes:
    """Read the value of `--body`. Text files are converted to UTF-8 without a BOM, and other files are unchanged."""
    if text != "-" and not text.startswith("@"):
        return text.encode("utf-8", "surrogateescape")
    try:
        data = sys.stdin.buffer.read() if text == "-" else Path(text[1:]).read_bytes()
    except OSError as error:
        fail(f"--body {text}: {error.strerror}", 2)
    try:
        return decode(data).encode("utf-8", "surrogateescape")
    except ValueError:
        return data


def letter_fields(letter: DeadLetterMessage) -> dict[str, object]:
    return {
        "id": letter.id,
        "topic": letter.topic,
        "broker": letter.queue.group,
        "offset": letter.offset,
        "tag": letter.tag,
        "keys": list(letter.keys),
        "attempts": letter.attempts,
        "bytes": len(letter.body),
        "born": letter.born_at.isoformat(),
        "buried": letter.dead_lettered_at.isoformat(),
        "redriven": letter.redriven,
        "reason": letter.reason,
        "error_type": letter.error_type,
        "first_failed": letter.first_failed_at and letter.first_failed_at.isoformat(),
    }


def _text(body: bytes) -> str:
    try:
        return body.decode()
    except UnicodeDecodeError:
        return body.hex()
