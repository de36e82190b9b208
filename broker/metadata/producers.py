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
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import cbor2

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
RECENT_MAX = 2_048
"""The number of producers whose state is not packed. Packing halves the memory of one."""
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


class Producers(Mapping[int, ProducerState]):
    """pid → state, least recently used first. Most producers have ended, so all but the recent ones are packed."""

    __slots__ = ("_limit", "_packed", "_recent")

    def __init__(self, limit: int = PRODUCERS_MAX) -> None:
        self._packed: dict[int, bytes] = {}
        self._recent: dict[int, ProducerState] = {}
        self._limit = limit

    def __len__(self) -> int:
        return len(self._packed) + len(self._recent)

    def __iter__(self) -> Iterator[int]:
        return chain(self._packed, self._recent)

    def __getitem__(self, pid: int) -> ProducerState:
        return self._recent.get(pid) or _state_of(*cbor2.loads(self._packed[pid]))

    def apply(self, pid: int, epoch: int, run: SequenceRun, floor: int) -> None:
        """Apply a run from the log."""
        # Remove and reinsert, so that the dicts are ordered by last use.
        if (state := self._recent.pop(pid, None)) is not None:
            self._recent[pid] = advance(state, epoch, run, floor)
            return
        state = self.get(pid)
        self._packed.pop(pid, None)
        self._add(pid, advance(state, epoch, run, floor))

    def _add(self, pid: int, state: ProducerState) -> None:
        self._recent[pid] = state
        if len(self._recent) > min(RECENT_MAX, self._limit):
            oldest = next(iter(self._recent))
            self._packed[oldest] = cbor2.dumps(self._recent.pop(oldest))
        if len(self) > self._limit:
            del self._packed[next(iter(self._packed))]

    def flat(self) -> dict[str, Any]:
        return {"packed": dict(self._packed), "recent": dict(self._recent)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        unpacked = ((pid, cbor2.loads(data)) for pid, data in flat["packed"].items())
        return {"states": Rows([pid, *state] for pid, state in chain(unpacked, flat["recent"].items()))}

    def restore(self, data: Mapping[str, Any]) -> None:
        self._packed, self._recent = {}, {}
        for pid, *state in data["states"]:
            self._add(pid, _state_of(*state))


def _state_of(epoch: int, after: int, floor: int, runs: Sequence[Sequence[Any]]) -> ProducerState:
    return ProducerState(epoch, after, floor, tuple(SequenceRun(*run) for run in runs))
