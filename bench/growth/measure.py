"""Measures each operation beside the usual number of one kind of object, and beside ten times as many."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

import trio

from bench.growth.cluster import Cluster, command, create_topic, open_cluster, pop, send
from bench.growth.kinds import KINDS
from bench.thin import Refused
from trimq.admin.doctor import examine
from trimq.wire.codes import RequestCode

__all__ = ["Cost", "Costs", "measure", "misses", "report"]

GROWTH_MAX = 15.0
SEND_GROWTH_MAX = 1.5
STALL_MAX_MS = 50.0
_IDLE_S = 11.0
"""Long enough for the periodic tasks, most of which run every 10 s or more often."""
_FAILOVER_S = 3.0
_SENDS = 20
_TOPIC = "measured"


class Cost(NamedTuple):
    cpu_ms: float
    stall_ms: float
    cause: str = ""


class Costs(NamedTuple):
    """The leader's costs with one number of objects."""

    objects: int
    memory_mb: float
    operations: dict[str, Cost]

    @property
    def stall_ms(self) -> float:
        return max(cost.stall_ms for cost in self.operations.values())


Results = Mapping[str, tuple[Costs, Costs]]


async def measure(kind: str) -> tuple[Costs, Costs]:
    """Return the costs with the usual number of a kind, and with ten times that. Each has a new cluster."""
    return await _costs(kind, KINDS[kind].usual), await _costs(kind, 10 * KINDS[kind].usual)


async def _costs(kind: str, count: int) -> Costs:
    async with open_cluster() as cluster:
        await cluster.request(create_topic("unrelated"))
        await KINDS[kind].build(cluster, _TOPIC, count)
        found = {"idle": await _cost(cluster, _idle)}
        memory_mb = cluster.memory(cluster.leader) / 1e6
        sends = await _cost(cluster, lambda _: cluster.request_all([send("unrelated")] * _SENDS, 1), 15)
        found["send"] = sends._replace(cpu_ms=sends.cpu_ms / _SENDS)
        found["first pop"] = await _cost(cluster, lambda n: cluster.request(pop(f"new-{n}", _TOPIC)), 3)
        found["new topic"] = await _cost(cluster, lambda n: cluster.request(create_topic(f"new-{n}")), 3)
        found["snapshot"] = await _cost(cluster, lambda _: cluster.request(send("unrelated")), then=b"snapshot")
        found["scrape"] = await _cost(cluster, lambda _: cluster.scrape())
        found["doctor"] = await _cost(cluster, lambda _: _doctor(cluster))
        found["failover"] = await _failover(cluster)
        found["deletion"] = await _cost(cluster, lambda _: _delete(cluster))
    for name, cost in found.items():
        figures = f"{cost.cpu_ms:.1f} ms; stall {cost.stall_ms:.0f} ms in {cost.cause}"
        print(f"  {count:,} {kind}, {name}: {figures}", file=sys.stderr)
    return Costs(count, memory_mb, found)


async def _cost(
    cluster: Cluster, work: Callable[[int], Awaitable[object]], rounds: int = 1, then: bytes = b"read"
) -> Cost:
    """Return the least CPU time of the rounds, which leaves out the periodic tasks, and the longest stall."""
    readings = [await cluster.probe(cluster.leader)]
    for number in range(rounds):
        await work(number)
        await trio.sleep(0.02)  # for what follows the response
        readings.append(await cluster.probe(cluster.leader, then))
    if not all(reading.is_leader for reading in readings):
        raise Refused("the leader changed during a measurement")
    cpu_s = min(after.cpu_s - before.cpu_s for before, after in pairwise(readings))
    worst = max(readings[1:], key=lambda reading: reading.stall_s)
    return Cost(cpu_s * 1e3, worst.stall_s * 1e3, worst.cause)


async def _idle(_: int) -> None:
    await trio.sleep(_IDLE_S)


async def _doctor(cluster: Cluster) -> None:
    for finding in await examine(cluster.processes.namesrv_address):
        if finding.state == "unknown":
            raise Refused(f"{finding.what}: {finding.seen}")


async def _failover(cluster: Cluster) -> Cost:
    """Kill the leader, and return its successor's cost until a few seconds after its first send."""
    before = {node: await cluster.probe(node) for node in cluster.processes.nodes}
    cluster.is_steady = trio.Event()
    cluster.processes.kill(cluster.leader)
    await cluster.find_leader()
    await cluster.request(send("unrelated"))
    cluster.is_steady.set()
    await trio.sleep(_FAILOVER_S)
    after = await cluster.probe(cluster.leader)
    return Cost((after.cpu_s - before[cluster.leader].cpu_s) * 1e3, after.stall_s * 1e3, after.cause)


async def _delete(cluster: Cluster) -> None:
    await cluster.request(command(RequestCode.DELETE_SUBSCRIPTIONGROUP, groupName="new-0", cleanOffset="true"))
    await cluster.request(command(RequestCode.DELETE_TOPIC_IN_BROKER, topic=_TOPIC))
    await trio.sleep(0.5)


def misses(results: Results) -> Iterator[str]:
    """Yield a line for each figure that exceeds its bound."""
    for kind, (usual, tenfold) in results.items():
        if (ratio := tenfold.memory_mb / usual.memory_mb) > GROWTH_MAX:
            yield f"{kind}, memory: {ratio:.1f} times as much"
        for name, cost in tenfold.operations.items():
            ratio = cost.cpu_ms / usual.operations[name].cpu_ms
            if ratio > (SEND_GROWTH_MAX if name == "send" else GROWTH_MAX):
                yield f"{kind}, {name}: {ratio:.1f} times the CPU time"
            if (stall_ms := max(cost.stall_ms, usual.operations[name].stall_ms)) > STALL_MAX_MS:
                yield f"{kind}, {name}: a stall of {stall_ms:.0f} ms"


def report(results: Results) -> str:
    """Return a Markdown table, and the verdict."""
    names = list(next(iter(results.values()))[0].operations)
    rows = [["objects", *names, "longest stall", "memory"], ["---", *["---:"] * (len(names) + 2)]]
    for kind, both in results.items():
        for costs in both:
            times = [_ms(cost.cpu_ms) for cost in costs.operations.values()]
            rows.append([f"{costs.objects:,} {kind}", *times, _ms(costs.stall_ms), f"{costs.memory_mb:.0f} MB"])
    verdict = "All figures are within their bounds."
    if missed := list(misses(results)):
        verdict = "Beyond their bounds:\n\n" + "\n".join(f"- {line}" for line in missed)
    return "".join(f"| {' | '.join(row)} |\n" for row in rows) + "\n" + verdict


def _ms(value: float) -> str:
    return f"{value:.1f}" if value < 10 else f"{value:,.0f}"
