"""`trimq admin` commands for the servers themselves: which there are, figures, configuration, replication, what has
expired.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, astuple, dataclass
from functools import partial
from typing import Any, Literal

import click

from trimq.admin.api import Admin
from trimq.admin.replica_groups import GroupReport, statuses
from trimq.admin.session import (
    ReplicaAddress,
    all_groups,
    in_parallel,
    leaders,
)
from trimq.cli.admin.common import (
    broker_option,
    cluster_option,
    report_change,
    with_admin,
)
from trimq.cli.admin.group import require_observed
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table
from trimq.errors import BrokerError, TrimqError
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


_key: Callable[[Any], Any] = click.option("-k", "--key", "keys", multiple=True, help="Only this key. Repeatable.")
_cluster: Callable[[Any], Any] = click.option("-c", "--cluster", help="Only brokers of this cluster.")
_broker: Callable[[Any], Any] = click.option("-b", "--broker", help="Only this broker (name or address).")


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
    """Figures of each replica: rates, disk, how far its log goes."""
    await _tables(admin.replica_stats, await admin.replicas(cluster=cluster, broker=broker), keys, as_json)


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
    """The configuration in force at each replica."""
    await _tables(admin.replica_config, await admin.replicas(cluster=cluster, broker=broker), keys, as_json)


async def _tables(
    read: Callable[[str], Awaitable[Mapping[str, str]]],
    requested: list[ReplicaAddress],
    keys: tuple[str, ...],
    as_json: bool,
) -> None:
    """Print one table for each replica; status 1 if one of them does not respond."""

    async def one(replica: ReplicaAddress) -> Mapping[str, str] | TrimqError:
        try:
            found = await read(replica.address)
        except TrimqError as error:
            return error
        return {key: value for key, value in sorted(found.items()) if not keys or key in keys}

    reported = await in_parallel(requested, one)
    responses = [
        (replica, table)
        for replica, table in zip(requested, reported, strict=True)
        if not isinstance(table, TrimqError)
    ]
    if as_json:
        if responses:
            print_json([{"broker": r.broker, "id": r.id, "address": r.address, "values": t} for r, t in responses])
    else:
        for replica, table in responses:
            echo(f"{replica.broker} {'' if replica.id is None else replica.id} ({replica.address})")
            print_table(["key", "value"], table.items())
    if failures := [str(table) for table in reported if isinstance(table, TrimqError)]:
        fail("; ".join(failures))
    missing = [key for key in keys if not any(key in table for _, table in responses)]
    if missing:
        fail(f"no broker has a key {', '.join(missing)}: without -k all are shown")


@click.command("updateBrokerConfig")
@namesrv_option
@cluster_option
@broker_option
@click.option("-k", "--key", required=True, help="Key of the configuration.")
@click.option("-v", "--value", required=True, help="Its new value; empty: what the broker's file says counts again.")
@json_option
@with_admin
async def update_config(
    admin: Admin, cluster: str | None, broker: str | None, key: str, value: str, as_json: bool
) -> None:
    """Change one key of running brokers, for all replicas of each; tells the value before and the one now."""
    await report_change(key, admin.set_broker_config(key, value, cluster=cluster, broker=broker), as_json)


@click.command("getNamesrvConfig")
@namesrv_option
@json_option
@with_admin
async def get_namesrv_config(admin: Admin, as_json: bool) -> None:
    """The configuration of a name server: of the first that answers, if -n names several."""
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
    """How far each replica follows its leader, as the leader sees it."""
    at = await (admin.session.leaders(cluster) if broker is None else leaders(admin.session, cluster, broker))
    reported = await admin.session.read_each(admin.replication, at)
    if as_json:
        print_json([{"broker": name, "address": at[name], **asdict(found)} for name, found in reported.items()])
        return
    for name, found in reported.items():
        echo(f"{name} ({at[name]}) {'leads' if found.leads else 'follows'}; its log ends at {found.end}")
        if found.replicas:
            print_table(["replica", "has", "behind", "in_sync"], map(astuple, found.replicas))


@click.command("getBrokerEpoch")
@namesrv_option
@_cluster
@_broker
@json_option
@with_admin
async def epochs(admin: Admin, cluster: str | None, broker: str | None, as_json: bool) -> None:
    """The terms of each replica's log, each with the bytes of the log that were written in it."""

    async def read(address: str) -> Mapping[str, str]:
        return {str(term): f"{it.start} to {it.stop}" for term, it in (await admin.replica_terms(address)).items()}

    await _tables(read, await admin.replicas(cluster=cluster, broker=broker), (), as_json)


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
    "Delete now what is older than the configuration keeps, whatever the hour.",
)
clean_queues = _upkeep(
    "cleanExpiredCQ",
    "queues",
    "Have RocketMQ's brokers delete queue files that outlived their messages; trimq's have none.",
)
clean_topics = _upkeep(
    "cleanUnusedTopic",
    "topics",
    "Have RocketMQ's brokers delete queue files of deleted topics; trimq's have none.",
)


def _write_permission(name: str, text: str, *, writable: bool) -> click.Command:
    @click.command(name, help=text)
    @namesrv_option
    @click.option("-b", "--broker", required=True, help="Name of the broker.")
    @json_option
    @with_admin
    async def command(admin: Admin, broker: str, as_json: bool) -> None:
        await report_change(broker, admin.set_writable(broker, writable), as_json)

    return command


wipe_write = _write_permission(
    "wipeWritePerm",
    "Have producers send nothing more to a broker: every name server takes its topics' write permission away.",
    writable=False,
)
add_write = _write_permission(
    "addWritePerm",
    "Let producers send to a broker again, after wipeWritePerm.",
    writable=True,
)


@dataclass(frozen=True, slots=True)
class ClusterRow:
    """One replica. Fields after `address` are None where the broker did not report them."""

    cluster: str
    broker: str
    id: int | None
    """None: a member of the group that is not registered now."""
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
@click.option("-c", "--cluster", help="Only this cluster.")
@json_option
@with_admin
async def cluster_list(admin: Admin, cluster: str | None, as_json: bool) -> None:
    """Brokers, who leads, how far each replica is.

    `last`, `commit` and `dispatched` are log indexes; a replica without an id is known to its group but not registered.
    Exit status 1 if a replica's state is unknown.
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
    """The replicas of a group as each tells of itself; only their addresses where nobody does (they are not ours)."""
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
        apache = view.foreign and isinstance(view.errors.get(address), BrokerError)
        rows.append(
            ClusterRow(broker.cluster, broker.brokerName, broker_id, address, role=None if apache else "unknown")
        )
    return rows
