"""`trimq admin dlq`: list, show, edit and send again the dead letters of a consumer group."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from trimq.admin.api import Admin
from trimq.admin.dead_letters import Buried, Edit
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
from trimq.typed_text import decode

__all__ = ["dlq", "letter_fields"]

group_option: Callable[[Any], Any] = click.option("-g", "--group", required=True, help="The consumer group.")
CAUSE_WIDTH = 60
TO = click.Choice(["group", "topic"])


@click.group("dlq")
def dlq() -> None:
    """Dead letters: list, show, redrive, edit."""


@dlq.command("list")
@namesrv_option
@group_option
@click.option("--open", "only_open", is_flag=True, help="Leave out what was redriven.")
@click.option("-c", "--count", type=click.IntRange(1), default=100, show_default=True, help="At most so many.")
@json_option
@with_admin
async def list_letters(admin: Admin, group: str, only_open: bool, count: int, as_json: bool) -> None:
    """Dead letters, oldest first."""
    found: list[Buried] = []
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
        ["broker", "offset", "buried (UTC)", "topic", "id", "tag", "keys", "attempts", "bytes", "redriven", "reason"],
        [
            [
                each.queue.group, each.offset, f"{each.buried_at:%Y-%m-%d %H:%M:%S}", each.topic, each.id, each.tag,
                " ".join(each.keys), each.attempts, len(each.body), "yes" if each.redriven else "", _cause(each),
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
    """One dead letter with everything it carries."""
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
        echo(f"{name}: {value}")
    for name, value in sorted(letter.properties.items()):
        echo(f"  {name} = {value}")
    echo(_text(letter.body))


@dlq.command("redrive")
@namesrv_option
@group_option
@click.option("--all", "everything", is_flag=True, help="All that were not redriven before.")
@click.option("-i", "--id", "ids", multiple=True, help="These only; may be given several times.")
@click.option("--to", type=TO, default="group", show_default=True, help="This consumer group only, or its topic.")
@json_option
@with_admin
async def redrive_letters(
    admin: Admin, group: str, everything: bool, ids: tuple[str, ...], to: str, as_json: bool
) -> None:
    """Send dead letters again, one result each. Exit status 1 when one of them failed."""
    if everything == bool(ids):
        raise click.UsageError("say --all, or which by -i ID")
    await _redrive(admin, group, ids, to, None, as_json)


@dlq.command("edit")
@namesrv_option
@group_option
@click.option("-i", "--id", "wanted", required=True, help="Unique id of the message.")
@click.option("--body", help="New body: text, or @FILE, or - for standard input.")
@click.option("--tag", help="New tag; empty takes it away.")
@click.option("--key", "keys", multiple=True, help="New keys, all of them.")
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE", help="A property; an empty value takes it away.")
@click.option("--to", type=TO, default="group", show_default=True, help="This consumer group only, or its topic.")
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
    """Send a changed copy of one dead letter; with a changed body it is a new message (ORIGIN_MESSAGE_ID: the old)."""
    if body is None and tag is None and not keys and not changes:
        raise click.UsageError("nothing is changed: use redrive, or say what (--body, --tag, --key, --set)")
    content = None if body is None else _content(body)
    pairs = read_properties(changes, "--set")

    def edit(letter: Buried) -> Buried:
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
    # Where each result is printed as it comes, a bar would only be in the way.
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
        echo(f"{group} has no dead letter that was not redriven")
    failed = sum(not result["ok"] for result in results)
    if failed:
        fail(f"{failed} of {len(results)} dead letters were not sent")


async def _require_group(admin: Admin, group: str) -> None:
    """A misspelt name must not read as a group without dead letters. Raises `NoRoute`."""
    if group != QUARANTINE_GROUP:
        with suppress(BadRequest):  # the replica groups know it, and differ
            await admin.retry_policy(group)


def _cause(letter: Buried) -> str:
    """Shortened for a table."""
    text = ": ".join(filter(None, (letter.error_type, letter.reason)))
    return text if len(text) <= CAUSE_WIDTH else f"{text[: CAUSE_WIDTH - 3]}..."


def _content(text: str) -> bytes:
    """The new body. A text file is taken as UTF-8 without a mark, however its editor saved it; others as they are."""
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


def letter_fields(letter: Buried) -> dict[str, object]:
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
        "buried": letter.buried_at.isoformat(),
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
