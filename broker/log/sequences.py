"""Validation of the sequence numbers that trimq's producers assign to their sends."""

from __future__ import annotations

from collections.abc import Sequence

from broker.log.batch import Term
from broker.log.requests import (
    PutMessage,
    Sequenced,
    illegal,
)
from broker.metadata.producers import (
    RUNS_MAX,
    ProducerState,
    SequenceResult,
    validate,
)

__all__ = ["run_sizes", "validate_sequence"]


def validate_sequence(
    term: Term, sequence: Sequenced, count: int, runs: int = 1
) -> tuple[SequenceResult, ProducerState | None, int]:
    """Validate a numbered send of `count` messages in `runs` runs.

    Returns the result, the producer's state and the next expected sequence number. Raises `Refused` if the producer has
    too many unsettled runs.
    """
    pid, epoch, first, floor = sequence
    state = term.view.producers.find(pid)
    result, expected = validate(state, epoch, first, count, floor)
    if result is SequenceResult.NEW and state is not None and len(state.runs) + runs > RUNS_MAX:
        unsettled = sum(run.first + run.size > floor for run in state.runs)
        if unsettled + runs > RUNS_MAX:
            raise illegal(f"this producer has {unsettled} unsettled sends: raise the floor (pf)")
    return result, state, expected


def run_sizes(reqs: Sequence[PutMessage]) -> list[int]:
    """Return the lengths of the runs of adjacent messages for the same queue."""
    sizes: list[int] = []
    last: tuple[bytes, int] | None = None
    for req in reqs:
        place = (req.topic, req.queue_id)
        if place == last:
            sizes[-1] += 1
        else:
            sizes.append(1)
            last = place
    return sizes
