"""`trimq admin` commands for messages: send, find, track and redeliver them.

`queryMsgBy...` and `sendMessage` are mqadmin's equivalents of `message` and `trimq send`. `timer` manages delayed
messages, and `schedule` cron schedules.
"""

from __future__ import annotations

from datetime import datetime

import click

import trimq
from trimq.admin.api import Admin
from trimq.admin.messages import UNTRACKABLE, known_queue
from trimq.admin.times import utc
from trimq.cli.admin.common import with_admin
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table, read_time, run_async
from trimq.cli.shared import messages as shared
from trimq.cli.shared import schedules
from trimq.cli.shared.messages import fields
from trimq.message.trace import TRACE_TOPIC

__all__ = [
    "fields",
    "message",
    "query_by_id",
    "query_by_key",
    "query_by_offset",
    "query_by_unique_key",
    "schedule",
    "send_message",
    "timer",
]


_id = click.option("-i", "--id", "id", required=True, help="Unique id or offset id.")
_topic = click.option("-t", "--topic", default="", help="Topic. Required for a unique id.")


@click.group("message")
def message() -> None:
    """Find, track and redeliver messages."""


@message.command("show")
@_id
@_topic
@namesrv_option
@json_option
@with_admin
async def show(admin: Admin, id: str, topic: str, as_json: bool) -> None:
    """Show a message by its id.

    An offset id works even if the broker whose address it contains no longer exists.
    """
    await shared.show(admin, id, topic, as_json)


@message.command("find")
@click.option("-t", "--topic", required=True)
@click.option("-k", "--key", required=True, help="Business key or unique id.")
@click.option("--since", metavar="TIME")
@click.option("--until", metavar="TIME")
@click.option("--limit", type=click.IntRange(1, 64), default=32, show_default=True)
@namesrv_option
@json_option
@with_admin
async def find(
    admin: Admin, topic: str, key: str, since: str | None, until: str | None, limit: int, as_json: bool
) -> None:
    """Find messages by business key, newest first."""
    begin, end = _time(since, "--since"), _time(until, "--until")
    await _find(admin, topic, key, begin, end, limit, as_json)


async def _find(
    admin: Admin, topic: str, key: str, since: datetime | None, until: datetime | None, limit: int, as_json: bool
) -> None:
    found = await admin.find(topic, key, since=since, until=until, limit=limit)
    if as_json:
        print_json([fields(each) for each in found])
        return
    print_table(
        ["id", "stored (UTC)", "queue@offset", "tag"],
        [[m.id, utc(m.stored_ms), f"{m.queue.group}:{m.queue.id}@{m.offset}", m.tag] for m in found],
    )


@message.command("track")
@_id
@_topic
@namesrv_option
@json_option
@with_admin
async def track(admin: Admin, id: str, topic: str, as_json: bool) -> None:
    """Show which consumer groups have consumed a message.

    Exits with status 1 if this is unknown for any group.
    """
    await shared.track(admin, id, topic, as_json)


@message.command("trace")
@click.option("-i", "--id", "id", required=True, help="Unique id or business key.")
@click.option("-t", "--trace-topic", default=TRACE_TOPIC, show_default=True)
@namesrv_option
@json_option
@with_admin
async def trace(admin: Admin, id: str, trace_topic: str, as_json: bool) -> None:
    """Show a message's trace: sends, deliveries and latencies."""
    await shared.trace(admin, id, trace_topic, as_json)


@message.command("consume")
@_id
@_topic
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-c", "--client", required=True, help="Client id of the member that should process it.")
@namesrv_option
@json_option
@with_admin
async def consume(admin: Admin, id: str, topic: str, group: str, client: str, as_json: bool) -> None:
    """Deliver a message directly to one consumer.

    The member processes it immediately, regardless of its assigned queues and offsets.
    """
    await _consume(admin, id, topic, group, client, as_json)


async def _consume(admin: Admin, id: str, topic: str, group: str, client: str, as_json: bool) -> None:
    result = await admin.consume_directly(group, client, await shared.existing(admin, id, topic))
    if as_json:
        print_json({"result": result.consumeResult, "ms": result.spentTimeMills, "remark": result.remark})
    else:
        echo(f"{result.consumeResult} after {result.spentTimeMills} ms {result.remark or ''}".rstrip())
    if result.consumeResult not in ("CR_SUCCESS", "CR_COMMIT"):
        fail(f"{client} did not process the message: {result.consumeResult}")


_group = click.option("-g", "--group", help="Redeliver the message to this consumer group. Requires -d.")
_client = click.option("-d", "--client", help="Client id of the member to redeliver it to. Requires -g.")


@click.command("queryMsgById")
@namesrv_option
@_id
@_topic
@_group
@_client
@json_option
@with_admin
async def query_by_id(admin: Admin, id: str, topic: str, group: str | None, client: str | None, as_json: bool) -> None:
    """Show a message and which consumer groups have consumed it."""
    await _query(admin, id, topic, group, client, as_json)


@click.command("queryMsgByUniqueKey")
@namesrv_option
@click.option("-i", "--id", "id", required=True, help="Unique id.")
@click.option("-t", "--topic", required=True)
@_group
@_client
@json_option
@with_admin
async def query_by_unique_key(
    admin: Admin, id: str, topic: str, group: str | None, client: str | None, as_json: bool
) -> None:
    """Like queryMsgById, but by the producer-assigned unique id."""
    await _query(admin, id, topic, group, client, as_json)


async def _query(admin: Admin, id: str, topic: str, group: str | None, client: str | None, as_json: bool) -> None:
    if (group is None) != (client is None):
        raise click.UsageError("-g GROUP and -d CLIENT must be used together")
    if group is not None and client is not None:
        await _consume(admin, id, topic, group, client, as_json)
        return
    found = await shared.existing(admin, id, topic)
    tracks = await admin.track(found)
    if as_json:
        print_json({**fields(found), "tracks": shared.track_rows(tracks)})
    else:
        shared.print_message(found)
        echo()
        shared.print_tracks(tracks)
    shared.require_known([each for each in tracks if each.detail != UNTRACKABLE])


@click.command("queryMsgByKey")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-k", "--key", required=True, help="Business key.")
@click.option("-b", "--begin", metavar="TIME", help="Only messages stored at or after this time.")
@click.option("-e", "--end", metavar="TIME", help="Only messages stored up to this time.")
@click.option(
    "-m",
    "--max",
    "limit",
    type=click.IntRange(1, 64),
    default=64,
    show_default=True,
    help="Maximum number of messages.",
)
@json_option
@with_admin
async def query_by_key(
    admin: Admin, topic: str, key: str, begin: str | None, end: str | None, limit: int, as_json: bool
) -> None:
    """Find messages by business key, newest first."""
    await _find(admin, topic, key, _time(begin, "-b"), _time(end, "-e"), limit, as_json)


@click.command("queryMsgByOffset")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-b", "--broker", required=True, help="Broker name.")
@click.option("-i", "--queue", "number", required=True, type=click.IntRange(0), help="Queue id.")
@click.option("-o", "--offset", required=True, type=click.IntRange(0))
@json_option
@with_admin
async def query_by_offset(admin: Admin, topic: str, broker: str, number: int, offset: int, as_json: bool) -> None:
    """Show the message at an offset in a queue."""
    found = await admin.message_at(trimq.Queue(topic, broker, number), offset)
    if as_json:
        print_json(fields(found))
    else:
        shared.print_message(found)


@click.command("sendMessage")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-p", "--body", required=True, help="Message body, sent as UTF-8.")
@click.option("-k", "--keys", default="", help="Business keys, separated by spaces.")
@click.option("-c", "--tags", help="Message tag.")
@click.option("-b", "--broker", help="Broker name. Requires -i.")
@click.option("-i", "--queue", "number", type=click.IntRange(0), help="Queue id. Requires -b.")
@click.option("-m", "--trace", type=bool, default=False, show_default=True, help="Record a message trace.")
@json_option
def send_message(
    namesrv: str,
    topic: str,
    body: str,
    keys: str,
    tags: str | None,
    broker: str | None,
    number: int | None,
    trace: bool,
    as_json: bool,
) -> None:
    """Send one message. To send many, use `trimq send`."""
    if (broker is None) != (number is None):
        raise click.UsageError("-b BROKER and -i NUMBER must be used together")

    async def run() -> None:
        from trimq.cli.send import show_receipts

        content = body.encode("utf-8", "surrogateescape")
        message = trimq.Message(topic=topic, body=content, tag=tags, keys=keys.split())
        async with trimq.connect(namesrv, trace=trace) as mq, mq.producer() as producer:
            queue = None
            if broker is not None and number is not None:
                async with mq.pull() as reader:
                    queue = await known_queue(reader, trimq.Queue(topic, broker, number))
            show_receipts([await producer.send(message, queue=queue)], as_json)

    run_async(run)


def _time(text: str | None, option: str) -> datetime | None:
    return None if text is None else read_time(text, option)


@click.group("timer")
def timer() -> None:
    """List and cancel delayed messages."""


@timer.command("list")
@namesrv_option
@click.option("-t", "--topic", help="Show only messages for this topic.")
@click.option(
    "-c", "--count", type=click.IntRange(1, 100_000), default=100, show_default=True, help="Maximum number of messages."
)
@json_option
@with_admin
async def timer_list(admin: Admin, topic: str | None, count: int, as_json: bool) -> None:
    """List pending delayed messages by due time."""
    await shared.list_delayed(admin, topic, count, as_json)


@timer.command("cancel")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-i", "--id", "ids", required=True, multiple=True, help="Unique id. Repeatable.")
@json_option
@with_admin
async def timer_cancel(admin: Admin, topic: str, ids: tuple[str, ...], as_json: bool) -> None:
    """Cancel delayed messages by id.

    Prints one result per message. Exits with status 1 if any was not pending.
    """
    await shared.cancel_delayed(admin, topic, ids, as_json)


@click.group("schedule")
def schedule() -> None:
    """Manage messages that brokers send on a cron schedule."""


@schedule.command("set")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("--name", required=True, help="Schedule name, unique within the topic.")
@click.option("--cron", required=True, help="[second] minute hour day month weekday, such as '30 6 * * MON-FRI'.")
@click.option("-p", "--body", required=True, help="Message body, sent as UTF-8.")
@click.option("--zone", default="UTC", show_default=True, help="Time zone, such as Europe/Berlin.")
@click.option("--tag", help="Message tag.")
@json_option
def schedule_set(
    namesrv: str, topic: str, name: str, cron: str, body: str, zone: str, tag: str | None, as_json: bool
) -> None:
    """Create or replace a schedule."""
    schedules.create(namesrv, topic, name, cron, body, zone, tag, as_json)


@schedule.command("list")
@namesrv_option
@click.option("-t", "--topic", help="Show only this topic's schedules.")
@json_option
@with_admin
async def schedule_list(admin: Admin, topic: str | None, as_json: bool) -> None:
    """List schedules and their next due times."""
    schedules.print_schedules(await admin.schedules(topic), as_json)


@schedule.command("cancel")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("--name", required=True)
@json_option
@with_admin
async def schedule_cancel(admin: Admin, topic: str, name: str, as_json: bool) -> None:
    """Cancel a schedule.

    Exits with status 1 if the schedule does not exist.
    """
    await schedules.delete(admin, topic, name, as_json)
