"""The table in docs/reference/performance.md: the comparisons, their goals, and the formatting of their results.

Each round yields a ratio, trimq's result ÷ the other broker's, and the table reports their median. Noise that slows the
whole machine therefore cancels out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.loads import Figure, SideBySide
from bench.peers import floor, grpc, kafka, nats, rabbitmq, redis, rocketmq, trimq, trimq_node
from bench.peers.base import Open
from trimq.wire.signature import Credentials

__all__ = ["BROKERS", "GOALS", "HEADLINE", "Goal", "Results", "estimate", "publish", "report", "table"]

BROKERS: Mapping[str, Open] = {
    "trimq": trimq.opener(),
    "trimq, asynchronous flush": trimq.opener("trimq (`raftUnsafeAsyncFlush=true`)", flush="async"),
    "trimq, pure Python": trimq.opener("trimq without its compiled modules", source=trimq.PURE),
    "trimq, accounts": trimq.opener("trimq with accounts", account=Credentials("bench", "s3cret-of-bench")),
    "trimq, TLS": trimq.opener("trimq over TLS", tls=True),
    "trimq, gRPC": trimq.opener("trimq by gRPC", grpc=True),
    "trimq, two processes": trimq_node.opener(groups=2, processes=2),
    "trimq, one process": trimq_node.opener(groups=2, processes=1),
    "trimq, one replica": trimq_node.opener(groups=1, processes=1, flush="SYNC_FLUSH"),
    "the floor": floor.floor,
    "Dramatiq": redis.opener("dramatiq"),
    "Taskiq": redis.opener("taskiq"),
    "arq": redis.opener("arq"),
    "NATS, synced": nats.opener(always=True),
    "NATS, cached": nats.opener(always=False),
    "RabbitMQ": rabbitmq.rabbitmq,
    "RocketMQ": rocketmq.rocketmq,
    "RocketMQ, synced": rocketmq.rocketmq_synced,
    "RocketMQ, gRPC": grpc.rocketmq_proxy,
    "Kafka, synced": kafka.kafka_flush,
}


@dataclass(frozen=True, slots=True)
class Goal:
    load: str
    peer: str = ""
    """The broker to compare with. If empty, the goal applies to trimq's absolute result."""
    bound: float | None = None
    stretch: float | None = None
    figure: str = "per_second"
    """The `Figure` attribute to compare. `bound` is a minimum for rates and a maximum for times."""
    subject: str = "trimq"
    baseline: str = ""
    """Instead of a peer, another load on the same cluster to compare with."""

    @property
    def brokers(self) -> tuple[str, ...]:
        """The brokers that run side by side for this goal."""
        return (self.subject, self.peer) if self.peer else (self.subject,)

    def of(self, figure: Figure) -> float:
        value: float = getattr(figure, self.figure)
        return value

    def reached(self, value: float, bound: float | None) -> bool:
        return bound is not None and (value >= bound if self.figure == "per_second" else value <= bound)


Results = Mapping[tuple[str, ...], SideBySide]
"""Results, keyed by the brokers that ran together."""

_W256, _SMALL, _ONE, _PULL = "1 KiB, 256 in flight", "100 B, 256 in flight", "1 KiB, one by one", "pull 32 × 1 KiB"
_LIBRARY = "library, 1 KiB, 256 in flight"
_POP, _SUBSCRIBE = "mq.pop, 64 handlers", "mq.subscribe, 64 handlers"
_SEND, _CONNECTIONS = "mq.send, 64 asyncio tasks", "1 KiB, 200 connections, one in flight each"
_SLOW = "mq.pop in order per {}, 256 handlers of 10 ms"
_GROUPS = "one unreplicated node, two replica groups"
_DELIVERY = "send to pop handler, 500 a second"
_RECEIVE = "Java gRPC, receive and acknowledge"
_CELERY = "Celery, empty tasks"
_JAVA = {
    "Java, 64 threads": 1.25,
    "Java, 64 threads and a push consumer": 1.25,
    "Java, 64 threads, Chinese tag": 1.25,
    "Java, 64 threads, timer messages": 1.1,
    "Java, 64 threads, transactions": 1.1,
}
GOALS: Sequence[Goal] = (
    Goal(_POP, "NATS, synced", 3, 4),
    Goal(_POP, "NATS, synced", figure="client_cpu_ms"),
    Goal(_POP, "NATS, synced", figure="nodes_cpu_ms"),
    Goal("mq.pop in order per key, 64 handlers", "", 0.5, 0.8, baseline=_POP),
    Goal("mq.pop in order per queue, 64 handlers", "", 0.12, 0.25, baseline=_POP),
    Goal("mq.lite, 64 handlers", "", 0.7, 0.8, baseline=_POP),
    Goal(_SLOW.format("key"), "", 10, 20, baseline=_SLOW.format("queue")),
    Goal(_GROUPS, "trimq, one process", 1.5, 1.8, subject="trimq, two processes"),
    Goal(_SUBSCRIBE, "NATS, synced", 2.5, 3),
    Goal(_SUBSCRIBE, "NATS, synced", figure="client_cpu_ms"),
    Goal(_SUBSCRIBE, "NATS, synced", figure="nodes_cpu_ms"),
    Goal(_SEND, "NATS, synced", 2.5, 3),
    Goal(_SEND, "NATS, synced", figure="client_cpu_ms"),
    Goal(_SEND, "NATS, synced", figure="nodes_cpu_ms"),
    *(
        goal
        for load, bound in _JAVA.items()
        for goal in (Goal(load, "RocketMQ, synced", bound, 2), Goal(load, "RocketMQ, synced", figure="nodes_cpu_ms"))
    ),
    Goal(_RECEIVE, "RocketMQ, gRPC", 2, 3, subject="trimq, gRPC"),
    Goal(_RECEIVE, "RocketMQ, gRPC", figure="nodes_cpu_ms", subject="trimq, gRPC"),
    *(Goal("empty tasks", peer, 2, 3, subject="trimq, one replica") for peer in ("Dramatiq", "Taskiq", "arq")),
    Goal(_DELIVERY, "NATS, synced", 0.9, 0.7, figure="p50_ms"),
    Goal(_DELIVERY, "NATS, synced", 0.8, 0.6, figure="p99_ms"),
    Goal(_CELERY, "RabbitMQ", 1.1, 1.5),
    Goal("Celery, one send at a time", "RabbitMQ", 1, 1.5),
    Goal(_CELERY, "RabbitMQ", figure="client_cpu_ms"),
    Goal(_CELERY, "RabbitMQ", figure="nodes_cpu_ms"),
    Goal(_CONNECTIONS, "NATS, synced", 1.5, 2),
    Goal(_CONNECTIONS, "NATS, synced", figure="nodes_cpu_ms"),
    Goal(_W256, "NATS, synced", 3, 5),
    Goal(_W256, "RabbitMQ", 5, 8),
    Goal(_SMALL, "NATS, synced", 3, 5),
    Goal(_SMALL, "RabbitMQ", 5, 8),
    Goal(_ONE, "NATS, synced", 1, 1.4),
    Goal(_ONE, "RabbitMQ", 1.1, 1.4),
    Goal(_W256, "NATS, cached", 1.2, 2, subject="trimq, asynchronous flush"),
    Goal("batches of 32 × 100 B, 16 in flight", "", 150_000, 300_000),
    Goal(_PULL, "NATS, synced", 3, 4),
    Goal(_PULL, "RabbitMQ", 4, 8),
    Goal(_PULL, "RocketMQ", 1.2, 2),
    Goal(_LIBRARY, "NATS, synced", 2, 3),
    Goal(_LIBRARY, "Kafka, synced", 1.1, 1.5),
    Goal(_LIBRARY, "NATS, synced", 0.5, 0.3, figure="p99_ms"),
    Goal("library, 1,000 a second", "NATS, synced", 1, 0.5, figure="p99_ms"),
    Goal("library, 5,000 a second", "NATS, synced", 1, 0.5, figure="p99_ms"),
    Goal(_ONE, "the floor", 2.5, 2, figure="nodes_cpu_ms"),
    Goal(_W256, "trimq", subject="trimq, pure Python"),
    Goal(_W256, "trimq", 0.9, 1, subject="trimq, accounts"),
    Goal(_W256, "trimq", 0.7, 0.9, subject="trimq, TLS"),
    Goal(_W256, "trimq", 0.3, 0.5, subject="trimq, gRPC"),
    Goal(_W256, "RocketMQ, gRPC", 1.5, 2, subject="trimq, gRPC"),
)
HEADLINE: Sequence[Goal] = tuple(
    next(goal for goal in GOALS if (goal.load, goal.peer) == row)
    for row in (
        ("empty tasks", "Dramatiq"),
        (_CELERY, "RabbitMQ"),
        (_POP, "NATS, synced"),
        (_SEND, "NATS, synced"),
        (_ONE, "NATS, synced"),
        (_DELIVERY, "NATS, synced"),
        (_W256, "RabbitMQ"),
        (_LIBRARY, "Kafka, synced"),
        ("Java, 64 threads", "RocketMQ, synced"),
        ("Java, 64 threads, transactions", "RocketMQ, synced"),
    )
)
"""The rows with which the page starts."""
CORES, BUSY_SHARE = 8, 0.5
"""The estimate's cores in each machine, which is also the number of replica groups, and how busy they may be."""
_ESTIMATED = {
    **dict.fromkeys((_SEND, _POP, _SUBSCRIBE), "NATS, synced"),
    **dict.fromkeys(("Java, 64 threads", "Java, 64 threads, transactions"), "RocketMQ, synced"),
}
_TITLES = {
    "per_second": "Throughput in messages per second",
    "p50_ms": "Median latency",
    "p99_ms": "Latency at the 99th percentile",
    "nodes_cpu_ms": "CPU time of all nodes per message",
    "client_cpu_ms": "CPU time of the client per message",
}


def _number(value: float) -> str:
    if 0 < value < 0.1:
        return f"{value:.3f}"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}".removesuffix(".00")


def _line(goal: Goal, found: SideBySide | None) -> list[str]:
    unit = "/s" if goal.figure == "per_second" else " ms"
    sign = "≥" if goal.figure == "per_second" else "≤"
    bounds, other = "", goal.peer or goal.baseline
    if goal.bound is not None and goal.stretch is not None:
        bounds = f"{sign} {_number(goal.bound)}{'' if other else unit} ({_number(goal.stretch)})"
    subject = goal.subject.partition(", ")[2]
    head = [goal.load if subject in goal.load else f"{goal.load}, {subject}", other or "–"]
    rounds = found.rounds.get(goal.load) if found else None
    if found and rounds and goal.baseline:
        rounds = [(*own, *base) for own, base in zip(rounds, found.rounds.get(goal.baseline, ()), strict=False)]
    if not rounds:
        why = found.failed.get(goal.load, found.failed.get(goal.baseline)) if found else None
        return [*head, "–", "–", "–", f"not measured: {why or 'not requested'}", bounds or "–", "–"]
    columns = [[goal.of(figure) for figure in figures] for figures in zip(*rounds, strict=True)]
    ratios = [first / second for first, second in zip(*columns, strict=True)] if other else columns[0]
    value = median(ratios)
    result = "–" if goal.bound is None else "met" if goal.reached(value, goal.bound) else "not met"
    return [
        *head,
        f"{_number(median(columns[0]))}{unit}",
        f"{_number(median(columns[1]))}{unit}" if other else "–",
        f"**{value:.2f}**" if other else "–",
        f"{_number(min(ratios))} to {_number(max(ratios))}",
        bounds or "–",
        result + (", stretch goal too" if goal.reached(value, goal.stretch) else ""),
    ]


def table(goals: Sequence[Goal], results: Results, *, with_goals: bool = True) -> str:
    """Format the results as a Markdown table. With `with_goals`, include each row's goal and whether it is met."""
    head = ["load", "compared with", "trimq", "other", "ratio", "range", "goal (stretch goal)", "result"]
    rule = ["---", "---", "---:", "---:", "---:", "---:", "---", "---"]
    lines = [head, rule, *(_line(goal, results.get(goal.brokers)) for goal in goals)]
    return "\n".join(f"| {' | '.join(line if with_goals else line[:-2])} |" for line in lines)


def report(goals: Sequence[Goal], results: Results, *, with_goals: bool = True) -> str:
    """Format the results in Markdown: a table for each kind of figure, then the brokers' versions and settings."""
    sections = {
        title: table(rows, results, with_goals=with_goals)
        for figure, title in _TITLES.items()
        if (rows := [goal for goal in goals if goal.figure == figure])
    }
    brokers = sorted({each for found in results.values() for each in found.about if each}, key=str.lower)
    sections["Brokers"] = "\n".join(f"- {each}" for each in brokers)
    return "\n\n".join(f"### {title}\n\n{text}" for title, text in sections.items())


def estimate(results: Results) -> str:
    """Format what three machines would carry, from the CPU time per message (docs/reference/performance.md)."""
    lines = ["| load | leader | all nodes | estimate |", "| --- | ---: | ---: | ---: |"]
    for load, peer in _ESTIMATED.items():
        found = results.get(("trimq", peer))
        if own := [figures[0] for figures in (found.rounds.get(load, ()) if found else ())]:
            leader_ms = median(max(figure.cpu_ms.values()) for figure in own)
            all_ms = median(figure.nodes_cpu_ms for figure in own)
            rate = BUSY_SHARE * 1000 * min(CORES / leader_ms, 3 * CORES / all_ms)
            lines.append(f"| {load} | {_number(leader_ms)} ms | {_number(all_ms)} ms | {float(f'{rate:.2g}'):,.0f}/s |")
    return "\n".join(lines)


def publish(path: Path, text: str, section: str = "figures") -> None:
    """Replace the text between a section's begin and end markers."""
    begin, end = f"<!-- {section} begin -->", f"<!-- {section} end -->"
    before, _, rest = path.read_text().partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"{path} has no {begin} ... {end}")
    path.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}")
