"""Replica groups: their state, configuration and members."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from trimq.cli.output import echo, fail, print_json, print_table, progress
from trimq.errors import TrimqError
from trimq.typed_values import name_servers

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.replica_groups import GroupReport, Membership
    from trimq.admin.session import ReplicaAddress
    from trimq.wire.body.group import ReplicaStatus


__all__ = [
    "ReplicaRow",
    "create",
    "drain",
    "print_tables",
    "print_transfer",
    "remove",
    "replica_rows",
    "report_members",
    "require_observed",
    "sync",
    "trust_log",
]


def require_observed(views: Iterable[GroupReport]) -> None:
    """Exit with status 1 if the state of any replica is unknown."""
    from trimq.admin.replica_groups import is_unsupported

    reasons: dict[str, list[str]] = {}
    for view in views:
        for address, error in view.errors.items():
            if not is_unsupported(error):
                reasons.setdefault(view.refusals.get(address, "no response"), []).append(f"{view.name} at {address}")
        for node, replica in (view.replicas or {}).items():
            if not replica.addr:
                reasons.setdefault("its address is unknown", []).append(f"{node} of {view.name}")
    if reasons:
        fail("; ".join(f"the state of {', '.join(places)} is unknown: {why}" for why, places in reasons.items()))


@dataclass(frozen=True, slots=True)
class ReplicaRow:
    """The table row of one replica."""

    group: str
    strategy: str
    node: str
    kind: str
    """`voter` or `learner`."""
    role: str
    term: int
    last: int
    behind_bytes: int | None
    """The lag behind the leader's log, or None if it is unknown."""
    address: str
    peer: str
    uuid: str
    detail: str = ""
    """The replica's problem and its remedy, if any."""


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
            each.problem,
        )
        for node, each in sorted(view.replicas.items())
    ]


def _role(each: ReplicaStatus) -> str:
    if each.role == "leader" and not each.ready:
        return "leader (not ready)"
    return f"{each.role} (suspect)" if each.suspect else each.role


async def report_members(group: str, change: Awaitable[Membership], as_json: bool) -> None:
    with progress("waiting for the replica group"):
        members = await change
    if as_json:
        print_json({"group": group, **asdict(members)})
    else:
        learners = f", learners {','.join(members.learners)}" if members.learners else ""
        echo(f"{group}: voters {','.join(members.voters)}{learners}")


async def print_tables(
    read: Callable[[str], Awaitable[Mapping[str, str]]],
    requested: list[ReplicaAddress],
    keys: tuple[str, ...],
    as_json: bool,
) -> None:
    """Print one table per replica. Exit with status 1 if a replica does not respond."""
    from trimq.admin.session import in_parallel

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
        fail(f"unknown key {', '.join(missing)}: omit -k to list all keys")


async def create(admin: Admin, group: str, hosts: Sequence[str], preferred: str, as_json: bool) -> list[str]:
    """Create a replica group, and return the client addresses of its replicas."""
    made = await admin.create_replica_group(group, name_servers(";".join(hosts)), preferred=preferred)
    if as_json:
        print_json({"group": group, "replicas": made})
    else:
        echo(*(f"{group}: {node} at {addr}" for node, addr in made.items()))
    return list(made.values())


def print_transfer(group: str, leader: str | None, as_json: bool) -> None:
    if as_json:
        print_json({"group": group, "to": leader})
    else:
        echo(f"{group}: leadership transferred" + (f" to {leader}" if leader else ""))


async def drain(
    admin: Admin, group: str, to: Sequence[str], wait: float, force: bool, yes: bool, as_json: bool
) -> None:
    """Drain a replica group, or without `yes` only show the steps."""
    import trio

    logged_at = -float("inf")

    def notify(left: list[str]) -> None:
        nonlocal logged_at
        if trio.current_time() - logged_at >= 10:
            logged_at = trio.current_time()
            echo(f"waiting: {'; '.join(left)}", err=True)

    began = trio.current_time()
    show = (lambda _: None) if as_json else echo
    done = await admin.drain_replica_group(
        group, to, wait_s=wait, preview=not yes, force=force, on_step=show, on_wait=notify
    )
    left = done.left
    if as_json:
        print_json({"group": group, **asdict(done), "drained": yes and not left})
    elif not yes:
        echo(*[*(f"remaining: {each}" for each in left), "nothing was changed: pass --yes to apply"])
    elif not left:
        echo(f"{group} drained in {trio.current_time() - began:.1f} s: it can now be stopped or removed")
    if yes and left:
        fail(f"{group} is not drained, keep it running: {'; '.join(left)}")


async def remove(admin: Admin, group: str, force: bool, yes: bool, as_json: bool) -> None:
    """Remove a replica group, or without `yes` only show what would stay on disk."""
    stays = await admin.remove_replica_group(group, force=force, preview=not yes)
    if as_json:
        print_json({"group": group, "replicas": stays, "removed": yes})
    else:
        echo(*[*stays, f"removed replica group {group}" if yes else "nothing was changed: pass --yes to apply"])


async def sync(admin: Admin, cluster: str | None, as_json: bool) -> None:
    from trimq.admin.catalog import copy_catalog, summary
    from trimq.admin.session import leaders

    groups = await leaders(admin.session, cluster, None)
    added = await copy_catalog(admin.session, groups, groups)
    if as_json:
        print_json({group: None if new is None else [str(each) for each in new] for group, new in added.items()})
    else:
        echo(*(f"{group}: added {summary(new) or 'nothing'}" for group, new in added.items() if new is not None))
    if older := [group for group, new in added.items() if new is None]:
        fail(f"the version of {', '.join(older)} does not support the catalog: upgrade it")


async def trust_log(admin: Admin, group: str, node: str, address: str, accept_loss: bool, as_json: bool) -> None:
    may_lose = await admin.trust_log(group, node, address=address, accept_loss=accept_loss)
    if as_json:
        print_json({"group": group, "trusted": node, "may_lose": may_lose})
    else:
        echo(f"{group}: data loss accepted, {node} has rejoined", f"possible data loss: {may_lose}")
