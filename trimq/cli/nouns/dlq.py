"""`trimq dlq`: inspect and redrive dead letters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from shlex import quote
from typing import TYPE_CHECKING, Any, Literal

import click

from trimq.cli import OrderedGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.nouns.common import ago, call, common_options, confirm_on_cluster, report, visible
from trimq.cli.output import echo, print_json, print_table, yes_option
from trimq.cli.shared import dead_letters as shared
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.dead_letters import DeadLetterMessage, DeadLetterQueue, Reasons

__all__ = ["command"]

_group: Callable[[Any], Any] = click.argument("group")
_to: Callable[[Any], Any] = click.option(
    "--to",
    type=click.Choice(["group", "topic"]),
    default="group",
    show_default=True,
    help="Send to this consumer group only, or to the original topic, where every group receives it.",
)


@click.group("dlq", cls=OrderedGroup)
def command() -> None:
    """Dead letters: messages that a consumer group failed to process.

    \b
    Example:
      trimq dlq list                     # list groups with dead letters
      trimq dlq show billing             # show why they failed
      trimq dlq redrive billing --all    # deliver them again
    """


def _cause(error_type: str, reason: str) -> str:
    return ": ".join(filter(None, (error_type, reason))) or "(none recorded)"


@command.command("list")
@click.argument("group", required=False)
@click.option("-a", "--all", "redriven", is_flag=True, help="Include dead letters that were redriven.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="With GROUP, show at most N.  [default: 50]")
@common_options
def list_letters(group: str | None, redriven: bool, limit: int | None, namesrv: str, as_json: bool) -> None:
    """List groups with dead letters, or the dead letters of GROUP.

    Results are sorted newest first. A dead letter is open until it is redriven.
    """
    if group is not None:
        _list_of_group(group, redriven, limit or 50, namesrv, as_json)
        return
    if limit is not None:
        raise click.UsageError("--limit requires a GROUP")

    async def read(admin: Admin) -> list[DeadLetterQueue]:
        return await visible(admin, await admin.dead_letter_queues(), "dead letters")

    queues = call(namesrv, read)
    shown = sorted((each for each in queues if (each.total if redriven else each.open)), key=lambda each: -each.last_ms)
    if as_json:
        print_json([asdict(each) for each in shown])
    elif shown:
        print_table(["group", "open", "total", "latest"], [[q.group, q.open, q.total, ago(q.last_ms)] for q in shown])
    else:
        echo(f"no consumer group has {'' if redriven else 'open '}dead letters", err=True)


def _list_of_group(group: str, redriven: bool, limit: int, namesrv: str, as_json: bool) -> None:
    from trimq.admin.dead_letters import require_group

    async def read(admin: Admin) -> list[DeadLetterMessage]:
        found: list[DeadLetterMessage] = []
        cursor = ""
        while len(found) <= limit:  # fetch one extra to detect truncation
            wanted = min(limit + 1 - len(found), 200)
            page = await admin.browse_dead_letters(group, limit=wanted, only_open=not redriven, cursor=cursor)
            found += page.letters
            if not (cursor := page.cursor):
                break
        if not found:
            await require_group(admin, group)
        return found

    letters = call(namesrv, read)
    if as_json:
        print_json([shared.letter_fields(each) for each in letters[:limit]])
    elif letters:
        rows = [
            [
                each.id,
                ago(round(each.dead_lettered_at.timestamp() * 1000)),
                each.topic,
                "(redriven) " * each.redriven + _cause(each.error_type, each.reason),
            ]
            for each in letters[:limit]
        ]
        print_table(["id", "failed", "topic", "reason"], rows, clip=True)
    else:
        echo(f"{group} has no {'' if redriven else 'open '}dead letters", err=True)
    if len(letters) > limit:
        echo(f"showing only the newest {limit}: increase --limit for more", err=True)


@command.command()
@_group
@click.argument("id", required=False)
@common_options
def show(group: str, id: str | None, namesrv: str, as_json: bool) -> None:
    """Show why a group's messages failed, or one dead letter in full."""
    from trimq.admin.dead_letters import require_group

    if id is not None:
        call(namesrv, lambda admin: shared.show(admin, group, id, as_json))
        return

    async def read(admin: Admin) -> Reasons:
        found = await admin.dead_letter_reasons(group)
        if not found.reasons:
            await require_group(admin, group)
        return found

    found = call(namesrv, read)
    if as_json:
        print_json({"group": group, **asdict(found)})
        return
    for each in found.reasons:
        echo(
            _cause(each.error_type, each.reason),
            f"  {each.open:,} open of {each.total:,}; first {ago(each.first_ms)}, latest {ago(each.last_ms)}",
            f"  example: trimq dlq show {quote(group)} {quote(each.example_id)}",
        )
    if not found.reasons:
        echo(f"{group} has no dead letters", err=True)
    if not found.complete:
        echo(f"only the newest {sum(each.total for each in found.reasons):,} dead letters were counted", err=True)


@command.command()
@_group
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("-a", "--all", "everything", is_flag=True, help="Redrive all open dead letters of the group.")
@click.option("--reason", metavar="TEXT", help="Redrive the open dead letters whose error or reason contains this.")
@_to
@common_options
@with_admin
async def redrive(
    admin: Admin,
    group: str,
    ids: tuple[str, ...],
    everything: bool,
    reason: str | None,
    to: Literal["group", "topic"],
    as_json: bool,
) -> None:
    """Deliver dead letters again.

    Their attempt count is reset. Exits with status 1 if any could not be sent.
    """
    if everything + bool(ids) + bool(reason) != 1:
        raise click.UsageError("specify either dead letter IDs, --reason or --all")
    await shared.redrive(admin, group, ids, to, None, as_json, reason=reason)


@command.command()
@_group
@click.argument("wanted", metavar="ID")
@click.option("--body", help="New body: text, @FILE, or - for standard input.")
@click.option("--tag", help="New tag. An empty value removes it.")
@click.option("--key", "keys", multiple=True, help="Replace all keys. Repeatable.")
@click.option(
    "--set", "changes", multiple=True, metavar="NAME=VALUE", help="Set a property. An empty value removes it."
)
@_to
@common_options
@with_admin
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
    """Redrive an edited copy of a dead letter.

    If the body changes, the copy gets a new id, and the property ORIGIN_MESSAGE_ID holds the old one.
    """
    await shared.edit(admin, group, wanted, body, tag, keys, changes, to, as_json)


@command.command()
@_group
@yes_option
@common_options
def purge(group: str, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete all dead letters of a group."""
    from trimq.admin.dead_letters import require_group
    from trimq.message.names import dlq_topic

    async def totals(admin: Admin) -> tuple[int, int]:
        queues = await admin.dead_letter_queues(group)
        if not queues:
            await require_group(admin, group)
        return sum(each.total for each in queues), sum(each.open for each in queues)

    total, still_open = call(namesrv, totals)
    if not total:
        echo("[]" if as_json else f"{group} has no dead letters")
        return
    if not yes:
        at_stake = f"{group} has {plural(total, 'dead letter')} ({still_open:,} not redriven)."
        confirm_on_cluster("Delete them", at_stake)
    report(
        f"purged the dead letters of {group}", call(namesrv, lambda admin: admin.purge_topic(dlq_topic(group))), as_json
    )
