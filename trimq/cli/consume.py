"""`trimq consume`: print messages as they arrive, with or without a consumer group."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

import click

from trimq.cli.message_json import format_line
from trimq.cli.output import cancel_on_signal, echo, fail, namesrv_option, progress, queue_label, read_time, run_async

if TYPE_CHECKING:
    import trimq

__all__ = ["command"]


@click.command("consume")
@click.argument("topic")
@namesrv_option
@click.option("-g", "--group", help="Consume as a member of this consumer group.")
@click.option("-t", "--tag", default="*", help="Tag filter, such as 'paid || sent'.")
@click.option("--sql", help='SQL92 filter, such as "price > 10".')
@click.option("--key", help="Only messages with this key. Not with --group.")
@click.option(
    "--from",
    "start",
    default=None,
    metavar="first|last|TIME",
    help="Where to start. TIME is like 2031-05-01T12:00, or 90m (ago).  [default: first; for a new group, last]",
)
@click.option("--until", metavar="TIME", help="Stop at this store time. Not with --group.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Stop after N messages.")
@click.option("--seconds", type=click.FloatRange(0.0), metavar="N", help="Stop after N seconds.")
@click.option("--no-follow", is_flag=True, help="Stop at the end of the topic. Not with --group.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON lines, as read by send --from-json.")
def command(
    topic: str,
    namesrv: str,
    group: str | None,
    tag: str,
    sql: str | None,
    key: str | None,
    start: str | None,
    until: str | None,
    count: int | None,
    seconds: float | None,
    no_follow: bool,
    as_json: bool,
) -> None:
    """Print the messages of TOPIC.

    Without --group, messages are only read and no offsets change. With --group, the command joins that consumer group
    and acknowledges each message that it prints. TOPIC may then be a pattern, such as 'orders-*'.
    """
    for option, value in (
        ("group", group),
        ("tag", tag),
        ("sql", sql),
        ("key", key),
        ("from", start),
        ("until", until),
    ):
        if value is not None and not value.strip():  # such as "$TAG" when TAG is unset
            fail(f"--{option} must not be empty", 2)
    if "*" in topic and not group:
        fail(f"{topic} is a pattern, which requires --group", 2)
    if group and no_follow:
        fail("--no-follow cannot be combined with --group: use --seconds or --count to stop", 2)
    if group and (key or until):
        fail("--key and --until cannot be combined with --group", 2)
    tag = _tags(tag)
    if sql and tag != "*":
        fail("--sql cannot be combined with --tag: add TAGS = 'paid' to the condition instead", 2)
    begin = _position(start or ("last" if group else None))
    if group and isinstance(begin, datetime):
        fail("with --group, --from must be first or last, not a time", 2)
    end = read_time(until, "--until") if until else None
    follow = not no_follow and not until
    run_async(partial(_consume, topic, namesrv, group, tag, sql, key, begin, end, count, seconds, follow, as_json))


async def _consume(
    topic: str,
    namesrv: str,
    group: str | None,
    tag: str,
    sql: str | None,
    key: str | None,
    begin: trimq.Start | datetime,
    end: datetime | None,
    count: int | None,
    seconds: float | None,
    follow: bool,
    as_json: bool,
) -> None:
    import math

    import trio

    import trimq
    from trimq.admin.session import open_session
    from trimq.errors import group_is_down

    # Do this before --seconds starts counting, or an unresponsive name server could be mistaken for an empty topic.
    async with open_session(namesrv) as session:
        down = list((await session.cluster(topic="" if "*" in topic else topic)).missing)
    if down and follow:
        echo(
            f"warning: replica group {', '.join(down)} is down: its messages will be delivered when it recovers",
            err=True,
        )
    wanted: trimq.Tag | trimq.Sql = trimq.Sql(sql) if sql else trimq.Tag(tag)
    left = math.inf if count is None else count
    with (
        progress("messages", shown=not sys.stdout.isatty()) as moved,
        cancel_on_signal() if group else nullcontext(),
        trio.move_on_after(math.inf if seconds is None else seconds),
    ):
        async with trimq.connect(namesrv) as mq:
            if group:
                assert isinstance(begin, trimq.Start)
                async with mq.subscribe(topic, group=group, filter=wanted, start=begin) as consumer:
                    async for message in consumer:
                        async with message:
                            _print(message, as_json, with_topic="*" in topic)
                        moved(1)
                        left -= 1
                        if left <= 0:
                            break
            else:
                async with mq.pull() as reader:
                    async for message in reader.iterate(
                        topic, start=begin, until=end, follow=follow, filter=wanted, key=key
                    ):
                        _print(message, as_json)
                        moved(1)
                        left -= 1
                        if left <= 0:
                            break
    if down and not follow and left > 0:
        raise group_is_down(*down)


def _position(text: str | None) -> trimq.Start | datetime:
    """Parse `--from`. "now" means after the newest message, regardless of the brokers' clocks."""
    import trimq

    word = (text or "first").strip().lower()
    if word in ("first", "last", "now"):
        return trimq.Start.FIRST if word == "first" else trimq.Start.LAST
    return read_time(text or "", "--from")


def _tags(text: str) -> str:
    """Normalize a tag expression, accepting the full-width bars of Chinese and Japanese keyboards."""
    tags = text.replace("｜", "|").strip()
    if "|" in tags.replace("||", ""):
        fail(f"--tag {text}: separate tags with two bars, such as 'paid || sent'", 2)
    return tags


def _print(message: trimq.Received, as_json: bool, *, with_topic: bool = False) -> None:
    if as_json:
        echo(format_line(message))
        return
    text = message.body.decode("utf-8", "backslashreplace")
    tag = f" [{message.tag}]" if message.tag else ""
    topic = f"{message.topic} " if with_topic else ""
    echo(f"{topic}{queue_label(message.queue.group, message.queue.id)}@{message.offset}{tag} {text}")
