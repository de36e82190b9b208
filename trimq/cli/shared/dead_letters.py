"""Dead letters: showing, editing and redriving them."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from trimq.cli.output import body_fields, echo, fail, print_json, progress, read_properties
from trimq.plural import plural
from trimq.typed_text import decode

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.dead_letters import DeadLetterMessage, Edit


__all__ = ["edit", "letter_fields", "redrive", "show"]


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


async def show(admin: Admin, group: str, wanted: str, as_json: bool) -> None:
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


async def edit(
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
    if body is None and tag is None and not keys and not changes:
        raise click.UsageError("nothing to change: pass --body, --tag, --key or --set, or use redrive")
    content = None if body is None else _content(body)
    pairs = read_properties(changes, "--set")
    await redrive(
        admin, group, (wanted,), to, lambda it: it.edited(body=content, tag=tag, keys=keys, properties=pairs), as_json
    )


async def redrive(
    admin: Admin,
    group: str,
    ids: Sequence[str],
    to: Literal["group", "topic"],
    edit: Edit | None,
    as_json: bool,
    *,
    reason: str | None = None,
) -> None:
    from trimq.admin.dead_letters import require_group

    results: list[dict[str, object]] = []
    # A progress bar would interfere with results that are printed to the terminal as they arrive.
    silent = as_json or not sys.stdout.isatty()
    with progress("redriving", len(ids) or None, shown=silent) as moved:
        async with admin.dead_letters(group) as letters:
            chosen = await letters.find_all(ids) if ids else None
            if reason:
                chosen = [letter async for letter in letters.read(again=False) if letter.mentions(reason)]
            async for done in letters.redrive(chosen, to=to, edit=edit, mark=True):
                moved(1)
                place = {"queue": str(done.receipt.queue), "offset": done.receipt.offset} if done.receipt else {}
                error = {"error": done.error.message} if done.error else {}
                renamed = {"new_id": done.receipt.id} if done.receipt and done.receipt.id != done.letter.id else {}
                results.append({"id": done.letter.id, "ok": done.ok, **place, **renamed, **error})
                if not as_json:
                    what = (
                        f"stored at {place['queue']}, offset {place['offset']}"
                        if place
                        else f"failed: {error['error']}"
                    )
                    echo(f"{done.letter.id}: {what}" + (f", with the id {renamed['new_id']}" if renamed else ""))
            if not results:
                await require_group(admin, group)
    if as_json:
        print_json(results)
    elif not results:
        echo(f"{group} has no dead letters to redrive{' with that reason' if reason else ''}")
    failed = sum(not result["ok"] for result in results)
    if failed:
        fail(f"failed to redrive {failed} of {plural(len(results), 'dead letter')}")
