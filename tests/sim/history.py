"""The history of what the simulated clients observed, and its checker.

This extends the drill's history (`trimq.testing.drill.load`) with the offset of each acknowledgement, everything that
any reader saw, the reported queue ends, and the first offset of each replica's queues. A message below the first offset
was removed by retention and is not counted as lost.

A send succeeds, fails or has an UNKNOWN outcome. In the last case the message may be stored once or not at all.

`validate` is a pure function of the history. It has the drill's rules (lost, duplicates, reordered, phantom, offsets
back, disagree) and adds:

- *moved*: a message is not at the offset that its acknowledgement reported.
- *gap*: a queue's offsets are not consecutive.
- *ends back*: a queue's reported end offset decreased.
- *undelivered*: an acknowledged message never reached the consumer group, even on the healed cluster.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from dataclasses import dataclass, field

from trimq.testing.drill.load import QueueId, SendOutcome, Value

__all__ = ["QueueId", "SendOutcome", "SimHistory", "Value", "validate"]


@dataclass(slots=True)
class SimHistory:
    """Everything that the clients observed in one run."""

    sends: dict[Value, tuple[QueueId, SendOutcome]] = field(default_factory=dict)
    """The target and outcome of every send. The outcome is UNKNOWN until the send completes."""
    reported: dict[Value, int] = field(default_factory=dict)
    """The offset in each acknowledgement, or -1 if the first copy had expired."""
    seen: dict[QueueId, dict[int, Value | None]] = field(default_factory=lambda: defaultdict(dict))
    """The value that readers saw at each offset, or None for an invalid body."""
    repeated: set[Value] = field(default_factory=set)  # membership only
    """Values that the application resent after an unknown outcome. They are stored once, but may be out of order."""
    contradictions: list[str] = field(default_factory=list)
    """Violations detected during the run, such as two values at one offset."""
    reads: dict[tuple[str, QueueId], dict[int, Value | None]] = field(default_factory=dict)
    """The result of the final read, by (node, queue)."""
    first: dict[tuple[str, QueueId], int] = field(default_factory=dict)
    """The oldest retained offset, by (node, queue)."""
    ends: dict[tuple[str, QueueId], int] = field(default_factory=dict)
    reported_offsets: dict[tuple[str, QueueId], list[int]] = field(default_factory=lambda: defaultdict(list))
    """The committed offsets that the cluster reported, in response order, by (consumer group, queue)."""
    told_ends: dict[QueueId, list[int]] = field(default_factory=lambda: defaultdict(list))
    deliveries: dict[Value, int] = field(default_factory=dict)
    """How often each value was delivered to the push consumer group."""
    popped: dict[Value, int] = field(default_factory=dict)
    """How often each value was delivered to a pop consumer."""
    finished: dict[Value, int] = field(default_factory=dict)
    """The attempt of each value whose pop acknowledgement was confirmed. It must not be delivered again."""
    client_errors: int = 0

    def begin(self, value: Value, queue: QueueId) -> None:
        self.sends[value] = (queue, SendOutcome.UNKNOWN)

    def end(self, value: Value, outcome: SendOutcome, offset: int = -1) -> None:
        self.sends[value] = (self.sends[value][0], outcome)
        if outcome is SendOutcome.OK:
            self.reported[value] = offset

    def saw(self, who: str, queue: QueueId, offset: int, value: Value | None) -> None:
        """Record that a reader received this value."""
        known = self.seen[queue].setdefault(offset, value)
        if known != value:
            self.contradictions.append(f"disagree: {queue} offset {offset}: {who} saw {value}, before it was {known}")

    def delivered(self, value: Value) -> None:
        self.deliveries[value] = self.deliveries.get(value, 0) + 1

    def took(self, value: Value | None, where: str, attempt: int = 1) -> None:
        """Record a pop delivery. `value` is None for an invalid body. An earlier attempt may arrive late."""
        if value is None or value not in self.sends:
            self.contradictions.append(f"phantom: {where}: a pop consumer got what nobody sent ({value})")
            return
        self.popped[value] = self.popped.get(value, 0) + 1
        if attempt >= self.finished.get(value, attempt + 1):
            self.contradictions.append(f"came back: {value} was popped again after its acknowledgement was told")

    def count(self, outcome: SendOutcome) -> int:
        return sum(1 for _, each in self.sends.values() if each is outcome)

    def expired(self, value: Value) -> bool:
        """Return whether retention may have removed the message: its offset is below some replica's first offset."""
        queue, _ = self.sends[value]
        offset = self.reported.get(value, -1)
        return any(offset < first for (_, each), first in self.first.items() if each == queue)


def validate(history: SimHistory, *, delivered: bool, popped: bool = False) -> list[str]:
    """Return all violations, each starting with the name of its rule.

    Set `delivered` and `popped` if the push and pop consumers had time to receive every message.
    """
    found = list(history.contradictions)
    found += _final_reads(history)
    found += _values(history)
    found += _going_back("offsets back", history.reported_offsets)
    found += _going_back("ends back", history.told_ends)
    if delivered:
        found += [
            f"undelivered: {value} was acknowledged for {queue} at {history.reported[value]} and no consumer got it"
            for value, (queue, outcome) in history.sends.items()
            if outcome is SendOutcome.OK and value not in history.deliveries and not history.expired(value)
        ]
    if popped:
        found += [
            f"invisible: {value} was acknowledged for {queue} at {history.reported[value]} and no pop consumer got it"
            for value, (queue, outcome) in history.sends.items()
            if outcome is SendOutcome.OK and value not in history.popped and not history.expired(value)
        ]
    return found


def _final_reads(history: SimHistory) -> list[str]:
    """Check that each node's queues have no gaps, match all earlier reads and hold every acknowledged message."""
    found: list[str] = []
    acknowledged: dict[QueueId, list[Value]] = defaultdict(list)
    for value, (queue, outcome) in history.sends.items():
        if outcome is SendOutcome.OK:
            acknowledged[queue].append(value)
    read = {queue for _, queue in history.reads}
    found += [
        f"lost: {queue} with {len(v)} acknowledged cannot be read"
        for queue, v in acknowledged.items()
        if queue not in read
    ]
    for (node, queue), records in history.reads.items():
        first, end = history.first[node, queue], history.ends[node, queue]
        missing = [offset for offset in range(first, end) if offset not in records]
        if missing:
            found.append(f"gap: {queue} through {node} has nothing at {missing[:5]} of [{first}, {end})")
        for offset, here in records.items():
            before = history.seen[queue].setdefault(offset, here)
            if before != here:
                found.append(f"disagree: {queue} offset {offset}: {node} has {here}, a reader saw {before}")
        places = {value: offset for offset, value in records.items()}
        for mine in acknowledged.get(queue, ()):
            reported = history.reported[mine]
            if mine not in places:
                if reported >= first:
                    found.append(f"lost: {mine} was acknowledged for {queue} at {reported}, {node} lacks it")
            elif places[mine] != reported != -1:
                found.append(
                    f"moved: {mine} was acknowledged at {reported} of {queue}, {node} has it at {places[mine]}"
                )
    return found


def _values(history: SimHistory) -> list[str]:
    """Check that every value seen in a queue was sent to it, appears once, and is in its producer's order."""
    found: list[str] = []
    places: dict[Value, tuple[QueueId, int]] = {}
    for queue, at in history.seen.items():
        newest: dict[int, int] = {}
        for offset, value in sorted(at.items()):
            if value is None or (sent := history.sends.get(value)) is None:
                found.append(f"phantom: {queue} offset {offset}: nobody sent what stands there ({value})")
                continue
            if sent[0] != queue or sent[1] is SendOutcome.FAILED:
                found.append(f"phantom: {queue} offset {offset}: {value} went to {sent[0]} and ended {sent[1].value}")
            if value in places:
                found.append(f"duplicates: {value} stands at {places[value]} and at {(queue, offset)}")
                continue
            places[value] = (queue, offset)
            if value in history.repeated:
                continue
            if value.sequence < newest.get(value.producer, -1):
                found.append(f"reordered: {queue} offset {offset}: {value} after {newest[value.producer]}")
            newest[value.producer] = max(value.sequence, newest.get(value.producer, -1))
    return found


def _going_back(rule: str, reported: dict[tuple[str, QueueId], list[int]] | dict[QueueId, list[int]]) -> list[str]:
    return [
        f"{rule}: {key}: told {before}, then {after}"
        for key, responses in reported.items()
        for before, after in itertools.pairwise(responses)
        if after < before
    ]
