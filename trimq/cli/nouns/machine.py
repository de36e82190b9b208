"""`trimq machine`: add, replace and remove the machines of a cluster, and maintain them."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from trimq.cli import OrderedGroup
from trimq.cli.nouns.common import call, common_options, confirm_on_cluster
from trimq.cli.nouns.directory import directory_of, directory_option, update_targets
from trimq.cli.output import echo, namesrv_option, print_json, print_table, yes_option
from trimq.cli.shared.broker import require_observed
from trimq.errors import BadRequest, NoRoute, TrimqError

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.machines import Machine, Machines
    from trimq.deploy.directory import ClusterDirectory

__all__ = ["command"]

_wait: Callable[[Any], Any] = click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="Fail if it is not done by then.  [default: no limit]",
)


@click.group("machine", cls=OrderedGroup)
def command() -> None:
    """Machines: add, replace, remove, maintenance.

    Each command acts on all replica groups of a machine, and refuses to endanger a majority. If it is interrupted, run
    it again. A MACHINE is a host, or a node id such as n1.
    """


class _Change:
    """One command's view of the cluster and of its directory."""

    def __init__(self, admin: Admin, path: Path) -> None:
        from trimq.admin.machines import Machines

        self.admin = admin
        self.machines: Machines = Machines(admin, echo)
        self._path = path
        self.has_new_servers = False

    def directory(self) -> ClusterDirectory:
        return directory_of(self.admin, self._path)

    async def find(self, name: str) -> Machine | None:
        """Return a member. The directory says where it is, because the log's address may be old or missing."""
        directory, found = self.directory(), await self.machines.find(name)
        node = directory.node_of(name) if found is None else found.node
        host = next((each for each in directory.hosts if node and directory.node_of(each) == node), None)
        if host is None:
            return found
        # Machines of different replica groups may have the same node id.
        candidates = [found] if found is not None else await self.machines.all()
        group = directory.group_of(host)
        own = next((each for each in candidates if each.node == node and each.is_in(group)), None)
        if own is None:
            return found
        if any(each.host == host and each.node != node for each in await self.machines.all()):
            return own  # the directory is from before a move
        if own.is_running and name == host and _are_other_addresses(host, own.host):
            raise BadRequest(f"{node} has moved from {host} to {own.host}", advice=f"if you mean it, write {node}")
        return dataclasses.replace(own, host=host)

    async def shared_groups(self, but: Sequence[str]) -> list[str]:
        """Return the replica groups that are on all machines, except perhaps these hosts, or that lack voters."""
        from trimq.admin.machines import VOTERS_MIN, groups_on_all

        machines = await self.machines.all()
        others = [machine for machine in machines if machine.host not in but] or machines
        shared = groups_on_all(others)
        # A recovery leaves a group with one voter, and the others may have grown again since.
        groups = [group for machine in others for group in machine.groups]
        shared |= {each.name for each in groups if len(each.voters) < VOTERS_MIN <= each.configured}
        if not shared:
            raise BadRequest("no replica group is on all machines: use trimq broker add-replica for each one")
        for name in sorted({each.name for each in groups} - shared):
            lacking = " ".join(machine.host for machine in others if not machine.is_in(name))
            echo(f"{name} is left out, because it is not on {lacking}: to put it on all, add those hosts too")
        return sorted(shared)

    async def existing(self, name: str) -> Machine:
        if (machine := await self.machines.find(name)) is None:
            raise NoRoute(f"{name} is not a machine of this cluster", advice="see trimq machine list")
        return machine

    async def add(self, hosts: Sequence[str], groups: Sequence[str], instead_of: Machine | None = None) -> None:
        directory, members = self.directory(), await self.machines.all()
        for member in members:
            if member.node in hosts and member.host != member.node:
                raise BadRequest(f"{member.node} is the node id of {member.host}, not a new host")
        if leaderless := sorted({each.name for member in members for each in member.groups if each.leader is None}):
            echo(f"{', '.join(leaderless)} has no leader, and cannot add a member until it has: see trimq doctor")
        for host in hosts:
            directory.add(host, directory.hosts, [member.node for member in members])
        for host in hosts:
            is_member = any(member.host == host for member in members)
            if not is_member and await self.machines.error_at(directory.client_address(host)):
                folder = shlex.quote(str(self._path / host))
                if await self._responds(directory.name_servers_of([host])):
                    echo(
                        f"{host} is running, but has no broker yet: if its log says that a store is fenced, follow that"
                    )
                echo(f"copy {folder} to {host}, and start it there: trimq node {folder}")
        for host in hosts:
            echo(f"waiting for {host}")
            address = await self.machines.wait_for_start(directory.client_address(host))
            node = (await self.admin.replica_status(address))[0].answeredBy
            if node != directory.node_of(host):
                raise BadRequest(
                    f"{host} runs as {node}, not {directory.node_of(host)}: start it from {self._path / host}"
                )
            await self.machines.join(address, groups, instead_of)
            await self._record(directory, list(dict.fromkeys([*directory.hosts, host])))

    async def _responds(self, name_servers: Sequence[str]) -> bool:
        for address in name_servers:
            with suppress(TrimqError):
                await self.admin.session.cluster_at(address)
                return True
        return False

    async def remove(self, name: str) -> None:
        directory = self.directory()
        if (machine := await self.find(name)) is not None:
            await self.machines.remove(machine)
        host = machine.host if machine is not None else self.listed(name)
        await self._record(directory, [each for each in directory.hosts if each != host], [host])
        echo(f"removed {name}: stop its node" if machine else f"{name} is no member: stop its node if it runs")
        echo(
            "its directory still has the cluster's secrets and its TLS key: erase it. If you cannot, change the "
            'secrets as "Authentication between brokers" in the manual describes, which takes rolling restarts'
        )

    def listed(self, name: str) -> str:
        """Return the host of a machine that is in no replica group any more, but still has its directory."""
        directory = self.directory()
        hosts = [*directory.hosts, *sorted(each.name for each in self._path.iterdir() if directory.node_of(each.name))]
        if host := next((each for each in hosts if name in (each, directory.node_of(each))), None):
            return host
        raise NoRoute(f"{name} is not a machine of this cluster", advice="see trimq machine list")

    async def _record(self, directory: ClusterDirectory, hosts: Sequence[str], removed: Sequence[str] = ()) -> None:
        members = await self.machines.all()  # this copy of the directory may be old, or from before a recovery
        known = [each.host for each in members if directory.node_of(each.host) == each.node and each.is_running]
        hosts = [host for host in dict.fromkeys([*hosts, *known]) if host not in removed]
        self.has_new_servers |= hosts != directory.hosts
        nodes = {machine.node for machine in members}
        added = [host for host in hosts if directory.node_of(host) in nodes or not directory.node_of(host)]
        await self.machines.register_with(directory.name_servers_of(added), directory.name_servers_of(removed))
        await update_targets(self.admin, self._path)
        directory.set_hosts(hosts)


def _are_other_addresses(*hosts: str) -> bool:
    """Return whether these are different IP addresses. A host name may stand for any."""
    try:
        return len({ip_address(host.strip("[]")) for host in hosts}) > 1
    except ValueError:
        return False


def _change(namesrv: str, directory: Path, wait_s: float | None, work: Callable[[_Change], Awaitable[None]]) -> None:
    async def run(admin: Admin) -> None:
        import anyio

        change = _Change(admin, directory)
        with anyio.move_on_after(wait_s) as limit:
            await change.machines.wait_for_routes()
            await work(change)
        if change.has_new_servers:
            _name_servers_changed(directory)
        if limit.cancelled_caught:
            raise NoRoute(f"not done after {wait_s:g} s", advice="run the command again to continue")

    call(namesrv, run)


def _name_servers_changed(directory: Path) -> None:
    echo(
        "The name servers have changed. The other nodes need no restart.",
        f"  1. Run again: . {shlex.quote(str(directory / 'admin.env'))}",
        "  2. Give its NAMESRV_ADDR to your applications and to the console.",
        "  3. Reload Prometheus.",
    )


@command.command("list")
@common_options
def list_machines(namesrv: str, as_json: bool) -> None:
    """List machines, and their role in each replica group."""
    from trimq.admin.machines import Machines

    machines = call(namesrv, lambda admin: Machines(admin).all())
    rows = [
        {
            "node": machine.node,
            "host": machine.host,
            "maintenance": any(group.maintenance == machine.node for group in machine.groups),
            "roles": {group.name: (group.replicas or {})[machine.node].role for group in machine.groups},
        }
        for machine in machines
    ]
    if as_json:
        print_json(rows)
    else:
        print_table(["node", "host", "replica groups"], [[row["node"], row["host"], _roles(row)] for row in rows])
    require_observed({group.name: group for machine in machines for group in machine.groups}.values())


def _roles(row: dict[str, Any]) -> str:
    roles = ", ".join(f"{group} {role}" for group, role in row["roles"].items())
    return f"{roles} (in maintenance)" if row["maintenance"] else roles


@command.command()
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@directory_option
@_wait
@namesrv_option
def add(hosts: tuple[str, ...], directory: Path, wait_s: float | None, namesrv: str) -> None:
    """Add machines to the cluster.

    It writes each one's directory, and waits until you have started its node. Each then joins the replica groups that
    all other machines have, and those that lack voters. Five machines tolerate two failures, but four only one.
    """

    async def work(change: _Change) -> None:
        from trimq.deploy.files import HOSTS_MAX, checked_hosts

        new = checked_hosts(hosts)
        if len({*change.directory().hosts, *new}) > HOSTS_MAX:
            raise BadRequest(f"a cluster can have at most {HOSTS_MAX} machines")
        await change.add(new, await change.shared_groups(but=new))

    _change(namesrv, directory, wait_s, work)


@command.command()
@click.argument("machine")
@click.option("--with", "host", metavar="HOST", help="The machine that takes its place.  [default: itself, emptied]")
@directory_option
@_wait
@namesrv_option
def replace(machine: str, host: str | None, directory: Path, wait_s: float | None, namesrv: str) -> None:
    """Replace a dead machine, or refill an empty disk.

    After a disk is replaced, start the node with its old configuration and no data, and run this without --with. That
    needs no directory from trimq init. With --with, the new machine is added as by `add`, and the old one is removed.
    """

    async def refill(change: _Change) -> None:
        await change.machines.refill(machine)

    async def exchange(new: str, change: _Change) -> None:
        from trimq.deploy.files import checked_hosts

        (new,) = checked_hosts([new])
        if (old := await change.find(machine)) is not None:
            if new == old.host:
                raise BadRequest(f"{new} is that machine: to refill its disk, leave out --with")
            if (member := await change.find(new)) is not None:  # also when an interrupted run is repeated
                echo(f"{member} is a member already, so it adds no machine")
            change.machines.check_removal(old, replaced=True)
            await change.add([new], [group.name for group in old.groups], old)
        else:  # an earlier run has removed it, or a recovery
            if change.listed(machine) == new:
                raise BadRequest(f"{new} is that machine, and no member: use trimq machine add")
            await change.add([new], await change.shared_groups(but=[new]))
        await change.remove(machine)

    _change(namesrv, directory, wait_s, refill if host is None else partial(exchange, host))


@command.command()
@click.argument("machines", nargs=-1, required=True, metavar="MACHINE...")
@directory_option
@_wait
@yes_option
@namesrv_option
def remove(machines: tuple[str, ...], directory: Path, wait_s: float | None, yes: bool, namesrv: str) -> None:
    """Remove machines from the cluster. At least three stay."""

    names: dict[str, str] = {}  # one for each machine

    async def check(change: _Change) -> None:
        change.directory()
        leaving = {}
        members = {name: await change.find(name) for name in machines}
        for name, found in sorted(members.items(), key=lambda each: bool(each[1] and each[1].is_healthy)):  # weak first
            if found is not None:
                leaving[found.node] = found
            names.setdefault(change.listed(name) if found is None else found.host or found.node, name)
        for each in leaving.values():
            change.machines.check_removal(each, also=leaving.keys())

    async def work(change: _Change) -> None:
        for name in names.values():
            await change.remove(name)

    _change(namesrv, directory, wait_s, check)
    if not yes:
        listed = (name if name == host else f"{name} ({host})" for host, name in names.items())
        confirm_on_cluster(f"Remove {', '.join(listed)}")
    _change(namesrv, directory, wait_s, work)


@command.command()
@click.argument("machine")
@click.option("--end", is_flag=True, help="Wait until it has caught up, and let it lead again.")
@_wait
@namesrv_option
def maintenance(machine: str, end: bool, wait_s: float | None, namesrv: str) -> None:
    """Make a machine safe to stop, or end that.

    It hands over all its leadership, and gets none back until --end. Only one machine can be in maintenance.
    """

    async def work(change: _Change) -> None:
        found = await change.existing(machine)
        await (change.machines.end_maintenance if end else change.machines.enter_maintenance)(found)
        echo(f"{found} is back in service" if end else f"{found} is in maintenance, and can be stopped")

    _change(namesrv, Path(), wait_s, work)
