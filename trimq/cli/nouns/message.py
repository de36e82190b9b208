"""`trimq message`: find and inspect stored messages, and cancel delayed ones. No offsets change."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.nouns.common import ago, body_preview, call, common_options, confirm_on_cluster
from trimq.cli.output import echo, print_json, print_table, read_time, yes_option
from trimq.cli.shared import messages as shared
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.client.model import Received

__all__ = ["command"]

_id: Callable[[Any], Any] = click.argument("id")
_topic: Callable[[Any], Any] = click.option(
    "-t", "--topic", default="", help="The message's topic. Required, unless ID is an offset id."
)
_since: Callable[[Any], Any] = click.option(
    "--since", metavar="TIME", help="Only messages stored at or after this time: 2031-05-01T12:00, or 2h (ago)."
)


@click.group("message", cls=OrderedGroup)
def command() -> None:
    """Find and inspect stored messages without consuming them.

    To send or follow messages, see `trimq send` and `trimq consume`.
    """


def _print(messages: Sequence[Received], as_json: bool) -> None:
    if as_json:
        print_json([shared.fields(each) for each in messages])
    elif messages:
        rows = [[m.id, ago(m.stored_ms), f"[{m.tag}] " * bool(m.tag) + body_preview(m.body)] for m in messages]
        print_table(["id", "stored", "[tag] body"], rows, clip=True)
    else:
        echo("no messages found", err=True)


@command.command("list")
@click.argument("topic")
@click.option("--contains", default="", metavar="TEXT", help="Only messages whose body contains this text.")
@_since
@click.option("--limit", type=click.IntRange(1), default=20, metavar="N", help="Show at most N.  [default: 20]")
@common_options
def list_messages(topic: str, contains: str, since: str | None, limit: int, namesrv: str, as_json: bool) -> None:
    """List a topic's newest messages, or search their bodies.

    Messages are sorted newest first, or oldest first with --since.
    """
    start = None if since is None else read_time(since, "--since")
    text = contains.encode("utf-8", "surrogateescape")

    async def read(admin: Admin) -> list[Received]:
        found: list[Received] = []
        cursor = ""
        while len(found) < limit:
            wanted = min(limit - len(found), 200)
            page = await admin.browse(topic, limit=wanted, contains=text, since=start, cursor=cursor)
            found += page.messages
            if not (cursor := page.cursor):
                break
        return found

    _print(call(namesrv, read), as_json)


@command.command()
@click.argument("topic")
@click.argument("key")
@_since
@click.option("--until", metavar="TIME", help="Only messages stored up to this time.")
@click.option("--limit", type=click.IntRange(1, 64), default=64, metavar="N", help="Show at most N.  [default: 64]")
@common_options
def search(topic: str, key: str, since: str | None, until: str | None, limit: int, namesrv: str, as_json: bool) -> None:
    """Find messages by key or id, newest first.

    This uses an index. To search bodies, use `trimq message list --contains`.
    """
    start = None if since is None else read_time(since, "--since")
    end = None if until is None else read_time(until, "--until")
    _print(call(namesrv, lambda admin: admin.find(topic, key, since=start, until=end, limit=limit)), as_json)


@command.command()
@_id
@_topic
@common_options
@with_admin
async def show(admin: Admin, id: str, topic: str, as_json: bool) -> None:
    """Show one message with its properties."""
    await shared.show(admin, id, topic, as_json)


@command.command()
@_id
@_topic
@common_options
@with_admin
async def track(admin: Admin, id: str, topic: str, as_json: bool) -> None:
    """Show which consumer groups have consumed a message."""
    await shared.track(admin, id, topic, as_json)


@command.command()
@_id
@click.option(
    "--trace-topic", default="RMQ_SYS_TRACE_TOPIC", show_default=True, help="Topic that clients write traces to."
)
@common_options
@with_admin
async def trace(admin: Admin, id: str, trace_topic: str, as_json: bool) -> None:
    """Show a message's trace: sends, deliveries and latencies.

    ID may also be a key. Only clients that have tracing enabled appear.
    """
    await shared.trace(admin, id, trace_topic, as_json)


@command.command()
@click.argument("topic", required=False)
@click.option(
    "--limit",
    "count",
    type=click.IntRange(1, 100_000),
    default=100,
    metavar="N",
    help="Show at most N.  [default: 100]",
)
@common_options
@with_admin
async def delayed(admin: Admin, topic: str | None, count: int, as_json: bool) -> None:
    """List delayed messages that are not due yet."""
    await shared.list_delayed(admin, topic, count, as_json)


@command.command()
@click.argument("topic")
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@yes_option
@common_options
def cancel(topic: str, ids: tuple[str, ...], yes: bool, namesrv: str, as_json: bool) -> None:
    """Cancel delayed messages so that they are never delivered.

    Exits with status 1 if any was not pending.
    """
    if not yes:
        confirm_on_cluster(f"Cancel {plural(len(set(ids)), 'delayed message')} of {topic}")
    call(namesrv, lambda admin: shared.cancel_delayed(admin, topic, ids, as_json))
