"""`trimq topic`: list, inspect, create, change and delete topics."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.nouns.common import (
    ago,
    broker_option,
    call,
    common_options,
    confirm_on_cluster,
    confirm_plan,
    dry_run_option,
    report,
    restriction,
    visible,
)
from trimq.cli.output import (
    echo,
    fail,
    move_keys_option,
    print_fields,
    print_json,
    print_table,
    queue_label,
    read_time,
    yes_option,
)
from trimq.cli.shared import topics as shared
from trimq.errors import BadRequest
from trimq.message.permissions import PERM_READ_WRITE
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.session import Outcome
    from trimq.admin.topics import TopicDetails, TopicInfo
from trimq.wire.body.once import WINDOW
from trimq.wire.body.topic_config import STRICT_ORDER

__all__ = ["command"]

PERMISSIONS = {"read-write": 6, "read": 4, "write": 2}

_topic: Callable[[Any], Any] = click.argument("topic")
_age: Callable[[Any], Any] = click.option(
    "--age", metavar="DURATION", help="Delete messages older than this, such as 2d."
)
_queue_size: Callable[[Any], Any] = click.option(
    "--queue-size", metavar="SIZE", help="Delete the oldest messages of a queue that exceeds this size, such as 500MiB."
)


@click.group("topic", cls=OrderedGroup)
def command() -> None:
    """Topics: list, inspect, create, change and delete them."""


def _summary(info: TopicInfo) -> dict[str, Any]:
    traits = [info.kind, "logical" * bool(info.logical_queues), "compacted" * info.compacted]
    traits += [info.type.lower()] if info.type.upper() not in ("", "NORMAL") else []
    return {
        "topic": info.name,
        "kind": ", ".join(filter(None, traits)) or "plain",
        "queues": info.queues,
        "permission": next((name for name, bits in PERMISSIONS.items() if bits == info.perm & PERM_READ_WRITE), "none"),
        "retention": asdict(info.retention),
        "brokers": sorted(info.brokers),
    }


def _retention(info: TopicInfo) -> str:
    if info.retention.until_done:
        return "until done"
    age, queue_size = (None if limit == "-1" else limit for limit in (info.retention.age, info.retention.queue_size))
    if age and age.isdigit():  # RocketMQ's tools give hours
        age += "h"
    return ", ".join(filter(None, [age, queue_size and f"{queue_size} per queue"])) or "default"


@command.command("list")
@click.option("-a", "--all", "system", is_flag=True, help="Include system, retry and dead-letter topics.")
@common_options
def list_topics(system: bool, namesrv: str, as_json: bool) -> None:
    """List topics."""

    async def read(admin: Admin) -> list[tuple[TopicInfo, int]]:
        topics = await visible(admin, await admin.list_topics(system=system), "topics")
        if await restriction(admin):  # a restricted account cannot request the totals
            return [(each, sum(queue.messages for queue in await admin.topic_queues(each.name))) for each in topics]
        totals = await admin.topic_totals()
        return [(each, totals[each.name].messages if each.name in totals else 0) for each in topics]

    topics = call(namesrv, read)
    if as_json:
        print_json([{**_summary(each), "messages": messages} for each, messages in topics])
    elif topics:
        print_table(
            ["topic", "queues", "messages", "kind", "retention"],
            [[each.name, each.queues, messages, _summary(each)["kind"], _retention(each)] for each, messages in topics],
        )
    else:
        echo("no topics (--all includes system topics)", err=True)


@command.command()
@_topic
@common_options
def show(topic: str, namesrv: str, as_json: bool) -> None:
    """Show a topic's settings, queues and consumer groups."""

    async def read(admin: Admin) -> tuple[TopicDetails, dict[str, int]]:
        details = await admin.describe_topic(topic)
        return details, {group: (await admin.lag(group, topic)).messages for group in details.readers}

    details, lags = call(namesrv, read)
    summary, queues = _summary(details.info), details.queues
    if as_json:
        rows = [
            {"broker": q.queue.group, "queue": q.queue.id, "first": q.first, "end": q.end, "last_ms": q.last_ms or None}
            for q in queues
        ]
        figures = {"messages": details.messages, "per_second": details.rate.per_second}
        print_json({**summary, **figures, "offsets": rows, "groups": [{"group": g, "lag": n} for g, n in lags.items()]})
        return
    print_fields(
        {
            **summary,
            "permission": summary["permission"]
            + (" (less in some replica groups)" if details.info.perm_varies else ""),
            "retention": _retention(details.info),
            "brokers": " ".join(summary["brokers"]),
            "messages": f"{details.messages:,}",
            "rate": f"{details.rate.per_second:,.1f}/s over the last minute",
        }
    )
    echo()
    print_table(
        ["queue", "first offset", "end offset", "messages", "last message"],
        [[queue_label(q.queue.group, q.queue.id), q.first, q.end, q.messages, ago(q.last_ms)] for q in queues],
    )
    echo()
    if lags:
        print_table(["consumer group", "lag"], lags.items())
    else:
        echo("no consumer groups read this topic")


@command.command()
@_topic
@click.option(
    "-q", "--queues", type=click.IntRange(1), default=8, metavar="N", help="Queues in each replica group.  [default: 8]"
)
@click.option("--compacted", is_flag=True, help="Keep the latest message of each key forever.")
@click.option(
    "--priority", is_flag=True, help="Deliver higher priorities first to pop consumers. Each queue is one priority."
)
@click.option("--lite", is_flag=True, help="Make it a parent of lite topics (many ordered channels).")
@_age
@_queue_size
@click.option("--until-done", is_flag=True, help="Keep unfinished messages, whatever their age and the disk's usage.")
@broker_option
@click.option("--if-missing", is_flag=True, help="Succeed without changes if the topic exists.")
@common_options
def create(
    topic: str,
    queues: int,
    compacted: bool,
    priority: bool,
    lite: bool,
    age: str | None,
    queue_size: str | None,
    until_done: bool,
    broker: str | None,
    if_missing: bool,
    namesrv: str,
    as_json: bool,
) -> None:
    """Create a topic.

    For logical queues, which can move between replica groups, use `trimq topic spread` instead.
    """
    from trimq.admin.new_topic import new_topic
    from trimq.admin.topics import topic_attributes

    try:
        settings = topic_attributes(
            priority=priority, lite=lite, compacted=compacted, age=age, queue_size=queue_size, until_done=until_done
        )
    except BadRequest as error:
        fail(error.message, 2)
    outcomes = call(
        namesrv, lambda admin: new_topic(admin, topic, queues, settings, broker=broker, if_missing=if_missing)
    )
    if outcomes or as_json:
        report(
            f"created topic {topic} with {plural(queues, 'queue')}{' each' * (len(outcomes) > 1)}", outcomes, as_json
        )
    else:
        echo(f"topic {topic} already exists, nothing was changed")


@command.command()
@_topic
@click.option("-q", "--queues", type=click.IntRange(1), metavar="N", help="Queues in each replica group.")
@click.option("--write-queues", type=click.IntRange(1), metavar="N", help="Send to the first N queues only.")
@click.option("--permission", type=click.Choice(list(PERMISSIONS)), help="Allow clients to read, write or both.")
@click.option("--idempotency-window", metavar="DURATION", help="Remember idempotency keys for this long, up to 1d.")
@click.option("--strict-order", type=click.Choice(["on", "off"]), help="Keep keys in their queues through any outage.")
@move_keys_option
@broker_option
@common_options
def update(
    topic: str,
    queues: int | None,
    write_queues: int | None,
    permission: str | None,
    idempotency_window: str | None,
    strict_order: str | None,
    force: bool,
    broker: str | None,
    namesrv: str,
    as_json: bool,
) -> None:
    """Change a topic's number of queues, permission, idempotency window or strict order.

    Changing the number of queues maps order keys to different queues. To remove queues that have unread messages, lower
    --write-queues first, then lower --queues once consumers have drained them.
    """
    if (queues, write_queues, permission, idempotency_window, strict_order) == (None,) * 5:
        raise click.UsageError(
            "nothing to change: pass --queues, --write-queues, --permission, --idempotency-window or --strict-order"
        )
    if "," in (idempotency_window or ""):
        raise click.UsageError("--idempotency-window needs a duration such as 10m or 1d")
    edits = [] if idempotency_window is None else [f"+{WINDOW}={idempotency_window}"]
    if strict_order is not None:
        edits.append(f"+{STRICT_ORDER}={'true' if strict_order == 'on' else 'false'}")
    perm = None if permission is None else PERMISSIONS[permission]

    async def change(admin: Admin) -> list[Outcome]:
        await admin.topic_info(topic)
        return await admin.update_topic(
            topic,
            queues=queues,
            write_queues=write_queues,
            perm=perm,
            attributes=",".join(edits),
            force=force,
            broker=broker,
        )

    report(f"updated topic {topic}", call(namesrv, change), as_json)


@command.command()
@_topic
@click.option(
    "--to", multiple=True, metavar="BROKER", help="Replica group. Repeatable.  [default: all that are not drained]"
)
@move_keys_option
@common_options
def extend(topic: str, to: tuple[str, ...], force: bool, namesrv: str, as_json: bool) -> None:
    """Add a topic to more replica groups, with the same settings.

    The topic gets more queues, which maps order keys to different queues. No messages move. For logical queues, use
    `trimq topic spread`.
    """
    outcomes = call(namesrv, lambda admin: admin.extend_topic(topic, to, force=force))
    if outcomes or as_json:
        report(f"added topic {topic}", outcomes, as_json)
    else:
        echo(f"topic {topic} is already in {', '.join(to) or 'every replica group'}, nothing was changed")


@command.command()
@_topic
@_age
@_queue_size
@click.option(
    "--until-done", type=click.Choice(["on", "off"]), help="Keep unfinished messages beyond fileReservedTime."
)
@broker_option
@yes_option
@common_options
def retention(
    topic: str,
    age: str | None,
    queue_size: str | None,
    until_done: str | None,
    broker: str | None,
    yes: bool,
    namesrv: str,
    as_json: bool,
) -> None:
    """Show or set how long a topic keeps messages.

    Messages over a limit are deleted, whether or not they were consumed. The value `off` removes a limit. The broker's
    fileReservedTime applies too, except to the unfinished messages of a topic that is kept until done.
    """
    if age is None and queue_size is None and until_done is None:
        shared.print_retention(call(namesrv, lambda admin: admin.topic_info(topic, broker=broker)), as_json)
        return
    if not yes and ({age, queue_size} - {None, "off"} or until_done == "off"):
        warning = "Messages over the limit will be deleted, whether or not they were consumed."
        confirm_on_cluster(f"Set the retention of topic {topic}", *_at_stake(namesrv, topic, broker), warning)
    is_kept = None if until_done is None else until_done == "on"
    outcomes = call(
        namesrv,
        lambda admin: admin.set_retention(topic, age=age, queue_size=queue_size, until_done=is_kept, broker=broker),
    )
    words = {"reserve.time": "age", "reserve.bytes": "queue size", "reserve.until.done": "until done"}
    outcomes = [replace(it, changes={words.get(key, key): pair for key, pair in it.changes.items()}) for it in outcomes]
    report(f"set the retention of {topic}", outcomes, as_json)


def _at_stake(namesrv: str, topic: str, broker: str | None) -> Sequence[str]:
    async def read(admin: Admin) -> Sequence[str]:
        await admin.topic_info(topic)  # nothing to confirm if it does not exist
        messages = sum(each.messages for each in await admin.topic_queues(topic, broker=broker))
        readers = await admin.topic_readers(topic, broker=broker)
        return [
            f"{topic} has {plural(messages, 'message')}{f' in {broker}' if broker else ''}.",
            f"Consumer groups that read it: {', '.join(readers) or 'none'}.",
        ]

    return call(namesrv, read)


@command.command()
@_topic
@click.option("--before", metavar="TIME", help="Only messages stored before this time: 2031-05-01T12:00, or 2h (ago).")
@broker_option
@yes_option
@common_options
def purge(topic: str, before: str | None, broker: str | None, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete a topic's messages, but keep the topic.

    Delayed messages and retries stay. For a task's, use trimq job cancel.
    """
    until = None if before is None else read_time(before, "--before")
    if not yes:
        which = (
            "all its messages" if until is None else f"its messages before {until.astimezone():%Y-%m-%d %H:%M:%S %Z}"
        )
        confirm_on_cluster(f"Delete {which}", *_at_stake(namesrv, topic, broker))
    report(
        f"purged topic {topic}",
        call(namesrv, lambda admin: admin.purge_topic(topic, before=until, broker=broker)),
        as_json,
    )


@command.command()
@_topic
@broker_option
@yes_option
@common_options
def delete(topic: str, broker: str | None, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete a topic, its messages and its consumers' offsets."""
    if not yes:
        confirm_on_cluster(f"Delete topic {topic}", *_at_stake(namesrv, topic, broker))
    report(f"deleted topic {topic}", call(namesrv, lambda admin: admin.delete_topic(topic, broker=broker)), as_json)


@command.command()
@_topic
@click.option(
    "-q",
    "--queues",
    type=click.IntRange(1),
    metavar="N",
    help="Total number of queues, to create the topic or add queues.",
)
@click.option(
    "--on",
    multiple=True,
    metavar="BROKER",
    help="Replica group to use. Repeatable.  [default: all that are not drained]",
)
@click.option("-c", "--cluster", help="Cluster name. Required if the name server has several clusters.")
@dry_run_option
@yes_option
@common_options
def spread(
    topic: str,
    queues: int | None,
    on: tuple[str, ...],
    cluster: str | None,
    dry_run: bool,
    yes: bool,
    namesrv: str,
    as_json: bool,
) -> None:
    """Create logical queues, or balance them over replica groups.

    Logical queues move between replica groups without copying messages.
    """
    confirm_plan(
        namesrv,
        lambda admin, apply: shared.spread(admin, topic, queues, on, cluster, apply, as_json),
        f"Spread {topic}",
        yes=yes,
        dry_run=dry_run,
        as_json=as_json,
    )


@command.command()
@_topic
@click.argument("queue", type=click.IntRange(0))
@click.option("--to", required=True, metavar="BROKER", help="Destination replica group.")
@dry_run_option
@yes_option
@common_options
def move(topic: str, queue: int, to: str, dry_run: bool, yes: bool, namesrv: str, as_json: bool) -> None:
    """Move one logical queue to another replica group."""
    confirm_plan(
        namesrv,
        lambda admin, apply: shared.move(admin, topic, queue, to, apply, as_json),
        f"Move queue {queue} of {topic}",
        yes=yes,
        dry_run=dry_run,
        as_json=as_json,
    )
