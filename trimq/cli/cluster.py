"""`trimq cluster`: three nodes on this machine, for trying out replication and failures.

Every command but `up` finds the cluster through `DIR/cluster.json`. `deploy/run3.sh` installs trimq and calls this.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

import click
import trio
from click.core import ParameterSource

import trimq
from trimq.cli.connection import ignore_ca, use_context_of
from trimq.cli.drill import drill
from trimq.cli.output import INTERRUPTED, echo, fail, json_option, print_table, read_properties
from trimq.errors import TrimqError, first_cause
from trimq.remoting.client import login_of, open_remoting_client
from trimq.remoting.system import AnyioNetwork
from trimq.testing.cluster_deletion import delete_files, holds_cluster, holds_drill
from trimq.testing.local_cluster import DEFAULT_BASE_PORT, STATE_FILE, ClusterError, LocalCluster
from trimq.testing.status import ObservedGroup, name_server_responds, observe_after_elections, query, wait_ready

__all__ = ["command"]

DEFAULT_DIR = "~/.trimq/cluster"
START_TIMEOUT_S = 90.0
DEMO_TOPIC = "trimq-demo"
DEMO_MESSAGES = 1000
DEMO_TIMEOUT_S = 30.0
ACKNOWLEDGED_BY = {"raft": "a majority", "sync": "the master and a slave", "async": "the master"}


class _Commands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Default to the `up` command for `deploy/run3.sh`, which passes `--root` first."""
        at = 0
        while args[at : at + 1] == ["--root"]:
            at += 2
        if at and (at >= len(args) or (args[at].startswith("-") and args[at] not in ctx.help_option_names)):
            args = [*args[:at], "up", *args[at:]]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:  # Any: as in click
        try:
            return super().invoke(ctx)
        except BrokenPipeError:  # the reader (`| head`) closed the pipe; click exits quietly
            raise
        except (ClusterError, TrimqError, OSError) as error:
            echo(*f"trimq: {error}".splitlines(), err=True)  # may end with log lines
            ctx.exit(1)
        except KeyboardInterrupt:
            ctx.exit(INTERRUPTED)


@click.group("cluster", cls=_Commands)
@click.option("--root", type=click.Path(path_type=Path), hidden=True)
@click.pass_context
def command(ctx: click.Context, root: Path | None) -> None:
    """Run a name server and three replicated nodes on this machine.

    The cluster listens on loopback and keeps running in the background. For separate machines, see `trimq init`.
    """
    default = Path(DEFAULT_DIR).expanduser() if root is None else root.resolve() / ".run3"
    ctx.default_map = {name: {"directory": default} for name in command.commands}


_directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    show_default=True,
    help="Directory with the cluster's configuration, data and logs.",
)


def _with_cluster(function: Callable[..., None]) -> Callable[..., None]:
    """Pass the existing cluster in `--dir` as the first argument."""

    @_directory_option
    @click.option("--base-port", type=int, hidden=True)
    @wraps(function)
    def load(directory: Path, base_port: int | None, **options: object) -> None:
        function(_load(directory, base_port), **options)

    return load


def _load(directory: Path, base_port: int | None) -> LocalCluster:
    cluster = LocalCluster.load(directory)
    if base_port and base_port != cluster.layout.base_port:
        raise ClusterError(f"the cluster in {cluster.directory} has base port {cluster.layout.base_port}")
    _connect_to(cluster)
    return cluster


def _connect_to(cluster: LocalCluster) -> None:
    """Choose the login and the CA. The environment may be set up for another cluster, as by its `admin.env`."""
    use_context_of(cluster.namesrv_address)
    if os.environ.get("TRIMQ_CA") and not cluster.has_tls:
        echo("warning: ignoring TRIMQ_CA, since this cluster has no TLS: unset it for other commands", err=True)
        ignore_ca()


@command.command()
@_directory_option
@click.option(
    "--base-port",
    type=click.IntRange(0, 64_000),
    help=f"Name server port. The nodes use higher ports, and 0 picks free ones.  [default: {DEFAULT_BASE_PORT}]",
)
@click.option("--groups", type=click.IntRange(1, 20), default=3, show_default=True, help="Number of replica groups.")
@click.option(
    "--strategy",
    type=click.Choice(list(ACKNOWLEDGED_BY)),
    default="raft",
    show_default=True,
    help="Replication strategy: Raft, or master-slave (sync or async).",
)
@click.option(
    "--flush",
    type=click.Choice(["sync", "async"]),
    default="sync",
    show_default=True,
    help="Whether an acknowledgement waits for fsync.",
)
@click.option("--no-demo", is_flag=True, help=f"Do not send and consume {DEMO_MESSAGES:,} test messages.")
@click.option(
    "--set", "settings", multiple=True, metavar="KEY=VALUE", help="Broker setting for a new cluster. Repeatable."
)
@click.pass_context
def up(
    ctx: click.Context,
    directory: Path,
    base_port: int | None,
    groups: int,
    strategy: str,
    flush: str,
    no_demo: bool,
    settings: tuple[str, ...],
) -> None:
    """Start the cluster, or any of its nodes that are down."""
    extra = {key.strip(): value.strip() for key, value in read_properties(settings, "--set").items()}
    if not all(extra) or not all(extra.values()):
        fail("--set requires KEY=VALUE", 2)
    if (directory / STATE_FILE).exists():
        cluster = _load(directory, base_port)
        _check_unchanged(ctx, cluster, extra)
        if not any(map(cluster.running, cluster.processes)):
            cluster.pids.clear()
    else:
        port = DEFAULT_BASE_PORT if base_port is None else base_port
        cluster = LocalCluster.create(
            directory, base_port=port, groups=groups, strategy=strategy, flush=flush, extra=extra
        )
        for notice in cluster.notices:
            echo(f"trimq: {notice}", err=True)
        _connect_to(cluster)
    starting = [name for name in cluster.processes if not cluster.running(name)]
    cluster.start()
    try:
        observed = trio.run(_wait_until_up, cluster, not no_demo, starting)
    except (ClusterError, TrimqError):
        if starting:
            cluster.stop(*reversed(starting))
        raise
    _print_status(cluster, observed)
    _print_next_steps(ctx, cluster)


def _check_unchanged(ctx: click.Context, cluster: LocalCluster, extra: dict[str, str]) -> None:
    """Reject options that an existing cluster would ignore."""
    existing = {"groups": len(cluster.groups), "strategy": cluster.strategy, "flush": cluster.flush}
    changed = [
        f"--{name}"
        for name, value in existing.items()
        if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE and ctx.params[name] != value
    ]
    if not extra.items() <= cluster.extra.items():
        changed.append("--set")
    if changed:
        raise ClusterError(
            f"{', '.join(changed)} cannot change the existing cluster in {cluster.directory}:"
            " wipe it, or choose another --dir"
        )


async def _wait_until_up(cluster: LocalCluster, demo: bool, starting: list[str]) -> dict[str, ObservedGroup]:
    async with open_remoting_client(AnyioNetwork(), **login_of(os.environ)) as client:
        with trio.move_on_after(START_TIMEOUT_S) as timeout:
            await wait_ready(client, cluster, all_replicas=True, but_deleted=not {*starting} & {*cluster.nodes})
        if timeout.cancelled_caught:
            raise ClusterError(
                f"the replicas or the name server were not ready after {START_TIMEOUT_S:.0f} s: "
                f"see {cluster.directory / 'logs'}"
            )
        if demo:
            report = reason = ""
            try:
                report = await _send_and_consume(cluster)
            except* (TrimqError, trio.TooSlowError) as errors:
                reason = str(first_cause(errors)) or f"timed out after {DEMO_TIMEOUT_S:.0f} s"
            if reason:
                raise ClusterError(f"sending and consuming test messages failed (pass --no-demo to skip): {reason}")
            echo(report)
        return await observe_after_elections(client, cluster)


async def _send_and_consume(cluster: LocalCluster) -> str:
    """Return a line that reports the times."""
    start = trio.current_time()
    run_id = trimq.Message(topic=DEMO_TOPIC, body=b"").id.encode()  # an earlier run may have left messages
    received: set[bytes] = set()
    all_received = trio.Event()

    async def handle(message: trimq.Received) -> None:
        if message.body.startswith(run_id):
            received.add(message.body)
        if len(received) == DEMO_MESSAGES:
            all_received.set()

    with trio.fail_after(DEMO_TIMEOUT_S):
        async with (
            trimq.connect(cluster.namesrv_address) as mq,
            mq.subscribe(DEMO_TOPIC, group="trimq-demo-readers", start=trimq.Start.LAST) as consumer,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(consumer.run, handle)
            async with mq.producer() as producer, producer.stream() as stream:
                for number in range(DEMO_MESSAGES):
                    await stream.send(trimq.Message(topic=DEMO_TOPIC, body=b"%s %d" % (run_id, number)))
            sent_s = trio.current_time() - start
            await all_received.wait()
            consumed_s = trio.current_time() - start
            nursery.cancel_scope.cancel()
    return (
        f"{DEMO_MESSAGES} messages sent in {sent_s:.2f} s, each acknowledged by"
        f" {ACKNOWLEDGED_BY[cluster.strategy]}; all consumed after {consumed_s:.2f} s."
    )


@command.command()
@_with_cluster
@json_option
def status(cluster: LocalCluster, as_json: bool) -> None:
    """Show the leaders and each replica's progress.

    Exits with status 1 if a replica group has no leader or still waits for its accounts, the name server is down, or a
    running replica does not report its state.
    """
    groups = query(cluster)
    if as_json:
        found = {"namesrv": cluster.namesrv_address, "groups": {g.name: g.as_json() for g in groups.values()}}
        click.echo(json.dumps(found))
    else:
        _print_status(cluster, groups)
        echo(", ".join(f"{group.name} is {group.state}" for group in groups.values()))
    problems = [] if name_server_responds(cluster) else ["the name server is not responding"]
    for group in groups.values():
        if group.state == "unknown":
            refusal = next((each["detail"] for each in group.replicas.values() if each["role"] == "unknown"), "")
            problems.append(f"the state of {group.name} is unknown: {refusal or 'a running replica is not responding'}")
        elif group.leader is None:
            problems.append(f"{group.name} has no leader")
        elif group.leader in group.awaiting_accounts:
            problems.append(f"{group.name} has no accounts yet, so it refuses clients")
    if problems:
        raise ClusterError("; ".join(problems))


@command.command()
@_with_cluster
@click.argument("victim", metavar="NODE|leader")
@click.option("--group", help="Replica group whose leader to kill.  [default: broker-a]")
def kill(cluster: LocalCluster, victim: str, group: str | None) -> None:
    """Kill a node, or the leader, with SIGKILL."""
    node = victim
    if victim == "leader":
        group = group or cluster.groups[0]
        groups = query(cluster)
        if group not in groups:
            raise ClusterError(f"replica group {group!r} does not exist; available: {', '.join(groups)}")
        leader = groups[group].leader
        if leader is None:
            raise ClusterError(f"{group} currently has no leader")
        node = leader
    cluster.kill(node)
    echo(f"killed {node}")


command.add_command(drill)


@command.command()
@_with_cluster
def down(cluster: LocalCluster) -> None:
    """Stop the cluster and keep its data."""
    cluster.stop()
    echo(f"cluster stopped; data is kept in {cluster.directory}")


@command.command()
@_directory_option
@click.option("--base-port", type=int, hidden=True)
def wipe(directory: Path, base_port: int | None) -> None:
    """Stop the cluster and delete its data."""
    if not directory.exists():
        return
    drills = [directory / name for name in ("jobs", "namespaces", "trouble")]
    clusters = [directory] if holds_cluster(directory) else []
    clusters += [each for each in drills if holds_drill(each) and not each.is_symlink()]
    if not clusters:
        raise ClusterError(f"refusing to delete {directory}: it has no {STATE_FILE} of trimq")
    for each in clusters:
        try:
            LocalCluster.load(each)
        except ClusterError:
            echo(f"warning: cannot read {each / STATE_FILE}, so no process is stopped", err=True)
        else:
            _load(each, base_port if each == directory else None).stop()
        delete_files(each)
    with suppress(OSError):
        directory.rmdir()
    if directory.exists():
        echo(f"the cluster is deleted; {directory} is kept, with any other files")


@command.command()
@_with_cluster
@click.argument("node", required=False)
@click.option(
    "--lines", type=click.IntRange(0), default=20, show_default=True, help="Number of lines to show from each log."
)
def logs(cluster: LocalCluster, node: str | None, lines: int) -> None:
    """Show the end of a node's log, or of all logs."""
    for name in [cluster.check_process(node)] if node else cluster.processes:
        echo(f"== {cluster.log_path(name)}", *cluster.last_words(name, lines=lines).splitlines())


@command.command()
@_with_cluster
@click.argument("node")
def start(cluster: LocalCluster, node: str) -> None:
    """Start a node that is down."""
    if cluster.running(cluster.check_process(node)):
        raise ClusterError(f"{node} is already running")
    cluster.start(node)
    echo(f"started {node}, pid {cluster.pids[node]}")


@command.command()
@_with_cluster
@click.argument("node")
def stop(cluster: LocalCluster, node: str) -> None:
    """Stop a node gracefully."""
    if not cluster.running(cluster.check_process(node)):
        raise ClusterError(f"{node} is not running")
    cluster.stop(node)
    echo(f"stopped {node}")


@command.command()
@_with_cluster
@click.argument("node")
def pause(cluster: LocalCluster, node: str) -> None:
    """Suspend a node with SIGSTOP."""
    cluster.signal(node, signal.SIGSTOP)
    echo(f"paused {node}")


@command.command()
@_with_cluster
@click.argument("node")
def resume(cluster: LocalCluster, node: str) -> None:
    """Resume a suspended node."""
    cluster.signal(node, signal.SIGCONT)
    echo(f"resumed {node}")


def _print_status(cluster: LocalCluster, groups: dict[str, ObservedGroup]) -> None:
    figures = ("term", "last", "commit", "dispatched")
    rows = []
    for group in groups.values():
        for node, replica in group.replicas.items():
            role = "unknown" if replica.get("silent") else replica["role"]
            if role == "leader" and not replica["ready"]:
                role = "leader, not ready"
            if node in group.awaiting_accounts:
                role += ", no accounts yet"
            pid = "-" if role == "down" else replica["pid"]
            rows.append([group.name, node, role, replica["addr"], pid, *(replica.get(key, "-") for key in figures)])
    echo(f"name server {cluster.namesrv_address}")
    print_table(["group", "node", "role", "address", "pid", *figures], rows)


def _print_next_steps(ctx: click.Context, cluster: LocalCluster) -> None:
    from_checkout = ctx.parent is not None and ctx.parent.params["root"] is not None
    program, own = (".venv/bin/trimq", "deploy/run3.sh") if from_checkout else ("trimq", "trimq cluster")
    is_default = ctx.get_parameter_source("directory") is ParameterSource.DEFAULT_MAP
    where = "" if is_default else f" --dir {shlex.quote(str(cluster.directory))}"
    steps = {
        f"{program} send -n {cluster.namesrv_address} orders hello": "send a message",
        f"{program} consume -n {cluster.namesrv_address} orders": "print messages",
        f"{own} kill leader{where}": "trigger a failover",
        f"{own} status{where}": "show the leaders",
        f"{own} drill --rounds 5{where}": "kill leaders under load",
        f"{own} down{where}": "stop and keep the data",
    }
    width = max(map(len, steps))
    echo("", "The cluster runs in the background. Try:")
    echo(*(f"  {step:{width}}  # {effect}" for step, effect in steps.items()))
