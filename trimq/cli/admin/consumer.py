"""`trimq admin` commands for consumer groups: listing, lag, settings, offsets and savepoints.

`trimq admin consumer` resets a group's offsets while it runs, and shows each member's position. `consumer history`,
`consumer replay` and `savepoint` work with past positions in the log. `statsAll` and `brokerConsumeStats` show topic
throughput and lag.
"""

from __future__ import annotations

from copy import copy
from dataclasses import asdict
from functools import partial

import click
from msgspec import to_builtins

from trimq.admin.api import Admin
from trimq.admin.consumers import Summary, Traffic, all_progress_at, groups_by_broker, lags_of, traffic, whole_progress
from trimq.admin.session import in_parallel, leaders
from trimq.admin.topics import topic_kind
from trimq.cli.admin.common import (
    broker_option,
    cluster_option,
    confirm_deletion,
    report_change,
    with_admin,
    yes_option,
)
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table, progress, read_time
from trimq.cli.shared import offsets as shared
from trimq.client.model import Position, Queue, Start
from trimq.errors import NoRoute, TrimqError
from trimq.message.names import dlq_topic, reply_topic
from trimq.message.retry import Exponential, RetryPolicy
from trimq.plural import plural
from trimq.wire.body.retry import GroupRetryPolicy, read_policy

__all__ = [
    "broker_consume_stats",
    "consumer",
    "consumer_progress",
    "cut",
    "delete_group",
    "group_config",
    "list_groups",
    "read_retry_delays",
    "reset_by_time",
    "savepoint",
    "stats_all",
    "update_group",
]


@click.command("consumerGroupList")
@namesrv_option
@json_option
@with_admin
async def list_groups(admin: Admin, as_json: bool) -> None:
    """List all consumer groups with their members, lag and brokers."""
    rows = await _visible_summaries(admin, None)
    if as_json:
        print_json([asdict(row) for row in rows])
        return
    print_table(
        ["group", "consumers", "model", "topics", "lag", "brokers"],
        [[row.group, row.consumers, row.model, row.topics, row.behind, " ".join(row.brokers)] for row in rows],
    )


@click.command("consumerProgress")
@namesrv_option
@click.option("-g", "--group", help="Show every queue of this consumer group.")
@click.option("-t", "--topic", help="Show only this topic and the groups that read it.")
@json_option
@with_admin
async def consumer_progress(admin: Admin, group: str | None, topic: str | None, as_json: bool) -> None:
    """Show the lag of all consumer groups, or of one group per queue."""
    await (_all(admin, topic, as_json) if group is None else _one(admin, group, topic, as_json))


async def _one(admin: Admin, group: str, topic: str | None, as_json: bool) -> None:
    leaders = await admin.session.leaders(topic=topic or "")
    known = await whole_progress(admin.session, group, topic or "", leaders.values())
    if not any(part.offsetTable for part in known) and group not in await groups_by_broker(admin.session, leaders):
        raise NoRoute(f"consumer group {group} does not exist", advice="see trimq group list")
    lags = sorted(lag for part in known for lag in lags_of(part, topic))
    behind = sum(lag.behind for lag in lags)
    if as_json:
        print_json({"group": group, "behind": behind, "queues": [asdict(lag) for lag in lags]})
        return
    print_table(
        ["topic", "broker", "queue", "end", "offset", "lag", "last consumed (UTC)"],
        [[g.topic, g.broker, g.queue, g.broker_offset, g.consumer_offset, g.behind, g.last_time] for g in lags],
    )
    echo(f"{group} has a lag of {plural(behind, 'message')}")


async def _all(admin: Admin, topic: str | None, as_json: bool) -> None:
    rows = [row for row in await _visible_summaries(admin, topic) if topic is None or row.topics]
    if as_json:
        print_json([asdict(row) for row in rows])
        return
    print_table(
        ["group", "consumers", "model", "topics", "lag"],
        [[row.group, row.consumers, row.model, row.topics, row.behind] for row in rows],
    )
    for row in rows:
        for warning in row.warnings:
            echo(f"warning: {row.group}: {warning}", err=True)


async def _visible_summaries(admin: Admin, topic: str | None) -> list[Summary]:
    rows = await admin.group_summaries(topic)
    if await admin.session.inspect_refusal(next(iter((await admin.session.leaders(topic=topic or "")).values()))):
        echo("warning: only consumer groups that this account has rights for are listed", err=True)
    return rows


_SETTINGS = {
    "attributes": "attributes",
    "consume_enable": "consumeEnable",
    "from_min": "consumeFromMinEnable",
    "broadcast": "consumeBroadcastEnable",
    "orderly": "consumeMessageOrderly",
    "retry_queues": "retryQueueNums",
    "retry_delays": "groupRetryPolicy",
    "broker_id": "brokerId",
    "slow_broker_id": "whichBrokerWhenConsumeSlowly",
    "notify": "notifyConsumerIdsChangedEnable",
}
"""Option of `updateSubGroup` → key in a consumer group's configuration."""


def _attributes(ctx: click.Context, param: click.Parameter, text: str | None) -> dict[str, str] | None:
    if text is None:
        return None
    changes = [each.strip().partition("=") for each in text.split(",")]
    if any(name[:1] != ("+" if equals else "-") for name, equals, _ in changes):
        raise click.BadParameter("expected a comma-separated list of +NAME=VALUE (set) and -NAME (remove)")
    return {name: value for name, _, value in changes}


def read_retry_delays(text: str | None) -> object:
    """Parse `--retry-delays` into a `groupRetryPolicy`."""
    if text is None:
        return None
    try:
        if text.lstrip().startswith("{"):
            policy = read_policy(0, GroupRetryPolicy.from_json(text.encode()))
        elif text.startswith("exponential:"):
            initial, most, multiplier = text.removeprefix("exponential:").split(",")
            policy = RetryPolicy(delays=Exponential(float(initial), float(most), int(multiplier)))
        else:
            policy = RetryPolicy(delays=None if text == "default" else [float(each) for each in text.split(",")])
    except TrimqError as error:
        raise click.BadParameter(error.message, param_hint="--retry-delays") from None
    except ValueError:
        raise click.BadParameter(
            "expected seconds as in 1,10,60 or exponential:1,600,2, or default", param_hint="--retry-delays"
        ) from None
    return to_builtins(GroupRetryPolicy.of(policy))


@click.command("updateSubGroup")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@cluster_option
@broker_option
@click.option("-s", "--consume-enable", type=bool, help="Allow the group to consume.")
@click.option("-m", "--from-min", type=bool, help="Allow starting at the first message.")
@click.option("-d", "--broadcast", type=bool, help="Allow broadcast consumption.")
@click.option("-o", "--orderly", type=bool, help="Consume in order.")
@click.option("-q", "--retry-queues", type=click.IntRange(0), help="Number of queues in the retry topic.")
@click.option(
    "-r",
    "--retry-max",
    type=click.IntRange(-1, clamp=True),
    help="Retries before a message is dead-lettered; -1 for no limit.",
)
@click.option(
    "-p",
    "--retry-delays",
    callback=lambda _context, _option, text: read_retry_delays(text),
    help="Seconds between attempts: a list (1,10,60), exponential:INITIAL,MAX,MULTIPLIER, default, or mqadmin's JSON.",
)
@click.option("-i", "--broker-id", type=click.IntRange(0), help="Broker id of the replica to read from.")
@click.option(
    "-w",
    "--slow-broker-id",
    type=click.IntRange(0),
    help="Broker id of the replica to read from when the group is far behind.",
)
@click.option("-a", "--notify", type=bool, help="Notify members when a member joins or leaves.")
@click.option("--attributes", callback=_attributes, metavar="+NAME=VALUE,-NAME", help="Attributes to set or remove.")
@json_option
@with_admin
async def update_group(
    admin: Admin,
    group: str,
    cluster: str | None,
    broker: str | None,
    retry_max: int | None,
    as_json: bool,
    **settings: object,
) -> None:
    """Create a consumer group or change its settings.

    Settings that are not given stay unchanged. Prints the old and new values.
    """
    wanted = {_SETTINGS[option]: value for option, value in settings.items() if value is not None}
    change = admin.update_group(group, max_retries=retry_max, settings=wanted, cluster=cluster, broker=broker)
    await report_change(group, change, as_json)


@click.command("getConsumerConfig")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@json_option
@with_admin
async def group_config(admin: Admin, group: str, as_json: bool) -> None:
    """Show a consumer group's settings on each broker."""
    found = await admin.group_settings(group)
    if as_json:
        print_json(found)
        return
    rows = [[name, key, value] for name, settings in found.items() for key, value in sorted(settings.items())]
    print_table(["broker", "setting", "value"], rows)


@click.command("deleteSubGroup")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@cluster_option
@broker_option
@click.option(
    "-r", "--remove-offset", type=bool, default=False, show_default=True, help="Also delete the group's offsets."
)
@yes_option
@json_option
@with_admin
async def delete_group(
    admin: Admin, group: str, cluster: str | None, broker: str | None, remove_offset: bool, yes: bool, as_json: bool
) -> None:
    """Delete a consumer group with its retries and dead letters.

    Shows what will be deleted and asks for confirmation.
    """
    if not yes:
        await admin.group_settings(group, cluster=cluster, broker=broker)  # raises if the group does not exist
        members = len((await admin.group_members(group, broker=broker)).members)
        count = sum(
            each.messages for each in await admin.topic_queues(dlq_topic(group), cluster=cluster, broker=broker)
        )
        offsets = (
            "will be deleted"
            if remove_offset
            else "will be kept for a new group of the same name (pass -r true to delete them)"
        )
        back = " (which will recreate it)" if members else ""
        confirm_deletion(
            f"{group} has {plural(members, 'connected member')}{back} and {plural(count, 'dead letter')} to "
            f"delete; its offsets {offsets}"
        )
    change = admin.delete_group(group, offsets=remove_offset, cluster=cluster, broker=broker)
    await report_change(group, change, as_json, done="deleted")


@click.group("consumer")
def consumer() -> None:
    """Reset, copy and inspect consumer group offsets."""


@consumer.command("reset")
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@click.option(
    "-s",
    "--to",
    "to",
    required=True,
    metavar="first|last|TIME|OFFSET",
    help="New position. TIME is like 2031-05-01T12:00.",
)
@click.option("-q", "--queue", "queue", metavar="BROKER:NUMBER", help="Reset only this queue. Required with OFFSET.")
@click.option("--only-back", is_flag=True, help="Only move offsets backwards.")
@namesrv_option
@json_option
@with_admin
async def reset(
    admin: Admin, group: str, topic: str, to: str, queue: str | None, only_back: bool, as_json: bool
) -> None:
    """Reset a consumer group's offsets.

    Running members move to the new position immediately.
    """
    place = shared.read_position(to)
    if isinstance(place, int) and queue is None:
        fail(
            f"--to {to} is an offset, which requires -q BROKER:NUMBER; for a time, use a format like 2031-05-01T12:00",
            2,
        )
    only = _queue(topic, queue) if queue else None
    await _reset(admin, group, topic, place, only, not only_back, as_json)


async def _reset(
    admin: Admin, group: str, topic: str, place: Position, only: Queue | None, force: bool, as_json: bool
) -> None:
    if only is not None:
        known = (await admin.cluster()).groups
        named = [each.name for each in known if only.group in (each.name, *each.addresses.values())]
        if not named:
            names = ", ".join(each.name for each in known)
            raise NoRoute(f"broker {only.group} is not registered", advice=f"available: {names}")
        only = Queue(topic, named[0], only.id)
    shared.print_offsets(await admin.reset(group, topic, to=place, queue=only, force=force), as_json)


@click.command("resetOffsetByTime")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@click.option(
    "-s",
    "--timestamp",
    metavar="now|MILLISECONDS|TIME",
    help="TIME is like 2031-05-01#12:00:00:000. now skips the whole backlog.",
)
@click.option(
    "-f", "--force", type=bool, default=True, show_default=True, help="If false, only move offsets backwards."
)
@click.option("-b", "--broker", help="Broker name or address. Requires -q.")
@click.option("-q", "--queue", "number", type=click.IntRange(0), help="Reset only this queue. Requires -b.")
@click.option("-o", "--offset", type=click.IntRange(0), help="Reset to this offset instead of a time. Requires -q.")
@json_option
@with_admin
async def reset_by_time(
    admin: Admin,
    group: str,
    topic: str,
    timestamp: str | None,
    force: bool,
    broker: str | None,
    number: int | None,
    offset: int | None,
    as_json: bool,
) -> None:
    """Reset a consumer group's offsets to a time.

    As with `consumer reset`, running members move to the new position immediately.
    """
    if (timestamp is None) == (offset is None):
        raise click.UsageError("specify either -s TIME, or -o OFFSET with -b and -q")
    if (broker is None) != (number is None) or (offset is not None and number is None):
        raise click.UsageError("-b BROKER and -q NUMBER must be used together, and -o requires both")
    only = None if broker is None else _queue(topic, f"{broker}:{number}")
    place = offset if timestamp is None else _time(timestamp)
    assert place is not None
    await _reset(admin, group, topic, place, only, force, as_json)


def _time(text: str) -> Position:
    """Parse a time as mqadmin does: `now` and -1 mean the end of the queue, and 0 the start."""
    ends = {"now": Start.LAST, "-1": Start.LAST, "0": Start.FIRST}
    return ends.get(text.strip().lower()) or read_time(text, "-s")


@consumer.command("skip")
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@namesrv_option
@json_option
@with_admin
async def skip(admin: Admin, group: str, topic: str, as_json: bool) -> None:
    """Skip a consumer group's backlog in a topic.

    Messages in the group's retry topics, and push retries that are waiting for their delay, are still delivered.
    """
    await _reset(admin, group, topic, shared.read_position("last"), None, True, as_json)


@consumer.command("clone")
@click.option("-s", "--source", required=True, help="Consumer group to copy offsets from.")
@click.option("-d", "--destination", required=True, help="Consumer group to copy offsets to.")
@click.option("-t", "--topic", default="", help="Copy only this topic.  [default: all of the source's]")
@namesrv_option
@json_option
@with_admin
async def clone(admin: Admin, source: str, destination: str, topic: str, as_json: bool) -> None:
    """Copy one consumer group's offsets to another."""
    await shared.clone(admin, source, destination, topic, as_json)


@consumer.command("where")
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@namesrv_option
@json_option
@with_admin
async def where(admin: Admin, group: str, topic: str, as_json: bool) -> None:
    """Show the offsets that each connected member reports."""
    found = await admin.positions(group, topic)
    if as_json:
        print_json({client: {str(q): at for q, at in sorted(table.items())} for client, table in found.items()})
        return
    rows = [
        [client, queue.group, queue.id, offset]
        for client, table in sorted(found.items())
        for queue, offset in sorted(table.items())
    ]
    print_table(["client", "broker", "queue", "offset"], rows)


def _queue(topic: str, text: str) -> Queue:
    broker, sep, number = text.rpartition(":")
    if not sep or not number.isascii() or not number.isdigit():
        fail(f"-q {text}: expected BROKER:NUMBER, such as broker-a:0", 2)
    return Queue(topic, broker, int(number))


_topics = click.option("-t", "--topic", "topics", multiple=True, help="Only this topic. Repeatable.")
_at = click.option("--at", required=True, metavar="TIME", help="A time such as 2031-05-01T12:00, or 90m (ago).")
_into = click.option("--into", required=True, metavar="GROUP", help="Name of the new consumer group.")
_savepoint_name = click.option("--name", required=True, help="Savepoint name.")


@consumer.command("history")
@namesrv_option
@click.option("-g", "--group", required=True)
@_at
@_topics
@json_option
@with_admin
async def history(admin: Admin, group: str, at: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Show a consumer group's offsets at a past time."""
    when = read_time(at, "--at")
    shared.print_offsets(await admin.offsets_at(group, when, *topics), as_json)


@consumer.command("replay")
@namesrv_option
@click.option("-g", "--group", required=True)
@_at
@_into
@_topics
@json_option
@with_admin
async def replay(admin: Admin, group: str, at: str, into: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Start a new consumer group at another's past offsets."""
    await shared.replay(admin, into, await admin.offsets_at(group, read_time(at, "--at"), *topics), as_json)


@click.group("savepoint")
def savepoint() -> None:
    """Savepoints: named positions in the log, across all topics."""


@savepoint.command("create")
@namesrv_option
@_savepoint_name
@json_option
@with_admin
async def savepoint_create(admin: Admin, name: str, as_json: bool) -> None:
    """Create a savepoint at the current end of all queues."""
    shared.print_savepoints([await admin.create_savepoint(name)], as_json)


@savepoint.command("list")
@namesrv_option
@json_option
@with_admin
async def savepoint_list(admin: Admin, as_json: bool) -> None:
    """List all savepoints, oldest first."""
    await shared.list_savepoints(admin, as_json)


@savepoint.command("show")
@namesrv_option
@_savepoint_name
@_topics
@json_option
@with_admin
async def savepoint_show(admin: Admin, name: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Show the first offset after a savepoint in each queue."""
    shared.print_offsets(await admin.savepoint_offsets(name, *topics), as_json)


@savepoint.command("replay")
@namesrv_option
@_savepoint_name
@_into
@_topics
@json_option
@with_admin
async def savepoint_replay(admin: Admin, name: str, into: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Start a new consumer group at a savepoint."""
    await shared.replay(admin, into, await admin.savepoint_offsets(name, *topics), as_json)


@savepoint.command("delete")
@namesrv_option
@_savepoint_name
@json_option
@with_admin
async def savepoint_delete(admin: Admin, name: str, as_json: bool) -> None:
    """Delete a savepoint.

    No messages are deleted. Exits with status 1 if the savepoint does not exist.
    """
    await shared.delete_savepoint(admin, name, as_json)


cut = copy(savepoint)  # alias: the released name of the command
cut.name, cut.hidden = "cut", True


@click.command("statsAll")
@namesrv_option
@click.option("-t", "--topic", help="Show only this topic.")
@click.option("-a", "--active", is_flag=True, help="Show only topics with traffic in the last 24 hours.")
@json_option
@with_admin
async def stats_all(admin: Admin, topic: str | None, active: bool, as_json: bool) -> None:
    """Show message rates by topic and consumer group.

    A topic that no consumer group reads is listed with the group (none).
    """
    topics = [topic] if topic else await _users_topics(admin)
    await admin.session.require_all(topic=topic or "")
    at = await admin.session.leaders()
    with progress("querying", len(topics)) as moved:

        async def one(name: str) -> list[Traffic]:
            found = await traffic(admin.session, name, at)
            moved(1)
            return found

        found = await in_parallel(topics, one)
    rows = [row for each in found for row in each if not active or row.in_day or row.out_day]
    if as_json:
        print_json([asdict(row) for row in rows])
        return
    print_table(
        ["topic", "group", "lag", "in/s", "out/s", "in 24 h", "out 24 h"],
        [
            [r.topic, r.group or "(none)", r.behind, f"{r.in_per_s:.1f}", f"{r.out_per_s:.1f}", r.in_day, r.out_day]
            for r in rows
        ],
    )


async def _users_topics(admin: Admin) -> list[str]:
    replies = set(map(reply_topic, (await admin.session.cluster()).clusterAddrTable))
    return [topic for topic in await admin.session.topics() if not topic_kind(topic) and topic not in replies]


@click.command("brokerConsumeStats")
@namesrv_option
@cluster_option
@broker_option
@click.option("-l", "--level", type=click.IntRange(0), default=0, help="Show only queues with at least this much lag.")
@json_option
@with_admin
async def broker_consume_stats(
    admin: Admin, cluster: str | None, broker: str | None, level: int, as_json: bool
) -> None:
    """Show each consumer group's lag per queue, largest first."""
    at = await leaders(admin.session, cluster, broker)
    late = [
        (group, lag)
        for groups in (await admin.session.read_each(partial(all_progress_at, admin.session), at)).values()
        for group, parts in groups.items()
        for part in parts
        for lag in lags_of(part)
        if lag.behind >= level
    ]
    late.sort(key=lambda row: (-row[1].behind, row))
    if as_json:
        print_json([{"group": group, **asdict(lag)} for group, lag in late])
        return
    print_table(
        ["group", "topic", "broker", "queue", "lag", "last consumed (UTC)"],
        [[group, lag.topic, lag.broker, lag.queue, lag.behind, lag.last_time] for group, lag in late],
    )
    echo(f"total lag: {plural(sum(lag.behind for _, lag in late), 'message')}")
