"""Samples of the random programs that `python -m tests.spec` runs."""

import random
from unittest.mock import patch

import pytest

from tests.spec.job_steps import StartWorker
from tests.spec.model import Model, Violation
from tests.spec.program import Program, explore, replay
from tests.spec.steps import CreateTopic, Send
from tests.support.seeds import further, tiered


@pytest.mark.slow
@pytest.mark.parametrize("number", tiered(24, in_ci=4))
def test_the_cluster_agrees_with_the_model(number: int) -> None:
    seed = (20 + number) % 24  # the four programs with lite topics come first
    lite = seed >= 20
    result = explore(seed, lite=lite)
    assert result.violation is None, f"to shrink it: python -m tests.spec --first {seed} --seeds 1{' --lite' * lite}"
    assert len(result.program.steps) > 50


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1024, *map(further, range(1015, 1022))])
def test_the_cluster_agrees_with_the_model_under_workers(seed: int) -> None:
    """These seeds have short programs. Others take up to ten times as long."""
    result = explore(seed, 30, workers=True)
    assert result.violation is None, f"to shrink it: python -m tests.spec --first {seed} --seeds 1 --steps 30 --workers"
    assert len(result.program.steps) > 30


def test_an_error_in_a_workers_handler_fails_the_program() -> None:
    """The library logs a handler's exceptions, and must not hide the model's."""
    program = Program((CreateTopic(), StartWorker(), Send()))
    result = replay(program, lambda: patch.object(Model, "begin", side_effect=Violation("planted", "in a handler")))
    assert result.violation.rule == "planted"


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_cluster_agrees_with_the_model_on_fresh_seeds() -> None:
    first = random.randrange(1_000_000, 1_000_000_000)
    for seed in range(first, first + 24):
        assert explore(seed).violation is None, f"to shrink it: python -m tests.spec --first {seed} --seeds 1"
