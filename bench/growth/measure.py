"""Measures each operation beside the usual number of one kind of object, and beside ten times as many."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import trio

from bench.growth.cluster import Cluster, command, create_topic, open_cluster, pop, send
from bench.growth.kinds import KINDS
from bench.growth.probe import Reading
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
    """Return the costs with the usual number of a kind, and with ten times that. Two clusters take turns."""
    counts = KINDS[kind].usual, 10 * KINDS[kind].usual
    async with open_cluster() as small, open_cluster() as large:
        both = small, large
        for cluster, count in zip(both, counts, strict=True):
            await cluster.request(create_topic("unrelated"))
            await KINDS[kind].build(cluster, _TOPIC, count)
        found = {"idle": await _idle(both)}
        memory_mb = [cluster.memory(cluster.leader) / 1e6 for cluster in both]
        sends = await _in_turn(both, lambda at, _: at.request_all([send("unrelated")] * _SENDS, 1), 15)
        found["send"] = [cost._replace(cpu_ms=cost.cpu_ms / _SENDS) for cost in sends]
        found["first pop"] = await _in_turn(both, lambda at, n: at.request(pop(f"new-{n}", _TOPIC)), 3)
        found["new topic"] = await _in_turn(both, lambda at, n: at.request(create_topic(f"new-{n}")), 3)
        found["snapshot"] = await _in_turn(both, lambda at, _: at.request(send("unrelated")), then=b"snapshot")
        found["scrape"] = await _in_turn(both, lambda at, _: at.scrape())
        found["doctor"] = await _in_turn(both, lambda at, _: _doctor(at))
        found["failover"] = [await _failover(cluster) for cluster in both]
        found["deletion"] = await _in_turn(both, lambda at, _: _delete(at))
    for name, (_, cost) in found.items():
        print(f"  {kind}, {name}: the longest stall is {cost.stall_ms:.0f} ms, in {cost.cause}", file=sys.stderr)
    usual, tenfold = ({name: costs[side] for name, costs in found.items()} for side in (0, 1))
    return Costs(counts[0], memory_mb[0], usual), Costs(counts[1], memory_mb[1], tenfold)


async def _cost_since(cluster: Cluster, before: Reading, action: bytes = b"read") -> Cost:
    after = await cluster.probe(cluster.leader, action)
    if not after.is_leader:
        raise Refused("the leader changed during a measurement")
    return Cost((after.cpu_s - before.cpu_s) * 1e3, after.stall_s * 1e3, after.cause)


async def _in_turn(
    clusters: Sequence[Cluster],
    work: Callable[[Cluster, int], Awaitable[object]],
    rounds: int = 1,
    then: bytes = b"read",
) -> list[Cost]:
    """Return each cluster's longest stall, and its least CPU time in a round, which leaves out the periodic tasks."""
    found: dict[Cluster, list[Cost]] = {cluster: [] for cluster in clusters}
    for number in range(rounds):
        for cluster, costs in found.items():
            before = await cluster.probe(cluster.leader)
            await work(cluster, number)
            await trio.sleep(0.02)  # for what follows the response
            costs.append(await _cost_since(cluster, before, then))
    return [max(costs, key=lambda cost: cost.stall_ms)._replace(cpu_ms=min(costs).cpu_ms) for costs in found.values()]


async def _idle(clusters: Sequence[Cluster]) -> list[Cost]:
    before = {cluster: await cluster.probe(cluster.leader) for cluster in clusters}
    await trio.sleep(_IDLE_S)
    return [await _cost_since(cluster, before[cluster]) for cluster in clusters]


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
    return await _cost_since(cluster, before[cluster.leader])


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
