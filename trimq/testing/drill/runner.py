"""One drill from start to verdict: a cluster, load, rounds of faults, a quiet time, the final read, the judgement.
`trimq cluster drill` calls `run_drill`.

The victim is chosen by role, not by name: the ready leader of the group whose turn it is. A fault is struck in two
calls, `strike` and `repair`, so that the runner can note the moment of the blow itself: `strike` returns the reading of
the clock taken just before the signal went out (for `restart`: before the last process was started again).

Signals need nothing but the process. `kernel-partition` needs nodes in network namespaces of their own
(`trimq.testing.namespaces`). The other faults are *trouble* (`trimq.testing.faulty_broker`): they need a cluster
whose nodes run with a disk, a network and a clock that fail on command, which the drill starts for itself.
"""

from __future__ import annotations

import gc
import json
import os
import random
import shutil
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import click
import trio

import trimq
from trimq import Client, Queue
from trimq.admin.replica_groups import promote_at
from trimq.admin.session import Session
from trimq.errors import TrimqError
from trimq.remoting.client import RemotingClient, login_of, open_remoting_client
from trimq.remoting.system import AnyioNetwork, SystemClock
from trimq.testing import status
from trimq.testing.drill import Fault
from trimq.testing.drill.load import (
    CONSUMERS,
    PRODUCERS,
    SEND_DEADLINE_S,
    DrillHistory,
    DrillProducer,
    Prober,
    read_everything,
    run_consumer,
    run_sender,
    warm_up,
    watch_offsets,
)
from trimq.testing.drill.validation import DrillResult, double_terms, percentiles, validate
from trimq.testing.faulty_broker import InjectedFaults
from trimq.testing.local_cluster import STATE_FILE, LocalCluster, node_names
from trimq.testing.namespaces import NamespaceError, enter, open_namespaces
from trimq.testing.status import wait_ready_blocking

__all__ = ["PATTERNS", "Blow", "repair", "strike"]


QUEUES_PER_GROUP = 4
_SETTLED_LAG_BYTES = 1024 * 1024
_ROUND_DEADLINE_S = 120.0
_QUIET_DEADLINE_S = 120.0
_PROBER_NUMBER = 1000
PATTERNS = ("leader cut off", "leader unheard", "leader deaf", "bridge", "flapping", "follower cut off")
"""Partitions, in the order of the rounds.

Unheard: nobody hears the leader, it hears everybody. Deaf: the other way round. Bridge: the leader and one follower do
not reach each other, both reach the third node. Flapping: the leader is cut off and reached again four times a second.
"""
_BACK_AFTER_S = (1.0, 3.0)
_FLAP_S = 0.125
_SLOW_SYNC_MS = 200
_STALL_MS = 1500
_CLOCK_JUMP_MS = 3_600_000
_NODES = 3


class _Invalid(Exception):
    """The run proves nothing, and why."""


@dataclass(slots=True, kw_only=True)
class Drill:
    """The plan of a drill against a running cluster."""

    cluster: LocalCluster
    fault: Fault
    rounds: int
    rate: int
    topic: str
    rng: random.Random
    say: Callable[[str], None]
    """Called with one line of progress per round."""
    websocket: bool = False
    """Load and readers come through the WebSocket gateways."""
    history: DrillHistory = field(default_factory=DrillHistory)
    failovers_ms: list[float] = field(default_factory=list)
    stalls_ms: list[float] = field(default_factory=list)
    """The longest stretch without an OK in each round, from a prober's seat."""
    probers: dict[str, Prober] = field(default_factory=dict)

    async def run(self) -> DrillResult:
        """Run it all. The cluster is up and healed afterwards, unless the verdict says that it never healed."""
        hit, invalid = 0, ""
        async with AsyncExitStack() as stack:
            remoting = await stack.enter_async_context(open_remoting_client(AnyioNetwork(), **login_of(os.environ)))
            address = self.cluster.websocket_address if self.websocket else self.cluster.namesrv_address
            clients = [
                await stack.enter_async_context(trimq.connect(address, default_timeout=SEND_DEADLINE_S))
                for _ in range(CONSUMERS)
            ]
            queues: list[Queue] = []
            with trio.move_on_after(_ROUND_DEADLINE_S):
                queues = await warm_up(clients[0], self.topic, self.cluster.groups, QUEUES_PER_GROUP)
            if not queues:
                invalid = f"not every replica group served the drill's topic within {_ROUND_DEADLINE_S:.0f} s"
                return DrillResult(rounds=self.rounds, rounds_hit=hit, invalid=invalid)
            senders = await self._open_senders(stack, clients[0], queues)
            stop = trio.Event()
            async with trio.open_nursery() as readers:
                for client in clients:
                    await readers.start(run_consumer, client, self.topic, self.history)
                async with trio.open_nursery() as load:
                    for sender in senders:
                        load.start_soon(run_sender, sender, self.rate / PRODUCERS, stop)
                    for prober in self.probers.values():
                        load.start_soon(prober.run, stop)
                    load.start_soon(watch_offsets, clients[0], queues, self.history, stop)
                    try:
                        for number in range(self.rounds):
                            await self._round(remoting, number)
                            hit += 1
                        await self._settled(remoting)
                    except _Invalid as error:
                        invalid = str(error)
                    stop.set()
                    load.cancel_scope.deadline = trio.current_time() + _QUIET_DEADLINE_S
                await self._drained(queues)
                readers.cancel_scope.cancel()
            try:
                await read_everything(clients[0], self.cluster, queues, self.history)
            except TrimqError as error:  # nothing can be judged without it
                invalid = f"{invalid or 'all rounds were hit'}; then what is stored could not be read: {error}"
                return DrillResult(rounds=self.rounds, rounds_hit=hit, invalid=invalid)
        result = validate(self.history)
        doubles = double_terms(self.cluster.log_path(node) for node in self.cluster.nodes)
        result.two_leaders = len(doubles)
        result.examples += doubles
        result.may_lose = self.cluster.strategy == "async"
        result.rounds, result.rounds_hit, result.invalid = self.rounds, hit, invalid
        result.failover_ms = percentiles(self.failovers_ms)
        result.stall_ms = percentiles(self.stalls_ms)
        return result

    async def _open_senders(self, stack: AsyncExitStack, client: Client, queues: list[Queue]) -> list[DrillProducer]:
        """Producers of the load, and a prober per group; each has sent one message, so its route is known."""
        senders: list[DrillProducer] = []
        for number in range(PRODUCERS):
            producer = await stack.enter_async_context(client.producer(f"drill-{number}"))
            senders.append(DrillProducer(number, producer, queues[number:] + queues[:number], self.history))
            await senders[-1].send_one()
        for at, group in enumerate(self.cluster.groups):
            producer = await stack.enter_async_context(client.producer(f"drill-prober-{group}"))
            own = [queue for queue in queues if queue.group == group]
            self.probers[group] = Prober(DrillProducer(_PROBER_NUMBER + at, producer, own, self.history))
            await self.probers[group].sender.send_one()
        return senders

    async def _round(self, remoting: RemotingClient, number: int) -> None:
        group = self.cluster.groups[number % len(self.cluster.groups)]
        leader = await self._settled(remoting, group)
        await trio.sleep(self.rng.uniform(0.1, 0.6))  # not always the same moment after healing
        prober = self.probers[group]
        await prober.sender.busy()  # hit in the middle of a write
        blow: Blow = await strike(self.cluster, self.fault, leader, number)
        self.history.blows_at.append(blow.at)
        prober.watch(trio.current_time())
        with trio.move_on_after(_ROUND_DEADLINE_S) as waiting:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(repair, self.cluster, self.fault, blow, self.rng)
                if self.cluster.strategy != "raft" and self.fault is not Fault.RESTART:
                    nursery.start_soon(self._promote, remoting, group, blow.nodes)
                await prober.recovered.wait()
        if waiting.cancelled_caught or prober.recovered_at is None:
            raise _Invalid(f"round {number + 1}: no progress in {group} within {_ROUND_DEADLINE_S:.0f} s")
        took_ms = (prober.recovered_at - blow.at) * 1000
        self.failovers_ms.append(took_ms)
        stall_ms = prober.longest_s * 1000
        self.stalls_ms.append(stall_ms)
        what = " ".join(part for part in (self.fault.value, blow.detail and f"({blow.detail})") if part)
        self.say(
            f"round {number + 1}/{self.rounds}: {what} at {', '.join(blow.nodes)}, leader of {group}: next OK after"
            f" {took_ms:.0f} ms, longest without {stall_ms:.0f} ms"
        )

    async def _promote(self, remoting: RemotingClient, group: str, down: tuple[str, ...]) -> None:
        """What an operator does: the slave with the longest log is made master, else the next (`async`: forced)."""
        slaves = [node for node in self.cluster.nodes if node not in down]
        force = self.cluster.strategy == "async"
        reported = (await status.observe(remoting, self.cluster))[group].replicas
        slaves.sort(key=lambda node: -int(reported[node].get("lastPosition", 0)))
        while True:
            for node in slaves:
                with suppress(TrimqError):
                    await promote_at(
                        Session(remoting, ""), self.cluster.client_address(node, group), group, node, force
                    )
                    return
            await trio.sleep(0.1)

    async def _settled(self, remoting: RemotingClient, group: str | None = None) -> str:
        """Wait until every replica answers and is within 1 MiB of its leader; the leader of `group` then.

        Master-slave: masters of other groups that died with the node have to come back by themselves.
        """
        with trio.move_on_after(_ROUND_DEADLINE_S):
            while True:
                groups = await status.observe(remoting, self.cluster)
                lags = [found.lag_bytes() for found in groups.values()]
                whole = self.cluster.strategy == "raft" or all(
                    len(found.in_sync) == len(self.cluster.nodes) for found in groups.values()
                )
                if whole and all(lag is not None and lag <= _SETTLED_LAG_BYTES for lag in lags):
                    leader = groups[group or self.cluster.groups[0]].leader
                    assert leader is not None
                    return leader
                await trio.sleep(0.05)
        raise _Invalid(f"the replicas did not catch up within {_ROUND_DEADLINE_S:.0f} s")

    async def _drained(self, queues: list[Queue]) -> None:
        """Give the consumers time to see what was stored; what they miss is not judged, only counted."""
        with trio.move_on_after(_ROUND_DEADLINE_S):
            expected = sum(1 for _, outcome in self.history.sends.values() if outcome.value == "ok")
            while len(self.history.deliveries) < expected:  # noqa: ASYNC110 - the history is a plain value
                await trio.sleep(0.1)


@dataclass(frozen=True, slots=True)
class Blow:
    """One fault that was struck."""

    at: float
    """`trio.current_time()` just before the signal (restart: before the last start)."""
    nodes: tuple[str, ...]
    detail: str = ""
    """What exactly was done, when the fault has several kinds."""
    partitions: frozenset[tuple[str, str]] = field(default_factory=frozenset)
    """(from, to): what is sent that way does not arrive."""


async def strike(cluster: LocalCluster, fault: Fault, leader: str, number: int) -> Blow:
    """Strike now, in round `number` (from 0). When it returns the signal is out; the victim of a kill is gone."""
    at = trio.current_time()
    match fault:
        case Fault.PAUSE:
            cluster.pause(leader)
        case Fault.KILL:
            cluster.signal(leader, signal.SIGKILL)
        case Fault.RESTART:
            return await _restart(cluster)
        case Fault.PARTITION | Fault.KERNEL_PARTITION:
            pattern = PATTERNS[number % len(PATTERNS)]
            partitions = _partitions(pattern, leader, [node for node in cluster.nodes if node != leader])
            await _partition(cluster, partitions)
            return Blow(at, (leader,), pattern, partitions)
        case _:
            cluster.faults(leader, _faults(fault, number))
    return Blow(at, (leader,))


async def repair(cluster: LocalCluster, fault: Fault, blow: Blow, rng: random.Random) -> None:
    """Bring the victim back after its time. Safe to call for a restart, which mends itself."""
    if fault is Fault.RESTART:
        return
    back_at = blow.at + rng.uniform(*_BACK_AFTER_S)
    if blow.detail == "flapping":
        await _flap(cluster, blow, back_at)
    await trio.sleep_until(back_at)
    for node in blow.nodes:
        match fault:
            case Fault.PAUSE:
                cluster.resume(node)
            case Fault.KILL:
                await trio.to_thread.run_sync(cluster.await_gone, node)
                cluster.start(node)
            case Fault.PARTITION | Fault.KERNEL_PARTITION:
                await _partition(cluster, ())
            case _:
                cluster.faults(node, InjectedFaults())


async def _restart(cluster: LocalCluster) -> Blow:
    for node in cluster.nodes:
        cluster.signal(node, signal.SIGKILL)
    await trio.to_thread.run_sync(cluster.await_gone, *cluster.nodes)
    for node in cluster.nodes[:-1]:
        cluster.start(node)
    at = trio.current_time()
    cluster.start(cluster.nodes[-1])
    return Blow(at, tuple(cluster.nodes))


def _faults(fault: Fault, number: int) -> InjectedFaults:
    match fault:
        case Fault.DISK_FULL:
            return InjectedFaults(disk_full=True)
        case Fault.DISK_ERROR:
            return InjectedFaults(sync_fails=True)
        case Fault.DISK_SLOW:
            return InjectedFaults(sync_delay_ms=_SLOW_SYNC_MS)
        case Fault.DISK_HANG:
            return InjectedFaults(disk_hangs=True)
        case Fault.STALL:
            return InjectedFaults(stall_ms=_STALL_MS, stall_number=number + 1)
        case Fault.CLOCK:
            return InjectedFaults(wall_offset_ms=_CLOCK_JUMP_MS if number % 2 == 0 else -_CLOCK_JUMP_MS)
    raise AssertionError(f"{fault} is no trouble")


def _partitions(pattern: str, leader: str, others: list[str]) -> frozenset[tuple[str, str]]:
    """(from, to) of every direction that a partition cuts."""
    match pattern:
        case "leader cut off" | "flapping":
            return frozenset(pair for node in others for pair in ((leader, node), (node, leader)))
        case "leader unheard":
            return frozenset((leader, node) for node in others)
        case "leader deaf":
            return frozenset((node, leader) for node in others)
        case "bridge":
            return frozenset({(leader, others[0]), (others[0], leader)})
        case "follower cut off":
            return frozenset(pair for node in (leader, *others[1:]) for pair in ((others[0], node), (node, others[0])))
    raise AssertionError(f"no partition is called {pattern!r}")


async def _partition(cluster: LocalCluster, partitions: Iterable[tuple[str, str]]) -> None:
    """Cut exactly these directions, and mend all others: in the kernel where it can, else at the brokers' gates."""
    partitions = frozenset(partitions)
    if cluster.namespaces:
        await cluster.namespaces.cut(partitions)
        return
    port = {node: cluster.layout.peer(i) for i, node in enumerate(cluster.nodes)}
    for node in cluster.nodes:
        to = tuple(sorted(port[there] for here, there in partitions if here == node))
        back = tuple(sorted(port[there] for there, here in partitions if here == node))
        cluster.faults(node, InjectedFaults(cut_to=to, cut_from=back))


async def _flap(cluster: LocalCluster, blow: Blow, until: float) -> None:
    cut = True
    while trio.current_time() < until:
        await trio.sleep(_FLAP_S)
        cut = not cut
        await _partition(cluster, blow.partitions if cut else ())


def run_drill(
    directory: Path,
    *,
    base_port: int | None,
    rounds: int,
    fault: str,
    rate: int,
    seed: int,
    as_json: bool,
    websocket: bool = False,
) -> int:
    """Run one drill and print it. Returns the exit status: 0 held, 1 a violation, 2 the run proves nothing.

    A cluster that runs already is used and left running; otherwise one is started for the drill and ended after it.
    Faults that are trouble get a cluster of their own in `directory`/trouble, always. For `kernel-partition` the whole
    command begins again in namespaces of its own, with a cluster in `directory`/namespaces.
    """
    kind = Fault(fault)
    try:
        with _open_cluster(kind, directory, base_port) as cluster:
            drill = Drill(
                cluster=cluster,
                fault=kind,
                rounds=rounds,
                rate=rate,
                topic=f"drill-{SystemClock().wall_ms()}",
                rng=random.Random(f"{seed}/drill"),
                websocket=websocket,
                say=lambda line: click.echo(line, err=as_json),
            )
            # The history is one large, growing heap without cycles: walking it again and again would stall the probes.
            gc.freeze()
            gc.set_threshold(200_000, 50, 1000)
            result = trio.run(drill.run)
    except NamespaceError as error:
        click.echo(f"drill: {error}; --fault partition cuts the same links at gates in the brokers", err=True)
        return 2
    except BaseExceptionGroup as group:
        if group.split(KeyboardInterrupt)[1] is None:
            raise KeyboardInterrupt from None  # Ctrl-C is no bug of ours: it needs no tree of nurseries
        raise
    if as_json:
        click.echo(json.dumps(result.as_json()))
    else:
        _print_result(result)
    return result.exit_status


@contextmanager
def _open_cluster(fault: Fault, directory: Path, base_port: int | None) -> Iterator[LocalCluster]:
    """The cluster to break, ready. Nodes that are down are started; if all were, all are ended afterwards."""
    with ExitStack() as stack:
        port = 0 if base_port is None else base_port
        if fault is Fault.KERNEL_PARTITION:
            directory /= "namespaces"
            _forget(directory)  # here: from within the new namespaces processes of older ones are out of reach
            enter()
            namespaces = stack.enter_context(open_namespaces(node_names(_NODES)))
            cluster = LocalCluster.create(directory, base_port=port, nodes=_NODES, namespaces=namespaces)
        elif fault.is_injected:
            directory /= "trouble"
            _forget(directory)
            cluster = LocalCluster.create(directory, base_port=port, faulty=True)
        elif (directory / STATE_FILE).exists():
            cluster = LocalCluster.load(directory)
        else:
            cluster = LocalCluster.create(directory, base_port=port)
        if not any(cluster.running(name) for name in cluster.processes):
            stack.callback(cluster.stop)
        cluster.start()
        wait_ready_blocking(cluster)
        yield cluster


def _forget(directory: Path) -> None:
    """End and delete what an earlier drill left there, if any."""
    if (directory / STATE_FILE).exists():
        LocalCluster.load(directory).stop()
        shutil.rmtree(directory)


def _print_result(result: DrillResult) -> None:
    from rich.console import Console
    from rich.table import Table

    table = Table(show_header=False)
    table.add_row("rounds", f"{result.rounds_hit} of {result.rounds}")
    for name in ("acked", "lost", "duplicates", "reordered", "phantom", "offsets_back", "disagree", "two_leaders"):
        count = getattr(result, name)
        bad = name != "acked" and count
        table.add_row(name, f"[bold red]{count}[/]" if bad else f"{count:,}")
    for name in ("unknown", "short", "redelivered", "client_errors"):
        table.add_row(name, f"{getattr(result, name):,}", style="dim")
    for label, times in (("next OK", result.failover_ms), ("longest without", result.stall_ms)):
        table.add_row(label, " · ".join(f"{key} {value:.0f} ms" for key, value in times.items()) or "-")
    table.add_row("slowest send", f"{result.slowest_send_ms} ms")
    console = Console(width=None if sys.stdout.isatty() else 120)
    console.print(table)
    for error in result.first_errors:
        console.print(error, style="dim", markup=False)
    for example in result.examples:
        console.print(f"[red]{example}[/]")
    words = {0: "[bold green]held[/]: nothing lost, doubled or reordered", 1: "[bold red]VIOLATED[/]"}
    console.print(words.get(result.exit_status, f"[yellow]proves nothing[/]: {result.invalid}"))
