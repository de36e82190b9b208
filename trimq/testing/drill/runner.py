"""Runs a drill: starts the cluster and the load, injects a fault in each round, reads everything back and validates it.

`trimq cluster drill` calls `run_drill`.

The rounds cycle through the replica groups, and the victim is the group's ready leader. `inject` injects the fault and
`repair` undoes it. `inject` returns the time just before the signal was sent (for `restart`, just before the last
process was restarted), from which the failover time is measured.

Signals work on any local cluster. `kernel-partition` needs each node in its own network namespace
(`trimq.testing.namespaces`). The other faults need brokers with fault injection (`trimq.testing.faulty_broker`), so the
drill starts a separate cluster for them.
"""

from __future__ import annotations

import gc
import json
import os
import random
import signal
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, suppress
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
from trimq.testing.drill.cluster import Inconclusive, open_cluster, wait_settled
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
from trimq.testing.drill.report import plain_interrupt, print_report
from trimq.testing.drill.validation import DrillResult, double_terms, percentiles, validate
from trimq.testing.faulty_broker import InjectedFaults
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.namespaces import NamespaceError

__all__ = ["PATTERNS", "Injection", "inject", "repair"]


QUEUES_PER_GROUP = 4
_ROUND_DEADLINE_S = 120.0
_QUIET_DEADLINE_S = 120.0
_PROBER_NUMBER = 1000
PATTERNS = ("leader isolated", "leader cannot send", "leader cannot receive", "bridge", "flapping", "follower isolated")
"""Partition patterns, in the order of the rounds.

- bridge: the leader and one follower cannot reach each other, but both reach the third node.
- flapping: the leader is isolated and reconnected four times per second.
"""
_BACK_AFTER_S = (1.0, 3.0)
_FLAP_S = 0.125
_SLOW_SYNC_MS = 200
_STALL_MS = 1500
_CLOCK_JUMP_MS = 3_600_000


@dataclass(slots=True, kw_only=True)
class Drill:
    """The parameters and state of a drill against a running cluster."""

    cluster: LocalCluster
    fault: Fault
    rounds: int
    rate: int
    topic: str
    rng: random.Random
    progress: Callable[[str], None]
    """Called with one line of progress per round, and with one if the rate was not reached."""
    websocket: bool = False
    """Whether producers and consumers connect through the WebSocket gateways."""
    history: DrillHistory = field(default_factory=DrillHistory)
    failovers_ms: list[float] = field(default_factory=list)
    stalls_ms: list[float] = field(default_factory=list)
    """The prober's longest gap between acknowledgements, for each round."""
    probers: dict[str, Prober] = field(default_factory=dict)

    async def run(self) -> DrillResult:
        """Run all rounds. The cluster is healthy afterwards, unless the result reports that it did not recover."""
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
                    await load.start(watch_offsets, clients[0], queues, self.history, stop)
                    try:
                        for number in range(self.rounds):
                            await self._round(remoting, number)
                            hit += 1
                        await wait_settled(remoting, self.cluster)
                    except Inconclusive as error:
                        invalid = str(error)
                    stop.set()
                    load.cancel_scope.deadline = trio.current_time() + _QUIET_DEADLINE_S
                if self.history.unsent > self.rate:
                    self.progress(f"the drill could not keep its rate: {self.history.unsent} messages were not sent")
                await self._drained(queues)
                readers.cancel_scope.cancel()
            try:
                await read_everything(clients[0], self.cluster, queues, self.history)
            except TrimqError as error:  # validation needs the final read
                invalid = f"{invalid or 'all rounds completed'}; then the stored messages could not be read: {error}"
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
        """Open the producers, and a prober per replica group. Each sends one message to load its route."""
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
        leader = await wait_settled(remoting, self.cluster, group)
        await trio.sleep(self.rng.uniform(0.1, 0.6))  # vary the time since the last repair
        prober = self.probers[group]
        await prober.sender.busy()  # inject the fault during a write
        injection: Injection = await inject(self.cluster, self.fault, leader, number)
        self.history.faults_at.append(injection.at)
        prober.watch(trio.current_time())
        with trio.move_on_after(_ROUND_DEADLINE_S) as waiting:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(repair, self.cluster, self.fault, injection, self.rng)
                if self.cluster.strategy != "raft" and self.fault is not Fault.RESTART:
                    nursery.start_soon(self._promote, remoting, group, injection.nodes)
                await prober.recovered.wait()
        if waiting.cancelled_caught or prober.recovered_at is None:
            raise Inconclusive(f"round {number + 1}: no progress in {group} within {_ROUND_DEADLINE_S:.0f} s")
        took_ms = (prober.recovered_at - injection.at) * 1000
        self.failovers_ms.append(took_ms)
        stall_ms = prober.longest_s * 1000
        self.stalls_ms.append(stall_ms)
        what = " ".join(part for part in (self.fault.value, injection.detail and f"({injection.detail})") if part)
        self.progress(
            f"round {number + 1}/{self.rounds}: {what} at {', '.join(injection.nodes)}, leader of {group}: recovered "
            f"in {took_ms:.0f} ms, longest stall {stall_ms:.0f} ms"
        )

    async def _promote(self, remoting: RemotingClient, group: str, down: tuple[str, ...]) -> None:
        """Promote a slave as an operator would, trying the longest log first. With `async`, force the promotion."""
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

    async def _drained(self, queues: list[Queue]) -> None:
        """Wait for the consumers to receive the acknowledged messages. A timeout here is not a violation."""
        with trio.move_on_after(_ROUND_DEADLINE_S):
            expected = sum(1 for _, outcome in self.history.sends.values() if outcome.value == "ok")
            while len(self.history.deliveries) < expected:  # noqa: ASYNC110 - the history is a plain value
                await trio.sleep(0.1)


@dataclass(frozen=True, slots=True)
class Injection:
    """A fault that has been injected."""

    at: float
    """`trio.current_time()` just before the signal or, for `restart`, before the last process was started."""
    nodes: tuple[str, ...]
    detail: str = ""
    """The variant of the fault, such as the partition pattern."""
    partitions: frozenset[tuple[str, str]] = field(default_factory=frozenset)
    """The blocked links, as (from, to)."""


async def inject(cluster: LocalCluster, fault: Fault, leader: str, number: int) -> Injection:
    """Inject the fault for round `number` (from 0). Does not wait for a killed leader to exit."""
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
            return Injection(at, (leader,), pattern, partitions)
        case _:
            cluster.faults(leader, _faults(fault, number))
    return Injection(at, (leader,))


async def repair(cluster: LocalCluster, fault: Fault, injection: Injection, rng: random.Random) -> None:
    """Undo the fault 1-3 s after it was injected. Does nothing for `restart`, which needs no repair."""
    if fault is Fault.RESTART:
        return
    back_at = injection.at + rng.uniform(*_BACK_AFTER_S)
    if injection.detail == "flapping":
        await _flap(cluster, injection, back_at)
    await trio.sleep_until(back_at)
    for node in injection.nodes:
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


async def _restart(cluster: LocalCluster) -> Injection:
    for node in cluster.nodes:
        cluster.signal(node, signal.SIGKILL)
    await trio.to_thread.run_sync(cluster.await_gone, *cluster.nodes)
    for node in cluster.nodes[:-1]:
        cluster.start(node)
    at = trio.current_time()
    cluster.start(cluster.nodes[-1])
    return Injection(at, tuple(cluster.nodes))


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
    raise AssertionError(f"{fault} is not an injected fault")


def _partitions(pattern: str, leader: str, others: list[str]) -> frozenset[tuple[str, str]]:
    """Return the links that a partition pattern blocks, as (from, to)."""
    match pattern:
        case "leader isolated" | "flapping":
            return frozenset(pair for node in others for pair in ((leader, node), (node, leader)))
        case "leader cannot send":
            return frozenset((leader, node) for node in others)
        case "leader cannot receive":
            return frozenset((node, leader) for node in others)
        case "bridge":
            return frozenset({(leader, others[0]), (others[0], leader)})
        case "follower isolated":
            return frozenset(pair for node in (leader, *others[1:]) for pair in ((others[0], node), (node, others[0])))
    raise AssertionError(f"unknown partition pattern {pattern!r}")


async def _partition(cluster: LocalCluster, partitions: Iterable[tuple[str, str]]) -> None:
    """Block exactly these links and heal all others, using network namespaces if available, else the brokers."""
    partitions = frozenset(partitions)
    if cluster.namespaces:
        await cluster.namespaces.partition(partitions)
        return
    port = {node: cluster.layout.peer(i) for i, node in enumerate(cluster.nodes)}
    for node in cluster.nodes:
        to = tuple(sorted(port[there] for here, there in partitions if here == node))
        back = tuple(sorted(port[there] for there, here in partitions if here == node))
        cluster.faults(node, InjectedFaults(blocked_to=to, blocked_from=back))


async def _flap(cluster: LocalCluster, injection: Injection, until: float) -> None:
    blocked = True
    while trio.current_time() < until:
        await trio.sleep(_FLAP_S)
        blocked = not blocked
        await _partition(cluster, injection.partitions if blocked else ())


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
    """Run a drill and print its result. Return the exit status: 0 passed, 1 failed, 2 inconclusive.

    If the cluster is already running, it is used and left running. Otherwise it is started for the drill and stopped
    afterwards. Injected faults always use a separate cluster in `directory`/trouble. For `kernel-partition`, the
    command re-executes itself in new namespaces, with a cluster in `directory`/namespaces.
    """
    kind = Fault(fault)
    try:
        with plain_interrupt(), open_cluster(kind, directory, base_port) as cluster:
            drill = Drill(
                cluster=cluster,
                fault=kind,
                rounds=rounds,
                rate=rate,
                topic=f"drill-{SystemClock().wall_ms()}",
                rng=random.Random(f"{seed}/drill"),
                websocket=websocket,
                progress=lambda line: click.echo(line, err=as_json),
            )
            # The history is a large, growing heap without cycles. Frequent garbage collections would stall the probes.
            gc.freeze()
            gc.set_threshold(200_000, 50, 1000)
            result = trio.run(drill.run, restrict_keyboard_interrupt_to_checkpoints=True)
    except NamespaceError as error:
        click.echo(f"drill: {error}; use --fault partition to block the same links inside the brokers", err=True)
        return 2
    if as_json:
        click.echo(json.dumps(result.as_json()))
    else:
        _print_result(result)
    return result.exit_status


def _print_result(result: DrillResult) -> None:
    from rich.table import Table

    table = Table(show_header=False)
    table.add_row("rounds", f"{result.rounds_hit} of {result.rounds}")
    for name in ("acked", "lost", "duplicates", "reordered", "phantom", "offsets_back", "disagree", "two_leaders"):
        count = getattr(result, name)
        bad = name != "acked" and count
        table.add_row(name, f"[bold red]{count}[/]" if bad else f"{count:,}")
    for name in ("unknown", "short", "redelivered", "client_errors"):
        table.add_row(name, f"{getattr(result, name):,}", style="dim")
    for label, times in (("recovery time", result.failover_ms), ("longest stall", result.stall_ms)):
        table.add_row(label, " · ".join(f"{key} {value:.0f} ms" for key, value in times.items()) or "-")
    table.add_row("slowest send", f"{result.slowest_send_ms} ms")
    passed = "no messages lost, duplicated or reordered"
    if result.lost:
        passed = f"{result.lost:,} lost, as asynchronous replication allows; none duplicated or reordered"
    print_report(table, result, passed=passed)
