"""The parameters that a seed draws before its run starts (swarm testing).

Faults that always occur together mask the bugs that each would find alone. So a run includes each kind of fault with
probability 1/2, and has its own latencies, rates, sizes and clocks. Planted bugs and shrinking override the draw, with
the `faults` argument or `dataclasses.replace`.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace

__all__ = ["FAULTS", "FEATURES", "Plan", "draw_plan", "with_compaction", "with_moves", "with_resends"]

FAULTS = (
    # machines
    "kill",
    "power",
    "kill all",
    "power all",
    "kill majority",
    "stop",
    "rolling",
    "replace",
    "pause",
    "clock jump",
    # links
    "isolate",
    "one way",
    "pair",
    "clients cut",
    "flap",
    "slow link",
    "thin link",
    "resets",
    # disks
    "slow disk",
    "hung disk",
    "sync error",
    "write error",
    "read error",
    "full disk",
    "rot",
    # leadership
    "transfer",
)
"""The kinds of fault that every seed draws from, by their names in `Nemesis`."""

RETURNS = ("old copy", "other history")
"""Faults that roll back or fork a disk. They use a separate generator, so they do not affect the rest of a plan."""

IN_TURN = ("kill in turn",)
"""Added with the "resends" feature, which depends on the order of a leader's writes."""

FEATURES = (
    "transactions",
    "delays",
    "retries",
    "ordered",
    "together",
    "filters",
    "broadcast",
    "requests",
    "resets",
    "resends",
)
"""The optional workloads (`tests.sim.features`).

A seed has at most two, because they take time and features that always run together mask each other's bugs.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of one run."""

    seed: int
    fault_s: float
    """Length of the fault phase. Healing and the checks follow it."""
    groups: int
    faults: tuple[str, ...]
    fault_every_s: float
    faults_max: int = 1 << 30
    """Maximum number of faults, for shrinking."""
    latency_ms: float
    jitter_ms: float
    disk_ms: float
    disk_jitter_ms: float
    drift: tuple[float, ...]
    """Rate error of each node's wall clock."""
    rates: tuple[float, ...]
    """How fast each node's monotonic clock runs."""
    beat_ms: int
    election_ms: int
    producers: int
    pause_s: float
    """Mean time between two bursts of one producer."""
    bursts: tuple[int, ...]
    """The possible numbers of messages in a burst."""
    body_bytes: int
    consumers: int
    slow_consumer_s: float
    """Maximum handler time of the first consumer."""
    segment_bytes: int
    retention_s: int = 0
    """How long messages are retained; 0 means forever."""
    client_timeout_s: float = 10.0
    rotten: int = 0
    """The only node whose disks are corrupted. No log survives the same corruption on a majority."""
    without: tuple[str, ...] = field(default=())
    """Parts of the workload to omit, such as "consumers", "watchers" or "tailers"."""
    features: tuple[str, ...] = ()

    def __str__(self) -> str:
        return (
            f"groups={self.groups} faults={'+'.join(f.replace(' ', '-') for f in self.faults)} "
            f"every={self.fault_every_s:.1f}s link={self.latency_ms:.1f}+{self.jitter_ms:.1f}ms "
            f"disk={self.disk_ms:.1f}+{self.disk_jitter_ms:.1f}ms E={self.election_ms}ms rates={self.rates} "
            f"producers={self.producers} pause={self.pause_s}s body={self.body_bytes} segment={self.segment_bytes} "
            f"retention={self.retention_s}s timeout={self.client_timeout_s}s features={'+'.join(self.features)}"
        )


def draw_plan(seed: int, fault_s: float = 12.0, faults: tuple[str, ...] = ()) -> Plan:
    """Return the plan of a seed. If `faults` is given, it replaces the drawn faults."""
    rng = random.Random(f"{seed}/plan")
    drawn = tuple(f for f in FAULTS if rng.random() < 0.5) or ("kill",)
    patient = rng.random() < 0.6
    old = rng.random() < 0.25
    features = _features(seed) if not old else ()  # their checks read all messages at the end
    return Plan(
        seed=seed,
        fault_s=fault_s,
        groups=rng.choice((1, 1, 1, 1, 2, 3)),
        faults=faults or (*drawn, *_returns(seed), *(IN_TURN if "resends" in features else ())),
        fault_every_s=rng.choice((0.7, 1.5, 3.0)),
        latency_ms=rng.choice((0.1, 0.5, 2.0)),
        jitter_ms=rng.choice((0.05, 0.5, 4.0)),
        disk_ms=rng.choice((0.1, 0.5, 5.0)),
        disk_jitter_ms=rng.choice((0.0, 1.0, 10.0)),
        drift=tuple(rng.choice((-0.1, 0.0, 0.0, 0.1)) for _ in range(3)),
        rates=tuple(rng.choice((1.0, 1.0, 0.9, 1.1)) for _ in range(3)) if rng.random() < 0.3 else (1.0, 1.0, 1.0),
        beat_ms=250 if patient else 100,
        election_ms=1000 if patient else 400,
        producers=rng.choice((1, 1, 2, 3)),
        pause_s=rng.choice((0.3, 0.7, 1.5)),
        bursts=rng.choice(((1,), (1, 1, 2, 4, 8), (1, 4, 16))),
        body_bytes=rng.choice((2048, 6000)) if old else rng.choice((64, 64, 300, 1024)),
        consumers=rng.choice((1, 1, 2)),
        slow_consumer_s=rng.choice((0.0, 0.0, 0.0, 0.2, 1.5)),
        segment_bytes=rng.choice((64 << 10, 128 << 10)) if old else rng.choice((256 << 10, 512 << 10)),
        retention_s=rng.choice((2, 5)) if old else 0,
        client_timeout_s=rng.choice((1.0, 3.0, 10.0, 10.0)),
        rotten=rng.randrange(3),
        features=features,
        # Pop consumers count as a feature, and run in the seeds that have no other.
        without=("poppers",) if features else (),
    )


def with_moves(plan: Plan) -> Plan:
    """Return the plan with moving logical queues, a compacted topic and little other load."""
    without = ("poppers", "tailers", "watchers", "consumers", "owed")
    plan = replace(plan, pause_s=1.5, bursts=(1,), beat_ms=250, election_ms=1000)
    return replace(
        plan, features=("moves", "compaction"), groups=max(2, plan.groups), retention_s=0, producers=1, without=without
    )


def with_compaction(plan: Plan) -> Plan:
    """Return the plan with a compacted topic and a retention of seconds, under which moves cannot be checked."""
    plan = replace(with_moves(plan), features=("compaction",), groups=1, retention_s=2, segment_bytes=64 << 10)
    return replace(plan, body_bytes=6_000, pause_s=0.12)


def with_resends(plan: Plan) -> Plan:
    """Return the plan with clients without sequence numbers and little other load."""
    faults = (*(each for each in plan.faults if each not in IN_TURN), *IN_TURN * (1 + len(plan.faults) // 6))
    without = ("poppers", "tailers", "watchers", "consumers", "owed")
    plan = replace(plan, pause_s=1.5, bursts=(1,), producers=1, retention_s=0, groups=1)
    return replace(plan, features=("resends",), faults=faults, without=without)


def _returns(seed: int) -> tuple[str, ...]:
    rng = random.Random(f"{seed}/returns")
    return tuple(fault for fault in RETURNS if rng.random() < 0.2)


def _features(seed: int) -> tuple[str, ...]:
    """Draw the features with a separate generator, so that they do not affect the rest of the plan."""
    rng = random.Random(f"{seed}/features")
    drawn = rng.sample(FEATURES, rng.choice((0, 1, 1, 2, 2)))
    return tuple(feature for feature in FEATURES if feature in drawn)
