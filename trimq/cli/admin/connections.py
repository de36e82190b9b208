"""`trimq admin` commands for connected clients: their addresses, versions and self-reported status."""

from __future__ import annotations

import click

from trimq.admin.api import Admin
from trimq.admin.times import utc
from trimq.cli.admin.common import broker_option, cluster_option, with_admin
from trimq.cli.output import json_option, namesrv_option, print_json, print_table
from trimq.cli.shared import members as shared
from trimq.errors import NoRoute

__all__ = ["consumer_connection", "consumer_status", "producer_connection", "producers"]


@click.command("consumerConnection")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-b", "--broker", help="Show only members connected to this broker.")
@json_option
@with_admin
async def consumer_connection(admin: Admin, group: str, broker: str | None, as_json: bool) -> None:
    """List a consumer group's connected members and their subscriptions."""
    await shared.list_members(admin, group, broker, as_json)


@click.command("producerConnection")
@namesrv_option
@click.option("-g", "--group", required=True, help="Producer group.")
@click.option("-t", "--topic", help="Show only members connected to this topic's brokers.")
@json_option
@with_admin
async def producer_connection(admin: Admin, group: str, topic: str | None, as_json: bool) -> None:
    """List a producer group's connected members."""
    members = await admin.producer_members(group, topic)
    if not members:
        route = await admin.session.route(topic) if topic else None
        brokers = sorted(each.brokerName for each in route.queueDatas) if route else await admin.session.leaders()
        raise NoRoute(
            f"no member of producer group {group} is connected to {', '.join(brokers)}",
            advice="producers connect on their first send; check the group name in the application",
        )
    if as_json:
        print_json([shared.member_fields(member) for member in members])
    else:
        shared.print_members(members)


@click.command("producer")
@namesrv_option
@cluster_option
@broker_option
@json_option
@with_admin
async def producers(admin: Admin, cluster: str | None, broker: str | None, as_json: bool) -> None:
    """List producer groups, their connected members and last heartbeats."""
    found = await admin.producers(cluster=cluster, broker=broker)
    names = ("group", "client", "host", "language", "heard")
    rows = [[each.group, each.client_id, each.host, each.language, utc(each.last_ms)] for each in found]
    if as_json:
        print_json([dict(zip(names, row, strict=True)) for row in rows])
    else:
        print_table([*names[:-1], "last heartbeat (UTC)"], rows)


@click.command("consumerStatus")
@namesrv_option
@click.option("-g", "--group", required=True, help="Consumer group.")
@click.option("-i", "--client", help="Show only this member, with details per queue.")
@click.option("-b", "--broker", help="Show only members connected to this broker.")
@click.option("-s", "--stack", "--jstack", "stacks", is_flag=True, help="Include stack traces.")
@json_option
@with_admin
async def consumer_status(
    admin: Admin, group: str, client: str | None, broker: str | None, stacks: bool, as_json: bool
) -> None:
    """Show the status that each member of a consumer group reports.

    Exits with status 1 if a member does not respond, or if the members' subscriptions differ, in which case some
    messages are never delivered.
    """
    await shared.show_status(admin, group, client, broker, stacks, as_json)
