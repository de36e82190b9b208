"""`trimq admin group`: create and list replica groups, change their members, leader and replication strategy.

Each command finds the group's replicas through the name servers and asks whichever of them answers.

- `create`: running broker processes take a new group.
- `transfer`: hand leadership to another replica.
- `add-replica`, `promote-learner`, `remove-replica`: change the members. A replica is replaced in this order: add the
  new one (it copies the log as a learner), promote it, remove the old one. Only a replica whose disk was replaced under
  its old name has to be removed first.
- `set-strategy`, `promote`: move a live group to another replication strategy; make a slave the master.
- `trust-log`: the operator's word for a suspect log that no other replica can judge.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict, dataclass
from typing import Any

import click

from trimq.admin.api import Admin
from trimq.admin.replica_groups import (
    GroupReport,
    Membership,
    is_unsupported,
)
from trimq.cli import CommandEntry, LazyGroup
from trimq.cli.admin.common import (
    with_admin,
)
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, print_table, progress
from trimq.typed_values import name_servers
from trimq.wire.body.group import ReplicaStatus

__all__ = [
    "add_replica",
    "command",
    "create",
    "group_option",
    "list_groups",
    "promote",
    "promote_learner",
    "remove_replica",
    "replica_rows",
    "require_observed",
    "set_strategy",
    "transfer",
    "trust_log",
]


group_option: Callable[[Any], Any] = click.option(
    "-g", "--group", required=True, metavar="NAME", help="The replica group (brokerName)."
)


def require_observed(views: Iterable[GroupReport]) -> None:
    """End the command with status 1 if the state of any replica is unknown."""
    reasons: dict[str, list[str]] = {}
    for view in views:
        for address, error in view.errors.items():
            if not is_unsupported(error):
                reasons.setdefault(view.refusals.get(address, "no response"), []).append(f"{view.name} at {address}")
        for node, replica in (view.replicas or {}).items():
            if not replica.addr:
                reasons.setdefault("its address is not known", []).append(f"{node} of {view.name}")
    if reasons:
        fail("; ".join(f"the state of {', '.join(places)} is unknown: {why}" for why, places in reasons.items()))


@click.command("create")
@namesrv_option
@click.option("-g", "--group", required=True, metavar="NAME", help="The new group (brokerName).")
@click.option(
    "--on", "hosts", required=True, multiple=True, metavar="HOST:PORT",
    help="Client address of any replica of a broker process that shall take part; give it once for each.",
)  # fmt: skip
@click.option("--preferred", default="", metavar="NODE", help="Node id of the preferred leader.")
@json_option
@with_admin
async def create(admin: Admin, group: str, hosts: tuple[str, ...], preferred: str, as_json: bool) -> None:
    """Let running brokers take a new group.

    Each process opens an empty replica that shares its peer listener, remembers it for its next start, and the group
    forms when all have opened theirs. Processes on other machines take this only from where their adminAllowFrom says.
    """
    made = await admin.create_replica_group(group, name_servers(";".join(hosts)), preferred=preferred)
    if as_json:
        print_json({"group": group, "replicas": made})
    else:
        echo(*(f"{group}: {node} at {addr}" for node, addr in made.items()))


@click.command("transfer")
@namesrv_option
@group_option
@click.option("-t", "--to", "node", default="", metavar="NODE", help="Node id. Default: whoever is best placed.")
@json_option
@with_admin
async def transfer(admin: Admin, group: str, node: str, as_json: bool) -> None:
    """Hand leadership of a group to another replica. Takes some ten milliseconds; nothing is lost."""
    await admin.transfer_leader(group, node)
    if as_json:
        print_json({"group": group, "to": node or None})
    else:
        echo(f"{group}: leadership handed over" + (f" to {node}" if node else ""))


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """One replica."""

    group: str
    strategy: str
    node: str
    kind: str
    """`voter` or `learner`."""
    role: str
    term: int
    last: int
    behind_bytes: int | None
    """Against the leader's log; None while that is not known."""
    address: str
    peer: str
    uuid: str
    detail: str = ""
    """What is wrong with it, and what to do."""


@click.command("list")
@namesrv_option
@click.option("-g", "--group", help="Only this one.")
@json_option
@with_admin
async def list_groups(admin: Admin, group: str | None, as_json: bool) -> None:
    """Replica groups, their replicas, who leads and who lags. Exit status 1 if a replica's state is unknown."""
    views = await admin.replica_groups(group)
    rows = [row for view in views for row in replica_rows(view)]
    if as_json:
        print_json([asdict(row) for row in rows])
    else:
        _print_rows(rows)
    require_observed(views)
    if foreign := [view.name for view in views if view.foreign]:
        fail(f"the state of {', '.join(foreign)} is unknown: Apache's brokers do not report it, use clusterList")


def _print_rows(rows: list[ReplicaRow]) -> None:
    def progress_of(row: ReplicaRow) -> list[int | None]:
        return [None] * 3 if row.role == "unknown" else [row.term, row.last, row.behind_bytes]

    print_table(
        ["group", "strategy", "node", "kind", "role", "term", "last", "behind", "address"],
        [[r.group, r.strategy, r.node, r.kind, r.role, *progress_of(r), r.address] for r in rows],
    )
    for r in rows:
        if r.detail:
            echo(f"{r.group} {r.node}: {r.detail}")


def replica_rows(view: GroupReport) -> list[ReplicaRow]:
    if view.replicas is None:
        return [ReplicaRow(view.name, "?", "?", "", "unknown", 0, 0, None, addr, "", "") for addr in view.addresses]
    leader = view.replicas.get(view.leader) if view.leader else None
    return [
        ReplicaRow(
            view.name,
            view.strategy,
            node,
            "learner" if each.learner else "voter",
            _role(each),
            each.term,
            each.last,
            max(0, leader.lastPosition - each.lastPosition)
            if leader and leader.lastPosition and each.lastPosition
            else None,
            each.addr,
            each.peer,
            each.uuid,
            each.detail,
        )
        for node, each in sorted(view.replicas.items())
    ]


def _role(each: ReplicaStatus) -> str:
    if each.role == "leader" and not each.ready:
        return "leader (not ready)"
    return f"{each.role} (suspect)" if each.suspect else each.role


wait_option = click.option(
    "--wait", "wait_s", type=click.FloatRange(min=0), default=30.0, show_default=True, metavar="SECONDS",
    help="How long to try while only time is missing: an election, a learner that still catches up.",
)  # fmt: skip
node_option = click.option("-r", "--replica", "node", required=True, metavar="NODE", help="Its node id, as `n1`.")


@click.command("add-replica")
@namesrv_option
@group_option
@click.option("-a", "--address", required=True, metavar="HOST:PORT", help="Client address of the new replica.")
@click.option(
    "--rank", type=int, default=-1, help="Place among the preferred leaders, 0 first. Default: by its own file."
)
@wait_option
@json_option
@with_admin
async def add_replica(admin: Admin, group: str, address: str, rank: int, wait_s: float, as_json: bool) -> None:
    """Add a replica as a learner.

    Start its broker first, with the group's brokerName, an empty store and dLegerPeers that name itself and the present
    members: it then waits to be added. It copies the log; make it a voter with promote-learner.
    """
    await _report_members(group, admin.add_replica(group, address, rank=rank, wait=wait_s), as_json)


@click.command("promote-learner")
@namesrv_option
@group_option
@node_option
@wait_option
@json_option
@with_admin
async def promote_learner(admin: Admin, group: str, node: str, wait_s: float, as_json: bool) -> None:
    """Make a learner a voter, once it has caught up."""
    await _report_members(group, admin.promote_learner(group, node, wait=wait_s), as_json)


@click.command("remove-replica")
@namesrv_option
@group_option
@node_option
@click.option("--maintenance", is_flag=True, help="Two voters or fewer may be left, for the time of a maintenance.")
@wait_option
@json_option
@with_admin
async def remove_replica(admin: Admin, group: str, node: str, maintenance: bool, wait_s: float, as_json: bool) -> None:
    """Remove a voter or a learner. A leader that is removed hands over.

    Its broker may be stopped afterwards. To take the node back it needs an empty store: add-replica.
    """
    await _report_members(group, admin.remove_replica(group, node, maintenance=maintenance, wait=wait_s), as_json)


async def _report_members(group: str, change: Awaitable[Membership], as_json: bool) -> None:
    with progress("waiting for the group"):
        members = await change
    if as_json:
        print_json({"group": group, **asdict(members)})
    else:
        learners = f", learners {','.join(members.learners)}" if members.learners else ""
        echo(f"{group}: voters {','.join(members.voters)}{learners}")


@click.command("set-strategy")
@namesrv_option
@group_option
@click.option("-s", "--strategy", required=True, type=click.Choice(["raft", "sync", "async"]))
@click.option("--required", type=click.IntRange(min=0), default=0, help="sync: replicas that must hold an entry.")
@json_option
@with_admin
async def set_strategy(admin: Admin, group: str, strategy: str, required: int, as_json: bool) -> None:
    """Move a live group to another replication strategy."""
    await admin.set_strategy(group, strategy, required=required)
    if as_json:
        print_json({"group": group, "strategy": strategy})
    else:
        echo(f"{group}: strategy {strategy}")


@click.command("promote")
@namesrv_option
@group_option
@click.option("-r", "--replica", "node", required=True, metavar="NODE", help="The slave that becomes the master.")
@click.option("--force", is_flag=True, help="Also without proof that it holds every acknowledged message.")
@json_option
@with_admin
async def promote(admin: Admin, group: str, node: str, force: bool, as_json: bool) -> None:
    """Make a slave of a master-slave group its master."""
    may_lose = await admin.promote_master(group, node, force=force)
    if as_json:
        print_json({"group": group, "master": node, "may_lose": may_lose})
    else:
        echo(f"{group}: {node} is master", *([f"what may be lost: {may_lose}"] if may_lose else []))


@click.command("trust-log")
@namesrv_option
@group_option
@click.option("-r", "--replica", "node", required=True, metavar="NODE", help="The replica, as `n1`.")
@click.option("-a", "--address", default="", metavar="HOST:PORT", help="Its client address, if no name server has it.")
@click.option("--accept-loss", is_flag=True, help="What may be lost by it is given up.")
@json_option
@with_admin
async def trust_log(admin: Admin, group: str, node: str, address: str, accept_loss: bool, as_json: bool) -> None:
    """Let a suspect replica vote and lead with the log that it has.

    Only for a group that elects no leader because too many replicas are suspect or lost for good. A replica that comes
    back afterwards with what was given up takes no part: the same command makes it take its group's log. Without
    --accept-loss nothing is done: the refusal says what may be lost.
    """
    may_lose = await admin.trust_log(group, node, address=address, accept_loss=accept_loss)
    if as_json:
        print_json({"group": group, "trusted": node, "may_lose": may_lose})
    else:
        echo(f"{group}: the loss is accepted, {node} takes part again", f"what may be lost: {may_lose}")


command = LazyGroup(
    name="group",
    help="Replica groups (a brokerName each): who belongs to them, who leads. Run changes on a machine of the group.",
    entries={
        "list": CommandEntry("trimq.cli.admin.group:list_groups", "Groups, their replicas, who leads, who lags."),
        "create": CommandEntry("trimq.cli.admin.group:create", "Let running brokers take a new group."),
        "remove": CommandEntry("trimq.cli.admin.spread:remove", "Close a drained group; its processes go on."),
        "drain": CommandEntry("trimq.cli.admin.spread:drain", "Empty a group, so that it can be stopped for good."),
        "sync": CommandEntry(
            "trimq.cli.admin.catalog:sync", "Copy accounts and consumer groups that some groups lack."
        ),
        "add-replica": CommandEntry("trimq.cli.admin.group:add_replica", "Add a replica, as a learner."),
        "promote-learner": CommandEntry("trimq.cli.admin.group:promote_learner", "Make a learner a voter."),
        "remove-replica": CommandEntry("trimq.cli.admin.group:remove_replica", "Remove a voter or a learner."),
        "transfer": CommandEntry("trimq.cli.admin.group:transfer", "Hand leadership to another replica."),
        "set-strategy": CommandEntry("trimq.cli.admin.group:set_strategy", "Move a group to raft, sync or async."),
        "trust-log": CommandEntry("trimq.cli.admin.group:trust_log", "Take a suspect replica's log as it is."),
        "promote": CommandEntry("trimq.cli.admin.group:promote", "Make a slave the master."),
    },
)
