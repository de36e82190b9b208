"""`trimq admin group`: create and list replica groups, and change their members, leader and replication strategy.

Each command finds the group's replicas through the name servers and uses the first one that responds.

- `create`: add a new replica group to running broker processes.
- `transfer`: transfer leadership to another replica.
- `add-replica`, `promote-learner`, `remove-replica`: change the membership. To replace a replica, add the new one (it
  copies the log as a learner), promote it, then remove the old one. Only a replica that keeps its name after a disk
  replacement must be removed first.
- `set-strategy`, `promote`: switch a running group to another replication strategy, or promote a slave to master.
- `trust-log`: accept a suspect log that no other replica can verify.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import click

from trimq.admin.api import Admin
from trimq.cli import CommandEntry, LazyGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table
from trimq.cli.shared import broker as shared

__all__ = [
    "add_replica",
    "command",
    "create",
    "group_option",
    "list_groups",
    "promote",
    "promote_learner",
    "remove_replica",
    "set_strategy",
    "transfer",
    "trust_log",
]


group_option: Callable[[Any], Any] = click.option(
    "-g", "--group", required=True, metavar="NAME", help="Replica group (brokerName)."
)


@click.command("create")
@namesrv_option
@click.option("-g", "--group", required=True, metavar="NAME", help="Name of the new replica group (brokerName).")
@click.option(
    "--on", "hosts", required=True, multiple=True, metavar="HOST:PORT",
    help="Client address of any replica in a broker process that should host the group. Repeat for each process.",
)  # fmt: skip
@click.option("--preferred", default="", metavar="NODE", help="Node id of the preferred leader.")
@json_option
@with_admin
async def create(admin: Admin, group: str, hosts: tuple[str, ...], preferred: str, as_json: bool) -> None:
    """Create a replica group in running broker processes.

    Each process opens an empty replica that shares its peer listener and persists across restarts. The group forms once
    all replicas are open. Processes on other machines accept this command only from the addresses in their
    adminAllowFrom.
    """
    await shared.create(admin, group, hosts, preferred, as_json)


@click.command("transfer")
@namesrv_option
@group_option
@click.option(
    "-t", "--to", "node", default="", metavar="NODE", help="Node id of the new leader.  [default: the best candidate]"
)
@json_option
@with_admin
async def transfer(admin: Admin, group: str, node: str, as_json: bool) -> None:
    """Transfer a replica group's leadership to another replica.

    The transfer takes tens of milliseconds and loses no messages.
    """
    await admin.transfer_leader(group, node)
    shared.print_transfer(group, node or None, as_json)


@click.command("list")
@namesrv_option
@click.option("-g", "--group", help="Show only this replica group.")
@json_option
@with_admin
async def list_groups(admin: Admin, group: str | None, as_json: bool) -> None:
    """List replica groups with each replica's role and lag.

    Exits with status 1 if a replica's state is unknown.
    """
    views = await admin.replica_groups(group)
    rows = [row for view in views for row in shared.replica_rows(view)]
    if as_json:
        print_json([asdict(row) for row in rows])
    else:
        _print_rows(rows)
    shared.require_observed(views)
    if apache := [view.name for view in views if view.is_apache]:
        fail(f"the state of {', '.join(apache)} is unknown: Apache RocketMQ brokers do not report it, use clusterList")


def _print_rows(rows: list[shared.ReplicaRow]) -> None:
    def progress_of(row: shared.ReplicaRow) -> list[int | None]:
        return [None] * 3 if row.role == "unknown" else [row.term, row.last, row.behind_bytes]

    print_table(
        ["group", "strategy", "node", "kind", "role", "term", "last", "lag", "address"],
        [[r.group, r.strategy, r.node, r.kind, r.role, *progress_of(r), r.address] for r in rows],
    )
    for r in rows:
        if r.detail:
            echo(f"{r.group} {r.node}: {r.detail}")


wait_option = click.option(
    "--wait", "wait_s", type=click.FloatRange(min=0), default=30.0, show_default=True, metavar="SECONDS",
    help="How long to wait for an election, or for a learner to catch up.",
)  # fmt: skip
node_option = click.option(
    "-r", "--replica", "node", required=True, metavar="NODE", help="Node id of the replica, such as n1."
)


@click.command("add-replica")
@namesrv_option
@group_option
@click.option("-a", "--address", required=True, metavar="HOST:PORT", help="Client address of the new replica.")
@click.option(
    "--rank",
    type=int,
    default=-1,
    help="Rank among the preferred leaders, 0 first.  [default: from the replica's configuration]",
)
@wait_option
@json_option
@with_admin
async def add_replica(admin: Admin, group: str, address: str, rank: int, wait_s: float, as_json: bool) -> None:
    """Add a replica as a learner.

    First start its broker with the group's brokerName, an empty store, and dLegerPeers listing itself and the current
    members. It waits to be added, then copies the log. Use promote-learner to make it a voter.
    """
    await shared.report_members(group, admin.add_replica(group, address, rank=rank, wait=wait_s), as_json)


@click.command("promote-learner")
@namesrv_option
@group_option
@node_option
@wait_option
@json_option
@with_admin
async def promote_learner(admin: Admin, group: str, node: str, wait_s: float, as_json: bool) -> None:
    """Promote a learner to a voter once it has caught up."""
    await shared.report_members(group, admin.promote_learner(group, node, wait=wait_s), as_json)


@click.command("remove-replica")
@namesrv_option
@group_option
@node_option
@click.option("--maintenance", is_flag=True, help="Allow fewer than three voters to remain, for maintenance.")
@wait_option
@json_option
@with_admin
async def remove_replica(admin: Admin, group: str, node: str, maintenance: bool, wait_s: float, as_json: bool) -> None:
    """Remove a voter or a learner.

    If it is the leader, it transfers leadership. Its broker can be stopped afterwards. To add the node again, give it
    an empty store and use add-replica.
    """
    await shared.report_members(group, admin.remove_replica(group, node, maintenance=maintenance, wait=wait_s), as_json)


@click.command("set-strategy")
@namesrv_option
@group_option
@click.option("-s", "--strategy", required=True, type=click.Choice(["raft", "sync", "async"]))
@click.option(
    "--required",
    type=click.IntRange(min=0),
    default=0,
    help="For sync, the number of replicas that must store each entry.",
)
@json_option
@with_admin
async def set_strategy(admin: Admin, group: str, strategy: str, required: int, as_json: bool) -> None:
    """Switch a running replica group to another replication strategy."""
    await admin.set_strategy(group, strategy, required=required)
    if as_json:
        print_json({"group": group, "strategy": strategy})
    else:
        echo(f"{group}: strategy {strategy}")


@click.command("promote")
@namesrv_option
@group_option
@click.option("-r", "--replica", "node", required=True, metavar="NODE", help="Slave to promote.")
@click.option("--force", is_flag=True, help="Promote it even if it may be missing acknowledged messages.")
@json_option
@with_admin
async def promote(admin: Admin, group: str, node: str, force: bool, as_json: bool) -> None:
    """Promote a slave of a master-slave replica group to master."""
    may_lose = await admin.promote_master(group, node, force=force)
    if as_json:
        print_json({"group": group, "master": node, "may_lose": may_lose})
    else:
        echo(f"{group}: {node} is now the master", *([f"possible data loss: {may_lose}"] if may_lose else []))


@click.command("trust-log")
@namesrv_option
@group_option
@click.option("-r", "--replica", "node", required=True, metavar="NODE", help="Node id of the replica, such as n1.")
@click.option(
    "-a",
    "--address",
    default="",
    metavar="HOST:PORT",
    help="Client address of the replica, if it is not registered with a name server.",
)
@click.option("--accept-loss", is_flag=True, help="Accept the possible loss of data.")
@json_option
@with_admin
async def trust_log(admin: Admin, group: str, node: str, address: str, accept_loss: bool, as_json: bool) -> None:
    """Allow a suspect replica to vote and lead with its current log.

    Use this only if a replica group cannot elect a leader because too many replicas are suspect or permanently lost. A
    replica that later returns with the discarded entries does not participate until you run this command for it too,
    which makes it adopt the group's log. Without --accept-loss, nothing is changed and the error describes what may be
    lost.
    """
    await shared.trust_log(admin, group, node, address, accept_loss, as_json)


command = LazyGroup(
    name="group",
    help="Manage replica groups (one per brokerName), their members and leaders. Run changes on one of the group's "
    "machines.",
    entries={
        "list": CommandEntry(
            "trimq.cli.admin.group:list_groups", "List replica groups with each replica's role and lag."
        ),
        "create": CommandEntry("trimq.cli.admin.group:create", "Create a replica group in running brokers."),
        "remove": CommandEntry("trimq.cli.admin.spread:remove", "Remove a drained replica group."),
        "drain": CommandEntry("trimq.cli.admin.spread:drain", "Drain a replica group so that it can be removed."),
        "sync": CommandEntry("trimq.cli.admin.catalog:sync", "Copy missing accounts and settings between groups."),
        "add-replica": CommandEntry("trimq.cli.admin.group:add_replica", "Add a replica as a learner."),
        "promote-learner": CommandEntry("trimq.cli.admin.group:promote_learner", "Promote a learner to a voter."),
        "remove-replica": CommandEntry("trimq.cli.admin.group:remove_replica", "Remove a voter or a learner."),
        "transfer": CommandEntry("trimq.cli.admin.group:transfer", "Transfer leadership to another replica."),
        "set-strategy": CommandEntry(
            "trimq.cli.admin.group:set_strategy", "Switch replication to raft, sync or async."
        ),
        "trust-log": CommandEntry("trimq.cli.admin.group:trust_log", "Accept a suspect replica's log as it is."),
        "promote": CommandEntry("trimq.cli.admin.group:promote", "Promote a slave to master."),
    },
)
