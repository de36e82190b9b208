"""`trimq admin` commands for servers: listing, statistics, configuration, replication and cleanup."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, astuple, dataclass
from functools import partial
from typing import Any, Literal

import click

from trimq.admin.api import Admin
from trimq.admin.replica_groups import GroupReport, statuses
from trimq.admin.session import all_groups, in_parallel, leaders
from trimq.cli.admin.common import broker_option, cluster_option, report_change, with_admin
from trimq.cli.output import echo, json_option, namesrv_option, print_json, print_table
from trimq.cli.shared.broker import print_tables, require_observed
from trimq.errors import BrokerError
from trimq.wire.body.route import BrokerData

__all__ = [
    "add_write",
    "broker_status",
    "clean_queues",
    "clean_topics",
    "cluster_list",
    "delete_expired",
    "get_config",
    "get_namesrv_config",
    "ha_status",
    "update_config",
    "wipe_write",
]


_key: Callable[[Any], Any] = click.option("-k", "--key", "keys", multiple=True, help="Show only this key. Repeatable.")
_cluster: Callable[[Any], Any] = click.option("-c", "--cluster", help="Show only brokers in this cluster.")
_broker: Callable[[Any], Any] = click.option("-b", "--broker", help="Show only this broker (name or address).")


@click.command("brokerStatus")
@namesrv_option
@_cluster
@_broker
@_key
@json_option
@with_admin
async def broker_status(
    admin: Admin, cluster: str | None, broker: str | None, keys: tuple[str, ...], as_json: bool
) -> None:
    """Show each replica's rates, disk usage and log position."""
    await print_tables(admin.replica_stats, await admin.replicas(cluster=cluster, broker=broker), keys, as_json)


@click.command("getBrokerConfig")
@namesrv_option
@_cluster
@_broker
@_key
@json_option
@with_admin
async def get_config(
    admin: Admin, cluster: str | None, broker: str | None, keys: tuple[str, ...], as_json: bool
) -> None:
    """Show each replica's effective configuration."""
    await print_tables(admin.replica_config, await admin.replicas(cluster=cluster, broker=broker), keys, as_json)


@click.command("updateBrokerConfig")
@namesrv_option
@cluster_option
@broker_option
@click.option("-k", "--key", required=True, help="Configuration key.")
@click.option(
    "-v", "--value", required=True, help="New value. An empty value restores the one in the configuration file."
)
@json_option
@with_admin
async def update_config(
    admin: Admin, cluster: str | None, broker: str | None, key: str, value: str, as_json: bool
) -> None:
    """Change a setting of running brokers.

    The change applies to all replicas of each broker. Prints the old and new values.
    """
    await report_change(key, admin.set_broker_config(key, value, cluster=cluster, broker=broker), as_json)


@click.command("getNamesrvConfig")
@namesrv_option
@json_option
@with_admin
async def get_namesrv_config(admin: Admin, as_json: bool) -> None:
    """Show a name server's configuration.

    If -n lists several name servers, the first that responds is used.
    """
    found = await admin.namesrv_config()
    if as_json:
        print_json(found)
    else:
        print_table(["key", "value"], sorted(found.items()))


@click.command("haStatus")
@namesrv_option
@_cluster
@_broker
@json_option
@with_admin
async def ha_status(admin: Admin, cluster: str | None, broker: str | None, as_json: bool) -> None:
    """Show each follower's replication lag, as reported by its leader."""
    at = await (admin.session.leaders(cluster) if broker is None else leaders(admin.session, cluster, broker))
    reported = await admin.session.read_each(admin.replication, at)
    if as_json:
        print_json([{"broker": name, "address": at[name], **asdict(found)} for name, found in reported.items()])
        return
    for name, found in reported.items():
        echo(f"{name} ({at[name]}): {'leader' if found.leads else 'follower'}, log ends at {found.end}")
        if found.replicas:
            print_table(["replica", "position", "lag (bytes)", "in sync"], map(astuple, found.replicas))


@click.command("getBrokerEpoch")
@namesrv_option
@_cluster
@_broker
@json_option
@with_admin
async def epochs(admin: Admin, cluster: str | None, broker: str | None, as_json: bool) -> None:
    """Show the byte range of each term in each registered replica's log."""

    async def read(address: str) -> Mapping[str, str]:
        return {str(term): f"{it.start} to {it.stop}" for term, it in (await admin.replica_terms(address)).items()}

    await print_tables(read, await admin.replicas(cluster=cluster, broker=broker), (), as_json)


def _upkeep(name: str, what: Literal["log", "queues", "topics"], text: str) -> click.Command:
    @click.command(name, help=text)
    @namesrv_option
    @cluster_option
    @broker_option
    @json_option
    @with_admin
    async def command(admin: Admin, cluster: str | None, broker: str | None, as_json: bool) -> None:
        await report_change(name, admin.clean_up(what, cluster=cluster, broker=broker), as_json)

    return command


delete_expired = _upkeep(
    "deleteExpiredCommitLog",
    "log",
    "Delete log segments that are past retention now, regardless of the configured deletion hour.",
)
clean_queues = _upkeep(
    "cleanExpiredCQ",
    "queues",
    "Drop the expired mapping items of logical queues, or on Apache RocketMQ brokers delete expired queue files.",
)
clean_topics = _upkeep(
    "cleanUnusedTopic",
    "topics",
    "Delete the queue files of deleted topics on Apache RocketMQ brokers. trimq brokers have no such files.",
)


def _write_permission(name: str, text: str, *, writable: bool) -> click.Command:
    @click.command(name, help=text)
    @namesrv_option
    @click.option("-b", "--broker", required=True, help="Broker name.")
    @json_option
    @with_admin
    async def command(admin: Admin, broker: str, as_json: bool) -> None:
        await report_change(broker, admin.set_writable(broker, writable), as_json)

    return command


wipe_write = _write_permission(
    "wipeWritePerm",
    "Stop producers from sending to a broker, by removing the write permission from its topics on every name server.",
    writable=False,
)
add_write = _write_permission(
    "addWritePerm",
    "Restore the write permission that wipeWritePerm removed from a broker.",
    writable=True,
)


@dataclass(frozen=True, slots=True)
class ClusterRow:
    """One replica. Fields after `address` are None where the broker did not report them."""

    cluster: str
    broker: str
    id: int | None
    """None for a member of the replica group that is not currently registered."""
    address: str
    node: str | None = None
    role: str | None = None
    ready: bool | None = None
    term: int | None = None
    last: int | None = None
    commit: int | None = None
    dispatched: int | None = None


@click.command("clusterList")
@namesrv_option
@click.option("-c", "--cluster", help="Show only this cluster.")
@json_option
@with_admin
async def cluster_list(admin: Admin, cluster: str | None, as_json: bool) -> None:
    """List replicas with their roles and progress.

    `last`, `commit` and `dispatched` are log indexes. A replica without an id is a member of its replica group but is
    not registered. Exits with status 1 if a replica's state is unknown.
    """
    brokers = all_groups(await admin.session.cluster(cluster), cluster)
    views = await in_parallel(brokers, partial(statuses, admin.session))
    rows = [row for broker, view in zip(brokers, views, strict=True) for row in _rows(broker, view)]
    if as_json:
        print_json([asdict(row) for row in rows])
    elif not rows:
        echo("no brokers are registered", err=True)
    else:
        for name in sorted({row.cluster for row in rows}):
            echo(name)
            print_table(
                ["broker", "id", "address", "node", "role", "term", "last", "commit", "dispatched"],
                [
                    [r.broker, r.id, r.address, r.node, _role(r), r.term, r.last, r.commit, r.dispatched]
                    for r in rows
                    if r.cluster == name
                ],
            )
    require_observed(views)


def _role(row: ClusterRow) -> str | None:
    if row.role == "leader" and row.ready is False:
        return "leader (not ready)"
    return row.role or ("master" if row.id == 0 else "slave")


def _rows(broker: BrokerData, view: GroupReport) -> list[ClusterRow]:
    """Return a row per replica. A replica that reports no status, such as Apache RocketMQ's, has only its address."""
    ids = {addr: broker_id for broker_id, addr in broker.brokerAddrs.items()}
    rows = [
        ClusterRow(
            broker.cluster,
            broker.brokerName,
            ids.pop(replica.addr, None),
            replica.addr,
            node,
            replica.role,
            *(
                (None, None, None, None, None)
                if replica.role == "unknown"
                else (replica.ready, replica.term, replica.last, replica.commit, replica.dispatched)
            ),
        )
        for node, replica in sorted((view.replicas or {}).items())
    ]
    for address, broker_id in sorted(ids.items()):
        apache = view.is_apache and isinstance(view.errors.get(address), BrokerError)
        rows.append(
            ClusterRow(broker.cluster, broker.brokerName, broker_id, address, role=None if apache else "unknown")
        )
    return rows
