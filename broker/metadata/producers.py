"""Producer sequence numbers, which deduplicate the sends of trimq's clients. They are derived from op 7.

For each producer (`pid`), the table holds its epoch, its next sequence number, and the *runs* above its floor: which
sequence numbers were stored together, and where. A producer's state is one immutable tuple that is replaced as a whole,
so the leader's overlay can share it and a snapshot is a copy of one dict. The floor is part of the op, so all replicas
prune identically, and memory use is proportional to what is in flight. Above `PRODUCERS_MAX` producers, the least
recently used one, in log order, is evicted.

`validate` and `advance` are pure functions. The leader uses them before an entry exists, and every replica uses
`advance` when the entry is applied. Applying never validates, because the log is authoritative.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from broker.metadata.snapshot_encoding import Rows

__all__ = [
    "PRODUCERS_MAX",
    "RUNS_MAX",
    "ProducerState",
    "Producers",
    "SequenceResult",
    "SequenceRun",
    "advance",
    "find_run",
    "pack_positions",
    "unpack_positions",
    "validate",
]

PRODUCERS_MAX = 65_536
RUNS_MAX = 1_024
"""The limit on runs above a producer's floor. trimq's client has at most 64 unsettled requests."""


class SequenceRun(NamedTuple):
    """The sequence numbers [`first`, `first + size`) and their records, which are consecutive in one queue."""

    first: int
    size: int
    queue_id: int
    queue_offset: int
    """The queue offset of the first record."""
    position: int
    """The position of the first record."""
    more: bytes = b""
    """Positions of the other records (`pack_positions`)."""


class ProducerState(NamedTuple):
    """One producer's state. Invariant: `floor <= next`, and every run ends above `floor` and at or below `next`."""

    epoch: int
    next: int
    floor: int
    runs: tuple[SequenceRun, ...]
    """Ascending by `first`."""


UNKNOWN = ProducerState(0, 0, 0, ())


class SequenceResult(enum.Enum):
    """The result of validating a request's sequence number."""

    NEW = enum.auto()
    """The expected sequence number, so the request is stored."""
    DUPLICATE = enum.auto()
    """Already stored, with the same sequence number and count."""
    STALE = enum.auto()
    """Below the expected number and not remembered: the producer has declared it settled."""
    EARLY = enum.auto()
    """Earlier sequence numbers are missing, so the producer must resend in order."""


def validate(state: ProducerState | None, epoch: int, first: int, count: int, floor: int) -> tuple[SequenceResult, int]:
    """Return the result for a request and the next expected sequence number, which starts at 0.

    A higher epoch resets the producer's state. A lower epoch is fenced, and its requests are stale.
    """
    if state is None or epoch > state.epoch:
        state = UNKNOWN
    elif epoch < state.epoch:
        return SequenceResult.STALE, state.next
    expected = state.next if state.next > floor else floor
    if first == expected:
        return SequenceResult.NEW, expected
    if first > expected:
        return SequenceResult.EARLY, expected
    if find_run(state, first, count) is not None:
        return SequenceResult.DUPLICATE, expected
    return SequenceResult.STALE, expected


def find_run(state: ProducerState, first: int, count: int) -> SequenceRun | None:
    """Return the run with exactly these sequence numbers, or None."""
    for run in state.runs:
        if run.first == first:
            return run if run.size == count else None
    return None


def advance(state: ProducerState | None, epoch: int, run: SequenceRun, floor: int) -> ProducerState:
    """Return the state after `run` was stored and everything below `floor` was declared settled."""
    end = run.first + run.size
    if state is None or epoch > state.epoch:
        return ProducerState(epoch, end, floor if floor < end else end, (run,))
    if floor < state.floor:
        floor = state.floor
    runs = state.runs
    keep = 0
    for old in runs:
        if old[0] + old[1] > floor:
            break
        keep += 1
    return ProducerState(state.epoch, end, floor, (*runs[keep:], run))


def pack_positions(positions: Sequence[int]) -> bytes:
    """Pack the positions of a run's records after the first, in 8 bytes each."""
    return struct.pack(f">{len(positions)}Q", *positions) if positions else b""


def unpack_positions(run: SequenceRun) -> list[int]:
    """Return the positions of all records of a run."""
    return [run.position, *struct.unpack(f">{len(run.more) // 8}Q", run.more)]


class Producers:
    """pid → state, least recently used first."""

    __slots__ = ("_limit", "_states")

    def __init__(self, limit: int = PRODUCERS_MAX) -> None:
        self._states: dict[int, ProducerState] = {}
        self._limit = limit

    def __len__(self) -> int:
        return len(self._states)

    def get(self, pid: int) -> ProducerState | None:
        return self._states.get(pid)

    def apply(self, pid: int, epoch: int, run: SequenceRun, floor: int) -> None:
        """Apply a run from the log."""
        states = self._states
        # Remove and reinsert, so that the dict is ordered by last use.
        states[pid] = advance(states.pop(pid, None), epoch, run, floor)
        if len(states) > self._limit:
            del states[next(iter(states))]

    def items(self) -> Mapping[int, ProducerState]:
        return self._states

    def flat(self) -> dict[str, Any]:
        return {"states": dict(self._states)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "states": Rows(
                [pid, state.epoch, state.next, state.floor, [list(run) for run in state.runs]]
                for pid, state in flat["states"].items()
            )
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        self._states = {
            pid: ProducerState(epoch, after, floor, tuple(SequenceRun(*run) for run in runs))
            for pid, epoch, after, floor, runs in data["states"]
        }
