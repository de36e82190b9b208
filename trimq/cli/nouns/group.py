"""`trimq group`: consumer groups, with their lag, members, settings and offsets."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from shlex import quote
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.nouns.common import ago, call, common_options, confirm_on_cluster, dry_run_option, report, visible
from trimq.cli.output import echo, fail, print_fields, print_json, print_table, queue_label, read_time, yes_option
from trimq.cli.shared import offsets
from trimq.cli.shared.members import list_members, show_status
from trimq.errors import BadRequest, Denied, NoRoute
from trimq.message.names import is_derived
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.consumers import OffsetChange
    from trimq.admin.session import Outcome
    from trimq.client.model import Queue

__all__ = ["command"]

_group: Callable[[Any], Any] = click.argument("group")


@click.group("group", cls=OrderedGroup)
def command() -> None:
    """Consumer groups: lag, members, settings and offsets.

    For replica groups, see `trimq broker`.
    """


@command.command("list")
@click.option("-t", "--topic", help="Only groups that read this topic, and their lag in it.")
@click.option("-a", "--all", "system", is_flag=True, help="Include system groups.")
@click.option("--deleted", is_flag=True, help="List the deleted groups that have kept their offsets instead.")
@common_options
def list_groups(topic: str | None, system: bool, deleted: bool, namesrv: str, as_json: bool) -> None:
    """List consumer groups, sorted by lag.

    Lag is the number of messages that a group has yet to process, including its retries.
    """
    from trimq.admin.consumers import is_internal_group

    if deleted:
        if topic is not None:
            raise click.UsageError("--deleted cannot be combined with --topic")
        _list_deleted(namesrv, as_json)
        return

    async def read(admin: Admin) -> list[dict[str, Any]]:
        if topic is not None:
            await admin.topic_info(topic)  # so that a typo is not mistaken for a topic without readers
        groups = await admin.group_summaries(topic)
        try:
            queues = await admin.dead_letter_queues()
        except Denied:  # the account sees no dead-letter topic, but may still ask about its own groups
            queues = [queue for each in groups for queue in await admin.dead_letter_queues(each.group)]
        dead = {each.group: each.open for each in queues}
        rows = [
            {
                "group": each.group,
                "lag": each.behind,
                "members": each.consumers,
                "topics": each.topics,
                "dead_letters": dead.get(each.group, 0),
                "warnings": each.warnings,
            }
            for each in sorted(groups, key=lambda each: (-each.behind, each.group))
            if (system or not is_internal_group(each.group)) and (topic is None or each.topics)
        ]
        return await visible(admin, rows, "consumer groups")

    rows = call(namesrv, read)
    if as_json:
        print_json(rows)
    elif rows:
        print_table(["group", "lag", "members", "topics", "dead letters"], [list(row.values())[:-1] for row in rows])
        for row in rows:
            _warn(row["group"], row["warnings"])
    else:
        echo("no consumer groups" + (f" read {topic}" if topic else ""), err=True)


def _list_deleted(namesrv: str, as_json: bool) -> None:
    names = call(namesrv, lambda admin: admin.deleted_groups())
    if as_json:
        print_json([{"group": name} for name in names])
    elif names:
        print_table(["group"], [[name] for name in names])
        echo("trimq group delete GROUP deletes the offsets", err=True)
    else:
        echo("no deleted consumer group has kept its offsets", err=True)


def _warn(group: str, warnings: Sequence[str]) -> None:
    for warning in warnings:
        echo(f"warning: {group}: {warning}", err=True)


@command.command()
@_group
@click.option("-t", "--topic", default="", help="Only the lag in this topic.")
@common_options
def show(group: str, topic: str, namesrv: str, as_json: bool) -> None:
    """Show a group's settings, members and lag in each queue."""

    async def read(admin: Admin) -> dict[str, Any]:
        info = await admin.group_info(group)
        if topic:
            await admin.topic_info(topic)
        lag, members = await admin.lag(group, topic), await admin.group_members(group)
        return {
            "group": group,
            "paused": not info.enabled,
            "max_retries": info.max_retries,
            "retry_delays": _delays((await admin.retry_policy(group)).delays),
            "lag": lag.messages,
            "retries": lag.retries,
            "dead_letters": sum(each.open for each in await admin.dead_letter_queues(group)),
            "members": sorted({each.client_id for each in members.members}),
            "subscriptions": {name: filter for name, filter in members.subscriptions.items() if not is_derived(name)},
            "warnings": list(members.warnings),
            "queues": [
                {
                    "topic": each.queue.topic,
                    "broker": each.queue.group,
                    "queue": each.queue.id,
                    "offset": each.consumer_offset,
                    "end": each.end_offset,
                    "lag": each.messages,
                    "behind_since_ms": (each.behind_since_ms or None) if each.messages else None,
                }
                for each in lag.queues
            ],
        }

    found = call(namesrv, read)
    if as_json:
        print_json(found)
        return
    dead, retries = found["dead_letters"], found["retries"]
    print_fields(
        {
            "group": group,
            "state": "paused" if found["paused"] else "active" if found["members"] else "no members",
            "lag": f"{found['lag']:,}" + (f", including {retries:,} to retry" if retries else ""),
            "dead letters": f"{dead:,} (see trimq dlq show {quote(group)})" if dead else 0,
            "members": ", ".join(found["members"]),
            "subscriptions": ", ".join(f"{name} ({filter})" for name, filter in found["subscriptions"].items()),
            "max attempts": "no limit" if found["max_retries"] < 0 else found["max_retries"] + 1,
            "max retries": "no limit" if found["max_retries"] < 0 else found["max_retries"],
            "retry delays": found["retry_delays"],
        }
    )
    if found["queues"]:
        echo()
        print_table(
            ["topic", "queue", "offset", "end", "lag", "lagging since"],
            [
                [
                    q["topic"],
                    queue_label(q["broker"], q["queue"]),
                    q["offset"],
                    q["end"],
                    q["lag"],
                    ago(q["behind_since_ms"]),
                ]
                for q in found["queues"]
            ],
        )
    _warn(group, found["warnings"])


def _delays(delays: Any) -> str:  # Any: `RetryPolicy.delays`
    """Format retry delays in the syntax of `--retry-delays`."""
    if not delays:
        return "default"
    if isinstance(delays, Sequence):
        return ",".join(f"{each:g}" for each in delays)
    return "exponential:" + ",".join(f"{each:g}" for each in asdict(delays).values())


@command.command()
@_group
@click.argument("client", required=False)
@click.option("--stacks", is_flag=True, help="Show the stack traces of each member's threads or tasks.")
@common_options
@with_admin
async def members(admin: Admin, group: str, client: str | None, stacks: bool, as_json: bool) -> None:
    """List a group's connected members, or inspect one.

    With CLIENT (a client id), shows that member's queues and its success and failure rates.
    """
    if client is None and not stacks:
        await list_members(admin, group, None, as_json)
    else:
        await show_status(admin, group, client, None, stacks, as_json)


def _settings(command: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option(
            "--retry-delays",
            metavar="SECONDS",
            help="Delays between attempts: a list (1,10,60), exponential:FIRST,MAX,FACTOR, or default.",
        ),
        click.option(
            "--max-retries",
            type=click.IntRange(-1),
            metavar="N",
            help="Retries before a message becomes a dead letter; -1 for no limit.",
        ),
    ):
        command = option(command)
    return command


def _retry_settings(retry_delays: str | None) -> dict[str, object]:
    from trimq.cli.admin.consumer import read_retry_delays

    return {} if retry_delays is None else {"groupRetryPolicy": read_retry_delays(retry_delays)}


@command.command()
@_group
@_settings
@common_options
def create(group: str, max_retries: int | None, retry_delays: str | None, namesrv: str, as_json: bool) -> None:
    """Create a consumer group.

    By default, brokers also create a group when its first member connects.
    """
    from trimq.admin.consumers import new_group

    settings = _retry_settings(retry_delays)
    outcomes = call(namesrv, lambda admin: new_group(admin, group, max_retries, settings))
    report(f"created consumer group {group}", [replace(each, changes={}) for each in outcomes], as_json)


@command.command()
@_group
@_settings
@click.option("--resume/--pause", "enabled", default=None, help="Resume or pause deliveries to the group.")
@common_options
def update(
    group: str, max_retries: int | None, retry_delays: str | None, enabled: bool | None, namesrv: str, as_json: bool
) -> None:
    """Change a group's retry policy, or pause or resume it."""
    if max_retries is None and retry_delays is None and enabled is None:
        raise click.UsageError("nothing to change: pass --max-retries, --retry-delays, --pause or --resume")
    settings = _retry_settings(retry_delays)
    outcomes = call(
        namesrv,
        lambda admin: admin.update_group(
            group, enabled=enabled, max_retries=max_retries, settings=settings, create=False
        ),
    )
    report(f"updated consumer group {group}", [_reworded(each) for each in outcomes], as_json)


def _reworded(outcome: Outcome) -> Outcome:
    """Relabel changes with the field names of `show` instead of RocketMQ's."""
    from trimq.wire.body.base import encode_body
    from trimq.wire.body.retry import GroupRetryPolicy, read_policy

    def delays(stored: object) -> str:
        return _delays(stored and read_policy(0, GroupRetryPolicy.from_json(encode_body(stored))).delays)

    words: dict[str, tuple[str, Callable[[object], object]]] = {
        "consumeEnable": ("state", lambda enabled: "active" if enabled else "paused"),
        "retryMaxTimes": ("max retries", lambda number: number),
        "groupRetryPolicy": ("retry delays", delays),
    }
    changes = {words[key][0]: (words[key][1](old), words[key][1](new)) for key, (old, new) in outcome.changes.items()}
    return replace(outcome, changes=changes)


@command.command()
@_group
@click.argument("topic")
@click.option(
    "--to",
    required=True,
    metavar="POSITION",
    help="first, last, a time such as 2031-05-01T12:00 or 90m (ago), or an offset (with --queue).",
)
@click.option("-q", "--queue", metavar="[BROKER:]NUMBER", help="Only this queue.")
@dry_run_option
@yes_option
@common_options
def reset(
    group: str, topic: str, to: str, queue: str | None, dry_run: bool, yes: bool, namesrv: str, as_json: bool
) -> None:
    """Reset a group's offsets to replay or skip messages.

    Members do not need to be stopped.

    \b
    Example:
      trimq group reset billing orders --to 2h
    """
    _reset(group, topic, to, queue, dry_run, yes, namesrv, as_json)


def _reset(
    group: str, topic: str, to: str, queue: str | None, dry_run: bool, yes: bool, namesrv: str, as_json: bool
) -> None:
    from trimq.admin.consumers import OffsetChange

    position = offsets.read_position(to)
    if isinstance(position, int) and queue is None:
        fail(
            f"--to {to} is an offset, which requires --queue; for a time, use a format like 2031-05-01T12:00 or 90m", 2
        )

    async def preview(admin: Admin) -> dict[Queue, OffsetChange]:
        await admin.group_info(group)
        changes = await admin.preview_reset(group, topic, position)
        chosen = [each for each in changes if queue is None or queue in _spellings(each.queue)]
        if queue is not None and len(chosen) != 1:
            known = ", ".join(_label(each.queue) for each in chosen or changes)
            raise BadRequest(
                f"--queue {queue} does not match exactly one queue of {topic}", advice=f"choose from {known}"
            )
        return {each.queue: each for each in chosen}

    moves = call(namesrv, preview)
    if not dry_run:
        if not yes:
            confirm_on_cluster(f"Reset the offsets of {group} in {topic}", f"{group} would {_effect(moves.values())}.")
        only = None if queue is None else next(iter(moves))
        done = call(namesrv, lambda admin: admin.reset(group, topic, to=position, queue=only))
        moves = {each: moves.get(each, OffsetChange(each, None, new, 0)).ending_at(new) for each, new in done.items()}
    ordered = [moves[each] for each in sorted(moves)]
    if as_json:
        print_json(
            [{"broker": it.queue.group, "queue": it.queue.id, "old": it.current, "new": it.new} for it in ordered]
        )
        return
    print_table(["queue", "old offset", "new offset"], [[_label(it.queue), it.current, it.new] for it in ordered])
    echo(f"{group} {'would' if dry_run else 'will'} {_effect(ordered)}")


def _label(queue: Queue) -> str:
    return queue_label(queue.group, queue.id)


def _spellings(queue: Queue) -> tuple[str, ...]:
    """Return the values of `--queue` that select a queue: its id, or its name as shown in tables or JSON."""
    return f"{queue.id}", _label(queue), f"{queue.group}:{queue.id}"


def _effect(moves: Collection[OffsetChange]) -> str:
    from trimq.admin.consumers import replayed_and_skipped

    steps = [each for each in moves if each.current is not None]
    if moves and not steps:
        return "start reading this topic for the first time"
    back, forward = replayed_and_skipped(steps)
    effects = [f"replay {plural(back, 'message')}"] * bool(back) + [f"skip {plural(forward, 'message')}"] * bool(
        forward
    )
    if unread := len(moves) - len(steps):
        effects.append(f"start reading {plural(unread, 'queue')} for the first time")
    return " and ".join(effects) or "keep its current offsets"


@command.command()
@_group
@click.argument("topic")
@dry_run_option
@yes_option
@common_options
def skip(group: str, topic: str, dry_run: bool, yes: bool, namesrv: str, as_json: bool) -> None:
    """Skip a group's backlog in a topic.

    This is `reset --to last`. Pending retries are still delivered.
    """
    _reset(group, topic, "last", None, dry_run, yes, namesrv, as_json)


@command.command()
@click.argument("source")
@click.argument("destination")
@click.option("-t", "--topic", default="", help="Only in this topic.")
@yes_option
@common_options
def clone(source: str, destination: str, topic: str, yes: bool, namesrv: str, as_json: bool) -> None:
    """Copy one group's offsets to another group."""
    if not yes:
        confirm_on_cluster(f"Replace the offsets of {destination} with those of {source}")
    call(namesrv, lambda admin: offsets.clone(admin, source, destination, topic, as_json))


@command.command()
@_group
@click.option("--at", required=True, metavar="TIME", help="A time such as 2031-05-01T12:00, or 90m (ago).")
@click.option("--into", metavar="GROUP", help="Also start this new consumer group at those offsets.")
@click.option("-t", "--topic", "topics", multiple=True, help="Only this topic. Repeatable.")
@common_options
@with_admin
async def history(admin: Admin, group: str, at: str, into: str | None, topics: tuple[str, ...], as_json: bool) -> None:
    """Show the offsets that a group had at a past time."""
    found = await admin.offsets_at(group, read_time(at, "--at"), *topics)
    if into is None:
        offsets.print_offsets(found, as_json)
    else:
        await offsets.replay(admin, into, found, as_json)


@command.command()
@_group
@click.option("--keep-offsets", is_flag=True, help="Keep the offsets for a future group of the same name.")
@yes_option
@common_options
def delete(group: str, keep_offsets: bool, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete a group, its offsets, retries and dead letters."""

    async def at_stake(admin: Admin) -> list[str]:
        try:
            await admin.group_info(group)
        except NoRoute:
            with suppress(Denied):
                if group in await admin.deleted_groups():
                    return [f"{group} is deleted, and has kept its offsets."]
            raise
        lag, dead = await admin.lag(group), sum(each.total for each in await admin.dead_letter_queues(group))
        lines = [f"{group} has a lag of {plural(lag.messages, 'message')}, and {plural(dead, 'dead letter')}."]
        if connected := len({each.client_id for each in (await admin.group_members(group)).members}):
            lines.append(f"It has {plural(connected, 'connected member')}, which may recreate it.")
            lines.append("It then has default settings, and may get finished messages again. Stop them first.")
        return lines

    if not yes:
        confirm_on_cluster(f"Delete consumer group {group}", *call(namesrv, at_stake))
    outcomes = call(namesrv, lambda admin: admin.delete_group(group, offsets=not keep_offsets))
    report(f"deleted consumer group {group}", outcomes, as_json)
