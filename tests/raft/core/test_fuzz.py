"""Fuzzed clusters of pure cores stay safe and make progress after healing, and every planted bug is found."""

from __future__ import annotations

import pytest

from raft.core import InvariantBroken, RaftCore
from tests.raft.core import planted
from tests.raft.core.checker import Violation
from tests.raft.core.fuzz import run_seed, run_seeds

MUST_BE_REACHED = (
    "crash",
    "crash before a grant",
    "overwritten",
    "deposed with a tail",
    "install",
    "retention",
    "rot",
    "transfer",
    "membership change",
    "proposal refused",
    "barrier",
    "storage failed",
    "storage full",
    "storage slow",
    "storage stalled",
)


def test_60_random_runs_break_nothing() -> None:
    reached = run_seeds(range(60))
    assert reached["leaders"] > 100
    assert reached["committed"] > 2_000


@pytest.mark.long
def test_500_random_runs_break_nothing_and_reach_every_state() -> None:
    reached = run_seeds(range(500))
    blind = [state for state in MUST_BE_REACHED if not reached[state]]
    assert not blind
    assert reached["leaders"] > 500
    assert reached["committed"] > 10_000


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_seed(7) == run_seed(7)


@pytest.mark.long
@pytest.mark.parametrize("mutant", planted.PLANTED, ids=lambda m: m.__name__)
def test_a_planted_bug_is_found(mutant: type[RaftCore]) -> None:
    focus = planted.FOCUS.get(mutant, ())
    for seed in range(500):
        try:
            run_seed(seed, mutant, focus=focus)
        except (Violation, InvariantBroken):
            return
    pytest.fail(f"{mutant.__name__} was not found in 500 seeds: the checker is blind")
