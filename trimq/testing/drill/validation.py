"""Checks the history of a drill for violations of the delivery guarantees.

`validate` is a pure function, linear in the number of messages. The violations are:

* lost: acknowledged, but missing from the final read of some node;
* duplicates: one value at two offsets, or in two queues;
* reordered: messages of one producer in one queue whose offsets are not in sequence order;
* phantom: stored, but never sent, sent to another queue, definitely rejected, or with an invalid body;
* offsets_back: a committed offset that was reported to a consumer, followed by a lower one;
* disagree: two nodes with different values at one (queue, offset);
* two_leaders: a term in which two nodes of a replica group were leader. `double_terms` finds these in the nodes' log
  files, and the runner adds them to the result.
"""

from __future__ import annotations

import itertools
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from trimq.testing.drill.load import DrillHistory, QueueId, ReadBack, SendOutcome, Value

__all__ = ["double_terms"]


_READY = re.compile(r"leader is ready +group=(\S+) node=(\S+) term=(\d+)")

LATE_ACK_S = 0.05
"""Acknowledgements this soon after a fault came from the victim, because no failover is that fast."""

_EXAMPLES_MAX = 10


def double_terms(logs: Iterable[Path]) -> list[str]:
    """Describe each term in which a replica group had more than one ready leader. Missing log files are skipped."""
    leaders: dict[tuple[str, int], set[str]] = defaultdict(set)
    for path in logs:
        if path.exists():
            for group, node, term in _READY.findall(path.read_text(errors="replace")):
                leaders[group, int(term)].add(node)
    return [
        f"{' and '.join(sorted(nodes))} both led {group} in term {term}"
        for (group, term), nodes in sorted(leaders.items())
        if len(nodes) > 1
    ]


@dataclass(slots=True)
class DrillResult:
    """The result of a drill. `violations` must be zero."""

    rounds: int = 0
    rounds_hit: int = 0
    acked: int = 0
    lost: int = 0
    duplicates: int = 0
    reordered: int = 0
    phantom: int = 0
    offsets_back: int = 0
    disagree: int = 0
    unknown: int = 0
    redelivered: int = 0
    client_errors: int = 0
    two_leaders: int = 0
    """Number of terms in which a replica group had more than one leader."""
    short: int = 0
    """Number of sends that a master stored without the required slaves. They do not count as acknowledged."""
    loss_window_ms: float = 0.0
    """The longest time between a lost message's acknowledgement and the fault that lost it."""
    may_lose: bool = False
    """Whether the strategy (`async`) may lose the tail of the log. If so, losses are reported but are not violations.
    """
    failover_ms: dict[str, float] = field(default_factory=dict)
    stall_ms: dict[str, float] = field(default_factory=dict)
    """Percentiles of each round's longest gap between acknowledgements."""
    slowest_send_ms: int = 0
    """The highest latency of any send, in any replica group."""
    invalid: str = ""
    """The reason why the run is inconclusive, or ""."""
    examples: list[str] = field(default_factory=list)
    """Descriptions of the first few violations."""
    first_errors: list[str] = field(default_factory=list)
    """Messages of the first few client errors."""

    @property
    def violations(self) -> int:
        tail = 0 if self.may_lose else self.lost + self.offsets_back
        return tail + self.duplicates + self.reordered + self.phantom + self.disagree + self.two_leaders

    @property
    def exit_status(self) -> int:
        """0 if all rounds completed without a violation, 1 after a violation, 2 if the run is inconclusive."""
        if self.violations:
            return 1
        return 2 if self.invalid or self.rounds_hit < self.rounds else 0

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def _before_fault_ms(history: DrillHistory, value: Value) -> float:
    """Return the time from a value's acknowledgement to the next fault, or 0 if it arrived just after a fault."""
    at = history.acked_at.get(value, 0.0)
    if any(0 <= at - fault <= LATE_ACK_S for fault in history.faults_at):
        return 0.0
    return round(min((fault - at for fault in history.faults_at if fault >= at), default=0.0) * 1000, 1)


def validate(history: DrillHistory) -> DrillResult:
    """Compute all counts that depend only on the history. The runner adds the rounds and timings."""
    result = DrillResult()
    _validate_reads(history, result)
    _validate_offsets(history, result)
    outcomes = [outcome for _, outcome in history.sends.values()]
    result.acked = outcomes.count(SendOutcome.OK)
    result.unknown = outcomes.count(SendOutcome.UNKNOWN)
    result.redelivered = sum(times - 1 for times in history.deliveries.values())
    result.client_errors = history.client_errors
    result.first_errors = history.first_errors
    result.slowest_send_ms = round(history.slowest_send_s * 1000)
    result.short = history.short
    return result


def _validate_reads(history: DrillHistory, result: DrillResult) -> None:
    by_queue: dict[QueueId, list[tuple[str, list[ReadBack]]]] = {}
    for (node, queue), records in history.reads.items():
        by_queue.setdefault(queue, []).append((node, records))

    acknowledged: dict[QueueId, list[Value]] = {}
    for value, (target, outcome) in history.sends.items():
        if outcome is SendOutcome.OK:
            acknowledged.setdefault(target, []).append(value)

    found: dict[Value, tuple[QueueId, int]] = {}
    for queue, readings in by_queue.items():
        at_offset: dict[int, Value | None] = {}
        for node, records in readings:
            seen_here: set[Value] = set()
            for record in records:
                held = at_offset.setdefault(record.offset, record.value)
                if held != record.value:
                    result.disagree += 1
                    _example(
                        result,
                        f"{queue} offset {record.offset}: {node} has {record.value}, but another node has {held}",
                    )
                if record.value is not None:
                    seen_here.add(record.value)
            for value in acknowledged.get(queue, ()):
                if value not in seen_here:
                    result.lost += 1
                    result.loss_window_ms = max(result.loss_window_ms, _before_fault_ms(history, value))
                    _example(result, f"{value} was acknowledged for {queue}, but is missing on {node}")
        _validate_queue(history, result, queue, sorted(at_offset.items()), found)

    for queue, values in acknowledged.items():
        if queue not in by_queue:
            result.lost += len(values)
            _example(result, f"{queue} cannot be read; acknowledged messages: {len(values)}")


def _validate_queue(
    history: DrillHistory,
    result: DrillResult,
    queue: QueueId,
    records: Sequence[tuple[int, Value | None]],
    found: dict[Value, tuple[QueueId, int]],
) -> None:
    newest: dict[int, int] = {}
    for offset, value in records:
        if value is None or (sent := history.sends.get(value)) is None:
            result.phantom += 1
            _example(result, f"{queue} offset {offset}: the stored message was never sent ({value})")
            continue
        if sent[0] != queue or sent[1] is SendOutcome.FAILED:
            result.phantom += 1
            _example(result, f"{queue} offset {offset}: {value} was sent to {sent[0]} with outcome {sent[1].value}")
        if value in found:
            result.duplicates += 1
            _example(result, f"{value} is stored at both {found[value]} and {(queue, offset)}")
            continue
        found[value] = (queue, offset)
        if value.sequence < newest.get(value.producer, -1):
            result.reordered += 1
            _example(result, f"{queue} offset {offset}: {value} after sequence {newest[value.producer]}")
        newest[value.producer] = max(value.sequence, newest.get(value.producer, -1))


def _validate_offsets(history: DrillHistory, result: DrillResult) -> None:
    for (consumer_group, queue), reported in history.reported_offsets.items():
        for before, after in itertools.pairwise(reported):
            if after < before:
                result.offsets_back += 1
                _example(
                    result, f"{consumer_group} on {queue}: the committed offset went back from {before} to {after}"
                )


def _example(result: DrillResult, text: str) -> None:
    if len(result.examples) < _EXAMPLES_MAX:
        result.examples.append(text)


def percentiles(values: Sequence[float]) -> dict[str, float]:
    """Return p50, p99 and max, or {} if there are no values. With fewer than 100 values, p99 is the maximum."""
    if not values:
        return {}
    ordered = sorted(values)

    def at(share: float) -> float:
        return round(ordered[min(len(ordered) - 1, math.ceil(share * len(ordered)) - 1)], 1)

    return {"p50": at(0.50), "p99": at(0.99), "max": round(ordered[-1], 1)}
