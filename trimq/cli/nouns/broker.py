"""`trimq broker`: replica groups, with their state, configuration, leaders and members."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.admin.common import report_change, with_admin
from trimq.cli.nouns.common import broker_option, call, common_options, confirm_on_cluster, confirm_plan, dry_run_option
from trimq.cli.nouns.directory import directory_option, update_targets
from trimq.cli.output import (
    echo,
    fail,
    json_option,
    move_keys_option,
    print_fields,
    print_json,
    print_table,
    yes_option,
)
from trimq.cli.shared import broker as shared
from trimq.cli.shared import diverged
from trimq.cli.stores import recover
from trimq.errors import TrimqError

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.replica_groups import GroupReport

__all__ = ["command"]

_UP = ("leader", "follower", "learner", "candidate")

_name: Callable[[Any], Any] = click.argument("group", metavar="BROKER")
_node: Callable[[Any], Any] = click.argument("node")
_keys: Callable[[Any], Any] = click.option("-k", "--key", "keys", multiple=True, help="Show only this key. Repeatable.")
_wait: Callable[[Any], Any] = click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=30.0,
    metavar="SECONDS",
    help="How long to wait for an election, or for a learner to catch up.  [default: 30]",
)


@click.group("broker", cls=OrderedGroup, epilog="Replication strategies: trimq admin group -h.")
def command() -> None:
    """Replica groups: state, configuration, leaders and members.

    A BROKER is a replica group: one log, with a replica on each of its nodes. A NODE is a node id, such as n1. In a
    cluster without accounts, run changes on one of the group's machines.
    """


def _summary(report: GroupReport) -> dict[str, Any]:
    versions = {node: replica.version for node, replica in (report.replicas or {}).items()}
    return {
        "broker": report.name,
        "cluster": report.cluster,
        "strategy": report.strategy or None,
        "leader": report.leader,
        "home": report.directory and report.directory.home,
        "revision": report.directory and report.directory.revision,
        "replicas": [
            {
                "node": row.node,
                "role": row.role,
                "learner": row.kind == "learner",
                "address": row.address,
                "term": None if row.role == "unknown" else row.term,
                "lag_bytes": row.behind_bytes,
                "version": versions.get(row.node) or None,
                "problem": row.detail or None,
            }
            for row in shared.replica_rows(report)
        ],
    }


def _copy_text(summary: dict[str, Any]) -> str:
    if not summary["home"]:
        return "none" if summary["strategy"] else "unknown"
    whose = "home" if summary["home"] == summary["broker"] else f"from {summary['home']}"
    return f"revision {summary['revision']}, {whose}"


def _finish(reports: Sequence[GroupReport], as_json: bool) -> None:
    """Print the problems that replicas report, and fail if the state of any replica is unknown."""
    for report in () if as_json else reports:
        for node, replica in sorted((report.replicas or {}).items()):
            if replica.problem:
                echo(f"warning: {report.name} {node}: {replica.problem}", err=True)
    shared.require_observed(reports)
    if apache := [report.name for report in reports if report.is_apache]:
        fail(f"the state of {', '.join(apache)} is unknown: for Apache RocketMQ brokers, use trimq admin clusterList")


async def _report_omitted(admin: Admin, broker: str | None) -> None:
    """Warn of members that are down, which name servers do not list, and fail if their group has no leader."""
    if broker is not None and ":" in broker:
        return
    reports = await admin.replica_groups(broker)
    shared.require_observed(report for report in reports if not report.leader)
    for report in reports:
        for row in () if report.is_apache else shared.replica_rows(report):
            if row.role == "unknown":
                echo(f"warning: {report.name} {row.node} does not respond", err=True)


@command.command("list")
@common_options
def list_brokers(namesrv: str, as_json: bool) -> None:
    """List replica groups and their leaders.

    With several, also show the revision of each one's copy of the directory, and which is its home. Exits with status 1
    if a replica's state is unknown.
    """
    reports = call(namesrv, lambda admin: admin.replica_groups())
    summaries = [_summary(each) for each in reports]
    if as_json:
        print_json(summaries)
    elif summaries:
        has_directory = any(each["home"] for each in summaries)
        print_table(
            ["broker", "strategy", "leader", "replicas up", "version", *["directory"] * has_directory],
            [
                [
                    each["broker"],
                    each["strategy"] or "unknown",
                    each["leader"] or ("none" if each["strategy"] else "unknown"),
                    f"{sum(r['role'] in _UP for r in each['replicas'])} of {len(each['replicas'])}",
                    " ".join(sorted({r["version"] for r in each["replicas"] if r["version"]})),
                    *[_copy_text(each)] * has_directory,
                ]
                for each in summaries
            ],
        )
    else:
        echo("no brokers are registered", err=True)
    _finish(reports, as_json)


@command.command()
@_name
@common_options
def show(group: str, namesrv: str, as_json: bool) -> None:
    """Show each replica's role and replication lag."""
    reports = call(namesrv, lambda admin: admin.replica_groups(group))
    summary = _summary(reports[0])
    if as_json:
        print_json(summary)
    else:
        hidden = ("replicas",) if summary["home"] else ("replicas", "home", "revision")
        print_fields({name: value for name, value in summary.items() if name not in hidden})
        echo()
        print_table(
            ["node", "role", "address", "term", "lag (bytes)", "version"],
            [
                [r["node"], r["role"], r["address"], r["term"], r["lag_bytes"], r["version"]]
                for r in summary["replicas"]
            ],
        )
    _finish(reports, as_json)


@command.command()
@click.argument("broker", required=False)
@_keys
@common_options
@with_admin
async def stats(admin: Admin, broker: str | None, keys: tuple[str, ...], as_json: bool) -> None:
    """Show each replica's rates, disk usage and statistics."""
    await shared.print_tables(admin.replica_stats, await admin.replicas(broker=broker), keys, as_json)
    await _report_omitted(admin, broker)


@command.command()
@click.argument("broker", required=False)
@_keys
@common_options
@with_admin
async def config(admin: Admin, broker: str | None, keys: tuple[str, ...], as_json: bool) -> None:
    """Show each replica's configuration."""
    await shared.print_tables(admin.replica_config, await admin.replicas(broker=broker), keys, as_json)
    await _report_omitted(admin, broker)


@command.command("set")
@click.argument("key")
@click.argument("value")
@broker_option
@common_options
@with_admin
async def set_config(admin: Admin, key: str, value: str, broker: str | None, as_json: bool) -> None:
    """Change a configuration key of running brokers.

    The change survives restarts. An empty VALUE restores the one in the broker's file.

    \b
    Example:
      trimq broker set autoCreateTopicEnable false
    """
    await report_change(key, admin.set_broker_config(key, value, broker=broker), as_json)


@command.command()
@_name
@click.option("--to", "node", default="", metavar="NODE", help="The new leader.  [default: the best candidate]")
@common_options
def transfer(group: str, node: str, namesrv: str, as_json: bool) -> None:
    """Transfer leadership to another replica."""

    async def hand_over(admin: Admin) -> str | None:
        await admin.transfer_leader(group, node)
        return node or (await admin.replica_groups(group))[0].leader

    leader = call(namesrv, hand_over)
    shared.print_transfer(group, leader, as_json)


@command.command()
@_name
@common_options
def home(group: str, namesrv: str, as_json: bool) -> None:
    """Make a replica group the home of the directory.

    Changing a topic for the whole cluster needs the home. Use this if it is down for long. It need not
    respond, and follows the new home when it returns. A drain or a deletion of the home moves it by itself.
    """
    former = call(namesrv, lambda admin: admin.move_home(group))
    if as_json:
        print_json({"home": group, "former": former})
    else:
        echo(f"{group} is the home" + ("" if former == group else f", instead of {former}"))


@command.command("add-replica")
@_name
@click.argument("address", metavar="HOST:PORT")
@click.option("--rank", type=int, default=-1, metavar="N", help="Rank among the preferred leaders, 0 first.")
@_wait
@common_options
@with_admin
async def add_replica(admin: Admin, group: str, address: str, rank: int, wait_s: float, as_json: bool) -> None:
    """Add a replica as a non-voting learner.

    HOST:PORT is its client address. Start it first, with the group's brokerName, an empty store, and dLegerPeers
    listing itself and the current members. Afterwards, run promote-learner.
    """
    from trimq.admin.replica_settings import differences

    await shared.report_members(group, admin.add_replica(group, address, rank=rank, wait=wait_s), as_json)
    with suppress(TrimqError):  # it has been added, and doctor compares them too
        (_, own), (_, leader) = await admin.replica_status(address), await admin.replica_status(group)
        for difference in differences(own, leader):
            echo(f"warning: on that replica, {difference}", err=True)


@command.command("promote-learner")
@_name
@_node
@_wait
@common_options
@with_admin
async def promote_learner(admin: Admin, group: str, node: str, wait_s: float, as_json: bool) -> None:
    """Promote a learner to a voter once it has caught up."""
    await shared.report_members(group, admin.promote_learner(group, node, wait=wait_s), as_json)


@command.command("remove-replica")
@_name
@_node
@click.option("--maintenance", is_flag=True, help="Allow fewer than three voters to remain.")
@_wait
@yes_option
@common_options
def remove_replica(
    group: str, node: str, maintenance: bool, wait_s: float, yes: bool, namesrv: str, as_json: bool
) -> None:
    """Remove a replica from its group."""
    if not yes:
        confirm_on_cluster(f"Remove {node} from {group}", "A removed replica can rejoin only with an empty store.")
    call(
        namesrv,
        lambda admin: shared.report_members(
            group, admin.remove_replica(group, node, maintenance=maintenance, wait=wait_s), as_json
        ),
    )


command.add_command(recover)


@command.command("trust-log")
@_name
@_node
@click.option("--address", default="", metavar="HOST:PORT", help="Its client address, if no name server lists it.")
@click.option("--accept-loss", is_flag=True, help="Accept the possible loss of data.")
@common_options
@with_admin
async def trust_log(admin: Admin, group: str, node: str, address: str, accept_loss: bool, as_json: bool) -> None:
    """Allow a suspect replica to vote and lead with its current log.

    Use this only if no leader can be elected because too many replicas are suspect or permanently lost, to make a
    diverged replica adopt the group's log, to accept that a replica's oldest log files were deleted, or to give up the
    damaged range of a broker without replicas. Without --accept-loss, nothing is lost, and the error
    describes what would be.
    """
    await shared.trust_log(admin, group, node, address, accept_loss, as_json)


@command.group("diverged", cls=OrderedGroup)
def diverged_messages() -> None:
    """List and resend messages that a replica group lost.

    A replica that still has them saves them to a FILE in the diverged/ directory of its store.
    """


@diverged_messages.command("list")
@diverged.file_argument
@json_option
def list_diverged(file: Path, as_json: bool) -> None:
    """List the messages in FILE."""
    diverged.list_messages(file, as_json)


@diverged_messages.command()
@diverged.file_argument
@click.option("-b", "--broker", required=True, help="Replica group whose store contains FILE.")
@common_options
def resend(file: Path, broker: str, namesrv: str, as_json: bool) -> None:
    """Resend the messages in FILE to their queues.

    Messages keep their ids. They are not deduplicated, so each run stores them again.
    """
    diverged.resend(namesrv, file, broker, as_json)


@command.command()
@_name
@click.option(
    "--on",
    "hosts",
    required=True,
    multiple=True,
    metavar="HOST:PORT",
    help="Client address of a running broker process. Repeat for each replica.",
)
@click.option("--preferred", default="", metavar="NODE", help="The preferred leader.")
@directory_option
@common_options
def create(group: str, hosts: tuple[str, ...], preferred: str, directory: Path, namesrv: str, as_json: bool) -> None:
    """Create a replica group in running broker processes.

    Its metrics ports are added to prometheus.yml in --dir, or else printed. Existing topics do not use the new group
    until you run `trimq topic extend`, or `trimq topic spread` for logical queues.
    """
    added = call(namesrv, lambda admin: shared.create(admin, group, hosts, preferred, as_json))
    if not as_json:
        echo(
            f"To put an existing topic on it: trimq topic extend TOPIC --to {quote(group)}",
            "For a topic with logical queues: trimq topic spread TOPIC",
        )
    _update_targets(namesrv, directory, added=added)


def _update_targets(namesrv: str, directory: Path, *, added: Sequence[str] = (), removed: str = "") -> None:
    if call(namesrv, lambda admin: update_targets(admin, directory, added=added, removed=removed)):
        echo(f"updated the targets in {directory / 'prometheus' / 'prometheus.yml'}: reload Prometheus", err=True)


@command.command()
@_name
@click.option(
    "--to", multiple=True, metavar="BROKER", help="Replica group that takes over. Repeatable.  [default: all others]"
)
@click.option(
    "--wait",
    type=click.FloatRange(0),
    default=600.0,
    metavar="SECONDS",
    help="How long to wait for consumers to catch up.  [default: 600]",
)
@move_keys_option
@dry_run_option
@yes_option
@common_options
def drain(
    group: str, to: tuple[str, ...], wait: float, force: bool, dry_run: bool, yes: bool, namesrv: str, as_json: bool
) -> None:
    """Drain a replica group so that it can be deleted.

    New messages go to the other replica groups. Once every consumer group has consumed this group's messages, logical
    queues release them. Exits with status 1 if the drain is incomplete. Run it again to continue.
    """
    loss = "Once they are consumed, the messages of its logical queues cannot be read again."
    confirm_plan(
        namesrv,
        lambda admin, apply: shared.drain(admin, group, to, wait, force, apply, as_json),
        f"Drain {group}",
        loss,
        yes=yes,
        dry_run=dry_run,
        as_json=as_json,
    )


@command.command()
@_name
@click.option("--force", is_flag=True, help="Remove it even if it is not drained, or is permanently down.")
@directory_option
@dry_run_option
@yes_option
@common_options
def delete(group: str, force: bool, directory: Path, dry_run: bool, yes: bool, namesrv: str, as_json: bool) -> None:
    """Remove a drained replica group from the cluster.

    Its files stay on disk, and its processes keep serving their other replica groups. If it has plain topics, the
    command first waits until they have been idle for 35 s. Its metrics ports are removed from prometheus.yml in --dir.
    """
    loss = ["Its messages will no longer be readable, whether or not they were consumed."] * force
    confirm_plan(
        namesrv,
        lambda admin, apply: shared.remove(admin, group, force, apply, as_json),
        f"Remove {group}",
        *loss,
        yes=yes,
        dry_run=dry_run,
        as_json=as_json,
    )
    if not dry_run:
        _update_targets(namesrv, directory, removed=group)


@command.command()
@_name
@yes_option
@common_options
def forget(group: str, yes: bool, namesrv: str, as_json: bool) -> None:
    """Release the name of a replica group that is down.

    Run it when trimq doctor says so: if the name servers refuse other brokers under that name, disagree on whether it
    is down, or remember stores that it has lost for good. It stops no broker.
    """
    if not yes:
        confirm_on_cluster(
            f"Forget the replicas of {group} that are down or lost", "Other brokers may then take its name."
        )
    servers = call(namesrv, lambda admin: admin.forget_replica_group(group))
    if as_json:
        print_json({"group": group, "name_servers": servers})
    else:
        echo(f"{', '.join(servers)} forgot {group}" if servers else f"no name server reports {group} as down or lost")


@command.command()
@click.option("-c", "--cluster", help="Cluster name. Required if the name server has several clusters.")
@common_options
@with_admin
async def sync(admin: Admin, cluster: str | None, as_json: bool) -> None:
    """Copy missing accounts and settings between groups.

    Nothing is overwritten or deleted. All replica groups must be up.
    """
    await shared.sync(admin, cluster, as_json)
