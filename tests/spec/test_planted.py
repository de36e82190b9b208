"""The specification finds planted bugs and shrinks the failing programs."""

import pytest

from tests.spec import steps
from tests.spec.planted import PLANTED
from tests.spec.program import Program, check, explore, replay, shrink

pytestmark = pytest.mark.slow

SEEDS_MAX = 200


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED)
def test_a_random_program_finds_the_bug(name: str) -> None:
    """The recorded seed finds it at once, unless the steps have changed."""
    bug = PLANTED[name]
    results = (explore(seed, patch=bug.patch) for seed in range(bug.seed, bug.seed + SEEDS_MAX))
    found = next((result for result in results if result.violation is not None), None)
    assert found is not None
    assert replay(found.program).violation is None, "the program fails without the planted bug too"


@pytest.mark.long
def test_a_difference_shrinks_to_a_program_that_can_be_pasted() -> None:
    patch = PLANTED["batches-skip-a-check"].patch
    program = Program(
        (
            steps.CreateTopic(topic="eu_orders", kind="logical"),
            steps.CreateTopic(kind="compacted", queues=2),
            steps.Send(key="k1"),
            steps.Join(mode="pop", source="eu_orders"),
            steps.SendBatch(tag="blue", handling="reject"),
            steps.Wait(),
        ),
        seed=3,
    )
    text = str(shrink(replay(program, patch), patch).program)
    assert text == "check(\n    CreateTopic(kind='compacted'),\n    SendBatch(),\n)"
    exec(text, {**vars(steps), "check": check})
    with patch(), pytest.raises(AssertionError, match="refusal"):
        exec(text, {**vars(steps), "check": check})
