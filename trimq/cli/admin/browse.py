"""`trimq admin` commands that read a topic, show a queue's index and measure send latency.

They acknowledge nothing and change no offsets. Use `trimq consume` for that.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing
from dataclasses import asdict, astuple, dataclass
from datetime import datetime
from functools import partial
from typing import Any

import click

import trimq
from trimq.admin.api import Admin
from trimq.admin.messages import known_queue
from trimq.admin.session import all_groups, require_all
from trimq.admin.topic_requests import known_route
from trimq.cli.admin.common import with_admin
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table, read_time, run_async
from trimq.cli.shared.messages import fields, stamp
from trimq.client.model import to_ms
from trimq.errors import NoRoute
from trimq.escape import safe_json

__all__ = [
    "cluster_time",
    "fields",
    "index",
    "print_queue",
    "print_topic",
    "read_some",
    "send_time",
    "stamp",
]

READ_MAX = 256
"""The number of messages requested per read. Apache RocketMQ brokers return at most 32."""


_topic: Callable[[Any], Any] = click.option("-t", "--topic", required=True)
_begin: Callable[[Any], Any] = click.option(
    "-b", "--begin", metavar="TIME", help="Only messages stored at or after this time."
)
_end: Callable[[Any], Any] = click.option("-e", "--end", metavar="TIME", help="Only messages stored before this time.")
_tags: Callable[[Any], Any] = click.option("-s", "--tags", default="*", help="Tag filter, such as 'paid || sent'.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The messages to read, from a whole topic or from one queue."""

    topic: str
    broker: str | None = None
    number: int | None = None
    tags: str = "*"
    begin: str | None = None
    end: str | None = None
    offset: int | None = None
    count: int | None = None


@click.command("printMsg")
@namesrv_option
@_topic
@_begin
@_end
@_tags
@click.option("-d", "--body", type=bool, default=True, show_default=True, help="Print message bodies.")
@json_option
def print_topic(
    namesrv: str, topic: str, begin: str | None, end: str | None, tags: str, body: bool, as_json: bool
) -> None:
    """Print a topic's messages in time order."""
    run_async(partial(_print, namesrv, Wanted(topic=topic, begin=begin, end=end, tags=tags), body, as_json))


@click.command("printMsgByQueue")
@namesrv_option
@_topic
@click.option("-a", "--broker", required=True, help="Broker name.")
@click.option("-i", "--queue", "number", type=click.IntRange(0), required=True, help="Queue id.")
@_begin
@_end
@_tags
@click.option("-d", "--body", type=bool, default=True, show_default=True, help="Print message bodies.")
@click.option("-p", type=bool, hidden=True, expose_value=False, help="Ignored. mqadmin requires it to print messages.")
@json_option
def print_queue(
    namesrv: str,
    topic: str,
    broker: str,
    number: int,
    begin: str | None,
    end: str | None,
    tags: str,
    body: bool,
    as_json: bool,
) -> None:
    """Print the messages of one queue."""
    wanted = Wanted(topic=topic, broker=broker, number=number, begin=begin, end=end, tags=tags)
    run_async(partial(_print, namesrv, wanted, body, as_json))


@click.command("consumeMessage")
@namesrv_option
@_topic
@click.option("-b", "--broker", help="Broker name. Requires -i.")
@click.option("-i", "--queue", "number", type=click.IntRange(0), help="Queue id. Requires -b.")
@click.option("-o", "--offset", type=click.IntRange(0), help="Start at this offset. Requires -b and -i.")
@click.option(
    "-c", "--count", type=click.IntRange(1), default=128, show_default=True, help="Maximum number of messages."
)
@click.option("-s", "--begin", metavar="TIME", help="Only messages stored at or after this time.")
@_end
@json_option
def read_some(
    namesrv: str,
    topic: str,
    broker: str | None,
    number: int | None,
    offset: int | None,
    count: int,
    begin: str | None,
    end: str | None,
    as_json: bool,
) -> None:
    """Print messages starting at a time or offset.

    No consumer group's offsets change.
    """
    if (broker is None) != (number is None) or (offset is not None and number is None):
        raise click.UsageError("-b BROKER and -i NUMBER must be used together, and -o requires both")
    wanted = Wanted(topic=topic, broker=broker, number=number, offset=offset, count=count, begin=begin, end=end)
    run_async(partial(_print, namesrv, wanted, True, as_json))


async def _print(namesrv: str, wanted: Wanted, with_body: bool, as_json: bool) -> None:
    """Print one line per message as it is read, since a topic may not fit in memory."""
    found = 0
    async with trimq.connect(namesrv) as mq, mq.pull() as reader, aclosing(_messages(reader, wanted)) as messages:
        async for message in messages:
            if as_json:
                shown = fields(message)
                if not with_body:
                    del shown["body"]
                    shown.pop("body_base64", None)
                echo(("," if found else "[") + safe_json(shown))
            else:
                tag = f" [{message.tag}]" if message.tag else ""
                text = f" {message.body.decode('utf-8', 'backslashreplace')}" if with_body else ""
                echo(f"{message.queue.group}:{message.queue.id}@{message.offset} {message.id}{tag}{text}")
            found += 1
            if found == wanted.count:
                break
    if as_json:
        echo("]" if found else "[]")
    if wanted.broker is None and found != wanted.count:
        await require_all(namesrv, topic=wanted.topic)


async def _messages(reader: trimq.PullConsumer, wanted: Wanted) -> AsyncGenerator[trimq.Received]:
    begin = read_time(wanted.begin, "--begin") if wanted.begin else trimq.Start.FIRST
    until = read_time(wanted.end, "--end") if wanted.end else None
    filter = trimq.Tag(wanted.tags)
    if wanted.broker is None or wanted.number is None:
        async for message in reader.iterate(wanted.topic, start=begin, until=until, filter=filter):
            yield message
        return
    queue = await known_queue(reader, trimq.Queue(wanted.topic, wanted.broker, wanted.number))
    first, end = await reader.bounds(queue)
    at = await reader.offset_at(queue, begin) if isinstance(begin, datetime) else first
    if wanted.offset is not None:
        at = wanted.offset
        if not first <= at < end:
            held = f"valid offsets are {first} to {end - 1}" if first < end else "the queue is empty"
            raise NoRoute(f"{queue} has no message at offset {at}", advice=held)
    while at < end:
        batch = await reader._read_before(end, queue, at, max=READ_MAX, filter=filter)
        for message in batch.messages:
            if message.offset >= end or (until is not None and message.stored_ms >= to_ms(until)):
                return
            yield message
        if batch.next_offset <= at:
            return
        at = batch.next_offset


@click.command("queryCq")
@namesrv_option
@_topic
@click.option("-q", "--queue", "number", type=click.IntRange(0), required=True, help="Queue id.")
@click.option("-i", "--index", type=click.IntRange(0), required=True, help="Offset to start at.")
@click.option("-c", "--count", type=click.IntRange(1, 1024), default=10, show_default=True)
@click.option("-b", "--broker", help="Broker name or address. Required if several brokers have the topic.")
@click.option("-g", "--group", help="Also show whether each message matches this consumer group's filter.")
@json_option
@with_admin
async def index(
    admin: Admin, topic: str, number: int, index: int, count: int, broker: str | None, group: str | None, as_json: bool
) -> None:
    """Show a queue's index: each message's log position, size and tag hash."""
    if broker is None:
        broker, *others = having = sorted(
            each.brokerName for each in (await known_route(admin.session, topic)).queueDatas
        )
        if others:
            fail(f"-b is required because {topic} is on several brokers: {', '.join(having)}", 2)
    found = await admin.queue_index(trimq.Queue(topic, broker, number), index, count, group=group or "")
    names = ["offset", "position", "bytes", "tag code", *(["taken"] if group else [])]
    rows = [astuple(entry)[: len(names)] for entry in found.entries]
    if as_json:
        units = [dict(zip((name.replace(" ", "_") for name in names), row, strict=True)) for row in rows]
        print_json({"min": found.first, "max": found.end, "units": units})
        return
    print_table(["matches" if name == "taken" else name for name in names], rows)
    echo(f"min offset {found.first}, max offset {found.end} (exclusive)")


@dataclass(frozen=True, slots=True)
class SendTime:
    """The latency of sequential sends to one broker."""

    broker: str
    sent: int
    failed: int
    mean_ms: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    error: str = ""
    """The last error. If no send succeeded, the latencies are 0 and meaningless."""


_amount: Callable[[Any], Any] = click.option(
    "-a",
    "--amount",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    help="Number of messages to send to each broker.",
)
_size: Callable[[Any], Any] = click.option(
    "-s", "--size", type=click.IntRange(1), default=128, show_default=True, help="Message size in bytes."
)


@click.command("checkMsgSendRT")
@namesrv_option
@_topic
@_amount
@_size
@json_option
def send_time(namesrv: str, topic: str, amount: int, size: int, as_json: bool) -> None:
    """Measure the latency of sequential sends to a topic.

    The messages remain in the topic, so use a test topic.
    """
    run_async(partial(_time_sends, namesrv, topic, None, amount, size, as_json))


@click.command("clusterRT")
@namesrv_option
@click.option("-c", "--cluster", help="Measure only brokers in this cluster.")
@_amount
@_size
@json_option
def cluster_time(namesrv: str, cluster: str | None, amount: int, size: int, as_json: bool) -> None:
    """Measure send latency for each broker.

    Messages are sent to the system topic that is named after the broker.
    """
    run_async(partial(_time_sends, namesrv, None, cluster, amount, size, as_json))


async def _time_sends(
    namesrv: str, topic: str | None, cluster: str | None, amount: int, size: int, as_json: bool
) -> None:
    rows: list[SendTime] = []
    async with AsyncExitStack() as stack:
        mq = await stack.enter_async_context(trimq.connect(namesrv))
        reader = await stack.enter_async_context(mq.pull())
        producer = await stack.enter_async_context(mq.producer())
        if topic is not None:
            queues = {queue.group: queue for queue in reversed(await reader.queues(topic))}
        else:
            groups = [each.brokerName for each in all_groups(await mq.admin.session.cluster(cluster), cluster)]
            queues = {name: trimq.Queue(name, name, 0) for name in groups}
        for name, queue in sorted(queues.items()):
            rows.append(await _measured(producer, name, queue, amount, size))
    if as_json:
        print_json([asdict(row) for row in rows])
    else:
        print_table(
            ["broker", "sent", "failed", "mean ms", "p50 ms", "p99 ms", "max ms"],
            [
                [
                    r.broker,
                    r.sent,
                    r.failed,
                    *(f"{ms:.2f}" if r.sent else "" for ms in (r.mean_ms, r.p50_ms, r.p99_ms, r.max_ms)),
                ]
                for r in rows
            ],
        )
    if lost := [row for row in rows if row.failed]:
        fail(f"sends to {', '.join(row.broker for row in lost)} failed: {lost[0].error}")
    await require_all(namesrv, cluster, topic=topic or "")
    if not rows:
        fail("no broker is registered")


async def _measured(producer: trimq.Producer, name: str, queue: trimq.Queue, amount: int, size: int) -> SendTime:
    import time

    from trimq.errors import TrimqError

    took: list[float] = []
    failed, reason = 0, ""
    for number in range(amount + 1):
        begun = time.perf_counter()
        try:
            await producer.send(trimq.Message(topic=queue.topic, body=b"x" * size), queue=queue)
        except TrimqError as error:
            failed, reason = failed + 1, str(error)
        else:
            if number:  # the first one opens the connection
                took.append((time.perf_counter() - begun) * 1000)
    took.sort()
    if not took:
        return SendTime(name, 0, failed, 0.0, 0.0, 0.0, 0.0, reason)
    p50, p99 = took[len(took) // 2], took[min(len(took) - 1, len(took) * 99 // 100)]
    return SendTime(name, len(took), failed, sum(took) / len(took), p50, p99, took[-1], reason)
