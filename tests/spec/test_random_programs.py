"""Samples of the random programs that `python -m tests.spec` runs."""

import random

import pytest

from tests.spec.program import explore
from tests.support.seeds import tiered


@pytest.mark.slow
@pytest.mark.parametrize("number", tiered(24, in_ci=6))
def test_the_cluster_agrees_with_the_model(number: int) -> None:
    seed = (20 + number) % 24  # the four programs with lite topics come first
    lite = seed >= 20
    result = explore(seed, lite=lite)
    assert result.violation is None, f"to shrink it: python -m tests.spec --first {seed} --seeds 1{' --lite' * lite}"
    assert len(result.program.steps) > 50


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_cluster_agrees_with_the_model_on_fresh_seeds() -> None:
    first = random.randrange(1_000_000, 1_000_000_000)
    for seed in range(first, first + 24):
        assert explore(seed).violation is None, f"to shrink it: python -m tests.spec --first {seed} --seeds 1"
