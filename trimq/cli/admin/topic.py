"""`trimq admin` commands for topics: list, inspect, create, change and delete them."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from trimq.admin.api import Admin
from trimq.admin.placement import not_drained
from trimq.admin.session import in_parallel, leaders
from trimq.admin.times import utc
from trimq.admin.topic_requests import known_route
from trimq.admin.topics import permission_text, topic_kind
from trimq.cli.admin.common import (
    broker_option,
    cluster_option,
    confirm_deletion,
    report_change,
    with_admin,
    yes_option,
)
from trimq.cli.output import echo, json_option, namesrv_option, print_json, print_table, read_time
from trimq.cli.shared.topics import print_retention
from trimq.client.model import Queue, to_ms
from trimq.message.allocation import Averagely
from trimq.message.names import LOGICAL_GROUP
from trimq.message.permissions import PERM_WRITE
from trimq.plural import plural

__all__ = [
    "allocate",
    "delete_topic",
    "purge_topic",
    "topic_clusters",
    "topic_list",
    "topic_retention",
    "topic_route",
    "topic_status",
    "update_perm",
    "update_topic",
]


@click.command("topicList")
@namesrv_option
@click.option("-c", "--cluster", help="Show only topics in this cluster.")
@json_option
@with_admin
async def topic_list(admin: Admin, cluster: str | None, as_json: bool) -> None:
    """List all topics and their brokers."""
    members = set((await admin.session.cluster(cluster)).clusterAddrTable[cluster]) if cluster else set()
    topics = await admin.session.topics()
    rows: list[dict[str, Any]] = []
    for topic, route in zip(topics, await in_parallel(topics, admin.session.route), strict=True):
        if route is not None and (not cluster or members & {broker.brokerName for broker in route.brokerDatas}):
            rows.append(
                {
                    "topic": topic,
                    "kind": "logical" if route.logical_queues else topic_kind(topic),
                    "read_queues": route.logical_queues or sum(each.readQueueNums for each in route.queueDatas),
                    "write_queues": route.logical_queues or sum(each.writeQueueNums for each in route.queueDatas),
                    "brokers": sorted(each.brokerName for each in route.queueDatas),
                }
            )
    if as_json:
        print_json(rows)
    else:
        cells = [list((row | {"brokers": " ".join(row["brokers"])}).values()) for row in rows]
        print_table(["topic", "kind", "read", "write", "brokers"], cells)
    await admin.session.require_all(cluster)


@click.command("topicRoute")
@namesrv_option
@click.option("-t", "--topic", required=True)
@json_option
@with_admin
async def topic_route(admin: Admin, topic: str, as_json: bool) -> None:
    """Show a topic's brokers and queues."""
    route = await known_route(admin.session, topic)
    if as_json:
        print_json(msgspec.to_builtins(route, str_keys=True))
        return
    brokers = {broker.brokerName: broker for broker in route.brokerDatas}
    rows = []
    for queues in sorted(route.queueDatas, key=lambda q: q.brokerName):
        broker = brokers.get(queues.brokerName)
        cluster = broker.cluster if broker else ""
        counts = [queues.readQueueNums, queues.writeQueueNums, permission_text(queues.perm)]
        for number, address in sorted(broker.brokerAddrs.items()) if broker else []:
            rows.append([cluster, queues.brokerName, *counts, number, address])
    print_table(["cluster", "broker", "read", "write", "permission", "id", "address"], rows)


@click.command("updateTopic")
@namesrv_option
@click.option("-t", "--topic", required=True)
@cluster_option
@broker_option
@click.option("-r", "--read-queues", type=click.IntRange(1, 65535), default=8, show_default=True)
@click.option("-w", "--write-queues", type=click.IntRange(1, 65535), default=8, show_default=True)
@click.option("-p", "--perm", type=click.Choice(["2", "4", "6"]), default="6", help="2 write, 4 read, 6 both.")
@click.option("-o", "--order", is_flag=True, help="Mark the topic as ordered.")
@click.option("-a", "--attributes", default="", metavar="+NAME=VALUE,-NAME", help="Attributes to set or remove.")
@click.option("--hide-unread", is_flag=True, help="Remove queues even if they have unread messages.")
@json_option
@with_admin
async def update_topic(
    admin: Admin,
    topic: str,
    cluster: str | None,
    broker: str | None,
    perm: str,
    order: bool,
    hide_unread: bool,
    as_json: bool,
    **settings: Any,
) -> None:
    """Create a topic or change its queues.

    By default, the change applies to every replica group in the cluster.
    """
    targets = await leaders(admin.session, cluster, broker)
    writable = [name for name in targets if int(perm) & PERM_WRITE and ":" not in name and name != topic]
    for name in sorted(set(writable) - set(await not_drained(admin.session, writable))):
        advice = f"run trimq broker drain {name} again before you stop it"
        echo(f"warning: {name} is drained, but will accept messages for {topic}: {advice}", err=True)
    change = admin.put_topic(
        topic, perm=int(perm), ordered=order, force=hide_unread, cluster=cluster, broker=broker, **settings
    )
    await report_change(topic, change, as_json)


@click.command("updateTopicPerm")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-p", "--perm", type=click.Choice(["2", "4", "6"]), required=True, help="2 write, 4 read, 6 both.")
@cluster_option
@broker_option
@json_option
@with_admin
async def update_perm(
    admin: Admin, topic: str, perm: str, cluster: str | None, broker: str | None, as_json: bool
) -> None:
    """Set a topic's read and write permission without changing its queues."""
    await report_change(topic, admin.update_topic(topic, perm=int(perm), cluster=cluster, broker=broker), as_json)


async def _at_stake(admin: Admin, topic: str, cluster: str | None, broker: str | None) -> str:
    await admin.topic_info(topic, cluster=cluster, broker=broker)  # raises if the topic does not exist
    count = sum(each.messages for each in await admin.topic_queues(topic, cluster=cluster, broker=broker))
    names = ", ".join(await admin.topic_readers(topic, cluster=cluster, broker=broker)) or "none"
    return f"{topic} has {plural(count, 'message')}; consumer groups that read it: {names}"


@click.command("topicRetention")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("--age", metavar="TIME|off", help="Delete messages older than this, such as 30m or 2d.")
@click.option(
    "--queue-size",
    metavar="SIZE|off",
    help="Delete the oldest messages of a queue that exceeds this size, such as 500MiB.",
)
@cluster_option
@broker_option
@json_option
@with_admin
async def topic_retention(
    admin: Admin,
    topic: str,
    age: str | None,
    queue_size: str | None,
    cluster: str | None,
    broker: str | None,
    as_json: bool,
) -> None:
    """Show or set a topic's retention by age and size.

    Messages over a limit are deleted, whether or not they were consumed.
    """
    if age is not None or queue_size is not None:
        change = admin.set_retention(topic, age=age, queue_size=queue_size, cluster=cluster, broker=broker)
        await report_change(topic, change, as_json)
        return
    print_retention(await admin.topic_info(topic, cluster=cluster, broker=broker), as_json)


@click.command("purgeTopic")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("--before", metavar="TIME", help="Delete only messages stored before this time.")
@cluster_option
@broker_option
@yes_option
@json_option
@with_admin
async def purge_topic(
    admin: Admin, topic: str, before: str | None, cluster: str | None, broker: str | None, yes: bool, as_json: bool
) -> None:
    """Delete a topic's messages but keep the topic.

    Lists the topic's consumer groups and asks for confirmation.
    """
    limit = None if before is None else read_time(before, "--before")
    if not yes:
        which = "All messages" if limit is None else f"Messages stored before {utc(to_ms(limit))} UTC"
        confirm_deletion(
            await _at_stake(admin, topic, cluster, broker),
            f"{which} will be deleted, whether or not they were consumed.",
        )
    await report_change(topic, admin.purge_topic(topic, before=limit, cluster=cluster, broker=broker), as_json)


@click.command("deleteTopic")
@namesrv_option
@click.option("-t", "--topic", required=True)
@cluster_option
@broker_option
@yes_option
@json_option
@with_admin
async def delete_topic(
    admin: Admin, topic: str, cluster: str | None, broker: str | None, yes: bool, as_json: bool
) -> None:
    """Delete a topic with its messages and consumer offsets.

    Lists the topic's consumer groups and asks for confirmation.
    """
    if not yes:
        confirm_deletion(await _at_stake(admin, topic, cluster, broker))
    await report_change(topic, admin.delete_topic(topic, cluster=cluster, broker=broker), as_json, done="deleted")


@click.command("allocateMQ")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-i", "--members", "--ipList", required=True, help="Client ids, separated by commas.")
@json_option
@with_admin
async def allocate(admin: Admin, topic: str, members: str, as_json: bool) -> None:
    """Show how the default strategy would assign queues to consumers."""
    route = await known_route(admin.session, topic)
    queues = [Queue(topic, LOGICAL_GROUP, n) for n in range(route.logical_queues)] or sorted(
        Queue(topic, each.brokerName, n) for each in route.queueDatas for n in range(each.readQueueNums)
    )
    names = sorted({name for part in members.split(",") if (name := part.strip())})
    found = {name: Averagely().allocate(queues, names, name) for name in names}
    if as_json:
        print_json({name: [{"broker": q.group, "queue": q.id} for q in own] for name, own in found.items()})
    else:
        print_table(["member", "broker", "queue"], [[name, q.group, q.id] for name, own in found.items() for q in own])


@click.command("topicStatus")
@namesrv_option
@click.option("-t", "--topic", required=True)
@click.option("-c", "--cluster", help="Show only brokers in this cluster.")
@json_option
@with_admin
async def topic_status(admin: Admin, topic: str, cluster: str | None, as_json: bool) -> None:
    """Show each queue's offsets and the time of its last message."""
    await known_route(admin.session, topic)
    queues = await admin.topic_queues(topic, cluster=cluster)
    rows = [[each.queue.group, each.queue.id, each.first, each.end, utc(each.last_ms)] for each in queues]
    if as_json:
        print_json([dict(zip(("broker", "queue", "min", "max", "last_update"), row, strict=True)) for row in rows])
        return
    print_table(["broker", "queue", "min offset", "max offset", "last message (UTC)"], rows)
    echo(f"{topic} has {plural(sum(each.messages for each in queues), 'message')}")


@click.command("topicClusterList")
@namesrv_option
@click.option("-t", "--topic", required=True)
@json_option
@with_admin
async def topic_clusters(admin: Admin, topic: str, as_json: bool) -> None:
    """List the clusters that have a topic."""
    clusters = sorted({broker.cluster for broker in (await known_route(admin.session, topic)).brokerDatas})
    if as_json:
        print_json(clusters)
    else:
        echo(*clusters)
