"""`trimq admin` commands for consumer groups: which there are, their lag and settings, and `consumer`.

`trimq admin consumer` moves a group's offsets while it runs, and shows which position each member has reached.
`consumer history`, `consumer replay` and `cut` go back in the log.

`trimq admin statsAll`, `brokerConsumeStats`: what goes through topics, and where consumer groups are late.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial

import click
from msgspec import to_builtins

from trimq.admin.api import Admin
from trimq.admin.consumers import (
    Summary,
    Traffic,
    all_progress_at,
    groups_by_broker,
    lags_of,
    traffic,
    whole_progress,
)
from trimq.admin.history import Cut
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
from trimq.cli.output import (
    echo,
    fail,
    json_option,
    namesrv_option,
    print_json,
    print_table,
    progress,
    read_time,
)
from trimq.client.model import Position, Queue, Start
from trimq.errors import NoRoute, TrimqError
from trimq.message.names import (
    dlq_topic,
)
from trimq.message.retry import Exponential, RetryPolicy
from trimq.wire.body.retry import GroupRetryPolicy, read_policy

__all__ = [
    "broker_consume_stats",
    "consumer",
    "consumer_progress",
    "cut",
    "delete_group",
    "group_config",
    "list_groups",
    "read_position",
    "read_retry_delays",
    "reset_by_time",
    "stats_all",
    "update_group",
]


@click.command("consumerGroupList")
@namesrv_option
@json_option
@with_admin
async def list_groups(admin: Admin, as_json: bool) -> None:
    """All consumer groups: who is connected, where they are known."""
    rows = await _visible_summaries(admin, None)
    if as_json:
        print_json([asdict(row) for row in rows])
        return
    print_table(
        ["group", "consumers", "model", "topics", "behind", "brokers"],
        [[row.group, row.consumers, row.model, row.topics, row.behind, " ".join(row.brokers)] for row in rows],
    )


@click.command("consumerProgress")
@namesrv_option
@click.option("-g", "--group", help="Show every queue of this consumer group.")
@click.option("-t", "--topic", help="Only this topic, and who reads it.")
@json_option
@with_admin
async def consumer_progress(admin: Admin, group: str | None, topic: str | None, as_json: bool) -> None:
    """How far consumer groups are behind: all in short, or one by queue."""
    await (_all(admin, topic, as_json) if group is None else _one(admin, group, topic, as_json))


async def _one(admin: Admin, group: str, topic: str | None, as_json: bool) -> None:
    leaders = await admin.session.leaders(topic=topic or "")
    known = await whole_progress(admin.session, group, topic or "", leaders.values())
    if not any(part.offsetTable for part in known) and group not in await groups_by_broker(admin.session, leaders):
        raise NoRoute(f"consumer group {group} is not known", advice="trimq group list shows all")
    lags = sorted(lag for part in known for lag in lags_of(part, topic))
    behind = sum(lag.behind for lag in lags)
    if as_json:
        print_json({"group": group, "behind": behind, "queues": [asdict(lag) for lag in lags]})
        return
    print_table(
        ["topic", "broker", "queue", "end", "offset", "behind", "last consumed (UTC)"],
        [[g.topic, g.broker, g.queue, g.broker_offset, g.consumer_offset, g.behind, g.last_time] for g in lags],
    )
    echo(f"{group} is {behind} messages behind")


async def _all(admin: Admin, topic: str | None, as_json: bool) -> None:
    rows = [row for row in await _visible_summaries(admin, topic) if topic is None or row.topics]
    if as_json:
        print_json([asdict(row) for row in rows])
        return
    print_table(
        ["group", "consumers", "model", "topics", "behind"],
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
    "retry_max": "retryMaxTimes",
    "retry_delays": "groupRetryPolicy",
    "broker_id": "brokerId",
    "slow_broker_id": "whichBrokerWhenConsumeSlowly",
    "notify": "notifyConsumerIdsChangedEnable",
}
"""Options of `updateSubGroup` to the names in a group's configuration."""


def _attributes(ctx: click.Context, param: click.Parameter, text: str | None) -> dict[str, str] | None:
    if text is None:
        return None
    changes = [each.strip().partition("=") for each in text.split(",")]
    if any(name[:1] != ("+" if equals else "-") for name, equals, _ in changes):
        raise click.BadParameter("write +NAME=VALUE to set an attribute and -NAME to remove one, with commas between")
    return {name.removeprefix("+"): value for name, _, value in changes}


def read_retry_delays(text: str | None) -> object:
    """The `groupRetryPolicy` that the option describes."""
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
            "write 1,10,60 or exponential:1,600,2 (seconds), or default", param_hint="--retry-delays"
        ) from None
    return to_builtins(GroupRetryPolicy.of(policy))


@click.command("updateSubGroup")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@cluster_option
@broker_option
@click.option("-s", "--consume-enable", type=bool, help="May it consume?")
@click.option("-m", "--from-min", type=bool, help="May it begin at the first message?")
@click.option("-d", "--broadcast", type=bool, help="May its members broadcast?")
@click.option("-o", "--orderly", type=bool, help="Does it consume in order?")
@click.option("-q", "--retry-queues", type=click.IntRange(0), help="Queues of its retry topic.")
@click.option(
    "-r", "--retry-max", type=click.IntRange(-1), help="Retries before a message is a dead letter; -1 for no limit."
)
@click.option(
    "-p",
    "--retry-delays",
    callback=lambda _context, _option, text: read_retry_delays(text),
    help="Seconds between attempts: a list (1,10,60), exponential:INITIAL,MAX,MULTIPLIER, default, or mqadmin's JSON.",
)
@click.option("-i", "--broker-id", type=click.IntRange(0), help="Replica that it reads from.")
@click.option("-w", "--slow-broker-id", type=click.IntRange(0), help="Replica for a group that is far behind.")
@click.option("-a", "--notify", type=bool, help="Tell members when one comes or goes?")
@click.option(
    "--attributes", callback=_attributes, metavar="+NAME=VALUE,-NAME", help="Attributes to set and to remove."
)
@json_option
@with_admin
async def update_group(
    admin: Admin, group: str, cluster: str | None, broker: str | None, as_json: bool, **settings: object
) -> None:
    """Create a consumer group, or change what is given and leave the rest; tells the values before and now."""
    wanted = {_SETTINGS[option]: value for option, value in settings.items() if value is not None}
    await report_change(group, admin.update_group(group, settings=wanted, cluster=cluster, broker=broker), as_json)


@click.command("getConsumerConfig")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@json_option
@with_admin
async def group_config(admin: Admin, group: str, as_json: bool) -> None:
    """The settings of a consumer group at each broker that knows it."""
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
@click.option("-r", "--remove-offset", type=bool, default=False, show_default=True, help="Forget where it stands, too?")
@yes_option
@json_option
@with_admin
async def delete_group(
    admin: Admin, group: str, cluster: str | None, broker: str | None, remove_offset: bool, yes: bool, as_json: bool
) -> None:
    """Delete a consumer group with its retries and dead letters; says first what goes, and asks."""
    if not yes:
        await admin.group_settings(group, cluster=cluster, broker=broker)  # raises if there is no such group
        members = len((await admin.group_members(group, broker=broker)).members)
        count = sum(
            each.messages for each in await admin.topic_queues(dlq_topic(group), cluster=cluster, broker=broker)
        )
        offsets = "are forgotten" if remove_offset else "stay, for a group of the same name (-r true forgets them)"
        back = " (they make it anew)" if members else ""
        confirm_deletion(
            f"{group} has {members} members connected{back} and {count} dead letters, which go with it;"
            f" its offsets {offsets}"
        )
    change = admin.delete_group(group, offsets=remove_offset, cluster=cluster, broker=broker)
    await report_change(group, change, as_json, done="deleted")


@click.group("consumer")
def consumer() -> None:
    """Move a consumer group while it runs; see where its members are."""


@consumer.command("reset")
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@click.option("-s", "--to", "to", required=True, metavar="first|last|TIME|OFFSET", help="TIME as 2031-05-01T12:00.")
@click.option("-q", "--queue", "queue", metavar="BROKER:NUMBER", help="Only this queue; needed with OFFSET.")
@click.option("--only-back", is_flag=True, help="Leave queues alone where it would go forward.")
@namesrv_option
@json_option
@with_admin
async def reset(
    admin: Admin, group: str, topic: str, to: str, queue: str | None, only_back: bool, as_json: bool
) -> None:
    """Have GROUP go on from another place: its members are moved at once."""
    place = read_position(to)
    if isinstance(place, int) and queue is None:
        fail(f"--to {to}: an offset belongs to one queue, give it with -q BROKER:NUMBER; a time is 2031-05-01T12:00", 2)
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
            raise NoRoute(f"broker {only.group} is not registered", advice=f"known: {names}")
        only = Queue(topic, named[0], only.id)
    _show(await admin.reset(group, topic, to=place, queue=only, force=force), as_json)


@click.command("resetOffsetByTime")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@click.option(
    "-s", "--timestamp", metavar="now|MILLISECONDS|TIME", help="TIME as 2031-05-01#12:00:00:000; now skips the rest."
)
@click.option("-f", "--force", type=bool, default=True, show_default=True, help="false: only where that goes back.")
@click.option("-b", "--broker", help="Name or address of the broker that has the queue of -q.")
@click.option("-q", "--queue", "number", type=click.IntRange(0), help="Only this queue.")
@click.option("-o", "--offset", type=click.IntRange(0), help="With -q: this offset instead of a time.")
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
    """Have a consumer group go on from a time, as `consumer reset` does: its members are moved at once."""
    if (timestamp is None) == (offset is None):
        raise click.UsageError("say from where: -s TIME, or -o OFFSET with -b and -q")
    if (broker is None) != (number is None) or (offset is not None and number is None):
        raise click.UsageError("one queue is named by both -b BROKER and -q NUMBER")
    only = None if broker is None else _queue(topic, f"{broker}:{number}")
    place = offset if timestamp is None else _time(timestamp)
    assert place is not None
    await _reset(admin, group, topic, place, only, force, as_json)


def _time(text: str) -> Position:
    """As mqadmin has it: `now` and -1 are the end, 0 is before everything."""
    ends = {"now": Start.LAST, "-1": Start.LAST, "0": Start.FIRST}
    return ends.get(text.strip().lower()) or read_time(text, "-s")


@consumer.command("skip")
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@namesrv_option
@json_option
@with_admin
async def skip(admin: Admin, group: str, topic: str, as_json: bool) -> None:
    """Skip what GROUP has not consumed: it goes on with what is sent from now on.

    Messages in the group's retry topics, and push retries in their delay, still come.
    """
    await _reset(admin, group, topic, read_position("last"), None, True, as_json)


@consumer.command("clone")
@click.option("-s", "--source", required=True, help="Consumer group that is copied.")
@click.option("-d", "--destination", required=True, help="Consumer group that then stands where the source stands.")
@click.option("-t", "--topic", default="", help="Only this topic; else all of the source's.")
@namesrv_option
@json_option
@with_admin
async def clone(admin: Admin, source: str, destination: str, topic: str, as_json: bool) -> None:
    """Copy one consumer group's offsets to another."""
    await admin.clone(source, destination, topic)
    if as_json:
        print_json({"source": source, "destination": destination, "topic": topic or None})
    else:
        echo(f"{destination} stands where {source} stands")


@consumer.command("where")
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-t", "--topic", required=True)
@namesrv_option
@json_option
@with_admin
async def where(admin: Admin, group: str, topic: str, as_json: bool) -> None:
    """What each connected member says it has reached."""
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


def read_position(text: str) -> Position:
    word = text.strip().lower()
    if word in ("first", "last", "now"):
        return Start.FIRST if word == "first" else Start.LAST
    if word.isascii() and word.isdigit():
        return int(word)
    return read_time(text, "--to")


def _queue(topic: str, text: str) -> Queue:
    broker, sep, number = text.rpartition(":")
    if not sep or not number.isascii() or not number.isdigit():
        fail(f"-q {text}: a queue is written BROKER:NUMBER, as in broker-a:0", 2)
    return Queue(topic, broker, int(number))


_topics = click.option("-t", "--topic", "topics", multiple=True, help="Only this topic. Repeatable.")
_at = click.option("--at", required=True, metavar="TIME", help="As in 2031-05-01T12:00, or 90m for so long ago.")
_into = click.option("--into", required=True, metavar="GROUP", help="The new consumer group.")
_cut_name = click.option("--name", required=True, help="Of the cut.")


@consumer.command("history")
@namesrv_option
@click.option("-g", "--group", required=True)
@_at
@_topics
@json_option
@with_admin
async def history(admin: Admin, group: str, at: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Where a consumer group stood at a time."""
    when = read_time(at, "--at")
    _show(await admin.offsets_at(group, when, *topics), as_json)


@consumer.command("replay")
@namesrv_option
@click.option("-g", "--group", required=True)
@_at
@_into
@_topics
@json_option
@with_admin
async def replay(admin: Admin, group: str, at: str, into: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Have a new consumer group begin where another one stood at a time."""
    when = read_time(at, "--at")
    offsets = await admin.offsets_at(group, when, *topics)
    await admin.replay(into, offsets)
    _show(offsets, as_json)


@click.group("cut")
def cut() -> None:
    """Named places in the log, across all topics: create, list, show, replay, delete."""


@cut.command("create")
@namesrv_option
@_cut_name
@json_option
@with_admin
async def cut_create(admin: Admin, name: str, as_json: bool) -> None:
    """Give a name to the present ends of all queues."""
    _show_cuts([await admin.create_cut(name)], as_json)


@cut.command("list")
@namesrv_option
@json_option
@with_admin
async def cut_list(admin: Admin, as_json: bool) -> None:
    """All cuts, the oldest first."""
    _show_cuts(await admin.cuts(), as_json)
    await admin.session.require_all()


@cut.command("show")
@namesrv_option
@_cut_name
@_topics
@json_option
@with_admin
async def cut_show(admin: Admin, name: str, topics: tuple[str, ...], as_json: bool) -> None:
    """The first offset after a cut in each queue."""
    _show(await admin.cut_offsets(name, *topics), as_json)


@cut.command("replay")
@namesrv_option
@_cut_name
@_into
@_topics
@json_option
@with_admin
async def cut_replay(admin: Admin, name: str, into: str, topics: tuple[str, ...], as_json: bool) -> None:
    """Have a new consumer group begin at a cut."""
    offsets = await admin.cut_offsets(name, *topics)
    await admin.replay(into, offsets)
    _show(offsets, as_json)


@cut.command("delete")
@namesrv_option
@_cut_name
@json_option
@with_admin
async def cut_delete(admin: Admin, name: str, as_json: bool) -> None:
    """Forget a cut; messages stay. Exit status 1 when there is none of this name."""
    if not await admin.delete_cut(name):
        fail(f"there is no cut {name}: trimq admin cut list shows all")
    if as_json:
        print_json({"name": name, "deleted": True})
    else:
        echo(f"{name}: deleted")


def _show_cuts(cuts: Sequence[Cut], as_json: bool) -> None:
    if as_json:
        print_json([{**asdict(each), "at": each.at.isoformat()} for each in cuts])
    else:
        rows = [[c.name, f"{c.at:%Y-%m-%d %H:%M:%S}", " ".join(c.groups), " ".join(c.missing)] for c in cuts]
        print_table(["cut", "made (UTC)", "brokers", "missing"], rows)


def _show(offsets: Mapping[Queue, int], as_json: bool) -> None:
    rows = [[queue.topic, queue.group, queue.id, offset] for queue, offset in sorted(offsets.items())]
    if as_json:
        print_json([dict(zip(("topic", "broker", "queue", "offset"), row, strict=True)) for row in rows])
    else:
        print_table(["topic", "broker", "queue", "offset"], rows)


@click.command("statsAll")
@namesrv_option
@click.option("-t", "--topic", help="Only this topic.")
@click.option("-a", "--active", is_flag=True, help="Only topics with messages within 24 hours.")
@json_option
@with_admin
async def stats_all(admin: Admin, topic: str | None, active: bool, as_json: bool) -> None:
    """What came and went by topic and consumer group, and which topics nobody reads."""
    topics = [topic] if topic else [each for each in await admin.session.topics() if not _internal(each)]
    await admin.session.require_all(topic=topic or "")
    at = await admin.session.leaders()
    with progress("asking", len(topics)) as moved:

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
        ["topic", "group", "behind", "in/s", "out/s", "in 24 h", "out 24 h"],
        [
            [r.topic, r.group or "(none)", r.behind, f"{r.in_per_s:.1f}", f"{r.out_per_s:.1f}", r.in_day, r.out_day]
            for r in rows
        ],
    )


def _internal(topic: str) -> bool:
    return bool(topic_kind(topic)) or topic.endswith("_REPLY_TOPIC")


@click.command("brokerConsumeStats")
@namesrv_option
@cluster_option
@broker_option
@click.option("-l", "--level", type=click.IntRange(0), default=0, help="Only queues with at least so many to come.")
@json_option
@with_admin
async def broker_consume_stats(
    admin: Admin, cluster: str | None, broker: str | None, level: int, as_json: bool
) -> None:
    """Consumer groups of a broker queue by queue, those furthest behind first."""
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
        ["group", "topic", "broker", "queue", "behind", "last consumed (UTC)"],
        [[group, lag.topic, lag.broker, lag.queue, lag.behind, lag.last_time] for group, lag in late],
    )
    echo(f"{sum(lag.behind for _, lag in late)} messages behind in all")
